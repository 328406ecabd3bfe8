//! The table of client sessions, by which a command that is sent more than once is applied once
//! (section 6.3 of the Raft thesis).
//!
//! The table is replicated state: only log entries change it, it is part of snapshots and digests, and its clock is log
//! time. Idle sessions expire. Time without a leader does not count, since no client can reach its session then.

pub(crate) use codec::SessionsError;
pub(crate) use serving::{Serving, Verdict};

mod codec;
mod eviction;
mod responses;
mod serving;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use imbl::{OrdMap, OrdSet};

use self::responses::Responses;
use crate::config::limits;
use crate::core::LEVEL_5;
use crate::types::{LogIndex, Micros};

/// Limits of the table. All nodes of a cluster need the same ones, since they decide what is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionLimits {
    /// Open sessions.
    pub(crate) most: usize,
    /// How far sequence numbers may be above the floor.
    pub(crate) window: u64,
    /// The same from feature level 5 on.
    pub(crate) wide_window: u64,
    /// Bytes of responses that are kept for each `window` of numbers, and at least for a session.
    pub(crate) answer_bytes: usize,
    /// The size of the table from which a session gets only that least room.
    pub(crate) table_bytes: u64,
    /// Idle time after which a session expires, in active time.
    pub(crate) idle_us: Micros,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            most: limits::MAX_SESSIONS,
            window: limits::SESSION_WINDOW,
            wide_window: limits::WIDE_SESSION_WINDOW,
            answer_bytes: limits::SESSION_ANSWER_BYTES,
            table_bytes: limits::SESSION_TABLE_BYTES,
            idle_us: limits::SESSION_IDLE_US,
        }
    }
}

/// What a table keeps up to date with each command, since its state machine needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Upkeep {
    /// Only the records, since the digest is not compared.
    Records,
    /// Also the digest.
    Digest,
    /// Also the form that is cheap to clone and to compare with a clone, as a store does in each transaction.
    Clones,
}

/// Remembers which commands of each client session were applied.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions {
    pub(crate) limits: SessionLimits,
    /// Log time without a leader since the first session was opened.
    leaderless_us: Micros,
    open: OrdMap<LogIndex, Open>,
    /// The sessions ordered by [`Open::noted_us`].
    quiet: OrdSet<(Micros, LogIndex)>,
    /// The [pooled](Client::is_pooled) sessions in the same order.
    pooled: OrdSet<(Micros, LogIndex)>,
    /// The session that was used last. A record may be long and commands come in runs, so it is hashed only
    /// when another session is used, or for a digest.
    current: Option<LogIndex>,
    /// The sum of the hashes of all other records, modulo 2^128.
    records: u128,
    /// Whether records were changed without [`Upkeep::Digest`], so that their hashes are out of date.
    has_stale_hashes: bool,
    /// The records that were changed without [`Upkeep::Clones`]. They are moved out of `open`, where a look-up
    /// takes several times as long.
    changed: HashMap<LogIndex, Record>,
    /// Bytes of all records in a snapshot.
    bytes: u64,
    /// No session above this ID is unbound, and none up to it is [bound](Client::is_bound).
    newest_unbound: LogIndex,
    /// An empty buffer for responses, reused to avoid an allocation for each.
    response: Vec<u8>,
}

/// What the applier publishes of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionSummary {
    pub(crate) open: usize,
    /// As [`Sessions::newest_unbound`].
    pub(crate) newest_unbound: LogIndex,
    /// Whether every further session will be bound.
    pub(crate) binds: bool,
    /// Whether sessions have the wide window, and the table has room for its responses.
    pub(crate) takes_long_rounds: bool,
}

/// A session, and what is derived from it.
#[derive(Clone, Debug)]
struct Open {
    record: Record,
    /// The session's last use or an earlier one: a use only puts its expiry off, so it need not move the session in
    /// [`Sessions::quiet`].
    noted_us: Micros,
}

