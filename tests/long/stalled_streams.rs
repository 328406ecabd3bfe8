//! Streams whose clients have stopped reading, but keep their connections.

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::conveyor_etl::registry::WatchServicesRequest;
use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
use conveyor_raft::proto::fleet_client::FleetClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::watch_response::Told;
use conveyor_raft::proto::{DescribeRequest, GetStateRequest, WatchEndReason, WatchRequest};
use tonic::{Code, Streaming};

use crate::common;
use crate::common::processes::Site;
use crate::support::client::{Caller, operator};
use crate::support::metrics::{get, scraped, until, value};

/// Writes 9 MiB of services, and as much of pipelines.
async fn write(caller: &mut Caller, round: u32) {
    for nth in 0..150 {
        let id = format!("large-{round}-{nth}");
        let mut service = RouterCommand::register_service(&id, "transform", "10.0.1.5:8081");
        if let RouterCommand::RegisterService { labels, lease_ms, .. } = &mut service {
            labels.extend((0..60).map(|nth| (format!("label-{nth}"), "x".repeat(1024))));
            *lease_ms = 600_000;
        }
        caller.propose(service).await;
        let pipeline =
            RouterCommand::CreatePipeline { pipeline_id: id, name: String::new(), config: vec![b'x'; 60 << 10] };
        caller.propose(pipeline).await;
    }
}

/// Reads a stream to its end, and returns its last message.
async fn last<T>(mut stream: Streaming<T>) -> Result<Option<T>, Code> {
    let mut last = None;
    while let Some(message) = stream.message().await.map_err(|status| status.code())? {
        last = Some(message);
    }
    Ok(last)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_stream_that_holds_a_state_ends_if_its_client_stops_reading() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let port = scraped(&site, 1);
    site.add_settings(1, "[limits]\nwatch_history_bytes = 8388608\n");
    let _node = site.start(1);
    let mut caller = Caller::new(&site);
    caller.leader().await;
    write(&mut caller, 1).await;
    let (endpoint, identity) = (site.endpoint(1), operator(&site));
    let channel = async || conveyor_raft::grpc::connect(&endpoint, Some(&identity)).await.expect("a channel");
    let state = RouterClient::new(channel().await).get_state(GetStateRequest::default()).await;
    let pipelines = FleetClient::new(channel().await).describe_pipelines(DescribeRequest::default()).await;
    let watch = RouterClient::new(channel().await).watch(WatchRequest::default()).await;
    let services = ServiceRegistryClient::new(channel().await).watch_services(WatchServicesRequest::default()).await;
    write(&mut caller, 2).await;

    // Each stream is checked every ten seconds, and only watches have metrics.
    tokio::time::sleep(std::time::Duration::from_secs(12)).await;
    let figure = |name| value(&get(port, "GET /metrics")?.1, &format!("conveyor_raft_{name}{{node=\"1\"}}"));
    until("the watches end", || figure("watchers").filter(|count| *count == 0.0));
    assert_eq!(figure("watches_behind_total"), Some(2.0));
    let ends = [
        last(state.expect("a stream").into_inner()).await.err(),
        last(pipelines.expect("a stream").into_inner()).await.err(),
        last(services.expect("a stream").into_inner()).await.err(),
    ];
    assert_eq!(ends, [Some(Code::ResourceExhausted); 3]);
    let end = last(watch.expect("a stream").into_inner()).await;
    let Some(Told::End(end)) = end.expect("no error").and_then(|response| response.told) else {
        panic!("the watch has no end");
    };
    assert_eq!((end.reason(), end.resume_from), (WatchEndReason::Behind, None));
}
