//! Watches of the state that continue across nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::read_ahead::ReadAhead;
use super::room::{LONG_ROUND_TRIP, NARROW_WINDOW, WIDE_WATCHERS, link_with_room};
use crate::client::Client;
use crate::client::connections::link::Link;
use crate::client::connections::nodes::Nodes;
use crate::client::error::ClientError;
use crate::client::failures::is_missing_route;
use crate::client::retry::NO_ANSWER;
use crate::grpc::details::is_final;
use crate::grpc::{AT_LEAST_INDEX, WATCH_AFTER_KEY, WATCH_STREAM, detail, founding};
use crate::node::{WatchFrom, WatchOptions};
use crate::proto::machine_watch_response::Event;
use crate::proto::{
    Compacted, MachineEntry, MachineRecords, MachineWatchResponse, WatchAfterKeyRequest, WatchEndReason, WatchRequest,
};
use crate::types::{Backoff, Incarnation};

/// Longest wait for a message from a node that answers pings. It reports its progress every 5 s.
const MAX_WAIT: Duration = Duration::from_secs(15);
/// First pause after all nodes have failed; doubled by each further round.
const BACKOFF: Backoff = Backoff::between(Duration::from_millis(10), Duration::from_millis(640));
/// How long a client that follows the members has for finding one, once all nodes that it has reached were removed.
const SEARCH_FOR_MEMBERS: Duration = Duration::from_secs(15);
/// Largest message: the changes of one entry are never split.
const MAX_MESSAGE: usize = 64 << 20;

/// A watch at one node.
#[derive(Debug)]
struct WatchStream {
    messages: Streaming<MachineWatchResponse>,
    ahead: ReadAhead,
    link: Link,
    _room: Arc<()>,
    /// The stream's place among the wide watchers, if it has one.
    _permit: Option<OwnedSemaphorePermit>,
    /// The stream is narrow, and no wide stream was tried in its place. Each attempt holds up its messages.
    may_widen: bool,
    /// The latest message was a part of a state that goes on.
    is_within_state: bool,
    /// The founding of the node's cluster, if it has one.
    founding: Option<Incarnation>,
}

impl WatchStream {
    /// Keeps a message. Returns whether it calls for a wide window, and another stream could begin in its place.
    fn receive(&mut self, message: MachineWatchResponse) -> bool {
        let was_within_state = self.is_within_state;
        self.is_within_state = matches!(&message.event, Some(Event::State(part)) if !part.complete);
        // A node collects changes into larger messages while it waits for the window.
        let is_much = || self.is_within_state || message.encoded_len() > NARROW_WINDOW as usize;
        let needs_wide = self.may_widen && !was_within_state && is_much();
        self.ahead.push(message);
        needs_wide
    }
}

/// An event of a [`MachineWatcher`]. [`decode_value`](crate::state_machine::decode_value) reads the values of a serde
/// state.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum MachineNews {
    /// A part of the state at one index. After the part that is `complete`, the changes behind that index follow.
    State(MachineRecords),
    /// All watched changes of one log entry.
    Changes(MachineEntry),
    /// All changes up to this index have been returned.
    Progress {
        /// The index.
        index: u64,
    },
    /// Discard everything that was returned so far; the current state follows. Changes are no longer available, the
    /// node was lost while it sent the state, or the cluster was founded anew, as by a restore.
    Reset {
        /// Changes up to at least this index are missing; 0 if it is not known.
        index: u64,
    },
}

/// Why a watch ended.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchFailure {
    /// No node still has all changes after the requested index. Start again from the state: [`WatchFrom::State`].
    #[error("changes are only available after index {oldest}")]
    Compacted {
        /// The lowest index that a node can continue from.
        oldest: u64,
    },
    /// A node refuses the call itself. Or the client [follows the members](Client::follow_members), all nodes that it
    /// has reached were removed, and it reaches no other.
    #[error(transparent)]
    Refused(ClientError),
}

