//! Streams backup files to and from clients.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::{Code, Status, Streaming};
use tracing::Instrument;

use crate::backup::{BackupError, BackupId, BackupReader, Job, Listed, Sum};
use crate::grpc::server::audit::Audit;
use crate::proto::{SnapshotChunk, StreamSnapshotRequest};
use crate::types::Limit;

use super::errors::{ErrorBuilder, Reason, damaged};
use super::job::silent;
use super::space::Trigger;
use super::{BackupServiceImpl, acquire, blocking, invalid, parse_id};

/// Largest chunk of a file in one message, bytes.
const CHUNK: usize = 256 << 10;
/// Chunks read ahead of the network.
pub(super) const AHEAD: usize = 2;

/// The chunks of a download. A stream that stops before the last chunk ends with an error, since most clients take
/// any other end for success.
pub struct Sending {
    chunks: mpsc::Receiver<Result<SnapshotChunk, Status>>,
    idle_timeout: Duration,
    ended: bool,
}

impl Stream for Sending {
    type Item = Result<SnapshotChunk, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let next = ready!(self.chunks.poll_recv(cx));
        self.ended = !matches!(&next, Some(Ok(chunk)) if !chunk.is_last);
        // The sender only gives up after the timeout.
        let next = next.unwrap_or_else(|| Err(silent(self.idle_timeout, "the client read nothing")));
        Poll::Ready(Some(next))
    }
}

/// Sends the file from `offset` on, until its end or until the client is gone.
async fn send_file(
    id: BackupId,
    mut reader: BackupReader,
    offset: u64,
    job: Job,
    (out, idle_timeout): (mpsc::Sender<Result<SnapshotChunk, Status>>, Duration),
) {
    let size = reader.size;
    let sha256 = reader.sha256;
    let mut at = offset;

    loop {
        let pace = job.another();
        let read = tokio::task::spawn_blocking(move || {
            let data = reader.chunk(at, CHUNK)?;
            // A file that was truncated meanwhile would be an endless stream of empty chunks.
            if data.is_empty() && at < size {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
            pace.step(data.len()).map(|()| (reader, data))
        });
        let (next, data) = match read.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(read) => read,
            Err(error) => {
                let lost = damaged(&id, format!("snapshot {id} cannot be read further: {error}"));
                let _ = out.send_timeout(Err(lost), idle_timeout).await;
                return;
            }
        };

        reader = next;
        let first = at == offset;
        let len = data.len() as u64;
        let chunk = SnapshotChunk {
            snapshot_id: id.to_string(),
            offset: at,
            crc32: crc32fast::hash(&data),
            is_last: at + len >= size,
            total_size: if first { size } else { 0 },
            sha256: if first { sha256.to_vec() } else { Vec::new() },
            data,
        };

        let last = chunk.is_last;
        if out.send_timeout(Ok(chunk), idle_timeout).await.is_err() || last {
            return;
        }
        at += len;
    }
}

impl BackupServiceImpl {
    /// Checks a backup's file, and starts the task that sends it.
    pub(super) async fn begin_download(&self, request: &StreamSnapshotRequest) -> Result<Sending, Status> {
        let id = parse_id(&request.snapshot_id)?;
        let permit = acquire(&self.sendings, Limit::Downloads)?;

        let store = self.store().await?;
        let name = id.clone();
        // The permit moves along, so that it is held until the file has been read even if the caller is gone.
        let (reader, permit) = blocking(move || Ok((store.read(&name)?, permit))).await?;
        if request.offset > reader.size {
            let why = format!("is beyond the end, the file has {} bytes", reader.size);
            return Err(invalid("offset", why));
        }

        let (send, receive) = mpsc::channel(AHEAD);
        let job = self.job.another();
        let idle_timeout = self.idle_timeout;
        let offset = request.offset;
        let sending = async move {
            send_file(id, reader, offset, job, (send, idle_timeout)).await;
            drop(permit);
        };
        tokio::spawn(sending.in_current_span());
        Ok(Sending { chunks: receive, idle_timeout, ended: false })
    }

