//! Faults drawn from a seed. Each ends by itself, so any number of them can overlap.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use conveyor_raft::client::Client;
use conveyor_raft::grpc::connect;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::{Standing, TransferLeadershipRequest, TriggerSnapshotRequest};
use tokio::sync::{Mutex as AsyncMutex, MutexGuard};
use tokio::task::JoinSet;
use tonic::Request;

use super::disk::Kind;
use super::load::update;
use super::processes::{FOUNDERS, NODES, Node, Processes};
use crate::common::random::Random;
use crate::support::network::{ALL, Link, Wires};

/// A change of members is through by then, however often it had to be asked for.
const CHANGED_WITHIN: Duration = Duration::from_secs(120);
/// Of a command that only fills the log.
const BULK: usize = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// `kill -9`.
    Kill,
    /// SIGSTOP, and SIGCONT later.
    Pause,
    /// SIGTERM and a new process, one node after the other.
    Restart,
    /// No room on the disk.
    Full,
    /// Neither hears the others nor is heard.
    Isolate,
    /// The node's datagrams arrive, the others' do not.
    Deafen,
    /// The others' datagrams arrive, its own do not.
    Mute,
    /// Some on one side, some on the other.
    Split,
    Slow,
    Lossy,
    Transfer,
    Snapshot,
    /// New certificates, taken up by the running process.
    Renew,
    /// The node's directory is lost: an empty one takes its place.
    Replace,
}

pub(crate) const FAULTS: [Fault; 14] = [
    Fault::Kill,
    Fault::Pause,
    Fault::Restart,
    Fault::Full,
    Fault::Isolate,
    Fault::Deafen,
    Fault::Mute,
    Fault::Split,
    Fault::Slow,
    Fault::Lossy,
    Fault::Transfer,
    Fault::Snapshot,
    Fault::Renew,
    Fault::Replace,
];

impl Fault {
    /// Whether it is at a single node each time.
    fn strikes_one(self) -> bool {
        use Fault::{Deafen, Isolate, Mute, Renew, Replace, Transfer};
        [Deafen, Isolate, Mute, Renew, Replace, Transfer].contains(&self)
    }
}

/// One fault at some nodes.
#[derive(Clone, Debug)]
pub(crate) struct Strike {
    pub(crate) fault: Fault,
    nodes: Vec<u64>,
    after: Duration,
    lasts: Duration,
    draw: u64,
}

impl fmt::Display for Strike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (fault, nodes) = (self.fault, &self.nodes);
        let (after, lasts) = (self.after.as_millis(), self.lasts.as_millis());
        write!(f, "{fault:?} {nodes:?} after {after} ms for {lasts} ms")
    }
}

impl Strike {
    /// One of the `kinds`, at some of the members.
    pub(crate) fn draw(random: &mut Random, kinds: &[Fault], members: &[u64], longest: u64) -> Self {
        let fault = random.pick(kinds).expect("a kind of fault");
        let mut nodes = members.to_vec();
        let alone = fault.strikes_one();
        let whole = |nodes: &[u64]| fault == Fault::Split && nodes.len() == members.len();
        while nodes.len() > 1 && (alone || whole(&nodes) || random.chance(600)) {
            nodes.remove(random.below(nodes.len() as u64) as usize);
        }
        Self {
            fault,
            nodes,
            after: Duration::from_millis(random.below(longest / 3)),
            lasts: Duration::from_millis(random.within(&(100..longest))),
            draw: random.next(),
        }
    }
}

/// The cluster, and what can be done to it.
pub(crate) struct World {
    /// A strike at a process has it for itself. They end before their disks go.
    nodes: Vec<AsyncMutex<Node>>,
    pub(crate) processes: Arc<Processes>,
    net: Wires,
    pub(crate) members: Mutex<Vec<u64>>,
    /// A member is replaced or removed, never both at once.
    leaving: AsyncMutex<()>,
    pub(crate) struck: Mutex<BTreeMap<String, u64>>,
}

impl World {
    /// Starts the cluster as the last run left it, which may have been in the middle of anything.
    pub(crate) async fn start(processes: Arc<Processes>) -> Self {
        let there = |node: &u64| {
            if processes.is_founded() { processes.disk(*node).data().exists() } else { *node <= FOUNDERS }
        };
        let world = Self {
            net: Wires::at(&Vec::from_iter(processes.ports.iter().map(|ports| (ports.peers, ports.front)))).await,
            nodes: (1..=NODES).map(|id| AsyncMutex::new(Node::new(id))).collect(),
            members: Mutex::new((1..=NODES).filter(there).collect()),
            leaving: AsyncMutex::new(()),
            struck: Mutex::default(),
            processes,
        };
        for node in world.members() {
            world.node(node).await.start(&world.processes);
        }
        if world.processes.is_founded() {
            world.settle().await;
        }
        world
    }

