//! Decides whether readers keep their view of a state in memory while commands change that state.
//!
//! A command must copy whatever a view shares with the state, which for a std collection is all of it. A copy is
//! *cheap* if it takes at most [`CHEAP_COPY`]. Before it applies commands,
//! the applier treats the current view as follows:
//!
//! | a copy is | commands | the view is | the applier waits for its readers |
//! |---|---|---|---|
//! | cheap | are queueing, and the [`KeptViewBudget`] is used up | dropped | not at all |
//! | cheap | otherwise | kept | not at all |
//! | costly | follow a snapshot, which may force the copy | dropped unless it is held | at most 20 ms |
//! | costly | otherwise | dropped unless it is held | within the [`ReaderWaitBudget`] |
//!
//! No copy is made in order to time it. [`CostSource`] lists where the cost comes from. [`HiddenCopies`] raises it if
//! `apply` copies what `clone` has left shared.

use std::time::{Duration, Instant};

use super::apply_time::Work;
use super::hidden_copies::{HiddenCopies, processor_time};
use crate::state_machine::take_clone_time;

/// A copy that takes no longer costs about as much as a sleep of the applier does.
const CHEAP_COPY: Duration = Duration::from_micros(200);
/// A restored state counts as cheap up to this guess. If it is a std collection, that costs one short copy. If a
/// persistent one counted as costly, its readers would wait for slow commands until the next snapshot.
const CHEAP_GUESS: Duration = Duration::from_millis(4);
/// Commands are queueing if this many wait for the applier at once.
const QUEUE_LENGTH: u64 = 4;
/// After commands that take this long each, a view is made before a reader asks.
const SLOW_COMMAND: Duration = Duration::from_millis(1);
/// How long commands go on after a view was withdrawn, before waiting readers get the next one.
const VIEW_INTERVAL: Duration = Duration::from_millis(1);
/// A busy machine can keep a thread from running for this long, so a shorter delay says nothing about its work.
const SCHEDULING_DELAY: Duration = Duration::from_millis(20);
/// The longest wait for a reader while the cost of a copy is only guessed from the state's size.
const LONGEST_GUESSED_WAIT: Duration = Duration::from_millis(500);

/// What the applier does with the current view before it applies commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Treatment {
    /// Readers go on getting it.
    Keep,
    /// The node drops it at once. A persistent collection then stops copying when the last reader is done.
    Drop,
    /// The node waits until no reader holds it, and keeps it if that wait is in vain.
    Await,
}

/// What became of the current view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Withdrawal {
    /// There was none, or the state machine has built it apart from its state.
    NotNeeded,
    /// The node has kept it, as it was told to.
    Kept,
    /// No reader held it any more, and the node has dropped it.
    Returned,
    /// A reader still holds it.
    Held,
}

/// Where the cost of a copy comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CostSource {
    /// Nothing was timed yet, and the guess is 1 ns for each byte of the restored snapshot.
    Size,
    /// The time of a serde state's `clone`.
    Clone,
    /// Other state machines copy within `apply`, so the time of a command after a view is an upper bound.
    Command,
}

/// What shares the state with the next command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SharedWith {
    Nothing,
    View,
    Snapshot,
}

/// The lower of the last two measurements, since the thread may have lost its processor during one.
#[derive(Debug)]
struct MinOfLastTwo([Duration; 2]);

impl MinOfLastTwo {
    fn add(&mut self, took: Duration) {
        self.0 = [self.0[1], took];
    }

    fn get(&self) -> Duration {
        self.0[0].min(self.0[1])
    }
}

/// Limits the time that queues of commands spend on views which the node has kept.
///
/// Even if `clone` is cheap, commands copy each part of a persistent collection that they change. Freeing the view
/// frees as many parts, so its time is the measure. It may be `1 / TIME_DIVISOR` of all time, and `BURST` beyond that.
#[derive(Debug)]
struct KeptViewBudget {
    /// The time from which the whole burst is available again.
    refilled_at: Instant,
}

impl KeptViewBudget {
    const TIME_DIVISOR: u32 = 200;
    const BURST: Duration = Duration::from_millis(50);

    fn spend(&mut self, now: Instant, freeing: Duration) {
        // A thread that has lost its processor once must not use up the burst.
        let freeing = freeing.min(SCHEDULING_DELAY);
        self.refilled_at = self.refilled_at.max(now) + freeing * Self::TIME_DIVISOR;
    }

    fn is_used_up(&self, now: Instant) -> bool {
        self.refilled_at > now + Self::BURST * Self::TIME_DIVISOR
    }
}

