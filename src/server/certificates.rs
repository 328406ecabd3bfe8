//! Where the certificates of a node come from: files or a secret, a company's files, or both during a move.

mod edge_reload;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rustls_pki_types::{ServerName, UnixTime};

use super::company::{CompanyFiles, CompanyPeers, edge_identity};
use super::config::{Config, Plaintext};
use super::failure::{Context, Failure};
use crate::grpc::{EdgeFiles, EdgeIdentity, ExpectedServer};
use crate::pki::certs::ClusterCa;
use crate::pki::certs::revocations::Revocations;
use crate::pki::company::verifier::{Chain, Usage, explain};
use crate::pki::company::{CaBundle, CompanyError, NO_LIST, readable_lists, skipped_own_cas};
use crate::pki::tls::Clock;
use crate::quic::Credentials;
use crate::quic::{CredentialFiles, KeyAccess, Secret};
use crate::types::NodeId;
pub(super) use edge_reload::Decision;
use edge_reload::{Offer, PeersRefusal};

/// The sources of a node's certificates. Files are read anew at each use.
pub(super) struct Certificates {
    node: NodeId,
    /// None with a company's certificates alone.
    peers: Option<Source<CredentialFiles>>,
    /// The same, and without TLS, or if its settings are incomplete.
    edge: Option<Source<EdgeFiles>>,
    company_peers: CompanyPeers,
    /// None without TLS.
    company_edge: Option<CompanyFiles>,
    session_secret: Option<PathBuf>,
    access: KeyAccess,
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
    fn read(&self, access: KeyAccess) -> Result<Secret, Failure> {
        match self {
            Self::File(path) => Secret::load_with(path, access).context("[peers] secret_file"),
            Self::Variable(secret) => Ok(secret.clone()),
        }
    }
}

impl Certificates {
    pub(super) fn new(config: &Config, node: NodeId) -> Result<Self, Failure> {
        let company_peers = CompanyPeers::new(config)?;
        let peers = peer_source(config)?;

        let edge = &config.edge;
        let has_tls = edge.plaintext == Plaintext::Off;
        let edge = match (&edge.client_ca, &edge.cert, &edge.key, &peers) {
            _ if !has_tls => None,
            (Some(ca), Some(cert), Some(key), _) => Some(Source::Files(EdgeFiles {
                ca: ca.clone(),
                cert: cert.clone(),
                key: key.clone(),
                crl: edge.crl.clone(),
            })),
            (None, None, None, Some(Source::Secret(secret, cluster))) if edge.crl.is_none() => {
                Some(Source::Secret(secret.clone(), cluster.clone()))
            }
            (None, None, None, _) if edge.crl.is_none() => None,
            _ if edge.company_ca.is_some() || edge.company_cert.is_some() => {
                return Err(Failure::new("[edge] needs client_ca, cert and key together, or none of them and no crl"));
            }
            _ => None,
        };

        Ok(Self {
            node,
            peers,
            edge,
            company_peers,
            company_edge: has_tls.then(|| CompanyFiles::of_edge(config)).transpose()?,
            session_secret: config.peers.session_secret_file.clone(),
            access: config.node.key_access(),
            hosts: hosts(config, node),
        })
    }

    pub(super) fn peers(&self) -> Result<Credentials, Failure> {
        self.check_trusts_are_apart()?;
        let own = match &self.peers {
            None => None,
            Some(Source::Files(files)) => Some(Credentials::load_with(files, self.access)?),
            Some(Source::Secret(secret, cluster)) => {
                let issued = Credentials::from_secret(&secret.read(self.access)?, cluster, self.node);
                Some(issued.context("[peers] cluster")?)
            }
        };
        self.company_peers.credentials(self.node, own)
    }

    pub(super) fn edge(&self) -> Result<Option<EdgeIdentity>, Failure> {
        self.check_trusts_are_apart()?;
        let Some(company) = &self.company_edge else {
            return Ok(None);
        };
        let identity = match (self.own_edge()?, company.cas()?, company.certificate()?) {
            (None, None, None) => return Ok(None),
            (own, cas, certificate) => edge_identity(own, cas, certificate)?,
        };
        identity.check_company_certificate().map_err(Failure::new).context("[edge] company_cert")?;
        Ok(Some(identity))
    }

    /// The secret that binds sessions to their callers.
    pub(super) fn session_secret(&self) -> Result<Secret, Failure> {
        match (&self.session_secret, &self.peers) {
            (Some(path), _) => Secret::load_with(path, self.access).context("[peers] session_secret_file"),
            (None, Some(Source::Secret(secret, _))) => secret.read(self.access),
            (None, _) => Err(Failure::new(
                "this program binds sessions to their callers, which needs a secret: create one with `certs secret \
                 --out FILE`, and give the same file to every node as [peers] session_secret_file",
            )),
        }
    }

