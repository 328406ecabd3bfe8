//! Runs a caller's own requests at the leader.

use tokio::time::timeout_at;
use tonic::Status;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::transport::Channel;

use super::Client;
use super::error::ClientError;
use super::retry::{GRACE, NO_ANSWER, why_unanswered};
use crate::grpc::certainty;
use crate::grpc::details::{is_unprocessed, made_uncertain};
use crate::proto::Certainty;

const OTHER_REQUESTS: &str = "a request before the refused one may have taken effect";

impl Client {
    /// Calls the leader, for methods of the generated clients. Another node is tried if the node is not the leader,
    /// refuses calls, or is unreachable. `call` then runs again, so only its last request should change the state.
    /// If the connection fails a request, as after a GOAWAY, `call` does not run again.
    ///
    /// The error's [`certainty`](ClientError::certainty) covers all requests of all runs. It is `NotApplied` only if
    /// each run has sent nothing, or just the request that was refused. The client cannot tell the requests of `call`
    /// from those that its other callers send meanwhile, so these also make it `Unknown`. The status still has the
    /// node's [`detail`](crate::grpc::detail) about the last request.
    ///
    /// To get certain refusals while other tasks make calls, run `at_leader` on a client of its own.
    ///
    /// # Errors
    /// The status of the call as [`ClientError::Refused`], also if the connection broke and the outcome is unknown; or
    /// that no node accepted the call before the deadline, which is [`ClientError::Unknown`] after other requests.
    pub async fn at_leader<T, F>(&self, mut call: impl FnMut(Channel) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let leader = &self.inner.leader;
        let until = self.until();
        let mut is_uncertain = false;

        loop {
            let connection = match leader.connection(until).await {
                Err(error) if is_uncertain => {
                    let why = format!("{OTHER_REQUESTS}; after that: {error}");
                    return Err(ClientError::Unknown { why });
                }
                found => found?,
            };

            let link = &connection.link;
            let sent_before = link.requests_sent();
            let called = call(connection.channel());
            let Ok(called) = timeout_at(until + GRACE, called).await else {
                leader.lost(&connection, NO_ANSWER).await;
                let why = why_unanswered(NO_ANSWER.to_owned(), until);
                return Err(ClientError::Unknown { why });
            };
            let mut status = match called {
                Ok(answer) => {
                    leader.served();
                    return Ok(answer);
                }
                Err(status) => status,
            };

            let has_sent_others = link.requests_sent() - sent_before > requests_refused(&status);
            // An open connection may still send what `call` has queued.
            is_uncertain |= has_sent_others || is_unprocessed(&status) && link.is_connected();
            if leader.follow_redirect(&connection, &status).await {
                continue;
            }

            if status.details().is_empty() {
                // A status without a detail means that the connection broke.
                leader.lost(&connection, status.message()).await;
            }
            let claims_no_effect = matches!(certainty(&status), Certainty::NotApplied | Certainty::NoEffect);
            if is_uncertain && claims_no_effect {
                status = made_uncertain(&status);
            }
            return Err(ClientError::Refused(Box::new(status)));
        }
    }
}

/// How many of the sent requests the status accounts for. Only one that came with the head of a response refuses a
/// whole request. Any other was made by the caller or the connection, or ends a stream whose earlier items may
/// have been applied.
fn requests_refused(status: &Status) -> u64 {
    status.metadata().contains_key(CONTENT_TYPE.as_str()).into()
}
