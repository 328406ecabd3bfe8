//! Waits for a server's first bytes after the TLS handshake.
//!
//! In TLS 1.3 the server checks the client certificate last. Its first data, the HTTP/2 settings, shows that it
//! accepted, so no call is sent before that. A node sends them at once. HAProxy first waits for the client's
//! preface, as HTTP/2 allows.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};

/// The bytes with which every client begins HTTP/2.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The wait before the preface is sent. A server that closes with unread data resets the connection, which may lose its
/// alert, so the client does not send at once.
const PREFACE_DELAY: Duration = Duration::from_millis(250);
/// Buffer for the server's first frame. Later reads are larger and bypass it.
const FIRST_FRAME_BUFFER: usize = 64;
/// A server's first frame is its settings, and a frame's type follows three bytes of length.
const SETTINGS_TYPE: u8 = 4;
const FRAME_TYPE_OFFSET: usize = 3;

/// A connection on which the server has spoken. Its user begins HTTP/2 as on any other.
pub(super) struct Greeted<S> {
    stream: BufReader<S>,
    /// The bytes of the preface that were sent ahead, and that the user has yet to write.
    sent_ahead: usize,
}

pub(super) async fn wait<S: AsyncRead + AsyncWrite + Unpin>(stream: S) -> io::Result<Greeted<S>> {
    let mut stream = BufReader::with_capacity(FIRST_FRAME_BUFFER, stream);
    if let Ok(read) = tokio::time::timeout(PREFACE_DELAY, first_bytes(&mut stream)).await {
        return read.map(|()| Greeted { stream, sent_ahead: 0 });
    }

    let written = async {
        stream.write_all(PREFACE).await?;
        stream.flush().await
    };
    let written = written.await;

    // The write fails if the server has closed, and then its alert says why.
    first_bytes(&mut stream).await?;
    // A server of HTTP/1 answers with an error page. A call sent to it would end with an unknown outcome.
    if stream.buffer().get(FRAME_TYPE_OFFSET).is_some_and(|kind| *kind != SETTINGS_TYPE) {
        return Err(io::Error::other("the server does not speak HTTP/2"));
    }
    written.map(|()| Greeted { stream, sent_ahead: PREFACE.len() })
}

async fn first_bytes(stream: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<()> {
    match stream.fill_buf().await? {
        [] => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Greeted<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Greeted<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.sent_ahead == 0 {
            return Pin::new(&mut self.stream).poll_write(cx, buf);
        }
        let skipped = buf.len().min(self.sent_ahead);
        debug_assert!(PREFACE[PREFACE.len() - self.sent_ahead..].starts_with(&buf[..skipped]));
        self.sent_ahead -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match bufs.iter().find(|buf| !buf.is_empty()) {
            Some(first) if self.sent_ahead > 0 => self.poll_write(cx, first),
            _ => Pin::new(&mut self.stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
