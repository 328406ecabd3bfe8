//! The server side of `ProposeStream`: reads commands, and sends their outcomes as they become known.
//!
//! A stream has a limit of commands in flight, beyond which it reads nothing, so that the caller's sends wait. A command
//! stays in flight until the caller has read its outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

use crate::error::ProposeError;
use crate::in_use::InUse;
use crate::node::{Outcomes, Pipeline, PipelineTicket, ProposeOptions, RaftNode};
use crate::proto::ProposeOutcome;
use crate::router::RouterResponse;

use super::audit::PendingAudits;
use super::propose::{CommandError, MAX_BATCH, allow, in_session};
use super::propose_codec::{self, Item, Outcomes as OutcomeMessage};
use crate::grpc::Role;
use crate::grpc::deadline;
use crate::grpc::server::audit::Origin;
use crate::grpc::server::tonic_errors::with_details;
use crate::grpc::status::{invalid, stopping};

/// Limits of commands in flight, and of their bytes.
const MAX_IN_FLIGHT: usize = 4096;
const MAX_BYTES: usize = 8 << 20;
/// Messages queued for a slow caller.
pub(super) const AHEAD: usize = 2;
/// Most outcomes received at once.
const RECEIVE_BATCH: usize = 1024;
/// Bytes after which a message of outcomes is sent.
const MESSAGE_BYTES: usize = 256 << 10;

type Settled = (u64, Result<RouterResponse, ProposeError>);

/// One stream of proposals.
pub(super) struct ProposalStream {
    node: RaftNode,
    role: Role,
    origin: Origin,
    audits: PendingAudits,
    /// None once the stream accepts no more commands.
    pipeline: Option<Pipeline>,
    settled: Outcomes,
    in_flight: InFlight,
    leaked: LeakedRoom,
    send: mpsc::Sender<Result<Vec<u8>, Status>>,
    /// The error that ends the stream, if any.
    end: Option<Status>,
}

/// Commands whose outcome the caller has not read.
#[derive(Default)]
struct InFlight {
    /// The caller's id and the size of each command, by ticket.
    commands: FxHashMap<u64, (u64, usize)>,
    bytes: usize,
    last: u64,
}

impl InFlight {
    fn has_room(&self) -> bool {
        self.commands.len() < MAX_IN_FLIGHT && self.bytes < MAX_BYTES
    }

    /// Returns the ticket of the command.
    fn add(&mut self, id: u64, bytes: usize) -> u64 {
        self.last += 1;
        self.bytes += bytes;
        self.commands.insert(self.last, (id, bytes));
        self.last
    }

    /// Returns the caller's id of the command.
    fn remove(&mut self, ticket: u64) -> Option<u64> {
        let (id, bytes) = self.commands.remove(&ticket)?;
        self.bytes -= bytes;
        Some(id)
    }
}

/// Commands and bytes that were still in flight after a stream had every outcome. Always 0, unless room is not given
/// back.
#[derive(Clone, Debug)]
pub(super) struct LeakedRoom(Arc<AtomicUsize>);

impl LeakedRoom {
    pub(super) fn declared(in_use: &InUse) -> Self {
        let count = Arc::default();
        let read = |it: &AtomicUsize| it.load(Ordering::Relaxed);
        in_use.declare("room that answered proposals take up", &count, read);
        Self(count)
    }

    fn add(&self, left: &InFlight) {
        let left = left.commands.len() + left.bytes;
        self.0.fetch_add(left, Ordering::Relaxed);
    }
}

/// The caller has closed the stream.
struct Gone;

impl ProposalStream {
    pub(super) fn new(
        node: RaftNode,
        role: Role,
        origin: Origin,
        send: mpsc::Sender<Result<Vec<u8>, Status>>,
        leaked: LeakedRoom,
    ) -> Self {
        let (pipeline, settled) = node.pipeline();
        Self {
            node,
            role,
            origin,
            audits: PendingAudits::default(),
            pipeline: Some(pipeline),
            settled,
            in_flight: InFlight::default(),
            leaked,
            send,
            end: None,
        }
    }

