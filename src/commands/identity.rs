//! The certificates with which commands call a cluster.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::grpc::{EdgeFiles, EdgeIdentity, ExpectedServer};
use crate::quic::KeyAccess;
use crate::quic::company::{CaBundle, CompanyCertificate};
use crate::server::failure::{Context, Failure};

/// The flags for a company's certificates.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompanyArgs {
    /// A company's CAs that sign the nodes' certificates (PEM); needs --verify-host or --server-name
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_COMPANY_CA", help_heading = HEADING)]
    pub(crate) company_ca: Option<PathBuf>,

    /// Revocation lists of those CAs (PEM)
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_COMPANY_CRL", help_heading = HEADING)]
    pub(crate) company_crl: Option<PathBuf>,

    /// Client certificate from a company's CA (PEM); it is presented in place of --cert
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_COMPANY_CERT", help_heading = HEADING)]
    pub(crate) company_cert: Option<PathBuf>,

    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_COMPANY_KEY", help_heading = HEADING)]
    pub(crate) company_key: Option<PathBuf>,

    /// Expect the dialled host in a node's certificate; a wildcard does not count
    #[arg(long, help_heading = HEADING)]
    pub(crate) verify_host: bool,

    /// Expect this DNS or URI name in the certificate of every node
    #[arg(long, value_name = "NAME", env = "CONVEYOR_RAFT_SERVER_NAME", help_heading = HEADING)]
    pub(crate) server_name: Option<String>,

    /// Accept a key that its group may read (mode 0440), as in a mounted Secret
    #[arg(long, help_heading = HEADING)]
    pub(crate) group_readable_keys: bool,
}

const HEADING: &str = "A company's certificates";

/// The identity from the cluster's `own` certificates and from a company's; none without either. With any flag
/// for a company's certificates, the files are read again for each new connection.
pub(crate) fn load(own: Option<EdgeFiles>, company: CompanyArgs) -> Result<Option<EdgeIdentity>, Failure> {
    let expected = company.expected_server()?;
    let of_own = own.iter().flat_map(|own| [&own.ca, &own.cert, &own.key]);
    let of_company = [&company.company_ca, &company.company_crl, &company.company_cert, &company.company_key];
    let paths: Vec<&PathBuf> = of_own.chain(of_company.into_iter().flatten()).collect();
    if paths.is_empty() {
        return Ok(None);
    }
    // A pipe can be read only once, and opening it again may block.
    let reloads = company.is_used() && paths.iter().all(|path| Path::is_file(path));
    let read = move || {
        let identity = company.read(own.as_ref())?;
        Ok(match expected.clone() {
            Some(expected) => identity.expecting_server(expected),
            None => identity,
        })
    };
    if reloads { EdgeIdentity::reloading(read) } else { read() }.map(Some)
}

impl CompanyArgs {
    /// Each of the other flags is valid only with one of these.
    pub(crate) fn is_used(&self) -> bool {
        self.company_ca.is_some() || self.company_cert.is_some() || self.group_readable_keys
    }

    fn expected_server(&self) -> Result<Option<ExpectedServer>, Failure> {
        match (&self.company_ca, self.verify_host, &self.server_name) {
            (None, false, None) if self.company_crl.is_none() => Ok(None),
            (None, ..) => Err(Failure::new("--company-crl, --verify-host and --server-name need --company-ca")),
            (Some(_), true, None) => Ok(Some(ExpectedServer::DialledHost)),
            (Some(_), false, Some(name)) => Ok(Some(ExpectedServer::Name(name.parse().context("--server-name")?))),
            (Some(_), ..) => Err(Failure::new(
                "--company-ca needs either --verify-host or --server-name, since that CA also signs other servers",
            )),
        }
    }

    fn read(&self, own: Option<&EdgeFiles>) -> Result<EdgeIdentity, Failure> {
        let access = match self.group_readable_keys {
            true => KeyAccess::Group,
            false => KeyAccess::Owner,
        };
        let certificate = match (&self.company_cert, &self.company_key) {
            (Some(cert), Some(key)) => Some(CompanyCertificate::load(cert, key, access)?),
            (None, None) => None,
            _ => {
                return Err(Failure::new("--company-cert and --company-key must be given together"));
            }
        };
        let load = |ca| CaBundle::load(ca, self.company_crl.as_deref());
        let cas = self.company_ca.as_ref().map(load).transpose()?;
        let Some(own) = own else {
            let both = certificate.zip(cas).ok_or_else(|| {
                Failure::new("give --company-ca, --company-cert and --company-key, or also --ca, --cert and --key")
            })?;
            return Ok(EdgeIdentity::from_company(both.0, both.1));
        };
        let mut identity = EdgeIdentity::load_with(own, access)?;
        if let Some(cas) = cas {
            identity = identity.with_company_trust(cas)?;
        }
        Ok(match certificate {
            Some(certificate) => identity.with_company_certificate(certificate),
            None => identity,
        })
    }
}