/// Limits the waits for readers. All waits of a slice share one budget, since one copy would have ended them all.
///
/// The budget is `cost / 2^halvings`. While the cost is guessed from the size, it is that guess, but between
/// [`SCHEDULING_DELAY`] and [`LONGEST_GUESSED_WAIT`].
#[derive(Debug, Default)]
struct ReaderWaitBudget {
    /// The waits of this slice.
    spent: Duration,
    /// The long waits of the slices just before, which count only while no `clone` has been timed. Otherwise a wrong
    /// guess could make each command wait for a slow reader, without ever being corrected.
    carried: Duration,
    /// Carried waits have led to a copy, which has checked the guess. None are carried until the state is cheap again.
    is_checked: bool,
    /// Whether a wait of this slice was in vain, or `None` if there was no view to wait for.
    was_in_vain: Option<bool>,
    /// Rises by 2 after a slice with a wait in vain, and falls by 1 after one without. Callers that hold a view across
    /// their own command never return it in time. At most [`Self::MOST_HALVINGS`].
    halvings: u32,
}

impl ReaderWaitBudget {
    const MOST_HALVINGS: u32 = 5;

    fn left(&self, cost: Duration, source: CostSource) -> Duration {
        let budget = match source {
            CostSource::Size => cost.clamp(SCHEDULING_DELAY, LONGEST_GUESSED_WAIT),
            CostSource::Clone | CostSource::Command => cost / (1 << self.halvings),
        };
        budget.saturating_sub(self.spent + self.carried)
    }

    fn end_slice(&mut self, source: CostSource) {
        let spent = std::mem::take(&mut self.spent);
        let was_in_vain = self.was_in_vain.take();
        self.is_checked |= was_in_vain == Some(true) && !self.carried.is_zero();
        let is_guess = source != CostSource::Clone && !self.is_checked;
        let carries = is_guess && spent >= SCHEDULING_DELAY && was_in_vain == Some(false);
        self.carried = if carries { self.carried + spent } else { Duration::ZERO };
        self.halvings = match was_in_vain {
            Some(true) => (self.halvings + 2).min(Self::MOST_HALVINGS),
            Some(false) => self.halvings.saturating_sub(1),
            None => self.halvings,
        };
    }
}

/// The applier's side of the table above. It lives on the applier's thread.
#[derive(Debug)]
pub(crate) struct CopyPolicy {
    /// Whether the state is an [`InMemory`](crate::InMemory), which times its own `clone`.
    times_clones: bool,
    cost: MinOfLastTwo,
    source: CostSource,
    hidden: HiddenCopies,
    /// The time of the commands since a `clone` was timed. The state cannot have grown by more work than that.
    applied_since_clone: Duration,
    shared_with: SharedWith,
    /// The time of the first command after a view, until [`note_freed`](Self::note_freed). Only without `times_clones`.
    command_after_view: Option<Duration>,
    /// Whether this slice drops the view of a cheap state.
    drops_view: bool,
    /// Whether the last slice was a queue of fast commands. Others gain little without a view, so they cost no budget.
    was_fast_queue: bool,
    kept_views: KeptViewBudget,
    /// When waiting readers get their next view, if they have to leave commands some time first.
    next_view_at: Option<Instant>,
    budget: ReaderWaitBudget,
}

impl CopyPolicy {
    /// The policy for a state that was restored from a snapshot of `restored_bytes`, which are 0 for a new state.
    pub(crate) fn new(times_clones: bool, restored_bytes: u64) -> Self {
        Self {
            times_clones,
            cost: MinOfLastTwo([Duration::from_nanos(restored_bytes); 2]),
            source: CostSource::Size,
            hidden: HiddenCopies::default(),
            applied_since_clone: Duration::ZERO,
            shared_with: SharedWith::Nothing,
            command_after_view: None,
            drops_view: false,
            was_fast_queue: false,
            kept_views: KeptViewBudget { refilled_at: Instant::now() },
            next_view_at: None,
            budget: ReaderWaitBudget::default(),
        }
    }

    pub(crate) fn is_copy_cheap(&self) -> bool {
        self.is_timed_cost_low() && self.hidden.cost().is_none()
    }

    fn is_timed_cost_low(&self) -> bool {
        let limit = match self.source {
            CostSource::Size => CHEAP_GUESS,
            CostSource::Clone | CostSource::Command => CHEAP_COPY,
        };
        self.cost.get() <= limit
    }

    fn copy_cost(&self) -> Duration {
        self.cost.get().max(self.hidden.cost().unwrap_or_default())
    }

