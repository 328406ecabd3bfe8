//! Every interleaving of small worlds around the real core. `docs/internals/testing.md` says how to run them;
//! `CONVEYOR_SMALL_STATES=n` is the number of states at which the larger worlds are cut off.
//!
//! The model may do more than reality, never less, as far as the invariants see:
//!
//! * **Messages** stay in a set once sent, so any of them can be lost, repeated and reordered. Those
//!   that can change nothing any more are still delivered, and must change nothing (`stale_messages`).
//! * **Rejections** are not sent. All that they can do is tell of a newer term, which the step `hear`
//!   does at any time at which that term is durable somewhere.
//! * **Pre-votes** are granted at any time: no safety rule rests on them. In one world they travel.
//! * **Time** is no part of a state. Before a vote is requested of a follower its clock passes all
//!   waits, since a refusal for a leader that was heard equals a loss.
//! * **A crash** is a power cut and a restart in one step: to be down is to get messages late.
//! * **Equal states** differ only in what decides nothing (see `fingerprint`) or in the members' names.
//!   Two states count as one if 128 bits are equal: with 10 million states the odds of an error are
//!   about 10^-25.
//!
//! Not explored: founding, membership changes, snapshots, reads, a full log or transport, lost and failing
//! disks, a sync that covers two writes, a resend to one peer only, and the time in which one end knows of a
//! new stream and the other does not. A planted commit of unverified entries is not found within
//! the bounds; it has tests of its own.

mod fingerprint;
mod harness;
mod invariants;
mod search;
mod steps;
mod world;

use crate::types::test_tier::by_tier;
use search::{Report, explore};
use world::{Bounds, Note, Start};

/// After the bootstrap: no leader, and entry 1 on every node.
const FOUNDED: Start = Start { terms: &[1], term: 2, vote: 0 };

/// The first leader's term is 3. Two may lead, nothing fails, messages come in any order, never or
/// often.
const BASE: Bounds = Bounds {
    start: [FOUNDED; 3],
    max_term: 4,
    proposals: 0,
    crashes: 0,
    step_downs: 0,
    resends: 0,
    reconnects: 0,
    append_entries: 8,
    window: 1,
    bursts: false,
    pre_votes: 0,
};

/// Figure 8 of the Raft paper at (c): nodes 1 and 3 led, each with entries that no other node has.
const APART: [Start; 3] = [
    Start { terms: &[1, 3, 3], term: 3, vote: 1 },
    Start { terms: &[1], term: 4, vote: 3 },
    Start { terms: &[1, 4], term: 4, vote: 3 },
];

/// More states than any world has that is explored completely.
const MOST_STATES: usize = 20_000;

/// Explores at least `states` states, and goes on until each of `notes` has happened.
fn search(name: &str, bounds: Bounds, states: usize, notes: &[Note]) -> Report {
    let report = explore(bounds, |report| {
        let saw_all = notes.iter().all(|note| report.saw(*note));
        report.states >= states && (saw_all || report.states >= MOST_STATES)
    });
    eprintln!("{name}: {report}");
    if let Some(story) = &report.violation {
        panic!("{name}, after {} states:\n{story}", report.states);
    }
    for note in notes {
        assert!(report.saw(*note), "{name}: no {note:?}");
    }
    report
}

fn all_states(name: &str, bounds: Bounds, notes: &[Note]) {
    let report = search(name, bounds, MOST_STATES, notes);
    assert!(report.complete(), "{name}: {report}");
}

fn first_states(name: &str, bounds: Bounds, notes: &[Note]) {
    let states = std::env::var("CONVEYOR_SMALL_STATES").ok();
    let states = states.map_or(by_tier(1_000, 6_000), |text| text.parse().expect("a number"));
    search(name, bounds, states, notes);
}

/// A whole world takes seconds, so the quick tier searches only the first states of this one.
fn all_states_in_long_tier(name: &str, bounds: Bounds, notes: &[Note]) {
    by_tier::<fn(_, _, _)>(first_states, all_states)(name, bounds, notes);
}

#[test]
fn small_scope_two_terms() {
    let notes = [
        Note::Elected,
        Note::ElectedLater,
        Note::Committed,
        Note::CommittedOlderTerm,
        Note::Truncated,
        Note::TruncatedWhileWriting,
        Note::VoteRefused,
        Note::Conflict,
        Note::DeferredDropped,
    ];
    all_states("two terms", BASE, &notes);
}

#[test]
fn small_scope_three_terms() {
    let bounds = Bounds { max_term: 5, ..BASE };
    let notes = [Note::Elected, Note::ElectedLater, Note::ElectedLast];
    first_states("three terms", bounds, &notes);
}

#[test]
fn small_scope_a_client() {
    let bounds = Bounds { max_term: 3, proposals: 2, append_entries: 1, window: 2, ..BASE };
    let notes = [Note::Elected, Note::Committed];
    first_states("a client", bounds, &notes);
}

#[test]
fn small_scope_a_client_in_two_terms() {
    let bounds = Bounds { proposals: 1, ..BASE };
    first_states("a client in two terms", bounds, &[Note::Elected]);
}

#[test]
fn small_scope_power_cuts() {
    let bounds = Bounds { max_term: 3, crashes: 3, ..BASE };
    let notes = [Note::Elected, Note::Committed, Note::LostWrites];
    all_states_in_long_tier("power cuts", bounds, &notes);
}

#[test]
fn small_scope_a_power_cut_in_two_terms() {
    let bounds = Bounds { crashes: 1, ..BASE };
    first_states("a power cut in two terms", bounds, &[Note::Elected]);
}

#[test]
fn small_scope_leaders_that_give_up() {
    let bounds = Bounds { step_downs: 1, append_entries: 1, ..BASE };
    first_states("leaders that give up", bounds, &[Note::Elected]);
}

#[test]
fn small_scope_streams() {
    let bounds = Bounds { max_term: 3, proposals: 1, resends: 1, reconnects: 1, ..BASE };
    first_states("streams", bounds, &[Note::Elected]);
}

#[test]
fn small_scope_bursts() {
    let bounds = Bounds { bursts: true, ..BASE };
    let notes = [Note::ElectedLater, Note::CommittedOlderTerm, Note::Truncated];
    all_states_in_long_tier("bursts", bounds, &notes);
}

#[test]
fn small_scope_pre_votes() {
    let bounds = Bounds { max_term: 3, pre_votes: 2, ..BASE };
    let notes = [Note::Elected, Note::Committed];
    all_states_in_long_tier("pre-votes", bounds, &notes);
}

#[test]
fn small_scope_logs_apart() {
    let bounds = Bounds { start: APART, max_term: 5, append_entries: 1, ..BASE };
    let notes = [Note::Elected, Note::Truncated, Note::CommittedOlderTerm];
    all_states_in_long_tier("logs apart", bounds, &notes);
}

#[test]
fn small_scope_everything_once() {
    let bounds = Bounds {
        proposals: 1,
        crashes: 1,
        step_downs: 1,
        resends: 1,
        reconnects: 1,
        append_entries: 1,
        window: 2,
        bursts: true,
        ..BASE
    };
    first_states("everything once", bounds, &[Note::Elected]);
}
