//! The calls that open, renew and close a session, all of which are safe to repeat.

use std::sync::Arc;

use prost::Message;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use super::Client;
use super::error::ClientError;
use super::leader::{OlderNodes, is_final};
use super::retry::{Attempt, Attempted, answer_by, request, retry, time_left};
use crate::grpc::detail;
use crate::proto::{OpenSessionRequest, OpenSessionResponse, Overloaded, SessionRefused};

/// What a call does if the cluster is overloaded, or has no room for another session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnOverload {
    Wait,
    /// Ends with [`ClientError::Refused`].
    Fail,
}

impl Client {
    pub(super) async fn open_session_id(
        &self,
        until: Instant,
        on_overload: OnOverload,
    ) -> Result<u64, ClientError> {
        let open = |forward| OpenSessionRequest { forward };
        let opened = self.session_call("OpenSession", open, until, on_overload);
        opened.await.map(|OpenSessionResponse { session }| session)
    }

    /// `message` is told whether to ask for forwarding.
    pub(super) async fn session_call<Q, A>(
        &self,
        method: &'static str,
        message: impl Fn(bool) -> Q,
        until: Instant,
        on_overload: OnOverload,
    ) -> Result<A, ClientError>
    where
        Q: Message + Copy + 'static,
        A: Message + Default + 'static,
    {
        let (messages, older) = ([message(false), message(true)], OlderNodes::default());
        let attempt = || self.session_attempt(method, messages, older.clone(), until, on_overload);
        retry(until, true, &mut None, attempt).await
    }

    /// `messages` are the request without and with forwarding.
    async fn session_attempt<Q, A>(
        &self,
        method: &'static str,
        messages: [Q; 2],
        older: OlderNodes,
        until: Instant,
        on_overload: OnOverload,
    ) -> Attempted<A>
    where
        Q: Message + Copy + 'static,
        A: Message + Default + 'static,
    {
        let connection = self.inner.leader.connection(until).await?;
        let message = messages[usize::from(self.inner.forward || connection.is_detour)];
        let (client, to) = (self.clone(), Arc::clone(&connection));
        let attempt = async move {
            // A node has one of these two services.
            let mut answer = unary(to.channel(), "Router", method, message, until).await;
            if answer
                .as_ref()
                .is_err_and(|it| it.code() == Code::Unimplemented)
            {
                answer = unary(to.channel(), "MachineCommands", method, message, until).await;
            }
            let leader = &client.inner.leader;
            match answer {
                Ok(answer) => {
                    leader.served();
                    Ok(Attempt::Answered(answer))
                }
                Err(status) if status.code() == Code::Unimplemented => {
                    leader.go_around(&to, &older, &status).await
                }
                Err(status) if ends_call(&status, on_overload) => {
                    Err(ClientError::Refused(Box::new(status)))
                }
                Err(status) => leader.after_failure(&to, status).await,
            }
        };
        let leader = &self.inner.leader;
        leader.or_overdue(&connection, Box::pin(attempt)).await
    }
}

fn ends_call(status: &Status, on_overload: OnOverload) -> bool {
    is_final(status)
        || detail::<SessionRefused>(status).is_some()
        || on_overload == OnOverload::Fail && detail::<Overloaded>(status).is_some()
}

async fn unary<Q: Message + 'static, A: Message + Default + 'static>(
    channel: Channel,
    service: &'static str,
    method: &'static str,
    message: Q,
    until: Instant,
) -> Result<A, Status> {
    let path = format!("/conveyor.raft.v1.{service}/{method}");
    let path = path
        .try_into()
        .expect("names of methods are valid in a path");
    let call = async move {
        let mut grpc = tonic::client::Grpc::new(channel);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let request = request(message, time_left(until));
        grpc.unary(request, path, ProstCodec::default()).await
    };
    Ok(answer_by(until, call).await?.into_inner())
}
