//! Completions, help and `config check`.

use std::fs;
use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common;
use crate::common::processes::{BINARY, Site, certs_init, run, stderr, stdout};

#[test]
fn every_shell_gets_completions() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let output = run(&["completions", shell]);
        assert!(output.status.success(), "{}", stderr(&output));
        let text = stdout(&output);
        assert!(text.contains("restore-node"), "{shell}");
    }
    assert_eq!(run(&["completions", "vi"]).status.code(), Some(2));
}

#[test]
fn bash_accepts_its_completions() {
    if !common::needs("bash", common::has_program("bash")) {
        return;
    }
    let text = stdout(&run(&["completions", "bash"]));
    let script = format!(
        "{text}\nCOMP_WORDS=(conveyor-raft backup cl); COMP_CWORD=2\n\
         _conveyor__raft conveyor-raft cl backup\necho \"${{COMPREPLY[@]}}\""
    );
    // The script is longer than an argument may be.
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, script).expect("written");
    let output = Command::new("bash").arg(file.path()).output().expect("runs");
    assert_eq!(stdout(&output).trim(), "cleanup", "{}", stderr(&output));
}

#[test]
fn the_program_lists_its_commands_in_groups() {
    for flag in ["--help", "-h", "help"] {
        let text = stdout(&run(&[flag]));
        let (general, router) = text.split_once("Commands for Conveyor's router:").expect(&text);
        assert!(general.contains("\n  members "), "{text}");
        assert!(router.contains("\n  pipelines "), "{text}");
    }
}

#[test]
fn commands_are_listed_with_a_line_each() {
    for (command, about) in
        [("certs", "Show the certificates in a directory: subject,"), ("members", "Remove a member permanently")]
    {
        let text = stdout(&run(&[command, "--help"]));
        let listed = text.split("Commands:").nth(1).expect("commands");
        let listed = listed.split("Options:").next().expect("options");
        assert!(listed.contains(about), "{listed}");
        let ends = listed.lines().any(|line| line.ends_with('.'));
        assert!(!ends, "a full stop: {listed}");
    }
}

#[test]
fn a_directory_of_certificates_replaces_those_of_the_environment() {
    let dir = tempfile::tempdir().expect("directory");
    certs_init(dir.path(), &[1]);
    // A port without a listener.
    let endpoint = format!("https://127.0.0.1:{}", crate::common::ports::reserve());
    let mut command = Command::new(BINARY);
    command.args(["status", "--endpoint", &endpoint, "--certs"]);
    command.arg(dir.path()).env("CONVEYOR_RAFT_CA", "/nowhere");
    let output = command.output().expect("runs");
    assert_eq!(output.status.code(), Some(3), "{}", stderr(&output));
}

#[test]
fn status_of_all_is_advised_by_other_commands_but_not_by_itself() {
    let endpoint = format!("http://127.0.0.1:{}", crate::common::ports::reserve());
    for (args, advises) in [(["query", "1"], true), (["status", "--all"], false)] {
        let output = run(&[&args[..], &["--endpoint", &endpoint, "--timeout", "1"]].concat());
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        assert_eq!(stderr(&output).contains("`status --all`"), advises, "{output:?}");
    }
}

/// Listeners that accept no connection, as of machines that hang.
#[test]
fn silent_nodes_delay_a_command_by_its_timeout_only() {
    let dir = tempfile::tempdir().expect("directory");
    certs_init(dir.path(), &[1]);
    let certs = dir.path().to_str().expect("UTF-8");
    let silent = [(); 40].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let endpoints = silent.each_ref().map(|listener| {
        let address = listener.local_addr().expect("bound");
        format!("https://{address}")
    });
    let ask = |args: &[&str], endpoints: &[String]| {
        let endpoints = endpoints.join(",");
        let more = ["--endpoint", &endpoints, "--certs", certs, "--timeout", "1s"];
        let output = run(&[args, &more].concat());
        assert_eq!(output.status.code(), Some(3), "{}", stderr(&output));
        stderr(&output)
    };
    let said = ask(&["status"], &endpoints[..1]);
    assert!(said.contains("does not answer in time"), "{said}");
    // One after the other, they would take forty seconds.
    let begun = Instant::now();
    ask(&["members", "list"], &endpoints);
    let took = begun.elapsed();
    assert!(took < Duration::from_secs(35), "{took:?}");
}

