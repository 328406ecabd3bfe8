//! The files in `examples/deploy` fit the program: settings, manifests, image and alerts.

use std::assert_matches;
use std::fs;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use conveyor_raft::quic::Secret;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::common;
use crate::common::processes::{BINARY, Site, TIMEOUT, stderr};

fn file(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/deploy").join(name);
    fs::read_to_string(path).expect("file")
}

/// What a file of Kubernetes or Prometheus says, one value for each of its documents.
fn yaml(name: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(&file(name)).expect("YAML")
}

/// The resource of this kind, the first of several.
fn resource(kind: &str) -> Value {
    let mut all = yaml("kubernetes.yaml").into_iter();
    all.find(|resource| resource["kind"] == kind).expect(kind)
}

/// What a pod is made of.
fn pod() -> Value {
    resource("StatefulSet")["spec"]["template"]["spec"].take()
}

/// The settings that the pods are given.
fn settings() -> String {
    let text = &resource("ConfigMap")["data"]["node.toml"];
    text.as_str().expect("settings").to_owned()
}

/// What the sidecar runs, with these directories in place of its own.
fn script(secret: &Path, run: &Path) -> String {
    let command = &pod()["initContainers"][0]["command"];
    assert_eq!((&command[0], &command[1]), (&json!("sh"), &json!("-c")));
    let script = command[2].as_str().expect("a script");
    script.replace("/secret/", &format!("{}/", secret.display())).replace("/run/certs/", &format!("{}/", run.display()))
}

/// The sidecar's script gives a node its own files and no others, and the settings start with them.
#[test]
fn the_stateful_set_gives_each_node_its_own_certificates() {
    let site = Site::new(3);
    let (secret, run) = (site.path("secret"), site.path("run"));
    fs::create_dir_all(&secret).expect("directory");
    fs::create_dir_all(&run).expect("directory");
    let certs = site.path("certs");
    let put = |from: &Path, name: &str| {
        fs::copy(from, secret.join(name)).expect("copied");
    };
    for name in ["peer-ca.pem", "peer-ca.crl", "client-ca.pem", "client-ca.crl"] {
        put(&certs.join(name), name);
    }
    for end in ["pem", "key"] {
        for node in 1..=3 {
            for name in [format!("peer.{end}"), format!("edge.{end}")] {
                let from = certs.join(format!("node-{node}")).join(&name);
                put(&from, &format!("node-{node}.{name}"));
            }
        }
    }
    // A container's first process hears SIGTERM only if it asks for it: then it ends by itself, not by it.
    let mut sidecar = Command::new("sh")
        .args(["-c", &script(&secret, &run)])
        .env("POD_NAME", "conveyor-raft-1")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("sh runs");
    let begun = Instant::now();
    while !run.join("ready").exists() {
        assert!(begun.elapsed() < TIMEOUT, "nothing was handed out");
        std::thread::sleep(Duration::from_millis(10));
    }
    kill_process(Pid::from_child(&sidecar), Signal::TERM).expect("signal");
    assert_eq!(sidecar.wait().expect("ended").code(), Some(0));
    let mut names: Vec<_> = fs::read_dir(&run)
        .expect("directory")
        .map(|entry| entry.expect("entry").file_name().into_string().expect("UTF-8"))
        .collect();
    names.sort();
    assert_eq!(names.len(), 9, "{names:?}");

    let settings = settings().replace("/run/certs", run.to_str().expect("UTF-8"));
    let path = site.path("node.toml");
    fs::write(&path, settings).expect("settings");
    let set = resource("StatefulSet");
    let variables = pod()["containers"][0]["env"].take();
    let variables = variables.as_array().expect("variables");
    let value = |name: &str| {
        let given = variables.iter().find(|variable| variable["name"] == name).expect(name);
        let value = given["value"].as_str().map(str::to_owned);
        (name.to_owned(), value.expect(name))
    };
    let values = ["CLUSTER_NAME", "REPLICAS", "HEADLESS_SERVICE"].map(value);
    assert_eq!(set["metadata"]["name"], values[0].1.as_str());
    assert_eq!(set["spec"]["replicas"].to_string(), values[1].1);
    assert_eq!(set["spec"]["serviceName"], values[2].1.as_str());
    for (name, field) in [("POD_NAME", "metadata.name"), ("NAMESPACE", "metadata.namespace")] {
        let given = variables.iter().find(|variable| variable["name"] == name).expect(name);
        assert_eq!(given["valueFrom"]["fieldRef"]["fieldPath"], field);
    }
    let check = |node: &str| {
        Command::new(BINARY)
            .args(["config", "check", "--config"])
            .arg(&path)
            .envs([("POD_NAME", node), ("NAMESPACE", "default")])
            .envs(values.clone())
            // The pod's volume is not here.
            .env("CONVEYOR_RAFT__NODE__DATA_DIR", site.path("data"))
            .env("CONVEYOR_RAFT__BACKUP__DIR", site.path("backups"))
            .env("CONVEYOR_RAFT__WAL__ALLOW_UNSUPPORTED_FS", "true")
            .stdin(Stdio::null())
            .output()
            .expect("runs")
    };
    let good = check("conveyor-raft-1");
    assert!(good.status.success(), "{}", stderr(&good));
    let said = String::from_utf8_lossy(&good.stdout);
    for line in [
        "[node] id = 2    # POD_NAME",
        "[node] auto_join = true    # ",
        "[metrics] listen = \"0.0.0.0:9090\"",
        "conveyor-raft-2.conveyor-raft-peers.default.svc:50052",
        "[edge] advertise = \"conveyor-raft-1.conveyor-raft-peers.default.svc:50051\"",
    ] {
        assert!(said.contains(line), "{line} in {said}");
    }
    // The certificates are node 2's.
    assert_eq!(check("conveyor-raft-0").status.code(), Some(1));
}

