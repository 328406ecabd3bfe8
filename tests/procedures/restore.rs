//! `backup restore` and `recover` with a node's settings, as `docs/operations/backups.md` leads through them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode, Output, Stdio};

use conveyor_raft::server::ServerBuilder;
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
use serde_json::Value;

use crate::common;
use crate::common::processes::{BINARY, Running, Site, TIMEOUT, certs_init, stderr, stdout};
use crate::common::wait::retry;

const PAGE: &str = include_str!("../../docs/operations/backups.md");
const UNIT: &str = include_str!("../../examples/deploy/conveyor-raft.service");
const STATE_DIRECTORY: &str = "/var/lib/conveyor-raft";
const SETTINGS: &str = "/etc/conveyor-raft/node.toml";
/// Makes the test's own program a host's command line with these arguments.
const ARGUMENTS: &str = "CONVEYOR_TEST_RESTORE_ARGUMENTS";

/// The lines of the fenced blocks of a language below a heading of the page.
fn typed(heading: &str, language: &str) -> Vec<&'static str> {
    let (_, rest) = PAGE.split_once(&format!("# {heading}\n")).expect(heading);
    let section = rest.split("\n#").next().expect("a section");
    let blocks = section.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language));
    blocks.flat_map(str::lines).map(str::trim).filter(|line| !line.is_empty()).collect()
}

fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{}{}", stdout(&output), stderr(&output));
    stdout(&output)
}

fn refused(output: Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{}{}", stdout(&output), stderr(&output));
    stderr(&output)
}

/// Machines of the cluster `shop`, which has a secret. The unit's state directory of node N is `state-N`.
struct Machines {
    nodes: Vec<Running>,
    site: Site,
}

impl Machines {
    /// `node_keys` are further keys of `[node]`.
    fn new(count: u64, node_keys: &str) -> Self {
        let machines = Self { nodes: Vec::new(), site: Site::new(count) };
        succeeded(machines.run("certs secret --out cluster.secret"));
        succeeded(
            machines.run(
                "certs client operator --role operator --dir old-certs --cluster shop --secret-file cluster.secret",
            ),
        );

        let ports = &machines.site.ports;
        let list = (1..).zip(ports).map(|(id, (port, _))| format!("{{ id = {id}, addr = '127.0.0.1:{port}' }}"));
        let list = list.collect::<Vec<_>>().join(", ");
        for (id, (peers, clients)) in (1..).zip(ports) {
            let members = match count {
                1 => "single = true".to_owned(),
                _ => format!("listen = '127.0.0.1:{peers}'\nlist = [{list}]"),
            };
            let settings = format!(
                "[node]\nid = {id}\ndata_dir = 'state-{id}/data'\n{node_keys}\n\
                 [peers]\ncluster = 'shop'\nsecret_file = 'cluster.secret'\n{members}\n\
                 [edge]\nlisten = '127.0.0.1:{clients}'\noperator_socket = '{id}.sock'\n\
                 [backup]\ndir = 'backups-{id}'\n[wal]\nsegment_bytes = 8388608\nallow_unsupported_fs = true\n"
            );
            fs::write(machines.site.config(id), settings).expect("written");
        }
        machines
    }

    fn ids(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.site.ports.len() as u64
    }

    fn command(&self, args: &str) -> Command {
        let mut command = Command::new(BINARY);
        command.args(args.split(' ')).current_dir(&self.site.dir).stdin(Stdio::null());
        command
    }

    fn run(&self, args: &str) -> Output {
        self.command(args).output().expect("it runs")
    }

    /// Repeats a command until it succeeds, as a reader does who waits for the nodes.
    fn repeat(&self, args: &str) -> String {
        retry(TIMEOUT, || match self.run(args) {
            output if output.status.success() => Ok(stdout(&output)),
            output => Err(format!("{args}: {}", stderr(&output))),
        })
    }

