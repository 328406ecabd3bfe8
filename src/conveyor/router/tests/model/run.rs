//! Runs a sequence on the router and on the model, and shortens one that fails.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};

use prost::Message;

use super::draw::{Draw, Step};
use super::records::{Mirror, Records};
use super::rules::Model;
use super::{reads, *};
use crate::proto::WatchedValue;
use crate::proto::watched_value::Value;
use crate::state_machine::Cause;

/// The error describes the difference.
pub(super) type Check = Result<(), String>;

pub(super) fn same<T: PartialEq + Debug>(what: &str, found: T, expected: T) -> Check {
    if found == expected { Ok(()) } else { Err(format!("{what}:\n   found {found:?}\nexpected {expected:?}")) }
}

/// The first record that differs.
fn same_mirror(what: &str, found: &Mirror, expected: &Mirror) -> Check {
    if found == expected {
        return Ok(());
    }
    let keys: BTreeSet<_> = found.keys().chain(expected.keys()).collect();
    keys.into_iter().try_for_each(|key| same(&format!("{what}, {key}"), found.get(key), expected.get(key)))
}

struct Run {
    at: ApplyContext,
    model: Model,
    /// Applies commands, and reports renewals.
    one: RouterStateMachine,
    /// Applies payloads, as nodes do, and does not report renewals.
    two: RouterStateMachine,
    /// Was `two` until the last restore, and has to lose everything of that state at the next.
    spare: RouterStateMachine,
    /// The records that a watcher has.
    watched: Mirror,
    /// Held views, with the records that they had.
    held: Vec<(Arc<RouterState>, Records)>,
}

pub(super) fn check(steps: &[Step]) -> Check {
    check_after(&[], steps)
}

/// The commands `before` only build the state.
pub(super) fn check_after(before: &[RouterCommand], steps: &[Step]) -> Check {
    let mut run = Run::new();
    (run.one, run.two) = (machine_after(before), machine_after(before));
    for command in before {
        run.at.index += 1;
        run.model.apply(&run.at, command);
    }
    run.watched = run.model.records.watched();
    for (nth, step) in steps.iter().enumerate() {
        run.step(step).map_err(|why| format!("step {nth}: {why}"))?;
    }
    for (view, records) in &run.held {
        same("a view that was held", &Records::of(view), records)?;
    }
    Ok(())
}

impl Run {
    fn new() -> Self {
        let at = ApplyContext { index: 0, term: 1, time_us: 1_000_000 };
        Self {
            at,
            model: Model::default(),
            one: RouterStateMachine::new(),
            two: RouterStateMachine::new(),
            spare: RouterStateMachine::new(),
            watched: Mirror::new(),
            held: Vec::new(),
        }
    }

    fn step(&mut self, step: &Step) -> Check {
        match step {
            Step::Apply(wait, command) => self.apply(*wait, command)?,
            Step::Due(wait) => {
                let time_us = self.at.time_us + wait;
                let due = self.model.due(time_us);
                for machine in [&self.one, &self.two] {
                    same("what is due", machine.due(time_us), due.clone())?;
                }
                match due {
                    Some(command) => self.apply(*wait, &command)?,
                    None => self.at.time_us = time_us,
                }
            }
            Step::Lead(wait) => {
                self.at.time_us += wait;
                (self.at.index, self.at.term) = (self.at.index + 1, self.at.term + 1);
                self.one.begin_term(&self.at);
                self.two.begin_term(&self.at);
                self.model.begin_term(&self.at);
            }
            Step::Restore => {
                let mut bytes = Vec::new();
                self.two.freeze().write(&mut bytes).map_err(|error| error.to_string())?;
                std::mem::swap(&mut self.two, &mut self.spare);
                self.two.restore(&mut &*bytes).map_err(|error| error.to_string())?;
            }
        }
        self.compare()
    }

    fn apply(&mut self, wait: u64, command: &RouterCommand) -> Check {
        self.at.time_us += wait;
        self.at.index += 1;
        let expected = self.model.apply(&self.at, command);
        let payload = encoded(command, &expected)?;

        let mut told = [Changes::recording(true), Changes::recording(false)];
        told.iter_mut().for_each(|changes| changes.begin(self.at.index, self.at.time_us));
        let response = self.one.apply_and_tell(&self.at, command.clone(), &mut told[0]);
        same("the answer", without_reasons(response.clone()), without_reasons(expected))?;

        let again = match payload {
            Some(bytes) => self.two.apply_payload(&self.at, &bytes, &mut told[1]),
            // Invalid here, but a newer release may propose it.
            None => Ok(self.two.apply_and_tell(&self.at, command.clone(), &mut told[1])),
        };
        same("the answer to bytes", again, Ok(response.clone()))?;
        remembered(&response)?;

        told.iter_mut().for_each(Changes::end);
        self.watch(command, &told)
    }

