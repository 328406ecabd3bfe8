//! The conformance test passes the state machines of this repository, and names the rule that each mistake breaks.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use conveyor_raft::state_machine::{ApplyContext, Batch, CommandError, Frozen, RestoreError, StoreError};
use conveyor_raft::testing::{Rule, check_state_machine, check_store};
use conveyor_raft::{DiskStateMachine, RouterCommand, RouterStateMachine, StateMachine};
use redb::ReadableTable;

use crate::disk::example as on_redb;
use crate::test_cluster::example as in_memory;

#[test]
fn the_examples_and_the_router_conform() {
    let put = |key: &str| in_memory::Command::Put(key.into(), key.into());
    let remove = in_memory::Command::Remove("a".into());
    let commands = [put("a"), put("b"), put("a"), remove];
    check_state_machine(in_memory::Map::default, commands, Clone::clone).expect("it conforms");

    let register = |id| RouterCommand::register_service(id, "sink", "10.0.1.5:8081");
    let commands = ["a", "b", "a"].map(register);
    let checked = check_state_machine(RouterStateMachine::new, commands, |state| format!("{:?}", state.services));
    checked.expect("it conforms");

    let open = |dir: &Path| on_redb::Map::open(&dir.join("map.redb"));
    let commands = [1, 2].map(|key| on_redb::Put(vec![key], vec![key]));
    let checked = check_store(open, commands, |view| {
        let pairs = view.iter().expect("readable").flatten();
        Vec::from_iter(pairs.map(|(key, value)| [key.value(), value.value()].concat()))
    });
    checked.expect("it conforms");
}

const NONE: u8 = 0;
const RANDOM: u8 = 1;
const LOSSY_ENCODING: u8 = 2;
const DECODE_PANICS: u8 = 3;
const PARTIAL_DIGEST: u8 = 4;
const STALE_DIGEST: u8 = 5;
const RESTORE_ADDS: u8 = 6;
const RESTORE_CLEARS_FIRST: u8 = 7;
const LIVE_VIEW: u8 = 8;
const LATE_FREEZE: u8 = 9;
const OTHER_WRITTEN_RESPONSE: u8 = 10;

/// The sum of its commands, and a digest that is kept beside it.
#[derive(Default)]
struct Sum<const MISTAKE: u8>(Arc<AtomicU8>, u8);

struct FrozenSum(Arc<AtomicU8>);

impl Frozen for FrozenSum {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&[self.0.load(Ordering::Relaxed)])
    }
}

impl<const MISTAKE: u8> Sum<MISTAKE> {
    fn copy(&self, shared: bool) -> Arc<AtomicU8> {
        if shared { Arc::clone(&self.0) } else { Arc::new(self.0.load(Ordering::Relaxed).into()) }
    }
}

impl<const MISTAKE: u8> StateMachine for Sum<MISTAKE> {
    type Command = u8;
    type Response = u64;
    type View = AtomicU8;

