//! A client that follows the members of its cluster.

use std::assert_matches;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::client::{Client, ClientError, ClientOptions, WatchNews};
use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket};
use conveyor_raft::node::ReadConsistency::{Linearizable, Local};
use conveyor_raft::node::{Change, ChangeOptions, WatchOptions};
use conveyor_raft::proto::{Configuration, Member, MembershipResponse};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{RaftNode, RouterCommand, RouterStateMachine};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::common::clusters::{Places, builder, folder, leader, patient, until};
use crate::common::rest::{CONNECTIONS, watched};
use crate::common::test_tier::by_tier;
use crate::common::waiting_guard;
use crate::support::scripted::{Scripted, in_time};
use crate::support::{One, identity, settled, sidecar};

/// Long enough for a poll that finds new members, and for one that reaches them.
const TWO_POLLS: Duration = Duration::from_millis(2200);
const NODES: usize = 4;

/// Scripted nodes behind addresses that can close, and that can pass to another node. A node's ID is its position plus
/// one, and it answers every call at once.
struct Site {
    dir: tempfile::TempDir,
    nodes: Vec<String>,
    /// The tasks that carry the connections of each address.
    addresses: [JoinSet<()>; NODES],
    script: Arc<Mutex<Script>>,
    _answering: JoinSet<()>,
}

#[derive(Default)]
struct Script {
    reports: [MembershipResponse; NODES],
    polls: usize,
    /// The nodes that got any other call.
    called: BTreeSet<usize>,
}

impl Site {
    /// Each node has the address with its own number, and has joined no cluster.
    fn start() -> Self {
        let mut scripted = Scripted::start(NODES);
        let nodes = scripted.endpoints.clone();
        let script = Arc::<Mutex<Script>>::default();
        let shared = Arc::clone(&script);
        let mut answering = JoinSet::new();
        answering.spawn(async move {
            loop {
                let mut call = scripted.any_call().await;
                let mut script = shared.lock().expect("no panic");
                if call.method() == "Membership" {
                    script.polls += 1;
                    call.send(&script.reports[call.node]);
                } else {
                    script.called.insert(call.node);
                    call.send(&());
                }
            }
        });
        let mut site = Self {
            dir: tempfile::tempdir().expect("directory"),
            nodes,
            addresses: Default::default(),
            script,
            _answering: answering,
        };
        for node in 0..NODES {
            site.route(node, node);
        }
        site
    }

    fn path(&self, address: usize) -> PathBuf {
        self.dir.path().join(address.to_string())
    }

    fn endpoint(&self, address: usize) -> String {
        format!("unix:{}", self.path(address).display())
    }

    /// Gives a free address to a node.
    fn route(&mut self, address: usize, node: usize) {
        let listener = UnixListener::bind(self.path(address)).expect("a free address");
        let target = self.nodes[node].replace("unix:", "");
        self.addresses[address].spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut near, _)) = listener.accept().await {
                let mut far = UnixStream::connect(&target).await.expect("the node runs");
                connections.spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
            }
        });
    }

    async fn close(&mut self, address: usize) {
        self.addresses[address].shutdown().await;
        std::fs::remove_file(self.path(address)).expect("it was open");
        sleep(Duration::from_millis(10)).await;
    }

    /// Makes the `members` report themselves as a cluster with a leader, in a configuration with this index.
    fn configure(&self, index: u64, members: &[usize]) {
        let member = |&node: &usize| Member {
            node_id: node as u64 + 1,
            incarnation: format!("{:032x}", node + 1),
            client_endpoint: self.endpoint(node),
            ..Member::default()
        };
        let configuration =
            Configuration { index, members: members.iter().map(member).collect(), ..Configuration::default() };
        for &node in members {
            self.script.lock().expect("no panic").reports[node] = MembershipResponse {
                node_id: node as u64 + 1,
                leader_id: members[0] as u64 + 1,
                in_force: Some(configuration.clone()),
                committed: Some(configuration.clone()),
                ..MembershipResponse::default()
            };
        }
    }

    /// A client with the first address.
    fn client(&self) -> Client {
        Client::new(ClientOptions::new([self.endpoint(0)], None)).expect("a client")
    }

    async fn following_client(&self) -> Client {
        let client = self.client();
        client.follow_members();
        sleep(TWO_POLLS).await;
        client
    }

    /// Makes a few commands and reads. Returns whether all were answered, and the nodes that got any.
    async fn call(&self, client: &Client) -> (bool, Vec<usize>) {
        let mut is_answered = true;
        for _ in 0..NODES {
            is_answered &= client.propose_bytes([1]).await.is_ok();
            is_answered &= client.summary(Local).await.is_ok();
            // A call that fails has already made many attempts.
            if by_tier(!is_answered, false) {
                break;
            }
        }
        let called = std::mem::take(&mut self.script.lock().expect("no panic").called);
        (is_answered, called.into_iter().collect())
    }

    fn polls(&self) -> usize {
        self.script.lock().expect("no panic").polls
    }
}

