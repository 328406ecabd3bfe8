//! Sending and installing snapshots (section 7).

use super::super::{
    AppendAck, AppendStatus, BootstrapMembers, Class, Event, Input, Message, Output, PeerHello, Recovered,
    ReplicaState, SnapshotAck, SnapshotChunk, SnapshotInput, SnapshotMark, SnapshotOffer, SnapshotStatus,
};
use super::support::cores::{T_MAX, incarnation};
use super::support::script::{Script, image, matched, replica, voters};
use crate::types::{LogId, LogIndex, NodeId, ReplicaId, WriteId};

const ID: u128 = 77;

fn mark(term: u64, index: LogIndex) -> SnapshotMark {
    SnapshotMark { last: LogId::new(term, index), id: ID }
}

pub(super) fn offer(term: u64, last: LogId) -> Message {
    Message::SnapshotOffer(SnapshotOffer { term, id: ID, last, len: 1000, hash: [0; 32], chunk: 512, format: 1 })
}

fn received(mark: SnapshotMark) -> Input {
    Input::Snapshot(SnapshotInput::Received {
        from: replica(2),
        mark,
        genesis: incarnation(1, 1),
        configuration: (4, voters(5)),
    })
}

fn restored(mark: SnapshotMark, done: bool) -> Input {
    Input::Snapshot(SnapshotInput::Restored { mark, done })
}

/// Snapshot answers, with the writes that they wait for.
fn acks(one: &Script) -> Vec<(SnapshotStatus, Option<WriteId>)> {
    let sends = one.sends();
    let acks = sends.iter().filter_map(|(_, message, after)| match message {
        Message::SnapshotAck(ack) => Some((ack.status, *after)),
        _ => None,
    });
    acks.collect()
}

fn installs(one: &Script) -> Vec<(WriteId, LogId)> {
    let install = |output: &Output| match output {
        Output::Install { id, last } => Some((*id, *last)),
        _ => None,
    };
    one.out.iter().filter_map(install).collect()
}

fn count(one: &Script, wanted: impl Fn(&Output) -> bool) -> usize {
    one.out.iter().filter(|output| wanted(output)).count()
}

/// Follows node 2 in term 3, with three entries of its own that the leader does not have.
fn follower() -> Script {
    let mut one = Script::new(1, 3, &[1, 2, 2], 3);
    one.tell(2, offer(3, LogId::new(3, 9)));
    let taken = count(&one, |output| matches!(output, Output::TakeOffer { .. }));
    assert_eq!(taken, 1, "{:?}", one.out);
    one
}

#[test]
fn nothing_else_changes_the_log_during_an_installation() {
    let mut one = follower();
    let (index, digest) = (1, 5);
    one.feed(Input::Digest { index, digest });
    one.feed(received(mark(3, 9)));
    let restores = count(&one, |output| matches!(output, Output::Restore { .. }));
    assert_eq!(restores, 1);
    assert_eq!(acks(&one), [(SnapshotStatus::Installing, None)]);

    one.out.clear();
    one.append(2, 3, LogId::new(1, 1), &[3, 3], 3);
    one.feed(received(SnapshotMark { id: 78, ..mark(3, 12) }));
    one.tell(2, offer(3, LogId::new(3, 9)));
    assert_eq!((one.writes().len(), one.core.commit()), (0, 0));
    let busy = one
        .sends()
        .iter()
        .any(|(_, message, _)| matches!(message, Message::AppendAck(ack) if ack.status == AppendStatus::Busy));
    assert!(busy, "{:?}", one.out);
    let [(SnapshotStatus::Busy, _), (SnapshotStatus::Installing, _)] = acks(&one)[..] else {
        panic!("{:?}", one.out);
    };

    one.feed(restored(mark(3, 9), true));
    assert_eq!(installs(&one).len(), 1);
    assert_eq!(one.core.log_start(), LogId::new(3, 9));
    assert_eq!((one.core.last().index, one.core.commit()), (9, 9));
    let (id, _) = installs(&one)[0];
    assert_eq!(acks(&one)[2], (SnapshotStatus::Installed, Some(id)));

    one.append(2, 3, LogId::new(3, 9), &[3], 10);
    assert_eq!((one.core.last().index, one.core.commit()), (10, 10));
}

