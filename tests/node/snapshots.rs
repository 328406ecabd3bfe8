//! Snapshots: log compaction, and transfers to members that lack the compacted entries.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conveyor_raft::core::Message;
use conveyor_raft::network::{LocalFacts, PeerAddress, RaftNetwork, SendOutcome};
use conveyor_raft::node::{Change, ChangeOptions};
use conveyor_raft::quic::RaftTransport;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{NodeId, RaftNode, RouterCommand, RouterStateMachine};
use tokio::runtime::Handle;

use crate::common;
use crate::common::clusters::{self, Places, agree, lasting, leader, patient, until};
use crate::common::counters::counters;
use crate::common::own_process::in_own_process;
use crate::common::test_tier::by_tier;

/// Snapshots after every hundred entries, and little kept behind them.
fn options() -> SnapshotOptions {
    SnapshotOptions {
        every_entries: 100,
        times_last: 0,
        keep_tail_entries: 20,
        keep_for_peers_entries: 50,
        chunk_bytes: 512,
        ..SnapshotOptions::default()
    }
}

/// A transport that loses all pieces of snapshots while it is told to.
struct Lossy {
    inner: RaftTransport,
    loses: Arc<AtomicBool>,
}

impl RaftNetwork for Lossy {
    fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) -> SendOutcome {
        let piece = matches!(message, Message::SnapshotChunk(_));
        if piece && self.loses.load(Ordering::Relaxed) {
            return SendOutcome::Sent;
        }
        self.inner.send(to, message, body)
    }

    fn set_peers(&mut self, peers: &[PeerAddress]) {
        self.inner.set_peers(peers);
    }

    fn set_local(&mut self, facts: &LocalFacts) {
        self.inner.set_local(facts);
    }

    fn want_bulk(&mut self, to: NodeId, wanted: bool) {
        self.inner.want_bulk(to, wanted);
    }

    fn reopen(&mut self, to: NodeId) {
        self.inner.reopen(to);
    }

    fn runtime(&self) -> Option<Handle> {
        self.inner.runtime()
    }
}

/// Starts node `id` of three, or the fourth, which is no member at first.
async fn start(places: &Places, id: NodeId) -> RaftNode {
    start_over(places, id, Arc::default()).await
}

/// Over a network that loses snapshots while `loses` is set.
async fn start_over(places: &Places, id: NodeId, loses: Arc<AtomicBool>) -> RaftNode {
    let builder = clusters::builder(patient(id)).snapshots(options());
    let bind = move |options, sink| {
        let inner = clusters::bind(options, sink)?;
        let (address, observer) = (inner.local_addr(), inner.observer());
        Ok((Lossy { inner, loses }, address, observer))
    };
    let node = builder.start_over(RouterStateMachine::new(), places.cluster(id), bind);
    common::rest::watched(node.await.expect("starts"))
}

/// Proposes `count` services, and waits until a leader has let go of most of its log.
async fn fill(nodes: &[RaftNode], from: u32, count: u32) {
    let leads = leader(nodes).await;
    for number in from..from + count {
        let service = format!("mask-{number}");
        let command = lasting(RouterCommand::register_service(service, "transform", "10.0.1.5:8081"));
        leads.propose(command).await.expect("applied");
    }
    let last = leads.applied_index();
    let compacted = || leads.status().log_start.index + 200 > last;
    until("the log is compacted", compacted).await;
}

fn snapshots_in(dir: &Path) -> usize {
    let names = std::fs::read_dir(dir).expect("a folder");
    let names = names.map(|entry| entry.expect("an entry").file_name());
    names.filter(|name| name.to_string_lossy().starts_with("snap-")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_follower_installs_a_snapshot_and_restarts_from_it() {
    if !in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let of = |result| counters().sum("snapshot_transfers_total/", result);
    let count = || ["/sent", "/received", "/given_up", "/damaged", "/refused"].map(of);
    let before = count();
    let places = Places::growing(3, 4);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(&places, id).await);
    }
    leader(&nodes).await;
    let away = nodes.iter().position(|node| !node.is_leader()).expect("a follower");
    let gone = nodes.remove(away);
    let id = gone.id();
    gone.shutdown().await;
    let services = by_tier(300, 600);
    fill(&nodes, 0, services).await;
    let back = start(&places, id).await;
    until("a snapshot is installed", || back.status().snapshots.installed == 1).await;
    // Both sides count it, and nothing went wrong.
    until("the transfer has ended", || count()[0] > before[0]).await;
    assert_eq!(count()[1], before[1] + 1);
    assert_eq!(count()[3..], before[3..]);
    assert!(counters().sum("snapshot_duration_seconds", "") > 0);
    nodes.push(back);
    agree(&nodes).await;
    let all = nodes[0].state().await.services.len();
    assert_eq!(all, services as usize);
    for node in &nodes {
        node.shutdown().await;
    }
    // From their snapshots and the logs behind them.
    let mut again = Vec::new();
    for id in 1..=3 {
        let node = start(&places, id).await;
        let applied = node.applied_index();
        until("it says where its log begins", || {
            let status = node.status();
            (1..=applied).contains(&status.log_start.index)
        })
        .await;
        again.push(node);
    }
    fill(&again, services, 10).await;
    agree(&again).await;
    assert_eq!(again[2].state().await.services.len(), services as usize + 10);
    for node in &again {
        node.shutdown().await;
        assert_eq!(snapshots_in(&places.dir(node.id())), 1, "older ones are gone");
    }
}