    /// Whether the cost may be far from the truth, because the state may have grown much since it was timed.
    fn is_cost_stale(&self) -> bool {
        self.source == CostSource::Size || self.applied_since_clone > SCHEDULING_DELAY
    }

    pub(crate) fn treatment(&self) -> Treatment {
        match (self.is_copy_cheap(), self.drops_view) {
            (true, false) => Treatment::Keep,
            (true, true) => Treatment::Drop,
            (false, _) => Treatment::Await,
        }
    }

    /// Begins a job of one or more slices, whose `entries` have this many `bytes`.
    pub(crate) fn begin_job(&mut self, entries: u64, bytes: u64) {
        self.hidden.begin_job(entries, bytes);
    }

    /// Begins a slice, for which `queued` entries wait.
    pub(crate) fn begin_slice(&mut self, queued: u64) {
        self.drops_view = queued >= QUEUE_LENGTH && self.kept_views.is_used_up(Instant::now());
    }

    /// Whether readers should get a view after the `work` of a slice,
    /// so that they need not wait for a next slow command.
    pub(crate) fn is_slow(work: Work) -> bool {
        work.entries > 0 && work.mean() >= SLOW_COMMAND
    }

    /// Sleeps for a moment and returns `true`, unless the budget is used up.
    pub(crate) fn wait_for_readers(&mut self) -> bool {
        let mut left = self.budget.left(self.copy_cost(), self.source);
        // A snapshot that is being written forces the copy anyway, but it may have ended by now.
        if self.shared_with == SharedWith::Snapshot {
            left = left.min(SCHEDULING_DELAY.saturating_sub(self.budget.spent));
        }
        let slept = pause(self.budget.spent, left);
        self.budget.spent += slept.unwrap_or_default();
        slept.is_some()
    }

    /// The time that was spent waiting for readers in this slice.
    pub(crate) fn waited(&self) -> Duration {
        self.budget.spent
    }

    /// How long a command waits for the fingerprint that it cancels, or `None` if it lets the fingerprint go on.
    pub(crate) fn fingerprint_wait(&self) -> Option<Duration> {
        let cancels = !self.is_copy_cheap() || self.is_cost_stale();
        cancels.then(|| self.copy_cost().max(LONGEST_GUESSED_WAIT))
    }

    /// Notes what became of the view, which took `making` to make.
    pub(crate) fn note_withdrawal(&mut self, withdrawal: Withdrawal, making: Duration) {
        let is_withdrawn = match withdrawal {
            Withdrawal::NotNeeded => return,
            Withdrawal::Kept => false,
            Withdrawal::Returned | Withdrawal::Held => true,
        };

        // Commands get most of the time even if `view` or `digest` is slow.
        self.next_view_at = is_withdrawn.then(|| Instant::now() + VIEW_INTERVAL.max(4 * making));
        if self.shared_with == SharedWith::Snapshot {
            return;
        }

        self.shared_with = match withdrawal {
            Withdrawal::Returned => SharedWith::Nothing,
            _ => SharedWith::View,
        };
        if self.shared_with == SharedWith::View {
            self.hidden.note_sharing(processor_time);
        }

        if self.treatment() == Treatment::Await {
            *self.budget.was_in_vain.get_or_insert(false) |= withdrawal == Withdrawal::Held;
            self.hidden.note_withdrawal();
        }
    }

    /// Whether the readers that wait get a view before the next command.
    pub(crate) fn is_view_due(&self) -> bool {
        self.treatment() == Treatment::Keep || self.next_view_at.is_none_or(|due| Instant::now() >= due)
    }

    /// Notes that the state was frozen, so that the next command may copy it whatever readers do.
    pub(crate) fn note_snapshot(&mut self) {
        self.shared_with = SharedWith::Snapshot;
    }

    /// Whether the next command copies the state, and must be passed to [`note_command`](Self::note_command).
    #[inline]
    pub(crate) fn expects_copy(&self) -> bool {
        self.shared_with != SharedWith::Nothing
    }

    pub(crate) fn note_command(&mut self, took: Duration) {
        // A snapshot may have been written by now, so the command after it says nothing about a copy.
        if self.shared_with == SharedWith::View && !self.times_clones {
            self.command_after_view = Some(took);
        }
        self.shared_with = SharedWith::Nothing;
    }

    /// Ends a slice, whose callers are answered next.
    pub(crate) fn end_slice(&mut self, work: Work) {
        let clone = take_clone_time().filter(|_| self.times_clones);
        if let Some(took) = clone {
            self.note_clone(took);
        }
        self.applied_since_clone += work.took.saturating_sub(clone.unwrap_or_default());
        self.was_fast_queue = work.entries >= QUEUE_LENGTH && !Self::is_slow(work);
        self.budget.end_slice(self.source);
    }

