//! Calls by method name with raw bytes as messages, for callers without generated code.

#[cfg(feature = "conveyor")]
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prost_reflect::MethodDescriptor;
use tokio_stream::Stream;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

/// No call that is made here takes this long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Messages as they are on the wire.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let bytes = from.remaining();
        Ok(Some(from.copy_to_bytes(bytes)))
    }
}

/// The first message that `path` (`/package.Service/Method`) answers one message with; none if it ends
/// without.
///
/// # Errors
/// What the call is refused with, before or in place of the first message.
pub(crate) async fn call(channel: &Channel, path: &str, message: Bytes) -> Result<Option<Bytes>, Status> {
    let first = async {
        // On the wire a single message is a stream of one.
        let mut answers = open(channel, path, tokio_stream::once(message)).await?;
        answers.message().await
    };
    match tokio::time::timeout(TIMEOUT, first).await {
        Ok(first) => first,
        Err(_) => panic!("no answer within {TIMEOUT:?}"),
    }
}

/// Begins a call of any kind.
pub(crate) async fn open(
    channel: &Channel,
    path: &str,
    messages: impl Stream<Item = Bytes> + Send + 'static,
) -> Result<Streaming<Bytes>, Status> {
    let mut grpc = Grpc::new(channel.clone());
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = path.parse().expect("a path");
    let answers = grpc.streaming(Request::new(messages), path, Raw).await?;
    Ok(answers.into_inner())
}

/// Where calls of `method` go.
pub(crate) fn path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// The services that Conveyor's own programs call.
#[cfg(feature = "conveyor")]
pub(crate) static CONVEYOR_SERVICES: LazyLock<Vec<prost_reflect::ServiceDescriptor>> = LazyLock::new(|| {
    let mut pool = prost_reflect::DescriptorPool::global();
    let set = conveyor_raft::proto::conveyor_etl::FILE_DESCRIPTOR_SET;
    pool.decode_file_descriptor_set(set).expect("descriptors");
    pool.services().collect()
});