    /// The reported changes must be the changed records, once each, with cause and current value.
    fn watch(&mut self, command: &RouterCommand, told: &[Changes; 2]) -> Check {
        let before = std::mem::replace(&mut self.watched, self.model.records.watched());
        let now = &self.watched;
        let keys: BTreeSet<&String> = before.keys().chain(now.keys()).collect();
        let changed = keys.into_iter().filter(|key| before.get(*key) != now.get(*key));
        let changed = changed.map(|key| {
            let (before, now) = (before.get(key), now.get(key));
            (key.as_str(), (cause(command, before, now), now))
        });
        let mut expected: BTreeMap<&str, _> = changed.collect();

        for (changes, renewals) in told.iter().zip([true, false]) {
            let mut found = BTreeMap::new();
            for change in changes.iter() {
                let at = (change.index, change.time_us);
                same("where a change stands", at, (self.at.index, self.at.time_us))?;
                let value = change.value.as_deref().map(WatchedValue::decode);
                let value = value.transpose().map_err(|error| error.to_string())?;
                // A renewal at the same log time is reported although the record stays equal.
                let again = change.cause == Cause::Renewal && renews(command);
                if again && !expected.contains_key(&*change.key) {
                    same("a record that was renewed", value.as_ref(), now.get(&*change.key))?;
                    continue;
                }
                let twice = found.insert(change.key.to_string(), (change.cause, value));
                same("what was told of a record before", twice, None)?;
            }

            if !renewals {
                expected.retain(|_, (cause, _)| *cause != Cause::Renewal);
            }
            let found = found.iter().map(|(key, (cause, value))| (key.as_str(), (*cause, value.as_ref())));
            same("what watchers are told", &found.collect(), &expected)?;
        }
        Ok(())
    }

    fn compare(&mut self) -> Check {
        let (state, records) = (self.one.state(), &self.model.records);
        let found = Records::of(state);
        if found != *records {
            same_mirror("the state", &found.watched(), &records.watched())?;
            same("the state", &found, records)?;
        }

        reads::check(&self.model, state)?;
        same("the digest", self.one.digest(), self.one.recompute_digest())?;
        same("the digest of the other", self.two.digest(), self.one.digest())?;
        same("the other's state", self.two.state(), state)?;
        if self.at.index.is_multiple_of(8) {
            let consistent = [&self.one, &self.two].map(RouterStateMachine::is_consistent);
            same("whether all that is derived fits", consistent, [true, true])?;
            self.held.push((self.one.view(), records.clone()));
        }

        // Now, at the last moment of the next lease, and one microsecond after it.
        let last = self.at.time_us + self.model.until_next_deadline();
        for time_us in [self.at.time_us, last, last + 1] {
            same("what will be due", self.one.due(time_us), self.model.due(time_us))?;
            same("what will be due to the other", self.two.due(time_us), self.model.due(time_us))?;
        }
        Ok(())
    }
}

/// The payload; checks that bytes and JSON preserve the command. `None` if it cannot be proposed.
fn encoded(command: &RouterCommand, expected: &RouterResponse) -> Result<Option<Vec<u8>>, String> {
    let mut payload = Vec::new();
    if let Err(error) = RouterStateMachine::encode(command, &mut payload) {
        let shape = match &expected.outcome {
            Outcome::Rejected(Rejection::Invalid { field, .. }) => field,
            Outcome::Rejected(Rejection::LimitExceeded { which, .. }) => which,
            other => return Err(format!("{error}, but {other:?}")),
        };
        same("the field that is wrong", &error.field, shape)?;
        return Ok(None);
    }

    let decoded = RouterStateMachine::decode(&payload);
    same("the command from its bytes", decoded.as_ref(), Ok(command))?;
    let line = serde_json::to_string(command).map_err(|error| error.to_string())?;
    let parsed = json::parse_line(&line).map_err(|error| format!("{line}: {error:?}"))?;
    same("the command from its line", parsed.as_ref().map(|line| &line.command), Some(command))?;
    Ok(Some(payload))
}

/// Checks the encodings of a response.
fn remembered(response: &RouterResponse) -> Check {
    let bytes = RouterStateMachine::encode_response(response).ok_or("an answer that is not kept")?;
    let again = RouterResponse { duplicate: true, ..response.clone() };
    same("the answer as it is kept", RouterStateMachine::decode_response(&bytes), Some(again))?;
    // The follower then takes its own.
    let Some(bytes) = response.to_peer() else {
        return Ok(());
    };
    same("the answer to a peer", RouterResponse::from_peer(&bytes).as_ref(), Some(response))
}

fn without_reasons(mut response: RouterResponse) -> RouterResponse {
    if let Outcome::Rejected(Rejection::Invalid { why, .. }) = &mut response.outcome {
        why.clear();
    }
    response
}

/// A record without the fields that renewals change.
fn without_lease(value: &WatchedValue) -> WatchedValue {
    let mut value = value.clone();
    match &mut value.value {
        Some(Value::Service(service)) => service.lease = None,
        Some(Value::Sidecar(sidecar)) => (sidecar.lease, sidecar.timestamp) = (None, 0),
        _ => {}
    }
    value
}

