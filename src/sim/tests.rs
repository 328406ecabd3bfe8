//! A few seeds at every `cargo test`; thousands with the program `conveyor-sim`.

use std::assert_matches;
use std::cell::Cell;

use tracing::level_filters::LevelFilter;

use super::plan::{Strike, Target};
use super::world::World;
use super::{
    DiskLedgerWorkload, FaultCounts, FaultKind, Ledger, LedgerWorkload, NodeState, Plan, Random, RegisterWorkload,
    Report, RouterWorkload, SimOptions, Workload, shrink, simulate, simulate_plan,
};
use crate::state_machine::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};
use crate::test_subscriber::Logged;
use crate::types::test_tier::by_tier;

fn options(seed: u64) -> SimOptions {
    SimOptions { chaos_us: 3_000_000, truth_every: by_tier(97, 7), ..SimOptions::new(seed) }
}

fn run<W: Workload>(workload: W, options: &SimOptions) -> Report {
    simulate(workload, options).unwrap_or_else(|failure| panic!("{failure}"))
}

fn run_plan<W: Workload>(workload: W, plan: &Plan) -> Report {
    simulate_plan(workload, plan).unwrap_or_else(|why| panic!("{why}"))
}

#[test]
fn everyday_seeds_break_no_invariant() {
    let mut faults = FaultCounts::default();
    let (mut acked, mut elections) = (0, 0);
    for seed in by_tier(1..3, 0..12) {
        let report = run(LedgerWorkload, &options(seed));
        faults.add(&report.faults);
        acked += report.acked;
        elections += report.elections;
    }
    assert!(acked > by_tier(66, 400), "only {acked} commands were answered");
    assert!(elections > by_tier(1, 4), "only {elections} elections");
    let missing = faults.not_injected();
    assert!(missing.len() < by_tier(FaultKind::ALL.len() - 8, 14), "never happened: {missing:?}");
    let leaders: u64 = FaultKind::ALL.iter().map(|fault| faults.of_pair(*fault, NodeState::Leader)).sum();
    assert!(leaders > 0, "no leader was ever struck");
}

#[test]
fn a_seed_repeats_bit_for_bit() {
    let plan = Plan::draw(&options(1_001));
    let run = || {
        if by_tier(false, true) {
            return run_plan(LedgerWorkload, &plan);
        }
        let mut world = World::new(LedgerWorkload, plan.clone());
        assert_eq!(world.run(plan.chaos_us / 2, |_| false), Ok(false), "{plan}");
        world.report()
    };
    assert_eq!(run(), run());
}

#[test]
fn a_seed_gives_the_same_run_with_and_without_a_subscriber() {
    let plan = Plan::draw(&options(1));
    let without = run_plan(LedgerWorkload, &plan);
    let logged = Logged::at(LevelFilter::DEBUG);
    assert_eq!(run_plan(LedgerWorkload, &plan), without);
    let lines = logged.take();
    for target in ["conveyor_raft::cluster", "conveyor_raft::protocol"] {
        assert!(lines.iter().any(|line| line.starts_with(target)), "{target}");
    }
}

/// No further segment is ever prepared, so commands that do not fit the first one wait in the driver.
#[test]
fn a_command_without_room_ends_at_its_deadline() {
    let mut plan = Plan::draw(&SimOptions::new(3_000));
    plan.rates.heal();
    plan.rates.prepare = 600_000_000..600_000_001;
    plan.strikes.clear();
    let mut world = World::new(LedgerWorkload, plan);
    world.run(20_000_000, |_| false).expect("every command is answered");
    let report = world.report();
    assert!(report.proposed > report.acked + report.unknown + 100, "{report:?}");
}

#[test]
fn a_cluster_on_slow_disks_or_long_links_elects_a_leader_that_stays() {
    for slow in [(500_000, 0), (0, 400_000)] {
        let mut plan = Plan::draw(&options(1));
        (plan.nodes, plan.spares, plan.chaos_us) = (3, 0, 0);
        plan.strikes.clear();
        plan.rates.slow_leader = 0;
        (plan.rates.slow_sync, plan.rates.slow_round_trip) = slow;
        let report = run_plan(LedgerWorkload, &plan);
        assert_eq!(report.elections, 2);
    }
}

/// An even seed throttles the leader, and an odd one delays its applier.
#[test]
fn a_slow_leader_is_replaced_only_with_the_setting() {
    for (seed, setting) in [(2, 1), (1, 1), (2, 0), (1, 0)] {
        let mut plan = quiet(seed, &[]);
        plan.rates.hand_over_when_slow = setting;
        let mut world = World::new(LedgerWorkload, plan);
        assert_eq!(world.run(2_000_000, |_| false), Ok(false));
        assert_eq!(world.check_slow_leader(), Ok(()));
        assert_eq!(world.report().elections, 1 + setting);
    }
}

