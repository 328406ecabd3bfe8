//! The services `Cluster` and `Upgrade`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tonic::{Code, Request, Response, Status};

use crate::error::{ChangeError, SnapshotError, TransferError, UpgradeError};
use crate::node::{AnyNode, ChangeOptions};
use crate::proto::cluster_server::Cluster;
use crate::proto::member_status::Answer;
use crate::proto::upgrade_server::Upgrade;
use crate::proto::{
    Certainty, ChangeMembersRequest, ChangeMembersResponse, ChangeRefused, FinalizeRequest, MembershipRequest,
    MembershipResponse, StatusOfAllRequest, StatusOfAllResponse, StatusRequest, StatusResponse,
    TransferLeadershipRequest, TransferLeadershipResponse, TriggerSnapshotRequest, TriggerSnapshotResponse,
    UpgradeStatus,
};
use crate::types::Limit;

use super::membership;
use crate::grpc::deadline::{self, Deadline};
use crate::grpc::details::with_detail;
use crate::grpc::identity::Role;
use crate::grpc::redaction::remove_causes;
use crate::grpc::server::authorize::Roles;
use crate::grpc::status::{deadline_passed, gone_with_cause, overloaded};

/// How long other members have to answer a status request.
const ASKING: Duration = Duration::from_secs(1);

/// How long a status waits for the state machine; after that it has no digest.
const DIGEST_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct ClusterService {
    pub(crate) node: AnyNode,
    pub(crate) roles: Roles,
    /// Limits how often all members are asked within [`ASKING`].
    pub(crate) questions: Arc<Semaphore>,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let role = self.roles.require(&request, Role::Reader)?;
        let mut status = self.node.status_proto(DIGEST_TIMEOUT).await;
        if role < Role::Operator {
            remove_causes(&mut status);
        }
        Ok(Response::new(status))
    }

    async fn status_of_all(
        &self,
        request: Request<StatusOfAllRequest>,
    ) -> Result<Response<StatusOfAllResponse>, Status> {
        let role = self.roles.require(&request, Role::Reader)?;
        let deadline = Deadline::of(&request);
        let turn = Arc::clone(&self.questions).try_acquire_owned();
        let turn = turn.map_err(|_| overloaded(Limit::ClusterStatus))?;
        // Held for the whole interval, since each request is work for every member.
        tokio::spawn(async move {
            tokio::time::sleep(ASKING).await;
            drop(turn);
        });

        let mut nodes = self.node.status_of_all(deadline.left().min(ASKING)).await;
        for member in &mut nodes {
            if let Some(Answer::Status(status)) = &mut member.answer
                && role < Role::Operator
            {
                remove_causes(status);
            }
        }
        Ok(Response::new(StatusOfAllResponse { nodes }))
    }

    async fn membership(&self, request: Request<MembershipRequest>) -> Result<Response<MembershipResponse>, Status> {
        self.roles.require(&request, Role::Reader)?;
        Ok(Response::new(membership::membership(&self.node)))
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersResponse>, Status> {
        let origin = self.roles.require_operator(&request, "ChangeMembers")?;
        let deadline = Deadline::of(&request);
        let asked = request.into_inner();
        let changes = membership::changes(asked.changes)?;

        let mut audit = origin.audit("ChangeMembers", &membership::in_words(&changes));
        let before = self.node.committed_membership().map(|(_, members)| members);
        let options = ChangeOptions { expected: asked.expected_index, deadline: Some(deadline.left()) };
        let changed = self.node.change_members(changes, options).await.map_err(|error| match error {
            ChangeError::Stopped => gone_with_cause(&self.node),
            error => membership::change_failed(error, self.node.leader(), deadline.is_missed()),
        });
        let index = changed.inspect_err(|status| audit.failed(status))?;

        match self.node.committed_membership() {
            Some((at, after)) if at == index && before.as_ref() == Some(&after) => audit.unchanged(),
            _ => audit.changed(format!("done at index {index}")),
        }
        Ok(Response::new(ChangeMembersResponse { index }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let origin = self.roles.require_operator(&request, "TransferLeadership")?;
        let deadline = Deadline::of(&request);
        let to = Some(request.into_inner().to).filter(|to| *to != 0);
        let leads = self.node.is_leader();
        if let Some(leader_id) = to.filter(|to| leads && *to == self.node.id()) {
            return Ok(Response::new(TransferLeadershipResponse { leader_id }));
        }

        let target = to.map_or("any voter".to_owned(), |to| format!("node {to}"));
        let audit = origin.audit("TransferLeadership", &target);
        // The rest of the time is for the transfer.
        self.node.await_import(to, deadline.left() * 3 / 4).await;
        let result = match self.node.transfer_within(to, deadline.left()).await {
            Ok(leader_id) => Ok(Response::new(TransferLeadershipResponse { leader_id })),
            Err(TransferError::Stopped) => Err(gone_with_cause(&self.node)),
            // One that has failed does not lead, and its operator needs the reason.
            Err(TransferError::NotLeader) if self.node.status().failure.is_some() => Err(gone_with_cause(&self.node)),
            Err(error) => {
                let leader = self.node.leader();
                Err(membership::transfer_failed(error, leader, deadline.is_missed()))
            }
        };
        audit.end(result)
    }

    async fn trigger_snapshot(
        &self,
        request: Request<TriggerSnapshotRequest>,
    ) -> Result<Response<TriggerSnapshotResponse>, Status> {
        self.roles.require_operator(&request, "TriggerSnapshot")?;
        // A large state may take longer than the limit of other calls.
        let timeout =
            deadline::asked(&request).map_or(deadline::DEFAULT, |end| end.saturating_duration_since(Instant::now()));

        tracing::info!("an operator requests a snapshot");
        let last = self.node.take_snapshot(timeout).await.map_err(|error| match error {
            SnapshotError::Deadline => deadline_passed(error.to_string(), Certainty::Unknown),
            SnapshotError::Stopped => gone_with_cause(&self.node),
        })?;
        Ok(Response::new(TriggerSnapshotResponse { index: last.index, term: last.term }))
    }
}

#[tonic::async_trait]
impl Upgrade for ClusterService {
    async fn finalize(&self, request: Request<FinalizeRequest>) -> Result<Response<UpgradeStatus>, Status> {
        let origin = self.roles.require_operator(&request, "FinalizeUpgrade")?;
        let deadline = Deadline::of(&request);

        let versions = |status: &UpgradeStatus| {
            format!("feature level {}, version {}", status.feature_level, status.machine_version)
        };
        let before = versions(&self.node.upgrade_status());
        let mut audit = origin.audit("FinalizeUpgrade", &before);

        let result = match self.node.finalize_upgrade(deadline.left()).await {
            Ok(status) => Ok(Response::new(status)),
            Err(error @ UpgradeError::Unknown) => Err(deadline_passed(error.to_string(), Certainty::Unknown)),
            Err(error @ UpgradeError::NotReady(_)) => {
                let detail = ChangeRefused {
                    reason: "NotReady".to_owned(),
                    configuration_index: self.node.membership().map_or(0, |(index, _)| index),
                    certainty: Certainty::NotApplied as i32,
                };
                Err(with_detail(Code::FailedPrecondition, error.to_string(), &detail))
            }
        };

        match result.as_ref().map(|status| versions(status.get_ref())) {
            Ok(after) if after == before => audit.unchanged(),
            Ok(after) => audit.changed(format!("done: {after}")),
            Err(status) => audit.failed(status),
        }
        result
    }
}
