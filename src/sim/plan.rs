//! What decides a run: a seed, the rates of random faults, and the faults that occur at a given time.
//!
//! A plan is drawn from a seed before the run, so a fault can be removed from it without moving the
//! others: that is how a failing run is made small.
//!
//! Each seed leaves out about half of the kinds of faults, which is known as swarm testing. A quarter of the faults hit
//! the leader. Others wait until a node installs a snapshot or is in a certain state, and successive seeds go through
//! all pairs of fault and state.
//!
//! A plan prints as a script, one fact a line; `#` begins a comment. A fault is
//! `at TIME FAULT TARGET other OFFSET for LONG draw NUMBER`, times in microseconds.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use super::faults::{FaultKind, NodeState};
use super::options::SimOptions;
use crate::types::random::Random;
use crate::types::{Micros, NodeId};

/// Rates of faults of messages, per mille, before each link's own factor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkRates {
    pub(crate) drop: u64,
    pub(crate) duplicate: u64,
    pub(crate) delay: u64,
    pub(crate) reorder: u64,
    pub(crate) stale_epoch: u64,
    pub(crate) replay: u64,
    pub(crate) full: u64,
    pub(crate) latency: Range<Micros>,
}

/// Rates and durations that hold for the whole run. Each seed leaves some faults out, so that none hides
/// another (swarm testing).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rates {
    pub(crate) links: LinkRates,
    pub(crate) sync: Range<Micros>,
    pub(crate) prepare: Range<Micros>,
    pub(crate) apply: Range<Micros>,
    /// What the state machine takes for each entry, and reports to admission. With 0 it reports nothing.
    pub(crate) apply_cost: Micros,
    /// The most entries of a job of the applier; 0 = as usual. Few make snapshots fall within frames.
    pub(crate) job_entries: u64,
    pub(crate) proposals: Range<Micros>,
    /// The largest error of a clock's rate, parts per million.
    pub(crate) clock_ppm: u64,
    /// A snapshot is taken after this many entries; 0 = never.
    pub(crate) snapshot_every: u64,
    /// How long a step of writing or reading one takes.
    pub(crate) snapshots: Range<Micros>,
    /// The additional time of a large background task: a state that is frozen, written, checked or
    /// restored, a segment that is prepared or removed, a log that is repaired.
    pub(crate) work: Range<Micros>,
    /// How long syncs and round trips take in the last phase, in which the cluster is slow; 0 = as usual.
    pub(crate) slow_sync: Micros,
    pub(crate) slow_round_trip: Micros,
    /// 1 if the nodes have the setting of that name.
    pub(crate) hand_over_when_slow: u64,
    /// 1 if the run has a phase in which only the leader is slow.
    pub(crate) slow_leader: u64,
    /// Proposals in a thousand that go to any node, which forwards them unless it leads.
    pub(crate) forward: u64,
    /// Turns of clients in a thousand that submit a run. With any, clients with sessions send batches too.
    pub(crate) runs: u64,
}

/// The node that a fault is injected into.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Node(NodeId),
    /// The leader of the highest term; node 1 without a leader.
    Leader,
    /// The first node that is in this state, then or later.
    In(NodeState),
    /// The first node that restores a snapshot from a peer, then or later.
    Installing,
}

/// One fault that is injected at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Strike {
    pub(crate) at: Micros,
    pub(crate) fault: FaultKind,
    pub(crate) target: Target,
    /// The other end of a link, as an offset from the target.
    pub(crate) other: u64,
    /// How long the fault lasts.
    pub(crate) long: Micros,
    /// Decides everything else.
    pub(crate) draw: u64,
}

/// Everything that decides a run: the same plan and workload give the same run, bit for bit. It prints
/// as the script that [`str::parse`] reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Seed of every stream of randomness.
    pub seed: u64,
    /// How many nodes.
    pub nodes: usize,
    /// Further nodes that are no members at first.
    pub spares: usize,
    /// How long faults last, microseconds of virtual time.
    pub chaos_us: Micros,
    /// See [`SimOptions::truth_every`].
    pub truth_every: u64,
    pub(crate) rates: Rates,
    pub(crate) strikes: Vec<Strike>,
}

