//! Version 1 of a job queue. It says nothing about versions.
use std::collections::BTreeMap;

use conveyor_raft::{ApplyContext, SerdeStateMachine};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    Push { job: String },
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) jobs: BTreeMap<i64, String>, // A long queue needs a persistent map.
    digest: u64,
}

impl SerdeStateMachine for Queue {
    type Command = Command;
    type Response = ();

    fn apply(&mut self, context: &ApplyContext, Command::Push { job }: Command) {
        let place = context.index as i64;
        self.digest ^= xxh3_64_with_seed(job.as_bytes(), place as u64);
        self.jobs.insert(place, job);
    }

    fn digest(&self) -> u128 {
        self.digest.into()
    }
}
