//! Uploads backup files, and resumes after broken connections.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::error::{ClientError, NO_ANSWER};
use crate::grpc::details::made_uncertain;
use crate::grpc::{certainty, detail};
use crate::proto::backup_client::BackupClient;
use crate::proto::{
    BackupFailed, Certainty, GetUploadRequest, GetUploadResponse, Overloaded, SnapshotChunk, SnapshotMetadata,
};
use crate::types::Backoff;

/// Largest chunk that nodes accept, bytes.
const CHUNK: usize = 256 << 10;
/// Chunks read ahead of the network.
const AHEAD: usize = 4;
/// Pause after the first failed attempt; doubled by each further one.
const BACKOFF: Backoff = Backoff::between(Duration::from_millis(100), Duration::from_secs(5));
/// Timeout of the request for the current offset.
const ASKING: Duration = Duration::from_secs(10);

/// Settings of [`upload_backup`].
#[derive(Clone)]
pub struct UploadOptions {
    /// How long attempts continue without progress. Default two minutes.
    ///
    /// A node may need up to a minute to notice a broken connection, and refuses to resume until then.
    pub patience: Duration,
    /// Called with the bytes sent so far and the total size. Restarts at the node's offset after a failed attempt. Must
    /// not block.
    pub progress: Option<Arc<dyn Fn(u64, u64) + Send + Sync>>,
}

impl Default for UploadOptions {
    fn default() -> Self {
        Self { patience: Duration::from_secs(120), progress: None }
    }
}

impl fmt::Debug for UploadOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UploadOptions").field("patience", &self.patience).finish_non_exhaustive()
    }
}

/// Uploads a backup file to a node under the name `id`, and resumes after broken connections. The node verifies the
/// file before it answers. Needs the role operator.
///
/// # Errors
/// [`ClientError::Refused`] if the node refuses the file, the name or the caller; [`ClientError::Deadline`] if there is
/// no more progress; [`ClientError::Invalid`] if the file cannot be read.
///
/// If the answer to a complete attempt was lost, the node may have the backup. The error's
/// [`certainty`](ClientError::certainty) is then unknown, and [`ClientError::Unknown`] takes the place of `Deadline`.
pub async fn upload_backup(
    node: Channel,
    file: impl Into<PathBuf>,
    id: &str,
    options: UploadOptions,
) -> Result<SnapshotMetadata, ClientError> {
    let file: PathBuf = file.into();
    let path = file.clone();
    let summed = tokio::task::spawn_blocking(move || sum(&path)).await;
    let (size, sha256) = unreadable(&file, summed)?;

    let mut upload = Uploading {
        backup: BackupClient::new(node),
        source: Arc::new(Source { file, id: id.to_owned(), size, sha256, progress: options.progress }),
        idle_timeout: options.patience,
        tried: false,
        in_doubt: false,
        furthest: 0,
        since: Instant::now(),
        pauses: 0,
    };

    loop {
        match upload.step().await {
            Ok(Some(taken)) => return Ok(taken),
            Ok(None) => {}
            Err(error) if !upload.in_doubt => return Err(error),
            Err(ClientError::Refused(status)) => {
                return Err(ClientError::Refused(Box::new(made_uncertain(&status))));
            }
            Err(ClientError::Deadline { why } | ClientError::Invalid { why, .. }) => {
                let why = format!("the node may have the whole file; after that: {why}");
                return Err(ClientError::Unknown { why });
            }
            Err(error) => return Err(error),
        }
    }
}

fn unreadable<T>(file: &Path, result: Result<io::Result<T>, tokio::task::JoinError>) -> Result<T, ClientError> {
    let result = result.unwrap_or_else(|error| Err(io::Error::other(error)));
    result
        .map_err(|error| ClientError::Invalid { field: "file".to_owned(), why: format!("{}: {error}", file.display()) })
}

fn sum(path: &Path) -> io::Result<(u64, Vec<u8>)> {
    let mut file = File::open(path)?;
    let mut hash = Context::new(&SHA256);
    let mut size = 0;
    let mut buffer = vec![0; CHUNK];
    loop {
        let got = file.read(&mut buffer)?;
        if got == 0 {
            return Ok((size, hash.finish().as_ref().to_vec()));
        }
        hash.update(buffer.get(..got).unwrap_or_default());
        size += got as u64;
    }
}

struct Uploading {
    backup: BackupClient<Channel>,
    source: Arc<Source>,
    idle_timeout: Duration,
    /// Whether an attempt of this call has failed.
    tried: bool,
    /// An attempt may have sent the last chunk, and has got no answer from the node.
    in_doubt: bool,
    /// Highest offset that the node reported, and when it last rose.
    furthest: u64,
    since: Instant,
    pauses: u32,
}

