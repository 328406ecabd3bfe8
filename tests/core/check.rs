//! Safety checks of every script, independent of its expected results.
//!
//! `election_safety`: one leader a term. `single_vote`: one vote a term. `committed_immutable`: what is committed
//! never differs. The driver checks `durable_promises`.

use std::collections::BTreeMap;

use conveyor_raft::types::{LogIndex, NodeId, Term};

use crate::disk::{Image, Item};

/// What outlives crashes.
#[derive(Debug, Default)]
pub(crate) struct Check {
    leaders: BTreeMap<Term, NodeId>,
    votes: BTreeMap<(NodeId, Term), NodeId>,
    committed: Vec<Item>,
}

fn hold(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}

impl Check {
    pub(crate) fn leads(&mut self, node: NodeId, term: Term) -> Result<(), String> {
        let first = *self.leaders.entry(term).or_insert(node);
        hold(first == node, || {
            format!("election_safety: term {term} has two leaders, {first} and {node}")
        })
    }

    pub(crate) fn durable(&mut self, node: NodeId, image: &Image) -> Result<(), String> {
        let (term, vote) = (image.hard.term, image.hard.voted_for.node);
        if vote == 0 {
            return Ok(());
        }
        let first = *self.votes.entry((node, term)).or_insert(vote);
        hold(first == vote, || {
            format!("single_vote: {node} votes for {first} and for {vote} in term {term}")
        })
    }

    /// `image`, the log of `node`, is committed up to `to`.
    pub(crate) fn commits(
        &mut self,
        node: NodeId,
        image: &Image,
        to: LogIndex,
    ) -> Result<(), String> {
        let entries = image.items.get(..to as usize);
        let entries =
            entries.ok_or_else(|| format!("index_order: {node} commits beyond its log"))?;
        for ((index, entry), known) in (1..).zip(entries).zip(&self.committed) {
            hold(entry == known, || {
                format!("committed_immutable: {node} commits another entry at index {index}")
            })?;
        }
        let new = entries.iter().skip(self.committed.len());
        self.committed.extend(new.cloned());
        Ok(())
    }
}