#[test]
fn the_router_breaks_no_invariant() {
    let report = run(RouterWorkload, &options(2_000));
    assert!(report.acked > 0, "{report:?}");
}

#[test]
fn a_store_on_disk_breaks_no_invariant() {
    let (mut syncs, mut installs) = (0, 0);
    for seed in [2, 0, 1] {
        let mut plan = Plan::draw(&options(seed));
        plan.rates.snapshot_every = 64;
        let report = run_plan(DiskLedgerWorkload, &plan);
        syncs += report.snapshots;
        installs += report.installs;
        if by_tier(installs > 0, false) {
            break;
        }
    }
    assert!(syncs > 0 && installs > 0, "{syncs} and {installs}");
}

#[test]
fn a_plan_parses_back_from_its_script() {
    for seed in 0..200 {
        let plan = Plan::draw(&options(seed));
        let text = plan.to_string();
        assert_eq!(text.parse(), Ok(plan), "{text}");
    }
}

#[test]
fn a_wrong_script_is_refused_with_line_and_reason() {
    let script = Plan::draw(&options(1)).to_string();
    let damaged =
        |from: &str, to: &str| script.replacen(from, to, 1).parse::<Plan>().expect_err("it is wrong").to_string();
    assert_eq!(damaged("seed 1", "seed one"), "line 1: `one` is not a number");
    assert_eq!(damaged("nodes", "knots"), "line 2: unknown name `knots`");
    assert!(damaged("latency", "# latency").contains("are required"));
    let tail = |line: &str| format!("{script}{line}").parse::<Plan>().expect_err("the last line is wrong").why;
    assert_eq!(tail("at 5 hail 1 other 1 for 1 draw 1"), "unknown fault `hail`");
    assert!(tail("at 5 kill").contains("a fault is"));
    assert!(tail("what is this").contains("unknown line"));
}

/// Each script is a failure reduced to its cause; its first lines name the bug.
#[test]
fn scripts_of_bugs_that_were_found_break_no_invariant() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sim");
    let mut run_here = 0;
    for file in std::fs::read_dir(folder).expect("the scripts are there") {
        let path = file.expect("a file").path();
        let text = std::fs::read_to_string(&path).expect("readable");
        let mut plan: Plan = text.parse().expect("a script");
        plan.truth_every = by_tier(97, plan.truth_every);
        // `cargo test` leaves the scripts with many commands to `.ci/run`.
        if plan.rates.proposals.start < by_tier(50_000, 0) {
            continue;
        }

        let machine = text.lines().find_map(|line| line.strip_prefix("# machine "));
        let ran = match machine {
            Some("registers") => simulate_plan(RegisterWorkload, &plan),
            Some("router") => simulate_plan(RouterWorkload, &plan),
            Some("disk") => simulate_plan(DiskLedgerWorkload, &plan),
            _ => simulate_plan(LedgerWorkload, &plan),
        };
        if let Err(failure) = ran {
            panic!("{}: {failure}", path.display());
        }
        run_here += 1;
    }

    assert!(run_here > 0);
}

/// A ledger that mistakes one command for another, on some nodes only.
#[derive(Clone, Default)]
struct Flawed {
    ledger: Ledger,
    flawed: bool,
}

impl StateMachine for Flawed {
    type Command = u64;
    type Response = u64;
    type View = <Ledger as StateMachine>::View;

    fn encode(command: &u64, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Ledger::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<u64, CommandError> {
        Ledger::decode(payload)
    }

    fn apply(&mut self, context: &ApplyContext, command: u64) -> u64 {
        let wrong = self.flawed && command == 40;
        self.ledger.apply(context, command + u64::from(wrong))
    }

    fn view(&self) -> std::sync::Arc<Self::View> {
        self.ledger.view()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.ledger.freeze()
    }

    fn restore(&mut self, reader: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        self.ledger.restore(reader)
    }

    fn digest(&self) -> u128 {
        self.ledger.digest()
    }
}

/// All state machines but the first three are flawed.
struct FlawedAfterRestart {
    starts: Cell<u64>,
}

/// Each run counts its own starts.
impl Clone for FlawedAfterRestart {
    fn clone(&self) -> Self {
        Self { starts: Cell::new(0) }
    }
}

impl Workload for FlawedAfterRestart {
    type Machine = Flawed;

    fn machine(&self) -> Flawed {
        self.starts.set(self.starts.get() + 1);
        Flawed { flawed: self.starts.get() > 3, ..Flawed::default() }
    }

