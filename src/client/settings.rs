//! The file `client.toml`, and the certificates that it or the flags of the commands name.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::ClientOptions;
use crate::grpc::{EdgeFiles, EdgeIdentity, ExpectedServer};
use crate::pki::certs::key_file::KeyAccess;
use crate::pki::company::{CaBundle, CompanyCertificate};
use crate::text::{parse_toml, read_text};

/// Why the settings of a client cannot be used. Its text is one line that names the file and the cause.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct ClientSettingsError(String);

fn unusable(why: impl Display) -> ClientSettingsError {
    ClientSettingsError(why.to_string())
}

impl ClientOptions {
    /// Reads the endpoints and certificates from a `client.toml`, the file that the commands take as `--config`. All
    /// other options have their defaults, and no variable is read.
    ///
    /// ```toml
    /// endpoints = ["https://10.0.0.1:50051", "https://10.0.0.2:50051"]
    /// ca = "certs/client-ca.pem"
    /// cert = "certs/clients/operator.pem"
    /// key = "certs/clients/operator.key"
    /// ```
    ///
    /// ```no_run
    /// # use conveyor_raft::client::{Client, ClientOptions};
    /// let client = Client::new(ClientOptions::load("client.toml")?)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// The revocation list is read from [beside `ca`](EdgeFiles::crl), unless the key `crl` names it.
    ///
    /// Paths of certificates are relative to the file. Each key may be left out, so you can also set
    /// [`endpoints`](Self::endpoints) in code. For a company's certificates, the keys are `company_ca`, `company_crl`,
    /// `company_cert`, `company_key`, `verify_host`, `server_name` and `group_readable_keys`.
    ///
    /// The certificates are [read again](EdgeIdentity::reloading) for each new connection, so a renewal needs no restart.
    ///
    /// # Errors
    /// If the file cannot be read, has an unknown key, or names certificates that are incomplete or unusable.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ClientSettingsError> {
        let path = path.as_ref();
        let settings = ClientSettings::read(path)?;
        let identity = settings.own_files().and_then(|own| settings.identity(own));
        let identity = identity.map_err(|error| unusable(format!("{}: {error}", path.display())))?;
        Ok(Self::new(settings.endpoints, identity))
    }
}

/// The keys of the file. The commands lay their flags over them.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ClientSettings {
    pub(crate) endpoints: Vec<String>,
    pub(crate) ca: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    pub(crate) crl: Option<PathBuf>,
    pub(crate) company_ca: Option<PathBuf>,
    pub(crate) company_crl: Option<PathBuf>,
    pub(crate) company_cert: Option<PathBuf>,
    pub(crate) company_key: Option<PathBuf>,
    pub(crate) verify_host: bool,
    pub(crate) server_name: Option<String>,
    pub(crate) group_readable_keys: bool,
    /// Errors name the flags of the commands instead of the keys.
    #[serde(skip)]
    pub(crate) names_flags: bool,
}

impl ClientSettings {
    pub(crate) fn read(path: &Path) -> Result<Self, ClientSettingsError> {
        let text = read_text(path).map_err(unusable)?;
        let mut settings: Self = parse_toml(&text).map_err(|error| unusable(format!("{}: {error}", path.display())))?;

        let base = path.parent().unwrap_or(Path::new(""));
        let paths = [
            &mut settings.ca,
            &mut settings.cert,
            &mut settings.key,
            &mut settings.crl,
            &mut settings.company_ca,
            &mut settings.company_crl,
            &mut settings.company_cert,
            &mut settings.company_key,
        ];
        for path in paths.into_iter().flatten() {
            *path = base.join(&*path);
        }
        Ok(settings)
    }

    /// The files of the cluster's own certificates.
    pub(crate) fn own_files(&self) -> Result<Option<EdgeFiles>, ClientSettingsError> {
        match (self.ca.clone(), self.cert.clone(), self.key.clone()) {
            (Some(ca), Some(cert), Some(key)) => Ok(Some(EdgeFiles { ca, cert, key, crl: self.crl.clone() })),
            (None, None, None) if self.crl.is_none() => Ok(None),
            (None, None, None) => Err(self.misused("--crl needs --ca, --cert and --key")),
            _ => Err(self.misused("--ca, --cert and --key must be given together")),
        }
    }

