//! What a leader appends, holds back and refuses while its links or the disks limit its commits.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::drivers::{Drivers, Journal};
use super::link::Link;
use crate::config::limits::{MAX_LARGE_COMMAND, MAX_LARGE_ENTRY, MAX_UNCOMMITTED};
use crate::error::{Certainty, LeaderLimit, ProposeError};
use crate::network::NetworkEvent;
use crate::node::apply::apply_time::Work;
use crate::node::proposal::envelope::{encode, encode_again};
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::proposer::Proposer;
use crate::router::{LocalService, RouterCommand, RouterStateMachine};
use crate::state_machine::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};
use crate::types::{EntryKind, LogIndex, Micros, NodeId};
use crate::wal::{Lane, LogOptions};

const MILLISECOND: Micros = 1_000;
const SECOND: Micros = 1_000_000;
/// Calls arrive, and links deliver, at this interval.
const STEP: Micros = 10 * MILLISECOND;
const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The bytes that a link carries in a second: about 240 commands of 4 KiB.
const RATE: u64 = 1_000_000;

/// A command is a number of bytes, which nobody keeps.
struct Discard;

impl StateMachine for Discard {
    type Command = usize;
    type Response = ();
    type View = ();

    fn encode(bytes: &usize, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend_from_slice(&vec![1; *bytes]);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<usize, CommandError> {
        Ok(payload.len())
    }

    fn apply(&mut self, _: &ApplyContext, _: usize) {}

    fn encode_response((): &()) -> Option<Vec<u8>> {
        Some(Vec::new())
    }

    fn decode_response(_: &[u8]) -> Option<()> {
        Some(())
    }

    fn view(&self) -> Arc<()> {
        Arc::new(())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(Journal::default())
    }

    fn restore(&mut self, _: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        Ok(())
    }

    fn digest(&self) -> u128 {
        0
    }
}

/// Callers that go on at their rate whatever the answers are.
struct Load {
    node: NodeId,
    per_second: u64,
    /// The callers send these in turn.
    payloads: Vec<Bytes>,
    deadline: Micros,
    proposer: Proposer,
}

struct Call<S: StateMachine> {
    /// The time since the first call.
    sent: Micros,
    bytes: u64,
    proposer: Proposer,
    answer: oneshot::Receiver<Result<S::Response, ProposeError>>,
    outcome: Option<Result<(), ProposeError>>,
}

/// What became of some calls.
#[derive(Debug, Default)]
struct Tally {
    calls: u64,
    succeeded: u64,
    /// The bytes of those that succeeded, for each second of calls.
    rate: u64,
    refused: u64,
    unknown: u64,
}

impl Tally {
    /// Checks that the calls used the links, and that few of them ended as unknown.
    #[track_caller]
    fn assert_is_served(&self, case: impl std::fmt::Debug) {
        assert!(self.rate >= RATE * 9 / 10 && self.unknown <= self.calls / 100, "{case:?}: {self:?}");
        assert!(self.refused > 0, "{case:?} is no overload: {self:?}");
    }
}

/// Three nodes whose links have [`RATE`] at first, and the calls that were made.
struct Cluster<S: StateMachine = Discard> {
    drivers: Drivers<S>,
    leader: NodeId,
    /// The time since the first call.
    time: Micros,
    calls: Vec<Call<S>>,
    /// The leader's applied index at the last step.
    applied: LogIndex,
    /// For each node with a slow disk: how long a sync takes, and when the present one ends.
    syncs: Vec<(NodeId, Micros, Option<Micros>)>,
}

impl Cluster {
    fn new() -> Self {
        Self::of(|| Discard, LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() })
    }

    /// Calls at the leader, with commands of these sizes.
    fn load(&self, per_second: u64, sizes: &[usize], deadline: Micros) -> Load {
        let payload = |size| encode_again::<Discard>(None, size, None, true).expect("a command");
        let payloads = sizes.iter().map(payload).collect();
        Load { node: self.leader, per_second, payloads, deadline, proposer: Proposer::Call }
    }
}

