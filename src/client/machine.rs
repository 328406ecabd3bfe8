//! Commands and queries for a cluster of your own state machine, through the service `Machine`.

use std::error::Error as _;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tonic::codegen::Service as _;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::Client;
use super::error::ClientError;
use super::machine_attempts::{EncodedCommand, Encoding};
use super::reads::{ReadAttempt, read_options};
use super::sessions::position::request_with_founding;
use super::streams::call_stream::StreamOutcome;
use super::streams::items::{MAX_ANSWER, MachineAnswer, timeout_ms, write_query};
use super::streams::machine::{MachineResult, NewCall, Route};
use crate::grpc::details::{is_of_host, of_host};
use crate::grpc::{detail, founding};
use crate::node::ReadConsistency;
use crate::proto::machine_client::MachineClient;
use crate::proto::{Invalid, MachineProposeResponse, MachineReadRequest, MachineReadResponse, ReadOptions};
use crate::state_machine::queries::{read_answer, with_marks};
use crate::state_machine::to_bytes;
use crate::types::LogIndex;

impl Client {
    /// As [`TypedClient::propose`](super::TypedClient::propose), for a program without the state machine's types. It
    /// takes what [`decode`](crate::StateMachine::decode) reads, and returns the index and what
    /// [`encode_response`](crate::StateMachine::encode_response) returned. It states no version, unlike
    /// [`Session::propose_bytes`](super::Session::propose_bytes).
    ///
    /// # Errors
    /// As that call.
    pub async fn propose_bytes(&self, command: impl Into<Vec<u8>>) -> Result<MachineProposeResponse, ClientError> {
        let command = EncodedCommand::untyped(command.into(), 1);
        self.replicate(&command, None, &mut self.single()).await
    }

    /// Asks any node a query, which the function that was given to `EdgeBuilder::serve_machine` answers. The result
    /// has the index of the state that it reflects.
    ///
    /// With [`AtLeast(index + 1)`](ReadConsistency::AtLeast) the call is a long poll: it waits until the log has grown
    /// beyond the index of your last answer. If it has not by the deadline, the error is [`ClientError::Deadline`].
    /// If the cluster was founded anew since that answer and has not reached the index, the error is
    /// [`ClientError::Refused`] with the code `OutOfRange`.
    ///
    /// # Errors
    /// If no node answered in time. An error of that function is returned as [`ClientError::Refused`], unless its
    /// code is `Unavailable`, `Cancelled` or `DeadlineExceeded`: then another node is asked.
    pub async fn query(
        &self,
        query: impl Into<Vec<u8>>,
        consistency: ReadConsistency,
    ) -> Result<MachineReadResponse, ClientError> {
        self.query_any_node(query.into(), consistency, Encoding::default()).await
    }

    /// As [`query`](Self::query), with a query that was converted from JSON.
    #[cfg_attr(not(feature = "commands"), allow(dead_code))]
    pub(crate) async fn query_from_json(
        &self,
        query: Vec<u8>,
        consistency: ReadConsistency,
    ) -> Result<MachineReadResponse, ClientError> {
        self.query_any_node(query, consistency, Encoding::JSON).await
    }

    async fn query_any_node(
        &self,
        query: Vec<u8>,
        consistency: ReadConsistency,
        encoding: Encoding,
    ) -> Result<MachineReadResponse, ClientError> {
        let query = Arc::new(query);
        let options = read_options(consistency);
        let answered = self.read_at_any_node(self.until(), options.at_least_index, |attempt| {
            let replied = self.send_query(&attempt, &query, options, encoding);
            let is_last = attempt.is_last;
            async move {
                match replied.await {
                    Err(status) if is_about_the_query(&status, is_last) => Ok(Err(status)),
                    replied => replied.map(Ok),
                }
            }
        });

        let (replied, _) = answered.await?;
        let reply = replied.map_err(|status| ClientError::Refused(Box::new(status)))?;
        self.inner.foundings.note(reply.founding, reply.at.index);
        Ok(MachineReadResponse { answer: reply.data.unwrap_or_default(), at: Some(reply.at) })
    }

