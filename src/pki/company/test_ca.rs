//! A company's CA for tests. It signs whatever it is asked for.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};

use super::{CaBundle, CompanyCertificate};
use crate::pki::certs::PemPair;

pub(crate) struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) pem: String,
    /// What follows a leaf in its chain.
    intermediates: String,
    pub(crate) serial: u64,
}

pub(crate) struct Request<'a> {
    ca: &'a TestCa,
    params: CertificateParams,
}

pub(crate) struct Leaf {
    pub(crate) cert: String,
    pub(crate) key: String,
    pub(crate) serial: u64,
}

fn next_serial() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn params(names: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::default();
    let name = |name: &&str| match name.parse() {
        Ok(address) => SanType::IpAddress(address),
        Err(_) if name.contains("://") => SanType::URI((*name).try_into().expect("ASCII")),
        Err(_) => SanType::DnsName((*name).try_into().expect("ASCII")),
    };
    params.subject_alt_names = names.iter().map(name).collect();
    params
}

impl TestCa {
    pub(crate) fn new(name: &str) -> Self {
        Self::below(None, name)
    }

    pub(crate) fn below(parent: Option<&Self>, name: &str) -> Self {
        Self::valid(parent, name, 0, 1 << 35)
    }

    /// A CA with these dates, in Unix time.
    pub(crate) fn valid(parent: Option<&Self>, name: &str, from: u64, until: u64) -> Self {
        let (mut params, key) = (params(&[]), KeyPair::generate().expect("a key"));
        let at = |seconds| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        (params.not_before, params.not_after) = (at(from), at(until));
        let serial = next_serial();
        params.serial_number = Some(serial.into());
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

        let signed = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        let pem = signed.expect("signed").pem();
        Self {
            issuer: Issuer::new(params, key),
            intermediates: parent.map_or(String::new(), |_| pem.clone()),
            pem,
            serial,
        }
    }

    /// A certificate by which this CA vouches for the key of another, whose name is `name`.
    pub(crate) fn cross_sign(&self, other: &Self, name: &str) -> String {
        let mut params = params(&[]);
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.signed_by(other.issuer.key(), &self.issuer).expect("signed").pem()
    }

    /// One of a cluster's own CAs, to sign what it never would.
    pub(crate) fn of_cluster(pair: &PemPair) -> Self {
        let key = KeyPair::from_pem(&pair.key).expect("a key");
        Self {
            issuer: Issuer::from_ca_cert_pem(&pair.cert, key).expect("a CA"),
            pem: pair.cert.clone(),
            intermediates: String::new(),
            serial: 0,
        }
    }

    pub(crate) fn leaf(&self, names: &[&str]) -> Request<'_> {
        let params = params(names);
        Request { ca: self, params }
    }

    pub(crate) fn issue(&self, names: &[&str]) -> Leaf {
        self.leaf(names).issue()
    }

    pub(crate) fn bundle(&self) -> CaBundle {
        CaBundle::from_pem(self.pem.as_bytes(), None).expect("a bundle")
    }

    pub(crate) fn bundle_with(&self, lists: &str) -> CaBundle {
        CaBundle::from_pem(self.pem.as_bytes(), Some(lists.as_bytes())).expect("a bundle")
    }

    /// A revocation list with these serial numbers.
    pub(crate) fn list(&self, revoked: &[u64]) -> String {
        let since = date_time_ymd(2020, 1, 1);
        let entry = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: since,
            reason_code: None,
            invalidity_date: None,
        };

        let list = CertificateRevocationListParams {
            this_update: since,
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).expect("signed").pem().expect("PEM")
    }
}

impl Request<'_> {
    /// Sets the dates, in Unix time.
    pub(crate) fn valid(mut self, from: u64, until: u64) -> Self {
        let at = |seconds| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        (self.params.not_before, self.params.not_after) = (at(from), at(until));
        self
    }

    pub(crate) fn expired(self) -> Self {
        self.valid(1_600_000_000, 1_600_003_600)
    }

    pub(crate) fn only_for(mut self, usage: ExtendedKeyUsagePurpose) -> Self {
        self.params.extended_key_usages = vec![usage];
        self
    }

    pub(crate) fn issue(mut self) -> Leaf {
        let (key, serial) = (KeyPair::generate().expect("a key"), next_serial());
        self.params.serial_number = Some(serial.into());
        let signed = self.params.signed_by(&key, &self.ca.issuer);
        Leaf { cert: signed.expect("signed").pem() + &self.ca.intermediates, key: key.serialize_pem(), serial }
    }
}

impl Leaf {
    pub(crate) fn without_intermediates(mut self) -> Self {
        let second = self.cert.find("\n-----BEGIN").expect("an intermediate");
        self.cert.truncate(second);
        self
    }

    pub(crate) fn certificate(&self) -> CompanyCertificate {
        CompanyCertificate::from_pem(self.cert.as_bytes(), self.key.as_bytes()).expect("a pair")
    }
}
