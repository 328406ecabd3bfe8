//! The operator's commands through a port-forward or a load balancer, when the members' own addresses are out of reach.

use std::process::Output;

use conveyor_raft::RouterCommand;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use crate::common::processes::{self, Running, Site, stderr, stdout};
use crate::common::{self, ports};
use crate::support::client::{Caller, Fate};
use crate::support::metrics::until;

/// Starts three nodes, of which the `hidden` publish a closed port. The ports that they listen
/// on serve as port-forwards.
fn start(hidden: &[u64]) -> (Site, Vec<Running>) {
    let site = Site::new(3);
    for &node in hidden {
        let closed = ports::reserve();
        let edge = format!("[edge]\nadvertise = \"127.0.0.1:{closed}\"\n");
        site.reset(node, "[edge]\n", &edge);
    }
    for node in 1..=3 {
        site.add_settings(node, &format!("[backup]\ndir = \"backups-{node}\"\n"));
    }
    let nodes = (1..=3).map(|node| site.start(node)).collect();
    for node in 1..=3 {
        succeeds(&site, &site.endpoint(node), "health");
    }
    (site, nodes)
}

fn call(site: &Site, endpoint: &str, args: &str) -> Output {
    let certs = site.path("certs").display().to_string();
    let mut all: Vec<_> = args.split(' ').collect();
    all.extend(["--endpoint", endpoint, "--certs", &certs]);
    tokio::task::block_in_place(|| processes::run(&all))
}

/// Repeats a command while the cluster is unavailable.
#[track_caller]
fn succeeds(site: &Site, endpoint: &str, args: &str) -> Output {
    let is_final = |output: &Output| output.status.code() != Some(3);
    let output = until(args, || Some(call(site, endpoint, args)).filter(is_final));
    assert!(output.status.success(), "{args}: {}", stderr(&output));
    output
}

fn json(output: &Output) -> Value {
    serde_json::from_str(&stdout(output)).expect("JSON")
}

/// Starts a balancer that gives each connection to the next node.
pub(crate) async fn balancer(site: &Site) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint = format!("https://{}", listener.local_addr().expect("bound"));
    let ports: Vec<u16> = site.ports.iter().map(|ports| ports.1).collect();
    tokio::spawn(async move {
        for port in ports.into_iter().cycle() {
            let (mut client, _) = listener.accept().await.expect("a connection");
            tokio::spawn(async move {
                let mut node = TcpStream::connect(("127.0.0.1", port)).await?;
                tokio::io::copy_bidirectional(&mut client, &mut node).await
            });
        }
    });
    endpoint
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn through_a_port_forward_a_command_works_or_says_why_it_fails() {
    let _guard = common::waiting_guard();
    let (site, mut nodes) = start(&[1, 2, 3]);
    let forward = site.endpoint(1);
    let all = succeeds(&site, &forward, "status --all --json");
    assert_eq!(stdout(&all).lines().count(), 3);

    for (args, remedy) in [
        ("transfer-leadership --timeout 1", "forward a port to node"),
        (r#"propose {"Noop":{}} --timeout 1"#, "--forward"),
    ] {
        // An election may give the chosen node the leadership.
        let failed = until(args, || {
            let status = json(&succeeds(&site, &forward, "status --json"));
            let follower = status["leader_id"].as_u64()? % 3 + 1;
            let output = call(&site, &site.endpoint(follower), args);
            stderr(&output).contains(remedy).then_some(output)
        });
        assert_eq!(failed.status.code(), Some(3), "{failed:?}");
    }

    nodes.remove(2).kill();
    let output = until("two members", || {
        let output = call(&site, &forward, "status --all --json");
        (stdout(&output).lines().count() == 2).then_some(output)
    });
    assert_eq!(output.status.code(), Some(3), "a dead member is a failure");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_of_all_fails_for_closed_client_ports_if_any_member_answers_at_its_own() {
    let _guard = common::waiting_guard();
    let (site, _nodes) = start(&[2, 3]);
    let output = call(&site, &site.endpoint(1), "status --all --timeout 30");
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(stderr(&output).contains("no status from node 2, 3"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn through_a_balancer_a_name_means_the_newest_backup_of_any_node() {
    let _guard = common::waiting_guard();
    let (site, mut nodes) = start(&[]);
    let balancer = balancer(&site).await;
    let mut caller = Caller::new(&site);
    for node in [2, 3, 1] {
        while let Fate::Unknown = caller.propose(RouterCommand::Noop).await {}
        let create = "backup create nightly --json --timeout 30";
        let made = json(&succeeds(&site, &site.endpoint(node), create));
        let file = site.path(&format!("fetched-{node}")).display().to_string();
        let fetch = format!("backup fetch nightly --out {file} --timeout 30");
        succeeds(&site, &balancer, &fetch);
        let fetched = json(&processes::run(&["backup", "verify", &file, "--json"]));
        assert_eq!(fetched["commit_index"], made["commit_index"], "node {node}");
    }
    let warns = |endpoint: &str| {
        let listed = succeeds(&site, endpoint, "backup list --timeout 30");
        stderr(&listed).contains("leads to several nodes")
    };
    assert!(warns(&balancer));
    assert!(!warns(&site.endpoint(1).replace("127.0.0.1", "localhost")));

    // The first connection of a new balancer goes to the dead node.
    nodes.remove(0).kill();
    let fresh = self::balancer(&site).await;
    let described = call(&site, &fresh, "backup describe nightly --timeout 30");
    assert!(described.status.success(), "{described:?}");
}
