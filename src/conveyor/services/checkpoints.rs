//! The service `CheckpointService`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use tonic::{Request, Response, Status};

use crate::concurrency::lock;
use crate::conveyor::api::long_lists::Effort;
use crate::conveyor::api::propose::Sender;
use crate::conveyor::description::{self, namespace_of};
use crate::conveyor::pods::{belongs_to, cut_workload};
use crate::conveyor::scheduler::{placed_stages, spread_command};
use crate::conveyor::selector::Selector;
use crate::grpc::status::invalid;
use crate::router::{CommandOutput, GroupState, Id, PlacedStage, Rejection, RouterCommand, RouterState};

use super::calls::{Calls, refused};
use super::convert::{event_time, timestamp, watermark};
use crate::conveyor::partitions::is_ours;
use crate::proto::conveyor_etl::checkpoint::checkpoint_service_server::CheckpointService;
use crate::proto::conveyor_etl::checkpoint::{
    CommitGroupOffsetRequest, CommitGroupOffsetResponse, CommitOffsetRequest, CommitOffsetResponse,
    GetCheckpointRequest, GetCheckpointResponse, GetGroupOffsetsRequest, GetGroupOffsetsResponse, GetOffsetRequest,
    GetOffsetResponse, GetPipelineCheckpointsRequest, GetPipelineCheckpointsResponse, GetWatermarkRequest,
    GetWatermarkResponse, PartitionOffsets, SaveCheckpointRequest, SaveCheckpointResponse, ServiceCheckpoint,
    WatermarkRequest, WatermarkResponse,
};

#[derive(Debug)]
pub(super) struct Checkpoints {
    pub(super) calls: Calls,
    pub(super) assign_partitions: bool,
    /// The groups with commits that wait for a partition to get an owner.
    pub(super) unowned: Mutex<HashMap<Id, Arc<Unowned>>>,
}

/// The partitions of a group that commits wait to have assigned. Assignments exclude each other by their generation,
/// so one call at a time proposes one for all.
#[derive(Debug, Default)]
pub(super) struct Unowned {
    partitions: Mutex<BTreeSet<u32>>,
    turn: tokio::sync::Mutex<()>,
}

type ByPartition = BTreeMap<u32, u64>;

fn to_proto(offsets: impl IntoIterator<Item = (String, ByPartition)>) -> BTreeMap<String, PartitionOffsets> {
    let offsets = offsets.into_iter();
    offsets.map(|(source, offsets)| (source, PartitionOffsets { offsets })).collect()
}

/// The stages of a pipeline, in its running and its current version.
fn all_stages(state: &RouterState, pipeline: &str) -> Vec<PlacedStage> {
    let config = state.pipelines.get(pipeline).and_then(|pipeline| pipeline.description());
    let mut stages = placed_stages(state, pipeline);
    stages.extend(config.iter().flat_map(description::stages));
    stages
}

/// The ids of stages and the names of their services, each with a namespace to look in.
fn names_of<'a>(stages: &'a [PlacedStage], own: &'a str) -> BTreeSet<(&'a str, &'a str)> {
    let mut names = BTreeSet::new();
    for stage in stages {
        let selector = Selector::parse(&stage.service);
        names.extend(selector.scopes(own).into_iter().chain(selector.kept_scopes()));
        let namespaces = selector.kept.iter().copied().chain([selector.target(own).1]);
        names.extend(namespaces.map(|namespace| (&*stage.stage_id, namespace)));
    }
    names
}

/// The services with a checkpoint whose names are not known, and whose ids are those of pods of this workload.
fn unregistered<'a>(state: &'a RouterState, namespace: &str, name: &str) -> Vec<&'a str> {
    let mut found = Vec::new();
    for scope in [String::new(), format!("{namespace}/")] {
        let prefix = Id::from(format!("{scope}{}", cut_workload(name).unwrap_or(name)));
        let ids = state.checkpoints.service_checkpoints.range(prefix.clone()..);
        let ids = ids.map(|(id, _)| id.as_str()).take_while(|id| id.starts_with(&*prefix));
        found.extend(ids.filter(|id| {
            let is_named = state.services.contains_key(*id) || state.coordination.checkpoint_names.contains_key(*id);
            !is_named && belongs_to(&id[scope.len()..], name)
        }));
    }
    found
}