#[tokio::test(start_paused = true)]
async fn learned_endpoints_are_used_only_when_the_given_one_fails() {
    let mut site = Site::start();
    site.configure(1, &[0, 1, 2]);
    // The client has no route to this member.
    site.close(2).await;
    let client = site.following_client().await;
    assert_eq!(site.call(&client).await, (true, vec![0]));
    site.close(0).await;
    assert_eq!(site.call(&client).await, (true, vec![1]));
}

#[tokio::test(start_paused = true)]
async fn only_a_living_client_that_follows_the_members_polls_them() {
    let mut site = Site::start();
    site.configure(1, &[0, 1]);
    drop(site.following_client().await);
    let polls = site.polls();
    let client = site.client();
    assert_eq!(site.call(&client).await, (true, vec![0]));
    site.close(0).await;
    assert_eq!(site.call(&client).await, (false, vec![]));
    assert_eq!(site.polls(), polls);
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_that_still_answers_gets_no_call_and_brings_back_no_old_member() {
    let site = Site::start();
    site.configure(1, &[0, 1]);
    let client = site.following_client().await;
    assert_eq!(site.call(&client).await, (true, vec![0]));
    site.configure(2, &[1, 2]);
    sleep(TWO_POLLS).await;
    site.configure(3, &[2]);
    sleep(TWO_POLLS).await;
    assert_eq!(site.call(&client).await, (true, vec![2]));
}

/// The address passes on between two polls, so only the check of the new connection can notice it.
#[tokio::test(start_paused = true)]
async fn no_call_reaches_another_cluster_at_a_learned_endpoint() {
    let mut site = Site::start();
    site.configure(1, &[0, 1]);
    site.configure(9, &[3]);
    let client = site.following_client().await;
    site.close(0).await;
    assert_eq!(site.call(&client).await, (true, vec![1]));
    site.close(1).await;
    site.route(1, 3);
    assert_eq!(site.call(&client).await, (false, vec![]));

    site.close(1).await;
    site.route(1, 1);
    assert_eq!(site.call(&client).await, (true, vec![1]));
}

#[tokio::test(start_paused = true)]
async fn another_cluster_at_the_address_of_a_removed_node_is_never_followed() {
    let mut site = Site::start();
    site.configure(1, &[0, 1]);
    site.configure(9, &[3]);
    let client = site.following_client().await;
    assert_eq!(site.call(&client).await, (true, vec![0]));
    site.close(0).await;
    site.configure(2, &[1]);
    sleep(TWO_POLLS).await;
    // The client's own cluster is down as well.
    site.close(1).await;
    site.route(0, 3);
    sleep(TWO_POLLS).await;
    assert_eq!(site.call(&client).await, (false, vec![]));
    site.route(1, 1);
    assert_eq!(site.call(&client).await, (true, vec![1]));
}

#[tokio::test(start_paused = true)]
async fn another_cluster_at_a_given_endpoint_is_followed_only_if_the_first_is_gone() {
    for is_gone in [false, true] {
        let mut site = Site::start();
        site.configure(5, &[0, 1]);
        site.configure(1, &[2, 3]);
        let client = site.following_client().await;
        if is_gone {
            site.close(1).await;
        }
        site.close(0).await;
        site.route(0, 2);
        sleep(TWO_POLLS).await;
        if is_gone {
            assert_eq!(site.call(&client).await, (true, vec![2]));
            site.close(0).await;
            site.close(2).await;
            assert_eq!(site.call(&client).await, (true, vec![3]));
        } else {
            assert_eq!(site.call(&client).await, (true, vec![1]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_was_restored_beside_the_first_is_followed_once_that_is_gone() {
    let mut site = Site::start();
    site.configure(5, &[0, 1]);
    site.configure(1, &[2, 3]);
    let client = site.following_client().await;
    site.close(0).await;
    site.route(0, 2);
    sleep(TWO_POLLS).await;
    site.close(1).await;
    sleep(TWO_POLLS * 4).await;
    assert_eq!(site.call(&client).await, (true, vec![2]));
}

/// The first address is a balancer, and the client has no route to the second member's own.
#[tokio::test(start_paused = true)]
async fn a_balancer_is_used_again_after_the_node_that_was_polled_there_is_removed() {
    let mut site = Site::start();
    site.configure(1, &[0, 1]);
    site.close(1).await;
    let client = site.following_client().await;
    // Open connections stay at the first node.
    std::fs::remove_file(site.path(0)).expect("it was open");
    site.route(0, 1);
    site.configure(2, &[1]);
    {
        let mut script = site.script.lock().expect("no panic");
        script.reports[0] = script.reports[1].clone();
        script.reports[0].node_id = 1;
    }
    sleep(TWO_POLLS * 2).await;
    assert_eq!(site.call(&client).await, (true, vec![1]));
}

#[tokio::test(start_paused = true)]
async fn the_cluster_of_most_given_endpoints_is_chosen_and_kept_while_it_is_down() {
    for given in [&[0, 1, 3][..], &[3, 0, 1], &[0, 3]] {
        let mut site = Site::start();
        site.configure(1, &[0, 1]);
        site.configure(9, &[3]);
        let endpoints = given.iter().map(|&address| site.endpoint(address));
        let client = Client::new(ClientOptions::new(endpoints, None)).expect("a client");
        client.follow_members();
        sleep(TWO_POLLS).await;
        let (is_answered, called) = site.call(&client).await;
        assert!(is_answered && !called.contains(&3), "{given:?}: {called:?}");
        site.close(0).await;
        site.close(1).await;
        assert_eq!(site.call(&client).await, (false, vec![]), "{given:?}");
    }
}

#[tokio::test]
async fn a_client_with_a_certificate_does_not_even_poll_a_plain_endpoint() {
    let _guard = waiting_guard();
    let one = One::start().await;
    let path = one.dir.path().join("plain");
    let plain = UnixListener::bind(&path).expect("listener");
    settled(&one.node).await;
    let mut member = one.node.membership().expect("founded").1.incoming[0].clone();
    member.client_endpoint = format!("unix:{}", path.display());
    let changes = vec![Change::Update(member)];
    let changed = one.node.change_members(changes, ChangeOptions::default());
    changed.await.expect("updated");

    let pair = one.certs.ca.issue_client(ClientRole::Reader, "caller");
    let identity = identity(&one.certs, &pair.expect("a certificate"));
    let mut options = ClientOptions::new([one.endpoint()], Some(identity));
    options.deadline = TWO_POLLS;
    let client = Client::new(options).expect("a client");
    client.follow_members();
    sleep(Duration::from_secs(1)).await;
    one.stop().await;
    tokio::select! {
        _ = plain.accept() => panic!("the client has left TLS"),
        read = client.summary(Local) => {
            assert_matches!(read, Err(ClientError::Deadline { .. }));
        }
    }
}

#[tokio::test]
async fn calls_sessions_and_watches_of_an_idle_client_outlive_every_node() {
    let _guard = waiting_guard();
    let places = Places::growing(2, 4);
    let sockets = folder();
    let path = |id: u64| sockets.path().join(id.to_string());
    let endpoint = |id| format!("unix:{}", path(id).display());
    let mut nodes = Vec::new();
    let mut edges = Vec::new();
    for id in 1..=4 {
        let cluster = places.cluster(id).client_endpoint(endpoint(id));
        let node = builder(patient(id)).start(RouterStateMachine::new(), cluster);
        let node = watched(node.await.expect("it starts"));
        let options = EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Writer });
        let socket = UnixSocket::bind(path(id)).expect("bound");
        let edge = EdgeBuilder::new(options).serve(node.clone(), socket);
        edges.push(edge.expect("it serves"));
        nodes.push(node);
    }
    let mut options = ClientOptions::new([endpoint(1)], None);
    options.deadline = Duration::from_secs(20);
    let client = Client::new(options).expect("a client");
    client.follow_members();
    let session = client.open_session().await.expect("opened");
    let mut watcher = client.watch(WatchOptions::default());
    watcher.next().await.expect("the state");

    for old in [1, 2] {
        // The nodes that are left begin with the old one, and the third of them takes its place.
        let successor = nodes[2].clone();
        let leading = leader(&nodes).await;
        let waiting = || {
            let mut waiting = leading.waiting_nodes().into_iter();
            waiting.find(|member| member.replica.node == successor.id())
        };
        // Node 4 has met the founders while they were blank, and has to learn of node 3 from them.
        let is_seen = |member: &RaftNode| member.waiting_nodes().iter().any(|new| new.replica.node == successor.id());
        until("the new node waits at each member", || nodes[..2].iter().all(is_seen)).await;
        settled(&leading).await;
        let new = waiting().expect("it waits");
        let changes = vec![Change::Replace { old, new }];
        let changed = leading.change_members(changes, ChangeOptions::default());
        changed.await.expect("accepted");
        until("the old node is removed", || {
            let committed = successor.committed_membership();
            committed.is_some_and(|(_, members)| members.outgoing.is_empty() && members.tombstones.len() as u64 == old)
        })
        .await;
        let in_use = successor.in_use();
        until("the client polls the new node", || {
            (in_use().iter()).any(|(what, used)| *what == CONNECTIONS && *used > 0)
        })
        .await;
        edges.remove(0).shutdown().await;
        nodes.remove(0).shutdown().await;
    }

    let in_session = session.propose(RouterCommand::Noop).await;
    in_session.expect("the session goes on");
    let index = client.propose_once(sidecar("new")).await.expect("applied").index;
    assert!(client.summary(Linearizable).await.expect("read").index >= index);
    loop {
        match in_time("the change", watcher.next()).await.expect("news") {
            WatchNews::Changes(entry) => break assert_eq!(entry.index, index),
            WatchNews::Progress { .. } => {}
            other => panic!("the watch should resume, but got {other:?}"),
        }
    }
    drop(watcher);
    session.close().await.expect("closed");
    drop(client);
    for (edge, node) in edges.into_iter().zip(nodes) {
        edge.shutdown().await;
        node.shutdown().await;
    }
}
