//! The replicated state: the state machine and the client sessions.

use std::io::{self, Read, Write};

use super::replica_error::{ApplyError, EntryError, LoadError};
use super::sessions::{Serving, SessionLimits, Sessions, Upkeep, Verdict};
use super::store_records::Progress;
use crate::core::{LEVEL_5, READ_LEVEL, digests_conflict};
use crate::entry::{Commands, EntryRef, FrameError};
use crate::error::{ProposeError, SessionRefusal};
use crate::node::panics::guarded;
use crate::node::proposal::envelope::{self, InSession};
use crate::node::proposal::pending::Outcome;
use crate::node::proposal::system_entry::SystemEntry;
use crate::node::untyped::info::MachineInfo;
use crate::node::untyped::machine::DynMachine;
use crate::node::versions::versions_in;
use crate::snapshot::{FileError, SnapshotFile};
use crate::state_machine::{
    ApplyContext, Changes, CommandError, Frozen, StateMachine, with_second_pass, with_stored_digest, without_nil_marks,
};
use crate::types::{EntryKind, Limit, LogId, LogIndex, Micros};
use crate::wal::Files;

/// The answer if the limit of open sessions is reached; one may expire at any moment.
const TOO_MANY_SESSIONS: ProposeError = Limit::Sessions.reached();

/// Puts a snapshot into the state, as [`ReplicaState::restore`] does.
pub(crate) type Put =
    Box<dyn FnOnce(&mut ReplicaState<dyn DynMachine>) -> Result<Result<(), LoadError>, LoadError> + Send>;

/// Holds the state machine and the client sessions, which are applied, hashed and saved together.
pub(crate) struct ReplicaState<S: ?Sized> {
    pub(crate) sessions: Sessions,
    /// The version that the state machine has been upgraded to.
    pub(crate) version: u16,
    /// The feature level at the last applied entry, or 0 before the first.
    pub(crate) level: u32,
    /// Records how far a state machine on disk has applied the log.
    pub(crate) progress: Progress,
    /// The size of the snapshot from which the state was last restored, or 0.
    pub(crate) restored_bytes: u64,
    /// This field comes last, so that a state of any type can be passed as one of a [`DynMachine`].
    pub(crate) machine: S,
}

impl<S: DynMachine + ?Sized> ReplicaState<S> {
    /// The digest of the state machine and the sessions.
    pub(crate) fn digest(&self) -> u128 {
        replica_digest(self.machine.info(), self.machine.digest(), &self.sessions)
    }

    /// Passes over an entry that is skipped. A rise still counts, as it does for a replica that starts behind it.
    pub(crate) fn skip(&mut self, entry: &EntryRef<'_>) {
        self.level = level_after(self.level, entry);
    }
}

impl<S: StateMachine> ReplicaState<S> {
    /// A new state machine without sessions.
    pub(crate) fn new(machine: S) -> Self {
        Self::with_limits(machine, SessionLimits::default())
    }

    /// Creates the state with other session limits, which all nodes have to share.
    pub(crate) fn with_limits(machine: S, limits: SessionLimits) -> Self {
        let sessions = Sessions::new(limits);
        Self { machine, sessions, version: 1, level: 0, progress: Progress::default(), restored_bytes: 0 }
    }

    /// The state with the methods that need none of its types.
    pub(crate) fn untyped(&mut self) -> &mut ReplicaState<dyn DynMachine> {
        self
    }

    /// Applies one entry; `before_us` is the log time of the previous one. Records in `changes` what it changed, and
    /// returns the outcome for the proposer.
    ///
    /// # Errors
    /// If this release cannot read the entry.
    #[inline]
    pub(crate) fn apply(
        &mut self,
        entry: EntryRef<'_>,
        before_us: Micros,
        changes: &mut Changes,
    ) -> Result<Outcome<S::Response>, EntryError> {
        if entry.kind == EntryKind::Noop {
            changes.begin(entry.id.index, entry.time_us);
            self.machine.begin_term_and_tell(&context_of(&entry), changes);
            changes.end();
        }

        self.level = level_after(self.level, &entry);
        upgrade::<S>(&mut self.version, &entry, changes, |version, changes| {
            self.machine.upgrade(&context_of(&entry), version, changes);
            Ok(())
        })?;

        apply_entry::<S>(&mut self.sessions, entry, before_us, self.level, |context, command| {
            apply_command(&mut self.machine, context, command, changes)
        })
    }

