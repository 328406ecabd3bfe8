//! Changes of the members.

pub(super) mod addresses;
mod auto_join;
pub(super) mod discovery;
mod failed_disks;
mod founder;

use super::{Cause, Driver, Now};
use crate::core::{Change, ChangeError, Input, MemberInfo, RaftCore};
use crate::network::{Forward, ForwardReply, PeerAddress, RaftNetwork};
use crate::node::events::NodeEvent;
use crate::node::inbox::ChangeReply;
use crate::node::proposal::forwarded_change;
use crate::node::status::PeerStatus;
use crate::types::{LogId, LogIndex, Micros, NodeId, ReplicaId, WriteId};
use crate::wal::Medium;
use auto_join::AutoJoin;
use discovery::Discovery;
use failed_disks::RoomReports;

/// Why a leader cannot count on a voter.
const SILENT: &str = "silent, under repair or being replaced";
const NOT_STORING: &str = "its disk is full, or it has stored no entry for seconds";
/// How long a change waits for the hello of a new node, which may still have to learn of the leader from a follower.
const HELLO_WAIT: Micros = 2_000_000;

/// What the driver knows of the members beside the configuration, which the core has.
pub(super) struct Membership {
    /// The first members, dialled until there is a configuration.
    pub(super) listed: Vec<PeerAddress>,
    pub(super) discovery: Discovery,
    /// The caller of the present change of members, and the entry that it began with.
    pub(super) change: Option<(LogId, ChangeCaller)>,
    /// A change that is not appended yet, because it is not known whether the voters that it needs work, or which
    /// feature level a new node has.
    held: Option<ChangeRequest>,
    auto_join: AutoJoin,
    /// This node in the configuration that it started with; none once that entry has changed.
    entry_at_start: Option<MemberInfo>,
    has_seen_own_entry: bool,
    /// Whether the settings name this node's address, so that it is the same after a restart.
    has_fixed_address: bool,
    /// The write of this node's first configuration, until it is durable.
    pub(super) founding_write: Option<WriteId>,
    warned_of_single: bool,
}

impl Membership {
    pub(super) fn new(listed: Vec<PeerAddress>, auto_join: bool, has_fixed_address: bool) -> Self {
        Self {
            discovery: Discovery::new(listed.len()),
            listed,
            change: None,
            held: None,
            auto_join: AutoJoin::new(auto_join),
            entry_at_start: None,
            has_seen_own_entry: false,
            has_fixed_address,
            founding_write: None,
            warned_of_single: false,
        }
    }

    /// Whether a caller waits for a change.
    pub(super) fn is_changing(&self) -> bool {
        self.change.is_some() || self.held.is_some()
    }

    pub(super) fn fail_change(&mut self, why: ChangeError) {
        if let Some((_, reply)) = self.change.take() {
            reply.send(Err(why));
        }
    }

    /// Answers the caller of a change once its configuration is committed and, if it was joint, the one after it. (A
    /// later promotion is a change of its own.) The entry is compared, since another leader may have dropped the change
    /// in this step.
    pub(super) fn complete_change(&mut self, core: &RaftCore) {
        let Some((began, _)) = &self.change else {
            return;
        };
        let compacted = began.index <= core.log_start().index;
        let kept = compacted || core.term_at(began.index) == Some(began.term);
        let settled = core.settled_configuration().filter(|_| kept);
        if let Some(index) = settled
            && let Some((_, reply)) = self.change.take()
        {
            reply.send(Ok(index));
        }
    }

    /// The nodes of the settings, while there is no configuration.
    pub(super) fn awaited(&self, core: &RaftCore) -> Vec<PeerStatus> {
        let blank = core.configuration().is_none();
        let listed = self.listed.iter().filter(|_| blank);
        let awaited = listed.map(|peer| PeerStatus {
            node: peer.node,
            address: peer.address.clone(),
            connected: core.peer(peer.node).is_some_and(|known| known.connected),
            ..PeerStatus::default()
        });
        awaited.collect()
    }

    /// Warns once if the cluster has outgrown the setting `single`.
    pub(super) fn warn_of_single(&mut self, core: &RaftCore) {
        if core.has_outgrown_single() && !self.warned_of_single {
            self.warned_of_single = true;
            tracing::warn!(
                node = core.me().node,
                "the cluster has other members, and this node still has `single`: set `join = true` and `list` \
                 instead (`Cluster::joining`), or it founds a second cluster if it loses its data directory while \
                 they cannot reach it"
            );
        }
    }
}

/// A change as its caller has requested it.
struct ChangeRequest {
    at: Micros,
    expected: Option<LogIndex>,
    changes: Vec<Change>,
    reply: ChangeCaller,
    reports: RoomReports,
}

