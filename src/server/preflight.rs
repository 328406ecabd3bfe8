//! Whether `serve` could open its listeners and its directory of backups. The node may be running, so an address that
//! is in use is no error.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use super::config::{Config, UNIX, resolve};
use super::failure::{Context, Failure};
use crate::wal::check_writable;

/// A directory of backups that takes longer counts as one that hangs.
const DIRECTORY_WAIT: Duration = Duration::from_secs(5);

/// Whether backups could be used. `serve` starts even if not.
pub(super) async fn check_backups(config: &Config) -> Result<(), Failure> {
    let Some(dir) = config.backup.dir.clone() else {
        return Ok(());
    };
    let what = format!("[backup] dir: cannot use {}", dir.display());
    // One that can only be read still serves downloads and restores.
    let look = tokio::task::spawn_blocking(move || match dir.read_dir() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => check_writable(&dir).map(drop),
        read => read.map(drop),
    });
    match tokio::time::timeout(DIRECTORY_WAIT, look).await {
        Ok(usable) => usable?.context(what),
        Err(_) => Err(Failure::new(format!("{what}: it does not answer"))),
    }
}

pub(super) async fn check(config: &Config) -> Result<(), Failure> {
    let edge = &config.edge;
    let unix = edge.listen.strip_prefix(UNIX).map(Path::new);
    for (key, path) in [("listen", unix), ("operator_socket", edge.operator_socket.as_deref())] {
        if let Some(path) = path {
            socket(path).context(format!("[edge] {key}: cannot listen on {}", path.display()))?;
        }
    }

    own_address("[peers] listen", &config.peers.listen).await?;
    let mut taken: Vec<(&str, SocketAddr)> = Vec::new();
    for (key, at) in [
        ("[edge] listen", unix.is_none().then_some(&edge.listen)),
        ("[metrics] listen", config.metrics.listen.as_ref()),
        ("[backup] plaintext_listen", config.backup.plaintext_listen.as_ref()),
    ] {
        let Some(at) = at else { continue };
        let address = own_address(key, at).await?;
        if let Some((other, _)) = taken.iter().find(|(_, used)| collide(*used, address)) {
            return Err(Failure::new(format!("{key}: cannot listen on {address}: {other} has that port")));
        }
        taken.push((key, address));
    }
    Ok(())
}

/// Resolves a listener's address, which must be one of this machine.
async fn own_address(key: &str, at: &str) -> Result<SocketAddr, Failure> {
    let address = resolve(key, at).await?;
    let mut any_port = address;
    any_port.set_port(0);
    UdpSocket::bind(any_port).context(format!("{key}: cannot listen on {address}"))?;
    Ok(address)
}

fn collide(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |a: SocketAddr, b: SocketAddr| a.ip().is_unspecified() && (a.is_ipv6() || b.is_ipv4());
    a.port() == b.port() && a.port() != 0 && (a.ip() == b.ip() || covers(a, b) || covers(b, a))
}

fn socket(path: &Path) -> io::Result<()> {
    std::os::unix::net::SocketAddr::from_pathname(path)?;
    if path.symlink_metadata().is_ok_and(|file| !file.file_type().is_socket()) {
        return Err(io::Error::other("it exists and is not a unix socket"));
    }
    let mut dir = std::path::absolute(path)?;
    dir.pop();
    // `serve` does not create it.
    dir.metadata()?;
    check_writable(&dir).map(drop)
}
