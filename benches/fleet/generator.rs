//! A fleet against a cluster.
//!
//! One thread makes each call when it is due, whether or not earlier ones were answered, and times it from then. It
//! obeys the HTTP/2 settings of the nodes, also when they change. A call beyond a connection's limit of streams
//! waits in the generator, which cancels it after a second. Heartbeats and renewals go before all waiting calls,
//! and are never cancelled.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use tonic::Code;

use crate::calls::{self, Call, GROUP_MEMBERS, Kind};
use crate::etcd;
use crate::http2::Request;
use crate::options::{Options, Side};
use crate::outcomes::Outcome;
use crate::servers::{NODES, Servers};
use crate::sockets::Sockets;

/// The seconds after which a step of the set-up has failed.
const SET_UP_TIMEOUT: f64 = 120.0;
/// The seconds between two counts of the assignments. A count takes a node time for each sidecar.
const COUNT_INTERVAL: f64 = 0.02;
/// The seconds before a refused call of the set-up is repeated.
const RETRY_DELAY: f64 = 0.05;
/// The seconds that a run waits for late answers. The nodes' own deadline for a call is 5 s.
const ANSWER_TIMEOUT: f64 = 6.0;
/// The seconds after which a call is cancelled if its connection has not taken it. A queue without an end would make
/// every call late, whatever the nodes do. Heartbeats and renewals wait for as long as it takes.
const LONGEST_WAIT: f64 = 1.0;
/// The sidecars that are set up together. They must all be ready long before a lease ends.
const BATCH: u32 = 500;
/// Calls of the set-up in flight.
pub(crate) const IN_FLIGHT: usize = 512;
/// Connections being opened. A node gives a handshake 5 s.
const OPENING: usize = 48;
/// Calls that are sent before answers are read again, so that a generator that is behind still reads.
const BURST: usize = 256;

enum Tag {
    /// A call of the load, numbered from the start.
    Load(usize),
    /// The position of a request among those that [`Fleet::complete`] was given.
    SetUp(usize),
}

/// Calls by the microsecond at which they are due next.
#[derive(Default)]
struct Schedule {
    due: BinaryHeap<Reverse<(u64, Call)>>,
    /// How many times as often as usual the calls are made.
    pace: f64,
}

impl Schedule {
    fn add(&mut self, call: Call, now: f64) {
        // The multiples of the golden ratio spread evenly, as if the pods had started at different times.
        let phase = (f64::from(call.number) * 0.618_033_988_749_895).fract();
        self.push(call, now + phase * call.period() / self.pace);
    }

    fn push(&mut self, call: Call, due: f64) {
        self.due.push(Reverse(((due * 1e6) as u64, call)));
    }

    fn next_due(&self) -> f64 {
        let next = self.due.peek();
        next.map_or(f64::INFINITY, |Reverse((due, _))| *due as f64 / 1e6)
    }

    fn take(&mut self) -> Call {
        let due = self.next_due();
        let Reverse((_, call)) = self.due.pop().expect("a call is due");
        self.push(call, due + call.period() / self.pace);
        call
    }
}

pub(crate) struct Fleet {
    pub(crate) servers: Servers,
    sockets: Sockets<Tag>,
    is_etcd: bool,
    /// Whether renewals go to leases of etcd. Otherwise it gets them as puts.
    has_etcd_leases: bool,
    start: Instant,
    pub(crate) sidecars: u32,
    /// Shifts the load by this many connections. Neighbouring connections lead to different nodes.
    pub(crate) moved: usize,
    /// Heartbeats and renewals. They go on at their usual pace whatever else the fleet does.
    liveness: Schedule,
    /// Offsets, watermarks and checkpoints, or the operator's calls.
    progress: Schedule,
    /// If set, progress is reported whenever fewer calls than this are open, and not by its schedule.
    depth: Option<usize>,
    open: usize,
    /// The calls of the load since the last [`Fleet::finish`], and the number of those before.
    outcomes: Vec<Outcome>,
    earlier: usize,
    /// The bytes that a connection takes in its node.
    pub(crate) connection_memory: f64,
}

impl Fleet {
    /// Starts a cluster and opens all connections.
    pub(crate) fn start(side: &Side, options: &Options) -> Self {
        Self::start_with(side, options, options.connections, &[])
    }