fn source_offsets(state: &RouterState, request: &GetOffsetRequest, effort: &Effort) -> GetOffsetResponse {
    let offsets = effort.visit(state.source_offsets(&request.source_id, request.partition));
    GetOffsetResponse {
        offsets: offsets.map(|(partition, offset)| (partition, offset.offset)).collect(),
        timestamps: BTreeMap::new(),
    }
}

fn watermarks(state: &RouterState, request: &GetWatermarkRequest, effort: &Effort) -> GetWatermarkResponse {
    let source = request.source_id.as_str();
    let all = state.watermarks(source, request.partition);
    let global = state.global_watermark(source);
    GetWatermarkResponse {
        watermarks: effort.collect(all.map(|of_partition| watermark(source, of_partition))),
        global_watermark: global.map(|slowest| watermark(source, slowest)),
    }
}

fn group_offsets(state: &RouterState, request: &GetGroupOffsetsRequest, effort: &Effort) -> GetGroupOffsetsResponse {
    let mut offsets = BTreeMap::<String, ByPartition>::new();
    let found = state.group_offsets(&request.group_id, request.source_id.as_deref());
    for (source, partition, offset) in effort.visit(found) {
        offsets.entry(source.into()).or_default().insert(partition, offset.offset);
    }
    GetGroupOffsetsResponse { source_offsets: to_proto(offsets) }
}

fn pipeline_checkpoints(
    state: &RouterState,
    request: &GetPipelineCheckpointsRequest,
    effort: &Effort,
) -> GetPipelineCheckpointsResponse {
    let id = &request.pipeline_id;
    if !effort.covers(state.sidecars_of(id)) {
        return GetPipelineCheckpointsResponse::default();
    }

    let stages = all_stages(state, id);
    let names = names_of(&stages, namespace_of(id));
    let pods = names.iter().flat_map(|&(name, namespace)| {
        unregistered(state, namespace, name).into_iter().map(move |pod| (pod, namespace))
    });
    let found = state.checkpoints_of(id, names.iter().copied().chain(effort.visit(pods)));

    let mut offsets = BTreeMap::<String, ByPartition>::new();
    for (key, offset) in effort.visit(found.offsets()) {
        offsets.entry((&key.source_id).into()).or_default().insert(key.partition, offset.offset);
    }
    let watermarks = effort.visit(found.sources.iter()).flat_map(|source| {
        let all = state.watermarks(source, None);
        all.map(|of_partition| watermark(source, of_partition))
    });
    let checkpoints = found.checkpoints.iter().map(|checkpoint| ServiceCheckpoint {
        service_id: (&checkpoint.service_id).into(),
        checkpoint_id: (&checkpoint.checkpoint_id).into(),
        data: checkpoint.data.clone(),
        created_at: Some(timestamp(checkpoint.created_at_ms)),
    });

    GetPipelineCheckpointsResponse {
        service_checkpoints: effort.collect(checkpoints),
        source_offsets: to_proto(offsets),
        watermarks: effort.collect(watermarks),
    }
}

impl Checkpoints {
    /// Commits an offset for the member that owns the partition: Conveyor's callers do not say who they are. A
    /// partition that no member has yet is assigned first.
    async fn commit_for_group(&self, request: &CommitGroupOffsetRequest, sender: &Sender) -> Result<(), Status> {
        self.calls.await_level2(sender.deadline).await?;
        let commit = RouterCommand::CommitPartitionOffset {
            group_id: request.group_id.clone(),
            source_id: request.source_id.clone(),
            partition: request.partition,
            offset: request.offset,
        };
        let response = self.calls.respond(commit, sender).await?;
        let index = response.index;
        let unowned = match response.into_result() {
            Ok(_) | Err(Rejection::Behind { .. }) => return Ok(()),
            Err(unowned @ Rejection::FenceRequired { .. }) => unowned,
            Err(rejection) => return Err(refused(&rejection)),
        };

        let state = self.calls.read_at(index, sender.deadline).await?;
        let gets_owner = |group: &Arc<GroupState>| {
            group.owners.contains_key(&request.partition) || (self.assign_partitions && is_ours(&state.view, group))
        };
        if !state.view.groups.get(request.group_id.as_str()).is_some_and(gets_owner) {
            return Err(refused(&unowned));
        }
        drop(state);

        // Boxed, since it is rare and its future is large.
        Box::pin(self.commit_by_state(request, sender)).await
    }

