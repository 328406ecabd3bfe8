//! Watchers over an applier of their own, without a node.

mod stalls;

use std::assert_matches;
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::*;
use crate::entry::frame;
use crate::node::apply::applier::{Applier, ApplyJob, Restoring};
use crate::node::apply::replica_state::ReplicaState;
use crate::node::context::{ContextParts, NodeContext};
use crate::node::options::NodeOptions;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::start::one_thread::simulated_context;
use crate::router::{RouterCommand, RouterStateMachine};
use crate::state_machine::{Cause, Changes, RecordEncoder, StateMachine};
use crate::types::{EntryKind, Incarnation, LogId, LogIndex, ReplicaId};

type Router = RouterStateMachine;

struct Alone {
    context: Arc<NodeContext>,
    applier: Applier<Router>,
    last: LogIndex,
    /// Watches that were counted as behind.
    behind: Arc<AtomicU64>,
}

impl Alone {
    fn new() -> Self {
        Self::with_limits(64 << 20, 4 << 20)
    }

    fn with_limits(history: usize, behind: usize) -> Self {
        let me = ReplicaId::new(1, Incarnation([1; 16]));
        let state = ReplicaState::new(Router::new());
        let mut options = NodeOptions::default();
        options.budgets.watch_history_bytes = history;
        options.budgets.watch_behind_bytes = behind;
        let mut context = simulated_context(me, state, Default::default(), options, ContextParts::default());
        let behind = Arc::<AtomicU64>::default();
        context.metrics.watches_behind = metrics::Counter::from_arc(behind.clone());
        let context = Arc::new(context);
        Self { applier: Applier::new(Arc::clone(&context)), context, last: 0, behind }
    }

    /// Applies and shows these together.
    fn apply(&mut self, commands: impl IntoIterator<Item = RouterCommand>) -> LogIndex {
        let mut runs = Vec::new();
        for command in commands {
            self.last += 1;
            let payload = encode::<Router>(None, &command).expect("a command");
            let id = LogId::new(1, self.last);
            runs.push(frame(id, EntryKind::Command, self.last * 1000, &payload));
        }
        let (runs, last): (Vec<Bytes>, _) = (runs, self.last);
        self.applier.run(ApplyJob::Entries { runs, last }).expect("applies");
        self.last
    }

    /// Restores a snapshot of the state of `other`, `ahead` entries later.
    fn restore(&mut self, other: &Self, ahead: u64) -> LogIndex {
        let mut bytes = Vec::new();
        let frozen = other.context.applied::<Router>();
        let current = other.context.typed_view::<Router>().current();
        current.state.machine.freeze().write(&mut bytes).expect("written");

        self.last = frozen.id.index + ahead;
        let last = LogId::new(1, self.last);
        let restoring = Restoring {
            last,
            time_us: self.last * 1000,
            put: Box::new(move |state| {
                state.machine.restore(&mut &*bytes).expect("its own bytes");
                Ok(Ok(()))
            }),
            done: Box::new(|_| {}),
        };

        self.applier.run(ApplyJob::Restore(restoring)).expect("restores");
        self.applier.run(ApplyJob::Show).expect("shows");
        self.last
    }

    fn watch(&self, prefixes: &[&str], from: WatchFrom) -> StateWatch<Router> {
        self.try_watch(prefixes, from).expect("a watch")
    }

    fn try_watch(&self, prefixes: &[&str], from: WatchFrom) -> Result<StateWatch<Router>, WatchError> {
        let options = WatchOptions {
            prefixes: prefixes.iter().map(ToString::to_string).collect(),
            from,
            ..WatchOptions::default()
        };
        StateWatch::new(Arc::clone(&self.context), &options)
    }
}

fn offset(source: &str, offset: u64) -> RouterCommand {
    RouterCommand::CommitSourceOffset { source_id: source.into(), partition: 0, offset, rewind: false }
}

fn sidecar(id: &str) -> RouterCommand {
    RouterCommand::register_sidecar(id, "a:1", ["orders"])
}

