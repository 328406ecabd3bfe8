//! Writes to the log, and what follows once they are durable.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;

use super::proposals::admission::share_of_budgets;
use super::{Cause, Driver, Now, STATUS_INTERVAL};
use crate::core::{AppendSource, Input, LEVEL_5, Message, Persist};
use crate::entry::EntryBatch;
use crate::network::RaftNetwork;
use crate::node::events::NodeEvent;
use crate::types::{EntryKind, HardState, LogId, LogIndex, WriteId};
use crate::wal::{Append, Medium, MediumEvent, NewEntry, Write};

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn persist(&mut self, now: Now, persist: Persist, cause: &mut Cause<'_>) {
        let hard = persist.hard_state;
        if hard.is_some_and(|hard| hard.term > self.log.hard_state().term) {
            // Promises of an older term are void.
            let valid = |message: &Message| message.term() >= persist.term;
            self.deferred.retain(|(_, _, message)| valid(message));
        }

        let suffix = match (&persist.append, &cause) {
            (AppendSource::Message { from }, Cause::Entries(batch)) => EntryBatch::clone(batch).suffix(*from),
            _ => Ok(EntryBatch::default()),
        };
        let suffix = match suffix {
            Ok(suffix) => suffix,
            Err(error) => return self.fail(now, format!("cannot store the leader's entries: {error}")),
        };

        let mut entries = std::mem::take(&mut self.entries);
        let first = self.own_entries(now, &persist, cause, &mut entries);
        let append = match first {
            Some(first) => Append::Entries { first, term: persist.term, entries: &entries },
            None if suffix.is_empty() => Append::None,
            None => Append::Frames(&suffix),
        };

        if !matches!(append, Append::None) {
            self.log_time.note_written(now);
        }
        if hard.is_some_and(|hard| self.is_candidacy(hard)) {
            self.context.metrics.elections_started.increment(1);
        }

        let written = self.log.write(Write {
            id: persist.id,
            now: now.mono,
            hard_state: hard,
            genesis: persist.genesis,
            truncate_from: persist.truncate_from,
            append,
        });
        entries.clear();
        self.entries = entries;

        self.trace_write(first, &suffix, persist.id);
        if let Err(error) = written {
            self.fail(now, error.to_string());
        }
        if !matches!(persist.append, AppendSource::None) {
            self.note_first_configuration(persist.id);
        }
    }

    /// The first configuration is announced to the peers once it is durable. The genesis may be there before: a crash
    /// can leave it without the entry that was written with it.
    pub(super) fn note_first_configuration(&mut self, write: WriteId) {
        let announced = !self.local_facts.blank && self.local_facts.genesis == self.core.genesis();
        if !announced && !self.core.is_blank() {
            self.membership.founding_write.get_or_insert(write);
        }
    }

    /// Whether the node becomes a candidate: it votes for itself in a new term.
    fn is_candidacy(&self, hard: HardState) -> bool {
        hard.voted_for == self.context.me && hard.term > self.log.hard_state().term
    }

    fn trace_write(&mut self, first: Option<LogIndex>, suffix: &EntryBatch, write: WriteId) {
        match (first, suffix.terms().last()) {
            (Some(first), _) => self.proposals.traces.appended(&self.context.pending, first, write),
            (None, Some(run)) => {
                let at = (run.term, suffix.first(), suffix.last_index());
                self.proposals.traces.replicated(self.context.me.node, at, write);
            }
            (None, None) => {}
        }
    }

    /// Adds the entries that this node makes itself, and returns the index of the first.
    pub(super) fn own_entries(
        &mut self,
        now: Now,
        persist: &Persist,
        cause: &mut Cause<'_>,
        entries: &mut Vec<NewEntry>,
    ) -> Option<LogIndex> {
        let (index, kind, payload) = match &persist.append {
            AppendSource::None | AppendSource::Message { .. } => return None,
            AppendSource::Proposals { first, .. } => {
                // A rise that is only appended may be truncated, and the last release would then take over again.
                if self.core.committed_level() >= LEVEL_5 {
                    self.log.allow_runs(self.context.options.packs_runs);
                }
                if let Cause::Proposals(taken) = cause {
                    let id = LogId::new(persist.term, *first);
                    let time_us = self.log_time.at(now);
                    self.proposals.take_appended(&self.context, now, id, time_us, taken, entries);
                }
                return Some(*first);
            }
            AppendSource::Noop { index } => (*index, EntryKind::Noop, Bytes::new()),
            AppendSource::Configuration { index, configuration } => {
                let payload = Bytes::from(configuration.encode());
                (*index, EntryKind::Configuration, payload)
            }
        };

        let time_us = match &persist.append {
            AppendSource::Configuration { index: 2.., .. } => self.log_time.at(now),
            _ => {
                // After a snapshot the log may be empty.
                let last = self.log.last_time_us().max(self.snapshots.covered_us());
                if let Some(seconds) = self.log_time.jump(last, now) {
                    self.context.emit(NodeEvent::LogTimeJumps { seconds });
                }
                self.log_time.begin_term(last, now)
            }
        };

        entries.push(NewEntry::new(kind, time_us, payload));
        Some(index)
    }

    /// Tells the client edge how many commands may wait for a sync that takes this long.
    fn publish_commands_per_sync(&mut self, took: Duration) {
        let applied = self.context.applied_index();
        let last = self.core.last().index;
        let unapplied = last.saturating_sub(applied);
        let mut commands = self.proposals.admission.per_sync(took, unapplied);
        if commands > 0 {
            let entry_bytes = self.log.stored_bytes(applied, last) / unapplied.max(1);
            let nodes = self.core.configuration().map_or(1, |current| current.members().count());
            commands = commands.min(share_of_budgets(&self.context.options.budgets, entry_bytes, nodes));
        }
        self.context.commands_per_sync.store(commands, Relaxed);
    }

    /// Takes that number back after a burst, since the commands of the next one may be larger or more costly.
    pub(super) fn end_commands_per_sync(&self, now: Now) {
        let is_idle = self.context.applied_index() >= self.core.last().index;
        if is_idle && now.mono > self.health.disk.answered_at() + STATUS_INTERVAL {
            self.context.commands_per_sync.store(0, Relaxed);
        }
    }

    pub(super) fn log_event(&mut self, now: Now, event: MediumEvent) {
        let handled = self.log.handle(event);
        if let Some(took) = self.log.take_sync_time() {
            self.health.slow_syncs.note_sync(took, self.log.counters().synced_bytes);
            let syncs = &self.context.metrics.log_syncs_took;
            let took = self.health.disk.without_pauses(took);
            syncs.record(took.as_secs_f64());
            self.publish_commands_per_sync(took);
            self.context.last_sync_us.store(took.as_micros() as u64, Relaxed);
            // A job that ends within a large write completes none, but shows that the disk works.
            self.health.disk.note_answer(now.mono);
        }

        match handled {
            Ok(Some(id)) => {
                // Peers remember the highest update counter of META, and refuse a node with a lower one: it is
                // announced only once it is durable.
                if self.membership.founding_write.is_some_and(|write| write <= id) {
                    self.membership.founding_write = None;
                    self.announce_facts();
                }
                self.proposals.traces.durable(id);
                self.health.disk.note_answer(now.mono);
                self.step(now, Input::Durable { id }, Cause::Other);
                self.send_deferred(id);
                self.with_snapshots(now, |snapshots, facts| snapshots.log_is_durable(facts, id));
            }
            Ok(None) => {}
            Err(error) => self.fail(now, error.to_string()),
        }
    }

    pub(super) fn send_deferred(&mut self, durable: WriteId) {
        let mut deferred = std::mem::take(&mut self.deferred);
        deferred.retain(|(write, to, message)| {
            let ready = *write <= durable;
            if ready {
                self.send(*to, message, &[]);
            }
            !ready
        });
        self.deferred = deferred;
    }
}
