//! The snapshotter: writes, reads and receives snapshot files, in a queue of jobs.
//!
//! A job is done in steps, so that a simulation can put a crash or anything else between any two.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;

use super::digests::StateHashes;
use super::memory::Memory;
use super::read_back::{NoMemory, ReadBack, fingerprint};
use super::replica_error::LoadError;
use super::replica_state::{FrozenReplica, FrozenState};
use super::store::StoreCut;
use crate::core::{SnapshotChunk, SnapshotOffer, SnapshotStatus};
use crate::snapshot::{
    Export, ImportNeedsRoom, NoRoom, Offered, Pace, Receiver, SnapshotFile, SnapshotFolder, SnapshotHead, SnapshotSum,
    StoredSnapshot, Taken, check_reserve,
};
use crate::state_machine::{Detail, Exported, SerdeState};
use crate::types::{LogId, LogIndex, Micros, NodeId, ReplicaId};
use crate::wal::Files;

/// A serde state in a pause of the writes.
pub(crate) struct RestingState {
    pub(super) index: LogIndex,
    pub(super) digest: u128,
    pub(super) state: Box<dyn SerdeState>,
    /// A command sets this, and waits until it is dropped. It comes after `state`, so that it is dropped later.
    pub(super) cancelled: Arc<AtomicBool>,
}

impl RestingState {
    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }
}

/// A job of the [`Snapshotter`].
pub(crate) enum SnapshotJob {
    /// Write a snapshot.
    Write(Box<(FrozenState, SnapshotHead)>),
    /// Take a fingerprint.
    Fingerprint(RestingState),
    /// Prepare the state of a store for peers, and count the bytes that have been read of it.
    Export(Box<StoreCut>, Arc<AtomicU64>),
    /// Drop an export, and so remove its file.
    Discard(Arc<Export>),
    /// Remove a snapshot.
    Remove(LogId),
    /// Read a chunk for a peer.
    Read {
        to: NodeId,
        stored: StoredSnapshot,
        /// Where it is, if not in a file.
        export: Option<Arc<Export>>,
        offset: u64,
        len: usize,
    },
    /// Compute the checksum of a snapshot as it is on disk.
    Check(LogId),
    /// Handle the offer of a peer.
    Offer { from: ReplicaId, offer: SnapshotOffer },
    /// Store a chunk from a peer.
    Chunk { from: ReplicaId, chunk: SnapshotChunk, bytes: Vec<Bytes> },
}

impl SnapshotJob {
    /// Whether it belongs on the thread for transfers, where it does not wait until a whole state is written. Removals
    /// are done there in order, since a refused snapshot may be received again under the same name.
    pub(crate) fn is_transfer(&self) -> bool {
        !matches!(self, Self::Write(_) | Self::Fingerprint(_) | Self::Export(..) | Self::Discard(_))
    }
}

/// The result of a job, for the driver.
pub(crate) enum SnapshotEvent {
    /// The applier has frozen the state.
    Frozen(Box<FrozenState>),
    /// The applier has frozen the state for a fingerprint.
    Resting(RestingState),
    /// A fingerprint was taken, or could not be.
    Fingerprinted(Option<StateHashes>),
    /// The snapshot that is being written may be used, with this advice.
    ReadBack(Option<NoMemory>),
    /// The applier has synced the store at this entry and log time.
    Synced(LogId, Micros),
    /// The applier has taken a view of the store.
    Cut(Box<StoreCut>),
    /// The view was exported and can be sent.
    Exported(Arc<Export>),
    /// The view cannot be read.
    ExportFailed(String),
    /// The stream of that view was not written, for example because the disk has no room for a copy of the store.
    StreamFailed(String),
    /// A snapshot is durable, or could not be written.
    Written(io::Result<StoredSnapshot>),
    /// A snapshot was removed, or could not be.
    Removed(LogId),
    /// A chunk was read.
    Read { to: NodeId, id: u128, offset: u64, bytes: io::Result<Bytes> },
    /// The checksum of a snapshot as it is on disk.
    Checked { last: LogId, sum: Option<SnapshotSum> },
    /// The answer to an offer or a chunk.
    Took { from: ReplicaId, id: u128, next_offset: u64, status: SnapshotStatus },
    /// The export of a peer was dropped for lack of room.
    NoRoom(NoRoom),
    /// A complete snapshot was received and is durable.
    Received { from: ReplicaId, stored: StoredSnapshot, head: Box<SnapshotHead> },
    /// The applier has restored the state, or refused the snapshot.
    Restored { last: LogId, result: Result<(), LoadError> },
}

