//! Seeded runs: faults for some time, then recovery, and the invariants.
//!
//! `CONVEYOR_SIM_SEEDS=n` runs n times as many seeds, `CONVEYOR_SIM_SEED=s` only that one, and
//! `CONVEYOR_SIM_TRACE=1` prints every event.

use super::super::{Change, Class, Input};
use super::support::cores::{Cores, MS, T_MAX};
use super::support::net::Faults;
use crate::types::test_tier::by_tier;
use crate::types::{LogId, Micros, NodeId};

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

fn faults(cores: &mut Cores) -> Faults {
    let pick = |cores: &mut Cores, choices: &[u64]| choices[cores.rng.between(0, choices.len() as u64) as usize];
    Faults {
        drop: pick(cores, &[0, 0, 20, 200]),
        duplicate: pick(cores, &[0, 100, 500]),
        reorder: pick(cores, &[0, 100, 500]),
        replay: pick(cores, &[0, 0, 100]),
        refuse: pick(cores, &[0, 100, 500]),
        delay: (200, pick(cores, &[1, 5, 30]) * MS),
        disk: (100, pick(cores, &[1, 5, 100]) * MS),
    }
}

/// Injects faults.
struct Nemesis {
    wipes_left: usize,
}

impl Nemesis {
    fn strike(&mut self, cores: &mut Cores) {
        let count = cores.nodes.len() as u64;
        let node = self.target(cores);
        let other = cores.rng.between(1, count + 1);
        match cores.rng.between(0, 14) {
            0..=2 => self.toggle(cores, node),
            3 => {
                cores.ids().filter(|id| cores.is_up(*id)).collect::<Vec<_>>().into_iter().for_each(|id| cores.crash(id))
            }
            4 => cores.partition(&[node]),
            5 => cores.partition(&[node, other]),
            6 | 7 => match cores.rng.between(0, 4) {
                0 => cores.net.cut_class(node, other, Class::Control),
                1 => cores.net.cut_class(node, other, Class::Data),
                _ => cores.net.cut(node, other),
            },
            8 | 9 => cores.net.mend(),
            10 => {
                cores.hang_up(node, other);
                if node != other {
                    cores.connect_soon(node, other);
                }
            }
            11 => cores.node_mut(node).disk_lag = cores.rng.between(0, 2 * T_MAX),
            12 => cores.node_mut(node).frozen_until = cores.now + cores.rng.between(0, 3 * T_MAX),
            _ => self.wipe(cores, node),
        }

        self.revive(cores);
    }

    /// Half of the faults hit the leader.
    fn target(&self, cores: &mut Cores) -> NodeId {
        let leads = |node: &NodeId| cores.is_up(*node) && cores.core(*node).is_leader();
        let leader = cores.ids().find(leads);
        let any = cores.rng.between(1, cores.nodes.len() as u64 + 1);
        leader.filter(|_| cores.chance(500)).unwrap_or(any)
    }

    fn toggle(&mut self, cores: &mut Cores, node: NodeId) {
        if cores.is_up(node) {
            cores.crash(node);
        } else {
            cores.start(node);
        }
    }

    fn wipe(&mut self, cores: &mut Cores, node: NodeId) {
        if self.wipes_left > 0 && cores.observer.committed() > 0 {
            self.wipes_left -= 1;
            cores.wipe(node);
            cores.start(node);
        }
    }

    /// Restarts nodes, so that most of them run.
    fn revive(&mut self, cores: &mut Cores) {
        for node in cores.ids() {
            if !cores.is_up(node) && cores.chance(400) {
                cores.start(node);
            }
            if cores.node(node).disk_lag > 0 && cores.chance(300) {
                cores.node_mut(node).disk_lag = 0;
            }
        }
    }
}

/// Proposals and faults for some time, with `operate` between them.
fn chaos(cores: &mut Cores, time: Micros, wipes_left: usize, mut operate: impl FnMut(&mut Cores)) {
    let end = cores.now + time;
    let mut nemesis = Nemesis { wipes_left };
    let pace = [60, 150, 400][cores.rng.between(0, 3) as usize] * MS;
    let mut strike_at = cores.now;

    while cores.now < end {
        let pause = cores.rng.between(0, 40 * MS);
        cores.run_for(pause);
        for node in cores.ids() {
            let count = cores.rng.between(1, 8) as u32;
            cores.propose(node, count);
        }
        operate(cores);

        if cores.now >= strike_at {
            strike_at = cores.now + cores.rng.between(0, 2 * pace);
            nemesis.strike(cores);
        }
    }
}

pub(super) fn heal(cores: &mut Cores) {
    cores.faults = Faults::NONE;
    cores.net.mend();
    for node in cores.ids() {
        cores.node_mut(node).disk_lag = 0;
        cores.node_mut(node).frozen_until = 0;
        cores.start(node);
    }
    for a in cores.ids() {
        for b in a + 1..=cores.nodes.len() as NodeId {
            cores.connect_soon(a, b);
        }
    }
}

