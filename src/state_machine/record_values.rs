//! Values of watched records that serde encodes.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::in_memory::{read_response, write};

/// Returns the function that writes `value` for [`Changes::put`](super::Changes::put) and for the visitor of
/// [`scan`](super::SerdeStateMachine::scan). The value travels as MessagePack with named fields, so watchers read it
/// with [`decode_value`], and `conveyor-raft watch` prints it as JSON.
///
/// If `Serialize` fails, the node logs the error and reports an empty value, which `decode_value` refuses.
///
/// ```
/// use conveyor_raft::state_machine::{Cause, Changes, decode_value, encode_value};
///
/// let mut changes = Changes::recording(false);
/// changes.put(Cause::Command, "/stock/nails", encode_value(&40_u64));
/// let value = changes.get(0).and_then(|change| change.value).expect("it was put");
/// assert_eq!(decode_value::<u64>(&value)?, 40);
/// # Ok::<(), std::io::Error>(())
/// ```
pub fn encode_value<V: Serialize + ?Sized>(value: &V) -> impl Fn(&mut Vec<u8>) {
    move |out| {
        // Other records may share the buffer.
        let begin = out.len();
        if let Err(error) = write(&value, &mut *out) {
            out.truncate(begin);
            tracing::error!(%error, "the value of a watched record cannot be encoded");
        }
    }
}

/// Reads the value of a watched record that [`encode_value`] wrote.
///
/// # Errors
/// If the bytes are not a `V`.
pub fn decode_value<V: DeserializeOwned>(bytes: &[u8]) -> io::Result<V> {
    read_response(bytes)
}
