//! Reading back with little memory, with a failing file and with a panic.

use serde::{Deserialize, Deserializer, Serialize};

use super::*;
use crate::node::apply::within_memory::STRIDE;
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine, StateMachine};

/// Decoding it panics if it is empty.
#[derive(Clone, Serialize)]
struct Text(String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        String::deserialize(from).inspect(|text| assert!(!text.is_empty())).map(Self)
    }
}

impl SerdeStateMachine for Text {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (): ()) {}
}

fn memory<const FREE: u64, const HEAP: u64>() -> Option<Memory> {
    Some(Memory { free: FREE, heap: HEAP })
}

fn check(read_back: &mut ReadBack, len: usize, pace: &mut Pace) -> io::Result<Option<NoMemory>> {
    let (frozen, mut bytes) = (InMemory::new(Text("a".repeat(len))).freeze(), Vec::new());
    let state = frozen.as_serde_state().expect("a serde state");
    frozen.write(&mut bytes)?;
    read_back.check(state, &mut &*bytes, |_| Ok(()), len as u64, pace)
}

#[test]
fn a_lack_of_memory_skips_the_check_with_advice() {
    let found = |memory, len| check(&mut ReadBack::new(memory), len, &mut |_| Ok(())).expect("used");
    assert_eq!(found(memory::<1000, 9000>, 100), None);
    assert_eq!(found(memory::<1000, 9000>, 1000), Some(NoMemory));
    assert_eq!(found(memory::<1000, 500>, 1000), None);
    assert_eq!(found(memory::<1000, 500>, 2 * STRIDE), Some(NoMemory));
    assert_eq!(found(|| None, 2 * STRIDE), None);
}

#[test]
fn after_an_unreadable_snapshot_none_passes_unread() {
    let mut read_back = ReadBack::new(memory::<1000, 9000>);
    let used = [0, 1000, 1, 1000].map(|len| check(&mut read_back, len, &mut |_| Ok(())).is_ok());
    assert_eq!(used, [false, false, true, true]);
}

#[test]
fn after_an_unreadable_snapshot_none_passes_half_read() {
    // The memory seems to suffice before each reading, and is found short after the first stride.
    let mut read_back = ReadBack::new(memory::<1000, 500>);
    let used = [0, 2 * STRIDE, 1, 2 * STRIDE].map(|len| check(&mut read_back, len, &mut |_| Ok(())).is_ok());
    assert_eq!(used, [false, false, true, true]);
}

#[test]
fn after_a_snapshot_that_reads_back_changed_none_passes_unread() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Nested(Option<Option<u8>>);

    impl SerdeStateMachine for Nested {
        type Command = ();
        type Response = ();

        fn apply(&mut self, _: &ApplyContext, (): ()) {}
    }

    let mut read_back = ReadBack::new(memory::<1000, 9000>);
    let state = InMemory::new(Nested(Some(None))).freeze().as_serde_state().expect("a serde state");
    let nil = &mut &b"\xc0"[..];
    read_back.check(state, nil, |_| Ok(()), 1, &mut |_| Ok(())).expect_err("changed");
    check(&mut read_back, 1000, &mut |_| Ok(())).expect_err("not read");
}

#[test]
fn a_shutdown_ends_the_check_and_does_not_blame_the_type() {
    let mut read_back = ReadBack::new(|| None);
    let ended = check(&mut read_back, 2 * STRIDE, &mut |_| Err(io::Error::other("stops")));
    assert_eq!(ended.expect_err("ended").to_string(), "stops");
    assert!(read_back.unreadable.is_none());
}
