//! The trouble of one node stays with that node and is reported: a full disk, lost data, a lost connection.

use tokio::sync::oneshot;

use super::drivers::{Drivers, Journal, led};
use super::members::update;
use crate::config::limits::SESSION_IDLE_US;
use crate::error::{ProposeError, SessionRefusal};
use crate::node::Stale;
use crate::node::proposal::envelope::{InSession, encode};
use crate::types::{EntryKind, LogIndex, Micros, NodeId};
use crate::wal::{Crash, LogOptions};

const SECOND: Micros = 1_000_000;

/// As [`led`], with small segments and entries, so that disks fill up soon.
fn led_with_small_logs() -> (Drivers, NodeId) {
    let options = LogOptions {
        segment_bytes: 1 << 20,
        max_entry_bytes: 128 << 10,
        ..LogOptions::default()
    };
    super::drivers::with_leader(Drivers::with_options(3, options))
}

fn others(node: NodeId) -> [NodeId; 2] {
    [1 + node % 3, 1 + (node + 1) % 3]
}

impl Drivers {
    fn pass(&mut self, time: Micros) {
        self.run(time, |_| false);
    }

    fn command(&mut self, to: NodeId, command: &str) -> Result<usize, ProposeError> {
        let mut answer = self.propose(to, command);
        self.settle(&mut answer)
    }

    fn set_full(&self, nodes: &[NodeId], full: bool) {
        for node in nodes {
            self.disks[*node as usize - 1].set_quota(full.then_some(0));
        }
    }

    /// Proposes ever smaller commands, each size until one fails. Returns the last error.
    fn fill(&mut self, leader: NodeId) -> ProposeError {
        let errors = [60_000, 2_000, 10].map(|size| {
            let command = "x".repeat(size);
            let error = (0..200).find_map(|_| self.command(leader, &command).err());
            error.expect("the room ends")
        });
        let [.., last] = errors;
        last
    }

    fn stale(&self, node: NodeId) -> Option<Stale> {
        *self.node(node).shared.stale.borrow()
    }

    fn advice(&self, node: NodeId) -> String {
        self.node(node).shared.status().advice.unwrap_or_default()
    }

    fn term(&self, node: NodeId) -> u64 {
        self.node(node).shared.published().term
    }

    fn session(&mut self, leader: NodeId) -> LogIndex {
        let mut opened = self.open_session(leader);
        self.settle(&mut opened).expect("a session")
    }

    fn use_session(&mut self, session: LogIndex, seq: u64) -> Result<usize, ProposeError> {
        let at = InSession {
            session,
            seq,
            floor: seq,
        };
        let mut answer = self.propose_in(self.leader().expect("a leader"), at, "in a session");
        self.settle(&mut answer)
    }
}

#[test]
fn a_leader_with_a_full_disk_transfers_leadership_and_its_priority_does_not_bring_it_back() {
    let (mut bed, full) = led_with_small_logs();
    update(&mut bed, full, full, |member| member.priority = 5);
    bed.set_full(&[full], true);
    // Only the largest commands are refused, so the node keeps up as a follower.
    let large = "x".repeat(120_000);
    assert!((0..100).any(|_| bed.command(full, &large).is_err()));
    let another = |bed: &Drivers| bed.leader().is_some_and(|leader| leader != full);
    assert!(bed.run(2 * SECOND, another));
    let leader = bed.leader_soon();
    let term = bed.term(leader);
    bed.pass(30 * SECOND);
    assert_eq!((bed.leader(), bed.term(leader)), (Some(leader), term));
    bed.command(leader, &large).expect("two have room");

    bed.set_full(&[full], false);
    assert!(bed.run(60 * SECOND, |bed| bed.leader() == Some(full)));
}

#[test]
fn a_leader_whose_log_prepares_no_more_room_transfers_leadership() {
    let (mut bed, hanging) = led_with_small_logs();
    bed.node_mut(hanging).room_stalls = true;
    bed.fill(hanging);
    let leader = bed.leader_soon();
    assert_ne!(leader, hanging);
    bed.command(leader, "more").expect("two have room");
}

