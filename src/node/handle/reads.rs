//! Reads through the handle, each with its consistency.

use std::sync::Arc;
#[cfg(feature = "grpc")]
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{DEFAULT_DEADLINE, RaftNode, within};
use crate::error::{ReadError, WaitError};
use crate::node::apply::applied::Applied;
use crate::node::apply::replica_error::ViewError;
use crate::node::inbox::ReadWaiter;
#[cfg(feature = "grpc")]
use crate::node::untyped::view::AnyView;
use crate::state_machine::StateMachine;
use crate::types::{Limit, LogIndex};

/// What a read reflects. Every result has the index that it reflects ([`Applied::id`](crate::node::Applied)).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadConsistency {
    /// What this node has applied; stale without a bound on a node that is cut off. Contacts no other node.
    Local,
    /// At least this index, such as that of the caller's own write.
    AtLeast(LogIndex),
    /// As `Linearizable`, but without contacting other nodes while this one leads and holds a lease. Relies on the
    /// bound for clocks that [`NodeBuilder::lease_reads`](crate::node::NodeBuilder::lease_reads) describes.
    Lease,
    /// Everything acknowledged to any client before the read began. A quorum confirms the leader, in one round for
    /// all reads that wait; a follower asks its leader.
    #[default]
    Linearizable,
}

impl ReadConsistency {
    /// The position of this consistency among the labels of [`ReadMetrics`](crate::node::metrics::ReadMetrics).
    fn metric(self) -> usize {
        match self {
            Self::Local => 0,
            Self::AtLeast(_) => 1,
            Self::Lease => 2,
            Self::Linearizable => 3,
        }
    }
}

/// Options of one read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Which writes the read must reflect.
    pub consistency: ReadConsistency,
    /// How long to wait, by default 5 s. The answer arrives within a heartbeat of it.
    pub deadline: Option<Duration>,
}

/// # Reading
impl<S: StateMachine> RaftNode<S> {
    /// Reads the state, with the index that it reflects, on any node. Waits 5 s at most.
    /// It succeeds at followers too, so check leadership with [`confirm_leadership`](Self::confirm_leadership).
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_cluster(3, async |cluster| {
    /// use conveyor_raft::ReadConsistency;
    /// # let leader = cluster.leader().await;
    /// # let follower = cluster.node(leader.id() % 3 + 1);
    ///
    /// leader.propose(("colour".into(), "red".into())).await?;
    /// let state = follower.read(ReadConsistency::Linearizable).await?;
    /// assert_eq!(state.view["colour"], "red");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`ReadError`]. Nothing was read.
    pub async fn read(&self, consistency: ReadConsistency) -> Result<Arc<Applied<S::View>>, ReadError> {
        self.read_with(ReadOptions { consistency, deadline: None }).await
    }

    /// Reads the state as [`read`](Self::read) does, with a deadline of your choice.
    ///
    /// # Errors
    /// As `read`.
    pub async fn read_with(&self, options: ReadOptions) -> Result<Arc<Applied<S::View>>, ReadError> {
        let applied = self.context().applied_async::<S>();
        self.read_view(options, applied).await
    }
}

#[cfg(feature = "grpc")]
impl<S> RaftNode<S> {
    /// Counts reads that have shared the wait of another.
    pub(crate) fn count_reads(&self, consistency: ReadConsistency, reads: usize) {
        self.context().read_metrics.count(consistency.metric(), reads as u64);
    }

    /// The applied state, for a read that has [reached](Self::reach) its index.
    pub(crate) async fn open_view(&self, timeout: Duration) -> Result<Arc<Applied<AnyView>>, ReadError> {
        let opened = within(timeout, self.context().applied_untyped()).await;
        opened.ok_or(ReadError::Deadline)?.map_err(|why| ReadError::Failed(why.to_string()))
    }
}

impl<S> RaftNode<S> {
    /// Waits as [`RaftNode::read_with`] does, but opens no view.
    pub(crate) async fn reach(&self, options: ReadOptions) -> Result<(), ReadError> {
        self.read_view(options, std::future::ready(Ok(()))).await
    }

    /// Awaits `applied` once the state has what the options ask for.
    async fn read_view<V>(
        &self,
        options: ReadOptions,
        applied: impl Future<Output = Result<V, ViewError>>,
    ) -> Result<V, ReadError> {
        let timeout = options.deadline.unwrap_or(DEFAULT_DEADLINE);
        let context = self.context();
        context.read_metrics.count(options.consistency.metric(), 1);

        let (index, left) = match options.consistency {
            ReadConsistency::Local => (0, timeout),
            ReadConsistency::AtLeast(index) => (index, timeout),
            ReadConsistency::Lease => match context.lease_index(|| context.clock.now()) {
                Some(index) => (index, timeout),
                None => self.read_index(timeout).await?,
            },
            ReadConsistency::Linearizable => self.read_index(timeout).await?,
        };

        if context.applied_index() >= index {
            let applied = within(left, applied).await.ok_or(ReadError::Deadline)?;
            return applied.map_err(|why| ReadError::Failed(why.to_string()));
        }
        self.wait_for_view(index, left, applied).await.map_err(|error| match error {
            WaitError::Deadline { .. } => ReadError::Deadline,
            WaitError::Stopped => ReadError::Stopped,
        })
    }

    /// Whether the state has everything that this node answered before its last start. After a crash
    /// a leader has to confirm that.
    #[cfg(feature = "grpc")]
    pub(crate) fn is_confirmed(&self) -> bool {
        self.context().confirmed.load(Ordering::Acquire)
    }

    /// Waits at most `timeout` while this node may be about to found its cluster.
    #[cfg(feature = "grpc")]
    pub(crate) async fn wait_for_founding(&self, timeout: Duration) {
        let mut may_found = self.context().may_found.subscribe();
        let ended = async { may_found.wait_for(|may_found| !may_found).await.is_ok() };
        within(timeout, ended).await;
    }

    /// The index that a linearizable read has to reflect, and the time that is left by then.
    pub(super) async fn read_index(&self, timeout: Duration) -> Result<(LogIndex, Duration), ReadError> {
        let clock = self.context().clock;
        let deadline = clock.after(timeout);
        let (reply, answer) = oneshot::channel();
        let queued = self.context().inbox.enqueue(|queues| {
            let room = queues.reads.len() < self.context().options.budgets.queued;
            if room {
                queues.reads.push(ReadWaiter { reply, deadline });
            }
            room
        });
        if !queued {
            return Err(ReadError::Overloaded { retry_after_ms: Limit::Reads.retry_after_ms() });
        }

        let index = answer.await.unwrap_or(Err(ReadError::Stopped))?;
        let left = deadline.saturating_sub(clock.now());
        Ok((index, Duration::from_micros(left)))
    }
}
