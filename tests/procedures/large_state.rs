//! Lists that are too long for a worker of the runtime, and a slow snapshot.

use std::assert_matches;

use conveyor_raft::grpc::connect;
use conveyor_raft::proto::conveyor_etl::registry::ListServicesRequest;
use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
use conveyor_raft::router::ServiceFilter;
use conveyor_raft::{ReadConsistency, RouterCommand};

use crate::common;
use crate::common::clusters::lasting;
use crate::common::noise::noise;
use crate::common::processes::{Site, TIMEOUT, run, stdout};
use crate::support::client::{apply_all, library, operator};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_lists_and_long_searches_are_complete() {
    const SERVICES: usize = 2500;
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let _node = site.start(1);
    let id = |nth| format!("service-{nth:04}");
    let register = |nth| {
        let kind = if nth == SERVICES - 1 { "sink" } else { "source" };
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
    // There are more calls than threads for lists.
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
    assert_matches!(hurried.status.code(), Some(3 | 5), "{hurried:?}");
    let patient = run(&args);
    assert!(stdout(&patient).contains("snapshot of entry"), "{patient:?}");
}
