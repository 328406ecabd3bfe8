//! The example `config_store`: its README, and remote mirrors of its state through the failures of a cluster.

#[path = "../../examples/config_store/main.rs"]
#[allow(dead_code, reason = "the test is only its client")]
mod store;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use conveyor_raft::client::{Client, ClientOptions, MachineNews, MachineWatcher};
use conveyor_raft::state_machine::decode_value;
use conveyor_raft::{InMemory, ReadConsistency, WatchOptions};
use rustix::process::Pid;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::common;
use crate::common::processes::{BINARY, Running};
use crate::common::typed::Typed;
use crate::hosts::{Service, example};
use crate::pages::{Jobs, KilledOnDrop, at_own_address, blocks};
use crate::support::metrics::until;
use store::{Setting, Store};

const README: &str = include_str!("../../examples/config_store/README.md");
const PYTHON_README: &str = include_str!("../../examples/python/README.md");
const KEYS: u64 = 7;

#[test]
fn the_readme_writes_reads_and_watches_from_a_shell_and_from_python() {
    let python = std::env::var("CONVEYOR_PYTHON").unwrap_or_else(|_| "python3".into());
    let imports = ["-c", "import grpc, grpc_reflection, msgpack"];
    let imported = Command::new(&python).args(imports).output();
    let installed = imported.is_ok_and(|output| output.status.success());
    if !common::needs("the packages of examples/python/requirements.txt", installed) {
        return;
    }
    let program = example("config_store");
    let _guard = common::real_time_guard();
    let folder = common::clusters::folder();
    let dir = folder.path();
    fs::write(dir.join("client.py"), blocks(PYTHON_README, "python")[0]).expect("written");
    let script = at_own_address(&blocks(README, "sh").concat()) + &format!("{python} -B client.py\n");
    let parent = |file: &str| Path::new(file).parent().expect("a folder").to_owned();
    let path = format!(
        "{}:{}:{}",
        parent(&program).display(),
        parent(BINARY).display(),
        std::env::var("PATH").unwrap_or_default()
    );
    let output = File::create(dir.join("output")).expect("a file");
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script]).current_dir(dir).env("PATH", path);
    shell.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/examples/python"));
    shell.stdout(output.try_clone().expect("a copy")).stderr(output);
    let mut shell = KilledOnDrop(shell.process_group(0).spawn().expect("it starts"));
    let _jobs = Jobs(Pid::from_child(&shell.0));
    let status = until("the shell ends", || shell.0.try_wait().expect("a child"));

    let read = |name| fs::read_to_string(dir.join(name)).expect("a file");
    let output = read("output");
    assert!(status.success(), "{output}");
    let mut rest = output.as_str();
    for expected in [
        "Done",
        "Conflict",
        r#""value":"red""#,
        "ifVersion",
        "refused",
        "was",
        "red",
        "Done",
        "/app/colour is now green",
    ] {
        let found = rest.split_once(expected);
        rest = found.unwrap_or_else(|| panic!("expected {expected} in order: {output}")).1;
    }
    until("the watch shows the last change", || read("changes").contains("green").then_some(()));
    assert!(!read("changes").contains("blue"));
}

#[derive(Default)]
struct Mirror {
    settings: BTreeMap<String, Setting>,
    resets: usize,
}

async fn keep_current(mirror: Arc<Mutex<Mirror>>, mut watcher: MachineWatcher) {
    let setting = |bytes: &[u8]| decode_value::<Setting>(bytes).expect("a setting");
    loop {
        let news = watcher.next().await.expect("the watch goes on");
        let mut mirror = mirror.lock().expect("no panic");
        match news {
            MachineNews::State(part) => {
                for record in part.records {
                    mirror.settings.insert(record.key, setting(&record.value));
                }
            }
            MachineNews::Changes(entry) => {
                for change in entry.changes {
                    match change.value {
                        Some(value) => mirror.settings.insert(change.key, setting(&value)),
                        None => mirror.settings.remove(&change.key),
                    };
                }
            }
            MachineNews::Reset { .. } => {
                mirror.settings.clear();
                mirror.resets += 1;
            }
            _ => {}
        }
    }
}

/// The settings that the output of `watch -o json` amounts to.
fn printed_settings(path: &Path) -> BTreeMap<String, Setting> {
    let mut settings = BTreeMap::new();
    let printed = fs::read_to_string(path).expect("the output");
    for line in printed.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let event: Value = serde_json::from_str(line).expect("JSON");
        let key = event["key"].as_str().unwrap_or_default().to_owned();
        match event["event"].as_str().expect("an event") {
            "state" | "put" => {
                let setting = serde_json::from_value(event["value"].clone());
                settings.insert(key, setting.expect("a setting"));
            }
            "delete" => drop(settings.remove(&key)),
            "reset" => settings.clear(),
            _ => {}
        }
    }
    settings
}

