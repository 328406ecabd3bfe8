//! [`Server`]: the handle of a server that runs on the host's runtime.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tracing::Instrument;

use super::builder::ServerBuilder;
use super::certificates::Certificates;
use super::config::{Config, Origins, ServeArgs};
use super::failure::Failure;
use super::host::Host;
use super::reload;
use super::start::{node_id, release};
use super::supervisor::{Closed, Phase, Supervisor};
use crate::labels::{cluster_span, label_cluster};
use crate::node::start::lines::log_start;
use crate::node::{AnyNode, RaftNode, Untyped};
use crate::state_machine::StateMachine;

/// Why a server did not start, did not reload, or has ended. Its text is one line for an operator.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct ServerError(Failure);

fn has_stopped() -> ServerError {
    ServerError(Failure::new("the server has stopped"))
}

/// A running server, from [`ServerBuilder::start`], which has an example. Clones share the server. Dropping the last
/// one stops it in the background.
#[must_use = "the server stops when its handle is dropped"]
pub struct Server<S> {
    phase: watch::Receiver<Phase>,
    stop: watch::Sender<()>,
    reloads: mpsc::Sender<reload::Request>,
    machine: PhantomData<fn() -> S>,
}

impl<S> Clone for Server<S> {
    fn clone(&self) -> Self {
        Self { phase: self.phase.clone(), stop: self.stop.clone(), reloads: self.reloads.clone(), machine: PhantomData }
    }
}

impl<S> fmt::Debug for Server<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").finish_non_exhaustive()
    }
}

impl<S: StateMachine> ServerBuilder<S> {
    /// Starts the server on the caller's runtime, and returns once it listens. The cluster may have no leader yet.
    ///
    /// The process stays yours: this installs no signal handler, subscriber or recorder, changes no limit, and never
    /// exits. The settings of `[log]` therefore have no effect. Variables apply to every server of the process.
    ///
    /// ```no_run
    /// # async fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// use tokio::signal::unix::{SignalKind, signal};
    ///
    /// let (mut terminate, mut hangup) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    /// let server = builder.settings_file("shop.toml").start().await?;
    /// println!("node {} is up", server.node().await?.id());
    /// loop {
    ///     tokio::select! {
    ///         _ = hangup.recv() => println!("reloaded: {:?}", server.reload().await),
    ///         _ = terminate.recv() => break server.stop().await?,
    ///         ended = server.wait() => break ended?,
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If a setting, a certificate, a directory or an address cannot be used. A sole voter also fails if it cannot
    /// apply its log, unless its [options](Self::node_options) [allow that](crate::NodeBuilder::allow_stopped_replay).
    pub async fn start(self) -> Result<Server<S>, ServerError> {
        let loaded = self.host.load(ServeArgs::without_flags());
        let server = loaded.and_then(|(config, origins)| Server::spawn(self.host, config, &origins, false));
        let server = server.map_err(ServerError)?;
        server.untyped_node().await?;
        Ok(Server { phase: server.phase, stop: server.stop, reloads: server.reloads, machine: PhantomData })
    }
}

impl Server<Untyped> {
    /// With `stays_up`, a sole voter serves even if its first replay stops.
    pub(super) fn spawn(host: Host, config: Config, origins: &Origins, stays_up: bool) -> Result<Self, Failure> {
        let node = node_id(&config)?;
        let certificates = Certificates::new(&config, node)?;
        let cluster = certificates.peers()?.cluster();
        if let Some(name) = &host.label {
            label_cluster(cluster, name);
        }

        let span = cluster_span(cluster);
        span.in_scope(|| log_start(node, host.version.as_deref(), &config.node.data_dir));
        for setting in config.overrides.iter().chain(&config.without_effect(origins)) {
            tracing::warn!(parent: &span, "{setting}");
        }

        let (publish, phase) = watch::channel(Phase::Starting);
        let (stop, stopped) = watch::channel(());
        let (reloads, requests) = mpsc::channel(1);
        let supervisor = Supervisor {
            host: Arc::new(host),
            config,
            certificates,
            stays_up,
            phase: publish.clone(),
            stop: stopped,
            reloads: requests,
        };

        let running = tokio::spawn(supervisor.run().instrument(span));
        // A second task, so that a panic in a function of the host is reported too.
        tokio::spawn(async move {
            let ended = running.await.unwrap_or_else(|panic| Err(panic.into()));
            publish.send_replace(Phase::Ended(ended));
        });
        Ok(Self { phase, stop, reloads, machine: PhantomData })
    }
}

impl<S> Server<S> {
    /// Returns the current node. The server replaces its node after a restore and after a skipped entry, and this call
    /// then waits for the new one. So ask again for each piece of work, instead of keeping the node, or do the
    /// work in a [task](ServerBuilder::task).
    ///
    /// # Errors
    /// If the server has stopped or failed.
    pub async fn node(&self) -> Result<RaftNode<S>, ServerError>
    where
        S: StateMachine,
    {
        self.untyped_node().await.map(AnyNode::into_typed)
    }

