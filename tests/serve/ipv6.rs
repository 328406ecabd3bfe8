//! Pods without IPv4, each in a network namespace of its own.

use std::process::Command;

use conveyor_raft::quic::Secret;

use crate::common;
use crate::common::processes::{Site, TIMEOUT, host, stderr, stdout};
use crate::common::wait::retry;

/// Runs its arguments on a machine that has only loopback and these addresses.
fn machine_with(addresses: &[&str]) -> Command {
    let added = (addresses.iter()).map(|address| format!("ip address add {address} dev lo; "));
    let added: String = added.collect();
    let script = format!("ip link set lo up; {added}exec \"$@\"");
    let mut command = Command::new("unshare");
    command.args(["-rn", "sh", "-ec", &script, "sh"]);
    command
}

fn has_namespaces() -> bool {
    let tried = machine_with(&["fd00::1/128"]).arg("true").output();
    let possible = tried.is_ok_and(|output| output.status.success());
    common::needs("a network namespace with IPv6, and ip", possible)
}

/// The addresses of the edge, the metrics and the peers' listener that a pod's settings come to.
fn listeners(addresses: &[&str], variables: &[(&str, &str)]) -> Vec<String> {
    let dir = tempfile::tempdir().expect("a directory");
    let secret = Secret::generate().expect("random").expose();
    let mut pod = machine_with(addresses);
    pod.args([&host(), "config", "check"])
        .envs([("POD_NAME", "set-0"), ("CLUSTER_NAME", "set")])
        .envs([("NAMESPACE", "shop"), ("HEADLESS_SERVICE", "peers")])
        .envs([("REPLICAS", "3"), ("CONVEYOR_RAFT_SECRET", &secret)])
        .env("CONVEYOR_RAFT__PEERS__FROM", "kubernetes")
        .env("CONVEYOR_RAFT__NODE__DATA_DIR", dir.path())
        .env("CONVEYOR_RAFT__WAL__ALLOW_UNSUPPORTED_FS", "true")
        .envs(variables.iter().copied());
    let output = pod.output().expect("it runs");
    assert!(output.status.success(), "{}", stderr(&output));
    let shown = stdout(&output);
    let lines = shown.lines().filter(|line| line.contains("] listen = "));
    let addresses = lines.filter_map(|line| line.split('"').nth(1));
    let mut addresses: Vec<_> = addresses.map(str::to_owned).collect();
    addresses.sort();
    addresses
}

#[test]
fn only_a_pod_without_ipv4_listens_on_ipv6_by_default() {
    if !has_namespaces() {
        return;
    }
    let (six, four, link_local) = ("fd00::1/128", "10.0.0.1/32", "169.254.172.2/32");
    let on_ipv4 = ["0.0.0.0:50051", "0.0.0.0:50052", "0.0.0.0:9090"];
    for addresses in [&[][..], &[four], &[six, four]] {
        assert_eq!(listeners(addresses, &[]), on_ipv4, "{addresses:?}");
    }
    let on_ipv6 = ["[::]:50051", "[::]:50052", "[::]:9090"];
    for addresses in [&[six][..], &[six, link_local]] {
        assert_eq!(listeners(addresses, &[]), on_ipv6, "{addresses:?}");
    }
    let own = [("GRPC_PORT", "7000"), ("CONVEYOR_RAFT__METRICS__LISTEN", "0.0.0.0:7001")];
    let mixed = ["0.0.0.0:7001", "[::]:50052", "[::]:7000"];
    assert_eq!(listeners(&[six], &own), mixed);
}

#[test]
fn a_node_warns_of_a_peer_that_has_only_the_other_family() {
    let _guard = common::waiting_guard();
    let site = Site::new(2);
    let port = site.ports[1].0;
    site.reset(1, &format!("127.0.0.1:{port}"), &format!("[::1]:{port}"));
    let _node = site.start(1);
    retry(TIMEOUT, || {
        let log = site.log(1);
        let has_warned = log.contains("the peer has only IPv6 addresses");
        has_warned.then_some(()).ok_or(log)
    });
}