/// Sets and deletes keys, and returns the state that a linearizable read then finds. Each round deletes another key.
async fn write_round(client: &Client, round: u64) -> BTreeMap<String, Setting> {
    let mut state = BTreeMap::new();
    for nth in 0..KEYS {
        let key = format!("/{nth}");
        let command = if nth == round % KEYS {
            store::Command::Delete { key: key.clone(), if_version: None }
        } else {
            store::Command::Set { key: key.clone(), value: format!("round {round}"), if_version: None }
        };
        let mut written = client.propose_once_to::<InMemory<Store>>(&command).await;
        if written.is_err() {
            // A restore ends the client's session.
            written = client.propose_once_to::<InMemory<Store>>(&command).await;
        }
        written.expect("applied");
        let read = client.typed_query::<Option<Setting>>(&key, ReadConsistency::Linearizable);
        let (_, setting) = read.await.expect("answered");
        state.extend(setting.map(|setting| (key, setting)));
    }
    state
}

#[test]
fn remote_mirrors_equal_the_state_after_kills_a_restore_and_replaced_nodes() {
    let service = Service::with_nodes("config_store", 6);
    let _guard = common::real_time_guard();
    let runtime = Runtime::new().expect("a runtime");
    let _inside = runtime.enter();
    service.operate("certs secret --out secret");
    let mut nodes: BTreeMap<u64, Running> = (1..).zip(service.start("shop", false)).collect();

    let endpoints = [1, 2, 3].map(|node| service.endpoint(node));
    let mut options = ClientOptions::new(&endpoints, None);
    options.deadline = common::processes::TIMEOUT;
    let client = Client::new(options).expect("a client");
    client.follow_members();
    let mirror = Arc::new(Mutex::new(Mirror::default()));
    let watcher = client.watch_machine(WatchOptions::default());
    runtime.spawn(keep_current(Arc::clone(&mirror), watcher));
    let printed = service.site.path("printed");
    let mut watch = Command::new(BINARY);
    watch.args(["watch", "-o", "json", "-e", &endpoints.join(",")]);
    watch.stdout(File::create(&printed).expect("a file"));
    let _watch = KilledOnDrop(watch.spawn().expect("it starts"));

    let mut round = 0;
    let mut write_and_compare = |after: &str| {
        round += 1;
        let state = runtime.block_on(write_round(&client, round));
        until(&format!("the mirrors equal the state after {after}"), || {
            let mirror = mirror.lock().expect("no panic");
            (mirror.settings == state && printed_settings(&printed) == state).then_some(())
        });
    };
    let resets = || mirror.lock().expect("no panic").resets;
    write_and_compare("the start");
    service.operate("backup create early -e unix:1.sock");
    service.operate("backup fetch early --out early -e unix:1.sock");

    for _ in 0..3 {
        let leader = service.leader(1);
        nodes.remove(&leader).expect("a member").kill();
        write_and_compare("a killed leader");
        nodes.insert(leader, service.start_node("shop", leader, false));
        service.operate(&format!("health -e unix:{leader}.sock"));
    }
    assert_eq!(resets(), 0, "restarts and elections reset nothing");

    // The restored cluster must drop this key, which no later round deletes.
    service.operate(r#"propose --serde {"Set":{"key":"/lost","value":""}} -e unix:1.sock"#);
    until("the mirror has the key", || mirror.lock().expect("no panic").settings.get("/lost").map(drop));
    nodes.clear();
    service.operate("certs add --dir copy --cluster copy --node 1 --secret-file secret");
    service.own(&format!(
        "backup restore early --data-dir copy-1 --certs copy --node 1 --address {} --client-endpoint {}",
        service.address(1),
        service.endpoint(1)
    ));
    nodes.extend((1..).zip(service.start("copy", true)));
    write_and_compare("a restore");
    assert!(resets() > 0, "a restore resets the watch");

    // The list in the settings names only the first nodes, so the new ones join while these still run.
    for new in 4..=6 {
        nodes.insert(new, service.start_node("copy", new, true));
        service.operate(&format!("members add {new} --wait -e unix:1.sock"));
    }
    for old in 1..=3 {
        service.operate(&format!("members remove {old} -e unix:4.sock"));
        nodes.remove(&old).expect("a member").kill();
        write_and_compare("the replacement of a node");
    }
}
