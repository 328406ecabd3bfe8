//! The calls that open, renew and close a session, all of which are safe to repeat.

use std::sync::Arc;

use prost::Message;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use super::position::request_with_founding;
use crate::client::Client;
use crate::client::connections::leader::Connection;
use crate::client::error::ClientError;
use crate::client::failures::is_missing_route;
use crate::client::hedge::OpenAttempts;
use crate::client::retry::{Attempt, answer_by, retry_harmless};
use crate::grpc::details::is_final;
use crate::grpc::{POOLED, detail, founding};
use crate::proto::{
    CloseSessionRequest, CloseSessionResponse, OpenSessionRequest, OpenSessionResponse, Overloaded, SessionRefused,
};
use crate::session::pool::SessionId;
use crate::types::Incarnation;

/// The gRPC services that are asked in turn for a session. A node has sessions only in the service for its commands.
pub(in crate::client) type Services = &'static [&'static str];

/// What a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Purpose {
    /// Opens a session that a full table may give up. An overload ends the call with [`ClientError::Refused`], since
    /// another session of the pool may become idle.
    OpenForPool,
    /// Any other call, which waits out an overload.
    Other,
}

impl Client {
    pub(in crate::client) async fn open_session_id(
        &self,
        services: Services,
        until: Instant,
        purpose: Purpose,
    ) -> Result<SessionId, ClientError> {
        let open = OpenSessionRequest { forward: self.inner.forward };
        let opening = self.session_call(services, "OpenSession", open, None, until, purpose);
        let opened: Response<OpenSessionResponse> = opening.await?;
        Ok(SessionId { index: opened.get_ref().session, founding: founding::read(opened.metadata()) })
    }

    pub(in crate::client) async fn close_session(&self, services: Services, id: SessionId) -> Result<(), ClientError> {
        let close = CloseSessionRequest { session: id.index, forward: self.inner.forward };
        match self.session_call(services, "CloseSession", close, id.founding, self.until(), Purpose::Other).await {
            // Closed by an earlier attempt, or expired.
            Err(ClientError::Refused(status)) if detail::<SessionRefused>(&status).is_some() => Ok(()),
            closed => closed.map(|_: Response<CloseSessionResponse>| ()),
        }
    }

    pub(in crate::client) async fn session_call<Q, A>(
        &self,
        services: Services,
        method: &'static str,
        message: Q,
        founding: Option<Incarnation>,
        until: Instant,
        purpose: Purpose,
    ) -> Result<Response<A>, ClientError>
    where
        Q: Message + Copy + 'static,
        A: Message + Default + 'static,
    {
        let request = move || {
            let mut request = request_with_founding(message, founding, until);
            if purpose == Purpose::OpenForPool {
                request.metadata_mut().insert(POOLED, MetadataValue::from_static("1"));
            }
            request
        };
        let send = move |client: Self, to: Arc<Connection>| async move {
            let leader = &client.inner.leader;
            match answer_by(until, call_service::<Q, A>(to.channel(), services, method, request)).await {
                Ok(answer) => {
                    leader.served();
                    Ok(Attempt::Answered(answer))
                }
                Err(status) if is_missing_route(&status) => leader.go_around(&to, &status).await,
                Err(status) if ends_call(&status, purpose) => Err(ClientError::Refused(Box::new(status))),
                Err(status) => leader.after_failure(&to, status).await,
            }
        };

        let open_attempts = OpenAttempts::default();
        let attempt = || async {
            let connection = self.inner.leader.connection(until).await?;
            let sending = Box::pin(send(self.clone(), Arc::clone(&connection)));
            self.inner.leader.attempt_repeatable(&connection, &open_attempts, sending).await
        };
        retry_harmless(until, attempt).await
    }
}

fn ends_call(status: &Status, purpose: Purpose) -> bool {
    is_final(status)
        || detail::<SessionRefused>(status).is_some()
        || purpose == Purpose::OpenForPool && detail::<Overloaded>(status).is_some()
}

/// Makes one call, at the first of the `services` that the node has.
pub(in crate::client) async fn call_service<Q: Message + 'static, A: Message + Default + 'static>(
    channel: Channel,
    services: Services,
    method: &'static str,
    request: impl Fn() -> Request<Q>,
) -> Result<Response<A>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    let mut missing = Status::unimplemented(method);
    for service in services {
        let path = format!("/conveyor.raft.v1.{service}/{method}");
        let path = path.try_into().expect("names of methods are valid in a path");
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        match grpc.unary(request(), path, ProstCodec::default()).await {
            Err(status) if status.code() == Code::Unimplemented => missing = status,
            answer => return answer,
        }
    }
    Err(missing)
}
