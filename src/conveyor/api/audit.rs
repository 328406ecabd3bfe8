//! Which of the router's commands enter the audit log, and with what.

use tonic::Status;

use crate::error::ProposeError;
use crate::grpc::details::certainty;
use crate::grpc::server::audit::{Audit, Origin};
use crate::node::proposal::pipeline_reply::IndexedOutcome;
use crate::proto::Certainty;
use crate::router::{Outcome, RouterCommand, RouterResponse};

/// Begins the line of a command that destroys or redirects something.
pub(crate) fn begin(origin: &Origin, command: &RouterCommand) -> Option<Box<Audit>> {
    use RouterCommand as C;
    match command {
        // A configuration may hold passwords.
        C::CreatePipeline { pipeline_id, .. }
        | C::UpdatePipeline { pipeline_id, .. }
        | C::PlacePipeline { pipeline_id, .. } => {
            let object = format!("{{ pipeline_id: {pipeline_id:?} }}");
            Some(Box::new(origin.audit(command.name(), &object)))
        }
        C::DeletePipeline { .. }
        | C::EnablePipeline { .. }
        | C::DisablePipeline { .. }
        | C::AssignPipeline { .. }
        | C::RevokePipeline { .. }
        | C::UpdatePool { .. }
        | C::DeregisterSidecar { .. }
        | C::DrainSidecar { .. }
        | C::ClaimEndpoint { .. }
        | C::DeregisterService { .. }
        | C::EndRegistration { .. }
        | C::ExpireLeases { .. }
        | C::LeaveGroup { .. }
        | C::AssignPartitions { .. }
        | C::SpreadPartitions { .. }
        | C::MovePartitions { .. }
        | C::DeleteUnusedGroups { .. } => Some(with_fields(origin, command)),
        _ => command.needs_operator().then(|| with_fields(origin, command)),
    }
}

/// Begins a line that has all fields of the command as its object. `Debug` escapes their text.
#[cold]
fn with_fields(origin: &Origin, command: &RouterCommand) -> Box<Audit> {
    let text = format!("{command:?}");
    let (name, fields) = text.split_once(' ').unwrap_or((&text, ""));
    Box::new(origin.audit(name, fields))
}

/// Enters the result of a command into its line, if it has one.
pub(crate) fn settle(audit: Option<&mut Audit>, result: &Result<RouterResponse, Status>) {
    let Some(audit) = audit else { return };
    match result {
        Ok(response) if matches!(response.outcome, Outcome::Applied(_)) && !response.duplicate => {
            audit.changed(format!("done at index {}", response.index));
        }
        Ok(_) => audit.unchanged(),
        // Thousands of sidecars repeat their commands while there is no leader or no room.
        Err(status) if matches!(certainty(status), Certainty::NotApplied | Certainty::NoEffect) => audit.unchanged(),
        Err(status) => audit.failed(status),
    }
}

/// Settles the line of a command of a stream or batch, and returns the command's result.
pub(super) fn settled(line: Option<Box<Audit>>, outcome: IndexedOutcome) -> Result<RouterResponse, ProposeError> {
    let result = outcome.map(|(_, response)| response.into_typed::<RouterResponse>());
    if let Some(mut line) = line {
        settle(Some(&mut line), &result.clone().map_err(Status::from));
    }
    result
}