    fn start(&mut self) {
        self.nodes = self.ids().map(|node| self.site.start(node)).collect();
    }

    fn create_pipeline(&self, name: &str) {
        fs::write(self.site.path("command"), format!(r#"{{"CreatePipeline":{{"pipeline_id":"{name}"}}}}"#))
            .expect("written");
        let endpoints: Vec<_> = self.ids().map(|node| format!("unix:{node}.sock")).collect();
        let endpoints = endpoints.join(",");
        retry(TIMEOUT, || {
            self.run(&format!("propose --file command --forward -e {endpoints}"));
            self.wait_once_for(1, name)
        });
    }

    fn wait_once_for(&self, node: u64, pipeline: &str) -> Result<(), String> {
        let state = self.run(&format!("state --full -o json -e unix:{node}.sock"));
        if stdout(&state).contains(pipeline) { Ok(()) } else { Err(format!("node {node}: {state:?}")) }
    }

    fn wait_for(&self, node: u64, pipeline: &str) {
        retry(TIMEOUT, || self.wait_once_for(node, pipeline));
    }

    /// Runs a cluster until it has the pipeline `early` in the page's backup.
    fn back_up(&mut self) {
        self.start();
        self.create_pipeline("early");
        self.repeat("backup create -e unix:1.sock nightly-1");
        self.repeat("backup fetch nightly-1 --out nightly-1.snapshot -e unix:1.sock");
        self.nodes.clear();
    }

    /// Changes the settings of every node as the page says.
    fn change_settings(&self) {
        for node in self.ids() {
            let changes = typed("Restoring a backup", "toml").join("\n");
            let changes: toml::Table =
                changes.replace(STATE_DIRECTORY, &format!("state-{node}")).parse().expect("TOML");
            let mut settings: toml::Table =
                fs::read_to_string(self.site.config(node)).expect("read").parse().expect("TOML");
            for (section, keys) in changes {
                let mut keys = keys.as_table().expect("a section").clone();
                let section = settings[&section].as_table_mut().expect("a section");
                if section.contains_key("single") {
                    keys.remove("join");
                }
                section.extend(keys);
            }
            fs::write(self.site.config(node), settings.to_string()).expect("written");
        }
    }

    /// The arguments of the page's commands of `conveyor-raft` below a heading, for the machine of `node`.
    fn commands(&self, heading: &str, node: u64) -> Vec<String> {
        let lines = typed(heading, "sh").into_iter().filter_map(|line| line.strip_prefix("conveyor-raft "));
        let lines = lines.map(|line| line.replace(STATE_DIRECTORY, &format!("state-{node}")));
        lines.map(|line| line.replace(SETTINGS, &format!("node-{node}.toml"))).collect()
    }

    /// Follows "Starting the new cluster" with node 1 as the first member. `verb` makes the others voters.
    fn start_the_new_cluster(&mut self, verb: &str) {
        self.start();
        let commands = self.commands("Starting the new cluster", 1);
        succeeded(self.run(&commands[0]));
        let client = format!("-e {} --certs new-certs", self.site.endpoint(1));
        for command in commands[1..].iter().take(self.nodes.len() - 1) {
            self.repeat(&format!("{} {client}", command.replace("add", verb)));
        }

        self.create_pipeline("restored");
        assert_eq!(self.repeat(&format!("members list {client}")).matches(" voter ").count(), self.nodes.len());
        for node in self.ids() {
            self.wait_for(node, "restored");
            self.wait_for(node, "early");
        }
        let status = self.repeat(&format!("status {client}"));
        assert!(!status.contains("members update"), "the stored addresses are the node's: {status}");
        assert!(!self.run(&format!("status -e {} --certs old-certs", self.site.endpoint(1))).status.success());
    }

    /// The id and the addresses of the first member in a directory.
    fn member_in(&self, dir: &str) -> (u64, String, String) {
        let report = succeeded(self.run(&format!("recover {dir} --dry-run --json")));
        let report: Value = serde_json::from_str(&report).expect("JSON");
        let member = &report["plan"]["members"][0];
        let text = |key: &str| member[key].as_str().expect(key).to_owned();
        (member["node_id"].as_u64().expect("an id"), text("address"), text("client_endpoint"))
    }
}

#[test]
fn the_page_restores_a_backup_also_with_auto_join_and_with_single() {
    let _guard = common::waiting_guard();
    for (count, keys, verb) in [(3, "", "add"), (2, "auto_join = true", "promote"), (1, "", "")] {
        let mut machines = Machines::new(count, keys);
        machines.back_up();
        let restore = &machines.commands("Restoring a backup", 1)[0];
        let said = refused(machines.run(restore));
        assert!(said.contains("the ID of the old one") && said.contains("[peers] cluster"), "{said}");

        machines.change_settings();
        let said = succeeded(machines.run(restore));
        assert!(!said.contains("no list") && !said.contains("warning"), "{said}");
        machines.start_the_new_cluster(verb);
    }
}

#[test]
fn the_page_restores_one_backup_twice_and_the_second_cluster_is_ahead_of_the_first() {
    let _guard = common::waiting_guard();
    let mut machines = Machines::new(3, "");
    machines.back_up();
    machines.change_settings();
    let restore = &machines.commands("Restoring a backup", 1)[0];
    let status = |machines: &Machines| -> Value {
        serde_json::from_str(&machines.repeat("status -o json -e unix:1.sock")).expect("JSON")
    };

    succeeded(machines.run(restore));
    machines.nodes = vec![machines.site.start(1)];
    machines.create_pipeline("lost");
    let first = status(&machines);
    machines.nodes.clear();

    // The second one goes into a link, of which `chown -R` would change nothing.
    let site = &machines.site;
    fs::remove_dir_all(site.path("state-1/data-2")).expect("removed");
    fs::create_dir(site.path("disk")).expect("made");
    std::os::unix::fs::symlink(site.path("disk"), site.path("state-1/data-2")).expect("linked");
    let said = succeeded(machines.run(restore));
    assert!(said.contains("/disk with `chown -R`"), "{said}");
    machines.start_the_new_cluster("add");

    let second = status(&machines);
    for key in ["term", "applied_index"] {
        let [first, second] = [&first, &second].map(|status| status[key].as_u64().expect(key));
        assert!(first < second && second < 1 << 53, "{key}: {second} after {first}");
    }
    let said = refused(machines.run(&format!("watch --from {} -e unix:3.sock", first["applied_index"])));
    assert!(said.contains("without --from"), "{said}");
}

#[test]
fn only_the_lowest_id_of_the_list_restores_but_any_node_recovers() {
    let _guard = common::waiting_guard();
    let mut machines = Machines::new(2, "");
    machines.back_up();
    machines.change_settings();
    let restore = &machines.commands("Restoring a backup", 2)[0];
    for command in [restore, &format!("{restore} --dry-run")] {
        let said = refused(machines.run(command));
        assert!(said.contains("which is node 1") && said.contains("take the lower ids out"), "{said}");
    }
    assert!(!machines.site.path("state-2/data-2").exists());
    succeeded(machines.run("recover state-2/data -c node-2.toml --into recovered --yes"));

    let mut settings: toml::Table = fs::read_to_string(machines.site.config(2)).expect("read").parse().expect("TOML");
    settings["peers"]["list"].as_array_mut().expect("a list").remove(0);
    fs::write(machines.site.config(2), settings.to_string()).expect("written");
    succeeded(machines.run(restore));
    assert_eq!(machines.member_in("state-2/data-2").0, 2);
}

#[test]
fn the_page_keeps_what_only_the_newest_copy_of_the_volumes_has() {
    let _guard = common::waiting_guard();
    let mut machines = Machines::new(3, "");
    machines.start();
    machines.create_pipeline("early");
    machines.wait_for(3, "early");
    machines.nodes.truncate(2);
    machines.create_pipeline("between");
    machines.nodes.clear();

    machines.change_settings();
    let [newest, older] = [1, 3].map(|node| {
        let plan = succeeded(machines.run(&machines.commands("From snapshots of all volumes", node)[0]));
        let last = plan.lines().find_map(|line| line.strip_prefix("  last entry  ")).expect(&plan);
        last.split('.').map(|number| number.parse().expect(last)).collect::<Vec<u64>>()
    });
    assert!(newest > older, "{newest:?} {older:?}");
    succeeded(machines.run(&format!("{} --yes", machines.commands("From snapshots of all volumes", 1)[1])));
    machines.start_the_new_cluster("add");
    machines.wait_for(3, "between");
}

#[test]
fn the_manual_names_only_directories_that_the_unit_can_use() {
    assert!(UNIT.contains("\nStateDirectory=conveyor-raft\n") && UNIT.contains(&format!("--config {SETTINGS}\n")));
    let old = format!("{STATE_DIRECTORY}/data");
    for text in [UNIT, include_str!("../../docs/operations/running.md")] {
        assert!(text.contains(&format!("data_dir = \"{old}\"")));
    }
    assert!(include_str!("../../docs/operations/recovery.md").contains(&format!("recover {old} --dry-run")));

    let changes: toml::Table = typed("Restoring a backup", "toml").join("\n").parse().expect("TOML");
    let new = Path::new(changes["node"]["data_dir"].as_str().expect("a path"));
    assert!(new.starts_with(STATE_DIRECTORY) && !new.starts_with(old), "{new:?}");
    let user = UNIT.lines().find_map(|line| line.strip_prefix("User=")).expect("a user");
    assert_eq!(typed("Starting the new cluster", "sh")[0], format!("chown -R {user}: {STATE_DIRECTORY}"));
}

#[test]
fn flags_override_the_settings_which_only_a_flag_selects() {
    let _guard = common::waiting_guard();
    let mut machines = Machines::new(2, "");
    machines.back_up();
    let site = &machines.site;
    fs::create_dir(site.path("etc")).expect("made");
    let write = |peers: &str, edge: &str| {
        let peers = format!("cluster = 'new', secret_file = '../cluster.secret', join = true, {peers}");
        let settings = format!("node = {{ id = 5, data_dir = 'made' }}\npeers = {{ {peers} }}\nedge = {{ {edge} }}");
        fs::write(site.path("etc/new.toml"), settings).expect("written");
    };
    let restore = "backup restore nightly-1.snapshot";
    let recover = "recover state-1/data --yes";
    let made_by = |command: &str, flags: &str, dir: &str| {
        succeeded(machines.run(format!("{command} -c etc/new.toml {flags}").trim_end()));
        let member = machines.member_in(dir);
        fs::remove_dir_all(site.path(dir)).expect("removed");
        member
    };
    let member = |node, address: &str, endpoint: &str| (node, address.to_owned(), endpoint.to_owned());

    certs_init(&site.path("separate"), &[7]);
    for (command, dir_flag) in [(restore, "--data-dir"), (recover, "--into")] {
        write("advertise = 'a.example:1'", "");
        assert_eq!(made_by(command, "", "etc/made"), member(5, "a.example:1", "https://a.example:50051"));
        let flags = format!("{dir_flag} here --node 6 --address b:2 --client-endpoint https://b:3");
        assert_eq!(made_by(command, &flags, "here"), member(6, "b:2", "https://b:3"));
        let said = succeeded(machines.run(&format!("{command} -c etc/new.toml --certs separate --node 7")));
        let certs = fs::read_to_string(site.path("separate/cluster.toml")).expect("read");
        let certs: toml::Table = certs.parse().expect("TOML");
        assert!(said.contains(certs["cluster_id"].as_str().expect("an id")), "{said}");
        fs::remove_dir_all(site.path("etc/made")).expect("removed");

        write("list = [{ id = 5, addr = 'c:4' }]", "listen = 'unix:/run/a.sock', plaintext = 'unix'");
        assert_eq!(made_by(command, "", "etc/made"), member(5, "c:4", "unix:/run/a.sock"));

        let output = machines.command(command).env("CONVEYOR_RAFT_CONFIG", "etc/new.toml").output().expect("it runs");
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(!site.path("etc/made").exists());
    }

    let others_are_elsewhere = "list = [{ id = 5, addr = '127.0.0.1:4' }, { id = 6, addr = 'd:4' }]";
    for peers in ["list = []", "listen = '127.0.0.1:0'", others_are_elsewhere] {
        write(peers, "");
        let old = member(5, &format!("127.0.0.1:{}", site.ports[0].0), &site.endpoint(1));
        assert_eq!(made_by(recover, "", "etc/made"), old);
        let said = refused(machines.run(&format!("{restore} -c etc/new.toml")));
        assert!(said.contains("set [peers] advertise"), "{said}");
    }

    let files = "ca = '../certs/peer-ca.pem', crl = '../certs/peer-ca.crl', cert = '../certs/node-2/peer.pem'";
    write(&format!("advertise = 'a:1', {files}, key = '../certs/node-2/peer.key'"), "");
    let said = refused(machines.run(&format!("{restore} -c etc/new.toml")));
    assert!(said.contains("for node 2, not 5"), "{said}");
    assert_eq!(made_by(restore, "--node 2", "etc/made").0, 2);
}

#[test]
fn a_variable_that_names_another_directory_than_the_file_is_refused_unless_a_flag_settles_it() {
    let _guard = common::waiting_guard();
    let mut machines = Machines::new(1, "");
    machines.back_up();
    machines.change_settings();
    let site = &machines.site;
    std::os::unix::fs::symlink("state-1", site.path("link")).expect("linked");
    let settings = fs::read_to_string(site.config(1)).expect("read");
    let without_dir: Vec<_> = settings.lines().filter(|line| !line.starts_with("data_dir")).collect();
    fs::write(site.path("without.toml"), without_dir.join("\n")).expect("written");

    for (command, flag) in
        [("backup restore nightly-1.snapshot", "--data-dir"), ("recover state-1/data --yes", "--into")]
    {
        for variable in ["DATA_DIR", "CONVEYOR_RAFT__NODE__DATA_DIR"] {
            let run = |dir: &str, flags: &str| {
                machines.command(&format!("{command} {flags}")).env(variable, site.path(dir)).output().expect("it runs")
            };
            let said = refused(run("other", "-c node-1.toml"));
            assert!([variable, "state-1/data-2", flag].iter().all(|word| said.contains(word)), "{said}");
            assert!(!site.path("other").exists() && !site.path("state-1/data-2").exists());

            for (dir, flags, made) in [
                ("other", &*format!("-c node-1.toml {flag} chosen"), "chosen"),
                ("link/data-2/", "-c node-1.toml", "state-1/data-2"),
                ("other", "-c without.toml", "other"),
            ] {
                succeeded(run(dir, flags));
                fs::remove_dir_all(site.path(made)).expect("it was made");
            }
        }
    }
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Invoices {
    invoices: BTreeMap<u32, String>,
}

/// The next release, which has renamed the field.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Bills {
    #[serde(default)]
    bills: BTreeMap<u32, String>,
}

impl SerdeStateMachine for Invoices {
    type Command = (u32, String);
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (number, text): Self::Command) {
        self.invoices.insert(number, text);
    }
}

impl SerdeStateMachine for Bills {
    type Command = (u32, String);
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (number, text): Self::Command) {
        self.bills.insert(number, text);
    }
}

