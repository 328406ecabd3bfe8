//! Batches of clients and of the nodes themselves are applied once and in order while leaders are killed: in a cluster
//! that is held at an old feature level, as that level rises, and afterwards.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use conveyor_raft::client::{ClientError, TypedClient};
use conveyor_raft::grpc::connect;
use conveyor_raft::node::recover::seed;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::upgrade_client::UpgradeClient;
use conveyor_raft::proto::{FinalizeRequest, StatusRequest};
use conveyor_raft::quic::CredentialFiles;
use conveyor_raft::server::ServerBuilder;
use conveyor_raft::{
    ApplyContext, Cluster, Credentials, InMemory, ProposeError, RaftNode, ReadConsistency, SerdeStateMachine,
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::common::own_process::this_test;
use crate::common::processes::{BINARY, Running, Site, TIMEOUT, stderr};
use crate::common::real_time_guard;
use crate::common::test_tier::by_tier;
use crate::common::wait::{eventually, retry};
use crate::support::client::{Caller, library, operator};

/// Makes the test's own program a node with these settings.
const SETTINGS: &str = "CONVEYOR_TEST_BATCHES_SETTINGS";
/// The number under which that node writes.
const WRITER: &str = "CONVEYOR_TEST_BATCHES_WRITER";
/// All writers go on while the site has this file.
const WRITING: &str = "writing";

const ELECTIONS: &str =
    "[raft]\nheartbeat_interval_ms = 100\nelection_timeout_min_ms = 600\nelection_timeout_max_ms = 900\n";
/// Shorter than an election, so that a batch stops at a kill and has to be resumed.
const HASTY: Duration = Duration::from_millis(400);
const PAUSE: Duration = Duration::from_millis(10);
/// The level from which a run of commands is one frame.
const LEVEL_OF_RUNS: u32 = 5;

/// Counts the commands of each writer, which numbers them from 0.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Tally {
    counts: BTreeMap<u64, u64>,
    /// Commands that were repeated, came too early or followed a gap.
    misplaced: u64,
}

/// A writer, and its number for the command.
type Numbered = (u64, u64);

impl SerdeStateMachine for Tally {
    type Command = Numbered;
    /// How many commands of the writer came before.
    type Response = u64;

    fn apply(&mut self, _: &ApplyContext, (writer, number): Numbered) -> u64 {
        let count = self.counts.entry(writer).or_default();
        self.misplaced += u64::from(number != *count);
        *count += 1;
        *count - 1
    }
}

type Machine = InMemory<Tally>;
type TallyClient = TypedClient<Machine, (), Tally>;

/// Applies batches of these lengths in turn while the file `writing` exists. Returns the number of their commands.
async fn write(
    writer: u64,
    lengths: &[u64],
    writing: &Path,
    apply: impl AsyncFn(Vec<Numbered>) -> Vec<Option<u64>>,
) -> u64 {
    let mut next = 0;
    for length in lengths.iter().cycle().take_while(|_| writing.exists()) {
        let commands = (next..next + length).map(|number| (writer, number)).collect();
        let outcomes = timeout(4 * TIMEOUT, apply(commands)).await.expect("the batch ends");

        assert_eq!(outcomes.len() as u64, *length);
        for outcome in outcomes {
            // A response may be lost with its leader.
            assert_eq!(outcome.unwrap_or(next), next, "writer {writer}");
            next += 1;
        }
    }
    next
}

async fn apply_at_node(node: &RaftNode<Machine>, commands: Vec<Numbered>, patience: Duration) -> Vec<Option<u64>> {
    let mut result = node.propose_batch_within(commands.clone(), patience).await;
    loop {
        let stopped = match result {
            Ok(outcomes) => return outcomes,
            Err(stopped) => stopped,
        };
        let is_final = matches!(stopped.cause, ProposeError::Session(_) | ProposeError::Invalid(_));
        assert!(!is_final, "{stopped}");
        sleep(PAUSE).await;
        result = node.resume_batch(commands.clone(), stopped).await;
    }
}

