//! The examples that use the module `server`, as processes.

#[path = "../../examples/service.rs"]
#[allow(dead_code, reason = "the test is only its client")]
pub(crate) mod service;

use std::fs;
use std::process::{Command, Output};

use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::{InMemory, ReadConsistency};

use crate::common::processes::{BINARY, HOST_VARIABLE, Running, Site, stderr, stdout};
use crate::common::typed::Typed;
use crate::common::{self, files_of};
use crate::support::metrics::until;

fn cargo(args: &str) -> Command {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.arg("--offline").args(args.split(' '));
    // Build scripts watch the variables that describe this package, and would run again.
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    cargo
}

fn succeeded(output: std::io::Result<Output>) -> String {
    let output = output.expect("it starts");
    assert!(output.status.success(), "{}{}", stdout(&output), stderr(&output));
    stdout(&output)
}

/// Builds an example, and returns its path.
pub(crate) fn example(name: &str) -> String {
    let built = succeeded(cargo("build --message-format json --example").arg(name).output());
    let path = built.lines().rev().find_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        message["executable"].as_str().map(str::to_owned)
    });
    path.expect("a program")
}

#[test]
fn the_router_example_passes_the_tests_of_pods_reload_shutdown_and_restore() {
    let modules = ["pods::", "certs::", "shutdown::", "backup::", "lost_quorum::"];
    // The other tests of this program run at the same time, and have as many threads as the processors can bear.
    let mut tests = cargo("test --test serve --test procedures -- --test-threads 2");
    tests.args(modules).env(HOST_VARIABLE, example("router"));
    let ran = succeeded(tests.output());
    assert!(modules.iter().all(|module| ran.contains(module)), "{ran}");
}

/// The clusters of one example, which follow each other at the same addresses.
pub(crate) struct Service {
    pub(crate) site: Site,
    program: String,
}

impl Service {
    fn new(name: &str) -> Self {
        Self::with_nodes(name, 3)
    }

    /// The first three nodes found the clusters.
    pub(crate) fn with_nodes(name: &str, nodes: u64) -> Self {
        Self { program: example(name), site: Site::new(nodes) }
    }

    fn command(&self, program: &str, args: &str) -> Command {
        let mut command = Command::new(program);
        command.args(args.split(' ')).current_dir(&self.site.dir);
        command
    }

    pub(crate) fn own(&self, args: &str) -> String {
        succeeded(self.command(&self.program, args).output())
    }

    /// Repeats a command of `conveyor-raft` until it succeeds.
    pub(crate) fn operate(&self, args: &str) {
        until(args, || {
            let output = self.command(BINARY, args).output().expect("it starts");
            eprint!("{}", stderr(&output));
            output.status.success().then_some(())
        });
    }

    pub(crate) fn address(&self, node: u64) -> String {
        format!("127.0.0.1:{}", self.site.ports[node as usize - 1].0)
    }

    pub(crate) fn endpoint(&self, node: u64) -> String {
        format!("unix:{}/{node}.sock", self.site.dir.path().display())
    }

    /// Waits until `node` knows a leader.
    pub(crate) fn leader(&self, node: u64) -> u64 {
        until("a leader", || {
            let args = format!("status -o json -e unix:{node}.sock");
            let output = self.command(BINARY, &args).output().expect("it starts");
            let status: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
            status["leader_id"].as_u64().filter(|leader| *leader != 0)
        })
    }

    fn write_settings(&self, cluster: &str, node: u64, join: bool) {
        let list = [1, 2, 3].map(|id| format!("{{ id = {id}, addr = '{}' }}", self.address(id)));
        let list = list.join(", ");
        let listen = self.address(node);
        let settings = format!(
            "node = {{ id = {node}, data_dir = '{cluster}-{node}' }}
             peers = {{ cluster = '{cluster}', secret_file = 'secret', listen = '{listen}', \
                 list = [{list}], join = {join} }}
             edge = {{ listen = 'unix:{node}.sock', plaintext = 'unix', plaintext_role = 'operator' }}
             wal = {{ segment_bytes = 8388608, allow_unsupported_fs = true }}
             backup.dir = 'backups-{node}'"
        );
        fs::write(self.site.config(node), settings).expect("written");
    }

    pub(crate) fn start_node(&self, cluster: &str, node: u64, join: bool) -> Running {
        self.write_settings(cluster, node, join);
        self.own(&format!("config check -c node-{node}.toml"));
        let mut serve = self.command(&self.program, &format!("serve -c node-{node}.toml"));
        self.site.spawn(&mut serve, node)
    }

    /// Starts three nodes. With `join`, the first has a directory already, and adds the others.
    pub(crate) fn start(&self, cluster: &str, join: bool) -> [Running; 3] {
        let nodes = [1, 2, 3].map(|node| self.start_node(cluster, node, join));
        for node in 1..=3 {
            if join && node > 1 {
                self.operate(&format!("members add {node} --wait -e unix:1.sock"));
            }
            self.operate(&format!("health -e unix:{node}.sock"));
        }
        nodes
    }

