use super::super::file::{Config, NodeId, Plaintext};
use super::super::origins::Origins;
use super::super::sources::load;

type Variables = Vec<(&'static str, &'static str)>;

fn pod(name: &'static str) -> Variables {
    vec![
        ("POD_NAME", name),
        ("NAMESPACE", "shop"),
        ("CLUSTER_NAME", "conveyor-raft"),
        ("REPLICAS", "3"),
        ("HEADLESS_SERVICE", "peers"),
    ]
}

/// What these variables make, and nothing else: no file, no flag.
fn from(variables: &Variables) -> Result<(Config, Origins), String> {
    let env = variables.iter().map(|(name, value)| (name.into(), value.into()));
    load(None, env, vec![], &[]).map_err(|failure| failure.to_string())
}

fn origin<'a>(origins: &'a Origins, section: &str, key: &str) -> &'a str {
    origins.get(&(section.to_owned(), key.to_owned())).map_or("default", String::as_str)
}

#[test]
fn five_variables_are_all_that_a_pod_needs() {
    let (config, origins) = from(&pod("conveyor-raft-1")).expect("settings");
    assert_eq!(config.node.id, NodeId::Number(2));
    let listed: Vec<_> = config.peers.list.iter().map(|peer| (peer.id, peer.addr.as_str())).collect();
    assert_eq!(
        listed,
        [
            (1, "conveyor-raft-0.peers.shop.svc:50052"),
            (2, "conveyor-raft-1.peers.shop.svc:50052"),
            (3, "conveyor-raft-2.peers.shop.svc:50052"),
        ]
    );

    let own = "conveyor-raft-1.peers.shop.svc";
    assert_eq!(config.peers.advertise, Some(format!("{own}:50052")));
    assert_eq!(config.edge.advertise, Some(format!("{own}:50051")));
    assert!(!config.peers.join && !config.peers.single);
    assert_eq!(config.node.data_dir.to_str(), Some("/var/lib/conveyor-raft/data"));
    assert_eq!(config.peers.key, Some("/run/certs/peer.key".into()));
    assert_eq!(config.metrics.listen.as_deref(), Some("0.0.0.0:9090"));

    assert_eq!(origin(&origins, "node", "id"), "POD_NAME");
    assert!(origin(&origins, "peers", "list").contains("REPLICAS"));
    assert!(origin(&origins, "edge", "advertise").contains("HEADLESS_SERVICE"));
    assert_eq!(origin(&origins, "peers", "listen"), "default");
}

#[test]
fn a_pod_beyond_the_founders_waits_to_be_added() {
    let (config, origins) = from(&pod("conveyor-raft-3")).expect("settings");
    assert_eq!(config.node.id, NodeId::Number(4));
    assert!(config.peers.join);
    assert_eq!(config.peers.list.len(), 3, "it announces itself to the founders");
    assert!(origin(&origins, "peers", "join").contains("beyond REPLICAS"));
    let (later, _) = from(&pod("conveyor-raft-5")).expect("settings");
    let listed: Vec<_> = later.peers.list.iter().map(|peer| peer.id).collect();
    assert_eq!(listed, [1, 2, 3, 4, 5], "including earlier pods");
    let (far, _) = from(&pod("conveyor-raft-1000000")).expect("settings");
    assert_eq!(far.peers.list.len(), 99);
    let (last, _) = from(&pod("conveyor-raft-2")).expect("settings");
    assert!(!last.peers.join);
}

#[test]
fn what_is_set_otherwise_stays() {
    let mut variables = pod("conveyor-raft-0");
    variables.extend([
        ("CONVEYOR_RAFT__PEERS__FROM", "kubernetes"),
        ("CONVEYOR_RAFT__PEERS__LISTEN", "0.0.0.0:7000"),
        ("CONVEYOR_RAFT__EDGE__LISTEN", "0.0.0.0:7001"),
        ("CONVEYOR_RAFT__EDGE__ADVERTISE", "https://outside:443"),
        ("CONVEYOR_RAFT__PEERS__KEY", "/elsewhere/key"),
        ("CONVEYOR_RAFT__NODE__DATA_DIR", "/data"),
    ]);
    let (config, origins) = from(&variables).expect("settings");

    let own = "conveyor-raft-0.peers.shop.svc:7000".to_owned();
    assert_eq!(config.peers.list[0].addr, own, "all listen at one port");
    assert_eq!(config.peers.advertise, Some(own));
    assert_eq!(config.edge.advertise.as_deref(), Some("https://outside:443"));
    assert_eq!(config.peers.key, Some("/elsewhere/key".into()));
    assert_eq!(config.node.data_dir.to_str(), Some("/data"));
    assert_eq!(origin(&origins, "node", "data_dir"), "CONVEYOR_RAFT__NODE__DATA_DIR");

    // The pod's variables are only used by default if neither node nor peers are set.
    let mut named = pod("conveyor-raft-0");
    named.push(("CONVEYOR_RAFT__NODE__ID", "7"));
    let refused = from(&named).expect_err("no peers");
    assert!(refused.contains("data_dir"), "{refused}");

    let mut other = pod("conveyor-raft-0");
    other.push(("CONVEYOR_RAFT__PEERS__FROM", "consul"));
    let refused = from(&other).expect_err("no such word");
    assert!(refused.contains("kubernetes"), "{refused}");
}

