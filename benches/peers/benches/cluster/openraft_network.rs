//! openraft's network over either transport: its messages, how a node sends them, and how it answers.

use std::future::Future;
use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::Stream;
use openraft::alias::{LogIdOf, SnapshotMetaOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::EmptyNode;
use openraft::network::RPCOption;
use openraft::network::v2::RaftNetworkV2;
use openraft::raft::linearizable_read::Linearizer;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, VoteRequest, VoteResponse,
};
use openraft::{Raft, RaftNetworkFactory, ReadPolicy};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpSocket, TcpStream};

use crate::namespace::Host;
use crate::openraft_machine::{Machine, Snapshot};
use crate::openraft_store::Types;

pub(crate) type Node = Raft<Types, Machine>;
/// An [`AppendResult`] as it is sent.
pub(crate) type Appended = Result<Option<LogIdOf<Types>>, StreamAppendError<Types>>;
pub(crate) type RowAnswer = Result<AppendResult<Types>, RPCError<Types>>;
pub(crate) type Answers<'s> = BoxStream<'s, RowAnswer>;

#[derive(Serialize, Deserialize)]
pub(crate) enum Ask {
    Append(AppendEntriesRequest<Types>),
    /// One of a row whose answers come in the same order; [`Ask::End`] ends the row.
    Next(AppendEntriesRequest<Types>),
    End,
    Vote(VoteRequest<Types>),
    Snapshot(VoteOf<Types>, SnapshotMetaOf<Types>, Bytes),
    /// What a follower must have applied before a linearizable read.
    Read,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Append(Appended),
    Next(Appended),
    End,
    Vote(VoteResponse<Types>),
    Snapshot(SnapshotResponse<Types>),
    /// The parts of a [`Linearizer`].
    Read {
        leader: u64,
        noop: LogIdOf<Types>,
        committed: Option<LogIdOf<Types>>,
        applied: Option<LogIdOf<Types>>,
    },
}

/// A socket on a host, or on loopback.
pub(crate) fn socket(host: Option<&Host>) -> io::Result<TcpSocket> {
    host.map_or_else(TcpSocket::new_v4, |host| host.inside(TcpSocket::new_v4))
}

/// The way from a node's host to another node.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) from: Option<Host>,
    pub(crate) to: SocketAddr,
}

impl Route {
    pub(crate) async fn connect(self) -> io::Result<TcpStream> {
        let stream = socket(self.from.as_ref())?.connect(self.to).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

/// What carries messages to one node.
pub(crate) trait Transport: Send + Sync + 'static {
    fn ask(&mut self, ask: Ask) -> impl Future<Output = io::Result<Answer>> + Send;

    /// Sends appends without waiting for their answers.
    fn append(
        &mut self,
        row: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> impl Future<Output = io::Result<Answers<'_>>> + Send;
}

/// Makes the transport to the node with a given id.
pub(crate) struct Peers<T>(pub(crate) Box<dyn Fn(u64) -> T + Send + Sync>);

impl<T: Transport> RaftNetworkFactory<Types> for Peers<T> {
    type Network = Peer<T>;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Peer<T> {
        Peer(self.0(target))
    }
}

pub(crate) struct Peer<T>(T);

pub(crate) fn unreachable(error: io::Error) -> Unreachable<Types> {
    Unreachable::new(&error)
}

pub(crate) fn unexpected() -> Unreachable<Types> {
    unreachable(io::ErrorKind::InvalidData.into())
}

impl<T: Transport> RaftNetworkV2<Types> for Peer<T> {
    type SnapshotData = Bytes;

    async fn append_entries(&mut self, rpc: AppendEntriesRequest<Types>, _: RPCOption) -> RowAnswer {
        match self.0.ask(Ask::Append(rpc)).await.map_err(unreachable)? {
            Answer::Append(answer) => Ok(answer.map_err(Into::into)),
            _ => Err(unexpected().into()),
        }
    }

    fn stream_append<'s, S>(&'s mut self, input: S, _: RPCOption) -> BoxFuture<'s, Result<Answers<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move { Ok(self.0.append(input).await.map_err(unreachable)?) })
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, _: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.0.ask(Ask::Vote(rpc)).await.map_err(unreachable)? {
            Answer::Vote(answer) => Ok(answer),
            _ => Err(unexpected().into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let ask = Ask::Snapshot(vote, snapshot.meta, snapshot.snapshot);
        let answer = tokio::select! {
            answer = self.0.ask(ask) => answer,
            closed = cancel => return Err(closed.into()),
        };
        match answer.map_err(unreachable)? {
            Answer::Snapshot(answer) => Ok(answer),
            _ => Err(unexpected().into()),
        }
    }
}

/// Returns once a follower may be read linearizably, in the way of openraft's guide to reads.
pub(crate) async fn linearize(follower: &Node, to_leader: &mut impl Transport) -> io::Result<()> {
    let Answer::Read { leader, noop, committed, applied } = to_leader.ask(Ask::Read).await? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let ready = Linearizer::new(leader, noop, committed, applied).await_ready(follower);
    ready.await.map(drop).map_err(io::Error::other)
}

/// Answers a message that is not part of a row.
pub(crate) async fn answer(node: &Node, ask: Ask) -> io::Result<Answer> {
    let answer = match ask {
        Ask::Next(_) | Ask::End => Ok(Answer::End),
        Ask::Append(rpc) => {
            let answer = node.append_entries(rpc).await;
            answer.map(|appended| Answer::Append(appended.map_err(Into::into)))
        }
        Ask::Vote(rpc) => node.vote(rpc).await.map(Answer::Vote),
        Ask::Snapshot(vote, meta, snapshot) => {
            let snapshot = Snapshot { meta, snapshot };
            let answer = node.install_full_snapshot(vote, snapshot).await;
            answer.map(Answer::Snapshot).map_err(Into::into)
        }
        Ask::Read => {
            let linearizer = node.get_read_linearizer(ReadPolicy::ReadIndex).await;
            let linearizer = linearizer.map_err(io::Error::other)?;
            Ok(Answer::Read {
                leader: *linearizer.node_id(),
                noop: *linearizer.noop_log_id(),
                committed: linearizer.committed().copied(),
                applied: linearizer.applied().copied(),
            })
        }
    };
    answer.map_err(io::Error::other)
}
