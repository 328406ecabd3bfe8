//! Health of a node: [`Probe`] for this process, and the service `grpc.health.v1.Health`.
//!
//! Live: the driver runs and the replica has not failed. A lost quorum, a disk that hangs or a command that the
//! state machine cannot apply do not count, since a restart would not help. Ready: a leader is heard, the node has
//! caught up and does not lag, the log is not under repair, and neither the disk nor an expired certificate of its own
//! stops the node.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls_pki_types::UnixTime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tracing::Instrument;

use super::catching_up::CatchingUp;
use crate::core::REMOVED;
use crate::grpc::server::go_away::GoAway;
use crate::grpc::server::trust::Trust;
use crate::node::AnyNode;
use crate::node::{NodeStatus, RaftNode, Stale};
use crate::types::AdviceKind;

/// The metadata key under which a health check that answers `NOT_SERVING` has [the reason](Probe::why_not).
pub const HEALTH_REASON: &str = "conveyor-raft-reason";
const CATCHING_UP: &str = "the node has just started or found its leader again, and is catching up";
const SHUTTING_DOWN: &str = "the node is shutting down";
const EXPIRED: &str = "a certificate of the node has expired";
const DISK_FULL: &str = "the disk is full";
const STORE_FAILS: &str = "the store cannot write, as on a full disk: see the status";
const NO_LEADER: &str = "no leader is known";

/// The service name for liveness.
const LIVE: &str = "conveyor.raft.v1.Live";
/// The service names for readiness, the same for every state machine.
const READY: [&str; 9] = [
    "",
    "conveyor.raft.v1.Router",
    "conveyor.raft.v1.Machine",
    "conveyor.raft.v1.MachineCommands",
    "conveyor.raft.v1.MachineStreams",
    "conveyor.raft.v1.Cluster",
    "conveyor.raft.v1.Upgrade",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];
/// Some probes ask for the health service itself.
const ITSELF: &str = "grpc.health.v1.Health";
/// The name of the backup service, which reports readiness too if backups are served.
const BACKUP: &str = "conveyor.raft.v1.Backup";

const INTERVAL: Duration = Duration::from_millis(250);
/// How long a disk may stall writes beyond an election timeout before the node is unready.
const MAX_STALL: Duration = Duration::from_secs(5);
/// How long the driver may take for an iteration; it wakes up once a second.
const MAX_SILENCE: Duration = Duration::from_secs(10);
/// Most silence that is added per look: if the whole process or machine was suspended, the driver is not to blame.
const MAX_SILENCE_PER_LOOK: Duration = Duration::from_secs(1);

/// The service `grpc.health.v1.Health`.
pub(crate) struct HealthService {
    health: watch::Receiver<Verdict>,
    names: Names,
}

/// The health of the node at the last look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Verdict {
    live: bool,
    /// Why it is not ready.
    why_not: Option<&'static str>,
    /// Whether the node is still [catching up](CatchingUp) after its start.
    catches_up: bool,
}

/// The service names whose meaning depends on the settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    pub(crate) backup: bool,
    pub(crate) itself_is_liveness: bool,
    /// The services of Conveyor and of the host, which report readiness.
    pub(crate) further: Arc<[String]>,
}

/// Returns the service, and adds the task that updates it until the edge closes to `tasks`.
pub(crate) fn start(
    node: &AnyNode,
    trust: Option<Arc<Trust>>,
    names: Names,
    go_away: Arc<GoAway>,
    closing: &watch::Sender<bool>,
    tasks: &mut JoinSet<()>,
) -> HealthServer<HealthService> {
    let mut probe = Probe::new(trust);
    let (sender, health) = watch::channel(probe.verdict(node));
    let start = names.itself_is_liveness.then(|| CatchingUp::since(Instant::now()));
    let closing = closing.subscribe();
    let reporting = report(node.clone(), probe, start, sender, go_away, closing);
    tasks.spawn(reporting.instrument(node.labels().span()));
    HealthServer::new(HealthService { health, names })
}

