//! Watches of Conveyor's programs that fall behind the changes.

use std::collections::BTreeSet;
use std::time::Duration;

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
use conveyor_raft::proto::conveyor_etl::registry::{EventType, ServiceEvent, WatchServicesRequest};
use conveyor_raft::quic::ClientRole;
use tonic::Streaming;

use crate::common::clock::with_stopped_clock;
use crate::support::One;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Registers a service with this many KiB of labels.
async fn register(one: &One, id: &str, kib: usize) {
    let mut command = RouterCommand::register_service(id, "transform", "10.0.1.5:8081");
    if let RouterCommand::RegisterService { labels, lease_ms, .. } = &mut command {
        labels.extend((0..kib).map(|nth| (format!("label-{nth}"), "x".repeat(1024))));
        *lease_ms = 600_000;
    }
    let applied = one.node.propose(command).await.expect("applied");
    applied.into_result().expect("accepted");
}

/// Applies events to `copy` until it has the services of the node.
async fn catch_up(one: &One, events: &mut Streaming<ServiceEvent>, copy: &mut BTreeSet<String>) {
    let state = one.node.state().await;
    let there: BTreeSet<_> = state.services.keys().map(ToString::to_string).collect();
    while *copy != there {
        let Ok(event) = tokio::time::timeout(TIMEOUT, events.message()).await else {
            panic!("never told of {:?}", &*copy ^ &there);
        };
        let event = event.expect("no error").expect("no end");
        let removed = event.event_type() == EventType::Removed;
        let identity = event.service.and_then(|service| service.identity);
        let id = identity.expect("an identity").service_id;
        assert_ne!(id, "brief", "the watch has not fallen behind");
        if removed {
            copy.remove(&id)
        } else {
            copy.insert(id)
        };
    }
}

/// The edge reads the state again, which does not name what was removed meanwhile.
#[tokio::test]
async fn a_watch_of_services_tells_of_removals_each_time_that_it_falls_behind() {
    let one = One::start().await;
    let mut registry = ServiceRegistryClient::new(one.channel(ClientRole::Writer).await);
    let events = registry.watch_services(WatchServicesRequest::default());
    let mut events = events.await.expect("watched").into_inner();
    let mut copy = BTreeSet::new();
    for round in 0..2 {
        let service_id = format!("removed-{round}");
        register(&one, &service_id, 0).await;
        catch_up(&one, &mut events, &mut copy).await;
        // A node ends a watch that is behind and unread for 10 s.
        with_stopped_clock(async {
            // More than the connection, the edge and the node together keep for a caller that does not read.
            for nth in 0..200 {
                register(&one, &format!("large-{round}-{nth}"), 60).await;
            }
            // Only a watch that keeps up hears of this one.
            register(&one, "brief", 0).await;
            for service_id in ["brief".to_owned(), service_id] {
                let remove = RouterCommand::DeregisterService { service_id };
                one.node.propose(remove).await.expect("applied");
            }
        })
        .await;
        catch_up(&one, &mut events, &mut copy).await;
    }
    drop(events);
    one.stop().await;
}
