//! What `dev` prints once its nodes have applied the input.

use std::collections::BTreeMap;

use serde::Serialize;

use super::folder::Folder;
use crate::commands::input::Problems;
use crate::commands::output::{self, count, say};
use crate::commands::propose::Tally;
use crate::proto::StatusResponse;
use crate::server::failure::Failure;

#[derive(Serialize)]
pub(super) struct Summary {
    commands: u64,
    seconds: f64,
    commands_per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    applied: u64,
    unchanged: u64,
    rejected: u64,
    unknown: u64,
    bad_lines: u64,
    invalid_lines: Problems,
    rejected_lines: Problems,
    dir: String,
    pub(super) leader: u64,
    term: u64,
    nodes: Vec<Node>,
    digests_agree: bool,
    /// The number of records in each section, if the program can count them.
    state: BTreeMap<String, u64>,
    #[serde(skip)]
    of_input: Result<(), Failure>,
}

#[derive(Serialize)]
struct Node {
    node: u64,
    applied_index: u64,
    digest: String,
    endpoint: String,
}

impl Summary {
    /// The nodes of `statuses` follow one leader, and are all at one index.
    pub(super) fn new(
        folder: &Folder,
        tally: Tally,
        statuses: &[StatusResponse],
        state: BTreeMap<String, u64>,
    ) -> Result<Self, Failure> {
        let node = |status: &StatusResponse| {
            let StatusResponse { node_id: node, applied_index, digest, .. } = status.clone();
            folder.endpoint(node).map(|endpoint| Node { node, applied_index, digest, endpoint })
        };
        let first = statuses.first().expect("the leader is among them");
        let commands = tally.applied + tally.unchanged + tally.rejected.count + tally.unknown;
        let seconds = tally.elapsed.as_secs_f64();

        Ok(Self {
            of_input: tally.verdict(false),
            commands,
            seconds,
            commands_per_second: if seconds > 0.0 { commands as f64 / seconds } else { 0.0 },
            p50_ms: tally.latency_ms(50),
            p99_ms: tally.latency_ms(99),
            applied: tally.applied,
            unchanged: tally.unchanged,
            rejected: tally.rejected.count,
            unknown: tally.unknown,
            bad_lines: tally.invalid.count,
            invalid_lines: tally.invalid,
            rejected_lines: tally.rejected,
            dir: folder.path().display().to_string(),
            leader: first.leader_id,
            term: first.term,
            nodes: statuses.iter().map(node).collect::<Result<_, _>>()?,
            digests_agree: statuses.iter().all(|status| status.digest == first.digest),
            state,
        })
    }

    pub(super) fn print(&self, json: bool, has_input: bool) -> Result<(), Failure> {
        if json {
            say!("{}", output::json(self)?);
            return Ok(());
        }

        if has_input {
            let Self { seconds, p50_ms, p99_ms, .. } = self;
            let [commands, rate] = [self.commands, self.commands_per_second as u64].map(count);
            say!(
                "{commands} commands in {seconds:.2} s: {rate} per second, latency {p50_ms:.1} ms (p50), \
                 {p99_ms:.1} ms (p99)"
            );
            let [applied, unchanged, rejected, unknown] =
                [self.applied, self.unchanged, self.rejected, self.unknown].map(count);
            say!("applied {applied}, unchanged {unchanged}, rejected {rejected}, outcome unknown {unknown}");
        }
        if self.rejected > 0 {
            say!("rejected: {}", self.rejected_lines);
        }
        if self.bad_lines > 0 {
            say!("invalid lines: {}", count(self.bad_lines));
        }

        say!("leader: node {}, term {}", self.leader, self.term);
        for Node { node, applied_index, digest, .. } in &self.nodes {
            say!("node {node}: applied {}, digest {}", count(*applied_index), output::digest(digest));
        }
        if !self.state.is_empty() {
            let counts =
                self.state.iter().map(|(name, number)| format!("{} {}", count(*number), name.replace('_', " ")));
            say!("state: {}", Vec::from_iter(counts).join(", "));
        }
        Ok(())
    }

    pub(super) fn verdict(&self) -> Result<(), Failure> {
        if !self.digests_agree {
            return Err(Failure::new("the digests of the nodes differ at the same index"));
        }
        self.of_input.clone()
    }
}
