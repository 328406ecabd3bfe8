//! What `pipelines` says of a silent source. A stand-in answers for the node, which would wait 30 s to call it silent.

use conveyor_raft::proto::fleet_server::{Fleet, FleetServer};
use conveyor_raft::proto::{
    DescribeRequest, PipelineDescription, PipelineRecord, SidecarDescription, StageDescription, StageSidecar,
};
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status};

use crate::common::processes::{run, stderr, stdout};

struct OneSilentSource;

#[tonic::async_trait]
impl Fleet for OneSilentSource {
    type DescribePipelinesStream = tokio_stream::Once<Result<PipelineDescription, Status>>;
    type DescribeSidecarsStream = tokio_stream::Empty<Result<SidecarDescription, Status>>;

    async fn describe_pipelines(
        &self,
        _: Request<DescribeRequest>,
    ) -> Result<Response<Self::DescribePipelinesStream>, Status> {
        let sidecars = [("shop/read-0", "active"), ("shop/read-1", "silent")];
        let sidecars = sidecars.map(|(id, state)| StageSidecar { sidecar_id: id.to_owned(), state: state.to_owned() });
        Ok(Response::new(tokio_stream::once(Ok(PipelineDescription {
            pipeline: Some(PipelineRecord {
                pipeline_id: "shop/orders".to_owned(),
                enabled: true,
                version: 1,
                ..PipelineRecord::default()
            }),
            running_version: 1,
            stages: vec![StageDescription { sidecars: sidecars.into(), ..StageDescription::default() }],
            waits: Vec::new(),
        }))))
    }

    async fn describe_sidecars(
        &self,
        _: Request<DescribeRequest>,
    ) -> Result<Response<Self::DescribeSidecarsStream>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_source_is_named_also_beside_a_live_replica() {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let endpoint = format!("http://{}", incoming.local_addr().expect("an address"));
    tokio::spawn(Server::builder().serve_with_incoming(FleetServer::new(OneSilentSource), incoming));
    for (args, said) in [
        (&["list"][..], "shop/read-1 (silent)"),
        (&["describe", "shop/orders"], "the silent sidecar shop/read-1 may have missed"),
    ] {
        let output = run(&[&["pipelines"], args, &["-e", &endpoint, "--timeout", "30"]].concat());
        let shown = stdout(&output);
        assert!(shown.contains("running"), "{shown}{}", stderr(&output));
        assert!(shown.contains(said) && !shown.contains("Rests on"), "{shown}");
    }
}
