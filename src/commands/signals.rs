//! The signals that end `dev`.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::server::failure::{Context, Failure};

pub(super) struct Signals(Vec<Signal>);

impl Signals {
    pub(super) fn install() -> Result<Self, Failure> {
        let hangup = (!may_ignore_hangup()).then(SignalKind::hangup);
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()].into_iter().chain(hangup);
        kinds.map(signal).collect::<Result<_, _>>().map(Self).context("cannot wait for signals")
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

/// A handler would undo `nohup`. Only Linux tells without `unsafe` which signals are ignored; SIGHUP is the lowest bit.
fn may_ignore_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_none_or(|mask| mask & 1 == 1)
}