impl<S: StateMachine> Cluster<S> {
    fn of(machine: fn() -> S, options: LogOptions) -> Self {
        let mut drivers = Drivers::of(machine, 3, options, |snapshots| snapshots.every_bytes = 1 << 30);
        assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));
        drivers.run(SECOND, |_| false);
        let leader = drivers.leader().expect("a leader");

        let mut cluster = Self { drivers, leader, time: 0, calls: Vec::new(), applied: 0, syncs: Vec::new() };
        cluster.set_links(|link| link.rate = RATE);
        cluster
    }

    fn followers(&self) -> [NodeId; 2] {
        [self.leader % 3 + 1, (self.leader + 1) % 3 + 1]
    }

    fn set_links(&mut self, change: impl Fn(&mut Link)) {
        for node in 1..=3 {
            change(self.drivers.node_mut(node).link.get_or_insert_default());
        }
    }

    /// Lengthens the round trip in steps, which cause no election. This takes 3 s.
    fn lengthen(&mut self, round_trip: Micros, loads: &[&Load]) {
        for step in 1..=30 {
            self.set_links(|link| link.delay = round_trip / 2 * step / 30);
            self.run(100 * MILLISECOND, loads);
        }
    }

    fn slow_disk(&mut self, node: NodeId, sync: Micros) {
        self.drivers.node_mut(node).disk_stalls = true;
        self.syncs.push((node, sync, None));
    }

    fn call(&mut self, load: &Load, nth: u64) {
        let payload = load.payloads[nth as usize % load.payloads.len()].clone();
        let bytes = payload.len() as u64;
        let (reply, answer) = oneshot::channel();
        let mut proposal = PendingProposal::new(EntryKind::Command, payload, reply, self.drivers.now + load.deadline);
        proposal.forward = true;
        proposal.proposer = load.proposer;

        self.drivers.submit(load.node, proposal);
        self.calls.push(Call { sent: self.time, bytes, proposer: load.proposer, answer, outcome: None });
    }

    fn run(&mut self, time: Micros, loads: &[&Load]) {
        for _ in 0..time / STEP {
            for load in loads {
                let due = |time| time * load.per_second / SECOND;
                (due(self.time)..due(self.time + STEP)).for_each(|nth| self.call(load, nth));
            }
            self.step();
        }
    }

    /// Lets a step pass, and does for the drivers what the disks, the transport and the applier's thread would.
    fn step(&mut self) {
        let now = self.drivers.now;
        for (node, sync, end) in &mut self.syncs {
            let node = self.drivers.node_mut(*node);
            if end.take_if(|end| *end <= now).is_some() {
                node.stepper.run(Lane::Sync);
            } else if end.is_none() && node.driver.log().oldest_unsynced().is_some() {
                *end = Some(now + *sync);
            }
        }

        let leader = &self.drivers.node(self.leader).context;
        for node in self.followers() {
            let epoch = self.drivers.node(node).link.as_ref().and_then(Link::busy_epoch);
            if let Some(epoch) = epoch.filter(|_| self.time.is_multiple_of(500 * MILLISECOND)) {
                leader.inbox.deliver(&mut vec![NetworkEvent::GetsThrough { node, epoch }]);
            }
        }
        let entries = leader.applied_index() - std::mem::replace(&mut self.applied, leader.applied_index());
        leader.apply_time.add(Work { entries, took: Duration::from_micros(entries) });

        self.drivers.run(STEP, |_| false);
        self.time += STEP;
    }

    /// Runs until all calls have ended.
    fn finish(&mut self) {
        for nth in 0..self.calls.len() {
            while self.calls[nth].outcome.is_none() {
                match self.calls[nth].answer.try_recv() {
                    Ok(outcome) => self.calls[nth].outcome = Some(outcome.map(drop)),
                    Err(oneshot::error::TryRecvError::Empty) => self.step(),
                    Err(error) => panic!("{error}"),
                }
            }
        }
    }

    /// The outcomes of a proposer's calls that were sent in these seconds.
    fn tally_of(&mut self, proposer: Proposer, seconds: Range<u64>) -> Tally {
        self.finish();

        let mut tally = Tally::default();
        let counts = |call: &&Call<S>| call.proposer == proposer && seconds.contains(&(call.sent / SECOND));
        for call in self.calls.iter().filter(counts) {
            tally.calls += 1;
            match call.outcome.as_ref().expect("it has ended") {
                Ok(()) => {
                    tally.succeeded += 1;
                    tally.rate += call.bytes;
                }
                Err(ProposeError::Overloaded { .. }) => tally.refused += 1,
                Err(error) => tally.unknown += u64::from(error.certainty() != Certainty::NotApplied),
            }
        }

        tally.rate /= seconds.end - seconds.start;
        tally
    }

    fn tally(&mut self, seconds: Range<u64>) -> Tally {
        self.tally_of(Proposer::Call, seconds)
    }

    /// The different refusals so far.
    fn refusals(&self) -> Vec<String> {
        let errors = self.calls.iter().filter_map(|call| call.outcome.as_ref()?.as_ref().err());
        let refusals = errors.filter(|error| matches!(error, ProposeError::Overloaded { .. }));
        let mut texts: Vec<_> = refusals.map(ToString::to_string).collect();
        texts.sort();
        texts.dedup();
        texts
    }

    fn uncommitted_bytes(&self) -> u64 {
        self.drivers.node(self.leader).driver.load().uncommitted as u64
    }

    fn queued(&self) -> usize {
        let in_use = self.drivers.node(self.leader).driver.in_use();
        in_use.into_iter().find(|(what, _)| *what == "proposals that wait for room").expect("a queue").1
    }
}

