//! What the commands and the queries of `MachineStreams` share: the admission of an item, and its outcome.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

use super::machine::MachineService;
use super::watch::Watches;
use crate::grpc::call_failure;
use crate::grpc::details::with_detail;
use crate::grpc::server::budget::stream::Room;
use crate::grpc::server::call_stream::{CallStreams, MESSAGE_BYTES, Outbox};
use crate::grpc::server::metrics::{Call, MethodEntry};
use crate::grpc::server::tonic_errors::too_large;
use crate::grpc::status::invalid;
use crate::proto::fields::FieldReader;
use crate::proto::{CallOutcome, Certainty, NotAppended, ReadAt};

/// What all streams of the service share.
pub(super) struct Shared {
    pub(super) machine: Arc<MachineService>,
    pub(super) streams: CallStreams,
    pub(super) watches: Watches,
    /// The edge's limit for a request, which holds for each item. A message may always have [`MESSAGE_BYTES`], since
    /// clients do not know the limit when they gather their calls.
    pub(super) max_message: usize,
    /// An item is counted as the unary call that it stands for.
    pub(super) propose_metrics: Arc<MethodEntry>,
    pub(super) submit_metrics: Arc<MethodEntry>,
    pub(super) read_metrics: Arc<MethodEntry>,
}

/// An item that has no outcome yet.
pub(super) struct OpenCall {
    /// Chosen by the caller.
    pub(super) id: u64,
    pub(super) metrics: Call,
    pub(super) _room: Option<Arc<Room>>,
}

/// What a call that succeeds returns.
pub(super) struct ItemAnswer {
    pub(super) data: Option<Vec<u8>>,
    pub(super) at: Option<ReadAt>,
}

impl OpenCall {
    pub(super) fn answer(mut self, reply: Result<ItemAnswer, Status>, outbox: &mut Outbox) {
        self.metrics.began_to_answer();
        self.metrics.end(reply.as_ref().err().map_or(Code::Ok, Status::code));

        let mut outcome = CallOutcome { id: self.id, ..Default::default() };
        match reply {
            Ok(ItemAnswer { data, at }) => {
                outcome.data = data;
                outcome.at = at;
            }
            Err(status) => outcome.failure = Some(call_failure::of_status(&status)),
        }

        let Some(data) = outcome.data.take_if(|data| data.len() > MESSAGE_BYTES) else {
            return outbox.push(|fields| outcome.encode_raw(fields.0));
        };

        let mut rest = Bytes::from(data);
        outbox.push_large(move |fields| {
            let part = rest.split_to(rest.len().min(MESSAGE_BYTES));
            let more = !rest.is_empty();
            let part = CallOutcome {
                id: outcome.id,
                data: Some(part.into()),
                more,
                at: outcome.at.filter(|_| !more),
                ..CallOutcome::default()
            };
            part.encode_raw(fields.0);
            more
        });
    }
}

/// The status of an item that was cancelled before it had any effect.
pub(super) fn cancelled() -> Status {
    let detail =
        NotAppended { why: "the caller has cancelled the call".to_owned(), certainty: Certainty::NotApplied as i32 };
    with_detail(Code::Cancelled, detail.why.clone(), &detail)
}

impl Shared {
    /// Decodes an item, unless it has to be refused. It is then refused alone, under the id with which it begins.
    pub(super) fn admit<I: Message + Default>(
        &self,
        encoded: &[u8],
        method: &Arc<MethodEntry>,
        outbox: &mut Outbox,
    ) -> Option<I> {
        self.admit_within(self.max_message, encoded, method, outbox)
    }

    /// As [`admit`](Self::admit), for an item that may have `limit` bytes.
    pub(super) fn admit_within<I: Message + Default>(
        &self,
        limit: usize,
        encoded: &[u8],
        method: &Arc<MethodEntry>,
        outbox: &mut Outbox,
    ) -> Option<I> {
        let refusal = if let Some(closing) = self.streams.refusal() {
            closing
        } else if encoded.len() > limit {
            let len = encoded.len();
            too_large(&format!("the item has {len} bytes, and the limit is {limit}"))
        } else {
            match I::decode(encoded) {
                Ok(item) => return Some(item),
                Err(error) => invalid("message", error.to_string()),
            }
        };

        let call =
            OpenCall { id: FieldReader(encoded).number(1).unwrap_or_default(), metrics: method.begin(), _room: None };
        call.answer(Err(refusal), outbox);
        None
    }
}
