//! Certificate revocation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use rcgen::{
    CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls_pki_types::CertificateRevocationListDer;
use rustls_pki_types::pem::PemObject;

use super::directory::{crls, issuers, replace};
use super::inspect::{CertificateInfo, STEMS, names, plain, revoked, show};
use super::{BACKDATE, CertsError, LEAF_LIFE, since_epoch};
use crate::pki::identity::Role;
use crate::types::NodeId;

/// The certificates to revoke.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Revoke {
    /// Both certificates of a node, and earlier ones that were renewed.
    Node(NodeId),
    /// The certificate of a client, by its name, and earlier ones that were renewed.
    Client(String),
    /// The certificate with this serial number in hexadecimal, even if it is not in the directory.
    Serial(String),
}

/// The result of [`revoke`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevokeReport {
    /// The revoked serial numbers, and their holders if known.
    pub serials: Vec<(String, Option<String>)>,
    /// The changed lists; none if all were revoked already.
    pub files: Vec<PathBuf>,
}

/// Adds certificates to the revocation list of their CA.
///
/// # Errors
/// If there is no such certificate, if it is a CA's, or if the directory lacks a CA's key.
pub fn revoke(dir: impl AsRef<Path>, whom: &Revoke) -> Result<RevokeReport, CertsError> {
    let dir = dir.as_ref();
    let found = find(dir, &show(dir)?, whom)?;
    let mut files = Vec::new();
    for stem in STEMS {
        let of_stem = found.iter().filter(|(of, ..)| of.is_none_or(|of| of == stem));
        let mut new: Vec<_> = of_stem.map(|(_, serial, _)| serial.clone()).collect();
        let before = revoked(dir, stem)?;
        new.retain(|serial| !before.contains(serial));
        if !new.is_empty() {
            files.push(extend(dir, stem, &new)?);
        }
    }
    let serials = found.into_iter().map(|(_, serial, who)| (serial, who));
    Ok(RevokeReport { serials: serials.collect(), files })
}