    /// `write` stores a word, and `holds` tells whether a node has it.
    fn survives_disasters(&self, write: impl Fn(&str), holds: impl Fn(u64, &str) -> bool) {
        let words = |node| ["early", "late", "restored"].map(|word| holds(node, word));
        self.operate("certs secret --out secret");
        self.operate("certs add --dir rescued --cluster rescued --node 1 --secret-file secret");
        let nodes = self.start("shop", false);
        write("early");
        assert_eq!(words(2), [true, false, false]);
        self.operate("backup create nightly -e unix:2.sock");
        self.operate("backup fetch nightly --out nightly -e unix:2.sock");
        write("late");
        assert!(nodes.into_iter().all(|node| node.terminate().success()));

        let verified = self.own("backup verify nightly");
        assert!(verified.contains("passed") && !verified.contains("sidecars"));

        // The first restore is given up, with what it has taken.
        let restore = "backup restore nightly --config node-1.toml";
        self.write_settings("copy", 1, true);
        self.own(restore);
        let given_up = self.start_node("copy", 1, true);
        self.operate("health -e unix:1.sock");
        write("late");
        drop(given_up);
        fs::remove_dir_all(self.site.path("copy-1")).expect("removed");

        self.own(restore);
        self.own("recover copy-1 --dry-run");
        let nodes = self.start("copy", true);
        write("restored");
        assert_eq!([1, 3].map(words), [[true, false, true]; 2]);
        drop(nodes);

        let store = self.site.path("copy-1/store");
        let stored = || store.exists().then(|| files_of(&store));
        let before = stored();
        self.own("recover copy-1 --into rescued-1 --certs rescued --yes");
        assert!(stored() == before, "the old store is only read");
        let _nodes = self.start("rescued", true);
        assert_eq!(words(3), [true, false, true]);
        write("late");
        assert_eq!(words(2), [true; 3]);
    }
}

#[test]
fn a_serde_service_is_backed_up_restored_and_recovered_by_commands() {
    let service = Service::new("service");
    let _guard = common::real_time_guard();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _inside = runtime.enter();
    let client = |node| Client::new(ClientOptions::new([service.endpoint(node)], None)).expect("a client");
    service.survives_disasters(
        |word| {
            let command = (word.to_owned(), "stored".to_owned());
            let done = runtime.block_on(client(1).propose_to::<InMemory<service::Map>>(&command));
            done.expect("applied");
        },
        |node, word| {
            let client = client(node);
            let read = client.typed_query::<Option<String>>(word, ReadConsistency::Linearizable);
            runtime.block_on(read).expect("answered").1.as_deref() == Some("stored")
        },
    );
}

#[test]
fn a_command_of_a_serde_service_is_undone_by_commands() {
    let service = Service::new("service");
    let _guard = common::real_time_guard();
    let own = |args: &str| service.own(&format!("{args} --timeout 30"));
    let write = |key: &str, value: &str| own(&format!(r#"propose ["{key}","{value}"] -e unix:2.sock"#));
    let holds = |key: &str, value: &str| own(&format!(r#"query "{key}" -e unix:2.sock"#)).contains(value);
    service.operate("certs secret --out secret");
    let nodes = service.start("shop", false);
    write("colour", "red");
    write("colour", "ruined");
    write("size", "large");
    assert!(holds("colour", "ruined") && holds("size", "large"));
    assert!(nodes.into_iter().all(|node| node.terminate().success()));
    let before = files_of(&service.site.path("shop-2"));

    // An entry's line has its offset, and then its term and index.
    let dump = service.own("wal dump shop-2");
    let id = dump.lines().find(|line| line.contains("ruined")).and_then(|line| line.split_whitespace().nth(1));
    let harmful: u64 = id.and_then(|id| id.split_once('.')?.1.parse().ok()).expect("an index");
    service.write_settings("rescued", 1, true);
    let made = service.own(&format!("recover shop-2 --until {} --config node-1.toml --yes --json", harmful - 1));
    let made: serde_json::Value = serde_json::from_str(&made).expect("JSON");
    assert_eq!(made["plan"]["undone_commands"], 2, "{made}");
    assert!(files_of(&service.site.path("shop-2")) == before, "the old directory is changed");

    let _nodes = service.start("rescued", true);
    assert!(holds("colour", "red") && holds("size", "null"));
}

#[test]
fn a_store_on_disk_is_backed_up_restored_and_recovered_by_commands() {
    let service = Service::new("sqlite");
    let _guard = common::real_time_guard();
    let sql = |args: &str, sql: &str| succeeded(service.command(&service.program, args).arg(sql).output());
    service.survives_disasters(
        |word| drop(sql("write unix:1.sock", &format!("CREATE TABLE {word} (a)"))),
        |node, word| sql(&format!("read unix:{node}.sock"), "SELECT name FROM sqlite_schema").contains(word),
    );
}

#[test]
fn the_sqlite_example_runs_dev_and_its_client_takes_the_settings_from_there() {
    let service = Service::new("sqlite");
    let _guard = common::real_time_guard();
    let log = fs::File::create(service.site.path("dev.log")).expect("a file");
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = service.command(&service.program, "dev --nodes 1 --dir");
    let dev = Running::spawn(command.arg(dir.path()), 1, log);

    let sql = |verb: &str, sql: &str| {
        service.command(&service.program, verb).arg(dir.path().join("client.toml")).arg(sql).output()
    };
    until("the node serves", || sql("read", "SELECT 1").ok()?.status.success().then_some(()));
    succeeded(sql("write", "CREATE TABLE stock (item)"));
    assert!(succeeded(sql("read", "SELECT name FROM sqlite_schema")).contains("stock"));
    assert!(dev.terminate().success());
}

#[test]
fn the_sqlite_example_holds_upgrades_but_begins_at_its_newest_version() {
    let service = Service::new("sqlite");
    let _guard = common::real_time_guard();
    service.operate("certs secret --out secret");
    let _nodes = service.start("new", false);
    let mut read = service.command(&service.program, "read unix:1.sock");
    assert_eq!(
        succeeded(read.arg("SELECT 2 FROM pragma_table_info('raft') WHERE name = 'version_2'").output()),
        "[Integer(2)]\n"
    );
    let mut status = service.command(BINARY, "upgrade status -o json -e unix:1.sock");
    let status: serde_json::Value = serde_json::from_str(&succeeded(status.output())).expect("JSON");
    assert_eq!(status["members"][0]["holds_upgrades"], true, "{status}");
}