enum Step {
    Job(SnapshotJob),
    SyncWritten(StoredSnapshot),
    NameWritten(StoredSnapshot),
    SyncNames(StoredSnapshot),
    CheckReceived(ReplicaId, u128),
    SyncReceived(Box<Inbound>),
    NameReceived(Box<Inbound>),
    SyncReceivedName(Box<Inbound>),
}

/// A complete snapshot from a peer.
struct Inbound {
    from: ReplicaId,
    stored: StoredSnapshot,
    head: SnapshotHead,
}

/// Does the file work of snapshots, so that the driver never waits for a disk.
pub(crate) struct Snapshotter<F> {
    folder: SnapshotFolder<F>,
    receiver: Receiver<F>,
    steps: VecDeque<Step>,
    pace: Box<Pace>,
    /// The number of streams that were exported.
    streams: u64,
    read_back: Option<ReadBack>,
    /// Is set if received snapshots are exports of a store.
    import_needs_room: Option<Box<ImportNeedsRoom>>,
}

impl<F: Files> Snapshotter<F> {
    pub(crate) fn new(folder: SnapshotFolder<F>, pace: Box<Pace>) -> Self {
        Self {
            receiver: Receiver::new(folder.clone()),
            folder,
            steps: VecDeque::new(),
            pace,
            streams: 0,
            read_back: Some(ReadBack::new(Memory::now)),
            import_needs_room: None,
        }
    }

    /// Sets whether new snapshots of a serde state are read back, as they are by default.
    pub(crate) fn reading_back(mut self, wanted: bool) -> Self {
        self.read_back = self.read_back.filter(|_| wanted);
        self
    }

    /// Treats received snapshots as exports of a store on disk.
    pub(crate) fn for_store(mut self, import_needs_room: Box<ImportNeedsRoom>) -> Self {
        self.import_needs_room = Some(import_needs_room);
        self
    }

    pub(crate) fn push(&mut self, job: SnapshotJob) {
        self.steps.push_back(Step::Job(job));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.steps.is_empty()
    }

    /// Does the next step.
    pub(crate) fn step(&mut self) -> Option<SnapshotEvent> {
        match self.steps.pop_front()? {
            Step::Job(job) => self.job(job),
            Step::SyncWritten(stored) => {
                let done = self.folder.sync_written();
                self.written(done, stored, Step::NameWritten)
            }
            Step::NameWritten(stored) => {
                let done = self.folder.name_written(stored.last);
                self.written(done, stored, Step::SyncNames)
            }
            Step::SyncNames(stored) => Some(SnapshotEvent::Written(self.folder.sync_names().map(|()| stored))),
            Step::CheckReceived(from, id) => self.check_received(from, id),
            Step::SyncReceived(inbound) => {
                let done = self.receiver.sync();
                self.inbound(done, inbound, Step::NameReceived)
            }
            Step::NameReceived(inbound) => {
                let done = self.receiver.name();
                self.inbound(done, inbound, Step::SyncReceivedName)
            }
            Step::SyncReceivedName(inbound) => {
                let done = self.folder.sync_names();
                let Inbound { from, stored, head } = *inbound;
                Some(match done {
                    Ok(()) => SnapshotEvent::Received { from, stored, head: Box::new(head) },
                    Err(error) => trouble(from, stored.sum.id(), &error),
                })
            }
        }
    }

