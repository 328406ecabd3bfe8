//! The service `RouterAdmin`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use tonic::{Request, Response, Status};

use crate::grpc::deadline::Deadline;
use crate::grpc::status::invalid;
use crate::proto::member_status::Answer;
use crate::proto::{MemberStatus, Role, StatusResponse};
use crate::router::{CommandOutput, PipelineFilter, PipelineState, RouterCommand, limits};
use crate::types::NodeId;

use super::calls::Calls;
use super::convert::timestamp;
use super::fleet::service_of;
use super::planner::described;
use crate::proto::conveyor_etl::router::router_admin_server::RouterAdmin;
use crate::proto::conveyor_etl::router::{
    ClusterHealth, CreatePipelineRequest, CreatePipelineResponse, DeletePipelineRequest,
    DeletePipelineResponse, DisablePipelineRequest, DisablePipelineResponse, EnablePipelineRequest,
    EnablePipelineResponse, GetClusterStatusRequest, GetClusterStatusResponse, GetMetricsRequest,
    GetMetricsResponse, GetPipelineRequest, GetPipelineResponse, ListPipelinesRequest,
    ListPipelinesResponse, NodeRole, NodeStatus, PipelineConfig, PipelineStatus, Stage,
    UpdatePipelineRequest, UpdatePipelineResponse,
};

/// How long other members have to answer.
const ASKING: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Pipelines {
    pub(super) calls: Calls,
    /// Whether nodes are reported by the ordinals of their pods.
    pub(super) pod_ordinals: bool,
}

/// The bytes that are kept of a description. Whether it is enabled is a field of its own there.
fn encoded(config: PipelineConfig) -> Vec<u8> {
    let kept = PipelineConfig {
        enabled: false,
        ..config
    };
    kept.encode_to_vec()
}

/// The description of a pipeline; of one that Conveyor did not describe, what the state has.
fn config(pipeline: &PipelineState) -> PipelineConfig {
    let other = || PipelineConfig {
        id: (&pipeline.pipeline_id).into(),
        name: (&pipeline.name).into(),
        ..PipelineConfig::default()
    };
    PipelineConfig {
        enabled: pipeline.enabled,
        ..described(pipeline).unwrap_or_else(other)
    }
}

/// Refuses stages that could not be assigned.
fn check(stages: &[Stage]) -> Result<(), Status> {
    let (count, most) = (stages.len(), limits::MAX_STAGES);
    if count > most {
        let why = format!("are {count}, at most {most} fit in a pipeline");
        return Err(invalid("stages", why));
    }
    let mut seen = BTreeSet::new();
    for stage in stages {
        if stage.id.is_empty() {
            return Err(invalid("stages", "one has no id"));
        }
        for name in [&stage.id, service_of(stage)] {
            // What the assignment could not carry would leave the pipeline without sidecars.
            let assign = RouterCommand::assign_pipeline("pipeline", "sidecar", [name]);
            let valid = assign.validate_names().and_then(|()| assign.validate());
            valid.map_err(|error| {
                invalid("stages", format!("an id or service name: {}", error.why))
            })?;
        }
        if !seen.insert(&stage.id) {
            return Err(invalid("stages", format!("two have the id {:?}", stage.id)));
        }
        if stage.parallelism as usize > limits::MAX_PARTITIONS {
            let (id, most) = (&stage.id, limits::MAX_PARTITIONS);
            let why = format!("the parallelism of {id:?} is over the limit of {most}");
            return Err(invalid("stages", why));
        }
    }
    Ok(())
}

impl Pipelines {
    /// Proposes commands in order; the error is the text of the first that was rejected.
    async fn all(
        &self,
        commands: impl IntoIterator<Item = RouterCommand>,
        deadline: Deadline,
    ) -> Result<Result<u64, String>, Status> {
        let mut last = 0;
        for command in commands {
            match self.calls.propose(command, deadline).await? {
                Ok(CommandOutput::Pipeline { version }) => last = version,
                Ok(_) => {}
                Err(rejection) => return Ok(Err(rejection.to_string())),
            }
        }
        Ok(Ok(last))
    }
}

fn switch(pipeline_id: String, enabled: bool) -> RouterCommand {
    match enabled {
        true => RouterCommand::EnablePipeline { pipeline_id },
        false => RouterCommand::DisablePipeline { pipeline_id },
    }
}