#[test]
fn the_excess_is_refused_and_the_rest_is_answered_in_time() {
    // With a long deadline, the excess takes a while to fill the queue.
    for (deadline, per_second, from) in [(1, 400, 6), (2, 400, 6), (5, 400, 8), (30, 1000, 12)] {
        let mut cluster = Cluster::new();
        let load = cluster.load(per_second, &[4 * KIB], deadline * SECOND);
        cluster.run((from + 6) * SECOND, &[&load]);

        cluster.tally(from..from + 6).assert_is_served(deadline);
        assert_eq!(cluster.refusals(), [LeaderLimit::UNCOMMITTED.used_up().to_string()]);
    }
}

#[test]
fn a_slight_excess_on_narrow_links_is_refused_too() {
    let mut cluster = Cluster::new();
    cluster.set_links(|link| link.rate = RATE / 10);
    let load = cluster.load(27, &[4 * KIB], 3 * SECOND);
    cluster.run(40 * SECOND, &[&load]);

    let tally = cluster.tally(0..40);
    assert!(tally.rate >= RATE / 11 && tally.refused > 0 && tally.unknown <= tally.calls / 100, "{tally:?}");
}

#[test]
fn commands_of_mixed_sizes_are_counted_by_their_bytes() {
    let few_large = [[100; 30].as_slice(), &[4 * KIB; 9], &[256 * KIB]].concat();
    for (sizes, per_second) in [(&[100, KIB, 4 * KIB, 64 * KIB][..], 100), (&few_large, 240)] {
        for deadline in [2, 5] {
            let mut cluster = Cluster::new();
            let load = cluster.load(per_second, sizes, deadline * SECOND);
            cluster.run(16 * SECOND, &[&load]);

            cluster.tally(8..16).assert_is_served((per_second, deadline));
        }
    }
}

#[test]
fn a_follower_passes_on_the_answers_and_the_refusals() {
    let mut cluster = Cluster::new();
    let load = Load { node: cluster.followers()[0], ..cluster.load(400, &[4 * KIB], 5 * SECOND) };
    cluster.run(14 * SECOND, &[&load]);

    cluster.tally(8..14).assert_is_served("a follower");
    let refusals = cluster.refusals();
    assert!(refusals.iter().all(|text| text.contains("the leader's budget for uncommitted")), "{refusals:?}");
}

#[test]
fn all_calls_succeed_five_seconds_after_a_burst() {
    // The appends of the larger bursts are so long that most half seconds have no commit.
    for per_second in [1000, 2400, 6000] {
        let mut cluster = Cluster::new();
        let usual = cluster.load(200, &[4 * KIB], 5 * SECOND);
        let burst = cluster.load(per_second, &[4 * KIB], 5 * SECOND);
        cluster.run(SECOND, &[&usual]);
        cluster.run(2 * SECOND, &[&burst]);
        cluster.run(11 * SECOND, &[&usual]);

        let after = cluster.tally(8..14);
        assert_eq!(after.succeeded, after.calls, "{per_second}: {after:?}");
    }
}

