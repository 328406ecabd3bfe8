//! Notices a peer that cannot be dialled because it has only addresses of the other version of IP.

use std::net::SocketAddr;
use std::sync::LazyLock;

use crate::os::addresses::has_only_ipv6;
use crate::types::NodeId;

/// Looked up once, since a peer that is down is dialled again and again.
static HAS_ONLY_IPV6: LazyLock<bool> = LazyLock::new(has_only_ipv6);

/// Warns if a socket at `local` can reach none of a peer's addresses. Returns whether it did.
pub(super) fn warn_of_other_family(node: NodeId, local: SocketAddr, addresses: &[SocketAddr]) -> bool {
    let is_other = |address| is_other_family(local, address, || *HAS_ONLY_IPV6);
    if addresses.is_empty() || !addresses.iter().copied().all(is_other) {
        return false;
    }
    let (ours, theirs) = if local.is_ipv4() { (4, 6) } else { (6, 4) };
    tracing::warn!(
        node,
        ?addresses,
        "the peer has only IPv{theirs} addresses, but this node has only IPv{ours} at {local}: give the peer an \
         IPv{ours} address, or let this node listen on IPv{theirs} too, as [peers] listen = \"[::]:{}\" does",
        local.port()
    );
    true
}

fn is_other_family(local: SocketAddr, peer: SocketAddr, has_only_ipv6: impl Fn() -> bool) -> bool {
    // A socket at `[::]` serves both versions.
    if local.is_ipv6() && local.ip().is_unspecified() {
        return peer.is_ipv4() && !peer.ip().is_loopback() && has_only_ipv6();
    }
    local.ip().to_canonical().is_ipv4() != peer.ip().to_canonical().is_ipv4()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(address: &str) -> SocketAddr {
        address.parse().expect("an address")
    }

    #[test]
    fn only_a_socket_for_all_addresses_reaches_both_families() {
        for (local, peer, has_only_ipv6, is_other) in [
            ("0.0.0.0:1", "[fd00::1]:1", false, true),
            ("0.0.0.0:1", "10.0.0.1:1", false, false),
            ("[fd00::2]:1", "10.0.0.1:1", false, true),
            ("[fd00::2]:1", "[fd00::1]:1", true, false),
            ("[::]:1", "[fd00::1]:1", true, false),
            ("[::]:1", "10.0.0.1:1", false, false),
            ("[::]:1", "10.0.0.1:1", true, true),
            ("[::]:1", "127.0.0.1:1", true, false),
        ] {
            let found = is_other_family(at(local), at(peer), || has_only_ipv6);
            assert_eq!(found, is_other, "{local} to {peer}");
        }
    }

    #[test]
    fn one_address_of_the_same_family_is_enough() {
        let warns = |addresses: &[SocketAddr]| warn_of_other_family(2, at("0.0.0.0:1"), addresses);
        let [four, six] = ["10.0.0.1:1", "[fd00::1]:1"].map(at);
        assert!(warns(&[six]) && !warns(&[six, four]) && !warns(&[]));
    }
}
