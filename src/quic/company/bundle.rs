//! The CAs of a company, and their revocation lists.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use rustls::{CertificateError, DistinguishedName, RootCertStore};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use webpki::{
    CertRevocationList, EndEntityCert, KeyUsage, OwnedCertRevocationList, RevocationCheckDepth,
    RevocationOptionsBuilder, UnknownStatusPolicy,
};

use super::error::CompanyError;
use super::pem::Pem;
use super::verifier::{Chain, Usage, refusal};
use crate::quic::certs::expiry::{self, End};
use crate::quic::tls::ring_provider;

/// Why a certificate whose status is unknown is refused.
pub(crate) const NO_LIST: &str = "an issuer in its chain has no revocation list: once a trust has any list, every issuer needs one";
/// webpki finds a list by its issuer's name, so it would refuse all certificates of one of the two.
const SAME_SUBJECT: &str =
    "two CAs have the same subject, so their revocation lists cannot be told apart";

/// The CAs of a company. They need no revocation list. If there is any, every issuer needs one, intermediates too: a
/// certificate whose status is unknown is refused. Cheap to clone.
#[derive(Clone)]
pub struct CaBundle(Arc<Inner>, OwnKeys);

/// The public keys of the cluster's own CAs, if those are trusted beside a bundle.
type OwnKeys = Arc<[Vec<u8>]>;

struct Inner {
    cas: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    crls: Vec<CertificateRevocationListDer<'static>>,
    parsed_crls: Vec<CertRevocationList<'static>>,
}

impl CaBundle {
    /// Reads the PEM files with the CAs and with their revocation lists.
    ///
    /// # Errors
    /// If a file is unreadable or malformed, or if there are lists and a CA has none.
    pub fn load(ca: impl AsRef<Path>, crl: Option<&Path>) -> Result<Self, CompanyError> {
        Self::parse(&Pem::read(ca.as_ref())?, crl.map(Pem::read).transpose()?)
    }

    /// Takes PEM texts in memory.
    ///
    /// # Errors
    /// As [`load`](Self::load), without the files.
    pub fn from_pem(ca: &[u8], crl: Option<&[u8]>) -> Result<Self, CompanyError> {
        let crl = crl.map(|text| Pem::new("the revocation lists", text));
        Self::parse(&Pem::new("the CA bundle", ca), crl)
    }

    fn parse(ca: &Pem, crl: Option<Pem>) -> Result<Self, CompanyError> {
        let mut cas: Vec<CertificateDer<'static>> = ca.all("CA certificate")?;
        let (mut crls, mut parsed_crls) = (Vec::new(), Vec::new());
        if let Some(crl) = &crl {
            crls = crl.all("revocation list")?;
            parsed_crls = parse_lists(&crls).map_err(|why| crl.error(why))?;
            drop_revoked(&mut cas, &parsed_crls);
        }
        let mut roots = RootCertStore::empty();
        for certificate in &cas {
            let added = roots.add(certificate.clone());
            added.map_err(|error| ca.error(error))?;
        }
        for (root, certificate) in roots.roots.iter().zip(&cas).filter(|_| crl.is_some()) {
            if !parsed_crls
                .iter()
                .any(|list| list.issuer() == &*root.subject)
            {
                return Err(CompanyError::MissingList(subject(certificate)));
            }
            if roots.roots.iter().any(|other| {
                other.subject == root.subject
                    && other.subject_public_key_info != root.subject_public_key_info
            }) {
                return Err(ca.error(SAME_SUBJECT));
            }
        }
        let inner = Inner {
            cas,
            roots,
            crls,
            parsed_crls,
        };
        Ok(Self(Arc::new(inner), OwnKeys::default()))
    }

    /// Verifies signatures, dates, usage and revocation, but no name.
    ///
    /// This is the call that rustls' verifiers make. That for servers cannot be used without a host name.
    pub(crate) fn verify(
        &self,
        chain: Chain<'_>,
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        // A path through one of the cluster's own CAs would let stated names count under it.
        if keys(chain.intermediates).any(|key| self.1.contains(&key)) {
            return Err(CertificateError::UnknownIssuer.into());
        }
        let lists: Vec<_> = self.0.parsed_crls.iter().collect();
        // The builder fails only if there is no list.
        let revocation = RevocationOptionsBuilder::new(&lists).ok().map(|options| {
            options
                .with_depth(RevocationCheckDepth::Chain)
                .with_status_policy(UnknownStatusPolicy::Deny)
                .build()
        });
        let key_usage = match usage {
            Usage::Client => KeyUsage::client_auth(),
            Usage::Server => KeyUsage::server_auth(),
        };
        let leaf = EndEntityCert::try_from(chain.leaf).map_err(|error| cause(error, usage))?;
        let path = leaf.verify_for_usage(
            ring_provider().signature_verification_algorithms.all,
            &self.0.roots.roots,
            chain.intermediates,
            now,
            key_usage,
            revocation,
            None,
        );
        path.map(drop).map_err(|error| cause(error, usage))
    }

