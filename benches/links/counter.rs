//! A state machine that only counts, as those of the other libraries do.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::StateMachine;
use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};

/// Bytes of an encoded response, which a session stores and a follower is sent. It is a multiple of 8.
pub(crate) static RESPONSE_BYTES: AtomicUsize = AtomicUsize::new(128);

#[derive(Clone, Default)]
pub(crate) struct Counter {
    pub(crate) count: u64,
    /// Bytes that are added to its snapshots.
    pub(crate) padding: u64,
    /// How long it sleeps for each command.
    pub(crate) delay: Duration,
}

impl StateMachine for Counter {
    type Command = Bytes;
    type Response = u64;
    type View = u64;

    fn encode(command: &Bytes, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend_from_slice(command);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<Bytes, CommandError> {
        Ok(Bytes::copy_from_slice(payload))
    }

    fn encode_response(count: &u64) -> Option<Vec<u8>> {
        Some(count.to_le_bytes().repeat(RESPONSE_BYTES.load(Ordering::Relaxed) / 8))
    }

    fn write_response(count: &u64, out: &mut Vec<u8>) -> bool {
        for _ in 0..RESPONSE_BYTES.load(Ordering::Relaxed) / 8 {
            out.extend_from_slice(&count.to_le_bytes());
        }
        true
    }

    fn decode_response(bytes: &[u8]) -> Option<u64> {
        bytes.first_chunk().copied().map(u64::from_le_bytes)
    }

    fn apply(&mut self, _: &ApplyContext, _: Bytes) -> u64 {
        if !self.delay.is_zero() {
            std::thread::sleep(self.delay);
        }
        self.count += 1;
        self.count
    }

    fn view(&self) -> Arc<u64> {
        Arc::new(self.count)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let mut bytes = [0; 8];
        reader.read_exact(&mut bytes)?;
        io::copy(reader, &mut io::sink())?;
        self.count = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.count.into()
    }
}

impl Frozen for Counter {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.count.to_le_bytes())?;
        io::copy(&mut io::repeat(0x5a).take(self.padding), out).map(drop)
    }
}
