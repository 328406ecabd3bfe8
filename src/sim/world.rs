//! The simulated world, an event loop in virtual time: hosts, network, clients and checks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::clients::{Clients, Route};
use super::faults::{FaultKind, ForwardResult};
use super::host::{Damage, Host, OldCopy, Process, StartFailure, Task};
use super::invariants::Invariants;
use super::invariants::disk_image::Image;
use super::limits::Limits;
use super::network::{ForwardEvent, Network, Packet};
use super::plan::{Plan, Rates, Strike};
use super::report::Report;
use super::workload::Workload;
use crate::node::context::NodeContext;
use crate::state_machine::StateMachine;
use crate::types::random::Random;
use crate::types::{Micros, NodeId};
use crate::wal::{Crash, Lane};

/// How often connections that are down are dialled.
const REDIAL: Micros = 30_000;
/// Background tasks in a thousand that take long, where their size is unknown.
const LARGE: u64 = 50;
/// Events that a failure prints.
const TAIL: usize = 40;

/// How often the operator checks on the nodes.
pub(crate) const OPERATOR_INTERVAL: Micros = 100_000;

/// Faults that need the operator.
pub(crate) const NEED_OPERATOR: [FaultKind; 3] = [FaultKind::Poison, FaultKind::Upgrade, FaultKind::Downgrade];

pub(crate) struct World<W: Workload> {
    pub(crate) plan: Plan,
    pub(crate) workload: W,
    pub(crate) limits: Limits,
    pub(crate) now: Micros,
    /// The current rates of faults: those of the plan until the cluster is healed.
    pub(crate) rates: Rates,
    pub(crate) hosts: Vec<Host<W::Machine>>,
    pub(crate) network: Network,
    pub(crate) schedule: Schedule,
    pub(crate) invariants: Invariants,
    pub(crate) clients: Clients<W>,
    /// Chooses the quorum that serves alone.
    pub(crate) chooser: Random,
    /// The figures that are counted as things happen.
    pub(crate) counted: Report,
    /// Nodes that must not start.
    pub(crate) kept_down: Vec<NodeId>,
    pub(crate) proposing: bool,
    /// No client sends anything until then.
    pub(crate) quiet_until: Micros,
    /// Faults that wait for a node in some state, or for a joint configuration.
    pub(crate) waiting_strikes: Vec<Strike>,
    /// Commands in the next burst.
    pub(crate) surge: u64,
    pub(crate) tail: VecDeque<String>,
    /// Prints every event.
    pub(crate) verbose: bool,
    /// Checks that may read the disks, and the next one that does.
    pub(crate) checks: u64,
    pub(crate) next_disk_check: u64,
    /// Replicas that found their state corrupted and stopped.
    pub(crate) diverged_found: u64,
    pub(crate) healed: bool,
    /// Chooses between repair and an empty directory where a log does not open.
    pub(crate) repairs: Random,
}

impl<W: Workload> World<W> {
    pub(crate) fn new(workload: W, plan: Plan) -> Self {
        let seed = plan.seed;
        let nodes = plan.nodes as NodeId;
        let all = nodes + plan.spares as NodeId;
        let limits = Limits::of(&workload);
        let upgrades = |strike: &Strike| strike.fault == FaultKind::Upgrade;
        let level = if plan.strikes.iter().any(upgrades) { limits.old_level() } else { limits.new_level() };

        let mut world = Self {
            limits,
            network: Network::new(seed, plan.rates.links.clone()),
            rates: plan.rates.clone(),
            now: 1,
            hosts: (1..=all).map(|node| Host::new(seed, node, limits, level)).collect(),
            schedule: Schedule::default(),
            invariants: Invariants::new(workload.proposes_by_itself()),
            clients: Clients::new(seed, &plan.rates),
            chooser: Random::named(seed, "chooser", 0),
            counted: Report { trace: seed, ..Report::default() },
            kept_down: Vec::new(),
            proposing: true,
            quiet_until: 0,
            waiting_strikes: Vec::new(),
            surge: 0,
            tail: VecDeque::new(),
            verbose: std::env::var_os("CONVEYOR_SIM_TRACE").is_some(),
            checks: 0,
            next_disk_check: 1,
            diverged_found: 0,
            healed: false,
            repairs: Random::named(seed, "repairs", 0),
            workload,
            plan,
        };

        for node in 1..=all {
            let at = 1 + Random::named(seed, "start", node).below(500_000);
            world.schedule.add(at, Event::Start(node));
        }
        world.schedule.add(1, Event::Dial);
        world.schedule.add(1, Event::Client);
        let needs_operator = |strike: &Strike| NEED_OPERATOR.contains(&strike.fault);
        if world.plan.strikes.iter().any(needs_operator) {
            world.schedule.add(OPERATOR_INTERVAL, Event::Operate);
        }
        for strike in &world.plan.strikes {
            world.schedule.add(strike.at, Event::Strike(*strike));
        }
        world
    }

