//! The phases of a run: faults; then a random quorum must serve while the other nodes are down; then all
//! nodes are healed and must converge. In some runs the leader is then stalled, so
//! that it sends heartbeats and cannot replicate, and another node must take over. Some runs end on slow
//! disks or long links, where a new leader must be elected and stay. Others end with voters that are down
//! for good, while the operator changes the members.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::faults::ForwardResult;
use super::host::{ELECTION_MAX, Host};
use super::options::SimOptions;
use super::plan::Plan;
use super::report::{Failure, Report};
use super::workload::Workload;
use super::world::{Event, World, process_on};
use crate::core::{Change, Configuration, MemberInfo};
use crate::types::{Micros, NodeId, ReplicaId};
use crate::wal::Crash;

/// How long the last faults may go on: pauses, stalls, full disks, restarts.
const LAST_FAULTS_DURATION: Micros = 3_000_000;
/// A healthy cluster has a leader that commits within this time.
const LIVENESS_TIMEOUT: Micros = 30 * ELECTION_MAX;
/// Seeds that are a multiple of this end with a stalled leader.
const STALL_LEADER_EVERY: u64 = 3;
/// Seeds that are a multiple of this end with voters that are down for good.
const LOSE_VOTERS_EVERY: u64 = 2;
/// A leader has appended or refused a change after this time.
const CHANGE_DECIDED: Micros = 1_500_000;
/// Terms that recovery may take.
const TERMS: u64 = 20;
/// A cluster on slow disks or long links answers commands this long after it has lost its leader.
const SLOW_FAILOVER: Micros = 10_000_000;
/// The new leader is watched for this long.
const SLOW_TERM: Micros = 4_000_000;

/// Runs one seed.
///
/// # Errors
/// The first invariant that did not hold, or the panic.
pub fn simulate<W: Workload>(workload: W, options: &SimOptions) -> Result<Report, Box<Failure>> {
    simulate_plan(workload, &Plan::draw(options))
}

/// Runs a plan, such as the script of a failure.
///
/// # Errors
/// The first invariant that did not hold, or the panic.
pub fn simulate_plan<W: Workload>(workload: W, plan: &Plan) -> Result<Report, Box<Failure>> {
    let mut world = World::new(workload, plan.clone());
    let run = catch_unwind(AssertUnwindSafe(|| world.phases()));
    let result = run.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("no_panic: {}", text.unwrap_or_default()))
    });

    let report = world.report();
    result.map(|()| report.clone()).map_err(|what| {
        Box::new(Failure {
            plan: plan.clone(),
            at_us: world.now,
            what,
            report,
            tail: world.tail.iter().cloned().collect(),
        })
    })
}

impl<W: Workload> World<W> {
    fn phases(&mut self) -> Result<(), String> {
        self.run(self.plan.chaos_us, |_| false)?;
        self.heal();

        self.check_divergence_found()?;
        self.check_poison_skipped()?;
        if self.invariants.committed() > 0 {
            self.check_quorum_serves()?;
        }
        if self.plan.seed.is_multiple_of(STALL_LEADER_EVERY) {
            self.check_stalled_leader_replaced()?;
        }

        self.rates.work = 0..1;
        self.check_convergence()?;
        self.check_feature_level()?;
        if self.rates.slow_leader > 0 {
            self.check_slow_leader()?;
        }
        if self.rates.slow_sync + self.rates.slow_round_trip > 0 {
            self.check_slow_failover()?;
        }
        if self.plan.seed.is_multiple_of(LOSE_VOTERS_EVERY) {
            self.check_changes_keep_quorum()?;
        }

        self.clients.check_order(&self.invariants)?;
        self.clients.check_history(&self.invariants)
    }

