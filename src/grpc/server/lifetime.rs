//! How long a client's connection may last.
//!
//! Short lives take the place of revocation, so a connection must not outlast its certificate.

use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{Stream, StreamExt, poll_fn};
use tokio::time::{Instant, Sleep, sleep};
use tonic::{Request, Status};

use super::accept::ConnectInfo;
use crate::error::LeaderHint;
use crate::grpc::status::{not_served, status};
use crate::pki::tls::since_epoch;

/// The wall clock is read at least this often, since nothing reports that it was set.
const LONGEST_SLEEP: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Valid,
    /// The client is asked to connect again.
    Ending,
    Expired,
}

/// The lifetime of one connection, with times since the Unix epoch.
pub(super) struct Lifetime {
    ending: Duration,
    expired: Duration,
    stage: Stage,
    timer: Pin<Box<Sleep>>,
}

impl Lifetime {
    /// The client is sent away after 80 to 90 % of the time that is left. It usually has a new certificate by then. If
    /// not, it comes back only a few times, and clients that connected together drift apart.
    pub(super) fn until(expired: Duration) -> Self {
        let jitter = RandomState::new().hash_one(()) as f64 / u64::MAX as f64;
        let left = expired.saturating_sub(since_epoch());
        let mut lifetime = Self {
            ending: expired - left.mul_f64(0.1 + jitter / 10.0),
            expired,
            stage: Stage::Valid,
            timer: Box::pin(sleep(Duration::ZERO)),
        };
        lifetime.advance();
        lifetime
    }

    /// The present stage. The task is woken when that changes.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Stage {
        while self.stage != Stage::Expired && self.timer.as_mut().poll(context).is_ready() {
            self.advance();
        }
        self.stage
    }

    fn advance(&mut self) {
        let now = since_epoch();
        let next = [self.ending, self.expired];
        self.stage = match next.map(|time| now >= time) {
            [_, true] => Stage::Expired,
            [true, _] => Stage::Ending,
            _ => Stage::Valid,
        };
        let next = next.into_iter().find(|time| *time > now);
        let wait = next.map_or(LONGEST_SLEEP, |time| LONGEST_SLEEP.min(time - now));
        self.timer.as_mut().reset(Instant::now() + wait);
    }
}

/// The messages of a stream of commands, until its caller's certificate is about to expire.
///
/// A stream outlasts a GOAWAY, and the cut at the expiry would leave the outcomes of its commands unknown. This error
/// follows their outcomes, and has the client send the rest on a new connection.
#[cfg_attr(not(feature = "conveyor"), allow(dead_code, reason = "only the router has lasting streams"))]
pub(crate) fn until_ending<T, S>(request: Request<S>) -> impl Stream<Item = Result<T, Status>> + Unpin
where
    S: Stream<Item = Result<T, Status>> + Unpin,
{
    let mut lifetime = request.extensions().get::<ConnectInfo>().and_then(|info| info.expired).map(Lifetime::until);
    let mut messages = request.into_inner();

    poll_fn(move |context| {
        if lifetime.as_mut().is_some_and(|lifetime| lifetime.poll(context) != Stage::Valid) {
            let what_to_do = "the client's certificate expires soon; continue on a new connection".to_owned();
            return Poll::Ready(Some(Err(status(not_served(what_to_do, LeaderHint::default()), false))));
        }
        messages.poll_next_unpin(context)
    })
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::pki::tls::WRONG_CLOCK;

    #[tokio::test(start_paused = true)]
    async fn a_client_is_sent_away_late_in_its_certificates_life_and_cut_off_at_the_end() {
        let at = |seconds: u64| Duration::from_secs(1_000_000 + seconds);
        WRONG_CLOCK.set(Some(at(0)));
        let mut lifetime = Lifetime::until(at(1000));
        for (seconds, stage) in
            [(799, Stage::Valid), (901, Stage::Ending), (999, Stage::Ending), (1000, Stage::Expired)]
        {
            WRONG_CLOCK.set(Some(at(seconds)));
            tokio::time::sleep(2 * LONGEST_SLEEP).await;
            assert_eq!(lifetime.poll(&mut Context::from_waker(Waker::noop())), stage);
        }
        WRONG_CLOCK.set(None);
    }
}
