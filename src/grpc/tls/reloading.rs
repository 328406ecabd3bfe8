//! A client's certificates, read again for each new connection.

use std::fmt;
use std::sync::{Arc, Mutex};

use rustls_pki_types::UnixTime;

use super::{ClientTls, EdgeIdentity};
use crate::concurrency::lock;
use crate::pki::tls::{Clock, validity};

/// Shared by all clones of an identity.
#[derive(Clone)]
pub(super) struct Reloading(Arc<Mutex<State>>);

struct State {
    load: Box<dyn Fn() -> Result<EdgeIdentity, String> + Send>,
    /// The identity with the certificate to fall back to.
    previous: EdgeIdentity,
    /// What was last usable, after the first load.
    latest: Option<ClientTls>,
    /// When the certificate of `latest` and its issuer's have both begun.
    begins: Option<UnixTime>,
    /// Each run of failures is logged once.
    is_failing: bool,
}

impl EdgeIdentity {
    /// The identity of a client whose certificates are renewed while it runs.
    ///
    /// `load` is called now, and on a thread of the runtime for each new connection. It must make the whole identity.
    /// If it fails later, as while files are being replaced, the last usable identity is presented. While the new
    /// certificate or its issuer's has not begun, the old one is presented to a server that refuses the new one, and
    /// the new CAs and lists count. A node does not call `load`: see `Edge::reload`.
    ///
    /// ```no_run
    /// use conveyor_raft::grpc::{EdgeIdentity, ExpectedServer};
    /// use conveyor_raft::quic::KeyAccess;
    /// use conveyor_raft::quic::company::{CaBundle, CompanyCertificate, CompanyError};
    ///
    /// let identity = EdgeIdentity::reloading(|| {
    ///     let certificate = CompanyCertificate::load("tls.crt", "tls.key", KeyAccess::Group)?;
    ///     let identity = EdgeIdentity::from_company(certificate, CaBundle::load("ca.crt", None)?);
    ///     Ok::<_, CompanyError>(identity.expecting_server(ExpectedServer::DialledHost))
    /// })?;
    /// # Ok::<(), CompanyError>(())
    /// ```
    ///
    /// # Errors
    /// That of the first call of `load`.
    pub fn reloading<E: fmt::Display>(load: impl Fn() -> Result<Self, E> + Send + 'static) -> Result<Self, E> {
        let mut first = load()?;
        let load = move || load().map_err(|error| error.to_string());
        first.reloading = Some(Reloading(Arc::new(Mutex::new(State {
            load: Box::new(load),
            previous: first.clone(),
            latest: None,
            begins: None,
            is_failing: false,
        }))));
        Ok(first)
    }

    /// When the certificate and its issuer's have both begun.
    fn begins(&self) -> Option<UnixTime> {
        self.presented_chain().iter().take(2).filter_map(validity).map(|(from, _)| from).max()
    }

    /// The issuer may be a root, whose end does not count.
    fn is_valid_at(&self, now: UnixTime) -> bool {
        let dates = self.presented_chain().first().and_then(validity);
        self.begins() <= Some(now) && dates.is_some_and(|(_, until)| now <= until)
    }
}

impl State {
    fn renew(&mut self, now: UnixTime) -> Result<ClientTls, String> {
        let mut new = (self.load)()?;
        let old = &self.previous;
        let mut tls = new.client().map_err(|error| error.to_string())?;
        self.begins = new.begins();
        // The issuer's clock may be ahead. But this one may be behind, and the old certificate revoked, so the
        // server decides.
        if self.begins > Some(now) && old.is_valid_at(now) {
            new.company.certificate.clone_from(&old.company.certificate);
            if old.company.certificate.is_none() {
                let (chain, key) = old.presented();
                (new.chain, new.key) = (chain, key.into());
            }
            tls.fallback = new.client().ok().map(|old| old.config);
        }
        self.previous = new;
        Ok(tls)
    }
}

impl ClientTls {
    /// The settings for a connection that begins now. A channel reconnects by itself, so this is asked at each dial.
    pub(in crate::grpc) fn renewed(self) -> Self {
        let Some(Reloading(state)) = self.reloading.clone() else {
            return self;
        };

        let mut state = lock(&state);
        let now = Clock::system().now();
        let loaded = state.renew(now);
        let was_failing = std::mem::replace(&mut state.is_failing, loaded.is_err());
        match loaded {
            Ok(loaded) => state.latest = Some(loaded),
            Err(_) if was_failing => {}
            Err(why) => tracing::warn!(why, "certificates refused: the client keeps the old ones"),
        }

        let mut tls = state.latest.clone().unwrap_or(self);
        // The files may have been unusable since before the new certificate began.
        tls.fallback = tls.fallback.filter(|_| state.begins > Some(now));
        tls
    }
}

impl fmt::Debug for Reloading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading").finish_non_exhaustive()
    }
}