#[test]
fn an_offer_of_another_snapshot_waits_for_the_installation() {
    let mut one = follower();
    let id = ID + 1;
    one.feed(received(SnapshotMark { id, ..mark(3, 8) }));
    one.out.clear();
    one.tell(2, offer(3, LogId::new(3, 9)));
    assert_eq!(acks(&one), [(SnapshotStatus::Busy, None)]);
}

#[test]
fn earlier_writes_do_not_make_entries_after_the_snapshot_durable() {
    let mut one = Script::new(1, 3, &[1], 2);
    one.append(3, 2, LogId::new(1, 1), &[2, 2, 2], 0);
    let old = one.writes().last().expect("appended").id;
    one.tell(2, offer(3, LogId::new(3, 3)));
    one.feed(received(mark(3, 3)));
    one.feed(restored(mark(3, 3), true));
    let (id, _) = installs(&one)[0];
    one.append(2, 3, LogId::new(3, 3), &[3], 3);
    one.durable(old);
    assert!(one.core.durable() < 3, "{}", one.core.durable());
    one.durable(id);
    assert_eq!(one.core.durable(), 3);
}

#[test]
fn a_state_machine_that_refuses_leaves_everything_as_it_was() {
    let mut one = follower();
    let before = one.terms();
    one.feed(received(mark(3, 9)));
    one.feed(restored(mark(3, 9), false));
    assert_eq!((one.terms(), installs(&one).len()), (before, 0));
    assert_eq!(acks(&one).last().expect("answered").0, SnapshotStatus::Refused);
    one.append(2, 3, LogId::new(1, 1), &[3], 0);
    assert_eq!(one.terms(), [1, 3], "and it follows on");
}

#[test]
fn what_the_log_covers_is_not_installed() {
    for (committed, last) in [(3, LogId::new(2, 2)), (3, LogId::new(2, 3)), (1, LogId::new(2, 3))] {
        let mut one = Script::new(1, 3, &[1, 2, 2], 3);
        one.append(2, 3, LogId::new(2, 3), &[], committed);
        one.out.clear();
        one.tell(2, offer(3, last));
        assert_eq!(count(&one, |out| matches!(out, Output::TakeOffer { .. })), 0);
        assert_eq!(acks(&one)[0].0, SnapshotStatus::Installed);
        assert_eq!(one.core.commit(), committed.max(last.index));
        assert_eq!(one.terms(), [1, 2, 2]);
    }
}

/// While the snapshot is checked, the next leader sends entries up to `last`.
#[test]
fn a_received_snapshot_that_the_log_covers_by_now_is_not_installed() {
    for (last, commit) in [(8, 8), (9, 0), (9, 9), (11, 0), (11, 8), (11, 10)] {
        let mut one = follower();
        let terms = &[3, 3, 3, 3, 3, 3, 3, 3, 4, 4][..last as usize - 1];
        one.append(3, 4, LogId::new(1, 1), terms, commit);
        let write = one.writes().last().map(|write| write.id);
        one.feed(received(mark(3, 9)));
        assert_eq!(one.core.is_installing(), last < 9, "{last}, {commit}");
        if last >= 9 {
            assert_eq!(acks(&one), [(SnapshotStatus::Installed, write)]);
            assert_eq!(one.core.commit(), commit.max(9));
            assert_eq!(one.terms()[1..], *terms);
        }
    }
}

#[test]
fn a_snapshot_that_contradicts_what_is_committed_stops_the_replica() {
    let mut one = Script::new(1, 3, &[1, 2, 2], 3);
    one.append(2, 3, LogId::new(2, 3), &[], 3);
    one.tell(2, offer(3, LogId::new(3, 3)));
    assert!(one.core.failed());
    super::replication::assert_says_to_keep_the_directory(&one.events());
    assert!(installs(&one).is_empty());
}