/// Faults after those of messages that a plan draws by other rules.
const DRAWN_APART: [FaultKind; 9] = [
    FaultKind::OldCopy,
    FaultKind::Throttle,
    FaultKind::SplitLearners,
    FaultKind::SplitJoint,
    FaultKind::ClockRate,
    FaultKind::Diverge,
    FaultKind::Poison,
    FaultKind::Upgrade,
    FaultKind::Downgrade,
];

/// Faults that can be injected into a node in any state.
const AIMED: &[FaultKind] = &[
    FaultKind::Isolate,
    FaultKind::Deaf,
    FaultKind::Unheard,
    FaultKind::Mute,
    FaultKind::ClassCut,
    FaultKind::ClassSlow,
    FaultKind::Clog,
    FaultKind::Reset,
    FaultKind::Pause,
    FaultKind::Kill,
    FaultKind::PowerCut,
    FaultKind::Subset,
    FaultKind::SyncKeep,
    FaultKind::SyncRevert,
    FaultKind::ReadError,
    FaultKind::Stall,
    FaultKind::DiskFull,
    FaultKind::SlowApply,
];
/// Faults that wait for an install: it loses its leader, its process or its disk.
const AT_INSTALLS: [FaultKind; 8] = [
    FaultKind::Isolate,
    FaultKind::Deaf,
    FaultKind::Pause,
    FaultKind::Kill,
    FaultKind::PowerCut,
    FaultKind::Subset,
    FaultKind::Stall,
    FaultKind::DiskFull,
];
/// States that a fault can wait for.
const STATES: [NodeState; 5] =
    [NodeState::Blank, NodeState::Follower, NodeState::PreCandidate, NodeState::Candidate, NodeState::Leader];
/// Faults of a plan that wait for a state.
const AIMED_EACH: u64 = 3;

/// Typical times between faults.
const PACES: [Micros; 4] = [40_000, 150_000, 600_000, 2_000_000];
/// The longest fault.
const LONGEST: Micros = 1_500_000;
/// Commands of a long run, about: reading back a long log would take most of the time.
const MOST_COMMANDS: u64 = 3_000;

impl Plan {
    /// The plan of a seed.
    pub fn draw(options: &SimOptions) -> Self {
        let seed = options.seed;
        let mut random = Random::named(seed, "nodes", 0);
        let drawn = if random.chance(300) { 5 } else { 3 };
        let nodes = options.nodes.unwrap_or(drawn);
        let mut random = Random::named(seed, "swarm", 0);
        let spares = if random.chance(500) { 2 } else { 0 };
        let all = (nodes + spares) as u64;
        let chaos = options.chaos_us;

        let mut rates = Rates::draw(&mut random, chaos);
        rates.draw_snapshots(&mut Random::named(seed, "snapshots", 0));
        rates.draw_work(&mut Random::named(seed, "work", 0));
        rates.draw_apply_cost(&mut Random::named(seed, "apply cost", 0));
        rates.draw_job_entries(&mut Random::named(seed, "job entries", 0));
        rates.draw_slowness(&mut Random::named(seed, "slowness", 0));
        rates.draw_forwarding(&mut Random::named(seed, "forwarding", 0));
        rates.runs = rate(&mut Random::named(seed, "runs", 0), 100);

        let mut strikes = strikes(&mut random, all, chaos);
        let mut random = Random::named(seed, "diverge", 0);
        if random.chance(300) {
            strikes.push(diverges(&mut random, nodes as u64, chaos));
        }
        let mut random = Random::named(seed, "poison", 0);
        if random.chance(200) {
            let target = Target::Leader;
            strikes.push(once(FaultKind::Poison, target, &mut random, chaos));
        }

        let mut random = Random::named(seed, "sides", 0);
        if random.chance(400) {
            strikes.extend(role_partitions(&mut random, all, chaos));
        }
        strikes.extend(aimed(seed, chaos));
        let mut random = Random::named(seed, "unsynced", 0);
        if random.chance(300) {
            strikes.extend(stalled_power_cuts(&mut random, nodes as u64, chaos));
        }

        let mut random = Random::named(seed, "installs", 0);
        if rates.snapshot_every > 0 {
            strikes.extend((0..random.below(4)).map(|_| at_install(&mut random, chaos)));
        }
        let mut random = Random::named(seed, "releases", 0);
        if random.chance(300) {
            strikes.extend(releases(&mut random, all, chaos));
        }
        let mut random = Random::named(seed, "old copies", 0);
        if random.chance(200) {
            strikes.extend((0..3).map(|_| old_copy(&mut random, nodes as u64, chaos)));
        }

        let mut random = Random::named(seed, "slow nodes", 0);
        rates.hand_over_when_slow = random.chance(600).into();
        rates.slow_leader = random.chance(200).into();
        if random.chance(250) {
            strikes.push(throttled_leader(&mut random, chaos));
        }

        Self { seed, nodes, spares, chaos_us: chaos, truth_every: options.truth_every, rates, strikes }
    }