#[test]
fn heartbeats_pass_a_flood_and_keep_their_leases() {
    const HEARTBEATS: Proposer = Proposer::Connection(1);

    // A patient flood starts the limit only once a heartbeat expires in the queue.
    for (deadline, at_follower, from) in [(5, false, 8), (30, true, 15)] {
        let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
        let mut cluster = Cluster::of(RouterStateMachine::new, options);
        let leader = cluster.leader;
        let load = |per_second, commands: &[RouterCommand], deadline, proposer| {
            let payload = |command| encode::<RouterStateMachine>(None, command).expect("a command");
            Load { node: leader, per_second, payloads: commands.iter().map(payload).collect(), deadline, proposer }
        };

        let ids = ["a", "b", "c", "d", "e"];
        let registrations = ids.map(|id| {
            let mut command = RouterCommand::register_sidecar(id, "10.0.1.5:50053", Vec::<LocalService>::new());
            if let RouterCommand::RegisterSidecar { lease_ms, .. } = &mut command {
                *lease_ms = 8000;
            }
            command
        });
        cluster.run(SECOND, &[&load(5, &registrations, 2 * SECOND, HEARTBEATS)]);

        let heartbeats = ids.map(|id| RouterCommand::UpdateSidecarHeartbeat {
            sidecar_id: id.to_owned(),
            timestamp: 0,
            health: [].into(),
        });
        let mut heartbeats = load(5, &heartbeats, 2 * SECOND, HEARTBEATS);
        if at_follower {
            heartbeats.node = cluster.followers()[0];
        }
        let update =
            RouterCommand::UpdatePipeline { pipeline_id: "p".into(), config: vec![1; 4 * KIB], expected_version: None };
        let flood = load(600, &[update], deadline * SECOND, Proposer::Call);
        cluster.run(25 * SECOND, &[&heartbeats, &flood]);

        assert_eq!(cluster.drivers.node(leader).applied().view.sidecars.len(), ids.len());
        let tally = cluster.tally_of(HEARTBEATS, from..26);
        assert_eq!(tally.succeeded, tally.calls, "{deadline}: {tally:?}");
    }
}

#[test]
fn a_long_round_trip_keeps_the_rate_also_if_it_grows_during_the_overload() {
    for grows_later in [false, true] {
        let mut cluster = Cluster::new();
        let load = cluster.load(400, &[4 * KIB], 5 * SECOND);
        cluster.run(12 * SECOND * u64::from(grows_later), &[&load]);
        cluster.lengthen(1200 * MILLISECOND, &[&load]);
        cluster.run(18 * SECOND, &[&load]);

        let end = cluster.time / SECOND;
        let tally = cluster.tally(end - 8..end);
        tally.assert_is_served(grows_later);
        assert!(tally.rate >= RATE * 97 / 100, "{grows_later}: {tally:?}");
    }
}

#[test]
fn slow_syncs_of_the_followers_keep_the_rate() {
    for sync in [500, 700] {
        let mut cluster = Cluster::new();
        let load = cluster.load(400, &[4 * KIB], 5 * SECOND);
        cluster.run(12 * SECOND, &[&load]);
        for follower in cluster.followers() {
            cluster.slow_disk(follower, sync * MILLISECOND);
            cluster.run(sync / 2 * MILLISECOND, &[&load]);
        }
        cluster.run(8 * SECOND, &[&load]);

        let before = cluster.applied;
        cluster.run(12 * SECOND, &[&load]);
        let rate = (cluster.applied - before) * 4 * KIB as u64 / 12;
        assert!(rate >= RATE * 9 / 10, "{sync}: {rate}");
    }
}

#[test]
fn a_stall_during_the_overload_leaves_the_rate_and_the_limit_ends_with_the_overload() {
    let mut cluster = Cluster::new();
    let load = cluster.load(400, &[4 * KIB], 5 * SECOND);
    cluster.run(12 * SECOND, &[&load]);
    for stalls in [true, false] {
        cluster.followers().into_iter().for_each(|node| cluster.drivers.node_mut(node).disk_stalls = stalls);
        cluster.run(2 * SECOND, &[&load]);
    }
    let in_log = cluster.uncommitted_bytes();
    assert!((RATE * 9 / 10..RATE * 3 / 2).contains(&in_log), "{in_log}");

    cluster.finish();
    cluster.run(SECOND, &[]);
    let burst = cluster.load(100, &[256 * KIB], 30 * SECOND);
    cluster.run(100 * MILLISECOND, &[&burst]);
    assert_eq!(cluster.queued(), 0);
}

