//! Commands through real proxies with the configurations of `docs/operations/proxies.md`, while nodes and the proxy
//! come and go.
//!
//! Each command creates a record of its own. If it is applied twice, its response shows that the record was there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::client::{Client, ClientError, ClientOptions, TypedClient};
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{Certainty, ProposeBatchRequest, ProposeRequest, ProposeResponse};
use conveyor_raft::{InMemory, RouterCommand, Secret};
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::sleep;

use crate::common::processes::{BINARY, Running, Site, TIMEOUT, stderr, stdout};
use crate::common::typed::Typed;
use crate::common::wait::eventually;
use crate::common::{self, has_program, needs, ports};
use crate::hosts::{example, service::Map};

const PAGE: &str = include_str!("../../docs/operations/proxies.md");
const BATCH: u64 = 8;
/// More calls than either proxy takes at a time.
const BURST: u64 = 300;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Machine {
    Router,
    Own,
}

/// How a caller sends its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    /// On a stream for the router, and unary for the other machine.
    Plain,
    /// The same with many at once, so that they wait at the client, and may take a stream.
    Burst,
    PooledSession,
    BatchInSession,
    /// With the generated client of the router, without a session.
    UnaryAtLeader,
    BatchAtLeader,
}

/// What a caller has learnt of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Applied,
    AppliedTwice,
    NotApplied,
    Unknown,
}

fn of_error(error: &ClientError) -> Fate {
    match error.certainty() {
        Certainty::Applied => Fate::Applied,
        Certainty::NoEffect => Fate::AppliedTwice,
        Certainty::NotApplied => Fate::NotApplied,
        _ => Fate::Unknown,
    }
}

fn of_router(result: Result<ProposeResponse, ClientError>) -> Fate {
    match result {
        Ok(response) if response.unchanged => Fate::AppliedTwice,
        Ok(_) => Fate::Applied,
        Err(error) => of_error(&error),
    }
}

fn of_item(outcome: Option<Outcome>) -> Fate {
    match outcome.expect("an outcome") {
        Outcome::Response(response) => of_router(Ok(response)),
        Outcome::Rejected(_) => Fate::AppliedTwice,
        Outcome::Unknown(_) => Fate::Unknown,
        _ => Fate::NotApplied,
    }
}

fn of_own(previous: Result<Option<String>, ClientError>) -> Fate {
    match previous {
        Ok(Some(_)) => Fate::AppliedTwice,
        Ok(None) => Fate::Applied,
        Err(error) => of_error(&error),
    }
}

fn create(number: u64) -> RouterCommand {
    RouterCommand::CommitSourceOffset {
        source_id: "orders".to_owned(),
        partition: number as u32,
        offset: 1,
        rewind: false,
    }
}

fn insert(number: u64) -> (String, String) {
    (format!("p{number}"), "stored".to_owned())
}

async fn send_one(client: &Client, machine: Machine, way: Way, number: u64) -> Fate {
    match (machine, way) {
        (Machine::Router, Way::PooledSession) => of_router(client.propose_once(create(number)).await),
        (Machine::Router, Way::UnaryAtLeader) => {
            let called = client.at_leader(async |channel| {
                let request = ProposeRequest { command: Some(create(number).into()), session: None, forward: true };
                RouterClient::new(channel).propose(request).await
            });
            of_router(called.await.map(tonic::Response::into_inner))
        }
        (Machine::Router, _) => of_router(client.propose(create(number)).await),
        (Machine::Own, Way::PooledSession) => of_own(client.propose_once_to::<InMemory<Map>>(&insert(number)).await),
        (Machine::Own, _) => of_own(client.propose_to::<InMemory<Map>>(&insert(number)).await),
    }
}

async fn send_batch(client: &Client, machine: Machine, way: Way, numbers: &[u64]) -> Result<Vec<Fate>, ClientError> {
    let numbers = numbers.iter().copied();
    if way == Way::BatchAtLeader {
        let request = ProposeBatchRequest {
            commands: numbers.map(|number| create(number).into()).collect(),
            session: None,
            forward: true,
        };
        let call = async |channel| RouterClient::new(channel).propose_batch(request.clone()).await;
        let items = client.at_leader(call).await?.into_inner().outcomes;
        return Ok(items.into_iter().map(|item| of_item(item.outcome)).collect());
    }
    if machine == Machine::Router {
        let results = client.open_session().await?.propose_batch(numbers.map(create).collect()).await?;
        return Ok(results.into_iter().map(of_router).collect());
    }

    let commands = Vec::from_iter(numbers.map(insert));
    let (outcomes, unknown) = match TypedClient::<InMemory<Map>>::from(client.clone()).propose_batch(&commands).await {
        Ok(outcomes) => (outcomes, 0),
        Err(stopped) => (stopped.outcomes, stopped.unknown),
    };
    let mut fates = Vec::from_iter(outcomes.into_iter().map(|previous| of_own(Ok(previous.flatten()))));
    fates.resize(fates.len() + unknown, Fate::Unknown);
    fates.resize(commands.len(), Fate::NotApplied);
    Ok(fates)
}