    fn note_clone(&mut self, took: Duration) {
        // A state that has grown large must not be copied a second time only to confirm that.
        if self.is_cost_stale() && took > SCHEDULING_DELAY {
            self.cost.add(took);
        }
        self.cost.add(took);
        self.source = CostSource::Clone;
        self.applied_since_clone = Duration::ZERO;
    }

    /// Runs `free`, which returns how long it took to free the state from before the slice, or `None` if it did not.
    pub(crate) fn free_view(&mut self, free: impl FnOnce() -> Option<Duration>) {
        let freeing = if self.times_clones && self.is_timed_cost_low() {
            self.hidden.free_view(free, processor_time)
        } else {
            free()
        };
        self.note_freed(freeing);
    }

    fn note_freed(&mut self, freeing: Option<Duration>) {
        if let Some(freeing) = freeing.filter(|_| self.was_fast_queue) {
            self.kept_views.spend(Instant::now(), freeing);
        }
        let Some(command) = self.command_after_view.take() else {
            return;
        };
        // A large copy is slow to free too, which tells it from a command that is slow by itself.
        self.cost.add(command.min(freeing.unwrap_or(command)));
        self.source = CostSource::Command;
        if self.is_copy_cheap() {
            self.budget.is_checked = false;
        }
    }
}

