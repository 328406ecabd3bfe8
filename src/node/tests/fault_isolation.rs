//! The trouble of one node stays with that node and is reported: a full disk, lost data, a lost connection.

use tokio::sync::oneshot;

use super::drivers::{Drivers, Journal, led, with_leader};
use super::members::update;
use crate::config::limits::SESSION_IDLE_US;
use crate::core::Message;
use crate::error::{ProposeError, SessionRefusal};
use crate::node::Stale;
use crate::node::proposal::envelope::{InSession, encode};
use crate::types::{EntryKind, LogIndex, Micros, NodeId};
use crate::wal::{Crash, LogOptions, SyncPolicy};

const SECOND: Micros = 1_000_000;

/// As [`led`], with small segments and entries, so that disks fill up soon.
pub(super) fn led_with_small_logs() -> (Drivers, NodeId) {
    let options = LogOptions { segment_bytes: 1 << 20, max_entry_bytes: 128 << 10, ..LogOptions::default() };
    super::drivers::with_leader(Drivers::with_options(3, options))
}

pub(super) fn others(node: NodeId) -> [NodeId; 2] {
    [1 + node % 3, 1 + (node + 1) % 3]
}

impl Drivers {
    pub(super) fn pass(&mut self, time: Micros) {
        self.run(time, |_| false);
    }

    pub(super) fn command(&mut self, to: NodeId, command: &str) -> Result<usize, ProposeError> {
        let mut answer = self.propose(to, command);
        self.settle(&mut answer)
    }

    pub(super) fn set_full(&self, nodes: &[NodeId], full: bool) {
        for node in nodes {
            self.disks[*node as usize - 1].set_quota(full.then_some(0));
        }
    }

    /// Proposes ever smaller commands, each size until one fails. Returns the last error.
    fn fill(&mut self, leader: NodeId) -> ProposeError {
        let errors = [60_000, 2_000, 10].map(|size| {
            let command = "x".repeat(size);
            (0..200).find_map(|_| self.command(leader, &command).err()).expect("the room ends")
        });
        let [.., last] = errors;
        last
    }

    fn stale(&self, node: NodeId) -> Option<Stale> {
        *self.node(node).context.stale.borrow()
    }

    fn has_caught_up(&self, node: NodeId) -> bool {
        self.node(node).context.published().standing.caught_up
    }

    fn advice(&self, node: NodeId) -> String {
        self.node(node).context.status().advice.unwrap_or_default()
    }

    fn term(&self, node: NodeId) -> u64 {
        self.node(node).context.published().term
    }

    fn session(&mut self, leader: NodeId) -> LogIndex {
        let mut opened = self.open_session(leader);
        self.settle(&mut opened).expect("a session")
    }

    fn use_session(&mut self, session: LogIndex, seq: u64) -> Result<usize, ProposeError> {
        let at = InSession { session, seq, floor: seq };
        let mut answer = self.propose_in(self.leader().expect("a leader"), at, "in a session");
        self.settle(&mut answer)
    }
}

#[test]
fn a_leader_with_a_full_disk_gives_up_leadership_despite_its_priority() {
    let (mut drivers, full) = led_with_small_logs();
    update(&mut drivers, full, full, |member| member.priority = 5);
    drivers.set_full(&[full], true);

    // Only the largest commands are refused, so the node keeps up as a follower.
    let large = "x".repeat(120_000);
    assert!((0..100).any(|_| drivers.command(full, &large).is_err()));
    let another = |drivers: &Drivers| drivers.leader().is_some_and(|leader| leader != full);
    assert!(drivers.run(2 * SECOND, another));

    let leader = drivers.leader_soon();
    let term = drivers.term(leader);
    drivers.pass(30 * SECOND);
    assert_eq!((drivers.leader(), drivers.term(leader)), (Some(leader), term));
    drivers.command(leader, &large).expect("two have room");

    drivers.set_full(&[full], false);
    assert!(drivers.run(60 * SECOND, |drivers| drivers.leader() == Some(full)));
}