    /// The number of faults that are injected at a given time.
    pub fn strikes(&self) -> usize {
        self.strikes.len()
    }
}

impl Rates {
    fn draw(random: &mut Random, chaos: Micros) -> Self {
        let links = LinkRates {
            drop: rate(random, 100),
            duplicate: rate(random, 200),
            delay: rate(random, 100),
            reorder: rate(random, 500),
            stale_epoch: rate(random, 500),
            replay: rate(random, 100),
            full: rate(random, 100),
            latency: slow(random, 8_000),
        };

        let rarest = chaos / MOST_COMMANDS;
        let proposals = slow(random, 20_000);
        Self {
            links,
            sync: slow(random, 6_000),
            prepare: slow(random, 40_000),
            apply: slow(random, 3_000),
            apply_cost: 0,
            job_entries: 0,
            proposals: proposals.start.max(rarest)..proposals.end.max(rarest * 2),
            clock_ppm: if random.chance(500) { 20_000 } else { 0 },
            snapshot_every: 0,
            snapshots: 50..1_000,
            work: 0..1,
            slow_sync: 0,
            slow_round_trip: 0,
            hand_over_when_slow: 0,
            slow_leader: 0,
            forward: 0,
            runs: 0,
        }
    }

    fn draw_slowness(&mut self, random: &mut Random) {
        let sync = random.within(&(80_000..500_001));
        let round_trip = random.within(&(150_000..400_001));
        (self.slow_sync, self.slow_round_trip) = match random.below(12) {
            0 => (sync, 0),
            1 => (0, round_trip),
            2 => (sync / 2, round_trip / 2),
            _ => return,
        };
        // Stretched timeouts also meet faults. At the full slowness, these would be over before the first election.
        if random.chance(400) {
            self.slow_down(3);
        }
    }

    /// Makes disks and links slow, with the drawn times divided by `divisor`.
    pub(crate) fn slow_down(&mut self, divisor: u64) {
        let about = |time: Micros| time * 9 / 10..time + 1;
        if self.slow_sync > 0 {
            self.sync = about(self.slow_sync / divisor);
        }
        if self.slow_round_trip > 0 {
            self.links.latency = about(self.slow_round_trip / 2 / divisor);
        }
    }

    fn draw_snapshots(&mut self, random: &mut Random) {
        if random.chance(600) {
            self.snapshot_every = 8 << random.below(6);
            self.snapshots = slow(random, 20_000);
        }
    }

    fn draw_job_entries(&mut self, random: &mut Random) {
        if self.apply_cost == 0 && random.chance(400) {
            self.job_entries = random.within(&(1..4));
        }
    }

    /// Most of these costs are more than the clients' pace allows, so that the leader is overloaded.
    fn draw_apply_cost(&mut self, random: &mut Random) {
        if random.chance(250) {
            self.apply_cost = random.within(&(3_000..25_000));
        }
    }

    fn draw_forwarding(&mut self, random: &mut Random) {
        if random.chance(500) {
            self.forward = random.within(&(200..800));
        }
    }

    fn draw_work(&mut self, random: &mut Random) {
        if random.chance(300) {
            self.work = 0..50_000 << random.below(6);
        }
    }

