//! The directory of a trial cluster, with its secret and logs.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::quic::certs::ClusterCa;
use crate::quic::{ClientRole, CredentialFiles, Credentials, Secret};
use crate::server::failure::{Context, Failure};

const DEV_FILE: &str = "dev.toml";
const SECRET: &str = "secret";
const CERTS: &str = "certs";
const CLUSTER: &str = "dev";
/// Below the ports that the system hands out by itself. Any new socket could get one of those before its node has
/// started, or between two runs.
const PORTS: Range<u16> = 10_000..20_000;

/// A directory, removed on drop if it is temporary.
pub(super) struct Folder {
    path: PathBuf,
    pub(super) ports: Vec<Ports>,
    _temporary: Option<tempfile::TempDir>,
}

/// Loopback ports of a node. They are stored, since the nodes know each other by them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Ports {
    pub(super) peers: u16,
    pub(super) clients: u16,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct DevFile {
    nodes: Vec<Ports>,
}

impl Folder {
    /// Opens or creates `dir`; without it, a temporary directory.
    pub(super) fn open(dir: Option<&Path>, nodes: u64) -> Result<Self, Failure> {
        let Some(dir) = dir else {
            let temporary = tempfile::Builder::new()
                .prefix("conveyor-raft-dev-")
                .tempdir()
                .context("cannot make a temporary directory")?;
            let ports = create_cluster_dir(temporary.path(), nodes)?;
            return Ok(Self { path: temporary.path().to_owned(), ports, _temporary: Some(temporary) });
        };
        let ports = match fs::read_to_string(dir.join(DEV_FILE)) {
            Ok(text) => read_ports(dir, &text, nodes)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => create_cluster_dir(dir, nodes)?,
            Err(error) => return Err(error).context(dir.join(DEV_FILE).display()),
        };
        Ok(Self { path: dir.to_owned(), ports, _temporary: None })
    }

    pub(super) fn credentials(&self, node: u64) -> Result<Credentials, Failure> {
        let secret = self.path.join(SECRET);
        let certs = self.path.join(CERTS);
        // The logs of an earlier release belong to the cluster id in its certificates.
        if !secret.exists() && certs.join("node-1").exists() {
            return Ok(Credentials::load(&CredentialFiles::in_dir(certs, node))?);
        }
        Ok(Credentials::from_secret(&Secret::load(secret)?, CLUSTER, node)?)
    }

    pub(super) fn data(&self, node: u64) -> PathBuf {
        self.path.join(format!("node-{node}"))
    }
}

fn read_ports(dir: &Path, text: &str, nodes: u64) -> Result<Vec<Ports>, Failure> {
    let file: DevFile = toml::from_str(text).context(dir.join(DEV_FILE).display())?;
    if file.nodes.len() as u64 == nodes {
        Ok(file.nodes)
    } else {
        Err(Failure::new(format!(
            "{} holds a cluster of {} nodes: use --nodes {}, or another directory",
            dir.display(),
            file.nodes.len(),
            file.nodes.len()
        )))
    }
}

fn create_cluster_dir(dir: &Path, nodes: u64) -> Result<Vec<Ports>, Failure> {
    let what = || format!("cannot use {}", dir.display());
    fs::create_dir_all(dir).context(what())?;
    if fs::read_dir(dir).context(what())?.next().is_some() {
        return Err(Failure::new(format!(
            "{} is not empty and was not made by `dev`: choose another directory",
            dir.display()
        )));
    }
    let secret = Secret::generate()?;
    secret.save(dir.join(SECRET))?;
    // For scripts that give `--certs` to every cluster.
    let ca = ClusterCa::from_secret(&secret, CLUSTER)?;
    ca.export_client(dir.join(CERTS), ClientRole::Operator, "operator")?;
    let file = DevFile { nodes: free_ports(nodes)? };
    fs::write(dir.join(DEV_FILE), toml::to_string(&file)?).context(what())?;
    Ok(file.nodes)
}

/// Free ports, from a random one on, so that directories do not get each other's.
fn free_ports(nodes: u64) -> Result<Vec<Ports>, Failure> {
    let first = getrandom::u32().context("cannot choose ports")? as usize % PORTS.len();
    let is_free = |port: &u16| {
        let address = (Ipv4Addr::LOCALHOST, *port);
        UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok()
    };
    let mut free = PORTS.skip(first).chain(PORTS.take(first)).filter(is_free);
    let ports = (0..nodes).map(|_| Some(Ports { peers: free.next()?, clients: free.next()? }));
    ports.collect::<Option<_>>().ok_or_else(|| {
        Failure::new(format!("cannot find free ports from {} to {} on 127.0.0.1", PORTS.start, PORTS.end - 1))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_its_cluster() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("demo");
        let first = Folder::open(Some(&path), 3).expect("new").ports.clone();
        assert_eq!(first.len(), 3);
        let again = Folder::open(Some(&path), 3).expect("again").ports.clone();
        assert_eq!(first, again);
        let other = Folder::open(Some(&path), 5).err().expect("refused");
        assert!(other.to_string().contains("--nodes 3"), "{other}");
    }

    #[test]
    fn the_ports_are_distinct_and_none_is_ephemeral() {
        let nodes = free_ports(9).expect("ports");
        let ports = nodes.iter().flat_map(|node| [node.peers, node.clients]);
        let ports = std::collections::BTreeSet::from_iter(ports);
        assert_eq!(ports.len(), 18);
        // Linux's ephemeral ports begin here by default, and those of macOS later.
        assert!(ports.iter().all(|port| *port < 32_768), "{ports:?}");
    }

    #[test]
    fn a_directory_without_a_secret_keeps_its_certificates() {
        use crate::quic::certs::{InitOptions, init};
        let folder = Folder::open(None, 1).expect("folder");
        fs::remove_file(folder.path.join(SECRET)).expect("a secret");
        fs::remove_dir_all(folder.path.join(CERTS)).expect("certificates");
        let options = InitOptions { label: CLUSTER.to_owned(), nodes: vec![1], hosts: Vec::new(), days: 1 };
        let made = init(folder.path.join(CERTS), &options).expect("certificates");
        assert_eq!(folder.credentials(1).expect("loaded").cluster(), made.cluster);
    }

    #[test]
    fn a_directory_with_other_files_is_refused() {
        let dir = tempfile::tempdir().expect("directory");
        fs::write(dir.path().join("thesis.txt"), "years").expect("write");
        assert!(Folder::open(Some(dir.path()), 3).is_err());
        assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 1);
    }

    #[test]
    fn a_temporary_directory_is_removed() {
        let folder = Folder::open(None, 1).expect("folder");
        let path = folder.path.clone();
        assert!(path.join(DEV_FILE).exists());
        drop(folder);
        assert!(!path.exists());
    }
}
