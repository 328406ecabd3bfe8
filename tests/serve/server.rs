//! Servers that a host starts on its own runtime.

#[path = "../../examples/disk.rs"]
#[allow(dead_code, reason = "the tests take the place of its main")]
mod disk;

use std::fs;
use std::process::ExitCode;

use conveyor_raft::server::{Server, ServerBuilder};
use conveyor_raft::{OnDisk, ReadConsistency};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::process::Command;

use crate::common::processes::{BINARY, Site, stderr};
use crate::common::{self, clusters::until, own_process::in_own_process};
use crate::support::metrics::{get, scraped};

fn host(site: &Site) -> ServerBuilder<OnDisk<disk::Map>> {
    ServerBuilder::on_disk(|dir| disk::Map::open(&dir.join("map"))).settings_file(site.config(1))
}

async fn put(server: &Server<OnDisk<disk::Map>>, key: &str) -> bool {
    let node = server.node().await.expect("it runs");
    node.wait_until_leading().await.expect("it leads");
    let is_new = node.propose(disk::Put(key.into(), Vec::new())).await;
    is_new.expect("applied")
}

async fn operate(site: &Site, args: &str) {
    let args = format!("{args} --timeout 30 --certs certs -e {}", site.endpoint(1));
    let mut command = Command::new(BINARY);
    command.args(args.split(' ')).current_dir(&site.dir);
    let output = command.output().await.expect("it runs");
    assert!(output.status.success(), "{args}: {}", stderr(&output));
}

#[tokio::test]
async fn the_handle_gives_the_new_node_after_a_restore() {
    let _turn = common::waiting_turn();
    let (old, new) = (Site::new(1), Site::waiting(2));
    let backups = format!("[backup]\ndir = {:?}\n", old.path("backups"));
    old.add_settings(1, &backups);
    new.add_settings(1, &backups);
    let server = host(&old).start().await.expect("started");
    assert!(put(&server, "a").await);
    // A second server is refused before it touches the store.
    let other = Site::new(1);
    other.reset(1, "\"data-1\"", &format!("{:?}", old.path("data-1")));
    let refused = host(&other).start().await.expect_err("it is in use");
    assert!(!refused.to_string().contains("open the store"), "{refused}");
    operate(&old, "backup create nightly").await;
    server.stop().await.expect("stopped");

    let (served, nodes) = std::sync::mpsc::channel();
    let builder = host(&new).services(move |edge, node| {
        served.send(node.id()).expect("sent");
        edge
    });
    let server = builder.start().await.expect("started");
    let cluster = server.node().await.expect("it runs").status().cluster;
    operate(
        &new,
        &format!("backup restore-node nightly --cluster {cluster}"),
    )
    .await;
    assert!(!put(&server, "a").await);
    assert_eq!(nodes.try_iter().count(), 2, "each node gets the services");
    server.stop().await.expect("stopped");
    server.node().await.expect_err("it has stopped");
}

#[tokio::test]
async fn recovery_applies_the_entries_that_a_store_had_lost() {
    if !in_own_process() {
        return;
    }
    let _turn = common::waiting_turn();
    let (old, new) = (Site::new(1), Site::new(1));
    let (store, mut copies) = (old.path("data-1/store/map"), Vec::new());
    for key in ["a", "b"] {
        let server = host(&old).start().await.expect("started");
        assert!(put(&server, key).await);
        server.stop().await.expect("stopped");
        copies.push(fs::read(&store).expect("a store"));
    }
    fs::write(&store, &copies[0]).expect("written");
    let (from, to) = (old.dir.path().display(), new.dir.path().display());
    let args = format!("recover {from}/data-1 --into {to}/data-1 --certs {to}/certs --yes");
    assert_eq!(host(&old).run_with(args.split(' ')), ExitCode::SUCCESS);
    let server = host(&new).start().await.expect("started");
    assert!(!put(&server, "a").await && !put(&server, "b").await);
    server.stop().await.expect("stopped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_started_server_leaves_the_process_to_its_host() {
    if !in_own_process() {
        return;
    }
    let _turn = common::waiting_turn();
    let site = Site::new(1);
    let port = scraped(&site, 1);
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(500);
    setrlimit(Resource::Nofile, limit).expect("lowered");
    let caught_signals = || {
        let status = fs::read_to_string("/proc/self/status").expect("readable");
        let line = status.lines().find(|it| it.starts_with("SigCgt"));
        line.expect("a mask").to_owned()
    };
    let before = caught_signals();

    // A failed start leaves neither the directory nor a port in use.
    let broken = host(&site).services(|edge, _| edge.add_descriptors(b"?"));
    let refused = broken.start().await.expect_err("no descriptors");
    assert!(refused.to_string().contains("reflection"), "{refused}");
    let server = host(&site).start().await.expect("started");
    let status = |request| get(port, request).expect("an answer").0;
    until("it is ready", || status("GET /ready") == 200).await;
    assert_eq!(status("GET /metrics"), 404);
    assert_eq!(
        (caught_signals(), getrlimit(Resource::Nofile)),
        (before, limit)
    );
    tracing::subscriber::set_global_default(tracing_subscriber::registry()).expect("the first");
    metrics::set_global_recorder(metrics::NoopRecorder).expect("the first");

    server.reload().await.expect("reloaded");
    fs::remove_file(site.path("certs/node-1/edge.key")).expect("removed");
    let refused = server.reload().await.expect_err("no key");
    assert!(refused.to_string().contains("edge.key"), "{refused}");
    let node = server.node().await.expect("it runs");
    node.read(ReadConsistency::Linearizable)
        .await
        .expect("it serves");
    node.shutdown().await;
    server.wait().await.expect("it ends with its node");
    assert_eq!(get(port, "GET /live"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn log_lines_and_metrics_name_their_cluster() {
    if !in_own_process() {
        return;
    }
    let _turn = common::waiting_turn();
    let sites = [("east", Site::new(1)), ("west", Site::new(1))];
    let log = tempfile::NamedTempFile::new().expect("a file");
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().expect("a file"));
    subscriber
        .with_ansi(false)
        .with_env_filter("conveyor_raft=debug")
        .init();
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().install_recorder();
    let recorder = recorder.expect("the first");
    let mut servers = Vec::new();
    for (name, site) in &sites {
        site.add_settings(1, "[backup]\ndir = 'backups'\n");
        let (port, recorder) = (scraped(site, 1), recorder.clone());
        let builder = ServerBuilder::router().settings_file(site.config(1));
        let builder = builder
            .label_cluster(*name)
            .metrics(move || recorder.render());
        servers.push(builder.start().await.expect("started"));
        for args in [r#"propose {"Noop":{}}"#, "snapshot", "backup create b"] {
            operate(site, args).await;
        }
        let (_, metrics) = get(port, "GET /metrics").expect("an answer");
        assert!(
            metrics.contains(&format!("state_bytes{{cluster={name:?}")),
            "{metrics}"
        );
    }
    for server in servers {
        server.stop().await.expect("stopped");
    }
    let log = fs::read_to_string(log).expect("readable");
    let unnamed = Vec::from_iter(
        log.lines()
            .filter(|it| it.matches("raft{cluster=").count() != 1),
    );
    assert!(unnamed.is_empty(), "{unnamed:#?}");
    for (name, _) in sites {
        assert!(
            log.lines()
                .any(|it| it.contains(name) && it.contains("became leader")),
            "{log}"
        );
    }
}
