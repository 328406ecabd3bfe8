//! Commands above 2 MiB in the simulator.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::sim::clients::Route;
use crate::sim::world::World;
use crate::sim::{ForwardResult, Ledger, LedgerWorkload, Plan, Random, SimOptions, Workload, simulate};
use crate::state_machine::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};
use crate::types::test_tier::by_tier;
use crate::wal::Crash;

const LARGE: usize = (2 << 20) + (128 << 10);

/// A ledger whose commands state their size.
#[derive(Default)]
struct Padded(Ledger);

impl StateMachine for Padded {
    type Command = (u64, usize);
    type Response = u64;
    type View = <Ledger as StateMachine>::View;

    fn encode(&(id, bytes): &(u64, usize), out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend_from_slice(&id.to_le_bytes().repeat(bytes / 8));
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<(u64, usize), CommandError> {
        Ok((Ledger::decode(payload)?, payload.len()))
    }

    fn apply(&mut self, context: &ApplyContext, (id, _): (u64, usize)) -> u64 {
        self.0.apply(context, id)
    }

    fn view(&self) -> Arc<Self::View> {
        self.0.view()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.0.freeze()
    }

    fn restore(&mut self, reader: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        self.0.restore(reader)
    }

    fn digest(&self) -> u128 {
        self.0.digest()
    }
}

/// One in `every` commands has `bytes`.
#[derive(Clone)]
struct Sizes {
    every: u64,
    bytes: usize,
    stated: usize,
    /// Whether such a command got its response.
    was_answered: Arc<AtomicBool>,
}

impl Sizes {
    fn new(every: u64, bytes: usize) -> Self {
        Self { every, bytes, stated: bytes, was_answered: Arc::default() }
    }
}

impl Workload for Sizes {
    type Machine = Padded;

    fn machine(&self) -> Padded {
        Padded::default()
    }

    fn command(&self, id: u64, _: &mut Random) -> (u64, usize) {
        (id, if id.is_multiple_of(self.every) { self.bytes } else { 8 })
    }

    fn max_command_bytes(&self) -> usize {
        self.stated
    }

    fn check(&self, id: u64, position: u64, response: &u64) -> Result<(), String> {
        if id.is_multiple_of(self.every) {
            self.was_answered.store(true, Ordering::Relaxed);
        }
        LedgerWorkload.check(id, position, response)
    }
}

/// Three nodes on links that delay and repeat messages. Only the test proposes.
fn cluster(workload: Sizes, strikes: &str) -> World<Sizes> {
    let script = format!(
        "seed 1\nnodes 3\ntruth-every 97\ndelay 5\nduplicate 50\nlatency 1000..2000\nsync 100..900
        prepare 100..9000\napply 100..900\nproposals 90000..99000\n{strikes}"
    );
    let mut world = World::new(workload, script.parse::<Plan>().expect("a script"));
    world.proposing = false;
    run_until(&mut world, World::has_converged);
    world
}

#[track_caller]
fn run_until(world: &mut World<Sizes>, done: impl Fn(&World<Sizes>) -> bool) {
    assert_eq!(world.check_soon("it does not happen", done), Ok(()));
}

/// Proposes at the leader and at a follower, and returns the leader.
fn propose_at_both(world: &mut World<Sizes>) -> u64 {
    let leader = world.leader().expect("a leader");
    for node in [leader, leader % 3 + 1] {
        assert_eq!(world.propose(node, Route::Forward), Ok(()));
    }
    leader
}

#[test]
fn large_commands_at_leaders_and_followers_survive_faults() {
    let mut world = cluster(Sizes::new(1, by_tier(LARGE, 16 << 20)), "");
    let leader = propose_at_both(&mut world);
    // The other follower has to catch up.
    world.crash_for((leader + 1) % 3 + 1, Crash::Kill, 500_000);
    run_until(&mut world, |world| world.clients.acked == 2);
    assert_eq!(world.report().forwarded(ForwardResult::Applied), 1);

    let leader = propose_at_both(&mut world);
    assert_eq!(world.run(world.now + 50, |_| false), Ok(false));
    world.crash_for(leader, Crash::Subset(7), 100_000);
    assert_eq!(world.check_survival(), Ok(()));
    run_until(&mut world, |world| world.leader().is_some() && world.has_converged());
    let report = world.report();
    assert_eq!((report.unknown, report.forwarded(ForwardResult::Lost)), (2, 1));
}

#[test]
fn seeds_with_large_commands_break_no_invariant() {
    for seed in by_tier(3, 0)..4 {
        let options = SimOptions { chaos_us: 3_000_000, truth_every: 97, ..SimOptions::new(seed) };
        let workload = Sizes::new(100, LARGE);
        simulate(workload.clone(), &options).unwrap_or_else(|failure| panic!("{failure}"));
        assert!(workload.was_answered.load(Ordering::Relaxed), "seed {seed}");
    }
}

#[test]
fn large_commands_are_refused_until_all_nodes_have_the_setting() {
    let upgrades =
        [(1, 1), (1, 2), (3_000_000, 3)].map(|(at, node)| format!("at {at} upgrade {node} other 1 for 0 draw 0\n"));
    let mut world = cluster(Sizes::new(1, LARGE), &upgrades.concat());
    propose_at_both(&mut world);
    run_until(&mut world, World::has_converged);
    assert_eq!((world.clients.acked, world.clients.unknown), (0, 0));
    assert!(world.report().faults.forwarded.is_empty());
    run_until(&mut world, |world| {
        let members = world.invariants.committed_configuration();
        members.is_some_and(|(_, members)| members.feature_level == 6) && world.has_converged()
    });
    propose_at_both(&mut world);
    run_until(&mut world, |world| world.clients.acked == 2);
}

#[test]
fn a_command_above_the_stated_size_fails_the_run_and_names_the_method() {
    let workload = Sizes { stated: 0, ..Sizes::new(1, 9 << 10) };
    let failure = simulate(workload, &SimOptions::new(1)).expect_err("too large");
    assert!(failure.what.contains("max_command_bytes"), "{failure}");
}
