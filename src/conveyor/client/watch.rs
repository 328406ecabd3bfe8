//! Watches of the router: a [`MachineWatcher`] whose values are decoded as the router's records.

use std::collections::BTreeMap;

use prost::Message;

use crate::client::Client;
use crate::client::watches::watcher::{MachineNews, MachineWatcher, WatchFailure};
use crate::node::WatchOptions;
use crate::proto::{MachineChange, MachineRecord, WatchedChange, WatchedEntry, WatchedRecord, WatchedValue};

const ROUTER_WATCH: &str = "/conveyor.raft.v1.Router/Watch";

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
    /// Changes up to at least this index are missing, because the node installed a snapshot or was lost while it sent
    /// the state, or the cluster was founded anew. The current state follows and replaces everything before.
    Reset {
        /// The index; 0 if it is not known.
        index: u64,
    },
}

/// Returns changes of the router's state, each once and in order, across nodes. See [`Client::watch`].
#[derive(Debug)]
pub struct Watcher(pub(crate) MachineWatcher);

impl Client {
    /// Watches parts of the router's state, at any node. Connects with the first call of [`Watcher::next`], and
    /// continues at another node if one is lost. The deadline of [`ClientOptions`](crate::client::ClientOptions)
    /// does not apply.
    ///
    /// The first state has every command that was acknowledged before, as a linearizable read has.
    ///
    /// If one command changes a record several times, only the last change arrives. To follow your own state machine,
    /// use [`TypedClient::watch`](crate::client::TypedClient::watch).
    pub fn watch(&self, options: WatchOptions) -> Watcher {
        Watcher(MachineWatcher::new(self, ROUTER_WATCH, options))
    }
}

impl Watcher {
    /// Waits for the next event. Cancel safe.
    ///
    /// # Errors
    /// See [`WatchFailure`]. Another call tries the nodes again.
    pub async fn next(&mut self) -> Result<WatchNews, WatchFailure> {
        Ok(match self.0.next().await? {
            MachineNews::State(part) => WatchNews::State {
                index: part.index,
                time_ms: part.time_ms,
                records: part.records.into_iter().map(decode_record).collect(),
                complete: part.complete,
            },
            MachineNews::Changes(entry) => WatchNews::Changes(WatchedEntry {
                index: entry.index,
                time_ms: entry.time_ms,
                changes: entry.changes.into_iter().map(decode_change).collect(),
            }),
            MachineNews::Progress { index } => WatchNews::Progress { index },
            MachineNews::Reset { index } => WatchNews::Reset { index },
        })
    }

    /// The index to resume from with [`WatchFrom::After`](crate::WatchFrom::After); none before a complete state.
    pub fn resume_from(&self) -> Option<u64> {
        self.0.resume_from()
    }

    /// The endpoint of the current node, if connected.
    pub fn endpoint(&self) -> Option<&str> {
        self.0.endpoint()
    }

    /// As [`MachineWatcher::errors`].
    #[doc(hidden)]
    pub fn errors(&self) -> &BTreeMap<String, String> {
        self.0.errors()
    }
}

fn decode_record(record: MachineRecord) -> WatchedRecord {
    WatchedRecord { value: Some(decode_value(&record.value)), key: record.key }
}

fn decode_change(change: MachineChange) -> WatchedChange {
    WatchedChange { value: change.value.as_deref().map(decode_value), key: change.key, cause: change.cause }
}

/// A value that this release cannot read has no kind, like one of a kind that it does not know.
fn decode_value(bytes: &[u8]) -> WatchedValue {
    WatchedValue::decode(bytes).unwrap_or_default()
}
