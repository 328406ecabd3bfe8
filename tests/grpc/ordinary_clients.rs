//! What real clients do must not be taken for abuse.

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{ProposeRequest, StatusRequest, WatchRequest};
use conveyor_raft::quic::ClientRole;
use tonic::codec::CompressionEncoding;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1alpha::ServerReflectionRequest;
use tonic_reflection::pb::v1alpha::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1alpha::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1alpha::server_reflection_response::MessageResponse;

use crate::support::{One, sidecar};

#[tokio::test]
async fn compressed_requests_are_served_within_the_limit_on_their_size() {
    let one = One::start_with(|options| options.limits.max_message_bytes = Some(64 << 10)).await;
    let channel = one.channel(ClientRole::Writer).await;
    for encoding in [CompressionEncoding::Gzip, CompressionEncoding::Deflate] {
        let mut router = RouterClient::new(channel.clone()).send_compressed(encoding);
        let request =
            |command: RouterCommand| ProposeRequest { command: Some(command.into()), ..ProposeRequest::default() };
        router.propose(request(sidecar("a"))).await.expect("applied");
        let large = RouterCommand::CreatePipeline {
            pipeline_id: "large".to_owned(),
            name: String::new(),
            config: vec![0; 100_000],
        };
        let refused = router.propose(request(large)).await.expect_err("too large");
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        for named in ["65536", "edge.max_message_bytes"] {
            assert!(refused.message().contains(named), "{refused}");
        }
        router.watch(WatchRequest::default()).await.expect("a watch");
        let mut cluster = ClusterClient::new(channel.clone()).send_compressed(encoding);
        cluster.status(StatusRequest::default()).await.expect("a status");
        let mut health = HealthClient::new(channel.clone()).send_compressed(encoding);
        health.check(HealthCheckRequest::default()).await.expect("an answer");
        #[cfg(feature = "conveyor")]
        {
            use conveyor_raft::proto::conveyor_etl::router::GetClusterStatusRequest;
            use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
            let mut admin = RouterAdminClient::new(channel.clone()).send_compressed(encoding);
            let status = admin.get_cluster_status(GetClusterStatusRequest {}).await;
            status.expect("a status");
        }
    }
    one.stop().await;
}

#[tokio::test]
async fn reflection_answers_under_its_earlier_name() {
    let one = One::start().await;
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut client = ServerReflectionClient::new(one.channel(ClientRole::Reader).await);
    let answers = client.server_reflection_info(tokio_stream::once(request));
    let answer = answers.await.expect("served").into_inner().message().await;
    let answer = answer.expect("an answer").and_then(|response| response.message_response);
    let Some(MessageResponse::ListServicesResponse(list)) = answer else {
        panic!("{answer:?}");
    };
    assert!(list.service.iter().any(|service| service.name == "conveyor.raft.v1.Router"));
    one.stop().await;
}
