//! A cluster is offered more than it can answer, for longer than a lease lasts.

use tonic::Code;

use crate::calls::Kind;
use crate::generator::Fleet;
use crate::options::{Options, Side};
use crate::outcomes::{LATENCY_LIMIT, Outcome, Summary};
use crate::report::{Table, thousands};
use crate::servers::NODES;

/// The rates during the overload, and before and after it, as multiples of the base rate.
const OVERLOAD: f64 = 1.5;
const USUAL: f64 = 0.5;
/// A sidecar is lost after these seconds without a heartbeat.
const LEASE: f64 = 30.0;
/// The time after the overload is judged in this many steps.
const STEPS: u32 = 20;

/// `base_rate` is the most calls a second that this side has answered under rising load.
pub(crate) fn run(side: &Side, base_rate: f64, options: &Options) -> Table {
    let mut fleet = Fleet::start(side, options);
    // During the overload the fleet makes its usual mixture. Before and after it, it commits less often.
    fleet.grow_to(OVERLOAD * base_rate);
    let (services, term) = (fleet.metric(0, "services"), fleet.metric(0, "term"));
    fleet.offer(USUAL * base_rate);
    fleet.run_for(options.warm_up());
    let phases = [
        (USUAL, options.seconds),
        (OVERLOAD, options.overload_seconds),
        (USUAL, 2.0 * options.seconds),
    ];
    let [(before, usual_memory), (during, peak), (after, late_peak)] =
        phases.map(|(load, seconds)| {
            fleet.offer(load * base_rate);
            let (start, mut memory) = (fleet.now(), 0.0);
            while fleet.now() < start + seconds {
                fleet.run_for(0.1);
                memory = fleet.servers.memory().into_iter().fold(memory, f64::max);
            }
            (start..fleet.now(), memory / f64::from(1 << 20))
        });
    let outcomes = fleet.finish();
    let left = (0..NODES).map(|node| fleet.metric(node, "services")).min();
    let expired = services.saturating_sub(left.unwrap_or_default());
    let lost = lost_sidecars(&outcomes, fleet.sidecars, before.start, after.end);
    let (usual, overloaded) = (
        Summary::of(&outcomes, before),
        Summary::of(&outcomes, during),
    );

    // Latency is usual again once every later step has a p99 within the limit, or within twice the p99 before.
    let limit = LATENCY_LIMIT.max(2.0 * usual.percentile(99));
    let step = (after.end - after.start) / f64::from(STEPS);
    let last_slow = (0..STEPS).rfind(|nth| {
        let start = after.start + f64::from(*nth) * step;
        Summary::of(&outcomes, start..start + step).share_within(limit) < 0.99
    });
    let recovery = match last_slow.map_or(0, |nth| nth + 1) {
        STEPS => format!("not within {:.1} s", after.end - after.start),
        steps => format!("after {:.1} s", f64::from(steps) * step),
    };

    let latency = |calls: &Summary| {
        let [p50, p99] = [50, 99].map(|it| calls.percentile(it) * 1e3);
        format!("{p50:.1} ms, {p99:.1} ms")
    };
    let share = overloaded.answered / base_rate * 100.0;
    let offered = thousands(OVERLOAD * base_rate);
    let reasons = Some(overloaded.reasons()).filter(|it| !it.is_empty());
    let rows = [
        ("base rate, calls a second", thousands(base_rate)),
        (
            "offered, calls a second",
            format!("{offered} for {} s", options.overload_seconds),
        ),
        (
            "answered, calls a second",
            format!(
                "{} ({share:.0} % of the base rate)",
                thousands(overloaded.answered)
            ),
        ),
        (
            "refused calls",
            reasons.unwrap_or_else(|| "none".to_owned()),
        ),
        (
            "p50 and p99 before, at half of the base rate",
            latency(&usual),
        ),
        ("p50 and p99 of the answered calls", latency(&overloaded)),
        (
            "expired leases of services",
            format!("{expired} of {}", thousands(services as f64)),
        ),
        (
            "lost sidecars",
            format!("{lost} of {}", thousands(fleet.sidecars.into())),
        ),
        ("new terms", (fleet.metric(0, "term") - term).to_string()),
        (
            "memory of a node, before and at most",
            format!("{usual_memory:.0} MiB, {:.0} MiB", peak.max(late_peak)),
        ),
        ("latency is usual again", recovery),
    ];
    Table::of_pairs(["overload", &side.name], rows)
}

/// Counts the sidecars that went for a lease without an acknowledged heartbeat, between `start` and `end`.
fn lost_sidecars(outcomes: &[Outcome], sidecars: u32, start: f64, end: f64) -> usize {
    let mut heard = vec![(None, false); sidecars as usize];
    let heartbeats = outcomes.iter().filter(|it| it.call.kind == Kind::Heartbeat);
    for outcome in heartbeats.filter(|it| it.code == Some(Code::Ok)) {
        let (last, was_lost) = &mut heard[outcome.call.sidecar as usize];
        *was_lost |= outcome.ended - last.unwrap_or(start) > LEASE;
        *last = Some(outcome.ended);
    }
    let lost = heard
        .iter()
        .filter(|(last, was_lost)| *was_lost || end - last.unwrap_or(start) > LEASE);
    lost.count()
}