    fn job(&mut self, job: SnapshotJob) -> Option<SnapshotEvent> {
        match job {
            SnapshotJob::Write(work) => {
                let (frozen, head) = *work;
                self.write(frozen, head)
            }
            SnapshotJob::Fingerprint(resting) => Some(self.fingerprint(resting)),
            SnapshotJob::Export(cut, read) => Some(self.export(*cut, &read)),
            SnapshotJob::Discard(export) => {
                drop(export);
                None
            }
            SnapshotJob::Remove(last) => {
                // A snapshot that is left over only takes disk space.
                if let Err(error) = self.folder.remove(last) {
                    tracing::warn!(%error, "an old snapshot was not removed");
                }
                Some(SnapshotEvent::Removed(last))
            }
            SnapshotJob::Read { to, stored, export, offset, len } => {
                let bytes = match export.map(|export| export.read(offset, len)) {
                    Some(Ok(bytes)) => Ok(bytes),
                    Some(Err(error)) => {
                        return Some(SnapshotEvent::ExportFailed(error.to_string()));
                    }
                    None => self.folder.read(stored.last, offset, len),
                };
                Some(SnapshotEvent::Read { to, id: stored.sum.id(), offset, bytes: bytes.map(Bytes::from) })
            }
            SnapshotJob::Check(last) => {
                let sum = self.folder.paced_sum(last, &mut self.pace).ok();
                Some(SnapshotEvent::Checked { last, sum })
            }
            SnapshotJob::Offer { from, offer } => {
                let sum = SnapshotSum { len: offer.len, hash: offer.hash };
                let taken = self.receiver.offer(Offered { last: offer.last, sum, chunk: offer.chunk });
                self.took(from, offer.id, taken.map(Some))
            }
            SnapshotJob::Chunk { from, chunk, bytes } => {
                let bytes = bytes.concat();
                let end = chunk.offset.saturating_add(bytes.len() as u64);
                if self.receiver.holds(chunk.id, end) {
                    // The chunk was answered before. A second answer would make the peer send every further chunk
                    // twice.
                    return None;
                }
                let taken = if let Some(import_needs_room) = &self.import_needs_room {
                    self.receiver.chunk_of_export(chunk.id, chunk.offset, chunk.crc, &bytes, import_needs_room)
                } else {
                    self.receiver.chunk(chunk.id, chunk.offset, chunk.crc, &bytes)
                };
                self.took(from, chunk.id, taken)
            }
        }
    }

    fn export(&mut self, cut: StoreCut, read: &AtomicU64) -> SnapshotEvent {
        let head = &cut.head;
        let sessions = cut.sessions;
        let mut count = |bytes: usize| {
            read.fetch_add(bytes as u64, Ordering::Relaxed);
            (self.pace)(bytes)
        };

        let export = match cut.state {
            Exported::Parts(parts) => Export::new(head, &sessions.encode(), parts, &mut count),
            Exported::Stream(machine) => {
                self.streams += 1;
                let state = Box::new(FrozenReplica { sessions, machine });
                let files = self.folder.files();
                // The store may hide why its write has failed.
                let mut shortage = None;
                let mut pace = |bytes| {
                    count(bytes)?;
                    check_reserve(&**files, read.load(Ordering::Relaxed))
                        .inspect_err(|error| shortage = Some(error.to_string()))
                };
                match Export::of_stream(head, state, (files, self.streams), &mut pace) {
                    Err(error) => {
                        let why = shortage.unwrap_or_else(|| error.to_string());
                        return SnapshotEvent::StreamFailed(why);
                    }
                    written => written,
                }
            }
        };

        match export {
            Ok(export) => SnapshotEvent::Exported(Arc::new(export)),
            Err(error) => SnapshotEvent::ExportFailed(error.to_string()),
        }
    }

    fn fingerprint(&mut self, resting: RestingState) -> SnapshotEvent {
        let found = fingerprint(&*resting.state, Detail::Stored, &mut self.pace, || resting.is_cancelled());
        SnapshotEvent::Fingerprinted(found.map(|found| StateHashes {
            index: resting.index,
            digest: resting.digest,
            fingerprint: found.hash,
        }))
    }

    fn write(&mut self, frozen: FrozenState, head: SnapshotHead) -> Option<SnapshotEvent> {
        let check = self.read_back.as_mut().zip(frozen.frozen.as_serde_state());
        let state = Box::new(FrozenReplica { sessions: frozen.sessions, machine: frozen.frozen });
        let written = self.folder.write(&head, state, &mut self.pace).and_then(|sum| {
            let Some((read_back, state)) = check else {
                return Ok((sum, None));
            };
            let finding = self.folder.check_written(|file| {
                let seek = SnapshotFile::seek_to_state;
                read_back.check(state, file, seek, sum.len, &mut self.pace)
            })?;
            Ok((sum, Some(SnapshotEvent::ReadBack(finding))))
        });

        match written {
            Ok((sum, event)) => {
                let stored = StoredSnapshot { last: head.last, time_us: head.time_us, sum };
                self.steps.push_front(Step::SyncWritten(stored));
                event
            }
            Err(error) => Some(SnapshotEvent::Written(Err(error))),
        }
    }

