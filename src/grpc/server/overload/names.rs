//! What the connections and streams of callers with the same name have in common.
//!
//! Fairness between connections would give a caller more for each one that it opens. So while callers of several names
//! are connected, the busy flows of a name line up behind each other for their turns, and its streams share one limit
//! of commands in flight. Another caller's command then waits behind only that many.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use super::tally::Tally;
use crate::concurrency::lock;
use crate::grpc::identity::{Authentication, Role};
use crate::node::AnyNode;
use crate::types::run;

/// How long the commands of a name may keep the state machine busy, beyond the time that they spend on links and disks.
const WORK: Duration = Duration::from_millis(16);
/// The most commands of a name, however quickly they are applied.
const MOST_COMMANDS: usize = 8192;
/// The most bytes of those commands.
const MOST_BYTES: usize = 2 << 20;

/// The names of the connected callers.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// By the name, and by whether it may write.
    known: Mutex<HashMap<(String, bool), Weak<Name>>>,
    all: Tally,
    writers: Tally,
}

/// It counts for as long as one of its connections or streams keeps it.
#[derive(Debug)]
pub(crate) struct Name {
    among_all: Tally,
    writers: Tally,
    /// An operator has it only from its first stream or batch of commands on, since most of them just watch.
    among_writers: OnceLock<Tally>,
    /// The virtual time at which the last turn ends that one of its busy flows has asked for.
    finish: AtomicU64,
    commands: Tally,
    bytes: Tally,
    senders: Tally,
}

impl Names {
    /// The name of a caller with this role, if it has one.
    pub(crate) fn of(&self, caller: &Authentication, role: Role) -> Option<Arc<Name>> {
        let Authentication::Client { name, .. } = caller else {
            return None;
        };
        let may_write = role >= Role::Writer;

        let mut known = lock(&self.known);
        if known.len() == known.capacity() {
            known.retain(|_, name| name.strong_count() > 0);
        }
        let entry = known.entry((name.clone(), may_write)).or_default();
        let name = entry.upgrade().unwrap_or_else(|| {
            Arc::new(Name {
                among_all: self.all.part(1),
                writers: self.writers.part(0),
                among_writers: OnceLock::new(),
                finish: AtomicU64::new(0),
                commands: Tally::default(),
                bytes: Tally::default(),
                senders: Tally::default(),
            })
        });
        *entry = Arc::downgrade(&name);
        if role == Role::Writer {
            name.count_as_writer();
        }
        Some(name)
    }
}

impl Name {
    fn count_as_writer(&self) {
        self.among_writers.get_or_init(|| self.writers.part(1));
    }

    /// The earliest start time of a turn for one of its busy flows.
    pub(super) fn earliest_turn(&self) -> u64 {
        if self.among_all.total() > 1 { self.finish.load(Relaxed) } else { 0 }
    }

    pub(super) fn note_turn(&self, finish: u64) {
        self.finish.fetch_max(finish, Relaxed);
    }
}

/// The commands of a name that are in flight, as one of its streams sees them.
#[derive(Debug)]
pub(crate) struct NameWindow {
    name: Arc<Name>,
    commands: Tally,
    bytes: Tally,
    /// The streams that have commands in flight. The own part is 1 or 0.
    senders: Tally,
}

impl NameWindow {
    pub(crate) fn new(name: Arc<Name>) -> Self {
        name.count_as_writer();
        Self { commands: name.commands.part(0), bytes: name.bytes.part(0), senders: name.senders.part(0), name }
    }

    /// Notes what the stream has in flight, or is about to start.
    pub(crate) fn hold(&mut self, commands: usize, bytes: usize) {
        self.commands.set(commands);
        self.bytes.set(bytes);
        self.senders.set(commands.min(1));
    }

    /// How many more commands it may start. That is 0 only if it has some in flight, so no stream has to wake another.
    pub(crate) fn room(&self, node: &AnyNode) -> usize {
        let context = node.context();
        self.room_within(|| context.batch_window.applied_within(WORK + context.commit_time()))
    }

