//! Rotates the CAs in a cluster's directory, and reissues certificates.
//!
//! While old and new CAs overlap, the directory `next` holds the new ones, and each bundle and list file
//! has the old CA's part first.

use std::fs;
use std::path::{Path, PathBuf};

use super::directory::{
    ISSUING, NEXT, Plan, RETIRING, certificates, crls, load, make_dir, next_stem, pair, replace, stage, sync_dir,
};
use super::inspect::{CertificateInfo, STEMS, read_text, show};
use super::{Authority, CertsError, ClusterCa, PemPair, first_crl, random_serial};
use crate::pki::identity::Role;
use data_encoding::HEXLOWER;

/// The state of a rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// There is one pair of CAs.
    Rest,
    /// `trust` was interrupted; repeating it finishes.
    Trusting,
    /// The bundles hold both pairs; the old one signed every certificate.
    Trusted,
    /// The new pair issues certificates; the old one signed these files.
    Issuing(Vec<PathBuf>),
    /// The new pair signed every certificate that is not revoked; the bundles hold both.
    Issued,
    /// `retire` was interrupted; repeating it finishes.
    Retiring,
}

/// The steps of a rotation, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(clap::ValueEnum))]
pub enum RotationStep {
    /// Create new CAs and trust both the old and the new.
    Trust,
    /// Renew every certificate that is not revoked with the new CAs, and with a new key.
    Issue,
    /// Trust only the new CAs.
    Retire,
}

/// The state of the rotation in a directory. Needs no private key.
///
/// # Errors
/// If a file cannot be read or has unexpected content.
pub fn rotation(dir: impl AsRef<Path>) -> Result<Rotation, CertsError> {
    let dir = dir.as_ref();
    let all = show(dir)?;
    if !dir.join(NEXT).is_dir() {
        return Ok(Rotation::Rest);
    }
    if dir.join(RETIRING).exists() {
        return Ok(Rotation::Retiring);
    }

    let mut lagging = Vec::new();
    for stem in STEMS {
        let next = certificates(dir, &next_stem(stem))?;
        let bundle = certificates(dir, stem)?;
        let lists = crls(dir, stem)?;
        if !next.iter().all(|new| bundle.contains(new)) || lists.len() != bundle.len() {
            return Ok(Rotation::Trusting);
        }

        let mut cas = all.iter().filter(|info| info.is_ca && info.ca == stem);
        let new = cas.next_back().map(|info| info.key_id.clone());
        let leaves = all.iter().filter(|info| !info.is_ca && info.ca == stem);
        // Retiring a CA drops its revocation list, so a certificate of an earlier CA may have been revoked.
        let valid = leaves.filter(|info| info.trusted && !info.revoked);
        let old = valid.filter(|info| Some(&info.signer) != new.as_ref());
        lagging.extend(old.map(|info| info.file.clone()));
    }

    Ok(match dir.join(ISSUING).exists() {
        false => Rotation::Trusted,
        true if lagging.is_empty() => Rotation::Issued,
        true => Rotation::Issuing(lagging),
    })
}

/// Takes a step, or finishes an interrupted one. Returns the changed files; none if it was done already.
///
/// # Errors
/// If another step comes first, which the error names.
pub fn rotate(dir: impl AsRef<Path>, step: RotationStep, days: u32) -> Result<Vec<PathBuf>, CertsError> {
    use Rotation::{Issued, Issuing, Rest, Retiring, Trusted, Trusting};
    let dir = dir.as_ref();
    match (step, rotation(dir)?) {
        (RotationStep::Trust, Rest | Trusting) => trust(dir),
        (RotationStep::Trust, Trusted) | (RotationStep::Issue, Issued) => Ok(Vec::new()),
        (RotationStep::Trust, Issuing(_)) => Err(CertsError::Turn("issue")),
        (RotationStep::Trust, Issued) => Err(CertsError::Turn("retire")),
        (RotationStep::Issue, Trusted | Issuing(_)) => issue(dir, days),
        (RotationStep::Issue | RotationStep::Retire, Rest | Trusting) => Err(CertsError::Turn("trust")),
        (RotationStep::Retire, Trusted) => Err(CertsError::Turn("issue")),
        (RotationStep::Retire, Issuing(files)) => Err(CertsError::Lagging(files)),
        (RotationStep::Retire, Issued | Retiring) => retire(dir),
        (_, Retiring) => Err(CertsError::Turn("retire")),
    }
}