impl PartialEq for Open {
    fn eq(&self, other: &Self) -> bool {
        self.record.client == other.record.client
    }
}

#[derive(Clone, Debug, Default)]
struct Record {
    client: Arc<Client>,
    /// This session's share of [`Sessions::records`].
    hash: u128,
}

/// One session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Client {
    /// When the session was last used, in active time.
    used_us: Micros,
    floor: u64,
    /// It was opened at feature level 5 or later, so an edge with rules serves it only to the caller that opened it.
    /// The caller of an earlier session knows it by its index, and must be able to go on.
    is_bound: bool,
    /// A pool has opened it, so a full table may [give it up](eviction).
    is_pooled: bool,
    /// The stored responses to the commands from `floor` on.
    responses: Responses,
}

impl Sessions {
    pub(crate) fn new(limits: SessionLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// The summary of the table in a cluster at this feature level.
    pub(crate) fn summary(&self, level: u32) -> SessionSummary {
        SessionSummary {
            open: self.len(),
            newest_unbound: self.newest_unbound,
            binds: level >= LEVEL_5,
            takes_long_rounds: level >= LEVEL_5 && self.bytes < self.limits.table_bytes / 2,
        }
    }

    /// 0 without sessions, so that the digest is then that of the state machine.
    pub(crate) fn digest(&self) -> u128 {
        if self.open.is_empty() {
            return 0;
        }
        let hash = |(session, open): (&LogIndex, &Open)| self.record(*session, open).client.hash(*session);
        let clock = codec::hash_clock(self.leaderless_us);
        if self.has_stale_hashes {
            return self.open.iter().map(hash).fold(clock, u128::wrapping_add);
        }
        let current = self.current.and_then(|id| self.open.get_key_value(&id)).map_or(0, hash);
        self.records.wrapping_add(current).wrapping_add(clock)
    }

    fn record<'a>(&'a self, session: LogIndex, open: &'a Open) -> &'a Record {
        self.changed.get(&session).unwrap_or(&open.record)
    }

    /// A new leader's first entry came `gap` after the previous entry: there was no leader in between.
    pub(crate) fn begin_term(&mut self, gap: Micros) {
        if !self.open.is_empty() {
            self.leaderless_us += gap;
        }
    }

    /// Log time without the time that had no leader.
    fn active(&self, time_us: Micros) -> Micros {
        time_us.saturating_sub(self.leaderless_us)
    }

    /// Opens a session at entry `index`, where the cluster has this feature level. Returns false if the limit is
    /// reached and no session is pooled. The client of any other may still have to learn an outcome.
    pub(crate) fn open(&mut self, index: LogIndex, time_us: Micros, level: u32) -> bool {
        self.open_as(index, time_us, level, false)
    }

    /// As [`open`](Self::open), for a session that may be [pooled](Client::is_pooled).
    pub(crate) fn open_as(&mut self, index: LogIndex, time_us: Micros, level: u32, is_pooled: bool) -> bool {
        self.expire(time_us);
        if !self.make_room() {
            return false;
        }
        let client = Client {
            used_us: self.active(time_us),
            floor: 1,
            is_bound: level >= LEVEL_5,
            is_pooled,
            ..Client::default()
        };
        self.insert_session(index, client);
        true
    }

    /// Closes a session. Returns whether it existed.
    pub(crate) fn close(&mut self, session: LogIndex, time_us: Micros) -> bool {
        self.expire(time_us);
        let known = self.open.contains_key(&session);
        self.remove(session);
        known
    }

    /// Keeps an idle session open. Returns whether it exists.
    pub(crate) fn keep(&mut self, session: LogIndex, time_us: Micros) -> bool {
        self.expire(time_us);
        let active = self.active(time_us);
        self.change(session, Upkeep::Clones, |client| client.map(|client| client.used_us = active).is_some())
    }

    /// Lets `work` decide about commands of one session and one log time, which count as a use of it in any case. The
    /// table afterwards is the same however such commands are divided among calls.
    #[inline]
    pub(crate) fn serve<T>(
        &mut self,
        time_us: Micros,
        session: LogIndex,
        level: u32,
        upkeep: Upkeep,
        work: impl FnOnce(&mut Serving<'_>) -> T,
    ) -> T {
        self.expire(time_us);
        let (active, limits, table_bytes) = (self.active(time_us), self.limits, self.bytes);
        let mut response = std::mem::take(&mut self.response);
        let result = self.change(session, upkeep, |mut client| {
            if let Some(client) = &mut client {
                client.used_us = active;
            }
            work(&mut Serving::new(client, &limits, level, table_bytes, &mut response))
        });

        if response.capacity() <= limits::SESSION_ANSWER_BYTES {
            response.clear();
            self.response = response;
        }
        result
    }

    /// Changes a session, which is `None` if it does not exist.
    #[inline]
    fn change<T>(&mut self, session: LogIndex, upkeep: Upkeep, change: impl FnOnce(Option<&mut Client>) -> T) -> T {
        if let Some(last) = self.current.take_if(|last| *last != session) {
            self.add_hash(last);
        }

        let record = match self.changed.entry(session) {
            Entry::Occupied(record) => Some(record.into_mut()),
            Entry::Vacant(vacant) => self.open.get_mut(&session).map(|open| match upkeep {
                Upkeep::Clones => &mut open.record,
                _ => vacant.insert(std::mem::take(&mut open.record)),
            }),
        };
        let mut client = record.map(|record| {
            if upkeep == Upkeep::Records {
                self.has_stale_hashes = true;
            } else {
                self.current = Some(session);
                self.records = self.records.wrapping_sub(std::mem::take(&mut record.hash));
            }
            Arc::make_mut(&mut record.client)
        });

        let before = client.as_deref().map_or(0, Client::encoded_len);
        let result = change(client.as_deref_mut());
        self.bytes = self.bytes - before + client.as_deref().map_or(0, Client::encoded_len);
        result
    }

    /// Adds the hash of the session that was [`current`](Self::current) to the sum.
    fn add_hash(&mut self, session: LogIndex) {
        let record = self.changed.get_mut(&session).or_else(|| Some(&mut self.open.get_mut(&session)?.record));
        let record = record.expect("a session that is removed stops being the current one");
        record.hash = record.client.hash(session);
        self.records = self.records.wrapping_add(record.hash);
    }

    fn expire(&mut self, time_us: Micros) {
        let active = self.active(time_us);
        let idle_us = self.limits.idle_us;
        let is_over = |used_us: Micros| active.saturating_sub(used_us) > idle_us;
        while let Some((noted_us, session)) = self.quiet.get_min().copied()
            && is_over(noted_us)
        {
            if is_over(self.note_use(session)) {
                self.remove(session);
            }
        }
    }

    fn remove(&mut self, session: LogIndex) {
        if let Some(open) = self.open.remove(&session) {
            self.quiet.remove(&(open.noted_us, session));
            self.pooled.remove(&(open.noted_us, session));
            let record = self.changed.remove(&session).unwrap_or(open.record);
            self.records = self.records.wrapping_sub(record.hash);
            self.bytes -= record.client.encoded_len();
            self.current.take_if(|current| *current == session);
        }
        if self.open.is_empty() {
            // The table is as if there had never been a session.
            self.leaderless_us = 0;
        }
    }

    /// Adds a session.
    fn insert_session(&mut self, session: LogIndex, client: Client) {
        if !client.is_bound {
            self.newest_unbound = self.newest_unbound.max(session);
        }

        let noted_us = client.used_us;
        if client.is_pooled {
            self.pooled.insert((noted_us, session));
        }
        let record = Record { hash: client.hash(session), client: Arc::new(client) };
        self.quiet.insert((noted_us, session));
        self.records = self.records.wrapping_add(record.hash);
        self.bytes += record.client.encoded_len();
        self.open.insert(session, Open { record, noted_us });
    }
}
