//! The commands of one stream, on their way through the log.

use rustc_hash::FxHashMap;

use super::call_stream::InFlight;
use crate::grpc::intake::{Encoded, deadline_class};
use crate::node::handle::pipeline::UntypedPipeline;
use crate::node::proposal::pipeline_reply::{IndexedOutcome, OutcomeReceiver};
use crate::node::proposal::proposer::Proposer;
use crate::node::{AnyNode, InSession, PipelineTicket, ProposeOptions};

/// The most outcomes that are received at once.
const RECEIVE_BATCH: usize = 1024;

/// A command of a stream that has passed its checks.
pub(crate) struct Proposal {
    pub(crate) encoded: Encoded,
    /// The ID of its session as its caller has named it.
    pub(crate) named_session: Option<u64>,
    pub(crate) session: Option<InSession>,
    pub(crate) unordered: bool,
    pub(crate) options: ProposeOptions,
    /// A follower answers only once it has applied the command itself.
    pub(crate) awaits_local_apply: bool,
    /// The length of its item.
    pub(crate) bytes: usize,
}

/// A command without an outcome.
struct Waiting<T> {
    call: T,
    /// The length of its item.
    bytes: usize,
    /// The command has a [long deadline](deadline_class).
    is_patient: bool,
}

/// Proposes commands in order, and keeps a `T` for each until its outcome is known.
pub(crate) struct Proposals<T> {
    pipeline: UntypedPipeline,
    outcomes: OutcomeReceiver,
    /// By ticket.
    waiting: FxHashMap<u64, Waiting<T>>,
    /// The sum of their lengths.
    bytes: usize,
    /// How many of them are patient.
    pub(crate) patient: usize,
    last_ticket: u64,
    /// The session of the last ordered command, as its caller has named it and as its index.
    last_session: Option<(u64, u64)>,
}

impl<T> Proposals<T> {
    pub(crate) fn new(node: AnyNode, proposer: Proposer) -> Self {
        let (pipeline, outcomes) = UntypedPipeline::open(node, proposer);
        Self {
            pipeline,
            outcomes,
            waiting: FxHashMap::default(),
            bytes: 0,
            patient: 0,
            last_ticket: 0,
            last_session: None,
        }
    }

    /// Proposes a command. At a follower this may wait for room to forward it.
    pub(crate) async fn submit(&mut self, call: T, proposal: Proposal) {
        // After a change of the secret, the ID means another session. The earlier commands may then be refused as
        // expired, which does not stop a stream, and a batch would have a gap.
        if let Some((named, at)) = proposal.named_session.zip(proposal.session).filter(|_| !proposal.unordered)
            && let Some((last_named, last_index)) = self.last_session.replace((named, at.session))
            && last_named == named
            && last_index != at.session
        {
            self.pipeline.abort();
        }

        self.last_ticket += 1;
        let waiting = Waiting { call, bytes: proposal.bytes, is_patient: deadline_class(proposal.options) > 1 };
        self.bytes += waiting.bytes;
        self.patient += usize::from(waiting.is_patient);
        self.waiting.insert(self.last_ticket, waiting);
        let place =
            PipelineTicket { ticket: self.last_ticket, session: proposal.session, unordered: proposal.unordered };
        let (kind, payload) = proposal.encoded;
        let waits = proposal.awaits_local_apply;
        self.pipeline.submit(place, kind, payload, proposal.options, waits).await;
    }

    /// Notes that an item was refused before it was proposed. No ordered command may overtake an ordered one.
    pub(crate) fn note_refusal(&self, unordered: bool) {
        if !unordered {
            self.pipeline.abort();
        }
    }

    /// Whether no further ordered command can enter the log.
    pub(crate) fn is_broken(&self) -> bool {
        self.pipeline.is_broken()
    }

    /// Waits for outcomes, and passes each to `answer`. It is cancel safe.
    pub(crate) async fn finish(&mut self, mut answer: impl FnMut(T, IndexedOutcome)) {
        let take = |ticket, outcome| {
            if let Some(waiting) = self.waiting.remove(&ticket) {
                self.bytes -= waiting.bytes;
                self.patient -= usize::from(waiting.is_patient);
                answer(waiting.call, outcome);
            }
        };
        self.outcomes.receive(RECEIVE_BATCH, take).await;
    }

    pub(crate) fn in_flight(&self) -> InFlight {
        InFlight { count: self.waiting.len(), bytes: self.bytes }
    }
}

#[cfg(feature = "testing")]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::deadline;
    use crate::router::{RouterCommand, RouterStateMachine};
    use crate::testing::TestCluster;

    #[tokio::test]
    async fn a_command_with_a_long_deadline_counts_until_its_outcome_whatever_follows_it() {
        let cluster = TestCluster::start(1, |_| RouterStateMachine::new()).await;
        let node = cluster.leader().await;
        let mut proposals = Proposals::new(node.untyped(), Proposer::Call);

        for (times, patient) in [(1, 0), (2, 1), (1, 1)] {
            let proposal = Proposal {
                encoded: (0, node.encode(None, &RouterCommand::Noop)),
                named_session: None,
                session: None,
                unordered: false,
                options: ProposeOptions { deadline: Some(times * deadline::DEFAULT), forward: false },
                awaits_local_apply: false,
                bytes: 1,
            };
            proposals.submit((), proposal).await;
            assert_eq!(proposals.patient, patient);
        }

        while proposals.in_flight().count > 0 {
            proposals.finish(|(), _| {}).await;
        }
        assert_eq!(proposals.patient, 0);
    }
}