    /// Receives an upload.
    pub(super) async fn receive_upload(
        &self,
        mut stream: Streaming<SnapshotChunk>,
        audit: &mut Audit,
    ) -> Result<Listed, Status> {
        let permit = acquire(&self.jobs, Limit::Backups)?;
        let idle_timeout = self.idle_timeout;

        let first = next_chunk(&mut stream, idle_timeout).await?.ok_or_else(|| invalid("chunk", "nothing was sent"))?;
        let id = parse_id(&first.snapshot_id)?;
        audit.set_object(id.as_str());
        let sha256 = <[u8; 32]>::try_from(first.sha256.as_slice());
        let sha256 = sha256.map_err(|_| invalid("sha256", "the first chunk needs all 32 bytes"))?;
        let expected = Sum { len: first.total_size, sha256 };
        let from = first.offset;

        let mut replica = self.scratch().await?;
        let (send, chunks) = mpsc::channel(AHEAD);
        let disk = self.disk();
        let job = self.job.another();
        let _waits = job.cancel_on_drop();

        let mut work = std::pin::pin!(blocking(move || {
            let job = disk.sparing_the_reserve(&job, from);
            let mut arriving = Arriving::new(&id, from, chunks);
            let machine = &mut replica.state().machine;
            let taken = disk.store.receive(&id, (from, &mut arriving), expected, &job, machine);
            // A temporary store takes room, which a report of a full disk must not count.
            drop(replica);
            // The permit is held until the check has ended, also if the caller is gone.
            drop(permit);
            Ok(match (arriving.wrong, taken) {
                (Some(wrong), _) => Err(wrong),
                (None, Ok(listed)) => Ok(listed),
                (None, Err(BackupError::Full { .. })) => Err(disk.too_full(expected.len, &job, Trigger::Call)),
                (None, Err(error)) => Err(no_backup(&error)),
            })
        }));

        let forward = async move {
            let mut chunk = first;
            loop {
                let last = chunk.is_last;
                // An error means that the work has ended; its result has the reason.
                if send.send(chunk).await.is_err() || last {
                    return Ok(());
                }
                // A broken stream may also look like a regular end. In both cases the work stops, and the
                // received part is kept.
                match next_chunk(&mut stream, idle_timeout).await? {
                    Some(more) => chunk = more,
                    None => return Err(invalid("chunk", "the stream ended before the last chunk")),
                }
            }
        };

        let broken = tokio::select! {
            biased;
            taken = &mut work => return taken?,
            forwarded = forward => forwarded.err(),
        };
        // The caller may resume as soon as it has the error, so the work must have ended by then.
        let taken = work.await?;
        match (broken, taken) {
            // The work was cancelled because no more chunks came: the end of the stream is the reason.
            (Some(why), Err(cut)) if cut.code() == Code::Cancelled => Err(why),
            (_, taken) => taken,
        }
    }
}

/// The status of a failed upload, which leaves no backup behind.
pub(super) fn no_backup(error: &BackupError) -> Status {
    match error {
        BackupError::Damaged { id, why } => {
            damaged(id, format!("the upload {id} is not a valid backup: {why}; nothing of it is kept"))
        }
        error => super::explain(error),
    }
}

async fn next_chunk(
    stream: &mut Streaming<SnapshotChunk>,
    idle_timeout: Duration,
) -> Result<Option<SnapshotChunk>, Status> {
    match tokio::time::timeout(idle_timeout, stream.message()).await {
        Ok(message) => message,
        Err(_) => Err(silent(idle_timeout, "no chunk came")),
    }
}

/// Reads an upload as a file.
struct Arriving {
    id: BackupId,
    chunks: mpsc::Receiver<SnapshotChunk>,
    /// Offset of the next chunk.
    at: u64,
    ended: bool,
    /// What is left of the current chunk.
    data: VecDeque<u8>,
    /// Why a chunk was refused.
    wrong: Option<Status>,
}

impl Arriving {
    fn new(id: &BackupId, at: u64, chunks: mpsc::Receiver<SnapshotChunk>) -> Self {
        Self { id: id.clone(), chunks, at, ended: false, data: VecDeque::new(), wrong: None }
    }

    fn check(&self, chunk: &SnapshotChunk) -> Result<(), Status> {
        if chunk.snapshot_id != self.id.as_str() && !chunk.snapshot_id.is_empty() {
            return Err(invalid("snapshot_id", "differs from that of the first chunk"));
        }
        if chunk.offset != self.at {
            let why = format!("is {}, expected {}", chunk.offset, self.at);
            return Err(invalid("offset", why));
        }
        if chunk.data.len() > CHUNK {
            return Err(invalid("data", format!("is larger than {CHUNK} bytes")));
        }
        if chunk.crc32 != crc32fast::hash(&chunk.data) {
            let why = format!("the chunk at {} does not match its checksum", self.at);
            let failed = ErrorBuilder::new(Code::DataLoss, Reason::Damaged).of(&self.id);
            return Err(failed.for_now().status(format!("{why}; send it again")));
        }
        Ok(())
    }
}

impl Read for Arriving {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.data.is_empty() && !self.ended {
            let Some(chunk) = self.chunks.blocking_recv() else {
                return Err(io::ErrorKind::ConnectionAborted.into());
            };
            if let Err(wrong) = self.check(&chunk) {
                self.wrong = Some(wrong);
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.at += chunk.data.len() as u64;
            self.ended = chunk.is_last;
            self.data = chunk.data.into();
        }
        self.data.read(out)
    }
}
