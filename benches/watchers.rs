//! What idle watchers and connected clients cost a cluster: memory of its processes, and the rate at which it
//! commits. Three `serve` processes with their logs on the RAM file system; mutual TLS between them and to
//! every client.
//!
//! `cargo bench --bench watchers`; prints a table.

#[path = "../tests/common/mod.rs"]
mod common;

use std::time::{Duration, Instant};

use common::processes::{PATIENCE, Running, Site};
use conveyor_raft::RouterCommand;
use conveyor_raft::client::{Client, ClientOptions, WatchNews, Watcher};
use conveyor_raft::grpc::{EdgeFiles, EdgeIdentity, connect};
use conveyor_raft::node::{ReadConsistency, WatchOptions};
use conveyor_raft::proto::SummaryRequest;
use conveyor_raft::proto::router_client::RouterClient;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tonic::transport::Channel;

const NODES: u64 = 3;
const UNDER_WAY: u64 = 256;

/// How much is done.
#[derive(Clone, Copy)]
struct Size {
    many: usize,
    /// Of which the best one counts: others use the machine too.
    spans: usize,
    span: Duration,
}

/// `--test`: only to show that it works.
fn size() -> Size {
    let short = std::env::args().any(|argument| argument == "--test");
    let (many, spans, millis) = if short { (20, 1, 100) } else { (1000, 3, 2000) };
    let span = Duration::from_millis(millis);
    Size { many, spans, span }
}

/// Memory of all nodes that no file is behind, MiB.
fn memory(nodes: &[Running]) -> f64 {
    let bytes: u64 = nodes.iter().map(|node| node.memory("RssAnon")).sum();
    bytes as f64 / f64::from(1 << 20)
}

/// Commands a second.
async fn rate(client: &Client, next: &mut u64, size: Size) -> f64 {
    let mut best = 0.0_f64;
    for _ in 0..size.spans {
        let begun = Instant::now();
        let mut workers = JoinSet::new();
        for worker in 0..UNDER_WAY {
            let (client, first) = (client.clone(), *next);
            workers.spawn(async move {
                let mut count = 0;
                while begun.elapsed() < size.span {
                    count += 1;
                    let command = RouterCommand::CommitSourceOffset {
                        source_id: format!("source-{worker}"),
                        partition: 0,
                        offset: first + count,
                        rewind: false,
                    };
                    client.propose(command).await.expect("applied");
                }
                count
            });
        }
        let counts = workers.join_all().await;
        best = best.max(counts.iter().sum::<u64>() as f64 / begun.elapsed().as_secs_f64());
        *next += counts.iter().max().copied().unwrap_or_default();
    }
    best
}

fn identity(site: &Site) -> EdgeIdentity {
    let certs = site.path("certs");
    let files = EdgeFiles {
        ca: certs.join("client-ca.pem"),
        cert: certs.join("clients/operator.pem"),
        key: certs.join("clients/operator.key"),
        crl: Some(certs.join("client-ca.crl")),
    };
    EdgeIdentity::load(&files).expect("an identity")
}

fn client(site: &Site) -> Client {
    let endpoints = (1..=NODES).map(|node| site.endpoint(node));
    let mut options = ClientOptions::new(endpoints, Some(identity(site)));
    options.deadline = PATIENCE;
    Client::new(options).expect("a client")
}

/// Clients with a connection each, to the nodes in turn; each has been answered once.
async fn connected(site: &Site, count: usize) -> Vec<RouterClient<Channel>> {
    let (identity, mut clients) = (identity(site), Vec::new());
    for node in (1..=NODES).cycle().take(count) {
        let channel = connect(&site.endpoint(node), Some(&identity)).await;
        let mut router = RouterClient::new(channel.expect("connected"));
        let summary = router.summary(SummaryRequest::default()).await;
        summary.expect("a summary");
        clients.push(router);
    }
    clients
}

/// Watchers, each of a sidecar's assignments, by a few clients; each has been told that there are none.
async fn watchers(site: &Site, count: usize) -> JoinSet<Watcher> {
    let (told, mut ready) = tokio::sync::mpsc::channel(count);
    let mut tasks = JoinSet::new();
    let mut from = client(site);
    for number in 0..count {
        if number % 500 == 0 {
            from = client(site);
        }
        let options = WatchOptions {
            prefixes: vec![format!("/assignments/pod-{number}/")],
            ..WatchOptions::default()
        };
        let (mut watcher, told) = (from.watch(options), told.clone());
        tasks.spawn(async move {
            let news = watcher.next().await.expect("the state");
            assert!(matches!(news, WatchNews::State { complete: true, .. }));
            told.send(()).await.expect("waited for");
            loop {
                let news = watcher.next().await.expect("it goes on");
                assert!(matches!(news, WatchNews::Progress { .. }), "{news:?}");
            }
        });
    }
    for _ in 0..count {
        ready.recv().await.expect("told");
    }
    tasks
}

fn main() {
    // `cargo test --benches` only wants to see that it builds.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("more files");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(run(size()));
}

async fn run(size: Size) {
    let site = Site::new(NODES);
    let nodes: Vec<Running> = (1..=NODES).map(|node| site.start(node)).collect();
    let caller = client(&site);
    let give_up = Instant::now() + PATIENCE;
    while caller.summary(ReadConsistency::Linearizable).await.is_err() {
        assert!(Instant::now() < give_up, "it does not start");
    }
    let mut next = 0;
    // The history for watchers and the allocator fill up first.
    for _ in 0..2 {
        rate(&caller, &mut next, size).await;
    }
    let base = (memory(&nodes), rate(&caller, &mut next, size).await);
    println!(
        "without: {:.0} MiB in three processes, {:.0} commands a second",
        base.0, base.1
    );
    let show = |what: &str, memory: f64, rate: f64, count: usize| {
        let each = (memory - base.0) * 1024.0 / count as f64;
        let share = rate / base.1;
        println!("{count} {what}: {each:.1} KiB each, commits at {share:.2} of the rate without");
    };
    let clients = connected(&site, size.many).await;
    let held = memory(&nodes);
    let with = rate(&caller, &mut next, size).await;
    show("connected clients", held, with, size.many);
    drop(clients);
    for count in [size.many, 10 * size.many] {
        tokio::time::sleep(size.span / 2).await;
        let tasks = watchers(&site, count).await;
        let held = memory(&nodes);
        let with = rate(&caller, &mut next, size).await;
        show("idle watchers", held, with, count);
        drop(tasks);
    }
    tokio::time::sleep(size.span / 2).await;
    let again = rate(&caller, &mut next, size).await;
    println!(
        "without, again: {:.0} MiB, {:.2} of the rate before",
        memory(&nodes),
        again / base.1
    );
}
