//! Servers that a host starts on its own runtime.

#[path = "../../examples/disk.rs"]
#[allow(dead_code, reason = "the tests take the place of its main")]
mod disk;

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use conveyor_raft::grpc::{Role, connect};
use conveyor_raft::server::{Server, ServerBuilder};
use conveyor_raft::{OnDisk, ReadConsistency};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use redb::ReadableTable;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::process::Command;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::common::processes::{BINARY, Site, TIMEOUT, stderr};
use crate::common::{self, clusters::until, own_process::in_own_process};
use crate::support::client::operator;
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

async fn term(server: &Server<OnDisk<disk::Map>>) -> u64 {
    let node = server.node().await.expect("it runs");
    node.wait_until_leading().await.expect("it leads").term()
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
    let _guard = common::waiting_guard();
    let (old, new) = (Site::new(1), Site::waiting(2));
    let backups = format!("[backup]\ndir = {:?}\n", old.path("backups"));
    old.add_settings(1, &backups);
    new.add_settings(1, &backups);
    new.add_settings(1, "[raft]\nstart_above_term = 70_000_000_000_000\n");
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
        served.send(node.clone()).expect("sent");
        edge
    });
    let server = builder.start().await.expect("started");
    let cluster = server.node().await.expect("it runs").status().cluster;
    operate(&new, &format!("backup restore-node nightly --cluster {cluster}")).await;
    assert!(!put(&server, "a").await);
    assert_eq!(nodes.try_iter().count(), 2, "each node gets the services");
    assert!(term(&server).await > 70_000_000_000_000);
    server.stop().await.expect("stopped");
    server.node().await.expect_err("it has stopped");
}

