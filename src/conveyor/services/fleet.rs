//! The service `Fleet`.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::calls::AHEAD;
use crate::conveyor::description;
use crate::conveyor::pods::workload;
use crate::conveyor::scheduler::{Heard, near_misses, placed_stages, running_version};
use crate::conveyor::selector::Selector;
use crate::grpc::deadline::Deadline;
use crate::grpc::services::watch::{end_stalled, reserve};
use crate::grpc::status::{overloaded, unread};
use crate::node::{RaftNode, ReadConsistency, ReadOptions};
use crate::proto::fleet_server::Fleet;
use crate::proto::{
    DescribeRequest, PipelineDescription, SidecarDescription, SidecarRecord, StageDescription, StageSidecar, Wait,
};
use crate::router::{
    CONFIRMED, Id, OrderedMap, PipelineState, PlacedStage, RouterState, RunnerState, SidecarState, StageTarget,
};
use crate::types::{Limit, Micros};

/// Lists that are sent at a time; each holds a state until its caller has read it.
const LISTS: usize = 64;

type Descriptions<D> = ReceiverStream<Result<D, Status>>;

#[derive(Debug)]
pub(super) struct FleetService {
    node: RaftNode,
    lost_us: Micros,
    lists: Arc<Semaphore>,
}

impl FleetService {
    pub(super) fn new(node: RaftNode, lost_us: Micros) -> Self {
        let lists = node.context().in_use.semaphore("descriptions of the fleet", LISTS);
        Self { node, lost_us, lists }
    }

    /// Streams the description of the requested record, or of all `records`.
    async fn send<R: Send + Sync + 'static, D: Send + 'static>(
        &self,
        request: Request<DescribeRequest>,
        records: fn(&RouterState) -> &OrderedMap<Id, Arc<R>>,
        describe: impl Fn(&RouterState, &R) -> D + Send + 'static,
    ) -> Result<Response<Descriptions<D>>, Status> {
        let permit = Arc::clone(&self.lists).try_acquire_owned();
        let permit = permit.map_err(|_| overloaded(Limit::Descriptions))?;

        let options =
            ReadOptions { consistency: ReadConsistency::Linearizable, deadline: Some(Deadline::of(&request).left()) };
        let state = self.node.read_with(options).await.map_err(|error| unread(&error, &self.node))?;
        let all = records(&state.view);
        let id = request.into_inner().id;
        let found: Vec<_> = if id.is_empty() {
            all.values().cloned().collect()
        } else {
            all.get(id.as_str()).into_iter().cloned().collect()
        };

        let (send, receive) = mpsc::channel(AHEAD);
        let node = self.node.clone();
        tokio::spawn(async move {
            let _permit = permit;
            for record in found {
                match reserve(&send, node.until_outdated(state.id.index)).await {
                    Some(slot) => slot.send(Ok(describe(&state.view, &record))),
                    None => return end_stalled(&send),
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receive)))
    }
}

#[tonic::async_trait]
impl Fleet for FleetService {
    type DescribePipelinesStream = Descriptions<PipelineDescription>;

