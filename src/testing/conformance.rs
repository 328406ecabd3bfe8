//! The conformance test of the rules that both kinds of state machine share.

use std::fmt::Debug;
use std::io::{self, Read};
use std::time::Duration;

use super::rules::{Checked, Rule, Violation};
use super::watched::Watched;
use crate::config::limits::MAX_LARGE_COMMAND;
use crate::state_machine::{ApplyContext, Changes, StateMachine, with_second_pass};

/// Views and snapshots are checked at about this many places among the commands.
const PLACES: usize = 6;
/// Two runs are this far apart, so that a state machine that reads a clock gets another time.
const PAUSE: Duration = Duration::from_millis(10);
/// Timers are looked for after 1, 2, 4 and more seconds, up to about a year.
const DOUBLINGS: u32 = 25;

/// Checks a state machine against the rules of [`StateMachine`]: determinism, the encoding of commands and responses,
/// views, snapshots, digests, watches and timers. It runs the newest version, and needs no node and no runtime.
///
/// `new` makes an empty state machine. `commands` are valid commands, which are applied in this order; include each
/// kind, and some that the state machine rejects. `read` returns the whole state in a form that can be compared.
///
/// ```
/// use conveyor_raft::testing::check_state_machine;
/// # use conveyor_raft::testing::example::Map;
///
/// let commands = [("sky", "blue"), ("grass", "green"), ("sky", "grey")];
/// let commands = commands.map(|(key, value)| (key.into(), value.into()));
/// check_state_machine(Map::default, commands, |state| state.clone())?;
/// # Ok::<(), conveyor_raft::testing::Violation>(())
/// ```
///
/// # Errors
/// The first rule that is broken, with the command or the step that shows it.
///
/// # Panics
/// If `read` finds the same state before and after every command, since the check would then show nothing.
pub fn check_state_machine<S, T>(
    new: impl Fn() -> S,
    commands: impl IntoIterator<Item = S::Command>,
    read: impl Fn(&S::View) -> T,
) -> Result<(), Violation>
where
    S: StateMachine<Response: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    Reference::check(&|| Ok(new()), commands.into_iter().collect(), &read).map(drop)
}

/// One run of the sample commands, with which all other ways to the same state are compared.
pub(super) struct Reference<'a, S: StateMachine, T> {
    new: &'a dyn Fn() -> Checked<S>,
    pub(super) read: &'a dyn Fn(&S::View) -> T,
    pub(super) payloads: Vec<Vec<u8>>,
    pub(super) responses: Vec<S::Response>,
    /// The state and its digest after each number of commands, from none on.
    pub(super) states: Vec<(T, u128)>,
}

/// The entry before the first command.
const FOUNDING: ApplyContext = ApplyContext { index: 1, term: 1, time_us: 1_700_000_000_000_000 };

/// Takes a new state machine to its newest version, as the first entry of a cluster does.
pub(super) fn upgraded<S: StateMachine>(mut machine: S) -> S {
    for version in 2..=*S::VERSIONS.end() {
        machine.upgrade(&FOUNDING, version, &mut Changes::disabled());
    }
    machine
}

/// The entry of the command at position `nth`, counted from 0. Log time advances by a second for each.
pub(super) fn context(nth: usize) -> ApplyContext {
    let index = nth as u64 + 2;
    ApplyContext { index, term: 1, time_us: (1_700_000_000 + index) * 1_000_000 }
}

