//! A network for openraft over TCP: frames of a length and a message, appends one behind the other without
//! waiting for answers, as `stream_append` allows. Nothing is encrypted.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use openraft::RaftNetworkFactory;
use openraft::alias::{SnapshotMetaOf, SnapshotOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::EmptyNode;
use openraft::network::RPCOption;
use openraft::network::v2::RaftNetworkV2;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, VoteRequest,
    VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;

use super::openraft_store::{Command, Types};

#[derive(Serialize, Deserialize)]
pub(super) enum Ask {
    Append(AppendEntriesRequest<Types>),
    /// One of a row whose answers come in the same order; [`Ask::End`] ends the row.
    Next(AppendEntriesRequest<Types>),
    End,
    Vote(VoteRequest<Types>),
    /// Its data follows, see [`Transfer`].
    Snapshot(VoteOf<Types>, SnapshotMetaOf<Types>),
    /// A client's call to the leader, which may come from another node.
    Call(Call),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Call {
    Write(Command),
    ReadIndex,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Answer {
    Append(AppendEntriesResponse<Types>),
    Next(StreamAppendResult<Types>),
    End,
    Vote(VoteResponse<Types>),
    Snapshot(SnapshotResponse<Types>),
    /// The index of the write, or that a read has to wait for. None if the call failed.
    Call(Option<u64>),
}

/// A snapshot's data on a connection.
pub(crate) trait Transfer: Sized + Send + 'static {
    /// Where a receiver keeps the data until it is installed.
    type Spool: Clone + Send + Sync;

    fn send(self, to: &mut OwnedWriteHalf) -> impl Future<Output = io::Result<()>> + Send;

    fn receive(
        from: &mut BufReader<OwnedReadHalf>,
        spool: &Self::Spool,
    ) -> impl Future<Output = io::Result<Self>> + Send;
}

impl Transfer for u64 {
    type Spool = ();

    async fn send(self, to: &mut OwnedWriteHalf) -> io::Result<()> {
        send(to, &self).await
    }

    async fn receive(from: &mut BufReader<OwnedReadHalf>, (): &()) -> io::Result<Self> {
        receive(from).await
    }
}

pub(super) async fn send<M: Serialize>(to: &mut OwnedWriteHalf, message: &M) -> io::Result<()> {
    let mut frame = postcard::to_extend(message, vec![0; 4]).map_err(io::Error::other)?;
    let length = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    to.write_all(&frame).await
}

pub(super) async fn receive<M: DeserializeOwned>(
    from: &mut BufReader<OwnedReadHalf>,
) -> io::Result<M> {
    let mut frame = vec![0; from.read_u32_le().await? as usize];
    from.read_exact(&mut frame).await?;
    postcard::from_bytes(&frame).map_err(io::Error::other)
}

/// Both directions of a connection.
pub(super) fn split(stream: TcpStream) -> io::Result<(BufReader<OwnedReadHalf>, OwnedWriteHalf)> {
    stream.set_nodelay(true)?;
    let (read, write) = stream.into_split();
    Ok((BufReader::with_capacity(1 << 16, read), write))
}

/// Makes a node's sockets, which may belong to a network namespace.
type NewSocket = Arc<dyn Fn() -> io::Result<TcpSocket> + Send + Sync>;

/// A node's network, for snapshots with the data `D`.
pub(crate) struct Tcp<D> {
    addresses: BTreeMap<u64, SocketAddr>,
    socket: NewSocket,
    data: PhantomData<fn(D)>,
}

impl<D> Tcp<D> {
    pub(super) fn new(
        addresses: BTreeMap<u64, SocketAddr>,
        socket: impl Fn() -> io::Result<TcpSocket> + Send + Sync + 'static,
    ) -> Self {
        Self {
            addresses,
            socket: Arc::new(socket),
            data: PhantomData,
        }
    }

    pub(super) fn link(&self, target: u64) -> Link<D> {
        Link {
            address: self.addresses[&target],
            socket: Arc::clone(&self.socket),
            connection: None,
            data: PhantomData,
        }
    }
}

impl<D: Transfer> RaftNetworkFactory<Types> for Tcp<D> {
    type Network = Link<D>;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Link<D> {
        self.link(target)
    }
}

type Connection = (BufReader<OwnedReadHalf>, OwnedWriteHalf);

/// The way to one node; connected when it is needed.
pub(crate) struct Link<D> {
    address: SocketAddr,
    socket: NewSocket,
    connection: Option<Connection>,
    data: PhantomData<fn(D)>,
}

impl<D: Transfer> Link<D> {
    /// The connection, for as long as the caller needs it; put back when all is well.
    async fn take(&mut self) -> io::Result<Connection> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => split((self.socket)()?.connect(self.address).await?),
        }
    }

    pub(super) async fn ask(&mut self, ask: Ask) -> io::Result<Answer> {
        self.ask_with(ask, None).await
    }

    async fn ask_with(&mut self, ask: Ask, data: Option<D>) -> io::Result<Answer> {
        let (mut read, mut write) = self.take().await?;
        send(&mut write, &ask).await?;
        if let Some(data) = data {
            data.send(&mut write).await?;
        }
        let answer = receive(&mut read).await?;
        self.connection = Some((read, write));
        Ok(answer)
    }
}