    /// The same with a view of the state, for a partition without an owner.
    async fn commit_by_state(&self, request: &CommitGroupOffsetRequest, sender: &Sender) -> Result<(), Status> {
        let id = request.group_id.as_str();
        let partition = request.partition;
        while !sender.deadline.passed() {
            let state = self.calls.node.state().await;
            let group = state.groups.get(id);
            let owner = group.and_then(|group| group.owners.get(&partition));
            if let Some(group) = group
                && group.assigned_generation > 0
                && owner.is_none()
                && self.assign_partitions
                && is_ours(&state, group)
            {
                self.assign(&group.group_id, partition, sender).await?;
                continue;
            }

            let commit = RouterCommand::CommitGroupOffset {
                group_id: request.group_id.clone(),
                source_id: request.source_id.clone(),
                partition,
                offset: request.offset,
                service_id: owner.map(Into::into),
                // The caller knows no generation, so none is too new for it.
                generation: owner.map(|_| u64::MAX),
                rewind: false,
            };
            let seen = group.map(|group| group.generation);
            drop(state);

            let response = self.calls.respond(commit, sender).await?;
            let index = response.index;
            let rejection = match response.into_result() {
                Ok(_) | Err(Rejection::Behind { .. }) => return Ok(()),
                Err(rejection) => rejection,
            };

            let state = self.calls.read_at(index, sender.deadline).await?;
            if state.view.groups.get(id).map(|group| group.generation) == seen {
                return Err(refused(&rejection));
            }
        }
        Err(Status::deadline_exceeded("the deadline passed while the group's assignment was changing: try again"))
    }

    /// Tries once to give a partition an owner; the local state then shows the result.
    async fn assign(&self, id: &Id, partition: u32, sender: &Sender) -> Result<(), Status> {
        let unowned = Arc::clone(lock(&self.unowned).entry(id.clone()).or_default());
        let assigned = self.assign_in_turn(id, partition, &unowned, sender).await;
        let mut all = lock(&self.unowned);
        drop(unowned);
        all.retain(|_, waiting| Arc::strong_count(waiting) > 1);
        assigned
    }

