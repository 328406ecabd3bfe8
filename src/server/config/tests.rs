use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use toml::Table;

use super::aliases::Setting;
use super::file::{NodeId, PeerEntry, Plaintext};
use super::sources::load;
use super::*;

const FILE: &str = r#"
[node]
id = 1
data_dir = "data"

[peers]
list = [{ id = 2, addr = "b:50052" }]
ca = "peer-ca.pem"
cert = "peer.pem"
key = "/keys/peer.key"
crl = "peer-ca.crl"
"#;

/// What `[peers] from = "kubernetes"` needs.
const POD: [(&str, &str); 5] = [
    ("POD_NAME", "raft-0"),
    ("NAMESPACE", "shop"),
    ("CLUSTER_NAME", "raft"),
    ("REPLICAS", "3"),
    ("HEADLESS_SERVICE", "peers"),
];

fn from(text: &str, env: &[(&str, &str)], flags: Vec<Setting>) -> Result<Config, String> {
    let mut file = tempfile::NamedTempFile::new().expect("file");
    file.write_all(text.as_bytes()).expect("write");
    let env = env.iter().map(|(name, value)| (name.into(), value.into()));
    load(Some(file.path()), env, flags, &[]).map(|(config, _)| config).map_err(|failure| failure.to_string())
}

#[test]
fn defaults_fill_what_the_file_leaves_out_and_paths_follow_the_file() {
    let config = from(FILE, &[], vec![]).expect("config");
    assert_eq!(config.node.id, NodeId::Number(1));
    assert_eq!(config.raft.election_timeout_min_ms, 150);
    assert_eq!(config.peers.listen, "0.0.0.0:50052");
    assert_eq!(config.edge.listen, "0.0.0.0:50051");
    assert_eq!(config.edge.plaintext, Plaintext::Off);
    assert!(config.node.data_dir.is_absolute());
    assert_eq!(config.peers.key, Some("/keys/peer.key".into()));
}

#[test]
fn durations_and_sizes_may_have_units() {
    let file = format!(
        "{FILE}[wal]\nsegment_bytes = '16MiB'\nhot_bytes = '32MiB'\n\
         [backup]\nevery_s = '6h'\nbytes_per_second = '8MiB/s'\n"
    );
    let env =
        [("CONVEYOR_RAFT__RAFT__ELECTION_TIMEOUT_MAX_MS", "2s"), ("CONVEYOR_RAFT__EDGE__MAX_MESSAGE_BYTES", "8 MiB")];
    let config = from(&file, &env, vec![]).expect("config");
    assert_eq!(config.wal.segment_bytes, Some(16 << 20));
    assert_eq!(config.wal.hot_bytes, Some(32 << 20));
    assert_eq!(config.backup.every_s, Some(6 * 3600));
    assert_eq!(config.backup.bytes_per_second, 8 << 20);
    assert_eq!(config.raft.election_timeout_max_ms, 2000);
    assert_eq!(config.edge.max_message_bytes, Some(8 << 20));

    let name = "CONVEYOR_RAFT__BACKUP__EVERY_S";
    let error = from(&file, &[(name, "500ms")], vec![]).expect_err("refused");
    let expected = format!("{name}: [backup] every_s = \"500ms\": expected a whole number of seconds");
    assert!(error.starts_with(&expected), "{error}");
}

