//! The window of unacknowledged appends.

use super::support::cores;
use super::support::script::Script;
use crate::core::interface::Settings;
use crate::core::window::{Inflight, Window};
use crate::types::Micros;

fn settings() -> Settings {
    let mut settings = cores::settings(1);
    settings.max_inflight_appends = 64;
    settings.max_inflight_bytes = 1 << 20;
    settings
}

/// What a second of traffic came to.
struct Traffic {
    appends: usize,
    /// The mean time that an entry waited for its append, in microseconds.
    waited: Micros,
}

/// An entry every 100 us, and answers that take `answer`, after a first one that took `idle`.
fn second(settings: &Settings, idle: Micros, answer: Micros) -> Traffic {
    let mut window = Window::default();
    let first = Inflight { seq: 0, bytes: 1, sent_at: 0 };
    window.sent(first, false);
    window.answered(idle, 0);

    let (mut seq, mut waiting, mut waited) = (1, Vec::new(), 0);
    // What comes before the mean has settled does not count.
    let (settled, end) = (1_000_000, 2_000_000);
    let mut appends = 0;
    for now in (0..end).step_by(100) {
        let answered = |sent: &&Inflight| sent.sent_at + answer <= now;
        if let Some(newest) = window.appends().filter(answered).last().map(|sent| sent.seq) {
            window.answered(now, newest);
        }

        waiting.push(now);
        if window.room(settings).is_some() && now >= window.next_send_at() {
            let bytes = waiting.len();
            let append = Inflight { seq, bytes, sent_at: now };
            window.sent(append, false);
            seq += 1;
            let since = |entry: Micros| now - entry;
            let total: Micros = waiting.drain(..).map(since).sum();
            if now >= settled {
                appends += 1;
                waited += total;
            }
        }
    }

    let entries = (end - settled) / 100;
    Traffic { appends, waited: waited / entries }
}

/// From loopback to another continent: neither many small appends nor a long wait.
#[test]
fn the_pace_follows_the_time_that_answers_take() {
    for (idle, answer, most_appends, longest) in [
        (100, 100, 10_000, 0),
        (500, 500, 2_000, 250),
        (2_000, 2_000, 5_000, 50),
        (20_000, 20_000, 1_600, 300),
        (50_000, 50_000, 660, 800),
        (200_000, 200_000, 180, 3_150),
        // Load, and not distance, makes these answers slow.
        (900, 1_600, 625, 800),
        (2_000, 5_000, 500, 1_000),
    ] {
        let it = second(&settings(), idle, answer);
        assert!(
            it.appends <= most_appends && it.waited <= longest,
            "answers take {idle} to {answer} us: {} appends, {} us waited",
            it.appends,
            it.waited
        );
    }
}

fn empty_append(seq: u64) -> Inflight {
    Inflight { seq, bytes: 0, sent_at: 0 }
}

/// The first answer takes 2 ms, and the second one makes the mean 4, 4.001 and 64 ms.
#[test]
fn a_peer_is_busy_once_its_mean_answer_takes_more_than_twice_its_fastest() {
    for (second, pace) in [(18_000, 250), (18_008, 2_000), (498_000, 4_000)] {
        let mut window = Window::default();
        (0..3).for_each(|seq| window.sent(empty_append(seq), false));
        window.answered(2_000, 0);
        window.answered(second, 1);
        assert_eq!(window.next_send_at(), pace, "after {second} us");
    }
}

#[test]
fn a_distant_peer_gets_small_appends_that_still_fill_the_window() {
    let mut settings = settings();
    settings.max_inflight_bytes = 4 << 20;
    for (answer, first) in [(9_999, 4 << 20), (10_000, 32 << 10)] {
        let mut window = Window::default();
        window.sent(empty_append(0), false);
        window.answered(answer, 0);
        assert_eq!(window.room(&settings), Some(first));
        while let Some(bytes) = window.room(&settings) {
            window.sent(Inflight { bytes, ..empty_append(1) }, true);
        }
        assert_eq!(window.bytes(), 4 << 20);
    }
}

#[test]
fn a_late_answer_counts_once() {
    let mut window = Window::default();
    (0..2).for_each(|seq| window.sent(empty_append(seq), false));
    window.give_up();
    let counted = [0, 0, 1, 1].map(|seq| window.answered_late(seq));
    assert_eq!(counted, [true, false, true, false]);
    assert_eq!(window.late(), None);
}

/// The remaining entries have waited already.
#[test]
fn what_did_not_fit_one_append_leaves_at_once() {
    let mut window = Window::default();
    for seq in 0..3 {
        let append = Inflight { seq, bytes: 100, sent_at: 7 };
        window.sent(append, seq < 2);
        assert_eq!(window.next_send_at() > 7, seq == 2);
    }
    window.clear();
    assert_eq!(window.next_send_at(), 0);
}

#[test]
fn the_limits_hold_however_long_answers_take() {
    let mut settings = settings();
    settings.max_inflight_appends = 3;
    settings.max_inflight_bytes = 250;
    let mut window = Window::default();
    let append = |seq, bytes| Inflight { seq, bytes, sent_at: 0 };
    window.sent(append(0, 100), false);
    assert!(window.answered(1_000_000, 0));

    let mut send = |seq, bytes| {
        let room = window.room(&settings);
        if room.is_some() {
            window.sent(append(seq, bytes), false);
        }
        room
    };

    assert_eq!(send(1, 100), Some(250));
    assert_eq!(send(2, 100), Some(150));
    assert_eq!(send(3, 50), Some(50));
    assert_eq!(send(4, 1), None);

    assert!(window.answered(1, 1) && !window.answered(1, 1));
    assert_eq!((window.bytes(), window.room(&settings)), (150, Some(100)));
    window.clear();
    assert_eq!((window.bytes(), window.unanswered_since()), (0, None));
    assert_eq!(window.room(&settings), Some(250));
}

/// The checks for leaks rest on this list.
#[test]
fn what_a_leader_has_under_way_is_in_use_until_it_is_answered() {
    let used = |one: &Script| one.core.in_use().into_iter().filter(|(_, count)| *count > 0).collect::<Vec<_>>();
    let mut one = Script::leading();
    one.acked(2);
    let waiting = [("unacknowledged appends", 1), ("unacknowledged entry bytes", 100)];
    assert_eq!(used(&one), waiting);
    one.acked(3);
    assert_eq!(used(&one), []);
}
