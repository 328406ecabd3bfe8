//! The service `RouterAdmin`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tonic::{Request, Response, Status};

use crate::conveyor::api::propose::Sender;
use crate::grpc::deadline::Deadline;
use crate::grpc::status::invalid;
use crate::proto::member_status::Answer;
use crate::proto::{MemberStatus, Role, StatusResponse};
use crate::router::{CommandOutput, PipelineState, Rejection, RouterCommand, RouterState, limits};
use crate::types::NodeId;

use super::calls::Calls;
use super::convert::timestamp;
use super::fleet::describe_pipeline;
use crate::conveyor::api::long_lists::Effort;
use crate::conveyor::description::service_of;
use crate::node::ReadConsistency;
use crate::proto::conveyor_etl::router::router_admin_server::RouterAdmin;
use crate::proto::conveyor_etl::router::{
    ClusterHealth, CreatePipelineRequest, CreatePipelineResponse, DeletePipelineRequest, DeletePipelineResponse,
    DisablePipelineRequest, DisablePipelineResponse, EnablePipelineRequest, EnablePipelineResponse,
    GetClusterStatusRequest, GetClusterStatusResponse, GetMetricsRequest, GetMetricsResponse, GetPipelineRequest,
    GetPipelineResponse, ListPipelinesRequest, ListPipelinesResponse, NodeRole, NodeStatus, PipelineConfig,
    PipelineStatus, Stage, StageStatus, UpdatePipelineRequest, UpdatePipelineResponse,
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
    let kept = PipelineConfig { enabled: false, ..config };
    kept.encode_to_vec()
}

/// The description of a pipeline; of one that Conveyor did not describe, what the state has.
fn config(pipeline: &PipelineState) -> PipelineConfig {
    let other = || PipelineConfig {
        id: (&pipeline.pipeline_id).into(),
        name: (&pipeline.name).into(),
        enabled: pipeline.enabled,
        ..PipelineConfig::default()
    };
    pipeline.description().unwrap_or_else(other)
}

fn pipelines(state: &RouterState, request: &ListPipelinesRequest, effort: &Effort) -> ListPipelinesResponse {
    let found = effort.visit(state.pipelines.values()).filter(|pipeline| pipeline.enabled || request.include_disabled);
    ListPipelinesResponse { pipelines: effort.collect(found.map(|pipeline| config(pipeline))) }
}

/// Refuses stages that could not be assigned, as `CreatePipeline` and `UpdatePipeline` do.
///
/// # Errors
/// `INVALID_ARGUMENT`, with the first stage that is over a limit or has an invalid name.
pub fn check_stages(stages: &[Stage]) -> Result<(), Status> {
    let count = stages.len();
    let most = limits::MAX_STAGES;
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
            valid.map_err(|error| invalid("stages", format!("an id or service name: {}", error.why)))?;
        }
        if !seen.insert(&stage.id) {
            return Err(invalid("stages", format!("two have the id {:?}", stage.id)));
        }
        if stage.parallelism as usize > limits::MAX_PARTITIONS {
            let id = &stage.id;
            let most = limits::MAX_PARTITIONS;
            let why = format!("the parallelism of {id:?} is over the limit of {most}");
            return Err(invalid("stages", why));
        }
    }
    Ok(())
}

impl Pipelines {
    /// Proposes commands in order, up to the first that is rejected. Returns the last version that they state.
    async fn all(
        &self,
        commands: impl IntoIterator<Item = RouterCommand>,
        sender: &Sender,
    ) -> Result<Result<Option<u64>, Rejection>, Status> {
        let outputs = self.calls.propose_audited(commands, sender).await?;
        let version = |output| match output {
            CommandOutput::Pipeline { version } => Some(version),
            _ => None,
        };
        Ok(outputs.map(|all| all.into_iter().rev().find_map(version)))
    }

    /// The record of a pipeline, by a linearizable read. Conveyor's operator repeats its calls three times a second,
    /// so only those that would change this record reach the log.
    async fn current(&self, id: &str, deadline: Deadline) -> Result<Option<Arc<PipelineState>>, Status> {
        RouterCommand::switch_pipeline(id.to_owned(), true)
            .validate()
            .map_err(|error| invalid(&error.field, error.why))?;
        let state = self.calls.read_as(ReadConsistency::Linearizable, deadline).await?;
        Ok(state.view.pipelines.get(id).cloned())
    }