/// A peer that does not answer is offered the newest snapshot next, and the former one is of no use.
#[tokio::test(flavor = "multi_thread")]
async fn a_pending_snapshot_is_deleted_when_a_newer_one_is_offered() {
    let _guard = common::waiting_guard();
    let (places, loses) = (Places::growing(3, 4), Arc::new(AtomicBool::new(true)));
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start_over(&places, id, Arc::clone(&loses)).await);
    }
    leader(&nodes).await;
    let away = nodes.iter().position(|node| !node.is_leader());
    let gone = nodes.remove(away.expect("a follower"));
    let id = gone.id();
    gone.shutdown().await;
    fill(&nodes, 0, 300).await;
    let back = start_over(&places, id, loses).await;
    let leads = leader(&nodes).await;
    let sent = || leads.status().snapshots.chunks_sent;
    until("it is offered one", || sent() > 0).await;
    fill(&nodes, 300, 200).await;
    let before = sent();
    until("it is offered another one", || sent() > before).await;
    let one = || snapshots_in(&places.dir(leads.id())) == 1;
    until("the first one is gone", one).await;
    nodes.push(back);
    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_joins_by_a_snapshot_under_load() {
    let _guard = common::waiting_guard();
    let places = Places::growing(3, 4);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(&places, id).await);
    }
    fill(&nodes, 0, by_tier(200, 400)).await;
    let new = start(&places, 4).await;
    let leads = leader(&nodes).await;
    let load = {
        let leads = leads.clone();
        tokio::spawn(async move {
            for number in 0..by_tier(100, 300) {
                let service = format!("late-{number}");
                let command = lasting(RouterCommand::register_service(service, "transform", "10.0.1.5:1"));
                leads.propose(command).await.expect("applied");
            }
        })
    };
    let add = Change::AddVoter(conveyor_raft::core::MemberInfo {
        replica: new.status().id,
        peer_address: places.address(4).to_string(),
        ..Default::default()
    });
    let changed = leads.change_members(vec![add], ChangeOptions::default()).await;
    changed.expect("added");
    until("the new one votes", || {
        let members = leads.membership().map(|(_, members)| members);
        members.is_some_and(|members| members.is_voter(new.status().id))
    })
    .await;
    load.await.expect("no command failed");
    // Entries go on while it comes in; so little of them is kept that it may need a second one.
    assert!(new.status().snapshots.installed >= 1);
    nodes.push(new);
    agree(&nodes).await;
    for node in &nodes {
        node.shutdown().await;
    }
}

/// There is no snapshot of index 0, so a node that has applied nothing waits for its first entry.
#[tokio::test]
async fn a_snapshot_requested_before_the_first_entry_is_taken_after_it() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let node = places.start(patient(1)).await.expect("starts");
    // The request usually arrives before the node leads.
    let taken = node.take_snapshot(Duration::from_secs(8)).await;
    assert!(taken.expect("taken").index >= 1);
    node.shutdown().await;
}

async fn applied(node: &RaftNode, command: RouterCommand) {
    node.propose(command).await.expect("applied");
}

#[tokio::test]
async fn a_large_state_is_snapshotted_again_only_after_the_log_outgrows_it() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let often = SnapshotOptions { times_last: 4, ..options() };
    let builder = clusters::builder(patient(1)).snapshots(often);
    let node = builder.start(RouterStateMachine::new(), places.cluster(1));
    let node = common::rest::watched(node.await.expect("starts"));
    let taken = || node.status().snapshots.taken;
    leader(std::slice::from_ref(&node)).await;
    let begun = Instant::now();
    let config = |byte: u8| vec![byte; 1 << 20];
    let create =
        RouterCommand::CreatePipeline { pipeline_id: "large".to_owned(), name: String::new(), config: config(0) };
    applied(&node, create).await;
    while taken() == 0 {
        assert!(begun.elapsed() < Duration::from_secs(20), "no snapshot");
        applied(&node, RouterCommand::Noop).await;
    }
    // A hundred entries would do, and do not: they are nothing beside the state.
    let before = taken();
    for _ in 0..500 {
        applied(&node, RouterCommand::Noop).await;
    }
    assert_eq!(taken(), before);
    for byte in 1..=5 {
        let update = RouterCommand::UpdatePipeline {
            pipeline_id: "large".to_owned(),
            config: config(byte),
            expected_version: None,
        };
        applied(&node, update).await;
    }
    while taken() == before {
        assert!(begun.elapsed() < Duration::from_secs(40), "never again");
        applied(&node, RouterCommand::Noop).await;
    }
    node.shutdown().await;
}
