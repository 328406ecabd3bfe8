//! The versions of the cluster: the feature level of this crate, and the version of the state machine.
//!
//! Both are part of the configuration, and neither ever falls. The leader raises them once every member is connected
//! and its hello states newer ones. If a hello says that its node holds upgrades, the leader waits for an operator. The
//! hold needs no record in the log: nothing rises without that node's hello.
//!
//! A rise ends the way back to the old program, so the new one must first prove that it works: each member's state
//! machine runs, and has applied what the leader's log held when the member connected. That goal stays fixed, so it is
//! reached under load. Every release reports both facts in its answers to heartbeats.
//!
//! Large commands depend on a setting and not on the release. So from level 3 on, levels come in pairs: an even one is
//! the odd one before it with large commands. Level 5 therefore does not cover level 4, and both lead to level 6.
//!
//! Hellos, configurations and backups have one `u32` for all this. Earlier releases read it as a feature level, so they
//! refuse a cluster whose state machine is beyond version 1.
//!
//! | bits | meaning |
//! |---|---|
//! | 0 to 14 | the feature level |
//! | 15 | in a hello: the node holds upgrades |
//! | 16 to 31 | the version of the state machine, minus 1 |

use std::fmt;

use super::configuration::{LARGE_COMMANDS_LEVEL, MemberInfo};
use super::{Configuration, LEVEL_5, Output, RaftCore, ReplicaState};
use crate::types::{Micros, NodeId, ReplicaId};

const HOLDS: u32 = 1 << 15;
/// A hold keeps no cluster below this level, which the scheduler needs.
const LOWEST_HELD: u32 = 2;

/// The versions that a cluster is at, or the newest that a program supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Versions {
    pub(crate) level: u32,
    pub(crate) machine: u16,
}

impl Versions {
    pub(crate) fn unpack(word: u32) -> Self {
        Self { level: word & (HOLDS - 1), machine: ((word >> 16) as u16).saturating_add(1) }
    }

    pub(crate) fn pack(self) -> u32 {
        self.level | u32::from(self.machine.saturating_sub(1)) << 16
    }

    #[inline]
    pub(crate) fn has_large_commands(self) -> bool {
        self.level >= LARGE_COMMANDS_LEVEL && self.level.is_multiple_of(2)
    }

    /// These versions with large commands, or without them.
    pub(crate) fn with_large_commands(self, has_them: bool) -> Self {
        let without = self.level - u32::from(self.has_large_commands());
        let level = if has_them { LARGE_COMMANDS_LEVEL.max(without + 1) } else { without };
        Self { level, ..self }
    }

    /// The part of the level that depends on the release alone.
    fn release_level(self) -> u32 {
        self.with_large_commands(false).level
    }

    /// Whether these versions allow all that `other` does.
    pub(crate) fn covers(self, other: Self) -> bool {
        self.lowest(other) == other
    }

    pub(crate) fn lowest(self, other: Self) -> Self {
        let level = self.release_level().min(other.release_level());
        let common = Self { level, machine: self.machine.min(other.machine) };
        common.with_large_commands(self.has_large_commands() && other.has_large_commands())
    }

    pub(crate) fn highest(self, other: Self) -> Self {
        let level = self.release_level().max(other.release_level());
        let joint = Self { level, machine: self.machine.max(other.machine) };
        joint.with_large_commands(self.has_large_commands() || other.has_large_commands())
    }

    /// Checks that a program which supports up to `known` is not too old for these versions.
    pub(crate) fn check(self, known: Self) -> Result<(), Unsupported> {
        if self.release_level() > known.release_level() {
            return Err(Unsupported::Level(self.level, known.level));
        }
        if self.has_large_commands() && !known.has_large_commands() {
            return Err(Unsupported::LargeCommands(self.level));
        }
        if self.machine > known.machine {
            return Err(Unsupported::Newer(self.machine, known.machine));
        }
        Ok(())
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.level, self.machine) {
            (level, 1) => write!(f, "feature level {level}"),
            (level, machine) => write!(f, "version {machine} with feature level {level}"),
        }
    }
}