#[test]
fn commands_that_wait_for_commits_stay_within_the_budget() {
    let mut cluster = Cluster::new();
    let small = cluster.load(400, &[4 * KIB], 2 * SECOND);
    let large = cluster.load(10, &[2 * MIB - KIB], 3600 * SECOND);
    cluster.run(6 * SECOND, &[&small]);
    cluster.run(5 * SECOND, &[&large]);

    assert!(cluster.uncommitted_bytes() < MAX_UNCOMMITTED as u64 / 4, "the limit acts");
    assert!(cluster.queued() * 2 * MIB <= MAX_UNCOMMITTED, "{}", cluster.queued());
    // The rest would take long to apply.
    cluster.drivers.stop(cluster.leader);
}

#[test]
fn callers_that_wait_long_but_within_their_deadline_are_not_refused() {
    let mut cluster = Cluster::new();
    // The last of these waits for 4.9 s.
    let burst = cluster.load(735, &[4 * KIB], 5 * SECOND);
    let steady = cluster.load(240, &[4 * KIB], 5 * SECOND);
    cluster.run(2400 * MILLISECOND, &[&burst]);
    cluster.run(6 * SECOND, &[&steady]);

    let tally = cluster.tally(0..9);
    assert_eq!(tally.succeeded, tally.calls, "{tally:?}");
}

#[test]
fn links_that_recover_within_the_deadline_cause_no_refusal() {
    for (deadline, narrow_for) in [(5, 2), (5, 3), (30, 10)] {
        let mut cluster = Cluster::new();
        let load = cluster.load(200, &[4 * KIB], deadline * SECOND);
        for (rate, seconds) in [(10 * RATE, 2), (RATE / 5, narrow_for), (10 * RATE, 3)] {
            cluster.set_links(|link| link.rate = rate);
            cluster.run(seconds * SECOND, &[&load]);
        }

        let tally = cluster.tally(0..15);
        assert_eq!(tally.succeeded, tally.calls, "{deadline}, {narrow_for}: {tally:?}");
    }
}

#[test]
fn an_impatient_caller_causes_no_refusal_of_others_before_the_links_recover() {
    for (deadline, narrow_for) in [(5, 3), (30, 10)] {
        let mut cluster = Cluster::new();
        let patient = cluster.load(200, &[4 * KIB], deadline * SECOND);
        let impatient = Load { proposer: Proposer::Connection(1), ..cluster.load(5, &[100], SECOND) };
        for (rate, seconds) in [(10 * RATE, 2), (RATE / 5, narrow_for), (10 * RATE, 3)] {
            cluster.set_links(|link| link.rate = rate);
            cluster.run(seconds * SECOND, &[&patient, &impatient]);
        }

        let tally = cluster.tally(0..15);
        assert_eq!(tally.succeeded, tally.calls, "{deadline}: {tally:?}");
    }
}

/// A heartbeat that is applied after its deadline still renews its lease.
#[test]
fn late_heartbeats_are_still_applied_behind_a_backlog_that_is_in_time() {
    const HEARTBEATS: Proposer = Proposer::Connection(1);

    for (bytes, per_second, deadline) in [(4 * KIB, 240, SECOND), (488 * KIB, 2, 2 * SECOND)] {
        let mut cluster = Cluster::new();
        let heartbeats = Load { proposer: HEARTBEATS, ..cluster.load(2, &[100], deadline) };
        // The burst leaves a backlog of 3 s, which the import then keeps.
        let burst = cluster.load(2 * per_second, &[bytes], 30 * SECOND);
        let import = cluster.load(per_second, &[bytes], 30 * SECOND);
        cluster.run(3 * SECOND, &[&burst, &heartbeats]);
        cluster.run(8 * SECOND, &[&import, &heartbeats]);

        let tally = cluster.tally_of(HEARTBEATS, 4..11);
        assert_eq!(tally.unknown, tally.calls, "{bytes}: {tally:?}");
    }
}