/// What is told, in words; ends with what comes to no end.
fn words(watch: &mut StateWatch<Router>) -> Vec<String> {
    let mut words = Vec::new();
    loop {
        match watch.try_next() {
            Ok(Some(told)) => words.push(word(&told)),
            Ok(None) => return words,
            Err(ended) => {
                words.push(format!("{ended:?}"));
                return words;
            }
        }
    }
}

fn word(told: &WatchEvent) -> String {
    match told {
        WatchEvent::State(part) => {
            let keys: Vec<&str> = part.records().map(|(key, _)| key).collect();
            let more = if part.complete { "" } else { " and more" };
            format!("{} has {}{more}", part.index, keys.join(" "))
        }
        WatchEvent::Changes(entry) => {
            let keys = entry.changes().map(|change| {
                assert_eq!(change.index, entry.index);
                let sign = if change.value.is_some() { '+' } else { '-' };
                format!("{sign}{}", change.key)
            });
            format!("{}: {}", entry.index, keys.collect::<Vec<_>>().join(" "))
        }
        WatchEvent::Progress { index, .. } => format!("up to {index}"),
        WatchEvent::Reset { index } => format!("reset {index}"),
    }
}

fn waits(watch: &mut StateWatch<Router>) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    matches!(pin!(watch.next()).poll(&mut context), Poll::Pending)
}

#[test]
fn the_state_comes_before_its_changes() {
    let mut alone = Alone::new();
    alone.apply([sidecar("a"), offset("s", 1)]);
    let mut watch = alone.watch(&["/sidecars/", "/offsets/source/s/"], WatchFrom::State);
    assert_eq!(watch.resume_from(), None);
    // What comes between is told once: the state is that of the beginning.
    alone.apply([offset("s", 2), offset("t", 1)]);
    assert_eq!(words(&mut watch), ["2 has /offsets/source/s/0 /sidecars/a", "3: +/offsets/source/s/0"]);
    assert_eq!(watch.resume_from(), Some(4));
    alone.apply([sidecar("b")]);
    alone.apply([offset("t", 2)]);
    alone.apply([RouterCommand::DeregisterSidecar { sidecar_id: "a".into() }]);
    assert_eq!(words(&mut watch), ["5: +/sidecars/b", "7: -/sidecars/a"]);
}

#[test]
fn offsets_and_watermarks_are_encoded_only_while_somebody_watches_them() {
    let watermark =
        |position| RouterCommand::AdvanceWatermark { source_id: "s".into(), partition: 0, position, event_time: None };
    let (of_offset, of_watermark) = ("1: +/offsets/source/s/0", "2: +/watermarks/s/0");
    for (prefix, expected) in [
        ("/sidecars/", &["3: +/sidecars/a"][..]),
        ("/off", &[of_offset]),
        ("/offsets/source/s/0", &[of_offset]),
        ("/watermarks/", &[of_watermark]),
    ] {
        let mut alone = Alone::new();
        let mut watch = alone.watch(&[prefix], WatchFrom::After(0));
        assert_eq!(words(&mut watch), ["up to 0"]);

        alone.apply([offset("s", 1), watermark(1), sidecar("a")]);
        assert_eq!(words(&mut watch), expected, "{prefix}");

        drop(watch);
        let _other = alone.watch(&["/pipelines/"], WatchFrom::State);
        alone.apply([offset("s", 2)]);
        let feed = &alone.context.feed;
        let mut cursor = feed.join(&topics::Filter::new(&[], false, &[]));
        let deferred = [0, 3].map(|after| match feed.replay(&mut cursor, &mut None, after) {
            feed::Next::Segment(segment, _) => segment.is_deferred(0),
            _ => panic!("no segment after {after}"),
        });
        assert_eq!(deferred, [prefix == "/sidecars/", true], "{prefix}");

        // A later watcher gets them all the same.
        let mut late = alone.watch(&["/offsets/"], WatchFrom::After(0));
        let second = "4: +/offsets/source/s/0";
        assert_eq!(words(&mut late), [of_offset, second, "up to 4"]);
    }
}