    pub(super) fn heal(&mut self) {
        self.rates.heal();
        self.network.set_rates(self.rates.links.clone());
        self.quiet_until = 0;
        self.waiting_strikes.clear();

        let now = self.now;
        let nodes = self.hosts.len() as NodeId;
        for host in &mut self.hosts {
            host.stalled_until = 0;
            host.slow_until = 0;
            host.throttled_until = 0;
            host.apply_delay = 0;
            // Small jobs slow a replay down: each one that ends within a frame has the log fetch the rest again.
            if let Some(process) = &mut host.process {
                process.driver.set_job_entries(self.rates.job_entries);
            }
        }

        for node in 1..=nodes {
            self.schedule.add(now + 1, Event::Start(node));
        }
        self.healed = true;
        self.record(|| "healed".to_owned());
    }

    /// A voter whose state diverged notices, while a quorum has the correct state.
    fn check_divergence_found(&mut self) -> Result<(), String> {
        let found = |world: &Self| {
            let Some((_, configuration)) = world.invariants.committed_configuration() else {
                return true;
            };
            let votes = |host: &Host<W::Machine>| {
                host.is_diverged() && host.replica().is_some_and(|who| configuration.is_voter(who))
            };
            !world.hosts.iter().any(votes)
        };
        self.check_soon("divergence_detected: a diverged state is not detected", found)
    }