    /// Applies the next commands of a run as [`apply`](Self::apply) does, while `goes_on` holds for their indexes.
    /// Passes the outcome of each to `done`.
    ///
    /// # Errors
    /// If this release cannot read the command behind those.
    #[inline]
    pub(super) fn apply_commands(
        &mut self,
        run: &mut Commands<'_>,
        changes: &mut Changes,
        goes_on: impl Fn(LogIndex) -> bool,
        mut done: impl FnMut(LogId, Outcome<S::Response>),
    ) -> Result<(), EntryError> {
        let (time_us, first) = (run.time_us, run.session);
        // Merely looking a session up counts as a use, which a skipped command must not have.
        if !goes_on(run.id.index) {
            return Ok(());
        }

        let mut apply_all = |mut session: Option<&mut Serving<'_>>| loop {
            let at = run.session;
            let entry = run.take().map_err(unreadable)?;
            let mut apply = || apply_command(&mut self.machine, &context_of(&entry), entry.payload, changes);
            let outcome = match session.as_deref_mut().zip(at) {
                Some((session, at)) => once::<S>(session, at, apply)?,
                None => Ok(Some(apply()?)),
            };
            done(entry.id, outcome);
            if run.is_empty() || !goes_on(run.id.index) {
                return Ok(());
            }
        };
        match first {
            Some(at) => {
                self.sessions.serve(time_us, at.session, self.level, upkeep::<S>(), |open| apply_all(Some(open)))
            }
            None => apply_all(None),
        }
    }
}

#[inline]
fn apply_command<S: StateMachine>(
    machine: &mut S,
    context: &ApplyContext,
    command: &[u8],
    changes: &mut Changes,
) -> Result<S::Response, EntryError> {
    changes.begin(context.index, context.time_us);
    let response = machine.apply_payload(context, command, changes);
    changes.end();
    response.map_err(EntryError::Command)
}

#[cold]
fn unreadable(why: FrameError) -> EntryError {
    EntryError::Command(CommandError { field: "frame".to_owned(), why: why.to_string() })
}

impl ReplicaState<dyn DynMachine> {
    /// Replaces the state by that of a snapshot.
    ///
    /// # Errors
    /// If the state machine has taken only a part of it. `Ok(Err(_))`: the snapshot was refused and the state has not
    /// changed.
    pub(crate) fn restore<F: Files>(&mut self, file: &mut SnapshotFile<F>) -> Result<Result<(), LoadError>, LoadError> {
        let digest = file.head.digest;
        let len = file.head.session_bytes;
        let versions = versions_in(&file.head.configuration.1);
        let info = self.machine.info();
        if let Err(why) = info.check_versions(versions, READ_LEVEL) {
            return Ok(Err(LoadError::Unsupported(why)));
        }

        let mut table = Vec::new();
        let read = file.take(len).read_to_end(&mut table);
        let table = match read {
            Ok(got) if got as u64 == len => Sessions::decode(self.sessions.limits, &table).map_err(LoadError::Sessions),
            Ok(_) => Err(LoadError::SessionsCutShort),
            Err(error) => Err(LoadError::File(error.into())),
        };
        let table = match table {
            Ok(table) => table,
            Err(why) => return Ok(Err(why)),
        };

        let of_machine = if info.compares_sessions { digest.wrapping_sub(table.digest()) } else { digest };
        let restored = with_second_pass(|rewinds| {
            if rewinds {
                file.seek_to_state()?;
            }
            with_stored_digest(of_machine, || self.machine.restore(file))
        });
        if let Err(error) = restored {
            return Ok(Err(error.into()));
        }

        self.sessions = table;
        self.version = versions.machine;
        self.level = versions.level;
        self.restored_bytes = file.size().saturating_sub(len);

        let rest = io::copy(file, &mut io::sink()).map_err(FileError::from)?;
        if rest > 0 || !file.is_read() {
            return Err(LoadError::LeftOver);
        }
        // On disk, digests are optional.
        if digests_conflict(self.digest(), digest, info.digest_tag) && !(info.on_disk && self.machine.digest() == 0) {
            if info.digest_tag == 0 || self.version == info.newest_version {
                return Err(LoadError::Digest);
            }
            tracing::warn!(
                "a snapshot from before the upgrade has another digest now: the digest function may have changed"
            );
        }
        Ok(Ok(()))
    }
}

