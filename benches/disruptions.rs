//! What 64 clients notice of a snapshot that is sent, a lost leader and a rolling upgrade: three `serve` processes
//! with default timeouts and their logs on the disk of the target directory. Each client has one command of a session
//! outstanding, and its time includes every retry.
//!
//! `CONVEYOR_ROLL_FROM` names the program to upgrade from; by default it is the same one.

#[path = "../tests/serve/support/client.rs"]
#[allow(dead_code, reason = "the tests use all of it")]
mod client;
#[path = "../tests/common/mod.rs"]
mod common;

use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::client::Session;

use common::processes::{BINARY, Site, run, stderr};

const CLIENTS: usize = 64;
const NODES: [u64; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(60);

type Latencies = Arc<Mutex<Vec<Duration>>>;

async fn call(session: Session, client: usize, latencies: Latencies) {
    for offset in 1.. {
        let command = RouterCommand::CommitSourceOffset {
            source_id: format!("source-{client}"),
            partition: 0,
            offset,
            rewind: false,
        };
        let begun = Instant::now();
        session.propose(command).await.expect("applied");
        latencies.lock().expect("no panic").push(begun.elapsed());
    }
}

/// Creates `mib` of state, and starts the clients.
async fn load(site: &Site, mib: usize, latencies: &Latencies) {
    let client = client::library(site, TIMEOUT);
    let session = client.open_session().await.expect("a session");
    for nth in 0..2 * mib {
        let command = RouterCommand::CreatePipeline {
            pipeline_id: format!("pipeline-{nth}"),
            name: String::new(),
            config: vec![nth as u8; 1 << 19],
        };
        session.propose(command).await.expect("applied");
    }
    for nth in 0..CLIENTS {
        let session = client.open_session().await.expect("a session");
        tokio::spawn(call(session, nth, Arc::clone(latencies)));
    }
}

/// Repeats a command of the program at a node until it succeeds.
fn operate(site: &Site, node: u64, command: &[&str]) {
    let (endpoint, certs) = (site.endpoint(node), site.path("certs"));
    let place = ["-e", &endpoint, "--certs", certs.to_str().expect("UTF-8")];
    let begun = Instant::now();
    loop {
        let output = run(&[command, &place].concat());
        if output.status.success() {
            return;
        }
        assert!(begun.elapsed() < TIMEOUT, "{}", stderr(&output));
        sleep(Duration::from_millis(50));
    }
}

/// Reports the commands that end during `event`.
fn observe(what: &str, latencies: &Latencies, event: impl FnOnce()) {
    let take = || std::mem::take(&mut *latencies.lock().expect("no panic"));
    let (_, begun) = (take(), Instant::now());
    event();
    let (mut times, took) = (take(), begun.elapsed());
    times.sort_unstable();
    let at = |percent| times.get(times.len().saturating_sub(1) * percent / 100);
    let [p50, p99, longest] = [50, 99, 100].map(|it| at(it).copied().unwrap_or_default());
    let rate = times.len() as f64 / took.as_secs_f64();
    println!(
        "{what}, {took:.1?}: {rate:.0} commands/s, p50 {p50:.1?}, p99 {p99:.1?}, longest {longest:.1?}"
    );
}

fn main() {
    let has = |flag| std::env::args().any(|argument| argument == flag);
    // `cargo test --benches` only wants to see that it builds.
    if !has("--bench") {
        return;
    }
    let (mib, span) = match has("--test") {
        true => (1, Duration::from_secs(1)),
        false => (64, Duration::from_secs(5)),
    };
    let data = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let site = Site::new(3);
    for node in NODES {
        site.put_data_in(node, data.path());
        // So a node that was away for a moment needs a snapshot.
        site.add_settings(node, "[snapshots]\nkeep_tail_entries = 0\n");
        if !has("--test") {
            // Without this section a site has longer timeouts.
            site.add_settings(node, "[raft]\n");
        }
    }
    let old = std::env::var("CONVEYOR_ROLL_FROM").unwrap_or(BINARY.into());
    let mut nodes = NODES.map(|node| Some(site.start_program(&old, node)));
    let (runtime, latencies) = (
        tokio::runtime::Runtime::new().expect("a runtime"),
        Latencies::default(),
    );
    runtime.block_on(load(&site, mib, &latencies));
    let leader = || runtime.block_on(client::Caller::new(&site).leader());
    let slot = |node: u64| node as usize - 1;
    sleep(span);
    observe("undisturbed", &latencies, || sleep(span));

    let (first, follower) = (leader(), leader() % 3 + 1);
    nodes[slot(follower)].take().expect("runs").kill();
    // Until the leader keeps no entries for it: ten election timeouts.
    sleep(Duration::from_secs(14));
    operate(&site, first, &["snapshot"]);
    observe("a follower returns by a snapshot", &latencies, || {
        nodes[slot(follower)] = Some(site.start_program(&old, follower));
        let begun = Instant::now();
        while !site.log(follower).contains("installed") {
            assert!(begun.elapsed() < TIMEOUT, "{}", site.log(follower));
            sleep(Duration::from_millis(20));
        }
    });
    sleep(span);

    let lost = leader();
    observe("the leader is killed", &latencies, || {
        nodes[slot(lost)].take().expect("runs").kill();
        sleep(span);
    });
    nodes[slot(lost)] = Some(site.start_program(&old, lost));
    sleep(span);

    let last = leader();
    observe("rolling upgrade", &latencies, || {
        for node in [last % 3 + 1, (last + 1) % 3 + 1, last] {
            let ended = nodes[slot(node)].take().expect("runs").terminate();
            assert!(ended.success(), "{}", site.log(node));
            nodes[slot(node)] = Some(site.start(node));
            operate(&site, node, &["health"]);
            sleep(span / 5);
        }
    });
}