/// The settings, the container, the annotations and the policy agree on where metrics and probes are served.
#[test]
fn probes_and_scrapes_use_the_port_and_paths_that_a_node_serves() {
    let settings: toml::Table = settings().parse().expect("TOML");
    // Only the default address suits pods of either version of IP. The test above sees its port.
    assert!(!settings.contains_key("metrics"));
    let port = 9090;
    let pod = pod();
    let node = &pod["containers"][0];
    let ports = node["ports"].as_array().expect("ports");
    let metrics = json!({ "name": "metrics", "containerPort": port, "protocol": "TCP" });
    assert!(ports.contains(&metrics), "{ports:?}");
    // With certificates in them, probes would end every pod on the day when those expire.
    for (probe, path) in [("startupProbe", "/live"), ("livenessProbe", "/live"), ("readinessProbe", "/ready")] {
        let asks = json!({ "path": path, "port": "metrics" });
        assert_eq!(node[probe]["httpGet"], asks, "{probe}");
    }
    let template = resource("StatefulSet")["spec"]["template"].take();
    let told = &template["metadata"]["annotations"];
    assert_eq!(told["prometheus.io/port"], port.to_string());
    assert_eq!(told["prometheus.io/path"], "/metrics");
    let policy = resource("NetworkPolicy");
    let mut rules = policy["spec"]["ingress"].as_array().expect("rules").iter();
    let open = json!([{ "port": port, "protocol": "TCP" }]);
    let rule = rules.find(|rule| rule["ports"] == open).expect("a rule");
    assert!(rule["from"].is_array(), "open to all: {rule}");
}

