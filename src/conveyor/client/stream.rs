//! The stream on which the router's commands go to the leader.

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::transport::Channel;

use crate::client::Client;
use crate::client::connections::leader::{Connection, ProposeStream};
use crate::client::connections::link::NODE_TIMEOUT;
use crate::client::error::ClientError;
use crate::client::retry::NO_ANSWER;
use crate::client::streams::call_stream::{CallStream, OutcomeReader};
use crate::client::streams::items::CommandFields;
use crate::grpc::details::is_final;
use crate::proto::fields::FieldWriter;
use crate::proto::propose_outcome::Outcome;
use crate::proto::{PROPOSE_STREAM, ProposeStreamResponse};
use crate::router::RouterCommand;
use crate::types::Incarnation;

impl Client {
    /// The stream of the current connection, or a new one.
    pub(super) async fn stream(&self, until: Instant) -> Result<(Arc<Connection>, ProposeStream), ClientError> {
        match self.current_stream() {
            Some(open) => Ok(open),
            None => Box::pin(self.new_stream(until)).await,
        }
    }

    fn current_stream(&self) -> Option<(Arc<Connection>, ProposeStream)> {
        let connection = self.inner.leader.current_connection()?;
        let stream = connection.stream.get()?.clone();
        Some((connection, stream))
    }

    async fn new_stream(&self, until: Instant) -> Result<(Arc<Connection>, ProposeStream), ClientError> {
        let leader = &self.inner.leader;
        loop {
            let connection = leader.connection(until).await?;
            let open = connection.stream.get_or_try_init(|| self.open_stream(connection.channel()));
            let end = match connection.link.is_throttled() {
                // Another try would begin at the end of the connection's queue.
                true => until,
                false => until.min(Instant::now() + NODE_TIMEOUT),
            };

            match timeout_at(end, open).await {
                Ok(Ok(stream)) => {
                    let stream = stream.clone();
                    return Ok((connection, stream));
                }
                Ok(Err(status)) if is_final(&status) => {
                    return Err(ClientError::Refused(Box::new(status)));
                }
                Ok(Err(status)) => leader.leave(&connection, "", status.message()).await,
                Err(_) => leader.lost(&connection, NO_ANSWER).await,
            }
        }
    }

    async fn open_stream(&self, channel: Channel) -> Result<ProposeStream, Status> {
        let (stream, refusal) = CallStream::open(channel, PROPOSE_STREAM, RouterOutcomes, &self.inner.in_use);
        refusal.await.ok().map_or(Ok(Arc::new(stream)), Err)
    }
}

impl CommandFields {
    /// Writes a [`ProposeItem`](crate::proto::ProposeItem).
    pub(super) fn write_router(self, item: &mut FieldWriter<'_>, command: &RouterCommand) {
        item.message(2, |fields| command.write(fields.0));
        self.write(item);
    }
}

/// Reads the outcomes of the router's commands. One of a kind that this release does not know is `None`.
struct RouterOutcomes;

impl OutcomeReader for RouterOutcomes {
    type Message = ProposeStreamResponse;
    type Outcome = Option<Outcome>;

    const CAN_CANCEL: bool = false;

    fn read(
        &mut self,
        message: ProposeStreamResponse,
        _: Option<Incarnation>,
    ) -> impl Iterator<Item = (u64, Option<Outcome>)> {
        message.outcomes.into_iter().map(|item| (item.id, item.outcome.and_then(|outcome| outcome.outcome)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::streams::codec::Items;
    use crate::proto::{InSession, ProposeItem, ProposeStreamRequest};

    const SESSION: Option<InSession> = Some(InSession { session: 1 << 40, seq: 300, floor: 299 });

    #[test]
    fn the_routers_items_are_decoded_by_prost_with_every_field() {
        let commands = [
            RouterCommand::Noop,
            RouterCommand::register_sidecar("a", "a:1", ["orders"]),
            RouterCommand::RenewLease { service_id: "long".repeat(50) },
        ];

        let mut items = Items::new(127, 0);
        let mut expected = Vec::new();
        for command in &commands {
            for (session, timeout_ms, forward) in [(None, 1, false), (SESSION, 5000, true)] {
                let fields = CommandFields { session, timeout_ms, forward };
                expected.push(ProposeItem {
                    id: items.push(|item| fields.write_router(item, command)),
                    command: Some(command.clone().into()),
                    session,
                    timeout_ms,
                    unordered: true,
                    forward,
                });
            }
        }

        assert_eq!(items.decode::<ProposeStreamRequest>().items, expected);
        assert_eq!(items.next(), 133);
    }
}