/// The feature level from an entry on, if it was `before` until then.
#[inline]
pub(super) fn level_after(before: u32, entry: &EntryRef<'_>) -> u32 {
    if entry.kind == EntryKind::Configuration { versions_in(entry.payload).level } else { before }
}

/// If the entry raises the cluster above `version`, calls `step` for each version on the way.
#[inline]
pub(super) fn upgrade<S: StateMachine>(
    version: &mut u16,
    entry: &EntryRef<'_>,
    changes: &mut Changes,
    mut step: impl FnMut(u16, &mut Changes) -> Result<(), EntryError>,
) -> Result<(), EntryError> {
    if *S::VERSIONS.end() == 1 || entry.kind != EntryKind::Configuration {
        return Ok(());
    }
    let target = versions_in(entry.payload);
    MachineInfo::of::<S>().check_versions(target, READ_LEVEL)?;
    changes.begin(entry.id.index, entry.time_us);
    let done = (*version..target.machine).try_for_each(|before| step(before + 1, changes));
    changes.end();
    *version = target.machine;
    done
}

/// Combines the digest of a state machine with that of its sessions.
#[inline]
pub(crate) fn replica_digest(info: &MachineInfo, machine: u128, sessions: &Sessions) -> u128 {
    if info.compares_sessions { machine.wrapping_add(sessions.digest()) } else { machine }
}

/// The entry, if it is intact and the next after `applied`.
#[inline]
pub(super) fn following(
    applied: LogIndex,
    entry: Result<EntryRef<'_>, FrameError>,
) -> Result<EntryRef<'_>, ApplyError> {
    let entry = entry.map_err(|why| ApplyError::Frame { after: applied, why })?;
    if entry.id.index != applied + 1 {
        return Err(ApplyError::OutOfOrder { index: entry.id.index, after: applied });
    }
    Ok(entry)
}

pub(super) fn context_of(entry: &EntryRef<'_>) -> ApplyContext {
    ApplyContext { index: entry.id.index, term: entry.id.term, time_us: entry.time_us }
}

/// Applies an entry to the sessions, and passes its command to `apply` if it is to take effect. Otherwise as
/// [`ReplicaState::apply`].
#[inline]
pub(super) fn apply_entry<S: StateMachine>(
    sessions: &mut Sessions,
    entry: EntryRef<'_>,
    before_us: Micros,
    level: u32,
    apply: impl FnOnce(&ApplyContext, &[u8]) -> Result<S::Response, EntryError>,
) -> Result<Outcome<S::Response>, EntryError> {
    let context = context_of(&entry);
    match entry.kind {
        EntryKind::Noop => {
            sessions.begin_term(entry.time_us.saturating_sub(before_us));
            Ok(Ok(None))
        }
        EntryKind::Command => command::<S>(sessions, &context, level, envelope::open_entry(&entry)?, apply),
        EntryKind::System => system(sessions, &context, level, entry.payload),
        // The core applies configurations.
        EntryKind::Configuration => Ok(Ok(None)),
    }
}

