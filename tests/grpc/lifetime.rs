//! What ends with an edge.

use conveyor_raft::grpc::{BackupOptions, EdgeBuilder, EdgeOptions, EdgeSecurity, connect};
use conveyor_raft::proto::WatchRequest;
use conveyor_raft::proto::router_client::RouterClient;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::common::clusters::until;
use crate::support::dynamic::TIMEOUT;
use crate::support::long_calls::Call;
use crate::support::{certificates, identity, settled, single_node};

#[tokio::test]
async fn an_edge_that_is_shut_down_or_dropped_leaves_no_call_and_no_task() {
    let (certs, dir) = (certificates(), tempfile::tempdir().expect("directory"));
    let node = single_node(&certs, &dir).await;
    settled(&node).await;
    let mut options = EdgeOptions::new(EdgeSecurity::Tls(identity(&certs, &certs.nodes[0].edge)));
    options.backup = Some(BackupOptions::new(dir.path().join("backups")));
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    for is_dropped in [false, true] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
        let edge = EdgeBuilder::new(options.clone()).serve(node.clone(), listener).expect("edge");
        let caller = identity(&certs, &certs.operator);
        let channel = connect(&format!("https://{}", edge.address()), Some(&caller)).await;
        let channel = channel.expect("channel");
        let watch = RouterClient::new(channel.clone()).watch(WatchRequest::default()).await;
        let mut watch = watch.expect("a watch").into_inner();
        let health = HealthClient::new(channel.clone()).watch(HealthCheckRequest::default()).await;
        let mut health = health.expect("a watch").into_inner();
        let mut status = async || {
            let next = timeout(TIMEOUT, health.message()).await.expect("in time");
            next.ok().flatten().map(|response| response.status())
        };
        while status().await.expect("a status") != ServingStatus::Serving {}
        let mut upload = None;
        if is_dropped {
            // Only the end of its connection ends this call.
            upload = Some(Call::UploadSnapshot.begin(&channel).await);
            until("an upload", || node.in_use()().contains(&("backup jobs", 1))).await;
            drop(edge);
        } else {
            edge.shutdown().await;
            assert_eq!(status().await, Some(ServingStatus::NotServing));
        }
        assert_eq!(status().await, None);
        let ended = async { while let Ok(Some(_)) = watch.message().await {} };
        timeout(TIMEOUT, ended).await.expect("the watch ends");
        drop((watch, health, channel));
        until("all tasks end", || tasks() <= before).await;
        drop(upload);
    }
    node.shutdown().await;
}