    /// As [`Fleet::start`], with another number of connections, and with variables for the nodes.
    pub(crate) fn start_with(side: &Side, options: &Options, connections: usize, variables: &[(&str, &str)]) -> Self {
        let certs_program = if side.is_etcd { &options.program } else { &side.program };
        let servers = Servers::start_with(side, certs_program, options.is_test, variables);
        let nodes = servers.addresses.clone();
        let tls = servers.tls.clone();
        let count = connections.max(NODES);
        let mut fleet = Self {
            servers,
            sockets: Sockets::new(nodes, tls, count),
            is_etcd: side.is_etcd,
            has_etcd_leases: false,
            start: Instant::now(),
            sidecars: 0,
            moved: 0,
            liveness: Schedule { pace: 1.0, ..Schedule::default() },
            progress: Schedule::default(),
            depth: None,
            open: 0,
            outcomes: Vec::new(),
            earlier: 0,
            connection_memory: 0.0,
        };
        // The cluster is ready when a write succeeds at every node.
        let write = Call::all_of(0).find(|call| call.kind == Kind::SourceOffset);
        let write = fleet.request(write.expect("a call"));
        fleet.complete((0..NODES).map(|connection| (connection, write.clone())).collect(), NODES);
        let before: f64 = fleet.servers.memory().iter().sum();
        let checks = (0..count).map(|connection| (connection, calls::check_health()));
        fleet.complete(checks.collect(), OPENING);
        let after: f64 = fleet.servers.memory().iter().sum();
        fleet.connection_memory = (after - before) / count as f64;
        fleet
    }

