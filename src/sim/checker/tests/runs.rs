//! Histories of simulated clusters pass; a broken state machine and a node that answers wrongly are
//! found.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;

use super::super::history::Outcome;
use super::super::search::{Verdict, search};
use super::super::{STEPS, replay};
use super::*;
use crate::error::ProposeError;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::context::{ContextParts, NodeContext};
use crate::node::inbox::Queues;
use crate::node::options::NodeOptions;
use crate::node::proposal::pending::PendingProposal;
use crate::node::start::one_thread::simulated_context;
use crate::node::untyped::response::AnyResponse;
use crate::sim::clients::{Clients, Route};
use crate::sim::invariants::Invariants;
use crate::sim::world::World;
use crate::sim::{Plan, RegisterCommand, RegisterWorkload, Registers, SimOptions, Workload, simulate};
use crate::state_machine::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};
use crate::types::random::Random;
use crate::types::test_tier::by_tier;
use crate::types::{Incarnation, Micros, ReplicaId};

fn options(seed: u64, chaos_us: Micros) -> SimOptions {
    SimOptions { chaos_us, truth_every: by_tier(97, 7), ..SimOptions::new(seed) }
}

#[test]
fn registers_are_linearizable_through_the_faults() {
    let mut acked = 0;
    for seed in [4_007, 4_004, 4_033].into_iter().take(by_tier(1, 3)) {
        let report = simulate(RegisterWorkload, &options(seed, 2_000_000));
        acked += report.unwrap_or_else(|failure| panic!("{failure}")).acked;
    }
    assert!(acked > by_tier(100, 300), "{acked}");
}

/// The histories contain every kind of operation and outcome, real concurrency and retries, and each
/// key is short enough for the search.
#[test]
fn histories_of_runs_cover_every_kind_of_operation() {
    let mut kinds: BTreeMap<String, u64> = BTreeMap::new();
    let mut seen = |kind: &str| *kinds.entry(kind.to_owned()).or_default() += 1;
    for seed in [4_004, 4_032, 4_036] {
        let mut world = World::new(RegisterWorkload, Plan::draw(&options(seed, 2_000_000)));
        world.run(2_000_000, |_| false).expect("no violation");
        let (history, reads) = world.clients.seen();

        let mut last_answer = 0;
        let mut writes = BTreeMap::new();
        for one in &history.operations {
            match one.outcome {
                Outcome::Answered(Answer::Set(true), _) => seen("set"),
                Outcome::Answered(Answer::Set(false), _) => seen("not set"),
                Outcome::Answered(Answer::Value(_), _) => seen("value"),
                Outcome::Answered(Answer::Done, _) => seen("done"),
                Outcome::Refused => seen("refused"),
                Outcome::Unknown => seen("unknown"),
            }
            if one.invoked < last_answer {
                seen("concurrent");
            }
            last_answer = last_answer.max(one.answered_at().unwrap_or(0));
            if let Action::Write(new) = one.action
                && writes.insert(new, one.id).is_some()
            {
                seen("tried again");
            }
        }

        reads.all().iter().for_each(|_| seen("local read"));
        let nodes: std::collections::BTreeSet<_> = reads.all().iter().map(|one| one.node).collect();
        nodes.iter().skip(1).for_each(|_| seen("local read at another node"));

        for operations in history.by_key().values() {
            assert_eq!(search(operations, STEPS), Verdict::Linearizable);
        }
        assert_eq!(world.clients.check_history(&world.invariants), Ok(()));
    }

    for kind in [
        "set",
        "not set",
        "value",
        "done",
        "refused",
        "unknown",
        "concurrent",
        "tried again",
        "local read",
        "local read at another node",
    ] {
        assert!(kinds.get(kind).is_some_and(|count| *count > 1), "{kind}: {kinds:?}");
    }
}

/// A bug of a state machine; the same on every node, so that no digest shows it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    /// Reads are answered from a copy that is renewed at every twentieth command.
    StaleReads,
    /// A compare-and-set compares with that copy.
    StaleCompare,
    /// Some writes are lost.
    LostWrite,
    /// Some writes are applied again after the next command on their register.
    WrittenTwice,
    /// Local reads see the copy.
    StaleView,
}

#[derive(Clone)]
struct Broken {
    flaw: Flaw,
    registers: Registers,
    copy: Registers,
    pending: Option<RegisterCommand>,
}

