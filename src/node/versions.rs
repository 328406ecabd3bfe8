//! Which versions a state machine supports, and what keeps a cluster from rising to newer ones.

use super::panics::guarded;
use crate::core::{Configuration, RaftCore, Support, Unproven, Versions};
use crate::proto::{MemberVersions, UpgradeStatus};
use crate::state_machine::{CommandError, StateMachine};
use crate::types::{Micros, NodeId};

/// The versions in the payload of a configuration. A state that has none yet is at the first ones.
pub(crate) fn versions_in(payload: &[u8]) -> Versions {
    Configuration::decode(payload).unwrap_or_default().versions()
}

/// The version that a command needs, unless this program does not support it.
#[inline]
pub(crate) fn needed_by<S: StateMachine>(command: &S::Command) -> Result<u16, CommandError> {
    match guarded("command_version", || S::command_version(command)) {
        Ok(needed) if needed <= *S::VERSIONS.end() => Ok(needed),
        Ok(needed) => Err(refusal(format!("needs version {needed}, which is beyond the state machine's `VERSIONS`"))),
        Err(panic) => Err(refusal(panic.without_text())),
    }
}

fn refusal(why: String) -> CommandError {
    let field = "command".to_owned();
    CommandError { field, why }
}

/// The nodes, followed by a verb in the singular or the plural.
fn name(nodes: impl Iterator<Item = NodeId>, [one, many]: [&str; 2]) -> Option<String> {
    match &nodes.map(|node| node.to_string()).collect::<Vec<_>>()[..] {
        [] => None,
        [node] => Some(format!("node {node} {one}")),
        nodes => Some(format!("nodes {} {many}", nodes.join(", "))),
    }
}

fn joined(reasons: impl IntoIterator<Item = Option<String>>) -> Option<String> {
    reasons.into_iter().flatten().reduce(|all, next| all + "; " + &next)
}

/// What this node knows about the members' readiness for an upgrade.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberSupport {
    /// What each member supports, if this node is connected to it.
    pub(crate) members: Vec<(NodeId, Option<Support>)>,
    unproven: Vec<(NodeId, Unproven)>,
}

impl MemberSupport {
    pub(crate) fn update(&mut self, core: &RaftCore, now: Micros) {
        self.members.clear();
        self.members.extend(core.support());
        self.unproven.clear();
        let connected = core.unproven(now).filter(|(node, _)| !self.members.contains(&(*node, None)));
        self.unproven.extend(connected);
        self.unproven.sort_by_key(|(node, _)| *node);
    }

    /// The newest versions that any member supports.
    pub(crate) fn newest(&self) -> Option<Versions> {
        self.members.iter().filter_map(|(_, support)| *support).map(|support| support.newest).reduce(Versions::highest)
    }

    /// Names the members that do not support `wanted`.
    pub(crate) fn behind(&self, wanted: Versions) -> Option<String> {
        let of_program = wanted.with_large_commands(false);
        let lacking = self.without_large_commands().filter(|_| wanted.has_large_commands());
        let older =
            self.name(["runs", "run"], |support| support.is_some_and(|support| !support.newest.covers(of_program)));
        joined([older.map(|named| named + " an older program"), lacking])
    }

    /// Names the members that lack that setting. A hello does not show whether their release knows it.
    fn without_large_commands(&self) -> Option<String> {
        let named =
            self.name(["lacks", "lack"], |support| support.is_some_and(|support| !support.newest.has_large_commands()));
        Some(named? + " the setting `large_commands`")
    }

    /// Whether a follower whose log is below the level of large commands can tell that the cluster is too. If it sees
    /// no obstacle, the leader may have raised the level a moment ago.
    pub(crate) fn rules_out_large_commands(&self, log_is_current: bool) -> bool {
        let waits = self.members.iter().any(|(_, support)| support.is_none_or(|support| support.holds));
        log_is_current && (waits || self.without_large_commands().is_some())
    }

    /// Names the members that are not connected.
    pub(crate) fn absent(&self) -> Option<String> {
        Some(self.name(["is", "are"], |support| support.is_none())? + " not connected or under repair")
    }

    /// Names the members whose state machines keep the versions from rising.
    pub(crate) fn unproven(&self) -> Option<String> {
        let reasons = [
            (Unproven::Stopped, " a stopped state machine"),
            (Unproven::Silent, " not answered the leader lately"),
            (Unproven::CatchingUp, " not applied the log yet"),
        ];
        joined(reasons.map(|(why, text)| {
            let nodes = self.unproven.iter().filter(|(_, reason)| *reason == why);
            Some(name(nodes.map(|(node, _)| *node), ["has", "have"])? + text)
        }))
    }

    /// Says why the cluster has not risen to `wanted`.
    fn obstacles(&self, wanted: Versions) -> String {
        let holders = self.name(["holds", "hold"], |support| support.is_some_and(|support| support.holds));
        let held = holders.map(|named| named + " the upgrade until an operator finalises it");
        let unknown =
            "this node has not seen a leader commit the upgrade yet; if that lasts, the leader's status says why";
        joined([self.behind(wanted), self.absent(), held, self.unproven()]).unwrap_or_else(|| unknown.to_owned())
    }

    fn name(&self, verb: [&str; 2], chosen: impl Fn(Option<Support>) -> bool) -> Option<String> {
        let nodes = self.members.iter().filter(|(_, support)| chosen(*support));
        name(nodes.map(|(node, _)| *node), verb)
    }

    /// The error for a command that needs more than the `current` versions.
    pub(crate) fn refusal(&self, needed: Versions, current: Versions) -> CommandError {
        let (what, needs, at) = if needed.level > current.level {
            ("feature level", needed.level, current.level)
        } else {
            ("version", needed.machine.into(), current.machine.into())
        };
        let why = self.obstacles(needed);
        refusal(format!("needs {what} {needs}, and the cluster is at {at}: {why}"))
    }

    pub(crate) fn status(&self, committed: Option<Versions>) -> UpgradeStatus {
        let members = self.members.iter().map(|(node_id, support)| MemberVersions {
            node_id: *node_id,
            feature_level: support.map_or(0, |support| support.newest.level),
            machine_version: support.map_or(0, |support| support.newest.machine.into()),
            holds_upgrades: support.is_some_and(|support| support.holds),
        });
        let is_newer = |newest: &Versions| committed.is_some_and(|versions| !versions.covers(*newest));
        let pending = self.newest().filter(is_newer);
        UpgradeStatus {
            feature_level: committed.map_or(0, |versions| versions.level),
            machine_version: committed.map_or(0, |versions| versions.machine.into()),
            members: members.collect(),
            pending: pending.map(|newest| format!("{newest} is pending: {}", self.obstacles(newest))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The member may have been removed since, and the level may have risen.
    #[test]
    fn only_a_current_log_shows_that_a_member_rules_out_large_commands() {
        let newest = Versions { level: 3, machine: 1 };
        let members =
            MemberSupport { members: vec![(3, Some(Support { newest, holds: false }))], unproven: Vec::new() };
        assert!(members.without_large_commands().is_some());
        assert!(members.rules_out_large_commands(true));
        assert!(!members.rules_out_large_commands(false));
    }
}
