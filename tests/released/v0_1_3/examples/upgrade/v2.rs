//! Version 2 of the job queue adds a field and a command, and changes what an old command does.
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use conveyor_raft::state_machine::Changes;
use conveyor_raft::{ApplyContext, SerdeStateMachine};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    Push {
        job: String,
        #[serde(default)]
        urgent: bool,
    },
    Clear,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) jobs: BTreeMap<i64, String>, // A long queue needs a persistent map.
    digest: u64,
    #[serde(default)]
    version: u16,
}

impl SerdeStateMachine for Queue {
    type Command = Command;
    type Response = ();

    const VERSIONS: RangeInclusive<u16> = 1..=2;

    fn command_version(command: &Command) -> u16 {
        match command {
            Command::Push { urgent: false, .. } => 1,
            Command::Push { urgent: true, .. } | Command::Clear => 2,
        }
    }

    fn upgrade(&mut self, _: &ApplyContext, version: u16, _: &mut Changes) {
        self.version = version;
    }

    fn apply(&mut self, context: &ApplyContext, command: Command) {
        match command {
            // Version 1 accepts an empty job, so this program must too until the cluster has risen.
            Command::Push { job, .. } if job.is_empty() && self.version >= 2 => {}
            Command::Push { job, urgent } => {
                let place = context.index as i64 * if urgent { -1 } else { 1 };
                self.digest ^= xxh3_64_with_seed(job.as_bytes(), place as u64);
                self.jobs.insert(place, job);
            }
            Command::Clear => (self.jobs, self.digest) = Default::default(),
        }
    }

    fn digest(&self) -> u128 {
        u128::from(self.version) << 64 | u128::from(self.digest)
    }
}
