//! The addresses in a node's settings: which one it advertises, and what is wrong with them.
//!
//! The texts have no semicolon, which separates the parts of a status's advice.

use std::net::IpAddr;

use crate::config::{Cluster, Member};
use crate::core::{Configuration, MemberInfo};
use crate::network::is_peer_address;
use crate::types::{NodeId, ReplicaId};

/// Has a node that listens on all addresses advertise the one that its list gives it. A member that is stored at
/// another address does not, because the leader would take that for a move and change the stored one.
pub(super) fn advertise_listed(cluster: &mut Cluster, me: ReplicaId, members: Option<&Configuration>) {
    if cluster.advertise.is_none()
        && cluster.listen.ip().is_unspecified()
        && let Some(listed) = listed_address(&cluster.members, me.node)
        && own_entry(me, members).is_none_or(|stored| stored.peer_address == listed)
    {
        cluster.advertise = Some(listed.to_owned());
        cluster.advertises_listed = true;
    }
}

/// The address of a node in its own list, if the others can use it. At a loopback address, a peer on another machine
/// would reach itself, and wait long after that refusal.
pub(crate) fn listed_address(list: &[Member], node: NodeId) -> Option<&str> {
    let address = &list.iter().find(|member| member.node == node)?.address;
    let is_one_machine = list.iter().all(|member| is_loopback(&member.address));
    (is_peer_address(address) && (is_one_machine || !is_loopback(address))).then_some(address)
}

/// Whether `HOST:PORT` has a loopback address, or a name that RFC 6761 reserves for one.
fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => {
            let last_label = host.trim_end_matches('.').rsplit('.').next();
            last_label.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
        }
    }
}

fn own_entry(me: ReplicaId, members: Option<&Configuration>) -> Option<&MemberInfo> {
    members?.members().find(|member| member.replica == me)
}

/// The addresses with which a node was started.
#[derive(Debug)]
pub(crate) struct Addresses {
    me: ReplicaId,
    advertised: String,
    /// The advertised address is from the list, so the host has not asked for it.
    pub(super) advertises_listed: bool,
    pub(super) client_endpoint: String,
    listed: Vec<Member>,
    single: bool,
    joins: bool,
}

impl Addresses {
    pub(super) fn new(cluster: &Cluster, me: ReplicaId, advertised: &str) -> Self {
        Self {
            me,
            advertised: advertised.to_owned(),
            advertises_listed: cluster.advertises_listed,
            client_endpoint: cluster.client_endpoint.clone(),
            listed: cluster.members.clone(),
            single: cluster.single,
            joins: cluster.joins,
        }
    }

    fn others(&self) -> impl Iterator<Item = &Member> {
        self.listed.iter().filter(|member| member.node != self.me.node)
    }

    /// A sentence about each mistake that the settings and the stored `members` show.
    pub(super) fn mistakes(&self, members: Option<&Configuration>) -> Vec<String> {
        let stored = own_entry(self.me, members);
        // No peer dials a cluster of one.
        let is_alone = members.map_or(self.single, |members| members.members().all(|member| member.replica == self.me));
        let mut advice = Vec::from_iter(self.own_address(stored).filter(|_| !is_alone));
        for Member { node, address } in self.others() {
            if !is_peer_address(address) {
                advice.push(format!(
                    "this node's list has node {node} at {address:?}, which cannot be dialled: write HOST:PORT, \
                     without a scheme or a wildcard"
                ));
            }
        }
        advice.extend(stored.and_then(|stored| self.client_endpoint(stored)));
        advice
    }

    fn own_address(&self, stored: Option<&MemberInfo>) -> Option<String> {
        let node = self.me.node;
        let advertised = &self.advertised;
        // The driver reports such an address if it differs from the stored one.
        if is_peer_address(advertised) && !self.advertises_listed {
            return None;
        }

        let Some(stored) = stored.map(|member| &member.peer_address) else {
            return (!is_peer_address(advertised)).then(|| {
                format!(
                    "this node advertises {advertised:?}, which cannot be dialled: set `advertise` to the HOST:PORT at \
                     which the others reach it"
                )
            });
        };
        if !is_peer_address(stored) {
            return Some(format!(
                "this node is stored at {stored:?}, which cannot be dialled: set `advertise`, and run \
                 `members update {node} --address HOST:PORT` (`Change::Update`)"
            ));
        }

        let listed = listed_address(&self.listed, node)?;
        (listed != stored).then(|| {
            format!(
                "this node's list has it at {listed:?}, but it is stored at {stored}: correct the list, or set \
                 `advertise` if the node has moved"
            )
        })
    }

