//! How long the applier waits for readers to drop a view, by what it has seen a copy of the state cost.

use std::time::{Duration, Instant};

/// How long commands go on between two views while readers wait.
pub(crate) const TURN: Duration = Duration::from_millis(1);
/// A thread that sleeps for less takes about this long all the same.
const SHORTEST_WAIT: Duration = Duration::from_micros(100);
/// After waits in vain, the patience falls to the cost of a copy divided by two to the power of this.
const MOST_BACKOFF: u32 = 5;
/// After waiting for this many times its cost, a copy is measured again. The state may have shrunk.
const WAITS_PER_COPY: u32 = 100;

/// What became of the view before a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TakenBack {
    /// There was none that readers could still get.
    Nothing,
    /// The node keeps it, whatever readers do.
    Kept,
    /// No reader holds it any more.
    Returned,
    /// A reader still holds it.
    Held,
}

/// The lower of the last two measurements, since the thread may have lost its processor during one.
#[derive(Debug, Default)]
struct Lower {
    last: Option<Duration>,
    lower: Duration,
}

impl Lower {
    fn add(&mut self, took: Duration) {
        self.lower = self.last.replace(took).map_or(took, |last| last.min(took));
    }

    fn get(&self) -> Duration {
        self.lower
    }
}

/// The applier's measurements and its budget for waiting.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    /// The time of a command that follows a view which is still there.
    after_view: Lower,
    /// The time of other commands.
    usual: Lower,
    /// How many of the next commands are measured.
    to_measure: u8,
    /// The next command follows a view that is still there.
    is_shared: bool,
    /// A snapshot shares the state, so the next command copies it whatever readers do.
    is_frozen: bool,
    /// When the commands' turn began.
    turn: Option<Instant>,
    /// The time that was spent waiting since commands were last answered.
    waited: Duration,
    /// The same since a copy was last measured.
    waited_since_copy: Duration,
    /// Since commands were last answered: whether every view came back, if there was any.
    all_returned: Option<bool>,
    backoff: u32,
}

impl Patience {
    fn copy(&self) -> Duration {
        self.after_view.get().saturating_sub(self.usual.get())
    }

    /// Whether a copy costs no more than one command, or than the shortest wait.
    pub(crate) fn is_copy_minor(&self) -> bool {
        self.copy() <= self.usual.get().max(SHORTEST_WAIT)
    }

    /// Whether a view makes the next command copy much.
    pub(crate) fn expects_copy(&self) -> bool {
        self.is_shared && !self.is_copy_minor()
    }

    /// Whether a view that took this long to make costs more than the copy that it forces.
    pub(crate) fn is_worth_keeping(&self, took: Duration) -> bool {
        took > self.copy().max(SHORTEST_WAIT)
    }

    fn left(&self) -> Duration {
        let is_stale = self.waited_since_copy > self.copy() * WAITS_PER_COPY;
        if self.is_copy_minor() || self.is_frozen || is_stale {
            return Duration::ZERO;
        }
        (self.copy() / (1 << self.backoff)).saturating_sub(self.waited)
    }

    /// Sleeps for a moment, unless the patience is used up. An `Arc` does not report that it is dropped, so the applier
    /// has to look again and again, which it does less often the longer it has waited.
    pub(crate) fn wait(&mut self) -> bool {
        let (left, begun) = (self.left(), Instant::now());
        if left < SHORTEST_WAIT {
            return false;
        }
        let pause = (self.waited / 8).clamp(SHORTEST_WAIT / 4, TURN);
        std::thread::sleep(pause.min(left / 2));
        self.add_wait(begun.elapsed());
        true
    }

    fn add_wait(&mut self, waited: Duration) {
        self.waited += waited;
        self.waited_since_copy += waited;
    }

    /// The time that was spent waiting since [`answered`](Self::answered).
    pub(crate) fn waited(&self) -> Duration {
        self.waited
    }

    /// Begins a turn of commands.
    pub(crate) fn begin_turn(&mut self, view: TakenBack) {
        let is_frozen = std::mem::take(&mut self.is_frozen);
        // The snapshot may be over by now, so that command tells nothing.
        self.to_measure = if is_frozen { 0 } else { 2 };
        // The last turn may have had no command.
        self.is_shared |= matches!(view, TakenBack::Kept | TakenBack::Held);
        self.is_shared &= !is_frozen;
        if matches!(view, TakenBack::Nothing | TakenBack::Kept) {
            return;
        }
        self.turn = Some(Instant::now());
        if !is_frozen && !self.is_copy_minor() {
            let returned = view == TakenBack::Returned;
            self.all_returned = Some(returned && self.all_returned != Some(false));
        }
    }

