//! Lists that are too long for a worker of the runtime, a state that nears a limit, and a slow snapshot.

use conveyor_raft::client::BATCH;
use conveyor_raft::grpc::connect;
use conveyor_raft::proto::conveyor_etl::registry::ListServicesRequest;
use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
use conveyor_raft::router::{ServiceFilter, limits};
use conveyor_raft::{ReadConsistency, RouterCommand};

use crate::common;
use crate::common::clusters::lasting;
use crate::common::noise::noise;
use crate::common::processes::{Site, TIMEOUT, run, stdout};
use crate::support::client::{Caller, library, operator};
use crate::support::metrics::{get, scraped, until, value};

async fn apply_all(site: &Site, commands: impl Iterator<Item = RouterCommand>) {
    let client = library(site, TIMEOUT);
    let session = client.open_session().await.expect("a session");
    for batch in Vec::from_iter(commands).chunks(BATCH) {
        let outcomes = session.propose_batch(batch.to_vec()).await;
        assert!(outcomes.expect("sent").iter().all(Result::is_ok));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_lists_and_long_searches_are_complete() {
    const SERVICES: usize = 2500;
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let _node = site.start(1);
    let id = |nth| format!("service-{nth:04}");
    let register = |nth| {
        let kind = if nth == SERVICES - 1 {
            "sink"
        } else {
            "source"
        };
        let mut command = lasting(RouterCommand::register_service(id(nth), kind, "host:1"));
        if let RouterCommand::RegisterService { labels, .. } = &mut command {
            labels.insert("team".into(), "orders".into());
        }
        command
    };
    apply_all(&site, (0..SERVICES).map(register)).await;
    let ids: Vec<_> = (0..SERVICES).map(id).collect();

    let channel = connect(&site.endpoint(1), Some(&operator(&site))).await;
    let registry = ServiceRegistryClient::new(channel.expect("a channel"));
    // These are more than the threads for lists.
    let lists = (0..5).map(|_| {
        let mut registry = registry.clone();
        tokio::spawn(async move { registry.list_services(ListServicesRequest::default()).await })
    });
    for list in Vec::from_iter(lists) {
        let list = list.await.expect("no panic").expect("a list").into_inner();
        let listed = list.services.into_iter().filter_map(|one| one.identity);
        assert_eq!(Vec::from_iter(listed.map(|one| one.service_id)), ids);
    }

    let client = library(&site, TIMEOUT);
    for (service_type, expected) in [(None, &ids[..]), (Some("sink"), &ids[SERVICES - 1..])] {
        let filter = ServiceFilter {
            labels: [("team".into(), "orders".into())].into(),
            service_type: service_type.map(Into::into),
            ..ServiceFilter::default()
        };
        let pages = client.list_services(filter, ReadConsistency::Linearizable);
        let list = pages.with_size(1000).all().await.expect("a list");
        let listed = Vec::from_iter(list.services.into_iter().map(|one| one.service_id));
        assert_eq!(listed, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_warns_before_the_state_reaches_a_limit() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let port = scraped(&site, 1);
    let _node = site.start(1);
    let create = |nth| RouterCommand::CreatePipeline {
        pipeline_id: format!("p{nth}"),
        name: String::new(),
        config: Vec::new(),
    };
    apply_all(&site, (0..limits::MAX_PIPELINES * 4 / 5).map(create)).await;
    let warning = "pipelines are close to their limit";
    until("a warning", || site.log(1).contains(warning).then_some(()));
    let status = Caller::new(&site).status(&site.endpoint(1)).await;
    assert!(status.expect("a status").advice().contains(warning));
    let (_, figures) = get(port, "GET /metrics").expect("metrics");
    let series = "conveyor_raft_state_limit_used_ratio{node=\"1\",section=\"pipelines\"}";
    assert_eq!(value(&figures, series), Some(0.8));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_outlasts_the_default_timeout_and_keeps_one_that_is_given() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.add_settings(1, "[snapshots]\nwrite_bytes_per_second = 1048576\n");
    let _node = site.start(1);
    // At that rate, these take eight seconds.
    let create = |nth| RouterCommand::CreatePipeline {
        pipeline_id: format!("p{nth}"),
        name: String::new(),
        config: noise(nth, 1 << 20),
    };
    for nth in 1..=8 {
        apply_all(&site, std::iter::once(create(nth))).await;
    }
    let endpoint = site.endpoint(1);
    let certs = site.path("certs").display().to_string();
    let args = ["snapshot", "-e", &endpoint, "--certs", &certs];
    let hurried = run(&[&args[..], &["--timeout", "1"]].concat());
    assert!(matches!(hurried.status.code(), Some(3 | 5)), "{hurried:?}");
    let patient = run(&args);
    assert!(
        stdout(&patient).contains("snapshot of entry"),
        "{patient:?}"
    );
}
