//! The status of all members.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use super::propose::request;
use super::{Client, ClientError};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::{Member, MembershipRequest, MembershipResponse, StatusRequest, StatusResponse};

/// The status of a cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterStatus {
    /// Members and waiting nodes, as known to the node that was asked first.
    pub membership: MembershipResponse,
    /// The members, sorted by id.
    pub nodes: Vec<MemberStatus>,
}

/// The status of a member.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberStatus {
    /// Node id.
    pub node_id: u64,
    /// Endpoint that was asked; empty if it is not known.
    pub endpoint: String,
    /// The status, or why there is none.
    pub status: Result<Box<StatusResponse>, String>,
}

impl Client {
    /// Asks a node for the members, then all members at once for their status. A member that is down delays the result
    /// by at most half the deadline, and is included with the reason.
    ///
    /// # Errors
    /// If no [endpoint](super::ClientOptions::endpoints) returns the members.
    pub async fn status_of_all(&self) -> Result<ClusterStatus, ClientError> {
        let until = self.until();
        let asked = self.at_one_of(until, |channel, timeout| async move {
            let mut cluster = ClusterClient::new(channel);
            let members = cluster.membership(request(MembershipRequest {}, timeout));
            Ok(members.await?.into_inner())
        });
        let (membership, _) = asked.await?;
        let left = until.saturating_duration_since(Instant::now());
        let timeout = left.min(self.inner.deadline / 2);
        let mut asked = JoinSet::new();
        for member in membership.in_force.iter().flat_map(|it| &it.members) {
            asked.spawn(self.clone().status_of(member.clone(), timeout));
        }
        let mut nodes = asked.join_all().await;
        nodes.sort_by_key(|member| member.node_id);
        Ok(ClusterStatus { membership, nodes })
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
            let mut cluster = ClusterClient::new(nodes.channel(&endpoint).await?);
            let asked = cluster.status(request(StatusRequest {}, timeout)).await;
            let why = |status: Status| format!("{:?}: {}", status.code(), status.message());
            asked
                .map_err(why)
                .map(|answer| Box::new(answer.into_inner()))
        };
        let asked = tokio::time::timeout(timeout, ask).await;
        let status = asked.unwrap_or_else(|_| Err("it does not answer".to_owned()));
        if status.is_err() {
            nodes.forget(&endpoint);
        }
        MemberStatus {
            node_id: member.node_id,
            endpoint,
            status,
        }
    }
}