impl StateMachine for Broken {
    type Command = RegisterCommand;
    type Response = Answer;
    type View = OrdMap<u64, u64>;

    fn encode(command: &RegisterCommand, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Registers::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<RegisterCommand, CommandError> {
        Registers::decode(payload)
    }

    fn apply(&mut self, context: &ApplyContext, command: RegisterCommand) -> Answer {
        if context.index.is_multiple_of(20) {
            self.copy = self.registers.clone();
        }

        let is_write = matches!(command.action, Action::Write(_));
        let is_struck = is_write && command.id % 30 < 5;
        if is_struck && self.flaw == Flaw::LostWrite {
            return Answer::Done;
        }

        let again = self.pending.take_if(|pending| pending.key == command.key);
        let answer = self.registers.apply(context, command);
        if let Some(again) = again {
            self.registers.apply(context, again);
        }
        if is_struck && self.flaw == Flaw::WrittenTwice {
            self.pending = Some(command);
        }

        let stale = match command.action {
            Action::Read => self.flaw == Flaw::StaleReads,
            Action::CompareAndSet { .. } => self.flaw == Flaw::StaleCompare,
            _ => false,
        };
        let before = self.copy.view().get(&command.key).copied().unwrap_or(0);
        if stale {
            return command.action.apply(before).1;
        }
        answer
    }

    fn view(&self) -> Arc<OrdMap<u64, u64>> {
        match self.flaw {
            Flaw::StaleView => self.copy.view(),
            _ => self.registers.view(),
        }
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.registers.freeze()
    }

    fn restore(&mut self, reader: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        self.registers.restore(reader)
    }

    fn digest(&self) -> u128 {
        self.registers.digest()
    }
}

struct BrokenWorkload(Flaw);

impl Workload for BrokenWorkload {
    type Machine = Broken;

    fn machine(&self) -> Broken {
        Broken { flaw: self.0, registers: Registers::default(), copy: Registers::default(), pending: None }
    }

    fn command(&self, id: u64, random: &mut Random) -> RegisterCommand {
        RegisterWorkload.command(id, random)
    }

    fn again(&self, id: u64, command: &RegisterCommand) -> Option<RegisterCommand> {
        RegisterWorkload.again(id, command)
    }

    fn observes(&self, command: &RegisterCommand) -> Option<Observation> {
        RegisterWorkload.observes(command)
    }

    fn answers(&self, response: &Answer) -> Answer {
        RegisterWorkload.answers(response)
    }

    fn shows(&self, view: &OrdMap<u64, u64>, key: u64) -> Option<u64> {
        RegisterWorkload.shows(view, key)
    }
}

/// How long a run without faults takes.
const CALM: Micros = 1_200_000;

/// A run without faults; whether the search and the replay reject its history.
fn rejected(flaw: Flaw) -> (bool, bool) {
    let options = SimOptions { truth_every: 1_000, ..options(4_036, CALM) };
    let mut plan = Plan::draw(&options);
    plan.rates.heal();
    // Often enough that operations overlap.
    plan.rates.proposals = 10..5_000;
    plan.strikes.clear();
    let mut world = World::new(BrokenWorkload(flaw), plan);
    world.run(by_tier(1_500_000, 3_000_000), |_| false).expect("nothing else sees it");
    let (history, reads) = world.clients.seen();
    let wrong = |all: &Vec<_>| matches!(search(all, STEPS), Verdict::Violation(_));
    let searched = history.by_key().values().any(wrong);
    let replay = replay::check(history, reads.all(), |id| world.invariants.position(id));
    let why = world.clients.check_history(&world.invariants).expect_err("the flaw");
    assert!(why.starts_with("linearizability: "), "{why}");
    (searched, replay.is_err())
}

#[test]
fn a_state_machine_with_the_same_bug_everywhere_fails_both_checks() {
    for flaw in [Flaw::StaleReads, Flaw::StaleCompare, Flaw::LostWrite, Flaw::WrittenTwice] {
        assert_eq!(rejected(flaw), (true, true), "{flaw:?}");
    }
}

#[test]
fn a_stale_view_fails_the_replay() {
    assert_eq!(rejected(Flaw::StaleView), (false, true));
}

#[test]
fn a_run_that_is_not_linearizable_fails() {
    let failure = simulate(BrokenWorkload(Flaw::StaleReads), &options(4_007, 2_000_000)).expect_err("stale reads");
    assert!(failure.what.contains("is not linearizable"), "{failure}");
}

/// Clients, and a node that answers as the test wants.
struct Rig {
    clients: Clients<RegisterWorkload>,
    invariants: Invariants,
    context: Arc<NodeContext>,
    route: Route,
}

impl Rig {
    fn new() -> Self {
        let me = ReplicaId::new(1, Incarnation::default());
        let state = ReplicaState::new(Registers::default());
        let context = simulated_context(me, state, Default::default(), NodeOptions::default(), ContextParts::default());
        Self {
            clients: Clients::new(1, &Default::default()),
            invariants: Invariants::new(false),
            route: Route::Direct,
            context: Arc::new(context),
        }
    }

