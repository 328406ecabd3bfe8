//! The other end of the bench's own transport for openraft: what a node answers.

use std::io;

use futures_util::{StreamExt, stream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

use crate::openraft_network::{Answer, Ask, Node, answer};
use crate::openraft_store::Types;
use crate::openraft_tcp::{ReadHalf, WriteHalf, connection, receive, send};

/// Appends that were read and that the node has not taken yet.
const WAITING: usize = 64;

/// Answers all connections, for as long as the runtime is there.
pub(super) async fn serve(listener: TcpListener, node: Node, tls: TlsAcceptor) {
    while let Ok((stream, _)) = listener.accept().await {
        // The task ends with its connection, which is the other node's to close.
        tokio::spawn(serve_one(node.clone(), stream, tls.clone()));
    }
}

async fn serve_one(node: Node, stream: TcpStream, tls: TlsAcceptor) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut read, mut write) = connection(tokio::io::split(tls.accept(stream).await?));
    loop {
        let answer = match receive(&mut read).await? {
            Ask::Next(first) => {
                serve_row(&node, first, &mut read, &mut write).await?;
                Answer::End
            }
            ask => answer(&node, ask).await?,
        };
        send(&mut write, &answer).await?;
    }
}

/// Answers a row while the rest of it is read.
async fn serve_row(
    node: &Node,
    first: openraft::raft::AppendEntriesRequest<Types>,
    read: &mut ReadHalf,
    write: &mut WriteHalf,
) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel(WAITING);
    let row = stream::unfold(receiver, async |mut receiver| receiver.recv().await.map(|rpc| (rpc, receiver)));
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
            send(write, &Answer::Next(answer.map_err(Into::into))).await?;
        }
        Ok(())
    };
    tokio::try_join!(reading, answering).map(|_: ((), ())| ())
}
