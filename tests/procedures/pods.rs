//! Nodes in pods as Conveyor's operator creates them. Each has its own root directory and loopback address.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use conveyor_raft::proto::conveyor_etl::backup::CreateSnapshotRequest;
use conveyor_raft::proto::conveyor_etl::backup::backup_service_client::BackupServiceClient;
use conveyor_raft::quic::Secret;
use tokio::process::{Child, Command};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::common;
use crate::common::processes::{TIMEOUT, host, run, stderr, stdout};

const PROBE: &str = "grpc.health.v1.Health";
const CONFIG_MAP: &str = "\nelection_timeout_ms: 1000\nheartbeat_interval_ms: 100\nsnapshot_interval: 10000\n";
/// Runs the program `$0` with the working directory as its root. The mounts end with the process.
const CONTAINER: &str = r#"
for dir in /usr /lib /lib64 /proc; do
    if [ -d $dir ]; then mkdir -p .$dir; mount --rbind $dir .$dir; fi
done
touch program
mount --bind "$0" program
exec unshare --root=. /program "$@"
"#;
// Below the ports that the system assigns by itself.
const CLIENTS: u16 = 19_051;
const PEERS: u16 = 19_052;
const METRICS: u16 = 19_090;
const BACKUPS: u16 = 19_091;

struct StatefulSet {
    dir: tempfile::TempDir,
    secret: String,
    /// The records of the headless service.
    hosts: String,
}

/// Unique to this process, so each test that starts pods runs in its own.
fn ip(pod: usize) -> String {
    let [low, high, ..] = std::process::id().to_le_bytes();
    format!("127.{high}.{low}.{}", pod + 10)
}

fn url(pod: usize, port: u16) -> String {
    format!("http://{}:{port}", ip(pod))
}

fn channel(pod: usize, port: u16) -> Channel {
    Endpoint::new(url(pod, port)).expect("a URL").connect_lazy()
}

async fn health(pod: usize, service: &str) -> Option<ServingStatus> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let answer = HealthClient::new(channel(pod, CLIENTS)).check(request).await;
    Some(answer.ok()?.get_ref().status())
}

/// How many members have this role.
fn members(role: &str) -> usize {
    let endpoints = [0, 1, 2].map(|pod| url(pod, CLIENTS)).join(",");
    let shown = stdout(&run(&["members", "list", "--endpoint", &endpoints]));
    shown.matches(&format!(" {role} ")).count()
}

impl StatefulSet {
    const PODS: usize = 4;

    fn new() -> Self {
        let set = Self {
            dir: tempfile::tempdir().expect("directory"),
            secret: Secret::generate().expect("random").expose(),
            hosts: String::new(),
        };
        set.write("etc/etl-router/config.yaml", CONFIG_MAP);
        set.write("etc/nsswitch.conf", "hosts: files\n");
        set.write("data/raft-log-1/CURRENT", "of the router that ran before");
        set
    }

    /// Writes a file in every pod.
    fn write(&self, name: &str, text: &str) {
        for pod in 0..Self::PODS {
            let path = self.dir.path().join(format!("{pod}/{name}"));
            fs::create_dir_all(path.parent().expect("below")).expect("directory");
            fs::write(path, text).expect("written");
        }
    }

    fn container(&self, pod: usize, replicas: usize) -> Command {
        let mut command = Command::new("unshare");
        command
            .args(["-rm", "sh", "-ec", CONTAINER, &host()])
            .current_dir(self.dir.path().join(pod.to_string()))
            .env("POD_NAME", format!("shop-{pod}"))
            .env("NAMESPACE", "etl")
            .env("CLUSTER_NAME", "shop")
            .env("REPLICAS", replicas.to_string())
            .env("HEADLESS_SERVICE", "shop-headless")
            .env("CONVEYOR_RAFT_SECRET", &self.secret)
            .env("CONVEYOR_RAFT__WAL__ALLOW_UNSUPPORTED_FS", "true")
            .kill_on_drop(true);
        command
    }

    /// Starts a pod. Its name resolves only once its probe has succeeded.
    async fn start(&mut self, pod: usize, replicas: usize) -> Child {
        let child = self.spawn(pod, replicas, pod);
        self.until_health(pod, PROBE, ServingStatus::Serving).await;
        self.publish(pod, pod);
        child
    }

    fn publish(&mut self, pod: usize, address: usize) {
        self.hosts += &format!("{} shop-{pod}.shop-headless.etl.svc\n", ip(address));
        self.write("etc/hosts", &self.hosts);
    }

    /// Runs a pod at the address with this number.
    fn spawn(&self, pod: usize, replicas: usize, address: usize) -> Child {
        let log = File::options().create(true).append(true).open(self.dir.path().join("log"));
        let at = |port| format!("{}:{port}", ip(address));
        // Unlike real pods, these share a network and a disk.
        self.container(pod, replicas)
            .env("CONVEYOR_RAFT__PEERS__LISTEN", at(PEERS))
            .env("CONVEYOR_RAFT__EDGE__LISTEN", at(CLIENTS))
            .env("CONVEYOR_RAFT__EDGE__ADVERTISE", at(CLIENTS))
            .env("CONVEYOR_RAFT__METRICS__LISTEN", at(METRICS))
            .env("CONVEYOR_RAFT__BACKUP__PLAINTEXT_LISTEN", at(BACKUPS))
            .env("CONVEYOR_RAFT__WAL__SEGMENT_BYTES", "8388608")
            .arg("serve")
            .stderr(log.expect("log"))
            .spawn()
            .expect("runs")
    }

    async fn until_health(&self, pod: usize, service: &str, status: ServingStatus) {
        let what = format!("{service:?} of pod {pod} is {status:?}");
        self.until(&what, async || health(pod, service).await == Some(status)).await;
    }