    async fn describe_pipelines(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<Self::DescribePipelinesStream>, Status> {
        let lost_us = self.lost_us;
        let is_single = !request.get_ref().id.is_empty();
        let describe = move |state: &_, pipeline: &_| {
            let mut description = describe_pipeline(state, pipeline);
            mark_silent(state, &mut description.stages, lost_us);
            if is_single {
                add_near_misses(state, pipeline, &mut description.waits, lost_us);
            }
            description
        };
        self.send(request, |state| &state.pipelines, describe).await
    }

    type DescribeSidecarsStream = Descriptions<SidecarDescription>;

    async fn describe_sidecars(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<Self::DescribeSidecarsStream>, Status> {
        let lost_us = self.lost_us;
        let describe = move |state: &_, sidecar: &_| describe_sidecar(state, sidecar, lost_us);
        self.send(request, |state| &state.sidecars, describe).await
    }
}

pub(super) fn describe_pipeline(state: &RouterState, pipeline: &PipelineState) -> PipelineDescription {
    let id = &pipeline.pipeline_id;
    let placement = state.placement(id);

    let mut sidecars = BTreeMap::<&str, Vec<_>>::new();
    for sidecar in state.sidecars_of(id).filter_map(|holder| state.sidecars.get(holder)) {
        let runner = placement.and_then(|placement| placement.runner(&sidecar.sidecar_id));
        let word = match runner.map(|runner| runner.state) {
            Some(RunnerState::Joining) => "joining",
            Some(RunnerState::Replaced | RunnerState::Leaving) => "leaving",
            _ => "active",
        };
        let routes = sidecar.assignments.get(id).into_iter().flat_map(|table| &table.stages);
        for own in routes.filter(|route| matches!(route.target, StageTarget::Local { .. })) {
            sidecars
                .entry(&own.stage_id)
                .or_default()
                .push(StageSidecar { sidecar_id: (&sidecar.sidecar_id).into(), state: word.to_owned() });
        }
    }

    let stages = placed_stages(state, id).into_iter().map(|stage| StageDescription {
        sidecars: sidecars.remove(&*stage.stage_id).unwrap_or_default(),
        stage_id: (&stage.stage_id).into(),
        service: Selector::parse(&stage.service).name.into(),
        kept_in: Selector::parse(&stage.service).kept.into_iter().map(Into::into).collect(),
        service_type: (&stage.service_type).into(),
    });
    let stages: Vec<_> = stages.collect();

    let waits = placement.iter().flat_map(|placement| &placement.waits).map(Into::into).collect();

    PipelineDescription {
        pipeline: Some(pipeline.into()),
        running_version: running_version(state, pipeline),
        stages,
        waits,
    }
}

fn mark_silent(state: &RouterState, stages: &mut [StageDescription], lost_us: Micros) {
    let sidecars = stages.iter_mut().flat_map(|stage| &mut stage.sidecars);
    for shown in sidecars.filter(|shown| shown.state == "active") {
        let sidecar = state.sidecars.get(shown.sidecar_id.as_str());
        if sidecar.is_some_and(|sidecar| Heard::of(state, sidecar, lost_us) == Heard::Lost) {
            "silent".clone_into(&mut shown.state);
        }
    }
}

fn add_near_misses(state: &RouterState, pipeline: &PipelineState, waits: &mut [Wait], lost_us: Micros) {
    let id = &pipeline.pipeline_id;
    let placed = state.placement(id).map_or(&[][..], |placement| &placement.stages);
    for wanted in pipeline.description().iter().flat_map(description::stages) {
        let is_same = |stage: &&PlacedStage| {
            wanted.service == Selector::parse(&stage.service).name && wanted.service_type == stage.service_type
        };
        // The placed stage knows the namespaces that it keeps.
        let stage = placed.iter().find(is_same).unwrap_or(&wanted);
        if let Some(wait) = waits.iter_mut().find(|wait| wait.stage_id == wanted.stage_id.as_str())
            && let Some(misses) = near_misses(state, id, stage, lost_us)
        {
            wait.reason += &format!(". Near misses: {misses}");
        }
    }
}

fn describe_sidecar(state: &RouterState, sidecar: &SidecarState, lost_us: Micros) -> SidecarDescription {
    let id = &sidecar.sidecar_id;
    let told = state.coordination.deliveries.get(id).into_iter().flat_map(|delivery| &delivery.pipelines);
    let unconfirmed = told.filter(|(_, heartbeats)| **heartbeats < CONFIRMED);
    SidecarDescription {
        sidecar: Some(SidecarRecord {
            timestamp: sidecar.timestamp,
            lease: Some(sidecar.lease.into()),
            ..sidecar.into()
        }),
        workload: workload(&sidecar.pod_name).to_owned(),
        silent_ms: state.active_us().saturating_sub(sidecar.lease.renewed_us) / 1000,
        lost: Heard::of(state, sidecar, lost_us) == Heard::Lost,
        displaced_by: state.displaced_by(sidecar).map(Into::into).unwrap_or_default(),
        draining: state.coordination.draining.contains_key(id),
        pipelines: sidecar.assignments.keys().map(Into::into).collect(),
        unconfirmed: unconfirmed.map(|(pipeline, _)| pipeline.into()).collect(),
    }
}
