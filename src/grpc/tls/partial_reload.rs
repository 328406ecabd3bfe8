//! The identity of an edge that takes only a part of its new files.
//!
//! The cluster's own CAs and the company's are treated alike, since an edge trusts both during a move.

use std::sync::Arc;

use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};

use super::EdgeIdentity;
use super::revocations::Revocations;
use crate::quic::company::{CaBundle, has_ca};

impl EdgeIdentity {
    /// This identity without the CAs that `later` lacks.
    pub(crate) fn narrowed_to(&self, later: &Self, now: UnixTime) -> Self {
        let mut narrowed = self.clone();
        narrowed.ca.retain(|ca| has_ca(&later.ca, ca));
        let later_cas = later.company.cas.as_ref().map_or(&[][..], CaBundle::cas);
        // No list would be checked above a CA that stays trusted, so a revoked chain keeps none.
        let chain = self.presented_chain();
        let chain = if self.revokes(chain) || later.revokes(chain) { &[] } else { chain };
        narrowed.company.cas = match &self.company.cas {
            Some(cas) => Some(cas.narrowed_to(later_cas, chain, now)),
            // The verifier of the cluster's own CAs needs at least one of them.
            None => narrowed.ca.is_empty().then(CaBundle::empty),
        };
        narrowed
    }

    /// This identity, which also refuses every certificate that counts as revoked for one of the `others`.
    pub(crate) fn with_revocations_of(mut self, others: [&Self; 2]) -> Self {
        let mut revoked = Revocations::default();
        for other in others {
            revoked.add(&other.company.also_revoked);
            revoked.add_lists(other.all_lists());
        }
        self.company.cas = self.company.cas.map(|cas| cas.without_revoked(|ca| revoked.names(ca)));
        // The lists in force are more exact: they ignore a certificate that a client sends, but its path does not use.
        let mut in_force = Revocations::default();
        in_force.add_lists(self.all_lists());
        revoked.remove(&in_force);
        self.company.also_revoked = Arc::new(revoked);
        self
    }

    /// Whether a node's chain is revoked by the company's lists in force, or by one that a partial reload has seen.
    pub(crate) fn revokes(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.company.cas.as_ref().is_some_and(|cas| cas.names_any(chain))
            || chain.iter().any(|certificate| self.company.also_revoked.names(certificate))
    }

    fn all_lists(&self) -> impl Iterator<Item = &CertificateRevocationListDer<'static>> {
        let of_company = self.company.cas.iter().flat_map(CaBundle::crls);
        self.crls.iter().chain(of_company)
    }

    /// Whether a handshake with an edge of this identity accepts a client's chain.
    #[cfg(test)]
    pub(crate) fn admits(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> bool {
        let verifier = self.client_trust().expect("a usable trust").verifier();
        verifier.verify_client_cert(&chain[0], &chain[1..], now).is_ok()
    }
}