    /// Runs until the caller is gone, all commands have outcomes after the caller's last message, or the edge closes.
    pub(super) async fn run(
        mut self,
        mut incoming: Streaming<Bytes>,
        mut closing: watch::Receiver<bool>,
    ) {
        let mut settled = Vec::new();
        loop {
            let open = self.pipeline.is_some();
            let room = self.in_flight.has_room();
            let went = tokio::select! {
                // Outcomes first, since they make room.
                biased;
                count = self.settled.receive(&mut settled, RECEIVE_BATCH) => match count {
                    0 => break,
                    _ => self.send_outcomes(&mut settled).await,
                },
                () = closed(&mut closing), if open => {
                    self.stop(Some(stopping(self.node.leader())));
                    Ok(())
                }
                message = incoming.message(), if open && room => match message {
                    Ok(Some(message)) => self.take(&message).await,
                    Ok(None) => {
                        self.stop(None);
                        Ok(())
                    }
                    Err(status) => {
                        self.stop(Some(with_details(status)));
                        Ok(())
                    }
                },
            };
            if let Err(Gone) = went {
                return;
            }
        }
        self.leaked.add(&self.in_flight);
        if let Some(end) = self.end {
            // An error means that the caller is gone.
            let _ = self.send.send(Err(end)).await;
        }
    }

    /// Accepts no more commands; those in flight still get their outcomes.
    fn stop(&mut self, end: Option<Status>) {
        self.pipeline = None;
        self.end = end;
    }

    async fn take(&mut self, message: &[u8]) -> Result<(), Gone> {
        let items = match propose_codec::read(message, MAX_BATCH) {
            Ok(items) => items,
            Err(error) => {
                self.stop(Some(invalid("message", error.to_string())));
                return Ok(());
            }
        };
        if items.len() > MAX_BATCH {
            let why = format!("are more than the {MAX_BATCH} that fit in a message");
            self.stop(Some(invalid("items", why)));
            return Ok(());
        }
        let mut refused = OutcomeMessage::default();
        for item in items {
            let id = item.id;
            if let Err(error) = self.submit(item).await {
                let outcome = ProposeOutcome {
                    outcome: Some(error.item(0)),
                };
                refused.push(id, outcome);
            }
        }
        self.send(refused).await
    }

    async fn submit(&mut self, item: Item<'_>) -> Result<(), CommandError> {
        let Some(pipeline) = &self.pipeline else {
            return Ok(());
        };
        let read = async {
            let session = in_session(item.session)?;
            let command = item.command?;
            allow(self.role, command.needs_operator(), || {
                command.audit(&self.origin)
            })?;
            command.check_names(&self.node).await?;
            Ok::<_, CommandError>((session, command))
        };
        let (session, command) = read.await.inspect_err(|_| {
            if !item.unordered {
                pipeline.break_off();
            }
        })?;
        let place = PipelineTicket {
            ticket: self.in_flight.add(item.id, item.bytes),
            session,
            unordered: item.unordered,
        };
        let options = ProposeOptions {
            deadline: Some(item_timeout(item.timeout_ms)),
            forward: item.forward,
        };
        self.audits.add(place.ticket, command.audit(&self.origin));
        let (kind, payload) = command.encode(session);
        let waits = command.awaits_local_apply();
        pipeline
            .submit_encoded(place, kind, payload, options, waits)
            .await;
        Ok(())
    }

    /// Sends outcomes, in messages of a limited size.
    async fn send_outcomes(&mut self, settled: &mut Vec<Settled>) -> Result<(), Gone> {
        let mut outcomes = OutcomeMessage::default();
        for (ticket, result) in settled.drain(..) {
            let Some(id) = self.in_flight.remove(ticket) else {
                continue;
            };
            self.audits.end(ticket, &result);
            outcomes.push_result(&self.node, id, result);
            if outcomes.0.len() >= MESSAGE_BYTES {
                self.send(std::mem::take(&mut outcomes)).await?;
            }
        }
        self.send(outcomes).await
    }

