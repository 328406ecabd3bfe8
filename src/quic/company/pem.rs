//! PEM texts, with their origin for errors.

use std::fmt::Display;
use std::path::Path;

use rustls_pki_types::pem::PemObject;

use super::error::CompanyError;
use crate::quic::tls::pem_objects;

pub(super) struct Pem {
    from: String,
    text: Vec<u8>,
}

impl Pem {
    pub(super) fn new(from: &str, text: &[u8]) -> Self {
        // The parser would silently skip an object whose first line begins with a byte order mark. Joined files have
        // one for each part.
        let text = String::from_utf8_lossy(text).replace('\u{feff}', "");
        Self {
            from: from.to_owned(),
            text: text.into_bytes(),
        }
    }

    pub(super) fn read(path: &Path) -> Result<Self, CompanyError> {
        let from = path.display().to_string();
        match std::fs::read(path) {
            Ok(text) => Ok(Self::new(&from, &text)),
            Err(error) => Err(Self::new(&from, b"").error(format!("cannot read it: {error}"))),
        }
    }

    /// Everything of one kind; at least one.
    pub(super) fn all<T: PemObject>(&self, what: &str) -> Result<Vec<T>, CompanyError> {
        pem_objects(&self.text).map_err(|why| self.error(format!("no {what} in PEM form: {why}")))
    }

    pub(super) fn error(&self, why: impl Display) -> CompanyError {
        CompanyError::Source {
            from: self.from.clone(),
            why: why.to_string(),
        }
    }
}