fn trust(dir: &Path) -> Result<Vec<PathBuf>, CertsError> {
    // Fails early if a key of the old pair is missing, which later steps need.
    let label = load(dir)?.label().to_owned();
    if !dir.join(NEXT).is_dir() {
        make_next(dir, &label)?;
    }

    let mut files = Vec::new();
    for stem in STEMS {
        let new = PemPair {
            cert: certificates(dir, &next_stem(stem))?.concat(),
            key: read_text(dir.join(next_stem(stem) + ".key"))?,
        };
        let pem = dir.join(format!("{stem}.pem"));
        let crl = dir.join(format!("{stem}.crl"));
        let bundle = certificates(dir, stem)?;
        let lists = crls(dir, stem)?;

        // The list first: rustls refuses the certificates of a CA without one.
        if lists.len() < 2 {
            let list = first_crl(&new.issuer()?)?;
            replace(&crl, &(lists.concat() + &list), false)?;
        }
        if !bundle.contains(&new.cert) {
            replace(&pem, &(bundle.concat() + &new.cert), false)?;
        }
        files.extend([crl, pem]);
    }

    Ok(files)
}

/// Creates the new pair atomically.
fn make_next(dir: &Path, label: &str) -> Result<(), CertsError> {
    // Revocation lists are looked up by the CA's name, so the new name must differ.
    let mark: String = HEXLOWER.encode(random_serial()?.as_ref()).chars().take(8).collect();
    let aside = dir.join(format!(".{NEXT}-{mark}"));
    let mut plan = Plan::new();
    for (stem, kind) in [("peer-ca", "peer"), ("client-ca", "client")] {
        let authority = Authority::generate(&format!("{label} {kind} CA {mark}"))?;
        pair(&mut plan, stem, &authority.pair);
    }
    stage(&aside, &plan)?;
    rename(&aside, &dir.join(NEXT))?;
    sync_dir(dir)
}

fn issue(dir: &Path, days: u32) -> Result<Vec<PathBuf>, CertsError> {
    mark(dir, ISSUING)?;
    let Rotation::Issuing(lagging) = rotation(dir)? else {
        return Ok(Vec::new());
    };
    let all = show(dir)?;
    let old: Vec<_> = all.iter().filter(|info| lagging.contains(&info.file) && !info.is_ca).collect();
    reissue(dir, &load(dir)?.days(days)?, &old)
}

fn retire(dir: &Path) -> Result<Vec<PathBuf>, CertsError> {
    mark(dir, RETIRING)?;
    let mut files = Vec::new();
    for stem in STEMS {
        let pem = dir.join(format!("{stem}.pem"));
        let crl = dir.join(format!("{stem}.crl"));
        let last = |path: &PathBuf, all: Vec<String>| {
            let last = all.into_iter().last();
            last.ok_or_else(|| CertsError::Content(path.clone()))
        };
        let new = last(&pem, certificates(dir, stem)?)?;
        let list = last(&crl, crls(dir, stem)?)?;

        // The bundle first, so that each of its CAs has a list.
        replace(&pem, &new, false)?;
        replace(&crl, &list, false)?;

        let key = dir.join(format!("{stem}.key"));
        let next = dir.join(next_stem(stem) + ".key");
        if next.exists() {
            keep_old(dir, &key, &format!("{stem}-{}", short_name(&key)?))?;
            rename(&next, &key)?;
        }
        files.extend([pem, crl]);
    }

    let next = dir.join(NEXT);
    fs::remove_dir_all(&next).map_err(|error| CertsError::write(&next, error))?;
    sync_dir(dir)?;
    Ok(files)
}

