//! The settings for a company's certificates, and the files that they name.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::config::Config;
use super::failure::{Context, Failure};
use crate::grpc::{EdgeIdentity, Role, check_company_roles};
use crate::pki::company::{CaBundle, CompanyCertificate, PeerName, StatedName, cluster_id};
use crate::quic::{Credentials, KeyAccess};
use crate::types::{ClusterId, NodeId};

/// The keys `company_*` of one section.
pub(super) struct CompanyFiles {
    section: &'static str,
    ca: Option<PathBuf>,
    pub(super) crl: Option<PathBuf>,
    cert_and_key: Option<[PathBuf; 2]>,
    access: KeyAccess,
    /// The files of the cluster's own CAs, of both sections.
    own_cas: Vec<PathBuf>,
}

impl CompanyFiles {
    pub(super) fn of_edge(config: &Config) -> Result<Self, Failure> {
        let edge = &config.edge;
        if edge.company_ca.is_none() && !edge.company_roles.is_empty() {
            return Err(Failure::new("[edge] company_roles needs company_ca"));
        }
        let paths = [&edge.company_ca, &edge.company_crl, &edge.company_cert, &edge.company_key];
        Self::new("[edge]", paths, config)
    }

    fn new(section: &'static str, paths: [&Option<PathBuf>; 4], config: &Config) -> Result<Self, Failure> {
        let [ca, crl, cert, key] = paths.map(Option::clone);
        let wrong = |why| Err(Failure::new(format!("{section} {why}")));
        if cert.is_some() != key.is_some() {
            return wrong("needs company_cert and company_key together");
        }
        if crl.is_some() && ca.is_none() {
            return wrong("company_crl needs company_ca");
        }

        let own_cas = config.peers.ca.iter().chain(&config.edge.client_ca);
        Ok(Self {
            section,
            ca,
            crl,
            cert_and_key: cert.zip(key).map(Into::into),
            access: config.node.key_access(),
            own_cas: own_cas.cloned().collect(),
        })
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        let trust = self.ca.iter().chain(&self.crl);
        trust.chain(self.cert_and_key.iter().flatten())
    }

    pub(super) fn cas(&self) -> Result<Option<CaBundle>, Failure> {
        let load = |ca| CaBundle::load(ca, self.crl.as_deref());
        let cas = self.ca.as_ref().map(load).transpose().context(format!("{} company_ca", self.section))?;
        // This only leaves out joined texts that would mix the trusts. Later checks report a mix that remains.
        let own = self.own_cas.iter().flat_map(|ca| CaBundle::load_own(ca, None));
        Ok(cas.map(|cas| own.fold(cas, |cas, own| cas.distinct_from(own.cas()).unwrap_or(cas))))
    }

    pub(super) fn certificate(&self) -> Result<Option<CompanyCertificate>, Failure> {
        let load = |[cert, key]: &[PathBuf; 2]| CompanyCertificate::load(cert, key, self.access);
        self.cert_and_key.as_ref().map(load).transpose().context(format!("{} company_cert", self.section))
    }
}

/// The identity of the edge, from the cluster's `own` certificates and from a company's.
pub(super) fn edge_identity(
    own: Option<EdgeIdentity>,
    cas: Option<CaBundle>,
    certificate: Option<CompanyCertificate>,
) -> Result<EdgeIdentity, Failure> {
    Ok(match (own, cas, certificate) {
        (Some(mut identity), cas, certificate) => {
            if let Some(cas) = cas {
                identity = identity.with_company_trust(cas).context("[edge] company_ca")?;
            }
            match certificate {
                Some(certificate) => identity.with_company_certificate(certificate),
                None => identity,
            }
        }
        (None, Some(cas), Some(certificate)) => EdgeIdentity::from_company(certificate, cas),
        (None, ..) => {
            return Err(Failure::new(
                "[edge] needs company_ca, company_cert and company_key, unless it has client_ca, cert and key or \
                 a secret",
            ));
        }
    })
}

/// The settings of `[peers]` for a company's certificates.
pub(super) struct CompanyPeers {
    pub(super) files: CompanyFiles,
    /// The name is set if, and only if, the CAs are.
    name: Option<PeerName>,
    cluster: Option<String>,
    cluster_id: Option<ClusterId>,
}

impl CompanyPeers {
    pub(super) fn new(config: &Config) -> Result<Self, Failure> {
        let peers = &config.peers;
        let paths = [&peers.company_ca, &peers.company_crl, &peers.company_cert, &peers.company_key];
        let files = CompanyFiles::new("[peers]", paths, config)?;
        let name = peer_name(config)?;
        if name.is_some() != files.ca.is_some() || (files.cert_and_key.is_some() && name.is_none()) {
            return Err(Failure::new(
                "[peers] needs both company_ca and certificate_name for a company's certificates",
            ));
        }

        let id = peers.cluster_id.as_ref();
        let id = id.map(|id| id.trim().to_ascii_lowercase().parse());
        Ok(Self {
            files,
            name,
            cluster: peers.cluster.clone(),
            cluster_id: id.transpose().context("[peers] cluster_id")?,
        })
    }

    /// The credentials of `node`, from these files and from the cluster's `own` certificates.
    pub(super) fn credentials(&self, node: NodeId, own: Option<Credentials>) -> Result<Credentials, Failure> {
        let trust = self.files.cas()?.zip(self.name.clone());
        let certificate = self.files.certificate()?;
        let Some(mut credentials) = own else {
            let (Some((cas, name)), Some(certificate)) = (trust, certificate) else {
                return Err(Failure::new("[peers] needs company_cert and company_key"));
            };
            let made = Credentials::from_company(self.cluster()?, node, certificate, cas, name);
            return made.context("[peers] company_cert");
        };

        let actual = credentials.cluster();
        if let Some(stated) = self.cluster_id.filter(|stated| *stated != actual) {
            return Err(Failure::new(format!(
                "[peers] cluster_id is {stated}, but the cluster's own certificates are for {actual}"
            )));
        }

        if let Some((cas, name)) = trust {
            credentials = credentials.with_company_trust(cas, name).context("[peers] company_ca")?;
        }
        match certificate {
            Some(certificate) => credentials.with_company_certificate(certificate).context("[peers] company_cert"),
            None => Ok(credentials),
        }
    }

    fn cluster(&self) -> Result<ClusterId, Failure> {
        match (self.cluster_id, &self.cluster) {
            (Some(id), _) => Ok(id),
            (None, Some(name)) => cluster_id(name).context("[peers] cluster"),
            (None, None) => Err(Failure::new(
                "a company's certificates need [peers] cluster, a name that is the same on all nodes, or cluster_id \
                 for a cluster from `certs init`",
            )),
        }
    }
}

fn peer_name(config: &Config) -> Result<Option<PeerName>, Failure> {
    config.peers.certificate_name.as_deref().map(str::parse::<PeerName>).transpose().context("[peers] certificate_name")
}

/// The table `[edge] company_roles`.
pub(super) fn roles(config: &Config) -> Result<BTreeMap<StatedName, Role>, Failure> {
    const KEY: &str = "[edge] company_roles";
    let mut roles = BTreeMap::new();
    for (name, role) in &config.edge.company_roles {
        let name: StatedName = name.parse().context(KEY)?;
        if roles.insert(name.clone(), role.parse::<Role>().context(KEY)?).is_some() {
            return Err(Failure::new(format!("{KEY} lists {name} twice")));
        }
    }
    check_company_roles(&roles, peer_name(config)?.as_ref()).map_err(Failure::new).context(KEY)?;
    Ok(roles)
}

#[cfg(all(test, feature = "conveyor"))]
mod tests;
