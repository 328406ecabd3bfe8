//! The directory of a trial cluster, with its secret and logs.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::commands::ports::free_ports;
use crate::pki::certs::ClusterCa;
use crate::quic::{ClientRole, CredentialFiles, Credentials, Secret};
use crate::server::failure::{Context, Failure};

const DEV_FILE: &str = "dev.toml";
const SECRET: &str = "secret";
const CERTS: &str = "certs";
const CLUSTER: &str = "dev";

/// A directory, removed on drop if it is temporary.
pub(super) struct Folder {
    path: PathBuf,
    pub(super) ports: Vec<Ports>,
    is_new: bool,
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
            return Ok(Self { path: temporary.path().to_owned(), ports, is_new: true, _temporary: Some(temporary) });
        };
        let (ports, is_new) = match fs::read_to_string(dir.join(DEV_FILE)) {
            Ok(text) => (read_ports(dir, &text, nodes)?, false),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => (create_cluster_dir(dir, nodes)?, true),
            Err(error) => return Err(error).context(dir.join(DEV_FILE).display()),
        };
        Ok(Self { path: dir.to_owned(), ports, is_new, _temporary: None })
    }

    /// None in a directory that is continued.
    pub(super) fn new_ports(&self) -> Vec<u16> {
        self.ports.iter().filter(|_| self.is_new).flat_map(|node| [node.peers, node.clients]).collect()
    }

    /// Starts a new directory over. The logs of its nodes may have the old ports, and nothing of value yet.
    pub(super) fn choose_other_ports(&mut self) -> Result<(), Failure> {
        let nodes = self.ports.len() as u64;
        for data in (1..=nodes).map(|id| self.data(id)).filter(|data| data.exists()) {
            fs::remove_dir_all(&data).context(format!("cannot remove {}", data.display()))?;
        }
        self.ports = choose_ports(&self.path, nodes)?;
        Ok(())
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
    choose_ports(dir, nodes)
}

fn choose_ports(dir: &Path, nodes: u64) -> Result<Vec<Ports>, Failure> {
    let ports = free_ports(nodes)?.into_iter().map(|[peers, clients]| Ports { peers, clients });
    let file = DevFile { nodes: ports.collect() };
    fs::write(dir.join(DEV_FILE), toml::to_string(&file)?).context(format!("cannot use {}", dir.display()))?;
    Ok(file.nodes)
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
    fn a_directory_without_a_secret_keeps_its_certificates() {
        use crate::pki::certs::{InitOptions, init};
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