fn renews(command: &RouterCommand) -> bool {
    use RouterCommand as C;
    let registers = matches!(command, C::RegisterService { .. } | C::RegisterSidecar { .. });
    registers || matches!(command, C::RenewLease { .. } | C::UpdateSidecarHeartbeat { .. })
}

/// The cause of a change: `Command` for the records that a command names, else `Cascade`.
fn cause(command: &RouterCommand, before: Option<&WatchedValue>, now: Option<&WatchedValue>) -> Cause {
    use RouterCommand as C;
    if before.map(without_lease) == now.map(without_lease) {
        return Cause::Renewal;
    }

    let expires = matches!(command, C::ExpireLeases { .. });
    let named = match now.or(before).and_then(|watched| watched.value.as_ref()) {
        Some(Value::Location(_)) => false,
        Some(Value::Assignment(_)) => {
            matches!(command, C::AssignPipeline { .. } | C::RevokePipeline { .. })
        }
        Some(Value::Group(_)) => {
            matches!(command, C::JoinGroup { .. } | C::LeaveGroup { .. } | C::AssignPartitions { .. })
        }
        Some(Value::Service(record)) => {
            let goes_along = expires && record.sidecar_id.is_some();
            !goes_along && !matches!(command, C::DeregisterSidecar { .. })
        }
        _ => true,
    };

    match (named, expires) {
        (false, _) => Cause::Cascade,
        (true, true) => Cause::Expired,
        (true, false) => Cause::Command,
    }
}

/// The sequence of a seed.
fn drawn(seed: u64, length: usize, met: &mut BTreeMap<String, u32>) -> Vec<Step> {
    let (mut draw, mut model) = (Draw::new(seed), Model::default());
    let mut at = ApplyContext { index: 0, term: 1, time_us: 1_000_000 };
    let mut steps = Vec::new();

    for _ in 0..length {
        let step = draw.step(&model);
        at.index += 1;
        match &step {
            Step::Apply(wait, command) => {
                at.time_us += wait;
                *met.entry(word(command, &model.apply(&at, command))).or_default() += 1;
            }
            Step::Due(wait) => {
                at.time_us += wait;
                model.due(at.time_us).map(|command| model.apply(&at, &command));
            }
            Step::Lead(wait) => {
                (at.term, at.time_us) = (at.term + 1, at.time_us + wait);
                model.begin_term(&at);
            }
            Step::Restore => {}
        }
        steps.push(step);
    }
    steps
}

/// The commands of a seed with their entries, all in one term.
pub(in crate::router) fn commands(seed: u64, count: usize) -> Vec<(ApplyContext, RouterCommand)> {
    let (mut draw, mut model) = (Draw::new(seed), Model::default());
    let mut at = ApplyContext { index: 0, term: 1, time_us: 1_000_000 };
    let mut commands = Vec::new();

    while commands.len() < count {
        let command = match draw.step(&model) {
            Step::Apply(wait, command) => {
                at.time_us += wait;
                Some(command)
            }
            Step::Due(wait) => {
                at.time_us += wait;
                model.due(at.time_us)
            }
            Step::Lead(_) | Step::Restore => None,
        };
        if let Some(command) = command {
            at.index += 1;
            model.apply(&at, &command);
            commands.push((at, command));
        }
    }
    commands
}

fn fails(steps: &[Step]) -> Option<String> {
    let result = catch_unwind(AssertUnwindSafe(|| check(steps)));
    let panicked = |_| Err("a panic, see above".into());
    result.unwrap_or_else(panicked).err()
}

/// Removes steps as long as the sequence still fails.
fn shorten(mut steps: Vec<Step>) -> Vec<Step> {
    let mut before = usize::MAX;
    while steps.len() < before {
        before = steps.len();
        for nth in (0..steps.len()).rev() {
            let mut fewer = steps.clone();
            fewer.remove(nth);
            if fails(&fewer).is_some() {
                steps = fewer;
            }
        }
    }
    steps
}

/// The outcome of a command in a word.
fn word(command: &RouterCommand, response: &RouterResponse) -> String {
    let outcome = match &response.outcome {
        Outcome::Applied(_) => "applied",
        Outcome::Unchanged(_) => "unchanged",
        Outcome::Rejected(rejection) => rejection.reason(),
    };
    format!("{} {outcome}", command.name())
}

#[test]
fn the_router_follows_its_rules() {
    let seeds = std::env::var("CONVEYOR_ROUTER_SEEDS").ok();
    let seeds = seeds.map_or(60, |count| count.parse().expect("a number of seeds"));
    let mut met = BTreeMap::new();
    for seed in 0..seeds {
        let length = if seed % 20 == 0 { 500 } else { 50 };
        let steps = drawn(seed, length, &mut met);
        if fails(&steps).is_some() {
            let steps = shorten(steps);
            let why = fails(&steps).expect("it fails");
            let steps: Vec<_> = steps.iter().map(|step| format!("{step:?}\n")).collect();
            panic!("seed {seed}, {why}\n{}", steps.concat());
        }
    }
    assert!(met.len() > 75, "too little was met: {met:#?}");
}
