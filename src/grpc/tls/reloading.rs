//! A client's certificates, read again for each new connection.

use std::fmt;
use std::sync::{Arc, Mutex};

use super::{ClientTls, EdgeIdentity};
use crate::concurrency::lock;

/// Shared by all clones of an identity.
#[derive(Clone)]
pub(super) struct Reloading(Arc<Mutex<State>>);

struct State {
    load: Box<dyn Fn() -> Result<ClientTls, String> + Send>,
    /// What was last usable, after the first load.
    latest: Option<ClientTls>,
    /// Each run of failures is logged once.
    is_failing: bool,
}

impl EdgeIdentity {
    /// The identity of a client whose certificates are renewed while it runs.
    ///
    /// `load` is called now, and on a thread of the runtime for each new connection. It must make the whole identity.
    /// If it fails later, as while files are being replaced, the last usable identity is presented. A node does not
    /// call it: see `Edge::reload`.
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
    pub fn reloading<E: fmt::Display>(
        load: impl Fn() -> Result<Self, E> + Send + 'static,
    ) -> Result<Self, E> {
        let mut first = load()?;
        let load = move || {
            let identity = load().map_err(|error| error.to_string())?;
            identity.client().map_err(|error| error.to_string())
        };
        first.reloading = Some(Reloading(Arc::new(Mutex::new(State {
            load: Box::new(load),
            latest: None,
            is_failing: false,
        }))));
        Ok(first)
    }
}

impl ClientTls {
    /// The settings for a connection that begins now. A channel reconnects by itself, so this is asked at each dial.
    pub(in crate::grpc) fn renewed(self) -> Self {
        let Some(Reloading(state)) = self.reloading.clone() else {
            return self;
        };
        let mut state = lock(&state);
        let loaded = (state.load)();
        let was_failing = std::mem::replace(&mut state.is_failing, loaded.is_err());
        match loaded {
            Ok(loaded) => state.latest = Some(loaded),
            Err(_) if was_failing => {}
            Err(why) => tracing::warn!(why, "certificates refused: the client keeps the old ones"),
        }
        state.latest.clone().unwrap_or(self)
    }
}

impl fmt::Debug for Reloading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading").finish_non_exhaustive()
    }
}