    fn propose(&mut self) -> PendingProposal {
        let (workload, invariants) = (&RegisterWorkload, &mut self.invariants);
        self.clients.propose(workload, invariants, &self.context, 1, 5, self.route).expect("a valid command");
        let mut queues = Queues::default();
        self.context.inbox.take(&mut queues);
        queues.proposals.pop().expect("what was proposed")
    }

    fn poll(&mut self) -> Result<(), String> {
        self.clients.poll(&RegisterWorkload, &mut self.invariants, 1, 6)
    }

    /// The command becomes the entry `at` of the committed log.
    fn commit(&mut self, at: u64, proposal: &PendingProposal) {
        let item = crate::sim::invariants::disk_image::ChainEntry {
            term: 1,
            hash: at,
            time_us: at,
            is_large: false,
            command: Some(xxhash_rust::xxh3::xxh3_64(&proposal.payload)),
            session: crate::sim::invariants::sessions::SessionEffect::None,
        };
        self.invariants.commit(self.context.me, 1, at, &item).expect("new and proposed");
    }
}

#[test]
fn a_follower_is_held_to_each_certainty() {
    let response = || Ok(Some(AnyResponse::new(Answer::Done)));
    let applied = || Err(ProposeError::AnswerNotKept);
    let refused = || Err(ProposeError::Deadline);
    let unknown = || Err(ProposeError::Unknown { index: 0, term: 0 });
    // The follower's own state stays empty.
    for (route, is_committed, answer, complaint) in [
        (Route::Forward, true, response(), Some("shows its state")),
        (Route::Relay, true, response(), None),
        (Route::Relay, false, response(), Some("is not committed")),
        (Route::Forward, true, applied(), None),
        (Route::Forward, false, applied(), Some("is not committed")),
        (Route::Forward, true, refused(), Some("was told")),
        (Route::Forward, false, refused(), None),
        (Route::Forward, true, unknown(), None),
    ] {
        let mut rig = Rig { route, ..Rig::new() };
        let proposal = rig.propose();
        if is_committed {
            rig.commit(1, &proposal);
        }

        proposal.answer(answer);
        match (rig.poll(), complaint) {
            (Err(why), Some(complaint)) => assert!(why.contains(complaint), "{why}"),
            other => assert_eq!(other, (Ok(()), None)),
        }
    }
}

#[test]
fn a_command_that_takes_effect_although_all_attempts_were_refused_is_found() {
    let mut rig = Rig::new();
    let proposal = rig.propose();
    rig.invariants.attempt(1);
    assert_eq!(rig.invariants.refuse_attempt(1, String::new()), Ok(()));
    rig.invariants.attempt(1);
    rig.invariants.attempt(1);
    rig.commit(1, &proposal);
    assert_eq!(rig.invariants.refuse_attempt(1, String::new()), Ok(()));
    assert!(rig.invariants.refuse_attempt(1, String::new()).is_err());
}

#[test]
fn an_answer_before_the_commit_is_found() {
    let mut rig = Rig::new();
    rig.propose().answer(Ok(Some(AnyResponse::new(Answer::Done))));
    let why = rig.poll().expect_err("nothing is committed");
    assert!(why.contains("was answered and is not committed"), "{why}");
}

#[test]
fn a_node_that_answers_before_it_shows_is_found() {
    let mut rig = Rig::new();
    let proposal = rig.propose();
    rig.commit(1, &proposal);
    proposal.answer(Ok(Some(AnyResponse::new(Answer::Done))));
    let why = rig.poll().expect_err("the view is empty");
    assert!(why.contains("shows its state after number 0"), "{why}");
}
