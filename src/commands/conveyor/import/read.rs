//! Reads either cluster through Conveyor's own calls.

use prost::Message;
use tonic::Code;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::list::List;
use super::records::{Record, Records};
use crate::commands::client::{Client, read};
use crate::proto::conveyor_etl::checkpoint::{
    GetCheckpointRequest, GetCheckpointResponse, GetGroupOffsetsRequest, GetGroupOffsetsResponse, GetOffsetRequest,
    GetOffsetResponse, GetPipelineCheckpointsRequest, GetPipelineCheckpointsResponse, GetWatermarkRequest,
    GetWatermarkResponse,
};
use crate::proto::conveyor_etl::common::ServiceType;
use crate::proto::conveyor_etl::registry::{ListServicesRequest, ListServicesResponse};
use crate::proto::conveyor_etl::router::{GetPipelineRequest, GetPipelineResponse};
use crate::router::EventTime;
use crate::server::failure::{Context, Failure};

const SERVICES: &str = "registry.ServiceRegistry/ListServices";
const SOURCES: &str = "checkpoint.CheckpointService/GetPipelineCheckpoints";
const OFFSETS: &str = "checkpoint.CheckpointService/GetSourceOffset";
const GROUP_OFFSETS: &str = "checkpoint.CheckpointService/GetGroupOffsets";
const WATERMARKS: &str = "checkpoint.CheckpointService/GetWatermark";
const CHECKPOINT: &str = "checkpoint.CheckpointService/GetCheckpoint";
const PIPELINE: &str = "router.RouterAdmin/GetPipeline";

/// The old cluster takes messages of 64 MiB, and an answer adds a little.
const MAX_ANSWER: usize = 65 << 20;
/// An old node answers with nothing while its state is locked.
const EMPTY_ANSWERS: usize = 3;

pub(super) struct Reader<'a> {
    client: &'a Client,
    node: Grpc<Channel>,
    old: bool,
    /// Earlier releases of Conveyor have another prefix.
    package: &'static str,
}

impl<'a> Reader<'a> {
    pub(super) fn new(client: &'a Client, node: Channel, old: bool) -> Self {
        Self { client, node: Grpc::new(node).max_decoding_message_size(MAX_ANSWER), old, package: "conveyor_etl" }
    }

    async fn call<T: Message + Default + 'static>(
        &mut self,
        method: &str,
        request: impl Message + Clone + 'static,
    ) -> Result<T, Failure> {
        let side = if self.old { "old" } else { "new" };
        let mut empty = 0;
        loop {
            self.node.ready().await?;
            let path = format!("/{}.{method}", self.package).parse()?;
            let request = self.client.request(request.clone());
            let called = self.node.unary(request, path, ProstCodec::default()).await;

            let unknown = matches!(&called, Err(status) if status.code() == Code::Unimplemented);
            if unknown && self.package != "conveyor" {
                self.package = "conveyor";
                continue;
            }

            let answer: T = read(called).context(format_args!("{side} cluster, {method}"))?;
            empty += 1;
            if !self.old || answer.encoded_len() > 0 || empty == EMPTY_ANSWERS {
                return Ok(answer);
            }
        }
    }

    /// Adds the ids that the node can list.
    pub(super) async fn discover(&mut self, list: &mut List) -> Result<(), Failure> {
        let listed: ListServicesResponse = self.call(SERVICES, ListServicesRequest::default()).await?;
        for service in listed.services.into_iter().filter_map(|service| service.identity) {
            if service.service_type() == ServiceType::Source {
                list.sources.extend([service.service_id.clone(), service.name]);
            }
            list.services.insert(service.service_id);
            list.groups.entry(service.group_id).or_default();
        }

        // Some releases answer with all sources, for any pipeline; others with none.
        let request = GetPipelineCheckpointsRequest::default();
        let all: GetPipelineCheckpointsResponse = self.call(SOURCES, request).await?;
        list.sources.extend(all.source_offsets.into_keys());
        list.sources.extend(all.watermarks.into_iter().map(|watermark| watermark.source_id));

        list.sources.remove("");
        list.groups.remove("");
        Ok(())
    }

    /// The records of all ids. Sources that groups and checkpoints name are added to the list.
    pub(super) async fn records(&mut self, list: &mut List) -> Result<Records, Failure> {
        let mut records = Vec::new();
        for group in list.groups.keys() {
            let request = GetGroupOffsetsRequest { group_id: group.clone(), source_id: None };
            let answer: GetGroupOffsetsResponse = self.call(GROUP_OFFSETS, request).await?;
            for (source, all) in answer.source_offsets {
                records.extend(all.offsets.into_iter().map(offset(Some(group), &source)));
                list.sources.insert(source);
            }
        }

        for service in list.services.iter().cloned() {
            let request = GetCheckpointRequest { service_id: service.clone() };
            let saved: GetCheckpointResponse = self.call(CHECKPOINT, request).await?;
            list.sources.extend(saved.source_offsets.keys().cloned());
            records.extend(saved.found.then_some(Record::Checkpoint { service, saved }));
        }

        for source in &list.sources {
            records.extend(self.of_source(source).await?);
        }

        for defined in &list.pipelines {
            let pipeline_id = defined.id.clone();
            let request = GetPipelineRequest { pipeline_id };
            // The old cluster does not serve its pipelines.
            let config = if self.old {
                Some(defined.clone())
            } else {
                self.call::<GetPipelineResponse>(PIPELINE, request).await?.config
            };
            records.extend(config.map(Record::Pipeline));
        }

        Ok(records.into_iter().map(|record| (record.to_string(), record)).collect())
    }

    async fn of_source(&mut self, source: &str) -> Result<Vec<Record>, Failure> {
        let request = GetOffsetRequest { source_id: source.to_owned(), partition: None };
        let answer: GetOffsetResponse = self.call(OFFSETS, request).await?;
        let offsets = answer.offsets.into_iter().map(offset(None, source));
        let request = GetWatermarkRequest { source_id: source.to_owned(), partition: None };
        let answer: GetWatermarkResponse = self.call(WATERMARKS, request).await?;
        // An old node also returns those of sources whose ids begin alike.
        let own = answer.watermarks.into_iter().filter(|watermark| watermark.source_id == source);
        let watermarks = own.map(|watermark| Record::Watermark {
            source: watermark.source_id,
            partition: watermark.partition,
            position: watermark.position,
            event_time: watermark.timestamp.map(|time| EventTime { seconds: time.seconds, nanos: time.nanos }),
        });
        Ok(offsets.chain(watermarks).collect())
    }
}

fn offset(group: Option<&String>, source: &str) -> impl Fn((u32, u64)) -> Record {
    move |(partition, offset)| Record::Offset { group: group.cloned(), source: source.to_owned(), partition, offset }
}
