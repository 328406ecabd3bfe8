//! The queue of a leader whose state machine takes 10 ms for each command.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::oneshot;

use super::{Forecast, Passing};
use crate::error::ProposeError;
use crate::node::proposal::envelope::{InSession, encode_with};
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::proposal::proposer::Proposer;
use crate::sim::Random;
use crate::types::{EntryKind, Micros};

const COST: Micros = 10_000;
const SECOND: Micros = 1_000_000;
/// The commands that are applied between two checks.
const STEP: usize = 5;
const STEPS_A_SECOND: u64 = SECOND / COST / STEP as u64;

/// Commands are numbered in the order of their arrival.
#[derive(Default)]
struct Leader {
    now: Micros,
    /// By how much the leader underestimates the cost of a command.
    error: Micros,
    passing: Passing,
    queued: VecDeque<PendingProposal>,
    sent: u64,
    /// The place in the log of each command that was applied in time, and that time.
    applied: BTreeMap<u64, (usize, Micros)>,
}

impl Leader {
    fn send(&mut self, proposer: Proposer, timeout: Micros) -> u64 {
        self.send_in(None, proposer, timeout)
    }

    fn send_in(&mut self, session: Option<u64>, proposer: Proposer, timeout: Micros) -> u64 {
        self.sent += 1;
        let session = session.map(|session| InSession { session, seq: self.sent, floor: 1 });
        let payload = encode_with(session, |_| Ok(())).expect("a payload");
        let (reply, _) = oneshot::channel::<Result<(), ProposeError>>();
        let deadline = self.now.saturating_add(timeout);
        let mut command = PendingProposal::new(EntryKind::Command, payload, reply, deadline);
        command.proposer = proposer;
        command.id.index = self.sent;
        self.queued.push_back(command);
        self.sent
    }

    /// A command on a connection that sends no other.
    fn send_alone(&mut self, timeout: Micros) -> u64 {
        self.send(Proposer::Connection(1000 + self.sent), timeout)
    }

    fn import(&mut self, connection: u64, count: usize, timeout: Micros) -> Vec<u64> {
        let send = |_| self.send(Proposer::Connection(connection), timeout);
        (0..count).map(send).collect()
    }

    fn step(&mut self) {
        let forecast = Forecast { now: self.now, unapplied: 0, cost: (COST - self.error) as f64 };
        self.passing.check(forecast, &mut self.queued);
        for _ in 0..STEP {
            self.now += COST;
            if let Some(command) = self.queued.pop_front() {
                if self.now <= command.deadline {
                    let place = (self.applied.len(), self.now);
                    self.applied.insert(command.id.index, place);
                }
                self.passing.earn(1);
            }
        }
    }

    fn run(&mut self, seconds: u64) {
        (0..seconds * STEPS_A_SECOND).for_each(|_| self.step());
    }

    fn has_applied(&self, commands: &[u64]) -> bool {
        commands.iter().all(|sent| self.applied.contains_key(sent))
    }
}

#[test]
fn commands_that_are_in_time_keep_their_order() {
    let mut leader = Leader::default();
    let imports = leader.import(1, 300, 30 * SECOND);
    leader.run(1);
    let renewal = leader.send_alone(5 * SECOND);
    leader.run(3);
    assert_eq!(leader.applied[&renewal].0, imports.len());
}

#[test]
fn a_late_command_passes_none_with_the_same_deadline() {
    let mut leader = Leader::default();
    leader.import(1, 50, 2 * SECOND);
    leader.run(1);
    leader.import(1, 187, 2 * SECOND);
    let late = leader.send_alone(2 * SECOND);
    leader.run(3);
    assert_eq!(leader.applied.len(), 237);
    assert!(!leader.has_applied(&[late]));
}

#[test]
fn a_command_that_becomes_late_while_it_waits_passes_although_urgent_ones_follow_it() {
    let mut leader = Leader { error: COST / 5, ..Leader::default() };
    leader.import(1, 220, 30 * SECOND);
    let first = leader.send_alone(2 * SECOND);
    for _ in 0..10 {
        leader.step();
    }
    let second = leader.send_alone(2 * SECOND);
    leader.run(3);
    assert!(leader.has_applied(&[first, second]));
    assert!(leader.applied[&first].0 < 220);
}

