//! Commands that are decoded before they enter the log: forwarded ones, and during an upgrade this node's own.
//!
//! Decoding is the user's code, and may take long enough to delay heartbeats. So the driver decodes only small
//! commands, and only early in a turn. Another thread decodes the rest, and the proposals keep their order meanwhile.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::concurrency::lock;
use crate::error::ProposeError;
use crate::network::RaftNetwork;
use crate::node::context::NodeContext;
use crate::node::driver::{Driver, Now};
use crate::node::proposal::envelope;
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::system_entry::SystemEntry;
use crate::node::untyped::info::MachineInfo;
use crate::state_machine::CommandError;
use crate::types::{EntryKind, Limit, Micros, ReplicaId, run};
use crate::wal::Medium;

/// The largest payload that the driver decodes itself.
const SMALL: usize = 32 << 10;
/// How long after the start of a turn it still does so.
const EARLY: Micros = 5_000;
/// After this long, the decoded part of a run goes on without the rest.
const PART: Duration = Duration::from_millis(1);
/// The commands of a run between two readings of the clock, which takes as long as decoding a short one.
const LOOK_EVERY: usize = 8;

/// The version that a command needs, or why it is invalid.
type Verdict = Result<u16, CommandError>;

/// The thread that decodes commands. It ends when this is dropped.
pub(crate) struct Decoder(mpsc::Sender<Weak<Job>>);

struct Job {
    payload: Bytes,
    count: usize,
    /// Those of the next commands that the driver has not taken yet. A single command's needs no allocation.
    verdicts: Mutex<(Option<Verdict>, Vec<Verdict>)>,
}

impl Job {
    /// Decodes the commands while a proposal waits for them, and calls `tell` after each part.
    fn run(self: Arc<Self>, checker: Checker, kind: EntryKind, tell: impl Fn()) {
        let mut verdicts = checker.verdicts(kind, &self.payload, self.count);
        if self.count == 1 {
            let only = verdicts.next();
            lock(&self.verdicts).0 = only;
            return tell();
        }

        let mut begun = Instant::now();
        let mut part = Vec::new();
        for (nth, verdict) in (1..).zip(verdicts) {
            part.push(verdict);
            if nth == self.count || looks_at_clock(nth) && begun.elapsed() >= PART {
                lock(&self.verdicts).1.append(&mut part);
                tell();
                begun = Instant::now();
                if Arc::strong_count(&self) == 1 {
                    return;
                }
            }
        }
    }
}

/// Whether the clock is read once this many commands of a run are decoded.
fn looks_at_clock(decoded: usize) -> bool {
    decoded < LOOK_EVERY || decoded.is_multiple_of(LOOK_EVERY)
}

impl Decoder {
    pub(crate) fn start(context: &NodeContext) -> std::io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<Weak<Job>>();
        let inbox = Arc::clone(&context.inbox);
        let span = context.labels().span();
        let checker = Checker::of(context);
        let name = format!("raft-{}-decode", context.me.node);
        std::thread::Builder::new().name(name).spawn(move || {
            let _cluster = span.entered();
            // The job of a proposal that was refused meanwhile is gone.
            for job in queue.iter().filter_map(|job| job.upgrade()) {
                job.run(checker, EntryKind::Command, || inbox.request_turn());
            }
        })?;
        Ok(Self(jobs))
    }
}

struct Waiting {
    proposal: PendingProposal,
    /// The node that forwarded it.
    from: Option<ReplicaId>,
    job: Arc<Job>,
}

/// The proposals that are being decoded, and those behind them.
pub(super) struct Decoding {
    /// A driver in virtual time has none, and decodes everything itself.
    decoder: Option<Decoder>,
    waiting: VecDeque<Waiting>,
    /// Their commands.
    count: usize,
    bytes: usize,
    /// Scratch buffer, reused to avoid an allocation for each proposal.
    verdicts: Vec<Verdict>,
}

impl Decoding {
    pub(super) fn new() -> Self {
        Self { decoder: None, waiting: VecDeque::new(), count: 0, bytes: 0, verdicts: Vec::new() }
    }

    pub(super) fn held(&self) -> usize {
        self.count + self.bytes
    }

