//! Reads and writes the messages of `ProposeStream` without an intermediate message.
//!
//! A message may have thousands of commands, and prost would allocate owned parts for each. Messages that are not
//! encoded as by [`FieldWriter`] are decoded with prost.

use prost::{DecodeError, Message};

use crate::error::ProposeError;
use crate::node::RaftNode;
use crate::proto::fields::{FieldReader, FieldWriter};
use crate::proto::{self, InSession, ItemOutcome, ProposeItem, ProposeOutcome};
use crate::router::{CommandOutput, FrequentCommand, Outcome, RouterCommand, RouterResponse};
use crate::state_machine::CommandError;

use super::propose;

/// The command of an item. A frequent one is borrowed from the message.
#[derive(Debug)]
pub(super) enum Command<'a> {
    Frequent(FrequentCommand<'a>),
    Other(RouterCommand),
}

/// A [`ProposeItem`] with its decoded command.
#[derive(Debug)]
pub(super) struct Item<'a> {
    pub(super) id: u64,
    pub(super) command: Result<Command<'a>, CommandError>,
    pub(super) session: Option<InSession>,
    pub(super) timeout_ms: u32,
    pub(super) unordered: bool,
    pub(super) forward: bool,
    /// Encoded length.
    pub(super) bytes: usize,
}

impl<'a> Item<'a> {
    /// Decodes a [`ProposeItem`].
    pub(super) fn decode(item: &'a [u8]) -> Result<Self, DecodeError> {
        match Self::read(FieldReader(item)) {
            Some(item) => Ok(item),
            None => Ok(ProposeItem::decode(item)?.into()),
        }
    }

    /// A command of a batch, which has one session and one deadline for all.
    pub(super) fn in_batch(nth: u32, command: proto::RouterCommand) -> Self {
        let command = propose::read(Some(command)).map(Command::Other);
        Self { id: nth.into(), command, session: None, timeout_ms: 0, unordered: false, forward: false, bytes: 0 }
    }

    /// Decodes an item with a frequent command.
    fn read(mut fields: FieldReader<'a>) -> Option<Self> {
        let bytes = fields.0.len();
        let item = Self {
            bytes,
            id: fields.number(1)?,
            // Commands of a later feature level go the way on which the level is checked.
            command: Ok(Command::Frequent(
                FrequentCommand::read(fields.message(2)??.0).filter(FrequentCommand::is_of_level1)?,
            )),
            session: match fields.message(3)? {
                Some(mut at) => {
                    let session = InSession { session: at.number(1)?, seq: at.number(2)?, floor: at.number(3)? };
                    Some(at.end(session)?)
                }
                None => None,
            },
            timeout_ms: fields.number(4)? as u32,
            unordered: fields.number(5)? != 0,
            forward: fields.number(6)? != 0,
        };
        fields.end(item)
    }
}

impl From<ProposeItem> for Item<'_> {
    fn from(item: ProposeItem) -> Self {
        Self {
            bytes: item.encoded_len(),
            id: item.id,
            command: propose::read(item.command).map(Command::Other),
            session: item.session,
            timeout_ms: item.timeout_ms,
            unordered: item.unordered,
            forward: item.forward,
        }
    }
}

/// Writes the [`ItemOutcome`] of a command that was proposed at this node.
pub(super) fn write_result(
    item: &mut FieldWriter<'_>,
    node: &RaftNode,
    id: u64,
    result: Result<RouterResponse, ProposeError>,
) {
    if let Ok(response) = &result
        && let Outcome::Applied(answer) | Outcome::Unchanged(answer) = &response.outcome
    {
        return write_applied(item, id, response, answer);
    }
    write_outcome(item, id, propose::outcome(node, 0, result));
}

fn write_applied(item: &mut FieldWriter<'_>, id: u64, at: &RouterResponse, of: &CommandOutput) {
    let unchanged = matches!(at.outcome, Outcome::Unchanged(_));
    item.number(1, id).message(2, |outcome| {
        outcome.message(1, |response| {
            response.number(1, at.index).number(2, at.term);
            response.number(3, at.time_ms).number(4, at.duplicate.into());
            response.number(5, unchanged.into());
            response.message(6, |answer| of.write(answer.0));
        });
    });
}

