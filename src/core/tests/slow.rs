//! Elections and leadership on slow disks and long links, with the default timeouts.

use super::super::stretch::{MAX_STRETCH, StretchCause};
use super::super::{AppendAck, AppendStatus, Input, Message, RaftRole, VoteReason};
use super::election::led;
use super::seeds::leader;
use super::support::cores::{Cores, MS, T_MAX, T_MIN};
use super::support::script::{Script, grant, heartbeat, matched, request};
use crate::types::test_tier::by_tier;
use crate::types::{LogId, Micros, NodeId};

const SECOND: Micros = 1_000 * MS;
/// Times of a write and of a round trip. A vote takes two syncs, so a second stands for syncs of 500 ms.
const SLOW_TIMINGS: [(Micros, Micros); 5] =
    [(160 * MS, 2 * MS), (SECOND, 2 * MS), (MS, 200 * MS), (MS, 400 * MS), (200 * MS, 400 * MS)];

/// Three or five nodes that have just become slow. With some seeds, every other disk stays fast.
fn slowed(seed: u64, (write, round_trip): (Micros, Micros)) -> Cores {
    let mut cores = led(seed, 3 + 2 * (seed as usize % 2));
    cores.audited = false;
    cores.run_for(T_MAX);
    cores.faults.delay = (round_trip / 2, round_trip / 2 + MS);
    for node in cores.ids().filter(|node| seed % 3 != 2 || node % 2 == 1) {
        cores.node_mut(node).disk_lag = write;
    }
    cores
}

/// Waits for a leader that has committed its whole log.
fn serving(cores: &mut Cores, within: Micros) -> NodeId {
    let serves =
        |cores: &Cores| leader(cores).filter(|node| cores.core(*node).commit() == cores.core(*node).last().index);
    cores.run_while(within, |cores| serves(cores).is_some());
    serves(cores).unwrap_or_else(|| panic!("seed {}: no leader with {:?}", cores.seed, cores.faults))
}

#[test]
fn a_leader_is_elected_within_ten_seconds_and_stays() {
    for slow in SLOW_TIMINGS {
        for seed in 0..by_tier(8, 24) {
            let mut cores = slowed(seed, slow);
            let old = leader(&cores).expect("led");
            cores.crash(old);
            if seed % 4 == 3 {
                cores.crash(1 + old % 5);
            }

            let new = serving(&mut cores, 10 * SECOND);
            let term = cores.core(new).term();
            cores.propose(new, 1);
            cores.run_for(3 * SECOND);
            let stays = serving(&mut cores, 0) == new && cores.core(new).term() == term;
            assert!(stays, "seed {seed}, {slow:?}");
        }
    }
}

#[test]
fn a_transfer_reaches_its_target() {
    for slow in SLOW_TIMINGS {
        let mut cores = slowed(0, slow);
        cores.run_for(SECOND);
        let old = serving(&mut cores, 10 * SECOND);
        cores.propose(old, 1);
        cores.run_for(2 * SECOND);
        cores.propose(old, 1);
        let to = Some(1 + old % 3);
        cores.feed(old, Input::HandOver { to }, None);
        cores.run_for(5 * SECOND);
        assert_eq!(leader(&cores), to, "{slow:?}");
        assert_eq!(cores.node(old).transfers_failed, [], "{slow:?}");
    }
}

/// A refusal counts only if it arrives before its probe has timed out.
#[test]
fn a_distant_follower_that_lacks_entries_catches_up() {
    let mut cores = led(1, 3);
    let old = serving(&mut cores, SECOND);
    cores.partition(&[1 + old % 3]);
    cores.propose(old, 3);
    serving(&mut cores, SECOND);
    cores.crash(old);
    cores.net.mend();
    cores.faults.delay = (200 * MS, 201 * MS);
    serving(&mut cores, 10 * SECOND);
}

#[test]
fn a_long_partition_stretches_nothing() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    for _ in 0..200 {
        one.time_out();
        assert!(one.core.deadline() <= one.now + T_MAX);
    }
    let write = one.campaign(2);
    one.durable(write);
    assert!(one.core.deadline() <= one.now + T_MAX);
    assert_eq!(one.core.take_stretch(), None);
}

#[test]
fn candidates_and_voters_count_their_time_from_the_durable_vote() {
    for role in [RaftRole::Candidate, RaftRole::Follower] {
        let mut one = Script::new(1, 3, &[1, 2], 2);
        match role {
            RaftRole::Candidate => drop(one.campaign(2)),
            _ => one.tell(2, Message::Vote(request(2, 3, LogId::new(2, 2)))),
        }
        one.now += SECOND;
        one.feed(Input::Tick);
        one.sync();
        assert_eq!(one.core.role(), role);
        assert!(one.core.deadline() >= one.now + 2 * SECOND + T_MIN);
        let report = (2 * SECOND, StretchCause::Disk(SECOND));
        assert_eq!(one.core.take_stretch(), Some(report));
    }
}

#[test]
fn failed_campaigns_stretch_timeouts_up_to_a_bound_until_a_leader_is_heard() {
    let mut one = Script::new(1, 3, &[1, 2], 2);
    let fails = |one: &mut Script, stretch: Micros| {
        let write = one.campaign(2);
        one.durable(write);
        let timeout = one.core.deadline() - one.now;
        let expected = T_MIN + stretch..=T_MAX + stretch * 3 / 2;
        assert!(expected.contains(&timeout), "{timeout} for {stretch}");
    };

    for times in [0, 0, 0, 1, 2, 4, 8, 16, 32, 64] {
        fails(&mut one, (times * T_MAX).min(MAX_STRETCH));
    }

    let term = one.core.term();
    one.tell(2, Message::Heartbeat(heartbeat(term, 0)));
    assert!(one.core.deadline() <= one.now + T_MAX);

    // The promise on which a lease rests is the configured one.
    for (wait, reason) in [(T_MIN - 1, VoteReason::Sticky), (1, VoteReason::Granted)] {
        one.now += wait;
        one.tell(3, Message::PreVote(request(3, term + 1, LogId::new(2, 2))));
        assert_eq!(one.last_vote_reply().0.reason, reason);
    }
    fails(&mut one, 0);
}

/// The rival may be able to send and not to receive.
#[test]
fn a_slow_pre_candidate_yields_to_a_better_one_once_in_a_term() {
    let mut two = Script::new(2, 3, &[1, 2], 2);
    for role in [RaftRole::Follower, RaftRole::Candidate] {
        two.time_out();
        let asked = two.last_request();
        two.tell(1, Message::PreVote(request(1, 3, LogId::new(2, 2))));
        two.now += T_MIN - 1;
        two.tell(3, Message::PreVoteReply(grant(3, asked)));
        assert_eq!(two.core.role(), role);
    }
}

#[test]
fn an_acknowledgement_counts_after_a_refusal_has_overtaken_it() {
    let mut one = Script::leading();
    one.acked(2);
    for _ in 0..2 {
        one.now += 10 * MS;
        one.feed(Input::Propose { count: 1 });
        one.sync();
    }
    let sent = one.appends_to(2);
    let busy = AppendAck { status: AppendStatus::Busy, ..matched(2, sent[2], 0) };
    one.tell(2, Message::AppendAck(busy));
    one.tell(2, Message::AppendAck(matched(2, sent[1], 4)));
    one.settle();
    assert_eq!(one.core.commit(), 4);
}
