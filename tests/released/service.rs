//! The program calls a service with a serde state as released.

use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket, typed_queries};
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Cluster, InMemory, RaftConfig, RaftNode};

use crate::common;
use crate::config_store::Store;
use crate::told::{follow, promised};
use crate::write_store::credentials;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_answers_the_program_as_released() {
    let _guard = common::waiting_guard();
    let dir = tempfile::tempdir().expect("a directory");
    let log =
        LogOptions { segment_bytes: 8 << 20, pool_segments: 0, allow_unsupported_fs: true, ..LogOptions::default() };
    let cluster = Cluster::single(dir.path().join("data"), credentials().expect("credentials"));
    let builder = RaftNode::builder(RaftConfig::default()).log(log);
    let node = builder.start(InMemory::<Store>::default(), cluster).await;
    let node = common::rest::watched(node.expect("it starts"));
    node.wait_until_leading().await.expect("it leads");

    let options = EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Operator });
    let edge = EdgeBuilder::new(options)
        .serve_watches()
        .serve_machine(
            node.clone(),
            UnixSocket::bind(dir.path().join("1.sock")).expect("bound"),
            || Ok(InMemory::default()),
            // An answer that repeats its query shows the JSON forms in both directions.
            typed_queries(|_, query: Forms| Ok(query)),
        )
        .expect("it serves");

    follow(&promised("service.txt"), dir.path(), &str::to_owned, &mut |line| panic!("{line}"));
    node.shutdown().await;
    edge.shutdown().await;
}

/// Values that JSON lacks.
type Forms = (std::collections::BTreeMap<u8, String>, u128, f64);