    fn encode(command: &u8, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.push(command | u8::from(MISTAKE == LOSSY_ENCODING));
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<u8, CommandError> {
        assert!(MISTAKE != DECODE_PANICS || !payload.is_empty());
        Ok(payload.first().copied().unwrap_or_default())
    }

    fn apply(&mut self, context: &ApplyContext, command: u8) -> u64 {
        self.0.fetch_add(command, Ordering::Relaxed);
        if MISTAKE != PARTIAL_DIGEST || command != 2 {
            self.1 += command;
        }
        match MISTAKE {
            RANDOM => getrandom::u64().expect("random"),
            _ => context.seed(),
        }
    }

    fn view(&self) -> Arc<AtomicU8> {
        self.copy(MISTAKE == LIVE_VIEW)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(FrozenSum(self.copy(MISTAKE == LATE_FREEZE)))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let mut sum = [0];
        if MISTAKE == RESTORE_CLEARS_FIRST {
            *self = Self::default();
        }
        reader.read_exact(&mut sum)?;
        if MISTAKE == RESTORE_ADDS {
            sum[0] += self.1;
        }
        self.0 = Arc::new(sum[0].into());
        if MISTAKE != STALE_DIGEST {
            self.1 = sum[0];
        }
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.1.into()
    }

    fn write_response(_: &u64, _: &mut Vec<u8>) -> bool {
        MISTAKE == OTHER_WRITTEN_RESPONSE
    }
}

fn rule_broken_by_sum<const MISTAKE: u8>() -> Option<Rule> {
    let read = |sum: &AtomicU8| sum.load(Ordering::Relaxed);
    let checked = check_state_machine(Sum::<MISTAKE>::default, [1, 2, 3], read);
    checked.err().map(|violation| violation.rule)
}

#[test]
fn each_mistake_of_a_state_machine_is_named() {
    assert_eq!(rule_broken_by_sum::<NONE>(), None);
    for (found, expected) in [
        (rule_broken_by_sum::<RANDOM>(), Rule::Determinism),
        (rule_broken_by_sum::<LOSSY_ENCODING>(), Rule::Encoding),
        (rule_broken_by_sum::<DECODE_PANICS>(), Rule::Encoding),
        (rule_broken_by_sum::<OTHER_WRITTEN_RESPONSE>(), Rule::Encoding),
        (rule_broken_by_sum::<PARTIAL_DIGEST>(), Rule::Digest),
        (rule_broken_by_sum::<STALE_DIGEST>(), Rule::Digest),
        (rule_broken_by_sum::<RESTORE_ADDS>(), Rule::Snapshot),
        (rule_broken_by_sum::<RESTORE_CLEARS_FIRST>(), Rule::Snapshot),
        (rule_broken_by_sum::<LIVE_VIEW>(), Rule::View),
        (rule_broken_by_sum::<LATE_FREEZE>(), Rule::Snapshot),
    ] {
        assert_eq!(found, Some(expected));
    }
    let checked = check_state_machine(Sum::<LIVE_VIEW>::default, [4], |sum| format!("{sum:?}"));
    assert_eq!(
        checked.expect_err("broken").to_string(),
        "a view must not change, but after later commands, the view of the state after 0 commands is \"4\" \
         instead of \"0\""
    );
}

/// A list of bytes in a file, which is written at each sync.
struct List {
    file: PathBuf,
    mistake: &'static str,
    state: ListView,
}

type ListView = (Vec<u8>, BTreeMap<u64, Vec<u8>>, String);

impl DiskStateMachine for List {
    type Command = u8;
    type Response = ();
    type View = ListView;

    fn encode(command: &u8, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Sum::<NONE>::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<u8, CommandError> {
        Sum::<NONE>::decode(payload)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        Ok(self.state.1.clone().into_iter().collect())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.state.0.is_empty() || self.mistake == "always empty")
    }

    fn apply(&mut self, batch: Batch<'_, u8, ()>) -> Result<(), StoreError> {
        let before = self.state.0.len();
        let changes = batch.run(|_, byte| {
            self.state.0.push(byte);
            Ok(())
        });
        if changes.is_err() && self.mistake != "no rollback" {
            self.state.0.truncate(before);
        }
        for (key, value) in changes? {
            match value {
                Some(value) => self.state.1.insert(key, value),
                None if self.mistake == "removes no record" => None,
                None => self.state.1.remove(&key),
            };
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        if self.mistake != "no sync" {
            std::fs::write(&self.file, serde_json::to_vec(&self.state)?)?;
        }
        Ok(())
    }

    fn view(&self) -> Result<ListView, StoreError> {
        Ok(self.state.clone())
    }

    fn export(view: &ListView, _: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> {
        let mut exported = view.clone();
        if view.2 != "exports records" {
            exported.1.clear();
        }
        serde_json::to_writer(out, &exported)?;
        Ok(None)
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError> {
        let (list, records, _): ListView = serde_json::from_reader(parts)?;
        if self.mistake != "import appends" {
            self.state.0.clear();
        }
        self.state.0.extend(list);
        self.state.1.extend(records);
        Ok(())
    }
}

#[test]
fn each_mistake_of_a_store_is_named() {
    for (mistake, expected) in [
        ("none", None),
        ("always empty", Some(Rule::Emptiness)),
        ("no rollback", Some(Rule::Transaction)),
        ("removes no record", Some(Rule::Records)),
        ("no sync", Some(Rule::Reopening)),
        ("exports records", Some(Rule::Records)),
        ("import appends", Some(Rule::Snapshot)),
    ] {
        let open = |dir: &Path| {
            let file = dir.join("list");
            let state = match std::fs::read(&file) {
                Ok(bytes) => serde_json::from_slice(&bytes)?,
                Err(_) => (Vec::new(), BTreeMap::new(), mistake.to_owned()),
            };
            Ok(List { file, mistake, state })
        };
        let checked = check_store(open, [1, 2, 3], |view| view.0.clone());
        assert_eq!(checked.err().map(|violation| violation.rule), expected, "{mistake}");
    }
}