/// Returns changes of the state, each once and in order, across nodes. See
/// [`TypedClient::watch`](crate::client::TypedClient::watch).
#[derive(Debug)]
pub struct MachineWatcher {
    client: Client,
    /// The links with wide windows or those with narrow ones, whichever its stream or its attempt uses.
    nodes: Arc<Nodes>,
    /// The path of the gRPC method.
    method: &'static str,
    options: WatchOptions,
    /// Begins again with the state if no node has the next changes. The router's `Watcher` was released without this.
    resets_if_compacted: bool,
    stream: Option<WatchStream>,
    endpoint: String,
    /// The next node to ask. Its own count, so that it asks each one whatever other watchers do.
    turn: usize,
    /// The attempt to connect, and since when a message is awaited. Both outlast a cancelled [`next`](Self::next):
    /// a caller with a short timeout would otherwise never reconnect.
    attempt: JoinSet<Result<WatchStream, Status>>,
    waits_since: Option<Instant>,
    /// Received changes that were not returned yet, in reverse order.
    received: Vec<MachineEntry>,
    /// The index up to which everything was returned; none before the first complete state.
    seen: Option<u64>,
    /// The founding of the cluster whose log `seen` counts, once a node has named it.
    founding: Option<Incarnation>,
    /// What was returned so far is void, as a state that was received in part is. The next stream begins
    /// with a `Reset`.
    needs_reset: bool,
    /// A node has given up sending a state, since the caller was too slow. Later states are read ahead.
    was_too_slow: bool,
    failures: Failures,
    /// A node has served this watch before.
    was_served: bool,
}

/// What has gone wrong since the last message.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    errors: BTreeMap<String, String>,
    /// Number of nodes that lack changes, and the lowest index that they can continue from.
    compacted: Option<(u32, u64)>,
    /// Refusals by nodes that do not serve this watch.
    unsupported: u32,
    /// Since when every usable endpoint has been that of a removed node.
    stranded_since: Option<Instant>,
}

impl Client {
    /// A permit for a wide window, if more than `spared` are free.
    fn wide_permit(&self, spared: usize) -> Option<OwnedSemaphorePermit> {
        let permits = &self.inner.wide_watchers;
        let permit = Arc::clone(permits).try_acquire_owned().ok();
        permit.filter(|_| permits.available_permits() >= spared)
    }

    pub(crate) fn watch_machine(&self, options: WatchOptions) -> MachineWatcher {
        MachineWatcher {
            resets_if_compacted: options.from == WatchFrom::State,
            ..MachineWatcher::new(self, WATCH_STREAM, options)
        }
    }
}

impl MachineWatcher {
    /// A watcher that calls `method`, whose messages must have the encoding of [`MachineWatchResponse`].
    pub(in crate::client) fn new(client: &Client, method: &'static str, options: WatchOptions) -> Self {
        let seen = match options.from {
            WatchFrom::State => None,
            WatchFrom::After(index) => Some(index),
        };
        let [nodes, _] = &client.inner.watches;
        Self {
            client: client.clone(),
            nodes: Arc::clone(nodes),
            method,
            options,
            resets_if_compacted: false,
            stream: None,
            endpoint: String::new(),
            turn: nodes.turn(),
            attempt: JoinSet::new(),
            waits_since: None,
            received: Vec::new(),
            seen,
            founding: None,
            needs_reset: false,
            was_too_slow: false,
            failures: Failures::default(),
            was_served: false,
        }
    }

    /// Waits for the next event. Cancel safe.
    ///
    /// # Errors
    /// See [`WatchFailure`]. Another call tries the nodes again.
    pub async fn next(&mut self) -> Result<MachineNews, WatchFailure> {
        loop {
            if let Some(news) = self.pop_news() {
                return Ok(news);
            }

            let Some(stream) = &mut self.stream else {
                if let Some(news) = self.open().await? {
                    return Ok(news);
                }
                continue;
            };

            // A narrow stream rests until a wide one has opened, and goes on if that fails.
            if let Some(Ok(Ok(wide))) = self.attempt.join_next().await {
                *stream = wide;
                self.nodes = self.links(true);
                continue;
            }

            if let Some(message) = stream.ahead.pop() {
                let founding = stream.founding;
                let seen_before = self.seen.unwrap_or(0);
                let news = self.take(message);
                self.adopt_founding(founding, self.seen > Some(seen_before));
                if let Some(news) = news {
                    return Ok(news);
                }
                continue;
            }

            let since = *self.waits_since.get_or_insert_with(Instant::now);
            let message = await_node(&self.nodes, &self.endpoint, &stream.link, since, stream.messages.message()).await;
            self.waits_since = None;

            match message {
                Ok(Some(message)) => {
                    if stream.receive(message) {
                        let permit = self.client.wide_permit(0);
                        if permit.is_some() || stream.link.round_trip() > Some(LONG_ROUND_TRIP) {
                            stream.may_widen = false;
                            self.connect(true, permit, None);
                        }
                    }
                }
                Ok(None) => self.stream = None,
                Err(status) => self.lost(&status)?,
            }
        }
    }

    /// The index to resume from with [`WatchFrom::After`]; none before a complete state.
    pub fn resume_from(&self) -> Option<u64> {
        self.seen
    }

    /// The endpoint of the current node, if connected.
    pub fn endpoint(&self) -> Option<&str> {
        self.stream.is_some().then_some(self.endpoint.as_str())
    }