#[tonic::async_trait]
impl RouterAdmin for Pipelines {
    async fn create_pipeline(
        &self,
        request: Request<CreatePipelineRequest>,
    ) -> Result<Response<CreatePipelineResponse>, Status> {
        let deadline = Deadline::of(&request);
        let config = request.into_inner().config;
        let config = config.ok_or_else(|| invalid("config", "is missing"))?;
        check(&config.stages)?;
        let (pipeline_id, enabled) = (config.id.clone(), config.enabled);
        let create = RouterCommand::CreatePipeline {
            pipeline_id: pipeline_id.clone(),
            name: config.name.clone(),
            config: encoded(config),
        };
        let enable = enabled.then(|| switch(pipeline_id.clone(), true));
        let done = self
            .all([create].into_iter().chain(enable), deadline)
            .await?;
        Ok(Response::new(CreatePipelineResponse {
            success: done.is_ok(),
            pipeline_id,
            error: done.err().unwrap_or_default(),
        }))
    }

    async fn update_pipeline(
        &self,
        request: Request<UpdatePipelineRequest>,
    ) -> Result<Response<UpdatePipelineResponse>, Status> {
        let deadline = Deadline::of(&request);
        let UpdatePipelineRequest {
            pipeline_id,
            config,
        } = request.into_inner();
        let config = config.ok_or_else(|| invalid("config", "is missing"))?;
        check(&config.stages)?;
        let enabled = config.enabled;
        let config = PipelineConfig {
            id: pipeline_id.clone(),
            ..config
        };
        let update = RouterCommand::UpdatePipeline {
            pipeline_id: pipeline_id.clone(),
            config: encoded(config),
            expected_version: None,
        };
        let done = self
            .all([update, switch(pipeline_id, enabled)], deadline)
            .await?;
        Ok(Response::new(UpdatePipelineResponse {
            success: done.is_ok(),
            version: *done.as_ref().unwrap_or(&0),
            error: done.err().unwrap_or_default(),
        }))
    }

    async fn delete_pipeline(
        &self,
        request: Request<DeletePipelineRequest>,
    ) -> Result<Response<DeletePipelineResponse>, Status> {
        let deadline = Deadline::of(&request);
        let state = self.calls.read(&request).await?;
        let DeletePipelineRequest { pipeline_id, force } = request.into_inner();
        let pipeline = state.view.pipelines.get(pipeline_id.as_str());
        let done = match pipeline {
            Some(pipeline) if pipeline.enabled && !force => {
                Err("the pipeline is enabled: disable it first, or set force".to_owned())
            }
            _ => {
                let delete = RouterCommand::DeletePipeline { pipeline_id };
                self.all([delete], deadline).await?
            }
        };
        Ok(Response::new(DeletePipelineResponse {
            success: done.is_ok(),
            error: done.err().unwrap_or_default(),
        }))
    }

    async fn get_pipeline(
        &self,
        request: Request<GetPipelineRequest>,
    ) -> Result<Response<GetPipelineResponse>, Status> {
        let state = self.calls.read(&request).await?;
        let pipeline = state
            .view
            .pipelines
            .get(request.get_ref().pipeline_id.as_str());
        let found = pipeline.map(|pipeline| GetPipelineResponse {
            found: true,
            config: Some(config(pipeline)),
            status: Some(PipelineStatus {
                enabled: pipeline.enabled,
                version: pipeline.version,
                created_at: Some(timestamp(pipeline.created_at_ms)),
                updated_at: Some(timestamp(pipeline.updated_at_ms)),
                ..PipelineStatus::default()
            }),
        });
        Ok(Response::new(found.unwrap_or_default()))
    }

    async fn list_pipelines(
        &self,
        request: Request<ListPipelinesRequest>,
    ) -> Result<Response<ListPipelinesResponse>, Status> {
        let state = self.calls.read(&request).await?;
        let filter = PipelineFilter {
            enabled_only: !request.get_ref().include_disabled,
            after: None,
        };
        let pipelines = state.view.list_pipelines(&filter);
        Ok(Response::new(ListPipelinesResponse {
            pipelines: pipelines.map(|pipeline| config(pipeline)).collect(),
        }))
    }

    async fn enable_pipeline(
        &self,
        request: Request<EnablePipelineRequest>,
    ) -> Result<Response<EnablePipelineResponse>, Status> {
        let deadline = Deadline::of(&request);
        let enable = switch(request.into_inner().pipeline_id, true);
        let done = self.all([enable], deadline).await?;
        Ok(Response::new(EnablePipelineResponse {
            success: done.is_ok(),
            error: done.err().unwrap_or_default(),
        }))
    }

