//! Three processes whose leaders are killed while commands are sent.

use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::{NotLeader, ProposeRequest};

use crate::common;
use crate::common::processes;
use crate::common::processes::{Running, Site};
use crate::common::test_tier::by_tier;
use crate::support::client::Caller;
use crate::support::history::History;

const KILLS: usize = 4;
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(800);

fn take(nodes: &mut Vec<Running>, id: u64) -> Running {
    let at = nodes.iter().position(|running| running.node == id);
    nodes.swap_remove(at.expect("runs"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_leaders_loses_and_repeats_no_command() {
    let _guard = common::real_time_guard();
    let site = Site::new(3);
    let longest = ELECTION_TIMEOUT_MAX.as_millis();
    let raft = format!("[raft]\nelection_timeout_min_ms = 400\nelection_timeout_max_ms = {longest}\n");
    (1..=3).for_each(|node| site.add_settings(node, &raft));
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let mut caller = Caller::new(&site);
    let mut history = History::begin(&mut caller).await;
    history.send_many(&mut caller, 50).await;
    let mut gaps = Vec::new();
    for _ in 0..KILLS {
        let leader = caller.leader().await;
        take(&mut nodes, leader).kill();
        let killed = Instant::now();
        let before = history.acknowledged.len();
        while history.acknowledged.len() == before {
            history.send(&mut caller).await;
        }
        gaps.push(killed.elapsed());
        println!("node {leader} killed, an answer after {:?}", killed.elapsed());
        history.send_many(&mut caller, by_tier(10, 30)).await;
        nodes.push(site.start(leader));
        history.send_many(&mut caller, by_tier(10, 30)).await;
        // The killed node catches up, and all are equal.
        caller.agree(history.last_index()).await;
    }
    history.check_all(&site, &caller, 1..=3).await;
    // The everyday time without a leader. A split vote or a busy machine may cost one more round
    // now and then, so not every single kill is held to it.
    gaps.sort_unstable();
    let usual = gaps[KILLS / 2 - 1];
    assert!(usual <= 2 * ELECTION_TIMEOUT_MAX, "{gaps:?}");

    // All at once, as when the power fails.
    nodes.drain(..).for_each(Running::kill);
    nodes.extend((1..=3).map(|node| site.start(node)));
    history.send_many(&mut caller, by_tier(10, 30)).await;
    history.check_all(&site, &caller, 1..=3).await;
    assert!(history.acknowledged.len() > by_tier(110, 250));

    for node in nodes {
        let id = node.node;
        assert!(node.terminate().success(), "node {id}: {}", site.log(id));
    }
}

/// A table by default and an array as JSON; nodes that do not answer are listed too, and make the command fail.
fn assert_top_shows_all(site: &Site, all: &str, leader: u64, index: u64) {
    let certs = site.path("certs");
    let certs = certs.to_str().expect("UTF-8");
    let top = |endpoints: &str, more: &[&str]| {
        let args = ["top", "--once", "--certs", certs, "--endpoint", endpoints];
        processes::run(&[&args, more].concat())
    };
    let output = top(all, &[]);
    let text = processes::stdout(&output);
    assert!(output.status.success(), "{}", processes::stderr(&output));
    assert!(!text.contains('\x1b'), "colours without a terminal: {text}");
    assert!(text.contains(&format!("node {leader} leads in term ")), "{text}");
    for node in 1..=3 {
        let endpoint = site.endpoint(node);
        let mut lines = text.lines().filter(|line| line.ends_with(&endpoint));
        let line = lines.next().expect("a line for each");
        let role = if node == leader { "leader" } else { "follower" };
        let mut words = line.split_whitespace();
        assert_eq!(words.next(), Some(node.to_string().as_str()), "{line}");
        assert_eq!(words.next(), Some(role), "{line}");
    }
    let version = env!("CARGO_PKG_VERSION");
    let versions = format!("version {version}: node 1, node 2, node 3\n");
    assert!(text.contains(&versions), "{text}");
    // The three nodes, and an endpoint without one.
    let nowhere = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let nowhere = format!("https://{}", nowhere.local_addr().expect("its address"));
    let output = top(&format!("{all},{nowhere}"), &["--json", "--timeout", "2"]);
    assert_eq!(output.status.code(), Some(3));
    let said = processes::stderr(&output);
    assert!(said.contains(&format!("no answer from {nowhere}")), "{said}");
    let rows: serde_json::Value = serde_json::from_str(&processes::stdout(&output)).expect("one array");
    let rows = rows.as_array().expect("an array");
    let nodes: Vec<_> = rows.iter().map(|row| row["node"].as_u64()).collect();
    assert_eq!(nodes, [Some(0), Some(1), Some(2), Some(3)]);
    for row in rows {
        if row["endpoint"] == nowhere.as_str() {
            assert_eq!((&row["role"], row["node"].as_u64()), (&"silent".into(), Some(0)));
            assert!(row["note"].is_string(), "{row}");
            continue;
        }
        assert!(row["commit_index"].as_u64() >= Some(index), "{row}");
        assert!(row["applied_per_second"].is_number(), "looked at twice: {row}");
        assert!(row["log_behind"].is_u64() && row["not_applied"].is_u64(), "{row}");
        let leads = row["node"].as_u64() == Some(leader);
        assert_eq!(row["heard_ms"].is_u64(), !leads, "{row}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_names_the_leader_and_the_program_follows() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let caller = Caller::new(&site);
    let leader = caller.leader().await;
    let follower = (1..=3).find(|node| *node != leader).expect("another");
    // The follower may not have heard of the leader yet, which it then says.
    let give_up = Instant::now() + processes::TIMEOUT;
    let hint = loop {
        let mut router = caller.client(&site.endpoint(follower)).await.expect("reachable");
        let request = ProposeRequest { command: Some(RouterCommand::Noop.into()), ..ProposeRequest::default() };
        let status = router.propose(request).await.expect_err("a follower takes nothing");
        assert_eq!(status.code(), tonic::Code::Unavailable);
        let hint: NotLeader = detail(&status).expect("detail");
        if hint.leader_id != 0 {
            break hint;
        }
        assert!(Instant::now() < give_up, "{hint:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_eq!((hint.leader_id, hint.leader_endpoint), (leader, site.endpoint(leader)));

    let certs = site.path("certs");
    let certs = certs.to_str().expect("UTF-8");
    let (to_follower, all) = (site.endpoint(follower), (1..=3).map(|node| site.endpoint(node)));
    let all = all.collect::<Vec<_>>().join(",");
    let program = |args: &[&str]| {
        let output = processes::run(args);
        assert!(output.status.success(), "{args:?}: {}", processes::stderr(&output));
        processes::stdout(&output)
    };
    // The follower is asked and leads the way.
    let register = "{\"RegisterSidecar\":{\"sidecar_id\":\"shop/a\",\"endpoint\":\"10.0.0.1:1\"}}";
    let out = program(&["propose", "--endpoint", &to_follower, "--certs", certs, "--json", register]);
    let line: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    assert_eq!(line["outcome"], "applied");
    let index = line["index"].to_string();
    let out = program(&["state", "--endpoint", &to_follower, "--certs", certs, "--full", "--at-least", &index]);
    assert!(out.contains("shop/a"), "{out}");
    let out = program(&["status", "--endpoint", &all, "--certs", certs, "--json"]);
    assert_eq!(out.lines().filter(|line| line.contains("\"role\":\"leader\"")).count(), 1, "{out}");
    let index = line["index"].as_u64().expect("an index");
    assert_top_shows_all(&site, &all, leader, index);
    drop(nodes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_program_repeats_no_command_when_the_leader_is_lost() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let caller = Caller::new(&site);
    let leader = caller.leader().await;
    // Offsets that only rise: one that came late would be rejected, one that came twice unchanged.
    let line = |n: u64| format!("{{\"CommitSourceOffset\":{{\"source_id\":\"s\",\"partition\":0,\"offset\":{n}}}}}\n");
    let (input, count) = (site.path("input.ndjson"), by_tier(2_500, 20_000));
    std::fs::write(&input, (1..=count).map(line).collect::<String>()).expect("input");
    let endpoints = (1..=3).map(|node| site.endpoint(node)).collect::<Vec<_>>();
    let output = std::fs::File::create(site.path("output")).expect("output");
    let mut program = std::process::Command::new(processes::BINARY)
        .args(["propose", "--json", "--endpoint", &endpoints.join(",")])
        .arg("--certs")
        .arg(site.path("certs"))
        .arg("--file")
        .arg(&input)
        .stdout(output)
        .spawn()
        .expect("the program runs");
    let printed = || std::fs::read_to_string(site.path("output")).expect("output");
    while printed().lines().count() < by_tier(300, 1000) {
        assert!(program.try_wait().expect("wait").is_none(), "it ended early: {}", printed());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    take(&mut nodes, leader).kill();
    let status = tokio::task::spawn_blocking(move || program.wait()).await;
    let status = status.expect("joined").expect("ended");
    let printed = printed();
    let mut last_index = 0;
    let (mut applied, mut unknown) = (0, 0);
    for (line, number) in printed.lines().zip(1_u64..) {
        let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
        assert_eq!(line["line"], number, "every command is told of, in order");
        match line["outcome"].as_str() {
            Some("applied") => {
                let index = line["index"].as_u64().expect("index");
                assert!(index > last_index, "order");
                last_index = index;
                applied += 1;
            }
            Some("unknown") => unknown += 1,
            _ => panic!("{line}"),
        }
    }
    assert_eq!(applied + unknown, count);
    // A batch at most was under way when the leader was lost.
    assert!(unknown <= 256, "{unknown}");
    assert_eq!(status.success(), unknown == 0);
}