#[test]
fn watchers_of_other_keys_never_call_the_encoder() {
    #[derive(Debug)]
    struct Unused;
    impl RecordEncoder for Unused {
        fn encode(&self, _: u32, _: &[u8], _: &mut String, _: &mut Vec<u8>) {
            panic!("encoded");
        }
    }

    let alone = Alone::new();
    let mut watch = alone.watch(&["/a", "/offsetss"], WatchFrom::After(0));
    assert_eq!(words(&mut watch), ["up to 0"]);

    let (mut changes, encoder) = (Changes::recording(false), Arc::new(Unused));
    changes.begin(1, 1);
    for number in [0, 1] {
        changes.put_deferred(Cause::Command, &encoder, number, |_| {});
        changes.put(Cause::Command, format!("/a{number}"), |_| {});
    }
    changes.end();
    alone.context.feed.publish(&mut changes, 1, 1);

    assert_eq!(words(&mut watch), ["1: +/a0 +/a1"]);
}

#[test]
fn all_that_an_entry_changed_comes_together_and_each_entry_by_itself() {
    let mut alone = Alone::new();
    let mut watch = alone.watch(&[], WatchFrom::After(0));
    assert_eq!(words(&mut watch), ["up to 0"]);
    alone.apply([sidecar("a"), offset("s", 1), sidecar("b")]);
    assert_eq!(
        words(&mut watch),
        ["1: +/sidecars/a +/locations/orders/a", "2: +/offsets/source/s/0", "3: +/sidecars/b +/locations/orders/b"]
    );
    // A watcher that resumes is told the same.
    let mut again = alone.watch(&[], WatchFrom::After(1));
    assert_eq!(words(&mut again), ["2: +/offsets/source/s/0", "3: +/sidecars/b +/locations/orders/b", "up to 3"]);
}

#[test]
fn renewals_are_delivered_on_request() {
    let mut alone = Alone::new();
    alone.apply([sidecar("a")]);
    let beat =
        || RouterCommand::UpdateSidecarHeartbeat { sidecar_id: "a".into(), timestamp: 7, health: Default::default() };

    let mut deaf = alone.watch(&[], WatchFrom::After(1));
    alone.apply([beat()]);
    let options = WatchOptions { renewals: true, from: WatchFrom::After(1), ..WatchOptions::default() };
    let mut hears = StateWatch::new(Arc::clone(&alone.context), &options).expect("a watch");
    alone.apply([beat(), offset("s", 1)]);
    assert_eq!(words(&mut deaf), ["4: +/offsets/source/s/0", "up to 4"]);
    // The renewal before the first request was not recorded.
    assert_eq!(words(&mut hears), ["3: +/sidecars/a", "4: +/offsets/source/s/0", "up to 4"]);

    alone.apply([beat()]);
    let Ok(Some(WatchEvent::Changes(entry))) = hears.try_next() else {
        panic!("a renewal");
    };
    assert_eq!(entry.changes().next().map(|change| change.cause), Some(Cause::Renewal));

    drop(hears);
    alone.apply([beat()]);
    let mut late = alone.watch(&[], WatchFrom::After(5));
    assert_eq!(words(&mut late), ["up to 6"]);
    assert!(words(&mut deaf).is_empty());
}

#[test]
fn the_history_is_limited_and_older_requests_are_refused() {
    let mut alone = Alone::with_limits(20_000, 4 << 20);
    for n in 1..=1000 {
        alone.apply([offset("s", n)]);
    }

    let Err(WatchError::Compacted { oldest }) = alone.try_watch(&[], WatchFrom::After(1)) else {
        panic!("1 is long gone");
    };
    assert!((850..1000).contains(&oldest), "{oldest}");

    let mut watch = alone.watch(&[], WatchFrom::After(oldest));
    let told = words(&mut watch);
    assert_eq!(told.len() as u64, 1000 - oldest + 1);
    assert!(told[0].starts_with(&format!("{}: ", oldest + 1)), "{told:?}");

    // A watcher whose position is dropped while it searches the history.
    let mut slow = alone.watch(&[], WatchFrom::After(oldest));
    assert_matches!(slow.try_next(), Ok(Some(WatchEvent::Changes(_))));
    for n in 1001..=2000 {
        alone.apply([offset("s", n)]);
    }
    let resume_from = Some(oldest + 1);
    assert_eq!(words(&mut slow), [format!("{:?}", WatchEnded::Behind { resume_from })]);

    assert_eq!(alone.context.feed.watchers(), 2);
    drop((slow, watch));
    assert_eq!(alone.context.feed.watchers(), 0);
}