    /// The last error of each endpoint that has failed since the last event.
    #[doc(hidden)]
    pub fn errors(&self) -> &BTreeMap<String, String> {
        &self.failures.errors
    }

    fn pop_news(&mut self) -> Option<MachineNews> {
        let entry = self.received.pop()?;
        self.seen = self.seen.max(Some(entry.index));
        Some(MachineNews::Changes(entry))
    }

    fn request(&self) -> Request<WatchRequest> {
        let mut request = Request::new(WatchRequest {
            prefixes: self.options.prefixes.clone(),
            from: self.seen,
            renewals: self.options.renewals,
        });

        // The call names one index, and the founding that this index is from.
        let founding = if self.seen.is_some() {
            self.founding
        } else {
            let (index, founding) = self.client.inner.foundings.latest();
            request.metadata_mut().insert(AT_LEAST_INDEX, index.into());
            founding
        };
        if let Some(founding) = founding {
            founding::write(request.metadata_mut(), founding);
        }
        request
    }

    /// Starts to connect to the next node, after a pause if all have failed.
    fn start_attempt(&mut self) {
        let permit = self.client.wide_permit(WIDE_WATCHERS / 2);
        self.nodes = self.links(permit.is_some());
        let failures = self.failures.count;
        let count = self.nodes.count();
        let pause = (failures > 0 && failures.is_multiple_of(count)).then(|| BACKOFF.duration(failures / count - 1));
        self.endpoint = self.nodes.nth(self.turn);
        self.turn = self.turn.wrapping_add(1);
        self.connect(permit.is_some(), permit, pause);
    }

    fn links(&self, is_wide: bool) -> Arc<Nodes> {
        Arc::clone(&self.client.inner.watches[usize::from(is_wide)])
    }

