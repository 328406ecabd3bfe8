//! Conversion of commands and outcomes from and to messages.

use std::sync::Arc;

use bytes::Bytes;
use tonic::Status;

use crate::error::ProposeError;
use crate::grpc::intake::{Handling, Intake};
use crate::node::proposal::envelope::{encode, encode_with};
use crate::node::proposal::proposer::Proposer;
use crate::node::{InSession, ProposeOptions, RaftNode};
use crate::proto::propose_outcome::Outcome as Item;
use crate::proto::{self, Certainty, ProposeOutcome, ProposeResponse};
use crate::router::{FrequentCommand, RouterCommand, RouterResponse, RouterStateMachine, encode_frequent};
use crate::state_machine::{CommandError as ShapeError, StateMachine};

use super::audit;
use crate::grpc::Role;
use crate::grpc::server::audit::{Audit, Origin};
use crate::grpc::services::sessions;
use crate::grpc::status::{failure_at, invalid, of_item};

/// Most commands in a batch.
pub(super) const MAX_BATCH: usize = 4096;

/// A command that a caller proposes. A frequent one is borrowed from the message.
#[derive(Debug)]
pub(super) enum Command<'a> {
    Frequent(FrequentCommand<'a>),
    Other(RouterCommand),
}

impl Command<'_> {
    #[cfg(test)]
    pub(super) fn frequent(&self) -> Option<FrequentCommand<'_>> {
        match self {
            Self::Frequent(command) => Some(*command),
            Self::Other(command) => command.frequent(),
        }
    }

    pub(super) fn awaits_local_apply(&self) -> bool {
        matches!(self, Self::Other(command) if awaits_local_apply(command))
    }

    pub(super) fn needs_operator(&self) -> bool {
        use FrequentCommand::{CommitGroupOffset, CommitSourceOffset};
        match self {
            Self::Frequent(CommitSourceOffset { rewind, .. } | CommitGroupOffset { rewind, .. }) => *rewind,
            Self::Frequent(_) => false,
            Self::Other(command) => command.needs_operator(),
        }
    }

    pub(super) fn audit(&self, origin: &Origin) -> Option<Box<Audit>> {
        match self {
            Self::Frequent(command) => self.needs_operator().then(|| audit::with_fields(origin, command)),
            Self::Other(command) => audit::begin(origin, command),
        }
    }

    /// [`check_names`], and the feature level that [`encode`](Self::encode) does not check.
    pub(super) async fn check_names(&self, node: &RaftNode) -> Result<(), ShapeError> {
        match self {
            Self::Frequent(command) => match command.validate_names() {
                Err(_) if node.state().await.has_source_of(*command) => Ok(()),
                checked => checked,
            },
            Self::Other(command) => {
                node.check_level(command.feature_level())?;
                check_names(node, command).await
            }
        }
    }

    /// Encodes it for the log. Also returns its [kind](StateMachine::command_kind).
    pub(super) fn encode(&self, session: Option<InSession>) -> (usize, Result<Bytes, ShapeError>) {
        match self {
            Self::Frequent(command) => {
                let payload = encode_with(session, |out| encode_frequent(command, out));
                (command.kind(), payload)
            }
            Self::Other(command) => {
                let payload = encode_with(session, |out| RouterStateMachine::encode(command, out));
                (RouterStateMachine::command_kind(command), payload)
            }
        }
    }
}

/// As [`Command::encode`], if the cluster's feature level allows the command.
pub(super) fn encode_command(
    node: &RaftNode,
    session: Option<InSession>,
    command: &RouterCommand,
) -> (usize, Result<Bytes, ShapeError>) {
    let allowed = node.check_level(command.feature_level());
    let payload = allowed.and_then(|()| encode::<RouterStateMachine>(session, command));
    (RouterStateMachine::command_kind(command), payload)
}