    pub(crate) fn report(&self) -> Report {
        let sessions = self.invariants.sessions.counts;
        let mut report = Report {
            virtual_us: self.now,
            committed: self.invariants.committed(),
            proposed: self.clients.proposed,
            acked: self.clients.acked,
            unknown: self.clients.unknown,
            quorum_reads: self.clients.readers.by_quorum,
            lease_reads: self.clients.readers.by_lease,
            sessions: sessions.opened,
            sessions_expired: sessions.expired,
            session_acked: self.clients.sessions.acked,
            joined: self.clients.joined(),
            rounds: self.clients.sessions.rounds,
            session_repeats: sessions.repeated,
            elections: self.invariants.elections(),
            ..self.counted.clone()
        };

        report.faults.add(&self.network.faults());
        report.faults.count_forwarded(ForwardResult::NoResponse, self.clients.without_response);
        report
    }

    /// Runs until `done`, at most until `end`. Returns whether it was done.
    pub(crate) fn run(&mut self, end: Micros, mut done: impl FnMut(&Self) -> bool) -> Result<bool, String> {
        while let Some((at, event)) = self.schedule.next(end) {
            self.now = at;
            self.network.set_now(at);
            self.counted.events += 1;
            self.handle(event)?;
            if done(self) {
                return Ok(true);
            }
        }
        self.now = end;
        Ok(done(self))
    }

    pub(crate) fn host(&mut self, node: NodeId) -> &mut Host<W::Machine> {
        &mut self.hosts[node as usize - 1]
    }

