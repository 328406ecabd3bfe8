//! What the connections and streams of callers with the same name have in common.
//!
//! Fairness between connections would give a caller more for each one that it opens. So while callers of several names
//! are connected, the busy flows of a name line up behind each other for their turns, and its streams share one limit
//! of commands in flight. Another caller's command then waits behind only that many.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::tally::Tally;
use crate::concurrency::lock;
use crate::grpc::identity::{Authentication, Role};
use crate::grpc::intake::BACKLOG_TIME;
use crate::node::AnyNode;
use crate::types::run;

/// How long the commands of a name may keep the state machine busy, beyond the time that they spend on links and disks.
const WORK: Duration = Duration::from_millis(16);
/// The most commands of a name, however quickly they are applied.
const MOST_COMMANDS: usize = 8192;
/// The most bytes of those commands.
const MOST_BYTES: usize = 2 << 20;
/// The most commands of a name while another writer makes calls too. A quick state machine says little about the wait
/// behind them, since most of their work is then done by the edge, the links and the log.
const FEW_COMMANDS: usize = 2 * run::MAX_COUNT;
/// It gets one more for each such time that a command spends on links and disks, so slow ones do not stall it.
const MICROS_PER_COMMAND: u128 = 10;
/// A writer counts as idle this long after its last call.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The names of the connected callers.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// By the name, and by whether it may write.
    known: Mutex<HashMap<(String, bool), Weak<Name>>>,
    all: Tally,
    writers: Tally,
    latest: Arc<Mutex<LatestWriter>>,
}

/// The writer that has made the latest call.
#[derive(Debug, Default)]
struct LatestWriter {
    /// The address of its [`Name`].
    id: usize,
    /// When it has followed another.
    since: Option<Instant>,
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
    /// Calls the stream that has waited longest to start a run.
    has_room: Notify,
    latest: Arc<Mutex<LatestWriter>>,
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
                has_room: Notify::new(),
                latest: Arc::clone(&self.latest),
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

    pub(super) fn note_call(&self) {
        if self.writers.total() > 1 && self.among_writers.get().is_some() {
            let id = std::ptr::from_ref(self).addr();
            let mut latest = lock(&self.latest);
            if latest.id != id {
                *latest = LatestWriter { id, since: Some(Instant::now()) };
            }
        }
    }

    /// Its most commands beside other writers, if each spends `commit_time` on links and disks.
    fn most_commands(&self, commit_time: Duration) -> usize {
        let is_contested = lock(&self.latest).since.is_some_and(|since| since.elapsed() < IDLE_AFTER);
        if is_contested {
            FEW_COMMANDS + (commit_time.as_micros() / MICROS_PER_COMMAND) as usize
        } else {
            MOST_COMMANDS
        }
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
    /// The name's limit when the stream has last asked for room.
    size: usize,
    /// Whether its next commands are those of a run.
    pub(crate) has_run: bool,
    /// Whether it has [waited](Self::wait) since it last had commands in flight.
    pub(crate) has_waited: bool,
}

impl NameWindow {
    pub(crate) fn new(name: Arc<Name>) -> Self {
        name.count_as_writer();
        let [commands, bytes, senders] = [&name.commands, &name.bytes, &name.senders].map(|sum| sum.part(0));
        Self { name, commands, bytes, senders, size: usize::MAX, has_run: false, has_waited: false }
    }

    /// Notes what the stream has in flight, or is about to start.
    pub(crate) fn hold(&mut self, commands: usize, bytes: usize) {
        let before = self.commands.own();
        self.commands.set(commands);
        self.bytes.set(bytes);
        self.senders.set(commands.min(1));
        let has_waited = self.has_waited;
        self.has_waited &= before == 0 && commands == 0;

        if commands > before {
            self.name.note_call();
        }
        if commands < before || commands > before && has_waited {
            self.call_next();
        }
    }

    /// Calls only one stream, which passes the call on once it has taken its part. So the line keeps its order, and
    /// stops when the window is full.
    fn call_next(&self) {
        if self.commands.total() < self.size {
            self.name.has_room.notify_one();
        }
    }

    /// Ends when a stream without room should ask again. Those without commands in flight wait in line.
    pub(crate) fn wait(&self) -> impl Future<Output = ()> + Send + use<> {
        let line = (self.commands.own() == 0).then(|| Arc::clone(&self.name));
        async move {
            match line {
                // The streams that hold the window may not be read.
                Some(name) => _ = timeout(BACKLOG_TIME, name.has_room.notified()).await,
                None => sleep(BACKLOG_TIME).await,
            }
        }
    }

    /// How many more commands it may start. That is 0 only if it has some in flight, or has to wait with a run.
    pub(crate) fn room(&mut self, node: &AnyNode) -> usize {
        let context = node.context();
        self.room_within(|name| {
            let commit_time = context.commit_time();
            context.batch_window.applied_within(WORK + commit_time).min(name.most_commands(commit_time))
        })
    }