#[test]
fn the_command_of_due_passes_no_renewal_and_holds_up_none() {
    let mut leader = Leader::default();
    leader.import(1, 800, 30 * SECOND);
    leader.run(1);
    let patient_renewal = leader.send_alone(30 * SECOND);
    let expiry = leader.send(Proposer::Submit, Micros::MAX);
    leader.queued.back_mut().expect("queued").reply = Reply::Callback(Box::new(drop));
    let urgent_renewal = leader.send_alone(5 * SECOND);
    leader.run(8);
    let places = [urgent_renewal, patient_renewal, expiry].map(|sent| leader.applied[&sent].0);
    assert_eq!(places, [100, 801, 802]);
}

#[test]
fn a_flood_of_urgent_commands_at_most_doubles_a_wait_and_makes_no_command_late() {
    // The second import has time to spare for only a part of the flood's share.
    for (count, timeout) in [(300, 60 * SECOND), (600, 8 * SECOND)] {
        let mut leader = Leader::default();
        let imports = leader.import(1, count, timeout);
        for _ in 0..8 * STEPS_A_SECOND {
            for _ in 0..3 * STEP {
                leader.send_alone(SECOND);
            }
            leader.step();
        }
        assert!(leader.has_applied(&imports));
        let (place, time) = leader.applied[&imports[count - 1]];
        assert!(place > count + 100, "the flood has had a share: {place}");
        assert!(time <= 2 * count as u64 * COST);
    }
}

#[test]
fn renewals_pass_importers_that_fill_their_deadline_and_repeat_what_is_refused() {
    for error in [0, COST / 5] {
        let mut leader = Leader { error, ..Leader::default() };
        leader.import(1, 1200, 10 * SECOND);
        leader.run(1);

        let mut renewals = Vec::new();
        for step in 0..12 * STEPS_A_SECOND {
            leader.import(1, 2 * STEP, 10 * SECOND);
            // This importer has nothing in the queue, and its commands have used up most of their time.
            leader.import(2, 20, 2 * SECOND);
            if step % 5 == 0 {
                renewals.push(leader.send_alone(2 * SECOND));
            }
            leader.step();
        }
        leader.run(2);

        assert!(leader.has_applied(&renewals), "{error}");
    }
}

#[test]
fn a_busy_caller_gets_a_share_beside_an_importer_that_fills_its_deadline() {
    let mut leader = Leader::default();
    leader.import(1, 1200, 10 * SECOND);
    let mut urgent = Vec::new();
    for _ in 0..20 * STEPS_A_SECOND {
        leader.import(1, 2 * STEP, 10 * SECOND);
        urgent.extend(leader.import(2, 20, 2 * SECOND));
        leader.step();
    }
    urgent.retain(|sent| leader.has_applied(&[*sent]));
    assert!(urgent.len() > 200, "{} of 2,000", urgent.len());
}

#[test]
fn any_mixture_keeps_the_order_of_each_proposer_and_session() {
    let proposers = [
        Proposer::Submit,
        Proposer::Call,
        Proposer::Pipeline(1),
        Proposer::Connection(1),
        Proposer::Connection(2),
        Proposer::Peer(2, None),
    ];
    let mut passes = 0;
    for seed in 0..20 {
        let mut random = Random::named(seed, "passing", 0);
        let mut leader = Leader::default();
        leader.import(0, 200, 60 * SECOND);

        let mut sent = Vec::new();
        for _ in 0..60 {
            for _ in 0..random.below(8) {
                let proposer = proposers[random.below(6) as usize];
                let session = Some(random.below(8)).filter(|session| *session < 2);
                // Few commands are patient, since each one holds up the later ones of its proposer.
                let timeout = match random.below(30) {
                    0 => 30 * SECOND,
                    tenths => tenths * SECOND / 10,
                };
                sent.push((leader.send_in(session, proposer, timeout), proposer, session));
            }
            leader.step();
        }
        leader.run(5);

        sent.retain(|(number, ..)| leader.has_applied(&[*number]));
        for (nth, (later, proposer, session)) in sent.iter().enumerate() {
            for (earlier, other, other_session) in &sent[..nth] {
                if leader.applied[later] < leader.applied[earlier] {
                    passes += 1;
                    assert_ne!(proposer.stays_behind(), *other, "seed {seed}");
                    assert!(session.is_none() || session != other_session, "seed {seed}");
                }
            }
        }
    }

    assert!(passes > 100, "{passes}");
}