    /// Refuses the proposals whose deadline is not after `time`. Returns the next deadline.
    pub(super) fn refuse_until(&mut self, time: Micros, error: &ProposeError) -> Micros {
        let mut next = Micros::MAX;
        for waiting in std::mem::take(&mut self.waiting) {
            if waiting.proposal.deadline > time {
                next = next.min(waiting.proposal.deadline);
                self.waiting.push_back(waiting);
            } else {
                self.count -= waiting.proposal.count;
                self.bytes -= waiting.job.payload.len();
                waiting.proposal.answer(Err(error.clone()));
            }
        }
        next
    }

    /// Takes the first commands if they are decoded, with the node that forwarded them. Fills in their `verdicts`.
    fn pop_decoded(&mut self, verdicts: &mut Vec<Verdict>) -> Option<(PendingProposal, Option<ReplicaId>)> {
        let first = self.waiting.front_mut()?;
        let (only, of_run) = std::mem::take(&mut *lock(&first.job.verdicts));
        verdicts.extend(only.into_iter().chain(of_run));
        if verdicts.is_empty() {
            return None;
        }
        self.count -= verdicts.len();
        if verdicts.len() < first.proposal.count {
            return Some((first.proposal.split_to(verdicts.len()), first.from));
        }

        let Waiting { proposal, from, job } = self.waiting.pop_front()?;
        self.bytes -= job.payload.len();
        Some((proposal, from))
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(crate) fn set_decoder(&mut self, decoder: Decoder) {
        self.proposals.decoding.decoder = Some(decoder);
    }

    /// Takes the proposals that are decoded by now, and leaves those of this node's new ones that may go on at once.
    pub(in crate::node::driver) fn decode_proposals(&mut self, now: Now, proposals: &mut Vec<PendingProposal>) {
        let mut verdicts = std::mem::take(&mut self.proposals.decoding.verdicts);
        while let Some((proposal, from)) = self.proposals.decoding.pop_decoded(&mut verdicts) {
            self.accept(proposal, from, &verdicts);
            verdicts.clear();
        }
        self.proposals.decoding.verdicts = verdicts;

        let limit = self.log.max_entry_bytes();
        if proposals.iter().any(|own| own.payload.len() > limit) {
            let all = std::mem::take(proposals).into_iter().flat_map(PendingProposal::singles);
            proposals.extend(all.filter_map(|own| fit_for_log(own, limit)));
        }

        // An upgrade may end while this node's own proposals wait, and later ones must not overtake them.
        let mut waiting = self.proposals.decoding.waiting.iter();
        if !proposals.is_empty() && (self.is_ahead() || waiting.any(|earlier| earlier.from.is_none())) {
            for proposal in proposals.drain(..) {
                self.decode(now, proposal, None);
            }
        }

        if self.stopping {
            self.proposals.decoding.refuse_until(Micros::MAX, &ProposeError::ShuttingDown);
        }
    }

    /// Decodes as many commands of a proposal as the driver may. The others wait.
    pub(super) fn decode(&mut self, now: Now, mut proposal: PendingProposal, from: Option<ReplicaId>) {
        let mut verdicts = std::mem::take(&mut self.proposals.decoding.verdicts);
        if self.proposals.decoding.waiting.is_empty() {
            // The commands of a longer run are all small.
            let len = if proposal.count == 1 { proposal.payload.len() } else { 0 };
            let mut unchecked = Checker::of(&self.context).verdicts(proposal.kind, &proposal.payload, proposal.count);
            while verdicts.len() < proposal.count
                && (!looks_at_clock(verdicts.len()) || self.decodes_here(now, proposal.kind, len))
            {
                verdicts.extend(unchecked.next());
            }
        }

        if verdicts.len() == proposal.count {
            self.accept(proposal, from, &verdicts);
        } else {
            if !verdicts.is_empty() {
                self.accept(proposal.split_to(verdicts.len()), from, &verdicts);
            }
            self.decode_later(now, proposal, from);
        }

        verdicts.clear();
        self.proposals.decoding.verdicts = verdicts;
    }

    fn decodes_here(&self, now: Now, kind: EntryKind, len: usize) -> bool {
        self.proposals.decoding.decoder.is_none()
            || kind != EntryKind::Command
            || (len <= SMALL && self.context.clock.now() <= now.mono + EARLY)
    }

    /// Lets a proposal wait for the decoder, or for those before it.
    fn decode_later(&mut self, now: Now, proposal: PendingProposal, from: Option<ReplicaId>) {
        let len = proposal.payload.len();
        let count = proposal.count;
        let is_quick = count == 1 && self.decodes_here(now, proposal.kind, len);
        let decoding = &mut self.proposals.decoding;
        let budgets = &self.context.options.budgets;
        let is_over = decoding.count + count > budgets.queued || decoding.bytes + len > budgets.uncommitted_bytes;
        if is_over && !decoding.waiting.is_empty() {
            return proposal.answer(Err(Limit::Queue.reached()));
        }

        let job = Arc::new(Job { payload: proposal.payload.clone(), count, verdicts: Mutex::default() });
        if is_quick || decoding.decoder.as_ref().is_none_or(|decoder| decoder.0.send(Arc::downgrade(&job)).is_err()) {
            Arc::clone(&job).run(Checker::of(&self.context), proposal.kind, || ());
        }
        self.proposals.queued_deadline = self.proposals.queued_deadline.min(proposal.deadline);
        decoding.count += count;
        decoding.bytes += len;
        decoding.waiting.push_back(Waiting { proposal, from, job });
    }

    /// Refuses the commands that are invalid or need a later version, and lets the others go on.
    fn accept(&mut self, proposal: PendingProposal, from: Option<ReplicaId>, verdicts: &[Verdict]) {
        let limit = self.log.max_entry_bytes();
        let latest = verdicts.iter().try_fold(0, |latest, verdict| Some(latest.max(*verdict.as_ref().ok()?)));
        if latest.is_some_and(|needed| self.check_version(needed).is_ok()) && proposal.payload.len() <= limit {
            return self.proposals.decoded.push(proposal);
        }

        for (proposal, verdict) in proposal.singles().zip(verdicts) {
            if let (Some(from), Err(CommandError { field, why })) = (from, verdict) {
                tracing::warn!(%from, field, why, "a forwarded proposal is refused");
            }
            let needed = verdict.clone().map_err(ProposeError::from);
            match needed.and_then(|needed| self.check_version(needed)) {
                Ok(()) => self.proposals.decoded.extend(fit_for_log(proposal, limit)),
                Err(error) => proposal.answer(Err(error)),
            }
        }
    }
}

/// Refuses a command that the log would not take, before it can block the queue. Returns any other proposal.
#[inline]
fn fit_for_log(proposal: PendingProposal, max_entry_bytes: usize) -> Option<PendingProposal> {
    if proposal.kind == EntryKind::Command
        && let Err(error) = envelope::check_fits_log(&proposal.payload, max_entry_bytes)
    {
        proposal.answer(Err(error.into()));
        return None;
    }
    Some(proposal)
}

/// Nothing may enter the log that this release cannot apply, since it would stop every replica. A node of
/// a newer release may have made it.
#[derive(Clone, Copy)]
struct Checker {
    machine: &'static MachineInfo,
    may_be_large: bool,
}

impl Checker {
    fn of(context: &NodeContext) -> Self {
        Self { machine: context.machine, may_be_large: context.options.large_commands }
    }

    /// Decodes each entry of a proposal when its verdict is asked for.
    fn verdicts(self, kind: EntryKind, payload: &[u8], count: usize) -> impl Iterator<Item = Verdict> {
        let is_joined = run::joined(payload, count).is_some();
        run::items(payload, count).map(move |item| match kind {
            EntryKind::Command if is_joined => self.check_command(item),
            EntryKind::Command => self.check_command(envelope::open(item)?.1),
            EntryKind::System => SystemEntry::decode(item).map(|_| 1).map_err(|why| wrong("entry", why.to_string())),
            EntryKind::Noop | EntryKind::Configuration => {
                Err(wrong("entry", "of a kind that is never proposed".to_owned()))
            }
        })
    }

    fn check_command(self, command: &[u8]) -> Verdict {
        let (len, limit) = envelope::measure(command.len(), self.may_be_large);
        if len > limit {
            return Err(wrong("command", format!("over {limit} bytes encoded")));
        }
        (self.machine.needed_version)(command)
    }
}

fn wrong(field: &str, why: String) -> CommandError {
    CommandError { field: field.to_owned(), why }
}