fn unreachable(error: io::Error) -> Unreachable<Types> {
    Unreachable::new(&error)
}

fn unexpected() -> Unreachable<Types> {
    unreachable(io::ErrorKind::InvalidData.into())
}

/// The task that writes a row; it ends with this value.
struct Writer(JoinHandle<io::Result<OwnedWriteHalf>>);

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn write_row<S>(mut row: S, mut write: OwnedWriteHalf) -> io::Result<OwnedWriteHalf>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    while let Some(rpc) = row.next().await {
        send(&mut write, &Ask::Next(rpc)).await?;
    }
    send(&mut write, &Ask::End).await?;
    Ok(write)
}

type Row<'s, D> = Option<(&'s mut Link<D>, BufReader<OwnedReadHalf>, Writer)>;
type RowAnswer = Result<StreamAppendResult<Types>, RPCError<Types>>;

/// The next answer of a row.
async fn next_answer<D>(row: Row<'_, D>) -> Option<(RowAnswer, Row<'_, D>)> {
    let (link, mut read, mut writer) = row?;
    match receive(&mut read).await {
        Ok(Answer::Next(answer)) => Some((Ok(answer), Some((link, read, writer)))),
        Ok(Answer::End) => {
            if let Ok(Ok(write)) = (&mut writer.0).await {
                link.connection = Some((read, write));
            }
            None
        }
        Ok(_) => Some((Err(unexpected().into()), None)),
        Err(error) => Some((Err(unreachable(error).into()), None)),
    }
}

impl<D: Transfer> RaftNetworkV2<Types> for Link<D> {
    type SnapshotData = D;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        match self.ask(Ask::Append(rpc)).await.map_err(unreachable)? {
            Answer::Append(answer) => Ok(answer),
            _ => Err(unexpected().into()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, RowAnswer>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let (read, write) = self.take().await.map_err(unreachable)?;
            let writer = Writer(tokio::spawn(write_row(input, write)));
            let answers = stream::unfold(Some((self, read, writer)), next_answer);
            Ok(Box::pin(answers) as BoxStream<'s, RowAnswer>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.ask(Ask::Vote(rpc)).await.map_err(unreachable)? {
            Answer::Vote(answer) => Ok(answer),
            _ => Err(unexpected().into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, D>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let ask = Ask::Snapshot(vote, snapshot.meta);
        let answer = tokio::select! {
            answer = self.ask_with(ask, Some(snapshot.snapshot)) => answer,
            closed = cancel => return Err(closed.into()),
        };
        match answer.map_err(unreachable)? {
            Answer::Snapshot(answer) => Ok(answer),
            _ => Err(unexpected().into()),
        }
    }
}
