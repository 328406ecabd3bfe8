//! The limit of commands in flight.

use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::Client;
use super::error::ClientError;
use super::retry::{Single, deadline};

impl Client {
    /// Waits until `count` more commands fit into [`under_way`](super::ClientOptions::under_way).
    pub(super) async fn room(&self, count: u32, until: Instant) -> Result<SemaphorePermit<'_>, ClientError> {
        if let Ok(room) = self.inner.room.try_acquire_many(count) {
            return Ok(room);
        }
        // Only a call that has to wait needs a timer.
        match Box::pin(timeout_at(until, self.inner.room.acquire_many(count))).await {
            Ok(Ok(room)) => Ok(room),
            _ => Err(ClientError::Deadline { why: "too many commands are in flight".to_owned() }),
        }
    }

    pub(super) async fn room_for_one(&self, round: &mut Single) -> Result<SemaphorePermit<'_>, ClientError> {
        self.room(1, deadline(round)).await.map_err(|error| {
            round.refuse(error);
            ClientError::of(round.failure(0))
        })
    }
}