/// The status of a service; none if it is unknown.
fn serving(service: &str, names: &Names, verdict: Verdict) -> Option<ServingStatus> {
    let live = verdict.live;
    let ready = verdict.why_not.is_none();
    let healthy = match service {
        LIVE => live,
        ITSELF if names.itself_is_liveness => live && !verdict.catches_up,
        ITSELF => ready,
        BACKUP if names.backup => ready,
        service if READY.contains(&service) => ready,
        service if names.further.iter().any(|name| name == service) => ready,
        _ => return None,
    };
    Some(if healthy { ServingStatus::Serving } else { ServingStatus::NotServing })
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        let verdict = *self.health.borrow();
        let status = serving(&service, &self.names, verdict).ok_or_else(|| Status::not_found("unknown service"))?;
        let mut response = Response::new(response(status));
        if status == ServingStatus::NotServing {
            let why = verdict.why_not.unwrap_or(CATCHING_UP);
            let why = MetadataValue::from_static(why);
            response.metadata_mut().insert(HEALTH_REASON, why);
        }
        Ok(response)
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let names = self.names.clone();
        let mut last = None;
        let changes = WatchStream::new(self.health.clone()).filter_map(move |health| {
            let status = serving(&service, &names, health).unwrap_or(ServingStatus::ServiceUnknown);
            (last.replace(status) != Some(status)).then(|| Ok(response(status)))
        });
        Ok(Response::new(Box::pin(changes)))
    }
}

/// Updates `health` and sends clients away until the edge closes, which also ends all watches.
async fn report(
    node: AnyNode,
    mut probe: Probe,
    mut start: Option<CatchingUp>,
    health: watch::Sender<Verdict>,
    go_away: Arc<GoAway>,
    mut closing: watch::Receiver<bool>,
) {
    while !*closing.borrow_and_update() {
        let catches_up = match &mut start {
            Some(start) => start.lags(&node).await,
            None => false,
        };
        let now = Verdict { catches_up, ..probe.verdict(&node) };
        health.send_if_modified(|last| std::mem::replace(last, now) != now);
        go_away.sweep(probe.why_clients_leave, Instant::now());

        let waited = tokio::time::timeout(INTERVAL, closing.changed()).await;
        if matches!(waited, Ok(Err(_))) {
            // The edge was dropped.
            break;
        }
    }

    health.send_modify(|last| last.why_not = last.why_not.or(Some(SHUTTING_DOWN)));
}

/// Judges the health of a node; call [`look`](Self::look) a few times a second. A probe from
/// [`Edge::probe`](crate::grpc::Edge::probe) includes the certificate of the client edge.
#[derive(Default)]
pub struct Probe {
    turns: Turns,
    stall: Stall,
    stale: Option<Stale>,
    /// The node has not caught up since its start or its return.
    starts: bool,
    /// The node's disk is full, and its leader's is not.
    leader_has_room: bool,
    store_is_failing: bool,
    is_removed: bool,
    why_not: Option<&'static str>,
    /// Why clients are better off at another node.
    why_clients_leave: Option<&'static str>,
    edge: Option<Arc<Trust>>,
}

impl fmt::Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Probe").field("turns", &self.turns).field("why_not", &self.why_not).finish_non_exhaustive()
    }
}

impl Probe {
    /// Whether the node is live, and whether it is ready.
    ///
    /// Never waits, even if the state machine hangs.
    pub fn look<S>(&mut self, node: &RaftNode<S>, now: Instant) -> (bool, bool) {
        let edge = self.edge.as_ref().and_then(|trust| trust.own_end());
        // In this order, a node that has just found its leader again is seen to catch up.
        let status = node.status();
        let stale = node.stale();
        let standing = node.standing();
        self.starts = !standing.caught_up;
        self.leader_has_room = standing.leader_has_room;
        self.stale = stale;
        self.store_is_failing = node.context().store_is_failing();
        self.is_removed = status.advice_by_kind.contains_key(&AdviceKind::Removed);
        self.judge(&status, edge, now, UnixTime::now().as_secs())
    }