    /// Creates or replaces a pipeline, and returns its version.
    async fn put_pipeline(&self, config: PipelineConfig, sender: &Sender) -> Result<Result<u64, Rejection>, Status> {
        check_stages(&config.stages)?;
        let id = config.id.clone();
        let name = config.name.clone();
        let enabled = config.enabled;
        let config = encoded(config);

        loop {
            let old = self.current(&id, sender.deadline).await?;
            let change = match &old {
                None => Some(RouterCommand::CreatePipeline {
                    pipeline_id: id.clone(),
                    name: name.clone(),
                    config: config.clone(),
                }),
                Some(old) => (*old.config != *config).then(|| RouterCommand::UpdatePipeline {
                    pipeline_id: id.clone(),
                    config: config.clone(),
                    expected_version: None,
                }),
            };
            let was_enabled = old.as_ref().is_some_and(|old| old.enabled);
            let switched = (enabled != was_enabled).then(|| RouterCommand::switch_pipeline(id.clone(), enabled));

            // A version that is to be disabled never runs, not even between two commands.
            let commands = if enabled { [change, switched] } else { [switched, change] };
            let commands = commands.into_iter().flatten();
            match self.all(commands, sender).await? {
                // Another caller came between the read and the command.
                Err(Rejection::AlreadyExists { .. } | Rejection::NotFound { .. }) if !sender.deadline.passed() => {}
                done => return Ok(done.map(|new| new.or(old.map(|old| old.version)).unwrap_or(0))),
            }
        }
    }

    /// Enables or disables a pipeline. Returns why not, or an empty text.
    async fn set_enabled(&self, id: String, enabled: bool, sender: &Sender) -> Result<String, Status> {
        let rejection = match self.current(&id, sender.deadline).await? {
            None => Some(Rejection::NotFound { kind: "pipeline", id }),
            Some(old) if old.enabled == enabled => None,
            Some(_) => self.all([RouterCommand::switch_pipeline(id, enabled)], sender).await?.err(),
        };
        Ok(text(rejection))
    }
}

fn text(rejection: Option<Rejection>) -> String {
    rejection.map(|rejection| rejection.to_string()).unwrap_or_default()
}

/// Whether a pipeline runs, and which of its stages wait for what.
fn status(state: &RouterState, pipeline: &PipelineState) -> PipelineStatus {
    let description = describe_pipeline(state, pipeline);

    let mut stage_statuses = BTreeMap::<String, StageStatus>::new();
    for stage in description.stages {
        stage_statuses.entry(stage.stage_id).or_default().sidecars = stage.sidecars.len() as u32;
    }
    for wait in description.waits {
        let status = stage_statuses.entry(wait.stage_id).or_default();
        status.errors = 1;
        status.waits_for = wait.reason;
    }

    PipelineStatus {
        enabled: pipeline.enabled,
        version: pipeline.version,
        created_at: Some(timestamp(pipeline.created_at_ms)),
        updated_at: Some(timestamp(pipeline.updated_at_ms)),
        stage_statuses,
        running_version: description.running_version,
    }
}

