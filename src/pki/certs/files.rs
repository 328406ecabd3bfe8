//! Issues certificates into a cluster's directory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::directory::{Plan, load, make_dir, pair, stage, sync_dir};
use super::inspect::{CertificateInfo, show};
use super::rotate::reissue;
use super::{CertsError, ClusterCa, GeneratedCerts, NodeCerts, check_ids, issue_all};
use crate::os::naming::rename_new;
use crate::pki::identity::{ClientRole, Role};
use crate::types::{ClusterId, NodeId};

/// The cluster that [`init`] issues certificates for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitOptions {
    /// The cluster's name, for people.
    pub label: String,
    /// The IDs of the cluster's nodes.
    pub nodes: Vec<NodeId>,
    /// DNS names and IP addresses by which clients reach the nodes' edges; none means this
    /// machine only.
    pub hosts: Vec<String>,
    /// The validity of the certificates of nodes and of the operator in days, 1 to 3650;
    /// [`LEAF_DAYS`](super::LEAF_DAYS) by default. CAs are always valid for ten years.
    pub days: u32,
}

/// The files that [`init`] or [`add_nodes`] wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertsReport {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Every file, in the order written.
    pub files: Vec<PathBuf>,
}

/// Issues a new cluster's certificates in `dir`:
///
/// ```text
/// cluster.toml                     the cluster's id and name
/// peer-ca.pem    .key .crl         signs the certificates between nodes
/// client-ca.pem  .key .crl         signs the certificates between clients and nodes
/// node-<id>/peer.pem .key          presented by the node to other nodes
/// node-<id>/edge.pem .key          presented by the node to clients
/// clients/operator.pem .key        an operator client
/// ```
/// Private keys have mode 0600. Either all files appear or none.
///
/// # Errors
/// If a name, id, host or the number of days is wrong, if any of the files exists already, or if
/// writing fails; then nothing is left behind.
pub fn init(dir: impl AsRef<Path>, options: &InitOptions) -> Result<CertsReport, CertsError> {
    let ca = ClusterCa::generate(&options.label)?.days(options.days)?;
    let certs = issue_all(ca, &options.nodes, &options.hosts)?;
    write_all(dir.as_ref(), certs.ca.cluster(), &plan(&certs))
}

/// Issues certificates for further nodes, valid for `days`.
///
/// # Errors
/// As for [`init`], and if the CAs or their keys are missing.
pub fn add_nodes(
    dir: impl AsRef<Path>,
    nodes: &[NodeId],
    hosts: &[String],
    days: u32,
) -> Result<CertsReport, CertsError> {
    let dir = dir.as_ref();
    check_ids(nodes)?;
    let ca = load(dir)?.days(days)?;
    write_all(dir, ca.cluster(), &ca.node_files(nodes, hosts)?)
}

/// Issues the certificate of a client, valid for `days`: `clients/<name>.pem` and `.key`.
///
/// # Errors
/// As for [`add_nodes`], and if the name is malformed.
pub fn add_client(dir: impl AsRef<Path>, role: ClientRole, name: &str, days: u32) -> Result<CertsReport, CertsError> {
    let dir = dir.as_ref();
    let ca = load(dir)?.days(days)?;
    write_all(dir, ca.cluster(), &ca.client_files(role, name)?)
}

impl ClusterCa {
    /// Issues certificates of nodes into `dir`, laid out as by [`init`], with the certificates and revocation lists
    /// of both CAs but not their keys.
    ///
    /// # Errors
    /// As for [`init`], and if the directory has other CAs.
    pub fn export_nodes(
        &self,
        dir: impl AsRef<Path>,
        nodes: &[NodeId],
        hosts: &[String],
    ) -> Result<CertsReport, CertsError> {
        check_ids(nodes)?;
        self.export(dir.as_ref(), self.node_files(nodes, hosts)?)
    }

    /// As [`export_nodes`](Self::export_nodes), for a client.
    ///
    /// # Errors
    /// As for [`init`], and if the directory has other CAs.
    pub fn export_client(
        &self,
        dir: impl AsRef<Path>,
        role: ClientRole,
        name: &str,
    ) -> Result<CertsReport, CertsError> {
        self.export(dir.as_ref(), self.client_files(role, name)?)
    }

    fn export(&self, dir: &Path, mut plan: Plan) -> Result<CertsReport, CertsError> {
        for (stem, ca) in [("peer-ca", &self.peer), ("client-ca", &self.client)] {
            let bundle = PathBuf::from(format!("{stem}.pem"));
            if !fs::read_to_string(dir.join(&bundle)).is_ok_and(|text| text == ca.pair.cert) {
                plan.push((bundle, ca.pair.cert.clone(), false));
                plan.push((format!("{stem}.crl").into(), ca.crl.clone(), false));
            }
        }
        write_all(dir, self.cluster, &plan)
    }

