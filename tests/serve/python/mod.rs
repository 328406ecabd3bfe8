//! A client in another language. grpcio is built on gRPC's C core, which shares no code with tonic or with the node.

use std::process::Command;

use crate::common;
use crate::common::processes::{Site, stderr};
use crate::support::client::Caller;

const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/serve/python/client.py");

#[tokio::test]
async fn grpcio_is_served_over_tls_and_on_a_unix_socket() {
    let python = std::env::var_os("CONVEYOR_PYTHON").unwrap_or_else(|| "python3".into());
    let imported = Command::new(&python).args(["-c", "import grpc, grpc_reflection"]).output();
    let installed = imported.is_ok_and(|output| output.status.success());
    if !common::needs("the packages of tests/serve/python/requirements.txt", installed) {
        return;
    }
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.reset(1, "[edge]\n", "[edge]\noperator_socket = \"operator.sock\"\n");
    // A leader steps down after a stall that is longer than its election timeout.
    let timeouts = "[raft]\nelection_timeout_min_ms = 30000\nelection_timeout_max_ms = 60000\n";
    site.add_settings(1, timeouts);
    let node = site.start(1);
    Caller::new(&site).leader().await;

    let output = Command::new(python)
        .arg(CLIENT)
        .arg(format!("127.0.0.1:{}", site.ports[0].1))
        .arg(site.dir.path())
        .arg(node.pid().to_string())
        .output()
        .expect("Python runs");
    let log = site.log(1);
    assert!(output.status.success(), "{}\n{log}", stderr(&output));
}