/// What a node says about upgrades in its hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Support {
    pub(crate) newest: Versions,
    pub(crate) holds: bool,
}

impl Support {
    fn unpack(word: u32) -> Self {
        Self { newest: Versions::unpack(word), holds: word & HOLDS != 0 }
    }

    pub(crate) fn pack(self) -> u32 {
        self.newest.pack() | if self.holds { HOLDS } else { 0 }
    }
}

/// Splits a packed offer into what a node of 0.2.0 may be told, and whether level 5 is offered as well. That release
/// compares levels as numbers, so it would take level 5 for an offer of large commands.
pub(crate) fn split_offer(word: u32) -> (u32, bool) {
    let has_level_5 = Versions::unpack(word).release_level() == LEVEL_5;
    (word - 2 * u32::from(has_level_5), has_level_5)
}

/// The inverse of [`split_offer`].
pub(crate) fn join_offer(word: u32, has_level_5: bool) -> u32 {
    word + 2 * u32::from(has_level_5 && Versions::unpack(word).release_level() == LEVEL_5 - 2)
}

/// Why a member's state machine keeps the versions from rising.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unproven {
    Stopped,
    /// The member answers no heartbeats. A replica that has failed stays connected, but is silent.
    Silent,
    CatchingUp,
}

/// This program cannot work with a cluster or its data. Their number comes first, and then the program's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unsupported {
    #[error(
        "the cluster is at feature level {0}, and this release knows levels up to {1}: \
         use a newer release, which knows level {0}"
    )]
    Level(u32, u32),
    #[error(
        "the cluster is at feature level {0}, which allows commands above 2 MiB and cannot be left: \
         start this node with the setting `large_commands`"
    )]
    LargeCommands(u32),
    #[error(
        "the cluster is at version {0} of the state machine, and this program supports versions up to {1}: \
         use a newer program, which supports version {0}"
    )]
    Newer(u16, u16),
    #[error(
        "the data is of version {0} of the state machine, and this program supports versions from {1} on: \
         use a program that supports both until the upgrade is finalised and a snapshot has replaced that data"
    )]
    Older(u16, u16),
}

impl Unsupported {
    /// The advice of a member whose `peers` have these versions in their logs. A hello does not say whether a rise is
    /// committed, and to follow one that is not would end the way back for nothing.
    pub(crate) fn in_logs_of(self, peers: impl IntoIterator<Item = NodeId>) -> String {
        let (found, cure) = match self {
            Self::LargeCommands(level) => {
                (format!("feature level {level}"), "start this node with the setting `large_commands`".to_owned())
            }
            Self::Level(level, _) => {
                (format!("feature level {level}"), format!("use a newer release, which knows level {level}"))
            }
            Self::Newer(version, _) => (
                format!("version {version} of the state machine"),
                format!("use a newer program, which supports version {version}"),
            ),
            Self::Older(..) => return self.to_string(),
        };

        let peers = peers.into_iter().map(|peer| format!("node {peer}")).collect::<Vec<_>>().join(" and of ");
        format!(
            "the log of {peers} has {found}, which may not be committed: to follow that rise, {cure}. If the cluster \
             has a leader and has not risen, you can instead replace each such peer, from an empty directory"
        )
    }
}

impl Configuration {
    pub(crate) fn versions(&self) -> Versions {
        Versions::unpack(self.feature_level)
    }

    /// Refuses a new member that does not offer the cluster's feature level.
    pub(super) fn check_levels_of(&self, new: &MemberInfo) -> Result<(), &'static str> {
        let offered = Versions::unpack(new.features.1);
        if self.versions().has_large_commands() && !offered.has_large_commands() {
            return Err(
                "the cluster takes large commands, and that node has not connected with the setting `large_commands`; \
                 start it with the setting, and with the members in its list",
            );
        }
        // An older release could not read the configuration.
        if !offered.covers(Versions::unpack(self.versions().level)) {
            return Err("its release does not know the cluster's feature level; use a newer one");
        }
        Ok(())
    }
}

impl RaftCore {
    /// The packed [`Support`] of this node.
    pub(crate) fn packed_support(&self) -> u32 {
        self.settings.features.1
    }

