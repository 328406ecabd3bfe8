//! Watches of the state that continue across nodes.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use super::Client;
use super::error::ClientError;
use super::leader::is_final;
use super::link::Link;
use super::nodes::Nodes;
use super::retry::NO_ANSWER;
use crate::grpc::detail;
use crate::node::{WatchFrom, WatchOptions};
use crate::proto::router_client::RouterClient;
use crate::proto::watch_response::Told;
use crate::proto::{
    Compacted, WatchChanges, WatchRequest, WatchResponse, WatchState, WatchedEntry, WatchedRecord,
};

/// Longest wait for a message from a node that answers pings. It reports its progress every 5 s.
const MAX_WAIT: Duration = Duration::from_secs(15);
/// First pause after all nodes have failed; doubled by each further round.
const PAUSE: Duration = Duration::from_millis(10);
const DOUBLINGS: u32 = 6;
/// Largest message: the changes of one entry are never split.
const MAX_MESSAGE: usize = 64 << 20;

/// The messages of a watch, and the link on which they arrive.
type WatchStream = (Streaming<WatchResponse>, Link);

/// An event of a watch.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchNews {
    /// A part of the state at one index.
    State {
        /// The index.
        index: u64,
        /// The log time at that index, in milliseconds since the Unix epoch.
        time_ms: u64,
        /// Records in no particular order.
        records: Vec<WatchedRecord>,
        /// Whether this was the last part; changes after `index` follow.
        complete: bool,
    },
    /// All watched changes of one log entry.
    Changes(WatchedEntry),
    /// All changes up to this index have been returned.
    Progress {
        /// The index.
        index: u64,
    },
    /// Changes up to at least this index are missing, because the node installed a snapshot or was lost while it sent the
    /// state. The current state follows and replaces everything before.
    Reset {
        /// The index; 0 if it is not known.
        index: u64,
    },
}

/// Why a watch ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WatchFailure {
    /// No node still has all changes after the requested index. Start again from the state: [`WatchFrom::State`].
    #[error("changes are only available after index {oldest}")]
    Compacted {
        /// The lowest index that a node can continue from.
        oldest: u64,
    },
    /// A node refuses the call itself.
    #[error(transparent)]
    Refused(ClientError),
}

/// Returns changes of the state, each once and in order, across nodes. See [`Client::watch`].
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    options: WatchOptions,
    stream: Option<WatchStream>,
    endpoint: String,
    /// The next node to ask. Its own count, so that it asks each one whatever other watchers do.
    turn: usize,
    /// The attempt to connect, and since when a message is awaited. Both outlast a cancelled [`next`](Self::next):
    /// a caller with a short timeout would otherwise never reconnect.
    attempt: JoinSet<Result<WatchStream, Status>>,
    waits_since: Option<Instant>,
    /// Received changes that were not returned yet, in reverse order.
    received: Vec<WatchedEntry>,
    /// The index up to which everything was returned; none before the first complete state.
    seen: Option<u64>,
    /// A state was received in part.
    incomplete_state: bool,
    /// Failures in a row.
    failures: u32,
    /// Number of nodes that lack changes, and the lowest index that they can continue from.
    compacted: Option<(u32, u64)>,
}

impl Client {
    /// Watches parts of the router's state, at any node. Connects with the first call of [`Watcher::next`], and continues
    /// at another node if one is lost. The deadline of [`ClientOptions`](super::ClientOptions) does not apply.
    ///
    /// If one command changes a record several times, only the last change arrives. To follow your own state machine,
    /// use [`query`](Self::query) as a long poll.
    pub fn watch(&self, options: WatchOptions) -> Watcher {
        let seen = match options.from {
            WatchFrom::State => None,
            WatchFrom::After(index) => Some(index),
        };
        Watcher {
            client: self.clone(),
            options,
            stream: None,
            endpoint: String::new(),
            turn: self.inner.watched.turn(),
            attempt: JoinSet::new(),
            waits_since: None,
            received: Vec::new(),
            seen,
            incomplete_state: false,
            failures: 0,
            compacted: None,
        }
    }
}

