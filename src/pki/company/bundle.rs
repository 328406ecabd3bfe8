//! The CAs of a company, and their revocation lists.

#[cfg(feature = "server")]
pub(super) mod reload;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use rustls::{CertificateError, DistinguishedName, RootCertStore};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use webpki::{
    BorrowedCertRevocationList, CertRevocationList, EndEntityCert, KeyUsage, OwnedCertRevocationList,
    RevocationCheckDepth, RevocationOptionsBuilder, UnknownStatusPolicy,
};

use super::error::CompanyError;
use super::pem::Pem;
use super::verifier::{Chain, Usage, refusal};
use crate::pki::certs::expiry::{self, End};
use crate::pki::tls::{base_provider, roots_of, verify_without_dates};

/// Why a certificate whose status is unknown is refused.
pub(crate) const NO_LIST: &str =
    "an issuer in its chain has no revocation list: once a trust has any list, every issuer needs one";
/// webpki finds a list by its issuer's name, so it would refuse all certificates of one of the two.
const SAME_SUBJECT: &str = "two CAs have the same subject, so their revocation lists cannot be told apart";

/// The CAs of a company. They need no revocation list. If there is any, every issuer needs one, intermediates too: a
/// certificate whose status is unknown is refused. Cheap to clone.
///
/// Each issuer then needs one complete list, and a subject of its own. A list counts beyond its next update.
#[derive(Clone)]
pub struct CaBundle(Arc<Inner>, OwnKeys);

/// The public keys of the cluster's own CAs, if those are trusted beside a bundle.
type OwnKeys = Arc<[Vec<u8>]>;

struct Inner {
    cas: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    crls: Vec<CertificateRevocationListDer<'static>>,
    parsed_crls: Vec<CertRevocationList<'static>>,
    /// CAs of the file that are not trusted because they are revoked, and those that a partial reload has removed.
    withdrawn: Vec<CertificateDer<'static>>,
    /// The bundle without its joined texts, if it has any and is valid so.
    verbatim: Option<Arc<Inner>>,
    /// The warning that joined or indented texts were left out.
    skipped: Option<String>,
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

    /// Reads the files of the cluster's own CAs to check them. Joined texts do not count there.
    #[cfg(feature = "server")]
    pub(crate) fn load_own(ca: &Path, crl: Option<&Path>) -> Result<Self, CompanyError> {
        let crl = crl.map(Pem::read).transpose()?;
        Self::parse_verbatim(&Pem::read(ca)?, crl.as_ref()).map(Self::new)
    }

    fn new(inner: impl Into<Arc<Inner>>) -> Self {
        let bundle = Self(inner.into(), OwnKeys::default());
        if let Some(warning) = bundle.skipped() {
            tracing::warn!("{warning}");
        }
        bundle
    }

    /// Joined texts count, unless they make the bundle invalid. An error would then stop a node that ran on these files
    /// before its upgrade, or hold back what the other texts revoke.
    fn parse(ca: &Pem, crl: Option<Pem>) -> Result<Self, CompanyError> {
        let all_cas = ca.separated();
        let all_crls = crl.as_ref().map(Pem::separated);
        let whole = Self::parse_verbatim(&all_cas, all_crls.as_ref());
        let whole = whole.map(|inner| Inner { skipped: ca.indented(), ..inner });
        let joined = match &crl {
            _ if all_cas != *ca => ca,
            Some(lists) if all_crls != crl => lists,
            _ => return whole.map(Self::new),
        };

        let verbatim = |why: &CompanyError| {
            let mut inner = Self::parse_verbatim(ca, crl.as_ref()).ok()?;
            inner.skipped = Some(joined.skipped(why));
            Some(Arc::new(inner))
        };
        match whole {
            Ok(mut whole) => {
                // Only `distinct_from` can still find the bundle invalid.
                whole.verbatim = verbatim(&CompanyError::SharedCa);
                Ok(Self::new(whole))
            }
            Err(why) => verbatim(&why).map(Self::new).ok_or(why),
        }
    }