#[test]
fn an_offer_of_a_second_leader_stops_the_replica_and_gets_no_answer() {
    let mut one = Script::leading();
    one.tell(2, offer(3, LogId::new(3, 9)));
    assert!(one.core.failed());
    assert_eq!(acks(&one), []);
}

#[test]
fn the_configuration_of_the_snapshot_is_in_force() {
    let mut one = follower();
    one.feed(received(mark(3, 9)));
    assert_eq!(one.core.configuration().expect("known").incoming.len(), 3);
    one.feed(restored(mark(3, 9), true));
    assert_eq!(one.core.configurations().to_vec(), [(4, voters(5))]);
    let told = Event::Configured { index: 4, configuration: voters(5) };
    assert!(one.events().contains(&told));
    // A conflict behind it falls back to no older one.
    one.append(2, 3, LogId::new(3, 9), &[3], 9);
    one.append(3, 4, LogId::new(3, 9), &[4], 9);
    assert_eq!(one.core.configuration(), Some(&voters(5)));
}

/// The configurations of the old and the new leader have the same index.
#[test]
fn a_snapshot_replaces_an_uncommitted_configuration_of_the_same_index() {
    let mut image = image(3, &[1, 2, 2, 2], 3);
    image.configurations.push((4, voters(4)));
    let mut one = Script::open(1, &image);
    one.tell(2, offer(3, LogId::new(3, 9)));
    one.feed(received(mark(3, 9)));
    one.out.clear();
    one.feed(restored(mark(3, 9), true));
    let told = Event::Configured { index: 4, configuration: voters(5) };
    assert!(one.events().contains(&told), "{:?}", one.events());
}

#[test]
fn a_snapshot_of_another_cluster_is_refused_and_a_blank_node_accepts_any() {
    let list = BootstrapMembers { others: vec![2, 3], ..BootstrapMembers::default() };
    let mut blank = Script::start(1, Recovered::default(), list);
    blank.tell(2, offer(3, LogId::new(3, 9)));
    blank.feed(received(mark(3, 9)));
    blank.feed(restored(mark(3, 9), true));
    assert_eq!(blank.core.genesis(), incarnation(1, 1));
    assert!(!blank.core.is_blank());

    let mut one = follower();
    one.feed(Input::Snapshot(SnapshotInput::Received {
        from: replica(2),
        mark: mark(3, 9),
        genesis: incarnation(9, 9),
        configuration: (4, voters(5)),
    }));
    assert_eq!(acks(&one)[0].0, SnapshotStatus::Refused);
    assert!(!one.core.is_installing());
}

#[test]
fn a_snapshot_of_an_older_term_changes_nothing() {
    let mut one = Script::new(1, 3, &[1, 2], 5);
    one.tell(2, offer(4, LogId::new(4, 9)));
    assert_eq!(acks(&one)[0].0, SnapshotStatus::StaleTerm);
    assert_eq!((one.core.leader(), one.core.term()), (None, 5));
}

/// Leads term 3 over a log of eight entries that begins after the fifth, beside a stored snapshot.
fn leader() -> Script {
    let whole = image(4, &[1, 2, 2, 2, 2, 2, 2, 2], 2);
    let recovered = Recovered {
        snapshot: LogId::new(2, 5),
        terms: vec![LogId::new(2, 6)],
        stored: Some(mark(2, 6)),
        ..whole.recovered()
    };
    let list = BootstrapMembers::default();
    let mut one = Script::start(1, recovered, list);

    one.time_out();
    let asked = one.last_request();
    for peer in [2, 3] {
        let reply = super::support::script::grant(peer, asked);
        one.tell(peer, Message::PreVoteReply(reply));
    }

    let write = one.writes().last().expect("the own vote").id;
    one.durable(write);
    let asked = one.last_request();
    for peer in [2, 3] {
        one.tell(peer, Message::VoteReply(super::support::script::grant(peer, asked)));
    }
    assert!(one.core.is_leader());

    (2..=4).for_each(|peer| one.connect(peer, 7));
    one.settle();
    one
}

