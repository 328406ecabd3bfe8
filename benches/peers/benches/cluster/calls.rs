//! The ways to send conveyor-raft commands.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use conveyor_raft::node::PipelineTicket;

use crate::clients::Propose;
use crate::cluster::{OPTIONS, Proposer, TIMEOUT};

#[derive(Clone, Copy)]
pub(crate) enum Call {
    Propose,
    ProposeOnce,
    /// A pipeline for each batch. It has no session, and neither has openraft.
    Pipeline,
    ProposeBatch,
}

pub(crate) struct Caller {
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) call: Call,
    /// The commands of a batch.
    pub(crate) size: usize,
}

impl Propose for Caller {
    async fn propose(&self) {
        let Proposer { node, commands, answered } = &*self.proposer;
        let responses = match self.call {
            Call::Propose => return self.proposer.propose().await,
            Call::ProposeOnce => {
                let answer = node.propose_once_within(commands.next(), TIMEOUT).await;
                answer.expect("the leader takes every command");
                1
            }
            Call::Pipeline => {
                let (pipeline, mut outcomes) = node.pipeline();
                for (ticket, command) in (0..).zip(commands.next_batch(self.size)) {
                    pipeline.submit(PipelineTicket { ticket, ..Default::default() }, &command, OPTIONS);
                }
                drop(pipeline);

                let mut received = Vec::with_capacity(self.size);
                while outcomes.receive(&mut received, self.size).await > 0 {}
                for (_, outcome) in &received {
                    outcome.as_ref().expect("the leader keeps leading and takes every command");
                }
                received.len()
            }
            Call::ProposeBatch => {
                let batch = commands.next_batch(self.size).collect();
                let outcomes = node.propose_batch_within(batch, TIMEOUT).await;
                outcomes.expect("the leader takes every command").iter().flatten().count()
            }
        };

        assert_eq!(responses, self.size, "every command has a response");
        answered.fetch_add(responses as u64, Ordering::Relaxed);
    }
}