#[test]
fn settings_are_shown_with_their_source() {
    let site = Site::new(3);
    let config = site.config(1);
    let check = |more: &[&str]| {
        let mut command = Command::new(BINARY);
        command.args(["config", "check", "--config"]).arg(&config).args(more);
        command.env("CONVEYOR_RAFT__RAFT__HEARTBEAT_INTERVAL_MS", "40");
        command.output().expect("runs")
    };
    let output = check(&["--listen-addr", "127.0.0.1:7"]);
    assert!(output.status.success(), "{}", stderr(&output));
    let text = stdout(&output);
    let file = config.display();
    for line in [
        "[raft] heartbeat_interval_ms = 40    # CONVEYOR_RAFT__RAFT__HEARTBEAT_INTERVAL_MS".to_owned(),
        "[raft] election_timeout_min_ms = 150    # default".to_owned(),
        "[edge] listen = \"127.0.0.1:7\"    # a flag".to_owned(),
        format!("[node] id = 1    # {file}"),
    ] {
        assert!(text.lines().any(|shown| shown == line), "{line} in {text}");
    }
    // Nothing was made.
    assert!(!site.path("data-1").exists());

    let kept = fs::read_to_string(&config).expect("settings");
    for (wrong, why) in [
        ("[backup]\nevery_s = 5\n", "every_s needs dir"),
        ("[backup]\ndir = \"b\"\nkeep = 0\n", "at least 1"),
        ("[backup]\ndirectory = \"b\"\n", "unknown field"),
        ("[raft]\nheartbeat_interval_ms = 100\n", "three heartbeats"),
    ] {
        fs::write(&config, format!("{kept}{wrong}")).expect("settings");
        let output = Command::new(BINARY).args(["config", "check", "--config"]).arg(&config).output().expect("runs");
        assert_eq!(output.status.code(), Some(1), "{wrong}");
        assert!(stderr(&output).contains(why), "{wrong}: {}", stderr(&output));
    }
}

#[test]
fn config_check_refuses_what_serve_refuses_and_accepts_a_running_node() {
    let site = Site::new(1);
    let run = |words: &[&str], settings: &[(&str, &str)]| {
        let variables = settings.iter().map(|(key, value)| (format!("CONVEYOR_RAFT__{key}"), value));
        let mut command = Command::new(BINARY);
        command.args(words).arg("--config").arg(site.config(1));
        command.envs(variables).output().expect("runs")
    };
    let node = site.start(1);
    let begun = Instant::now();
    while !site.log(1).contains("node is up") {
        assert!(begun.elapsed().as_secs() < 60, "{}", site.log(1));
        std::thread::sleep(Duration::from_millis(20));
    }
    let output = run(&["config", "check"], &[]);
    assert!(output.status.success(), "{}", stderr(&output));
    node.kill();

    let both_refuse = |settings: &[(&str, &str)], why: &str| {
        for words in [&["config", "check"][..], &["serve"]] {
            let output = run(words, settings);
            assert_eq!(output.status.code(), Some(1), "{words:?} {settings:?}");
            assert!(stderr(&output).contains(why), "{}", stderr(&output));
        }
    };
    let file = site.config(1).display().to_string();
    let (below, edge) = (format!("{file}/below"), format!("127.0.0.1:{}", site.ports[0].1));
    let plain = ("EDGE__PLAINTEXT", "loopback");
    both_refuse(&[("NODE__DATA_DIR", &below)], "ot a directory");
    let warned = run(&["config", "check"], &[("BACKUP__DIR", &below)]);
    let warns = stderr(&warned).contains("warning: [backup] dir");
    assert!(warned.status.success() && warns, "{warned:?}");
    both_refuse(&[("EDGE__OPERATOR_SOCKET", &file)], "not a unix socket");
    both_refuse(&[("METRICS__LISTEN", &edge)], "cannot listen");
    both_refuse(&[("EDGE__MAX_CONNECTION_AGE_S", "0")], "at least 1");
    both_refuse(&[plain, ("EDGE__LISTEN", "0.0.0.0:0")], "not a loopback");
    both_refuse(&[plain, ("EDGE__PLAINTEXT_ROLE", "operator")], "highest role");
    certs_init(&site.path("others"), &[1]);
    site.write_config(1, "others");
    both_refuse(&[], "belongs to node 1 of cluster");
}

/// `--node-id --listen-addr --raft-addr --peers --data-dir`, and the variables that go with them.
#[test]
fn flags_and_variables_of_conveyors_node_are_accepted() {
    let site = Site::new(3);
    let config = site.config(1);
    let check = |args: &[&str]| {
        let mut command = Command::new(BINARY);
        command.args(["config", "check", "--config"]).arg(&config);
        command.envs([("DATA_DIR", "/variable"), ("GRPC_PORT", "7000")]);
        command.args(args).output().expect("runs")
    };
    let flags = ["--node-id", "1", "--raft-addr", "127.0.0.1:9", "--data-dir", "/tmp/flag"];
    let commas = ["--peers", "2:b:1,3:c:1"];
    let repeated = ["--peers", "2:b:1", "--peers", "3:c:1"];
    for peers in [&commas[..], &repeated] {
        let output = check(&[&flags, peers].concat());
        assert!(output.status.success(), "{}", stderr(&output));
        let text = stdout(&output);
        for line in [
            "[node] id = 1    # a flag",
            "[node] data_dir = \"/tmp/flag\"    # a flag",
            "[peers] listen = \"127.0.0.1:9\"    # a flag",
            "[edge] listen = \"127.0.0.1:7000\"    # GRPC_PORT",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line} in {text}");
        }
        let list = text.lines().find(|line| line.starts_with("[peers] list"));
        let list = list.expect("peers");
        assert!(list.contains("b:1") && list.contains("c:1"), "{list}");
    }
    let output = check(&["--peers", "2:b:1,3:c"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("--peers \"3:c\""), "{}", stderr(&output));
}
