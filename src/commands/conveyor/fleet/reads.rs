//! Linearizable reads of whole lists, at any node.

use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::commands::client::{Client, unread};
use crate::node::ReadConsistency;
use crate::proto::conveyor_etl::checkpoint::checkpoint_service_client::CheckpointServiceClient;
use crate::proto::conveyor_etl::checkpoint::{GetPipelineCheckpointsRequest, GetPipelineCheckpointsResponse};
use crate::proto::fleet_client::FleetClient;
use crate::proto::router_client::RouterClient;
use crate::proto::state_record::Record;
use crate::proto::{Consistency, DescribeRequest, GetStateRequest, PipelineDescription, SidecarDescription};
use crate::server::failure::{Exit, Failure};

/// An operator must see the effect of the command before, whichever node answers.
pub(super) const CURRENT: ReadConsistency = ReadConsistency::Linearizable;
/// The most records that a page of a list can have.
pub(super) const PAGE: u32 = 1000;
/// The id that asks for every record.
pub(super) const ALL: &str = "";
/// A message may consist of one large record.
const MAX_MESSAGE: usize = 64 << 20;

/// The pipeline with this id, or [`ALL`].
pub(super) async fn pipelines(client: &Client, id: &str) -> Result<Vec<PipelineDescription>, Failure> {
    let call = async |node| {
        let mut fleet = FleetClient::new(node).max_decoding_message_size(MAX_MESSAGE);
        fleet.describe_pipelines(DescribeRequest { id: id.to_owned() }).await
    };
    collect(client, call, Some).await
}

/// The sidecar with this id, or [`ALL`].
pub(super) async fn sidecars(client: &Client, id: &str) -> Result<Vec<SidecarDescription>, Failure> {
    let call = async |node| {
        let mut fleet = FleetClient::new(node).max_decoding_message_size(MAX_MESSAGE);
        fleet.describe_sidecars(DescribeRequest { id: id.to_owned() }).await
    };
    collect(client, call, Some).await
}

pub(super) async fn pipeline_checkpoints(client: &Client, id: &str) -> Result<GetPipelineCheckpointsResponse, Failure> {
    let call = async |node| {
        let mut service = CheckpointServiceClient::new(node).max_decoding_message_size(MAX_MESSAGE);
        let request = GetPipelineCheckpointsRequest { pipeline_id: id.to_owned() };
        Ok(in_time(client, service.get_pipeline_checkpoints(request)).await?.into_inner())
    };
    client.at_any(call).await
}

/// Goes through the whole state, and keeps only what `pick` returns.
pub(super) async fn records<T>(client: &Client, pick: impl Fn(Record) -> Option<T>) -> Result<Vec<T>, Failure> {
    let call = async |node| {
        let request = GetStateRequest { at_least_index: 0, consistency: Consistency::Linearizable.into() };
        let mut router = RouterClient::new(node).max_decoding_message_size(MAX_MESSAGE);
        router.get_state(request).await
    };
    let picked = collect(client, call, |part| {
        let records = part.records.into_iter();
        records.filter_map(|entry| entry.record).filter_map(&pick)
    });
    picked.await
}

/// Reads a stream to its end. The timeout applies to each message, since the duration depends on the size of the state.
async fn collect<M, I: IntoIterator>(
    client: &Client,
    call: impl AsyncFn(Channel) -> Result<Response<Streaming<M>>, Status>,
    keep: impl Fn(M) -> I,
) -> Result<Vec<I::Item>, Failure> {
    let read = async |node| {
        let mut stream = in_time(client, call(node)).await?.into_inner();
        let mut all = Vec::new();
        while let Some(message) = in_time(client, stream.message()).await? {
            all.extend(keep(message));
        }
        Ok(all)
    };
    client.at_any(read).await
}

async fn in_time<T>(client: &Client, answer: impl Future<Output = Result<T, Status>>) -> Result<T, Failure> {
    match tokio::time::timeout(client.timeout(), answer).await {
        Ok(Ok(answer)) => Ok(answer),
        // Another endpoint may have been upgraded already.
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(Failure::new(
            "the node does not know this call: it runs an earlier release, or does not serve Conveyor",
        )
        .with(Exit::Unavailable)),
        Ok(Err(status)) => Err(unread(&status)),
        Err(_) => Err(Failure::new("the node does not answer in time; `status --all` shows who answers and who leads")
            .with(Exit::Unavailable)),
    }
}