/// The callers, and what they have learnt.
#[derive(Default)]
struct Load {
    next: AtomicU64,
    is_over: AtomicBool,
    fates: Mutex<Vec<(u64, Way, Fate)>>,
}

impl Load {
    async fn call(self: Arc<Self>, client: Client, machine: Machine, way: Way) {
        let count = match way {
            Way::Burst => BURST,
            Way::BatchInSession | Way::BatchAtLeader => BATCH,
            _ => 1,
        };
        while !self.is_over.load(Relaxed) {
            let first = self.next.fetch_add(count, Relaxed);
            let numbers = Vec::from_iter(first..first + count);
            let fates = if count == BATCH {
                let sent = send_batch(&client, machine, way, &numbers).await;
                sent.unwrap_or_else(|error| vec![of_error(&error); numbers.len()])
            } else {
                let send = |number: &u64| send_one(&client, machine, way, *number);
                join_all(numbers.iter().map(send)).await
            };
            assert_eq!(fates.len(), numbers.len());
            let has_failed = fates.iter().any(|fate| *fate != Fate::Applied);
            let fates = numbers.iter().zip(fates).map(|(number, fate)| (*number, way, fate));
            self.fates.lock().expect("no panic").extend(fates);
            match way {
                Way::Burst => sleep(Duration::from_secs(1)).await,
                _ if has_failed => sleep(Duration::from_millis(50)).await,
                _ => {}
            }
        }
    }

    /// Waits until commands succeed again, so that the next fault meets some in flight.
    async fn await_progress(&self) {
        let applied = || {
            let fates = self.fates.lock().expect("no panic");
            let plain = fates.iter().filter(|(_, way, _)| *way == Way::Plain);
            plain.filter(|(.., fate)| *fate == Fate::Applied).count()
        };
        let goal = applied() + 100;
        eventually(2 * TIMEOUT, "progress", async || applied() >= goal).await;
    }
}

/// A proxy with its worker processes, which are killed with it.
struct Proxy(Child);

impl Proxy {
    /// `extra` is added to the configuration of nginx.
    fn start(site: &Site, program: &str, port: u16, extra: &str) -> Self {
        Self::of_section("## Without TLS", site, program, port, extra)
    }

    fn of_section(heading: &str, site: &Site, program: &str, port: u16, extra: &str) -> Self {
        let (_, section) = PAGE.split_once(heading).expect("a section");
        let (_, block) = section.split_once(&format!("```{program}\n")).expect("a block");
        let (block, _) = block.split_once("```").expect("its end");
        let ports = site.ports.iter().map(|(_, clients)| *clients);
        let mut config = block.to_owned();
        for (shown, port) in [50051, 50061, 50071].into_iter().zip(ports).chain([(50050, port)]) {
            config = config.replace(&format!(":{shown}"), &format!(":{port}"));
        }
        let (file, mut command) = (site.path("proxy.conf"), Command::new(program));
        if program == "nginx" {
            let folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
            let folders = folders.map(|name| format!("{name}_temp_path temp;")).concat();
            config = format!(
                "daemon off; pid pid; events {{ worker_connections 4096; }} \
                 http {{ access_log off; {folders} {extra} {config} }}"
            );
            command.args(["-e", "stderr", "-p"]).arg(site.dir.path()).arg("-c");
        } else {
            command.args(["-W", "-db", "-n", "4096", "-f"]);
        }
        fs::write(&file, config).expect("written");
        let log = File::create(site.path("proxy.log")).expect("a log");
        let command = command.arg(file).process_group(0).stderr(log);
        Self(command.spawn().expect("it starts"))
    }

