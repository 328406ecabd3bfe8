//! Seeded runs: faults for some time, then recovery, and the invariants.
//!
//! `CONVEYOR_SIM_SEEDS=n` runs n times as many seeds, `CONVEYOR_SIM_SEED=s` only that one, and
//! `CONVEYOR_SIM_TRACE=1` prints every event.

use super::super::{Change, Class, Input};
use super::cores::{Cores, MS, T_MAX};
use super::net::Faults;
use crate::types::test_tier::by_tier;
use crate::types::{Micros, NodeId};

/// Prints the seed if the test panics.
pub(super) struct Named(pub(super) u64);

impl Drop for Named {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed: CONVEYOR_SIM_SEED={}", self.0);
        }
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn for_seeds(from: u64, count: u64, mut run: impl FnMut(u64)) {
    if let Some(seed) = number("CONVEYOR_SIM_SEED") {
        return run(seed);
    }
    let count = count * number("CONVEYOR_SIM_SEEDS").unwrap_or(1).max(1);
    for seed in from..from + count {
        let _named = Named(seed);
        run(seed);
    }
}

fn faults(bed: &mut Cores) -> Faults {
    let pick = |bed: &mut Cores, choices: &[u64]| {
        choices[bed.rng.between(0, choices.len() as u64) as usize]
    };
    Faults {
        drop: pick(bed, &[0, 0, 20, 200]),
        duplicate: pick(bed, &[0, 100, 500]),
        reorder: pick(bed, &[0, 100, 500]),
        replay: pick(bed, &[0, 0, 100]),
        refuse: pick(bed, &[0, 100, 500]),
        delay: (200, pick(bed, &[1, 5, 30]) * MS),
        disk: (100, pick(bed, &[1, 5, 100]) * MS),
    }
}

/// Injects faults.
struct Nemesis {
    wipes_left: usize,
}

impl Nemesis {
    fn strike(&mut self, bed: &mut Cores) {
        let count = bed.nodes.len() as u64;
        let node = self.target(bed);
        let other = bed.rng.between(1, count + 1);
        match bed.rng.between(0, 14) {
            0..=2 => self.toggle(bed, node),
            3 => bed
                .ids()
                .filter(|id| bed.is_up(*id))
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|id| bed.crash(id)),
            4 => bed.partition(&[node]),
            5 => bed.partition(&[node, other]),
            6 | 7 => match bed.rng.between(0, 4) {
                0 => bed.net.cut_class(node, other, Class::Control),
                1 => bed.net.cut_class(node, other, Class::Data),
                _ => bed.net.cut(node, other),
            },
            8 | 9 => bed.net.mend(),
            10 => {
                bed.hang_up(node, other);
                if node != other {
                    bed.connect_soon(node, other);
                }
            }
            11 => bed.node_mut(node).disk_lag = bed.rng.between(0, 2 * T_MAX),
            12 => bed.node_mut(node).frozen_until = bed.now + bed.rng.between(0, 3 * T_MAX),
            _ => self.wipe(bed, node),
        }
        self.revive(bed);
    }

    /// Half of the faults hit the leader.
    fn target(&self, bed: &mut Cores) -> NodeId {
        let leads = |node: &NodeId| bed.is_up(*node) && bed.core(*node).is_leader();
        let leader = bed.ids().find(leads);
        let any = bed.rng.between(1, bed.nodes.len() as u64 + 1);
        leader.filter(|_| bed.chance(500)).unwrap_or(any)
    }

    fn toggle(&mut self, bed: &mut Cores, node: NodeId) {
        if bed.is_up(node) {
            bed.crash(node);
        } else {
            bed.start(node);
        }
    }

    fn wipe(&mut self, bed: &mut Cores, node: NodeId) {
        if self.wipes_left > 0 && bed.ghost.committed() > 0 {
            self.wipes_left -= 1;
            bed.wipe(node);
            bed.start(node);
        }
    }

    /// Restarts nodes, so that most of them run.
    fn revive(&mut self, bed: &mut Cores) {
        for node in bed.ids() {
            if !bed.is_up(node) && bed.chance(400) {
                bed.start(node);
            }
            if bed.node(node).disk_lag > 0 && bed.chance(300) {
                bed.node_mut(node).disk_lag = 0;
            }
        }
    }
}