#[test]
fn each_variable_that_is_missing_or_makes_no_sense_is_named() {
    let changed = |name: &str, value: Option<&'static str>| {
        let mut variables = pod("conveyor-raft-0");
        variables.retain(|(other, _)| *other != name);
        let known = pod("").into_iter().find(|(other, _)| *other == name);
        variables.extend(value.zip(known).map(|(value, (name, _))| (name, value)));
        variables.push(("CONVEYOR_RAFT__PEERS__FROM", "kubernetes"));
        from(&variables).map(drop).expect_err("refused")
    };

    for (name, _) in pod("") {
        for value in [None, Some("")] {
            let why = changed(name, value);
            assert!(why.contains(&format!("needs the variable {name};")), "{why}");
        }
    }

    for (name, wrong) in [
        ("POD_NAME", "conveyor-raft"),
        ("POD_NAME", "conveyor-raft-"),
        ("POD_NAME", "conveyor-raft-x"),
        ("POD_NAME", "conveyor-raft-01"),
        ("POD_NAME", "conveyor-raft-+1"),
        ("POD_NAME", "conveyor-raft-99999999999"),
        ("POD_NAME", "other-0"),
        ("NAMESPACE", "a.b"),
        ("NAMESPACE", "-a"),
        ("CLUSTER_NAME", "Conveyor"),
        ("HEADLESS_SERVICE", "peers:1"),
        ("HEADLESS_SERVICE", "a/b"),
        ("REPLICAS", "0"),
        ("REPLICAS", "three"),
        ("REPLICAS", "-3"),
        ("REPLICAS", "03"),
        ("REPLICAS", "100"),
    ] {
        let why = changed(name, Some(wrong));
        assert!(why.contains(&format!("{name} is {wrong:?}")), "{why}");
    }

    let alone = changed("REPLICAS", Some("1"));
    assert!(alone.contains("single = true"), "{alone}");
    let mut single = pod("conveyor-raft-0");
    single.retain(|(name, _)| *name != "REPLICAS");
    single.extend([
        ("REPLICAS", "1"),
        ("CONVEYOR_RAFT__PEERS__FROM", "kubernetes"),
        ("CONVEYOR_RAFT__PEERS__SINGLE", "true"),
    ]);
    let (config, _) = from(&single).expect("the word was said");
    assert!(config.peers.single && config.peers.list.is_empty());

    single.retain(|(name, _)| *name != "POD_NAME");
    single.push(("POD_NAME", "conveyor-raft-1"));
    let (later, _) = from(&single).expect("a later pod");
    assert!(!later.peers.single && later.peers.join && later.peers.list.len() == 1);
}

#[test]
fn a_secret_replaces_the_files_and_keeps_tls() {
    let secret = crate::quic::Secret::generate().expect("random");
    let mut variables = pod("conveyor-raft-0");
    variables.push(("CONVEYOR_RAFT_SECRET", secret.expose().leak()));
    let (config, _) = from(&variables).expect("settings");
    assert_eq!(config.peers.cluster.as_deref(), Some("conveyor-raft"));
    assert_eq!((config.peers.cert, config.edge.cert), (None, None));
    assert_eq!(config.edge.hosts[0], "conveyor-raft.shop.svc");
    assert_eq!(config.edge.plaintext, Plaintext::Off);
}

#[test]
fn a_pod_with_a_companys_certificate_trusts_no_other_ca_by_default() {
    let mut variables = pod("conveyor-raft-1");
    variables.push(("CONVEYOR_RAFT__PEERS__FROM", "kubernetes"));
    variables.push(("CONVEYOR_RAFT__PEERS__COMPANY_CA", "/tls/ca.crt"));
    let (config, _) = from(&variables).expect("settings");
    assert!(config.peers.ca.is_some(), "the first step of a move");
    variables.push(("CONVEYOR_RAFT__PEERS__COMPANY_CERT", "/tls/tls.crt"));
    let (config, _) = from(&variables).expect("settings");
    assert!(config.peers.ca.is_none() && config.edge.client_ca.is_some());
    assert_eq!(config.peers.cluster.as_deref(), Some("conveyor-raft"));
}