/// The leader, if a quorum follows it.
pub(super) fn leader(cores: &Cores) -> Option<NodeId> {
    cores.ids().find(|node| {
        let Some(core) = cores.node(*node).core.as_ref().filter(|core| core.is_leader()) else {
            return false;
        };
        let follows = |who: crate::types::ReplicaId| {
            let other = cores.node(who.node);
            other.id == who
                && other.core.as_ref().is_some_and(|other| other.leader() == Some(*node) && other.term() == core.term())
        };
        core.configuration().is_some_and(|configuration| configuration.is_quorum(follows))
    })
}

fn voters(cores: &Cores) -> Vec<NodeId> {
    let member = |node: &NodeId| !cores.core(*node).is_blank();
    cores.ids().filter(member).collect()
}

pub(super) fn converged(cores: &Cores) -> bool {
    let Some(leader) = leader(cores) else {
        return false;
    };
    let last = cores.core(leader).last().index;
    voters(cores).iter().all(|node| {
        let (core, disk) = (cores.core(*node), &cores.node(*node).disk);
        core.commit() == last
            && disk.durable.hash_at(last) == cores.node(leader).disk.live.hash_at(last)
            && core.last().index == last
    })
}

/// Without faults: a leader, equal logs, and a new proposal commits.
pub(super) fn recovers(cores: &mut Cores) {
    heal(cores);
    let elected = cores.run_while(10 * T_MAX, |cores| leader(cores).is_some());
    assert!(elected, "no leader within 10 election timeouts");
    assert!(cores.run_while(10 * T_MAX, converged), "logs stay unequal");
    let leads = leader(cores).expect("just seen");
    let before = cores.observer.committed();
    cores.propose(leads, 1);
    let done = cores.run_while(10 * T_MAX, |cores| cores.observer.committed() > before && converged(cores));
    assert!(done, "a fresh proposal does not commit");
    let term = cores.core(leads).term();
    cores.run_for(3 * T_MAX);
    assert_eq!(cores.core(leads).term(), term, "leadership changes without a cause");
}

fn run(seed: u64) -> Cores {
    let mut cores = Cores::blank(seed, [3, 3, 3, 5, 1][(seed % 5) as usize]);
    cores.faults = faults(&mut cores);
    let wipes = cores.rng.between(0, (cores.nodes.len() as u64).div_ceil(2)) as usize;
    chaos(&mut cores, 3_000 * MS, wipes, |_| ());
    recovers(&mut cores);
    cores
}

#[test]
fn s_invariants_hold_and_the_cluster_recovers_on_every_seed() {
    let (mut events, mut committed, mut elections) = (0, 0, 0);
    for_seeds(0, by_tier(12, 300), |seed| {
        let cores = run(seed);
        events += cores.events;
        committed += cores.observer.committed();
        elections += cores.observer.elections();
    });
    eprintln!("{events} events, {committed} committed, {elections} elections");
}

/// Something that an operator, a client or a driver tells a node, mostly the leader.
fn operate(cores: &mut Cores) {
    let [any, other] = [(); 2].map(|()| cores.rng.between(1, cores.nodes.len() as u64 + 1));
    let node = leader(cores).filter(|_| cores.chance(700)).unwrap_or(any);
    let core = cores.node(node).core.as_ref();
    let Some(members) = core.and_then(|core| core.configuration()).cloned() else {
        return;
    };

    let change = |change| Input::Change { expected: None, changes: vec![change] };
    let input = match cores.rng.between(0, 16) {
        0..=2 => {
            let mut member = members.member(other).expect("none is removed").clone();
            member.priority = cores.rng.between(0, 4) as u32;
            change(Change::Update(member))
        }
        3 | 4 if members.incoming.len() > 2 => change(Change::Demote(other)),
        5 => change(Change::Promote(other)),
        6 | 7 => Input::HandOver { to: cores.chance(700).then_some(other) },
        8 | 9 => Input::Read { id: cores.now },
        10 => Input::DiskStalls(cores.chance(300)),
        11 => Input::NoRoom(cores.chance(200)),
        12 if cores.chance(300) => Input::Quarantine { index: 1 },
        _ => return cores.take_snapshot(node),
    };

    cores.feed(node, input, None);
    cores.settle_or_burst(node);
    cores.check_against_restart(node);
}

/// How often the news of drivers could make a difference.
#[derive(Debug, Default)]
struct News {
    commits: u64,
    imports: u64,
    declines: u64,
}

