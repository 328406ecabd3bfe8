//! The connections between nodes as `conveyor-raft status` shows them.

use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::grpc::connect;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::member_status::Answer;
use conveyor_raft::proto::{Role, StatusOfAllRequest};
use serde_json::Value;
use tonic::Request;

use crate::common;
use crate::common::processes::{Site, TIMEOUT, certs_init, run, stderr, stdout};
use crate::common::wait::eventually;
use crate::support::client::{Caller, Fate, operator};
use crate::support::network::Wires;

fn status(site: &Site, node: u64, more: &[&str]) -> Option<String> {
    let (endpoint, certs) = (site.endpoint(node), site.path("certs"));
    let certs = certs.to_str().expect("UTF-8");
    let mut args = vec!["status", "--endpoint", &endpoint, "--certs", certs];
    args.extend(["--timeout", "30"]);
    args.extend(more);
    let output = run(&args);
    output.status.success().then(|| stdout(&output))
}

/// The status of node 1 once it is as wanted.
fn until(site: &Site, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let end = Instant::now() + TIMEOUT;
    let mut last = None;
    while Instant::now() < end {
        last = status(site, 1, &["--json"]).map(|text| serde_json::from_str(&text).expect("JSON"));
        match last {
            Some(status) if wanted(&status) => return status,
            _ => std::thread::sleep(Duration::from_millis(50)),
        }
    }
    panic!("{what}: {last:?}");
}

/// None before there is a configuration.
fn peer(status: &Value, node: u64) -> Option<&Value> {
    let mut peers = status["peers"].as_array()?.iter();
    peers.find(|peer| peer["node_id"] == node)
}

fn link<'a>(status: &'a Value, node: u64, class: &str, dialled: bool) -> Option<&'a Value> {
    let mut links = peer(status, node)?["links"].as_array()?.iter();
    links.find(|link| link["class"] == class && link["dialled"] == dialled)
}

fn is_up(status: &Value, node: u64, class: &str, dialled: bool) -> bool {
    link(status, node, class, dialled).is_some_and(|link| link["state"] == "up")
}

#[test]
fn status_shows_the_state_of_each_connection_between_nodes() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    // Another cluster's authority, with the same numbers.
    certs_init(&site.path("other"), &[1, 2, 3]);
    let (_one, _two, three) = (site.start(1), site.start(2), site.start(3));
    let sides = [true, false];
    let both_up = |status: &Value| {
        let up = |class| sides.iter().all(|side| is_up(status, 2, class, *side));
        up("control") && up("data")
    };
    let shown = until(&site, "both classes of both sides", both_up);
    let data = link(&shown, 2, "data", true).expect("a row");
    for figure in ["rtt_us", "cwnd_bytes", "mtu_bytes", "bytes_sent", "bytes_received", "epoch", "connects"] {
        assert!(data[figure].as_u64() > Some(0), "{figure}: {data}");
    }
    let heartbeats = |status: &Value| status["peers"].to_string().contains("\"heartbeat\"");
    until(&site, "heartbeats", heartbeats);

    // The third node is gone: its address is dialled again and again, which the status shows.
    three.kill();
    let ended = |status: &Value| link(status, 3, "data", true).map(|link| link["downs"].clone());
    let tried = |status: &Value| !is_up(status, 3, "data", true) && ended(status).is_some_and(|downs| downs.is_array());
    let shown = until(&site, "attempts that came to nothing", tried);
    assert!(!is_up(&shown, 3, "data", true), "{shown}");
    assert!(!shown["refusals"].to_string().contains("certificate"));

    // A node with the certificates of another authority is there instead.
    std::fs::remove_dir_all(site.path("data-3")).expect("its directory");
    site.write_config(3, "other");
    let _three = site.start(3);
    let refused = |status: &Value| status["refusals"].to_string().contains("certificate");
    until(&site, "refusals", refused);

    let words = status(&site, 1, &["--links"]).expect("an answer");
    for wanted in ["CLASS", "control  us", "data     them", "data ended: ", "frames sent/received: ", "refused  "] {
        assert!(words.contains(wanted), "{wanted:?} in {words}");
    }
    let short = status(&site, 1, &[]).expect("an answer");
    assert!(!short.contains("CLASS"), "{short}");
}

/// Repeats an attempt that a busy machine can spoil, by a delay or by an election.
/// The members that do not report their status to `node`, which does not wait for them as long as its caller would.
async fn silent_to(site: &Site, node: u64) -> Vec<u64> {
    let channel = connect(&site.endpoint(node), Some(&operator(site))).await;
    let mut cluster = ClusterClient::new(channel.expect("a channel"));
    let mut request = Request::new(StatusOfAllRequest {});
    // Without one, the call would end after 5 s by itself.
    request.set_timeout(2 * TIMEOUT);
    let begun = Instant::now();
    let answer = cluster.status_of_all(request).await;
    let took = begun.elapsed();
    assert!(took < TIMEOUT, "{took:?}");
    let nodes = answer.expect("an answer").into_inner().nodes;
    assert_eq!(nodes.len(), 3);
    let silent = |answer: &Option<Answer>| matches!(answer, Some(Answer::Unreachable(_)));
    let silent = nodes.iter().filter(|node| silent(&node.answer));
    silent.map(|node| node.node_id).collect()
}

