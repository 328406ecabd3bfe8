//! The kinds of faults, and how often each was injected into a node in each state.
//! Also what became of forwarded commands.

use std::collections::BTreeMap;

macro_rules! names {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $kind:ident = $text:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$doc])* $kind,)*
        }

        impl $name {
            /// All kinds.
            pub const ALL: &'static [Self] = &[$(Self::$kind,)*];

            /// Returns the name that reports and scripts use.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$kind => $text,)* }
            }

            /// The kind with this name.
            pub fn named(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|kind| kind.name() == name)
            }
        }
    };
}

names! {
    /// A kind of fault, or of unusual load. Later releases add more.
    #[non_exhaustive]
    FaultKind {
        /// A message is lost.
        Drop = "drop",
        /// A message arrives twice.
        Duplicate = "duplicate",
        /// A message is late.
        Delay = "delay",
        /// Messages overtake each other.
        Reorder = "reorder",
        /// A message of a closed stream still arrives.
        StaleEpoch = "stale-epoch",
        /// An old message arrives again.
        Replay = "replay",
        /// The transport's queue is full.
        Full = "full",
        /// A link delivers nothing in one direction.
        Cut = "cut",
        /// A node is cut off from all others.
        Isolate = "isolate",
        /// The leader and all learners are cut off from the other voters.
        SplitLearners = "split-learners",
        /// The leader and fewer than half of the voters are cut off from the rest.
        SplitMinority = "split-minority",
        /// The old or the new voters of a joint configuration are cut off from the rest.
        SplitJoint = "split-joint",
        /// Several nodes are cut off together.
        SplitZone = "split-zone",
        /// A node can send and not receive.
        Deaf = "deaf",
        /// A node can receive and not send.
        Unheard = "unheard",
        /// Only the control connections of a node work: it cannot replicate.
        Mute = "mute",
        /// One class of streams delivers nothing.
        ClassCut = "class-cut",
        /// One class of streams is slow.
        ClassSlow = "class-slow",
        /// A link holds all messages back for a while, then delivers them.
        Clog = "clog",
        /// A stream is closed and opened again.
        Reset = "reset",
        /// A process is paused.
        Pause = "pause",
        /// A process is killed; the page cache survives.
        Kill = "kill",
        /// The power fails; only synced data survives.
        PowerCut = "power-cut",
        /// The power fails; synced data and a part of the rest survive.
        Subset = "subset",
        /// A directory is lost for good.
        Wipe = "wipe",
        /// A sync fails; its pages stay in the cache as if clean.
        SyncKeep = "sync-keep",
        /// A sync fails; the cache returns the old bytes again.
        SyncRevert = "sync-revert",
        /// A sync reports success wrongly; the next one fails.
        SyncLate = "sync-late",
        /// A read of the disk fails.
        ReadError = "read-error",
        /// Bits flip in a sealed segment of a log, where recovery must detect it.
        Rot = "rot",
        /// Bits flip anywhere in a directory.
        RotAnywhere = "rot-anywhere",
        /// Syncs are slow.
        Stall = "stall",
        /// The disk is full.
        DiskFull = "disk-full",
        /// The state machine is a hundred times slower.
        SlowApply = "slow-apply",
        /// A clock runs fast or slow.
        ClockRate = "clock-rate",
        /// A node joins, as a learner or as a voter.
        Join = "join",
        /// A member is removed.
        Remove = "remove",
        /// A member whose directory was lost is replaced by a new one.
        Replace = "replace",
        /// A learner is promoted to a voter.
        Promote = "promote",
        /// A voter is demoted to a learner.
        Demote = "demote",
        /// An operator transfers leadership.
        HandOver = "hand-over",
        /// The state of one replica is corrupted.
        Diverge = "diverge",
        /// A command is committed that no state machine can apply.
        Poison = "poison",
        /// A process is restarted with the newer release.
        Upgrade = "upgrade",
        /// A process is restarted with the older release.
        Downgrade = "downgrade",
        /// Clients pause.
        Quiet = "quiet",
        /// Clients send a burst of commands.
        Surge = "surge",
        /// A follower is given an older copy of its directory.
        OldCopy = "old-copy",
        /// A process runs for only a tenth of each period, as under a processor limit.
        Throttle = "throttle",
    }
}

names! {
    /// The state of a node when a fault was injected.
    NodeState {
        /// The process is not running.
        Down = "down",
        /// The node has no configuration, because the cluster is not founded yet or its directory was wiped.
        Blank = "blank",
        /// Following.
        Follower = "follower",
        /// Asking for pre-votes.
        PreCandidate = "pre-candidate",
        /// Asking for votes.
        Candidate = "candidate",
        /// Leading.
        Leader = "leader",
    }
}

names! {
    /// What became of a command that a follower forwarded. Later releases add more.
    #[non_exhaustive]
    ForwardResult {
        /// The leader answered that it was applied.
        Applied = "applied",
        /// The command was applied outside a session, and the follower had no response for its caller. It
        /// also counts as `Applied`.
        NoResponse = "applied-without-response",
        /// The leader appended it, and answered that the outcome is unknown.
        Unknown = "unknown",
        /// The connection ended or the deadline passed without an answer, so the outcome is unknown.
        Lost = "lost",
        /// The follower could not connect.
        Unsent = "unsent",
        /// The receiver did not lead.
        NotLeader = "not-leader",
        /// The leader was overloaded.
        Overloaded = "overloaded",
        /// The deadline passed while it was queued at the leader.
        Deadline = "deadline",
        /// An earlier command of its pipeline did not enter the log.
        Overtaking = "overtaking",
        /// The command's session refused it.
        SessionRefused = "session-refused",
        /// The leader had failed, or found the command invalid.
        OtherRefusal = "other-refusal",
    }
}

/// Counts of faults by kind, and by the state of the node where there is one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultCounts {
    kinds: BTreeMap<FaultKind, u64>,
    pairs: BTreeMap<(FaultKind, NodeState), u64>,
    /// The results of forwarding are kept here because users construct a `Report`, which can therefore gain no field.
    pub(super) forwarded: BTreeMap<ForwardResult, u64>,
}

impl FaultCounts {
    pub(crate) fn count(&mut self, fault: FaultKind) {
        *self.kinds.entry(fault).or_default() += 1;
    }

    pub(crate) fn count_in(&mut self, fault: FaultKind, state: NodeState) {
        self.count(fault);
        *self.pairs.entry((fault, state)).or_default() += 1;
    }

    pub(crate) fn count_forwarded(&mut self, result: ForwardResult, count: u64) {
        if count > 0 {
            *self.forwarded.entry(result).or_default() += count;
        }
    }

    /// How often this kind was injected.
    pub fn of(&self, fault: impl Into<FaultKind>) -> u64 {
        self.kinds.get(&fault.into()).copied().unwrap_or_default()
    }

    /// How often this kind was injected into a node in this state. Faults of messages have no node.
    pub fn of_pair(&self, fault: impl Into<FaultKind>, state: NodeState) -> u64 {
        self.pairs.get(&(fault.into(), state)).copied().unwrap_or_default()
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (fault, count) in &other.kinds {
            *self.kinds.entry(*fault).or_default() += count;
        }
        for (result, count) in &other.forwarded {
            self.count_forwarded(*result, *count);
        }
        for (pair, count) in &other.pairs {
            *self.pairs.entry(*pair).or_default() += count;
        }
    }

    /// The kinds that were never injected.
    pub fn not_injected(&self) -> Vec<FaultKind> {
        let never = |fault: &FaultKind| self.of(*fault) == 0;
        FaultKind::ALL.iter().copied().filter(never).collect()
    }
}