    fn reload(&self, program: &str) {
        let signal = if program == "nginx" { Signal::HUP } else { Signal::USR2 };
        kill_process(Pid::from_child(&self.0), signal).expect("it runs");
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

fn client_of(ports: impl IntoIterator<Item = u16>, deadline: Duration) -> Client {
    let endpoints = ports.into_iter().map(|port| format!("http://127.0.0.1:{port}"));
    let mut options = ClientOptions::new(endpoints, None);
    (options.forward, options.deadline) = (true, deadline);
    Client::new(options).expect("a client")
}

fn write_settings(site: &Site) {
    let secret = Secret::generate().expect("a secret");
    secret.save(site.path("secret")).expect("saved");
    let entry = |(id, (peers, _))| format!("{{ id = {id}, addr = '127.0.0.1:{peers}' }}");
    let list = Vec::from_iter((1..).zip(site.ports.clone()).map(entry)).join(", ");
    for (node, (peers, clients)) in (1..).zip(&site.ports) {
        let settings = format!(
            "node = {{ id = {node}, data_dir = 'data-{node}' }}
             peers = {{ cluster = 'shop', secret_file = 'secret', listen = '127.0.0.1:{peers}', list = [{list}] }}
             edge = {{ listen = '127.0.0.1:{clients}', plaintext = 'loopback', request_budget_bytes = '4MiB' }}
             wal = {{ segment_bytes = 8388608, allow_unsupported_fs = true }}"
        );
        fs::write(site.config(node), settings).expect("written");
    }
}

/// Waits until all nodes answer and name the same leader, and returns its position.
async fn leader(direct: &Client) -> usize {
    let mut leader = 0;
    eventually(TIMEOUT, "one leader", async || {
        let all = direct.status_of_all().await.map(|all| all.nodes).unwrap_or_default();
        let named = all.iter().map(|member| Some(member.status.as_ref().ok()?.leader_id));
        match Vec::from_iter(named)[..] {
            [Some(a), Some(b), Some(c)] if a == b && b == c => leader = a,
            _ => {}
        }
        leader != 0
    })
    .await;
    leader as usize - 1
}

/// The numbers below `end` whose commands are in the state.
async fn stored(node: &Client, machine: Machine, end: u64) -> BTreeSet<u64> {
    if machine == Machine::Router {
        let list = node.get_source_offsets("orders", None, Linearizable);
        let offsets = list.with_size(1000).all().await.expect("read").offsets;
        return offsets.iter().map(|one| one.partition.into()).collect();
    }
    let (mut found, numbers) = (BTreeSet::new(), Vec::from_iter(0..end));
    let look = async |number: &u64| {
        let key = insert(*number).0;
        let read = node.typed_query::<Option<String>>(&key, Linearizable).await;
        read.expect("read").1.map(|_| *number)
    };
    for chunk in numbers.chunks(256) {
        found.extend(join_all(chunk.iter().map(look)).await.into_iter().flatten());
    }
    found
}

async fn assert_sound(site: &Site, machine: Machine, fates: &[(u64, Way, Fate)]) {
    let mut counts = BTreeMap::<_, usize>::new();
    for (_, way, fate) in fates {
        *counts.entry((*way, *fate)).or_default() += 1;
    }
    println!("{machine:?}: {counts:?}");
    let has = |wanted| counts.keys().any(|(_, fate)| *fate == wanted);
    assert!(!has(Fate::AppliedTwice), "applied twice");
    assert!(has(Fate::Unknown), "no fault has met a command");
    for (way, _) in counts.keys() {
        assert!(counts.contains_key(&(*way, Fate::Applied)), "{way:?} never succeeded");
    }
    let node = client_of([site.ports[0].1], TIMEOUT);
    let stored = stored(&node, machine, fates.len() as u64).await;
    for command @ (number, _, fate) in fates {
        let is_stored = stored.contains(number);
        let is_right = *fate == Fate::Unknown || is_stored == (*fate == Fate::Applied);
        assert!(is_right, "{command:?}, but stored: {is_stored}");
    }
}

/// Each request or stream exceeds the default limit of nginx. The unary ones also exceed the nodes' budget together, so
/// the proxy gets refusals while it still sends.
async fn send_large_commands(client: &Client, machine: Machine) {
    client.open_session().await.expect("the proxy has started");
    let send = async |nth: u32| match machine {
        Machine::Router => {
            let save = RouterCommand::SaveServiceCheckpoint {
                service_id: "sink".to_owned(),
                checkpoint_id: nth.to_string(),
                data: vec![7; 100_000],
                source_offsets: Default::default(),
            };
            client.propose(save).await.map(drop)
        }
        Machine::Own => {
            let insert = ("large".to_owned(), "x".repeat(1_500_000));
            client.propose_to::<InMemory<Map>>(&insert).await.map(drop)
        }
    };
    for outcome in join_all((0..24).map(send)).await {
        outcome.expect("applied");
    }
}

async fn run(program: &str, machine: Machine, extra: &str) {
    if !needs(program, has_program(program)) {
        return;
    }
    let mut ways = vec![(Way::Plain, 16), (Way::Burst, 1), (Way::PooledSession, 8), (Way::BatchInSession, 1)];
    let host = match machine {
        Machine::Router => {
            ways.extend([(Way::UnaryAtLeader, 1); 4]);
            ways.push((Way::BatchAtLeader, 1));
            BINARY.to_owned()
        }
        Machine::Own => example("service"),
    };
    let _guard = common::real_time_guard();
    let (site, port) = (Site::new(3), ports::reserve());
    write_settings(&site);
    let start = |nth: usize| site.start_program(&host, nth as u64 + 1);
    let mut nodes: Vec<Running> = (0..3).map(start).collect();
    let direct = client_of(site.ports.iter().map(|(_, clients)| *clients), Duration::from_secs(2));
    leader(&direct).await;
    let mut proxy = Proxy::start(&site, program, port, extra);
    send_large_commands(&client_of([port], 2 * TIMEOUT), machine).await;
    let (load, mut callers) = (Arc::new(Load::default()), JoinSet::new());
    for (way, count) in ways {
        let deadline = Duration::from_secs(if way == Way::Burst { 1 } else { 5 });
        let client = client_of([port], deadline);
        for _ in 0..count {
            callers.spawn(Arc::clone(&load).call(client.clone(), machine, way));
        }
    }

    for _ in 0..2 {
        for signal in [Signal::KILL, Signal::TERM, Signal::STOP] {
            for after_leader in [0, 1] {
                let nth = (leader(&direct).await + after_leader) % 3;
                load.await_progress().await;
                let node = nodes.remove(nth);
                match signal {
                    Signal::KILL => node.kill(),
                    Signal::TERM => assert!(block_in_place(|| node.terminate()).success()),
                    _ => {
                        // Longer than an election, and than the client waits before a hedged request.
                        node.freeze();
                        sleep(Duration::from_millis(2500)).await;
                        node.thaw();
                        nodes.insert(nth, node);
                        continue;
                    }
                }
                nodes.insert(nth, start(nth));
            }
        }
        for _ in 0..3 {
            load.await_progress().await;
            proxy.reload(program);
        }
        load.await_progress().await;
        drop(proxy);
        proxy = Proxy::start(&site, program, port, extra);
    }
    load.await_progress().await;
    load.is_over.store(true, Relaxed);
    callers.join_all().await;
    // The proxy may still hold a command that its caller has given up.
    drop(proxy);
    leader(&direct).await;
    let fates = std::mem::take(&mut *load.fates.lock().expect("no panic"));
    assert_sound(&site, machine, &fates).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_router_behind_haproxy() {
    run("haproxy", Machine::Router, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_behind_haproxy() {
    run("haproxy", Machine::Own, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_router_behind_nginx() {
    run("nginx", Machine::Router, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_behind_nginx() {
    run("nginx", Machine::Own, "").await;
}

/// nginx then asks another node for the page, and returns its refusal in place of the lost response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_behind_nginx_with_a_page_for_errors() {
    run("nginx", Machine::Own, "error_page 500 502 503 504 /50x.html;").await;
}

#[test]
fn callers_keep_their_names_and_roles_behind_the_proxy_for_tls() {
    if !needs("haproxy", has_program("haproxy")) {
        return;
    }
    let ledger = example("ledger");
    let _guard = common::waiting_guard();
    let (site, port) = (Site::new(3), ports::reserve());
    let run =
        |args: &str| Command::new(&ledger).args(args.split(' ')).current_dir(&site.dir).output().expect("it runs");
    assert!(run("certs secret --out sessions").status.success());
    for name in ["ann", "bob"] {
        assert!(run(&format!("certs client {name} --role writer --dir certs")).status.success());
    }
    let mut nodes = Vec::from_iter((1..=3).map(|node| {
        site.reset(node, "[peers]\n", "[peers]\nsession_secret_file = 'sessions'\n");
        site.start_program(&ledger, node)
    }));
    let _proxy = Proxy::of_section("## With TLS", &site, "haproxy", port, "");

    let call = |name: &str, args: &str| {
        let files = format!("--ca certs/client-ca.pem --cert certs/clients/{name}.pem --key certs/clients/{name}.key");
        let output = run(&format!("{args} {files} --timeout 30 -e https://127.0.0.1:{port}"));
        stdout(&output) + &stderr(&output)
    };
    let act = |name, action: &str| call(name, &format!("propose --forward {{\"action\":{action}}}"));
    let deposit = r#"{"Deposit":{"account":"savings","amount":4711}}"#;
    let transfer = r#"{"Transfer":{"from":"savings","to":"pocket","amount":1}}"#;
    for (name, action, expected) in [
        ("ann", r#"{"Open":{"account":"savings"}}"#, "Ok"),
        ("bob", r#"{"Open":{"account":"pocket"}}"#, "Ok"),
        ("ann", deposit, "only operators"),
        ("operator", deposit, "Ok"),
        ("bob", transfer, "NotYourAccount"),
    ] {
        let said = act(name, action);
        assert!(said.contains(expected), "{name}, {action}: {said}");
    }

    nodes.remove(0).kill();
    assert!(act("ann", transfer).contains("Ok"));
    for (name, expected) in [("ann", "4710"), ("bob", "no account")] {
        let said = call(name, "query \"savings\"");
        assert!(said.contains(expected), "{name}: {said}");
    }
}