#[tokio::test]
async fn a_restore_keeps_a_data_directory_that_is_a_link() {
    let _guard = common::waiting_guard();
    let (old, new) = (Site::new(1), Site::waiting(2));
    let backups = format!("[backup]\ndir = {:?}\n", old.path("backups"));
    old.add_settings(1, &backups);
    new.add_settings(1, &backups);
    let server = host(&old).start().await.expect("started");
    assert!(put(&server, "a").await);
    operate(&old, "backup create nightly").await;
    server.stop().await.expect("stopped");

    fs::create_dir(new.path("disk")).expect("made");
    std::os::unix::fs::symlink("disk", new.path("data-1")).expect("linked");
    let server = host(&new).start().await.expect("started");
    let cluster = server.node().await.expect("it runs").status().cluster;
    operate(&new, &format!("backup restore-node nightly --cluster {cluster}")).await;
    assert!(!put(&server, "a").await && put(&server, "b").await);
    server.stop().await.expect("stopped");
    assert!(new.path("data-1").is_symlink() && !new.path("data-1.blank").exists());

    // The whole replica is on the disk that the link leads to.
    new.reset(1, "\"data-1\"", "\"disk\"");
    let server = host(&new).start().await.expect("started");
    assert!(!put(&server, "a").await && !put(&server, "b").await);
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn recovery_applies_the_entries_that_a_store_had_lost() {
    if !in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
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
    let mut seen = term(&server).await;
    server.stop().await.expect("stopped");

    // The option raises the term, and then never lowers it.
    for above in [seen + 5_000, seen + 5_000, 1] {
        let builder = host(&new).node_options(move |node| node.start_above_term(above));
        let server = builder.start().await.expect("started");
        let now = term(&server).await;
        assert!(now > above.max(seen), "{now} after {seen}");
        seen = now;
        server.stop().await.expect("stopped");
    }
    new.add_settings(1, &format!("[raft]\nstart_above_term = {}\n", 1_u64 << 48));
    let refused = host(&new).start().await.expect_err("no terms are left");
    assert!(refused.to_string().contains("at most"), "{refused}");
}

#[tokio::test]
async fn recovery_until_an_entry_needs_a_store_that_is_not_past_it() {
    if !in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let (old, new) = (Site::new(1), Site::new(1));
    let (store, mut copies) = (old.path("data-1/store/map"), Vec::new());
    for key in ["a", "b", "c"] {
        let server = host(&old).start().await.expect("started");
        assert!(put(&server, key).await);
        let index = server.node().await.expect("it runs").digest().await.0;
        server.stop().await.expect("stopped");
        copies.push((index, fs::read(&store).expect("a store")));
    }
    let (from, to, until) = (old.dir.path().display(), new.dir.path().display(), copies[1].0);
    let args = format!("recover {from}/data-1 --until {until} --into {to}/data-1 --certs {to}/certs --yes");
    assert_eq!(host(&old).run_with(args.split(' ')), ExitCode::FAILURE);
    assert!(!new.path("data-1").exists());

    fs::write(&store, &copies[0].1).expect("written");
    assert_eq!(host(&old).run_with(args.split(' ')), ExitCode::SUCCESS);
    assert!(fs::read(&store).expect("a store") == copies[0].1, "the old store is only read");
    let server = host(&new).start().await.expect("started");
    assert!(!put(&server, "a").await && !put(&server, "b").await && put(&server, "c").await);
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn a_stop_releases_the_store_although_the_host_keeps_the_node() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let open = || disk::Map::open(&site.path("data-1/store/map")).map(drop);
    for is_shut_down in [false, true] {
        let server = host(&site).start().await.expect("started");
        put(&server, "a").await;
        let kept = server.node().await.expect("it runs");
        let mut last_view = Weak::new();
        if is_shut_down {
            kept.shutdown().await;
            server.wait().await.expect("it ends with its node");
            let view = kept.state().await;
            assert!(view.get(&b"a"[..]).expect("read").is_some());
            last_view = Arc::downgrade(&view);
        }
        assert_eq!(last_view.strong_count(), usize::from(is_shut_down));
        server.stop().await.expect("stopped");
        assert_eq!(last_view.strong_count(), 0, "a view may hold a lock");
        open().expect("it is free");
        let view = kept.state().await;
        assert!(view.get(&b"a"[..]).expect("read").is_some());
        let late_view = Arc::downgrade(&view);
        drop(view);
        assert_eq!(late_view.strong_count(), 0, "the node keeps no view");
        open().expect("a late read leaves it free");
    }
}

/// A read after a stop opens the store, and drops it again while the view lives on.
#[test]
fn a_view_of_the_example_outlives_its_map() {
    use conveyor_raft::DiskStateMachine;
    let dir = tempfile::tempdir().expect("a directory");
    let mut map = disk::Map::open(&dir.path().join("map")).expect("opened");
    // More than the table's root page, which redb would still have in memory.
    let mut pairs = Vec::new();
    for key in 0..20_u8 {
        disk::Map::encode(&disk::Put(vec![key], vec![key; 1000]), &mut pairs).expect("encoded");
    }
    map.import(&mut pairs.as_slice()).expect("imported");
    let view = map.view().expect("a view");
    drop(map);
    for key in 0..20_u8 {
        let value = view.get(&[key][..]).expect("the database is open");
        assert_eq!(value.expect("the key exists").value(), [key; 1000]);
    }
}

#[tokio::test]
async fn a_stopped_node_reads_its_last_state_or_nothing() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let (dir, file) = (site.path("data-1/store"), site.path("data-1/store/map"));
    let opens = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&opens);
    let builder = ServerBuilder::on_disk(move |dir| {
        counted.fetch_add(1, Ordering::SeqCst);
        disk::Map::open(&dir.join("map"))
    });
    let server = builder.settings_file(site.config(1)).start().await;
    let server = server.expect("started");
    put(&server, "a").await;
    let kept = server.node().await.expect("it runs");
    let held = kept.state().await;
    server.stop().await.expect("stopped");
    let read = async || kept.read(ReadConsistency::Local).await.map(|state| state.id.index);
    let (last, opened) = (Ok(kept.applied_index()), || opens.swap(0, Ordering::SeqCst));
    assert_eq!((read().await, opened()), (last.clone(), 1), "it is shared");
    drop(held);
    let held = kept.state().await;
    assert_eq!((read().await, opened()), (last.clone(), 1), "it is shared");
    drop(held);

    let refused = async |why: &str, opens: usize| {
        let text = read().await.expect_err(why).to_string();
        assert!(text.contains(why), "{text}");
        assert_eq!(opened(), opens, "{why}");
    };
    let own = disk::Map::open(&file).expect("it is free");
    refused("it is closed", 1).await;
    drop(own);
    fs::rename(&file, site.path("map")).expect("moved");
    refused("there is no store", 0).await;
    fs::remove_dir(&dir).expect("nothing was created");
    refused("there is no store", 0).await;
    fs::create_dir(&dir).expect("nothing was created");
    drop(disk::Map::open(&file).expect("an empty store"));
    refused("no longer has the last state", 1).await;
    fs::rename(site.path("map"), &file).expect("moved");
    assert_eq!((read().await, opened()), (last, 1));

    let next = host(&site).start().await.expect("started");
    refused("data-1", 0).await;
    refused("is in use", 0).await;
    put(&next, "b").await;
    next.stop().await.expect("stopped");
    assert!(kept.applied_within(TIMEOUT).await.is_none());
}

