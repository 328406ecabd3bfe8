//! A fleet of Conveyor's sidecars against three `serve` processes on this machine, with their logs on the disk of the
//! target directory.
//!
//! `cargo bench --bench fleet -- [SIDECARS [SECONDS]]`, by default 10,000 for 600 s. Each sidecar needs an open file.

#[path = "../../tests/common/mod.rs"]
mod common;
mod sidecar;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use conveyor_raft::proto::conveyor_etl::router::{
    CreatePipelineRequest, GetMetricsRequest, PipelineConfig, Stage,
};
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_command::Command;
use conveyor_raft::proto::conveyor_etl::sidecar::stage_assignment::Target;
use conveyor_raft::proto::conveyor_etl::sidecar::{PipelineAssignment, WatchAssignmentsRequest};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use common::processes::{Running, Site};
use sidecar::{Calls, HEARTBEATS, Sidecar};

const PATIENCE: Duration = Duration::from_secs(60);
/// Registrations, or creations of pipelines, at a time; a third of them fits the backlog of a listener.
const AT_ONCE: usize = 256;
/// Of a pipeline, each on another sidecar.
const STAGES: usize = 3;

type Admin = RouterAdminClient<Channel>;

#[derive(Clone, Copy)]
struct Size {
    sidecars: usize,
    pipelines: usize,
    span: Duration,
}

impl Size {
    /// The name of a service that at least two sidecars offer.
    fn service(self, number: usize) -> String {
        format!("stage-{}", number % (self.sidecars / 2))
    }
}

fn main() {
    let has = |flag| std::env::args().any(|argument| argument == flag);
    // `cargo test --benches` only wants to see that it builds.
    if !has("--bench") {
        return;
    }
    let (sidecars, seconds, pipelines) = match has("--test") {
        true => (30, 1, 20),
        false => (10_000, 600, 1000),
    };
    let mut numbers = std::env::args().filter_map(|argument| argument.parse().ok());
    let size = Size {
        sidecars: numbers.next().unwrap_or(sidecars).max(2 * STAGES),
        span: Duration::from_secs(numbers.next().unwrap_or(seconds) as u64),
        pipelines,
    };
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("more files");
    let needed = size.sidecars as u64 + 100;
    assert!(
        files.current.is_none_or(|limit| limit >= needed),
        "needs ulimit -n {needed}"
    );
    let data = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let site = Site::new(3);
    let nodes = [1, 2, 3].map(|node| start(&site, data.path(), node));
    let endpoints = [1, 2, 3].map(|node| site.endpoint(node).replace("https", "http"));
    let endpoints = endpoints.map(|it| Endpoint::from_shared(it).expect("an address"));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(run(size, &nodes, &endpoints));
}

fn start(site: &Site, data: &Path, node: u64) -> Running {
    site.put_data_in(node, data);
    site.reset(
        node,
        "[edge]\n",
        "[edge]\nplaintext = \"loopback\"\nplaintext_role = \"writer\"\n",
    );
    // The nodes share processors and disk with each other and with all sidecars.
    site.add_settings(
        node,
        "[raft]\nelection_timeout_min_ms = 1500\nelection_timeout_max_ms = 2500\n",
    );
    site.start(node)
}

fn patient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(PATIENCE);
    request
}

async fn run(size: Size, nodes: &[Running; 3], endpoints: &[Endpoint; 3]) {
    let admins = endpoints.each_ref().map(|it| Admin::new(it.connect_lazy()));
    for admin in &admins {
        reach(admin, "applied_index", 1).await;
    }
    let calls = Arc::<Mutex<Calls>>::default();
    register(size, endpoints, &calls).await;
    // Until every sidecar calls.
    sleep(HEARTBEATS.min(size.span)).await;
    calls.lock().expect("no panic").latencies.clear();
    let (begun, before) = (Instant::now(), nodes.each_ref().map(processor_seconds));

    assign(size, &admins[0]).await;
    if size.span >= PATIENCE {
        let lost = timeout(2 * PATIENCE, lose(endpoints, &admins[0], &calls));
        lost.await.expect("the stage of a lost sidecar moves");
    }
    sleep(size.span.saturating_sub(begun.elapsed())).await;

    let seconds = begun.elapsed().as_secs_f64();
    let Calls {
        mut latencies,
        failed,
    } = std::mem::take(&mut *calls.lock().expect("no panic"));
    latencies.sort_unstable();
    let at = |percent| latencies.get(latencies.len().saturating_sub(1) * percent / 100);
    let [p50, p99, longest] = [50, 99, 100].map(|it| at(it).copied().unwrap_or_default());
    println!(
        "{} calls in {seconds:.0} s: p50 {p50:.1?}, p99 {p99:.1?}, longest {longest:.1?}; {} failed {failed:?}",
        latencies.len(),
        failed.values().sum::<u64>()
    );
    for (node, before) in nodes.iter().zip(before) {
        println!(
            "node {}: {:.2} of a processor, {} MiB without mapped files, {} MiB at most with them",
            node.node,
            (processor_seconds(node) - before) / seconds,
            node.memory("RssAnon") >> 20,
            node.memory("VmHWM") >> 20
        );
    }
}

/// User and system time of a process.
fn processor_seconds(node: &Running) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid())).expect("it runs");
    let (_, fields) = stat.rsplit_once(") ").expect("a name");
    let ticks = fields.split(' ').skip(11).take(2);
    let ticks: f64 = ticks.map(|it| it.parse::<f64>().expect("a number")).sum();
    ticks / rustix::param::clock_ticks_per_second() as f64
}

