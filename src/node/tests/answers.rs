//! Many proposals at once, appended here or forwarded, against a plain list of who has which answer.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::drivers::{Answer, Journal};
use super::failures::Alone;
use crate::entry::frame;
use crate::error::ProposeError;
use crate::node::apply::applier::{Applier, ApplyJob};
use crate::node::context::NodeContext;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::forwarded::Ticket;
use crate::node::proposal::pending::PendingProposal;
use crate::sim::Random;
use crate::types::{EntryKind, LogId, LogIndex, Micros};

enum Stage {
    Appended,
    /// With its ticket; the leader has not answered.
    Sent(Ticket, Box<PendingProposal>),
    /// The leader has named its entry.
    Named,
}

struct Caller {
    index: LogIndex,
    deadline: Micros,
    stage: Stage,
    answer: Answer,
}

struct World {
    context: Arc<NodeContext>,
    applier: Applier<Journal>,
    callers: Vec<Caller>,
    last: LogIndex,
    applied: LogIndex,
    now: Micros,
}

impl World {
    fn propose(&mut self, forward: bool, deadline: Micros) {
        self.last += 1;
        let (reply, answer) = oneshot::channel();
        let mut proposal = PendingProposal::new(EntryKind::Command, "".into(), reply, deadline);
        proposal.id = LogId::new(1, self.last);
        let stage = if forward {
            Stage::Sent(self.context.forwarded.ticket(), Box::new(proposal))
        } else {
            self.context.pending.add(std::iter::once(proposal));
            Stage::Appended
        };
        self.callers.push(Caller { index: self.last, deadline, stage, answer });
    }

    fn leader_answers(&mut self, nth: usize) {
        let caller = self.callers.get_mut(nth);
        if let Some(caller) = caller.filter(|caller| matches!(caller.stage, Stage::Sent(..)))
            && let Stage::Sent(ticket, proposal) = std::mem::replace(&mut caller.stage, Stage::Named)
        {
            self.context.forwarded.named(ticket, *proposal);
        }
    }

    fn apply_through(&mut self, last: LogIndex) {
        let payload = encode::<Journal>(None, &String::new()).expect("a command");
        let entry = |index| frame(LogId::new(1, index), EntryKind::Command, index * 7, &payload);
        let runs = (self.applied + 1..=last).map(entry).collect();
        assert_eq!(self.applier.run(ApplyJob::Entries { runs, last }), Ok(()));
        self.applied = last;
        let status = self.context.status();
        assert_eq!((status.applied_index, status.log_time_us), (last, last * 7));
    }

    /// The journal responds with its length, which here is the index.
    fn check(&mut self, seed: u64) {
        let (applied, now) = (self.applied, self.now);
        self.context.pending.expire(now);
        let next_named = self.context.forwarded.expire(now);

        self.callers.retain_mut(|caller| {
            let index = caller.index;
            let expected = match caller.stage {
                Stage::Sent(..) => None,
                _ if index <= applied => Some(Ok(index as usize)),
                _ if caller.deadline > now => None,
                Stage::Appended => Some(Err(ProposeError::Unknown { index, term: 1 })),
                Stage::Named => Some(Err(ProposeError::AnswerNotKept)),
            };
            let answer = caller.answer.try_recv().ok();
            assert_eq!(answer, expected, "seed {seed}, entry {index}");
            answer.is_none()
        });

        let earliest = |of: fn(&Stage) -> bool| {
            let callers = self.callers.iter().filter(|caller| of(&caller.stage));
            callers.fold(Micros::MAX, |next, caller| next.min(caller.deadline))
        };
        assert!(next_named > now);
        assert!(next_named <= earliest(|stage| matches!(stage, Stage::Named)));
        let next_appended = self.context.pending.next_deadline();
        assert!(next_appended > now);
        assert!(next_appended <= earliest(|stage| matches!(stage, Stage::Appended)));
        let forwarded = earliest(|stage| !matches!(stage, Stage::Appended)) < Micros::MAX;
        assert_eq!(self.context.forwarded.any(), forwarded, "seed {seed}");
    }
}

#[test]
fn overlapping_proposals_get_their_own_response_or_end_at_their_deadline() {
    for seed in 0..60 {
        let (mut random, context) = (Random::named(seed, "answers", 0), Alone::new().context);
        let mut world = World {
            applier: Applier::alone(Arc::clone(&context)),
            context,
            callers: Vec::new(),
            last: 0,
            applied: 0,
            now: 0,
        };

        for _ in 0..150 {
            match random.below(9) {
                0 | 1 => world.propose(random.chance(600), world.now + 1 + random.below(8)),
                2 => world.last += 1,
                3 | 4 if world.applied < world.last => {
                    world.apply_through(1 + random.within(&(world.applied..world.last)));
                }
                5..=7 => world.leader_answers(random.below(world.callers.len() as u64) as usize),
                _ => world.now += 1,
            }
            world.check(seed);
        }
    }
}