impl News {
    /// Tells a node what its driver may have heard from another node or from its store. All of it is true.
    fn bring(&mut self, cores: &mut Cores, node: NodeId) {
        let other = cores.rng.between(1, cores.nodes.len() as u64 + 1);
        if !cores.is_up(node) || !cores.is_up(other) {
            return;
        }

        let commit = cores.core(other).commit();
        if let Some(term) = cores.core(other).term_at(commit) {
            let before = cores.core(node).commit();
            cores.call(node, |core, out| core.learn_commit(LogId::new(term, commit), out));
            self.commits += u64::from(cores.core(node).commit() > before);
        }

        if let Some(leader) = leader(cores).filter(|leader| *leader != other) {
            let now = cores.now;
            let fitness = cores.core(other).fitness(now);
            cores.call(leader, |core, out| core.step(now, Input::FitnessOf(other, fitness), out));
            self.declines += u64::from(fitness.declines);
        }

        if let Some(index) = cores.core(node).importing()
            && cores.chance(200)
        {
            cores.feed(node, Input::Applied { index }, None);
            self.imports += 1;
        }

        cores.settle_or_burst(node);
    }
}

/// All logs are equal, a voter of the highest priority leads, and no work is pending.
fn at_rest(cores: &Cores) -> bool {
    let idle = |node| cores.core(node).in_use().iter().all(|(_, count)| *count == 0);
    let Some(core) = leader(cores).map(|node| cores.core(node)) else {
        return false;
    };
    let members = core.configuration().expect("a leader has one");
    let highest = members.incoming.iter().map(|voter| voter.priority).max();
    let own = members.incoming.iter().find(|voter| voter.replica == core.me());
    let settled = members.promotions.is_empty() && members.outgoing.is_empty();
    settled && own.map(|own| own.priority) == highest && converged(cores) && cores.ids().all(idle)
}

#[test]
fn s_the_cluster_comes_to_rest_after_snapshots_transfers_and_changes_of_members() {
    let mut installs = 0;
    let mut news = News::default();
    for_seeds(15_000, by_tier(6, 18), |seed| {
        let mut cores = Cores::blank(seed, [3, 4, 5][(seed % 3) as usize]);
        cores.audited = true;
        cores.has_stores = !seed.is_multiple_of(4);
        cores.run_for(T_MAX);

        cores.faults = faults(&mut cores);
        chaos(&mut cores, 3_000 * MS, 0, |cores| {
            operate(cores);
            cores.ids().for_each(|node| news.bring(cores, node));
        });

        for node in cores.ids() {
            if cores.is_up(node) && cores.core(node).quarantined().is_some() {
                cores.crash(node);
            }
        }
        heal(&mut cores);
        for node in cores.ids() {
            cores.feed(node, Input::DiskStalls(false), None);
            cores.feed(node, Input::NoRoom(false), None);
        }
        cores.run_for(2 * T_MAX);

        // These cores have no applier, and a priority counts only for a voter that has applied as much as its leader.
        cores.run_while(10 * T_MAX, converged);
        for node in cores.ids() {
            let index = cores.core(node).commit();
            cores.feed(node, Input::Applied { index }, None);
        }
        assert!(cores.run_while(50 * T_MAX, at_rest), "it never rests");
        recovers(&mut cores);

        for node in cores.ids() {
            let (id, index) = (cores.now, cores.observer.committed());
            cores.feed(node, Input::Read { id }, None);
            let served = |cores: &Cores| cores.node(node).reads.contains(&(id, index));
            assert!(cores.run_while(T_MAX, served), "node {node} serves no read");
        }
        installs += cores.installs;
    });

    let counts = [installs, news.commits, news.imports, news.declines];
    eprintln!("{installs} installs, {news:?}");
    assert!(!counts.contains(&0) || number("CONVEYOR_SIM_SEED").is_some());
}

/// One fixed run, with a power cut of one node after each of its events.
#[test]
fn a_crash_after_every_event_breaks_no_promise() {
    for node in 1..=3 {
        for event in 0..120 {
            let _named = Named(event);
            let mut cores = Cores::blank(2, 3);
            cores.faults.disk = (3 * MS, 6 * MS);
            cores.run_while(3 * T_MAX, |cores| cores.events == event / 2);
            cores.ids().for_each(|leader| cores.propose(leader, 2));
            cores.run_while(3 * T_MAX, |cores| cores.events == event);
            cores.crash(node);
            cores.run_for(T_MAX / 3);
            cores.start(node);
            recovers(&mut cores);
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
        let mut cores = Cores::blank(1, 2);
        cores.run_for(3 * T_MAX);
        let first = leader(&cores).expect("a leader");
        let (other, joint) = (3 - first, cores.core(first).last().index + 1);

        let change = Input::Change { expected: None, changes: vec![leave(first)] };
        cores.feed(first, change, None);
        assert!(cores.run_while(T_MAX, |cores| cores.node(other).disk.live.last() == joint));
        cores.net.cut(first, other);
        cores.run_for(3 * T_MAX);
        assert_eq!(cores.core(first).last().index, joint + 1);

        heal(&mut cores);
        assert!(cores.run_while(100 * T_MAX, |cores| leader(cores) == Some(other)));

        // The first leader knows now that it has left.
        cores.net.cut(first, other);
        cores.run_for(3 * T_MAX);
        assert!(!cores.core(first).may_campaign());
    }
}
