//! The calls with which a test cluster advances log time.

use tokio::sync::oneshot;

use super::RaftNode;
use crate::node::apply::applier::ApplyJob;
use crate::node::inbox::Request;
use crate::state_machine::{StateMachine, StoreError};
use crate::types::Micros;

impl<S> RaftNode<S> {
    /// Puts this node's log time `total` ahead of its clock. Returns that time, if it runs and the node leads.
    pub(crate) async fn advance_time_to(&self, total: Micros) -> Option<Micros> {
        let (reply, time_us) = oneshot::channel();
        self.context().inbox.request(Request::AdvanceTime(total, reply));
        time_us.await.ok()?
    }

    /// Proposes the command that is due at `time_us` as the leader's timer does, and waits until it is applied. Returns
    /// whether there was one.
    pub(crate) async fn apply_due(&self, time_us: Micros) -> Result<bool, StoreError>
    where
        S: StateMachine,
    {
        let (reply, due) = oneshot::channel();
        // A stopped applier drops the job with its reply.
        let _ = self.inner.jobs.send(ApplyJob::AskDue { time_us, reply });
        let Some(command) = due.await.map_err(|_| "the state machine does not run")?? else {
            return Ok(false);
        };

        let command = command.downcast::<S::Command>().expect("the applier runs this state machine");
        let (reply, applied) = oneshot::channel();
        self.context().propose_due_and::<S>(&command, move || _ = reply.send(()))?;
        applied.await.map_err(|_| "the command was refused or lost, as one is that needs a later version")?;
        Ok(true)
    }
}
