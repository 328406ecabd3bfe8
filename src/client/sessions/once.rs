//! Exactly once, in sessions that the client keeps.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::calls::{Purpose, Services, call_service};
use super::position::{Position, request_with_founding};
use crate::client::attempts::Command;
use crate::client::error::ClientError;
use crate::client::retry::{pause, time_left};
use crate::client::{Client, Inner};
use crate::grpc::detail;
use crate::proto::{CloseSessionRequest, CloseSessionResponse, Overloaded};
use crate::session::Round;
use crate::session::pool::{PooledSession, Turn};

/// # Exactly once
impl Client {
    /// Closes the sessions that the client and its clones keep for `propose_once` and batches, except those in use.
    /// Await this before your program ends, since all clients share the cluster's limit of sessions, and only from
    /// feature level 5 on does a full table give them up. Later calls open new ones.
    ///
    /// A session that cannot be closed within the deadline expires after ten minutes. Dropping the last clone also
    /// closes the sessions, but only in the background, while the runtime and the connection last.
    pub async fn close(&self) {
        let Some(&services) = self.inner.pool_services.get() else { return };
        let close = |(id, _)| {
            let client = self.clone();
            async move { client.close_session(services, id).await }
        };
        JoinSet::from_iter(self.inner.sessions.take_idle().into_iter().map(close)).join_all().await;
    }

    pub(in crate::client) async fn in_pooled_session<C: Command>(
        &self,
        command: &C,
    ) -> Result<C::Response, ClientError> {
        let timeout = self.timeout();
        let until = Instant::from_std(timeout.end);
        loop {
            let mut session = self.pooled_session(C::SERVICES, until).await?;
            let mut round = Round::single(timeout);
            let result = self.replicate(command, Some(&Position::first_of(&session)), &mut round).await;
            if result.is_ok() {
                session.renew();
                return result;
            }

            session.end_round(&round);
            if !round.needs_new_session() {
                return result;
            }
            drop((session, result));
            pause(until).await;
        }
    }

    pub(super) async fn pooled_session(
        &self,
        services: Services,
        until: Instant,
    ) -> Result<PooledSession, ClientError> {
        let turn = self.inner.sessions.turn(|| time_left(until)).await;
        match turn.ok_or_else(|| self.inner.leader.deadline_error())?.try_take() {
            Ok(idle) => Ok(idle),
            // Boxed, since the rare way would make the future of every call large.
            Err(turn) => Box::pin(self.open_pooled_session(services, turn, until)).await,
        }
    }

    async fn open_pooled_session(
        &self,
        services: Services,
        turn: Turn,
        until: Instant,
    ) -> Result<PooledSession, ClientError> {
        let open = || {
            let client = self.clone();
            async move {
                let opened = client.open_session_id(services, until, Purpose::OpenForPool).await;
                opened.inspect(|_| _ = client.inner.pool_services.set(services))
            }
        };
        let mut overload = None;
        let pause_after = |error: &ClientError| {
            let ClientError::Refused(status) = error else {
                return None;
            };
            let overloaded = detail::<Overloaded>(status)?;
            overload = Some(status.message().to_owned());
            Some(Duration::from_millis(overloaded.retry_after_ms))
        };

        let taken = timeout_at(until, turn.open(open, pause_after)).await;
        match (taken, overload) {
            (Err(_) | Ok(Err(ClientError::Deadline { .. })), Some(why)) => Err(ClientError::Deadline { why }),
            (Err(_), None) => Err(self.inner.leader.deadline_error()),
            (Ok(taken), _) => taken,
        }
    }
}

/// Closes the idle sessions of the pool, since the cluster's limit is shared with all other clients. This makes one
/// attempt on the connection that is open, and a session that it misses expires.
impl Drop for Inner {
    fn drop(&mut self) {
        let (Ok(runtime), Some(link), Some(&services)) =
            (Handle::try_current(), self.leader.take_link(), self.pool_services.get())
        else {
            return;
        };
        let mut idle = self.sessions.take_idle();
        if idle.is_empty() {
            return;
        }
        let Some(opened) = link.pin_connection() else {
            return;
        };

        // Without a founding, only the connection shows that this is the session's cluster, and the ID not another's.
        idle.retain(|(id, used)| id.founding.is_some() || *used >= opened);
        let until = Instant::now() + self.deadline;
        for (id, _) in idle {
            // Another node may lead by now.
            let close = CloseSessionRequest { session: id.index, forward: true };
            let request = move || request_with_founding(close, id.founding, until);
            runtime.spawn(call_service::<_, CloseSessionResponse>(link.channel(), services, "CloseSession", request));
        }
    }
}
