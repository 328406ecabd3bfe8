//! A rolling upgrade as in `docs/operations/running.md`, under load. `CONVEYOR_ROLL_FROM` names the program to upgrade
//! from, and to roll back to; by default it is the same one.

use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::client::{Client, ClientOptions};
use tokio::sync::watch;

use crate::common;
use crate::common::processes::{BINARY, Site, TIMEOUT, run, stderr};
use crate::support::client::{Caller, operator};
use crate::support::history::History;

async fn load(mut caller: Caller, stop: watch::Receiver<bool>) -> History {
    let mut history = History::begin(&mut caller).await;
    while !*stop.borrow() || history.acknowledged.len() <= 20 {
        history.send_and_pause(&mut caller).await;
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    history
}

/// Until the program succeeds.
async fn until(site: &Site, node: u64, args: &[&str]) {
    let (endpoint, certs) = (site.endpoint(node), site.path("certs"));
    let mut all = args.to_vec();
    all.extend(["--endpoint", &endpoint, "--certs", certs.to_str().expect("UTF-8")]);
    let give_up = Instant::now() + TIMEOUT;
    loop {
        let output = tokio::task::block_in_place(|| run(&all));
        if output.status.success() {
            return;
        }
        assert!(Instant::now() < give_up, "{args:?} at {node}: {}", stderr(&output));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_loses_and_repeats_no_command() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let before = std::env::var("CONVEYOR_ROLL_FROM");
    let before = before.as_deref().unwrap_or(BINARY);
    let start = |node| Some(site.start_program(before, node));
    let mut nodes: Vec<_> = (1..=3).map(start).collect();
    Caller::new(&site).leader().await;
    let (told, stopped) = watch::channel(false);
    let commands = tokio::spawn(load(Caller::new(&site), stopped));
    // The feature level rises once all members run the new program, so a rollback has to come before that.
    let rollback = [(1, BINARY), (2, BINARY), (1, before)];
    let rollback = rollback.into_iter().filter(|_| before != BINARY);
    let upgrade = [3, 2, 1].map(|node| (node, BINARY));
    for (node, program) in rollback.chain(upgrade) {
        for step in [&["snapshot"][..], &["leave", "--wait"]] {
            until(&site, node, step).await;
        }
        let slot = &mut nodes[node as usize - 1];
        let old = slot.take().expect("runs");
        assert!(tokio::task::block_in_place(|| old.terminate()).success(), "{}", site.log(node));
        let config = site.config(node);
        let check = run(&["config", "check", "--config", config.to_str().expect("UTF-8")]);
        assert!(check.status.success(), "{}", stderr(&check));
        *slot = Some(site.start_program(program, node));
        until(&site, node, &["health"]).await;

        // A new pool marks its session. An old node must ignore that, and a new one must not pass it on to old ones.
        let options = ClientOptions::new([site.endpoint(node)], Some(operator(&site)));
        let client = Client::new(ClientOptions { forward: true, deadline: TIMEOUT, ..options }).expect("a client");
        client.propose_once(RouterCommand::Noop).await.expect("applied");
    }
    told.send_replace(true);
    let history = commands.await.expect("every command has its fate");
    assert!(history.acknowledged.len() > 20);
    let caller = Caller::new(&site);
    history.check_all(&site, &caller, 1..=3).await;
}