    /// Ends all faults; only large background tasks still take long.
    pub(crate) fn heal(&mut self) {
        self.links = LinkRates { latency: 50..1_000, ..LinkRates::default() };
        self.sync = 50..2_000;
        self.prepare = 50..5_000;
        self.apply = 10..200;
        self.apply_cost = 0;
        self.job_entries = 0;
        self.snapshots = 50..1_000;
        self.proposals = 10_000..30_000;
    }
}

// The faults below are drawn from random streams of their own, so that others do not depend on them.

/// A fault at any time, without duration.
fn once(fault: FaultKind, target: Target, random: &mut Random, chaos: Micros) -> Strike {
    Strike { at: 1 + random.below(chaos.max(1)), fault, target, other: 1, long: 0, draw: random.next() }
}

/// The state of one node is corrupted.
fn diverges(random: &mut Random, nodes: u64, chaos: Micros) -> Strike {
    let target = if random.chance(400) { Target::Leader } else { Target::Node(1 + random.below(nodes)) };
    once(FaultKind::Diverge, target, random, chaos)
}

/// An early leader lacks processor time for as long as the faults last, since it takes seconds to notice that.
fn throttled_leader(random: &mut Random, chaos: Micros) -> Strike {
    let target = Target::In(NodeState::Leader);
    Strike { long: chaos, ..once(FaultKind::Throttle, target, random, chaos / 4) }
}

/// The directory of a node is copied, and put back later.
fn old_copy(random: &mut Random, nodes: u64, chaos: Micros) -> Strike {
    let target = Target::Node(1 + random.below(nodes));
    Strike { long: 20_000 + random.below(LONGEST / 2), ..once(FaultKind::OldCopy, target, random, chaos) }
}

/// Changes of members, each with a partition between the members concerned.
fn role_partitions(random: &mut Random, nodes: u64, chaos: Micros) -> Vec<Strike> {
    let changes = [FaultKind::Join, FaultKind::Remove, FaultKind::Replace, FaultKind::Promote, FaultKind::Demote];
    let mut strikes = Vec::new();
    for _ in 0..1 + random.below(4) {
        let change = random.pick(&changes).unwrap_or(FaultKind::Remove);
        let node = Target::Node(1 + random.below(nodes));
        let change = once(change, node, random, chaos);
        let kind = random.pick(&[FaultKind::SplitJoint, FaultKind::SplitJoint, FaultKind::SplitLearners]);
        strikes.push(Strike {
            // The partition waits until the configuration is joint.
            at: change.at.saturating_sub(1).max(1),
            long: 50_000 + random.below(LONGEST),
            ..once(kind.unwrap_or(FaultKind::SplitJoint), Target::Leader, random, chaos)
        });
        strikes.push(change);
    }
    strikes
}

/// Power cuts at the end of a stall of the disk: otherwise one rarely meets several batches that are not synced.
fn stalled_power_cuts(random: &mut Random, nodes: u64, chaos: Micros) -> Vec<Strike> {
    let mut strikes = Vec::new();
    for _ in 0..1 + random.below(4) {
        let node = Target::Node(1 + random.below(nodes));
        let cut = once(FaultKind::Subset, node, random, chaos);
        let long = 20_000 + random.below(200_000);
        strikes.push(Strike { at: cut.at.saturating_sub(long).max(1), fault: FaultKind::Stall, long: long + 1, ..cut });
        strikes.push(cut);
    }
    strikes
}

/// A fault of a node in the middle of an install, which a fault at a random time rarely meets.
fn at_install(random: &mut Random, chaos: Micros) -> Strike {
    let fault = random.pick(&AT_INSTALLS).unwrap_or(FaultKind::Isolate);
    Strike { long: random.below(LONGEST), ..once(fault, Target::Installing, random, chaos) }
}

/// Pairs of a fault and a state. Consecutive seeds go through all pairs: drawn at random, a fault rarely
/// meets a state that lasts for milliseconds.
fn aimed(seed: u64, chaos: Micros) -> impl Iterator<Item = Strike> {
    let mut random = Random::named(seed, "aimed", 0);
    let pairs = (AIMED.len() * STATES.len()) as u64;
    (0..AIMED_EACH).map(move |nth| {
        let pair = (seed.wrapping_mul(AIMED_EACH).wrapping_add(nth) % pairs) as usize;
        let fault = AIMED[pair / STATES.len()];
        let state = STATES[pair % STATES.len()];
        Strike {
            other: 1 + random.below(8),
            long: random.below(LONGEST) >> random.below(6),
            ..once(fault, Target::In(state), &mut random, chaos)
        }
    })
}

