//! A state machine with a watcher, for the conformance test.

use std::collections::BTreeMap;

use super::rules::{Checked, Rule};
use crate::state_machine::{ApplyContext, Changes, StateMachine};

/// Scans are checked at about this many keys.
const KEYS: usize = 8;

type Record = (String, Vec<u8>);

/// Applies entries, and requires after each that the watcher's copy equals the state.
pub(super) struct Watched<S> {
    pub(super) machine: S,
    /// Empty if the state machine cannot be watched.
    pub(super) copy: BTreeMap<String, Vec<u8>>,
}

impl<S: StateMachine> Watched<S> {
    pub(super) fn new(machine: S) -> Checked<Self> {
        let copy = scan(&machine, "/", None, usize::MAX)?.into_iter().collect();
        Ok(Self { machine, copy })
    }

    pub(super) fn apply(&mut self, at: &ApplyContext, payload: &[u8], what: &str) -> Checked<S::Response> {
        let applied = self.follow(at, what, |machine, changes| machine.apply_payload(at, payload, changes));
        Rule::Encoding.works("decode", applied?)
    }

    pub(super) fn begin_term(&mut self, at: &ApplyContext) -> Checked {
        self.follow(at, "`begin_term`", |machine, changes| machine.begin_term_and_tell(at, changes))
    }

    pub(super) fn upgrade(&mut self, at: &ApplyContext, version: u16) -> Checked {
        self.follow(at, "`upgrade`", |machine, changes| machine.upgrade(at, version, changes))
    }

    fn follow<R>(
        &mut self,
        at: &ApplyContext,
        what: &str,
        entry: impl FnOnce(&mut S, &mut Changes) -> R,
    ) -> Checked<R> {
        if !S::TELLS_CHANGES {
            return Ok(entry(&mut self.machine, &mut Changes::disabled()));
        }

        let mut changes = Changes::recording(true);
        changes.begin(at.index, at.time_us);
        let result = entry(&mut self.machine, &mut changes);
        changes.end();

        for (nth, change) in changes.iter().enumerate() {
            let key = change.key.into_owned();
            let prefixes = if changes.is_deferred(nth) { S::INTERNALS.deferred_prefixes } else { &["/"] };
            let found = format!("{what} reported the key {key:?}, which starts with none of {prefixes:?}");
            Rule::Watch.require(prefixes.iter().any(|prefix| key.starts_with(prefix)), found)?;
            match change.value {
                Some(value) => self.copy.insert(key, value.into_owned()),
                None => self.copy.remove(&key),
            };
        }

        let state = BTreeMap::from_iter(scan(&self.machine, "/", None, usize::MAX)?);
        let mut keys = state.keys().chain(self.copy.keys());
        if let Some(key) = keys.find(|key| self.copy.get(*key) != state.get(*key)) {
            let what = format!("after {what}, the watcher's copy of {key:?}");
            Rule::Watch.equal(&what, &self.copy.get(key), &state.get(key))?;
        }
        Ok(result)
    }

    /// Scans as watchers do: below a prefix, and in parts.
    pub(super) fn check_scans(&self) -> Checked {
        let keys = |prefix: &str, after: Option<&str>, limit| -> Checked<Vec<String>> {
            Ok(scan(&self.machine, prefix, after, limit)?.into_iter().map(|(key, _)| key).collect())
        };

        let some = self.copy.keys().step_by(self.copy.len() / KEYS + 1);
        let parents = some.clone().filter_map(|key| Some(&key[..=key.rfind('/')?]));
        for prefix in some.map(String::as_str).chain(parents).chain(["/"]) {
            let all = keys(prefix, None, usize::MAX)?;
            let what = format!("the scan of {prefix:?}");
            let mut sorted = Vec::from_iter(&all);
            sorted.sort();
            let expected = self.copy.keys().filter(|key| key.starts_with(prefix));
            Rule::Watch.equal(&what, &sorted, &expected.collect())?;

            for (nth, key) in all.iter().enumerate().step_by(all.len() / KEYS + 1) {
                let (first, rest) = all.split_at(nth + 1);
                let stopped = keys(prefix, None, first.len())?;
                Rule::Watch.equal(&format!("{what}, stopped at {key:?},"), &&*stopped, &first)?;
                let resumed = keys(prefix, Some(key), usize::MAX)?;
                Rule::Watch.equal(&format!("{what} after {key:?}"), &&*resumed, &rest)?;
            }
        }
        Ok(())
    }
}

/// The records that `scan` lists if it is told to stop after `limit` of them.
fn scan<S: StateMachine>(machine: &S, prefix: &str, after: Option<&str>, limit: usize) -> Checked<Vec<Record>> {
    let mut records = Vec::new();
    if S::TELLS_CHANGES {
        let scanned = (S::INTERNALS.try_scan)(&machine.view(), prefix, after, &mut |key, write| {
            let mut value = Vec::new();
            write(&mut value);
            records.push((key.to_owned(), value));
            records.len() < limit
        });
        Rule::Watch.works("scan", scanned)?;
    }
    Ok(records)
}
