//! What became of the calls. All times are in seconds.

use std::collections::BTreeMap;
use std::ops::Range;

use tonic::Code;

use crate::calls::Call;

use crate::table::thousands;

/// A rate is sustained if 99 % of its calls succeed within this time after they were due.
pub(crate) const LATENCY_LIMIT: f64 = 0.05;
/// A call is in time if it succeeds within this time after it was due. It is the default deadline of the nodes.
pub(crate) const DEADLINE: f64 = 5.0;

pub(crate) struct Outcome {
    pub(crate) call: Call,
    pub(crate) due: f64,
    /// How much later the generator got to it.
    pub(crate) lag: f64,
    pub(crate) ended: f64,
    /// The status, if the call has ended.
    pub(crate) code: Option<Code>,
}

/// The calls of a span of time.
pub(crate) struct Summary {
    /// The successful answers a second that arrived within the span.
    pub(crate) answered: f64,
    /// The successful answers a second that arrived within the span and were in time.
    pub(crate) in_time: f64,
    /// Of the calls that were due within the span: the sorted latencies of the successful ones, and the number of the
    /// others by their status.
    latencies: Vec<f64>,
    failed: BTreeMap<Option<i32>, usize>,
}

impl Summary {
    pub(crate) fn of(outcomes: &[Outcome], span: Range<f64>) -> Self {
        let mut arrived = 0.0;
        let mut latencies = Vec::new();
        let mut failed = BTreeMap::new();
        let mut in_time = 0.0;
        for outcome in outcomes {
            if outcome.code == Some(Code::Ok) && span.contains(&outcome.ended) {
                arrived += 1.0;
                in_time += f64::from(outcome.ended - outcome.due <= DEADLINE);
            }
            match outcome.code {
                _ if !span.contains(&outcome.due) => {}
                Some(Code::Ok) => latencies.push(outcome.ended - outcome.due),
                code => *failed.entry(code.map(i32::from)).or_default() += 1,
            }
        }
        latencies.sort_by(f64::total_cmp);
        Self {
            answered: arrived / (span.end - span.start),
            in_time: in_time / (span.end - span.start),
            latencies,
            failed,
        }
    }

    /// The latency of the successful calls at a percentile. It is not a number if there were none.
    pub(crate) fn percentile(&self, percent: usize) -> f64 {
        let at = self.latencies.len() * percent / 100;
        self.latencies.get(at).copied().unwrap_or(f64::NAN)
    }

    pub(crate) fn refused(&self) -> usize {
        self.failed.values().sum()
    }

    /// The statuses of the refused calls, as in "12 as `Unavailable`".
    pub(crate) fn reasons(&self) -> String {
        let each = self.failed.iter().map(|(code, count)| match code {
            Some(code) => format!("{} as `{:?}`", thousands(*count as f64), Code::from(*code)),
            None => format!("{} without an answer", thousands(*count as f64)),
        });
        each.collect::<Vec<_>>().join(", ")
    }

    /// The share of all calls that succeeded within `limit`.
    pub(crate) fn share_within(&self, limit: f64) -> f64 {
        let in_time = self.latencies.partition_point(|latency| *latency <= limit);
        in_time as f64 / (self.latencies.len() + self.refused()).max(1) as f64
    }
}