/// Proposals and faults for some time, with `operate` between them.
fn chaos(bed: &mut Cores, time: Micros, wipes_left: usize, operate: fn(&mut Cores)) {
    let end = bed.now + time;
    let mut nemesis = Nemesis { wipes_left };
    let pace = [60, 150, 400][bed.rng.between(0, 3) as usize] * MS;
    let mut strike_at = bed.now;
    while bed.now < end {
        let pause = bed.rng.between(0, 40 * MS);
        bed.run_for(pause);
        for node in bed.ids() {
            let count = bed.rng.between(1, 8) as u32;
            bed.propose(node, count);
        }
        operate(bed);
        if bed.now >= strike_at {
            strike_at = bed.now + bed.rng.between(0, 2 * pace);
            nemesis.strike(bed);
        }
    }
}

pub(super) fn heal(bed: &mut Cores) {
    bed.faults = Faults::NONE;
    bed.net.mend();
    for node in bed.ids() {
        bed.node_mut(node).disk_lag = 0;
        bed.node_mut(node).frozen_until = 0;
        bed.start(node);
    }
    for a in bed.ids() {
        for b in a + 1..=bed.nodes.len() as NodeId {
            bed.connect_soon(a, b);
        }
    }
}

/// The leader, if a quorum follows it.
pub(super) fn leader(bed: &Cores) -> Option<NodeId> {
    bed.ids().find(|node| {
        let Some(core) = bed
            .node(*node)
            .core
            .as_ref()
            .filter(|core| core.is_leader())
        else {
            return false;
        };
        let follows = |who: crate::types::ReplicaId| {
            let other = bed.node(who.node);
            other.id == who
                && other.core.as_ref().is_some_and(|other| {
                    other.leader() == Some(*node) && other.term() == core.term()
                })
        };
        core.configuration()
            .is_some_and(|configuration| configuration.is_quorum(follows))
    })
}

fn voters(bed: &Cores) -> Vec<NodeId> {
    let member = |node: &NodeId| !bed.core(*node).is_blank();
    bed.ids().filter(member).collect()
}

pub(super) fn converged(bed: &Cores) -> bool {
    let Some(leader) = leader(bed) else {
        return false;
    };
    let last = bed.core(leader).last().index;
    voters(bed).iter().all(|node| {
        let (core, disk) = (bed.core(*node), &bed.node(*node).disk);
        core.commit() == last
            && disk.durable.hash_at(last) == bed.node(leader).disk.live.hash_at(last)
            && core.last().index == last
    })
}

/// Without faults: a leader, equal logs, and a new proposal commits.
pub(super) fn recovers(bed: &mut Cores) {
    heal(bed);
    let elected = bed.run_while(10 * T_MAX, |bed| leader(bed).is_some());
    assert!(elected, "no leader within 10 election timeouts");
    assert!(bed.run_while(10 * T_MAX, converged), "logs stay unequal");
    let leads = leader(bed).expect("just seen");
    let before = bed.ghost.committed();
    bed.propose(leads, 1);
    let done = bed.run_while(10 * T_MAX, |bed| {
        bed.ghost.committed() > before && converged(bed)
    });
    assert!(done, "a fresh proposal does not commit");
    let term = bed.core(leads).term();
    bed.run_for(3 * T_MAX);
    assert_eq!(
        bed.core(leads).term(),
        term,
        "leadership changes without a cause"
    );
}

fn run(seed: u64) -> Cores {
    let mut bed = Cores::blank(seed, [3, 3, 3, 5, 1][(seed % 5) as usize]);
    bed.faults = faults(&mut bed);
    let wipes = bed.rng.between(0, (bed.nodes.len() as u64).div_ceil(2)) as usize;
    chaos(&mut bed, 3_000 * MS, wipes, |_| ());
    recovers(&mut bed);
    bed
}

#[test]
fn s_invariants_hold_and_the_cluster_recovers_on_every_seed() {
    let (mut events, mut committed, mut elections) = (0, 0, 0);
    for_seeds(0, by_tier(30, 300), |seed| {
        let bed = run(seed);
        events += bed.events;
        committed += bed.ghost.committed();
        elections += bed.ghost.elections();
    });
    eprintln!("{events} events, {committed} committed, {elections} elections");
}

/// Something that an operator, a client or a driver tells a node, mostly the leader.
fn operate(bed: &mut Cores) {
    let [any, other] = [(); 2].map(|()| bed.rng.between(1, bed.nodes.len() as u64 + 1));
    let node = leader(bed).filter(|_| bed.chance(700)).unwrap_or(any);
    let core = bed.node(node).core.as_ref();
    let Some(members) = core.and_then(|core| core.configuration()).cloned() else {
        return;
    };
    let change = |change| Input::Change {
        expected: None,
        changes: vec![change],
    };
    let input = match bed.rng.between(0, 16) {
        0..=2 => {
            let mut member = members.member(other).expect("none is removed").clone();
            member.priority = bed.rng.between(0, 4) as u32;
            change(Change::Update(member))
        }
        3 | 4 if members.incoming.len() > 2 => change(Change::Demote(other)),
        5 => change(Change::Promote(other)),
        6 | 7 => Input::HandOver {
            to: bed.chance(700).then_some(other),
        },
        8 | 9 => Input::Read { id: bed.now },
        10 => Input::DiskStalls(bed.chance(300)),
        11 => Input::NoRoom(bed.chance(200)),
        12 if bed.chance(300) => Input::Quarantine { index: 1 },
        _ => return bed.take_snapshot(node),
    };
    bed.feed(node, input, None);
    bed.settle_or_burst(node);
    bed.check_against_restart(node);
}

