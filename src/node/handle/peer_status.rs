//! The status of every member, for a caller that reaches only one of them.
//!
//! Members query each other on the connection for forwarded proposals. The answer comes from what a node has
//! published: neither the protocol nor the state machine is involved.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;

use super::{DEFAULT_DEADLINE, FOREVER, RaftNode};
use crate::network::{Forward, ForwardOutcome, Forwarded, Unsent};
use crate::node::context::NodeContext;
use crate::node::inbox::Request;
use crate::proto::member_status::Answer;
use crate::proto::{MemberStatus, StatusResponse};
use crate::types::{LogIndex, NodeId, ReplicaId};
use crate::wire::query::{STATUS_DECLINES, STATUS_QUERY, STATUS_SLOW, UNPROVEN_QUERY};

const NO_ANSWER: &str = "it does not answer in time";

impl NodeContext {
    /// The answer to another member's query.
    pub(crate) fn answer_query(&self, query: &[u8]) -> ForwardOutcome {
        match query {
            STATUS_QUERY => {
                let fitness = self.published().fitness;
                let flags = u64::from(fitness.declines) * STATUS_DECLINES + u64::from(fitness.is_slow) * STATUS_SLOW;
                ForwardOutcome::of_query(flags, self.status_proto(self.view.latest()).encode_to_vec())
            }
            UNPROVEN_QUERY => ForwardOutcome::of_query(0, self.published().support.unproven().unwrap_or_default()),
            _ => ForwardOutcome::Invalid { field: "question".to_owned(), why: "of a newer release".to_owned() },
        }
    }
}

/// # The status of other members
impl<S> RaftNode<S> {
    /// The status of every member, ordered by ID. The other members are queried at once, over the connections between
    /// nodes; one that has not answered after `timeout` is listed with the reason. No state machine is waited
    /// for, so one that hangs shows here.
    ///
    /// A node without a configuration returns its own status only.
    pub async fn status_of_all(&self, timeout: Duration) -> Vec<MemberStatus> {
        let mine = self.context().status_proto(self.context().view.latest());
        let queried = mine.peers.iter().map(|peer| {
            let node = peer.node_id;
            (node, self.query(node, STATUS_QUERY, timeout.min(FOREVER)))
        });
        let queried: Vec<_> = queried.collect();

        let mut all = vec![member(self.id(), Answer::Status(mine))];
        for (node, answer) in queried {
            let silent = || Answer::Unreachable(NO_ANSWER.to_owned());
            all.push(member(node, answer.await.map_or_else(silent, status)));
        }

        all.sort_by_key(|member| member.node_id);
        // While a member is being replaced, two incarnations of one ID are members.
        all.dedup_by_key(|member| member.node_id);
        all
    }

    /// Whether a member runs with this data directory, answers now, has not failed and has applied entry `index`.
    pub(super) async fn serves(&self, member: ReplicaId, index: LogIndex) -> bool {
        let is_fit = |status: StatusResponse| {
            status.incarnation == member.incarnation.to_string()
                && status.failure.is_none()
                && !status.stopping
                && status.applied_index >= index
        };
        if member == self.context().me {
            return is_fit(self.context().status_proto(None));
        }
        match self.query(member.node, STATUS_QUERY, DEFAULT_DEADLINE).await.map(status) {
            Some(Answer::Status(heard)) => is_fit(heard),
            _ => false,
        }
    }

    /// Whether any member refuses an empty data directory because this one is connected. All are asked, since the
    /// refused node dials only those in its list.
    pub(super) async fn is_contested(&self, member: ReplicaId, timeout: Duration) -> bool {
        let all = self.status_of_all(timeout).await;
        all.iter().any(|asked| match &asked.answer {
            Some(Answer::Status(status)) => status.is_contested(member.node, member.incarnation),
            _ => false,
        })
    }

    /// Sends a query at once. The result is `None` if no answer has come `timeout` later.
    pub(super) fn query(
        &self,
        node: NodeId,
        query: impl Into<Bytes>,
        timeout: Duration,
    ) -> impl Future<Output = Option<Forwarded>> {
        let (reply, answer) = oneshot::channel();
        let query = Forward::query(query, timeout, move |answer| drop(reply.send(answer)));
        self.context().inbox.request(Request::Query(node, query));
        let answer = tokio::time::timeout(timeout, answer);
        async move { answer.await.ok()?.ok() }
    }
}

fn member(node_id: NodeId, answer: Answer) -> MemberStatus {
    MemberStatus { node_id, answer: Some(answer) }
}

/// A member's status, or why it is unknown.
fn status(heard: Forwarded) -> Answer {
    use ForwardOutcome as Of;
    let why = match heard {
        Ok(Of::Applied { response, .. }) => match StatusResponse::decode(response) {
            Ok(status) => return Answer::Status(status),
            Err(error) => &format!("its answer cannot be read: {error}"),
        },
        Err(Unsent) => "there is no connection with it",
        Ok(Of::Invalid { .. }) => "its release does not support the query; ask it directly",
        Ok(Of::AnswerNotKept) => "its answer is too long; ask it directly",
        Ok(Of::ShuttingDown) => "it is shutting down",
        Ok(_) => NO_ANSWER,
    };
    Answer::Unreachable(why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_status_has_a_reason() {
        let invalid = ForwardOutcome::Invalid {
            field: "entry".to_owned(),
            why: "a system entry of version 0: written by a newer release".to_owned(),
        };
        let broken = ForwardOutcome::Applied { index: 0, term: 0, response: Bytes::from_static(&[0xff]) };

        for (heard, expected) in [
            (Err(Unsent), "no connection"),
            (Ok(invalid), "does not support the query"),
            (Ok(broken), "cannot be read"),
            (Ok(ForwardOutcome::AnswerNotKept), "too long"),
            (Ok(ForwardOutcome::ShuttingDown), "shutting down"),
            (Ok(ForwardOutcome::Deadline), "in time"),
            (Ok(ForwardOutcome::Unknown { index: 0, term: 0 }), "in time"),
        ] {
            let Answer::Unreachable(why) = status(heard) else { panic!("a status where {expected:?} is expected") };
            assert!(why.contains(expected), "{why}");
        }
    }
}
