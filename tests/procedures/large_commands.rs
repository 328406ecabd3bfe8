//! Commands of up to 16 MiB: turning them on in a cluster of processes, and each way of proposing them.

#[path = "../node/toy_store.rs"]
#[allow(dead_code, reason = "the program `node` uses the rest")]
mod toy_store;

use std::assert_matches;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::process::Command;

use conveyor_raft::client::{Client, ClientError, ClientOptions};
use conveyor_raft::config::Budgets;
use conveyor_raft::config::limits::{MAX_COMMAND, MAX_LARGE_COMMAND};
use conveyor_raft::core::MemberInfo;
use conveyor_raft::node::recover::{NewCluster, Survivor};
use conveyor_raft::node::{PipelineTicket, WatchEvent};
use conveyor_raft::server::ServerBuilder;
use conveyor_raft::state_machine::{Cause, Changes};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{
    ApplyContext, Certainty, Change, InMemory, NodeBuilder, ProposeError, ProposeOptions, RaftNode, ReadConsistency,
    SerdeStateMachine, WatchFrom,
};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::common::clusters::{self, Places, patient, until};
use crate::common::own_process::this_test;
use crate::common::processes::{BINARY, Running, Site, TIMEOUT, stderr, stdout};
use crate::common::typed::Typed;
use crate::common::wait::retry;
use crate::common::{self, rest::watched};
use crate::support::client::operator;

/// Makes the test's own program a node with this file of settings.
const SETTINGS: &str = "CONVEYOR_TEST_LARGE_SETTINGS";
/// Makes it a host's command line with these arguments.
const ARGUMENTS: &str = "CONVEYOR_TEST_LARGE_ARGUMENTS";
const MIB: usize = 1 << 20;
const FORWARD: ProposeOptions = ProposeOptions { deadline: Some(TIMEOUT), forward: true };

/// How often each command was applied, by its number. It has two versions, so that it reads each rise.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counts(BTreeMap<u8, u32>);

type Machine = InMemory<Counts>;

impl SerdeStateMachine for Counts {
    type Command = (u8, String);
    type Response = ();

    const VERSIONS: RangeInclusive<u16> = 1..=2;
    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, _: &ApplyContext, (number, _): Self::Command) {
        *self.0.entry(number).or_default() += 1;
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, command: Self::Command, changes: &mut Changes) {
        changes.put(Cause::Command, "/last", |out| out.extend_from_slice(command.1.as_bytes()));
        self.apply(context, command);
    }

    fn digest(&self) -> u128 {
        xxhash_rust::xxh3::xxh3_64(format!("{:?}", self.0).as_bytes()).into()
    }
}

/// A command whose encoding has `len` bytes, if that is above 64 KiB.
fn command(number: u8, len: usize) -> (u8, String) {
    (number, "x".repeat(len - 7))
}

fn builder(node: u64) -> NodeBuilder {
    clusters::threaded(patient(node)).large_commands(true)
}

async fn serve(settings: String) {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let server = ServerBuilder::new(Machine::default).settings_file(settings);
    let server = server.typed_queries(|counts, (): ()| Ok(counts.0.clone()));
    let server = server.start().await.unwrap_or_else(|why| panic!("{why}"));
    server.wait().await.expect("it runs until it is killed");
}

/// Processes of a service.
struct Service {
    nodes: BTreeMap<u64, Running>,
    site: Site,
}

impl Service {
    /// Starts a node, after killing it if it runs.
    fn start(&mut self, node: u64, has_setting: bool) {
        if let Some(running) = self.nodes.remove(&node) {
            running.kill();
        }
        let mut program = this_test();
        program.env(SETTINGS, self.site.config(node));
        program.env("CONVEYOR_RAFT__NODE__NETWORK_THREADS", clusters::NETWORK_THREADS.to_string());
        if has_setting {
            program.env("CONVEYOR_RAFT__NODE__LARGE_COMMANDS", "true");
            program.env("CONVEYOR_RAFT__WAL__SEGMENT_BYTES", (33 * MIB).to_string());
        }
        self.nodes.insert(node, self.site.spawn(&mut program, node));
    }

    fn run(&self, node: u64, args: &str) -> Result<Value, String> {
        let args = format!("{args} -o json --certs certs -e {}", self.site.endpoint(node));
        let output = Command::new(BINARY).args(args.split(' ')).current_dir(&self.site.dir).output();
        let output = output.expect("the program runs");
        if !output.status.success() {
            let logs: String = self.nodes.keys().map(|node| self.site.log(*node)).collect();
            return Err(format!("{args}: {}{logs}", stderr(&output)));
        }
        Ok(serde_json::from_str(&stdout(&output)).unwrap_or_default())
    }