/// All logs are equal, a voter of the highest priority leads, and no work is pending.
fn at_rest(bed: &Cores) -> bool {
    let idle = |node| bed.core(node).in_use().iter().all(|(_, count)| *count == 0);
    let Some(core) = leader(bed).map(|node| bed.core(node)) else {
        return false;
    };
    let members = core.configuration().expect("a leader has one");
    let highest = members.incoming.iter().map(|voter| voter.priority).max();
    let own = members.incoming.iter().find(|it| it.replica == core.me());
    let settled = members.promotions.is_empty() && members.outgoing.is_empty();
    settled && own.map(|own| own.priority) == highest && converged(bed) && bed.ids().all(idle)
}

#[test]
fn s_the_cluster_comes_to_rest_after_snapshots_transfers_and_changes_of_members() {
    let mut installs = 0;
    for_seeds(15_000, 18, |seed| {
        let mut bed = Cores::blank(seed, [3, 4, 5][(seed % 3) as usize]);
        bed.audited = true;
        bed.run_for(T_MAX);
        bed.faults = faults(&mut bed);
        chaos(&mut bed, 3_000 * MS, 0, operate);
        for node in bed.ids() {
            if bed.is_up(node) && bed.core(node).quarantined().is_some() {
                bed.crash(node);
            }
        }
        heal(&mut bed);
        for node in bed.ids() {
            bed.feed(node, Input::DiskStalls(false), None);
            bed.feed(node, Input::NoRoom(false), None);
        }
        bed.run_for(2 * T_MAX);
        assert!(bed.run_while(60 * T_MAX, at_rest), "it never rests");
        recovers(&mut bed);
        for node in bed.ids() {
            let (id, index) = (bed.now, bed.ghost.committed());
            bed.feed(node, Input::Read { id }, None);
            let served = |bed: &Cores| bed.node(node).reads.contains(&(id, index));
            assert!(bed.run_while(T_MAX, served), "node {node} serves no read");
        }
        installs += bed.installs;
    });
    assert!(installs > 0 || number("CONVEYOR_SIM_SEED").is_some());
}

/// One fixed run, with a power cut of one node after each of its events.
#[test]
fn a_crash_after_every_event_breaks_no_promise() {
    for node in 1..=3 {
        for event in 0..120 {
            let _named = Named(event);
            let mut bed = Cores::blank(2, 3);
            bed.faults.disk = (3 * MS, 6 * MS);
            bed.run_while(3 * T_MAX, |bed| bed.events == event / 2);
            bed.ids().for_each(|leader| bed.propose(leader, 2));
            bed.run_while(3 * T_MAX, |bed| bed.events == event);
            bed.crash(node);
            bed.run_for(T_MAX / 3);
            bed.start(node);
            recovers(&mut bed);
        }
    }
}

#[test]
fn a_seed_replays_exactly() {
    for_seeds(7, 3, |seed| assert_eq!(run(seed).trace, run(seed).trace));
}

/// Only the old leader has the final configuration, so it refuses the other voter, whose joint one needs its vote.
#[test]
fn a_leader_that_is_cut_off_while_it_leaves_is_elected_to_finish_that() {
    for leave in [Change::Demote, Change::Remove] {
        let mut bed = Cores::blank(1, 2);
        bed.run_for(3 * T_MAX);
        let first = leader(&bed).expect("a leader");
        let (other, joint) = (3 - first, bed.core(first).last().index + 1);
        let change = Input::Change {
            expected: None,
            changes: vec![leave(first)],
        };
        bed.feed(first, change, None);
        assert!(bed.run_while(T_MAX, |bed| bed.node(other).disk.live.last() == joint));
        bed.net.cut(first, other);
        bed.run_for(3 * T_MAX);
        assert_eq!(bed.core(first).last().index, joint + 1);
        heal(&mut bed);
        assert!(bed.run_while(100 * T_MAX, |bed| leader(bed) == Some(other)));
        // It knows now that it has left.
        bed.net.cut(first, other);
        bed.run_for(3 * T_MAX);
        assert!(!bed.core(first).may_campaign());
    }
}
