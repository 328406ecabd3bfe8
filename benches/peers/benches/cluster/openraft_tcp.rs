//! A transport for openraft that is made for this bench: frames of a length and a message, over TCP with TLS.

use std::io;

use futures_util::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use crate::openraft_network::{Answer, Answers, Ask, Route, RowAnswer, Transport, unexpected, unreachable};
use crate::openraft_store::Types;

pub(super) type ReadHalf = BufReader<Box<dyn AsyncRead + Send + Sync + Unpin>>;
pub(super) type WriteHalf = Box<dyn AsyncWrite + Send + Sync + Unpin>;
type Connection = (ReadHalf, WriteHalf);

pub(super) async fn send<M: Serialize>(to: &mut WriteHalf, message: &M) -> io::Result<()> {
    let mut frame = vec![0; 4];
    postcard::to_extend(message, &mut frame).map_err(io::Error::other)?;
    let length = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    to.write_all(&frame).await?;
    to.flush().await
}

pub(super) async fn receive<M: DeserializeOwned>(from: &mut ReadHalf) -> io::Result<M> {
    let mut frame = vec![0; from.read_u32_le().await? as usize];
    from.read_exact(&mut frame).await?;
    postcard::from_bytes(&frame).map_err(io::Error::other)
}

pub(super) fn connection<R, W>((read, write): (R, W)) -> Connection
where
    R: AsyncRead + Send + Sync + Unpin + 'static,
    W: AsyncWrite + Send + Sync + Unpin + 'static,
{
    (BufReader::with_capacity(1 << 16, Box::new(read)), Box::new(write))
}

/// The way to one node; connected when it is needed.
pub(crate) struct Link {
    route: Route,
    tls: TlsConnector,
    connection: Option<Connection>,
}

impl Link {
    pub(crate) fn new(route: Route, tls: TlsConnector) -> Self {
        Self { route, tls, connection: None }
    }

    /// The connection, for as long as the caller needs it; put back when all is well.
    async fn take(&mut self) -> io::Result<Connection> {
        if let Some(connection) = self.connection.take() {
            return Ok(connection);
        }
        let name = crate::tls::NAME.try_into().map_err(io::Error::other)?;
        let stream = self.route.clone().connect().await?;
        Ok(connection(tokio::io::split(self.tls.connect(name, stream).await?)))
    }
}

impl Transport for Link {
    async fn ask(&mut self, ask: Ask) -> io::Result<Answer> {
        let (mut read, mut write) = self.take().await?;
        send(&mut write, &ask).await?;
        let answer = receive(&mut read).await?;
        self.connection = Some((read, write));
        Ok(answer)
    }

    async fn append(
        &mut self,
        row: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> io::Result<Answers<'_>> {
        let (read, write) = self.take().await?;
        let writer = Writer(tokio::spawn(write_row(row, write)));
        Ok(Box::pin(stream::unfold(Some((self, read, writer)), next_answer)))
    }
}

/// The task that writes a row; it ends with this value.
struct Writer(JoinHandle<io::Result<WriteHalf>>);

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn write_row<S>(mut row: S, mut write: WriteHalf) -> io::Result<WriteHalf>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    while let Some(rpc) = row.next().await {
        send(&mut write, &Ask::Next(rpc)).await?;
    }
    send(&mut write, &Ask::End).await?;
    Ok(write)
}

type Row<'s> = Option<(&'s mut Link, ReadHalf, Writer)>;

/// The next answer of a row.
async fn next_answer(row: Row<'_>) -> Option<(RowAnswer, Row<'_>)> {
    let (link, mut read, mut writer) = row?;
    match receive(&mut read).await {
        Ok(Answer::Next(answer)) => Some((Ok(answer.map_err(Into::into)), Some((link, read, writer)))),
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
