//! The *joined* form of a forwarded run, whose commands share the envelope of their session.
//!
//! ```text
//! size field
//!    2 0xffff, which is no length of a command in a run
//!   26 the envelope of the first command. Each further one has the next number, and the same floor.
//!  2+n for each command: its length, u16, and its bytes
//! ```
//! For short commands, the envelopes would be most of what a follower sends.

use bytes::Bytes;

use crate::types::envelope::{self, LEN, SESSION_LEN};
use crate::types::run::{self, push_item, take_item};

const MARK: [u8; 2] = [0xff; 2];

/// The joined form of a run of `count` commands, if they continue each other in a session.
pub(crate) fn join(payloads: &[u8], count: usize) -> Option<Bytes> {
    let first = run::items(payloads, count).next().filter(|_| count > 1)?;
    let first = envelope::split(first)?.0?;
    let mut joined = Vec::with_capacity(payloads.len());
    joined.extend_from_slice(&MARK);
    envelope::seal(Some(first), &mut joined);
    for (nth, payload) in (0..).zip(run::items(payloads, count)) {
        let (_, command) = envelope::split(payload).filter(|(at, _)| *at == Some(first.after(nth)))?;
        push_item(&mut joined, command);
    }
    Some(joined.into())
}

/// The run of `count` commands that `body` stands for, if that is exactly the joined form of a valid one.
pub(super) fn split(body: &[u8], count: usize) -> Option<Bytes> {
    let (first, mut items) = envelope::split(body.strip_prefix(&MARK).filter(|_| count > 1)?)?;
    let first = first?;
    let len = Some(items.len() + count * (LEN + SESSION_LEN)).filter(|len| *len <= run::MAX_BYTES)?;

    let mut payloads = Vec::with_capacity(len);
    for nth in 0..count as u64 {
        let command = take_item(&mut items)?;
        payloads.extend_from_slice(&((LEN + SESSION_LEN + command.len()) as u16).to_le_bytes());
        envelope::seal(Some(first.after(nth)), &mut payloads);
        payloads.extend_from_slice(command);
    }
    items.is_empty().then(|| payloads.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::envelope::InSession;

    const AT: InSession = InSession { session: 3, seq: 70, floor: 60 };

    fn run_of(commands: &[(Option<InSession>, &[u8])]) -> Bytes {
        let mut packer = run::Packer::default();
        for (at, command) in commands {
            let mut payload = Vec::new();
            envelope::seal(*at, &mut payload);
            packer.push(&[&payload, *command].concat());
        }
        packer.finish()
    }

    /// These bytes are on the wire.
    #[test]
    fn a_run_comes_back_only_from_its_exact_joined_form() {
        let plain = run_of(&[(Some(AT), b"a"), (Some(AT.after(1)), b""), (Some(AT.after(2)), b"bc")]);
        let joined = join(&plain, 3).expect("they continue each other");
        let words = [3_u64, 70, 60].map(u64::to_le_bytes).concat();
        assert_eq!(joined, [&b"\xff\xff\x01\x01"[..], &words, b"\x01\0a\0\0\x02\0bc"].concat());

        assert_eq!([2, 3, 4].map(|count| split(&joined, count)), [None, Some(plain), None]);
        assert!((0..joined.len()).all(|len| split(&joined[..len], 3).is_none()));
        let too_long = [&joined[..28], &[0, 0x80], &[0; 0x8002]].concat();
        assert_eq!(split(&too_long, 2), None);
    }

    #[test]
    fn only_commands_that_continue_each_other_are_joined() {
        for second in [None, Some(AT), Some(InSession { floor: 61, ..AT.after(1) })] {
            assert_eq!(join(&run_of(&[(Some(AT), b"a"), (second, b"b")]), 2), None);
        }
        assert_eq!(join(&run_of(&[(None, b"a"), (None, b"b")]), 2), None);
        assert_eq!(join(&run_of(&[(Some(AT), b"a")]), 1), None);
    }
}