    /// What a running edge with the identity `old` takes of its files; none without TLS.
    pub(super) fn edge_after(&self, old: &EdgeIdentity) -> Result<Option<Decision>, Failure> {
        let Some(files) = &self.company_edge else {
            return Ok(None);
        };
        self.check_trusts_are_apart()?;
        let offer = Offer { cas: files.cas()?, certificate: files.certificate(), own: self.own_edge()? };
        let of_peers = &self.company_peers.files;
        let certificate = of_peers.certificate().ok().flatten();
        // Asked after the edge's files are read, so that files that turn bad in between are not taken for good ones.
        let peers_refuse = of_peers.paths().next().is_some() && self.peers().is_err();
        let refusal = peers_refuse.then(|| PeersRefusal { certificate, cas: of_peers.cas().ok().flatten() });
        edge_reload::decide(old, offer, refusal.as_ref(), Clock::system().now()).map(Some)
    }

    /// A CA that one section knows as the company's must not be the cluster's own in the other. Each section reports
    /// its own unusable files.
    fn check_trusts_are_apart(&self) -> Result<(), Failure> {
        let check = |key: &str, own: &PathBuf, company: &CompanyFiles| {
            if let Ok(Some(company)) = company.cas()
                && let Ok(own) = CaBundle::load_own(own, None)
            {
                company.apart_from(own.cas()).context(key)?;
            }
            Ok::<_, Failure>(())
        };
        if let Some(Source::Files(own)) = &self.edge {
            check("[edge] client_ca", &own.ca, &self.company_peers.files)?;
        }
        if let (Some(Source::Files(own)), Some(company)) = (&self.peers, &self.company_edge) {
            check("[peers] ca", &own.ca, company)?;
        }
        Ok(())
    }

    fn own_edge(&self) -> Result<Option<EdgeIdentity>, Failure> {
        Ok(Some(match &self.edge {
            None => return Ok(None),
            Some(Source::Files(files)) => EdgeIdentity::load_with(files, self.access)?,
            Some(Source::Secret(secret, cluster)) => {
                let ca = ClusterCa::from_secret(&secret.read(self.access)?, cluster)?;
                let own = ca.issue_node(self.node, &self.hosts).context("[edge] hosts")?.edge;
                EdgeIdentity::from_pem(&ca.client_ca().cert, &own.cert, &own.key, ca.client_crl())?
            }
        }))
    }

    /// What the lists of `[peers]` name now, even if its other files are unusable.
    pub(super) fn peer_revocations(&self) -> Revocations {
        let own = match &self.peers {
            Some(Source::Files(files)) => Some(&*files.crl),
            _ => None,
        };
        revocations(own, Some(&self.company_peers.files))
    }

    /// The same for `[edge]`.
    pub(super) fn edge_revocations(&self) -> Revocations {
        let own = match &self.edge {
            Some(Source::Files(files)) => files.list(),
            _ => None,
        };
        revocations(own.as_deref(), self.company_edge.as_ref())
    }

    pub(super) fn edge_is_from_secret(&self) -> bool {
        matches!(self.edge, Some(Source::Secret(..)))
    }

    /// The files that [`peers`](Self::peers) and [`session_secret`](Self::session_secret) read.
    pub(super) fn peer_files(&self) -> Vec<&PathBuf> {
        self.own_peer_files().into_iter().chain(self.company_peers.files.paths()).chain(&self.session_secret).collect()
    }

    fn own_peer_files(&self) -> Vec<&PathBuf> {
        match &self.peers {
            Some(Source::Files(files)) => vec![&files.ca, &files.cert, &files.key, &files.crl],
            Some(Source::Secret(SecretSource::File(path), _)) => vec![path],
            Some(Source::Secret(SecretSource::Variable(_), _)) | None => Vec::new(),
        }
    }

    /// The files that [`edge`](Self::edge) reads.
    pub(super) fn edge_files(&self) -> Vec<PathBuf> {
        let mut files: Vec<PathBuf> = match &self.edge {
            Some(Source::Files(files)) => {
                let required = [&files.ca, &files.cert, &files.key];
                required.into_iter().cloned().chain(files.list_places()).collect()
            }
            Some(Source::Secret(..)) => self.own_peer_files().into_iter().cloned().collect(),
            None => Vec::new(),
        };
        files.extend(self.company_edge.iter().flat_map(CompanyFiles::paths).cloned());
        files
    }