    /// The same for a name that may have `size` commands, within the fixed limits.
    fn room_within(&self, size: impl FnOnce() -> usize) -> usize {
        if self.name.writers.total() <= 1 {
            return usize::MAX;
        }
        let least = usize::from(self.commands.own() == 0);
        if self.bytes.total() >= MOST_BYTES {
            return least;
        }

        // A stream gets its equal part although others hold the window, but only until that is filled twice.
        let size = size().clamp(run::MAX_COUNT, MOST_COMMANDS);
        let total = self.commands.total();
        let part = (size / (self.senders.total() + least)).saturating_sub(self.commands.own());
        size.saturating_sub(total).max(part.min((2 * size).saturating_sub(total))).max(least)
    }
}

#[cfg(test)]
impl Names {
    pub(crate) fn writer(&self, name: &str) -> Arc<Name> {
        let role = Role::Writer;
        self.of(&Authentication::Client { name: name.to_owned(), role }, role).expect("it has a name")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Streams that each start as many commands of `len` bytes as they may. Returns them with the sum.
    fn flood(name: &Arc<Name>, streams: usize, size: usize, len: usize) -> (Vec<NameWindow>, usize) {
        let start = |_| {
            let mut window = NameWindow::new(Arc::clone(name));
            let commands = window.room_within(|| size).min(4096);
            window.hold(commands, commands * len);
            window
        };
        ((0..streams).map(start).collect(), name.commands.total())
    }

    #[test]
    fn a_name_is_limited_only_while_another_writer_is_connected() {
        let names = Names::default();
        let busy = names.writer("busy");
        let _again = names.writer("busy");
        let _reader = names.of(&Authentication::Client { name: "board".into(), role: Role::Reader }, Role::Reader);
        assert!(names.of(&Authentication::Plain { role: Role::Operator }, Role::Operator).is_none());
        assert_eq!(flood(&busy, 2, 0, 1).1, 8192);

        let quiet = names.writer("quiet");
        assert_eq!(flood(&busy, 1, 0, 1).1, 256);
        drop(quiet);
        assert_eq!(flood(&busy, 1, 0, 1).1, 4096);
    }

    #[test]
    fn an_operator_counts_as_a_writer_only_once_it_has_sent_commands() {
        let names = Names::default();
        let busy = names.writer("busy");
        let role = Role::Operator;
        let operator = names.of(&Authentication::Client { name: "top".into(), role }, role).expect("it has a name");
        assert_eq!(flood(&busy, 1, 0, 1).1, 4096);

        assert_eq!(flood(&operator, 1, 0, 1).1, 256);
        assert_eq!(flood(&busy, 1, 0, 1).1, 256);
        drop(operator);
        assert_eq!(flood(&busy, 1, 0, 1).1, 4096);
    }

    #[test]
    fn further_streams_give_a_name_little_more_and_take_nothing_from_another() {
        let names = Names::default();
        let [busy, quiet] = ["busy", "quiet"].map(|name| names.writer(name));
        for (applied, size) in [(16, 256), (800, 800), (1 << 15, MOST_COMMANDS)] {
            let (streams, commands) = flood(&busy, 50, applied, 1);
            assert!((size..=2 * size + 50).contains(&commands), "{commands} beside {size}");
            assert_eq!(streams[0].room_within(|| applied), 0);
            assert_eq!(NameWindow::new(Arc::clone(&quiet)).room_within(|| applied), size);
        }
        assert_eq!(flood(&busy, 50, 1 << 15, 1024).1, 4096 + 49, "their bytes are too many");
    }

    #[test]
    fn the_names_of_callers_that_have_left_are_forgotten() {
        let names = Names::default();
        (0..1000).for_each(|nth| drop(names.writer(&nth.to_string())));
        assert!(lock(&names.known).len() < 10);
    }
}
