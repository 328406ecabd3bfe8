//! Reads the CAs of a cluster's directory, and writes its files durably.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rcgen::{Issuer, KeyPair};

use super::inspect::read_text;
use super::{Authority, CertsError, ClusterCa, LEAF_LIFE, PemPair};

pub(super) const NEXT: &str = "next";

/// Exists once the new CAs issue all certificates.
pub(super) const ISSUING: &str = "next/issuing";

/// Exists once the removal of the old CAs has begun.
pub(super) const RETIRING: &str = "next/retiring";

pub(super) fn next_stem(stem: &str) -> String {
    format!("{NEXT}/{stem}")
}

/// The CAs of a bundle, the old one first.
pub(super) fn issuers(dir: &Path, stem: &str) -> Result<Vec<Issuer<'static, KeyPair>>, CertsError> {
    if dir.join(RETIRING).exists() {
        return Err(CertsError::Turn("retire"));
    }
    let keys = [stem.to_owned(), next_stem(stem)];
    let pairs = certificates(dir, stem)?.into_iter().zip(keys);
    let issuer = |(cert, stem): (String, String)| {
        let key = read_text(dir.join(stem + ".key"))?;
        PemPair { cert, key }.issuer()
    };
    pairs.map(issuer).collect()
}

/// The certificates of a bundle, each as PEM text.
pub(super) fn certificates(dir: &Path, stem: &str) -> Result<Vec<String>, CertsError> {
    let text = read_text(dir.join(format!("{stem}.pem")))?;
    Ok(blocks(&text, "CERTIFICATE"))
}

/// Reads the revocation lists of a CA.
pub(super) fn crls(dir: &Path, stem: &str) -> Result<Vec<String>, CertsError> {
    let text = read_text(dir.join(format!("{stem}.crl")))?;
    Ok(blocks(&text, "X509 CRL"))
}

/// The blocks of a PEM text with this label.
fn blocks(text: &str, label: &str) -> Vec<String> {
    let begin = format!("-----BEGIN {label}-----");
    let end = format!("-----END {label}-----");
    let mut found = Vec::new();
    let mut rest = text;
    while let Some((_, after)) = rest.split_once(&begin)
        && let Some((inside, after)) = after.split_once(&end)
    {
        found.push(format!("{begin}{inside}{end}\n"));
        rest = after;
    }
    found
}

pub(super) fn load(dir: &Path) -> Result<ClusterCa, CertsError> {
    let read = |name: &str| read_text(dir.join(name));
    let authority = |stem: &str| {
        let next = dir.join(ISSUING).exists() && dir.join(next_stem(stem) + ".key").exists();
        let of = if next { next_stem(stem) } else { stem.to_owned() };
        let first = certificates(dir, &of)?.into_iter().next();
        let none = || CertsError::Content(dir.join(format!("{of}.pem")));
        let pair = PemPair { cert: first.ok_or_else(none)?, key: read(&format!("{of}.key"))? };
        Authority::load(pair, read(&format!("{stem}.crl"))?)
    };

    let about = read("cluster.toml")?;
    let value = |key: &str| {
        let line = about.lines().find_map(|line| line.strip_prefix(key))?;
        line.trim_start().strip_prefix('=').map(|quoted| quoted.trim().trim_matches('"'))
    };
    let cluster = value("cluster_id").and_then(|id| id.parse().ok()).ok_or_else(|| CertsError::Read {
        path: dir.join("cluster.toml"),
        source: io::Error::new(io::ErrorKind::InvalidData, "it names no cluster_id"),
    })?;

    Ok(ClusterCa {
        cluster,
        label: value("label").unwrap_or_default().to_owned(),
        peer: authority("peer-ca")?,
        client: authority("client-ca")?,
        life: LEAF_LIFE,
    })
}

/// Relative path, content, and whether it is secret.
pub(super) type Plan = Vec<(PathBuf, String, bool)>;

pub(super) fn pair(plan: &mut Plan, stem: &str, pair: &PemPair) {
    plan.push((format!("{stem}.pem").into(), pair.cert.clone(), false));
    plan.push((format!("{stem}.key").into(), pair.key.clone(), true));
}

pub(super) fn stage(staging: &Path, plan: &Plan) -> Result<(), CertsError> {
    make_dir(staging)?;
    for (name, text, secret) in plan {
        let path = staging.join(name);
        if let Some(parent) = path.parent() {
            make_dir(parent)?;
        }
        write_new(&path, text, *secret).map_err(|error| CertsError::write(&path, error))?;
    }
    Ok(())
}

pub(super) fn make_dir(path: &Path) -> Result<(), CertsError> {
    DirBuilder::new().recursive(true).mode(0o755).create(path).map_err(|error| CertsError::write(path, error))
}

pub(super) fn write_new(path: &Path, text: &str, secret: bool) -> io::Result<()> {
    let mode = if secret { 0o600 } else { 0o644 };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// Replaces a file atomically.
pub(super) fn replace(path: &Path, text: &str, secret: bool) -> Result<(), CertsError> {
    let mut aside = path.as_os_str().to_owned();
    aside.push(".new");
    let aside = PathBuf::from(aside);
    let put = || {
        match fs::remove_file(&aside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        write_new(&aside, text, secret)?;
        fs::rename(&aside, path)
    };
    put().map_err(|error| CertsError::write(path, error))?;
    path.parent().map_or(Ok(()), sync_dir)
}

pub(super) fn sync_dir(path: &Path) -> Result<(), CertsError> {
    crate::os::naming::sync_names(path).map_err(|error| CertsError::write(path, error))
}