    /// The leader of the highest term.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let leads = |host: &Host<W::Machine>| Some((host.leads()?, host.node));
        self.hosts.iter().filter_map(leads).max().map(|(_, node)| node)
    }

    pub(crate) fn process(&mut self, at: At) -> Option<&mut Process<W::Machine>> {
        let host = Some(self.host(at.node)).filter(|host| host.life == at.life);
        host?.process.as_deref_mut()
    }

    /// A process that has just run or started.
    pub(crate) fn live(&mut self, at: At) -> &mut Process<W::Machine> {
        self.process(at).expect("it has just run")
    }

    pub(crate) fn record(&mut self, what: impl FnOnce() -> String) {
        let what = what();
        if self.verbose {
            eprintln!("{:>9} {what}", self.now);
        }
        if self.tail.len() == TAIL {
            self.tail.pop_front();
        }
        self.tail.push_back(format!("{:>9} {what}", self.now));
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Wake(at) => self.run_driver(at)?,
            Event::Task(at, task) => self.run_task(at, task)?,
            Event::Deliver(packet) => self.deliver(*packet),
            Event::Forward(event) => self.end_forwards(*event),
            Event::Dial => {
                self.network.dial();
                self.schedule_deliveries();
                self.schedule.add(self.now + REDIAL, Event::Dial);
            }
            Event::Strike(strike) => self.strike(&strike)?,
            Event::Client => self.run_clients()?,
            Event::Operate => self.operate(),
            Event::Start(node) => self.start(node)?,
            Event::Room(node) => self.room(node),
            Event::Throttle(node) => self.begin_throttled_period(node),
            Event::PutBack(copy) => self.put_back(*copy),
            Event::CheckLoss(node) => self.replace_if_unnoticed(node),
        }
        Ok(())
    }

    // ---- processes ----

    pub(crate) fn start(&mut self, node: NodeId) -> Result<(), String> {
        let now = self.now;
        let nodes = self.plan.nodes;
        if self.kept_down.contains(&node) || self.running(node).is_some() {
            return Ok(());
        }

        let machine = self.workload.machine_on(&self.hosts[node as usize - 1].store);
        let machine = machine.map_err(|why| format!("the store of node {node}: {why}"))?;
        let network = self.network.clone();
        let rates = self.rates.clone();
        let host = self.host(node);
        let fault = host.damage.is_some() || host.disk_faults || host.full_until > now;

        match host.start(now, nodes, machine, &network, &rates) {
            Ok(()) => self.started(node),
            Err(error) if (host.damage.is_some() || host.repairing) && error.is_damage() => {
                self.on_refused_log(node, &error);
                Ok(())
            }
            Err(error @ StartFailure::TooOld(_)) if host.knows_level == host.limits.old_level() => {
                host.knows_level = host.limits.new_level();
                self.record(|| format!("node {node} does not start: {error}"));
                self.schedule.add(now + 200_000, Event::Start(node));
                Ok(())
            }
            // A full disk, or a lost sync that is reported late: the operator retries.
            Err(error) if fault && host.failed_starts < 20 => {
                host.failed_starts += 1;
                host.disk.crash(Crash::Kill);
                self.record(|| format!("node {node} does not start: {error}"));
                self.schedule.add(now + 200_000, Event::Start(node));
                Ok(())
            }
            Err(error) => Err(format!("log_recovery: node {node} does not start: {error}")),
        }
    }

    /// A damaged log must not open. The operator repairs it or replaces the directory.
    fn on_refused_log(&mut self, node: NodeId, error: &StartFailure) {
        self.record(|| format!("node {node} refuses to start: {error}"));
        let host = self.host(node);
        let before = match std::mem::take(&mut host.damage) {
            Damage::BitRot(before) => before,
            Damage::BitRotAnywhere(before) => Some(before),
            Damage::LostSync(_) | Damage::None => None,
        };
        let before = before.or(host.promised.take());
        let draw = host.random.next();
        if !self.repair(node, error, before.as_ref()) {
            self.replace_directory(node, before, draw);
        }
    }

    fn started(&mut self, node: NodeId) -> Result<(), String> {
        let life = self.host(node).life;
        let at = At { node, life };
        let process = self.live(at);
        let who = process.me;
        if process.clock_is_off() {
            let state = self.host(node).state();
            self.counted.faults.count_in(FaultKind::ClockRate, state);
        }
        self.record(|| format!("node {node} starts, life {life}"));

        // The replica's state is rebuilt from its log.
        self.invariants.diverged.remove(&who);
        self.check_log(at)?;
        if self.check_recovered(at)? {
            return Ok(());
        }

        self.schedule_driver(at, 0);
        self.schedule_tasks(at);
        Ok(())
    }

    /// `log_recovery`, for a node that starts although its directory was damaged: it has nothing that was never
    /// there. Returns whether it lacks something, so that the replica must be replaced.
    fn check_recovered(&mut self, at: At) -> Result<bool, String> {
        let host = self.host(at.node);
        let damage = std::mem::take(&mut host.damage);
        let (before, may_lack) = match &damage {
            Damage::BitRot(Some(before)) => (before, false),
            Damage::BitRotAnywhere(before) | Damage::LostSync(Some(before)) => (before, true),
            // The page cache may be sound while the disk is not.
            Damage::BitRot(None) | Damage::LostSync(None) => {
                host.damage = damage;
                return Ok(false);
            }
            Damage::None => return Ok(false),
        };

        let process = self.live(at);
        let image = Image { hard: process.driver.core().hard_state(), chain: process.chain.clone(), repairing: false };
        let lacks = image.lacks_of(before);
        if lacks && !may_lack {
            return Err(format!("log_recovery: node {} lost durable entries and starts without an error", at.node));
        }
        let lied = matches!(damage, Damage::LostSync(_));
        if !lied && image.exceeds(before) {
            return Err(format!("log_recovery: node {} has entries that were never on its disk", at.node));
        }

        if lacks {
            self.record(|| format!("node {} lacks what it had promised", at.node));
            let image = if lied { None } else { Some(Arc::clone(before)) };
            let draw = self.host(at.node).random.next();
            self.crash(at.node, Crash::PowerCut);
            self.replace_directory(at.node, image, draw);
        } else if lied {
            self.host(at.node).damage = damage;
        }
        Ok(lacks)
    }

    pub(crate) fn crash(&mut self, node: NodeId, crash: Crash) {
        let network = self.network.clone();
        let host = self.host(node);
        let life = host.life;
        let unfounded = host.process.as_deref().is_some_and(Process::bootstrap_is_private);
        host.crash(crash, &network);
        if unfounded {
            self.invariants.forget_bootstrap();
        }
        self.clients.died(node, life);
        self.record(|| format!("node {node} crashes: {crash:?}"));
    }

    /// Schedules a run of the driver after `delay`, unless an earlier one is due.
    pub(crate) fn schedule_driver(&mut self, at: At, delay: Micros) {
        let now = self.now;
        let Some(process) = self.process(at) else {
            return;
        };
        let wake = now + 1 + delay;
        if wake < process.wake_at || process.wake_at <= now {
            process.wake_at = wake;
            self.schedule.add(wake, Event::Wake(at));
        }
    }

    fn run_driver(&mut self, at: At) -> Result<(), String> {
        let now = self.now;
        let skew = self.host(at.node).skew;
        let Some(process) = self.process(at).filter(|process| process.wake_at == now) else {
            return Ok(());
        };
        if process.paused_until > now {
            process.wake_at = process.paused_until;
            let until = process.paused_until;
            self.schedule.add(until, Event::Wake(at));
            return Ok(());
        }

        process.wake_at = Micros::MAX;
        let previous = process.driver.core().last();
        process.burst(now, skew);
        let deadline = process.global(process.deadline);
        // The real event loop wakes up at least once a second.
        let wait = deadline.saturating_sub(now).clamp(1, 1_000_000);

        self.schedule_driver(at, wait - 1);
        self.schedule_deliveries();
        self.check_step(at)?;

        let cost = self.rates.apply_cost;
        // The state machine's own commands are always admitted.
        if !self.workload.proposes_by_itself()
            && let Some(process) = self.process(at)
        {
            process.check_admission(previous, cost)?;
        }
        self.schedule_tasks(at);
        Ok(())
    }

    /// Schedules the next tasks of the disk, the applier and the snapshotters.
    fn schedule_tasks(&mut self, at: At) {
        let now = self.now;
        let rates = self.rates.clone();
        let host = self.host(at.node);
        let stalled = host.stalled_until.saturating_sub(now);
        let live = host.life == at.life;
        let Some(process) = host.process.as_deref_mut().filter(|_| live) else {
            return;
        };

        let slowness = if host.slow_until > now { 100 } else { 1 };
        let random = &mut host.random;
        let mut new = Vec::new();
        for task in TASKS {
            let pending = process.has(task);
            if !pending || process.busy.contains(&task) {
                continue;
            }
            process.busy.push(task);

            let (range, stalled, slowness, large) = match task {
                Task::Disk(Lane::Sync) => {
                    // Term and vote have two copies, which are synced one after the other.
                    let twice = rates.slow_sync > 0 && process.driver.core().writes_term();
                    (&rates.sync, stalled, 1 + u64::from(twice), false)
                }
                Task::Disk(lane) => {
                    let large = lane == Lane::Prepare && random.chance(LARGE);
                    (&rates.prepare, stalled, 1, large)
                }
                Task::Apply => {
                    let entries_take = process.job_time(rates.apply_cost);
                    (&rates.apply, entries_take + host.apply_delay, slowness, process.has_large_work())
                }
                // The first writes whole states, the other mostly single chunks.
                Task::Snapshot(nth) => {
                    let large = nth == 0 || random.chance(LARGE);
                    (&rates.snapshots, stalled, 1, large)
                }
            };
            let work = if large { random.within(&rates.work) } else { 0 };
            let wait = stalled + random.within(range) * slowness + work;
            new.push((wait, Event::Task(at, task)));
        }

        for (wait, event) in new {
            self.schedule.add(now + 1 + wait, event);
        }
    }

    fn run_task(&mut self, at: At, task: Task) -> Result<(), String> {
        let now = self.now;
        // The reports go on after the faults, so that a leader learns that entries have become cheap.
        let cost = (self.plan.rates.apply_cost > 0).then_some(self.rates.apply_cost);
        let Some(process) = self.process(at) else {
            return Ok(());
        };
        if process.paused_until > now {
            let until = process.paused_until;
            self.schedule.add(until, Event::Task(at, task));
            return Ok(());
        }

        if let (Task::Apply, Some(cost)) = (task, cost) {
            process.report_job(cost);
        }
        process.run(task);
        if matches!(task, Task::Apply) {
            self.check_applied(at)?;
            self.poll(at)?;
        }

        self.schedule_tasks(at);
        self.schedule_driver(at, 0);
        Ok(())
    }

    // ---- the network ----

    fn schedule_deliveries(&mut self) {
        for (arrives, packet) in self.network.take_packets() {
            self.schedule.add(arrives.max(self.now + 1), Event::Deliver(Box::new(packet)));
        }
        for (at, event) in self.network.take_forward_events() {
            self.schedule.add(at.max(self.now + 1), Event::Forward(Box::new(event)));
        }
    }

    fn end_forwards(&mut self, event: ForwardEvent) {
        let text = self.verbose.then(|| format!("{event:?}"));
        if let Some((node, life)) = self.network.end_forwards(event) {
            if let Some(text) = text {
                eprintln!("{:>9} node {node} gets {text}", self.now);
            }
            self.schedule_driver(At { node, life }, 0);
        }
    }

    fn deliver(&mut self, packet: Packet) {
        let at = At { node: packet.to, life: packet.life };
        let now = self.now;
        let verbose = self.verbose;
        if self.network.is_deliverable(&packet)
            && let Some(process) = self.process(at)
        {
            let event = packet.event;
            if verbose {
                eprintln!("{now:>9} node {} gets {event:?}", at.node);
            }
            process.context.inbox.enqueue(|queues| queues.network.push(event));
            self.schedule_driver(at, 0);
        }
    }

    // ---- clients ----

    fn run_clients(&mut self) -> Result<(), String> {
        let wait = self.clients.random.within(&self.rates.proposals);
        self.schedule.add(self.now + 1 + wait, Event::Client);
        if !self.proposing || self.now < self.quiet_until || self.clients.waiting() >= 200 {
            return Ok(());
        }

        self.read()?;
        self.act_in_session()?;

        let nodes = self.hosts.len() as u64;
        let drawn = 1 + self.clients.random.below(nodes);
        let to_anyone = self.clients.random.chance(100);
        let node = self.leader().filter(|_| !to_anyone).unwrap_or(drawn);
        let (node, route) = self.clients.routes.draw(self.rates.forward, nodes, node);
        if self.clients.runs.chance(self.rates.runs) {
            return self.propose_with(node, route, Clients::propose_run);
        }

        let some = self.clients.random.chance(50);
        let burst = std::mem::take(&mut self.surge).max(if some { 20 } else { 1 });
        for _ in 0..burst {
            self.propose(node, route)?;
        }
        Ok(())
    }

    /// A client with a session talks to a node, if it runs.
    fn act_in_session(&mut self) -> Result<(), String> {
        let now = self.now;
        let leader = self.leader();
        let nodes = self.hosts.len() as u64;
        let Some(node) = self.clients.sessions.draw(nodes, leader) else {
            return Ok(());
        };
        let (node, route) = self.clients.routes.draw(self.rates.forward, nodes, node);
        let Some((at, process)) = process_on(&self.hosts, node) else {
            return Ok(());
        };

        let times = (now, process.local(now));
        let workload = &self.workload;
        let invariants = &mut self.invariants;
        self.clients.act_in_session(workload, invariants, &process.context, at.life, times, route)?;
        self.schedule_driver(at, 0);
        Ok(())
    }

    /// A client reads at a node, if it runs.
    fn read(&mut self) -> Result<(), String> {
        let now = self.now;
        let nodes = self.hosts.len() as u64;
        let Some(node) = self.clients.readers.draw(nodes) else {
            return Ok(());
        };
        let Some((at, process)) = process_on(&self.hosts, node) else {
            return Ok(());
        };
        // A paused process answers no reads.
        if process.paused_until > now {
            return Ok(());
        }

        let local = process.local(now);
        self.clients.read(&process.context, at.life, local);
        self.schedule_driver(at, 0);
        self.poll(at)
    }

    pub(crate) fn propose(&mut self, node: NodeId, route: Route) -> Result<(), String> {
        self.propose_with(node, route, Clients::propose)
    }

    fn propose_with(
        &mut self,
        node: NodeId,
        route: Route,
        propose: impl FnOnce(
            &mut Clients<W>,
            &W,
            &mut Invariants,
            &Arc<NodeContext>,
            u64,
            Micros,
            Route,
        ) -> Result<(), String>,
    ) -> Result<(), String> {
        let Some((at, process)) = process_on(&self.hosts, node) else {
            return Ok(());
        };
        let context = &process.context;
        let local = process.local(self.now);
        propose(&mut self.clients, &self.workload, &mut self.invariants, context, at.life, local, route)?;
        self.schedule_driver(at, 0);
        Ok(())
    }

    pub(crate) fn poll(&mut self, at: At) -> Result<(), String> {
        let local = self.live(at).last_burst;
        self.clients.poll(&self.workload, &mut self.invariants, at.node, local)
    }
}