    async fn disable_pipeline(
        &self,
        request: Request<DisablePipelineRequest>,
    ) -> Result<Response<DisablePipelineResponse>, Status> {
        let deadline = Deadline::of(&request);
        let disable = switch(request.into_inner().pipeline_id, false);
        let done = self.all([disable], deadline).await?;
        Ok(Response::new(DisablePipelineResponse {
            success: done.is_ok(),
            pending_records: 0,
            error: done.err().unwrap_or_default(),
        }))
    }

    async fn get_cluster_status(
        &self,
        request: Request<GetClusterStatusRequest>,
    ) -> Result<Response<GetClusterStatusResponse>, Status> {
        let patience = Deadline::of(&request).left().min(ASKING);
        let node = &self.calls.node;
        let (members, status) = (node.status_of_all(patience).await, node.status());
        let leader = status.leader.node.unwrap_or_default();
        let configuration = node.membership().map(|(_, configuration)| configuration);
        let known = configuration.iter().flat_map(|it| it.members());
        let addresses = known.map(|it| (it.replica.node, it.peer_address.as_str()));
        let addresses: BTreeMap<NodeId, &str> = addresses.collect();
        let learners = configuration.iter().flat_map(|it| &it.learners);
        let learners: Vec<NodeId> = learners.map(|it| it.replica.node).collect();
        let shown = |id: NodeId| id.saturating_sub(self.pod_ordinals.into());
        let nodes: Vec<_> = members
            .into_iter()
            .map(|member| {
                let id = member.node_id;
                let address = addresses.get(&id).copied().unwrap_or_default();
                NodeStatus {
                    node_id: shown(id),
                    ..described_node(member, address, learners.contains(&id))
                }
            })
            .collect();
        let health = match (leader, nodes.iter().all(|node| node.healthy)) {
            (0, _) => ClusterHealth::Unhealthy,
            (_, true) => ClusterHealth::Healthy,
            (_, false) => ClusterHealth::Degraded,
        };
        Ok(Response::new(GetClusterStatusResponse {
            node_id: shown(status.id.node),
            leader_id: shown(leader),
            term: status.term,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            nodes,
            health: health as i32,
        }))
    }

    async fn get_metrics(
        &self,
        request: Request<GetMetricsRequest>,
    ) -> Result<Response<GetMetricsResponse>, Status> {
        let names = request.into_inner().metric_names;
        let state = self.calls.node.state().await;
        let status = self.calls.node.status();
        let counts = state.summary().counts.into_iter();
        let counts = counts.map(|(name, count)| (name, count as f64));
        let of_node = [
            ("term", status.term),
            ("commit_index", status.commit_index),
            ("applied_index", status.applied_index),
            ("syncs", status.syncs),
            ("rejections", state.rejections()),
        ];
        let of_node = of_node.map(|(name, value)| (name, value as f64));
        let all = counts.chain(of_node);
        let asked = all.filter(|(name, _)| names.is_empty() || names.iter().any(|it| it == name));
        Ok(Response::new(GetMetricsResponse {
            metrics: asked
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
        }))
    }
}

fn described_node(member: MemberStatus, address: &str, learns: bool) -> NodeStatus {
    let status = match member.answer {
        Some(Answer::Status(status)) => Some(status),
        _ => None,
    };
    let role = |status: &StatusResponse| match status.role() {
        Role::Leader => NodeRole::Leader,
        Role::Candidate | Role::PreCandidate => NodeRole::Candidate,
        Role::Follower if learns => NodeRole::Learner,
        Role::Follower => NodeRole::Follower,
        Role::Unspecified => NodeRole::Unspecified,
    };
    NodeStatus {
        node_id: member.node_id,
        address: address.to_owned(),
        role: status.as_ref().map_or(NodeRole::Unspecified, role) as i32,
        healthy: status
            .as_ref()
            .is_some_and(|status| status.failure.is_none()),
        match_index: status.map_or(0, |status| status.durable_index),
        last_contact: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_and_their_parallelism_are_accepted_up_to_their_limits() {
        let is_accepted = |count: usize, parallelism: usize| {
            let stages = (0..count).map(|nth| Stage {
                id: format!("stage-{nth}"),
                parallelism: parallelism as u32,
                ..Stage::default()
            });
            check(&stages.collect::<Vec<_>>()).is_ok()
        };
        assert!(is_accepted(limits::MAX_STAGES, limits::MAX_PARTITIONS));
        assert!(!is_accepted(limits::MAX_STAGES + 1, 1));
        assert!(!is_accepted(1, limits::MAX_PARTITIONS + 1));
    }
}