/// The peer's log ends at `last`, of term 1.
fn lacks(one: &mut Script, peer: NodeId, last: LogIndex) {
    let append = *one.appends_to(peer).last().expect("a probe");
    one.tell(
        peer,
        Message::AppendAck(AppendAck {
            status: AppendStatus::Conflict,
            conflict: LogId::new(1, last),
            match_index: 0,
            ..matched(peer, append, 3)
        }),
    );
    one.settle();
}

fn ack(one: &mut Script, peer: NodeId, status: SnapshotStatus, next_offset: u64) {
    let term = one.core.term();
    one.tell(
        peer,
        Message::SnapshotAck(SnapshotAck { term, incarnation: replica(peer).incarnation, id: ID, next_offset, status }),
    );
}

fn offers(one: &Script) -> Vec<NodeId> {
    let offer = |output: &Output| match output {
        Output::OfferSnapshot { to, .. } => Some(*to),
        _ => None,
    };
    one.out.iter().filter_map(offer).collect()
}

#[test]
fn a_peer_that_needs_compacted_entries_gets_a_snapshot_and_then_entries() {
    let mut one = leader();
    lacks(&mut one, 2, 1);
    assert_eq!(offers(&one), [2]);
    assert_eq!(one.core.peer(2).expect("a peer").snapshot, Some(6));

    let appends = one.appends_to(2).len();
    one.feed(Input::Propose { count: 3 });
    one.settle();
    assert_eq!(one.appends_to(2).len(), appends, "nothing goes beside it");

    ack(&mut one, 2, SnapshotStatus::Receiving, 512);
    let chunk = Output::SendChunks { to: 2, id: ID, offset: 512 };
    assert_eq!(count(&one, |output| format!("{output:?}") == format!("{chunk:?}")), 1);

    ack(&mut one, 2, SnapshotStatus::Installed, 0);
    one.settle();
    assert_eq!(one.core.peer(2).expect("a peer").match_index, 6);
    let next = one.appends_to(2).last().expect("it goes on").prev;
    assert_eq!((next, offers(&one)), (LogId::new(2, 6), vec![2]));
}

#[test]
fn beside_a_whole_log_only_an_empty_peer_gets_the_snapshot() {
    let stored = || SnapshotInput::Stored(Some(mark(2, 2)));
    // The inputs, whether the empty peer needs a snapshot, and whether one can be offered.
    for (inputs, needs, is_offered) in [
        (vec![], false, false),
        (vec![stored()], true, true),
        (vec![stored(), SnapshotInput::Stored(None)], true, false),
        (vec![SnapshotInput::StoreSynced], true, false),
        (vec![SnapshotInput::StoreSynced, stored()], true, true),
    ] {
        let mut one = Script::leading();
        one.acked(3);
        let case = format!("{inputs:?}");
        for input in inputs {
            one.feed(Input::Snapshot(input));
        }

        let append = one.last_append_to(2);
        let empty = AppendAck { status: AppendStatus::Conflict, conflict: LogId::default(), ..matched(2, append, 0) };
        one.tell(2, Message::AppendAck(empty));
        one.settle();

        assert_eq!([2, 3].map(|peer| one.core.needs_snapshot(peer)), [needs, false], "{case}");
        assert_eq!(offers(&one), Vec::from_iter(is_offered.then_some(2)), "{case}");
        let gets_first_entry = one.appends_to(2).iter().any(|append| append.prev.index == 0);
        assert_eq!(gets_first_entry, !needs, "{case}");
    }
}

#[test]
fn a_peer_with_the_first_entry_gets_the_tail_behind_a_snapshot() {
    let mut one = Script::leading();
    one.acked(3);
    one.feed(Input::Snapshot(SnapshotInput::Stored(Some(mark(2, 2)))));
    lacks(&mut one, 2, 1);
    assert_eq!((one.last_append_to(2).prev, offers(&one)), (LogId::new(1, 1), vec![]));
}

/// Nodes 3 and 4 have the whole log.
fn others_have_all(one: &mut Script) {
    for peer in [3, 4] {
        let append = *one.appends_to(peer).last().expect("an append");
        let last = one.core.last().index;
        one.tell(peer, Message::AppendAck(matched(peer, append, last)));
    }
}