fn system<R>(
    sessions: &mut Sessions,
    context: &ApplyContext,
    level: u32,
    payload: &[u8],
) -> Result<Outcome<R>, EntryError> {
    let expired = ProposeError::Session(SessionRefusal::Expired);
    let (done, refusal) = match SystemEntry::decode(payload)? {
        SystemEntry::OpenSession => {
            let opened = sessions.open(context.index, context.time_us, level);
            (opened, TOO_MANY_SESSIONS)
        }
        SystemEntry::OpenPooled => (sessions.open_as(context.index, context.time_us, level, true), TOO_MANY_SESSIONS),
        SystemEntry::CloseSession(session) => (sessions.close(session, context.time_us), expired),
        SystemEntry::KeepAlive(session) => (sessions.keep(session, context.time_us), expired),
    };
    Ok(if done { Ok(None) } else { Err(refusal) })
}

#[inline]
fn command<S: StateMachine>(
    sessions: &mut Sessions,
    context: &ApplyContext,
    level: u32,
    (session, command): (Option<InSession>, &[u8]),
    apply: impl FnOnce(&ApplyContext, &[u8]) -> Result<S::Response, EntryError>,
) -> Result<Outcome<S::Response>, EntryError> {
    let apply = || apply(context, command);
    let Some(at) = session else {
        return Ok(Ok(Some(apply()?)));
    };
    sessions.serve(context.time_us, at.session, level, upkeep::<S>(), |session| once::<S>(session, at, apply))
}

fn upkeep<S: StateMachine>() -> Upkeep {
    match (S::INTERNALS.on_disk, S::INTERNALS.compares_sessions()) {
        (true, _) => Upkeep::Clones,
        (false, true) => Upkeep::Digest,
        (false, false) => Upkeep::Records,
    }
}

/// Calls `apply` unless the session has seen the command, or refuses it.
#[inline]
fn once<S: StateMachine>(
    session: &mut Serving<'_>,
    at: InSession,
    apply: impl FnOnce() -> Result<S::Response, EntryError>,
) -> Result<Outcome<S::Response>, EntryError> {
    let mut response = None;
    let verdict = session.apply(at, |out| {
        let response = response.insert(apply()?);
        Ok::<_, EntryError>(S::write_response(response, out))
    });

    match verdict? {
        Verdict::Apply => Ok(Ok(response)),
        Verdict::Repeat(answer) => {
            let response = answer.and_then(|answer| guarded("decode_response", || S::decode_response(&answer)).ok()?);
            Ok(response.map(Some).ok_or(ProposeError::AnswerNotKept))
        }
        Verdict::Refuse(why) => Ok(Err(why.into())),
    }
}

/// A frozen state and the entry that it reflects.
pub struct FrozenState {
    /// The last entry applied.
    pub id: LogId,
    /// The log time of that entry, in microseconds.
    pub time_us: Micros,
    /// The state's digest, without the sessions.
    pub digest: u128,
    /// The state, to be written on another thread.
    pub frozen: Box<dyn Frozen>,
    /// The [version](StateMachine::VERSIONS) of the state.
    pub version: u16,
    /// The feature level of the cluster at that entry.
    pub feature_level: u32,
    /// The client sessions, which belong to this cluster.
    pub(crate) sessions: Sessions,
}

/// Makes a frozen state write only what every release with this feature level reads.
pub(crate) fn frozen_for(level: u32, frozen: Box<dyn Frozen>) -> Box<dyn Frozen> {
    if level >= LEVEL_5 { frozen } else { without_nil_marks(frozen) }
}

/// The sessions and the frozen state machine, in the format that [`ReplicaState::restore`] reads.
pub(crate) struct FrozenReplica {
    pub(crate) sessions: Sessions,
    pub(crate) machine: Box<dyn Frozen>,
}

impl Frozen for FrozenReplica {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.sessions.encode())?;
        guarded("Frozen::write", || self.machine.write(out)).map_err(io::Error::other)?
    }
}
