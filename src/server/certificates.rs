//! Where the certificates of a node come from: files, or a secret.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::config::{Config, Plaintext};
use super::failure::{Context, Failure};
use crate::grpc::{EdgeFiles, EdgeIdentity};
use crate::quic::Credentials;
use crate::quic::certs::ClusterCa;
use crate::quic::{CredentialFiles, Secret};
use crate::types::NodeId;

/// The sources of a node's certificates. Files are read anew at each use.
pub(super) struct Certificates {
    node: NodeId,
    peers: Source<CredentialFiles>,
    /// None without TLS, or if its settings are incomplete.
    edge: Option<Source<EdgeFiles>>,
    /// The names in an edge certificate from a secret.
    hosts: Vec<String>,
}

enum Source<F> {
    Files(F),
    /// The certificates derive from a secret and the name of the cluster.
    Secret(SecretSource, String),
}

#[derive(Clone)]
enum SecretSource {
    File(PathBuf),
    Variable(Secret),
}

impl SecretSource {
    fn read(&self) -> Result<Secret, Failure> {
        match self {
            Self::File(path) => Secret::load(path).context("[peers] secret_file"),
            Self::Variable(secret) => Ok(secret.clone()),
        }
    }
}

impl Certificates {
    pub(super) fn new(config: &Config, node: NodeId) -> Result<Self, Failure> {
        let (peers, edge) = (peer_source(config)?, &config.edge);
        let edge = match (&edge.client_ca, &edge.cert, &edge.key, &peers) {
            _ if edge.plaintext != Plaintext::Off => None,
            (Some(ca), Some(cert), Some(key), _) => Some(Source::Files(EdgeFiles {
                ca: ca.clone(),
                cert: cert.clone(),
                key: key.clone(),
                crl: edge.crl.clone(),
            })),
            (None, None, None, Source::Secret(secret, cluster)) if edge.crl.is_none() => {
                Some(Source::Secret(secret.clone(), cluster.clone()))
            }
            _ => None,
        };
        Ok(Self {
            node,
            peers,
            edge,
            hosts: hosts(config, node),
        })
    }

    pub(super) fn peers(&self) -> Result<Credentials, Failure> {
        match &self.peers {
            Source::Files(files) => Ok(Credentials::load(files)?),
            Source::Secret(secret, cluster) => {
                Credentials::from_secret(&secret.read()?, cluster, self.node)
                    .context("[peers] cluster")
            }
        }
    }

    pub(super) fn edge(&self) -> Result<Option<EdgeIdentity>, Failure> {
        Ok(Some(match &self.edge {
            None => return Ok(None),
            Some(Source::Files(files)) => EdgeIdentity::load(files)?,
            Some(Source::Secret(secret, cluster)) => {
                let ca = ClusterCa::from_secret(&secret.read()?, cluster)?;
                let issued = ca.issue_node(self.node, &self.hosts);
                let own = issued.context("[edge] hosts")?.edge;
                EdgeIdentity::from_pem(&ca.client_ca().cert, &own.cert, &own.key, ca.client_crl())?
            }
        }))
    }

    pub(super) fn edge_is_from_secret(&self) -> bool {
        matches!(self.edge, Some(Source::Secret(..)))
    }

    /// The files that [`peers`](Self::peers) reads.
    pub(super) fn peer_files(&self) -> Vec<&PathBuf> {
        match &self.peers {
            Source::Files(files) => vec![&files.ca, &files.cert, &files.key, &files.crl],
            Source::Secret(SecretSource::File(path), _) => vec![path],
            Source::Secret(SecretSource::Variable(_), _) => Vec::new(),
        }
    }

    /// The files that [`edge`](Self::edge) reads.
    pub(super) fn edge_files(&self) -> Vec<&PathBuf> {
        match &self.edge {
            Some(Source::Files(files)) => {
                let required = [&files.ca, &files.cert, &files.key];
                required.into_iter().chain(&files.crl).collect()
            }
            Some(Source::Secret(..)) => self.peer_files(),
            None => Vec::new(),
        }
    }
}

fn peer_source(config: &Config) -> Result<Source<CredentialFiles>, Failure> {
    let peers = &config.peers;
    if [&peers.ca, &peers.cert, &peers.key, &peers.crl] != [&None; 4] {
        let file = |key: &str, path: &Option<PathBuf>| {
            let missing =
                || format!("[peers] needs ca, cert, key and crl together: `{key}` is missing");
            path.clone().ok_or_else(|| Failure::new(missing()))
        };
        return Ok(Source::Files(CredentialFiles {
            ca: file("ca", &peers.ca)?,
            cert: file("cert", &peers.cert)?,
            key: file("key", &peers.key)?,
            crl: file("crl", &peers.crl)?,
        }));
    }
    let file = peers.secret_file.clone().map(SecretSource::File);
    let variable = peers.secret.clone().map(SecretSource::Variable);
    match (file.or(variable), &peers.cluster) {
        (Some(secret), Some(cluster)) => Ok(Source::Secret(secret, cluster.clone())),
        (Some(_), None) => Err(Failure::new(
            "a secret needs [peers] cluster: a name that is the same on all nodes",
        )),
        (None, _) => Err(Failure::new(
            "no certificates: set [peers] secret_file or CONVEYOR_RAFT_SECRET (`conveyor-raft certs secret` \
             generates one), or [peers] ca, cert, key and crl",
        )),
    }
}

/// `[edge] hosts`, and each host that the settings give for this node.
fn hosts(config: &Config, node: NodeId) -> Vec<String> {
    let (peers, edge) = (&config.peers, &config.edge);
    let listed = peers.list.iter().filter(|peer| peer.id == node);
    let addresses = listed.map(|peer| &peer.addr).chain([&edge.listen]);
    let addresses = addresses.chain(&peers.advertise).chain(&edge.advertise);
    let own = addresses.filter_map(|address| host_of(address));
    edge_hosts(own.chain(edge.hosts.iter().map(String::as_str)))
}

/// The names in an edge certificate: the local ones and `others`, each once.
pub fn edge_hosts<'a>(others: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let all = ["localhost", "127.0.0.1", "::1"].into_iter().chain(others);
    all.filter(|host| seen.insert(*host))
        .map(str::to_owned)
        .collect()
}

/// The host of an address or URL, if a certificate can name it.
fn host_of(address: &str) -> Option<&str> {
    let address = address.rsplit("://").next()?;
    let host = match address.strip_prefix('[') {
        Some(rest) => rest.split([']', '%']).next()?,
        None => address.split([':', '/']).next()?.trim_end_matches('.'),
    };
    (!matches!(host, "0.0.0.0" | "::") && !host.contains('_')).then_some(host)
}

#[cfg(test)]
#[test]
fn hosts_are_taken_from_addresses_and_urls() {
    for (address, host) in [
        ("a.example.:1", Some("a.example")),
        ("https://a.example/", Some("a.example")),
        ("https://[fe80::1%eth0]:1", Some("fe80::1")),
        ("[::]:1", None),
        ("node_1:1", None),
    ] {
        assert_eq!(host_of(address), host);
    }
}