#[test]
fn heartbeats_are_applied_during_an_overload_even_if_the_limited_log_outlasts_their_deadline() {
    const HEARTBEATS: Proposer = Proposer::Connection(1);

    for (bytes, per_second, deadline) in [(4 * KIB, 600, SECOND), (488 * KIB, 5, 2 * SECOND)] {
        let mut cluster = Cluster::new();
        let heartbeats = Load { proposer: HEARTBEATS, ..cluster.load(2, &[100], deadline) };
        let flood = cluster.load(per_second, &[bytes], 5 * SECOND);
        cluster.run(14 * SECOND, &[&flood, &heartbeats]);

        assert!(cluster.tally(8..14).refused > 0, "{bytes} is no overload");
        let tally = cluster.tally_of(HEARTBEATS, 8..14);
        assert_eq!(tally.succeeded + tally.unknown, tally.calls, "{bytes}: {tally:?}");
    }
}

#[test]
fn a_backlog_before_an_idle_time_does_not_start_the_limit() {
    let mut cluster = Cluster::new();
    cluster.set_links(|link| link.rate = RATE / 10);
    let earlier = cluster.load(40, &[4 * KIB], 5 * SECOND);
    cluster.run(4 * SECOND, &[&earlier]);
    cluster.finish();

    cluster.set_links(|link| link.rate = 10 * RATE);
    cluster.run(20 * SECOND, &[]);
    cluster.set_links(|link| link.delay = 20 * MILLISECOND);
    // By the earlier rate, these would be late.
    let burst = cluster.load(100, &[64 * KIB], SECOND);
    cluster.run(SECOND, &[&burst]);

    let tally = cluster.tally(0..30);
    assert_eq!(tally.succeeded, tally.calls, "{tally:?}");
}

#[test]
fn syncs_of_half_a_second_refuse_nothing() {
    for deadline in [300 * MILLISECOND, 5 * SECOND] {
        let mut cluster = Cluster::new();
        cluster.set_links(|link| link.rate = 100 * RATE);
        (1..=3).for_each(|node| cluster.slow_disk(node, 500 * MILLISECOND));
        let load = cluster.load(40, &[4 * KIB], deadline);
        cluster.run(10 * SECOND, &[&load]);

        let tally = cluster.tally(0..10);
        assert_eq!(tally.refused, 0, "{tally:?}");
        assert_eq!(tally.succeeded, if deadline > SECOND { tally.calls } else { 0 }, "{tally:?}");
    }
}

#[test]
fn a_stall_of_the_followers_does_not_start_the_limit() {
    let mut cluster = Cluster::new();
    cluster.set_links(|link| link.rate = 100 * RATE);
    let usual = cluster.load(10, &[4 * KIB], 5 * SECOND);
    for stalls in [false, true] {
        cluster.followers().into_iter().for_each(|node| cluster.drivers.node_mut(node).disk_stalls = stalls);
        cluster.run(3 * SECOND, &[&usual]);
    }
    cluster.followers().into_iter().for_each(|node| cluster.drivers.node_mut(node).disk_stalls = false);

    // By the rate so far, these would be late.
    let burst = cluster.load(40, &[64 * KIB], 5 * SECOND);
    cluster.run(2 * SECOND, &[&burst]);
    let tally = cluster.tally(0..8);
    assert_eq!(tally.succeeded, tally.calls, "{tally:?}");
}

#[test]
fn a_wait_behind_large_commands_does_not_start_the_limit() {
    let options = LogOptions {
        segment_bytes: 64 << 20,
        ready_window_bytes: 64 << 20,
        max_entry_bytes: MAX_LARGE_ENTRY,
        ..LogOptions::default()
    };
    let mut cluster = Cluster::of(|| Discard, options);
    cluster.set_links(|link| link.rate = 14 * RATE);
    let large = cluster.load(0, &[MAX_LARGE_COMMAND], 30 * SECOND);
    let small = cluster.load(10, &[100], SECOND);

    // The log holds three large commands at a time, and each takes 1.2 s.
    for _ in 0..2 {
        cluster.call(&large, 0);
        cluster.run(100 * MILLISECOND, &[&small]);
    }
    for _ in 0..6 {
        cluster.call(&large, 0);
        cluster.run(1200 * MILLISECOND, &[&small]);
    }

    let tally = cluster.tally(0..8);
    assert!(tally.refused == 0 && tally.rate >= MAX_LARGE_COMMAND as u64, "{tally:?}");
}