#[tokio::test]
async fn data_dir_does_not_lead_away_from_a_log() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let (own, other) = (site.path("data-1"), site.path("other"));
    let run = async |args: &[&str], data_dir: &Path| {
        let mut command = Command::new(BINARY);
        command.args(args).arg("--config").arg(site.config(1));
        let output = command.env("DATA_DIR", data_dir).kill_on_drop(true).output();
        let output = tokio::time::timeout(TIMEOUT, output).await;
        let output = output.expect("it ends").expect("it runs");
        (!output.status.success()).then(|| stderr(&output))
    };
    let check = ["config", "check"];
    assert_eq!(run(&check, &other).await, None, "there is no log yet");
    let server = host(&site).start().await.expect("started");
    server.stop().await.expect("stopped");

    for command in [&check[..], &["serve"]] {
        let refused = run(command, &other).await.expect("refused");
        let names = |dir: &Path| refused.contains(&format!("{},", dir.display()));
        assert!(names(&own) && names(&other) && refused.contains("[node] data_dir"), "{refused}");
    }
    assert!(!other.exists());
    assert_eq!(run(&check, &own).await, None);
    let chosen = ["config", "check", "--data-dir", "other"];
    assert_eq!(run(&chosen, &other).await, None, "a flag is meant for us");
    fs::rename(&own, &other).expect("moved");
    fs::create_dir(&own).expect("made");
    fs::copy(other.join("META"), own.join("META")).expect("copied");
    assert_eq!(run(&check, &other).await, None, "both have a log");
}

