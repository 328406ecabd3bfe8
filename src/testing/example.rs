//! The state machine and the clusters on which the examples of the API documentation run. This is not part of the API.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::TestCluster;
use crate::node::RaftNode;
use crate::state_machine::{
    ApplyContext, Cause, Changes, CommandError, Frozen, RecordVisitor, RestoreError, StateMachine,
};

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Runs an example on a cluster of `nodes` voters.
pub fn on_cluster(nodes: u64, example: impl AsyncFnOnce(&mut TestCluster<Map>) -> Outcome) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime starts");
    runtime.block_on(async {
        let mut cluster = TestCluster::start(nodes, |_| Map::default()).await;
        example(&mut cluster).await.expect("the example succeeds");
    });
}

/// Runs an example on the leader of a cluster of one.
pub fn on_node(example: impl AsyncFnOnce(RaftNode<Map>) -> Outcome) {
    on_cluster(1, async |cluster| example(cluster.leader().await).await);
}

/// A map of strings. Keys that start with a slash can be watched.
#[derive(Clone, Debug, Default)]
pub struct Map(Arc<BTreeMap<String, String>>);

impl StateMachine for Map {
    type Command = (String, String);
    type Response = Option<String>;
    type View = BTreeMap<String, String>;

    const TELLS_CHANGES: bool = true;

    fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        serde_json::to_writer(out, command).map_err(invalid)
    }

    fn decode(payload: &[u8]) -> Result<Self::Command, CommandError> {
        serde_json::from_slice(payload).map_err(invalid)
    }

    fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Self::Response {
        Arc::make_mut(&mut self.0).insert(key, value)
    }

    fn view(&self) -> Arc<Self::View> {
        Arc::clone(&self.0)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), RestoreError> {
        self.0 = Arc::new(serde_json::from_reader(reader).map_err(io::Error::from)?);
        Ok(())
    }

    fn digest(&self) -> u128 {
        0
    }

    fn encode_response(response: &Self::Response) -> Option<Vec<u8>> {
        serde_json::to_vec(response).ok()
    }

    fn decode_response(bytes: &[u8]) -> Option<Self::Response> {
        serde_json::from_slice(bytes).ok()
    }

    fn apply_and_tell(
        &mut self,
        context: &ApplyContext,
        (key, value): Self::Command,
        changes: &mut Changes,
    ) -> Self::Response {
        if key.starts_with('/') {
            changes.put(Cause::Command, &key, |out| out.extend(value.as_bytes()));
        }
        self.apply(context, (key, value))
    }

    fn scan(view: &Self::View, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        let wanted = |key: &str| key.starts_with(prefix) && Some(key) > after;
        for (key, value) in view.iter().filter(|(key, _)| wanted(key)) {
            if !visit(key, &mut |out| out.extend(value.as_bytes())) {
                return;
            }
        }
    }
}

impl Frozen for Map {
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        Ok(serde_json::to_writer(out, &*self.0)?)
    }
}

fn invalid(error: serde_json::Error) -> CommandError {
    CommandError { field: "command".into(), why: error.to_string() }
}
