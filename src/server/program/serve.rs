//! `serve`: one node as a process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::runtime;
use crate::server::config::ServeArgs;
use crate::server::failure::{Context, Failure};
use crate::server::host::Host;
use crate::server::logging;
use crate::server::{Server, metrics};

pub(crate) async fn run(mut host: Host, args: ServeArgs, filter: Option<String>) -> Result<(), Failure> {
    let (config, origins) = host.load(args)?;
    let filter = logging::filter(filter.as_deref().unwrap_or(&config.log.filter))?;
    logging::init(filter, config.log.format)?;
    runtime::warn_of_missing_workers();
    raise_open_files();
    crate::os::heap::own_heap();

    // Installed before anything is open, so that an early SIGTERM also closes cleanly.
    let mut terminate = signal(SignalKind::terminate()).context("cannot wait for SIGTERM")?;
    let mut hangup = signal(SignalKind::hangup()).context("cannot wait for SIGHUP")?;
    if host.render.is_none() && config.metrics.listen.is_some() {
        match metrics::install() {
            Ok(recorder) => host.render = Some(Box::new(move || recorder.render())),
            // `dev` has asked for the metrics, and not the host, which may export them with a recorder of its own.
            Err(failure) if host.is_isolated => tracing::warn!("no metrics are served: {failure}"),
            Err(failure) => return Err(failure),
        }
    }

    let server = Server::spawn(host, config, &origins, true)?;
    let reloading = async {
        while hangup.recv().await.is_some() {
            // The server logs what it refuses.
            let _ = server.reload().await;
        }
        std::future::pending().await
    };
    let signal = tokio::select! {
        signal = signalled(&mut terminate) => signal?,
        ended = server.wait_for_exit() => return ended,
        never = reloading => never,
    };

    if server.is_starting() {
        // Applying the log may take long. What is durable stays so.
        tracing::info!(signal, "ending before the node is up");
        return Ok(());
    }

    tracing::info!(signal, "closing");
    server.stop().await?;
    server.wait_for_exit().await
}

/// Waits for a signal that ends the program.
async fn signalled(terminate: &mut Signal) -> Result<&'static str, Failure> {
    tokio::select! {
        _ = terminate.recv() => Ok("SIGTERM"),
        interrupted = tokio::signal::ctrl_c() => {
            interrupted.context("cannot wait for Ctrl-C")?;
            Ok("Ctrl-C")
        }
    }
}

/// Raises the limit of open files as far as it is allowed, as every client connection needs one.
pub(super) fn raise_open_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum {
        // The edge adapts to the limit that is in force.
        let current = maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
    }
}
