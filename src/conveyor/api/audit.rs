//! Which of the router's commands enter the audit log, and with what.

use std::fmt::Debug;

use rustc_hash::FxHashMap;
use tonic::Status;

use crate::error::ProposeError;
use crate::grpc::details::certainty;
use crate::grpc::server::audit::{Audit, Origin};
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
        _ => command
            .needs_operator()
            .then(|| with_fields(origin, command)),
    }
}

/// Begins a line that has all fields of the command as its object. `Debug` escapes their text.
#[cold]
pub(super) fn with_fields(origin: &Origin, command: &dyn Debug) -> Box<Audit> {
    let text = format!("{command:?}");
    let (name, fields) = text.split_once(' ').unwrap_or((&text, ""));
    Box::new(origin.audit(name, fields))
}

/// Enters the result of a command into its line, if it has one.
pub(crate) fn settle(audit: Option<&mut Audit>, result: &Result<RouterResponse, Status>) {
    let Some(audit) = audit else { return };
    match result {
        Ok(it) if matches!(it.outcome, Outcome::Applied(_)) && !it.duplicate => {
            audit.changed(format!("done at index {}", it.index));
        }
        Ok(_) => audit.unchanged(),
        // Thousands of sidecars repeat their commands while there is no leader or no room.
        Err(status)
            if matches!(
                certainty(status),
                Certainty::NotApplied | Certainty::NoEffect
            ) =>
        {
            audit.unchanged()
        }
        Err(status) => audit.failed(status),
    }
}

/// The lines of a batch that wait for their results, by ticket.
#[derive(Default)]
pub(super) struct PendingAudits(FxHashMap<u64, Box<Audit>>);

impl PendingAudits {
    pub(super) fn add(&mut self, ticket: u64, audit: Option<Box<Audit>>) {
        if let Some(audit) = audit {
            self.0.insert(ticket, audit);
        }
    }

    pub(super) fn end(&mut self, ticket: u64, result: &Result<RouterResponse, ProposeError>) {
        if !self.0.is_empty()
            && let Some(mut audit) = self.0.remove(&ticket)
        {
            settle(Some(&mut audit), &result.clone().map_err(Status::from));
        }
    }
}