/// The offers to node 2 while it answers none for 20 election timeouts.
fn unanswered_offers(one: &mut Script) -> usize {
    let before = offers(one).len();
    let until = one.now + 20 * T_MAX;
    while one.now < until {
        one.time_out();
        for peer in [3, 4] {
            let reply = super::support::script::beat_reply(peer, 3, 7);
            one.tell(peer, Message::HeartbeatReply(reply));
        }
        one.settle();
    }
    assert!(one.core.is_leader());
    offers(one).len() - before
}

#[test]
fn an_unanswered_offer_is_repeated_with_growing_pauses() {
    let mut one = leader();
    others_have_all(&mut one);
    lacks(&mut one, 2, 1);
    let tries = unanswered_offers(&mut one);
    assert!((2..=4).contains(&tries), "{tries} more");

    // Once it has installed one, the pauses begin anew.
    ack(&mut one, 2, SnapshotStatus::Installed, 0);
    one.feed(Input::Propose { count: 3 });
    one.settle();
    others_have_all(&mut one);
    let write = one.writes().last().expect("appended").id;
    one.durable(write);
    one.settle();
    let last = one.core.last();
    assert_eq!(one.core.commit(), last.index);

    one.feed(Input::Snapshot(SnapshotInput::Stored(Some(mark(last.term, last.index)))));
    one.feed(Input::Snapshot(SnapshotInput::Compacted(last)));
    one.connect(2, 8);
    one.settle();

    let again = unanswered_offers(&mut one);
    assert!(again.abs_diff(tries) <= 1, "{tries}, then {again}");
}

/// A store's export ends when the log outgrows it, which may happen many times in a row.
#[test]
fn the_receiver_of_a_withdrawn_snapshot_is_offered_the_next_at_once() {
    let mut one = leader();
    others_have_all(&mut one);
    lacks(&mut one, 2, 1);
    for id in 1..=8 {
        one.feed(Input::Snapshot(SnapshotInput::Stored(None)));
        one.settle();
        assert_eq!(one.core.snapshot_for(2), None);
        let next = Some(SnapshotMark { id, ..mark(2, 6) });
        one.feed(Input::Snapshot(SnapshotInput::Stored(next)));
        one.settle();
        assert_eq!(one.core.snapshot_for(2), next);
    }
    let tries = unanswered_offers(&mut one);
    assert!(tries >= 2, "the pauses have grown: {tries} more");
}

#[test]
fn the_wait_for_an_answer_doubles_up_to_a_limit_and_anew_for_another_directory() {
    let mut one = leader();
    lacks(&mut one, 2, 1);
    for epoch in [10, 20] {
        for (timeouts, epoch) in [2, 4, 8, 16, 32, 64, 64].into_iter().zip(epoch..) {
            let until = one.core.peers[&2].answer_deadline(T_MAX);
            assert_eq!(until, Some(one.now + timeouts * T_MAX));
            one.connect(2, epoch);
            one.settle();
        }

        for (directory, repairing) in [(2, true), (1, false)] {
            one.feed(Input::PeerUp {
                peer: ReplicaId::new(2, incarnation(2, directory)),
                class: Class::Data,
                epoch: epoch + 9 - directory,
                hello: PeerHello { repairing, ..PeerHello::default() },
            });
            one.settle();
        }
    }
}

/// A snapshot would hide the loss, which may have cost committed entries after it.
#[test]
fn a_peer_that_lost_acknowledged_entries_gets_no_snapshot() {
    // The start of the leader's log, and its end.
    for acknowledged in [5, 9] {
        let mut one = leader();
        let probe = *one.appends_to(2).last().expect("a probe");
        one.tell(2, Message::AppendAck(matched(2, probe, acknowledged)));
        one.feed(Input::Propose { count: 1 });
        one.settle();
        lacks(&mut one, 2, 1);
        assert!(offers(&one).is_empty(), "after {acknowledged}");
        assert_eq!(one.core.peers[&2].next, acknowledged + 1);
    }
}