#[test]
fn without_a_voter_with_room_the_leader_stays_and_refusals_name_its_disk() {
    let (mut bed, leader) = led_with_small_logs();
    let term = bed.term(leader);
    bed.set_full(&[1, 2, 3], true);
    let refusal = bed.fill(leader).to_string();
    assert!(refusal.contains("the disk is used up"), "{refusal}");
    bed.pass(20 * SECOND);
    assert_eq!((bed.leader(), bed.term(leader)), (Some(leader), term));

    let (reply, mut answer) = oneshot::channel();
    let payload = encode::<Journal>(None, &"x".repeat(100)).expect("a command");
    bed.pass_on(others(leader)[0], EntryKind::Command, payload, reply);
    let refusal = bed.settle(&mut answer).expect_err("no room").to_string();
    assert!(
        refusal.contains("the leader's disk is used up"),
        "{refusal}"
    );

    bed.set_full(&others(leader), false);
    assert!(bed.run(5 * SECOND, |bed| {
        bed.leader().is_some_and(|it| it != leader)
    }));
    bed.set_full(&[leader], false);
}

#[test]
fn a_node_that_is_cut_off_turns_stale_and_an_election_does_not_count() {
    let (mut bed, lone) = led();
    bed.hub.isolate(lone, true);
    let others_stale = |bed: &Drivers| others(lone).iter().any(|it| bed.stale(*it).is_some());
    assert!(!bed.run(2 * SECOND, |bed| others_stale(bed)
        || bed.stale(lone).is_some()));
    assert!(!bed.run(3 * SECOND, others_stale));
    assert_eq!(bed.stale(lone), Some(Stale::NoLeader));
    bed.hub.isolate(lone, false);
    assert!(bed.run(SECOND, |bed| bed.stale(lone).is_none()));
}

#[test]
fn a_pause_of_the_process_does_not_make_a_node_stale() {
    let (mut bed, _) = led();
    bed.now += 60 * SECOND;
    assert!(!bed.run(5 * SECOND, |bed| (1..=3).any(|it| bed.stale(it).is_some())));
}

#[test]
fn a_follower_that_makes_no_progress_is_stale_and_both_statuses_name_it() {
    let (mut bed, leader) = led_with_small_logs();
    let [full, sound] = others(leader);
    bed.set_full(&[full], true);
    for _ in 0..40 {
        bed.command(leader, &"x".repeat(60_000)).expect("a quorum");
    }
    bed.pass(8 * SECOND);
    assert_eq!(bed.stale(full), Some(Stale::Behind));
    assert!(bed.advice(full).contains("this node lags by"));
    let advice = bed.advice(leader);
    assert!(
        advice.starts_with(&format!("node {full} makes no progress")),
        "{advice}"
    );
    assert_eq!((bed.stale(sound), bed.stale(leader)), (None, None));

    bed.set_full(&[full], false);
    bed.pass(5 * SECOND);
    assert_eq!(bed.stale(full), None);
    assert_eq!([bed.advice(full), bed.advice(leader)], ["", ""]);
}

/// Commits ten commands a second, of which the `slow` nodes apply two. Returns the nodes that were stale at any time.
fn stale_under_load(bed: &mut Drivers, leader: NodeId, slow: &[NodeId]) -> Vec<NodeId> {
    for node in slow {
        bed.node_mut(*node).apply_pace = SECOND / 2;
    }
    let mut stale = std::collections::BTreeSet::new();
    for _ in 0..120 {
        drop(bed.propose(leader, "load"));
        bed.pass(SECOND / 10);
        stale.extend((1..=3).filter(|node| bed.stale(*node).is_some()));
    }
    for node in slow {
        let shared = &bed.node(*node).shared;
        assert!(shared.commit_index() > shared.applied_index() + 80);
    }
    Vec::from_iter(stale)
}

#[test]
fn a_node_that_falls_behind_while_it_applies_is_stale_until_it_has_caught_up() {
    for leads in [false, true] {
        let (mut bed, leader) = led();
        let slow = if leads { leader } else { others(leader)[0] };
        assert_eq!(stale_under_load(&mut bed, leader, &[slow]), [slow]);
        assert_eq!(bed.stale(slow), Some(Stale::Behind));
        bed.node_mut(slow).apply_pace = 0;
        assert!(bed.run(SECOND, |bed| bed.stale(slow).is_none()));
    }
}

#[test]
fn a_load_that_slows_all_nodes_alike_makes_none_stale() {
    let (mut bed, leader) = led();
    assert_eq!(stale_under_load(&mut bed, leader, &[1, 2, 3]), [0; 0]);
}

#[test]
fn a_started_node_has_caught_up_once_it_has_applied_what_the_leader_had_committed() {
    let (mut bed, leader) = led();
    let [late, _] = others(leader);
    let caught_up = |bed: &Drivers| bed.node(late).shared.published().standing.caught_up;
    bed.stop(late);
    bed.command(leader, "missed").expect("a quorum");
    bed.start(late);
    bed.node_mut(late).next_work = bed.now + 2 * SECOND;
    assert!(!bed.run(SECOND, caught_up));
    assert!(bed.run(2 * SECOND, caught_up));
    assert_eq!(bed.applied(late), ["missed"]);
}

