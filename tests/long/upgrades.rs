//! Three processes under writes are upgraded while held, rolled back, upgraded again and finalised: those of a service,
//! and those of the program. `CONVEYOR_ROLL_FROM` names the previous release; by default it is today's program.

#[path = "../../examples/upgrade/v1.rs"]
mod v1;
#[path = "../../examples/upgrade/v2.rs"]
mod v2;

use std::collections::BTreeSet;
use std::process::{Command, Output};
use std::time::Duration;

use conveyor_raft::backup::verify_file;
use conveyor_raft::client::{Client, ClientError, ClientOptions, TypedClient};
use conveyor_raft::grpc::{BackupOptions, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket};
use conveyor_raft::{Cluster, Credentials, InMemory, RaftNode, ReadConsistency, Secret, SerdeStateMachine};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::block_in_place;

use crate::common::processes::{BINARY, Running, Site, TIMEOUT, stderr, stdout};
use crate::common::wait::retry;
use crate::common::{self, rest::watched};
use crate::support::client::Caller;
use crate::support::history::History;

/// Makes the test's own program a node of the service: its version, its id, and all peer ports.
const NODE: &str = "CONVEYOR_TEST_SERVICE_NODE";

struct Rollout<'a> {
    site: &'a Site,
    /// The arguments with which the program reaches a node.
    reach: &'a dyn Fn(u64) -> String,
    /// Starts a node, with the new program or the old one.
    start: &'a dyn Fn(u64, bool) -> Running,
    nodes: Vec<Running>,
}

fn run(site: &Site, program: &str, args: &str) -> Output {
    let mut command = Command::new(program);
    command.args(args.split(' ')).current_dir(&site.dir);
    command.output().expect("the program runs")
}