#[tokio::test]
async fn health_answers_for_every_service_that_is_served() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.add_settings(1, "[backup]\ndir = 'backups'\n");
    let builder = ServerBuilder::router().settings_file(site.config(1));
    let builder =
        builder.services(|edge, _| edge.add_service("shop.Orders", Role::Reader, tonic::service::Routes::default()));
    let server = builder.start().await.expect("started");
    let channel = connect(&site.endpoint(1), Some(&operator(&site))).await;
    let channel = channel.expect("a channel");
    let list = ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..Default::default()
    };
    let mut reflection = ServerReflectionClient::new(channel.clone());
    let answers = reflection.server_reflection_info(tokio_stream::once(list));
    let mut answers = answers.await.expect("a stream").into_inner();
    let answer = answers.message().await.expect("read").expect("an answer");
    let Some(MessageResponse::ListServicesResponse(listed)) = answer.message_response else {
        panic!("no list");
    };
    let unlisted = ["shop.Orders", "conveyor.registry.ServiceRegistry"].map(String::from);
    let mut health = HealthClient::new(channel);
    let mut unknown = Vec::new();
    let names = listed.service.into_iter().map(|service| service.name).chain(unlisted);
    for service in names.chain(["shop.Nothing".to_owned()]) {
        let request = HealthCheckRequest { service };
        if health.check(request.clone()).await.is_err() {
            unknown.push(request.service);
        }
    }
    assert_eq!(unknown, ["shop.Nothing"]);
    server.stop().await.expect("stopped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_recorder_of_the_host_with_our_buckets_exports_only_histograms() {
    if !in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let mut recorder = PrometheusBuilder::new();
    for (name, buckets) in conveyor_raft::histogram_buckets() {
        let matcher = Matcher::Full(name.into());
        recorder = recorder.set_buckets_for_metric(matcher, buckets).expect("buckets");
    }
    let recorder = recorder.install_recorder().expect("the first");
    let (site, mut servers) = (Site::new(2), Vec::new());
    for node in [1, 2] {
        let builder = ServerBuilder::router().settings_file(site.config(node));
        servers.push(builder.start().await.expect("started"));
    }
    operate(&site, r#"propose {"Noop":{}}"#).await;
    let text = recorder.render();
    let summaries = Vec::from_iter(text.lines().filter(|line| line.ends_with(" summary")));
    assert!(summaries.is_empty(), "{summaries:?}");
    for (name, _) in conveyor_raft::histogram_buckets() {
        assert!(text.contains(&format!("{name}_bucket{{")), "{name}");
    }
    for server in servers {
        server.stop().await.expect("stopped");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_started_server_leaves_the_process_to_its_host() {
    if !in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let port = scraped(&site, 1);
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(500);
    setrlimit(Resource::Nofile, limit).expect("lowered");
    let caught_signals = || {
        let status = fs::read_to_string("/proc/self/status").expect("readable");
        let line = status.lines().find(|line| line.starts_with("SigCgt"));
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
    assert_eq!((caught_signals(), getrlimit(Resource::Nofile)), (before, limit));
    tracing::subscriber::set_global_default(tracing_subscriber::registry()).expect("the first");
    metrics::set_global_recorder(metrics::NoopRecorder).expect("the first");

    server.reload().await.expect("reloaded");
    fs::remove_file(site.path("certs/node-1/edge.key")).expect("removed");
    let refused = server.reload().await.expect_err("no key");
    assert!(refused.to_string().contains("edge.key"), "{refused}");
    let node = server.node().await.expect("it runs");
    node.read(ReadConsistency::Linearizable).await.expect("it serves");
    node.shutdown().await;
    server.wait().await.expect("it ends with its node");
    assert_eq!(get(port, "GET /live"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn log_lines_and_metrics_name_their_cluster() {
    if !in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let sites = [("east", Site::new(1)), ("west", Site::new(1))];
    let log = tempfile::NamedTempFile::new().expect("a file");
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().expect("a file"));
    subscriber.with_ansi(false).with_env_filter("conveyor_raft=debug").init();
    let recorder = PrometheusBuilder::new().install_recorder();
    let recorder = recorder.expect("the first");
    let mut servers = Vec::new();
    for (name, site) in &sites {
        site.add_settings(1, "[backup]\ndir = 'backups'\n");
        let (port, recorder) = (scraped(site, 1), recorder.clone());
        let builder = ServerBuilder::router().settings_file(site.config(1));
        let builder = builder.label_cluster(*name).metrics(move || recorder.render());
        servers.push(builder.start().await.expect("started"));
        for args in [r#"propose {"Noop":{}}"#, "snapshot", "backup create b"] {
            operate(site, args).await;
        }
        let (_, metrics) = get(port, "GET /metrics").expect("an answer");
        assert!(metrics.contains(&format!("state_bytes{{cluster={name:?}")), "{metrics}");
    }
    for server in servers {
        server.stop().await.expect("stopped");
    }
    let log = fs::read_to_string(log).expect("readable");
    let unnamed = Vec::from_iter(log.lines().filter(|line| line.matches("raft{cluster=").count() != 1));
    assert!(unnamed.is_empty(), "{unnamed:#?}");
    let warnings = log.matches("histogram_buckets").count();
    assert_eq!(warnings, 1, "the recorder has no buckets");
    for (name, _) in sites {
        assert!(log.lines().any(|line| line.contains(name) && line.contains("became leader")), "{log}");
    }
}