    async fn send(&self, outcomes: OutcomeMessage) -> Result<(), Gone> {
        if outcomes.0.is_empty() {
            Ok(())
        } else {
            self.send.send(Ok(outcomes.0)).await.map_err(|_| Gone)
        }
    }
}

async fn closed(closing: &mut watch::Receiver<bool>) {
    // An error means that the edge was dropped.
    let _ = closing.wait_for(|closing| *closing).await;
}

fn item_timeout(timeout_ms: u32) -> Duration {
    match timeout_ms {
        0 => deadline::DEFAULT,
        asked => Duration::from_millis(asked.into()).min(deadline::MAX),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::ProposeStreamResponse;
    use crate::{Cluster, RaftConfig, RouterStateMachine};

    #[test]
    fn what_is_under_way_is_bounded_in_number_and_bytes() {
        let mut in_flight = InFlight::default();
        let many: Vec<_> = (0..MAX_IN_FLIGHT as u64)
            .map(|id| {
                assert!(in_flight.has_room(), "for number {id}");
                in_flight.add(id, 1)
            })
            .collect();
        assert!(!in_flight.has_room());
        assert_eq!(in_flight.remove(many[7]), Some(7));
        assert!(in_flight.has_room());
        assert_eq!(in_flight.remove(many[7]), None);
        let large = in_flight.add(9, MAX_BYTES);
        in_flight.remove(many[8]);
        assert!(!in_flight.has_room());
        assert_eq!(in_flight.remove(large), Some(9));
        assert!(in_flight.has_room());
    }

    #[test]
    fn an_item_waits_5_s_unless_it_says_otherwise_and_60_s_at_most() {
        assert_eq!(item_timeout(0), Duration::from_secs(5));
        assert_eq!(item_timeout(20), Duration::from_millis(20));
        assert_eq!(item_timeout(u32::MAX), Duration::from_secs(60));
    }

    #[tokio::test]
    async fn large_outcomes_are_sent_once_each_in_messages_of_a_limited_size() {
        let dir = tempfile::tempdir().expect("directory");
        let certs = crate::quic::certs::generate("test", &[1], &[]).expect("certificates");
        let cluster = Cluster::single(
            dir.path().join("data"),
            certs.credentials(1).expect("node 1"),
        );
        let log = crate::wal::LogOptions {
            allow_unsupported_fs: true,
            ..Default::default()
        };
        let builder = RaftNode::builder(RaftConfig::default()).log(log);
        let node = builder.start(RouterStateMachine::new(), cluster).await;
        let node = node.expect("starts");
        let (send, mut messages) = mpsc::channel(100);
        let leaked = LeakedRoom(Arc::default());
        let mut stream =
            ProposalStream::new(node.clone(), Role::Writer, Origin::default(), send, leaked);
        let large = ProposeError::Overloaded {
            budget: "x".repeat(10_000).leak(),
            retry_after_ms: 1,
        };
        let settled = (0..100).map(|id| (stream.in_flight.add(id, 1), Err(large.clone())));
        let mut settled: Vec<_> = settled.collect();
        assert!(stream.send_outcomes(&mut settled).await.is_ok());
        let mut ids = Vec::new();
        while let Ok(message) = messages.try_recv() {
            let message = message.expect("no error");
            assert!(message.len() < MESSAGE_BYTES + 30_000, "{}", message.len());
            let message = ProposeStreamResponse::decode(&*message).expect("a response");
            ids.extend(message.outcomes.iter().map(|outcome| outcome.id));
        }
        assert_eq!(ids, Vec::from_iter(0..100));
        drop(stream);
        node.shutdown().await;
    }
}