#[test]
fn a_leader_whose_log_prepares_no_more_room_transfers_leadership() {
    let (mut drivers, hanging) = led_with_small_logs();
    drivers.node_mut(hanging).room_stalls = true;
    drivers.fill(hanging);
    let leader = drivers.leader_soon();
    assert_ne!(leader, hanging);
    drivers.command(leader, "more").expect("two have room");
}

#[test]
fn without_a_voter_with_room_the_leader_stays_and_refusals_name_its_disk() {
    let (mut drivers, leader) = led_with_small_logs();
    let term = drivers.term(leader);
    drivers.set_full(&[1, 2, 3], true);
    let refusal = drivers.fill(leader).to_string();
    assert!(refusal.contains("the leader's disk is full"), "{refusal}");
    drivers.pass(20 * SECOND);
    assert_eq!((drivers.leader(), drivers.term(leader)), (Some(leader), term));

    let (reply, mut answer) = oneshot::channel::<Result<usize, _>>();
    let payload = encode::<Journal>(None, &"x".repeat(100)).expect("a command");
    drivers.pass_on(others(leader)[0], EntryKind::Command, payload, reply);
    let refusal = drivers.settle(&mut answer).expect_err("no room").to_string();
    assert!(refusal.contains("the leader's disk is full"), "{refusal}");

    drivers.set_full(&others(leader), false);
    assert!(drivers.run(5 * SECOND, |drivers| { drivers.leader().is_some_and(|node| node != leader) }));
    drivers.set_full(&[leader], false);
}

#[test]
fn a_node_that_is_cut_off_turns_stale_and_an_election_does_not_count() {
    let (mut drivers, lone) = led();
    drivers.hub.isolate(lone, true);
    let others_stale = |drivers: &Drivers| others(lone).iter().any(|node| drivers.stale(*node).is_some());
    assert!(!drivers.run(2 * SECOND, |drivers| others_stale(drivers) || drivers.stale(lone).is_some()));
    assert!(!drivers.run(3 * SECOND, others_stale));
    assert_eq!(drivers.stale(lone), Some(Stale::NoLeader));
    drivers.hub.isolate(lone, false);
    assert!(drivers.run(SECOND, |drivers| drivers.stale(lone).is_none()));
}

#[test]
fn a_pause_of_the_process_does_not_make_a_node_stale() {
    let (mut drivers, _) = led();
    drivers.now += 60 * SECOND;
    assert!(!drivers.run(5 * SECOND, |drivers| { (1..=3).any(|node| drivers.stale(node).is_some()) }));
}

#[test]
fn a_follower_that_makes_no_progress_is_stale_and_both_statuses_name_it() {
    let (mut drivers, leader) = led_with_small_logs();
    let [full, sound] = others(leader);
    drivers.set_full(&[full], true);
    for _ in 0..40 {
        drivers.command(leader, &"x".repeat(60_000)).expect("a quorum");
    }
    drivers.pass(8 * SECOND);

    assert_eq!(drivers.stale(full), Some(Stale::Behind));
    assert!(drivers.advice(full).contains("this node lags by"));
    let advice = drivers.advice(leader);
    assert!(advice.starts_with(&format!("node {full} makes no progress")), "{advice}");
    assert_eq!((drivers.stale(sound), drivers.stale(leader)), (None, None));

    drivers.set_full(&[full], false);
    drivers.pass(5 * SECOND);
    assert_eq!(drivers.stale(full), None);
    assert_eq!([drivers.advice(full), drivers.advice(leader)], ["", ""]);
}

/// Commits ten commands a second, of which the `slow` nodes apply two. Returns the nodes that were stale at any time.
fn stale_under_load(drivers: &mut Drivers, leader: NodeId, slow: &[NodeId]) -> Vec<NodeId> {
    for node in slow {
        drivers.node_mut(*node).apply_pace = SECOND / 2;
    }
    let mut stale = std::collections::BTreeSet::new();
    for _ in 0..120 {
        drop(drivers.propose(leader, "load"));
        drivers.pass(SECOND / 10);
        stale.extend((1..=3).filter(|node| drivers.stale(*node).is_some()));
    }
    for node in slow {
        let context = &drivers.node(*node).context;
        assert!(context.commit_index() > context.applied_index() + 80);
    }
    Vec::from_iter(stale)
}