    /// The bundle to trust beside the cluster's `own` CAs. The two trusts would be one if a CA were in both, or had
    /// issued one of the other.
    pub(crate) fn apart_from(self, own: &[CertificateDer<'_>]) -> Result<Self, CompanyError> {
        let own_keys: OwnKeys = keys(own).collect();
        let issues = |issuers: &[CertificateDer<'_>], issued: &[CertificateDer<'_>]| {
            let mut issued = issued.iter().flat_map(EndEntityCert::try_from);
            issued.any(|ca| {
                let mut issuers = issuers.iter().flat_map(webpki::anchor_from_trusted_cert);
                issuers.any(|issuer| ca.issuer() == &*issuer.subject)
            })
        };
        let cas = self.cas();
        if keys(cas).any(|key| own_keys.contains(&key)) || issues(own, cas) || issues(cas, own) {
            return Err(CompanyError::SharedCa);
        }
        Ok(Self(self.0, own_keys))
    }

    /// Refuses a chain that the cluster's own CAs have accepted, if it may lead there through one of these CAs. The other
    /// side chooses the intermediates, so it can present a signature that is in neither bundle.
    pub(crate) fn check_absent(&self, chain: Chain<'_>) -> Result<(), rustls::Error> {
        if keys(chain.intermediates).any(|key| keys(self.cas()).any(|ours| ours == key)) {
            return Err(refusal(
                "its chain leads through a company's CA to the cluster's own",
            ));
        }
        Ok(())
    }

    pub(crate) fn cas(&self) -> &[CertificateDer<'static>] {
        &self.0.cas
    }

    pub(crate) fn subjects(&self) -> Vec<DistinguishedName> {
        self.0.roots.subjects()
    }

    /// When the last CA expires. A bundle is renewed by adding a CA, and often keeps the old one beyond its end.
    pub(crate) fn end(&self, name: &str) -> Option<End> {
        let ends = self.0.cas.iter().filter_map(|ca| End::of_company(name, ca));
        ends.max_by_key(|end| end.at)
    }

    /// When each revocation list was issued: `name`, then `name-2` and so on.
    pub(crate) fn lists(&self, name: &str) -> Vec<(String, UnixTime)> {
        expiry::lists(name, &self.0.crls)
    }
}

impl fmt::Debug for CaBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CaBundle")
            .field("cas", &self.0.cas.len())
            .field("crls", &self.0.crls.len())
            .finish()
    }
}

fn parse_lists(
    crls: &[CertificateRevocationListDer<'_>],
) -> Result<Vec<CertRevocationList<'static>>, &'static str> {
    let mut lists = Vec::<CertRevocationList<'static>>::new();
    for crl in crls {
        let list = CertRevocationList::from(OwnedCertRevocationList::from_der(crl).map_err(|_| {
            "a revocation list is malformed, or is not a complete list of version 2 with a next update"
        })?);
        // webpki reads only the first list that covers a certificate, and would miss what a later one revokes.
        if lists
            .iter()
            .any(|earlier| earlier.issuer() == list.issuer())
        {
            return Err(
                "two revocation lists name the same issuer: give one complete list for each CA, and each CA a \
                 subject of its own",
            );
        }
        lists.push(list);
    }
    Ok(lists)
}

/// Removes the CAs that their issuer has revoked, and those below them: webpki checks no trust anchor against a list.
/// An error instead would keep an earlier bundle in force, which trusts them.
fn drop_revoked(cas: &mut Vec<CertificateDer<'static>>, lists: &[CertRevocationList<'_>]) {
    let mut dropped: Vec<Vec<u8>> = Vec::new();
    loop {
        let before = cas.len();
        cas.retain(|certificate| {
            let Ok(ca) = EndEntityCert::try_from(certificate) else {
                return true;
            };
            let mut lists = lists.iter().filter(|list| list.issuer() == ca.issuer());
            let is_revoked = dropped.iter().any(|subject| subject == ca.issuer())
                || lists.any(|list| !matches!(list.find_serial(ca.serial()), Ok(None)));
            if is_revoked {
                tracing::warn!(
                    ca = subject(certificate),
                    "a CA of the bundle is revoked, and is not trusted"
                );
                dropped.push(ca.subject().to_vec());
            }
            !is_revoked
        });
        if cas.len() == before {
            return;
        }
    }
}

fn keys<'a>(all: &'a [CertificateDer<'a>]) -> impl Iterator<Item = Vec<u8>> + 'a {
    let anchors = all.iter().flat_map(webpki::anchor_from_trusted_cert);
    anchors.map(|anchor| anchor.subject_public_key_info.to_vec())
}

fn subject(certificate: &CertificateDer<'_>) -> String {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed.map_or(String::new(), |(_, parsed)| parsed.subject().to_string())
}

/// rustls' variant for the errors on which an alert or a later check depends, and a text for the others.
fn cause(error: webpki::Error, usage: Usage) -> rustls::Error {
    use webpki::Error;
    match error {
        Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }.into()
        }
        Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }.into()
        }
        Error::CertRevoked => CertificateError::Revoked.into(),
        Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        Error::RequiredEkuNotFoundContext(_) => refusal(usage.missing()),
        Error::UnknownRevocationStatus => refusal(NO_LIST),
        other => refusal(other),
    }
}