impl Watcher {
    /// Waits for the next event. Cancel safe.
    ///
    /// # Errors
    /// See [`WatchFailure`]. Another call tries the nodes again.
    pub async fn next(&mut self) -> Result<WatchNews, WatchFailure> {
        loop {
            if let Some(news) = self.pop_news() {
                return Ok(news);
            }
            let Some((stream, link)) = &mut self.stream else {
                if let Some(news) = self.open().await? {
                    return Ok(news);
                }
                continue;
            };
            let since = *self.waits_since.get_or_insert_with(Instant::now);
            let (nodes, endpoint) = (&self.client.inner.watched, &self.endpoint);
            let message = await_node(nodes, endpoint, link, since, stream.message()).await;
            self.waits_since = None;
            match message {
                Ok(Some(message)) => {
                    if let Some(news) = self.take(message) {
                        return Ok(news);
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

    fn watched(&self) -> &Arc<Nodes> {
        &self.client.inner.watched
    }

    fn pop_news(&mut self) -> Option<WatchNews> {
        let entry = self.received.pop()?;
        self.seen = self.seen.max(Some(entry.index));
        Some(WatchNews::Changes(entry))
    }

    /// Starts to connect to the next node, after a pause if all have failed.
    fn start_attempt(&mut self) {
        let (failures, count) = (self.failures, self.watched().count());
        let pause = (failures > 0 && failures.is_multiple_of(count))
            .then(|| PAUSE * (1 << (failures / count - 1).min(DOUBLINGS)));
        self.endpoint = self.watched().nth(self.turn);
        self.turn = self.turn.wrapping_add(1);
        let request = WatchRequest {
            prefixes: self.options.prefixes.clone(),
            from: self.seen,
            renewals: self.options.renewals,
        };
        let (nodes, endpoint) = (Arc::clone(self.watched()), self.endpoint.clone());
        self.attempt.spawn(async move {
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
            let link = nodes.link(&endpoint).await.map_err(Status::unavailable)?;
            let mut router =
                RouterClient::new(link.channel()).max_decoding_message_size(MAX_MESSAGE);
            let call = router.watch(request);
            let stream = await_node(&nodes, &endpoint, &link, Instant::now(), call).await?;
            Ok((stream.into_inner(), link))
        });
    }

    /// Connects to the next node. Returns an event if earlier events are void.
    async fn open(&mut self) -> Result<Option<WatchNews>, WatchFailure> {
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
        let restarted = self.stream.is_some() && std::mem::take(&mut self.incomplete_state);
        Ok(restarted.then_some(WatchNews::Reset { index: 0 }))
    }

    /// Handles a failed stream. Returns an error if other nodes would not help.
    fn lost(&mut self, status: &Status) -> Result<(), WatchFailure> {
        self.stream = None;
        self.failures += 1;
        if let Some(Compacted { oldest, .. }) = compacted(status) {
            let (count, lowest) = self.compacted.unwrap_or((0, u64::MAX));
            let (count, lowest) = (count + 1, lowest.min(oldest));
            self.compacted = Some((count, lowest));
            if count >= self.watched().count() {
                self.compacted = None;
                return Err(WatchFailure::Compacted { oldest: lowest });
            }
            return Ok(());
        }
        if is_final(status) {
            let refused = ClientError::Refused(Box::new(status.clone()));
            return Err(WatchFailure::Refused(refused));
        }
        if let Some(error) = self.watched().not_accepted() {
            return Err(WatchFailure::Refused(error));
        }
        self.watched().forget(&self.endpoint);
        Ok(())
    }

    fn take(&mut self, message: WatchResponse) -> Option<WatchNews> {
        (self.failures, self.compacted) = (0, None);
        match message.told? {
            Told::State(WatchState {
                index,
                time_ms,
                records,
                complete,
            }) => {
                self.incomplete_state = !complete;
                self.seen = complete.then_some(index);
                Some(WatchNews::State {
                    index,
                    time_ms,
                    records,
                    complete,
                })
            }
            Told::Changes(WatchChanges { mut entries }) => {
                entries.reverse();
                self.received = entries;
                self.pop_news()
            }
            Told::Progress(progress) => {
                self.seen = self.seen.max(Some(progress.index));
                let index = progress.index;
                Some(WatchNews::Progress { index })
            }
            Told::Reset(reset) => {
                (self.seen, self.incomplete_state) = (None, true);
                Some(WatchNews::Reset { index: reset.index })
            }
            // The stream ends next, and is resumed at another node.
            Told::End(_) => {
                self.stream = None;
                None
            }
        }
    }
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

fn compacted(status: &Status) -> Option<Compacted> {
    match status.code() {
        Code::OutOfRange => detail(status),
        _ => None,
    }
}
