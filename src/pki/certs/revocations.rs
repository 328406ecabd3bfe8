//! The certificates that revocation lists have named, apart from those lists.

use std::collections::BTreeSet;

use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use webpki::{BorrowedCertRevocationList, CertRevocationList, EndEntityCert};

/// Pairs of an issuer's name and a serial number.
type Serials = BTreeSet<(Vec<u8>, Vec<u8>)>;

/// What a listener refuses beside its lists in force. This only ever refuses a certificate, so no signature is checked.
#[derive(Clone, Debug, Default)]
pub(crate) struct Revocations {
    /// From the lists of the cluster's own CAs, which never take a revocation back. A shorter list is a stale one.
    own: Serials,
    /// From a company's lists, which may lift a hold. These last until a reload is taken whole.
    company: Serials,
}

impl Revocations {
    /// What these lists name. A malformed list names nothing.
    pub(crate) fn new(own: &[CertificateRevocationListDer<'_>], company: &[CertificateRevocationListDer<'_>]) -> Self {
        Self { own: serials(own), company: serials(company) }
    }

    /// Returns whether `other` has named anything new.
    pub(crate) fn add(&mut self, other: &Self) -> bool {
        let before = self.len();
        self.own.extend(other.own.iter().cloned());
        self.company.extend(other.company.iter().cloned());
        self.len() > before
    }

    /// The part that outlasts every reload.
    pub(crate) fn lasting(&self) -> Self {
        Self { own: self.own.clone(), company: Serials::new() }
    }

    fn len(&self) -> usize {
        self.own.len() + self.company.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn names(&self, certificate: &CertificateDer<'_>) -> bool {
        EndEntityCert::try_from(certificate).is_ok_and(|parsed| {
            let key = (parsed.issuer().to_vec(), parsed.serial().to_vec());
            self.own.contains(&key) || self.company.contains(&key)
        })
    }
}

fn serials(lists: &[CertificateRevocationListDer<'_>]) -> Serials {
    let mut all = Serials::new();
    for list in lists.iter().flat_map(|list| BorrowedCertRevocationList::from_der(list)) {
        let entries = list.into_iter().map_while(Result::ok);
        let serials: Vec<_> = entries.map(|entry| entry.serial_number.to_vec()).collect();
        let list = CertRevocationList::from(list);
        all.extend(serials.into_iter().map(|serial| (list.issuer().to_vec(), serial)));
    }
    all
}