    /// Sends a query to one node. Only its first attempt may share a stream, so that a balancer gives each later one to
    /// another node.
    fn send_query(
        &self,
        attempt: &ReadAttempt<'_>,
        query: &Arc<Vec<u8>>,
        options: ReadOptions,
        encoding: Encoding,
    ) -> impl Future<Output = MachineResult> + use<> {
        let ReadAttempt { link, founding, until, .. } = *attempt;
        let route = (attempt.is_first && !encoding.is_from_json).then(|| {
            let call = NewCall {
                channel: &link.channel,
                in_use: &self.inner.in_use,
                payload: query.len(),
                overdue: None,
                until,
            };
            let timeout_ms = timeout_ms(Instant::now(), until);
            link.queries
                .route(call, |item| write_query(item, query, options, timeout_ms, founding, encoding.reads_marks))
        });

        let link = link.clone();
        let query = Arc::clone(query);
        async move {
            let _in_progress = match route {
                Some(Route::Stream(sent)) => match sent.outcome().await {
                    // Clients of several programs may share a stream, so only the unary call names the version.
                    StreamOutcome::Answered(Err(status)) if encoding.may_be_newer() && is_invalid(&status) => None,
                    // Only a node writes outcomes, and its own refusals have a detail.
                    StreamOutcome::Answered(Err(status)) if status.details().is_empty() => return Err(of_host(status)),
                    StreamOutcome::Answered(replied) => return replied,
                    // A proxy may have cut only the stream. The unary call shows whether the node is lost.
                    StreamOutcome::Lost(_) if link.is_connected() && Instant::now() < until => None,
                    StreamOutcome::Lost(why) => return Err(lost_query(why, until)),
                    StreamOutcome::NotStarted(_) | StreamOutcome::Overdue(_) | StreamOutcome::Part(..) => None,
                },
                Some(Route::Unary(in_progress)) => Some(in_progress),
                None => None,
            };

            let message = MachineReadRequest { query: query.to_vec(), read: Some(options) };
            // Boxed, since the queries on a stream would otherwise each keep room for it.
            Box::pin(unary_query(link.channel(), encoding.mark(request_with_founding(message, founding, until)))).await
        }
    }

    pub(super) async fn query_typed<A: DeserializeOwned>(
        &self,
        query: &(impl Serialize + ?Sized),
        consistency: ReadConsistency,
        encoding: Encoding,
    ) -> Result<(LogIndex, A), ClientError> {
        let invalid = |field: &str, error: std::io::Error| ClientError::Invalid {
            field: field.to_owned(),
            why: error.to_string(),
        };
        let plain = to_bytes(&query).map_err(|error| invalid("query", error))?;
        let marked = with_marks(&query, &plain).map_err(|error| invalid("query", error))?;

        let ask = |query| self.query_any_node(query, consistency, Encoding { reads_marks: true, ..encoding });
        let read = match marked {
            None => ask(plain).await?,
            Some(marked) => match ask(marked).await {
                // A node of 0.2.0 reads no marks. A newer one refuses the plain form too.
                Err(ClientError::Refused(status)) if is_unreadable(&status) => ask(plain).await?,
                read => read?,
            },
        };
        let answer = read_answer(&read.answer).map_err(|error| invalid("answer", error))?;
        Ok((read.at.unwrap_or_default().index, answer))
    }
}

async fn unary_query(mut channel: Channel, request: Request<MachineReadRequest>) -> MachineResult {
    // A channel ends with its runtime. The generated client would report that like an error of the query.
    let ready = std::future::poll_fn(|context| channel.poll_ready(context)).await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;

    let mut machine = MachineClient::new(channel).max_decoding_message_size(MAX_ANSWER);
    let (metadata, response, _) = machine.read(request).await?.into_parts();
    Ok(MachineAnswer {
        data: Some(response.answer),
        at: response.at.unwrap_or_default(),
        founding: founding::read(&metadata),
        run: None,
    })
}

/// The status of a query that has got no outcome from its stream.
fn lost_query(why: String, until: Instant) -> Status {
    match Instant::now() >= until {
        true => Status::deadline_exceeded(why),
        false => Status::unavailable(why),
    }
}

/// Whether the node has refused the query before the host's function saw it.
fn is_invalid(status: &Status) -> bool {
    detail::<Invalid>(status).is_some()
}

/// Whether `typed_queries` could not decode the query.
fn is_unreadable(status: &Status) -> bool {
    detail::<Invalid>(status).is_some_and(|invalid| invalid.field == "query")
}

/// Whether this is a lasting error of the host's function. `is_last`: the other endpoints have failed already.
fn is_about_the_query(status: &Status, is_last: bool) -> bool {
    match status.code() {
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => false,
        _ if is_of_host(status) => true,
        // A node of 0.2.0 marks nothing. Proxies and broken responses have these codes too, so others are asked first.
        Code::Internal | Code::Unknown | Code::ResourceExhausted => is_last && may_be_of_host(status),
        _ => may_be_of_host(status),
    }
}

/// The node's own refusals have a detail, errors of the connection have a source, and a proxy's page is not gRPC.
fn may_be_of_host(status: &Status) -> bool {
    let content_type = status.metadata().get("content-type");
    let is_grpc = content_type.is_some_and(|named| named.as_bytes().starts_with(GRPC_CONTENT_TYPE.as_bytes()));
    is_grpc && status.details().is_empty() && status.source().is_none()
}