    /// The same for a name that may have `size` commands, within the fixed limits.
    fn room_within(&mut self, size: impl FnOnce(&Name) -> usize) -> usize {
        if self.name.writers.total() <= 1 {
            self.size = usize::MAX;
            return usize::MAX;
        }
        let least = usize::from(self.commands.own() == 0);
        if self.bytes.total() >= MOST_BYTES {
            return least;
        }

        let size = size(&self.name).clamp(run::MAX_COUNT, MOST_COMMANDS);
        let total = self.commands.total();
        self.size = size;

        // A stream gets its part although others hold the window, but only until that is filled twice. Runs take turns,
        // since equal parts would cut them into pieces that each cost about as much as a whole one.
        let part = match self.has_run && self.commands.own() == 0 {
            true if total >= size && !self.has_waited => return 0,
            true => run::MAX_COUNT,
            false => (size / (self.senders.total() + least)).saturating_sub(self.commands.own()),
        };
        size.saturating_sub(total).max(part.min((2 * size).saturating_sub(total))).max(least)
    }
}

impl Drop for NameWindow {
    fn drop(&mut self) {
        self.hold(0, 0);
        // It was called, but has started nothing.
        if self.has_waited {
            self.call_next();
        }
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
    use futures_util::FutureExt;

    use super::*;

    /// Streams that each start as many commands of `len` bytes as they may. Returns them with the sum.
    fn flood(name: &Arc<Name>, streams: usize, size: usize, len: usize) -> (Vec<NameWindow>, usize) {
        let start = |_| {
            let mut window = NameWindow::new(Arc::clone(name));
            let commands = window.room_within(|_| size).min(4096);
            window.hold(commands, commands * len);
            window
        };
        ((0..streams).map(start).collect(), name.commands.total())
    }

    fn with_run(name: &Arc<Name>) -> NameWindow {
        let mut window = NameWindow::new(Arc::clone(name));
        window.has_run = true;
        window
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
            let (mut streams, commands) = flood(&busy, 50, applied, 1);
            assert!((size..=2 * size + 50).contains(&commands), "{commands} beside {size}");
            assert_eq!(streams[0].room_within(|_| applied), 0);
            assert_eq!(NameWindow::new(Arc::clone(&quiet)).room_within(|_| applied), size);
        }
        assert_eq!(flood(&busy, 50, 1 << 15, 1024).1, 4096 + 49, "their bytes are too many");
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_has_few_runs_in_flight_while_another_writer_makes_calls() {
        let names = Names::default();
        let [busy, quiet] = ["busy", "quiet"].map(|name| names.writer(name));
        let reader = names.of(&Authentication::Client { name: "board".into(), role: Role::Reader }, Role::Reader);
        let mut stream = NameWindow::new(busy);
        let mut room = |commit_ms| {
            stream.hold(1, 1);
            stream.hold(0, 0);
            stream.room_within(|name| name.most_commands(Duration::from_millis(commit_ms)))
        };

        for _ in 0..2 {
            quiet.note_call();
            assert_eq!([0, 5, 50, 500].map(&mut room), [512, 1012, 5512, MOST_COMMANDS]);

            tokio::time::advance(IDLE_AFTER).await;
            reader.as_ref().expect("it has a name").note_call();
            assert_eq!(room(0), MOST_COMMANDS);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn streams_start_whole_runs_in_the_order_in_which_they_have_waited() {
        let names = Names::default();
        let [busy, _quiet] = ["busy", "quiet"].map(|name| names.writer(name));
        let (mut holders, _) = flood(&busy, 1, 512, 1);
        let mut streams = [(); 2].map(|()| with_run(&busy));
        assert_eq!(streams.each_mut().map(|stream| stream.room_within(|_| 512)), [0, 0]);
        let mut waits = streams.each_ref().map(|stream| Box::pin(stream.wait()));
        assert_eq!(waits.each_mut().map(FutureExt::now_or_never), [None, None]);

        // The holder takes the room again at once, but the first in line still gets its run.
        holders[0].hold(256, 0);
        holders[0].hold(512, 0);
        assert_eq!(waits.each_mut().map(FutureExt::now_or_never), [Some(()), None]);
        streams[0].has_waited = true;
        assert_eq!(streams[0].room_within(|_| 512), 256);
        streams[0].hold(256, 0);
        streams[0].hold(0, 0);
        assert_eq!(streams[0].room_within(|_| 512), 0);

        tokio::time::advance(2 * BACKLOG_TIME).await;
        assert_eq!(waits[1].as_mut().now_or_never(), Some(()), "the holder has stalled");
    }

    #[tokio::test(start_paused = true)]
    async fn the_line_moves_on_in_order_until_the_window_is_full() {
        for is_dropped in [false, true] {
            let names = Names::default();
            let [busy, _quiet] = ["busy", "quiet"].map(|name| names.writer(name));
            let (mut holders, _) = flood(&busy, 1, 512, 1);
            let mut line = Vec::new();
            for _ in 0..6 {
                let mut stream = with_run(&busy);
                assert_eq!(stream.room_within(|_| 512), 0);
                line.push((Box::pin(stream.wait()), stream));
            }
            let mut called = || {
                let ended = Vec::from_iter(line.iter_mut().map(|(wait, _)| wait.as_mut().now_or_never().is_some()));
                assert!(!ended[1..].contains(&true), "{ended:?}");
                let (_, mut stream) = ended[0].then(|| line.remove(0))?;
                stream.has_waited = true;
                Some(stream)
            };
            assert!(called().is_none());

            if is_dropped {
                holders.clear();
            } else {
                holders[0].hold(0, 0);
            }
            drop(called().expect("the first is called, but leaves"));
            while let Some(mut stream) = called() {
                assert!(stream.room_within(|_| 512) >= 200);
                stream.hold(200, 0);
                holders.push(stream);
            }
            assert_eq!(busy.commands.total(), 600);
        }
    }

    #[test]
    fn the_names_of_callers_that_have_left_are_forgotten() {
        let names = Names::default();
        (0..1000).for_each(|nth| drop(names.writer(&nth.to_string())));
        assert!(lock(&names.known).len() < 10);
    }
}
