//! What a node remembers of the sidecars that call it, and of their connections.

use std::collections::{HashMap, HashSet};

use tonic::Request;

use crate::conveyor::answers::{Answers, Call};
use crate::grpc::server::accept::connection_of;
use crate::router::{Id, RouterState};

#[derive(Debug, Default)]
pub(super) struct Caller {
    pub(super) answers: Answers,
    /// The second of the last warning that it is displaced.
    pub(super) warned: u64,
}

#[derive(Debug, Default)]
pub(super) struct Callers {
    sidecars: HashMap<Id, Caller>,
    /// The sidecar behind each connection, or `None` if several share it.
    connections: HashMap<u64, Option<Id>>,
}

/// What the request alone says of a call.
pub(super) fn call_of<T>(request: &Request<T>) -> Call {
    let connection = connection_of(request);
    Call {
        connection,
        waits: connection.is_some() && !request.metadata().contains_key("grpc-timeout"),
        ..Call::default()
    }
}

impl Callers {
    pub(super) fn get(&mut self, state: &RouterState, id: &Id) -> &mut Caller {
        if self.sidecars.len() > 2 * state.sidecars.len() {
            self.sidecars.retain(|id, _| state.sidecars.contains_key(id));
        }
        self.sidecars.entry(id.clone()).or_default()
    }

    /// Notes that a sidecar uses the connection of a call. A shared one belongs to a proxy, which can drop answers.
    pub(super) fn note(&mut self, id: &Id, mut call: Call) -> Call {
        if self.connections.len() > 2 * self.sidecars.len() {
            let used: HashSet<_> = self.sidecars.values().filter_map(|caller| caller.answers.connection()).collect();
            self.connections.retain(|connection, _| used.contains(connection));
        }
        if let Some(connection) = call.connection {
            let user = self.connections.entry(connection).or_insert_with(|| Some(id.clone()));
            user.take_if(|user| user != id);
            call.waits &= user.is_some();
        }
        call
    }
}
