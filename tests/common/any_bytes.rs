//! A state machine that takes any bytes for a command. It writes entries that the router cannot decode.

use std::io::{Read, Write};
use std::sync::Arc;

use conveyor_raft::StateMachine;
use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};

/// Has no state, and answers with the entry's index.
pub(crate) struct AnyBytes;

impl StateMachine for AnyBytes {
    type Command = Vec<u8>;
    type Response = u64;
    type View = ();

    fn encode(command: &Vec<u8>, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend_from_slice(command);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<Vec<u8>, CommandError> {
        Ok(payload.to_vec())
    }

    fn apply(&mut self, context: &ApplyContext, _: Vec<u8>) -> u64 {
        context.index
    }

    fn encode_response(index: &u64) -> Option<Vec<u8>> {
        Some(index.to_le_bytes().into())
    }

    fn decode_response(bytes: &[u8]) -> Option<u64> {
        bytes.try_into().ok().map(u64::from_le_bytes)
    }

    fn view(&self) -> Arc<()> {
        Arc::new(())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(Self)
    }

    fn restore(&mut self, _: &mut dyn Read) -> Result<(), RestoreError> {
        Ok(())
    }

    fn digest(&self) -> u128 {
        0
    }
}

impl Frozen for AnyBytes {
    fn write(self: Box<Self>, _: &mut dyn Write) -> std::io::Result<()> {
        Ok(())
    }
}