/// Each chunk takes longer than an election timeout.
#[test]
fn a_slow_chunk_does_not_repeat_the_offer() {
    let mut one = leader();
    lacks(&mut one, 2, 1);
    others_have_all(&mut one);

    for piece in 1..=20 {
        let until = one.now + 5 * T_MAX;
        while one.now < until {
            one.time_out();
            for peer in 2..=4 {
                let reply = super::support::script::beat_reply(peer, 3, 7);
                one.tell(peer, Message::HeartbeatReply(reply));
            }
            one.settle();
        }
        ack(&mut one, 2, SnapshotStatus::Receiving, 512 * piece);
        one.settle();
    }

    assert!(one.core.is_leader());
    let tries = offers(&one).len();
    assert!(tries <= 3, "{tries}");
}

#[test]
fn at_most_two_snapshots_are_sent_at_a_time() {
    let mut one = leader();
    (2..=4).for_each(|peer| lacks(&mut one, peer, 1));
    assert_eq!(offers(&one), [2, 3]);
    assert_eq!(one.core.peers[&4].unanswered_since, None, "it only waits");

    ack(&mut one, 2, SnapshotStatus::Installed, 0);
    one.settle();
    let until = one.now + 4 * T_MAX;
    while offers(&one).len() < 3 && one.now < until {
        one.time_out();
        for peer in [2, 3] {
            let reply = super::support::script::beat_reply(peer, 3, 7);
            one.tell(peer, Message::HeartbeatReply(reply));
        }
        one.settle();
    }

    assert_eq!(offers(&one)[2], 4);
}

/// Two peers never accept a snapshot, for example since their disks are full; the third must get one.
#[test]
fn a_peer_that_accepts_no_snapshot_does_not_block_others() {
    let mut one = leader();
    (2..=4).for_each(|peer| lacks(&mut one, peer, 1));
    assert_eq!(offers(&one), [2, 3]);
    let until = one.now + 6 * T_MAX;
    while !offers(&one).contains(&4) && one.now < until {
        one.time_out();
        for peer in 2..=4 {
            let reply = super::support::script::beat_reply(peer, 3, 7);
            one.tell(peer, Message::HeartbeatReply(reply));
        }
        one.settle();
    }
    assert!(offers(&one).contains(&4), "{:?}", offers(&one));
}

#[test]
fn only_a_peer_that_holds_the_start_of_the_log_gets_entries() {
    for (term, index, holds) in [(0, 0, false), (2, 4, false), (1, 5, false), (1, 7, false), (2, 5, true), (2, 6, true)]
    {
        let mut one = leader();
        let append = *one.appends_to(2).last().expect("a probe");
        let conflict = LogId::new(term, index);
        let ack = AppendAck { status: AppendStatus::Conflict, conflict, ..matched(2, append, 0) };
        one.out.clear();
        one.tell(2, Message::AppendAck(ack));
        one.settle();
        assert_eq!(offers(&one).is_empty(), holds, "{conflict}");
        let next = one.appends_to(2).last().map(|append| append.prev);
        assert_eq!(next, holds.then_some(conflict));
    }
}

#[test]
fn every_answer_shows_that_the_peer_lives_and_extends_the_transfer() {
    use SnapshotStatus::{Busy, Damaged, Installing, Receiving, Refused};
    let mut one = leader();
    lacks(&mut one, 2, 1);
    for (status, timeouts) in [(Receiving, 2), (Busy, 2), (Refused, 22), (Damaged, 2), (Installing, 2)] {
        one.settle();
        one.now += 1;
        ack(&mut one, 2, status, 0);
        let peer = &one.core.peers[&2];
        let until = Some(one.now + timeouts * T_MAX);
        assert_eq!(peer.answer_deadline(T_MAX), until, "{status:?}");
        assert_eq!((peer.last_contact, peer.unanswered_since), (one.now, None));
    }
}

