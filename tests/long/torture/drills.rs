//! Two faults after which the cluster must do something in particular. Each strikes a healed cluster under load, with
//! no other fault beside it.

use std::fs;
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::{Role, StatusResponse};

use super::faults::World;
use super::piece::scaled;
use super::processes::text;

/// Each step of a drill is done by then, on a machine that does nothing else.
const STEP_WITHIN: Duration = Duration::from_secs(30);
/// The warning of a follower that has noticed the loss.
const LOST_DATA: &str = "this node has lost data";

/// Repeats `attempt` until it has a result.
async fn until<T, F: Future<Output = Option<T>>>(what: &str, attempt: impl Fn() -> F) -> T {
    let (begun, most) = (Instant::now(), scaled(STEP_WITHIN));
    loop {
        if let Some(result) = attempt().await {
            return result;
        }
        assert!(begun.elapsed() < most, "not within {most:?}: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Only the leader's disk is full. Another node must lead and commit before that disk has room again.
pub(crate) async fn fill_the_leaders_disk(world: &World) {
    world.count("full_leader");
    let full = leader(world).await.node_id;
    println!("  the disk of leader {full} is full");
    let others = others(world, full);
    let client = &world.processes.client(&others, Duration::from_millis(500));
    until("a leader with a full disk hands over", || async {
        world.use_up_room(&[full], client).await;
        (leader(world).await.node_id != full).then_some(())
    })
    .await;
    commit(world, &others).await;
    world.processes.disk(full).make_room();
}

/// A follower starts from an older copy of its directory. If the leader is still the same, the follower must warn. In
/// any case it must catch up and count again.
pub(crate) async fn restore_an_older_copy(world: &World) {
    world.count("older_copy");
    let first = leader(world).await;
    let followers = others(world, first.node_id);
    let id = followers[first.last_index as usize % followers.len()];
    println!("  follower {id} gets an older copy of its directory");
    let (processes, others) = (&world.processes, others(world, id));
    let mut node = world.node(id).await;

    node.kill(processes);
    processes.disk(id).copy_data();
    let missing = commit(world, &others).await;
    node.start(processes);
    let witness = caught_up(world, id, missing).await;

    node.kill(processes);
    // A new leader cannot detect the loss, and a busy machine may elect one at any time. After this commit a majority
    // without the follower holds all that it acknowledged, so nothing may be lost even then.
    let last = commit(world, &others).await;
    processes.disk(id).restore_copy();
    let warned = warnings(world, id);
    node.start(processes);
    if caught_up(world, id, last).await.term == witness.term {
        until("the follower warns of its loss", || async { (warnings(world, id) > warned).then_some(()) }).await;
        world.count("loss_detected");
    }
    until("the follower's repair ends", || async {
        let own = status(world, |status| status.node_id == id).await?;
        (!own.repairing).then_some(())
    })
    .await;
}

fn others(world: &World, node: u64) -> Vec<u64> {
    let members = world.members().into_iter();
    members.filter(|member| *member != node).collect()
}

fn warnings(world: &World, node: u64) -> usize {
    let log = fs::read(world.processes.log(node)).expect("its log");
    text(&log).matches(LOST_DATA).count()
}

/// Of the members that answer and are `wanted`, the status of the one in the highest term.
async fn status(world: &World, wanted: impl Fn(&StatusResponse) -> bool) -> Option<StatusResponse> {
    let client = world.processes.client(&world.members(), Duration::from_secs(2));
    let nodes = client.status_of_all().await.ok()?.nodes.into_iter();
    let answers = nodes.filter_map(|node| Some(*node.status.ok()?));
    answers.filter(wanted).max_by_key(|status| status.term)
}

async fn leader(world: &World) -> StatusResponse {
    let leads = || status(world, |status| status.role() == Role::Leader);
    until("a node leads", leads).await
}

/// The status of a leader that counts `node` as holding the entry at `index`.
async fn caught_up(world: &World, node: u64, index: u64) -> StatusResponse {
    until("the follower catches up", || async {
        let leader = leader(world).await;
        let peer = leader.peers.iter().find(|peer| peer.node_id == node);
        // On a busy machine the follower may have become the leader.
        let holds = peer.map_or(leader.commit_index, |peer| peer.match_index);
        (holds >= index).then_some(leader)
    })
    .await
}

/// Commits a command through these nodes, and returns its index.
async fn commit(world: &World, nodes: &[u64]) -> u64 {
    let client = &world.processes.client(nodes, Duration::from_secs(2));
    until("a command is committed", || async { Some(client.propose(RouterCommand::Noop).await.ok()?.index) }).await
}
