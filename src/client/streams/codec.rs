//! Encodes the items of a stream straight into its messages, without an owned message for each.

use std::marker::PhantomData;

use bytes::BufMut;
use prost::Message;
use tokio_stream::Stream;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::{ProstCodec, ProstDecoder};

use crate::proto::fields::FieldWriter;

/// The most items in one message.
pub(in crate::client) const ITEMS: u64 = 1024;
/// A message takes no further item once it has this many bytes. A node starts none of them before it has all.
pub(in crate::client) const BYTES: usize = 64 << 10;
/// The tag of the items in a message, and that of the id in an item.
const TAG: u32 = 1;
/// The tag of the cancelled ids in a message of `MachineStreams`.
const CANCELLED: u32 = 2;

/// An encoded message, whose items have consecutive ids.
#[derive(Debug, Default)]
pub(in crate::client) struct Items {
    message: Vec<u8>,
    first: u64,
    count: u64,
}

impl Items {
    /// An empty message whose first item gets the id `first`, with capacity for `bytes`.
    pub(in crate::client) fn new(first: u64, bytes: usize) -> Self {
        Self { message: Vec::with_capacity(bytes), first, count: 0 }
    }

    /// Adds an item, whose fields after the id `write` writes. Returns that id.
    pub(in crate::client) fn push(&mut self, write: impl FnOnce(&mut FieldWriter<'_>)) -> u64 {
        let id = self.next();
        self.count += 1;
        FieldWriter(&mut self.message).message(TAG, |fields| write(fields.number(TAG, id)));
        id
    }

    /// Cancels an item of this or an earlier message.
    pub(in crate::client) fn cancel(&mut self, id: u64) {
        prost::encoding::fixed64::encode(CANCELLED, &id, &mut self.message);
    }

    /// The id of the next item.
    pub(in crate::client) fn next(&self) -> u64 {
        self.first + self.count
    }

    pub(in crate::client) fn len(&self) -> usize {
        self.message.len()
    }

    pub(in crate::client) fn is_full(&self) -> bool {
        self.count >= ITEMS || self.len() >= BYTES
    }
}

/// Opens a stream to the method at `path`, as a generated client would.
pub(in crate::client) async fn open<M: Message + Default + 'static>(
    channel: Channel,
    path: &'static str,
    items: impl Stream<Item = Items> + Send + 'static,
) -> Result<Response<Streaming<M>>, Status> {
    let mut connection = tonic::client::Grpc::new(channel);
    connection.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static(path);
    let codec = ItemsCodec(PhantomData);
    connection.streaming(Request::new(items), path, codec).await
}

/// Sends [`Items`], and decodes responses of the type `M` with prost.
struct ItemsCodec<M>(PhantomData<M>);

impl<M: Message + Default + 'static> Codec for ItemsCodec<M> {
    type Encode = Items;
    type Decode = M;
    type Encoder = ItemsEncoder;
    type Decoder = ProstDecoder<M>;

    fn encoder(&mut self) -> ItemsEncoder {
        ItemsEncoder
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<(), M>::default().decoder()
    }
}

struct ItemsEncoder;

impl Encoder for ItemsEncoder {
    type Item = Items;
    type Error = Status;

    fn encode(&mut self, items: Items, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(items.len());
        out.put_slice(&items.message);
        Ok(())
    }
}

#[cfg(test)]
impl Items {
    /// Decodes the message as a node would.
    pub(in crate::client) fn decode<M: Message + Default>(&self) -> M {
        M::decode(&self.message[..]).expect("prost reads it")
    }

    pub(in crate::client) fn ids(&self) -> Vec<u64> {
        let message: crate::proto::ReadItems = self.decode();
        message.items.iter().map(|item| item.id).collect()
    }
}