/// A long install may end after the leader has offered a newer snapshot.
#[test]
fn an_answer_about_another_snapshot_does_not_count() {
    use SnapshotStatus::{Busy, Damaged, Installed, Installing, Receiving, Refused};
    let mut one = leader();
    let newer = SnapshotMark { id: ID + 1, ..mark(2, 8) };
    one.feed(Input::Snapshot(SnapshotInput::Stored(Some(newer))));
    lacks(&mut one, 2, 1);

    let progress = |one: &Script| {
        let peer = &one.core.peers[&2];
        let deadline = peer.answer_deadline(T_MAX);
        (peer.snapshot_sent(), peer.match_index, deadline)
    };
    let (before, outputs) = (progress(&one), one.out.len());
    assert_eq!(before.0, Some(newer));

    for status in [Receiving, Busy, Refused, Damaged, Installing, Installed] {
        one.now += 1;
        ack(&mut one, 2, status, 0);
        assert_eq!(progress(&one), before, "{status:?}");
        assert_eq!(one.out.len(), outputs, "{status:?}");
    }
}

#[test]
fn an_installed_snapshot_does_not_count_beyond_the_log() {
    for (index, counted) in [(9, 9), (10, 0)] {
        let mut one = leader();
        one.feed(Input::Snapshot(SnapshotInput::Stored(Some(mark(3, index)))));
        lacks(&mut one, 2, 1);
        ack(&mut one, 2, SnapshotStatus::Installed, 0);
        assert_eq!(one.core.match_of(2), counted);
    }
}

#[test]
fn a_peer_under_repair_gets_an_append_after_a_snapshot_of_the_whole_log() {
    let mut one = leader();
    one.feed(Input::Snapshot(SnapshotInput::Stored(Some(mark(3, 9)))));
    lacks(&mut one, 2, 1);
    let mut reply = super::support::script::beat_reply(2, 3, 7);
    reply.state = ReplicaState::Repairing;
    one.tell(2, Message::HeartbeatReply(reply));
    one.settle();
    ack(&mut one, 2, SnapshotStatus::Installed, 0);
    one.settle();
    let next = one.appends_to(2).last().map(|append| append.prev);
    assert_eq!(next, Some(LogId::new(3, 9)));
}

#[test]
fn a_damaged_transfer_makes_the_leader_check_its_snapshot() {
    let mut one = leader();
    lacks(&mut one, 2, 1);
    ack(&mut one, 2, SnapshotStatus::Damaged, 0);
    let looks = count(&one, |output| matches!(output, Output::CheckSnapshot { .. }));
    assert_eq!(looks, 1);
}

#[test]
fn snapshots_travel_on_a_connection_of_their_own() {
    let chunk = Message::SnapshotChunk(SnapshotChunk { term: 3, id: ID, offset: 0, crc: 0 });
    let ack = Message::SnapshotAck(SnapshotAck {
        term: 3,
        incarnation: incarnation(2, 1),
        id: ID,
        next_offset: 0,
        status: SnapshotStatus::Receiving,
    });
    let all = [offer(3, LogId::new(3, 9)), chunk, ack];
    assert_eq!(all.map(|message| message.class()), [Class::Bulk; 3]);
}

#[test]
fn a_compacted_log_keeps_the_configuration_in_force() {
    let mut one = leader();
    one.feed(Input::Snapshot(SnapshotInput::Stored(Some(mark(2, 8)))));
    one.feed(Input::Snapshot(SnapshotInput::Compacted(LogId::new(2, 7))));
    assert_eq!(one.core.log_start(), LogId::new(2, 7));
    assert_eq!(one.core.configuration(), Some(&voters(4)));
    assert_eq!((one.core.term_at(7), one.core.term_at(6)), (Some(2), None));
}

#[test]
fn compaction_drops_the_configurations_that_no_truncation_can_bring_back() {
    let mut log = image(3, &[1, 2, 2, 2, 2], 2);
    log.configurations.extend([(3, voters(4)), (5, voters(5))]);
    let mut one = Script::open(1, &log);
    one.append(2, 2, LogId::new(2, 5), &[], 3);
    one.feed(Input::Snapshot(SnapshotInput::Stored(Some(mark(2, 3)))));
    one.feed(Input::Snapshot(SnapshotInput::Compacted(LogId::new(2, 3))));
    assert_eq!(one.core.configurations, [(3, voters(4)), (5, voters(5))]);
}
