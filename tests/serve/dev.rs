//! A host with all commands, and its `dev`. Each test is also the host: it runs as one if it has arguments after `--`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Output, Stdio};

use conveyor_raft::server::ServerBuilder;
use conveyor_raft::{ApplyContext, InMemory, RouterStateMachine, SerdeStateMachine, StateMachine};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::common;
use crate::common::processes::{stderr, stdout};
use crate::support::metrics::{get, until};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Map(BTreeMap<String, String>);

impl SerdeStateMachine for Map {
    type Command = (String, String);
    type Response = Option<String>;

    fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Option<String> {
        self.0.insert(key, value)
    }
}

fn map() -> ServerBuilder<InMemory<Map>> {
    let builder = ServerBuilder::new(InMemory::<Map>::default).all_commands("1.2.3");
    builder.typed_queries(|map, key: String| Ok(map.0.get(&key).cloned()))
}

/// The arguments of a process that [`Shop`] has started.
fn host_arguments() -> Option<Vec<String>> {
    let mut args = std::env::args().skip_while(|arg| arg != "--");
    args.next().map(|_| args.collect())
}

fn exit_with(code: ExitCode) -> ! {
    std::process::exit((0..=5).find(|number| ExitCode::from(*number) == code).expect("a known code").into())
}

/// Does not return in a process that [`Shop`] has started.
fn run_if_host<S: StateMachine>(builder: impl FnOnce() -> ServerBuilder<S>) {
    if let Some(args) = host_arguments() {
        exit_with(builder().run_with(args));
    }
}

/// The calling test as the program `shop`, in a directory of its own. The harness's arguments are its prefix.
struct Shop {
    dir: tempfile::TempDir,
    variables: Vec<(&'static str, &'static str)>,
}

