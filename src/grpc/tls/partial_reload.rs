//! The identity of an edge that takes only a part of its new files.
//!
//! The cluster's own CAs and the company's are treated alike, since an edge trusts both during a move.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls_pki_types::CertificateDer;

use super::EdgeIdentity;
use crate::pki::company::CaBundle;

impl EdgeIdentity {
    /// This identity, which also refuses every client that the CAs of `later` do not accept. The CAs themselves are not
    /// compared, since one file may have a root where the other has its intermediate.
    pub(crate) fn narrowed_to(&self, later: &Self) -> Self {
        let mut narrowed = self.clone();
        // Each further identity costs every handshake a verification.
        if !self.company.also_required.iter().chain([self]).any(|known| known.all_cas() == later.all_cas()) {
            let mut later = later.clone();
            later.crls.clear();
            later.company.cas = later.company.cas.map(|cas| cas.without_lists());
            Arc::make_mut(&mut narrowed.company.also_required).push(later);
        }
        narrowed
    }

    /// This identity, which also refuses every certificate that counts as revoked for one of the `others`.
    pub(crate) fn with_revocations_of(self, others: [&Self; 2]) -> Self {
        others.iter().fold(self, |identity, other| identity.refusing(&other.revocations()))
    }

    /// This identity, marked as the result of a partial reload, which the log does not confirm.
    pub(crate) fn partial(mut self) -> Self {
        self.omits_files = true;
        self
    }

    /// This identity without the company's CAs that count as revoked for it.
    pub(crate) fn without_revoked_cas(mut self) -> Self {
        let revoked = &self.company.also_revoked;
        self.company.cas = self.company.cas.map(|cas| cas.without_revoked(|ca| revoked.names(ca)));
        self
    }

    /// Whether a node's chain is revoked by the company's lists in force, or by one that a partial reload has seen.
    pub(crate) fn revokes(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.company.cas.as_ref().is_some_and(|cas| cas.names_any(chain))
            || chain.iter().any(|certificate| self.company.also_revoked.names(certificate))
    }

    fn all_cas(&self) -> [BTreeSet<&[u8]>; 2] {
        let of_company = self.company.cas.as_ref().map_or(&[][..], CaBundle::cas);
        [&self.ca[..], of_company].map(|cas| cas.iter().map(AsRef::as_ref).collect())
    }

    /// The verifier of handshakes with an edge of this identity.
    #[cfg(test)]
    pub(crate) fn client_verifier(&self) -> Arc<dyn rustls::server::danger::ClientCertVerifier> {
        self.client_trust().expect("a usable trust").verifier()
    }
}
