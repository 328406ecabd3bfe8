//! The position of a command in a session.

use tokio::time::Instant;
use tonic::Request;

use super::numbers::SequenceNumbers;
use crate::client::retry::{request, time_left};
use crate::grpc::founding;
use crate::proto::InSession;
use crate::session::pool::{PooledSession, SessionId};
use crate::types::Incarnation;

#[derive(Clone, Copy, Debug)]
pub(in crate::client) struct Position<'a> {
    pub(in crate::client) session: SessionId,
    pub(in crate::client) seq: u64,
    /// The numbers of a session that has several commands in flight.
    pub(in crate::client) numbers: Option<&'a SequenceNumbers>,
}

impl Position<'_> {
    /// That of a pooled session's first open command.
    pub(in crate::client) fn first_of(session: &PooledSession) -> Self {
        Self { session: session.id(), seq: session.first(), numbers: None }
    }

    /// The session fields of an attempt, with the current floor.
    pub(in crate::client) fn fields(&self) -> InSession {
        InSession {
            session: self.session.index,
            seq: self.seq,
            floor: self.numbers.map_or(self.seq, SequenceNumbers::floor),
        }
    }
}

/// A request that names the founding of the cluster which its session or index is from.
pub(in crate::client) fn request_with_founding<T>(
    message: T,
    founding: Option<Incarnation>,
    until: Instant,
) -> Request<T> {
    let mut request = request(message, time_left(until));
    if let Some(founding) = founding {
        founding::write(request.metadata_mut(), founding);
    }
    request
}