#[test]
fn the_commands_refuse_ignored_fields_and_the_backup_of_another_service() {
    if let Ok(arguments) = std::env::var(ARGUMENTS) {
        let code = ServerBuilder::new(InMemory::<Bills>::default).run_with(arguments.split(' '));
        std::process::exit((code != ExitCode::SUCCESS).into());
    }
    let _guard = common::waiting_guard();
    let mut router = Machines::new(1, "");
    router.back_up();
    let machines = Machines::new(1, "");
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let server = ServerBuilder::new(InMemory::<Invoices>::default).settings_file(machines.site.config(1));
        let server = server.start().await.expect("started");
        let node = server.node().await.expect("it runs");
        node.propose_once_within((1, "unpaid".into()), TIMEOUT).await.expect("applied");
        node.take_snapshot(TIMEOUT).await.expect("a snapshot");
        let made = machines.repeat("backup create one -e unix:1.sock");
        assert!(made.contains("digest      none"), "{made}");
        assert!(machines.repeat("backup list -e unix:1.sock").trim_end().ends_with(" none"));
        server.stop().await.expect("stopped");

        let settings = fs::read_to_string(machines.site.config(1)).expect("read");
        let of_blank = machines.site.path("blank.toml");
        fs::write(&of_blank, settings.replace("state-1/data", "blank")).expect("written");
        let blank = ServerBuilder::new(InMemory::<Bills>::default).settings_file(of_blank);
        let blank = blank.start().await.expect("started");
        let said = refused(machines.run("backup restore-node one --validate-only -e unix:1.sock"));
        assert!(said.contains("is intact") && said.contains("(`invoices`)") && !said.contains("delete"), "{said}");
        blank.stop().await.expect("stopped");
    });
    machines.change_settings();
    let next_release = |args: &str| {
        let mut program = Command::new(std::env::current_exe().expect("this program"));
        program.args(["--exact", std::thread::current().name().expect("a name"), "--nocapture"]);
        program.env(ARGUMENTS, args).current_dir(&machines.site.dir).output().expect("it runs")
    };

    for command in [
        "backup verify backups-1/one.snapshot",
        "backup restore backups-1/one.snapshot -c node-1.toml --dry-run",
        "backup restore backups-1/one.snapshot -c node-1.toml",
        "recover state-1/data --dry-run",
        "recover state-1/data -c node-1.toml --yes",
    ] {
        for command in [command.to_owned(), format!("{command} --json")] {
            let said = refused(next_release(&command));
            assert!(said.contains("(`invoices`)") && said.contains("its stored name"), "{command}: {said}");
            assert!(!machines.site.path("state-1/data-2").exists(), "{command}");
        }
    }

    let of_router = router.site.path("nightly-1.snapshot").display().to_string();
    let by_router = machines.run("backup verify backups-1/one.snapshot");
    for said in [by_router, next_release(&format!("backup verify {of_router}"))].map(refused) {
        assert!(said.contains("no checksum has failed") && said.contains("with that service's program"), "{said}");
    }
    let mut damaged = fs::read(machines.site.path("backups-1/one.snapshot")).expect("read");
    *damaged.last_mut().expect("a byte") ^= 1;
    fs::write(machines.site.path("damaged"), damaged).expect("written");
    let said = refused(machines.run("backup verify damaged"));
    assert!(said.contains("does not match") && !said.contains("service"), "{said}");
}

#[test]
fn the_examples_in_the_help_can_be_pasted() {
    for command in ["backup restore", "recover"] {
        let mut help = Command::new(BINARY);
        let help = help.args(command.split(' ')).arg("--help").env("COLUMNS", "80").output();
        let help = succeeded(help.expect("it runs"));
        let (_, examples) = help.split_once("Examples:\n").expect(&help);
        let (examples, _) = examples.split_once("All steps").expect(&help);
        for line in examples.replace("\\\n", "").lines() {
            assert!(line.starts_with(&format!("  conveyor-raft {command} ")), "{examples}");
        }
    }
}
