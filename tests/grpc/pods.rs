//! What the edge does for Conveyor's pods: probes, ordinals, and operators without TLS.

use std::assert_matches;

use conveyor_raft::grpc::{
    BackupOptions, EdgeBuilder, EdgeError, EdgeOptions, EdgeSecurity, HEALTH_REASON, Role, UnixSocket, connect,
};
use conveyor_raft::proto::conveyor_etl::router::GetClusterStatusRequest;
use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use tokio::net::TcpListener;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::common::clusters::{Places, patient};
use crate::common::waiting_guard;
use crate::support::{certificates, dynamic, single_node};

fn plain() -> EdgeOptions {
    EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer })
}

async fn loopback() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.expect("listener")
}

#[tokio::test]
async fn the_first_pod_passes_its_probe_without_a_quorum() {
    let _guard = waiting_guard();
    let places = Places::new(3);
    let node = places.start(patient(1)).await.expect("starts");
    for (in_pod, probed, id) in [(false, ServingStatus::NotServing, 1), (true, ServingStatus::Serving, 0)] {
        let edge = EdgeBuilder::new(plain()).operator_pods(in_pod);
        let edge = edge.serve(node.clone(), loopback().await).expect("edge");
        let channel = connect(&format!("http://{}", edge.address()), None).await;
        let channel = channel.expect("channel");
        let check = async |name: &str| {
            let request = HealthCheckRequest { service: name.to_owned() };
            let checked = HealthClient::new(channel.clone()).check(request).await;
            checked.expect("answered")
        };
        assert_eq!(check("grpc.health.v1.Health").await.get_ref().status(), probed);
        let ready = check("").await;
        assert_eq!(ready.get_ref().status(), ServingStatus::NotServing);
        assert_eq!(ready.metadata().get(HEALTH_REASON).expect("a reason"), "no leader is known");
        let status = RouterAdminClient::new(channel).get_cluster_status(GetClusterStatusRequest {}).await;
        assert_eq!(status.expect("answered").get_ref().node_id, id);
        edge.shutdown().await;
    }
    node.shutdown().await;
}

#[tokio::test]
async fn without_tls_operators_have_local_listeners_of_their_own() {
    use Code::{Ok as Served, PermissionDenied as Denied, Unimplemented as Absent};
    let dir = tempfile::tempdir().expect("directory");
    let node = single_node(&certificates(), &dir).await;
    let socket = dir.path().join("operator.sock");
    let start = async |backup, listener| {
        EdgeBuilder::new(EdgeOptions { backup, ..plain() })
            .plaintext_backups(Some(listener))
            .operator_socket(Some(UnixSocket::bind(&socket).expect("bound")))
            .serve(node.clone(), loopback().await)
    };
    let backups = || Some(BackupOptions::new(dir.path().join("backups")));
    let everywhere = TcpListener::bind("0.0.0.0:0").await.expect("listener");
    assert_matches!(start(backups(), everywhere).await, Err(EdgeError::PlainElsewhere(_)));
    assert_matches!(start(None, loopback().await).await, Err(EdgeError::Listener(_)));

    let listener = loopback().await;
    let for_backups = listener.local_addr().expect("bound");
    let edge = start(backups(), listener).await.expect("edge");
    let paths = [
        "/conveyor_etl.backup.BackupService/ListSnapshots",
        "/conveyor.backup.BackupService/ListSnapshots",
        "/conveyor.raft.v1.Backup/ListSnapshots",
        "/conveyor.raft.v1.Cluster/Status",
    ];
    for (endpoint, expected) in [
        (format!("http://{}", edge.address()), [Denied, Denied, Denied, Served]),
        (format!("http://{for_backups}"), [Served, Served, Absent, Absent]),
        (format!("unix:{}", socket.display()), [Served; 4]),
    ] {
        let channel = connect(&endpoint, None).await.expect("channel");
        for (path, expected) in paths.into_iter().zip(expected) {
            let called = dynamic::call(&channel, path, Default::default()).await;
            let code = called.map_or_else(|status| status.code(), |_| Served);
            assert_eq!(code, expected, "{endpoint}{path}");
        }
    }
    edge.shutdown().await;
    assert!(!socket.exists());
    node.shutdown().await;
}
