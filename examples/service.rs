//! A replicated map with settings, TLS, probes, metrics and backups. `service dev` runs three nodes of it.
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine, server::ServerBuilder};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Map(std::collections::BTreeMap<String, String>);

impl SerdeStateMachine for Map {
    type Command = (String, String); // Key and value.
    type Response = Option<String>; // The previous value.

    fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Option<String> {
        self.0.insert(key, value)
    }
}

fn main() -> std::process::ExitCode {
    ServerBuilder::new(InMemory::<Map>::default)
        .typed_queries(|map, key: String| Ok(map.0.get(&key).cloned()))
        .all_commands(env!("CARGO_PKG_VERSION"))
        .run()
}