    fn client_endpoint(&self, stored: &MemberInfo) -> Option<String> {
        let node = self.me.node;
        let own = &self.client_endpoint;
        let stored = &stored.client_endpoint;
        (!own.is_empty() && own != stored).then(|| {
            format!(
                "this node has the client endpoint {own}, but clients are sent to the stored one, {stored:?}: correct \
                 `client_endpoint` (`[edge] advertise`), or run `members update {node} \
                 --client-endpoint {own}` (`Change::Update`)"
            )
        })
    }

    /// Which nodes a blank node is missing, while it knows of no cluster.
    pub(super) fn missing_peers(&self, is_connected: impl Fn(NodeId) -> bool) -> Option<String> {
        let missing = self.others().filter(|member| !is_connected(member.node));
        let missing: Vec<_> = missing.map(|member| format!("node {} at {}", member.node, member.address)).collect();
        let need = match (self.joins, self.others().count()) {
            (true, 0) => {
                let text = "this node joins without a list, so no member sees it waiting: name a member in \
                            `Cluster::joining` (`[peers] list`)";
                return Some(text.to_owned());
            }
            (true, listed) if missing.len() == listed => "a node that joins has to reach a member",
            (false, _) if !missing.is_empty() => "a cluster is founded once all listed nodes have met",
            _ => return None,
        };

        Some(format!(
            "{need}, and this node does not reach {}: check that each runs with this cluster's credentials, and that \
             its UDP port is open",
            missing.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::{Credentials, Secret};
    use crate::types::Incarnation;

    const WILDCARD: &str = "0.0.0.0:7";

    fn me() -> ReplicaId {
        ReplicaId::new(1, Incarnation([1; 16]))
    }

    /// The settings of node 1, which listens on all addresses, after its start. An empty list is a cluster of one.
    fn started(list: &[&str]) -> Cluster {
        let secret = Secret::generate().expect("a secret");
        let credentials = Credentials::from_secret(&secret, "test", 1).expect("credentials");
        let listen = WILDCARD.parse().expect("an address");
        let members = (1..).zip(list.iter().map(ToString::to_string));
        let mut cluster = Cluster::new("data", credentials, listen, members);
        cluster.single = list.is_empty();
        advertise_listed(&mut cluster, me(), None);
        cluster
    }

    /// The advice of that node, if the members are stored at these addresses.
    fn advice(list: &[&str], stored: &[&str]) -> String {
        let cluster = started(list);
        let members = (1..).zip(stored).map(|(node, address)| MemberInfo {
            replica: ReplicaId::new(node, me().incarnation),
            peer_address: address.to_string(),
            ..MemberInfo::default()
        });
        let members = Configuration { incoming: members.collect(), ..Configuration::default() };
        let advertised = cluster.advertise.as_deref().unwrap_or(WILDCARD);
        let addresses = Addresses::new(&cluster, me(), advertised);
        let members = (!stored.is_empty()).then_some(&members);
        addresses.mistakes(members).concat()
    }

    #[test]
    fn a_loopback_entry_counts_only_if_the_list_has_no_other_kind() {
        let loopback = [
            "127.0.0.1:7",
            "127.0.1.1:7",
            "[::1]:7",
            "[::ffff:127.0.0.1]:7",
            "localhost:7",
            "LocalHost.:7",
            "shop.localhost:7",
        ];
        let advertised = |list: &[&str]| started(list).advertise;

        for local in loopback {
            assert_eq!(advertised(&[local, "localhost:8"]).as_deref(), Some(local));
            for remote in ["10.0.0.2:7", "[fd00::2]:7", "localhost.example:7"] {
                assert_eq!(advertised(&[local, "localhost:8", remote]), None);
                assert_eq!(advertised(&[remote, local]).as_deref(), Some(remote));
            }
        }
    }

    #[test]
    fn an_entry_is_compared_with_the_stored_address_only_if_it_counts() {
        let stored = ["10.0.0.1:7", "10.0.0.2:7"];
        assert_eq!(advice(&["127.0.0.1:7", "10.0.0.2:7"], &stored), "");
        assert_eq!(advice(&stored, &stored), "");
        assert_eq!(advice(&stored, &[]), "");
        let differs = advice(&["10.0.0.9:7", "10.0.0.2:7"], &stored);
        assert!(differs.contains("is stored at 10.0.0.1:7"), "{differs}");
    }

    #[test]
    fn a_cluster_of_one_gets_advice_about_its_address_only_when_it_grows() {
        assert_eq!(advice(&[], &[]), "");
        assert_eq!(advice(&[], &[WILDCARD]), "");
        let grown = advice(&[], &[WILDCARD, "10.0.0.2:7"]);
        assert!(grown.contains("set `advertise`"), "{grown}");
    }
}