#[test]
fn a_node_that_falls_behind_while_it_applies_is_stale_until_it_has_caught_up() {
    for leads in [false, true] {
        let (mut drivers, leader) = led();
        let slow = if leads { leader } else { others(leader)[0] };
        assert_eq!(stale_under_load(&mut drivers, leader, &[slow]), [slow]);
        assert_eq!(drivers.stale(slow), Some(Stale::Behind));
        drivers.node_mut(slow).apply_pace = 0;
        assert!(drivers.run(SECOND, |drivers| drivers.stale(slow).is_none()));
    }
}

#[test]
fn a_load_that_slows_all_nodes_alike_makes_none_stale() {
    let (mut drivers, leader) = led();
    assert_eq!(stale_under_load(&mut drivers, leader, &[1, 2, 3]), [0; 0]);
}

#[test]
fn a_started_node_has_caught_up_once_it_has_applied_what_the_leader_had_committed() {
    let (mut drivers, leader) = led();
    let [late, _] = others(leader);
    let caught_up = |drivers: &Drivers| drivers.has_caught_up(late);
    drivers.stop(late);
    drivers.command(leader, "missed").expect("a quorum");
    drivers.start(late);
    drivers.node_mut(late).next_work = drivers.now + 2 * SECOND;
    assert!(!drivers.run(SECOND, caught_up));
    assert!(drivers.run(2 * SECOND, caught_up));
    assert_eq!(drivers.applied(late), ["missed"]);
}

#[test]
fn a_node_that_returns_has_to_catch_up_like_one_that_starts() {
    for (leads, paused, away) in [
        (false, false, SECOND),
        (false, false, 5 * SECOND),
        (true, false, 5 * SECOND),
        (false, true, 5 * SECOND),
        (true, true, 5 * SECOND),
    ] {
        let (mut drivers, leader) = led();
        let late = if leads { leader } else { others(leader)[0] };
        let back = drivers.now + away;

        drivers.hub.isolate(late, true);
        drivers.node_mut(late).next_turn = if paused { back } else { 0 };
        drivers.node_mut(late).next_work = back + 2 * SECOND;
        drivers.pass(away);
        let leader = drivers.leader().expect("a leader");
        drivers.command(leader, "missed").expect("a quorum");

        drivers.hub.isolate(late, false);
        let follows = |drivers: &Drivers| drivers.node(late).driver.core().leader() == Some(leader);
        assert!(drivers.run(SECOND, follows));

        let caught_up = |drivers: &Drivers| drivers.has_caught_up(late);
        let case = format!("leads: {leads}, paused: {paused}, for {away}");
        assert!(!caught_up(&drivers), "{case}");
        assert!(!drivers.run(SECOND, caught_up), "{case}");
        assert!(drivers.run(2 * SECOND, caught_up), "{case}");
        assert_eq!(drivers.applied(late), ["missed"]);
    }
}

#[test]
fn nobody_has_to_catch_up_after_an_ordinary_election_and_all_do_after_an_outage() {
    let (mut drivers, leader) = led();
    drivers.crash(leader, Crash::Kill);
    let count = |drivers: &Drivers| others(leader).into_iter().filter(|node| drivers.has_caught_up(*node)).count();
    assert!(!drivers.run(5 * SECOND, |drivers| count(drivers) < 2));
    drivers.hub.isolate(others(leader)[0], true);
    assert!(drivers.run(5 * SECOND, |drivers| count(drivers) == 0));
    drivers.hub.isolate(others(leader)[0], false);
    assert!(drivers.run(2 * SECOND, |drivers| count(drivers) == 2));
    drivers.start(leader);
}

/// A command is committed while the request for the digest waits for the applier.
#[test]
fn an_idle_digest_is_noted_at_the_index_of_its_state() {
    let (mut drivers, leader) = led();
    let [slow, _] = others(leader);
    drivers.command(leader, "first").expect("committed");
    drivers.pass(SECOND / 2);
    let (index, digest) = {
        let applied = drivers.node(slow).applied();
        (drivers.node(slow).context.applied_index(), applied.digest)
    };

    drivers.node_mut(slow).next_work = drivers.now + 2 * SECOND;
    drivers.pass(SECOND);
    drivers.command(leader, "second").expect("committed");
    drivers.pass(SECOND / 2);

    let context = &drivers.node(slow).context;
    let indexes = (context.applied_index(), context.commit_index());
    assert_eq!(indexes, (index, index + 1));

    drivers.pass(SECOND);
    let sent = drivers.node(slow).sent.lock().expect("sent").clone();
    let reported = sent.iter().rev().find_map(|(_, message)| match message {
        Message::HeartbeatReply(reply) => Some((reply.digest_index, reply.digest)),
        _ => None,
    });
    assert_eq!(reported, Some((index, digest)));
}

