//! Runs that a leader compresses, on each member's disk and after a restart.

use conveyor_raft::wal::{DirReader, verify};
use conveyor_raft::{PeerCompression, RaftNode, RouterCommand, RouterStateMachine};

use crate::common::clusters::{Places, agree, builder, config, lasting, leader, patient, until};
use crate::common::{self, rest::watched};

const COMMANDS: usize = 200;
const NAME_BYTES: usize = 60;

#[tokio::test]
async fn each_member_stores_a_batch_compressed_and_replays_it_without_the_setting() {
    let _guard = common::waiting_guard();
    let places = Places::new(2);
    let mut nodes = Vec::<RaftNode>::new();
    for node in 1..=2 {
        let cluster = places.cluster(node).compression(PeerCompression::Lz4);
        nodes.push(watched(builder(patient(node)).start(RouterStateMachine::new(), cluster).await.expect("it starts")));
    }

    let register = |nth| RouterCommand::register_service(format!("{nth:0NAME_BYTES$}"), "transform", "10.0.1.5:8081");
    let commands = (0..COMMANDS).map(register).map(lasting).collect();
    leader(&nodes).await.propose_batch(commands).await.expect("applied");
    agree(&nodes).await;
    let (last, _) = nodes[0].digest().await;
    for node in nodes {
        node.shutdown().await;
    }

    let mut nodes = Vec::new();
    for node in 1..=2 {
        let log = verify(&DirReader::open(places.dir(node)).expect("a directory"), false).expect("whole");
        let bytes: u64 = log.segments.iter().map(|segment| segment.frame_bytes).sum();
        assert!(bytes < (COMMANDS * NAME_BYTES / 2) as u64, "node {node} stores {bytes} bytes");
        nodes.push(places.start(config(node)).await.expect("it starts"));
    }
    for node in &nodes {
        until("the replay", || node.status().applied_index >= last).await;
        assert_eq!(node.state().await.services.len(), COMMANDS);
    }
    for node in nodes {
        node.shutdown().await;
    }
}
