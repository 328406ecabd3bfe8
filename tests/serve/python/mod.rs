//! A client in another language. grpcio is built on gRPC's C core, which shares no code with tonic or with the node.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conveyor_raft::server::ServerBuilder;
use conveyor_raft::state_machine::{Cause, Changes, RecordVisitor, encode_value};
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
use serde::{Deserialize, Serialize};

use crate::callers::give_session_secret;
use crate::common;
use crate::common::processes::{Site, stderr};
use crate::support::client::Caller;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// With this variable, which names a settings file, the test of the example serves as a node.
const SETTINGS: &str = "CONVEYOR_TEST_SETTINGS";

/// The command that runs a script of this folder, unless its packages are missing.
fn python(script: &str) -> Option<Command> {
    let python = std::env::var_os("CONVEYOR_PYTHON").unwrap_or_else(|| "python3".into());
    let imported = Command::new(&python).args(["-c", "import grpc, grpc_reflection, msgpack"]).output();
    let installed = imported.is_ok_and(|output| output.status.success());

    let mut command = Command::new(python);
    command.arg("-B").arg(format!("{ROOT}/tests/serve/python/{script}"));
    command.env("PYTHONPATH", format!("{ROOT}/examples/python"));
    common::needs("the packages of examples/python/requirements.txt", installed).then_some(command)
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counters(BTreeMap<String, u64>);

impl SerdeStateMachine for Counters {
    type Command = String;
    type Response = u64;

    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, context: &ApplyContext, key: String) -> u64 {
        self.apply_and_tell(context, key, &mut Changes::disabled())
    }

    fn apply_and_tell(&mut self, _: &ApplyContext, key: String, changes: &mut Changes) -> u64 {
        let count = *self.0.entry(key.clone()).and_modify(|count| *count += 1).or_insert(1);
        changes.put(Cause::Command, &key, encode_value(&count));
        count
    }

    fn scan(&self, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        for (key, count) in &self.0 {
            if key.starts_with(prefix) && Some(key.as_str()) > after && !visit(key, &mut encode_value(count)) {
                break;
            }
        }
    }
}

/// Refuses `/forbidden`, and puts off every other attempt at `/later`.
fn counters() -> ServerBuilder<InMemory<Counters>> {
    let was_put_off = AtomicBool::new(false);
    ServerBuilder::new(InMemory::<Counters>::default)
        .typed_queries(|counters, key: String| Ok(counters.0.get(&key).copied()))
        .serve_watches()
        .authorize(|_, key| if key == "/forbidden" { Err("not this one".into()) } else { Ok(()) })
        .throttle(move |_, key| match key == "/later" && !was_put_off.fetch_not(Ordering::Relaxed) {
            true => Err(Duration::from_millis(10)),
            false => Ok(()),
        })
}

#[tokio::test]
async fn the_example_goes_on_when_its_leader_is_killed() {
    if let Some(settings) = std::env::var_os(SETTINGS) {
        let server = counters().settings_file(settings).start().await.expect("started");
        return server.wait().await.expect("it serves until it is killed");
    }
    let Some(mut python) = python("failover.py") else { return };
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    give_session_secret(&site);

    python.arg(site.dir.path());
    let _nodes = [1, 2, 3].map(|node| {
        let mut own = Command::new(std::env::current_exe().expect("this program"));
        own.args(["--exact", "--nocapture", "python::the_example_goes_on_when_its_leader_is_killed"]);
        let running = site.spawn(own.env(SETTINGS, site.config(node)), node);
        python.arg(format!("127.0.0.1:{}", site.ports[node as usize - 1].1)).arg(running.pid().to_string());
        running
    });
    let output = python.output().expect("Python runs");
    assert!(output.status.success(), "{}\n{}", stderr(&output), [1, 2, 3].map(|node| site.log(node)).concat());
}

#[tokio::test]
async fn grpcio_is_served_over_tls_and_on_a_unix_socket() {
    let Some(mut python) = python("one_node.py") else { return };
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.reset(1, "[edge]\n", "[edge]\noperator_socket = \"operator.sock\"\n");
    // A leader steps down after a stall that is longer than its election timeout.
    let timeouts = "[raft]\nelection_timeout_min_ms = 30000\nelection_timeout_max_ms = 60000\n";
    site.add_settings(1, timeouts);
    let node = site.start(1);
    Caller::new(&site).leader().await;

    let output = python
        .arg(format!("127.0.0.1:{}", site.ports[0].1))
        .arg(site.dir.path())
        .arg(node.pid().to_string())
        .output()
        .expect("Python runs");
    let log = site.log(1);
    assert!(output.status.success(), "{}\n{log}", stderr(&output));
}