impl<'a, S, T> Reference<'a, S, T>
where
    S: StateMachine<Response: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    /// Makes the reference run, and checks all shared rules against it.
    pub(super) fn check(
        new: &'a dyn Fn() -> Checked<S>,
        commands: Vec<S::Command>,
        read: &'a dyn Fn(&S::View) -> T,
    ) -> Checked<Self> {
        let payloads = commands.iter().enumerate().map(encode::<S>);
        let mut this =
            Self { new, read, payloads: payloads.collect::<Checked<_>>()?, responses: Vec::new(), states: Vec::new() };

        Rule::Determinism.guard("while it applied the commands", || this.record())?;
        assert!(
            this.states.iter().any(|state| state.0 != this.states[0].0),
            "give commands that change the state, and a function that reads it"
        );

        std::thread::sleep(PAUSE);
        Rule::Determinism
            .guard("in a second run", || this.replay(&mut this.after(0)?, 0, Rule::Determinism, "in a second run"))?;
        Rule::Encoding.guard("with the original commands", || this.originals(commands))?;
        Rule::Encoding.guard("with a response", || this.encoded_responses())?;
        this.digests()?;
        if S::TELLS_CHANGES {
            Rule::Watch.guard("with a watcher", || this.watch())?;
        }

        let last = this.payloads.len();
        let places = (0..last).step_by(last.div_ceil(PLACES)).chain([last]);
        for count in places.clone() {
            let when = format!("with the snapshot after {count} commands");
            Rule::Snapshot.guard(&when, || this.view_and_snapshot(count))?;
        }
        for count in places {
            Rule::Timers.guard(&format!("after {count} commands"), || this.timers(count))?;
        }
        Ok(this)
    }

    fn record(&mut self) -> Checked {
        let mut machine = self.after(0)?;
        self.states.push(self.state(&machine));
        for nth in 0..self.payloads.len() {
            self.responses.push(self.apply(&mut machine, nth)?);
            self.states.push(self.state(&machine));
        }
        Ok(())
    }

    fn state(&self, machine: &S) -> (T, u128) {
        ((self.read)(&machine.view()), machine.digest())
    }

    /// Applies a command from its bytes, as a node does.
    fn apply(&self, machine: &mut S, nth: usize) -> Checked<S::Response> {
        let payload = &self.payloads[nth];
        let changes = &mut Changes::disabled();
        let applied = machine.apply_payload(&context(nth), payload, changes);
        Rule::Encoding.works("decode", applied)
    }

    /// Requires the state after `count` commands.
    pub(super) fn expect(&self, machine: &S, count: usize, rule: Rule, when: &str) -> Checked {
        let (state, digest) = self.state(machine);
        let expected = &self.states[count];
        let what = |subject| format!("{when}, {subject} after {count} commands");
        rule.equal(&what("the state"), &state, &expected.0)?;
        Rule::Digest.equal(&what("the digest"), &digest, &expected.1)
    }

    /// Applies the commands from position `from` on, and requires the responses and states of the reference.
    pub(super) fn replay(&self, machine: &mut S, from: usize, rule: Rule, when: &str) -> Checked {
        self.expect(machine, from, rule, when)?;
        for (nth, expected) in self.responses.iter().enumerate().skip(from) {
            let response = self.apply(machine, nth)?;
            let what = format!("{when}, the response to command {}", nth + 1);
            rule.equal(&what, &response, expected)?;
            // Sessions store these bytes, so they are part of the replicated state.
            let [got, expected] = [&response, expected].map(S::encode_response);
            rule.equal(&format!("{what}, encoded,"), &got, &expected)?;
            self.expect(machine, nth + 1, rule, when)?;
        }
        Ok(())
    }

    fn originals(&self, commands: Vec<S::Command>) -> Checked {
        let mut machine = self.after(0)?;
        let when = "with commands that were never encoded";
        for (nth, command) in commands.into_iter().enumerate() {
            let response = machine.apply(&context(nth), command);
            let what = format!("{when}, the response to command {}", nth + 1);
            Rule::Encoding.equal(&what, &response, &self.responses[nth])?;
            self.expect(&machine, nth + 1, Rule::Encoding, when)?;
        }
        Ok(())
    }

    /// Bytes are compared, since a decoded response may say that it is a repetition.
    fn encoded_responses(&self) -> Checked {
        for (response, number) in self.responses.iter().zip(1..) {
            let encoded = S::encode_response(response);
            let mut written = Vec::new();
            let written = S::write_response(response, &mut written).then_some(written);
            Rule::Encoding.equal(
                &format!("the response to command {number}, by `write_response`,"),
                &written,
                &encoded,
            )?;

            let Some(bytes) = encoded else {
                continue;
            };
            let again = S::decode_response(&bytes).and_then(|decoded| S::encode_response(&decoded));
            let what = format!("the response to command {number}, decoded and encoded again,");
            Rule::Encoding.equal(&what, &again, &Some(bytes))?;
        }
        Ok(())
    }

    /// A constant digest is allowed: it turns the comparison of replicas off.
    fn digests(&self) -> Checked {
        if self.states.iter().all(|state| state.1 == self.states[0].1) {
            return Ok(());
        }
        for (pair, number) in self.states.windows(2).zip(1..) {
            let found = format!("command {number} changed the state and not its digest");
            Rule::Digest.require(pair[0].0 == pair[1].0 || pair[0].1 != pair[1].1, found)?;
        }
        Ok(())
    }

    /// A new state machine that has applied `count` commands.
    fn after(&self, count: usize) -> Checked<S> {
        let mut machine = upgraded((self.new)()?);
        (0..count).try_for_each(|nth| self.apply(&mut machine, nth).map(drop))?;
        Ok(machine)
    }

    fn watch(&self) -> Checked {
        let mut watched = Watched::new((self.new)()?)?;
        for version in 2..=*S::VERSIONS.end() {
            watched.upgrade(&FOUNDING, version)?;
        }
        for (nth, payload) in self.payloads.iter().enumerate() {
            let what = format!("command {}", nth + 1);
            let response = watched.apply(&context(nth), payload, &what)?;
            let what = format!("with a watcher, the response to {what}");
            Rule::Determinism.equal(&what, &response, &self.responses[nth])?;
            self.expect(&watched.machine, nth + 1, Rule::Determinism, "with a watcher")?;
            if nth.is_multiple_of(self.payloads.len().div_ceil(PLACES)) {
                watched.check_scans()?;
            }
        }
        watched.check_scans()
    }

    /// Begins a term after `count` commands and lets time pass, on a watched replica and on one from its snapshot.
    fn timers(&self, count: usize) -> Checked {
        let mut watched = Watched::new(self.after(count)?)?;
        let mut restored = (self.new)()?;
        let mut bytes = Vec::new();
        Rule::Snapshot.works("write", watched.machine.freeze().write(&mut bytes))?;
        let result = with_second_pass(|_| restored.restore(&mut bytes.as_slice()));
        Rule::Snapshot.works("restore", result)?;

        let mut at = ApplyContext { term: 2, ..context(count) };
        let times = (0..=DOUBLINGS).map(move |nth| at.time_us + (1_000_000 << nth));
        let first_due = |machine: &S| times.clone().find(|time| machine.due(*time).is_some());
        let first = first_due(&watched.machine);
        Rule::Timers.equal(
            "after a restore, the first time at which a command is due",
            &first_due(&restored),
            &first,
        )?;
        if let Some(time_us) = first {
            self.overtaken(count, ApplyContext { time_us, ..at })?;
        }

        let same = |what: &str, one: &S, other: &S| {
            let what = format!("on a restored replica, the state with its digest after {what}");
            Rule::Determinism.equal(&what, &self.state(one), &self.state(other))
        };
        watched.begin_term(&at)?;
        restored.begin_term_and_tell(&at, &mut Changes::disabled());
        same("`begin_term`", &restored, &watched.machine)?;

        for time_us in times {
            if let Some(payload) = due(&watched.machine, time_us)? {
                at.index += 1;
                at.time_us = time_us;
                watched.apply(&at, &payload, DUE)?;
                let applied = restored.apply_payload(&at, &payload, &mut Changes::disabled());
                Rule::Encoding.works("decode", applied)?;
                same(DUE, &restored, &watched.machine)?;
            }
        }
        Ok(())
    }

    /// A command from `due` enters the log behind a copy of itself, a new term, or commands that renew its leases.
    fn overtaken(&self, count: usize, mut at: ApplyContext) -> Checked {
        let time_us = at.time_us;
        let mut next = || {
            at.index += 1;
            at
        };

        for by in [Overtaker::Itself, Overtaker::Term, Overtaker::Commands] {
            let mut watched = Watched::new(self.after(count)?)?;
            let Some(payload) = due(&watched.machine, time_us)? else {
                continue;
            };

            match by {
                Overtaker::Itself => drop(watched.apply(&next(), &payload, DUE)?),
                Overtaker::Term => watched.begin_term(&next())?,
                Overtaker::Commands => {
                    for payload in &self.payloads[..count] {
                        watched.apply(&next(), payload, "a repeated command")?;
                    }
                }
            }
            if watched.machine.due(time_us).is_some() {
                continue;
            }

            let records = watched.copy.clone();
            let before = self.state(&watched.machine).0;
            watched.apply(&next(), &payload, DUE)?;
            let once = self.state(&watched.machine).0;
            watched.apply(&next(), &payload, DUE)?;
            // A state that counts its entries changes with each, and then only its records tell.
            let counts = once != self.state(&watched.machine).0;
            let found = format!("when nothing was due any more, {DUE} changed {before:?} to {once:?}");
            Rule::Timers.require(records == watched.copy && (once == before || counts), found)?;
        }
        Ok(())
    }

    /// Takes a view and a snapshot after `count` commands, and uses them after all the others, as a node does.
    fn view_and_snapshot(&self, count: usize) -> Checked {
        let mut machine = self.after(count)?;
        let last = self.payloads.len();
        let view = machine.view();
        let frozen = machine.freeze();
        (count..last).try_for_each(|nth| self.apply(&mut machine, nth).map(drop))?;

        let what = format!("after later commands, the view of the state after {count} commands");
        Rule::View.equal(&what, &(self.read)(&view), &self.states[count].0)?;
        drop(view);

        let mut bytes = Vec::new();
        Rule::Snapshot.works("write", frozen.write(&mut bytes))?;

        // A store may be left incomplete: the node imports again.
        if !S::INTERNALS.on_disk && !bytes.is_empty() {
            let restored = machine.restore(&mut bytes[..bytes.len() / 2].chain(Failing));
            Rule::Snapshot.require(restored.is_err(), "`restore` ignored an error of its reader")?;
            self.expect(&machine, last, Rule::Snapshot, "after a `restore` that failed")?;
        }

        for (mut machine, when) in
            [((self.new)()?, "restored into a new state machine"), (machine, "restored over a later state")]
        {
            let mut unread = bytes.as_slice();
            let result = with_second_pass(|_| {
                unread = bytes.as_slice();
                machine.restore(&mut unread)
            });
            Rule::Snapshot.works("restore", result)?;
            Rule::Snapshot.require(unread.is_empty(), "`restore` left bytes unread")?;
            self.replay(&mut machine, count, Rule::Snapshot, when)?;
        }
        Ok(())
    }
}

