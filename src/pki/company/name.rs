//! The names that an operator states. They mean something only in a certificate that a company's CA has signed.

use std::fmt;
use std::str::FromStr;

use rustls_pki_types::{CertificateDer, DnsName};

use super::error::CompanyError;
use super::verifier::refusal;
use crate::types::NodeId;

/// The placeholders, each with what is added to its number to give the node's id.
const PLACEHOLDERS: [(&str, u64); 2] = [("{id}", 0), ("{ordinal}", 1)];
/// A message shows at most this many names of a certificate, since a stranger may have chosen them.
const SHOWN_NAMES: usize = 8;

/// A DNS or URI name among the subject alternative names of a certificate, such as `billing.example.org` or
/// `spiffe://example.org/ns/prod/sa/billing`.
///
/// Names match exactly, DNS names ignoring case. `*.example.org` matches only a certificate with that very wildcard.
///
/// A CA with name constraints for URIs cannot be used with URI names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StatedName {
    /// A DNS name is in lower case.
    text: String,
    is_uri: bool,
}

impl StatedName {
    fn dns(text: &str) -> Self {
        Self { text: text.to_ascii_lowercase(), is_uri: false }
    }

    fn uri(text: &str) -> Self {
        Self { text: text.to_owned(), is_uri: true }
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        if text.contains(['{', '}']) {
            return Err("only the name of peers has a placeholder, either {id} or {ordinal}, once");
        }
        if text.to_ascii_lowercase().starts_with("conveyor-raft://") {
            return Err("this form counts only under the cluster's own CAs");
        }

        if text.contains("://") || text.starts_with("urn:") {
            let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic());
            if is_plain && text.starts_with(char::is_alphabetic) && !text.ends_with("://") {
                return Ok(Self::uri(text));
            }
        }

        let host = text.strip_suffix('.').unwrap_or(text);
        match DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)) {
            Ok(_) => Ok(Self::dns(host)),
            Err(_) => Err("write a DNS name without a port, or a URI such as spiffe://example.org/shop"),
        }
    }

    /// Checks that a certificate has this name.
    pub(crate) fn check(&self, leaf: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let found = names_in(leaf);
        if found.contains(self) { Ok(()) } else { Err(refusal(Self::mismatch(&format!("the name {self}"), &found))) }
    }

    /// Says what was expected, and which names were found.
    pub(crate) fn mismatch(expected: &str, found: &[Self]) -> String {
        let shown: Vec<_> = found.iter().take(SHOWN_NAMES).map(|name| name.text.escape_debug().to_string()).collect();
        let found = match found.len() {
            0 => "no DNS or URI name (a common name does not count)".to_owned(),
            1..=SHOWN_NAMES => shown.join(", "),
            all => format!("{} and {} more", shown.join(", "), all - SHOWN_NAMES),
        };
        format!("expected {expected}, found {found}")
    }
}

impl FromStr for StatedName {
    type Err = CompanyError;

    fn from_str(text: &str) -> Result<Self, CompanyError> {
        Self::parse(text.trim()).map_err(|why| malformed(text, why))
    }
}

impl fmt::Display for StatedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn malformed(name: &str, why: &'static str) -> CompanyError {
    let name = name.to_owned();
    CompanyError::Name { name, why }
}

/// The DNS and URI names of a certificate, each once. This verifies nothing.
pub(crate) fn names_in(leaf: &CertificateDer<'_>) -> Vec<StatedName> {
    let Ok(parsed) = webpki::EndEntityCert::try_from(leaf) else {
        return Vec::new();
    };
    let dns = parsed.valid_dns_names().map(StatedName::dns);
    let uris = parsed.valid_uri_names().map(StatedName::uri);
    let mut names: Vec<_> = dns.chain(uris).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// The name by which the nodes of a cluster know each other: a [`StatedName`] with at most one placeholder. No
/// certificate outside the cluster may have it.
///
/// `{id}` stands for the node's id, as in `raft-{id}.example.org`. `{ordinal}` stands for the id minus one, as in
/// `shop-{ordinal}.shop.prod.svc`. **Without a placeholder, each holder of the name can act as any node.**
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerName {
    /// The name with the placeholder still in it.
    pattern: StatedName,
    placeholder: Option<(&'static str, u64)>,
}

impl PeerName {
    /// The name of a node. No node has the id 0.
    fn of(&self, node: NodeId) -> Option<StatedName> {
        let mut name = (node > 0).then(|| self.pattern.clone())?;
        if let Some((placeholder, offset)) = self.placeholder {
            name.text = name.text.replace(placeholder, &(node - offset).to_string());
        }
        Some(name)
    }

    /// Whether this is the name of any node.
    pub(crate) fn fits(&self, name: &StatedName) -> bool {
        let node = || {
            let Some((placeholder, offset)) = self.placeholder else {
                return Some(1);
            };
            let (before, after) = self.pattern.text.split_once(placeholder)?;
            let number = name.text.strip_prefix(before)?.strip_suffix(after)?;
            number.parse::<u64>().ok()?.checked_add(offset)
        };
        // The way back rules out leading zeros, signs, and a name of the other kind.
        node().and_then(|node| self.of(node)).as_ref() == Some(name)
    }

    /// Checks that a certificate has the name of `node`, or of any node while that is not known.
    pub(crate) fn check(&self, leaf: &CertificateDer<'_>, node: Option<NodeId>) -> Result<(), rustls::Error> {
        if let Some(node) = node {
            let name = self.of(node);
            return name.ok_or_else(|| refusal("no node has the id 0"))?.check(leaf);
        }
        let found = names_in(leaf);
        if found.iter().any(|name| self.fits(name)) {
            Ok(())
        } else {
            let expected = format!("the name {self}");
            Err(refusal(StatedName::mismatch(&expected, &found)))
        }
    }
}

impl FromStr for PeerName {
    type Err = CompanyError;

    fn from_str(text: &str) -> Result<Self, CompanyError> {
        let text = text.trim();
        let placeholder = PLACEHOLDERS.into_iter().find(|(name, _)| text.contains(name));
        let example = placeholder.map_or(text.to_owned(), |(name, _)| text.replacen(name, "1", 1));
        let example = StatedName::parse(&example).map_err(|why| malformed(text, why))?;
        let pattern = if example.is_uri { StatedName::uri(text) } else { StatedName::dns(text.trim_end_matches('.')) };
        Ok(Self { pattern, placeholder })
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pattern.fmt(f)
    }
}
