//! A replicated map with settings, TLS, probes, metrics and backups. `docs/embedding.md` shows how to run it.
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine, server::ServerBuilder};

/// A map that grows large has to be cheap to clone, as those of the crate `imbl` are.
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
        .queries(|map, key| {
            let value = map.0.get(&*String::from_utf8_lossy(key));
            Ok(value.cloned().unwrap_or_default().into_bytes())
        })
        .run()
}