    /// Ends a change of members that was under way.
    async fn settle(&self) {
        let client = self.processes.client(&self.members(), CHANGED_WITHIN);
        let all = client.status_of_all().await.expect("a node answers");
        let members = all.membership.in_force.expect("founded").members;
        for id in 1..=NODES {
            let mut node = self.node(id).await;
            if !members.iter().any(|member| member.node_id == id) {
                node.end();
                let _ = std::fs::remove_dir_all(self.processes.disk(id).data());
                continue;
            }
            if !node.runs() {
                node.start(&self.processes);
            }
            drop(node);
            // A node with an empty directory has another life.
            let own = self.processes.client(&[id], CHANGED_WITHIN).status_of_all().await;
            let blank = own.is_ok_and(|own| own.membership.in_force.is_none());
            let how = if blank { "replace" } else { "promote" };
            let args = ["members", how, &id.to_string(), "--wait"];
            self.change(id, true, &args).await;
        }
        let members = members.iter().map(|member| member.node_id);
        *self.members.lock().expect("no panic") = members.collect();
    }

    pub(crate) fn members(&self) -> Vec<u64> {
        self.members.lock().expect("no panic").clone()
    }

    pub(crate) async fn node(&self, id: u64) -> MutexGuard<'_, Node> {
        self.nodes[id as usize - 1].lock().await
    }

    /// Locks the nodes that run, in the order of their numbers, so that two strikes never wait for each other.
    async fn running(&self, ids: &[u64]) -> Vec<MutexGuard<'_, Node>> {
        let mut held = Vec::new();
        for id in ids {
            held.push(self.node(*id).await);
        }
        held.retain(|node| node.runs());
        held
    }

    /// Looks after the processes that no strike holds, for ever.
    pub(crate) async fn supervise(&self) {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            for mut node in self.nodes.iter().filter_map(|node| node.try_lock().ok()) {
                node.supervise(&self.processes);
            }
        }
    }

    /// All nodes end as an operator ends them.
    pub(crate) async fn stop(&self) {
        for node in &self.nodes {
            node.lock().await.terminate(&self.processes).await;
        }
    }

    /// After a failure: whether they still run does not matter.
    pub(crate) async fn kill_all(&self) {
        for node in &self.nodes {
            node.lock().await.end();
        }
    }

    pub(crate) fn count(&self, what: &str) {
        let mut struck = self.struck.lock().expect("no panic");
        *struck.entry(what.to_owned()).or_default() += 1;
    }

    pub(crate) async fn strike(&self, strike: Strike) {
        tokio::time::sleep(strike.after).await;
        self.count(&format!("{:?}", strike.fault).to_lowercase());
        let (nodes, lasts) = (&strike.nodes[..], strike.lasts);
        match strike.fault {
            Fault::Kill => self.kill(nodes, lasts).await,
            Fault::Pause => self.pause(nodes, lasts).await,
            Fault::Restart => self.restart(nodes).await,
            Fault::Full => self.fill(nodes, lasts).await,
            Fault::Transfer => self.transfer(nodes[0]).await,
            Fault::Snapshot => self.snapshot(nodes).await,
            Fault::Renew => self.renew(nodes[0]).await,
            Fault::Replace => self.replace(nodes[0]).await,
            _ => self.disturb(&strike).await,
        }
    }

    async fn kill(&self, nodes: &[u64], down: Duration) {
        let mut held = self.running(nodes).await;
        held.iter_mut().for_each(|node| node.kill(&self.processes));
        tokio::time::sleep(down / 2).await;
        held.iter_mut().for_each(|node| node.start(&self.processes));
    }

    async fn pause(&self, nodes: &[u64], lasts: Duration) {
        let held = self.running(nodes).await;
        held.iter().for_each(|node| node.process().freeze());
        tokio::time::sleep(lasts).await;
        held.iter().for_each(|node| node.process().thaw());
    }

    async fn restart(&self, nodes: &[u64]) {
        for id in nodes {
            for mut node in self.running(&[*id]).await {
                node.terminate(&self.processes).await;
                node.start(&self.processes);
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    async fn fill(&self, nodes: &[u64], lasts: Duration) {
        let client = self.processes.client(&self.members(), Duration::from_millis(500));
        let begun = Instant::now();
        while begun.elapsed() < lasts {
            self.use_up_room(nodes, &client).await;
        }
        nodes.iter().for_each(|node| self.processes.disk(*node).make_room());
    }

    /// Fills the disks, and uses up some of what their logs have prepared with large commands that change nothing.
    pub(crate) async fn use_up_room(&self, nodes: &[u64], client: &Client) {
        nodes.iter().for_each(|node| self.processes.disk(*node).fill());
        let mut bulk = JoinSet::new();
        for _ in 0..8 {
            let client = client.clone();
            let command = update("none".into(), vec![7; BULK]);
            bulk.spawn(async move { client.propose(command).await.is_ok() });
        }
        bulk.join_all().await;
    }

    async fn disturb(&self, strike: &Strike) {
        let (nodes, draw) = (&strike.nodes, strike.draw);
        let is_in = |node: u64| nodes.contains(&node);
        let one = nodes[0];
        let all = (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| (from, to)));
        let links: Vec<Link> = all
            .filter(|(a, b)| a != b)
            .filter(|(a, b)| match strike.fault {
                Fault::Isolate => *a == one || *b == one,
                Fault::Split => is_in(*a) != is_in(*b),
                Fault::Deafen => *b == one,
                Fault::Mute => *a == one,
                // Each direction by itself.
                _ => draw >> (a * NODES + b) & 1 == 0,
            })
            .collect();
        let what = match strike.fault {
            Fault::Slow => (0, 10 + draw % 90),
            Fault::Lossy => (10 + draw % 200, 0),
            _ => (ALL, 0),
        };
        self.net.strike(&links, what, false);
        tokio::time::sleep(strike.lasts).await;
        self.net.strike(&links, what, true);
    }

    /// The transfer may be refused, or find no leader.
    async fn transfer(&self, to: u64) {
        let client = self.processes.client(&self.members(), Duration::from_secs(3));
        let transferred = client.at_leader(|channel| async move {
            let request = TransferLeadershipRequest { to };
            ClusterClient::new(channel).transfer_leadership(request).await
        });
        if transferred.await.is_ok() {
            self.count("transferred");
        }
    }

    async fn snapshot(&self, nodes: &[u64]) {
        for node in nodes {
            let identity = self.processes.identity();
            if let Ok(channel) = connect(&self.processes.endpoint(*node), Some(&identity)).await {
                let mut request = Request::new(TriggerSnapshotRequest {});
                request.set_timeout(Duration::from_secs(3));
                let _ = ClusterClient::new(channel).trigger_snapshot(request).await;
            }
        }
    }

    async fn renew(&self, id: u64) {
        for node in self.running(&[id]).await {
            let processes = Arc::clone(&self.processes);
            let renewed = tokio::task::spawn_blocking(move || processes.renew(id));
            renewed.await.expect("renewed");
            node.reload(&self.processes);
        }
    }

    async fn replace(&self, id: u64) {
        let _guard = self.leaving.lock().await;
        if !self.members().contains(&id) {
            return;
        }
        for mut node in self.running(&[id]).await {
            node.kill(&self.processes);
            std::fs::remove_dir_all(self.processes.disk(id).data()).expect("its directory");
            node.start(&self.processes);
        }
        let number = id.to_string();
        self.change(id, true, &["members", "replace", &number, "--wait"]).await;
    }

    /// Asks for a change of members until it is done. Whether it is, the members say: the answer to the
    /// call that did it may have been lost.
    async fn change(&self, id: u64, votes: bool, args: &[&str]) {
        let others: Vec<_> = self.members().into_iter().filter(|member| *member != id).collect();
        let client = self.processes.client(&others, Duration::from_secs(5));
        let begun = Instant::now();
        loop {
            let asked = self.processes.operate(&others, args).await;
            if Some(votes) == self.votes(id, &client).await {
                return;
            }
            let late = begun.elapsed() > CHANGED_WITHIN;
            assert!(!late, "{args:?} is not through: {asked:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Whether the node, as it is now, is a voter; none while that changes or is not known.
    async fn votes(&self, id: u64, client: &Client) -> Option<bool> {
        let all = client.status_of_all().await.ok()?;
        let committed = all.membership.committed?;
        let Some(member) = committed.members.iter().find(|member| member.node_id == id) else {
            return committed.old_voters.is_empty().then_some(false);
        };
        let node = all.nodes.iter().find(|node| node.node_id == id)?;
        let its_own = node.status.as_ref().ok()?.incarnation == member.incarnation;
        let votes = its_own && member.standing() == Standing::Voter;
        (votes && committed.old_voters.is_empty()).then_some(true)
    }

    /// Two more nodes join.
    pub(crate) async fn grow(&self) {
        self.count("grow");
        for id in FOUNDERS + 1..=NODES {
            self.node(id).await.start(&self.processes);
            let number = id.to_string();
            self.change(id, true, &["members", "add", &number, "--wait"]).await;
            self.members.lock().expect("no panic").push(id);
        }
    }

    /// The nodes beyond the founders leave again.
    pub(crate) async fn shrink(&self) {
        self.count("shrink");
        for id in FOUNDERS + 1..=NODES {
            let number = id.to_string();
            let _guard = self.leaving.lock().await;
            self.members.lock().expect("no panic").retain(|member| *member != id);
            self.change(id, false, &["members", "remove", &number]).await;
            self.node(id).await.terminate(&self.processes).await;
            std::fs::remove_dir_all(self.processes.disk(id).data()).expect("its directory");
        }
    }

    /// Whether disks can be filled.
    pub(crate) fn fills(&self) -> bool {
        self.processes.disk(1).kind() != Kind::Plain
    }

    /// A client of each member alone.
    pub(crate) fn pinned(&self, deadline: Duration) -> Vec<(u64, Client)> {
        let members = self.members().into_iter();
        members.map(|node| (node, self.processes.client(&[node], deadline))).collect()
    }
}
