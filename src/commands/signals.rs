//! The signals that end `dev` and `propose`.

use std::future::poll_fn;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::server::failure::{Context, Failure};

pub(super) struct Signals(Vec<Signal>);

impl Signals {
    pub(super) fn install() -> Result<Self, Failure> {
        kinds().map(signal).collect::<Result<_, _>>().map(Self).context("cannot wait for signals")
    }

    pub(super) async fn next(&mut self) {
        futures_util::future::select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }

    /// Waits for a signal that tells of impatience. A closed terminal sends SIGHUP twice, by its shell and the kernel.
    pub(super) async fn next_but_hangup(&mut self) {
        self.0.truncate(2);
        self.next().await;
    }
}

/// Catches the signals that would end the process, and waits for the first. Those that it ignores stay ignored, as
/// Ctrl-C is for a script's job in the background.
pub(super) fn catch_fatal() -> Result<impl Future<Output = SignalKind>, Failure> {
    let fatal = kinds().filter(|kind| is_ignored(*kind) != Some(true));
    let caught: Result<Vec<_>, _> = fatal.map(|kind| signal(kind).map(|signal| (kind, signal))).collect();
    let mut caught = caught.context("cannot wait for signals")?;

    Ok(poll_fn(move |context| {
        let arrived =
            caught.iter_mut().find_map(|(kind, signal)| signal.poll_recv(context).is_ready().then_some(*kind));
        arrived.map_or(Poll::Pending, Poll::Ready)
    }))
}

/// Ends the process as the signal would have. After an ordinary exit, a shell would go on with its script.
pub(super) fn die_by(kind: SignalKind) -> ! {
    // Linux does not let a signal end the first process of a container.
    if std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(kind.as_raw_value());
    }
    std::process::exit(128 + kind.as_raw_value())
}

/// A handler for SIGHUP would undo `nohup`.
fn kinds() -> impl Iterator<Item = SignalKind> {
    let hangup = Some(SignalKind::hangup()).filter(|hangup| is_ignored(*hangup) == Some(false));
    [SignalKind::interrupt(), SignalKind::terminate()].into_iter().chain(hangup)
}

/// Only Linux tells without `unsafe` which signals are ignored. Signal 1 is the lowest bit.
fn is_ignored(kind: SignalKind) -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok())?;
    Some((mask >> (kind.as_raw_value() - 1)) & 1 == 1)
}