/// CA, serial number and holder. An unknown serial number may belong to either CA; since numbers are
/// random, both lists can name it.
type Found = (Option<&'static str>, String, Option<String>);

fn find(dir: &Path, all: &[CertificateInfo], whom: &Revoke) -> Result<Vec<Found>, CertsError> {
    let is_meant = |info: &&CertificateInfo| match (whom, &info.role) {
        (Revoke::Node(node), Some(Role::Peer(of) | Role::Edge(of))) => of == node,
        (Revoke::Client(name), Some(Role::Client(_, of))) => of == name,
        (Revoke::Serial(serial), _) => normal(serial).is_some_and(|normalized| normalized == info.serial),
        _ => false,
    };
    let found: Vec<_> = all.iter().filter(is_meant).collect();
    if let Some(ca) = found.iter().find(|info| info.is_ca) {
        return Err(CertsError::RevokeCa(ca.who.clone()));
    }

    if !found.is_empty() {
        let mut told = Vec::new();
        for info in found {
            let before = match whom {
                Revoke::Serial(_) => Vec::new(),
                Revoke::Node(_) | Revoke::Client(_) => renewed(dir, &info.file)?,
            };
            let serials = before.into_iter().chain([info.serial.clone()]);
            told.extend(serials.map(|serial| (Some(info.ca), serial, Some(info.who.clone()))));
        }
        return Ok(told);
    }

    match whom {
        Revoke::Node(node) => Err(CertsError::NoCertificate(format!("node {node}"))),
        Revoke::Client(name) => Err(CertsError::NoCertificate(format!("client {name}"))),
        Revoke::Serial(text) => match normal(text) {
            Some(serial) => Ok(vec![(None, serial, None)]),
            None => Err(CertsError::Serial(text.clone())),
        },
    }
}

/// Serial numbers of earlier certificates of this file, which remain valid until they expire. Their keys
/// in `old` are named by them.
fn renewed(dir: &Path, file: &Path) -> Result<Vec<String>, CertsError> {
    let stem = dir.join("old").join(file.with_extension(""));
    let name = stem.file_name().and_then(|name| name.to_str());
    let (Some(folder), Some(name)) = (stem.parent().filter(|folder| folder.is_dir()), name) else {
        return Ok(Vec::new());
    };
    let prefix = format!("{name}-");
    let serial = |key: &String| normal(key.strip_prefix(&prefix)?.strip_suffix(".key")?);
    Ok(names(folder)?.iter().filter_map(serial).collect())
}

/// The canonical form of a serial number (RFC 5280, section 4.1.2.2).
fn normal(text: &str) -> Option<String> {
    let digits: String = text.chars().filter(|c| *c != ':').collect();
    let digits = digits.to_ascii_lowercase();
    let hexadecimal = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !hexadecimal || !digits.len().is_multiple_of(2) || !(2..=40).contains(&digits.len()) {
        return None;
    }
    let digits = match digits.strip_prefix("00") {
        Some(rest) if !rest.is_empty() => rest.to_owned(),
        _ => digits,
    };
    Some(digits)
}

/// Extends the lists of every CA of the kind: while two overlap, either may have signed a certificate.
fn extend(dir: &Path, stem: &str, new: &[String]) -> Result<PathBuf, CertsError> {
    let path = dir.join(format!("{stem}.crl"));
    let lists = crls(dir, stem)?;
    let mut text = String::new();
    for (nth, issuer) in issuers(dir, stem)?.iter().enumerate() {
        let before = lists.get(nth).map(String::as_str).unwrap_or_default();
        let list = extended(before, new).ok_or_else(|| CertsError::Content(path.clone()))?;
        text.push_str(&list.signed_by(issuer)?.pem()?);
    }
    replace(&path, &text, false)?;
    Ok(path)
}

/// The list of a new CA. Every CA needs one: where lists are checked, rustls refuses the certificates of a CA
/// without.
pub(super) fn first_crl(issuer: &Issuer<'_, KeyPair>) -> Result<String, CertsError> {
    let list = list(0, Vec::new());
    Ok(list.signed_by(issuer)?.pem()?)
}

fn list(number: u64, revoked_certs: Vec<RevokedCertParams>) -> CertificateRevocationListParams {
    let epoch = date_time_ymd(1970, 1, 1);
    let now = since_epoch();
    CertificateRevocationListParams {
        // A clock that is not set may begin at 1970, and rustls refuses earlier dates.
        this_update: epoch + now.saturating_sub(BACKDATE),
        next_update: epoch + now + LEAF_LIFE,
        crl_number: SerialNumber::from(number + 1),
        issuing_distribution_point: None,
        revoked_certs,
        key_identifier_method: KeyIdMethod::Sha256,
    }
}

/// A CA's list with these numbers added, or its first one.
fn extended(before: &str, new: &[String]) -> Option<CertificateRevocationListParams> {
    let epoch = date_time_ymd(1970, 1, 1);
    let mut revoked_certs = Vec::new();
    let mut number = 0_u64;
    let mut entry = |serial: &[u8], since| {
        revoked_certs.push(RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: epoch + since,
            reason_code: None,
            invalidity_date: None,
        });
    };

    if !before.is_empty() {
        let der = CertificateRevocationListDer::from_pem_slice(before.as_bytes()).ok()?;
        let (_, list) = x509_parser::parse_x509_crl(&der).ok()?;
        let known = list.crl_number().and_then(|number| number.try_into().ok());
        number = known.unwrap_or(0);
        for one in list.iter_revoked_certificates() {
            let since = u64::try_from(one.revocation_date.timestamp()).ok()?;
            entry(plain(one.raw_serial()), Duration::from_secs(since));
        }
    }

    for serial in new {
        entry(&HEXLOWER_PERMISSIVE.decode(serial.as_bytes()).ok()?, since_epoch());
    }
    Some(list(number, revoked_certs))
}