const DUE: &str = "the command from `due`";

enum Overtaker {
    Itself,
    Term,
    Commands,
}

/// The encoded command that is due.
fn due<S: StateMachine>(machine: &S, time_us: u64) -> Checked<Option<Vec<u8>>> {
    let Some(command) = machine.due(time_us) else {
        return Ok(None);
    };
    let mut payload = Vec::new();
    let decoded = S::encode(&command, &mut payload).and_then(|()| S::decode(&payload));
    decoded.map_err(|error| Rule::Encoding.broken(format!("{DUE} does not: {error}")))?;
    Ok(Some(payload))
}

fn encode<S: StateMachine>((nth, command): (usize, &S::Command)) -> Checked<Vec<u8>> {
    const BEFORE: &[u8] = b"envelope";
    let rule = Rule::Encoding;
    let number = nth + 1;
    let mut out = BEFORE.to_vec();
    rule.guard(&format!("with command {number}"), || rule.works("encode", S::encode(command, &mut out)))?;
    let overwritten = || rule.broken("`encode` changed what its buffer held, instead of appending");
    let payload = out.strip_prefix(BEFORE).ok_or_else(overwritten)?;

    let found = format!("command {number} takes more than {MAX_LARGE_COMMAND} bytes");
    rule.require(payload.len() <= MAX_LARGE_COMMAND, found)?;
    rule.guard(&format!("with command {number}"), || rule.works("decode", S::decode(payload).map(drop)))?;

    // The client edge decodes whatever a client sends.
    for len in [0, payload.len() / 2, payload.len().saturating_sub(1)] {
        let when = format!("when `decode` got the first {len} bytes of command {number}");
        rule.guard(&when, || Ok(S::decode(&payload[..len]).is_ok()))?;
    }
    Ok(payload.to_vec())
}

/// The rest of a snapshot on a disk that fails.
struct Failing;

impl Read for Failing {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("the check makes this read fail"))
    }
}