    /// What lets the node start, but makes some connections fail. `endpoint` is what the node advertises to clients.
    pub(super) fn warnings(&self, endpoint: &str) -> Vec<String> {
        let mut own_trusts = Vec::new();
        if let Some(Source::Files(files)) = &self.peers {
            own_trusts.push(("[peers]", &files.ca, Some(files.crl.clone())));
        }
        if let Some(Source::Files(files)) = &self.edge {
            own_trusts.push(("[edge]", &files.ca, files.list()));
        }

        let missing =
            |(section, ca, crl): &(&str, &PathBuf, Option<PathBuf>)| match CaBundle::load_own(ca, crl.as_deref()) {
                Err(missing @ CompanyError::MissingList(_)) => Some(format!("{section} crl: {missing}")),
                _ => None,
            };
        let missing = own_trusts.iter().filter_map(missing);

        let skipped_own =
            own_trusts.iter().filter_map(|(_, ca, _)| skipped_own_cas(&ca.to_string_lossy(), &std::fs::read(ca).ok()?));
        let companies = self.company_edge.iter().chain([&self.company_peers.files]);
        let skipped = companies.filter_map(|files| files.cas().ok()??.skipped().map(str::to_owned));
        let skipped: BTreeSet<_> = skipped.chain(skipped_own).collect();

        let of_edge = [self.lacks_list(), self.lacks_host(endpoint)];
        missing.chain(skipped).chain(of_edge.into_iter().flatten()).collect()
    }

    /// The clients' intermediates are not known, but often they are those of the edge's own certificate.
    fn lacks_list(&self) -> Option<String> {
        let company = self.company_edge.as_ref()?;
        let cas = company.cas().ok()??;
        let certificate = company.certificate().ok()??;
        let verified = cas.verify(Chain::of(certificate.chain())?, Usage::Server, UnixTime::now());
        let warning = format!("[edge] company_crl refuses a client with the issuers of company_cert: {NO_LIST}");
        (explain(verified.err()?) == NO_LIST).then_some(warning)
    }

    fn lacks_host(&self, endpoint: &str) -> Option<String> {
        let certificate = self.company_edge.as_ref()?.certificate().ok()??;
        let host = ServerName::try_from(host_of(endpoint)?).ok()?;
        let checked = ExpectedServer::DialledHost.check(&certificate.chain()[0], &host);
        Some(format!(
            "[edge] company_cert lacks the advertised host, so clients that verify the dialled host will refuse \
             this node: {}",
            explain(checked.err()?)
        ))
    }
}

fn revocations(own: Option<&Path>, company: Option<&CompanyFiles>) -> Revocations {
    let read = |path: Option<&Path>| path.map(readable_lists).unwrap_or_default();
    Revocations::new(&read(own), &read(company.and_then(|files| files.crl.as_deref())))
}

fn peer_source(config: &Config) -> Result<Option<Source<CredentialFiles>>, Failure> {
    let peers = &config.peers;
    if [&peers.ca, &peers.cert, &peers.key, &peers.crl] != [&None; 4] {
        let file = |key: &str, path: &Option<PathBuf>| {
            let missing = || format!("[peers] needs ca, cert, key and crl together: `{key}` is missing");
            path.clone().ok_or_else(|| Failure::new(missing()))
        };
        return Ok(Some(Source::Files(CredentialFiles {
            ca: file("ca", &peers.ca)?,
            cert: file("cert", &peers.cert)?,
            key: file("key", &peers.key)?,
            crl: file("crl", &peers.crl)?,
        })));
    }

    let file = peers.secret_file.clone().map(SecretSource::File);
    let variable = peers.secret.clone().map(SecretSource::Variable);
    match (file.or(variable), &peers.cluster) {
        (Some(secret), Some(cluster)) => Ok(Some(Source::Secret(secret, cluster.clone()))),
        (Some(_), None) => Err(Failure::new("a secret needs [peers] cluster: a name that is the same on all nodes")),
        (None, _) if peers.company_ca.is_some() => Ok(None),
        (None, _) => Err(Failure::new(
            "no certificates: set [peers] secret_file or CONVEYOR_RAFT_SECRET (`certs secret` generates one), or \
             [peers] ca, cert, key and crl, or [peers] company_ca and the keys that go with it",
        )),
    }
}

/// `[edge] hosts`, and each host that the settings give for this node.
fn hosts(config: &Config, node: NodeId) -> Vec<String> {
    let peers = &config.peers;
    let edge = &config.edge;
    let listed = peers.list.iter().filter(|peer| peer.id == node);
    let addresses = listed.map(|peer| &peer.addr).chain([&edge.listen]).chain(&peers.advertise).chain(&edge.advertise);
    let own = addresses.filter_map(|address| host_of(address));
    edge_hosts(own.chain(edge.hosts.iter().map(String::as_str)))
}

/// The names in an edge certificate: the local ones and `others`, each once.
pub(crate) fn edge_hosts<'a>(others: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let all = ["localhost", "127.0.0.1", "::1"].into_iter().chain(others);
    all.filter(|host| seen.insert(*host)).map(str::to_owned).collect()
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

#[cfg(all(test, feature = "conveyor"))]
mod tests;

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