/// A rolling upgrade, node by node. Some nodes are left out, some are downgraded.
fn releases(random: &mut Random, nodes: u64, chaos: Micros) -> Vec<Strike> {
    let mut strikes = Vec::new();
    for node in 1..=nodes {
        if random.chance(850) {
            strikes.push(once(FaultKind::Upgrade, Target::Node(node), random, chaos));
        }
        if random.chance(250) {
            strikes.push(once(FaultKind::Downgrade, Target::Node(node), random, chaos));
        }
    }
    strikes
}

fn rate(random: &mut Random, most: u64) -> u64 {
    if random.chance(500) { 1 + random.below(most) } else { 0 }
}

fn slow(random: &mut Random, most: Micros) -> Range<Micros> {
    let start = 10 + random.below(most / 4);
    start..start + 1 + random.below(most)
}

fn strikes(random: &mut Random, nodes: u64, chaos: Micros) -> Vec<Strike> {
    let kinds = FaultKind::ALL.iter().copied().filter(|kind| *kind >= FaultKind::Cut && !DRAWN_APART.contains(kind));
    let kinds: Vec<_> = kinds.filter(|_| random.chance(500)).collect();
    let pace = random.pick(&PACES).unwrap_or(150_000);

    let mut strikes = Vec::new();
    let mut at = 1_000;
    while at < chaos {
        let node = Target::Node(1 + random.below(nodes));
        let leader = random.chance(250);
        let strike = Strike {
            at,
            fault: random.pick(&kinds).unwrap_or(FaultKind::Reset),
            target: if leader { Target::Leader } else { node },
            other: 1 + random.below(nodes.max(2) - 1),
            // Mostly short, or the cluster would never have a leader.
            long: random.below(LONGEST) >> random.below(6),
            draw: random.next(),
        };
        strikes.push(strike);
        at += 1 + random.within(&(pace / 4..pace * 2));
    }
    strikes
}

// ---- scripts ----

/// Why a script cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {why}")]
pub struct ScriptError {
    /// The line, from 1 on; 0 if something is missing.
    pub line: usize,
    /// What is wrong.
    pub why: String,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}", self.seed)?;
        writeln!(f, "nodes {}", self.nodes)?;
        writeln!(f, "spares {}", self.spares)?;
        writeln!(f, "chaos {}", self.chaos_us)?;
        writeln!(f, "truth-every {}", self.truth_every)?;
        let mut rates = self.rates.clone();
        for (name, rate) in numbers(&mut rates) {
            writeln!(f, "{name} {rate}")?;
        }
        for (name, range) in ranges(&mut rates) {
            writeln!(f, "{name} {}..{}", range.start, range.end)?;
        }
        self.strikes.iter().try_for_each(|strike| writeln!(f, "{strike}"))
    }
}

impl fmt::Display for Strike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.at;
        let fault = self.fault.name();
        write!(f, "at {at} {fault} ")?;
        match self.target {
            Target::Node(node) => write!(f, "{node}")?,
            Target::Leader => f.write_str("leader")?,
            Target::In(state) => write!(f, "next-{}", state.name())?,
            Target::Installing => f.write_str("next-installing")?,
        }
        let other = self.other;
        let long = self.long;
        let draw = self.draw;
        write!(f, " other {other} for {long} draw {draw}")
    }
}