/// What a cluster of them needs beyond what any set of pods has.
#[test]
fn the_stateful_set_can_bootstrap_and_restart_a_cluster() {
    let set = resource("StatefulSet")["spec"].take();
    // The first is not ready before the second is there.
    assert_eq!(set["podManagementPolicy"], "Parallel");
    let all = yaml("kubernetes.yaml");
    let headless = all.iter().find(|resource| resource["metadata"]["name"] == set["serviceName"]);
    let headless = &headless.expect("its service")["spec"];
    assert_eq!(headless["publishNotReadyAddresses"], true);
    assert_eq!(headless["clusterIP"], "None");
    // Peers talk QUIC.
    let udp = |ports: &Value, key: &str| {
        let mut ports = ports.as_array().expect("ports").iter();
        ports.any(|port| port[key] == 50052 && port["protocol"] == "UDP")
    };
    let pod = pod();
    assert!(udp(&headless["ports"], "port"));
    assert!(udp(&pod["containers"][0]["ports"], "containerPort"));
    let policy = resource("NetworkPolicy")["spec"].take();
    let mut rules = policy["ingress"].as_array().expect("rules").iter();
    assert!(rules.any(|rule| udp(&rule["ports"], "port")));
    assert_eq!(resource("PodDisruptionBudget")["spec"]["maxUnavailable"], 1);
    assert_eq!(pod["terminationGracePeriodSeconds"], 30);
    // Each has a volume of its own for what it promised.
    let claim = &set["volumeClaimTemplates"][0];
    let mounts = pod["containers"][0]["volumeMounts"].as_array().expect("mounts");
    let data = mounts.iter().find(|mount| mount["name"] == claim["metadata"]["name"]);
    let settings: toml::Table = settings().parse().expect("TOML");
    let dir = settings["node"]["data_dir"].as_str().expect("a path");
    let place = data.expect("mounted")["mountPath"].as_str().expect("a path");
    assert!(Path::new(dir).starts_with(place), "{dir} in {place}");
}

/// Alerts have a severity, a text and an existing dashboard. (`examples/deploy/check` checks their queries,
/// `tests/serve/metrics.rs` that the metrics exist.)
#[test]
fn alerts_and_dashboard_are_complete() {
    let alerts = yaml("alerts.yaml").remove(0);
    let groups = alerts["groups"].as_array().expect("groups");
    let rules = groups.iter().flat_map(|group| group["rules"].as_array().expect("rules"));
    let mut names = Vec::new();
    for rule in rules {
        let name = rule["alert"].as_str().expect("a name");
        assert!(rule["expr"].is_string(), "{name}");
        let severity = rule["labels"]["severity"].as_str();
        assert_matches!(severity, Some("page" | "warn"), "{name}: {severity:?}");
        assert!(rule["annotations"]["summary"].is_string(), "{name}");
        assert!(!names.contains(&name), "{name} twice");
        names.push(name);
    }
    assert!(names.len() > 10, "{names:?}");
    let board: Value = serde_json::from_str(&file("grafana.json")).expect("JSON");
    let panels = board["panels"].as_array().expect("panels");
    let mut ids: Vec<_> = panels.iter().map(|panel| panel["id"].as_u64()).collect();
    ids.sort_unstable();
    ids.dedup();
    assert!(ids.len() == panels.len() && ids.len() > 10, "{ids:?}");
    for panel in panels {
        let targets = panel["targets"].as_array().expect("targets");
        let all = targets.iter().all(|target| target["expr"].is_string());
        assert!(all && !targets.is_empty(), "{}", panel["title"]);
    }
}

/// Without its tools, the check prints a notice on a developer's machine and fails in CI.
#[test]
fn ci_never_skips_the_check_of_deployment_files() {
    let dir = tempfile::tempdir().expect("directory");
    let programs = dir.path().join("bin");
    fs::create_dir(&programs).expect("directory");
    let path = std::env::var_os("PATH").expect("a path");
    for name in ["bash", "dirname", "rm"] {
        let mut places = std::env::split_paths(&path).map(|place| place.join(name));
        let place = places.find(|place| place.is_file()).expect(name);
        std::os::unix::fs::symlink(place, programs.join(name)).expect("linked");
    }
    let check = |ci: &str| {
        let output = Command::new("bash")
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/deploy/check"))
            .arg(dir.path().join("tools"))
            .envs([("PATH", programs.as_os_str()), ("CI", ci.as_ref())])
            .output()
            .expect("bash runs");
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(said.contains("kubernetes.yaml, stage.yaml, alerts.yaml, grafana.json: skipped"), "{said}");
        output.status.code()
    };
    assert_eq!(check(""), Some(0));
    assert_eq!(check("true"), Some(1));
}