#[test]
fn a_full_follower_knows_whether_its_leader_has_room() {
    let (mut drivers, leader) = led_with_small_logs();
    let room = |drivers: &Drivers, node| drivers.node(node).context.published().standing.leader_has_room;
    drivers.set_full(&[1, 2, 3], true);
    drivers.fill(leader);
    drivers.pass(SECOND);
    assert!((1..=3).all(|node| drivers.node(node).context.status().disk_full && !room(&drivers, node)));
    drivers.set_full(&[leader], false);
    assert!(drivers.run(3 * SECOND, |drivers| room(drivers, others(leader)[0])));
    drivers.set_full(&[1, 2, 3], false);
}

#[test]
fn a_follower_on_an_old_copy_repairs_itself_across_a_crash_and_counts_again() {
    let (mut drivers, leader) = led();
    let [restored, other] = others(leader);
    let copy = drivers.disks[restored as usize - 1].after_power_cut();
    for _ in 0..5 {
        drivers.command(leader, "lost").expect("committed");
    }
    drivers.pass(SECOND);

    drivers.crash(restored, Crash::Kill);
    drivers.disks[restored as usize - 1] = copy;
    drivers.start(restored);
    let repairing = |drivers: &Drivers| drivers.node(restored).driver.core().announces_repair();
    assert!(drivers.run(SECOND, repairing));

    // The repair outlasts a power cut, after which a new leader could not reveal the loss.
    drivers.crash(restored, Crash::PowerCut);
    drivers.transfer(leader, Some(other));
    assert!(drivers.run(SECOND, |drivers| drivers.leader() == Some(other)));
    drivers.start(restored);
    assert!(repairing(&drivers));
    assert!(drivers.run(2 * SECOND, |drivers| !repairing(drivers)));

    drivers.crash(leader, Crash::Kill);
    assert_eq!(drivers.command(other, "it counts again"), Ok(6));
    drivers.pass(SECOND);
    assert_eq!(drivers.applied(restored), drivers.applied(other));
    drivers.start(leader);
}

#[test]
fn time_in_which_the_leader_commits_nothing_does_not_count_against_sessions() {
    for only_followers in [true, false] {
        let (mut drivers, leader) = led_with_small_logs();
        let (session, term) = (drivers.session(leader), drivers.term(leader));

        drivers.set_full(&others(leader), true);
        drivers.set_full(&[leader], !only_followers);
        drivers.fill(leader);
        // Entries with the times of the outage would leave no gap in the log.
        for _ in 0..2 {
            drivers.pass(SESSION_IDLE_US / 2 + SECOND);
            assert!(drivers.command(leader, "during the outage").is_err());
        }
        assert_eq!(drivers.term(leader), term);

        drivers.set_full(&[leader], false);
        drivers.pass(2 * SECOND);
        drivers.set_full(&[1, 2, 3], false);
        drivers.pass(3 * SECOND);

        assert!(drivers.use_session(session, 1).is_ok(), "{only_followers}");
        assert_eq!(drivers.term(leader), term);
    }
}

#[test]
fn time_in_which_a_new_leader_catches_up_does_not_count_against_sessions() {
    for (replay, no_ops) in [(SECOND / 4, 1), (SECOND, 2), (SESSION_IDLE_US + SECOND, 2)] {
        let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
        let session = drivers.session(leader);
        drivers.stop(leader);
        drivers.start(leader);
        drivers.node_mut(leader).next_work = Micros::MAX;
        assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));

        // An entry with a time from the middle of the replay would shorten the gap before the no-op.
        drivers.node_mut(leader).next_work = drivers.now + replay;
        drivers.pass(replay - 1_000);
        drop(drivers.propose(leader, "during the replay"));
        drivers.pass(SECOND / 10);

        assert_eq!(drivers.node(leader).context.applied_index(), session + 1 + no_ops);
        let time_us = drivers.wall + drivers.now;
        assert!(drivers.use_session(session, 1).is_ok());
        assert!(drivers.node(leader).applied().time_us >= time_us, "log time runs again");
    }
}

