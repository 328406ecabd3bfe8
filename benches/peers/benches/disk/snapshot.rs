//! Snapshots: a read view of the store is streamed in parts, and the receiver spools them to a file.

use std::fs::File;
use std::io::{self, BufRead, Seek};
use std::path::PathBuf;
use std::time::Duration;

use conveyor_raft::snapshot::SnapshotOptions;
use raft_log::codeq::{Decode, Encode};
use redb::ReadableTable;
use tokio::io::BufReader;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::MissedTickBehavior;

use crate::example::Put;
use crate::log::Framed;
use crate::openraft_store::Command;
use crate::openraft_tcp::{Transfer, receive, send};
use crate::orders::{PAIR, View};
use crate::store::{Result, command};

/// Parts that wait between the disk and the connection.
const QUEUED: usize = 4;

/// Pairs as the commands that put them. An empty part ends the snapshot.
type Part = Vec<Command>;

pub(crate) enum Snapshot {
    Outgoing(View),
    Spooled(File),
}

impl Snapshot {
    /// Reads a received snapshot, and blocks for it.
    pub(crate) fn commands(self) -> Result<impl Iterator<Item = Result<Command>>> {
        let Self::Spooled(file) = self else {
            return Err("only a received snapshot can be installed".into());
        };
        let mut file = io::BufReader::with_capacity(1 << 18, file);
        let mut next = move || match file.fill_buf()?.is_empty() {
            true => Ok(None),
            false => Ok(Some(Framed::decode(&mut file)?.0)),
        };
        Ok(std::iter::from_fn(move || next().transpose()))
    }
}

fn export(view: &View, pairs_per_part: usize, parts: &mpsc::Sender<Part>) -> Result<()> {
    let mut pairs = view.iter()?.map(|pair| {
        let (key, value) = pair?;
        command(&Put(key.value().into(), value.value().into()))
    });
    loop {
        let part: Part = pairs.by_ref().take(pairs_per_part).collect::<Result<_>>()?;
        if part.is_empty() {
            return Ok(());
        }
        parts.blocking_send(part)?;
    }
}

fn spool(folder: PathBuf, mut parts: mpsc::Receiver<Part>) -> io::Result<File> {
    let mut file = io::BufWriter::with_capacity(1 << 18, tempfile::tempfile_in(folder)?);
    for command in std::iter::from_fn(|| parts.blocking_recv()).flatten() {
        Framed(command).encode(&mut file)?;
    }
    file.rewind()?;
    Ok(file.into_inner()?)
}

impl Transfer for Snapshot {
    type Spool = PathBuf;

    async fn send(self, to: &mut OwnedWriteHalf) -> io::Result<()> {
        let Self::Outgoing(view) = self else {
            return Err(io::Error::other("only a view of the store can be sent"));
        };
        let ours = SnapshotOptions::default();
        let pairs = u64::from(ours.chunk_bytes) / PAIR;
        let gap = (pairs * PAIR) as f64 / ours.send_bytes_per_second as f64;
        let mut pace = tokio::time::interval(Duration::from_secs_f64(gap));
        // A stall is not made up for by a burst above the rate.
        pace.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (sender, mut parts) = mpsc::channel(QUEUED);
        let reader = spawn_blocking(move || export(&view, pairs as usize, &sender));
        while let Some(part) = parts.recv().await {
            pace.tick().await;
            send(to, &part).await?;
        }
        reader.await?.map_err(io::Error::other)?;
        send(to, &Part::new()).await
    }

    async fn receive(from: &mut BufReader<OwnedReadHalf>, folder: &PathBuf) -> io::Result<Self> {
        let (folder, (sender, parts)) = (folder.clone(), mpsc::channel(QUEUED));
        let writer = spawn_blocking(move || spool(folder, parts));
        loop {
            let part: Part = receive(from).await?;
            if part.is_empty() || sender.send(part).await.is_err() {
                break;
            }
        }
        drop(sender);
        // Otherwise a full disk would repeat the transfer forever.
        Ok(Self::Spooled(
            writer.await?.expect("the snapshot is spooled"),
        ))
    }
}
