//! A backup that was restored on every node, and the operator's commands that must say so.

use std::process::Output;

use crate::common;
use crate::common::processes::{Site, run, stderr};
use crate::one_address::balancer;
use crate::support::metrics::until;

fn call(site: &Site, nodes: &[u64], args: &str) -> Output {
    let endpoints = Vec::from_iter(nodes.iter().map(|node| site.endpoint(*node))).join(",");
    call_at(site, &endpoints, args)
}

fn call_at(site: &Site, endpoints: &str, args: &str) -> Output {
    let certs = site.path("certs").display().to_string();
    let mut all: Vec<_> = args.split(' ').collect();
    all.extend(["-e", endpoints, "--certs", &certs, "--timeout", "30"]);
    run(&all)
}

fn wait_until_ready(site: &Site, node: u64) {
    let is_ready = || call(site, &[node], "health").status.success().then_some(());
    until("a ready node", is_ready);
}

#[test]
fn commands_name_the_split_until_all_nodes_but_one_have_joined_anew() {
    let _guard = common::waiting_guard();
    let old = Site::new(1);
    old.add_settings(1, "[backup]\ndir = \"backups\"\n");
    let first = old.start(1);
    wait_until_ready(&old, 1);
    assert!(call(&old, &[1], "backup create a").status.success());
    first.kill();

    let new = Site::waiting(2);
    let path = |name: &str| new.path(name).display().to_string();
    let file = old.path("backups/a.snapshot").display().to_string();
    let [_kept, wrong] = [1, 2].map(|node| {
        let args = format!(
            "backup restore {file} --node {node} --data-dir {} --certs {} --address 127.0.0.1:{} --client-endpoint {}",
            path(&format!("data-{node}")),
            path("certs"),
            new.ports[node as usize - 1].0,
            new.endpoint(node),
        );
        let restored = run(&args.split(' ').collect::<Vec<_>>());
        assert!(restored.status.success(), "{}", stderr(&restored));
        let running = new.start(node);
        wait_until_ready(&new, node);
        running
    });
    let commands = ["members add 2 --wait", "members list", "status --all", "top --once"];
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let both = format!("{},{}", new.endpoint(1), new.endpoint(2));
    for endpoints in [both, runtime.block_on(balancer(&new))] {
        for args in commands {
            // On a busy machine, a node may answer too late for the check.
            let names_split = |output: &Output| stderr(output).contains("the cluster is split");
            let output = until(args, || Some(call_at(&new, &endpoints, args)).filter(names_split));
            assert_eq!(output.status.code(), Some(1), "{args}: {output:?}");
        }
    }

    wrong.kill();
    std::fs::remove_dir_all(new.path("data-2")).expect("removed");
    let _joining = new.start(2);
    for args in commands {
        let is_final = |output: &Output| !matches!(output.status.code(), Some(3 | 5));
        let output = until(args, || Some(call(&new, &[1, 2], args)).filter(is_final));
        assert!(output.status.success(), "{args}: {output:?}");
    }
}
