//! The certificates that revocation lists have named, apart from those lists.

use std::collections::BTreeSet;

use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use webpki::{BorrowedCertRevocationList, CertRevocationList, EndEntityCert};

/// Pairs of an issuer's name and a serial number. They only ever refuse a certificate, so no signature is checked.
#[derive(Debug, Default)]
pub(in crate::grpc) struct Revocations(BTreeSet<(Vec<u8>, Vec<u8>)>);

impl Revocations {
    /// Adds what these lists name. A malformed list names nothing.
    pub(super) fn add_lists<'a>(&mut self, lists: impl Iterator<Item = &'a CertificateRevocationListDer<'static>>) {
        for list in lists.flat_map(|list| BorrowedCertRevocationList::from_der(list)) {
            let entries = list.into_iter().map_while(Result::ok);
            let serials: Vec<_> = entries.map(|entry| entry.serial_number.to_vec()).collect();
            let list = CertRevocationList::from(list);
            self.0.extend(serials.into_iter().map(|serial| (list.issuer().to_vec(), serial)));
        }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn names(&self, certificate: &CertificateDer<'_>) -> bool {
        EndEntityCert::try_from(certificate)
            .is_ok_and(|parsed| self.0.contains(&(parsed.issuer().to_vec(), parsed.serial().to_vec())))
    }
}