    fn ask(&self, node: u64, args: &str) -> Value {
        retry(TIMEOUT, || self.run(node, args))
    }

    fn await_status(&self, node: u64, holds: impl Fn(&Value) -> bool) -> Value {
        retry(TIMEOUT, || match self.run(node, "status")? {
            status if holds(&status) => Ok(status),
            status => Err(status.to_string()),
        })
    }

    /// A client that calls only this node, whether it leads or not.
    fn client(&self, node: u64) -> Client {
        let mut options = ClientOptions::new([self.site.endpoint(node)], Some(operator(&self.site)));
        (options.forward, options.deadline) = (true, 4 * TIMEOUT);
        Client::new(options).expect("a client")
    }

    async fn turn_on(&mut self) {
        (1..=3).for_each(|node| self.start(node, false));
        (1..=3).for_each(|node| drop(self.ask(node, "health")));
        (1..=2).for_each(|node| self.start(node, true));
        let lacking = "node 3 lacks the setting `large_commands`";
        self.await_status(1, |status| status.to_string().contains(lacking));
        let client = self.client(1);
        client.propose_once_to::<Machine>(&command(0, 100)).await.expect("applied");
        let refused = client.propose_once_to::<Machine>(&command(0, 2 * MIB)).await;
        assert_matches!(&refused, Err(ClientError::Invalid { why, .. }) if why.contains(lacking));

        self.start(3, true);
        for node in 1..=3 {
            self.await_status(node, |status| status["feature_level"] == 6);
            self.ask(node, "snapshot");
        }
        self.start(3, false);
        retry(TIMEOUT, || match self.site.log(3) {
            said if said.contains("start this node with the setting `large_commands`") => Ok(()),
            said => Err(said),
        });
        self.start(3, true);
    }

    /// Proposes commands 1 to 12 at all nodes, and kills two leaders meanwhile.
    async fn propose_and_kill(&mut self) {
        for (first, leader) in [(1, 2), (7, 1)] {
            self.ask(leader, &format!("transfer-leadership {leader}"));
            let mut calls = JoinSet::new();
            for (number, len) in (first..).zip([2 * MIB, 8 * MIB, 16 * MIB, 100, 100, 100]) {
                let client = self.client(u64::from(number) % 3 + 1);
                calls.spawn(async move {
                    let applied = client.propose_once_to::<Machine>(&command(number, len)).await;
                    applied.map(|()| len).expect("applied")
                });
            }
            while calls.join_next().await.expect("a call").expect("no panic") < MIB {}
            self.start(leader, true);
            calls.join_all().await;
        }
    }

    fn add_and_replace(&mut self) {
        self.start(4, false);
        let blank = self.await_status(4, |status| status["advice"].to_string().contains("`large_commands`"));
        let unseen = self.run(1, "members add 4").expect_err("it cannot connect");
        assert!(unseen.contains("see the advice in its `status`"), "{unseen}");
        let (life, port) = (blank["incarnation"].as_str().expect("a text"), self.site.ports[3].0);
        let refused = self.run(1, &format!("members add 4 --incarnation {life} --address 127.0.0.1:{port}"));
        assert!(refused.expect_err("it lacks the setting").contains("has not connected with the setting"));
        self.start(4, true);
        self.ask(1, "members add 4 --wait");

        self.nodes.remove(&4).expect("it runs").kill();
        std::fs::remove_dir_all(self.site.path("data-4")).expect("removed");
        self.start(4, true);
        self.ask(1, "members replace 4 --wait");
    }
}