    /// The packed [`Versions`] of the configuration in force; 0 without one.
    pub(crate) fn feature_level(&self) -> u32 {
        self.configuration().map_or(0, |configuration| configuration.feature_level)
    }

    /// The feature level that this node knows to be committed; 0 without one.
    pub(crate) fn committed_level(&self) -> u32 {
        self.committed_configuration().map_or(0, |(_, committed)| committed.versions().level)
    }

    /// What each member supports, if it is connected.
    pub(crate) fn support(&self) -> impl Iterator<Item = (NodeId, Option<Support>)> {
        let members = self.configuration().into_iter().flat_map(|configuration| configuration.members());
        members.map(|member| (member.replica.node, self.support_of(member.replica)))
    }

    fn support_of(&self, who: ReplicaId) -> Option<Support> {
        if who == self.me {
            return Some(Support::unpack(self.settings.features.1));
        }
        let peer = self.counted_peer(who).filter(|peer| peer.control.is_some());
        peer.map(|peer| Support::unpack(peer.hello.knows_level))
    }

    /// What all members support, and whether any holds upgrades. It is unknown while one is not connected.
    fn common_support(&self) -> Option<Support> {
        let mut all = Support::unpack(self.settings.features.1);
        for (_, one) in self.support() {
            let one = one?;
            all.newest = all.newest.lowest(one.newest);
            all.holds |= one.holds;
        }
        Some(all)
    }

    /// The members whose state machines keep the versions from rising. A follower knows only whether its own has
    /// stopped.
    pub(crate) fn unproven(&self, now: Micros) -> impl Iterator<Item = (NodeId, Unproven)> {
        let peers = self.others.iter().filter(|_| self.is_leader());
        let peers = peers.filter_map(move |who| Some((who.node, self.unproven_peer(now, *who)?)));
        let own = self.unproven_self().map(|why| (self.me.node, why));
        own.into_iter().chain(peers)
    }

    fn unproven_self(&self) -> Option<Unproven> {
        if self.quarantined.is_some() || self.failed {
            return Some(Unproven::Stopped);
        }
        let lags = self.is_leader() && self.term_at(self.applied) != Some(self.term());
        lags.then_some(Unproven::CatchingUp)
    }

    fn unproven_peer(&self, now: Micros, who: ReplicaId) -> Option<Unproven> {
        let peer = self.active_peer(now, who);
        match peer.and_then(|peer| peer.applied.zip(peer.must_apply)) {
            None => Some(Unproven::Silent),
            Some(((_, ReplicaState::Quarantined), _)) => Some(Unproven::Stopped),
            Some(((applied, _), goal)) => (applied < goal).then_some(Unproven::CatchingUp),
        }
    }

    /// What the cluster can rise to now, and whether any member holds upgrades.
    fn proven_support(&self, now: Micros) -> Option<Support> {
        self.common_support().filter(|_| self.unproven(now).next().is_none())
    }

    /// Returns `current` at newer versions, if it can rise without an operator.
    pub(super) fn raised(&self, now: Micros, current: &Configuration) -> Option<Configuration> {
        if current.versions() == Versions::unpack(self.settings.features.1) {
            return None;
        }
        let all = self.proven_support(now)?;
        if all.holds {
            raise(current, all.newest.lowest(Versions::unpack(LOWEST_HELD)))
        } else {
            raise(current, all.newest)
        }
    }

    /// Raises the cluster to `target` despite any hold, if this node leads and all members are ready. The caller
    /// repeats this until it sees the result committed.
    pub(crate) fn finalize_upgrade(&mut self, now: Micros, target: Versions, out: &mut Vec<Output>) {
        if self.is_leader()
            && self.is_voter()
            && self.may_change()
            && !self.lacks_reserve
            && self.proven_support(now).is_some_and(|all| all.newest.covers(target))
            && let Some(next) = self.configuration().and_then(|current| raise(current, target))
        {
            self.append_configuration(next, out);
        }
    }
}

fn raise(current: &Configuration, to: Versions) -> Option<Configuration> {
    (!current.versions().covers(to))
        .then(|| Configuration { feature_level: current.versions().highest(to).pack(), ..current.clone() })
}
