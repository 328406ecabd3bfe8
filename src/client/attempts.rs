//! What the attempts at one command have in common, whichever method carries it.

use std::sync::atomic::AtomicBool;

use tokio::time::Instant;

use super::Client;
use super::connections::link::NODE_TIMEOUT;
use super::error::ClientError;
use super::hedge::OpenAttempts;
use super::retry::{Attempted, Single, deadline, retry};
use super::sessions::calls::Services;
use super::sessions::position::Position;
use super::streams::items::{CommandFields, timeout_ms};

/// A command with the calls that carry it.
pub(super) trait Command {
    type Response;

    /// Where the sessions for such commands are opened.
    const SERVICES: Services;

    /// Sends the command once. Every command in flight keeps this future, so those that are rarely needed are boxed.
    fn attempt(&self, attempts: &Attempts<'_>) -> impl Future<Output = Attempted<Self::Response>> + Send;
}

pub(super) struct Attempts<'a> {
    pub(super) client: &'a Client,
    pub(super) position: Option<&'a Position<'a>>,
    pub(super) until: Instant,
    /// In a session, only the first attempt may share a stream. A balancer gives each later one to another node.
    pub(super) may_stream: AtomicBool,
    pub(super) open: OpenAttempts,
}

impl Attempts<'_> {
    /// The fields of an item that is sent `now`, and when it is overdue if it can be hedged.
    pub(super) fn item(&self, now: Instant) -> (CommandFields, Option<Instant>) {
        let fields = CommandFields {
            session: self.position.map(Position::fields),
            timeout_ms: timeout_ms(now, self.until),
            forward: self.client.inner.forward,
        };
        (fields, self.position.map(|_| now + NODE_TIMEOUT))
    }
}

impl Client {
    /// Sends a command until its outcome is known. With a `position` it is also repeated after an unknown outcome.
    pub(super) async fn replicate<C: Command>(
        &self,
        command: &C,
        position: Option<&Position<'_>>,
        round: &mut Single,
    ) -> Result<C::Response, ClientError> {
        let _room = self.room_for_one(round).await?;
        let attempts = Attempts {
            client: self,
            position,
            until: deadline(round),
            may_stream: AtomicBool::new(true),
            open: OpenAttempts::default(),
        };
        let response = retry(round, position.is_some(), |_, _| command.attempt(&attempts)).await;
        response.ok_or_else(|| ClientError::of(round.failure(0)))
    }
}