    /// The identity from the cluster's `own` certificates and from a company's; none without either. The files are
    /// read again for each new connection.
    pub(crate) fn identity(&self, own: Option<EdgeFiles>) -> Result<Option<EdgeIdentity>, ClientSettingsError> {
        let expected = self.expected_server()?;
        let of_own = own.iter().flat_map(|own| [&own.ca, &own.cert, &own.key].into_iter().chain(&own.crl));
        let of_company = [&self.company_ca, &self.company_crl, &self.company_cert, &self.company_key];
        let paths: Vec<&PathBuf> = of_own.chain(of_company.into_iter().flatten()).collect();
        if paths.is_empty() {
            return Ok(None);
        }

        // A pipe can be read only once, and opening it again may block.
        let reloads = paths.iter().all(|path| Path::is_file(path));
        let settings = self.clone();
        let read = move || {
            let identity = settings.read_certificates(own.as_ref())?;
            Ok(match expected.clone() {
                Some(expected) => identity.expecting_server(expected),
                None => identity,
            })
        };
        if reloads { EdgeIdentity::reloading(read) } else { read() }.map(Some)
    }

    fn expected_server(&self) -> Result<Option<ExpectedServer>, ClientSettingsError> {
        match (&self.company_ca, self.verify_host, &self.server_name) {
            (None, false, None) if self.company_crl.is_none() => Ok(None),
            (None, ..) => Err(self.misused("--company-crl, --verify-host and --server-name need --company-ca")),
            (Some(_), true, None) => Ok(Some(ExpectedServer::DialledHost)),
            (Some(_), false, Some(name)) => match name.parse() {
                Ok(name) => Ok(Some(ExpectedServer::Name(name))),
                Err(error) => Err(unusable(format!("{}: {error}", self.misused("--server-name")))),
            },
            (Some(_), ..) => Err(self.misused(
                "--company-ca needs either --verify-host or --server-name, since that CA also signs other servers",
            )),
        }
    }

    fn read_certificates(&self, own: Option<&EdgeFiles>) -> Result<EdgeIdentity, ClientSettingsError> {
        let access = match self.group_readable_keys {
            true => KeyAccess::Group,
            false => KeyAccess::Owner,
        };
        let certificate = match (&self.company_cert, &self.company_key) {
            (Some(cert), Some(key)) => Some(CompanyCertificate::load(cert, key, access).map_err(unusable)?),
            (None, None) => None,
            _ => return Err(self.misused("--company-cert and --company-key must be given together")),
        };
        let cas = self.company_ca.as_ref().map(|ca| CaBundle::load(ca, self.company_crl.as_deref()));
        let cas = cas.transpose().map_err(unusable)?;

        let Some(own) = own else {
            let (certificate, cas) = certificate.zip(cas).ok_or_else(|| {
                self.misused("give --company-ca, --company-cert and --company-key, or also --ca, --cert and --key")
            })?;
            return Ok(EdgeIdentity::from_company(certificate, cas));
        };
        let mut identity = EdgeIdentity::load_with(own, access).map_err(unusable)?;
        if let Some(cas) = cas {
            identity = identity.with_company_trust(cas).map_err(unusable)?;
        }
        Ok(match certificate {
            Some(certificate) => identity.with_company_certificate(certificate),
            None => identity,
        })
    }

    /// The error for settings that do not go together. Every hyphen in `why` must be part of a flag.
    fn misused(&self, why: &'static str) -> ClientSettingsError {
        match self.names_flags {
            true => unusable(why),
            false => unusable(why.replace("--", "").replace('-', "_")),
        }
    }
}

#[cfg(all(test, feature = "server"))]
#[test]
fn the_settings_are_read_however_they_are_saved() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("client.toml");
    for bytes in crate::text::test_forms::saved("# One node\n\nendpoints = [\n'http://a:1',\n]\nca = 'clé.pem'") {
        std::fs::write(&path, bytes).expect("written");
        let settings = ClientSettings::read(&path).expect("readable");
        assert_eq!(settings.endpoints, ["http://a:1"]);
        assert_eq!(settings.ca, Some(dir.path().join("clé.pem")));
    }
}