#[tonic::async_trait]
impl RouterAdmin for Pipelines {
    async fn create_pipeline(
        &self,
        request: Request<CreatePipelineRequest>,
    ) -> Result<Response<CreatePipelineResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let config = request.into_inner().config.ok_or_else(|| invalid("config", "is missing"))?;
        let pipeline_id = config.id.clone();
        let done = self.put_pipeline(config, sender).await?;
        Ok(Response::new(CreatePipelineResponse { success: done.is_ok(), pipeline_id, error: text(done.err()) }))
    }

    async fn update_pipeline(
        &self,
        request: Request<UpdatePipelineRequest>,
    ) -> Result<Response<UpdatePipelineResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let UpdatePipelineRequest { pipeline_id, config } = request.into_inner();
        let config = config.ok_or_else(|| invalid("config", "is missing"))?;
        let config = PipelineConfig { id: pipeline_id, ..config };
        let done = self.put_pipeline(config, sender).await?;
        Ok(Response::new(UpdatePipelineResponse {
            success: done.is_ok(),
            version: *done.as_ref().unwrap_or(&0),
            error: text(done.err()),
        }))
    }

    async fn delete_pipeline(
        &self,
        request: Request<DeletePipelineRequest>,
    ) -> Result<Response<DeletePipelineResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let state = self.calls.read(&request).await?;
        let DeletePipelineRequest { pipeline_id, force } = request.into_inner();

        let pipeline = state.view.pipelines.get(pipeline_id.as_str());
        let error = match pipeline {
            Some(pipeline) if pipeline.enabled && !force => {
                "the pipeline is enabled: disable it first, or set force".to_owned()
            }
            None if !pipeline_id.is_empty() && state.view.sidecars_of(&pipeline_id).next().is_none() => String::new(),
            _ => {
                let delete = RouterCommand::DeletePipeline { pipeline_id };
                text(self.all([delete], sender).await?.err())
            }
        };
        Ok(Response::new(DeletePipelineResponse { success: error.is_empty(), error }))
    }

    async fn get_pipeline(
        &self,
        request: Request<GetPipelineRequest>,
    ) -> Result<Response<GetPipelineResponse>, Status> {
        let state = self.calls.read(&request).await?;
        let pipeline = state.view.pipelines.get(request.get_ref().pipeline_id.as_str());
        let found = pipeline.map(|pipeline| GetPipelineResponse {
            found: true,
            config: Some(config(pipeline)),
            status: Some(status(&state.view, pipeline)),
        });
        Ok(Response::new(found.unwrap_or_default()))
    }

    async fn list_pipelines(
        &self,
        request: Request<ListPipelinesRequest>,
    ) -> Result<Response<ListPipelinesResponse>, Status> {
        self.calls.list(request, pipelines).await
    }

    async fn enable_pipeline(
        &self,
        request: Request<EnablePipelineRequest>,
    ) -> Result<Response<EnablePipelineResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let error = self.set_enabled(request.into_inner().pipeline_id, true, sender).await?;
        Ok(Response::new(EnablePipelineResponse { success: error.is_empty(), error }))
    }

    async fn disable_pipeline(
        &self,
        request: Request<DisablePipelineRequest>,
    ) -> Result<Response<DisablePipelineResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let error = self.set_enabled(request.into_inner().pipeline_id, false, sender).await?;
        Ok(Response::new(DisablePipelineResponse { success: error.is_empty(), pending_records: 0, error }))
    }

    async fn get_cluster_status(
        &self,
        request: Request<GetClusterStatusRequest>,
    ) -> Result<Response<GetClusterStatusResponse>, Status> {
        let timeout = Deadline::of(&request).left().min(ASKING);
        let node = &self.calls.node;
        let members = node.status_of_all(timeout).await;
        let status = node.status();
        let leader = status.leader.node.unwrap_or_default();

        let configuration = node.membership().map(|(_, configuration)| configuration);
        let known = configuration.iter().flat_map(|configuration| configuration.members());
        let addresses = known.map(|member| (member.replica.node, member.peer_address.as_str()));
        let addresses: BTreeMap<NodeId, &str> = addresses.collect();
        let learners = configuration.iter().flat_map(|configuration| &configuration.learners);
        let learners: Vec<NodeId> = learners.map(|learner| learner.replica.node).collect();

        let shown = |id: NodeId| id.saturating_sub(self.pod_ordinals.into());
        let nodes: Vec<_> = members
            .into_iter()
            .map(|member| {
                let id = member.node_id;
                let address = addresses.get(&id).copied().unwrap_or_default();
                NodeStatus { node_id: shown(id), ..described_node(member, address, learners.contains(&id)) }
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

    async fn get_metrics(&self, request: Request<GetMetricsRequest>) -> Result<Response<GetMetricsResponse>, Status> {
        let names = request.into_inner().metric_names;
        let state = self.calls.node.state().await;
        let status = self.calls.node.status();
        let counts = state.summary().counts.into_iter().map(|(name, count)| (name, count as f64));
        let of_node = [
            ("term", status.term),
            ("commit_index", status.commit_index),
            ("applied_index", status.applied_index),
            ("syncs", status.syncs),
            ("rejections", state.rejections()),
        ];
        let of_node = of_node.map(|(name, value)| (name, value as f64));
        let all = counts.chain(of_node);
        let asked = all.filter(|(name, _)| names.is_empty() || names.iter().any(|wanted| wanted == name));
        Ok(Response::new(GetMetricsResponse { metrics: asked.map(|(name, value)| (name.to_owned(), value)).collect() }))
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
        healthy: status.as_ref().is_some_and(|status| status.failure.is_none()),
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
            check_stages(&stages.collect::<Vec<_>>()).is_ok()
        };
        assert!(is_accepted(limits::MAX_STAGES, limits::MAX_PARTITIONS));
        assert!(!is_accepted(limits::MAX_STAGES + 1, 1));
        assert!(!is_accepted(1, limits::MAX_PARTITIONS + 1));
    }
}