async fn apply_by_client(client: &TallyClient, commands: Vec<Numbered>, resumed: &Cell<u64>) -> Vec<Option<u64>> {
    let mut result = client.propose_batch(&commands).await;
    loop {
        let stopped = match result {
            Ok(outcomes) => return outcomes,
            Err(stopped) => stopped,
        };
        assert!(matches!(stopped.cause, ClientError::Unknown { .. } | ClientError::Deadline { .. }), "{stopped}");
        resumed.set(resumed.get() + 1);
        result = client.resume_batch(&commands, stopped).await;
    }
}

/// Runs a node that also writes. Its process ends if it gets a wrong outcome.
async fn serve(settings: PathBuf, writer: u64) {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let writing = settings.with_file_name(WRITING);
    let server = ServerBuilder::new(Machine::default).settings_file(settings);
    let server = server.typed_queries(|tally, (): ()| Ok(Tally::clone(tally)));
    let server = server.start().await.unwrap_or_else(|why| panic!("{why}"));
    let node = server.node().await.expect("it runs");

    while !writing.exists() {
        sleep(PAUSE).await;
    }
    let patience = if writer.is_multiple_of(2) { HASTY } else { TIMEOUT };
    write(writer, &[300, 3, 5000], &writing, async |commands| apply_at_node(&node, commands, patience).await).await;
    server.wait().await.expect("it runs until it is killed");
}

struct Service {
    nodes: BTreeMap<u64, Running>,
    /// The writers 0 and 1 are clients, and each process of a node is a new one.
    next_writer: u64,
}

impl Service {
    /// Three voters that hold upgrades. A seeded cluster begins at the first level.
    fn held(site: &Site) -> Self {
        for node in 1..=3 {
            site.reset(node, "[node]\n", "[node]\nhold_upgrades = true\n");
            site.add_settings(node, ELECTIONS);
        }
        site.snapshots_every(10_000);
        let credentials = Credentials::load(&CredentialFiles::in_dir(site.path("certs"), 1)).expect("credentials");
        let address = format!("127.0.0.1:{}", site.ports[0].0).parse().expect("an address");
        let first = Cluster::single(site.path("data-1"), credentials).listen(address).client_endpoint(site.endpoint(1));
        seed(Machine::default(), &first).expect("seeded");

        let mut service = Self { nodes: BTreeMap::new(), next_writer: 2 };
        (1..=3).for_each(|node| service.restart(site, node));
        shell(site, "members add 2 --wait");
        shell(site, "members add 3 --wait");
        service
    }

    /// Starts a node, after killing it if it runs.
    fn restart(&mut self, site: &Site, node: u64) {
        self.assert_running(site);
        if let Some(running) = self.nodes.remove(&node) {
            running.kill();
        }

        let mut program = this_test();
        program.env(SETTINGS, site.config(node)).env(WRITER, self.next_writer.to_string());
        self.next_writer += 1;
        self.nodes.insert(node, site.spawn(&mut program, node));
    }

    fn assert_running(&mut self, site: &Site) {
        for (node, running) in &mut self.nodes {
            assert!(!running.has_ended(), "{}", site.log(*node));
        }
    }

    /// Waits until all nodes answer and one has applied a thousand commands more. Returns that node's level.
    async fn flows(&mut self, site: &Site, caller: &Caller) -> u32 {
        caller.reachable().await;
        let endpoint = site.endpoint(caller.leader().await);
        let mut first = None;
        let mut level = 0;
        let has_gone_on = async || {
            self.assert_running(site);
            caller.status(&endpoint).await.is_some_and(|status| {
                level = status.feature_level;
                status.applied_index >= *first.get_or_insert(status.commit_index) + 1000
            })
        };
        eventually(TIMEOUT, "the batches go on", has_gone_on).await;
        level
    }

