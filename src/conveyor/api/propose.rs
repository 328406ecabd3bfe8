//! The router's own checks of commands, in front of the service that every state machine has, and their outcomes as
//! messages.

use std::sync::Arc;

use tonic::{Request, Status};

use super::audit;
use crate::error::ProposeError;
use crate::grpc::deadline::Deadline;
use crate::grpc::intake::{Encoded, Handling};
use crate::grpc::server::audit::Origin;
use crate::grpc::services::machine::MachineService;
use crate::grpc::services::sessions;
use crate::grpc::status::{failure_at, invalid, of_item, permission_denied};
use crate::grpc::{Caller, Role};
use crate::node::{InSession, RaftNode};
use crate::proto::propose_outcome::Outcome as Item;
use crate::proto::{self, Certainty, ProposeOutcome, ProposeResponse};
use crate::router::{Outcome, Rejection, RouterCommand, RouterResponse};
use crate::state_machine::CommandError;

/// The call for which commands are proposed.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    /// The host's rules see its commands. Without one they are not asked.
    pub(crate) caller: Option<Caller>,
    /// The role that its commands may need.
    pub(crate) role: Role,
    pub(crate) origin: Origin,
    pub(crate) deadline: Deadline,
}

impl Sender {
    /// A client that sends commands itself.
    pub(super) fn of<T>(request: &Request<T>, caller: &Caller, deadline: Deadline) -> Self {
        Self { role: caller.role(), caller: Some(caller.clone()), origin: Origin::of(request), deadline }
    }
}

/// The one way of the router's commands from a call to the log.
#[derive(Clone)]
pub(crate) struct Commands {
    pub(crate) node: RaftNode,
    pub(crate) machine: Arc<MachineService>,
}

impl std::fmt::Debug for Commands {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.node.fmt(f)
    }
}

impl Commands {
    /// Stamps a command, and checks it by the router's rules and then by the host's.
    pub(crate) async fn check(&self, sender: &Sender, command: &mut RouterCommand) -> Result<(), Refusal> {
        let handlers = &self.machine.handlers;
        let caller = sender.caller.as_ref().filter(|_| handlers.has_rules());
        if let Some(caller) = caller {
            handlers.stamp(caller, command).map_err(Refusal::Denied)?;
        }

        // Only operators may set progress back or delete it.
        if command.needs_operator() && sender.role < Role::Operator {
            if let Some(mut line) = audit::begin(&sender.origin, command) {
                line.refused(Status::from(Refusal::Role(sender.role)).message());
            }
            return Err(Refusal::Role(sender.role));
        }
        // Look-alike names are refused, except for records that exist.
        if let Err(error) = command.validate_names()
            && !self.node.state().await.has_record_of(command)
        {
            return Err(error.into());
        }

        caller.map_or(Ok(()), |caller| handlers.check(caller, command).map_err(Refusal::Denied))
    }

    pub(super) fn encode(&self, session: Option<InSession>, command: &RouterCommand) -> Encoded {
        (command.kind(), self.node.encode(session, command))
    }

    /// Proposes a command that has passed the [`check`](Self::check).
    pub(crate) async fn propose(
        &self,
        session: Option<InSession>,
        command: &RouterCommand,
        deadline: Deadline,
        forward: bool,
    ) -> Result<RouterResponse, ProposeError> {
        let handling = Handling {
            // A refusal would let later commands of a session overtake this one.
            may_refuse: reports_progress(command) && session.is_none(),
            awaits_local_apply: awaits_local_apply(command),
            proposer: deadline.proposer(),
        };
        let options = sessions::options(deadline, forward);
        let (_, response) = self.machine.intake.propose(self.encode(session, command), options, handling).await?;
        Ok(response.into_typed())
    }
}

/// Whether a follower answers only once it has applied the command itself. Leases are renewed and positions are
/// committed also through a node that lags.
pub(super) fn awaits_local_apply(command: &RouterCommand) -> bool {
    !is_heartbeat(command) && !is_position(command)
}