    /// Fails unless something holds soon after the last fault.
    pub(super) fn check_soon(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Result<(), String> {
        if holds(self) || self.run(self.now + LAST_FAULTS_DURATION + LIVENESS_TIMEOUT, holds)? {
            return Ok(());
        }
        Err(format!("{what}: {}", self.roles()))
    }

    /// A command that no state machine can apply is skipped, and the stopped replicas continue.
    fn check_poison_skipped(&mut self) -> Result<(), String> {
        let what = "poison_skipped: an entry that cannot be applied is not skipped";
        self.check_soon(what, |world| world.stopped_at().is_none())
    }

    /// Once every member's release knows a feature level, the cluster is at it.
    fn check_feature_level(&mut self) -> Result<(), String> {
        let raised = |world: &Self| {
            let Some((_, configuration)) = world.invariants.committed_configuration() else {
                return true;
            };
            let level = world.limits.new_level();
            configuration.feature_level == level || !world.all_know(&configuration, level)
        };
        let what = "feature_level: all members know a feature level, and the cluster is at a lower one";
        self.check_soon(what, raised)
    }

    /// Keeps all nodes down but a random majority of the voters, which it returns.
    fn keep_bare_quorum(&mut self) -> Option<Vec<NodeId>> {
        let (_, configuration) = self.invariants.committed_configuration()?;
        let voters = configuration.incoming.iter().map(|one| one.replica);
        let sound = voters.filter(|who| self.is_intact(*who));
        let mut serving: Vec<_> = sound.map(|who| who.node).collect();
        let majority = configuration.incoming.len() / 2 + 1;
        // After losses and removals every voter may be needed, and so may a learner that is about to vote.
        if serving.len() < majority || !configuration.promotions.is_empty() {
            return None;
        }

        while serving.len() > majority {
            let nth = self.chooser.below(serving.len() as u64) as usize;
            serving.swap_remove(nth);
        }
        for node in 1..=self.hosts.len() as NodeId {
            if !serving.contains(&node) {
                self.kept_down.push(node);
                self.crash(node, Crash::Kill);
            }
        }

        self.record(|| format!("only nodes {serving:?} run"));
        Some(serving)
    }

    fn check_quorum_serves(&mut self) -> Result<(), String> {
        self.check_changes_finish()?;
        if self.keep_bare_quorum().is_none() {
            return Ok(());
        }
        self.check_serves("quorum_serves: a quorum")?;
        let back = std::mem::take(&mut self.kept_down);
        for node in back {
            self.schedule.add(self.now + 1, Event::Start(node));
        }
        Ok(())
    }

    /// `changes_keep_quorum`: with voters down for good, the operator removes or demotes a living one by mistake. The
    /// cluster must go on serving, and the lost voters can be removed.
    fn check_changes_keep_quorum(&mut self) -> Result<(), String> {
        self.check_changes_finish()?;
        let Some(living) = self.keep_bare_quorum() else {
            return Ok(());
        };

        let wrong = living[self.chooser.below(living.len() as u64) as usize];
        let mistake = [Change::Remove, Change::Demote][self.chooser.below(2) as usize];
        self.try_change(mistake(wrong))?;

        for lost in self.kept_down.clone() {
            let give_up = self.now + LIVENESS_TIMEOUT;
            let is_member = |world: &Self| {
                world.invariants.committed_configuration().is_some_and(|(_, members)| members.member(lost).is_some())
            };
            while is_member(self) {
                if self.now > give_up {
                    let roles = self.roles();
                    return Err(format!("changes_keep_quorum: node {lost} is not removed: {roles}"));
                }
                self.try_change(Change::Remove(lost))?;
            }
        }

        self.proposing = true;
        self.check_answers_within(LIVENESS_TIMEOUT, "changes_keep_quorum: the rest")?;
        self.proposing = false;
        self.check_soon("convergence: the nodes do not become equal", Self::has_converged)
    }

    /// Requests a change as soon as a leader takes one, and gives it time to decide.
    fn try_change(&mut self, change: Change) -> Result<(), String> {
        let takes_changes = |world: &Self| {
            let leader = world.leader().and_then(|node| process_on(&world.hosts, node));
            leader.is_some_and(|(_, process)| process.driver.core().may_change())
        };
        self.check_soon("changes_keep_quorum: no leader takes changes", takes_changes)?;
        if let Some(leader) = self.leader() {
            self.record(|| format!("node {leader} is asked for {change:?}"));
            self.request_change(leader, None, change);
        }
        self.run(self.now + CHANGE_DECIDED, |_| false).map(drop)
    }

    /// `changes_finish`: the leader finishes a pending change of members.
    fn check_changes_finish(&mut self) -> Result<(), String> {
        let settled = |world: &Self| {
            let configuration = world.invariants.committed_configuration();
            configuration.is_none_or(|(index, current)| !world.change_to_finish(index, &current))
        };
        self.check_soon("changes_finish: a change of members does not end", settled)
    }

    /// `liveness`: the cluster answers a new command.
    fn check_serves(&mut self, who: &str) -> Result<(), String> {
        // Commands that are pending now do not count.
        self.run(self.now + LAST_FAULTS_DURATION, |_| false)?;
        self.check_answers_within(LIVENESS_TIMEOUT, who)
    }

    pub(super) fn check_answers_within(&mut self, time: Micros, who: &str) -> Result<(), String> {
        let end = self.now + time;
        let acked = self.clients.acked;
        if !self.run(end, |world| world.clients.acked > acked)? {
            return Err(format!("{who} does not serve: {}", self.roles()));
        }
        Ok(())
    }

    /// From now on the leader can only send heartbeats. Another node must take over.
    fn check_stalled_leader_replaced(&mut self) -> Result<(), String> {
        self.check_serves("liveness: the healed cluster")?;
        if let Some(node) = self.replaceable_leader() {
            self.cut_replication(node, Micros::MAX);
            self.record(|| format!("node {node} leads and cannot replicate"));
            self.check_serves("stalled_leader: a cluster with a stalled leader")?;
            self.network.set_rates(self.rates.links.clone());
        }
        Ok(())
    }

    /// The leader, if the other voters are a quorum.
    pub(super) fn replaceable_leader(&self) -> Option<NodeId> {
        let (_, configuration) = self.invariants.committed_configuration()?;
        let leader = self.leader()?;
        let remains = |who: ReplicaId| who.node != leader && self.is_intact(who);
        configuration.is_quorum(remains).then_some(leader)
    }

    /// Disks or links become slow, and the leader dies. Another must serve soon, and keep its term under load.
    fn check_slow_failover(&mut self) -> Result<(), String> {
        let Some(node) = self.replaceable_leader() else {
            return Ok(());
        };

        self.rates.slow_down(1);
        self.network.set_rates(self.rates.links.clone());
        self.record(|| "disks or links are slow".to_owned());

        self.proposing = true;
        self.kept_down.push(node);
        self.crash(node, Crash::Kill);
        self.check_answers_within(SLOW_FAILOVER, "liveness: a slow cluster")?;
        let elected = (self.leader(), self.invariants.elections());

        // With all nodes back, the others could do without the leader's disk.
        self.kept_down.clear();
        self.schedule.add(self.now + 1, Event::Start(node));
        self.run(self.now + SLOW_TERM, |_| false)?;
        self.check_answers_within(SLOW_TERM, "liveness: a slow cluster under load")?;
        if (self.leader(), self.invariants.elections()) != elected {
            let roles = self.roles();
            return Err(format!("stable_leader: a slow cluster lost its leader: {roles}"));
        }

        self.heal();
        self.proposing = false;
        self.check_soon("convergence: the nodes do not become equal", Self::has_converged)
    }

    /// `liveness`: forwarded commands are applied too.
    fn check_followers_serve(&mut self) -> Result<(), String> {
        let applied = |world: &Self| world.report().forwarded(ForwardResult::Applied);
        let before = applied(self);
        self.check_soon("liveness: no forwarded command is applied", |world| {
            world.rates.forward == 0 || world.plan.nodes == 1 || applied(world) > before
        })
    }

    fn check_convergence(&mut self) -> Result<(), String> {
        let terms = self.invariants.highest_term();
        self.check_serves("liveness: the healed cluster")?;
        self.check_followers_serve()?;
        self.proposing = false;
        self.check_soon("convergence: the nodes do not become equal", Self::has_converged)?;
        let grown = self.invariants.highest_term() - terms;
        if grown > TERMS {
            return Err(format!("bounded_terms: healing took {grown} terms"));
        }
        self.check_resources_returned()
    }

    /// Whether all members have applied everything and no client waits.
    pub(super) fn has_converged(&self) -> bool {
        let committed = self.invariants.committed();
        let equal = |host: &Host<W::Machine>| {
            !host.repairing
                && host.process.as_deref().is_some_and(|process| {
                    process.context.applied_index() == committed && process.chain.last() == committed
                })
        };
        let Some((_, configuration)) = self.invariants.committed_configuration() else {
            return false;
        };
        let belongs = |host: &&Host<W::Machine>| {
            host.replica().is_some_and(|who| configuration.members().any(|one| one.replica == who))
        };
        let waiting = self.clients.waiting() + self.clients.sessions.waiting();
        waiting == 0 && self.hosts.iter().filter(belongs).all(equal)
    }

    pub(super) fn roles(&self) -> String {
        let role = |host: &Host<W::Machine>| match host.process.as_deref() {
            None => format!("{}: down", host.node),
            Some(process) => {
                let core = process.driver.core();
                let term = core.term();
                let commit = core.commit();
                let last = core.last();
                let applied = process.context.applied_index();
                let wiped = if host.wiped { " (wiped)" } else { "" };
                let role = core.role();
                let repairing = if host.repairing { " under repair," } else { "" };
                let published = process.context.published();
                let advice = published.all_advice().unwrap_or_default();
                let of = core.configurations().last().map(|(index, of)| (*index, summary(of)));
                let (index, members) = of.unwrap_or_default();
                format!(
                    "{}{wiped}:{repairing} {role:?} in term {term}, last {last}, commit {commit}, \
                     applied {applied}, members as of {index} {members} {advice}",
                    host.node
                )
            }
        };

        let roles: Vec<_> = self.hosts.iter().map(role).collect();
        format!(
            "{}; {} wait, {} in sessions",
            roles.join("; "),
            self.clients.waiting(),
            self.clients.sessions.waiting()
        )
    }
}

/// Voters, outgoing voters and learners, each with the first digits of its incarnation.
fn summary(configuration: &Configuration) -> String {
    let names = |members: &[MemberInfo]| {
        let name = |one: &MemberInfo| {
            let life = one.replica.incarnation.to_string();
            format!("{}@{}", one.replica.node, life.get(..4).unwrap_or(&life))
        };
        members.iter().map(name).collect::<Vec<_>>().join(" ")
    };
    format!(
        "[{}], before [{}], learners [{}]",
        names(&configuration.incoming),
        names(&configuration.outgoing),
        names(&configuration.learners)
    )
}
