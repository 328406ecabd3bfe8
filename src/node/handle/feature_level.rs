//! Keeps commands out of the log until every member can apply them.

use bytes::Bytes;

use crate::node::RaftNode;
use crate::node::proposal::envelope::{InSession, encode};
use crate::state_machine::{CommandError, StateMachine};

impl<S: StateMachine> RaftNode<S> {
    /// The feature level that this node knows to be committed; 0 without a configuration.
    pub(crate) fn committed_level(&self) -> u32 {
        let committed = self.committed_membership();
        committed.map_or(0, |(_, configuration)| configuration.feature_level)
    }

    /// Refuses a command that would stop the members which still run an older release.
    pub(crate) fn check_level(&self, command: &S::Command) -> Result<(), CommandError> {
        let needed = S::feature_level(command);
        if needed <= 1 || self.committed_level() >= needed {
            return Ok(());
        }
        Err(CommandError {
            field: "command".into(),
            why: format!(
                "needs feature level {needed}, which the cluster reaches once all members run this release \
                 and are connected"
            ),
        })
    }

    /// Encodes a command as the payload of an entry, if the cluster can apply it.
    pub(crate) fn encode(
        &self,
        session: Option<InSession>,
        command: &S::Command,
    ) -> Result<Bytes, CommandError> {
        self.check_level(command)?;
        encode::<S>(session, command)
    }
}
