//! A [`Ledger`] in a store on the simulated disk.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::workload::{Ledger, LedgerWorkload, Workload};
use crate::state_machine::{ApplyContext, Batch, CommandError, DiskStateMachine, OnDisk, StateMachine, StoreError};
use crate::types::random::Random;
use crate::wal::{Files, MemoryDisk};

const FILE: &str = "journal";
/// Bytes of a part of an export: not a multiple of the chunks that are sent.
const PART: usize = 700;

// The kinds of operations in a transaction.
const COMMAND: u8 = 0;
const PUT: u8 = 1;
const REMOVE: u8 = 2;
const REPLACE: u8 = 3;

/// A [`Ledger`] whose transactions are appended to a file, so that a power cut undoes some of those that were not
/// synced. Each has its length and a hash that also covers all before it.
#[derive(Debug)]
pub struct DiskLedger {
    disk: MemoryDisk,
    end: u64,
    hash: u64,
    ledger: Ledger,
    records: BTreeMap<u64, Vec<u8>>,
}

impl DiskLedger {
    fn open(disk: &MemoryDisk) -> Result<Self, StoreError> {
        disk.write(FILE, 0, &[])?;
        let mut journal = vec![0; disk.size(FILE)? as usize];
        disk.read(FILE, 0, &mut journal)?;
        let mut store =
            Self { disk: disk.clone(), end: 0, hash: 0, ledger: Ledger::default(), records: BTreeMap::new() };
        let mut rest = journal.as_slice();
        while let (Ok(len), Ok(hash)) = (rest.try_get_u64(), rest.try_get_u64())
            && let Some(transaction) = rest.split_off(..len as usize)
            && xxh3_64_with_seed(transaction, store.hash) == hash
        {
            store.replay(transaction, hash)?;
        }
        Ok(store)
    }

    fn commit(&mut self, transaction: &[u8]) -> Result<(), StoreError> {
        let hash = xxh3_64_with_seed(transaction, self.hash);
        let head = [transaction.len() as u64, hash].map(u64::to_be_bytes);
        let bytes = [head.as_flattened(), transaction].concat();
        self.disk.write(FILE, self.end, &bytes)?;
        self.replay(transaction, hash)
    }

    fn replay(&mut self, mut rest: &[u8], hash: u64) -> Result<(), StoreError> {
        self.end += 16 + rest.len() as u64;
        self.hash = hash;
        while let Ok(kind) = rest.try_get_u8() {
            match kind {
                COMMAND => {
                    let [index, term, time_us, command] = [(); 4].map(|()| rest.get_u64());
                    let context = ApplyContext { index, term, time_us };
                    self.ledger.apply(&context, command);
                }
                PUT => {
                    let key = rest.get_u64();
                    let len = rest.get_u64() as usize;
                    self.records.insert(key, rest.copy_to_bytes(len).into());
                }
                REMOVE => drop(self.records.remove(&rest.get_u64())),
                _ => self.ledger.restore(&mut rest)?,
            }
        }
        Ok(())
    }
}

fn operation(out: &mut Vec<u8>, kind: u8, words: &[u64], bytes: &[u8]) {
    out.push(kind);
    words.iter().for_each(|word| out.put_u64(*word));
    out.extend_from_slice(bytes);
}

impl DiskStateMachine for DiskLedger {
    type Command = u64;
    type Response = u64;
    type View = Ledger;

    fn encode(command: &u64, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Ledger::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<u64, CommandError> {
        Ledger::decode(payload)
    }

    fn encode_response(response: &u64) -> Option<Vec<u8>> {
        Ledger::encode_response(response)
    }

    fn decode_response(bytes: &[u8]) -> Option<u64> {
        Ledger::decode_response(bytes)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.ledger.view().is_empty())
    }

    fn apply(&mut self, batch: Batch<'_, u64, u64>) -> Result<(), StoreError> {
        let mut ledger = self.ledger.clone();
        let mut out = Vec::new();
        let changes = batch.run(|context, command| {
            let words = [context.index, context.term, context.time_us, command];
            operation(&mut out, COMMAND, &words, &[]);
            Ok(ledger.apply(context, command))
        })?;
        for (key, value) in changes {
            match value {
                Some(value) => operation(&mut out, PUT, &[key, value.len() as u64], &value),
                None => operation(&mut out, REMOVE, &[key], &[]),
            }
        }
        self.commit(&out)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.disk.sync(FILE)?;
        Ok(self.disk.sync_dir()?)
    }

    fn view(&self) -> Result<Ledger, StoreError> {
        Ok(self.ledger.clone())
    }

    fn export(view: &Ledger, mut from: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> {
        let nth = from.try_get_u64().unwrap_or(0);
        let mut all = Vec::new();
        view.freeze().write(&mut all)?;
        let mut parts = all.chunks(PART).skip(nth as usize);
        out.extend_from_slice(parts.next().unwrap_or_default());
        Ok(parts.next().map(|_| (nth + 1).to_be_bytes().into()))
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError> {
        // Not atomic, on purpose: the ledger is emptied first.
        let mut transaction = vec![REPLACE];
        Ledger::default().freeze().write(&mut transaction)?;
        self.commit(&transaction)?;
        transaction.truncate(1);
        parts.read_to_end(&mut transaction)?;
        self.commit(&transaction)
    }

    fn digest(&self) -> u128 {
        self.ledger.digest()
    }
}

/// The commands and checks of [`LedgerWorkload`] for a [`DiskLedger`].
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskLedgerWorkload;

impl Workload for DiskLedgerWorkload {
    type Machine = OnDisk<DiskLedger>;

    fn machine(&self) -> Self::Machine {
        self.machine_on(&MemoryDisk::new()).expect("a new disk has no faults")
    }

    fn machine_on(&self, disk: &MemoryDisk) -> Result<Self::Machine, StoreError> {
        OnDisk::new(DiskLedger::open(disk)?)
    }

    fn command(&self, id: u64, _: &mut Random) -> u64 {
        id
    }

    fn check(&self, id: u64, position: u64, response: &u64) -> Result<(), String> {
        LedgerWorkload.check(id, position, response)
    }
}
