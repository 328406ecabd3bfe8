//! The items and outcomes of the streams: commands and queries of any state machine.

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use tonic::Status;

use super::call_stream::OutcomeReader;
use crate::proto::fields::FieldWriter;
use crate::proto::{CallOutcomes, InSession, ReadAt, ReadOptions, RunPart};
use crate::types::Incarnation;

/// The largest response or answer that the client reads.
pub(in crate::client) const MAX_ANSWER: usize = 256 << 20;

/// The fields that the items of all commands have.
#[derive(Clone, Copy, Debug)]
pub(in crate::client) struct CommandFields {
    pub(in crate::client) session: Option<InSession>,
    pub(in crate::client) timeout_ms: u32,
    pub(in crate::client) forward: bool,
}

impl CommandFields {
    /// Writes a [`SubmitItem`](crate::proto::SubmitItem).
    pub(in crate::client) fn write_machine(
        self,
        item: &mut FieldWriter<'_>,
        command: &[u8],
        version: u16,
        founding: Option<Incarnation>,
    ) {
        item.bytes(2, command);
        self.write(item);
        item.number(7, version.into());
        if let Some(founding) = founding {
            item.bytes(8, &founding.0);
        }
    }

    pub(in crate::client) fn write(self, item: &mut FieldWriter<'_>) {
        if let Some(at) = self.session {
            item.message(3, |fields| {
                fields.number(1, at.session).number(2, at.seq);
                fields.number(3, at.floor);
            });
        }
        item.number(4, self.timeout_ms.into());
        // It is unordered, since the client retries it by itself.
        item.number(5, 1);
        item.number(6, self.forward.into());
    }
}

/// Writes a [`ReadItem`](crate::proto::ReadItem).
pub(in crate::client) fn write_query(
    item: &mut FieldWriter<'_>,
    query: &[u8],
    options: ReadOptions,
    timeout_ms: u32,
    founding: Option<Incarnation>,
    reads_marks: bool,
) {
    item.bytes(2, query);
    item.message(3, |fields| prost::Message::encode_raw(&options, fields.0));
    item.number(4, timeout_ms.into());
    if let Some(founding) = founding {
        item.bytes(5, &founding.0);
    }
    item.number(6, reads_marks.into());
}

/// The timeout of an item. It is at least 1, since 0 would ask for the node's default.
pub(in crate::client) fn timeout_ms(now: Instant, until: Instant) -> u32 {
    let millis = until.saturating_duration_since(now).as_millis();
    millis.try_into().unwrap_or(u32::MAX).max(1)
}

/// What a command or a query of any state machine returns.
#[derive(Debug)]
pub(in crate::client) struct MachineAnswer {
    pub(in crate::client) data: Option<Vec<u8>>,
    pub(in crate::client) at: ReadAt,
    /// The founding of the cluster whose index `at` has, if the node has named it.
    pub(in crate::client) founding: Option<Incarnation>,
    /// The commands of a run that this is about, and how they have failed if they have.
    pub(in crate::client) run: Option<Box<(RunPart, Option<Status>)>>,
}

/// Reads the outcomes of `MachineStreams`.
#[derive(Default)]
pub(in crate::client) struct MachineOutcomes {
    /// The parts so far of the outcomes that come in parts, by id. `None` once they are too large.
    partial: FxHashMap<u64, Option<Vec<u8>>>,
}

impl MachineOutcomes {
    /// Returns the data so far with `part` appended, unless that is too large.
    fn join(&mut self, id: u64, part: Vec<u8>) -> Option<Vec<u8>> {
        let Some(earlier) = self.partial.remove(&id) else {
            return Some(part);
        };
        let mut data = earlier.filter(|data| data.len() + part.len() <= MAX_ANSWER)?;
        data.extend_from_slice(&part);
        Some(data)
    }
}

impl OutcomeReader for MachineOutcomes {
    type Message = CallOutcomes;
    type Outcome = Result<MachineAnswer, Status>;

    const CAN_CANCEL: bool = true;

    fn is_part(outcome: &Self::Outcome) -> bool {
        matches!(outcome, Ok(MachineAnswer { run: Some(run), .. }) if !run.0.last)
    }

    fn read(
        &mut self,
        message: CallOutcomes,
        founding: Option<Incarnation>,
    ) -> impl Iterator<Item = (u64, Self::Outcome)> {
        message.outcomes.into_iter().filter_map(move |outcome| {
            let id = outcome.id;
            let run = match (outcome.run, outcome.failure) {
                (None, Some(failure)) => return Some((id, Err(failure.into()))),
                (part, failure) => part.map(|part| Box::new((part, failure.map(Status::from)))),
            };

            let has_data = outcome.data.is_some();
            let data = self.join(id, outcome.data.unwrap_or_default());
            if outcome.more {
                self.partial.insert(id, data);
                return None;
            }

            // The code is that with which tonic refuses the response of a unary call.
            let too_large = || Status::out_of_range("the answer is larger than the limit of 256 MiB");
            let reply = data.ok_or_else(too_large).map(|data| MachineAnswer {
                data: has_data.then_some(data),
                at: outcome.at.unwrap_or_default(),
                founding,
                run,
            });
            Some((id, reply))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::streams::codec::Items;
    use crate::proto::{CallOutcome, ReadItem, ReadItems, SubmitItem, SubmitItems};

    const SESSION: Option<InSession> = Some(InSession { session: 1 << 40, seq: 300, floor: 299 });

    #[test]
    fn commands_and_queries_are_decoded_by_prost_with_every_field() {
        let founding = Some(Incarnation([7; 16]));
        let fields = CommandFields { session: SESSION, timeout_ms: 5000, forward: true };
        let mut items = Items::new(5, 0);
        items.push(|item| fields.write_machine(item, &[9; 200], 3, founding));
        let command = SubmitItem {
            id: 5,
            command: vec![9; 200],
            session: SESSION,
            timeout_ms: 5000,
            unordered: true,
            forward: true,
            version: 3,
            founding: vec![7; 16],
        };
        assert_eq!(items.decode::<SubmitItems>().items, [command]);

        let options = ReadOptions { at_least_index: 8, consistency: 2 };
        let mut items = Items::new(6, 0);
        items.push(|item| write_query(item, b"colour", options, 20, founding, true));
        let query = ReadItem {
            id: 6,
            query: b"colour".into(),
            read: Some(options),
            timeout_ms: 20,
            founding: vec![7; 16],
            reads_marks: true,
        };
        assert_eq!(items.decode::<ReadItems>().items, [query]);
    }

    #[test]
    fn an_answer_beyond_the_limit_fails_alone() {
        let mut reader = MachineOutcomes::default();
        reader.partial.insert(1, Some(vec![0; MAX_ANSWER]));
        let part = |id, more| CallOutcome { id, data: Some(vec![id as u8]), more, ..Default::default() };
        let outcomes = vec![part(1, true), part(2, true), part(1, false), part(2, false)];
        let read = reader.read(CallOutcomes { outcomes }, None);
        let read: Vec<_> =
            read.map(|(id, reply)| (id, reply.map(|reply| reply.data).map_err(|status| status.code()))).collect();
        assert_eq!(read, [(1, Err(tonic::Code::OutOfRange)), (2, Ok(Some(vec![2, 2])))]);
        assert!(reader.partial.is_empty());
    }
}