#[test]
fn the_environment_and_flags_win_over_the_file() {
    let env = [
        ("CONVEYOR_RAFT__RAFT__HEARTBEAT_INTERVAL_MS", "40"),
        ("CONVEYOR_RAFT__NODE__DATA_DIR", "/2026"),
        ("CONVEYOR_RAFT__NODE__ID", "ordinal+1"),
        ("CONVEYOR_RAFT__PEERS__LIST", r#"[{ id = 3, addr = "c:1" }]"#),
        ("CONVEYOR_RAFT__PEERS__JOIN", "true"),
        ("CONVEYOR_RAFT__SNAPSHOTS__EVERY_ENTRIES", "5000"),
        ("CONVEYOR_RAFT__EDGE__ROLES", r#"{ "shop" = "reader" }"#),
        ("CONVEYOR_RAFT_LOG", "debug"),
        ("UNRELATED", "x"),
    ];
    let flags = vec![("edge", "listen", Value::String("127.0.0.1:0".into()))];
    let config = from(FILE, &env, flags).expect("config");

    assert_eq!(config.raft.heartbeat_interval_ms, 40);
    assert_eq!(config.node.data_dir, Path::new("/2026"));
    assert_eq!(config.node.id.resolve("conveyor-2"), Ok(3));
    let third = PeerEntry { id: 3, addr: "c:1".into() };
    assert_eq!(config.peers.list, [third]);
    assert!(config.peers.join);
    assert_eq!(config.snapshots.every_entries, 5000);
    assert_eq!(config.edge.roles["shop"], "reader");
    assert_eq!(config.edge.listen, "127.0.0.1:0");
}

/// What could be where this variable names what is not there, by what is said of it: the sections, or the
/// keys of one.
fn known(variable: &str) -> Vec<String> {
    let error = from(FILE, &[(variable, "1")], vec![]).expect_err("refused");
    let (_, names) = error.split_once("expected").expect(variable);
    // Where it is follows.
    let names = names.split(" in `").next().unwrap_or_default();
    names.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Each key at a value that is not its default.
const ALL: &str = r#"
[node]
group_readable_keys = true
id = 7
data_dir = "/2026"
auto_join = true
hand_over_when_slow = true
hold_upgrades = true
large_commands = true
separate_driver = true
network_threads = 3
[raft]
election_timeout_min_ms = 1000
election_timeout_max_ms = 2000
heartbeat_interval_ms = 100
start_above_term = 9
lease_drift_ppm = 1000
[peers]
listen = "0.0.0.0:1"
advertise = "a:1"
from = "kubernetes"
list = [{ id = 3, addr = "c:1" }, { id = 4, addr = "d:1" }]
single = true
join = true
strict_expiry = true
congestion_control = "cubic"
compression = "lz4"
cluster = "2026"
secret_file = "/0"
session_secret_file = "/18"
ca = "/1"
cert = "/2"
key = "/3"
crl = "/4"
cluster_id = "00112233445566778899001122334455"
certificate_name = "raft-{id}.example.org"
company_ca = "/10"
company_crl = "/11"
company_cert = "/12"
company_key = "/13"
[edge]
listen = "0.0.0.0:2"
advertise = "a:2"
operator_socket = "/10"
hosts = ["a", "b"]
client_ca = "/5"
cert = "/6"
key = "/7"
crl = "/8"
plaintext = "loopback"
plaintext_role = "reader"
allow_plaintext_anywhere = true
roles = { shop = "reader" }
company_ca = "/14"
company_crl = "/15"
company_cert = "/16"
company_key = "/17"
company_roles = { "shop.example.org" = "reader" }
max_message_bytes = 5
request_budget_bytes = 8
max_connections = 6
max_connection_age_s = 7
[wal]
segment_bytes = 8388608
hot_bytes = 16777216
pool_segments = 3
direct_writes = true
allow_unsupported_fs = true
[snapshots]
every_entries = 1
every_bytes = 2
times_last = 3
keep_tail_entries = 4
keep_tail_bytes = 5
keep_for_peers_entries = 6
history_bytes = 9
write_bytes_per_second = 7
send_bytes_per_second = 8
[limits]
queued = 1
uncommitted_bytes = 2
watch_history_bytes = 3
watch_behind_bytes = 4
max_calls_per_connection = 5
max_propose_streams = 6
max_watches = 7
[backup]
dir = "/9"
plaintext_listen = "127.0.0.1:4"
every_s = 1
keep = 2
max_bytes = 3
max_ratio = 4
bytes_per_second = 5
keep_uploads_s = 6
[metrics]
listen = "0.0.0.0:3"
[log]
filter = "debug"
format = "json"
"#;

#[test]
fn every_key_can_be_given_by_its_variable_and_is_in_the_documents() {
    let all: Table = ALL.parse().expect("TOML");
    let documented = include_str!("../../../docs/operations/configuration.md");
    let sections = known("CONVEYOR_RAFT__NOWHERE__AT_ALL");
    assert_eq!(sections.len(), all.len(), "{sections:?}");

    for section in sections {
        let variable = format!("CONVEYOR_RAFT__{}__", section.to_uppercase());
        let keys = known(&format!("{variable}NOWHERE"));
        let given = all[&section].as_table().expect("a section");
        assert_eq!(keys.len(), given.len(), "[{section}] {keys:?}");
        for key in keys {
            let value = &given[&key];
            let text = value.as_str().map_or(value.to_string(), str::to_owned);
            let name = format!("{variable}{}", key.to_uppercase());
            let mut env = POD.to_vec();
            env.push((&name, &text));
            let config = from(FILE, &env, vec![]).expect(&name);
            let shown = Table::try_from(&config).expect("a table");
            assert_eq!(&shown[&section][&key], value, "{name}={text}");
            assert!(documented.contains(&format!("`{key}`")), "{section}.{key}");
        }
    }
}

#[test]
fn the_variables_and_peers_of_conveyors_present_node_are_taken() {
    let env = [
        ("CONVEYOR_RAFT__NODE__DATA_DIR", "/own"),
        ("DATA_DIR", "/alias"),
        ("RAFT_NODE_ID", "4"),
        ("RAFT_PEERS", "2:b:50052,3:[::1]:1"),
        ("GRPC_PORT", "7000"),
    ];
    let config = from(FILE, &env, vec![]).expect("config");

    assert_eq!(config.node.data_dir, Path::new("/own"), "the key's own wins");
    assert_eq!(config.node.id.resolve("x"), Ok(4));
    assert_eq!(config.edge.listen, "0.0.0.0:7000");
    let peers: Vec<_> = config.peers.list.iter().map(|peer| (peer.id, &*peer.addr)).collect();
    assert_eq!(peers, [(2, "b:50052"), (3, "[::1]:1")]);

    for (name, wrong) in [("RAFT_PEERS", "2:b:1,3:c"), ("GRPC_PORT", "x")] {
        let error = from(FILE, &[(name, wrong)], vec![]).expect_err("refused");
        assert!(error.contains(name), "{error}");
    }

    let service = [("GRPC_PORT", "tcp://10.0.0.1:50051")];
    let config = from(FILE, &service, vec![]).expect("no alias");
    assert_eq!(config.edge.listen, "0.0.0.0:50051");
}

#[test]
fn grpc_port_changes_only_the_port_of_a_listener_in_the_file() {
    for (listen, expected) in [
        ("127.0.0.1:1", "127.0.0.1:7000"),
        ("[::1]:1", "[::1]:7000"),
        ("localhost:1", "localhost:7000"),
        ("unix:/run/edge.sock", "unix:/run/edge.sock"),
    ] {
        let file = format!("{FILE}\n[edge]\nlisten = {listen:?}\n");
        assert_eq!(from(&file, &[("GRPC_PORT", "7000")], vec![]).expect("config").edge.listen, expected);
    }
}

#[test]
fn a_common_variable_is_warned_of_only_if_it_changes_a_key_of_the_file() {
    let with_edge = format!("{FILE}\n[edge]\nlisten = \"127.0.0.1:6000\"\n");
    let warnings = |file: &str, env: &[(&str, &str)], flags| from(file, env, flags).expect("config").overrides;
    let both = [("DATA_DIR", "/other"), ("GRPC_PORT", "7000")];

    let [dir, port] = &warnings(&with_edge, &both, vec![])[..] else { panic!("two warnings") };
    assert!(dir.contains("DATA_DIR overrides [node] data_dir = \"data\"") && dir.contains("uses /other"), "{dir}");
    assert!(port.contains("\"127.0.0.1:6000\"") && port.contains("at 127.0.0.1:7000"), "{port}");

    let flags = vec![("node", "data_dir", "/flag".into()), ("edge", "listen", "[::1]:1".into())];
    let equal = [("DATA_DIR", "./data/"), ("GRPC_PORT", "7000")];
    for none in [
        warnings(&with_edge, &[], vec![]),
        warnings(&with_edge, &both, flags),
        warnings(&with_edge, &[("CONVEYOR_RAFT__NODE__DATA_DIR", "/own"), both[0]], vec![]),
        warnings(&with_edge.replace("6000", "7000"), &equal, vec![]),
        warnings(&FILE.replace("data_dir = \"data\"", ""), &both, vec![]),
    ] {
        assert_eq!(none, [""; 0]);
    }
}

#[test]
fn unknown_keys_of_every_source_are_named() {
    let misspelt = FILE.replace("data_dir", "data_dri");
    let error = from(&misspelt, &[], vec![]).expect_err("refused");
    assert!(error.contains("data_dri") && error.contains("data_dir"), "{error}");
    let section = format!("{FILE}\n[snapshoots]\nkeep = 2\n");
    assert!(from(&section, &[], vec![]).expect_err("refused").contains("snapshoots"));
    for (name, why) in [
        ("CONVEYOR_RAFT__RAFT__HEARTBEAT", "unknown field `heartbeat`"),
        ("CONVEYOR_RAFT__EDG__LISTEN", "unknown field `edg`"),
        ("CONVEYOR_RAFT__LIMITS__QUEUED", "invalid type: string"),
    ] {
        let error = from(FILE, &[(name, "a")], vec![]).expect_err("refused");
        assert!(error.starts_with(&format!("{name}: {why}")), "{error}");
    }
    let error = from(FILE, &[("CONVEYOR_RAFT__X", "1")], vec![]).expect_err("refused");
    assert!(error.contains("SECTION__KEY"), "{error}");
}

#[test]
fn a_path_that_is_not_utf_8_is_refused() {
    for name in ["DATA_DIR", "CONVEYOR_RAFT__NODE__DATA_DIR"] {
        let path = OsString::from_vec(b"/data\xff".to_vec());
        let refused = load(None, [(name.into(), path)], vec![], &[]).map(drop);
        let error = refused.expect_err("refused").to_string();
        assert!(error.contains(name) && error.contains("UTF-8"), "{error}");
    }
}

#[test]
fn a_bad_file_is_one_line_that_names_it() {
    let error = from("[node\n", &[], vec![]).expect_err("refused");
    assert!(!error.contains('\n') && error.contains("/"), "{error}");
    let wrong_type = FILE.replace("id = 1\n", "id = []\n");
    let error = from(&wrong_type, &[], vec![]).expect_err("refused");
    assert!(error.contains("ordinal+1"), "{error}");
}

#[test]
fn node_numbers_come_from_host_names_too() {
    let word = NodeId::Word("ordinal+1".into());
    assert_eq!(word.resolve("conveyor-raft-0"), Ok(1));
    assert!(word.resolve("laptop").is_err());
    assert_eq!(NodeId::Word("4".into()).resolve("x"), Ok(4));
    assert!(NodeId::Number(0).resolve("x").is_err());
}

#[test]
fn invalid_addresses_and_quoted_values_are_not_ignored() {
    for (name, wrong) in [
        ("PEERS__ADVERTISE", "https://a:50052"),
        ("PEERS__LISTEN", "0.0.0.0"),
        ("PEERS__LIST", r#"[{ id = 2, addr = "b:70000" }]"#),
        ("EDGE__LISTEN", "127.0.0.1:"),
        ("EDGE__ADVERTISE", "ftp://a:1"),
        ("METRICS__LISTEN", "9090"),
        ("NODE__DATA_DIR", "/data\""),
    ] {
        let variable = format!("CONVEYOR_RAFT__{name}");
        let refused = from(FILE, &[(&variable, wrong)], vec![]).expect_err(wrong);
        let (section, key) = name.split_once("__").expect("a section");
        let key = format!("[{}] {}", section.to_lowercase(), key.to_lowercase());
        assert!(refused.contains(&key), "{refused}");
    }

    let quoted = [
        ("DATA_DIR", "\"/data\""),
        ("CONVEYOR_RAFT__PEERS__LISTEN", "'0.0.0.0:1'"),
        ("CONVEYOR_RAFT__WAL__SEGMENT_BYTES", "\"8388608\""),
    ];
    let config = from(FILE, &quoted, vec![]).expect("config");
    assert_eq!(config.node.data_dir, Path::new("/data"));
    assert_eq!(config.peers.listen, "0.0.0.0:1");
    assert_eq!(config.wal.segment_bytes, Some(8_388_608));
}

#[test]
fn an_empty_advertised_address_is_none() {
    let empty = [("CONVEYOR_RAFT__PEERS__ADVERTISE", ""), ("CONVEYOR_RAFT__EDGE__ADVERTISE", "")];
    let config = from(FILE, &empty, vec![]).expect("config");
    assert_eq!(config.peers.advertise, None);
    assert_eq!(config.edge.advertise, None);
}

#[test]
fn a_cluster_of_one_listens_where_it_is_told() {
    let listen = |more: &[(&str, &str)]| {
        let mut env = vec![("CONVEYOR_RAFT__PEERS__SINGLE", "true")];
        env.extend(more);
        from(FILE, &env, vec![]).expect("config").peers.listen
    };
    assert_eq!(listen(&[]), "127.0.0.1:0");
    let set = ("CONVEYOR_RAFT__PEERS__LISTEN", "10.0.0.1:50052");
    assert_eq!(listen(&[set]), "10.0.0.1:50052");
    let advertise = ("CONVEYOR_RAFT__PEERS__ADVERTISE", "a:50052");
    assert_eq!(listen(&[advertise]), "0.0.0.0:50052");
}

#[test]
fn settings_without_effect_are_named() {
    let text = format!("{FILE}[edge]\nplaintext = \"loopback\"\ncert = \"c\"\n[backup]\nkeep = 3\n");
    let mut file = tempfile::NamedTempFile::new().expect("file");
    file.write_all(text.as_bytes()).expect("write");
    let (config, origins) = load(Some(file.path()), [], vec![], &[]).expect("config");
    let notes = config.without_effect(&origins).join("; ");
    assert!(notes.contains("[edge] cert") && notes.contains("[backup] keep"), "{notes}");
    let mut pod = POD.to_vec();
    pod.push(("CONVEYOR_RAFT__EDGE__PLAINTEXT", "loopback"));
    let env = pod.iter().map(|(name, value)| (name.into(), value.into()));
    let (config, origins) = load(None, env, vec![], &[]).expect("config");
    assert_eq!(config.without_effect(&origins), [""; 0]);
}

#[test]
fn the_longest_backup_interval_is_in_the_range_of_the_clock() {
    let text = format!("{FILE}[backup]\ndir = \"b\"\nevery_s = {}\n", i64::MAX);
    let config = from(&text, &[], vec![]).expect("config");
    let options = config.backup.options().expect("valid").expect("a directory");
    let every = options.automatic.expect("it is set").every;
    assert!(std::time::SystemTime::now().checked_add(every).is_some());
}

#[test]
fn settings_are_read_however_they_are_saved() {
    for bytes in crate::text::test_forms::saved(&format!("# Données\n\n{FILE}")) {
        let mut file = tempfile::NamedTempFile::new().expect("file");
        file.write_all(&bytes).expect("write");
        let (config, _) = load(Some(file.path()), [], vec![], &[]).expect("config");
        assert_eq!(config.peers.list[0].addr, "b:50052");
    }
}

#[test]
fn a_misplaced_or_damaged_secret_is_refused_and_not_shown() {
    let secret = crate::quic::Secret::generate().expect("random").expose();
    let part = &secret[..secret.len() - 1];
    for refused in [
        from(&secret, &[], vec![]),
        from(&format!("{FILE}secret = {secret}\n"), &[], vec![]),
        from(FILE, &[("CONVEYOR_RAFT__PEERS__SECRET_FILE", &secret)], vec![]),
        from(FILE, &[(SECRET_VARIABLE, part)], vec![]),
    ] {
        let why = refused.expect_err("refused");
        assert!(why.contains(SECRET_VARIABLE) && !why.contains(part), "{why}");
    }
}

#[test]
fn a_host_gets_its_section_and_other_unknown_keys_are_refused() {
    #[derive(Default, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Shop {
        name: String,
        tills: u32,
    }

    let shop = |section: &str, more: &str, env: &[(&str, &str)]| {
        let mut file = tempfile::NamedTempFile::new().expect("file");
        write!(file, "{FILE}{more}").expect("write");
        let (send, given) = std::sync::mpsc::channel();
        let section = Section::new(section, move |shop: Shop| send.send((shop.name, shop.tills)).expect("sent"));
        let env = env.iter().map(|(key, value)| (format!("CONVEYOR_RAFT__SHOP__{key}").into(), value.into()));
        let loaded = load(Some(file.path()), env, vec![], &[section]);
        loaded.map(|_| Vec::from_iter(given.try_iter())).map_err(|failure| failure.to_string())
    };

    assert_eq!(shop("shop", "", &[]), Ok(vec![(String::new(), 0)]));
    let file = "[shop]\nname = 'a'\ntills = 1";
    assert_eq!(shop("shop", file, &[]), Ok(vec![("a".into(), 1)]));
    let overridden = shop("shop", file, &[("NAME", "2026"), ("TILLS", "7")]);
    assert_eq!(overridden, Ok(vec![("2026".into(), 7)]));

    for (refused, words) in [
        (shop("shop", "", &[("TILLS", "many")]), "SHOP__TILLS: "),
        (shop("shop", "", &[("TILS", "1")]), "SHOP__TILS: "),
        (shop("shop", "[shop]\ntills = '1'", &[]), "[shop]: invalid type"),
        (shop("shop", "[shopp]", &[]), "`shopp`"),
        (shop("shop", "[wal]\nsegment_byte = 1", &[]), "`segment_byte`"),
        (shop("log", "", &[]), "the node uses that name"),
    ] {
        let refused = refused.expect_err(words);
        assert!(refused.contains(words), "{refused}");
    }

    let all = Table::try_from(from(FILE, &[], vec![]).expect("valid")).expect("a table");
    assert!(all.keys().all(|name| section::OURS.contains(&name.as_str())));
}
