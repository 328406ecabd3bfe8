//! Commands that are decoded before they enter the log: forwarded ones, and during an upgrade this node's own.
//!
//! Decoding is the user's code, and may take long enough to delay heartbeats. So the driver decodes only small
//! commands, and only early in a turn. Another thread decodes the rest, and the proposals keep their order meanwhile.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak, mpsc};

use bytes::Bytes;

use crate::error::ProposeError;
use crate::network::RaftNetwork;
use crate::node::context::NodeContext;
use crate::node::driver::{Driver, Now};
use crate::node::proposal::envelope;
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::system_entry::SystemEntry;
use crate::node::untyped::info::MachineInfo;
use crate::state_machine::CommandError;
use crate::types::{EntryKind, Limit, Micros, ReplicaId};
use crate::wal::Medium;

/// The largest payload that the driver decodes itself.
const SMALL: usize = 32 << 10;
/// How long after the start of a turn it still does so.
const EARLY: Micros = 5_000;

/// The version that a proposal needs, or why it is invalid.
type Verdict = Result<u16, CommandError>;

/// The thread that decodes commands. It ends when this is dropped.
pub(crate) struct Decoder(mpsc::Sender<Weak<Job>>);

struct Job {
    payload: Bytes,
    verdict: OnceLock<Verdict>,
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
                job.verdict.get_or_init(|| check(machine, large, EntryKind::Command, &job.payload));
                inbox.request_turn();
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
    bytes: usize,
}

impl Decoding {
    pub(super) fn new() -> Self {
        Self { decoder: None, waiting: VecDeque::new(), bytes: 0 }
    }

    pub(super) fn held(&self) -> usize {
        self.waiting.len() + self.bytes
    }

    /// Refuses the proposals whose deadline is not after `time`. Returns the next deadline.
    pub(super) fn refuse_until(&mut self, time: Micros, error: &ProposeError) -> Micros {
        let mut next = Micros::MAX;
        for waiting in std::mem::take(&mut self.waiting) {
            if waiting.proposal.deadline > time {
                next = next.min(waiting.proposal.deadline);
                self.waiting.push_back(waiting);
            } else {
                self.bytes -= waiting.job.payload.len();
                waiting.proposal.answer(Err(error.clone()));
            }
        }
        next
    }

    fn pop_decoded(&mut self) -> Option<(Waiting, Verdict)> {
        let verdict = self.waiting.front()?.job.verdict.get()?.clone();
        let first = self.waiting.pop_front()?;
        self.bytes -= first.job.payload.len();
        Some((first, verdict))
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(crate) fn set_decoder(&mut self, decoder: Decoder) {
        self.proposals.decoding.decoder = Some(decoder);
    }

    /// Queues the proposals that are decoded by now, and leaves those of this node's new ones that may go on at once.
    pub(in crate::node::driver) fn decode_proposals(&mut self, now: Now, proposals: &mut Vec<PendingProposal>) {
        while let Some((decoded, verdict)) = self.proposals.decoding.pop_decoded() {
            if let Some(proposal) = self.accept(decoded.proposal, decoded.from, verdict) {
                self.proposals.queue(proposal);
            }
        }

        let limit = self.log.max_entry_bytes();
        if proposals.iter().any(|own| own.payload.len() > limit) {
            let all = std::mem::take(proposals).into_iter();
            proposals.extend(all.filter_map(|own| fit_for_log(own, limit)));
        }

        // An upgrade may end while this node's own proposals wait, and later ones must not overtake them.
        let mut waiting = self.proposals.decoding.waiting.iter();
        if !proposals.is_empty() && (self.is_ahead() || waiting.any(|earlier| earlier.from.is_none())) {
            for proposal in std::mem::take(proposals) {
                proposals.extend(self.decode(now, proposal, None));
            }
        }

        if self.stopping {
            self.proposals.decoding.refuse_until(Micros::MAX, &ProposeError::ShuttingDown);
        }
    }

    /// Returns the proposal if it may go on at once. Otherwise it was refused, or waits.
    pub(super) fn decode(
        &mut self,
        now: Now,
        proposal: PendingProposal,
        from: Option<ReplicaId>,
    ) -> Option<PendingProposal> {
        let decoding = &mut self.proposals.decoding;
        let len = proposal.payload.len();
        let decoder = decoding.decoder.as_ref().filter(|_| {
            proposal.kind == EntryKind::Command && (len > SMALL || self.context.clock.now() > now.mono + EARLY)
        });
        let machine = self.context.machine;
        let large = self.context.options.large_commands;
        let check_here = || check(machine, large, proposal.kind, &proposal.payload);

        if decoder.is_none() && decoding.waiting.is_empty() {
            let verdict = check_here();
            return self.accept(proposal, from, verdict);
        }

        let budgets = &self.context.options.budgets;
        let exceeds_bytes = !decoding.waiting.is_empty() && decoding.bytes + len > budgets.uncommitted_bytes;
        if decoding.waiting.len() >= budgets.queued || exceeds_bytes {
            proposal.answer(Err(Limit::Queue.reached()));
            return None;
        }

        let job = Arc::new(Job { payload: proposal.payload.clone(), verdict: OnceLock::new() });
        if decoder.is_none_or(|decoder| decoder.0.send(Arc::downgrade(&job)).is_err()) {
            job.verdict.get_or_init(check_here);
        }
        self.proposals.queued_deadline = self.proposals.queued_deadline.min(proposal.deadline);
        decoding.bytes += len;
        decoding.waiting.push_back(Waiting { proposal, from, job });
        None
    }

    /// Refuses a proposal that is invalid or needs a later version, and returns any other.
    fn accept(&self, proposal: PendingProposal, from: Option<ReplicaId>, verdict: Verdict) -> Option<PendingProposal> {
        if let (Some(from), Err(CommandError { field, why })) = (from, &verdict) {
            tracing::warn!(%from, field, why, "a forwarded proposal is refused");
        }
        let needed = verdict.map_err(ProposeError::from);
        if let Err(error) = needed.and_then(|needed| self.check_version(needed)) {
            proposal.answer(Err(error));
            return None;
        }
        fit_for_log(proposal, self.log.max_entry_bytes())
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
fn check(machine: &MachineInfo, may_be_large: bool, kind: EntryKind, payload: &Bytes) -> Verdict {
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
