//! Certificates with any contents, signed by a CA of the crate.

use std::time::{Duration, SystemTime};

use conveyor_raft::quic::certs::PemPair;
use conveyor_raft::types::{ClusterId, NodeId};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};

pub(crate) const DAY: u64 = 24 * 60 * 60;

/// Which extended key usages a certificate states.
pub(crate) use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

pub(crate) type Ca = Issuer<'static, KeyPair>;

pub(crate) fn ca_of(pair: &PemPair) -> Ca {
    let key = KeyPair::from_pem(&pair.key).expect("key");
    Issuer::from_ca_cert_pem(&pair.cert, key).expect("CA")
}

/// A certificate to be made.
pub(crate) struct Leaf {
    pub(crate) uris: Vec<String>,
    pub(crate) dns: Vec<String>,
    pub(crate) usages: Vec<ExtendedKeyUsagePurpose>,
    /// The start and the end of its validity, in days from now.
    pub(crate) valid: (i64, i64),
    pub(crate) serial: u64,
}

pub(crate) fn peer_uri(cluster: ClusterId, node: NodeId) -> String {
    format!("conveyor-raft://{cluster}/peer/{node}")
}

pub(crate) fn peer_name(cluster: ClusterId, node: NodeId) -> String {
    format!("n{node}.{cluster}.peer.conveyor-raft.internal")
}

impl Leaf {
    /// A good peer certificate.
    pub(crate) fn peer(cluster: ClusterId, node: NodeId) -> Self {
        Self {
            uris: vec![peer_uri(cluster, node)],
            dns: vec![peer_name(cluster, node)],
            usages: vec![ServerAuth, ClientAuth],
            valid: (-1, 30),
            serial: 77,
        }
    }

    fn params(&self) -> CertificateParams {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("clock").as_secs() as i64;
        let at = |days: i64| {
            let seconds = now + days * DAY as i64;
            date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds as u64)
        };
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "leaf");
        (params.not_before, params.not_after) = (at(self.valid.0), at(self.valid.1));
        params.serial_number = Some(SerialNumber::from(self.serial));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = self.usages.clone();
        for uri in &self.uris {
            let uri = uri.as_str().try_into().expect("ascii");
            params.subject_alt_names.push(SanType::URI(uri));
        }
        for dns in &self.dns {
            let dns = dns.as_str().try_into().expect("ascii");
            params.subject_alt_names.push(SanType::DnsName(dns));
        }
        params
    }

    pub(crate) fn signed_by(&self, ca: &Ca) -> PemPair {
        Self::sign(&self.params(), ca)
    }

    /// Signs a certificate that expires after `seconds`.
    pub(crate) fn signed_for(&self, ca: &Ca, seconds: u64) -> PemPair {
        let mut params = self.params();
        // `not_before` is whole days ago.
        let days = Duration::from_secs(self.valid.0.unsigned_abs() * DAY);
        params.not_after = params.not_before + days + Duration::from_secs(seconds);
        Self::sign(&params, ca)
    }

    fn sign(params: &CertificateParams, ca: &Ca) -> PemPair {
        let key = KeyPair::generate().expect("key");
        let cert = params.signed_by(&key, ca).expect("signed");
        PemPair { cert: cert.pem(), key: key.serialize_pem() }
    }

    pub(crate) fn self_signed(&self) -> PemPair {
        let key = KeyPair::generate().expect("key");
        let mut params = self.params();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let cert = params.self_signed(&key).expect("signed");
        PemPair { cert: cert.pem(), key: key.serialize_pem() }
    }
}

/// A revocation list that names one serial number.
pub(crate) fn crl(ca: &Ca, revoked: u64) -> String {
    let then = date_time_ymd(2020, 1, 1);
    let params = CertificateRevocationListParams {
        this_update: then,
        next_update: date_time_ymd(2100, 1, 1),
        crl_number: SerialNumber::from(2u64),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SerialNumber::from(revoked),
            revocation_time: then,
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    params.signed_by(ca).expect("signed").pem().expect("pem")
}
