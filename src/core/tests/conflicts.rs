//! How many conflicts it takes until the log of a follower agrees with that of its leader.

use super::replication::logs;
use super::support::script::Script;
use crate::core::{AppendStatus, Message};
use crate::types::Term;

/// Lets a leader of `term` and a follower talk until they agree; how many conflicts that took.
fn rounds(leader: &[Term], follower: &[Term], term: Term) -> usize {
    let mut one = Script::new(1, 3, leader, term - 1);
    one.lead(3);
    let mut two = Script::new(2, 3, follower, term - 1);
    one.connect(2, 7);
    one.settle();

    let (mut conflicts, mut seen) = (0, 0);
    while one.core.match_of(2) < one.core.last().index {
        let append = *one.appends_to(2).get(seen).expect("the leader goes on");
        seen += 1;
        let range = append.prev.index as usize..(append.prev.index + u64::from(append.count)) as usize;
        let log = one.terms();
        two.append(1, term, append.prev, &log[range], 0);

        let (mut ack, _) = two.last_ack();
        (ack.epoch, ack.seq) = (append.epoch, append.seq);
        conflicts += usize::from(ack.status == AppendStatus::Conflict);
        assert!(conflicts < 20, "they never agree");
        one.tell(2, Message::AppendAck(ack));
        one.settle();
    }

    assert_eq!(one.terms(), two.terms());
    conflicts
}

/// Terms of which the two logs hold different entries.
fn divergent_terms(leader: &[Term], follower: &[Term]) -> usize {
    let same = leader.iter().zip(follower).take_while(|(a, b)| a == b).count();
    let mut terms: Vec<_> = leader[same..].iter().chain(&follower[same..]).collect();
    terms.sort_unstable();
    terms.dedup();
    terms.len()
}

#[test]
fn figure_7_agrees_within_the_divergent_terms() {
    let leader = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6];
    let followers: [&[Term]; 6] = [
        &[1, 1, 1, 4, 4, 5, 5, 6, 6],
        &[1, 1, 1, 4],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        &[1, 1, 1, 4, 4, 4, 4],
        &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ];
    let expected = [1, 1, 0, 0, 1, 1];
    for (follower, expected) in followers.into_iter().zip(expected) {
        let needed = rounds(&leader, follower, 8);
        assert_eq!(needed, expected, "{follower:?}");
        assert!(needed <= divergent_terms(&leader, follower), "{follower:?}");
    }
}

/// Logs of one history: an equal term at an index means equal logs up to there (log matching).
fn may_meet(a: &[Term], b: &[Term]) -> bool {
    let same = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    a[same..].iter().zip(&b[same..]).all(|(a, b)| a != b)
}

#[test]
fn conflicts_never_outnumber_the_divergent_terms() {
    let all = logs(5);
    for leader in &all {
        for follower in all.iter().filter(|follower| may_meet(leader, follower)) {
            let needed = rounds(leader, follower, 5);
            let bound = divergent_terms(leader, follower);
            assert!(needed <= bound, "{leader:?} {follower:?}: {needed} > {bound}");
        }
    }
}
