//! What a reload keeps of the CAs and revocation lists in force.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use webpki::EndEntityCert;

use super::{CaBundle, Inner, drop_revoked, is_listed, leads_to, parse_lists};
use crate::pki::tls::base_provider;

impl CaBundle {
    /// This bundle with the `old` list of each issuer under which the signature of the new list fails; none if there is
    /// no such list. It would have all certificates of that issuer refused.
    ///
    /// The known issuers are the CAs, and the intermediates of the node's own `chain` if that is still trusted.
    pub(crate) fn keeping_lists_of(
        &self,
        old: &Self,
        chain: &[CertificateDer<'static>],
        now: UnixTime,
    ) -> Option<Self> {
        let intermediates = chain.get(1..).filter(|issuers| self.has_root_of(chain, now) && !self.names_any(issuers));
        let issuers: Vec<_> = intermediates.into_iter().flatten().chain(self.cas()).collect();

        let mut crls = self.0.crls.clone();
        for (list, parsed) in crls.iter_mut().zip(&self.0.parsed_crls) {
            let mut old_lists = old.0.crls.iter().zip(&old.0.parsed_crls);
            if let Some((kept, _)) = old_lists.find(|(_, old)| old.issuer() == parsed.issuer())
                && kept != list
                && issuers.iter().any(|issuer| has_signed(issuer, kept) && !has_signed(issuer, list))
            {
                list.clone_from(kept);
            }
        }

        (crls != self.0.crls).then(|| self.with_parts(self.0.cas.clone(), crls))
    }

    /// This bundle without its lists. The CAs that they revoke stay out.
    pub(crate) fn without_lists(&self) -> Self {
        self.with_parts(self.0.cas.clone(), Vec::new())
    }

    /// This bundle without the CAs that are revoked, and without those below them.
    pub(crate) fn without_revoked(&self, is_revoked: impl Fn(&CertificateDer<'_>) -> bool) -> Self {
        let mut cas = self.0.cas.clone();
        if drop_revoked(&mut cas, is_revoked).is_empty() {
            return self.clone();
        }
        self.with_parts(cas, self.0.crls.clone())
    }

    /// `cas` are some of this bundle's, and `crls` are lists of loaded bundles, each of another issuer.
    fn with_parts(&self, cas: Vec<CertificateDer<'static>>, crls: Vec<CertificateRevocationListDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas.iter().cloned());
        let removed = self.cas().iter().filter(|ca| !cas.contains(ca));
        let inner = Inner {
            withdrawn: removed.chain(&self.0.withdrawn).cloned().collect(),
            parsed_crls: parse_lists(&crls).expect("the lists were parsed when they were loaded"),
            cas,
            roots,
            crls,
            verbatim: None,
            skipped: self.0.skipped.clone(),
        };
        Self(Arc::new(inner), Arc::clone(&self.1))
    }

    /// Whether both bundles have the same CAs, in any order.
    pub(crate) fn has_same_cas(&self, other: &Self) -> bool {
        self.cas().iter().all(|ca| has_ca(other.cas(), ca)) && other.cas().iter().all(|ca| has_ca(self.cas(), ca))
    }

    /// Whether the signatures of a node's chain lead to one of these CAs.
    pub(crate) fn has_root_of(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> bool {
        self.cas().iter().any(|ca| leads_to(chain, ca, now))
    }

    /// The self-issued CAs to which the signatures of a node's chain lead.
    pub(crate) fn roots_above(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.cas().iter().filter(move |ca| {
            EndEntityCert::try_from(*ca).is_ok_and(|ca| ca.issuer() == ca.subject()) && leads_to(chain, ca, now)
        })
    }

    /// Whether the lists name a certificate of a node's chain, or a CA of the file to which the chain leads.
    pub(crate) fn revokes(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> bool {
        self.names_any(chain) || self.0.withdrawn.iter().any(|ca| leads_to(chain, ca, now))
    }

    /// Whether the lists name one of these certificates.
    pub(crate) fn names_any(&self, all: &[CertificateDer<'_>]) -> bool {
        all.iter().any(|certificate| is_listed(certificate, &self.0.parsed_crls))
    }
}

/// Whether one of `cas` has the subject and key of `ca`. A CA that is issued again keeps both.
fn has_ca(cas: &[CertificateDer<'_>], ca: &CertificateDer<'_>) -> bool {
    webpki::anchor_from_trusted_cert(ca).is_ok_and(|ca| {
        let mut others = cas.iter().flat_map(webpki::anchor_from_trusted_cert);
        others.any(|other| other.subject == ca.subject && other.subject_public_key_info == ca.subject_public_key_info)
    })
}

/// webpki checks a list only as part of a chain, and does not say which one has failed.
fn has_signed(issuer: &CertificateDer<'_>, list: &CertificateRevocationListDer<'_>) -> bool {
    let (Ok(issuer), Ok((_, list))) = (EndEntityCert::try_from(issuer), x509_parser::parse_x509_crl(list)) else {
        return false;
    };
    let signed = list.tbs_cert_list.as_ref();
    let signature = &list.signature_value.data;
    let mut algorithms = base_provider().signature_verification_algorithms.all.iter();
    list.issuer().as_raw().ends_with(issuer.subject())
        && algorithms.any(|algorithm| issuer.verify_signature(*algorithm, signed, signature).is_ok())
}