pub(super) fn write_outcome(item: &mut FieldWriter<'_>, id: u64, outcome: ProposeOutcome) {
    let outcome = Some(outcome);
    ItemOutcome { id, outcome }.encode_raw(item.0);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::server::call_stream::ENTRIES;
    use crate::proto::fields::find_entries;
    use crate::proto::propose_outcome::Outcome as Detail;
    use crate::proto::{ProposeStreamRequest, ProposeStreamResponse};

    fn read(message: &[u8], limit: usize) -> Result<Vec<Item<'_>>, DecodeError> {
        find_entries(message, ENTRIES, limit)?.into_iter().map(|item| Item::decode(&message[item])).collect()
    }

    fn item(id: u64, command: RouterCommand) -> ProposeItem {
        ProposeItem {
            id,
            command: Some(command.into()),
            session: (id.is_multiple_of(2)).then_some(InSession { session: 1 << 40, seq: id, floor: 0 }),
            timeout_ms: 300 * id as u32,
            unordered: id.is_multiple_of(3),
            forward: id.is_multiple_of(5),
        }
    }

    fn items() -> Vec<ProposeItem> {
        let renew = |id: &str| RouterCommand::RenewLease { service_id: id.to_owned() };
        let commands = [
            renew("a"),
            RouterCommand::Noop,
            renew(&"long".repeat(99)),
            RouterCommand::register_sidecar("a", "a:1", ["orders"]),
        ];
        let all = commands.into_iter().cycle().take(40);
        (0..).zip(all).map(|(id, command)| item(id, command)).collect()
    }

    /// The frequent command, or the other one.
    fn known<'a>(item: &'a Item<'_>) -> Option<(Option<FrequentCommand<'a>>, Option<&'a RouterCommand>)> {
        Some(match item.command.as_ref().ok()? {
            Command::Frequent(frequent) => (Some(*frequent), None),
            Command::Other(other) => (other.frequent(), other.frequent().is_none().then_some(other)),
        })
    }

    fn same(read: &Item<'_>, expected: &Item<'_>) -> bool {
        let rest = |item: &Item<'_>| {
            let flags = (item.unordered, item.forward);
            (item.id, item.session, item.timeout_ms, flags, item.bytes)
        };
        known(read) == known(expected) && rest(read) == rest(expected)
    }

    #[test]
    fn items_are_decoded_as_by_prost() {
        let message = ProposeStreamRequest { items: items() }.encode_to_vec();
        let read = read(&message, 40).expect("items");
        assert_eq!(read.len(), 40);
        for (read, item) in read.iter().zip(items()) {
            assert!(same(read, &item.into()), "{read:?}");
        }
    }

    /// Damaged bytes must be refused, or decoded, exactly as by prost.
    #[test]
    fn damaged_items_are_decoded_as_by_prost() {
        let message = ProposeStreamRequest { items: items() }.encode_to_vec();
        let (mut read_all, mut refused) = (0, 0);

        for (at, bit) in (0..400).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut damaged = message.clone();
            damaged[at] ^= 1 << bit;
            let expected = ProposeStreamRequest::decode(&damaged[..]);

            match (read(&damaged, 400), expected) {
                (Ok(items), Ok(expected)) => {
                    read_all += 1;
                    let expected = expected.items.into_iter().map(Item::from);
                    assert_eq!(items.len(), expected.len());
                    for (item, expected) in items.iter().zip(expected) {
                        // The length is that of the received encoding, which may not be the shortest.
                        let expected = Item { bytes: item.bytes, ..expected };
                        assert!(same(item, &expected), "{item:?}, {expected:?}");
                    }
                }
                (Err(_), Err(_)) => refused += 1,
                (read, expected) => panic!("byte {at}, bit {bit}: {read:?}, {expected:?}"),
            }
        }

        assert!(read_all > 100 && refused > 100, "{read_all}, {refused}");
    }

    #[test]
    fn outcomes_are_decoded_by_prost() {
        let answer = CommandOutput::Offset { current: 1 << 40 };
        let mut answers = Vec::new();
        let mut expected = Vec::new();
        for (id, outcome) in [(1 << 20, Outcome::Unchanged(answer.clone())), (3, Outcome::Applied(answer.clone()))] {
            let response = RouterResponse { index: 300, term: 2, time_ms: 1 << 41, duplicate: id == 3, outcome };
            FieldWriter(&mut answers).message(ENTRIES, |item| write_applied(item, id, &response, &answer));
            let applied = propose::answer(response).expect("it is one");
            let outcome = Some(Detail::Response(applied));
            expected.push((id, ProposeOutcome { outcome }));
        }

        let overloaded = Detail::Overloaded(crate::proto::Overloaded { budget: "b".repeat(200), ..Default::default() });
        let refused = ProposeOutcome { outcome: Some(overloaded) };
        FieldWriter(&mut answers).message(ENTRIES, |item| write_outcome(item, 7, refused.clone()));

        let read = ProposeStreamResponse::decode(&answers[..]).expect("prost reads it");
        expected.push((7, refused));
        let expected = expected.into_iter().map(|(id, outcome)| ItemOutcome { id, outcome: Some(outcome) });
        assert_eq!(read.outcomes, expected.collect::<Vec<_>>());
    }
}
