//! The other end of openraft's network over TCP: what a node answers.

use std::io;

use futures_util::{StreamExt, stream};
use openraft::alias::SnapshotOf;
use openraft::storage::RaftStateMachine;
use openraft::{Raft, ReadPolicy};
use tokio::io::BufReader;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::openraft_store::Types;
use super::openraft_tcp::{Answer, Ask, Call, Transfer, receive, send, split};

/// Appends that were read and that the node has not taken yet.
const WAITING: usize = 64;

/// Answers whoever connects, for as long as the runtime is there.
pub(super) async fn serve<M, D>(listener: TcpListener, node: Raft<Types, M>, spool: D::Spool)
where
    M: RaftStateMachine<Types, SnapshotData = D>,
    D: Transfer,
{
    while let Ok((connection, _)) = listener.accept().await {
        let (node, spool) = (node.clone(), spool.clone());
        // It ends with its connection, which is the other node's to close.
        tokio::spawn(async move { serve_one(node, connection, spool).await });
    }
}

/// Runs a call on the leader, see [`Answer::Call`].
pub(super) async fn call<M: RaftStateMachine<Types>>(
    node: &Raft<Types, M>,
    call: Call,
) -> Option<u64> {
    Some(match call {
        Call::Write(command) => node.client_write(command).await.ok()?.log_id.index,
        Call::ReadIndex => {
            let confirmed = node.get_read_linearizer(ReadPolicy::ReadIndex).await;
            confirmed.ok()?.read_log_id().index()
        }
    })
}

async fn serve_one<M, D>(
    node: Raft<Types, M>,
    connection: TcpStream,
    spool: D::Spool,
) -> io::Result<()>
where
    M: RaftStateMachine<Types, SnapshotData = D>,
    D: Transfer,
{
    let (mut read, mut write) = split(connection)?;
    loop {
        let answer = match receive(&mut read).await? {
            Ask::Next(first) => {
                serve_row(&node, first, &mut read, &mut write).await?;
                Answer::End
            }
            Ask::End => Answer::End,
            Ask::Append(rpc) => {
                let answer = node.append_entries(rpc).await;
                Answer::Append(answer.map_err(io::Error::other)?)
            }
            Ask::Vote(rpc) => Answer::Vote(node.vote(rpc).await.map_err(io::Error::other)?),
            Ask::Call(it) => Answer::Call(call(&node, it).await),
            Ask::Snapshot(vote, meta) => {
                let snapshot = D::receive(&mut read, &spool).await?;
                let snapshot = SnapshotOf::<Types, D> { meta, snapshot };
                let answer = node.install_full_snapshot(vote, snapshot).await;
                Answer::Snapshot(answer.map_err(io::Error::other)?)
            }
        };
        send(&mut write, &answer).await?;
    }
}

/// Answers a row while the rest of it is read.
async fn serve_row<M: RaftStateMachine<Types>>(
    node: &Raft<Types, M>,
    first: openraft::raft::AppendEntriesRequest<Types>,
    read: &mut BufReader<OwnedReadHalf>,
    write: &mut OwnedWriteHalf,
) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel(WAITING);
    let row = stream::unfold(receiver, async |mut receiver| {
        receiver.recv().await.map(|rpc| (rpc, receiver))
    });
    let mut answers = Box::pin(node.stream_append(row));
    let reading = async move {
        let mut next = Some(first);
        while let Some(rpc) = next {
            // Nobody takes it once an append was refused; what follows is read all the same.
            let _ = sender.send(rpc).await;
            next = match receive(read).await? {
                Ask::Next(rpc) => Some(rpc),
                _ => None,
            };
        }
        Ok(())
    };
    let answering = async {
        while let Some(answer) = answers.next().await {
            let answer = answer.map_err(io::Error::other)?;
            send(write, &Answer::Next(answer)).await?;
        }
        Ok(())
    };
    tokio::try_join!(reading, answering).map(|_: ((), ())| ())
}