impl Rollout<'_> {
    fn ask(&self, node: u64, args: &str) -> Value {
        let args = format!("{args} -o json {}", (self.reach)(node));
        retry::<_, String>(2 * TIMEOUT, || {
            let output = run(self.site, BINARY, &args);
            if output.status.success() {
                Ok(serde_json::from_str(&stdout(&output)).unwrap_or_default())
            } else {
                Err(format!("{args}: {}{}", stderr(&output), self.site.log(node)))
            }
        })
    }

    /// Restarts each node from a snapshot, and has it lead for a while. Node 2 is killed.
    fn roll(&mut self, new: bool) {
        for node in 1..=3 {
            self.ask(node, "snapshot");
            assert_eq!(self.ask(node, "status")["failure"], Value::Null);
            match self.nodes.remove(0) {
                old if node == 2 => old.kill(),
                old => assert!(old.terminate().success(), "{}", self.site.log(node)),
            }
            self.nodes.push((self.start)(node, new));
            self.ask(node, "health");
            self.ask(node, &format!("transfer-leadership {node}"));
            std::thread::sleep(Duration::from_millis(300));
        }
    }

    fn backup(&self, name: &str) {
        self.ask(3, &format!("backup create {name}"));
        self.ask(3, &format!("backup fetch {name} --out {name}"));
    }

    /// Leaves the backups `held` and `final`. Returns the versions before and after the last step.
    fn there_and_back_and_there(&mut self) -> [Value; 2] {
        self.roll(true);
        self.backup("held");
        self.roll(false);
        self.roll(true);
        let versions = [self.ask(1, "upgrade status"), self.ask(1, "upgrade finalize")];
        let index = &self.ask(3, "status")["commit_index"];
        retry::<_, String>(2 * TIMEOUT, || {
            if self.ask(3, "status")["applied_index"].as_u64() > index.as_u64() {
                Ok(())
            } else {
                Err("no more writes".to_owned())
            }
        });
        self.backup("final");
        versions
    }

    /// Checks that the digests agree, and returns what the old program says at its start.
    fn finish(mut self, too_old: bool) -> String {
        retry::<_, String>(2 * TIMEOUT, || {
            let all = [1, 2, 3].map(|node| self.ask(node, "status"));
            let agrees = |status: &Value| {
                status["failure"].is_null() && status["digest"] != "" && status["digest"] == all[0]["digest"]
            };
            all.iter().all(agrees).then_some(()).ok_or(format!("{all:?}"))
        });
        let release = &self.ask(1, "members list")["versions"]["1"];
        assert_eq!(release, env!("CARGO_PKG_VERSION"));
        self.nodes.clear();
        let before = self.site.log(1).len();
        if too_old {
            let mut old = (self.start)(1, false);
            retry::<_, String>(2 * TIMEOUT, || old.has_ended().then_some(()).ok_or("it runs".to_owned()));
        }
        self.site.log(1).split_off(before)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_program_goes_back_to_the_previous_release_until_it_is_finalised() {
    let _guard = common::waiting_guard();
    let site = &Site::new(3);
    let before = std::env::var("CONVEYOR_ROLL_FROM").unwrap_or(BINARY.to_owned());
    (1..=3).for_each(|node| site.add_settings(node, &format!("[backup]\ndir = \"backups-{node}\"\n")));
    site.snapshots_every(100);
    let start = &|node, new| {
        let mut command = Command::new(if new { BINARY } else { &before });
        command.args(["serve", "--config"]).arg(site.config(node));
        site.spawn(command.env("CONVEYOR_RAFT_HOLD_UPGRADES", "true"), node)
    };
    let reach = &|node| format!("--certs certs -e {}", site.endpoint(node));
    let nodes = (1..=3).map(|node| start(node, false)).collect();
    let mut rollout = Rollout { site, reach, start, nodes };
    let (mut caller, (stop, stopped)) = (Caller::new(site), watch::channel(false));
    caller.leader().await;
    let writes = tokio::spawn(async move {
        let mut history = History::begin(&mut caller).await;
        while !*stopped.borrow() {
            history.send(&mut caller).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        history
    });
    let level = rollout.ask(1, "status")["feature_level"].clone();
    let [held, last] = block_in_place(|| rollout.there_and_back_and_there());
    stop.send_replace(true);
    let history = writes.await.expect("every command has its fate");
    println!("{} commands; {held}; {last}", history.acknowledged.len());
    history.check_all(site, &Caller::new(site), 1..=3).await;
    assert_eq!(held["feature_level"], level);
    assert_eq!(last["feature_level"], last["members"][0]["feature_level"]);
    let rose = last["feature_level"] != level;
    let reads = |file| run(site, &before, &format!("backup verify {file}")).status.success();
    assert_eq!((reads("held"), reads("final")), (true, !rose));
    assert_eq!(rollout.finish(rose).contains("is at feature level"), rose);
}

async fn serve<T: SerdeStateMachine + Default>(id: u64, peers: &[u64]) {
    let terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate());
    let address = |port: &u64| format!("127.0.0.1:{port}");
    let secret = Secret::load("secret").expect("a secret");
    let credentials = Credentials::from_secret(&secret, "jobs", id).expect("credentials");
    let listen = address(&peers[id as usize - 1]).parse().expect("valid");
    let cluster = Cluster::new(format!("data-{id}"), credentials, listen, (1..).zip(peers.iter().map(address)));
    let socket = std::path::absolute(format!("{id}.sock")).expect("a path");
    let cluster = cluster.client_endpoint(format!("unix:{}", socket.display()));
    let builder = RaftNode::builder(common::clusters::patient(id)).hold_upgrades(true).digest_every(16);
    let node = builder.start(InMemory::<T>::default(), cluster).await;
    let node = watched(node.unwrap_or_else(|why| panic!("{why}")));
    let mut options = EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Operator });
    options.backup = Some(BackupOptions::new(format!("backups-{id}")));
    let edge = EdgeBuilder::new(options).serve_machine(
        node.clone(),
        UnixSocket::bind(socket).expect("bound"),
        || Ok(InMemory::default()),
        |state, _| Ok(serde_json::to_vec(state).expect("JSON")),
    );
    let edge = edge.expect("it serves");
    terminate.expect("a handler").recv().await;
    node.shutdown().await;
    edge.shutdown().await;
}

