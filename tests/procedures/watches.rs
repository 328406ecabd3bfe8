//! Watchers of three processes across elections, kills, restarts and snapshots: each sees every change once and in
//! order.

use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use conveyor_raft::client::{Client, ClientOptions, Session, WatchNews};
use conveyor_raft::grpc::connect;
use conveyor_raft::proto::TransferLeadershipRequest;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::{RouterCommand, WatchOptions};

use crate::common;
use crate::common::processes;
use crate::common::processes::{Running, Site, TIMEOUT};
use crate::common::wait::eventually;
use crate::support::client::{Caller, operator};
use crate::support::watchers::{Load, Seen, Watching};

/// What the keys of the parts of a state begin with.
const PARTS: [&str; 10] = [
    "/sidecars/",
    "/services/",
    "/pipelines/",
    "/assignments/",
    "/locations/",
    "/groups/",
    "/offsets/source/",
    "/offsets/group/",
    "/watermarks/",
    "/checkpoints/",
];

fn client(site: &Site, nodes: impl IntoIterator<Item = u64>) -> Client {
    let endpoints = nodes.into_iter().map(|node| site.endpoint(node));
    let mut options = ClientOptions::new(endpoints, Some(operator(site)));
    options.deadline = TIMEOUT;
    Client::new(options).expect("a client")
}

fn site() -> Site {
    let site = Site::new(3);
    site.snapshots_every(200);
    site
}

fn take(nodes: &mut Vec<Running>, id: u64) -> Running {
    let at = nodes.iter().position(|running| running.node == id);
    nodes.swap_remove(at.expect("runs"))
}

