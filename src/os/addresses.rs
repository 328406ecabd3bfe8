//! The versions of IP that this machine, or this pod, has addresses of.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, Ipv6Addr};

/// Whether Linux lists an IPv6 address at which other machines can reach this one, and no such IPv4 address.
pub(crate) fn has_only_ipv6() -> bool {
    let ipv6 = fs::read_to_string("/proc/net/if_inet6");
    let ipv4 = || has_ipv4(BufReader::new(File::open("/proc/net/fib_trie")?));
    ipv6.is_ok_and(|list| has_ipv6(&list)) && matches!(ipv4(), Ok(false))
}

/// Each line of `if_inet6` begins with an address in 32 hexadecimal digits.
fn has_ipv6(list: &str) -> bool {
    let address = |line: &str| u128::from_str_radix(line.split(' ').next()?, 16).ok();
    let mut addresses = list.lines().filter_map(address).map(Ipv6Addr::from);
    addresses.any(|address| !address.is_loopback() && !address.is_unicast_link_local())
}

/// In `fib_trie`, a line `|-- ADDRESS` is followed by its routes. That of an own address is `/32 host LOCAL`.
fn has_ipv4(routes: impl BufRead) -> io::Result<bool> {
    let mut is_reachable = false;
    for line in routes.lines() {
        let line = line?;
        if let Some(address) = line.trim().strip_prefix("|-- ") {
            // Some clusters give a pod with only IPv6 a link-local address, for its own calls to the outside.
            is_reachable =
                address.parse::<Ipv4Addr>().is_ok_and(|address| !address.is_loopback() && !address.is_link_local());
        } else if is_reachable && line.trim() == "/32 host LOCAL" {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_link_local_addresses_do_not_count() {
        let routes = |own: &str| {
            let text = format!(
                "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST\n     \
                 |-- 10.0.0.0\n        /24 link UNICAST\n     |-- {own}\n        /32 host LOCAL\n"
            );
            has_ipv4(text.as_bytes()).expect("read")
        };
        let own = ["127.0.0.1", "169.254.172.2", "10.0.0.7"];
        assert_eq!(own.map(routes), [false, false, true]);

        let local = "00000000000000000000000000000001 01 80 10 80       lo\n\
                     fe800000000000000000000000000002 02 40 20 80     eth0\n";
        let own = "fd000000000000000000000000000010 02 40 00 82     eth0\n";
        assert!(!has_ipv6(local) && has_ipv6(&(local.to_owned() + own)));
    }
}
