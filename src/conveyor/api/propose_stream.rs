//! The commands of `ProposeStream` and `ProposeBatch`, which are proposed in order.

use std::time::{Duration, Instant};

use tonic::Status;

use super::audit;
use super::propose::{self, Commands, Refusal, Sender, awaits_local_apply};
use super::propose_codec::{Command, Item, write_outcome, write_result};
use crate::error::ProposeError;
use crate::grpc::Caller;
use crate::grpc::deadline::{self, Deadline};
use crate::grpc::intake::BACKLOG_TIME;
use crate::grpc::server::audit::Audit;
use crate::grpc::server::call_stream::{CallStreams, Calls, InFlight, Outbox};
use crate::grpc::server::overload::names::NameWindow;
use crate::grpc::server::proposals::{Proposal, Proposals};
use crate::grpc::services::sessions;
use crate::grpc::status::invalid;
use crate::node::proposal::envelope::encode_with;
use crate::node::{InSession, ProposeOptions};
use crate::proto::{ProposeBatchRequest, ProposeOutcome};
use crate::router::{FrequentCommand, encode_frequent};

/// The commands of one stream or batch.
pub(super) struct ProposalStream {
    commands: Commands,
    caller: Caller,
    sender: Sender,
    /// With the id that the caller has chosen for each, or its place in the batch.
    proposals: Proposals<(u64, Option<Box<Audit>>)>,
}

impl ProposalStream {
    pub(super) fn new(commands: Commands, sender: Sender, caller: Caller) -> Self {
        let proposals = Proposals::new(commands.node.untyped(), sender.deadline.proposer());
        Self { commands, caller, sender, proposals }
    }

    /// Proposes a batch in order, none after one that was not appended, and waits for all outcomes.
    pub(super) async fn batch(
        mut self,
        streams: &CallStreams,
        request: ProposeBatchRequest,
    ) -> Result<Vec<ProposeOutcome>, Refusal> {
        let first = self.commands.machine.resolve(&self.caller, request.session)?;
        let count = request.commands.len();
        let mut outcomes = vec![ProposeOutcome::default(); count];
        let mut window = streams.window.join();
        let mut of_name = streams.name_of(&self.caller).map(NameWindow::new);
        let mut messages = (0..count as u32).zip(request.commands);

        while messages.len() + self.in_flight().count > 0 {
            let in_flight = self.in_flight().count;
            let mut room = messages.len();
            if let Some(of_name) = &mut of_name {
                of_name.hold(in_flight, 0);
                room = room.min(of_name.room(&self.commands.node.untyped()));
                of_name.hold(in_flight + room, 0);
            }
            let room = window.reserve(in_flight, room);

            for (nth, message) in messages.by_ref().take(room) {
                let item = Item::in_batch(nth, message);
                let session = first.map(|first| first.after(nth.into()));
                let options = sessions::options(self.sender.deadline, request.forward);
                if let Err(refusal) = self.submit(item, session, options).await {
                    self.proposals.note_refusal(false);
                    outcomes[nth as usize] = refusal.outcome(nth);
                }
            }

            if room == 0 {
                let node = &self.commands.node;
                let finished = self.proposals.finish(|(nth, line), outcome| {
                    outcomes[nth as usize] = propose::outcome(node, nth as u32, audit::settled(line, outcome));
                });
                let _ = tokio::time::timeout(BACKLOG_TIME, finished).await;
            }
        }

        // The last answers enlarge the window too.
        window.note(0);
        Ok(outcomes)
    }

    async fn start_item(&mut self, item: Item<'_>) -> Result<(), ProposeOutcome> {
        let machine = &self.commands.machine;
        let timeout = item_timeout(item.timeout_ms);
        if machine.handlers.has_rules() {
            let deadline = Deadline::after(Instant::now(), Some(timeout));
            let learnt = machine.learn_session(item.session.map(|at| at.session), deadline).await;
            // A client sends the command again after this outcome, whatever has kept the node from learning.
            learnt.map_err(|_| propose::outcome(&self.commands.node, 0, Err(ProposeError::Deadline)))?;
        }

        let session = machine.resolve(&self.caller, item.session).map_err(|error| Refusal::from(error).outcome(0))?;
        let options = ProposeOptions { deadline: Some(timeout), forward: item.forward };
        self.submit(item, session, options).await.map_err(|refusal| refusal.outcome(0))
    }

    async fn submit(
        &mut self,
        item: Item<'_>,
        session: Option<InSession>,
        options: ProposeOptions,
    ) -> Result<(), Refusal> {
        let Item { id, command, session: named, unordered, bytes, .. } = item;
        let (encoded, awaits_local_apply, line) = match command? {
            Command::Frequent(command) if self.passes_unseen(command) => {
                ((command.kind(), encode_with(session, |out| encode_frequent(&command, out))), false, None)
            }
            command => {
                let mut command = match command {
                    Command::Frequent(command) => command.into(),
                    Command::Other(command) => command,
                };
                self.commands.check(&self.sender, &mut command).await?;
                let line = audit::begin(&self.sender.origin, &command);
                (self.commands.encode(session, &command), awaits_local_apply(&command), line)
            }
        };

        let named_session = named.map(|at| at.session);
        let proposal = Proposal { encoded, named_session, session, unordered, options, awaits_local_apply, bytes };
        self.proposals.submit((id, line), proposal).await;
        Ok(())
    }

    /// Whether no check or audit needs the command, so that it can stay borrowed.
    fn passes_unseen(&self, command: FrequentCommand<'_>) -> bool {
        use FrequentCommand::{CommitGroupOffset, CommitSourceOffset};
        !matches!(command, CommitSourceOffset { rewind: true, .. } | CommitGroupOffset { rewind: true, .. })
            && !self.commands.machine.handlers.has_rules()
            && command.validate_names().is_ok()
    }
}

impl Calls for ProposalStream {
    /// The audit log needs the outcomes, even if the caller does not.
    const ACTS_AS_UNARY: bool = false;

    async fn start(&mut self, items: &[&[u8]], outbox: &mut Outbox) -> Result<(), Status> {
        let mut decoded = Vec::with_capacity(items.len());
        for item in items {
            decoded.push(Item::decode(item).map_err(|error| invalid("message", error.to_string()))?);
        }
        for item in decoded {
            let Item { id, unordered, .. } = item;
            if let Err(outcome) = self.start_item(item).await {
                self.proposals.note_refusal(unordered);
                outbox.push(|fields| write_outcome(fields, id, outcome));
            }
        }
        Ok(())
    }

    async fn finish(&mut self, outbox: &mut Outbox) {
        let node = &self.commands.node;
        let finished = self.proposals.finish(|(id, line), outcome| {
            let result = audit::settled(line, outcome);
            outbox.push(|fields| write_result(fields, node, id, result));
        });
        finished.await;
    }

    fn in_flight(&self) -> InFlight {
        self.proposals.in_flight()
    }

    fn caller(&self) -> Option<&Caller> {
        Some(&self.caller)
    }
}

fn item_timeout(timeout_ms: u32) -> Duration {
    match timeout_ms {
        0 => deadline::DEFAULT,
        asked => Duration::from_millis(asked.into()).min(deadline::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_waits_5_s_unless_it_says_otherwise_and_60_s_at_most() {
        assert_eq!(item_timeout(0), Duration::from_secs(5));
        assert_eq!(item_timeout(20), Duration::from_millis(20));
        assert_eq!(item_timeout(u32::MAX), Duration::from_secs(60));
    }
}