    async fn untyped_node(&self) -> Result<AnyNode, ServerError> {
        self.until(|phase| match phase {
            Phase::Starting | Phase::Changing => None,
            Phase::Running(node) => Some(Ok(node.clone())),
            Phase::Ended(Ok(_)) => Some(Err(has_stopped())),
            Phase::Ended(Err(why)) => Some(Err(ServerError(why.clone()))),
        })
        .await
    }

    /// Loads secrets, certificates and revocation lists at once, as SIGHUP does for [`ServerBuilder::run`]. The server
    /// also notices changed files by itself, within a few seconds. The settings are not read again.
    ///
    /// # Revocations
    /// A listener takes the additions of every list that it can read, even if it refuses its files. What a list of the
    /// cluster's own CAs has named stays revoked until the node restarts. What a company's list has named stays so
    /// until the listener takes a reload whole. While the listener for peers refuses its files, it makes one exception,
    /// for the intermediates of its own chain.
    ///
    /// # A company's files that are refused
    /// The listener for peers keeps its old files. The client edge takes a part of the new ones:
    ///
    /// * **If the new certificate is unusable, the edge admits no client that it refused before**, since the files may
    ///   be a stale copy. Unusable means unreadable, outside its dates or not for servers. The edge keeps its
    ///   certificate and lists. A client needs both the old CAs and those of all later files, so a new CA waits, even
    ///   if it replaces the only one. The removal of a CA counts at once, but not that of a list.
    /// * **If only the listener for peers refuses the new certificate, the edge keeps its old one** while that whole
    ///   chain is valid and no list of either section revokes it. The edge takes the new CAs. An expired or revoked
    ///   certificate that the chain does not need to reach a trusted root is ignored, unless the edge's own list names
    ///   it.
    /// * **A list is judged by the edge's CAs and the chain that the edge presents.** While the files for peers are
    ///   refused, the edge keeps an issuer's old list if that issuer has not signed the new one.
    ///
    /// If the CAs have changed and lack the old certificate's root, the edge takes them only with a usable new
    /// certificate. Otherwise it keeps all old files, as it does if CAs or lists are unreadable.
    ///
    /// # Errors
    /// If the server has ended, or if files were refused. The listener that they are for then keeps the old ones, or
    /// the part described above.
    pub async fn reload(&self) -> Result<(), ServerError> {
        let (request, answer) = oneshot::channel();
        self.reloads.send(request).await.map_err(|_| has_stopped())?;
        answer.await.map_err(|_| has_stopped())?.map_err(ServerError)
    }

    /// Transfers leadership, lets running calls and then the [tasks](ServerBuilder::task) finish, and closes the node.
    /// Its directory and ports are then free.
    ///
    /// A store on disk can be opened again, unless you still hold a view of it. A [`RaftNode`] that you have kept still
    /// reads its last state. For that it opens the store again, which blocks the thread. Such a read fails, and `state`
    /// panics, if another node has the directory, or if the store is locked, has changed or is gone.
    ///
    /// Tasks that had to be cancelled are only logged.
    ///
    /// # Errors
    /// If the server had failed, or its disk or state machine hangs.
    pub async fn stop(&self) -> Result<(), ServerError> {
        self.stop.send_replace(());
        release(self.ended().await?.store).await;
        Ok(())
    }

    /// Waits until the server has failed or was stopped. It is cancel safe.
    ///
    /// # Errors
    /// The failure. End the process then, or start a new server.
    pub async fn wait(&self) -> Result<(), ServerError> {
        self.ended().await.map(drop)
    }

    /// As [`wait`](Self::wait), but it also fails if tasks were cancelled at the end.
    pub(super) async fn wait_for_exit(&self) -> Result<(), Failure> {
        self.ended().await?.cancelled.map_or(Ok(()), Err)
    }

    async fn ended(&self) -> Result<Closed, ServerError> {
        self.until(|phase| match phase {
            Phase::Ended(ended) => Some(ended.clone().map_err(ServerError)),
            _ => None,
        })
        .await
    }

    /// The node, unless the server is starting one or has ended.
    #[cfg(feature = "testing")]
    pub(super) fn running_node(&self) -> Option<AnyNode> {
        match &*self.phase.borrow() {
            Phase::Running(node) => Some(node.clone()),
            _ => None,
        }
    }

    pub(super) fn is_starting(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Starting)
    }

    async fn until<T>(&self, result: impl Fn(&Phase) -> Option<Result<T, ServerError>>) -> Result<T, ServerError> {
        let mut phase = self.phase.clone();
        loop {
            if let Some(result) = result(&phase.borrow_and_update()) {
                return result;
            }
            // The channel closes early if the server's runtime is shut down.
            phase.changed().await.map_err(|_| has_stopped())?;
        }
    }
}