    pub(crate) fn is_turn_over(&self) -> bool {
        self.turn.is_none_or(|begun| begun.elapsed() >= TURN)
    }

    #[inline]
    pub(crate) fn measures_next(&self) -> bool {
        self.to_measure > 0
    }

    /// Notes the time of a command, after [`measures_next`](Self::measures_next).
    pub(crate) fn measured(&mut self, took: Duration) {
        self.to_measure -= 1;
        if std::mem::take(&mut self.is_shared) {
            self.after_view.add(took);
            self.waited_since_copy = Duration::ZERO;
        } else {
            self.usual.add(took);
        }
    }

    /// The state was frozen.
    pub(crate) fn note_frozen(&mut self) {
        self.is_frozen = true;
    }

    /// Commands were answered. Up to here one copy would have served all readers, so the waits shared one budget.
    pub(crate) fn answered(&mut self) {
        self.waited = Duration::ZERO;
        self.backoff = match self.all_returned.take() {
            Some(true) => self.backoff.saturating_sub(1),
            Some(false) => (self.backoff + 2).min(MOST_BACKOFF),
            None => self.backoff,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A job whose first two commands take these times.
    fn job(patience: &mut Patience, view: TakenBack, commands: [Duration; 2]) {
        patience.begin_turn(view);
        for took in commands {
            if patience.measures_next() {
                patience.measured(took);
            }
        }
        patience.answered();
    }

    /// It has seen a copy of 64 ms, and commands that take no time.
    fn taught() -> Patience {
        let mut patience = Patience::default();
        job(&mut patience, TakenBack::Held, [64 * MS, Duration::ZERO]);
        patience
    }

    #[test]
    fn it_waits_as_long_as_copies_take_and_neither_for_chance_nor_for_slow_commands() {
        assert_eq!(taught().left(), 64 * MS);
        let mut patience = Patience::default();
        for copy in [MS / 50, 64 * MS, MS / 50] {
            job(&mut patience, TakenBack::Held, [copy, MS / 100]);
            assert!(!patience.wait());
        }
        let mut patience = Patience::default();
        job(&mut patience, TakenBack::Held, [9 * MS; 2]);
        assert!(!patience.wait());
    }

    #[test]
    fn a_copy_is_expected_only_of_a_large_state_whose_view_is_held() {
        let expects = |mut patience: Patience, view| {
            patience.begin_turn(view);
            patience.expects_copy()
        };
        assert!(expects(taught(), TakenBack::Held));
        assert!(!expects(taught(), TakenBack::Returned));
        assert!(!expects(Patience::default(), TakenBack::Held));
    }

    #[test]
    fn the_waits_between_two_answers_share_one_copy() {
        let mut patience = taught();
        patience.add_wait(60 * MS);
        patience.begin_turn(TakenBack::Returned);
        assert_eq!(patience.left(), 4 * MS);
        patience.answered();
        assert_eq!(patience.left(), 64 * MS);
    }

    #[test]
    fn it_backs_off_after_a_wait_in_vain_until_views_come_back() {
        use TakenBack::{Held, Nothing, Returned};
        let mut patience = taught();
        let left = [Held, Held, Held, Held, Nothing, Returned, Returned].map(|view| {
            let first = if view == Held {
                64 * MS
            } else {
                Duration::ZERO
            };
            job(&mut patience, view, [first, Duration::ZERO]);
            patience.left().as_millis()
        });
        assert_eq!(left, [16, 4, 2, 2, 2, 4, 8]);
    }

    #[test]
    fn it_does_not_wait_for_a_snapshot_and_learns_nothing_from_one() {
        let mut patience = taught();
        patience.note_frozen();
        assert!(!patience.wait());
        job(&mut patience, TakenBack::Held, [Duration::ZERO; 2]);
        assert_eq!(patience.left(), 64 * MS);
    }

    #[test]
    fn a_state_that_has_shrunk_is_noticed() {
        let mut patience = taught();
        for _ in 0..=2 * WAITS_PER_COPY {
            assert_eq!(patience.left(), 64 * MS);
            patience.add_wait(32 * MS);
            job(&mut patience, TakenBack::Returned, [Duration::ZERO; 2]);
        }
        assert!(!patience.wait());
        job(&mut patience, TakenBack::Held, [Duration::ZERO; 2]);
        assert!(patience.is_copy_minor());
    }
}