/// Waits until a figure of a node is at least `wanted`.
async fn reach(admin: &Admin, name: &str, wanted: usize) {
    let begun = Instant::now();
    loop {
        let figures = admin
            .clone()
            .get_metrics(GetMetricsRequest::default())
            .await;
        let figure = figures.map(|it| it.get_ref().metrics[name] as usize);
        if figure.as_ref().is_ok_and(|figure| *figure >= wanted) {
            return;
        }
        assert!(begun.elapsed() < PATIENCE, "{name}: {figure:?} of {wanted}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Runs all, [`AT_ONCE`] at a time.
async fn run_all(all: impl Iterator<Item = impl Future<Output = ()> + Send + 'static>) {
    let mut running = JoinSet::new();
    for each in all {
        if running.len() == AT_ONCE {
            running.join_next().await.transpose().expect("no panic");
        }
        running.spawn(each);
    }
    running.join_all().await;
}

async fn register(size: Size, endpoints: &[Endpoint; 3], calls: &Arc<Mutex<Calls>>) {
    let begun = Instant::now();
    run_all((0..size.sidecars).map(|number| {
        let (node, calls) = (endpoints[number % 3].clone(), Arc::clone(calls));
        async move {
            let id = format!("shop/pod-{number}");
            let sidecar = Sidecar::register(&node, id, size.service(number)).await;
            // The multiples of an irrational number spread evenly.
            let phase = (number as f64 * std::f64::consts::SQRT_2).fract();
            tokio::spawn(sidecar.run(phase, calls));
        }
    }))
    .await;
    println!(
        "{} sidecars registered in {:.1?}",
        size.sidecars,
        begun.elapsed()
    );
}

/// Creates an enabled pipeline whose stages are named like their services.
async fn create(mut admin: Admin, id: String, stages: Vec<String>) {
    let stages = stages.into_iter().map(|id| Stage {
        id,
        ..Stage::default()
    });
    let request = CreatePipelineRequest {
        config: Some(PipelineConfig {
            id,
            stages: stages.collect(),
            enabled: true,
            ..PipelineConfig::default()
        }),
    };
    let begun = Instant::now();
    // An election may leave the outcome unknown; the operator repeats the call too.
    while let Err(status) = admin.create_pipeline(request.clone()).await {
        assert!(begun.elapsed() < PATIENCE, "{status}");
    }
}

async fn assign(size: Size, admin: &Admin) {
    let begun = Instant::now();
    run_all((0..size.pipelines).map(|number| {
        let stages = (0..STAGES).map(|stage| size.service(number * STAGES + stage));
        create(
            admin.clone(),
            format!("shop/flow-{number}"),
            stages.collect(),
        )
    }))
    .await;
    let created = begun.elapsed();
    reach(admin, "assignments", size.pipelines * STAGES).await;
    println!(
        "{} pipelines of {STAGES} stages: created after {created:.2?}, assigned after {:.2?}",
        size.pipelines,
        begun.elapsed()
    );
}

fn goes_to(assignment: &PipelineAssignment, sidecar: &str) -> bool {
    let mut targets = assignment.stages.iter().map(|stage| &stage.target);
    targets.any(|it| matches!(it, Some(Target::RemoteSidecar(to)) if to.sidecar_id == sidecar))
}

/// A sidecar falls silent, and another one of its pipeline hears where the stage went.
async fn lose(endpoints: &[Endpoint; 3], admin: &Admin, calls: &Arc<Mutex<Calls>>) {
    let register = |node: usize, id: &str, service: &str| {
        Sidecar::register(&endpoints[node], id.into(), service.into())
    };
    let other = register(0, "other", "read").await;
    let silent = register(1, "silent", "write").await;
    create(
        admin.clone(),
        "lost".into(),
        vec!["read".into(), "write".into()],
    )
    .await;
    let watch = WatchAssignmentsRequest {
        sidecar_id: other.id.clone(),
    };
    let events = other.client().watch_pipeline_assignments(watch).await;
    let mut events = events.expect("watched").into_inner();
    let mut told = async |sidecar| loop {
        let event = events.message().await.expect("an event").expect("more");
        if event.assignment.is_some_and(|it| goes_to(&it, sidecar)) {
            return Instant::now();
        }
    };
    told("silent").await;
    tokio::spawn(
        register(2, "spare", "write")
            .await
            .run(0.0, Arc::clone(calls)),
    );
    let last = Instant::now();
    silent.heartbeat().await.expect("acknowledged");
    // In step with the silent one, so that a heartbeat comes just before the move: the worst case.
    let heard = async {
        let mut heartbeats = interval(HEARTBEATS);
        loop {
            heartbeats.tick().await;
            let commands = other.heartbeat().await.unwrap_or_default().commands;
            let mut commands = commands.into_iter().map(|it| it.command);
            if commands.any(|it| matches!(it, Some(Command::Assign(it)) if goes_to(&it, "spare"))) {
                return Instant::now();
            }
        }
    };
    let (moved, heard) = tokio::join!(told("spare"), heard);
    println!(
        "a lost sidecar's stage: moved and told by the watch {:.2?} after its last heartbeat, by heartbeats {:.2?} later",
        moved - last,
        heard - moved
    );
}
