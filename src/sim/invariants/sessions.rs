//! A second, simple implementation of sessions, fed with the committed entries: the model that answers
//! to clients with sessions are checked against.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::apply::sessions::SessionLimits;
use crate::node::proposal::envelope::{self, InSession};
use crate::node::proposal::system_entry::SystemEntry;
use crate::types::{Entry, EntryKind, LogIndex, Micros};

/// What an entry does to sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionEffect {
    None,
    /// The entry opens a term: time without a leader does not count.
    Term,
    Opens {
        is_pooled: bool,
    },
    Closes(LogIndex),
    Keeps(LogIndex),
    Command(InSession),
}

/// Returns the hash of the command, too: equal for all attempts of one command in a session.
pub(crate) fn session_effect(entry: &Entry) -> (SessionEffect, Option<u64>) {
    let hash = xxhash_rust::xxh3::xxh3_64;
    match entry.kind {
        EntryKind::Noop => (SessionEffect::Term, None),
        EntryKind::Configuration => (SessionEffect::None, None),
        EntryKind::Command => match envelope::open(&entry.payload) {
            Ok((Some(at), command)) => (SessionEffect::Command(at), Some(hash(command))),
            _ => (SessionEffect::None, Some(hash(&entry.payload))),
        },
        EntryKind::System => match SystemEntry::decode(&entry.payload) {
            Ok(SystemEntry::OpenSession) => (SessionEffect::Opens { is_pooled: false }, None),
            Ok(SystemEntry::OpenPooled) => (SessionEffect::Opens { is_pooled: true }, None),
            Ok(SystemEntry::CloseSession(session)) => (SessionEffect::Closes(session), None),
            Ok(SystemEntry::KeepAlive(session)) => (SessionEffect::Keeps(session), None),
            Err(_) => (SessionEffect::None, None),
        },
    }
}

/// Few and short-lived, so that some are refused and some expire.
pub(crate) const SESSION_LIMITS: SessionLimits =
    SessionLimits { most: 3, window: 8, wide_window: 8, answer_bytes: 1 << 20, table_bytes: 0, idle_us: 1_500_000 };

/// Counts of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionCounts {
    pub(crate) opened: u64,
    /// Ended after being idle for too long.
    pub(crate) expired: u64,
    /// Commands in the log that had been applied before.
    pub(crate) repeated: u64,
}

#[derive(Clone, Debug, Default)]
struct Known {
    used_us: Micros,
    floor: u64,
    is_pooled: bool,
    applied: BTreeSet<u64>,
}

/// All open sessions.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionModel {
    last_us: Micros,
    active_us: Micros,
    open: BTreeMap<LogIndex, Known>,
    pub(crate) counts: SessionCounts,
}

impl SessionModel {
    pub(crate) fn is_open(&self, session: LogIndex) -> bool {
        self.open.contains_key(&session)
    }

    /// Commits the next entry. Returns whether a command in it takes effect.
    pub(crate) fn commit(&mut self, at: LogIndex, time_us: Micros, effect: SessionEffect) -> bool {
        let passed = time_us - self.last_us;
        self.last_us = time_us;
        if effect != SessionEffect::Term {
            self.active_us += passed;
        }

        match effect {
            SessionEffect::None | SessionEffect::Term => true,
            SessionEffect::Opens { is_pooled } => {
                self.open(at, is_pooled);
                false
            }
            SessionEffect::Closes(session) => {
                self.expire();
                self.open.remove(&session);
                false
            }
            SessionEffect::Keeps(session) => {
                self.expire();
                if let Some(known) = self.open.get_mut(&session) {
                    known.used_us = self.active_us;
                }
                false
            }
            SessionEffect::Command(at) => {
                self.expire();
                self.command(at)
            }
        }
    }

    fn open(&mut self, at: LogIndex, is_pooled: bool) {
        self.expire();
        if self.open.len() == SESSION_LIMITS.most {
            let pooled = self.open.iter().filter(|(_, known)| known.is_pooled);
            let Some((_, idlest)) = pooled.map(|(session, known)| (known.used_us, *session)).min() else {
                return;
            };
            self.open.remove(&idlest);
        }
        let known = Known { used_us: self.active_us, floor: 1, is_pooled, applied: BTreeSet::new() };
        self.open.insert(at, known);
        self.counts.opened += 1;
    }

    fn expire(&mut self) {
        let before = self.open.len();
        let now = self.active_us;
        self.open.retain(|_, one| now - one.used_us <= SESSION_LIMITS.idle_us);
        self.counts.expired += (before - self.open.len()) as u64;
    }

    fn command(&mut self, at: InSession) -> bool {
        let Some(known) = self.open.get_mut(&at.session) else {
            return false;
        };
        known.used_us = self.active_us;
        known.floor = known.floor.max(at.floor);
        let taken = known.floor..known.floor + SESSION_LIMITS.window;
        let fresh = taken.contains(&at.seq) && known.applied.insert(at.seq);
        self.counts.repeated += u64::from(taken.contains(&at.seq) && !fresh);
        fresh
    }
}