/// Pushes jobs, every other one of which needs version 2. Returns those that were not refused as too early.
async fn push(client: Client, stopped: watch::Receiver<bool>) -> Vec<String> {
    let client = TypedClient::<InMemory<v2::Queue>>::from(client);
    let (session, mut acknowledged) = (client.open_session().await.expect("open"), Vec::new());
    for nth in (0_u64..).take_while(|_| !*stopped.borrow()) {
        let (job, urgent) = (nth.to_string(), nth % 2 == 1);
        let command = v2::Command::Push { job, urgent };
        match session.propose(&command).await {
            Ok(()) | Err(ClientError::AnswerNotKept) => acknowledged.push(nth.to_string()),
            Err(ClientError::Invalid { .. }) if urgent => {}
            // The same refusal after a lost answer, which leaves the outcome unknown.
            Err(ClientError::Refused(status)) if urgent && status.message().contains("needs version 2") => {}
            Err(error) => panic!("{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_goes_back_to_version_1_until_it_is_finalised() {
    let _guard = common::waiting_guard();
    let numbers = std::env::var(NODE).unwrap_or_default();
    match Vec::from_iter(numbers.split(' ').flat_map(str::parse::<u64>))[..] {
        [1, id, ref peers @ ..] => return serve::<v1::Queue>(id, peers).await,
        [2, id, ref peers @ ..] => return serve::<v2::Queue>(id, peers).await,
        _ => {}
    }
    let (site, test) = (&Site::new(3), std::thread::current());
    assert!(run(site, BINARY, "certs secret --out secret").status.success());
    let peers = [0, 1, 2].map(|nth| site.ports[nth].0.to_string()).join(" ");
    let start = &|node, new: bool| {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--exact", test.name().expect("a name"), "--nocapture"]);
        command.env(NODE, format!("{} {node} {peers}", 1 + u8::from(new)));
        site.spawn(command.current_dir(&site.dir), node)
    };
    let endpoint = |node: u64| format!("unix:{}/{node}.sock", site.dir.path().display());
    let reach = &|node| format!("-e {}", endpoint(node));
    let nodes = (1..=3).map(|node| start(node, false)).collect();
    let mut rollout = Rollout { site, reach, start, nodes };
    rollout.ask(1, "health");
    let mut options = ClientOptions::new((1..=3).map(endpoint), None);
    (options.forward, options.deadline) = (true, 2 * TIMEOUT);
    let (client, (stop, stopped)) = (Client::new(options).expect("a client"), watch::channel(false));
    let writes = tokio::spawn(push(client.clone(), stopped));
    let [held, last] = block_in_place(|| rollout.there_and_back_and_there());
    stop.send_replace(true);
    let acknowledged = writes.await.expect("no panic");
    println!("{} commands; {held}; {last}", acknowledged.len());
    assert_eq!([&held["machine_version"], &last["machine_version"]], [1, 2]);

    let state = client.query("", ReadConsistency::Linearizable).await;
    let state: v2::Queue = serde_json::from_slice(&state.expect("read").answer).expect("JSON");
    let jobs = BTreeSet::from_iter(state.jobs.values());
    assert!(acknowledged.len() > 20 && acknowledged.iter().all(|job| jobs.contains(job)));
    assert_eq!(acknowledged.len(), state.jobs.len(), "each is applied once");
    let is_urgent = |job: &str| job.ends_with(['1', '3', '5', '7', '9']);
    assert!(state.jobs.iter().all(|(place, job)| (*place < 0) == is_urgent(job)), "no field is dropped");
    let read = |file| verify_file(&site.path(file), InMemory::<v1::Queue>::default(), Default::default());
    read("held").expect("version 1 reads it");
    let refused = read("final").err().expect("too new").to_string();
    for text in [refused, rollout.finish(true)] {
        assert!(text.contains("supports version 2"), "{text}");
    }
}