    /// The seconds since the start.
    pub(crate) fn now(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    /// Registers sidecars without services, which then send heartbeats on the same connection.
    pub(crate) fn add_bare_sidecars(&mut self, count: u32, pools: u32) {
        let all: Vec<_> = (0..count).map(|sidecar| Call::heartbeat(sidecar, pools)).collect();
        for new in all.chunks(4 * BATCH as usize) {
            let requests = new.iter().map(|call| (call.connection(), call.registration()));
            let responses = self.complete(requests.collect(), usize::MAX);
            assert!(responses.iter().all(|response| calls::is_success(response)));
            let now = self.now();
            new.iter().for_each(|call| self.liveness.add(*call, now));
        }
        self.sidecars = count;
    }

    pub(crate) fn await_assignments(&mut self, wanted: u32) {
        let timeout = self.now() + SET_UP_TIMEOUT;
        for node in 0..NODES {
            while let count = self.metric(node, "assignments")
                && count != u64::from(wanted)
            {
                assert!(self.now() < timeout, "{count} of {wanted} assignments");
                self.run_for(COUNT_INTERVAL);
            }
        }
    }

    /// From now on, makes each of the operator's calls once in `period` seconds.
    pub(crate) fn repeat(&mut self, calls: impl Iterator<Item = Call>, period: f64) {
        let now = self.now();
        self.progress.pace = 1.0 / period;
        calls.for_each(|call| self.progress.add(call, now));
    }

    /// Adds sidecars with their services and groups, until their usual calls come to `rate` a second.
    pub(crate) fn grow_to(&mut self, rate: f64) {
        let wanted = (rate / calls::rate_of_sidecar(|_| true)).ceil() as u32;
        self.add_sidecars(wanted);
    }

    /// Sets up this many sidecars, whose services have leases at etcd too.
    pub(crate) fn add_sidecars_with_leases(&mut self, count: u32) {
        self.has_etcd_leases = self.is_etcd;
        self.add_sidecars(count);
    }

    fn add_sidecars(&mut self, wanted: u32) {
        let wanted = wanted.next_multiple_of(GROUP_MEMBERS);
        while self.sidecars < wanted {
            let new = self.sidecars..wanted.min(self.sidecars + BATCH);
            if !self.is_etcd {
                self.register(new.clone());
            } else if self.has_etcd_leases {
                self.grant_leases(new.clone());
            }
            self.keep_alive(new, Kind::keeps_alive);
        }
    }

    fn register(&mut self, new: Range<u32>) {
        // A sidecar's registration waits a moment for assignments, so the services register meanwhile.
        let sidecars = new.clone().map(calls::register_sidecar);
        let services = new.clone().flat_map(calls::register_services);
        self.command(sidecars.chain(services), new.len() + IN_FLIGHT);
        self.command(new.clone().map(calls::join_group), IN_FLIGHT);
        // The first renewal opens a stream, and the first offset of a partition gives it an owner. The first sidecar
        // makes all its calls, which shows that the nodes accept every kind.
        let first = new.flat_map(Call::all_of);
        let first = first.filter(|call| call.sidecar == 0 || matches!(call.kind, Kind::Renewal | Kind::GroupOffset));
        let first = first.map(|call| (call.number as usize, self.request(call)));
        let responses = self.complete(first.collect(), IN_FLIGHT);
        assert!(responses.iter().all(|response| calls::is_success(response)));
    }

    fn grant_leases(&mut self, new: Range<u32>) {
        let calls = new.flat_map(Call::all_of);
        let renewals: Vec<_> = calls.filter(|call| call.kind == Kind::Renewal).collect();
        for request in [etcd::grant_lease, etcd::renew_lease] {
            let requests = renewals.iter().map(|call| (call.connection(), request(*call)));
            // With more in flight, a slow etcd would let them time out, and fall further behind with each repetition.
            self.complete(requests.collect(), IN_FLIGHT / 8);
        }
    }

    pub(crate) fn keep_alive(&mut self, new: Range<u32>, by: impl Fn(Kind) -> bool) {
        let now = self.now();
        self.sidecars = new.end;
        for call in new.flat_map(Call::all_of).filter(|call| by(call.kind)) {
            self.liveness.add(call, now);
        }
    }

    /// From now on, paces offsets, watermarks and checkpoints so that all calls come to `rate` a second.
    pub(crate) fn offer(&mut self, rate: f64) {
        let of_each = rate / f64::from(self.sidecars) - calls::rate_of_sidecar(Kind::keeps_alive);
        let mut progress =
            Schedule { pace: of_each / calls::rate_of_sidecar(|kind| !kind.keeps_alive()), ..Schedule::default() };
        let all = (0..self.sidecars).flat_map(Call::all_of);
        let now = self.now();
        for call in all.filter(|call| !call.kind.keeps_alive() && of_each > 0.0) {
            progress.add(call, now);
        }
        self.progress = progress;
    }

    /// Until [`Fleet::finish`], reports progress as fast as the cluster answers, with this many calls open.
    pub(crate) fn keep_in_flight(&mut self, depth: usize) {
        self.offer(f64::from(self.sidecars) * calls::rate_of_sidecar(|_| true));
        self.depth = Some(depth);
    }

    pub(crate) fn run_for(&mut self, seconds: f64) {
        let end = self.now() + seconds;
        while self.now() < end {
            self.exchange();
        }
        self.servers.assert_running();
    }

    /// Ends the offered load, waits for late answers, and returns the outcomes of all calls since the last time.
    pub(crate) fn finish(&mut self) -> Vec<Outcome> {
        let end = self.now();
        if self.depth.take().is_some() {
            self.progress = Schedule::default();
        }
        // A generator that is behind still owes the calls that were due.
        while self.liveness.next_due().min(self.progress.next_due()) < end {
            self.exchange();
        }
        self.progress = Schedule::default();
        let timeout = self.now() + ANSWER_TIMEOUT;
        for at in 0..self.outcomes.len() {
            while self.outcomes[at].code.is_none() && self.now() < timeout {
                self.exchange();
            }
        }
        self.earlier += self.outcomes.len();
        std::mem::take(&mut self.outcomes)
    }

    /// The leases of services, at the node that has the fewest.
    pub(crate) fn leases(&mut self) -> u64 {
        let at_node = |node| {
            if self.is_etcd {
                etcd::count_leases(&self.complete(vec![(node, etcd::list_leases())], 1)[0])
            } else {
                self.metric(node, "services")
            }
        };
        (0..NODES).map(at_node).min().unwrap_or_default()
    }

    pub(crate) fn term(&mut self) -> u64 {
        if self.is_etcd {
            etcd::term(&self.complete(vec![(0, etcd::get_status())], 1)[0])
        } else {
            self.metric(0, "term")
        }
    }

    /// A figure of `GetMetrics` at a node.
    pub(crate) fn metric(&mut self, node: usize, name: &str) -> u64 {
        let responses = self.complete(vec![(node, calls::get_metrics())], 1);
        calls::metric(&responses[0], name)
    }

    /// Has the nodes carry out Conveyor's commands, over all connections in turn.
    pub(crate) fn command(&mut self, requests: impl Iterator<Item = Request>, in_flight: usize) {
        let responses = self.complete(requests.enumerate().collect(), in_flight);
        assert!(responses.iter().all(|response| calls::is_success(response)));
    }

    /// Sends each request on its connection until it succeeds, and returns the responses.
    fn complete(&mut self, requests: Vec<(usize, Request)>, in_flight: usize) -> Vec<Vec<u8>> {
        let timeout = self.now() + SET_UP_TIMEOUT;
        let mut responses = vec![Vec::new(); requests.len()];
        let mut queue: VecDeque<_> = (0..requests.len()).map(|at| (0.0, at)).collect();
        let mut sent = 0;
        let mut last_error = None;
        while sent > 0 || !queue.is_empty() {
            let now = self.now();
            while sent < in_flight
                && let Some((_, at)) = queue.pop_front_if(|(due, _)| *due <= now)
            {
                let (connection, request) = requests[at].clone();
                self.send(connection, request, Tag::SetUp(at));
                sent += 1;
            }
            assert!(now < timeout, "no answer to {}; last error: {last_error:?}", requests[0].1.path);
            for (at, result) in self.exchange() {
                sent -= 1;
                match result {
                    Ok(response) => responses[at] = response,
                    // The lease exists, since an attempt that timed out has taken effect.
                    Err(Code::FailedPrecondition) if requests[at].1.path == etcd::GRANT_LEASE => {}
                    Err(code) => {
                        last_error = Some(code);
                        let path = requests[at].1.path;
                        assert!(is_transient(code), "{path}: {code:?}");
                        self.servers.assert_running();
                        queue.push_back((now + RETRY_DELAY, at));
                    }
                }
            }
        }
        responses
    }

    fn request(&self, call: Call) -> Request {
        let position = self.start.elapsed().as_micros() as u64;
        if self.renews_etcd_lease(call) {
            etcd::renew_lease(call)
        } else if self.is_etcd {
            etcd::put(call, position)
        } else {
            call.request(position)
        }
    }

    fn renews_etcd_lease(&self, call: Call) -> bool {
        self.has_etcd_leases && call.kind == Kind::Renewal
    }

    /// Whether a response says that the call has taken effect.
    fn is_success(&self, call: Call, response: &[u8]) -> bool {
        if self.renews_etcd_lease(call) {
            etcd::is_renewed(response)
        } else {
            self.is_etcd || calls::is_success(response)
        }
    }

    /// Takes a call that is to be made by `now`, with the time at which it was due.
    fn next_call(&mut self, now: f64) -> Option<(f64, Call)> {
        if self.liveness.next_due() <= now {
            return Some((self.liveness.next_due(), self.liveness.take()));
        }
        let due = match self.depth {
            Some(depth) => (self.open < depth).then_some(now)?,
            None => self.progress.next_due(),
        };
        (due <= now).then(|| (due, self.progress.take()))
    }

    fn send(&mut self, connection: usize, request: Request, tag: Tag) {
        let connection = connection % self.sockets.count();
        self.sockets.send(connection, request, tag);
    }

    /// Sends the calls that are due and records the answers that arrive within a millisecond. Returns those of the
    /// set-up.
    fn exchange(&mut self) -> Vec<(usize, Result<Vec<u8>, Code>)> {
        let now = self.now();
        let mut wait = Duration::ZERO;
        for _ in 0..BURST {
            let Some((due, call)) = self.next_call(now) else {
                wait = Duration::from_millis(1);
                break;
            };
            let tag = Tag::Load(self.earlier + self.outcomes.len());
            self.outcomes.push(Outcome { call, due, lag: now - due, ended: f64::INFINITY, code: None });
            let mut request = self.request(call);
            if !call.kind.keeps_alive() {
                request.expiry = Some(self.start + Duration::from_secs_f64(due + LONGEST_WAIT));
            }
            self.open += 1;
            self.send(call.connection() + self.moved, request, tag);
        }
        let answers = self.sockets.poll(wait);
        let now = self.now();
        let mut of_set_up = Vec::new();
        for answer in answers {
            match answer.tag {
                Tag::SetUp(at) => of_set_up.push((at, answer.result)),
                Tag::Load(number) => {
                    self.open -= 1;
                    if let Some(at) = number.checked_sub(self.earlier) {
                        let call = self.outcomes[at].call;
                        let code = match answer.result {
                            Ok(response) if self.is_success(call, &response) => Code::Ok,
                            // The sidecar or the service is no longer registered.
                            Ok(_) => Code::NotFound,
                            Err(code) => code,
                        };
                        self.outcomes[at].ended = now;
                        self.outcomes[at].code = Some(code);
                    }
                }
            }
        }
        of_set_up
    }
}

/// Whether a call may fail with this code because of an election or of overload. etcd reports some of its timeouts as
/// `Unknown`.
fn is_transient(code: Code) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, FailedPrecondition};
    use Code::{ResourceExhausted, Unavailable, Unknown};
    matches!(
        code,
        Aborted | Cancelled | DeadlineExceeded | FailedPrecondition | ResourceExhausted | Unavailable | Unknown
    )
}