#[test]
fn a_slow_watcher_ends_with_the_index_to_resume_from() {
    let mut alone = Alone::with_limits(64 << 20, 10_000);
    let mut slow = alone.watch(&["/offsets/"], WatchFrom::After(0));
    let mut other = alone.watch(&["/sidecars/"], WatchFrom::State);
    let mut reads = alone.watch(&["/offsets/source/"], WatchFrom::State);
    assert_eq!(words(&mut slow), ["up to 0"]);

    alone.apply([offset("s", 1)]);
    assert_eq!(words(&mut slow).len(), 1);

    for n in 2..=1000 {
        alone.apply([offset("s", n)]);
    }
    let told = words(&mut slow);
    assert_eq!(told, ["Behind { resume_from: Some(1) }"]);
    // One that has not read the state gets it, since the history has the changes behind it.
    assert_eq!(words(&mut reads), ["0 has ", "Behind { resume_from: Some(0) }"]);
    assert_eq!(words(&mut other), ["0 has "], "it is not behind");
    assert_eq!(alone.behind.load(Ordering::Relaxed), 2);

    // The slow watcher resumes without a loss.
    let mut again = alone.watch(&["/offsets/"], WatchFrom::After(1));
    let told = words(&mut again);
    let told: Vec<&str> = told.iter().map(String::as_str).collect();
    assert_eq!(told.len(), 1000, "{told:?}");
    assert_eq!(told.last(), Some(&"up to 1000"));
}

#[test]
fn after_a_snapshot_a_watcher_gets_one_reset_and_the_state() {
    let mut other = Alone::new();
    other.apply([sidecar("a"), sidecar("b"), offset("s", 5)]);
    let mut alone = Alone::new();
    alone.apply([sidecar("a")]);
    let mut watch = alone.watch(&["/sidecars/"], WatchFrom::State);
    let mut ahead = alone.watch(&["/sidecars/"], WatchFrom::After(100));
    let mut reads = alone.watch(&["/sidecars/"], WatchFrom::State);
    assert_eq!(words(&mut watch), ["1 has /sidecars/a"]);

    let at = alone.restore(&other, 10);
    alone.apply([sidecar("c")]);
    assert_eq!(words(&mut watch), ["reset 13", "14 has /sidecars/a /sidecars/b /sidecars/c"]);
    assert_eq!(words(&mut reads), words_of_reset());

    alone.apply([sidecar("d")]);
    assert_eq!(words(&mut watch), ["15: +/sidecars/d"]);

    // Changes up to the snapshot are not there; a watcher that was told them elsewhere needs none.
    assert_matches!(alone.try_watch(&[], WatchFrom::After(at - 1)), Err(WatchError::Compacted { oldest: 13 }));
    assert_eq!(words(&mut ahead), ["up to 100"]);
}

/// The watcher resumes ahead of this node, so only the dropped changes are a reason for the reset.
#[test]
fn a_slow_watcher_ahead_of_a_snapshot_is_reset_if_later_changes_were_dropped() {
    let mut alone = Alone::with_limits(64 << 20, 1);
    let mut ahead = alone.watch(&["/sidecars/"], WatchFrom::After(5));
    assert_eq!(words(&mut ahead), ["up to 5"]);
    alone.restore(&Alone::new(), 5);
    alone.apply([sidecar("a")]);
    alone.apply([sidecar("b")]);
    assert_eq!(words(&mut ahead), ["reset 7", "7 has /sidecars/a /sidecars/b"]);
}

fn words_of_reset() -> [&'static str; 2] {
    ["reset 13", "14 has /sidecars/a /sidecars/b /sidecars/c"]
}

