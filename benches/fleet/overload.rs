//! A cluster with little processor time is offered up to three times what it can answer, for longer than a lease lasts.
//!
//! `cargo bench --bench fleet -- overload` takes these steps for each side:
//!
//! 1. It registers 900 sidecars with 2,700 services, whose leases last 30 s. At etcd, each service renews a lease of
//!    etcd, and all other calls are puts.
//! 2. It limits each node to 0.2 cores, by stopping and continuing its process every 50 ms. That needs no privileges,
//!    and leaves the generator the processor time to offer far more than the nodes answer. Both sides have etcd's
//!    election timeout of 1 to 2 s.
//! 3. It measures the *closed-loop rate*, which is the most that this side answers with 2,048 or with 8,192 calls in
//!    flight. The larger number is left out for a side that could not answer so many within 5 s.
//! 4. It offers 50 and 100 % of that rate for 4 s each, 150 and 200 % for 8 s each, and 300 % for 32 s. The second half
//!    of each step is measured. A call is in time if it succeeds within 5 s.
//! 5. It offers half of that rate for 12 s, and then asks the nodes how many leases are left.
//!
//! If the longest delay in the generator nears a second, the run has measured the generator. Lower
//! `CONVEYOR_FLEET_CORES` then.

use std::ops::Range;

use tonic::Code;

use crate::calls::{Kind, LEASE_SECONDS};
use crate::generator::Fleet;
use crate::options::{Options, Side};
use crate::outcomes::{DEADLINE, LATENCY_LIMIT, Outcome, Summary};
use crate::table::{Table, thousands};
use crate::throttle::Throttle;

/// Each rate as a multiple of the closed-loop rate, and the seconds for which it is offered. Its
/// second half is measured.
const STEPS: [(f64, f64); 5] = [(0.5, 4.0), (1.0, 4.0), (1.5, 8.0), (2.0, 8.0), (3.0, 32.0)];
/// The seconds for which the first rate is offered again afterwards, and the parts in which they are judged.
const RECOVERY: f64 = 12.0;
const RECOVERY_PARTS: u32 = 12;
/// The closed-loop rate is the most that a cluster answers with one of these numbers of calls in flight. With the
/// larger one, the calls of a connection share system calls.
const CLOSED_LOOP_DEPTHS: [usize; 2] = [2048, 8192];
/// The seconds for each of them, of which the last two thirds are measured.
const CLOSED_LOOP_SECONDS: f64 = 6.0;
/// The fleet does not grow with the rate, so that every side has the same leases.
const SIDECARS: u32 = 900;
/// The timeouts of etcd and of Conveyor's operator. The defaults are too short for a node that is stopped most of
/// the time.
const TIMEOUTS: [(&str, &str); 3] = [
    ("CONVEYOR_RAFT__RAFT__HEARTBEAT_INTERVAL_MS", "100"),
    ("CONVEYOR_RAFT__RAFT__ELECTION_TIMEOUT_MIN_MS", "1000"),
    ("CONVEYOR_RAFT__RAFT__ELECTION_TIMEOUT_MAX_MS", "2000"),
];

/// One side under rising overload.
pub(crate) struct Run {
    pub(crate) side: String,
    rows: Vec<(String, String)>,
}

/// A time in which one rate was offered.
struct Step {
    span: Range<f64>,
    /// The most MiB that a node had.
    memory: f64,
    /// The processors that the busiest node kept busy.
    cores: f64,
}

impl Step {
    fn run(fleet: &mut Fleet, offered: f64, seconds: f64) -> Self {
        fleet.offer(offered);
        let start = fleet.now();
        let used_before = fleet.servers.processor_seconds();
        let mut memory = 0.0;
        while fleet.now() < start + seconds {
            fleet.run_for(0.1);
            memory = fleet.servers.memory().into_iter().fold(memory, f64::max);
        }
        let end = fleet.now();
        let used = fleet.servers.processor_seconds().into_iter().zip(used_before);
        let most_used = used.map(|(now, before)| now - before).fold(0.0, f64::max);
        Self { span: start..end, memory: memory / f64::from(1 << 20), cores: most_used / (end - start) }
    }

    fn summary(&self, outcomes: &[Outcome]) -> Summary {
        let middle = self.span.start.midpoint(self.span.end);
        Summary::of(outcomes, middle..self.span.end)
    }
}

