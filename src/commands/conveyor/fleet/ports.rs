//! Finds the stages whose sidecars listen on the same port. A pod of one can then inherit an endpoint of the other, and
//! acknowledge the batches that a silent source still sends there.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::drawing::Stage;

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct SharedPort {
    pub(super) port: u16,
    /// The services of the stages.
    pub(super) services: Vec<String>,
}

/// `endpoints` has the ids and endpoints of sidecars. Stages that run in the same pods do not count as sharing.
pub(super) fn shared_ports<'a>(
    stages: impl Iterator<Item = &'a Stage>,
    endpoints: impl Iterator<Item = (&'a str, &'a str)>,
) -> Vec<SharedPort> {
    let mut services = BTreeMap::<&str, BTreeSet<&str>>::new();
    for stage in stages {
        for sidecar in &stage.sidecars {
            services.entry(&sidecar.sidecar_id).or_default().insert(&stage.service);
        }
    }

    let mut roles = BTreeMap::<u16, BTreeSet<_>>::new();
    for (id, endpoint) in endpoints {
        let port = endpoint.trim_end_matches('/').rsplit_once(':');
        if let Some(port) = port.and_then(|(_, port)| port.parse().ok()) {
            roles.entry(port).or_default().extend(services.get(id));
        }
    }
    roles.retain(|_, roles| roles.len() > 1);

    let shared = roles.into_iter().map(|(port, roles)| {
        let services: BTreeSet<&str> = roles.into_iter().flatten().copied().collect();
        SharedPort { port, services: services.into_iter().map(str::to_owned).collect() }
    });
    shared.collect()
}

#[cfg(test)]
#[test]
fn only_sidecars_of_different_services_share_a_port() {
    let stage = |(service, id): (&str, &str)| Stage {
        service: service.to_owned(),
        sidecars: vec![crate::proto::StageSidecar { sidecar_id: id.to_owned(), state: "active".to_owned() }],
        ..Stage::default()
    };
    let stages = [("read", "a"), ("sort", "a"), ("mask", "b"), ("mask", "c"), ("write", "d")].map(stage);
    let shared = |sink| {
        let endpoints = [("a", "a:1"), ("b", "b:2"), ("c", "c:2"), ("d", sink), ("other", "e:1")];
        shared_ports(stages.iter(), endpoints.into_iter())
    };
    assert_eq!(shared("d:3"), []);
    let services = vec!["mask".to_owned(), "write".to_owned()];
    assert_eq!(shared("http://[fd00::1]:2/"), [SharedPort { port: 2, services }]);
}