async fn send(session: &Session, load: &mut Load, count: usize) {
    for _ in 0..count / 50 {
        let results = session.propose_batch(load.commands(50)).await;
        for result in results.expect("room") {
            load.last = load.last.max(result.expect("applied").index);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_see_every_change_once_across_elections_snapshots_and_restarts() {
    let _guard = common::waiting_guard();
    let site = site();
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let caller = Caller::new(&site);
    caller.leader().await;
    let all = client(&site, 1..=3);
    let session = all.open_session().await.expect("a session");
    let mut load = Load::default();
    send(&session, &mut load, 100).await;

    // One for each part, and one for everything, at whichever node; and one for everything at each.
    let parts: Vec<_> = PARTS.iter().map(|part| Watching::begin(&all, &[part])).collect();
    let everything = Watching::begin(&all, &[]);
    let mut pinned = Vec::new();
    for node in 1..=3 {
        pinned.push(Watching::begin(&client(&site, [node]), &[]));
    }
    send(&session, &mut load, 200).await;

    // The leader is killed, and comes back.
    let leader = caller.leader().await;
    take(&mut nodes, leader).kill();
    send(&session, &mut load, 100).await;
    nodes.push(site.start(leader));

    // Leadership moves.
    caller.reachable().await;
    let leader = caller.leader().await;
    let channel = connect(&site.endpoint(leader), Some(&operator(&site))).await;
    let mut cluster = ClusterClient::new(channel.expect("reachable"));
    let moved = cluster.transfer_leadership(TransferLeadershipRequest::default()).await;
    assert!(moved.is_ok(), "{moved:?}");
    send(&session, &mut load, 100).await;

    // One is away for so long that the others no longer have what it lacks.
    let leader = caller.leader().await;
    let away = (1..=3).find(|node| *node != leader).expect("another");
    // This node may be the one that was killed before, whose watcher may have had a reset then.
    let its_watcher = &pinned[away as usize - 1];
    eventually(TIMEOUT, "its watcher has caught up", async || its_watcher.seen(|seen| seen.index >= load.last)).await;
    let earlier = its_watcher.seen(|seen| seen.resets);
    take(&mut nodes, away).kill();
    send(&session, &mut load, 1000).await;
    nodes.push(site.start(away));
    eventually(TIMEOUT, "a reset where the snapshot came", async || its_watcher.seen(|seen| seen.resets > earlier))
        .await;
    send(&session, &mut load, 100).await;
    caller.agree(load.last).await;

    // Each is started anew, in turn.
    for node in 1..=3 {
        let status = take(&mut nodes, node).terminate();
        assert!(status.success(), "{status}: {}", site.log(node));
        send(&session, &mut load, 50).await;
        nodes.push(site.start(node));
        caller.agree(load.last).await;
    }
    send(&session, &mut load, 100).await;

    let last = load.last;
    let fresh = Watching::begin(&all, &[]);
    let watching = parts.iter().chain(&pinned).chain([&everything, &fresh]);
    for watching in watching {
        eventually(TIMEOUT, "everything is told", async || watching.seen(|seen| seen.index >= last)).await;
    }
    let state = fresh.end().mirror;
    assert!(state.len() > 20, "{}", state.len());
    let everything = everything.end();
    let resets = |seen: &Seen| seen.resets;
    assert_eq!(everything.mirror, state);
    assert!(everything.entries.len() > 1000, "{}", everything.entries.len());
    for (part, watching) in PARTS.iter().zip(parts) {
        let seen = watching.end();
        let mut expected = state.clone();
        expected.retain(|key, _| key.starts_with(part));
        assert_eq!(seen.mirror, expected, "{part}");
        assert!(!seen.entries.is_empty(), "{part}");
        seen.agrees_with(&everything, part);
    }
    for (node, watching) in (1..=3).zip(pinned) {
        let seen = watching.end();
        assert_eq!(seen.mirror, state, "node {node}");
        assert!(node != away || resets(&seen) > earlier, "node {node}");
        seen.agrees_with(&everything, "/");
        println!("node {node}: {} entries, {} resets", seen.entries.len(), resets(&seen));
    }
    drop(nodes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_watch_command_continues_at_another_node() {
    let _guard = common::waiting_guard();
    let site = site();
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let caller = Caller::new(&site);
    caller.leader().await;
    let all = client(&site, 1..=3);
    let session = all.open_session().await.expect("a session");
    let mut load = Load::default();
    send(&session, &mut load, 50).await;
    let endpoints: Vec<_> = (1..=3).map(|node| site.endpoint(node)).collect();
    let printed = site.path("printed");
    let start = |args: &[&str], to: &std::path::Path| {
        let out = std::fs::File::create(to).expect("output");
        let mut program = Command::new(processes::BINARY);
        program.args(["watch", "--endpoint", &endpoints.join(",")]);
        program.arg("--certs").arg(site.path("certs")).args(args);
        program.stdin(Stdio::null()).stdout(out);
        program.spawn().expect("the program runs")
    };
    let from = load.last.to_string();
    let args = ["--json", "--from", &from, "--prefix", "/offsets/source/"];
    let mut program = start(&args, &printed);
    let lines = || {
        let text = std::fs::read_to_string(&printed).expect("output");
        let lines = text.lines().map(|line| serde_json::from_str(line).expect("JSON"));
        lines.collect::<Vec<serde_json::Value>>()
    };
    eventually(TIMEOUT, "it watches", async || !lines().is_empty()).await;
    let before = load.offsets();
    for _ in 0..3 {
        send(&session, &mut load, 50).await;
        let leader = caller.leader().await;
        take(&mut nodes, leader).kill();
        send(&session, &mut load, 50).await;
        nodes.push(site.start(leader));
        caller.agree(load.last).await;
    }
    let wanted = load.offsets();
    let offsets = || {
        let puts = lines().into_iter().filter(|line| line["event"] == "put");
        let puts = puts.map(|line| line["value"]["offset"].as_u64().expect("an offset"));
        puts.collect::<Vec<_>>()
    };
    eventually(TIMEOUT, "the last is shown", async || offsets().last() == Some(&wanted)).await;
    assert_eq!(offsets(), (before + 1..=wanted).collect::<Vec<_>>());
    program.kill().expect("kill");
    program.wait().expect("ended");

    // The state, for people.
    let once = start(&["--once", "--prefix", "/pipelines/"], &printed);
    let ended = tokio::task::spawn_blocking(move || {
        let mut once = once;
        once.wait()
    });
    assert!(ended.await.expect("joined").expect("ended").success());
    let text = std::fs::read_to_string(&printed).expect("output");
    assert!(text.contains(" state ") && text.contains("/pipelines/p "), "{text}");

    // Long gone: a node that starts anew knows of what its snapshot does not hold.
    nodes.drain(..).for_each(Running::kill);
    nodes.extend((1..=3).map(|node| site.start(node)));
    caller.agree(load.last).await;
    let output = processes::run(&[
        "watch",
        "--endpoint",
        &endpoints.join(","),
        "--certs",
        site.path("certs").to_str().expect("UTF-8"),
        "--from",
        "1",
        "--once",
    ]);
    assert_eq!(output.status.code(), Some(1));
    let said = processes::stderr(&output);
    assert!(said.contains("without --from"), "{said}");
}

fn create_pipeline(id: &str) -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id: id.into(), name: String::new(), config: Vec::new() }
}

/// The watchers take turns at the nodes, and a follower applies a command later than the leader answers it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_state_of_a_watch_has_its_clients_commands_at_every_node() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let _nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let caller = Caller::new(&site);
    caller.leader().await;
    let client = client(&site, 1..=3);
    let session = client.open_session().await.expect("a session");
    caller.agree(session.id()).await;
    for nth in 0..30 {
        let create = create_pipeline(&format!("p-{nth}"));
        let applied = if nth % 2 == 0 {
            client.propose_once(create).await
        } else {
            session.propose_batch(vec![create]).await.expect("room").remove(0)
        };
        let written = applied.expect("applied").index;
        let news = client.watch(WatchOptions::default()).next().await;
        let Ok(WatchNews::State { index, .. }) = news else {
            panic!("expected the state: {news:?}");
        };
        assert!(index >= written, "{index} is before {written}");
    }
}

fn watch_command(site: &Site) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(processes::BINARY);
    command.args(["watch", "--endpoint", &site.endpoint(1)]);
    command.arg("--certs").arg(site.path("certs"));
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_watch_command_ends_with_its_reader_and_obeys_a_timeout_with_once() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let mut limited = watch_command(&site);
    let ended = limited.args(["--once", "--timeout", "1"]).output();
    let output = tokio::time::timeout(TIMEOUT, ended).await.expect("it ends");
    let output = output.expect("it runs");
    assert_eq!(output.status.code(), Some(3));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains(&site.endpoint(1)) && said.contains("refused"), "{said}");

    let _node = site.start(1);
    let created = client(&site, [1]).propose_once(create_pipeline("p")).await;
    created.expect("applied");
    let pipe = std::io::pipe().expect("a pipe");
    let sockets = UnixStream::pair().expect("sockets");
    let outputs: [(OwnedFd, OwnedFd); 2] = [(pipe.0.into(), pipe.1.into()), (sockets.0.into(), sockets.1.into())];
    for (reader, writer) in outputs {
        let mut program = watch_command(&site).stdout(writer).spawn().expect("it runs");
        // The only line is written at once, so no later write shows that the reader has gone.
        std::fs::File::from(reader).read_exact(&mut [0]).expect("the state");
        let ended = tokio::time::timeout(TIMEOUT, program.wait()).await;
        assert!(ended.expect("it ends").expect("its status").success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_watch_command_reads_renewed_certificates() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let node = site.start(1);
    let printed = site.path("printed");
    let output = std::fs::File::create(&printed).expect("output");
    let _program = watch_command(&site).stdout(output).spawn().expect("it runs");
    let create_and_see = async |id: &str| {
        let created = client(&site, [1]).propose_once(create_pipeline(id)).await;
        created.expect("applied");
        let text = || std::fs::read_to_string(&printed).expect("output");
        eventually(TIMEOUT, id, async || text().contains(id)).await;
        text()
    };
    create_and_see("before").await;
    node.kill();
    let dir = site.path("certs");
    for step in ["trust", "issue", "retire"] {
        let output = processes::run(&["certs", "rotate", step, "--dir", dir.to_str().expect("UTF-8")]);
        assert!(output.status.success(), "{}", processes::stderr(&output));
    }
    let _node = site.start(1);
    let text = create_and_see("after").await;
    assert_eq!(text.lines().count(), 2, "it has resumed: {text}");
}