/// Sleeps for a part of the time that is `left`, and returns for how long. Returns `None` if too little is left.
///
/// An `Arc` does not report that it is dropped, so the applier has to poll. It does so less often the longer it has
/// `waited`.
pub(super) fn pause(waited: Duration, left: Duration) -> Option<Duration> {
    // A thread that sleeps for less takes about this long all the same.
    const SHORTEST_SLEEP: Duration = Duration::from_micros(100);
    if left < SHORTEST_SLEEP {
        return None;
    }
    let begun = Instant::now();
    let pause = (waited / 8).clamp(SHORTEST_SLEEP / 4, VIEW_INTERVAL);
    std::thread::sleep(pause.min(left / 2));
    Some(begun.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MICRO: Duration = Duration::from_micros(1);

    fn work(entries: u64, took: Duration) -> Work {
        Work { entries, took }
    }

    fn left(policy: &CopyPolicy) -> Duration {
        policy.budget.left(policy.copy_cost(), policy.source)
    }

    /// The policy of a serde state whose `clone` took this long.
    fn timed(clone: Duration) -> CopyPolicy {
        let mut policy = CopyPolicy::new(true, 0);
        policy.note_clone(clone);
        policy
    }

    /// A slice of one command, which first `waited` for readers.
    fn slice(policy: &mut CopyPolicy, waited: Duration, view: Withdrawal, command: Duration) {
        policy.budget.spent += waited;
        policy.note_withdrawal(view, Duration::ZERO);
        policy.note_command(command);
        policy.end_slice(work(1, command));
    }

    #[test]
    fn a_cheap_view_is_dropped_only_for_a_queue_after_queues_have_paid_for_views() {
        let treatment = |earlier: Work, freeing, queued| {
            let mut policy = timed(MICRO);
            for _ in 0..100 {
                policy.end_slice(earlier);
                policy.note_freed(Some(freeing));
            }
            policy.begin_slice(queued);
            policy.treatment()
        };
        assert_eq!(treatment(work(100, MS), 10 * MS, 4), Treatment::Drop);
        assert_eq!(treatment(work(100, MS), 10 * MS, 3), Treatment::Keep);
        assert_eq!(treatment(work(100, MS), 100 * MICRO, 4), Treatment::Keep);
        assert_eq!(treatment(work(3, MS), 10 * MS, 4), Treatment::Keep);
        assert_eq!(treatment(work(10, 50 * MS), 10 * MS, 4), Treatment::Keep);
    }

    #[test]
    fn kept_views_get_a_burst_and_then_a_share_of_the_time() {
        let start = Instant::now();
        let mut budget = KeptViewBudget { refilled_at: start };
        budget.spend(start, 5000 * MS);
        assert!(!budget.is_used_up(start), "one delay is forgiven");
        let mut kept = 0;
        for now in (0..10_000).map(|millis| start + millis * MS) {
            if !budget.is_used_up(now) {
                budget.spend(now, MS);
                kept += 1;
            }
        }
        // 30 ms are left of the burst, and 10 s add 50 ms.
        assert_eq!(kept, 80);
    }

    #[test]
    fn neither_slow_commands_nor_one_delayed_clone_make_a_serde_state_costly() {
        let mut policy = timed(MICRO);
        policy.note_clone(64 * MS);
        assert!(policy.is_copy_cheap());
        for _ in 0..3 {
            slice(&mut policy, Duration::ZERO, Withdrawal::Kept, 500 * MS);
            policy.note_freed(None);
        }
        assert!(policy.is_copy_cheap());
    }

    #[test]
    fn a_thread_that_loses_its_processor_while_it_frees_keeps_the_state_cheap() {
        let mut policy = timed(MICRO);
        for _ in 0..4 {
            policy.begin_job(1, 100);
            slice(&mut policy, Duration::ZERO, Withdrawal::Kept, 10 * MS);
            policy.free_view(|| Some(10 * MS));
        }
        assert_eq!(policy.treatment(), Treatment::Keep);
    }

    #[test]
    fn a_state_that_may_have_grown_cancels_fingerprints_and_is_known_by_one_clone() {
        let mut policy = timed(MICRO);
        assert_eq!(policy.fingerprint_wait(), None);
        policy.end_slice(work(1000, 500 * MS));
        assert!(policy.fingerprint_wait().is_some());
        policy.note_clone(64 * MS);
        assert_eq!(left(&policy), 64 * MS);
    }

    #[test]
    fn another_state_is_costly_only_if_its_copy_is_also_slow_to_free() {
        for (freeing, is_cheap) in [(MICRO, true), (30 * MS, false)] {
            let mut policy = CopyPolicy::new(false, 0);
            for _ in 0..2 {
                slice(&mut policy, Duration::ZERO, Withdrawal::Kept, 64 * MS);
                policy.note_freed(Some(freeing));
            }
            assert_eq!(policy.is_copy_cheap(), is_cheap);
        }
    }

    #[test]
    fn a_restored_state_is_judged_by_its_size_and_gets_a_short_wait() {
        let mut small = CopyPolicy::new(true, 3_000_000);
        assert!(small.is_copy_cheap());
        small.note_clone(10 * MS);
        assert!(!small.is_copy_cheap(), "one copy corrects the guess");
        assert!(!CopyPolicy::new(true, 5_000_000).is_copy_cheap());
        let sizes = [5_000_000, 100_000_000, 10_000_000_000];
        let waits = sizes.map(|bytes| left(&CopyPolicy::new(true, bytes)));
        assert_eq!(waits, [20 * MS, 100 * MS, 500 * MS]);
    }

    #[test]
    fn only_long_waits_add_up_and_only_until_a_clone_is_timed() {
        let left_after_waits = |mut policy: CopyPolicy, waited| {
            for _ in 0..3 {
                slice(&mut policy, waited, Withdrawal::Returned, MICRO);
            }
            left(&policy)
        };
        let guessed = || CopyPolicy::new(true, 100_000_000);
        assert_eq!(left_after_waits(guessed(), 30 * MS), 10 * MS);
        assert_eq!(left_after_waits(guessed(), 10 * MS), 100 * MS);
        assert_eq!(left_after_waits(timed(100 * MS), 30 * MS), 100 * MS);
    }

    #[test]
    fn the_waits_of_a_slice_share_one_budget() {
        let mut policy = timed(64 * MS);
        policy.budget.spent += 60 * MS;
        policy.note_withdrawal(Withdrawal::Returned, Duration::ZERO);
        assert_eq!(left(&policy), 4 * MS);
        policy.end_slice(Work::default());
        assert_eq!(left(&policy), 64 * MS);
    }

    #[test]
    fn the_budget_shrinks_after_a_wait_in_vain_until_views_come_back() {
        use Withdrawal::{Held, NotNeeded, Returned};
        let mut policy = timed(64 * MS);
        let budgets = [Held, Held, Held, Held, NotNeeded, Returned, Returned].map(|view| {
            slice(&mut policy, Duration::ZERO, view, MICRO);
            left(&policy).as_millis()
        });
        assert_eq!(budgets, [16, 4, 2, 2, 2, 4, 8]);
    }

    #[test]
    fn a_snapshot_is_waited_for_briefly_and_leaves_the_budget_alone() {
        let mut policy = timed(64 * MS);
        policy.note_snapshot();
        assert!(policy.wait_for_readers());
        policy.budget.spent = SCHEDULING_DELAY;
        assert!(!policy.wait_for_readers());
        slice(&mut policy, Duration::ZERO, Withdrawal::Held, 64 * MS);
        assert_eq!(left(&policy), 64 * MS);
    }
}
