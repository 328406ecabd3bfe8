//! A node stopped by SIGTERM, as Kubernetes and systemd do it, and the exit codes of the program.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::client::Client;
use tokio::sync::watch;

use crate::common;
use crate::common::clusters::until;
use crate::common::processes::{Site, TIMEOUT, run, stderr};
use crate::support::client::{Caller, library};
use crate::support::metrics;
use crate::support::metrics::{get, scraped};

/// The founder campaigns at once, and a busy machine causes no election after that.
pub(crate) const STEADY_LEADER: &str = "[raft]\nelection_timeout_min_ms = 20000\nelection_timeout_max_ms = 25000\n";

/// Sends commands until `stop`, and counts them.
async fn propose(client: Client, worker: u64, count: Arc<AtomicU64>, stop: watch::Receiver<bool>) {
    let session = client.open_session().await.expect("a session");
    for port in (1..60_000).cycle() {
        if *stop.borrow() {
            return;
        }
        let (id, endpoint) = (format!("service-{worker}"), format!("10.0.0.1:{port}"));
        let command = RouterCommand::register_service(&id, "sink", &endpoint);
        session.propose(command).await.expect("applied once");
        count.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_transfers_leadership_and_no_command_fails() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let ports: Vec<u16> = (1..=3).map(|node| scraped(&site, node)).collect();
    (1..=3).for_each(|node| site.add_settings(node, STEADY_LEADER));
    let mut nodes: Vec<_> = (1..=3).map(|node| Some(site.start(node))).collect();
    let leads = Caller::new(&site).leader().await;
    let (told, stopped) = watch::channel(false);
    let count = Arc::new(AtomicU64::new(0));
    let clients = (0..4).map(|worker| {
        let client = library(&site, TIMEOUT);
        tokio::spawn(propose(client, worker, Arc::clone(&count), stopped.clone()))
    });
    let clients: Vec<_> = clients.collect();
    let flows = async || {
        let before = count.load(Ordering::Relaxed);
        until("commands are applied", || count.load(Ordering::Relaxed) > before + 100).await;
    };
    flows().await;
    let (port, node) = (ports[leads as usize - 1], nodes[leads as usize - 1].take());
    let ready = move || get(port, "GET /ready").map(|(status, _)| status);
    metrics::until("it is ready", || ready().filter(|status| *status == 200));
    let looking = tokio::task::spawn_blocking(move || {
        let mut seen = Vec::new();
        while let Some(status) = ready() {
            seen.push(status);
            std::thread::sleep(Duration::from_millis(10));
        }
        seen.dedup();
        seen
    });
    let status = tokio::task::block_in_place(|| node.expect("runs").terminate());
    assert!(status.success(), "{}", site.log(leads));
    flows().await;
    told.send_replace(true);
    for client in clients {
        client.await.expect("no command failed");
    }
    let seen = looking.await.expect("no panic");
    assert!(seen.len() <= 2, "ready again while it stops: {seen:?}");
    assert!(site.log(leads).contains("another leads"), "{}", site.log(leads));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_does_not_wait_for_peers_that_have_stopped() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    (1..=3).for_each(|node| site.add_settings(node, STEADY_LEADER));
    let mut nodes = [1, 2, 3].map(|node| site.start(node));
    let caller = Caller::new(&site);
    caller.agree(1).await;
    let leads = caller.leader().await;
    nodes.sort_by_key(|node| node.node == leads);
    for node in nodes {
        assert!(node.terminate().success());
    }
    let log = site.log(leads);
    assert!(log.contains("no peer is connected"), "{log}");
}

/// The program's exit code, at a cluster of one of which these nodes run.
fn exit(site: &Site, endpoint: &str, args: &[&str]) -> (i32, String) {
    let certs = site.path("certs");
    let certs = certs.to_str().expect("UTF-8");
    let mut all = args.to_vec();
    all.extend(["--endpoint", endpoint, "--certs", certs, "--timeout", "2"]);
    let output = run(&all);
    (output.status.code().expect("an exit"), stderr(&output))
}

#[test]
fn exit_codes_tell_retryable_from_permanent_errors() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let other = Site::new(1);
    let endpoint = site.endpoint(1);
    let noop = r#"{"Noop":{}}"#;
    let (code, said) = exit(&site, &endpoint, &["status"]);
    assert_eq!(code, 3, "no node runs: {said}");
    // One node of three answers without a leader.
    let node = site.start(1);
    metrics::until("it answers", || (exit(&site, &endpoint, &["status"]).0 == 0).then_some(()));
    let (code, said) = exit(&site, &endpoint, &["health"]);
    assert_eq!(code, 3, "{said}");
    let (code, said) = exit(&site, &endpoint, &["propose", noop]);
    assert_eq!(code, 3, "{said}");
    assert!(said.contains("`status --all` shows"), "{said}");
    let (code, said) = exit(&site, &endpoint, &["transfer-leadership"]);
    assert_eq!(code, 3, "{said}");
    let (code, said) = exit(&site, &endpoint, &["leave", "--wait"]);
    assert_eq!(code, 3, "{said}");
    // The node may be a member that has lost its volume, so not even a local read shows its empty state.
    let (code, said) = exit(&site, &endpoint, &["state", "--consistency", "local"]);
    assert_eq!(code, 3, "{said}");
    let (code, said) = exit(&site, &endpoint, &["state"]);
    assert_eq!(code, 3, "{said}");
    let (code, said) = exit(&other, &endpoint, &["status"]);
    assert_eq!(code, 4, "a stranger: {said}");
    let (code, said) = exit(&site, &endpoint, &["members", "frobnicate"]);
    assert_eq!(code, 2, "{said}");
    let others = [site.start(2), site.start(3)];
    metrics::until("all know a leader", || {
        let healthy = |node| exit(&site, &site.endpoint(node), &["health"]).0 == 0;
        (1..=3).all(healthy).then_some(())
    });
    for consistency in ["linearizable", "lease", "local"] {
        let args = ["state", "--consistency", consistency, "--full"];
        let (code, said) = exit(&site, &endpoint, &args);
        assert_eq!(code, 0, "{consistency}: {said}");
    }
    let file = site.path("day.ndjson");
    std::fs::write(&file, format!("{noop}\nnonsense\n")).expect("written");
    let file = file.to_str().expect("UTF-8");
    let (code, said) = exit(&site, &endpoint, &["propose", "--file", file]);
    assert_eq!(code, 1, "{said}");
    // Three seconds of a day that is sent ten times as fast.
    std::fs::write(file, "{\"Noop\":{},\"at_ms\":5000}\n{\"Noop\":{},\"at_ms\":8000}\n").expect("written");
    let begun = Instant::now();
    let (code, said) = exit(&site, &endpoint, &["propose", "--pace=10", "--file", file]);
    let took = begun.elapsed();
    assert_eq!(code, 0, "{said}");
    let least = Duration::from_millis(300);
    assert!(took >= least, "{took:?}");
    assert!(node.terminate().success());
    for other in others {
        assert!(other.terminate().success());
    }
}
