//! Nodes that are slow but alive, and what a cluster must do about such a leader.

use super::workload::Workload;
use super::world::{Event, World, process_on};
use crate::types::{AdviceKind, Micros, NodeId};

/// The period of a processor limit. It is short enough for heartbeats to leave in time.
const THROTTLE_PERIOD: Micros = 50_000;
/// The part of each period in which a throttled process does not run.
const THROTTLE_PAUSE: Micros = 45_000;
/// The delay of each job of a slow applier, which is many times what a healed cluster needs for a command.
const APPLY_DELAY: Micros = 40_000;
/// A slow leader has noticed that after this time.
const DETECTION_TIME: Micros = 12_000_000;
/// By this time after that it has handed over, even if it had noticed before it led.
const HANDOVER_TIME: Micros = 10_000_000;
/// A leader that must stay is watched for this long.
const STAYING_TIME: Micros = 2_000_000;

impl<W: Workload> World<W> {
    /// Limits the processor time of a host's processes.
    pub(super) fn throttle(&mut self, node: NodeId, until: Micros) {
        if std::mem::replace(&mut self.host(node).throttled_until, until) <= self.now {
            self.begin_throttled_period(node);
        }
    }

    pub(super) fn begin_throttled_period(&mut self, node: NodeId) {
        let now = self.now;
        let host = self.host(node);
        if now >= host.throttled_until {
            return;
        }
        if let Some(process) = host.process.as_deref_mut() {
            process.paused_until = process.paused_until.max(now + THROTTLE_PAUSE);
        }
        self.schedule.add(now + THROTTLE_PERIOD, Event::Throttle(node));
    }

    /// `slow_leader`: the leader of a healthy cluster becomes slow. It must notice, and hand
    /// over only with the setting.
    pub(super) fn check_slow_leader(&mut self) -> Result<(), String> {
        let leader = self.replaceable_leader();
        let Some((at, process)) = leader.and_then(|node| process_on(&self.hosts, node)) else {
            return Ok(());
        };
        let fitness = process.driver.core().fitness(process.last_burst);
        if fitness.declines || self.hosts.iter().any(|host| host.disk_faults) {
            // The leader may have handed over during the faults, or a disk is yet to fail.
            return Ok(());
        }

        let node = at.node;
        if self.plan.seed.is_multiple_of(2) {
            self.throttle(node, Micros::MAX);
        } else {
            self.host(node).apply_delay = APPLY_DELAY;
        }
        self.record(|| format!("node {node} leads and is slow"));
        self.proposing = true;

        let has_noticed = |world: &Self| {
            let process = process_on(&world.hosts, node);
            process.is_some_and(|(_, process)| process.context.published().advice.contains_key(&AdviceKind::Slow))
        };
        if !self.run(self.now + DETECTION_TIME, has_noticed)? {
            return Err(format!("slow_leader: node {node} does not notice: {}", self.roles()));
        }

        let (must_leave, time, wrong) = match self.rates.hand_over_when_slow {
            0 => (false, STAYING_TIME, "is replaced without the setting"),
            _ => (true, HANDOVER_TIME, "does not hand over"),
        };
        let is_replaced = |world: &Self| world.leader().is_some_and(|leader| leader != node);
        if self.run(self.now + time, is_replaced)? != must_leave {
            return Err(format!("slow_leader: node {node} {wrong}: {}", self.roles()));
        }

        self.heal();
        self.check_answers_within(HANDOVER_TIME, "slow_leader: the cluster")?;
        self.proposing = false;
        self.check_soon("convergence: the nodes do not become equal", Self::has_converged)
    }
}
