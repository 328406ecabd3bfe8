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

/// The version that a command needs, or why it is invalid.
type Verdict = Result<u16, CommandError>;

/// The thread that decodes commands. It ends when this is dropped.
pub(crate) struct Decoder(mpsc::Sender<Weak<Job>>);

struct Job {
    payload: Bytes,
    count: usize,
    /// Those of the next commands that the driver has not taken yet. The first needs no allocation.
    verdicts: Mutex<(Option<Verdict>, Vec<Verdict>)>,
}

impl Job {
    /// Decodes the commands while a proposal waits for them, and calls `tell` after each part.
    fn run(self: Arc<Self>, check: impl Fn(&[u8]) -> Verdict, tell: impl Fn()) {
        let mut begun = Instant::now();
        for (nth, payload) in run::items(&self.payload, self.count).enumerate() {
            let verdict = check(payload);
            match &mut *lock(&self.verdicts) {
                (first @ None, _) => *first = Some(verdict),
                (_, further) => further.push(verdict),
            }

            if nth + 1 == self.count || begun.elapsed() >= PART {
                tell();
                begun = Instant::now();
                if Arc::strong_count(&self) == 1 {
                    return;
                }
            }
        }
    }
}

impl Decoder {
    pub(crate) fn start(context: &NodeContext) -> std::io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<Weak<Job>>();
        let inbox = Arc::clone(&context.inbox);
        let span = context.labels().span();
        let machine = context.machine;
        let large = context.options.large_commands;
        let name = format!("raft-{}-decode", context.me.node);
        std::thread::Builder::new().name(name).spawn(move || {
            let _cluster = span.entered();
            // The job of a proposal that was refused meanwhile is gone.
            for job in queue.iter().filter_map(|job| job.upgrade()) {
                job.run(|payload| check(machine, large, EntryKind::Command, payload), || inbox.request_turn());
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
        let (next, further) = std::mem::take(&mut *lock(&first.job.verdicts));
        verdicts.push(next?);
        verdicts.extend(further);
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
            let NodeContext { machine, options, .. } = &*self.context;
            let payloads = run::items(&proposal.payload, proposal.count);
            let payloads = payloads.take_while(|payload| self.decodes_here(now, proposal.kind, payload));
            verdicts.extend(payloads.map(|payload| check(machine, options.large_commands, proposal.kind, payload)));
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

    fn decodes_here(&self, now: Now, kind: EntryKind, payload: &[u8]) -> bool {
        self.proposals.decoding.decoder.is_none()
            || kind != EntryKind::Command
            || (payload.len() <= SMALL && self.context.clock.now() <= now.mono + EARLY)
    }

    /// Lets a proposal wait for the decoder, or for those before it.
    fn decode_later(&mut self, now: Now, proposal: PendingProposal, from: Option<ReplicaId>) {
        let len = proposal.payload.len();
        let count = proposal.count;
        let is_quick = count == 1 && self.decodes_here(now, proposal.kind, &proposal.payload);
        let decoding = &mut self.proposals.decoding;
        let budgets = &self.context.options.budgets;
        let is_over = decoding.count + count > budgets.queued || decoding.bytes + len > budgets.uncommitted_bytes;
        if is_over && !decoding.waiting.is_empty() {
            return proposal.answer(Err(Limit::Queue.reached()));
        }

        let job = Arc::new(Job { payload: proposal.payload.clone(), count, verdicts: Mutex::default() });
        if is_quick || decoding.decoder.as_ref().is_none_or(|decoder| decoder.0.send(Arc::downgrade(&job)).is_err()) {
            let NodeContext { machine, options, .. } = &*self.context;
            Arc::clone(&job).run(|payload| check(machine, options.large_commands, proposal.kind, payload), || ());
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
fn check(machine: &MachineInfo, may_be_large: bool, kind: EntryKind, payload: &[u8]) -> Verdict {
    let wrong = |field: &str, why: String| CommandError { field: field.to_owned(), why };
    match kind {
        EntryKind::Command => {
            let (_, command) = envelope::open(payload)?;
            let (len, limit) = envelope::measure(command.len(), may_be_large);
            if len > limit {
                let why = format!("over {limit} bytes encoded");
                return Err(wrong("command", why));
            }
            (machine.needed_version)(command)
        }
        EntryKind::System => match SystemEntry::decode(payload) {
            Ok(_) => Ok(1),
            Err(why) => Err(wrong("entry", why.to_string())),
        },
        EntryKind::Noop | EntryKind::Configuration => {
            Err(wrong("entry", "of a kind that is never proposed".to_owned()))
        }
    }
}