/// Nothing but the five variables: no file, no argument.
#[test]
fn a_pod_needs_no_arguments_and_names_missing_variables() {
    let variables = [
        ("POD_NAME", "conveyor-raft-1"),
        ("NAMESPACE", "default"),
        ("CLUSTER_NAME", "conveyor-raft"),
        ("REPLICAS", "3"),
        ("HEADLESS_SERVICE", "conveyor-raft-peers"),
    ];
    let serve = |variables: &[(&str, &str)]| {
        let output = Command::new(BINARY)
            .arg("serve")
            .env_clear()
            .envs(variables.iter().copied())
            // Not the port that pods have each for themselves.
            .env("CONVEYOR_RAFT__METRICS__LISTEN", "127.0.0.1:0")
            .stdin(Stdio::null())
            .output()
            .expect("runs");
        assert_eq!(output.status.code(), Some(1));
        stderr(&output)
    };
    // Identity and peers come from the variables, and certificates from where the manifest puts them.
    let said = serve(&variables);
    assert!(said.contains("/run/certs/"), "{said}");
    for at in 0..variables.len() {
        let mut fewer = variables.to_vec();
        let (missing, _) = fewer.remove(at);
        fewer.push(("CONVEYOR_RAFT__PEERS__FROM", "kubernetes"));
        let said = serve(&fewer);
        assert!(said.contains(&format!("needs the variable {missing};")), "{said}");
    }
}

#[test]
fn the_variables_for_conveyors_operator_are_settings() {
    let given = yaml("conveyor-cluster.yaml")[0]["spec"]["env"].take();
    let given = given.as_object().expect("variables").iter();
    // The operator writes several in random order, and each change of order restarts the pods.
    assert_eq!(given.len(), 1);
    let output = Command::new(BINARY)
        .args(["config", "check", "-c"])
        .arg(Site::new(1).config(1))
        .envs(given.map(|(name, value)| (name, value.as_str().expect("text"))))
        .env("CONVEYOR_RAFT__BACKUP__DIR", "backups")
        .output()
        .expect("runs");
    assert!(output.status.success(), "{}", stderr(&output));
}

#[test]
fn the_policy_for_conveyors_operator_admits_only_chosen_pods_to_the_plain_port() {
    let [cluster, policy] = &yaml("conveyor-cluster.yaml")[..] else { panic!("two resources") };
    let members = &policy["spec"]["podSelector"];
    assert_eq!(members["matchLabels"]["app.kubernetes.io/instance"], cluster["metadata"]["name"]);
    let sources = |port: Value| -> Vec<&Value> {
        let rules = policy["spec"]["ingress"].as_array().expect("rules").iter();
        let rules = rules.filter(|rule| rule["ports"].as_array().expect("ports").contains(&port));
        rules.flat_map(|rule| rule["from"].as_array().expect("a rule without sources admits all")).collect()
    };
    assert_eq!(sources(json!({ "port": 50052, "protocol": "UDP" })), [&json!({ "podSelector": members })]);

    let clients = sources(json!({ "port": 50051, "protocol": "TCP" }));
    let labels = clients.iter().map(|source| source["podSelector"]["matchLabels"].as_object().expect("labels"));
    let stage = yaml("stage.yaml")[0]["spec"]["template"]["metadata"]["labels"].take();
    let selecting_stage = labels.filter(|labels| labels.iter().all(|(name, value)| stage[name] == *value));
    assert_eq!(selecting_stage.count(), 1);
}