    /// Kills one leader while the cluster is held, one at the rise, and the others after it.
    async fn kill_leaders(&mut self, site: &Site, kills: u64) {
        let caller = Caller::new(site);
        for kill in 0..kills {
            let level = self.flows(site, &caller).await;
            assert_eq!(level >= LEVEL_OF_RUNS, kill > kills / 3, "level {level} after {kill} kills");

            let leader = caller.leader().await;
            let rises = kill == kills / 3;
            if rises {
                begin_rise(site, leader).await;
            }
            self.restart(site, leader);
            if rises {
                // The rise may have been lost with its leader.
                let endpoint = site.endpoint(leader);
                let finalized = async || match connect(&endpoint, Some(&operator(site))).await {
                    Ok(channel) => UpgradeClient::new(channel).finalize(FinalizeRequest {}).await.is_ok(),
                    Err(_) => false,
                };
                eventually(2 * TIMEOUT, "the level has risen", finalized).await;
            }
        }
        self.flows(site, &caller).await;
    }
}

/// Repeats a command of the program at node 1 until it succeeds.
fn shell(site: &Site, args: &str) {
    let args = format!("{args} --certs certs -e {}", site.endpoint(1));
    retry(2 * TIMEOUT, || {
        let output = Command::new(BINARY).args(args.split(' ')).current_dir(&site.dir).output();
        let output = output.expect("the program runs");
        output.status.success().then_some(()).ok_or_else(|| format!("{args}: {}{}", stderr(&output), site.log(1)))
    });
}

/// Ends the hold, and returns as soon as the node shows the new level, which may not be committed yet.
async fn begin_rise(site: &Site, node: u64) {
    let channel = connect(&site.endpoint(node), Some(&operator(site))).await.expect("it answers");
    let mut upgrade = UpgradeClient::new(channel.clone());
    let asking = tokio::spawn(async move {
        while upgrade.finalize(FinalizeRequest {}).await.is_err() {
            sleep(PAUSE).await;
        }
    });

    let mut cluster = ClusterClient::new(channel);
    let shows_it = async || {
        let status = cluster.status(StatusRequest {}).await;
        status.is_ok_and(|status| status.get_ref().feature_level >= LEVEL_OF_RUNS)
    };
    eventually(2 * TIMEOUT, "the level rises", shows_it).await;
    asking.abort();
}

async fn write_through_kills(kills: u64) {
    let site = &Site::waiting(3);
    let mut service = Service::held(site);
    let writing = site.path(WRITING);
    fs::write(&writing, "").expect("a file");

    let [hasty, patient] = [HASTY, TIMEOUT].map(|deadline| TallyClient::from(library(site, deadline)));
    let resumed = Cell::new(0);
    let (by_hasty, by_patient, ()) = tokio::join!(
        write(0, &[2, 30, 3000], &writing, async |commands| apply_by_client(&hasty, commands, &resumed).await),
        write(1, &[1, 20_000], &writing, async |commands| apply_by_client(&patient, commands, &resumed).await),
        async {
            service.kill_leaders(site, kills).await;
            fs::remove_file(&writing).expect("it exists");
        }
    );

    let (index, tally) = patient.query(&(), ReadConsistency::Linearizable).await.expect("the tally");
    assert_eq!(tally.misplaced, 0);
    assert_eq!([tally.counts[&0], tally.counts[&1]], [by_hasty, by_patient]);
    assert!(tally.counts.len() > 2, "the nodes write too");
    assert!(resumed.get() > 0, "a kill stops the hasty client's batch");
    Caller::new(site).agree(index).await;
    service.assert_running(site);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_are_applied_once_and_in_order_through_kills_and_a_rise_of_the_level() {
    if let (Some(settings), Ok(writer)) = (std::env::var_os(SETTINGS), std::env::var(WRITER)) {
        return serve(settings.into(), writer.parse().expect("a number")).await;
    }
    let _guard = real_time_guard();

    // A cluster rises only once, so the long tier spreads its 50 kills over several.
    let (clusters, kills) = by_tier((1, 3), (5, 10));
    for _ in 0..clusters {
        Box::pin(write_through_kills(kills)).await;
    }
}