/// Proposes one command.
pub(crate) async fn propose_one(
    intake: &Arc<Intake<RouterStateMachine>>,
    proposer: Proposer,
    session: Option<InSession>,
    command: &RouterCommand,
    options: ProposeOptions,
) -> Result<RouterResponse, ProposeError> {
    let encoded = encode_command(&intake.node, session, command);
    let handling = Handling {
        // A refusal would let later commands of a session overtake this one.
        may_refuse: reports_progress(command) && session.is_none(),
        awaits_local_apply: awaits_local_apply(command),
        proposer,
    };
    intake.propose(encoded, options, handling).await.map(|(_, response)| response.into_typed())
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

/// Refuses look-alike names, except for records that exist.
pub(crate) async fn check_names(node: &RaftNode, command: &RouterCommand) -> Result<(), ShapeError> {
    match command.validate_names() {
        Err(_) if node.state().await.has_record_of(command) => Ok(()),
        checked => checked,
    }
}

/// Decodes a command, if the caller may propose it.
pub(super) async fn command(
    node: &RaftNode,
    role: Role,
    origin: &Origin,
    command: Option<proto::RouterCommand>,
) -> Result<RouterCommand, CommandError> {
    let command = read(command)?;
    allow(role, command.needs_operator(), || audit::begin(origin, &command))?;
    check_names(node, &command).await?;
    Ok(command)
}

pub(super) fn read(command: Option<proto::RouterCommand>) -> Result<RouterCommand, CommandError> {
    let command = command.ok_or_else(|| ShapeError { field: "command".to_owned(), why: "is missing".to_owned() })?;
    Ok(RouterCommand::try_from(command)?)
}

/// Only operators may set progress back, delete it, or drain a sidecar. A refusal enters the command's `audit` line.
pub(super) fn allow(
    role: Role,
    needs_operator: bool,
    audit: impl FnOnce() -> Option<Box<Audit>>,
) -> Result<(), CommandError> {
    if needs_operator && role < Role::Operator {
        if let Some(mut audit) = audit() {
            audit.refused(CommandError::Role(role).status().message());
        }
        Err(CommandError::Role(role))
    } else {
        Ok(())
    }
}

/// The command's position in its session, if it has one.
pub(super) fn in_session(at: Option<proto::InSession>) -> Result<Option<InSession>, CommandError> {
    sessions::position(at).map_err(CommandError::Shape)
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
pub(super) enum CommandError {
    Shape(ShapeError),
    Role(Role),
}

impl From<ShapeError> for CommandError {
    fn from(error: ShapeError) -> Self {
        Self::Shape(error)
    }
}

impl CommandError {
    pub(super) fn status(self) -> Status {
        match self {
            Self::Shape(error) => invalid(&error.field, error.why),
            Self::Role(has) => crate::grpc::status::permission_denied(Role::Operator, has),
        }
    }

    pub(super) fn item(self, item: u32) -> Item {
        let (field, why) = match self {
            Self::Shape(error) => (error.field, error.why),
            Self::Role(has) => ("rewind".to_owned(), format!("needs the role operator, the caller has {has}")),
        };
        let invalid = proto::Invalid { field, why, item: None, certainty: Certainty::NotApplied as i32 };
        of_item(item, Item::Invalid(invalid))
    }
}

/// The response of an applied command, or the rejection.
pub(super) fn answer(response: RouterResponse) -> Result<ProposeResponse, proto::Rejected> {
    use crate::router::Outcome;
    let index = response.index;
    let term = response.term;
    let time_ms = response.time_ms;
    let (answer, unchanged) = match response.outcome {
        Outcome::Applied(answer) => (answer, false),
        Outcome::Unchanged(answer) => (answer, true),
        Outcome::Rejected(rejection) => {
            return Err(proto::Rejected {
                reason: rejection.reason().to_owned(),
                index,
                current: rejection.current(),
                certainty: Certainty::NoEffect as i32,
                message: rejection.to_string(),
            });
        }
    };
    Ok(ProposeResponse {
        index,
        term,
        time_ms,
        duplicate: response.duplicate,
        unchanged,
        answer: Some(Box::new((&answer).into())),
    })
}