#[test]
fn the_nodes_of_the_compose_file_have_valid_settings_and_their_own_ports() {
    let compose = &yaml("compose.yaml")[0];
    let secret = Secret::generate().expect("a secret").expose();
    for node in 1..=3 {
        let (dir, service) = (common::clusters::folder(), &compose["services"][format!("node-{node}")]);
        let volume = dir.path().to_str().expect("UTF-8");
        let given = service["environment"].as_object().expect("variables").iter();
        let given = given.map(|(name, value)| {
            let value = value.as_str().expect("text");
            (name, value.replace("/var/lib/conveyor-raft", volume))
        });
        let output = Command::new(BINARY)
            .args(["config", "check"])
            .envs(given)
            .env("CONVEYOR_RAFT_SECRET", &secret)
            .env("CONVEYOR_RAFT__WAL__ALLOW_UNSUPPORTED_FS", "true")
            .output()
            .expect("runs");
        assert!(output.status.success(), "{}", stderr(&output));
        let said = String::from_utf8_lossy(&output.stdout);
        let published = service["ports"][0].as_str().expect("a port");
        let published = published.split(':').nth(1).expect("the host's port");
        for line in [format!("[node] id = {node} "), format!("[edge] advertise = \"https://localhost:{published}\"")] {
            assert!(said.contains(&line), "{line} in {said}");
        }
        assert_eq!(service["volumes"], json!([format!("node-{node}:/var/lib/conveyor-raft")]));
    }
}

/// The defaults of a pod listen on IPv6 if it has no IPv4 address. A fixed address would fail its probes there.
#[test]
fn the_manifests_leave_the_listeners_to_the_defaults_of_a_pod() {
    for name in ["cert-manager.yaml", "kubernetes.yaml"] {
        let all = yaml(name);
        let text = all.iter().find_map(|resource| resource["data"]["node.toml"].as_str()).expect(name);
        let settings: toml::Table = text.parse().expect("TOML");

        assert_eq!(settings["peers"]["from"].as_str(), Some("kubernetes"), "{name}");
        for (section, keys) in &settings {
            assert_eq!(keys.get("listen"), None, "[{section}] of {name}");
        }
    }
}

#[test]
fn the_files_name_the_image_of_this_release() {
    let current = concat!("image: conveyor-raft:", env!("CARGO_PKG_VERSION"));
    for name in ["cert-manager.yaml", "compose.yaml", "conveyor-cluster.yaml", "kubernetes.yaml"] {
        let text = file(name);
        let images = text.matches("image: conveyor-raft").count();
        assert!(images > 0, "{name}");
        assert_eq!(text.matches(current).count(), images, "{name}");
    }
}

/// The instructions of the image, with lines that go on put together.
fn image() -> Vec<(String, String)> {
    let text = file("Dockerfile").replace("\\\n", " ");
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let split = lines.map(|line| line.split_once(' ').expect("an instruction"));
    let trim = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    split.map(|(word, rest)| (word.to_owned(), trim(rest))).collect()
}

/// Program, user, directory and ports are those that the manifest, the unit and the program itself have.
#[test]
fn the_image_has_the_program_at_the_path_that_the_others_use() {
    let image = image();
    let of = |word: &str| {
        let found: Vec<_> =
            image.iter().filter(|instruction| instruction.0 == word).map(|instruction| &*instruction.1).collect();
        assert!(!found.is_empty(), "{word}");
        found
    };
    // Without arguments no file is needed, as shown above.
    assert_eq!(of("CMD"), ["[\"serve\"]"]);
    assert_eq!(of("ENTRYPOINT"), ["[\"conveyor-raft\"]"]);
    let built = of("RUN")[0];
    let program = Path::new(BINARY).file_name().and_then(|name| name.to_str()).expect("a name");
    let build = format!("cargo build --release --locked --bin {program}");
    assert!(built.contains(&build), "{built}");
    assert!(built.ends_with(&format!("&& cp target/release/{program} /{program}")), "{built}");
    let place = format!("/usr/local/bin/{program}");
    assert!(of("COPY").contains(&&*format!("--from=build /{program} {place}")));
    let unit = file("conveyor-raft.service");
    assert!(unit.contains(&format!("ExecStart={place} serve ")), "{unit}");

    let pod = pod();
    let node = &pod["containers"][0];
    let user = &pod["securityContext"];
    assert_eq!(of("USER"), ["$RUN_AS"]);
    let run_as = format!("RUN_AS={}:{}", user["runAsUser"], user["runAsGroup"]);
    assert_eq!(of("ARG"), ["BASE=debian:bookworm-slim", &run_as]);
    assert!(of("RUN")[1].contains(&format!("--uid {} ", user["runAsUser"])));
    let mounts = node["volumeMounts"].as_array().expect("mounts").iter();
    let mut places = mounts.map(|mount| mount["mountPath"].as_str().expect("a path"));
    assert!(places.any(|place| of("RUN")[1].contains(&format!("--home-dir {place} "))));
    assert!(image.iter().all(|instruction| instruction.0 != "VOLUME"), "it would hide a missing volume");
    let ports = node["ports"].as_array().expect("ports").iter();
    let ports = ports.map(|port| {
        let protocol = port["protocol"].as_str().expect("a protocol").to_lowercase();
        format!("{}/{protocol}", port["containerPort"])
    });
    assert_eq!(of("EXPOSE"), [ports.collect::<Vec<_>>().join(" ")]);
}

