//! `backup fetch` and `backup upload`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context as Hash, SHA256};
use clap::Args;
use indicatif::ProgressBar;
use tonic::Status;
use tonic::transport::Channel;

use super::part::Part;
use super::{nodes, show};
use crate::client::{ClientError, UploadOptions, upload_backup};
use crate::commands::client::{Client, ClientArgs, failure, read, unread};
use crate::commands::output::{self, count, note, say};
use crate::grpc::detail;
use crate::grpc::services::backup::errors::Reason;
use crate::proto::backup_client::BackupClient;
use crate::proto::{BackupFailed, SnapshotChunk, StreamSnapshotRequest};
use crate::server::failure::{Context, Exit, Failure};

const BAR: &str = "{bar:30} {bytes}/{total_bytes}  {bytes_per_sec}  {elapsed}";
/// How long a download is retried without progress, like an upload.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(500);
const ENDED_EARLY: &str = "the node ended the stream before the last byte";

// ---- download ----

/// Download a backup from the endpoint that has it.
///
/// If several endpoints have this name, it takes the newest state. If there is only unconfirmed-ID, it exits with 3.
///
/// A broken connection is resumed automatically, until two minutes pass without progress. An interrupted download is
/// kept in FILE.part, and the same command resumes it. FILE is created once its hash has been verified. Existing
/// files are never overwritten, and of two runs with the same FILE only one succeeds. `-` writes to standard output,
/// for use in a pipe; check the exit code then.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
        {program} backup fetch nightly-1 --out nightly-1.snapshot \
        --endpoint https://10.0.0.2:50051 --certs certs")]
pub(super) struct FetchArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Name of the backup
    id: String,

    /// Output file; default ID.snapshot
    #[arg(long, value_name = "FILE|-")]
    out: Option<PathBuf>,
}

pub(super) async fn fetch(args: FetchArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let id = args.id;
    let backup = nodes::find(&client, &id).await?;
    let out = args.out.unwrap_or_else(|| format!("{id}.snapshot").into());

    if out == Path::new("-") {
        let none = (0, Hash::new(&SHA256));
        let (size, _) = Fetching::new(backup, &id, io::stdout(), none).run().await?;
        note!("{} bytes of {id}", count(size));
        return Ok(());
    }

    if out.symlink_metadata().is_ok() {
        let why = format!("{} is there already", out.display());
        return Err(Failure::new(why));
    }

    let part = Part::open(&out)?;
    let had = match part.beginning {
        Some(_) => part.read()?,
        None => (0, Hash::new(&SHA256)),
    };

    let mut fetching = Fetching::new(backup, &id, &part.file, had);
    if let Some(beginning) = &part.beginning
        && !fetching.begins_with(beginning).await?
    {
        return Err(Failure::new(format!(
            "{} is not what the node has as {id}: remove it and fetch it again",
            part.path.display()
        )));
    }

    let fetched = fetching.run().await;
    let (size, sha256) = fetched.inspect_err(|_| part.remove_if_empty())?;
    part.finish(&out, &sha256)?;

    let file = out.to_string_lossy();
    let fetched = serde_json::json!({ "snapshot_id": id, "file": file, "size_bytes": size });
    client.print(&fetched, |_| say!("{file}: {} bytes of {id}", count(size)))
}

/// A download in progress.
struct Fetching<'a, W> {
    backup: BackupClient<Channel>,
    id: &'a str,
    out: W,
    /// Bytes received so far, and their hash.
    at: u64,
    hash: Hash,
    /// Size and hash of the whole backup, as first reported by the node.
    whole: Option<(u64, Vec<u8>)>,
    bar: ProgressBar,
}

impl<'a, W: Write> Fetching<'a, W> {
    /// Continues after the bytes that `out` has already.
    fn new(backup: BackupClient<Channel>, id: &'a str, out: W, (at, hash): (u64, Hash)) -> Self {
        Self { backup, id, out, at, hash, whole: None, bar: output::progress_bar(Some(0), BAR) }
    }

    /// Whether the node's backup begins with these bytes. The download then accepts no other backup.
    async fn begins_with(&mut self, bytes: &[u8]) -> Result<bool, Failure> {
        let request = StreamSnapshotRequest { snapshot_id: self.id.to_owned(), offset: 0 };
        let mut stream = read(self.backup.stream_snapshot(request).await)?;
        let first = stream.message().await.map_err(|status| unread(&status))?;
        let first = first.ok_or_else(|| Failure::new(ENDED_EARLY).with(Exit::Unavailable))?;
        self.whole = Some((first.total_size, first.sha256));
        Ok(first.data.starts_with(bytes))
    }

