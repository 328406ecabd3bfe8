//! The status of all members.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use super::retry::{request, time_left};
use super::{Client, ClientError};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::member_status::Answer;
use crate::proto::{
    Member, MembershipRequest, MembershipResponse, StatusOfAllRequest, StatusOfAllResponse, StatusRequest,
    StatusResponse,
};

/// The status of a cluster.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// Members and waiting nodes, as known to the node that was asked first.
    pub membership: MembershipResponse,
    /// The members, sorted by id.
    pub nodes: Vec<MemberStatus>,
}

/// The status of a member.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Node id.
    pub node_id: u64,
    /// Endpoint that was asked; empty if it is not known, or if another node has relayed the status.
    pub endpoint: String,
    /// The status, or why there is none.
    pub status: Result<Box<StatusResponse>, String>,
}

impl MemberStatus {
    /// Takes what another node has found out about this member, and returns whether that is a status.
    pub(crate) fn take_relayed(&mut self, relayed: &StatusOfAllResponse) -> bool {
        let found = relayed.nodes.iter().find(|node| node.node_id == self.node_id);
        match found.and_then(|node| node.answer.clone()) {
            Some(Answer::Status(status)) => self.status = Ok(Box::new(status)),
            Some(Answer::Unreachable(why)) => self.status = Err(why),
            None => return false,
        }
        self.status.is_ok()
    }
}

impl Client {
    /// Asks a node for the members, then all members at once for their status. A member that is down delays the result
    /// by at most half the deadline, and is included with the reason.
    ///
    /// If a member has no endpoint, or a unix socket that is not on this host, the first node asks it instead. That
    /// takes up to a second more, and the status may lack the digest.
    ///
    /// # Errors
    /// If no [endpoint](super::ClientOptions::endpoints) returns the members.
    pub async fn status_of_all(&self) -> Result<ClusterStatus, ClientError> {
        let until = self.until();
        let asked = self.read_at_any_node(until, 0, |attempt| {
            let request = attempt.request(MembershipRequest {});
            let mut cluster = ClusterClient::new(attempt.link.channel());
            async move { Ok(cluster.membership(request).await?.into_inner()) }
        });
        let (membership, first) = asked.await?;

        let timeout = time_left(until).min(self.inner.deadline / 2);
        let mut asked = JoinSet::new();
        for member in membership.in_force.iter().flat_map(|configuration| &configuration.members) {
            let mut member = member.clone();
            if member.node_id == membership.node_id && self.is_local(&member.client_endpoint) {
                member.client_endpoint.clone_from(&first);
            }
            asked.spawn(self.clone().status_of(member, timeout));
        }

        let mut nodes = asked.join_all().await;
        self.relay(&first, &mut nodes, until).await;
        nodes.sort_by_key(|member| member.node_id);
        Ok(ClusterStatus { membership, nodes })
    }

    /// Has the node at `endpoint` ask the members that this client cannot address. If that fails too, they keep their
    /// errors.
    async fn relay(&self, endpoint: &str, members: &mut [MemberStatus], until: Instant) -> Option<()> {
        let nodes = &self.inner.nodes;
        let is_missing = |member: &MemberStatus| member.status.is_err() && self.is_local(&member.endpoint);
        if !members.iter().any(is_missing) {
            return None;
        }

        let ask = async {
            let mut cluster = ClusterClient::new(nodes.link(endpoint).await.ok()?.channel());
            let request = request(StatusOfAllRequest {}, time_left(until));
            cluster.status_of_all(request).await.ok()
        };
        let relayed = tokio::time::timeout_at(until, ask).await.ok()??.into_inner();

        for member in members.iter_mut().filter(|member| is_missing(member)) {
            if member.take_relayed(&relayed) {
                member.endpoint.clear();
            }
        }
        Some(())
    }

    /// Whether an endpoint is missing, or is a socket that this client could use only on the member's own host.
    fn is_local(&self, endpoint: &str) -> bool {
        endpoint.is_empty() || endpoint.starts_with("unix:") && self.inner.nodes.may_follow(endpoint)
    }

    async fn status_of(self, member: Member, timeout: Duration) -> MemberStatus {
        let endpoint = member.client_endpoint;
        let nodes = &self.inner.nodes;
        let ask = async {
            if endpoint.is_empty() {
                return Err("its client endpoint is not known".to_owned());
            }
            if !nodes.may_follow(&endpoint) {
                return Err("its listener has no TLS, and this client has a certificate".into());
            }

            let mut cluster = ClusterClient::new(nodes.link(&endpoint).await?.channel());
            let asked = cluster.status(request(StatusRequest {}, timeout)).await;
            let why = |status: Status| format!("{:?}: {}", status.code(), status.message());
            let status = asked.map_err(why)?.into_inner();
            // Members on different hosts may use the same path for their sockets.
            if status.node_id == member.node_id {
                Ok(Box::new(status))
            } else {
                Err(format!("node {} answers there", status.node_id))
            }
        };

        let status = tokio::time::timeout(timeout, ask).await.unwrap_or_else(|_| Err("it does not answer".to_owned()));
        if status.is_err() {
            nodes.forget(&endpoint);
        }
        MemberStatus { node_id: member.node_id, endpoint, status }
    }
}