#[test]
fn the_image_is_built_with_the_minimum_compiler_from_committed_files() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().expect("TOML");
    let version = manifest["package"]["rust-version"].as_str().expect("a version");
    let image = image();
    let first = image.iter().find(|instruction| instruction.0 == "FROM").expect("a stage");
    assert_eq!(first.1, format!("rust:{version}-bookworm AS build"));
    // Build output and private keys are not part of it.
    let ignored = file("Dockerfile.dockerignore");
    let at = |name: &str| ignored.lines().position(|line| line == name).expect(name);
    // The last pattern that matches decides.
    let source = at("!src/pki/certs");
    assert!(["target", ".git", "**/*certs"].map(at).iter().all(|place| *place < source));
    assert!(["**/*.key", "**/*.secret"].map(at).iter().all(|place| *place > source));
}

/// The first of the ports that three nodes take, each two and ten behind the one before; all are free now.
fn free_ports() -> u16 {
    let here = Ipv4Addr::LOCALHOST;
    let free = |first: &u16| {
        let mut clients = (0..3).map(|node| first + 10 * node);
        clients.all(|port| TcpListener::bind((here, port)).is_ok() && UdpSocket::bind((here, port + 1)).is_ok())
    };
    // Below the ports that the system assigns by itself.
    let first = 20_000 + (std::process::id() % 300) as u16 * 30;
    (first..30_000).step_by(30).find(free).expect("free ports")
}

/// What `examples/README.md` has a reader do.
#[test]
fn one_command_starts_three_processes_and_stops_them() {
    let _guard = common::waiting_guard();
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports();
    let mut script = Command::new("bash")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/three-processes"))
        .arg(dir.path())
        .envs([("CONVEYOR_RAFT", BINARY), ("PORT", &port.to_string())])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .expect("bash runs");
    let ask = |args: &[&str]| {
        let mut command = Command::new(BINARY);
        command.env("CONVEYOR_RAFT_CLIENT_CONFIG", dir.path().join("client.toml"));
        command.args(args).output().expect("runs")
    };
    let begun = Instant::now();
    while !ask(&["health"]).status.success() {
        let ended = script.try_wait().expect("wait");
        assert!(ended.is_none() && begun.elapsed() < TIMEOUT, "{ended:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
    let members = ask(&["members", "list"]);
    let shown = String::from_utf8_lossy(&members.stdout).into_owned();
    assert_eq!(shown.matches(" voter ").count(), 3, "{shown}");
    let top = ask(&["top", "--once"]);
    assert!(top.status.success(), "{}", stderr(&top));
    kill_process(Pid::from_child(&script), Signal::TERM).expect("signal");
    assert_eq!(script.wait().expect("ended").code(), Some(0));
    assert_eq!(ask(&["health"]).status.code(), Some(3), "no node is left");
}

#[test]
fn the_unit_can_write_where_the_manual_puts_backups() {
    let manual = file("../../docs/operations/running.md");
    let (_, section) = manual.split_once("[backup]\n").expect("the section");
    let dir = Path::new(section.split('"').nth(1).expect("a directory"));
    let unit = file("conveyor-raft.service");
    let mut writable = unit.lines().filter_map(|line| line.strip_prefix("ReadWritePaths=-"));
    assert!(writable.any(|path| dir.starts_with(path)), "{dir:?}");
}
