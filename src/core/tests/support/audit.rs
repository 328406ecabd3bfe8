//! Rules that every step of one core must keep, in scripts and in the simulated cluster.

use crate::core::TransferError::{NoTarget, NotLeader, UnderWay};
use crate::core::peer::{Peer, Progress};
use crate::core::{AppendStatus, Event, Input, Message, Output, RaftCore, RaftRole, ReplicaState};
use crate::types::{Micros, ReplicaId};

/// Steps a core and checks the rules.
pub(crate) fn step(core: &mut RaftCore, now: Micros, input: Input, out: &mut Vec<Output>) {
    let (before, first) = (core.clone(), out.len());
    core.step(now, input.clone(), out);
    check(&before, core, Some(&input), &out[first..]);
}

/// Checks the rules after a step with this input, or after a call of another method that changes the core.
pub(crate) fn check(before: &RaftCore, core: &RaftCore, input: Option<&Input>, out: &[Output]) {
    if core.failed {
        let silent = matches!(out.last(), None | Some(Output::Event(Event::Fatal(_))));
        return assert!(silent, "after its failure: {out:?}");
    }
    assert_eq!(core.contradiction(), None);
    let message = match input {
        Some(Input::Message { message, .. }) => Some(message),
        _ => None,
    };
    check_reported(before, core, out);
    check_role(before, core, message, out);
    check_peers(before, core, input, message);
    for output in out {
        check_output(before, core, input, output);
    }
}

/// The outputs tell the driver of every change.
fn check_reported(before: &RaftCore, core: &RaftCore, out: &[Output]) {
    let known = |core: &RaftCore| (core.hard, core.genesis, core.commit, core.is_leader());
    let (mut hard, mut genesis, mut commit, mut leads) = known(before);
    let mut members = before.configuration();

    for output in out {
        match output {
            Output::Persist(write) => {
                hard = write.hard_state.unwrap_or(hard);
                genesis = write.genesis.unwrap_or(genesis);
            }
            Output::Commit { index } => commit = *index,
            Output::Event(Event::BecameLeader { .. }) => leads = true,
            Output::Event(Event::SteppedDown { .. }) => leads = false,
            Output::Event(Event::Configured { configuration, .. }) => members = Some(configuration),
            _ => {}
        }
    }

    assert_eq!((hard, genesis, commit, leads), known(core));
    assert_eq!(members, core.configuration());
}

fn check_role(before: &RaftCore, core: &RaftCore, message: Option<&Message>, out: &[Output]) {
    let verifies = matches!(message, Some(Message::Append(_) | Message::SnapshotOffer(_)));
    if core.term() != before.term() && !verifies {
        assert_eq!(core.verified, 0, "verified against an earlier leader");
    }
    assert_eq!(core.is_leader(), core.leader == Some(core.me.node));
    if before.role == RaftRole::Follower && core.role != before.role && before.term() > 1 {
        assert!(!core.disk_stalls && !core.lacks_reserve, "it could not write");
        let urged = matches!(message, Some(Message::TimeoutNow(_)));
        assert!(!urged || core.quarantined.is_none(), "it could not apply");
    }
    if message.is_some_and(|message| message.term() < before.term()) {
        let state = |core: &RaftCore| (core.role, core.leader, core.deadline(), core.in_use());
        let answers = |output: &Output| matches!(output, Output::Send { .. } | Output::Event(Event::Advice(..)));
        assert!(state(before) == state(core) && out.iter().all(answers), "stale_messages: {message:?}");
    }
}

fn check_peers(before: &RaftCore, core: &RaftCore, input: Option<&Input>, message: Option<&Message>) {
    let accepted = match message {
        Some(Message::AppendAck(ack)) => ack.status == AppendStatus::Matched,
        other => matches!(other, Some(Message::SnapshotAck(_))),
    };
    for who in core.others.iter().filter(|_| core.is_leader()) {
        let peer = &core.peers[&who.node];
        if !before.is_leader() || !before.others.contains(who) {
            assert_untracked(peer);
        } else if peer.progress == Progress::Replicate && !accepted {
            assert_eq!(before.peers[&who.node].progress, Progress::Replicate);
        }
    }

    if let Some(Input::PeerUp { peer, hello, .. }) = input {
        let answered = before.peers.get(&peer.node).and_then(|known| known.answered);
        if answered.is_some_and(|who| who != *peer) {
            assert_untracked(&core.peers[&peer.node]);
            assert_eq!(core.peers[&peer.node].repairing, hello.repairing);
        }
    }
}

fn check_output(before: &RaftCore, core: &RaftCore, input: Option<&Input>, output: &Output) {
    match output {
        Output::Replicate { to, .. } => assert!(!core.needs_snapshot(*to)),
        Output::OfferSnapshot { to, .. } => assert!(core.needs_snapshot(*to)),
        Output::Restore { mark } => {
            let held = core.term_at(mark.last.index) == Some(mark.last.term);
            assert!(!held, "acknowledged entries after it would be dropped");
            assert!(mark.last.index > core.commit);
        }
        Output::Install { last, .. } => {
            assert_eq!([core.commit, core.applied], [last.index; 2]);
            assert!(core.durable <= before.commit, "the rest is replaced");
            assert_eq!(core.digests.own(), (0, 0), "of the replaced state");
        }
        Output::Send { to, message, .. } => match message {
            Message::PreVote(request) => assert!(!request.transfer),
            Message::TimeoutNow(request) if !before.is_transferring() => {
                let target = ReplicaId::new(*to, request.target);
                assert!(core.configuration().is_some_and(|c| c.is_voter(target)));
            }
            _ => {}
        },
        Output::Event(Event::HandOverFailed { why }) => {
            let invalid = matches!(why, NoTarget | NotLeader | UnderWay);
            let requested = matches!(input, Some(Input::HandOver { .. }));
            assert!(!invalid || requested || !core.is_leader(), "its own choice: {why}");
        }
        Output::Event(Event::SteppedDown { .. }) => {
            let served = |node| core.needs_snapshot(node) || core.snapshot_for(node).is_some();
            assert!(!core.peers.keys().copied().any(served));
        }
        Output::Event(Event::Configured { .. }) => {
            let members = core.configuration().into_iter().flat_map(|c| c.members());
            let others = members.map(|member| &member.replica).filter(|who| **who != core.me);
            assert!(others.eq(core.others.iter()));
            assert!(core.peers.values().all(|peer| peer.lease_until == 0));
            if core.is_leader() {
                let joint = before.configuration().is_some_and(|c| !c.outgoing.is_empty());
                assert!(before.configured_at() <= core.commit && core.has_committed_in_term());
                assert!(!core.lacks_reserve && (joint || !before.is_transferring()));
            }
        }
        _ => {}
    }
}

/// Only the streams of a peer outlive a term, a membership or an incarnation. A new field joins this check
/// unless it is listed.
fn assert_untracked(peer: &Peer) {
    let mut untracked = Peer {
        control: peer.control,
        data: peer.data,
        answered: peer.answered,
        hello: peer.hello.clone(),
        repairing: peer.repairing,
        data_seq: peer.data_seq,
        control_seq: peer.control_seq,
        next: peer.next,
        window: peer.window.clone(),
        catch_up_began: peer.catch_up_began,
        last_contact: peer.last_contact,
        state: peer.state.filter(|state| *state == ReplicaState::Repairing),
        ..Peer::default()
    };
    untracked.latency.catches_up = peer.latency.catches_up;

    assert_eq!(format!("{peer:?}"), format!("{untracked:?}"));
    assert_eq!((peer.window.len(), peer.window.late()), (0, None));
}