#[test]
fn a_large_state_comes_in_parts_of_one_moment() {
    let mut alone = Alone::new();
    let data = vec![7; 100 << 10];
    let save = |n: usize| RouterCommand::SaveServiceCheckpoint {
        service_id: format!("s-{n:02}"),
        checkpoint_id: "c".into(),
        data: data.clone(),
        source_offsets: Default::default(),
    };
    alone.apply((0..20).map(save));
    alone.apply([sidecar("a")]);

    let mut watch = alone.watch(&["/checkpoints/", "/sidecars/"], WatchFrom::State);
    assert!(words(&mut alone.watch(&["/groups/"], WatchFrom::State)) == ["21 has "]);

    let (mut keys, mut parts) = (Vec::new(), 0);
    loop {
        let Ok(Some(WatchEvent::State(part))) = watch.try_next() else {
            panic!("a part");
        };
        assert_eq!(part.index, 21);
        keys.extend(part.records().map(|(key, _)| key.to_owned()));
        parts += 1;
        if part.complete {
            break;
        }
        alone.apply([save(50 + parts)]);
    }

    assert_eq!((keys.len(), parts), (21, 7));
    assert_eq!(words(&mut watch).len(), parts - 1);
}

#[test]
fn prefixes_that_no_key_has_are_refused() {
    let alone = Alone::new();
    let refused = |prefixes: &[&str]| match alone.try_watch(prefixes, WatchFrom::State) {
        Err(WatchError::Prefixes(why)) => why,
        other => panic!("{other:?}"),
    };
    assert!(refused(&["sidecars/"]).contains("slash"));
    assert!(refused(&vec!["/"; 65]).contains("at most 64"));
    assert!(refused(&[&"/x".repeat(4000)]).contains("at most 4096"));
    assert_eq!(alone.context.feed.watchers(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_watcher_sleeps_until_a_change_or_the_next_progress_report() {
    let mut alone = Alone::new();
    let mut watch = alone.watch(&["/sidecars/"], WatchFrom::State);
    let first = watch.next().await.expect("the state");
    assert_eq!(word(&first), "0 has ");
    assert!(waits(&mut watch));

    let begun = tokio::time::Instant::now();
    alone.apply([offset("s", 1)]);
    let mark = watch.next().await.expect("a mark");
    assert_eq!((word(&mark).as_str(), begun.elapsed()), ("up to 1", Duration::from_secs(5)));

    let watcher = tokio::spawn(async move {
        let told = watch.next().await.expect("a change");
        (word(&told), watch)
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    alone.apply([sidecar("a")]);
    let (told, mut watch) = watcher.await.expect("told");
    assert_eq!(told, "2: +/sidecars/a");
    assert_eq!(begun.elapsed(), Duration::from_secs(6));

    alone.context.stopped.send_replace(true);
    let ended = watch.next().await.expect_err("it stops");
    let resume_from = Some(2);
    assert_eq!(ended, WatchEnded::Stopped { resume_from });
}

/// An entry that is applied between the two would be in neither the state nor the changes.
#[test]
fn a_watch_joins_the_feed_and_only_its_first_try_waits_for_the_state() {
    let context = &Alone::new().context;
    // A reader now has to wait for the state.
    let applying = context.typed_view::<Router>().current();
    let _driver_waits = context.view.reached().raise(1, 1);
    let watch = StateWatch::<Router>::new(Arc::clone(context), &WatchOptions::default());
    let mut watch = watch.expect("it begins");
    assert_eq!(context.feed.watchers(), 1);
    assert_matches!(watch.next_if_ready(), Ok(None));

    let begun = std::time::Instant::now();
    assert_matches!(watch.try_next(), Ok(None));
    assert!(begun.elapsed() >= Duration::from_millis(50), "the first call waits");
    for _ in 0..400 {
        assert_matches!(watch.try_next(), Ok(None));
    }
    assert!(begun.elapsed() < Duration::from_secs(10), "no later one does");
    assert_eq!(watch.resume_from(), None);

    drop(applying);
    context.typed_view::<Router>().release();
    assert_matches!(watch.try_next(), Ok(Some(WatchEvent::State(_))));
}

/// A watcher, and the index up to which it has everything, or is about to read the state.
struct Checked {
    watch: StateWatch<Router>,
    prefix: &'static str,
    known: LogIndex,
    reads: bool,
}

impl Checked {
    /// Compares the next event with `log`, the key that each entry changed. Returns whether the watch goes on.
    fn step(&mut self, log: &[String], snapshot: LogIndex, dropped: bool) -> bool {
        let (last, prefix) = (log.len() as LogIndex, self.prefix);
        let key = |index: LogIndex| log[index as usize - 1].as_str();
        let watched = |index: &LogIndex| key(*index).starts_with(prefix);
        let next = (self.known + 1..=last).find(watched);

        let event = self.watch.try_next();
        match &event {
            Ok(Some(WatchEvent::State(part))) => {
                assert!(std::mem::take(&mut self.reads) && part.complete);
                assert_eq!((part.index, part.time_us), (self.known, self.known * 1000));
                let keys: BTreeSet<_> = (1..=self.known).filter(watched).map(key).collect();
                assert!(part.records().map(|(key, _)| key).eq(keys));
            }
            Ok(Some(told @ WatchEvent::Changes(entry))) => {
                self.known = next.expect("a change");
                assert_eq!(word(told), format!("{}: +{}", self.known, key(self.known)));
                assert_eq!(entry.time_us, self.known * 1000);
            }
            Ok(Some(WatchEvent::Reset { index })) => {
                assert!(*index == snapshot || dropped && (snapshot..=last).contains(index));
                assert!(self.known < *index);
                (self.known, self.reads) = (last, true);
            }
            Ok(Some(WatchEvent::Progress { index, time_us })) => {
                self.known = self.known.max(last);
                assert_eq!((next, *index, *time_us), (None, self.known, last * 1000));
            }
            Ok(None) => {
                assert_eq!(next, None);
                self.known = self.known.max(last);
            }
            Err(ended) => {
                let resume_from = (!self.reads).then_some(self.known);
                assert_eq!((dropped, *ended), (true, WatchEnded::Behind { resume_from }));
            }
        }

        assert_eq!(self.watch.resume_from(), (!self.reads).then_some(self.known));
        event.is_ok()
    }
}

#[test]
fn watchers_of_any_pace_miss_and_repeat_nothing_across_snapshots() {
    for seed in 0..24 {
        let mut random = crate::sim::Random::named(seed, "watchers", 0);
        let (history, behind) = [(1 << 20, 1 << 20), (2000, 1 << 20), (1 << 20, 200)][seed as usize % 3];
        let (mut alone, mut leader) = (Alone::with_limits(history, behind), Alone::new());
        let (mut log, mut all, mut snapshot) = (Vec::new(), Vec::<Checked>::new(), 0);

        for _ in 0..250 {
            let (nth, start) = (random.below(4) as usize, alone.context.feed.start());
            if random.chance(200) {
                let mut commands = Vec::new();
                for _ in 0..=random.below(3) {
                    let source = random.pick(&["a", "ab", "c"]).expect("one");
                    log.push(format!("/offsets/source/{source}/0"));
                    commands.push(offset(source, log.len() as u64));
                }
                leader.apply(commands.clone());
                if random.chance(100) { snapshot = alone.restore(&leader, 0) } else { _ = alone.apply(commands) }
            } else if nth >= all.len() {
                let prefixes = ["/", "/offsets/source/a", "/offsets/source/c/"];
                let (prefix, reads) = (random.pick(&prefixes).expect("one"), random.chance(300));
                let after = random.within(&(start..alone.last + 9));
                let (from, known) =
                    if reads { (WatchFrom::State, alone.last) } else { (WatchFrom::After(after), after) };
                let watch = alone.watch(&[prefix], from);
                all.push(Checked { watch, prefix, known, reads });
            } else if random.chance(100) || !all[nth].step(&log, snapshot, seed % 3 > 0) {
                all.remove(nth);
            }
            assert_eq!(alone.context.feed.watchers(), all.len());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_wakes_a_watcher_and_each_event_delays_the_progress_report() {
    let (mut alone, other) = (Alone::new(), Alone::new());
    let mut watch = alone.watch(&["/sidecars/"], WatchFrom::State);
    let begun = tokio::time::Instant::now();
    let watches = tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut told = Vec::new();
        for _ in 0..7 {
            let event = word(&watch.next().await.expect("it goes on"));
            told.push(format!("{} s {event}", begun.elapsed().as_secs()));
        }
        told.join(", ")
    });

    tokio::time::sleep(Duration::from_secs(8)).await;
    alone.apply([sidecar("a")]);
    tokio::time::sleep(Duration::from_secs(6)).await;
    alone.restore(&other, 9);

    let expected = "1 s 0 has , 6 s up to 0, 8 s 1: +/sidecars/a, 13 s up to 1, 14 s reset 9, 14 s 9 has , \
        19 s up to 9";
    assert_eq!(watches.await.expect("it ends"), expected);
}

#[test]
fn changes_that_were_taken_from_the_history_do_not_leave_a_watcher_behind() {
    let mut alone = Alone::with_limits(64 << 20, 1);
    let mut watch = alone.watch(&[], WatchFrom::After(0));
    for n in 1..=3 {
        alone.apply([offset("s", n)]);
    }
    assert_eq!(words(&mut watch)[2..], ["3: +/offsets/source/s/0", "up to 3"]);
}

/// What another thread finds: the applied index, its log time, the state's index unless it would have to wait for it,
/// and the feed's index.
type Found = (LogIndex, u64, Option<LogIndex>, LogIndex);

type Task<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// Looks at the node at the moment of a wake-up, before the applier's next step.
struct Witness(Arc<NodeContext>, mpsc::Sender<Found>);

impl Wake for Witness {
    fn wake(self: Arc<Self>) {
        let Self(context, found) = &*self;
        let mut cursor = context.feed.join(&topics::Filter::new(&[], false, &["/"]));
        let feed::Next::Nothing(in_feed, _) = context.feed.take(&mut cursor) else {
            panic!("a new watcher has nothing to take");
        };
        context.feed.leave(&cursor);
        let state = match pin!(context.applied_async::<Router>()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(state) => Some(state.expect("a view").id.index),
            Poll::Pending => None,
        };
        let time_us = context.view.reached().time_us();
        let _ = found.send((context.applied_index(), time_us, state, in_feed));
    }
}

#[tokio::test(start_paused = true)]
async fn each_task_that_the_applier_wakes_finds_what_it_waited_for() {
    let (mut alone, other) = (Alone::new(), Alone::new());
    let context = Arc::clone(&alone.context);
    for (last, restores) in [(2, false), (4, false), (9, true), (11, false)] {
        let mut watch = alone.watch(&[], WatchFrom::State);
        assert_eq!(words(&mut watch).len(), 1);
        let mut status = context.watch_status();
        status.current();
        let mut tasks: Vec<(_, Task<'_>)> = vec![
            ("reader", Box::pin(context.view.reached().reach(last))),
            ("status", Box::pin(async { drop(status.changed().await) })),
            ("watcher", Box::pin(async { drop(watch.next().await) })),
        ];

        for (who, index) in [("proposer", last - 1), ("forwarding proposer", last)] {
            if restores {
                break;
            }
            let (reply, answer) = oneshot::channel();
            let reply = Reply::Indexed(reply);
            let mut proposal = PendingProposal::new(EntryKind::Command, Bytes::new(), reply, 1);
            proposal.id = LogId::new(1, index);
            match who {
                "proposer" => context.pending.add(std::iter::once(proposal)),
                _ => (context.forwarded).named(context.forwarded.ticket(), proposal),
            }
            tasks.push((who, Box::pin(async { drop(answer.await) })));
        }

        let mut woken = Vec::new();
        for (who, task) in &mut tasks {
            let (found, finds) = mpsc::channel();
            let waker = Waker::from(Arc::new(Witness(Arc::clone(&context), found)));
            assert!(task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            woken.push((*who, finds));
        }

        if restores {
            alone.restore(&other, last)
        } else {
            alone.apply([offset("s", last), offset("t", last)])
        };

        for (who, finds) in woken {
            let (applied, time_us, state, in_feed) = finds.try_recv().expect(who);
            assert_eq!((applied, time_us), (last, last * 1000), "{who}");
            assert!(state.is_none_or(|state| state == last), "{who}: {state:?}");
            // The feed comes last, so that a watch that starts in between misses nothing.
            assert_eq!(in_feed == last, !matches!(who, "reader" | "status"), "{who}");
            assert!(state.is_some() || !who.ends_with("proposer"), "{who} has to wait");
        }
    }
}