    async fn until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let begun = Instant::now();
        while !holds().await {
            let log = || fs::read_to_string(self.dir.path().join("log")).expect("log");
            assert!(begun.elapsed() < 2 * TIMEOUT, "not in time: {what}\n{}", log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn can_run(&self) -> bool {
        let output = self.container(0, 3).arg("--help").output().await;
        common::needs("a mount namespace", output.is_ok_and(|output| output.status.success()))
    }
}

#[tokio::test]
async fn pods_that_wait_for_each_other_form_a_cluster_and_stay_live_without_a_quorum() {
    if !common::own_process::in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let mut set = StatefulSet::new();
    if !set.can_run().await {
        return;
    }
    let mut pods = Vec::new();
    for pod in 0..3 {
        pods.push(set.start(pod, 3).await);
    }
    set.until("three voters", async || members("voter") == 3).await;
    pods.push(set.start(3, 4).await);
    set.until("a learner", async || members("learner") == 1).await;
    set.until("the leader's socket promotes it", async || {
        for pod in 0..3 {
            let socket = format!("unix:{}/{pod}/data/operator.sock", set.dir.path().display());
            run(&["members", "promote", "4", "--endpoint", &socket]);
        }
        members("voter") == 4
    })
    .await;

    let backup = async |port| {
        let request = CreateSnapshotRequest { snapshot_id: "first".to_owned() };
        let mut client = BackupServiceClient::new(channel(0, port));
        client.create_snapshot(request).await.map(drop).map_err(|status| status.code())
    };
    assert_eq!(backup(CLIENTS).await, Err(Code::PermissionDenied));
    set.until("a backup", async || backup(BACKUPS).await.is_ok()).await;

    for pod in &mut pods[1..] {
        pod.kill().await.expect("killed");
    }
    set.until_health(0, "", ServingStatus::NotServing).await;
    set.until_health(0, PROBE, ServingStatus::Serving).await;
    pods[0].kill().await.expect("killed");
}

#[tokio::test]
async fn pods_that_restart_at_new_addresses_are_found_before_dns_has_them() {
    if !common::own_process::in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let mut set = StatefulSet::new();
    if !set.can_run().await {
        return;
    }
    let mut pods = Vec::new();
    for pod in 0..3 {
        pods.push(set.start(pod, 3).await);
    }
    set.until("three voters", async || members("voter") == 3).await;

    // The name of the last pod keeps its old address.
    pods[2].kill().await.expect("killed");
    pods[2] = set.spawn(2, 3, 12);
    set.until_health(12, "", ServingStatus::Serving).await;
    set.until_health(12, PROBE, ServingStatus::Serving).await;

    // All pods restart. Each has to pass its probe before it is published and the next one starts.
    for pod in &mut pods {
        pod.kill().await.expect("killed");
    }
    set.hosts.clear();
    set.write("etc/hosts", "");
    for (pod, child) in pods.iter_mut().enumerate() {
        *child = set.spawn(pod, 3, 20 + pod);
        set.until_health(20 + pod, PROBE, ServingStatus::Serving).await;
        set.publish(pod, 20 + pod);
    }
    for address in 20..23 {
        set.until_health(address, "", ServingStatus::Serving).await;
    }
    for pod in &mut pods {
        pod.kill().await.expect("killed");
    }
}

#[tokio::test]
async fn the_operators_variables_volume_and_config_map_give_all_settings() {
    let set = StatefulSet::new();
    if !set.can_run().await {
        return;
    }
    let check = async |variables: &[(&str, &str)]| {
        let mut command = set.container(1, 3);
        command.args(["config", "check"]).envs(variables.iter().copied());
        let output = command.output().await.expect("runs");
        (output.status.success(), stdout(&output) + &stderr(&output))
    };

    // Only the user opens the port to callers without a certificate, with the line that the refusal names.
    let allowed = ("CONVEYOR_RAFT__EDGE__ALLOW_PLAINTEXT_ANYWHERE", "true");
    let (accepted, shown) = check(&[]).await;
    let cure = format!("ENV {}={}", allowed.0, allowed.1);
    assert!(!accepted && shown.contains(&cure) && shown.contains("network policy"), "{shown}");
    assert!(include_str!("../../docs/conveyor/moving.md").contains(&cure));

    let (accepted, shown) = check(&[allowed]).await;
    assert!(accepted && !shown.contains(&set.secret), "{shown}");
    for line in [
        "[node] data_dir = \"/data/conveyor-raft\"",
        "[peers] secret = \"<redacted>\"    # CONVEYOR_RAFT_SECRET",
        "[raft] election_timeout_min_ms = 1000 ",
        "[raft] heartbeat_interval_ms = 100 ",
        "[snapshots] every_entries = 10000 ",
        "[edge] allow_plaintext_anywhere = true",
    ] {
        assert!(shown.contains(line), "{line} in {shown}");
    }
    for (variable, expected, words) in [
        (("CONVEYOR_RAFT__EDGE__PLAINTEXT", "off"), true, "anywhere = false"),
        (("CONVEYOR_RAFT__PEERS__FROM", "kubernetes"), true, "plaintext = \"off\""),
        (("CONVEYOR_RAFT_SECRET", ""), false, "certs secret"),
        (("CONVEYOR_RAFT__BACKUP__PLAINTEXT_LISTEN", "0.0.0.0:1"), false, "not a loopback"),
    ] {
        let variables = if expected { vec![variable] } else { vec![variable, allowed] };
        let (accepted, shown) = check(&variables).await;
        assert!(accepted == expected && shown.contains(words), "{variable:?}: {shown}");
    }
}
