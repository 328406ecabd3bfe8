//! Checks of addresses and paths, which are plain text in the settings file.

use std::net::SocketAddr;
use std::path::Path;

use super::file::{Config, UNIX};
use crate::server::failure::{Context, Failure};

/// Checks the addresses and directories of the settings.
///
/// # Errors
/// Names the first key with an invalid value.
pub(super) fn check(config: &Config) -> Result<(), String> {
    let peers = &config.peers;
    let edge = &config.edge;
    let dialled = peers.list.iter().map(|peer| ("[peers] list", &peer.addr));
    let advertised = peers.advertise.iter().map(|at| ("[peers] advertise", at));
    for (key, address) in dialled.chain(advertised) {
        host_port(key, address, 1)?;
    }

    host_port("[peers] listen", &peers.listen, 0)?;
    if let Some(address) = &config.metrics.listen {
        host_port("[metrics] listen", address, 0)?;
    }
    if let Some(address) = &config.backup.plaintext_listen {
        host_port("[backup] plaintext_listen", address, 0)?;
    }
    match edge.listen.strip_prefix(UNIX) {
        Some(path) => path_text("[edge] listen", Path::new(path))?,
        None => host_port("[edge] listen", &edge.listen, 0)?,
    }

    if let Some(url) = edge.advertise.as_ref().filter(|url| !url.starts_with(UNIX)) {
        let address = match url.strip_prefix("https://").or(url.strip_prefix("http://")) {
            Some(rest) => with_port(rest.strip_suffix('/').unwrap_or(rest)),
            None => url.clone(),
        };
        host_port("[edge] advertise", &address, 1)?;
    }

    path_text("[node] data_dir", &config.node.data_dir)?;
    config.backup.dir.as_deref().map_or(Ok(()), |dir| path_text("[backup] dir", dir))
}

/// The socket address of a listener's `HOST:PORT`.
pub(crate) async fn resolve(key: &str, address: &str) -> Result<SocketAddr, Failure> {
    let found = crate::quic::resolve(address).await.context(format!("{key}: cannot resolve {address:?}"))?;
    let none = || Failure::new(format!("{key}: {address:?} has no address"));
    found.first().copied().ok_or_else(none)
}

/// The address of a URL, which may leave the port to its scheme.
fn with_port(address: &str) -> String {
    // The colons of an IPv6 address are in brackets.
    match address.rsplit(']').next() {
        Some(end) if !end.contains(':') => format!("{address}:443"),
        _ => address.to_owned(),
    }
}

fn path_text(key: &str, path: &Path) -> Result<(), String> {
    let text = path.to_string_lossy();
    let quotes = ['"', '\''];
    if text.is_empty() || text.starts_with(quotes) || text.ends_with(quotes) {
        Err(format!("{key}: {text:?} is not a path: write it without quotes"))
    } else {
        Ok(())
    }
}

fn host_port(key: &str, text: &str, lowest: u16) -> Result<(), String> {
    let is_host = |char: char| char.is_ascii_alphanumeric() || "-._[]:%".contains(char);
    let valid = text.rsplit_once(':').is_some_and(|(host, port)| {
        let port = port.parse::<u16>().is_ok_and(|port| port >= lowest);
        port && !host.is_empty() && host.chars().all(is_host)
    });
    let expected = format!("write HOST:PORT, with a port from {lowest} to 65535 and without a scheme");
    if valid { Ok(()) } else { Err(format!("{key}: {text:?} is not an address: {expected}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port() {
        for good in ["a:1", "10.0.0.1:65535", "[::1]:50052", "node-1.peers.shop.svc:50052"] {
            assert_eq!(host_port("key", good, 1), Ok(()), "{good}");
        }
        for wrong in ["https://a:1", "a", "a:", "a:70000", "a:1/", "a:0", ":1", "\"a:1\"", "a b:1"] {
            let refused = host_port("key", wrong, 1).expect_err(wrong);
            assert!(refused.starts_with(&format!("key: {wrong:?}")), "{refused}");
        }
        assert_eq!(host_port("key", "a:0", 0), Ok(()));
    }

    #[test]
    fn urls_may_leave_out_the_port() {
        for (address, expected) in
            [("a.example", "a.example:443"), ("[::1]", "[::1]:443"), ("a:1", "a:1"), ("[::1]:1", "[::1]:1")]
        {
            assert_eq!(with_port(address), expected);
        }
        assert!(host_port("key", &with_port("a/b"), 1).is_err());
    }
}