    fn connect(&mut self, is_wide: bool, permit: Option<OwnedSemaphorePermit>, pause: Option<Duration>) {
        let request = self.request();
        let nodes = self.links(is_wide);
        let endpoint = self.endpoint.clone();
        let method = self.method;
        let after_key = self.options.after_key.clone();
        let ahead = if self.was_too_slow { ReadAhead::of_state() } else { ReadAhead::default() };

        self.attempt.spawn(async move {
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }

            let (link, room) = link_with_room(&nodes, &endpoint).await.map_err(Status::unavailable)?;
            let call = async {
                match after_key {
                    None => call_watch(link.channel(), method, request).await,
                    Some(key) => call_watch_after_key(link.channel(), request, key).await,
                }
            };
            let began = Instant::now();
            let response = await_node(&nodes, &endpoint, &link, began, call).await?;
            link.note_round_trip(began.elapsed());

            Ok(WatchStream {
                founding: founding::read(response.metadata()),
                messages: response.into_inner(),
                ahead,
                link,
                _room: room,
                may_widen: !is_wide,
                _permit: permit,
                is_within_state: false,
            })
        });
    }

    /// Connects to the next node. Returns an event if earlier events are void.
    async fn open(&mut self) -> Result<Option<MachineNews>, WatchFailure> {
        let asked = loop {
            match self.attempt.join_next().await {
                Some(Ok(asked)) => break asked,
                Some(Err(error)) => break Err(Status::unavailable(error.to_string())),
                None => self.start_attempt(),
            }
        };
        match asked {
            Ok(stream) => self.stream = Some(stream),
            Err(status) => self.lost(&status)?,
        }
        let restarted = self.stream.is_some() && std::mem::take(&mut self.needs_reset);
        Ok(restarted.then_some(MachineNews::Reset { index: 0 }))
    }

    /// Handles a failed stream. Returns an error if other nodes would not help.
    fn lost(&mut self, status: &Status) -> Result<(), WatchFailure> {
        self.stream = None;
        self.failures.count += 1;
        self.failures.errors.insert(self.endpoint.clone(), status.message().to_owned());

        if status.code() == Code::OutOfRange
            && let Some(Compacted { oldest, .. }) = detail(status)
        {
            // This node serves the watch, even if the others are too old for it.
            self.failures.unsupported = 0;
            let (count, lowest) = self.failures.compacted.get_or_insert((0, oldest));
            *count += 1;
            *lowest = oldest.min(*lowest);
            if let Some((_, lowest)) = self.failures.compacted.take_if(|(count, _)| *count >= self.nodes.count()) {
                if !self.resets_if_compacted {
                    return Err(WatchFailure::Compacted { oldest: lowest });
                }
                self.seen = None;
                self.needs_reset = true;
            }
            return Ok(());
        }

        let is_refusal = is_final(status) && !is_missing_route(status);
        if is_refusal && status.code() == Code::Unimplemented {
            // During an upgrade, only some nodes serve watches.
            self.failures.unsupported += 1;
            if self.failures.unsupported < self.nodes.count() {
                return Ok(());
            }
            self.failures.unsupported = 0;
        } else if self.was_served {
            // This may be the one node that serves them, and it may only be restarting.
            self.failures.unsupported = 0;
        }

        // Without the detail `Compacted`, this code means a message above the limit, which every node would send.
        if is_refusal || status.code() == Code::OutOfRange {
            return Err(WatchFailure::Refused(ClientError::Refused(Box::new(status.clone()))));
        }
        if let Some(error) = self.nodes.not_accepted() {
            return Err(WatchFailure::Refused(error));
        }

        self.nodes.forget(&self.endpoint);
        self.check_not_stranded()
    }

    /// Fails if the client follows the members and has lost them. A node that is only down is still a member.
    fn check_not_stranded(&mut self) -> Result<(), WatchFailure> {
        if !self.nodes.endpoints().iter().all(|endpoint| self.nodes.members.excludes(endpoint)) {
            self.failures.stranded_since = None;
            return Ok(());
        }
        let since = self.failures.stranded_since.get_or_insert_with(Instant::now);
        if since.elapsed() < SEARCH_FOR_MEMBERS {
            return Ok(());
        }
        self.failures.stranded_since = None;
        let why = "the known nodes were removed, and no member answers at the endpoint that it advertises".to_owned();
        Err(WatchFailure::Refused(ClientError::Deadline { why }))
    }

    /// Notes the founding of the node that has sent a message. The headers of its stream would be too early: if the
    /// stream broke before the `Reset` arrived, the old index would pass for one of the new cluster.
    fn adopt_founding(&mut self, named: Option<Incarnation>, has_advanced: bool) {
        let Some(named) = named else { return };
        if !named.is_none() {
            self.founding = Some(named);
        } else if has_advanced {
            // The node has joined a cluster since the watch began. A new stream names that.
            self.stream = None;
        }
    }

    fn take(&mut self, message: MachineWatchResponse) -> Option<MachineNews> {
        self.failures = Failures::default();
        self.was_served = true;

        match message.event? {
            Event::State(part) => {
                self.needs_reset = !part.complete;
                self.seen = part.complete.then_some(part.index);
                Some(MachineNews::State(part))
            }
            Event::Changes(changes) => {
                self.received = changes.entries;
                self.received.reverse();
                self.pop_news()
            }
            Event::Progress(progress) => {
                self.seen = self.seen.max(Some(progress.index));
                Some(MachineNews::Progress { index: progress.index })
            }
            Event::Reset(reset) => {
                self.seen = None;
                self.needs_reset = true;
                Some(MachineNews::Reset { index: reset.index })
            }
            // The stream ends next, and is resumed at another node.
            Event::End(end) => {
                self.stream = None;
                let is_cut = self.seen.is_none() && end.reason() == WatchEndReason::Behind;
                self.was_too_slow |= is_cut;
                // The caller may pause after the reset, and the next stream must not be left unread meanwhile.
                let resets = is_cut && std::mem::take(&mut self.needs_reset);
                resets.then_some(MachineNews::Reset { index: 0 })
            }
        }
    }
}

async fn call_watch_after_key(
    channel: Channel,
    request: Request<WatchRequest>,
    after_key: String,
) -> Result<Response<Streaming<MachineWatchResponse>>, Status> {
    let request = request.map(|watch| WatchAfterKeyRequest { watch: Some(watch), after_key });
    call_watch(channel, WATCH_AFTER_KEY, request).await.map_err(|status| {
        if status.code() != Code::Unimplemented {
            return status;
        }
        // A node that lacks the method cannot name the cure.
        let cure = "`after_key` needs a node of release 0.2.0 or later, with a state machine of your own";
        Status::with_details(status.code(), format!("{}; {cure}", status.message()), status.details().to_vec().into())
    })
}

async fn call_watch(
    channel: Channel,
    method: &'static str,
    request: Request<impl Message + 'static>,
) -> Result<Response<Streaming<MachineWatchResponse>>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static(method);
    grpc.server_streaming(request, path, ProstCodec::default()).await
}

/// Awaits what has been expected from a node `since` then, unless the node falls silent or takes too long.
async fn await_node<T>(
    nodes: &Nodes,
    endpoint: &str,
    link: &Link,
    since: Instant,
    expected: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout_at(since + MAX_WAIT, link.unless_silent(since, expected)).await {
        Ok(Some(answer)) => return answer,
        Ok(None) => nodes.note_silent(endpoint),
        Err(_) => {}
    }
    Err(Status::unavailable(NO_ANSWER))
}