/// A lease that such a command takes would otherwise have begun before it was asked for.
#[test]
fn a_command_at_a_leader_that_catches_up_carries_no_time_from_before_its_call() {
    // Only a slow start makes a command wait, and ends with a second no-op.
    for (asked_after, waits) in [(SECOND / 4, false), (2 * SECOND, true)] {
        let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
        drivers.stop(leader);
        drivers.start(leader);
        drivers.node_mut(leader).next_work = Micros::MAX;
        assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));
        let last = |drivers: &Drivers| drivers.node(leader).driver.core().last().index;
        let first = last(&drivers);

        drivers.node_mut(leader).next_work = drivers.now + asked_after + SECOND / 10;
        drivers.pass(asked_after);
        let asked_us = drivers.wall + drivers.now;
        let mut answer = drivers.propose(leader, "lock");
        drivers.pass(SECOND / 20);
        assert_eq!(last(&drivers), first + u64::from(!waits));

        assert_eq!(drivers.settle(&mut answer), Ok(1));
        assert_eq!(last(&drivers), first + 1 + u64::from(waits));
        assert!(drivers.node(leader).applied().time_us >= asked_us, "asked after {asked_after}");
    }
}

#[test]
fn a_command_at_a_new_leader_that_could_commit_nothing_carries_no_time_from_before_its_call() {
    let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
    drivers.stop(leader);
    drivers.start(leader);
    drivers.node_mut(leader).next_work = Micros::MAX;
    assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));
    drivers.pass(SECOND / 10);
    drivers.node_mut(leader).disk_stalls = true;
    let _blocked = drivers.propose(leader, "first");
    drivers.pass(3 * SECOND);

    let asked_us = drivers.wall + drivers.now;
    let mut answer = drivers.propose(leader, "lock");
    drivers.node_mut(leader).next_work = drivers.now;
    drivers.pass(SECOND / 10);
    drivers.node_mut(leader).disk_stalls = false;

    assert!(drivers.settle(&mut answer).is_ok());
    assert!(drivers.node(leader).applied().time_us >= asked_us);
}

#[test]
fn nothing_is_due_during_a_pause_and_time_counts_again_after_it() {
    let (mut drivers, leader) = led();
    let session = drivers.session(leader);
    drivers.command(leader, "due").expect("committed");

    for follower in others(leader) {
        drivers.node_mut(follower).disk_stalls = true;
    }
    drivers.pass(3 * SECOND);
    let last = |drivers: &Drivers| drivers.node(leader).driver.core().last();
    let paused_at = last(&drivers);
    drivers.pass(20 * SECOND);
    assert_eq!(last(&drivers), paused_at);

    for follower in others(leader) {
        drivers.node_mut(follower).disk_stalls = false;
    }
    drivers.pass(3 * SECOND);
    assert!(last(&drivers).index > paused_at.index + 1 && last(&drivers).term == paused_at.term);

    drivers.command(leader, "no more").expect("committed");
    drivers.pass(SESSION_IDLE_US + SECOND);
    let expired = ProposeError::Session(SessionRefusal::Expired);
    assert_eq!(drivers.use_session(session, 1), Err(expired));
}

#[test]
fn a_leader_that_commits_slowly_makes_no_pause() {
    let (mut drivers, leader) = led();
    let first = drivers.node(leader).driver.core().last().index;
    for follower in others(leader) {
        drivers.node_mut(follower).pace = 100_000;
    }
    // There are uncommitted entries at every moment.
    for _ in 0..250 {
        drop(drivers.propose(leader, "busy"));
        drivers.pass(20_000);
    }
    drivers.pass(2 * SECOND);
    let last = drivers.node(leader).driver.core().last().index;
    assert_eq!(last, first + 250, "no no-op was appended");
}