impl Uploading {
    /// Makes one attempt. Returns nothing if another one is to follow.
    async fn step(&mut self) -> Result<Option<SnapshotMetadata>, ClientError> {
        let known = match self.known().await {
            Ok(known) => known,
            Err(status) => return self.broke_off(&status, false).await,
        };

        let source = Arc::clone(&self.source);
        let same = known.total_size == source.size && known.sha256 == source.sha256;
        let ended = known.finished.is_some();
        if let Some(finished) = known.finished.filter(|_| same && self.tried) {
            return Ok(Some(finished));
        }
        if known.under_way {
            let busy = Status::unavailable("another upload with this name is in progress");
            return self.broke_off(&busy, false).await;
        }

        // A finished upload of an earlier call keeps its name: the node then refuses a new one.
        let from = if same && !ended && known.received <= source.size { known.received } else { 0 };
        // The node has kept only a part, so no attempt has finished.
        self.in_doubt &= from == 0;
        if from > self.furthest {
            self.furthest = from;
            self.since = Instant::now();
            self.pauses = 0;
        }

        match self.send(from).await? {
            Ok(taken) => Ok(Some(taken)),
            Err(status) => {
                self.tried = true;
                self.broke_off(&status, from > 0).await
            }
        }
    }

    /// The node's state of the upload.
    async fn known(&mut self) -> Result<GetUploadResponse, Status> {
        let snapshot_id = self.source.id.clone();
        let asked = tokio::time::timeout(ASKING, self.backup.get_upload(GetUploadRequest { snapshot_id })).await;
        Ok(asked.map_err(|_| Status::unavailable(NO_ANSWER))??.into_inner())
    }

    /// Sends the rest of the file. The outer error is about the file, the inner one about the node.
    async fn send(&mut self, from: u64) -> Result<Result<SnapshotMetadata, Status>, ClientError> {
        let (send, chunks) = mpsc::channel(AHEAD);
        let source = Arc::clone(&self.source);
        let reading = tokio::task::spawn_blocking(move || source.read(from, &send));
        let taken = self.backup.upload_snapshot(ReceiverStream::new(chunks)).await.map(tonic::Response::into_inner);
        // A read error also ends the upload early, and is then the reason.
        let is_complete = unreadable(&self.source.file, reading.await)?;
        let is_lost = |status| certainty(status) == Certainty::Unknown;
        self.in_doubt |= is_complete && taken.as_ref().is_err_and(is_lost);
        Ok(taken)
    }

    /// Waits before the next attempt, or returns the error if there is none.
    async fn broke_off(&mut self, status: &Status, went_on: bool) -> Result<Option<SnapshotMetadata>, ClientError> {
        let overloaded = detail::<Overloaded>(status);
        let again = match status.code() {
            Code::Unavailable | Code::Cancelled | Code::Unknown | Code::DeadlineExceeded => true,
            // A broken connection; errors of the node have a detail.
            Code::Internal => detail::<BackupFailed>(status).is_none(),
            Code::ResourceExhausted => overloaded.is_some(),
            // The node has lost the received part, by a restart or for lack of space.
            Code::InvalidArgument => went_on,
            _ => false,
        };
        if !again {
            return Err(ClientError::Refused(Box::new(status.clone())));
        }
        if self.since.elapsed() >= self.idle_timeout {
            return Err(ClientError::Deadline { why: format!("{:?}: {}", status.code(), status.message()) });
        }

        let asked = overloaded.map_or(0, |overloaded| overloaded.retry_after_ms);
        let pause = BACKOFF.duration(self.pauses);
        tokio::time::sleep(pause.max(Duration::from_millis(asked))).await;
        self.pauses = self.pauses.saturating_add(1);
        Ok(None)
    }
}

struct Source {
    file: PathBuf,
    id: String,
    size: u64,
    sha256: Vec<u8>,
    progress: Option<Arc<dyn Fn(u64, u64) + Send + Sync>>,
}

impl Source {
    /// Reads the file from `from` on, until its end or until the call has ended. Returns whether it reached the end.
    fn read(&self, from: u64, send: &mpsc::Sender<SnapshotChunk>) -> io::Result<bool> {
        let mut file = File::open(&self.file)?;
        file.seek(SeekFrom::Start(from))?;

        let mut at = from;
        loop {
            let mut data = Vec::with_capacity(CHUNK);
            (&mut file).take(CHUNK as u64).read_to_end(&mut data)?;
            let next = at + data.len() as u64;
            if data.is_empty() && next < self.size {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            let first = at == from;
            let chunk = SnapshotChunk {
                snapshot_id: self.id.clone(),
                offset: at,
                crc32: crc32fast::hash(&data),
                is_last: next >= self.size,
                total_size: if first { self.size } else { 0 },
                sha256: if first { self.sha256.clone() } else { Vec::new() },
                data,
            };
            let last = chunk.is_last;
            // An error means that the call has ended; its result has the reason.
            if send.blocking_send(chunk).is_err() {
                return Ok(false);
            }

            at = next;
            if let Some(progress) = &self.progress {
                progress(at, self.size);
            }
            if last {
                return Ok(true);
            }
        }
    }
}