/// All rates that are single numbers, by name.
pub(super) fn numbers(rates: &mut Rates) -> [(&'static str, &mut u64); 17] {
    let links = &mut rates.links;
    [
        (FaultKind::Drop.name(), &mut links.drop),
        (FaultKind::Duplicate.name(), &mut links.duplicate),
        (FaultKind::Delay.name(), &mut links.delay),
        (FaultKind::Reorder.name(), &mut links.reorder),
        (FaultKind::StaleEpoch.name(), &mut links.stale_epoch),
        (FaultKind::Replay.name(), &mut links.replay),
        (FaultKind::Full.name(), &mut links.full),
        (FaultKind::ClockRate.name(), &mut rates.clock_ppm),
        ("apply-cost", &mut rates.apply_cost),
        ("job-entries", &mut rates.job_entries),
        ("snapshot-every", &mut rates.snapshot_every),
        ("hand-over-when-slow", &mut rates.hand_over_when_slow),
        ("slow-leader", &mut rates.slow_leader),
        ("slow-sync", &mut rates.slow_sync),
        ("slow-round-trip", &mut rates.slow_round_trip),
        ("forward", &mut rates.forward),
        ("runs", &mut rates.runs),
    ]
}

fn ranges(rates: &mut Rates) -> [(&'static str, &mut Range<Micros>); 7] {
    [
        ("latency", &mut rates.links.latency),
        ("sync", &mut rates.sync),
        ("prepare", &mut rates.prepare),
        ("apply", &mut rates.apply),
        ("proposals", &mut rates.proposals),
        ("snapshots", &mut rates.snapshots),
        ("work", &mut rates.work),
    ]
}

impl FromStr for Plan {
    type Err = ScriptError;

    fn from_str(text: &str) -> Result<Self, ScriptError> {
        let mut plan = Self {
            seed: 0,
            nodes: 0,
            spares: 0,
            chaos_us: 0,
            truth_every: 1,
            rates: Rates { snapshots: 50..1_000, work: 0..1, ..Rates::default() },
            strikes: Vec::new(),
        };

        for (line, text) in (1..).zip(text.lines()) {
            let words: Vec<_> = text.split_whitespace().collect();
            plan.read(&words).map_err(|why| ScriptError { line, why })?;
        }

        let why = if !(1..=9).contains(&plan.nodes) {
            "`nodes` must be from 1 to 9"
        } else if ranges(&mut plan.rates).iter().any(|(_, range)| range.is_empty()) {
            "`latency`, `sync`, `prepare`, `apply` and `proposals` are required"
        } else {
            return Ok(plan);
        };
        let why = why.to_owned();
        Err(ScriptError { line: 0, why })
    }
}

impl Plan {
    fn read(&mut self, words: &[&str]) -> Result<(), String> {
        match words {
            [] => {}
            [first, ..] if first.starts_with('#') => {}
            ["seed", seed] => self.seed = number(seed)?,
            ["nodes", nodes] => self.nodes = number(nodes)? as usize,
            ["spares", spares] => self.spares = number(spares)? as usize,
            ["chaos", chaos] => self.chaos_us = number(chaos)?,
            ["truth-every", every] => self.truth_every = number(every)?,
            ["at", strike @ ..] => self.strikes.push(read_strike(strike)?),
            [name, value] => self.read_rate(name, value)?,
            _ => return Err(format!("unknown line: `{}`", words.join(" "))),
        }
        Ok(())
    }

    fn read_rate(&mut self, name: &str, value: &str) -> Result<(), String> {
        for (known, rate) in numbers(&mut self.rates) {
            if known == name {
                *rate = number(value)?;
                return Ok(());
            }
        }
        let Some((_, range)) = ranges(&mut self.rates).into_iter().find(|(known, _)| *known == name) else {
            return Err(format!("unknown name `{name}`"));
        };
        let (start, end) = value.split_once("..").ok_or_else(|| format!("`{value}` is not a range"))?;
        *range = number(start)?..number(end)?;
        Ok(())
    }
}

fn read_strike(words: &[&str]) -> Result<Strike, String> {
    let [at, fault, target, "other", other, "for", long, "draw", draw] = words else {
        return Err("a fault is `at TIME FAULT TARGET other N for TIME draw N`".to_owned());
    };
    Ok(Strike {
        at: number(at)?,
        fault: FaultKind::named(fault).ok_or_else(|| format!("unknown fault `{fault}`"))?,
        target: match *target {
            "leader" => Target::Leader,
            "next-installing" => Target::Installing,
            node => match node.strip_prefix("next-") {
                Some(state) => Target::In(NodeState::named(state).ok_or_else(|| format!("unknown state `{state}`"))?),
                None => Target::Node(number(node)?),
            },
        },
        other: number(other)?,
        long: number(long)?,
        draw: number(draw)?,
    })
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("`{text}` is not a number"))
}