    fn parse_verbatim(ca: &Pem, crl: Option<&Pem>) -> Result<Inner, CompanyError> {
        let mut cas: Vec<CertificateDer<'static>> = ca.all("CA certificate")?;
        let mut crls = Vec::new();
        let mut parsed_crls = Vec::new();
        let mut withdrawn = Vec::new();
        if let Some(crl) = crl {
            crls = crl.all("revocation list")?;
            parsed_crls = parse_lists(&crls).map_err(|why| crl.error(why))?;
            withdrawn = drop_revoked(&mut cas, |ca| is_listed(ca, &parsed_crls));
        }

        let roots = roots_of(&cas).map_err(|error| ca.error(error))?;
        for (root, certificate) in roots.roots.iter().zip(&cas).filter(|_| crl.is_some()) {
            if !parsed_crls.iter().any(|list| list.issuer() == &*root.subject) {
                return Err(CompanyError::MissingList(subject(certificate)));
            }
            if roots.roots.iter().any(|other| {
                other.subject == root.subject && other.subject_public_key_info != root.subject_public_key_info
            }) {
                return Err(ca.error(SAME_SUBJECT));
            }
        }

        Ok(Inner { cas, roots, crls, parsed_crls, withdrawn, verbatim: None, skipped: None })
    }

    /// The warning that joined or indented texts were left out, if any were.
    pub(crate) fn skipped(&self) -> Option<&str> {
        self.0.skipped.as_deref()
    }

    /// Verifies signatures, dates, usage and revocation, but no name.
    ///
    /// This is the call that rustls' verifiers make. That for servers cannot be used without a host name.
    pub(crate) fn verify(&self, chain: Chain<'_>, usage: Usage, now: UnixTime) -> Result<(), rustls::Error> {
        // A path through one of the cluster's own CAs would let stated names count under it.
        if keys(chain.intermediates).any(|key| self.1.contains(&key)) {
            return Err(CertificateError::UnknownIssuer.into());
        }

        let lists: Vec<_> = self.0.parsed_crls.iter().collect();
        // The builder fails only if there is no list.
        let revocation = RevocationOptionsBuilder::new(&lists).ok().map(|options| {
            options.with_depth(RevocationCheckDepth::Chain).with_status_policy(UnknownStatusPolicy::Deny).build()
        });
        let key_usage = match usage {
            Usage::Client => KeyUsage::client_auth(),
            Usage::Server => KeyUsage::server_auth(),
        };

        let leaf = EndEntityCert::try_from(chain.leaf).map_err(|error| cause(error, usage))?;
        let path = leaf.verify_for_usage(
            base_provider().signature_verification_algorithms.all,
            &self.0.roots.roots,
            chain.intermediates,
            now,
            key_usage,
            revocation,
            None,
        );
        path.map(drop).map_err(|error| cause(error, usage))
    }