impl Shop {
    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("it's a shop").tempdir().expect("a directory");
        symlink(std::env::current_exe().expect("this program"), dir.path().join("shop")).expect("a link");
        Self { dir, variables: Vec::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn command(&self, args: &str) -> Command {
        let mut command = Command::new(self.path("shop"));
        command.args(["--exact", std::thread::current().name().expect("a test"), "--nocapture", "--"]);
        command.args(args.split_whitespace()).current_dir(&self.dir).stdin(Stdio::null());
        command.env("TMPDIR", self.dir.path()).envs(self.variables.iter().copied());
        command
    }

    fn run(&self, args: &str) -> Output {
        self.command(args).output().expect("it starts")
    }

    fn refusal(&self, args: &str) -> String {
        let output = self.run(args);
        assert_eq!(output.status.code(), Some(1), "{args}: {output:?}");
        stderr(&output)
    }

    /// A printed command in a shell whose directory is another.
    fn shell(&self, line: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec {line}")]).current_dir("/").envs(self.variables.iter().copied());
        shell
    }

    fn paste(&self, line: &str) -> String {
        let output = self.shell(&format!("{line} --timeout 60")).output().expect("it starts");
        assert!(output.status.success(), "{line}: {output:?}");
        stdout(&output)
    }

    /// Starts `dev`, and returns once it has printed `last_words`, with its output.
    fn start(&self, args: &str, last_words: &str) -> (Process, String) {
        self.start_command(self.command(args), last_words)
    }

    fn start_command(&self, mut command: Command, last_words: &str) -> (Process, String) {
        let file = self.path("printed");
        let printed = File::create(&file).expect("a file");
        command.stdout(printed.try_clone().expect("a file")).stderr(printed);
        let mut dev = Process(command.spawn().expect("it starts"));

        let text = until("the nodes serve", || {
            let text = fs::read_to_string(&file).expect("its output");
            assert!(dev.0.try_wait().expect("a status").is_none(), "{text}");
            (text.contains(last_words) && text.ends_with('\n')).then_some(text)
        });
        (dev, text)
    }

    fn start_with_json(&self, args: &str) -> (Process, Value) {
        let (dev, text) = self.start(&format!("{args} -o json"), "\"commands\"");
        let line = text.lines().find_map(|line| Some(&line[line.find('{')?..]));
        (dev, serde_json::from_str(line.expect("a report")).expect("JSON"))
    }
}

/// A process that is killed when it is dropped.
struct Process(Child);

impl Process {
    fn end_by(mut self, signal: Signal) -> Option<i32> {
        kill_process(Pid::from_child(&self.0), signal).expect("a signal");
        until("the process ends", || self.0.try_wait().expect("a status")).code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// An orphan that has ended stays a zombie in a container without an init.
fn is_running(pid: u64) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

fn pids(report: &Value) -> Vec<u64> {
    report["nodes"].as_array().expect("nodes").iter().map(|node| node["pid"].as_u64().expect("a pid")).collect()
}

fn command_of<'a>(report: &'a Value, name: &str) -> &'a str {
    report["commands"][name].as_str().expect(name)
}

/// The size of the files in a directory and below it.
pub(crate) fn mebibytes(dir: &Path) -> u64 {
    fn bytes(path: &Path) -> u64 {
        let below = fs::read_dir(path).into_iter().flatten().flatten();
        below.map(|entry| bytes(&entry.path())).sum::<u64>() + path.metadata().map_or(0, |file| file.len())
    }
    bytes(dir) >> 20
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("metadata").permissions().mode() & 0o777
}

#[test]
fn the_printed_commands_write_kill_the_leader_and_start_it_again_whatever_the_variables_say() {
    run_if_host(|| {
        let rule = |_: &_, (key, _): &(String, String)| if key == "price" { Err("fixed".into()) } else { Ok(()) };
        map().settings_file("/nowhere/shop.toml").authorize(rule)
    });
    let _guard = common::waiting_guard();
    let mut shop = Shop::new();
    shop.variables = vec![
        ("GRPC_PORT", "no port"),
        ("DATA_DIR", "/dev/null/data"),
        ("RAFT_NODE_ID", "7"),
        ("RAFT_PEERS", "no peers"),
        ("CONVEYOR_RAFT_SECRET", "no secret"),
        ("CONVEYOR_RAFT_CONFIG", "/nowhere/node.toml"),
        ("CONVEYOR_RAFT__NODE__ID", "8"),
        ("CONVEYOR_RAFT_ENDPOINT", "unix:/nowhere/1.sock"),
        ("CONVEYOR_RAFT_CA", "/nowhere/ca.pem"),
    ];
    let (dev, text) = shop.start("dev --dir demo", "until Ctrl-C");
    let printed = |heading: &str| text.lines().skip_while(|line| !line.starts_with(heading)).nth(1).expect(&text);
    let write = |command: &str| printed("Write").replace("COMMAND", command);
    assert_eq!(mode(&shop.path("demo")), 0o700);
    assert_eq!(text.matches("serves at https://127.0.0.1:").count(), 3, "{text}");

    assert!(shop.paste(&write(r#"["colour","red"]"#)).contains(": null"));
    let denied = shop.shell(&(write(r#"["price","0"]"#) + " --timeout 60")).output().expect("it starts");
    assert_eq!(denied.status.code(), Some(4), "{denied:?}");

    // `kill` may be only a part of the shell, which `exec` would not find.
    assert!(Command::new("sh").args(["-c", printed("Kill")]).status().expect("it starts").success());
    until("dev notes the end", || fs::read_to_string(shop.path("printed")).ok()?.contains("has ended").then_some(()));
    assert!(shop.paste(&write(r#"["colour","blue"]"#)).contains(r#": "red""#));
    let status = || shop.shell(printed("See")).output().expect("it starts");
    assert_eq!(status().status.code(), Some(3), "a killed node stays dead");

    let restarted = shop.shell(printed("Start")).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let mut restarted = Process(restarted.expect("it starts"));
    let all = until("all nodes answer", || Some(status()).filter(|output| output.status.success()));
    assert_eq!(stdout(&all).matches("  digest      none\n").count(), 3, "{all:?}");
    assert!(shop.paste(&printed("Read").replace("QUERY", r#""colour""#)).contains(r#""blue""#));

    assert_eq!(dev.end_by(Signal::INT), Some(0));
    until("the restarted node ends", || restarted.0.try_wait().expect("a status"));
}

#[test]
fn a_directory_is_continued_with_its_data_and_its_edited_settings() {
    run_if_host(map);
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    fs::create_dir(shop.path("demo")).expect("a directory");
    let (dev, report) = shop.start_with_json("dev --dir demo --nodes 1");
    assert_eq!(mode(&shop.path("demo")), 0o700);
    shop.paste(&command_of(&report, "write").replace("COMMAND", r#"["colour","red"]"#));

    for args in ["backup create first", "backup fetch first --out first", "snapshot", "top --once"] {
        let output = shop.run(&format!("{args} --config demo/client.toml --timeout 60"));
        assert!(output.status.success(), "{args}: {output:?}");
    }
    assert!(stdout(&shop.run("backup verify first")).contains("  digest      none\n"));
    assert!(stdout(&shop.run("backup describe first -c demo/client.toml")).contains("  digest      none\n"));
    assert!(stdout(&shop.run("wal dump demo/node-1")).contains(r#"["colour","red"]"#));

    assert!(shop.refusal("dev --dir demo").contains("another `dev` runs in"));
    assert_eq!(dev.end_by(Signal::TERM), Some(0));
    assert!(shop.refusal("dev --dir demo --nodes 3").contains("--nodes 1"));
    assert!(shop.refusal("dev --dir demo --node 1").contains("no `dev` runs in"));
    assert!(shop.refusal("dev --dir .").contains("is not empty"));

    let settings = shop.path("demo/node-1.toml");
    let port = report["nodes"][0]["endpoint"].as_str().and_then(|url| url.rsplit_once(':')).expect("a port").1;
    let other_port = common::ports::reserve().to_string();
    let edited = fs::read_to_string(&settings).expect("settings").replace(port, &other_port);
    fs::write(&settings, &edited).expect("written");
    let (_dev, report) = shop.start_with_json("dev --dir demo");
    assert_eq!(report["nodes"][0]["endpoint"], format!("https://127.0.0.1:{other_port}"));
    assert!(shop.paste(&command_of(&report, "read").replace("QUERY", r#""colour""#)).contains(r#""red""#));
    assert_eq!(fs::read_to_string(&settings).expect("settings"), edited);
}

#[test]
fn the_backup_of_one_directory_is_restored_into_another() {
    run_if_host(map);
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    let succeed = |args: &str| {
        let output = shop.run(args);
        assert!(output.status.success(), "{args}: {output:?}");
    };

    let (dev, report) = shop.start_with_json("dev --dir old --nodes 1");
    shop.paste(&command_of(&report, "write").replace("COMMAND", r#"["colour","red"]"#));
    succeed("backup create first --config old/client.toml --timeout 60");
    succeed("backup fetch first --out first --config old/client.toml --timeout 60");
    assert_eq!(dev.end_by(Signal::INT), Some(0));

    let (dev, _) = shop.start_with_json("dev --dir new --nodes 1");
    assert_eq!(dev.end_by(Signal::INT), Some(0));
    fs::remove_dir_all(shop.path("new/node-1")).expect("removed");
    succeed("backup restore first --config new/node-1.toml");

    let (_dev, report) = shop.start_with_json("dev --dir new");
    assert!(shop.paste(&command_of(&report, "read").replace("QUERY", r#""colour""#)).contains(r#""red""#));
}

#[test]
fn a_copy_of_a_directory_does_not_take_the_running_nodes_of_the_original_for_its_own() {
    run_if_host(map);
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    let (_dev, _) = shop.start_with_json("dev --dir demo --nodes 1");

    fs::create_dir(shop.path("copy")).expect("a directory");
    for name in ["made-by-dev.toml", "node-1.toml", "secret", "certs"] {
        symlink(shop.path("demo").join(name), shop.path("copy").join(name)).expect("a link");
    }
    assert!(shop.refusal("dev --dir copy").contains("another process with this directory's secret serves at"));
}

#[test]
fn no_node_outlives_a_killed_dev_even_with_a_task_that_never_ends() {
    run_if_host(|| map().task(|_, _| std::future::pending()).task_stop_timeout(std::time::Duration::from_secs(3600)));
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    let (dev, first) = shop.start_with_json("dev --dir demo --nodes 2");
    assert!(pids(&first).into_iter().all(is_running));
    assert_eq!(dev.end_by(Signal::KILL), None);

    // The next `dev` begins while the old nodes still have their ports.
    let (dev, second) = shop.start_with_json("dev --dir demo");
    assert_eq!(dev.end_by(Signal::KILL), None);
    let all = [pids(&first), pids(&second)].concat();
    until("all nodes end", || (!all.iter().copied().any(is_running)).then_some(()));
}

#[test]
fn a_required_section_fails_with_the_files_kept_until_a_variable_or_a_file_has_it() {
    #[derive(Deserialize)]
    struct Settings {
        currency: String,
    }
    run_if_host(|| map().section("shop", |settings: Settings| assert_eq!(settings.currency, "EUR")));
    let _guard = common::waiting_guard();
    let mut shop = Shop::new();

    let refusal = shop.refusal("dev --nodes 1");
    assert!(refusal.contains("node 1 cannot start") && refusal.contains("missing field `currency`"), "{refusal}");
    let mut entries = fs::read_dir(&shop.dir).expect("a list").map(|entry| entry.expect("an entry").path());
    let kept = entries.find(|path| path.is_dir()).expect("the temporary directory is kept");
    assert!(refusal.contains(&format!("(node-1.toml) are kept in {}", kept.display())), "{refusal}");

    let settings = kept.join("node-1.toml");
    fs::write(&settings, fs::read_to_string(&settings).expect("settings") + "[shop]\ncurrency = 'EUR'\n")
        .expect("written");
    let again = format!("dev --dir {}", kept.file_name().expect("a name").display());
    let (dev, _) = shop.start_with_json(&again);
    assert_eq!(dev.end_by(Signal::INT), Some(0));

    shop.variables = vec![("CONVEYOR_RAFT__SHOP__CURRENCY", "EUR")];
    let (dev, text) = shop.start(&again, "until Ctrl-C");
    assert!(text.contains("Start it again, with the same CONVEYOR_RAFT__SHOP__CURRENCY:\n"), "{text}");
    assert_eq!(dev.end_by(Signal::INT), Some(0));

    let (dev, report) = shop.start_with_json("dev --nodes 1");
    assert_eq!(report["variables"], serde_json::json!(["CONVEYOR_RAFT__SHOP__CURRENCY"]));
    let temporary = Path::new(report["dir"].as_str().expect("a path"));
    assert_eq!(mode(temporary), 0o700);
    assert_eq!(dev.end_by(Signal::INT), Some(0));
    assert!(!temporary.exists() && !pids(&report).into_iter().any(is_running));
}

#[test]
fn a_trial_serves_metrics_and_its_printed_command_issues_a_certificate_with_a_role() {
    run_if_host(map);
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    let (_dev, report) = shop.start_with_json("dev --dir demo --nodes 1");

    let url = report["nodes"][0]["metrics"].as_str().expect("a URL");
    let port = url.trim_start_matches("http://127.0.0.1:").trim_end_matches("/metrics").parse().expect("a port");
    until("metrics", || get(port, "GET /metrics").filter(|(_, text)| text.contains("conveyor_raft_")));

    for (role, code) in [("reader", 4), ("writer", 0)] {
        let issue = command_of(&report, "certificate").replace("NAME --role writer", &format!("{role} --role {role}"));
        assert!(shop.shell(&issue).output().expect("it starts").status.success(), "{issue}");
        let own = format!("--cert demo/certs/clients/{role}.pem --key demo/certs/clients/{role}.key");
        let written = shop.run(&format!(r#"propose ["a","b"] --config demo/client.toml {own} --timeout 60"#));
        assert_eq!(written.status.code(), Some(code), "{written:?}");
    }
}

#[test]
fn a_host_with_a_recorder_of_its_own_runs_a_trial() {
    run_if_host(|| {
        metrics::set_global_recorder(metrics::NoopRecorder).expect("the first recorder");
        map()
    });
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    let (dev, _) = shop.start_with_json("dev --nodes 1");
    assert_eq!(dev.end_by(Signal::INT), Some(0));
}

#[test]
fn a_trial_is_small_and_ends_with_its_terminal_unless_that_signal_is_ignored() {
    run_if_host(map);
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    // The tests themselves may run under `nohup`, so `env` sets what the signal does.
    let start = |hangup: &str| {
        let dev = shop.command("dev --nodes 1 -o json");
        let mut command = Command::new("env");
        command.arg(hangup).arg(dev.get_program()).args(dev.get_args()).env("TMPDIR", shop.dir.path());
        let (dev, text) = shop.start_command(command, "\"commands\"");
        let report = serde_json::from_str::<Value>(&text[text.find('{').expect("a report")..]).expect("JSON");
        (dev, PathBuf::from(report["dir"].as_str().expect("a path")), report)
    };

    let (dev, dir, report) = start("--default-signal=HUP");
    assert!(mebibytes(&dir) <= 40);
    assert_eq!(dev.end_by(Signal::HUP), Some(0));
    assert!(!dir.exists() && !pids(&report).into_iter().any(is_running));

    let (dev, dir, report) = start("--ignore-signal=HUP");
    kill_process(Pid::from_child(&dev.0), Signal::HUP).expect("a signal");
    shop.paste(&command_of(&report, "write").replace("COMMAND", r#"["colour","red"]"#));
    assert_eq!(dev.end_by(Signal::TERM), Some(0));
    assert!(!dir.exists());
}

#[test]
fn only_a_new_directory_gets_other_ports_if_one_is_taken() {
    // The first process of node 2 takes its own port before it listens, as another process might.
    let is_second_node = host_arguments().is_some_and(|args| args.ends_with(&["--node".into(), "2".into()]));
    let _taken = (is_second_node && File::create_new("taken").is_ok()).then(|| {
        let settings = fs::read_to_string("demo/node-2.toml").expect("settings");
        let (_, rest) = settings.split_once("[edge]\nlisten = \"").expect("an address");
        std::net::TcpListener::bind(rest.split('"').next().expect("an address"))
    });
    run_if_host(map);
    let _guard = common::waiting_guard();
    let shop = Shop::new();

    let (dev, _) = shop.start_with_json("dev --dir demo --nodes 2");
    assert!(fs::read_to_string(shop.path("demo/node-2.log")).expect("a log").contains("in use"));
    let written = shop.run(r#"propose ["colour","red"] --config demo/client.toml --timeout 60"#);
    assert!(written.status.success(), "{written:?}");
    assert_eq!(dev.end_by(Signal::INT), Some(0));

    fs::remove_file(shop.path("taken")).expect("removed");
    assert!(shop.refusal("dev --dir demo").contains("in use"));
    assert!(shop.path("demo/node-1").exists());
}

#[test]
fn a_host_sends_an_input_up_to_a_command_that_is_not_allowed() {
    run_if_host(|| map().authorize(|_, (key, _)| if key == "price" { Err("fixed".into()) } else { Ok(()) }));
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    fs::write(shop.path("day"), "[\"colour\",\"red\"]\n[\"price\",\"0\"]\n[\"size\",\"9\"]\n").expect("written");

    let output = shop.run("dev --nodes 1 --input day --exit");
    assert_eq!(output.status.code(), Some(4), "{output:?}");
    assert!(stderr(&output).contains("line 2: not allowed: fixed"), "{output:?}");
    assert!(stdout(&output).contains("applied 1, unchanged 0"), "{output:?}");
}

#[test]
fn a_host_of_the_router_proposes_the_commands_of_the_router() {
    run_if_host(|| ServerBuilder::router().all_commands("1"));
    let _guard = common::waiting_guard();
    let shop = Shop::new();
    let (_dev, report) = shop.start_with_json("dev --nodes 1");

    shop.paste(&command_of(&report, "write").replace("COMMAND", r#"{"CreatePipeline":{"pipeline_id":"a"}}"#));
    let watch = command_of(&report, "status").replace("status --all", "watch --once");
    assert!(shop.paste(&watch).contains("/pipelines/a"));
}

#[test]
fn dev_refuses_arguments_that_are_not_the_last_of_the_process() {
    if host_arguments().is_some() {
        exit_with(map().run_with(["dev", "--dir", "demo"]));
    }
    let shop = Shop::new();
    assert!(shop.refusal("trial").contains("cannot tell with which arguments"));
    assert!(!shop.path("demo").exists());
}

#[test]
fn a_host_has_only_the_commands_that_fit_its_state_machine() {
    if let Some(args) = host_arguments() {
        let (kind, args) = args.split_first().expect("a kind");
        exit_with(match kind.as_str() {
            "typed" => map().run_with(args),
            "untyped" => map().queries(|_, _| Ok(Vec::new())).run_with(args),
            "own-encoding" => ServerBuilder::new(RouterStateMachine::new).all_commands("1").run_with(args),
            "router" => ServerBuilder::router().all_commands("1").run_with(args),
            _ => ServerBuilder::new(InMemory::<Map>::default).run_with(args),
        });
    }
    let shop = Shop::new();
    let commands = |kind: &str| {
        let help = stdout(&shop.run(&format!("{kind} --help")));
        let names = help.lines().filter_map(|line| line.strip_prefix("  ")?.split_once("  "));
        let names = names.map(|(name, _)| name).filter(|name| name.starts_with(char::is_lowercase));
        Vec::from_iter(names).join(" ")
    };

    let rest = "watch status top health members transfer-leadership leave snapshot upgrade backup wal recover \
                completions help";
    for (kind, calls) in
        [("typed", "propose query "), ("untyped", "propose "), ("own-encoding", ""), ("router", "propose ")]
    {
        assert_eq!(commands(kind), format!("dev serve config certs {calls}{rest}"), "{kind}");
        let secret = shop.run(&format!("{kind} certs secret"));
        assert!(secret.status.success(), "{kind}: {secret:?}");
    }
    assert_eq!(commands("plain"), "serve config upgrade backup recover help");
    assert_eq!(shop.run("untyped query 1 -e unix:1.sock").status.code(), Some(2));

    let version = format!("shop 1.2.3 (conveyor-raft {})\n", env!("CARGO_PKG_VERSION"));
    assert!(stdout(&shop.run("typed --version")).ends_with(&version));
    assert!(shop.refusal("plain serve").contains("`help serve`"));
    for command in ["", "serve", "config check", "upgrade check", "backup verify", "backup restore", "recover"] {
        let help = stdout(&shop.run(&format!("plain {command} --help")));
        assert!(
            help.contains("Usage: shop") && !help.contains("conveyor-raft") && !help.contains("{program}"),
            "{help}"
        );
    }
    let no_secret = "[node]\nid = 1\ndata_dir = 'data'\n[peers]\nlist = [{ id = 1, addr = '127.0.0.1:1' }]\n";
    fs::write(shop.path("node.toml"), no_secret).expect("written");
    assert!(shop.refusal("plain config check -c node.toml").contains("`certs secret`"));
    fs::write(shop.path("node.toml"), no_secret.replace("[peers]", "large_commands = true\n[peers]")).expect("written");
    let shown = stdout(&shop.run("plain config check -c node.toml"));
    assert!(shown.contains("max_message_bytes = 17825792    # default"), "{shown}");
    assert!(stdout(&shop.run("typed completions fish")).contains("complete -c shop "));
}
