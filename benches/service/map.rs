//! The service and its client, as a user would write them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;

use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::grpc::EdgeIdentity;
use conveyor_raft::server::ServerBuilder;
use conveyor_raft::{ApplyContext, InMemory, ReadConsistency, SerdeStateMachine};

use crate::load::{Error, Store, TIMEOUT, key_text, value_text};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Map(BTreeMap<String, String>);

impl SerdeStateMachine for Map {
    type Command = Vec<(String, String)>;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, pairs: Self::Command) {
        self.0.extend(pairs);
    }
}

/// Runs a node with the arguments of this process.
pub(crate) fn serve() -> ExitCode {
    ServerBuilder::new(InMemory::<Map>::default)
        .typed_queries(|map, key: String| Ok(map.0.get(&key).cloned()))
        .run()
}

#[derive(Clone)]
pub(crate) struct MapClient(Client);

impl MapClient {
    pub(crate) fn new(endpoints: Vec<String>, identity: Option<EdgeIdentity>) -> Self {
        let mut options = ClientOptions::new(endpoints, identity);
        // The first call waits for the cluster to start.
        options.deadline = TIMEOUT;
        Self(Client::new(options).expect("valid endpoints"))
    }
}

impl Store for MapClient {
    async fn put(&self, keys: Range<u64>) -> Result<(), Error> {
        let pairs = keys.map(|key| (key_text(key), value_text(key))).collect();
        Ok(self.0.propose_once_to::<InMemory<Map>>(&pairs).await?)
    }

    async fn get(&self, key: u64) -> Result<Option<String>, Error> {
        let key = key_text(key);
        let query = self.0.typed_query(&key, ReadConsistency::Linearizable);
        let (_index, value) = query.await?;
        Ok(value)
    }
}