/// The deadline is for the whole call, also if most of it was spent on endpoints that are silent.
async fn status_of_all_keeps_its_deadline(site: &Site, silent: u64) {
    let endpoints = [silent, silent, 1].map(|node| site.endpoint(node));
    let mut options = ClientOptions::new(endpoints, Some(operator(site)));
    options.deadline = Duration::from_secs(6);
    let once = async || {
        // A new client begins with the first endpoint.
        let client = Client::new(options.clone()).expect("a client");
        let begun = Instant::now();
        let all = client.status_of_all().await;
        all.is_ok_and(|all| all.nodes.len() == 3) && begun.elapsed() < Duration::from_millis(6500)
    };
    eventually(2 * TIMEOUT, "an answer by the deadline", once).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_response_has_the_status_of_every_member() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let leads = Caller::new(&site).leader().await;
    let gone = if leads == 3 { 2 } else { 3 };
    // Of one endpoint only the others are known.
    let mut options = ClientOptions::new([site.endpoint(1)], Some(operator(&site)));
    options.deadline = TIMEOUT;
    let client = Client::new(options).expect("a client");
    let complete = async || {
        let all = client.status_of_all().await.expect("an answer");
        let answers = all.nodes.iter().flat_map(|node| &node.status);
        let leading = answers.clone().filter(|status| status.role() == Role::Leader);
        answers.map(|status| status.node_id).eq([1, 2, 3])
            && leading.map(|status| status.node_id).eq([all.membership.leader_id])
    };
    eventually(2 * TIMEOUT, "three members, of which one leads", complete).await;

    let (one, certs) = (site.endpoint(1), site.path("certs"));
    let certs = certs.to_str().expect("UTF-8");
    let args = ["status", "--all", "--timeout=30", "--json", "--endpoint", &one, "--certs", certs];
    let output = run(&args);
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(stdout(&output).lines().count(), 3);

    // Nor does one that stands still hold the node up that asks in the client's place, again and again.
    for _ in 0..2 {
        eventually(2 * TIMEOUT, "all answer", async || silent_to(&site, 1).await.is_empty()).await;
        nodes[gone as usize - 1].freeze();
        eventually(2 * TIMEOUT, "one is silent", async || silent_to(&site, 1).await == [gone]).await;
        nodes[gone as usize - 1].thaw();
    }
    nodes[gone as usize - 1].freeze();
    status_of_all_keeps_its_deadline(&site, gone).await;

    nodes.remove(gone as usize - 1).kill();
    let all = client.status_of_all().await.expect("an answer");
    let silent = all.nodes.iter().filter(|node| node.status.is_err());
    let silent: Vec<_> = silent.map(|node| node.node_id).collect();
    assert_eq!(silent, [gone]);
    let output = run(&args);
    assert_eq!(output.status.code(), Some(3));
    assert_eq!(stdout(&output).lines().count(), 2);
    assert!(stderr(&output).contains(&format!("no status from node {gone}")));
}

/// With round trips of 400 ms a leader is elected with the default timeouts, and with the longer ones that
/// docs/operations/running.md suggests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_timeouts_for_zones_keep_a_leader_over_long_round_trips() {
    let _guard = common::waiting_guard();
    let mut site = Site::new(3);
    let wires = Wires::between(&mut site).await;
    wires.delay(Duration::from_millis(200));
    let figure = |of: u64, name: &str| {
        let status: Value = serde_json::from_str(&status(&site, of, &["--json"])?).expect("JSON");
        status[name].as_u64()
    };
    (1..=3).for_each(|node| site.add_settings(node, "[raft]\n"));
    let nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    // The default timeouts stretch until there is a leader.
    let leads = Caller::new(&site).leader().await;
    let logged = async || site.log(leads).contains("election timeouts are stretched");
    eventually(2 * TIMEOUT, "a line about the stretch", logged).await;
    drop(nodes);

    for node in 1..=3 {
        let raft = "heartbeat_interval_ms = 100\nelection_timeout_min_ms = 1000\n\
                    election_timeout_max_ms = 2000\n";
        site.add_settings(node, raft);
    }
    let _nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let mut caller = Caller::new(&site);
    let steady = async || {
        let leads = caller.leader().await;
        let before = figure(leads, "term");
        let begun = Instant::now();
        for _ in 0..6 {
            if let Fate::Unknown = caller.propose(RouterCommand::Noop).await {
                return false;
            }
        }
        // Longer than the longest timeout, without another candidate.
        let took = begun.elapsed();
        assert!(took >= Duration::from_millis(2400), "a round trip each: {took:?}");
        (caller.leader().await, figure(leads, "term")) == (leads, before)
    };
    eventually(2 * TIMEOUT, "six commands under one leader", steady).await;
}