    /// Why the node was not live, or else not ready, at the last look. Contains no data of the cluster.
    pub fn why_not(&self) -> Option<&'static str> {
        self.why_not
    }

    /// Which of the reasons to be unready sends clients away. They wait here for an ordinary election or start. Disks
    /// tend to fill, and certificates to expire, on all nodes together, and then only the open connections still work.
    fn reason_to_leave(&self, unready: &[(bool, &'static str)]) -> Option<&'static str> {
        let mut reasons = unready.iter().filter(|(applies, _)| *applies).map(|(_, why)| *why);
        let why = reasons.find(|why| ![DISK_FULL, STORE_FAILS].contains(why) || self.leader_has_room)?;
        (self.stale.is_some() || ![NO_LEADER, CATCHING_UP, EXPIRED].contains(&why)).then_some(why)
    }

    fn verdict(&mut self, node: &AnyNode) -> Verdict {
        let (live, _) = self.look(node, Instant::now());
        Verdict { live, why_not: self.why_not, catches_up: false }
    }

    pub(crate) fn new(edge: Option<Arc<Trust>>) -> Self {
        Self { edge, ..Self::default() }
    }

    /// Judges the health of the node. `edge` is when the edge's certificate expires; it and `today` are Unix times.
    fn judge(&mut self, status: &NodeStatus, edge: Option<u64>, now: Instant, today: u64) -> (bool, bool) {
        let silence = self.turns.observe(status.turns, now);
        let stall = self.stall.observe(status.disk_stalls, now);
        let stopped = status.stopped_at.is_some();
        // The driver has ended while the log still closes.
        let hangs = !status.stopping && silence >= MAX_SILENCE;
        let dead = first(&[
            (status.failure.is_some() && !stopped, "the replica has failed: see its log"),
            (hangs, "the driver has not answered for 10 s"),
        ]);

        let peer = status.certificates.iter().find(|(name, _)| name == "peer");
        let mut own = peer.map(|(_, end)| *end).into_iter().chain(edge);
        // A node that cannot campaign, such as a learner, keeps the name of its last leader.
        let leaderless = status.leader.node.is_none() || self.stale == Some(Stale::NoLeader);

        let unready = [
            (status.stopping || status.leaving, SHUTTING_DOWN),
            (self.is_removed, REMOVED),
            (stopped, "the state machine has stopped: see the status"),
            (own.any(|end| end < today), EXPIRED),
            (status.disk_full, DISK_FULL),
            (self.store_is_failing, STORE_FAILS),
            (stall >= MAX_STALL, "the disk does not answer"),
            (leaderless, NO_LEADER),
            (status.repairing, "the log is under repair"),
            (self.starts, CATCHING_UP),
            (self.stale == Some(Stale::Behind), "the node is behind: committed commands wait to be applied"),
        ];

        self.why_not = dead.or(first(&unready));
        self.why_clients_leave = dead.or(self.reason_to_leave(&unready));
        (dead.is_none(), self.why_not.is_none())
    }
}

/// The first reason that holds.
fn first(reasons: &[(bool, &'static str)]) -> Option<&'static str> {
    reasons.iter().find(|(holds, _)| *holds).map(|(_, reason)| *reason)
}

/// How long the disk has been stalling.
#[derive(Debug, Default)]
struct Stall(Option<Instant>);

impl Stall {
    fn observe(&mut self, stalls: bool, now: Instant) -> Duration {
        if !stalls {
            self.0 = None;
            return Duration::ZERO;
        }
        now.duration_since(*self.0.get_or_insert(now))
    }
}

/// How long the driver has been in the same iteration.
#[derive(Debug, Default)]
struct Turns {
    seen: u64,
    looked: Option<Instant>,
    silence: Duration,
}

impl Turns {
    fn observe(&mut self, turns: u64, now: Instant) -> Duration {
        let before = self.looked.replace(now).unwrap_or(now);
        if std::mem::replace(&mut self.seen, turns) != turns {
            self.silence = Duration::ZERO;
        } else {
            self.silence += now.duration_since(before).min(MAX_SILENCE_PER_LOOK);
        }
        self.silence
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::LeaderHint;

    fn status(commit_index: u64, applied_index: u64) -> NodeStatus {
        NodeStatus { commit_index, applied_index, ..NodeStatus::default() }
    }

    fn live(why_not: Option<&'static str>) -> Verdict {
        Verdict { live: true, why_not, catches_up: false }
    }

    /// Knows a leader and has nothing to apply.
    fn healthy(turns: u64) -> NodeStatus {
        let mut healthy = status(9, 9);
        (healthy.leader.node, healthy.turns) = (Some(1), turns);
        healthy.certificates = vec![("peer".into(), 1000), ("peer-ca".into(), 500)];
        healthy
    }

    #[test]
    fn an_expired_certificate_of_its_own_makes_a_node_unready_and_not_dead() {
        let now = Instant::now();
        let look = |edge, today| Probe::default().judge(&healthy(1), edge, now, today);
        assert_eq!(look(None, 1000), (true, true), "the CA does not matter");
        assert_eq!(look(Some(2000), 1000), (true, true));
        assert_eq!(look(None, 1001), (true, false));
        assert_eq!(look(Some(900), 1000), (true, false));

        // Renewed and expired again, seen by one probe.
        let mut probe = Probe::default();
        for (end, today) in [(1000, 1001), (2000, 2001)] {
            let mut node = healthy(1);
            for (until, ready) in [(end, false), (end + 1000, true)] {
                node.certificates[0].1 = until;
                assert_eq!(probe.judge(&node, None, now, today), (true, ready));
                assert_eq!(probe.why_not().is_none(), ready);
            }
        }
    }

    #[test]
    fn a_node_that_cannot_keep_up_is_unready_and_not_dead() {
        for (stale, repairing, words) in [
            (Some(Stale::NoLeader), false, "no leader"),
            (Some(Stale::Behind), false, "behind"),
            (None, true, "under repair"),
        ] {
            let (mut probe, mut status) = (Probe::default(), healthy(1));
            (probe.stale, status.repairing) = (stale, repairing);
            assert_eq!(probe.judge(&status, None, Instant::now(), 0), (true, false));
            assert!(probe.why_not().is_some_and(|why| why.contains(words)));
        }
    }

    #[test]
    fn clients_stay_through_an_election_and_with_an_expired_certificate() {
        let leave = |status: &NodeStatus, stale, today| {
            let mut probe = Probe { stale, ..Probe::default() };
            assert!(!probe.judge(status, None, Instant::now(), today).1);
            probe.why_clients_leave.is_some()
        };
        assert!(!leave(&status(9, 9), None, 0));
        assert!(!leave(&healthy(1), None, 1001));
        assert!(leave(&status(9, 9), Some(Stale::NoLeader), 0));
        assert!(leave(&healthy(1), Some(Stale::Behind), 0));
    }

    #[test]
    fn a_full_node_sends_clients_away_only_to_a_leader_with_room_or_for_another_cause() {
        let leave = |leader_has_room, stale, repairing| {
            let (mut probe, mut full) = (Probe::default(), healthy(1));
            (probe.leader_has_room, probe.stale) = (leader_has_room, stale);
            (full.disk_full, full.repairing) = (true, repairing);
            probe.judge(&full, None, Instant::now(), 0);
            assert_eq!(probe.why_not(), Some(DISK_FULL));
            probe.why_clients_leave.is_some()
        };
        assert!(!leave(false, None, false));
        assert!(leave(true, None, false));
        assert!(leave(false, Some(Stale::NoLeader), false));
        assert!(leave(false, Some(Stale::Behind), false));
        assert!(leave(false, None, true));
    }

    #[test]
    fn a_node_that_catches_up_after_its_start_is_unready_and_keeps_its_clients() {
        let mut probe = Probe { starts: true, ..Probe::default() };
        assert_eq!(probe.judge(&healthy(1), None, Instant::now(), 0), (true, false));
        assert_eq!(probe.why_not(), Some(CATCHING_UP));
        assert_eq!(probe.why_clients_leave, None);
    }

    #[test]
    fn catching_up_fails_only_the_name_that_the_operators_probes_ask_for() {
        let names = Names { itself_is_liveness: true, ..Names::default() };
        let verdict = Verdict { catches_up: true, ..live(None) };
        let statuses = [ITSELF, LIVE].map(|name| serving(name, &names, verdict));
        let expected = [ServingStatus::NotServing, ServingStatus::Serving];
        assert_eq!(statuses, expected.map(Some));
    }

    #[test]
    fn a_removal_makes_a_node_unready_and_advice_that_quotes_one_does_not() {
        let mut removed = Probe { is_removed: true, ..Probe::default() };
        assert_eq!(removed.judge(&healthy(1), None, Instant::now(), 0), (true, false));
        assert_eq!((removed.why_not(), removed.why_clients_leave), (Some(REMOVED), Some(REMOVED)));

        // Advice may hold the error of a state machine, which can say anything.
        let quotes = NodeStatus { advice: Some(format!("the timers do not run: {REMOVED}")), ..healthy(1) };
        assert_eq!(Probe::default().judge(&quotes, None, Instant::now(), 0), (true, true));
    }

    #[test]
    fn a_full_disk_makes_a_node_unready_and_not_dead() {
        let mut full = healthy(1);
        full.disk_full = true;
        let now = Instant::now();
        assert_eq!(Probe::default().judge(&full, None, now, 0), (true, false));
    }

    #[test]
    fn a_disk_that_hangs_makes_a_node_unready_and_not_dead() {
        let start = Instant::now();
        let mut probe = Probe::default();
        let mut look = |disk_stalls, s| {
            let mut stalled = healthy(s);
            stalled.disk_stalls = disk_stalls;
            probe.judge(&stalled, None, start + Duration::from_secs(s), 0)
        };
        assert_eq!(look(true, 1), (true, true));
        assert_eq!(look(false, 5), (true, true));
        assert!((6..11).all(|s| look(true, s) == (true, true)), "for a moment");
        assert_eq!(look(true, 11), (true, false));
        assert_eq!(look(false, 12), (true, true));
        assert!((13..18).all(|s| look(true, s) == (true, true)), "again");
        assert_eq!(look(true, 18), (true, false));
    }

    #[test]
    fn a_state_machine_that_stopped_makes_a_node_unready_and_a_failed_replica_dead() {
        let mut probe = Probe::default();
        let mut look = |stopped_at| {
            let mut failed = healthy(1);
            (failed.failure, failed.stopped_at) = (Some("it has".into()), stopped_at);
            let health = probe.judge(&failed, None, Instant::now(), 0);
            (health, probe.why_not().expect("a reason"))
        };
        let (health, why) = look(Some(7));
        assert!(health == (true, false) && why.contains("state machine"), "{why}");
        let (health, why) = look(None);
        assert!(health == (false, false) && why.contains("replica"), "{why}");
    }

    #[test]
    fn a_driver_that_hangs_is_not_live() {
        let start = Instant::now();
        let mut probe = Probe::default();
        let mut look = |turns, tenths| {
            let now = start + Duration::from_millis(100 * tenths);
            let mut alone = healthy(turns);
            alone.leader.node = None;
            let live = probe.judge(&alone, None, now, 0).0;
            assert_eq!(probe.judge(&healthy(turns), None, now, 0).1, live);
            live
        };

        assert!((0..100).all(|tenths| look(tenths / 10, tenths)));
        // The last iteration ended after 9 s.
        assert!((100..190).all(|tenths| look(9, tenths)));
        assert!(!look(9, 190));
        assert!(!look(9, 300));
        assert!(look(10, 301), "it continues");
        assert!((302..401).all(|tenths| look(10, tenths)), "again");
        assert!(!look(10, 401));
    }

    #[test]
    fn a_process_that_was_suspended_or_closes_its_log_is_live() {
        let start = Instant::now();
        let mut probe = Probe::default();
        let mut look = |status: &NodeStatus, s| {
            let now = start + Duration::from_secs(s);
            probe.judge(status, None, now, 0).0
        };
        assert!(look(&healthy(1), 0));
        assert!(look(&healthy(1), 3600), "there was no look meanwhile");
        let mut stopping = healthy(1);
        stopping.stopping = true;
        assert!((3601..3700).all(|s| look(&stopping, s)));
    }

    #[test]
    fn a_node_that_leaves_or_stops_is_live_and_not_ready() {
        let led = NodeStatus { leader: LeaderHint { node: Some(2), ..LeaderHint::default() }, ..status(10, 10) };
        let now = Instant::now();
        let look = |status: &NodeStatus| Probe::default().judge(status, None, now, 0);
        assert_eq!(look(&led), (true, true));
        for (leaving, stopping) in [(true, false), (false, true)] {
            let goes = NodeStatus { leaving, stopping, ..led.clone() };
            assert_eq!(look(&goes), (true, false));
        }
    }

    #[test]
    fn every_served_service_has_a_status_and_others_are_unknown() {
        let mut pool = prost_reflect::DescriptorPool::new();
        for descriptors in [crate::proto::FILE_DESCRIPTOR_SET, crate::proto::MACHINE_DESCRIPTOR_SET] {
            pool.decode_file_descriptor_set(descriptors).expect("descriptors");
        }
        let services: Vec<_> = pool.services().collect();
        let names: Vec<_> = services.iter().map(|service| service.full_name()).collect();
        assert!(names.contains(&BACKUP), "{names:?}");
        let with_backup = Names { backup: true, ..Names::default() };
        for name in names.into_iter().chain([""]) {
            let status = |why_not| serving(name, &with_backup, live(why_not));
            assert_eq!(status(None), Some(ServingStatus::Serving), "{name}");
            assert_eq!(status(Some("busy")), Some(ServingStatus::NotServing), "{name}");
        }
        assert_eq!(serving(LIVE, &Names::default(), live(Some("busy"))), Some(ServingStatus::Serving));
        assert_eq!(serving(BACKUP, &Names::default(), live(None)), None);
    }

    #[tokio::test]
    async fn a_watch_of_an_unknown_service_stays_open_until_the_edge_closes() {
        let (sender, health) = watch::channel(live(Some("busy")));
        let service = HealthService { health, names: Names::default() };
        let watch = async |name: &str| {
            let service_name = name.to_owned();
            let request = Request::new(HealthCheckRequest { service: service_name });
            service.watch(request).await.expect("a stream").into_inner()
        };
        let status =
            |next: Option<Result<HealthCheckResponse, Status>>| next.map(|next| next.expect("a status").status());

        let (mut unknown, mut ready) = (watch("nothing").await, watch("").await);
        assert_eq!(status(unknown.next().await), Some(ServingStatus::ServiceUnknown));
        assert_eq!(status(ready.next().await), Some(ServingStatus::NotServing));

        sender.send_replace(live(None));
        assert_eq!(status(ready.next().await), Some(ServingStatus::Serving));
        let next = tokio::time::timeout(Duration::from_millis(20), unknown.next());
        assert!(next.await.is_err(), "it stays open");

        drop(sender);
        assert_eq!(status(unknown.next().await), None);
    }
}