    fn command(&self, id: u64, _: &mut Random) -> u64 {
        id
    }
}

#[test]
fn a_flawed_machine_is_found_and_the_failure_shrinks() {
    let workload = FlawedAfterRestart { starts: Cell::new(0) };
    let plans = (0..100).map(|seed| Plan::draw(&SimOptions { nodes: Some(3), ..options(seed) }));
    // Spare nodes could get the three sound machines, and leave a flawed majority to outvote a sound member.
    let busy = plans.filter(|plan| plan.strikes() > 20 && plan.spares == 0);
    // Only the first restart matters, which three runs find out.
    let mut strikes = [(FaultKind::Kill, Target::Node(1)); 12];
    strikes[..3].fill((FaultKind::Isolate, Target::Node(2)));
    let plans = by_tier(vec![quiet(1, &strikes)], busy.collect());

    let failure = plans.into_iter().find_map(|plan| simulate_plan(workload.clone(), &plan).err());
    let failure = failure.expect("the digests differ");
    // A node that replays the flawed command together with a quorum's digest stops before the simulator compares it.
    assert_matches!(failure.kind().as_str(), "state_machine_safety" | "divergence_detected", "{failure}");

    let small = shrink(&workload, &failure, by_tier(3, 60));
    assert_eq!(small.kind(), failure.kind(), "{small}");
    let few = failure.plan.strikes() / 4;
    assert!(small.plan.strikes() < few, "{}", small.plan);

    let again = simulate_plan(workload.clone(), &small.plan).expect_err("it still fails");
    assert_eq!(again.kind(), failure.kind());
}

/// Three nodes without other faults than these, some heartbeats apart.
fn quiet(seed: u64, strikes: &[(FaultKind, Target)]) -> Plan {
    let mut plan = Plan::draw(&options(seed));
    plan.nodes = 3;
    plan.spares = 0;
    plan.rates.heal();
    plan.rates.snapshot_every = 0;
    plan.rates.slow_leader = 0;

    let at = (0..).map(|nth| 2_000_000 + nth * 400_000);
    plan.chaos_us = 5_000_000;
    let strikes = at.zip(strikes).map(|(at, (fault, target))| Strike {
        at,
        fault: *fault,
        target: *target,
        other: 1,
        long: 0,
        draw: 0,
    });
    plan.strikes = strikes.collect();
    plan
}

#[test]
fn a_fault_that_waits_for_an_install_comes_only_with_one() {
    let strikes = [(FaultKind::Isolate, Target::Node(1)), (FaultKind::Kill, Target::Installing)];
    for (snapshot_every, kills) in [(8, 1), (0, 0)] {
        let mut plan = quiet(8, &strikes);
        plan.rates.snapshot_every = snapshot_every;
        plan.rates.proposals = 3_000..4_000;
        plan.rates.work = 0..1;
        // The node returns in time to get a snapshot before the run ends.
        plan.chaos_us = by_tier(2_000_000, 5_000_000);
        (plan.strikes[0].at, plan.strikes[1].at) = by_tier((800_000, 900_000), (2_000_000, 2_400_000));
        plan.strikes[0].long = by_tier(800_000, 2_000_000);
        let report = run_plan(LedgerWorkload, &plan);
        assert_eq!(report.faults.of(FaultKind::Kill), kills, "{plan}");
    }
}

/// The checks fail a run in which a replica with a correct state stops, and one in which the diverged
/// replica does not.
#[test]
fn a_replica_whose_state_diverges_stops_and_no_other_does() {
    let nodes = (1..=by_tier(1, 3)).map(|node| (node, Target::Node(node)));
    for (seed, target) in nodes.chain([(4, Target::Leader)]) {
        let plan = quiet(seed, &[(FaultKind::Diverge, target)]);
        let mut world = World::new(LedgerWorkload, plan.clone());
        let found = world.run(10_000_000, |world| world.diverged_found == 1);
        assert_eq!(found, Ok(true), "{plan}");
        let report = run_plan(LedgerWorkload, &plan);
        assert_eq!(report.faults.of(FaultKind::Diverge), 1);
    }
}

/// All state machines stop at the command, the cluster skips it, and they continue.
#[test]
fn a_command_that_cannot_be_applied_is_skipped() {
    let plan = quiet(5, &[(FaultKind::Poison, Target::Leader)]);
    let mut world = World::new(LedgerWorkload, plan.clone());
    let stopped = world.run(10_000_000, |world| world.stopped_at().is_some());
    assert_eq!(stopped, Ok(true), "{plan}");
    run_plan(LedgerWorkload, &plan);
    run_plan(RegisterWorkload, &plan);
}

/// Node by node, with one downgrade in between. The level rises once all nodes know it; a node that is
/// downgraded afterwards is refused until it is upgraded again.
#[test]
fn a_cluster_rolls_from_one_release_to_the_next() {
    let up = |node| (FaultKind::Upgrade, Target::Node(node));
    let down = |node| (FaultKind::Downgrade, Target::Node(node));
    let plan = quiet(6, &[up(1), up(2), down(1), up(3), up(1), down(2)]);
    let mut world = World::new(LedgerWorkload, plan.clone());
    let level = |world: &World<LedgerWorkload>| {
        let configuration = world.invariants.committed_configuration();
        configuration.map_or(0, |(_, configuration)| configuration.feature_level)
    };
    assert_eq!(world.run(3_500_000, |world| level(world) == 5), Ok(false));
    assert_eq!(world.run(3_990_000, |world| level(world) == 5), Ok(true));
    let report = run_plan(LedgerWorkload, &plan);
    assert_eq!(report.faults.of(FaultKind::Upgrade), 4);
}

#[test]
fn commands_pass_others_at_overloaded_leaders_and_keep_the_promised_orders() {
    let mut plan = quiet(9, &[(FaultKind::Kill, Target::Leader)]);
    plan.rates.apply_cost = 15_000;
    plan.rates.proposals = 8_000..12_000;
    plan.strikes[0].at = 5_000_000;
    let mut world = World::new(LedgerWorkload, plan);
    assert_eq!(world.run(10_000_000, |_| false), Ok(false));
    assert!(world.report().elections > 1);
    let passed = world.clients.check_order(&world.invariants);
    assert_matches!(passed, Ok(5..));
}

#[test]
fn snapshots_fall_within_runs_and_break_no_invariant() {
    let mut plan = quiet(3, &[(FaultKind::Kill, Target::Leader); 3]);
    plan.rates.snapshot_every = 8;
    plan.rates.job_entries = 1;
    plan.rates.runs = 100;
    let is_within_run = |world: &World<LedgerWorkload>| {
        world.hosts.iter().filter_map(|host| host.process.as_deref()).any(|process| {
            let snapshot = process.context.published().snapshot;
            snapshot.is_some_and(|last| process.driver.log().is_within_run(last.index))
        })
    };
    assert_eq!(World::new(LedgerWorkload, plan.clone()).run(plan.chaos_us, is_within_run), Ok(true));
    run_plan(LedgerWorkload, &plan);
}

/// Each step of writing a snapshot takes two seconds.
#[test]
fn commands_are_answered_while_a_snapshot_takes_seconds() {
    let mut plan = quiet(7, &[]);
    plan.rates.snapshot_every = 16;
    plan.rates.snapshots = 2_000_000..2_000_001;
    let mut world = World::new(LedgerWorkload, plan);
    assert_eq!(world.run(2_000_000, |_| false), Ok(false));
    while world.counted.snapshots == 0 {
        let (end, before) = (world.now + 500_000, world.clients.acked);
        assert!(end < 20_000_000, "no snapshot is taken");
        assert_eq!(world.run(end, |_| false), Ok(false));
        let acked = world.clients.acked - before;
        assert!(acked > 5, "{acked} commands are answered until {end}");
    }
}

/// The monotonic clock may have missed a pause of the machine.
#[test]
fn a_step_of_the_wall_clock_ends_a_lease_until_the_next_heartbeats() {
    let mut world = World::new(LedgerWorkload, quiet(8, &[]));
    let leased = |world: &World<LedgerWorkload>| {
        let mut processes = world.hosts.iter().filter_map(|host| host.process.as_deref());
        processes.any(|process| process.context.lease_index(|| process.last_burst).is_some())
    };
    for _ in 0..2 {
        assert_eq!(world.run(world.now + 2_000_000, leased), Ok(true));
        let leader = world.leader().expect("a leader");
        world.host(leader).skew += 1_000_000;
        let ended = world.run(world.now + 60_000, |world| !leased(world));
        assert_eq!(ended, Ok(true));
    }
}

#[test]
fn a_follower_on_an_old_copy_of_its_directory_repairs_itself() {
    let copies = [1, 2].map(|node| (FaultKind::OldCopy, Target::Node(node)));
    for seed in by_tier(1..2, 0..3) {
        let mut plan = quiet(seed, &copies);
        plan.strikes.iter_mut().for_each(|strike| strike.long = 300_000);
        let report = run_plan(LedgerWorkload, &plan);
        let put_back = report.faults.of(FaultKind::OldCopy);
        assert!(put_back > 0 && report.rejoined == put_back, "{report:?}");
    }
}
