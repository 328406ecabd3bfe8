//! PEM texts, with their origin for errors.

use std::fmt::Display;
use std::path::Path;

use rustls_pki_types::pem::PemObject;

use super::error::CompanyError;
use crate::pki::tls::pem_objects;

#[derive(PartialEq, Eq)]
pub(super) struct Pem {
    from: String,
    text: Vec<u8>,
}

impl Pem {
    pub(super) fn new(from: &str, text: &[u8]) -> Self {
        // The parser would silently skip an object whose first line begins with a byte order mark. Joined files have
        // one for each part.
        let text = String::from_utf8_lossy(text).replace('\u{feff}', "");
        Self { from: from.to_owned(), text: text.into_bytes() }
    }

    pub(super) fn read(path: &Path) -> Result<Self, CompanyError> {
        let from = path.display().to_string();
        match std::fs::read(path) {
            Ok(text) => Ok(Self::new(&from, &text)),
            Err(error) => Err(Self::new(&from, b"").error(format!("cannot read it: {error}"))),
        }
    }

    /// The same with a line break between texts that were joined without one, as `cat` joins those of Vault. The parser
    /// would silently skip the second text.
    pub(super) fn separated(&self) -> Self {
        let mut text = Vec::new();
        for line in String::from_utf8_lossy(&self.text).split_inclusive(['\n', '\r']) {
            match line.find("-----BEGIN ").map(|at| line.split_at(at)) {
                // A text that is commented out must stay so.
                Some((end, begin)) if end.starts_with("-----END ") && end.trim_end().ends_with("-----") => {
                    text.extend([end, "\n", begin].concat().bytes());
                }
                _ => text.extend(line.bytes()),
            }
        }
        let from = self.from.clone();
        Self { from, text }
    }

    /// The warning that this is read without being [`separated`](Self::separated).
    pub(super) fn skipped(&self, why: impl Display) -> String {
        let from = &self.from;
        format!("{from}: a PEM text that follows another without a line break is ignored: {why}")
    }

    /// The warning that a certificate of this text is indented, and so does not count.
    pub(super) fn indented(&self) -> Option<String> {
        indented(&self.from, &self.text)
    }

    /// Everything of one kind; at least one.
    pub(super) fn all<T: PemObject>(&self, what: &str) -> Result<Vec<T>, CompanyError> {
        pem_objects(&self.text).map_err(|why| self.error(format!("no {what} in PEM form: {why}")))
    }

    pub(super) fn error(&self, why: impl Display) -> CompanyError {
        CompanyError::Source { from: self.from.clone(), why: why.to_string() }
    }
}

/// The revocation lists that can be read in a file, whatever else is wrong with it.
#[cfg(feature = "server")]
pub(crate) fn readable_lists(path: &Path) -> Vec<rustls_pki_types::CertificateRevocationListDer<'static>> {
    let text = Pem::read(path).map(|pem| pem.separated().text).unwrap_or_default();
    PemObject::pem_slice_iter(&text).map_while(Result::ok).collect()
}

/// The warning about joined or indented texts among the cluster's own CAs. They do not count, since such a CA can
/// issue any identity.
pub(crate) fn skipped_own_cas(from: &str, text: &[u8]) -> Option<String> {
    let pem = Pem::new(from, text);
    let joined = (pem.separated() != pem).then(|| pem.skipped("add the line break if that CA is the cluster's own"));
    joined.or_else(|| indented(from, text))
}

/// The warning about a certificate that the parser skips, because its first line does not begin with the dashes.
fn indented(from: &str, text: &[u8]) -> Option<String> {
    let is_blank = |char: char| char.is_whitespace() || char == '\u{feff}';
    let is_indented =
        |line: &str| line.starts_with(is_blank) && line.trim_matches(is_blank) == "-----BEGIN CERTIFICATE-----";

    let has_one = String::from_utf8_lossy(text).split(['\n', '\r']).any(is_indented);
    has_one
        .then(|| format!("{from}: a certificate is ignored, since spaces or a byte order mark precede its first line"))
}