    /// Downloads the rest, over broken connections. Returns the size and hash of the whole backup.
    async fn run(mut self) -> Result<(u64, Vec<u8>), Failure> {
        let mut furthest = self.at;
        let mut since = Instant::now();
        while let Some(why) = self.go_on().await? {
            if self.at > furthest {
                furthest = self.at;
                since = Instant::now();
            }
            if since.elapsed() >= IDLE_TIMEOUT {
                return Err(why);
            }
            tokio::time::sleep(PAUSE).await;
        }

        self.bar.finish_and_clear();
        let expected = self.whole.unwrap_or_default();
        if (self.at, self.hash.finish().as_ref()) == (expected.0, expected.1.as_slice()) {
            Ok(expected)
        } else {
            Err(Failure::new(format!(
                "{}: the download is not what the node has: remove it and fetch it again",
                self.id
            )))
        }
    }

    /// Makes one call. Returns the error if it can be retried.
    async fn go_on(&mut self) -> Result<Option<Failure>, Failure> {
        let request = StreamSnapshotRequest { snapshot_id: self.id.to_owned(), offset: self.at };
        let mut stream = match self.backup.stream_snapshot(request).await {
            Ok(stream) => stream.into_inner(),
            Err(status) => return self.broke_off(&status).map(Some),
        };

        loop {
            match stream.message().await {
                Ok(Some(chunk)) => {
                    if self.take(chunk)? {
                        return Ok(None);
                    }
                }
                Ok(None) => {
                    let early = Status::unavailable(ENDED_EARLY);
                    return self.broke_off(&early).map(Some);
                }
                Err(status) => return self.broke_off(&status).map(Some),
            }
        }
    }

    /// Takes a chunk. Returns whether it was the last one.
    fn take(&mut self, chunk: SnapshotChunk) -> Result<bool, Failure> {
        if chunk.offset != self.at || chunk.crc32 != crc32fast::hash(&chunk.data) {
            return Err(Failure::new(format!(
                "{}: the chunk at {} was damaged on the way: try again",
                self.id, self.at
            )));
        }

        if !chunk.sha256.is_empty() {
            let whole = (chunk.total_size, chunk.sha256);
            if self.whole.get_or_insert_with(|| whole.clone()) != &whole {
                return Err(Failure::new(format!(
                    "{}: the node now has another backup with this name: remove the partial file and fetch it again",
                    self.id
                )));
            }
            self.bar.set_length(whole.0);
        }

        self.out.write_all(&chunk.data).and_then(|()| self.out.flush()).context("cannot write")?;
        self.hash.update(&chunk.data);
        self.at += chunk.data.len() as u64;
        self.bar.set_position(self.at);
        Ok(chunk.is_last)
    }

    /// Returns the error if the call can be retried: not before the first chunk, nor if the node refuses.
    fn broke_off(&self, status: &Status) -> Result<Failure, Failure> {
        let failure = unread(status);
        let failure = match self.at {
            0 => failure,
            at => {
                let why = failure.to_string();
                let at = count(at);
                let text = format!("{why}; {at} bytes were received, and the same command continues from there");
                Failure::new(text).with(failure.exit())
            }
        };
        let refused = detail::<BackupFailed>(status).is_some() && !Reason::Silent.is_in(status);
        if self.whole.is_none() || refused || failure.exit() != Exit::Unavailable { Err(failure) } else { Ok(failure) }
    }
}

// ---- upload ----

/// Upload a backup to a node.
///
/// The node verifies the whole file before it keeps it. A file that was additionally compressed with gzip or zstd is
/// accepted and stored in its original form.
///
/// A broken connection is resumed automatically, until two minutes pass without progress; running the same command
/// again within an hour also resumes.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
        {program} backup upload nightly-1.snapshot --id nightly-1 \
        --endpoint https://10.0.0.2:50051 --certs certs")]
pub(super) struct UploadArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Backup file
    file: PathBuf,

    /// Name of the backup on the node
    #[arg(long)]
    id: String,
}

pub(super) async fn upload(args: UploadArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let node = client.any().await?;

    let bar = output::progress_bar(Some(0), BAR);
    let shown = bar.clone();
    let options = UploadOptions {
        progress: Some(Arc::new(move |at, size| {
            shown.set_length(size);
            shown.set_position(at);
        })),
        ..UploadOptions::default()
    };

    let taken = upload_backup(node, args.file, &args.id, options).await;
    bar.finish_and_clear();

    let taken = taken.map_err(|error| match error {
        ClientError::Invalid { why, .. } => Failure::new(why),
        ClientError::Deadline { .. } => {
            let more = "the same command continues from what the node has";
            Failure::new(format!("{}: {error}; {more}", args.id)).with(Exit::Unavailable)
        }
        error => failure(error),
    })?;
    client.print(&taken, show)
}
