//! Encodes the messages of `ProposeStream` directly from commands, without copying them into owned messages first.

use bytes::BufMut;

use tokio_stream::Stream;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::{ProstCodec, ProstDecoder};

use crate::grpc::PROPOSE_STREAM;
use crate::proto::fields::FieldWriter;
use crate::proto::{InSession, ProposeStreamRequest, ProposeStreamResponse};
use crate::router::RouterCommand;

/// Most commands in one message, and bytes after which it is sent.
pub(super) const ITEMS: u64 = 1024;
const BYTES: usize = 1 << 20;
/// Tag of `items` in [`ProposeStreamRequest`].
const TAG: u32 = 1;

/// A command to send; see [`ProposeItem`](crate::proto::ProposeItem).
#[derive(Clone, Copy, Debug)]
pub(super) struct Item<'a> {
    pub(super) command: &'a RouterCommand,
    pub(super) session: Option<InSession>,
    pub(super) timeout_ms: u32,
    pub(super) forward: bool,
}

/// An encoded [`ProposeStreamRequest`], whose items have consecutive ids.
#[derive(Debug, Default)]
pub(super) struct Items {
    message: Vec<u8>,
    first: u64,
    count: u64,
}

impl Items {
    /// An empty message whose first item gets the id `first`, with capacity for `bytes`.
    pub(super) fn new(first: u64, bytes: usize) -> Self {
        Self {
            message: Vec::with_capacity(bytes),
            first,
            count: 0,
        }
    }

    /// Adds an item and returns its id.
    pub(super) fn push(&mut self, item: Item<'_>) -> u64 {
        let id = self.next();
        self.count += 1;
        FieldWriter(&mut self.message).message(TAG, |fields| {
            fields.number(1, id);
            fields.message(2, |command| item.command.write(command.0));
            if let Some(at) = item.session {
                fields.message(3, |fields| {
                    fields.number(1, at.session).number(2, at.seq);
                    fields.number(3, at.floor);
                });
            }
            // Unordered: the client retries each command by itself, so none needs to wait for an earlier one.
            fields.number(4, item.timeout_ms.into()).number(5, 1);
            fields.number(6, item.forward.into());
        });
        id
    }

    /// The id of the next item.
    pub(super) fn next(&self) -> u64 {
        self.first + self.count
    }

    pub(super) fn len(&self) -> usize {
        self.message.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.count >= ITEMS || self.len() >= BYTES
    }
}

/// Opens a stream of proposals, like `RouterClient::propose_stream`.
pub(super) async fn open(
    channel: Channel,
    items: impl Stream<Item = Items> + Send + 'static,
) -> Result<Response<Streaming<ProposeStreamResponse>>, Status> {
    let mut connection = tonic::client::Grpc::new(channel);
    let ready = connection.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static(PROPOSE_STREAM);
    let answers = connection.streaming(Request::new(items), path, ItemsCodec);
    answers.await
}

/// Sends [`Items`]; responses are decoded by prost.
#[derive(Debug, Default)]
pub(super) struct ItemsCodec;

impl Codec for ItemsCodec {
    type Encode = Items;
    type Decode = ProposeStreamResponse;
    type Encoder = Self;
    type Decoder = ProstDecoder<ProposeStreamResponse>;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<ProposeStreamRequest, _>::default().decoder()
    }
}

impl Encoder for ItemsCodec {
    type Item = Items;
    type Error = Status;

    fn encode(&mut self, items: Items, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(items.len());
        out.put_slice(&items.message);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::ProposeItem;

    impl Items {
        /// Decoded as on a node.
        fn read(&self) -> Vec<ProposeItem> {
            let message = ProposeStreamRequest::decode(&self.message[..]);
            message.expect("prost reads it").items
        }

        pub(in crate::client) fn ids(&self) -> Vec<u64> {
            self.read().iter().map(|item| item.id).collect()
        }
    }

    #[test]
    fn items_are_decoded_by_prost_with_every_field() {
        let session = Some(InSession {
            session: 1 << 40,
            seq: 300,
            floor: 299,
        });
        let commands = [
            RouterCommand::Noop,
            RouterCommand::register_sidecar("a", "a:1", ["orders"]),
            RouterCommand::RenewLease {
                service_id: "long".repeat(50),
            },
        ];
        let mut items = Items::new(127, 0);
        let mut expected = Vec::new();
        for command in &commands {
            for (session, timeout_ms, forward) in [(None, 1, false), (session, 5000, true)] {
                let item = Item {
                    command,
                    session,
                    timeout_ms,
                    forward,
                };
                expected.push(ProposeItem {
                    id: items.push(item),
                    command: Some(command.clone().into()),
                    session,
                    timeout_ms,
                    unordered: true,
                    forward,
                });
            }
        }
        assert_eq!(items.read(), expected);
        assert_eq!(items.ids(), (127..133).collect::<Vec<_>>());
        assert_eq!(items.next(), 133);
    }
}
