//! Says how far `propose` has come when a signal ends it.

use std::time::Duration;

use tokio::sync::watch;

use crate::commands::input::Place;
use crate::commands::output::{count, note};
use crate::commands::signals;
use crate::server::failure::Failure;

/// How long the commands in flight have for their outcomes after a signal, and then how long the report has.
const GRACE: Duration = Duration::from_secs(1);

/// The lines whose outcomes are printed.
#[derive(Clone, Copy, Default)]
pub(super) struct Settled {
    pub(super) last: Option<Place>,
    pub(super) applied: u64,
    pub(super) unknown: u64,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    settled: Settled,
    /// The first and the last line of the batch that is being sent or printed.
    in_flight: Option<(Place, Place)>,
    is_interrupted: bool,
}

/// Shares the progress of a run with the task that waits for a signal.
pub(super) struct Interruption(watch::Sender<Progress>);

impl Interruption {
    /// Starts that task. The command's own thread could not wait for a signal while a full pipe blocks its output.
    pub(super) fn watch() -> Result<Self, Failure> {
        let signal = signals::catch_fatal()?;
        let (shared, mut progress) = watch::channel(Progress::default());
        let interruption = Self(shared.clone());

        tokio::spawn(async move {
            let kind = signal.await;
            shared.send_modify(|progress| progress.is_interrupted = true);
            let _ = tokio::time::timeout(GRACE, progress.wait_for(|progress| progress.in_flight.is_none())).await;

            let report = progress.borrow().report();
            // Standard error may be a full pipe too.
            let _ = tokio::time::timeout(GRACE, tokio::task::spawn_blocking(move || note!("error: {report}"))).await;
            signals::die_by(kind);
        });
        Ok(interruption)
    }

    /// Notes that these lines are about to be sent. After a signal it never returns, so that they are not.
    pub(super) async fn begin(&self, places: &[Place]) {
        let may_send = self.0.send_if_modified(|progress| {
            if !progress.is_interrupted {
                progress.in_flight = places.first().copied().zip(places.last().copied());
            }
            !progress.is_interrupted
        });
        if !may_send {
            std::future::pending().await
        }
    }

    /// Notes that the outcomes of the lines in flight are printed.
    pub(super) fn end(&self, settled: Settled) {
        self.0.send_modify(|progress| *progress = Progress { settled, in_flight: None, ..*progress });
    }
}

impl Progress {
    fn report(&self) -> String {
        let Settled { last, applied, unknown } = self.settled;
        let unknown = if unknown > 0 { format!(", outcome unknown: {}", count(unknown)) } else { String::new() };
        let settled = last.map(|last| format!(" after {last} (applied: {}{unknown})", count(applied)));

        let rest = match self.in_flight {
            Some((first, last)) if first == last => format!("{first} may be applied, and no later line is"),
            Some((first, last)) => format!("{first} to {last} may be applied, and no later line is"),
            None if settled.is_some() => "no later line is applied".to_owned(),
            None => "nothing is applied".to_owned(),
        };
        format!("interrupted{}: {rest}", settled.unwrap_or_default())
    }
}