    async fn assign_in_turn(&self, id: &Id, partition: u32, unowned: &Unowned, sender: &Sender) -> Result<(), Status> {
        lock(&unowned.partitions).insert(partition);
        let _turn = unowned.turn.lock().await;

        let state = self.calls.node.state().await;
        let group = state.groups.get(id);
        let Some(group) = group.filter(|group| !group.owners.contains_key(&partition)) else {
            return Ok(());
        };

        let wanted = std::mem::take(&mut *lock(&unowned.partitions));
        let all = group.owners.keys().chain(&wanted).copied();
        let all = all.chain([partition]).collect();
        let assign = spread_command(&state, group, &all);
        drop(state);

        let response = self.calls.respond(assign, sender).await?;
        self.calls.read_at(response.index, sender.deadline).await?;
        match response.into_result() {
            Ok(_) => {}
            Err(Rejection::StaleGeneration { .. }) => lock(&unowned.partitions).extend(wanted),
            Err(rejection) => return Err(refused(&rejection)),
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl CheckpointService for Checkpoints {
    async fn commit_offset(
        &self,
        request: Request<CommitOffsetRequest>,
    ) -> Result<Response<CommitOffsetResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let request = request.into_inner();
        let command = RouterCommand::CommitSourceOffset {
            source_id: request.source_id,
            partition: request.partition,
            offset: request.offset,
            rewind: false,
        };

        match self.calls.propose(command, sender).await? {
            Ok(_) | Err(Rejection::Behind { .. }) => {}
            Err(rejection) => return Err(refused(&rejection)),
        }
        Ok(Response::new(CommitOffsetResponse { success: true }))
    }

    async fn get_source_offset(
        &self,
        request: Request<GetOffsetRequest>,
    ) -> Result<Response<GetOffsetResponse>, Status> {
        self.calls.list(request, source_offsets).await
    }

    async fn report_watermark(
        &self,
        request: Request<WatermarkRequest>,
    ) -> Result<Response<WatermarkResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let given = request.into_inner().watermark.ok_or_else(|| invalid("watermark", "is missing"))?;
        let command = RouterCommand::AdvanceWatermark {
            source_id: given.source_id.clone(),
            partition: given.partition,
            position: given.position,
            event_time: event_time(given.timestamp),
        };

        let response = self.calls.respond(command, sender).await?;
        let index = response.index;
        let global = match response.into_result() {
            Ok(CommandOutput::Watermark { global, .. }) => Some(global),
            Ok(_) => None,
            Err(Rejection::Behind { .. }) => {
                let state = self.calls.read_at(index, sender.deadline).await?;
                state.view.global_watermark(&given.source_id)
            }
            Err(rejection) => return Err(refused(&rejection)),
        };

        Ok(Response::new(WatermarkResponse {
            accepted: true,
            current_global_watermark: global.map(|slowest| watermark(&given.source_id, slowest)),
        }))
    }

    async fn get_watermark(
        &self,
        request: Request<GetWatermarkRequest>,
    ) -> Result<Response<GetWatermarkResponse>, Status> {
        self.calls.list(request, watermarks).await
    }

    async fn save_checkpoint(
        &self,
        request: Request<SaveCheckpointRequest>,
    ) -> Result<Response<SaveCheckpointResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let request = request.into_inner();
        let offsets = request.source_offsets.into_iter();
        let command = RouterCommand::SaveServiceCheckpoint {
            service_id: request.service_id,
            checkpoint_id: request.checkpoint_id.clone(),
            data: request.data,
            source_offsets: offsets.map(|(source, all)| (source, all.offsets)).collect(),
        };

        let created_at = match self.calls.apply(command, sender).await? {
            CommandOutput::CheckpointSaved { created_at_ms, .. } => Some(timestamp(created_at_ms)),
            _ => None,
        };
        Ok(Response::new(SaveCheckpointResponse { success: true, checkpoint_id: request.checkpoint_id, created_at }))
    }

    async fn get_checkpoint(
        &self,
        request: Request<GetCheckpointRequest>,
    ) -> Result<Response<GetCheckpointResponse>, Status> {
        let state = self.calls.read(&request).await?;
        let newest = &state.view.checkpoints.service_checkpoints;
        let found = newest.get(request.get_ref().service_id.as_str());
        let found = found.map(|checkpoint| GetCheckpointResponse {
            found: true,
            checkpoint_id: (&checkpoint.checkpoint_id).into(),
            data: checkpoint.data.clone(),
            source_offsets: to_proto(checkpoint.source_offsets.clone()),
            created_at: Some(timestamp(checkpoint.created_at_ms)),
        });
        Ok(Response::new(found.unwrap_or_default()))
    }

    async fn get_group_offsets(
        &self,
        request: Request<GetGroupOffsetsRequest>,
    ) -> Result<Response<GetGroupOffsetsResponse>, Status> {
        self.calls.list(request, group_offsets).await
    }

    async fn commit_group_offset(
        &self,
        request: Request<CommitGroupOffsetRequest>,
    ) -> Result<Response<CommitGroupOffsetResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        self.commit_for_group(request.get_ref(), sender).await?;
        Ok(Response::new(CommitGroupOffsetResponse { success: true }))
    }

    async fn get_pipeline_checkpoints(
        &self,
        request: Request<GetPipelineCheckpointsRequest>,
    ) -> Result<Response<GetPipelineCheckpointsResponse>, Status> {
        self.calls.list(request, pipeline_checkpoints).await
    }
}