/// Checks that the first node of a restored or recovered cluster needs the setting, and is at level 6 from its start.
async fn assert_level_is_kept(places: &Places) {
    let start = |builder: NodeBuilder| builder.start(Machine::default(), places.cluster(1));
    let refused = start(builder(1).large_commands(false)).await;
    assert!(refused.is_err_and(|why| why.to_string().contains("`large_commands`")));
    let node = watched(start(builder(1).hold_upgrades(true)).await.expect("it starts"));
    node.propose_once_within(command(0, 3 * MIB), TIMEOUT).await.expect("applied");
    assert_eq!(node.state().await.0.len(), 13);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn processes_apply_each_large_command_once_while_leaders_are_killed() {
    if let Ok(settings) = std::env::var(SETTINGS) {
        return serve(settings).await;
    }
    let _guard = common::real_time_guard();
    let (site, nodes) = (Site::growing(3, 4), BTreeMap::new());
    site.add_settings(1, "[backup]\ndir = \"backups\"\n");
    let mut service = Service { nodes, site };
    service.turn_on().await;
    service.propose_and_kill().await;
    service.add_and_replace();
    let once = BTreeMap::from_iter((0..=12_u8).map(|number| (number, 1_u32)));
    for node in 1..=4 {
        let client = service.client(node);
        let counts = client.typed_query::<BTreeMap<u8, u32>>(&(), ReadConsistency::Linearizable);
        assert_eq!(counts.await.expect("read").1, once);
        service.await_status(node, |status| {
            status["digest"] != "" && status["digest"] == service.ask(1, "status")["digest"]
        });
    }

    service.ask(1, "backup create last");
    service.ask(1, "backup fetch last --out last");
    std::mem::take(&mut service.nodes).into_values().for_each(Running::kill);
    for is_restored in [true, false] {
        let (places, site) = (Places::new(1), &service.site);
        let mut new = NewCluster::new(places.certs.ca.cluster(), 1);
        new.peer_address = Some(places.address(1).to_string());
        if is_restored {
            let backup = conveyor_raft::backup::verify_file(&site.path("last"), Machine::default(), Default::default());
            backup.expect("read").found(&places.dir(1), &new).expect("restored");
        } else {
            let survivor = Survivor::read(site.path("data-2"), Machine::default());
            survivor.expect("read").found(places.dir(1), &new).expect("recovered");
        }
        assert_level_is_kept(&places).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_and_recovery_name_the_setting_that_the_new_cluster_needs() {
    if let Ok(settings) = std::env::var(SETTINGS) {
        return serve(settings).await;
    }
    if let Ok(arguments) = std::env::var(ARGUMENTS) {
        let code = ServerBuilder::new(Machine::default).run_with(arguments.split(' '));
        return assert_eq!(code, std::process::ExitCode::SUCCESS);
    }
    let _guard = common::waiting_guard();
    let [mut old, mut new] = [Site::new(1), Site::waiting(2)].map(|site| {
        site.add_settings(1, "[backup]\ndir = \"backups\"\n");
        let nodes = BTreeMap::new();
        Service { nodes, site }
    });
    let certs = new.site.path("certs").display().to_string();
    for level in [5, 6] {
        old.start(1, level == 6);
        old.await_status(1, |status| status["feature_level"] == level);
        old.ask(1, &format!("backup create at-{level}"));
        old.ask(1, &format!("backup fetch at-{level} --out at-{level}"));
        old.nodes.remove(&1).expect("it runs").kill();
        let target = format!("--certs {certs} --node 1 --address 127.0.0.1:1 --client-endpoint https://127.0.0.1:2");
        for command in [
            format!("backup restore at-{level} --data-dir restored-{level} {target}"),
            format!("recover data-1 --into ./recovered-{level} --yes {target}"),
            "recover data-1 --dry-run".to_owned(),
        ] {
            let mut program = this_test();
            program.env(ARGUMENTS, &command).current_dir(&old.site.dir);
            let output = program.output().expect("it runs");
            assert!(output.status.success(), "{command}: {}", stderr(&output));
            let said = stdout(&output);
            assert_eq!(said.contains("large_commands = true"), level == 6, "{said}");
        }
    }

    new.start(1, false);
    let waiting = new.ask(1, "status");
    let cluster = waiting["cluster_id"].as_str().expect("a text");
    let restore = format!("backup restore-node large --cluster {cluster}");
    let file = old.site.path("at-6");
    new.ask(1, &format!("backup upload {} --id large", file.display()));
    new.ask(1, "backup restore-node large --validate-only");
    let refusal = new.run(1, &restore).expect_err("it lacks the setting");
    assert!(refusal.contains("restart this node with the setting `large_commands`"), "{refusal}");
    new.start(1, true);
    assert_eq!(new.ask(1, "status")["incarnation"], waiting["incarnation"]);
    new.run(1, &restore).expect("restored");
    new.await_status(1, |status| status["feature_level"] == 6);
}

#[tokio::test]
async fn a_sole_member_rises_over_small_segments_and_its_watcher_keeps_up() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let start = |builder: NodeBuilder| builder.start(Machine::default(), places.cluster(1));
    let small_log = builder(1).log(conveyor_raft::wal::LogOptions { segment_bytes: 8 << 20, ..Default::default() });
    let small_budget = builder(1).budgets(Budgets { uncommitted_bytes: 32 * MIB, ..Default::default() });
    for (builder, key) in [(small_log.clone(), "segment_bytes"), (small_budget, "uncommitted_bytes")] {
        assert!(start(builder).await.is_err_and(|why| why.to_string().contains(key)));
    }
    let assert_limit = async |node: &RaftNode<Machine>, limit| {
        assert_eq!(node.max_command_bytes(), limit);
        node.wait_until_leading().await.expect("it leads");
        node.propose_with(command(1, limit), FORWARD).await.expect("applied");
        let refused = node.propose(command(1, limit + 1)).await;
        assert_matches!(refused, Err(ProposeError::Invalid(_)));
    };
    let node = start(small_log.large_commands(false)).await.expect("it starts");
    assert_limit(&watched(node.clone()), MAX_COMMAND - 2).await;
    node.shutdown().await;

    let short_history = Budgets { watch_history_bytes: 4 * MIB, ..Default::default() };
    let node = watched(start(builder(1).budgets(short_history)).await.expect("it starts"));
    let mut watch = node.watch(["/"], WatchFrom::State).expect("a watch");
    watch.next().await.expect("the state");
    assert_limit(&node, MAX_LARGE_COMMAND).await;
    node.propose_with(command(2, 3 * MIB), FORWARD).await.expect("applied");
    for _ in 0..2 {
        while !matches!(watch.next().await.expect("it is not behind"), WatchEvent::Changes(_)) {}
    }
    node.shutdown().await;
}

#[tokio::test]
async fn a_test_cluster_of_stores_takes_them_in_sessions_and_pipelines() {
    let _guard = common::waiting_guard();
    let stores = toy_store::Disks::default().opener::<false>();
    let mut cluster = TestCluster::start_with(3, |config| builder(config.node_id), stores).await;
    let leader = cluster.leader().await.id();
    let (follower, away) = (cluster.node(leader % 3 + 1), (leader + 1) % 3 + 1);
    cluster.kill(away).await;
    let proposed = follower.propose_once_within("x".repeat(16 * MIB), TIMEOUT);
    // This store keeps no responses, so the call has none if it had to repeat the command on a busy machine.
    if let Err(error) = proposed.await {
        assert_eq!(error.certainty(), Certainty::Applied, "{error}");
    }
    let (pipeline, mut outcomes) = follower.pipeline();
    for len in [1, 5 * MIB, 2, 3 * MIB] {
        pipeline.submit_when_room(PipelineTicket::default(), &"x".repeat(len), FORWARD).await;
    }
    drop(pipeline);
    while outcomes.receive(&mut Vec::new(), 4).await > 0 {}
    cluster.restart(away).await;
    cluster.add().await;
    let lengths = cluster.assert_converged_by(|view| Vec::from_iter(view.notes.iter().map(String::len)));
    assert_eq!(lengths.await, [16 * MIB, 1, 5 * MIB, 2, 3 * MIB]);
}

#[tokio::test]
async fn members_are_added_and_replaced_by_their_ids() {
    let _guard = common::waiting_guard();
    let places = Places::growing(2, 3);
    let start = async |node| {
        let started = builder(node).start(Machine::default(), places.cluster(node));
        watched(started.await.expect("it starts"))
    };
    let mut nodes = [start(1).await, start(2).await, start(3).await];
    let follower = nodes[clusters::leader(&nodes).await.id() as usize % 2].clone();
    follower.propose_once_within(command(1, 3 * MIB), TIMEOUT).await.expect("applied");
    follower.add_learner(3, TIMEOUT).await.expect("added");
    follower.set_voters(1..=3, TIMEOUT).await.expect("promoted");
    nodes[2].shutdown().await;
    std::fs::remove_dir_all(places.dir(3)).expect("removed");
    nodes[2] = start(3).await;
    follower.replace_member(3, TIMEOUT).await.expect("replaced");
    nodes[2].propose_once_within(command(2, 3 * MIB), TIMEOUT).await.expect("applied");
    assert_eq!(nodes[2].state().await.0.len(), 2);
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_follower_replaces_a_member_in_code_and_compressed_commands_reach_it() {
    let _guard = common::waiting_guard();
    let (places, mut nodes) = (Places::growing(2, 3), Vec::new());
    for node in 1..=3 {
        let cluster = places.cluster(node).compression(conveyor_raft::PeerCompression::Lz4);
        nodes.push(watched(builder(node).start(Machine::default(), cluster).await.expect("it starts")));
    }
    let old = clusters::leader(&nodes).await.id();
    let follower = &nodes[old as usize % 2];
    follower.propose_once_within(command(1, 16 * MIB), TIMEOUT).await.expect("applied");
    let replica = nodes[2].status().id;
    let new = MemberInfo { replica, peer_address: places.address(3).to_string(), ..Default::default() };
    let replaced = follower.change_members(vec![Change::Replace { old, new }], Default::default());
    replaced.await.expect("it has the setting");
    until("it votes", || nodes[2].committed_membership().is_some_and(|(_, members)| members.is_voter(replica))).await;
    nodes[2].propose_once_within(command(2, 100), TIMEOUT).await.expect("applied");
    assert_eq!(nodes[2].state().await.0.len(), 2);
    for node in nodes {
        node.shutdown().await;
    }
}