#[test]
fn a_full_follower_knows_whether_its_leader_has_room() {
    let (mut bed, leader) = led_with_small_logs();
    let room = |bed: &Drivers, node| bed.node(node).shared.published().standing.leader_has_room;
    bed.set_full(&[1, 2, 3], true);
    bed.fill(leader);
    bed.pass(SECOND);
    assert!((1..=3).all(|node| bed.node(node).shared.status().disk_full && !room(&bed, node)));
    bed.set_full(&[leader], false);
    assert!(bed.run(3 * SECOND, |bed| room(bed, others(leader)[0])));
    bed.set_full(&[1, 2, 3], false);
}

#[test]
fn a_follower_on_an_old_copy_repairs_itself_across_a_crash_and_counts_again() {
    let (mut bed, leader) = led();
    let [restored, other] = others(leader);
    let copy = bed.disks[restored as usize - 1].after_power_cut();
    for _ in 0..5 {
        bed.command(leader, "lost").expect("committed");
    }
    bed.pass(SECOND);
    bed.crash(restored, Crash::Kill);
    bed.disks[restored as usize - 1] = copy;
    bed.start(restored);
    let repairing = |bed: &Drivers| bed.node(restored).driver.core().announces_repair();
    assert!(bed.run(SECOND, repairing));

    // The repair outlasts a power cut, after which a new leader could not reveal the loss.
    bed.crash(restored, Crash::PowerCut);
    bed.transfer(leader, Some(other));
    assert!(bed.run(SECOND, |bed| bed.leader() == Some(other)));
    bed.start(restored);
    assert!(repairing(&bed));
    assert!(bed.run(2 * SECOND, |bed| !repairing(bed)));
    bed.crash(leader, Crash::Kill);
    assert_eq!(bed.command(other, "it counts again"), Ok(6));
    bed.pass(SECOND);
    assert_eq!(bed.applied(restored), bed.applied(other));
    bed.start(leader);
}

#[test]
fn time_in_which_the_leader_commits_nothing_does_not_count_against_sessions() {
    for only_followers in [true, false] {
        let (mut bed, leader) = led_with_small_logs();
        let (session, term) = (bed.session(leader), bed.term(leader));
        bed.set_full(&others(leader), true);
        bed.set_full(&[leader], !only_followers);
        bed.fill(leader);
        // Entries with the times of the outage would leave no gap in the log.
        for _ in 0..2 {
            bed.pass(SESSION_IDLE_US / 2 + SECOND);
            assert!(bed.command(leader, "during the outage").is_err());
        }
        assert_eq!(bed.term(leader), term);
        bed.set_full(&[leader], false);
        bed.pass(2 * SECOND);
        bed.set_full(&[1, 2, 3], false);
        bed.pass(3 * SECOND);
        assert!(bed.use_session(session, 1).is_ok(), "{only_followers}");
        assert_eq!(bed.term(leader), term);
    }
}

#[test]
fn nothing_is_due_during_a_pause_and_time_counts_again_after_it() {
    let (mut bed, leader) = led();
    let session = bed.session(leader);
    bed.command(leader, "due").expect("committed");
    for follower in others(leader) {
        bed.node_mut(follower).disk_stalls = true;
    }
    bed.pass(3 * SECOND);
    let last = |bed: &Drivers| bed.node(leader).driver.core().last();
    let paused_at = last(&bed);
    bed.pass(20 * SECOND);
    assert_eq!(last(&bed), paused_at);
    for follower in others(leader) {
        bed.node_mut(follower).disk_stalls = false;
    }
    bed.pass(3 * SECOND);
    assert!(last(&bed).index > paused_at.index + 1 && last(&bed).term == paused_at.term);

    bed.command(leader, "no more").expect("committed");
    bed.pass(SESSION_IDLE_US + SECOND);
    let expired = ProposeError::Session(SessionRefusal::Expired);
    assert_eq!(bed.use_session(session, 1), Err(expired));
}

#[test]
fn a_leader_that_commits_slowly_makes_no_pause() {
    let (mut bed, leader) = led();
    let first = bed.node(leader).driver.core().last().index;
    for follower in others(leader) {
        bed.node_mut(follower).pace = 100_000;
    }
    // There are uncommitted entries at every moment.
    for _ in 0..250 {
        drop(bed.propose(leader, "busy"));
        bed.pass(20_000);
    }
    bed.pass(2 * SECOND);
    let last = bed.node(leader).driver.core().last().index;
    assert_eq!(last, first + 250, "no no-op was appended");
}
