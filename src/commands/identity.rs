//! The certificates with which commands call a cluster.

use std::path::PathBuf;

use clap::Args;

use crate::client::settings::ClientSettings;

/// The flags for a company's certificates.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompanyArgs {
    /// A company's CAs that sign the nodes' certificates (PEM); needs --verify-host or --server-name
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_COMPANY_CA", help_heading = HEADING)]
    company_ca: Option<PathBuf>,

    /// Revocation lists of those CAs (PEM)
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_COMPANY_CRL", help_heading = HEADING)]
    company_crl: Option<PathBuf>,

    /// Client certificate from a company's CA (PEM); it is presented in place of --cert
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_COMPANY_CERT", help_heading = HEADING)]
    company_cert: Option<PathBuf>,

    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", env = "CONVEYOR_RAFT_COMPANY_KEY", help_heading = HEADING)]
    company_key: Option<PathBuf>,

    /// Expect the dialled host in a node's certificate; a wildcard does not count
    #[arg(long, help_heading = HEADING)]
    verify_host: bool,

    /// Expect this DNS or URI name in the certificate of every node
    #[arg(long, value_name = "NAME", env = "CONVEYOR_RAFT_SERVER_NAME", help_heading = HEADING)]
    server_name: Option<String>,

    /// Accept a key that its group may read (mode 0440), as in a mounted Secret
    #[arg(long, help_heading = HEADING)]
    group_readable_keys: bool,
}

const HEADING: &str = "A company's certificates";

impl CompanyArgs {
    /// Lays these flags over the settings of a file.
    pub(crate) fn over(self, file: ClientSettings) -> ClientSettings {
        // A flag for the server's name replaces either setting of the file.
        let (verify_host, server_name) = match (self.verify_host, self.server_name) {
            (false, None) => (file.verify_host, file.server_name),
            given => given,
        };
        ClientSettings {
            company_ca: self.company_ca.or(file.company_ca),
            company_crl: self.company_crl.or(file.company_crl),
            company_cert: self.company_cert.or(file.company_cert),
            company_key: self.company_key.or(file.company_key),
            verify_host,
            server_name,
            group_readable_keys: self.group_readable_keys || file.group_readable_keys,
            names_flags: true,
            ..file
        }
    }
}