/// Whether the command keeps a sidecar or a service alive.
pub(crate) fn is_heartbeat(command: &RouterCommand) -> bool {
    use RouterCommand as C;
    matches!(
        command,
        C::RenewLease { .. } | C::RenewService { .. } | C::RenewRegistration { .. } | C::UpdateSidecarHeartbeat { .. }
    )
}

/// Whether the command sets one offset or watermark.
pub(crate) fn is_position(command: &RouterCommand) -> bool {
    use RouterCommand as C;
    matches!(
        command,
        C::CommitSourceOffset { .. }
            | C::AdvanceWatermark { .. }
            | C::CommitGroupOffset { .. }
            | C::CommitPartitionOffset { .. }
    )
}

/// Whether the caller's next command of this kind makes up for one that is refused.
fn reports_progress(command: &RouterCommand) -> bool {
    use RouterCommand as C;
    matches!(
        command,
        C::CommitSourceOffset { .. }
            | C::AdvanceWatermark { .. }
            | C::ReportSource { .. }
            | C::CommitGroupOffset { .. }
            | C::CommitGroupOffsets { .. }
            | C::CommitPartitionOffset { .. }
            | C::SaveServiceCheckpoint { .. }
    )
}

pub(super) fn read(command: Option<proto::RouterCommand>) -> Result<RouterCommand, CommandError> {
    command.ok_or_else(|| CommandError { field: "command".to_owned(), why: "is missing".to_owned() })?.try_into()
}

/// The outcome of item `item`.
pub(super) fn outcome(node: &RaftNode, item: u32, result: Result<RouterResponse, ProposeError>) -> ProposeOutcome {
    let outcome = match result {
        Ok(response) => match answer(response) {
            Ok(response) => Item::Response(response),
            Err(refusal) => Item::Rejected(refusal),
        },
        Err(error) => of_item(item, failure_at(node, error)),
    };
    ProposeOutcome { outcome: Some(outcome) }
}

/// Why a command was not proposed.
#[derive(Debug)]
pub(crate) enum Refusal {
    Invalid(CommandError),
    /// It needs an operator, and the caller has this role.
    Role(Role),
    /// A rule of the host has refused it.
    Denied(String),
}

impl From<CommandError> for Refusal {
    fn from(error: CommandError) -> Self {
        Self::Invalid(error)
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Invalid(error) => invalid(&error.field, error.why),
            Refusal::Role(has) => permission_denied(Role::Operator, has),
            Refusal::Denied(why) => Self::permission_denied(why),
        }
    }
}

impl Refusal {
    /// The outcome of item `item`. Among those that clients know, only that of an invalid command is final.
    pub(super) fn outcome(self, item: u32) -> ProposeOutcome {
        let (field, why) = match self {
            Self::Invalid(error) => (error.field, error.why),
            Self::Role(has) => ("rewind".to_owned(), format!("needs the role operator, the caller has {has}")),
            Self::Denied(why) => ("command".to_owned(), format!("not allowed: {why}")),
        };
        let invalid = proto::Invalid { field, why, item: None, certainty: Certainty::NotApplied as i32 };
        ProposeOutcome { outcome: Some(of_item(item, Item::Invalid(invalid))) }
    }
}

/// The response of an applied command, or the rejection.
pub(super) fn answer(response: RouterResponse) -> Result<ProposeResponse, proto::Rejected> {
    let RouterResponse { index, term, time_ms, duplicate, outcome } = response;
    let (answer, unchanged) = match outcome {
        Outcome::Applied(answer) => (answer, false),
        Outcome::Unchanged(answer) => (answer, true),
        Outcome::Rejected(rejection) => return Err(rejection_at(index, &rejection)),
    };
    Ok(ProposeResponse { index, term, time_ms, duplicate, unchanged, answer: Some(Box::new((&answer).into())) })
}

pub(crate) fn rejection_at(index: u64, rejection: &Rejection) -> proto::Rejected {
    proto::Rejected {
        reason: rejection.reason().to_owned(),
        index,
        current: rejection.current(),
        certainty: Certainty::NoEffect as i32,
        message: rejection.to_string(),
    }
}