/// Where the result of a change goes.
pub(super) enum ChangeCaller {
    Local(ChangeReply),
    /// Another member forwarded the change.
    Peer(ForwardReply),
}

impl From<ChangeReply> for ChangeCaller {
    fn from(reply: ChangeReply) -> Self {
        Self::Local(reply)
    }
}

impl ChangeCaller {
    fn send(self, result: Result<LogIndex, ChangeError>) {
        match self {
            Self::Local(reply) => _ = reply.send(result),
            Self::Peer(reply) => reply.answer(Ok(forwarded_change::outcome(result))),
        }
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Sets whether this node adds waiting nodes while it leads.
    #[cfg(test)]
    pub(crate) fn set_auto_join(&mut self, wanted: bool) {
        self.membership.auto_join = AutoJoin::new(wanted);
    }

    /// Takes a forwarded change from a voter only: a certificate alone must not let a node add itself.
    pub(super) fn receive_change(&mut self, now: Now, from: ReplicaId, query: Forward) {
        let caller = ChangeCaller::Peer(query.reply);
        let from_voter = self.core.configuration().is_some_and(|current| current.is_voter(from));
        match forwarded_change::decode(&query.payload) {
            Some((expected, changes)) if from_voter && self.core.is_leader() => {
                tracing::info!(%from, ?changes, "a voter forwards a change of members");
                self.change(now, expected, changes, caller);
            }
            _ => caller.send(Err(ChangeError::NotLeader)),
        }
    }

    pub(super) fn change(&mut self, now: Now, expected: Option<LogIndex>, changes: Vec<Change>, reply: ChangeCaller) {
        let request = ChangeRequest { at: now.mono, expected, changes, reply, reports: RoomReports::default() };
        self.begin_change(now, request);
    }

    /// Lets a simulation see that a change may still be appended.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn holds_change(&self) -> bool {
        self.membership.held.is_some()
    }

    /// Why this node takes no such change now, beside the reasons of the core.
    fn change_refusal(&self, changes: &[Change]) -> Option<ChangeError> {
        // A leader whose state machine has stopped takes skips only.
        let skips = changes.iter().all(|change| matches!(change, Change::Skip(_)));
        let failed = self.failure.is_some() && (self.core.failed() || !skips);
        if self.stopping || failed {
            Some(ChangeError::Stopped)
        } else if self.membership.is_changing() {
            Some(ChangeError::Busy)
        } else {
            self.refuse_older_node(changes)
        }
    }

    /// Appends, holds or refuses a change. Only answers from after the request count, since a voter may have been
    /// stopped a moment before.
    fn begin_change(&mut self, now: Now, mut request: ChangeRequest) {
        self.take_levels_from_hellos(&mut request.changes);
        if let Some(why) = self.change_refusal(&request.changes).or_else(|| self.refuse_early_skip(now)) {
            return request.reply.send(Err(why));
        }
        if now.mono < request.at + HELLO_WAIT && self.lacks_hello(&request.changes) {
            self.membership.held = Some(request);
            return;
        }

        let at = request.at;
        let expected = request.expected;
        let changes = &request.changes;
        let reports = &mut request.reports;
        let silent = self.core.silent_voters(now.mono, at, expected, changes);
        let failed = self.needed_failed_disks(now, at, expected, changes, reports);
        let awaits_answers = now.mono < at + self.core.time_for_voters();
        let refusal = match failed {
            _ if !silent.is_empty() && !awaits_answers => Some(no_quorum_without(&silent, SILENT)),
            Some(failed) if silent.is_empty() => (!failed.is_empty()).then(|| no_quorum_without(&failed, NOT_STORING)),
            _ => {
                self.membership.held = Some(request);
                return;
            }
        };

        let ChangeRequest { changes, reply, .. } = request;
        if let Some(text) = refusal {
            tracing::warn!(node = self.context.me.node, "{text}");
            let why = ChangeError::Invalid(forwarded_change::keep(text));
            self.context.emit_unlogged(NodeEvent::ChangeRefused { why });
            return reply.send(Err(why));
        }

        // The reply is in place before the step, since the core may refuse the change within it.
        self.membership.change = Some((LogId::default(), reply));
        self.step(now, Input::Change { expected, changes }, Cause::Other);
        let began = LogId::new(self.core.term(), self.core.configured_at());
        if let Some((at, _)) = &mut self.membership.change {
            *at = began;
        }
    }
}

fn no_quorum_without(voters: &[NodeId], cause: &str) -> String {
    let names: Vec<_> = voters.iter().map(|node| format!("node {node}")).collect();
    format!(
        "the change of members would leave no quorum, because the leader cannot count on {} ({cause}): first bring \
         back, replace or remove the voters that are lost",
        names.join(", ")
    )
}