/// Reissues certificates for the same holders with new keys. The old keys move to `old`.
pub(super) fn reissue(dir: &Path, ca: &ClusterCa, old: &[&CertificateInfo]) -> Result<Vec<PathBuf>, CertsError> {
    let mut files = Vec::new();
    for info in old {
        let pair = match &info.role {
            Some(Role::Peer(node)) => ca.issue_peer(*node)?,
            Some(Role::Edge(node)) => ca.issue_edge(*node, &info.hosts)?,
            Some(Role::Client(role, name)) => ca.issue_client(*role, name)?,
            None => return Err(CertsError::Content(dir.join(&info.file))),
        };

        let cert = dir.join(&info.file);
        let key = cert.with_extension("key");
        if key.exists() {
            let stem = info.file.with_extension("");
            keep_old(dir, &key, &format!("{}-{}", stem.display(), info.serial))?;
        }

        // After an interruption here the old certificate is still there, so the step is repeated.
        replace(&key, &pair.key, true)?;
        replace(&cert, &pair.cert, false)?;
        files.extend([cert, key]);
    }

    Ok(files)
}

/// Keeps a copy of a key that is about to be replaced.
fn keep_old(dir: &Path, key: &Path, name: &str) -> Result<(), CertsError> {
    let path = dir.join("old").join(format!("{name}.key"));
    if let Some(parent) = path.parent() {
        make_dir(parent)?;
    }
    match fs::hard_link(key, &path) {
        // The file system has no links.
        Err(_) if path.symlink_metadata().is_err() => replace(&path, &read_text(key.to_owned())?, true),
        // An interrupted step may have kept it already.
        _ => Ok(()),
    }
}

fn short_name(key: &Path) -> Result<String, CertsError> {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, read_text(key.to_owned())?.as_bytes());
    Ok(HEXLOWER.encode(digest.as_ref()).chars().take(8).collect())
}

fn mark(dir: &Path, name: &str) -> Result<(), CertsError> {
    replace(&dir.join(name), "", false)
}

fn rename(from: &Path, to: &Path) -> Result<(), CertsError> {
    fs::rename(from, to).map_err(|error| CertsError::write(to, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::certs::{InitOptions, LEAF_DAYS, Revoke, add_client, init, renew, revoke};
    use crate::pki::identity::ClientRole;

    #[test]
    fn revoked_certificates_are_not_reissued_and_do_not_block_the_rotation() {
        let dir = tempfile::tempdir().expect("directory");
        let options = InitOptions { label: "test".to_owned(), nodes: vec![1, 2], hosts: Vec::new(), days: LEAF_DAYS };
        init(&dir, &options).expect("certificates");
        for name in ["gone", "back"] {
            add_client(&dir, ClientRole::Reader, name, LEAF_DAYS).expect("client");
            revoke(&dir, &Revoke::Client(name.to_owned())).expect("revoked");
        }
        revoke(&dir, &Revoke::Node(2)).expect("revoked");
        // An explicit renewal readmits a client.
        renew(&dir, &[], &["back".to_owned()], LEAF_DAYS).expect("renewed");

        for _ in 0..2 {
            rotate(&dir, RotationStep::Trust, LEAF_DAYS).expect("trusted");
            let issued = rotate(&dir, RotationStep::Issue, LEAF_DAYS).expect("issued");
            let mut names: Vec<_> = issued.iter().filter_map(|path| path.strip_prefix(&dir).ok()).collect();
            names.retain(|name| name.extension().is_some_and(|extension| extension == "pem"));
            names.sort();
            let wanted = ["clients/back.pem", "clients/operator.pem", "node-1/edge.pem", "node-1/peer.pem"];
            assert_eq!(names, wanted.map(Path::new));
            rotate(&dir, RotationStep::Retire, LEAF_DAYS).expect("retired");
        }

        let all = show(&dir).expect("readable");
        let trusted = |name: &str| all.iter().any(|info| info.file == Path::new(name) && info.trusted);
        assert!(trusted("clients/back.pem") && !trusted("clients/gone.pem"));
    }
}