    fn written(
        &mut self,
        done: io::Result<()>,
        stored: StoredSnapshot,
        next: impl FnOnce(StoredSnapshot) -> Step,
    ) -> Option<SnapshotEvent> {
        match done {
            Ok(()) => {
                self.steps.push_front(next(stored));
                None
            }
            Err(error) => Some(SnapshotEvent::Written(Err(error))),
        }
    }

    fn took(&mut self, from: ReplicaId, id: u128, taken: io::Result<Option<Taken>>) -> Option<SnapshotEvent> {
        match taken {
            Ok(Some(Taken::Next(next_offset))) => {
                Some(SnapshotEvent::Took { from, id, next_offset, status: SnapshotStatus::Receiving })
            }
            Ok(Some(Taken::Whole)) => {
                self.steps.push_front(Step::CheckReceived(from, id));
                None
            }
            // The chunk belongs to an offer to an earlier process. The peer repeats the offer.
            Ok(None) => None,
            Err(error) => Some(match error.downcast() {
                Ok(no_room) => SnapshotEvent::NoRoom(no_room),
                Err(error) => trouble(from, id, &error),
            }),
        }
    }

    fn check_received(&mut self, from: ReplicaId, id: u128) -> Option<SnapshotEvent> {
        match self.receiver.check(&mut self.pace) {
            Ok(Some((stored, head))) => {
                let inbound = Inbound { from, stored, head };
                self.steps.push_front(Step::SyncReceived(Box::new(inbound)));
                None
            }
            Ok(None) => {
                tracing::warn!(%from, "a received snapshot is damaged and was dropped");
                Some(not_taken(from, id, SnapshotStatus::Damaged))
            }
            Err(error) => Some(trouble(from, id, &error)),
        }
    }

    fn inbound(
        &mut self,
        done: io::Result<()>,
        inbound: Box<Inbound>,
        next: impl FnOnce(Box<Inbound>) -> Step,
    ) -> Option<SnapshotEvent> {
        match done {
            Ok(()) => {
                self.steps.push_front(next(inbound));
                None
            }
            Err(error) => Some(trouble(inbound.from, inbound.stored.sum.id(), &error)),
        }
    }
}

/// The disk failed: the peer may retry later.
fn trouble(from: ReplicaId, id: u128, error: &io::Error) -> SnapshotEvent {
    tracing::warn!(%from, %error, "a snapshot cannot be received");
    not_taken(from, id, SnapshotStatus::Busy)
}

fn not_taken(from: ReplicaId, id: u128, status: SnapshotStatus) -> SnapshotEvent {
    SnapshotEvent::Took { from, id, next_offset: 0, status }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::MemoryDisk;

    /// The next chunk is requested once, even if the leader repeats its offer while a chunk is in flight.
    #[test]
    fn a_repeated_chunk_is_answered_once() {
        let folder = SnapshotFolder::new(&Arc::new(MemoryDisk::new()));
        let mut snapshotter = Snapshotter::new(folder, Box::new(|_| Ok(())));
        let from = ReplicaId::default();
        let bytes = Bytes::from_static(&[7; 512]);
        let offer =
            SnapshotOffer { term: 1, id: 0, last: LogId::new(1, 2), len: 1024, hash: [0; 32], chunk: 512, format: 1 };
        let chunk = SnapshotChunk { term: 1, id: 0, offset: 0, crc: crc32fast::hash(&bytes) };
        let mut answers = |job| {
            snapshotter.push(job);
            matches!(snapshotter.step(), Some(SnapshotEvent::Took { .. }))
        };

        assert!(answers(SnapshotJob::Offer { from, offer }));
        for first in [true, false] {
            let bytes = vec![bytes.clone()];
            assert_eq!(answers(SnapshotJob::Chunk { from, chunk, bytes }), first);
        }
        assert!(answers(SnapshotJob::Offer { from, offer }));
    }

    /// A refused snapshot may be offered again: it must not be removed after its second arrival.
    #[test]
    fn removals_are_ordered_with_transfers() {
        let last = LogId::new(1, 2);
        assert!(SnapshotJob::Remove(last).is_transfer());
        assert!(SnapshotJob::Check(last).is_transfer());
    }
}