pub(crate) fn run(side: &Side, options: &Options) -> Run {
    let (sidecars, depths, time_scale) =
        if options.is_test { (12, [4, 8], 0.01) } else { (SIDECARS, CLOSED_LOOP_DEPTHS, 1.0) };
    let mut fleet = Fleet::start_with(side, options, options.overload_connections, &TIMEOUTS);
    fleet.add_sidecars_with_leases(sidecars);
    let leases = fleet.leases();
    let term = fleet.term();

    let throttle = Throttle::start(fleet.servers.process_ids(), options.cores);
    let closed_loop_rate = closed_loop_rate(&mut fleet, depths, CLOSED_LOOP_SECONDS * time_scale);
    println!("\n{}: a closed-loop rate of {closed_loop_rate:.0} calls a second", side.name);
    let mut offer =
        |multiple: f64, seconds: f64| Step::run(&mut fleet, multiple * closed_loop_rate, seconds * time_scale);
    let steps = STEPS.map(|(multiple, seconds)| offer(multiple, seconds));
    let after = offer(STEPS[0].0, RECOVERY);
    drop(throttle);
    let outcomes = fleet.finish();
    let expired = leases.saturating_sub(fleet.leases());
    let terms = fleet.term() - term;

    let summaries = steps.each_ref().map(|step| step.summary(&outcomes));
    let mut rows = vec![("closed-loop rate, calls a second".to_owned(), thousands(closed_loop_rate))];
    for ((multiple, _), summary) in STEPS.iter().zip(&summaries) {
        let share = summary.in_time / closed_loop_rate * 100.0;
        rows.push((
            format!("answered within 5 s at {} % of that rate, calls a second", multiple * 100.0),
            format!("{} ({share:.0} %)", thousands(summary.in_time)),
        ));
    }
    let [first, .., last] = &steps;
    let [usual, .., overloaded] = &summaries;
    let failed = Some(overloaded.reasons()).filter(|reasons| !reasons.is_empty());
    let lost = lost_sidecars(&outcomes, sidecars, first.span.start..after.span.end);
    let peak = steps.iter().map(|step| step.memory).fold(after.memory, f64::max);
    let lag = outcomes.iter().map(|outcome| outcome.lag).fold(0.0, f64::max);
    let more = [
        ("p50 and p99 at half of that rate", latency(usual)),
        ("p50 and p99 at three times that rate", latency(overloaded)),
        ("calls that failed there", failed.unwrap_or_else(|| "none".to_owned())),
        ("cores of the busiest node there", format!("{:.2}", last.cores)),
        ("expired leases of living services", format!("{expired} of {}", thousands(leases as f64))),
        ("lost sidecars", format!("{lost} of {sidecars}")),
        ("longest heartbeat or renewal", longest_heartbeat(&outcomes, after.span.end)),
        ("new terms", terms.to_string()),
        ("memory of a node, before and at most", format!("{:.0} MiB, {peak:.0} MiB", first.memory)),
        ("latency is usual again", recovery(&outcomes, usual, after.span)),
        ("longest delay in the generator", format!("{:.0} ms", lag * 1e3)),
    ];
    rows.extend(more.map(|(name, value)| (name.to_owned(), value)));
    Run { side: side.name.clone(), rows }
}

/// Has a column for each run.
pub(crate) fn table(runs: &[Run]) -> Table {
    let sides = runs.iter().map(|run| run.side.as_str());
    let heading: Vec<_> = std::iter::once("overload").chain(sides).collect();
    let rows = runs[0].rows.iter().enumerate().map(|(nth, (name, _))| {
        let values = runs.iter().map(|run| run.rows[nth].1.clone());
        std::iter::once(name.clone()).chain(values).collect()
    });
    Table::new(&heading, rows)
}

fn closed_loop_rate(fleet: &mut Fleet, [shallow, deep]: [usize; 2], seconds: f64) -> f64 {
    // On busy cores, the short run of a test may see no answer at all.
    let rate = rate_at(fleet, shallow, seconds).max(1.0);
    // A slow side would answer none of this many calls in time, and begin the first step with their backlog.
    if deep as f64 / rate > DEADLINE {
        return rate;
    }
    rate.max(rate_at(fleet, deep, seconds))
}

/// The calls a second that are answered with `depth` calls in flight.
pub(crate) fn rate_at(fleet: &mut Fleet, depth: usize, seconds: f64) -> f64 {
    fleet.keep_in_flight(depth);
    fleet.run_for(seconds / 3.0);
    let start = fleet.now();
    fleet.run_for(seconds * 2.0 / 3.0);
    let end = fleet.now();
    Summary::of(&fleet.finish(), start..end).answered
}

fn latency(calls: &Summary) -> String {
    let [p50, p99] = [50, 99].map(|percent| calls.percentile(percent) * 1e3);
    if p50.is_nan() {
        return "no answer".to_owned();
    }
    format!("{} ms, {} ms", thousands(p50), thousands(p99))
}

/// The longest time until a heartbeat or renewal ended, whatever its status. The generator does not wait for those that
/// were due after `end`.
fn longest_heartbeat(outcomes: &[Outcome], end: f64) -> String {
    let heartbeats = outcomes.iter().filter(|outcome| outcome.call.kind.keeps_alive() && outcome.due < end);
    let times = heartbeats.map(|outcome| outcome.ended - outcome.due);
    match times.fold(0.0, f64::max) {
        f64::INFINITY => "no answer".to_owned(),
        seconds => format!("{seconds:.1} s"),
    }
}

/// Latency is usual again once every later part of `span` has a p99 within the limit, or within twice the usual one.
fn recovery(outcomes: &[Outcome], usual: &Summary, span: Range<f64>) -> String {
    let limit = LATENCY_LIMIT.max(2.0 * usual.percentile(99));
    let part = (span.end - span.start) / f64::from(RECOVERY_PARTS);
    let last_slow = (0..RECOVERY_PARTS).rfind(|nth| {
        let start = span.start + f64::from(*nth) * part;
        Summary::of(outcomes, start..start + part).share_within(limit) < 0.99
    });
    match last_slow.map_or(0, |nth| nth + 1) {
        RECOVERY_PARTS => format!("not within {:.0} s", span.end - span.start),
        parts => format!("after {:.0} s", f64::from(parts) * part),
    }
}

/// Counts the sidecars that went for a lease without an acknowledged heartbeat within `span`.
fn lost_sidecars(outcomes: &[Outcome], sidecars: u32, span: Range<f64>) -> usize {
    let mut heard = vec![(span.start, false); sidecars as usize];
    for outcome in outcomes {
        if outcome.call.kind == Kind::Heartbeat && outcome.code == Some(Code::Ok) {
            let (last, was_lost) = &mut heard[outcome.call.sidecar as usize];
            *was_lost |= outcome.ended - *last > LEASE_SECONDS;
            *last = outcome.ended.max(*last);
        }
    }
    let is_lost = |(last, was_lost): &(f64, bool)| *was_lost || span.end - last > LEASE_SECONDS;
    heard.into_iter().filter(is_lost).count()
}
