//! When clients are asked to connect again, by a graceful HTTP/2 GOAWAY.
//!
//! A load balancer chooses a node only for a new connection, and many clients keep theirs for life. So a node that
//! cannot serve has to send them away. It cannot tell whether another node is better off, and therefore sends those
//! that come back away ever more slowly.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};
use tokio::sync::oneshot;

use crate::concurrency::lock;
use crate::labels::NodeLabels;

const CONNECTIONS: &str = "conveyor_raft_grpc_connections";
const GOAWAYS: &str = "conveyor_raft_grpc_goaways_total";

/// A connection stays for one to two times this long once the node cannot serve, which is enough to ask for its status.
const SHORTEST_STAY: Duration = Duration::from_secs(1);
/// The same after a long outage. A sidecar must find another node well within its lease of 30 s.
const LONGEST_STAY: Duration = Duration::from_secs(4);
/// How many of the connections that were opened during an outage are sent away in one sweep.
const NEWCOMERS_PER_SWEEP: usize = 50;
/// Outages with less time between them count as one, so that a node that flaps causes no storm either.
const CALM: Duration = Duration::from_secs(30);

/// The connections of an edge that have not been sent away yet.
pub(crate) struct GoAway {
    table: Mutex<Table>,
    max_age: Option<Duration>,
    random: RandomState,
    open: Gauge,
    sent_unavailable: Counter,
    sent_aged: Counter,
    pub(super) sent_expiring: Counter,
}

#[derive(Default)]
struct Table {
    next: u64,
    /// The oldest comes first.
    staying: BTreeMap<u64, Entry>,
    outage: Option<Outage>,
    is_closing: bool,
}

struct Entry {
    opened: Instant,
    /// From 0 to 1.
    jitter: f64,
    /// An operator means this very node, to inspect or to restore it.
    is_operator: bool,
    /// Dropping it sends the client away.
    _stay: oneshot::Sender<()>,
}

/// The first and the latest sweep at which the node could not serve.
#[derive(Clone, Copy)]
struct Outage {
    first: Instant,
    latest: Instant,
}

/// Counts a connection as open until it is dropped.
pub(super) struct Stay {
    number: u64,
    all: Arc<GoAway>,
    /// Completes when the client is to be sent away.
    pub(crate) over: oneshot::Receiver<()>,
}

impl Drop for Stay {
    fn drop(&mut self) {
        lock(&self.all.table).staying.remove(&self.number);
        self.all.open.decrement(1);
    }
}

impl GoAway {
    pub(crate) fn new(node: NodeLabels, max_age: Option<Duration>) -> Arc<Self> {
        describe_gauge!(CONNECTIONS, "open connections of clients");
        describe_counter!(GOAWAYS, "clients that were asked to connect again");
        let sent = |reason| counter!(GOAWAYS, &node.with(&[("reason", reason)]));
        Arc::new(Self {
            table: Mutex::default(),
            max_age,
            random: RandomState::new(),
            open: gauge!(CONNECTIONS, &node.with(&[])),
            sent_unavailable: sent("unavailable"),
            sent_aged: sent("age"),
            sent_expiring: sent("certificate"),
        })
    }

    pub(super) fn add(self: &Arc<Self>, is_operator: bool, now: Instant) -> Stay {
        let (stay, over) = oneshot::channel();
        let mut table = lock(&self.table);
        let number = table.next;
        table.next += 1;
        if !table.is_closing {
            let entry = Entry {
                opened: now,
                jitter: self.random.hash_one(number) as f64 / u64::MAX as f64,
                is_operator,
                _stay: stay,
            };
            table.staying.insert(number, entry);
        }

        self.open.increment(1);
        let all = Arc::clone(self);
        Stay { number, all, over }
    }

    /// Sends all clients away, present and future.
    pub(crate) fn close(&self) {
        let mut table = lock(&self.table);
        table.is_closing = true;
        table.staying.clear();
    }

