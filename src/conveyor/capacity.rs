//! Warns before the state reaches one of its limits, beyond which commands are rejected.

use std::time::Duration;

use metrics::{describe_gauge, gauge};

use crate::node::{RaftNode, Stale};
use crate::router::{RouterState, limits};
use crate::types::AdviceKind;

const USED: &str = "conveyor_raft_state_limit_used_ratio";
const INTERVAL: Duration = Duration::from_secs(1);
/// The warning begins at this share of a limit.
const WARN_AT: f64 = 0.8;
/// The warning ends below this share, so that a state which hovers at the threshold is not reported again and again.
const CLEAR_BELOW: f64 = 0.75;

/// A limit of the state.
struct Limit {
    /// The label of its metric, as in `conveyor_raft_state_entries`.
    section: &'static str,
    most: usize,
    used: fn(&RouterState) -> usize,
}

const CHECKPOINTS: &str = "service_checkpoints";

const LIMITS: [Limit; 8] = [
    Limit {
        section: CHECKPOINTS,
        most: limits::MAX_CHECKPOINTS as usize,
        used: |state| state.checkpoint_bytes as usize,
    },
    Limit { section: "sidecars", most: limits::MAX_SIDECARS, used: |state| state.sidecars.len() },
    Limit { section: "services", most: limits::MAX_SERVICES, used: |state| state.services.len() },
    Limit { section: "pipelines", most: limits::MAX_PIPELINES, used: |state| state.pipelines.len() },
    Limit { section: "groups", most: limits::MAX_GROUPS, used: |state| state.groups.len() },
    Limit {
        section: "source_offsets",
        most: limits::MAX_OFFSETS,
        used: |state| state.checkpoints.source_offsets.len(),
    },
    Limit { section: "group_offsets", most: limits::MAX_OFFSETS, used: |state| state.checkpoints.group_offsets.len() },
    Limit { section: "watermarks", most: limits::MAX_OFFSETS, used: |state| state.checkpoints.watermarks.len() },
];

impl Limit {
    fn share(&self, state: &RouterState) -> f64 {
        (self.used)(state) as f64 / self.most as f64
    }

    /// The text has no current figure, since each change of the advice is logged.
    fn warning(&self) -> String {
        match self.section {
            CHECKPOINTS => format!(
                "checkpoints are close to their limit of {} GiB, beyond which saving one is rejected: delete those of \
                 services that are gone, and keep large data in object storage",
                self.most >> 30
            ),
            section => format!(
                "{} are close to their limit of {}, beyond which new ones are rejected: delete those that are not used",
                section.replace('_', " "),
                self.most
            ),
        }
    }
}

/// Whether each of the [`LIMITS`] has a warning.
#[derive(Default)]
struct Warnings([bool; LIMITS.len()]);

impl Warnings {
    /// Returns the advice for this state.
    fn update(&mut self, state: &RouterState) -> Option<String> {
        let mut texts = Vec::new();
        for (limit, is_warned) in LIMITS.iter().zip(&mut self.0) {
            let threshold = if *is_warned { CLEAR_BELOW } else { WARN_AT };
            *is_warned = limit.share(state) >= threshold;
            if *is_warned {
                texts.push(limit.warning());
            }
        }
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

/// Keeps the metric and the node's advice current, until the node stops or the task is aborted.
pub(super) async fn watch_limits(node: RaftNode) {
    describe_gauge!(USED, "share of a limit of the state that is used");
    let labels = node.labels();
    let gauges = LIMITS.map(|limit| gauge!(USED, &labels.with(&[("section", limit.section)])));
    let mut warnings = Warnings::default();
    let mut seen_index = 0;

    loop {
        tokio::time::sleep(INTERVAL).await;
        if node.applied_index() == seen_index {
            continue;
        }
        let Some(state) = node.applied_within(INTERVAL).await else {
            continue;
        };
        // The gauges may belong to a successor in this process by now.
        if node.stale() == Some(Stale::Stopped) {
            return;
        }

        seen_index = state.id.index;
        for (limit, gauge) in LIMITS.iter().zip(&gauges) {
            gauge.set(limit.share(&state.view));
        }
        node.context().advise(AdviceKind::NearLimits, warnings.update(&state.view));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_about_checkpoints_begins_at_80_percent_and_ends_below_75() {
        let mut warnings = Warnings::default();
        let mut state = RouterState::default();
        for (percent, warns) in [(79, false), (81, true), (76, true), (74, false), (79, false)] {
            state.checkpoint_bytes = limits::MAX_CHECKPOINTS * percent / 100;
            let advice = warnings.update(&state);
            assert_eq!(advice.is_some(), warns, "at {percent} %");
            assert!(advice.is_none_or(|text| text.contains("limit of 1 GiB")));
        }
    }

    #[cfg(feature = "testing")]
    #[tokio::test]
    async fn a_node_that_has_stopped_leaves_the_gauges_to_its_successor() {
        let cluster = crate::testing::TestCluster::start(1, |_| crate::router::RouterStateMachine::new()).await;
        let node = cluster.leader().await;
        node.shutdown().await;
        let figures = crate::test_recorder::Figures::default();
        let _recorder = metrics::set_default_local_recorder(&figures);
        gauge!(USED, &node.labels().with(&[("section", CHECKPOINTS)])).set(0.9);

        tokio::time::pause();
        let _ = tokio::time::timeout(3 * INTERVAL, watch_limits(node.clone())).await;
        assert_eq!(figures.gauge("state_limit_used_ratio", format!("1/{CHECKPOINTS}")), 0.9);
    }
}