/// The process that runs on a node.
pub(super) fn process_on<S: StateMachine>(hosts: &[Host<S>], node: NodeId) -> Option<(At, &Process<S>)> {
    let host = &hosts[node as usize - 1];
    let life = host.life;
    Some((At { node, life }, host.process.as_deref()?))
}

// ---- events ----

/// A node and the life of its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct At {
    pub(crate) node: NodeId,
    pub(crate) life: u64,
}

/// The background tasks, each of which has a thread in a real process.
const TASKS: [Task; 6] = [
    Task::Disk(Lane::Sync),
    Task::Disk(Lane::Prepare),
    Task::Disk(Lane::Warm),
    Task::Apply,
    Task::Snapshot(0),
    Task::Snapshot(1),
];

/// An event of the simulation.
#[derive(Debug)]
pub(crate) enum Event {
    /// The driver has input, or its deadline is here.
    Wake(At),
    /// A process runs a background task.
    Task(At, Task),
    /// A packet arrives.
    Deliver(Box<Packet>),
    /// Forwarded proposals are answered or given up.
    Forward(Box<ForwardEvent>),
    /// Missing connections are dialled.
    Dial,
    /// A fault is injected.
    Strike(Strike),
    /// Clients send their next requests.
    Client,
    /// A process starts.
    Start(NodeId),
    /// A full disk has room again.
    Room(NodeId),
    /// A throttled process has used up its processor time.
    Throttle(NodeId),
    /// A node is given an old copy of its directory.
    PutBack(Box<OldCopy>),
    /// Checks that the node has detected its lost data.
    CheckLoss(NodeId),
    /// The operator checks on the nodes.
    Operate,
}

/// Future events, ordered by time and, within a moment, by creation.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    events: BTreeMap<(Micros, u64), Event>,
    created: u64,
}

impl Schedule {
    pub(crate) fn add(&mut self, at: Micros, event: Event) {
        self.created += 1;
        self.events.insert((at, self.created), event);
    }

    /// The next event, if it is before `end`.
    pub(crate) fn next(&mut self, end: Micros) -> Option<(Micros, Event)> {
        let first = self.events.first_entry()?;
        if first.key().0 >= end {
            return None;
        }
        let ((at, _), event) = first.remove_entry();
        Some((at, event))
    }
}
