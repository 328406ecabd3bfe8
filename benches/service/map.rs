//! The service and its client, as a user would write them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;

use conveyor_raft::client::{ClientOptions, TypedClient};
use conveyor_raft::grpc::EdgeIdentity;
use conveyor_raft::server::ServerBuilder;
use conveyor_raft::{ApplyContext, InMemory, ReadConsistency, SerdeStateMachine};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::load::{Error, Store, TIMEOUT, key_text, value_text};
use crate::offsets::{Command, Offsets, Response, Target};

/// If this variable is set, a node serves the persistent map.
pub(crate) const PERSISTENT: &str = "CONVEYOR_SERVICE_NODE_IS_PERSISTENT";
/// If this variable is set, a node serves the map of offsets.
pub(crate) const OFFSETS: &str = "CONVEYOR_SERVICE_NODE_HAS_OFFSETS";

#[derive(Clone, Default, Serialize, Deserialize)]
struct Map(BTreeMap<String, String>);

impl SerdeStateMachine for Map {
    type Command = Vec<(String, String)>;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, pairs: Self::Command) {
        self.0.extend(pairs);
    }
}

/// A snapshot shares this map's nodes instead of copying them. Its commands are those of [`Map`].
#[derive(Clone, Default)]
struct PersistentMap(imbl::OrdMap<String, String>);

// The crate builds `imbl` without its feature `serde`.
impl Serialize for PersistentMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(&self.0)
    }
}

impl<'de> Deserialize<'de> for PersistentMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pairs = Vec::<(String, String)>::deserialize(deserializer)?;
        Ok(Self(pairs.into_iter().collect()))
    }
}

impl SerdeStateMachine for PersistentMap {
    type Command = Vec<(String, String)>;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, pairs: Self::Command) {
        self.0.extend(pairs);
    }
}

/// Runs a node with the arguments of this process.
pub(crate) fn serve() -> ExitCode {
    if std::env::var_os(PERSISTENT).is_some() {
        return ServerBuilder::new(InMemory::<PersistentMap>::default).run();
    }
    if std::env::var_os(OFFSETS).is_some() {
        return ServerBuilder::new(InMemory::<Offsets>::default).run();
    }
    ServerBuilder::new(InMemory::<Map>::default).typed_queries(|map, key: String| Ok(map.0.get(&key).cloned())).run()
}

fn options(endpoints: Vec<String>, identity: Option<EdgeIdentity>) -> ClientOptions {
    let mut options = ClientOptions::new(endpoints, identity);
    // The first call waits for the cluster to start.
    options.deadline = TIMEOUT;
    options
}

#[derive(Clone)]
pub(crate) struct MapClient(TypedClient<InMemory<Map>, str, Option<String>>);

impl MapClient {
    pub(crate) fn new(endpoints: Vec<String>, identity: Option<EdgeIdentity>) -> Self {
        Self(TypedClient::new(options(endpoints, identity)).expect("valid endpoints"))
    }
}

impl Store for MapClient {
    async fn put(&self, keys: Range<u64>) -> Result<(), Error> {
        let pairs = keys.map(|key| (key_text(key), value_text(key))).collect();
        Ok(self.0.propose_once(&pairs).await?)
    }

    async fn get(&self, key: u64) -> Result<Option<String>, Error> {
        let key = key_text(key);
        let query = self.0.query(&key, ReadConsistency::Linearizable);
        let (_index, value) = query.await?;
        Ok(value)
    }
}

pub(crate) fn offsets_client(endpoints: Vec<String>) -> TypedClient<InMemory<Offsets>> {
    TypedClient::new(options(endpoints, None)).expect("valid endpoints")
}

impl Target for TypedClient<InMemory<Offsets>> {
    async fn batch(&self, commands: Vec<Command>) -> Vec<Option<Response>> {
        self.propose_batch(&commands).await.expect("no command is refused")
    }

    async fn once(&self, command: Command) -> Response {
        self.propose_once(&command).await.expect("no command is refused")
    }
}