    /// Sends away the clients whose time has come. `trouble` is why the node cannot serve. The edge calls this four
    /// times a second.
    pub(crate) fn sweep(&self, trouble: Option<&str>, now: Instant) {
        let mut table = lock(&self.table);
        if let Some(why) = trouble {
            self.sent_unavailable.increment(table.shed_clients(why, now));
        }
        if let Some(max_age) = self.max_age {
            // Connections that were opened together drift apart.
            let is_old = |entry: &Entry| {
                (now - entry.opened).as_secs_f64() >= max_age.as_secs_f64() * (1.0 - entry.jitter / 5.0)
            };
            let old = table.staying.extract_if(.., |_, entry| is_old(entry));
            self.sent_aged.increment(old.count() as u64);
        }
    }
}

impl Table {
    /// Returns how many clients were sent away.
    fn shed_clients(&mut self, why: &str, now: Instant) -> u64 {
        self.outage.take_if(|outage| now - outage.latest >= CALM);
        let outage = self.outage.get_or_insert_with(|| {
            tracing::info!(why, "clients are asked to connect to another node");
            Outage { first: now, latest: now }
        });
        outage.latest = now;

        let first = outage.first;
        let mut newcomers = 0..NEWCOMERS_PER_SWEEP;
        let due = self.staying.extract_if(.., |_, entry| {
            let since = entry.opened.max(first);
            let stay = (since - first).clamp(SHORTEST_STAY, LONGEST_STAY);
            !entry.is_operator
                && now >= since + stay.mul_f64(1.0 + entry.jitter)
                && (entry.opened <= first || newcomers.next().is_some())
        });
        due.count() as u64
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    /// Clients that connect again at once, in virtual time.
    struct Fleet {
        edge: Arc<GoAway>,
        clients: Vec<Stay>,
        now: Instant,
    }

    impl Fleet {
        fn new(clients: usize, max_age: Option<Duration>) -> Self {
            let edge = GoAway::new(NodeLabels::new(Default::default(), 1), max_age);
            let now = Instant::now();
            let clients = (0..clients).map(|_| edge.add(false, now)).collect();
            Self { edge, clients, now }
        }

        /// Returns how many were sent away in each sweep.
        fn run(&mut self, seconds: usize, trouble: Option<&str>) -> Vec<usize> {
            let sweep = |_| {
                self.now += Duration::from_millis(250);
                self.edge.sweep(trouble, self.now);
                let mut sent = 0;
                for client in &mut self.clients {
                    if client.over.try_recv() == Err(TryRecvError::Closed) {
                        *client = self.edge.add(false, self.now);
                        sent += 1;
                    }
                }
                sent
            };
            (0..4 * seconds).map(sweep).collect()
        }
    }

    #[test]
    fn a_fleet_leaves_within_two_seconds_and_causes_no_storm_if_it_comes_back() {
        let mut fleet = Fleet::new(2000, None);
        let mut operator = fleet.edge.add(true, fleet.now);
        for _ in 0..2 {
            assert_eq!(fleet.run(30, None), [0; 120]);
            let sent = fleet.run(20, Some("no leader"));
            assert_eq!(sent[5..9].iter().sum::<usize>(), 2000);
            assert!(sent.iter().all(|sent| *sent < 1000), "{sent:?}");
            assert_eq!(sent[9..].iter().max(), Some(&NEWCOMERS_PER_SWEEP));
            assert_eq!(fleet.run(1, None), [0; 4]);
            assert_eq!(fleet.run(3, Some("again")), [NEWCOMERS_PER_SWEEP; 12]);
        }
        assert_eq!(operator.over.try_recv(), Err(TryRecvError::Empty));
    }

    #[test]
    fn a_client_that_comes_back_in_a_long_outage_stays_four_to_eight_seconds() {
        let sent = Fleet::new(1, None).run(100, Some("no leader"));
        assert!((10..=20).contains(&sent[80..].iter().sum::<usize>()));
    }

    #[test]
    fn connections_end_in_the_last_fifth_of_the_maximum_age() {
        let sent = Fleet::new(1000, Some(Duration::from_secs(10))).run(10, None);
        assert_eq!(sent[32..].iter().sum::<usize>(), 1000);
        assert!(sent.iter().all(|sent| *sent < 500), "{sent:?}");
        assert_eq!(Fleet::new(1, Some(Duration::MAX)).run(1, None), [0; 4]);
    }
}
