//! What a reload keeps of the revocation lists in force.

use std::sync::Arc;

use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use webpki::EndEntityCert;

use super::{CaBundle, Inner, is_listed, leads_to, parse_lists};
use crate::quic::tls::ring_provider;

impl CaBundle {
    /// This bundle with the `old` list of each issuer under which the signature of the new list fails; none if there is
    /// no such list. It would have all certificates of that issuer refused.
    ///
    /// The known issuers are the CAs, and the intermediates of those `chains` that are still trusted.
    pub(crate) fn keeping_lists_of(
        &self,
        old: &Self,
        chains: &[&[CertificateDer<'static>]],
    ) -> Option<Self> {
        let trusted = chains.iter().filter(|chain| self.has_root_of(chain));
        let intermediates = trusted
            .map(|chain| &chain[1..])
            .filter(|issuers| !self.revokes_any(issuers));
        let issuers: Vec<_> = intermediates.flatten().chain(self.cas()).collect();
        let (mut crls, mut unverified) = (self.0.crls.clone(), Vec::new());
        for (list, parsed) in crls.iter_mut().zip(&self.0.parsed_crls) {
            let mut old_lists = old.0.crls.iter().zip(&old.0.parsed_crls);
            if let Some((kept, _)) = old_lists.find(|(_, old)| old.issuer() == parsed.issuer())
                && kept != list
                && issuers
                    .iter()
                    .any(|issuer| has_signed(issuer, kept) && !has_signed(issuer, list))
            {
                unverified.push(std::mem::replace(list, kept.clone()));
            }
        }
        if unverified.is_empty() {
            return None;
        }
        let inner = Inner {
            cas: self.0.cas.clone(),
            roots: self.0.roots.clone(),
            parsed_crls: parse_lists(&crls).ok()?,
            crls,
            unverified_crls: parse_lists(&unverified).ok()?,
            verbatim: None,
            skipped: self.0.skipped.clone(),
        };
        Some(Self(Arc::new(inner), Arc::clone(&self.1)))
    }

    /// Whether the signatures of a node's chain lead to one of these CAs.
    pub(crate) fn has_root_of(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.cas().iter().any(|ca| leads_to(chain, ca))
    }

    /// Whether the lists name one of these certificates.
    pub(crate) fn revokes_any(&self, all: &[CertificateDer<'_>]) -> bool {
        all.iter()
            .any(|certificate| is_listed(certificate, &self.0.parsed_crls))
    }

    pub(crate) fn crls(&self) -> &[CertificateRevocationListDer<'static>] {
        &self.0.crls
    }
}

/// webpki checks a list only as part of a chain, and does not say which one has failed.
fn has_signed(issuer: &CertificateDer<'_>, list: &CertificateRevocationListDer<'_>) -> bool {
    let (Ok(issuer), Ok((_, list))) = (
        EndEntityCert::try_from(issuer),
        x509_parser::parse_x509_crl(list),
    ) else {
        return false;
    };
    let (signed, signature) = (list.tbs_cert_list.as_ref(), &list.signature_value.data);
    let mut algorithms = ring_provider().signature_verification_algorithms.all.iter();
    list.issuer().as_raw().ends_with(issuer.subject())
        && algorithms.any(|algorithm| {
            issuer
                .verify_signature(*algorithm, signed, signature)
                .is_ok()
        })
}