    fn node_files(&self, nodes: &[NodeId], hosts: &[String]) -> Result<Plan, CertsError> {
        let mut plan = Plan::new();
        for node in nodes {
            node_pairs(&mut plan, &self.issue_node(*node, hosts)?);
        }
        Ok(plan)
    }

    fn client_files(&self, role: ClientRole, name: &str) -> Result<Plan, CertsError> {
        let mut plan = Plan::new();
        pair(&mut plan, &format!("clients/{name}"), &self.issue_client(role, name)?);
        Ok(plan)
    }
}

/// Renews the certificates of these nodes and clients with new keys for the same names. The old keys
/// move to the directory `old`.
///
/// # Errors
/// If one of them has no certificate in the directory, or the CAs or their keys are missing.
pub fn renew(
    dir: impl AsRef<Path>,
    nodes: &[NodeId],
    clients: &[String],
    days: u32,
) -> Result<CertsReport, CertsError> {
    let dir = dir.as_ref();
    let ca = load(dir)?.days(days)?;
    let all = show(dir)?;

    let mut meant: Vec<&CertificateInfo> = Vec::new();
    let mut find = |who: String, is: &dyn Fn(&Role) -> bool| {
        let found = all.iter().filter(|info| info.role.as_ref().is_some_and(is));
        let before = meant.len();
        meant.extend(found);
        if meant.len() > before { Ok(()) } else { Err(CertsError::NoCertificate(who)) }
    };

    for node in nodes {
        find(format!("node {node}"), &|role| matches!(role, Role::Peer(of) | Role::Edge(of) if of == node))?;
    }
    for name in clients {
        find(format!("client {name}"), &|role| matches!(role, Role::Client(_, of) if of == name))?;
    }

    let files = reissue(dir, &ca, &meant)?;
    Ok(CertsReport { cluster: ca.cluster(), files })
}

fn write_all(dir: &Path, cluster: ClusterId, plan: &Plan) -> Result<CertsReport, CertsError> {
    for (name, ..) in plan {
        let path = dir.join(name);
        if path.symlink_metadata().is_ok() {
            return Err(CertsError::Exists(path));
        }
    }
    make_dir(dir)?;
    let staging = dir.join(format!(".init-{cluster}"));
    let result = stage(&staging, plan).and_then(|()| publish(&staging, dir, plan));
    // Best effort: leftovers are harmless and have the keys' modes.
    let _ = fs::remove_dir_all(&staging);
    let files = result?;
    Ok(CertsReport { cluster, files })
}

fn plan(certs: &GeneratedCerts) -> Plan {
    let ca = &certs.ca;
    let mut plan = Plan::new();
    pair(&mut plan, "peer-ca", ca.peer_ca());
    pair(&mut plan, "client-ca", ca.client_ca());
    for certs in &certs.nodes {
        node_pairs(&mut plan, certs);
    }
    pair(&mut plan, "clients/operator", &certs.operator);
    for (name, crl) in [("peer-ca.crl", ca.peer_crl()), ("client-ca.crl", ca.client_crl())] {
        plan.push((name.into(), crl.to_owned(), false));
    }
    // The label is a name, so it needs no escaping.
    let about = format!("cluster_id = \"{}\"\nlabel = \"{}\"\n", ca.cluster(), ca.label());
    plan.push(("cluster.toml".into(), about, false));
    plan
}

fn node_pairs(plan: &mut Plan, certs: &NodeCerts) {
    pair(plan, &format!("node-{}/peer", certs.node), &certs.peer);
    pair(plan, &format!("node-{}/edge", certs.node), &certs.edge);
}

/// Moves the finished files into place, and replaces none.
fn publish(staging: &Path, dir: &Path, plan: &Plan) -> Result<Vec<PathBuf>, CertsError> {
    let mut done = Vec::new();
    let mut all = || {
        for (name, ..) in plan {
            let path = dir.join(name);
            if let Some(parent) = path.parent() {
                make_dir(parent)?;
            }
            match rename_new(&staging.join(name), &path) {
                Ok(()) => done.push(path),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    return Err(CertsError::Exists(path));
                }
                Err(source) => return Err(CertsError::Write { path, source }),
            }
        }
        sync_dir(dir)
    };

    match all() {
        Ok(()) => Ok(done),
        Err(error) => {
            for path in done {
                let _ = fs::remove_file(path);
            }
            Err(error)
        }
    }
}