    /// The bundle to trust beside the cluster's `own` CAs.
    pub(crate) fn apart_from(self, own: &[CertificateDer<'_>]) -> Result<Self, CompanyError> {
        Ok(Self(self.distinct_from(own)?.0, keys(own).collect()))
    }

    /// The two trusts would be one if a CA were in both, or had issued one of the other. Returns the bundle, without
    /// its joined texts if only they have such a CA.
    pub(crate) fn distinct_from(&self, own: &[CertificateDer<'_>]) -> Result<Self, CompanyError> {
        let own_keys: OwnKeys = keys(own).collect();
        let issues = |issuers: &[CertificateDer<'_>], issued: &[CertificateDer<'_>]| {
            let mut issued = issued.iter().flat_map(EndEntityCert::try_from);
            issued.any(|ca| {
                issuers.iter().flat_map(webpki::anchor_from_trusted_cert).any(|issuer| ca.issuer() == &*issuer.subject)
            })
        };
        let cas = self.cas();
        if keys(cas).any(|key| own_keys.contains(&key)) || issues(own, cas) || issues(cas, own) {
            let verbatim = self.0.verbatim.clone().ok_or(CompanyError::SharedCa)?;
            return Self::new(verbatim).distinct_from(own);
        }
        Ok(self.clone())
    }

    /// Refuses a chain that the cluster's own CAs have accepted, if it may lead there through one of these CAs. The
    /// other side chooses the intermediates, so it can present a signature that is in neither bundle.
    pub(crate) fn check_absent(&self, chain: Chain<'_>) -> Result<(), rustls::Error> {
        let ours = || keys(self.cas()).chain(keys(&self.0.withdrawn));
        if keys(chain.intermediates).any(|key| ours().any(|ours| ours == key)) {
            return Err(refusal("its chain leads through a company's CA to the cluster's own"));
        }
        Ok(())
    }

    pub(crate) fn cas(&self) -> &[CertificateDer<'static>] {
        &self.0.cas
    }

    #[cfg(feature = "client")]
    pub(crate) fn crls(&self) -> &[CertificateRevocationListDer<'static>] {
        &self.0.crls
    }

    pub(crate) fn subjects(&self) -> Vec<DistinguishedName> {
        self.0.roots.subjects()
    }

    /// When the CA expires that a node's own `chain` leads to. If there are several, or none, the last one counts: a
    /// bundle is renewed by adding a CA, and often keeps the old one beyond its end.
    pub(crate) fn end(&self, name: &str, chain: &[CertificateDer<'_>]) -> Option<End> {
        let now = UnixTime::now();
        let ends = self.cas().iter().filter_map(|ca| Some((leads_to(chain, ca, now), End::of_company(name, ca)?)));
        ends.max_by_key(|(is_in_use, end)| (*is_in_use, end.at)).map(|(_, end)| end)
    }

    /// When each revocation list was issued: `name`, then `name-2` and so on.
    pub(crate) fn lists(&self, name: &str) -> Vec<(String, UnixTime)> {
        expiry::lists(name, &self.0.crls)
    }
}

impl fmt::Debug for CaBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CaBundle").field("cas", &self.0.cas.len()).field("crls", &self.0.crls.len()).finish()
    }
}

/// Whether there are revocation lists, but one of the cluster's own `cas` has none. Its certificates are then refused.
pub(crate) fn lacks_own_list(cas: &[CertificateDer<'_>], crls: &[CertificateRevocationListDer<'_>]) -> bool {
    let lists = crls.iter().flat_map(|crl| BorrowedCertRevocationList::from_der(crl));
    let lists: Vec<_> = lists.map(CertRevocationList::from).collect();
    let mut anchors = cas.iter().flat_map(webpki::anchor_from_trusted_cert);
    !crls.is_empty() && anchors.any(|ca| lists.iter().all(|list| list.issuer() != &*ca.subject))
}

fn parse_lists(crls: &[CertificateRevocationListDer<'_>]) -> Result<Vec<CertRevocationList<'static>>, &'static str> {
    let mut lists = Vec::<CertRevocationList<'static>>::new();
    for crl in crls {
        let list = CertRevocationList::from(OwnedCertRevocationList::from_der(crl).map_err(
            |_| "a revocation list is malformed, or is not a complete list of version 2 with a next update",
        )?);
        // webpki reads only the first list that covers a certificate, and would miss what a later one revokes.
        if lists.iter().any(|earlier| earlier.issuer() == list.issuer()) {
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
/// An error instead would keep an earlier bundle in force, which trusts them. Returns the removed CAs.
fn drop_revoked(
    cas: &mut Vec<CertificateDer<'static>>,
    is_named: impl Fn(&CertificateDer<'_>) -> bool,
) -> Vec<CertificateDer<'static>> {
    let mut removed = Vec::new();
    let mut dropped: Vec<Vec<u8>> = Vec::new();
    loop {
        let before = cas.len();
        cas.retain(|certificate| {
            let Ok(ca) = EndEntityCert::try_from(certificate) else {
                return true;
            };
            let is_revoked = dropped.iter().any(|subject| subject == ca.issuer()) || is_named(certificate);
            if is_revoked {
                tracing::warn!(ca = subject(certificate), "a CA of the bundle is revoked, and is not trusted");
                dropped.push(ca.subject().to_vec());
                removed.push(certificate.clone());
            }
            !is_revoked
        });
        if cas.len() == before {
            return removed;
        }
    }
}

/// Whether the signatures of a node's chain lead to `ca`, whatever has expired or is revoked.
fn leads_to(chain: &[CertificateDer<'_>], ca: &CertificateDer<'_>, now: UnixTime) -> bool {
    let Some(chain) = Chain::of(chain) else {
        return false;
    };
    let algorithms = base_provider().signature_verification_algorithms.all;
    let verify = |at| {
        let roots = [webpki::anchor_from_trusted_cert(ca)?];
        let usage = KeyUsage::server_auth();
        let leaf = EndEntityCert::try_from(chain.leaf)?;
        leaf.verify_for_usage(algorithms, &roots, chain.intermediates, at, usage, None, None).map(drop)
    };
    let verify = |at| verify(at).map_err(|error| cause(error, Usage::Server));
    verify_without_dates(chain.leaf, now, verify).is_ok()
}

/// Whether a list with the name of a certificate's issuer has its serial number. No signature is checked.
fn is_listed(certificate: &CertificateDer<'_>, lists: &[CertRevocationList<'_>]) -> bool {
    lists.iter().any(|list| {
        EndEntityCert::try_from(certificate).is_ok_and(|parsed| {
            list.issuer() == parsed.issuer() && !matches!(list.find_serial(parsed.serial()), Ok(None))
        })
    })
}

fn keys<'a>(all: &'a [CertificateDer<'a>]) -> impl Iterator<Item = Vec<u8>> + 'a {
    all.iter().flat_map(webpki::anchor_from_trusted_cert).map(|anchor| anchor.subject_public_key_info.to_vec())
}

fn subject(certificate: &CertificateDer<'_>) -> String {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed.map_or(String::new(), |(_, parsed)| parsed.subject().to_string())
}

/// rustls' variant for the errors on which an alert or a later check depends, and a text for the others.
fn cause(error: webpki::Error, usage: Usage) -> rustls::Error {
    use webpki::Error;
    match error {
        Error::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after }.into(),
        Error::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before }.into(),
        Error::CertRevoked => CertificateError::Revoked.into(),
        Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        Error::RequiredEkuNotFoundContext(_) => refusal(usage.missing()),
        Error::UnknownRevocationStatus => refusal(NO_LIST),
        Error::InvalidCrlSignatureForPublicKey | Error::UnsupportedCrlSignatureAlgorithmForPublicKeyContext(_) => {
            refusal(
                "a revocation list has the name of an issuer in its chain, but is signed by another key: give that \
             issuer's own list",
            )
        }
        Error::InvalidSignatureForPublicKey => refusal(
            "a CA has the name of its issuer, but another key: trust both the old and the new CA while one \
             replaces the other",
        ),
        Error::UnsupportedSignatureAlgorithmContext(_) | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            refusal(
                "a signature in its chain is of an unsupported kind, or does not fit the key of the trusted CA: a CA \
             needs RSA with SHA-2, ECDSA (P-256 or P-384) with SHA-256 or SHA-384, or Ed25519",
            )
        }
        Error::CaUsedAsEndEntity => {
            refusal("it is the certificate of a CA: use one that a CA has issued, with CA:FALSE")
        }
        other => refusal(other),
    }
}
