//! `pipelines`, `sidecars`, `groups` and `offsets` as in `docs/conveyor/pipelines.md`, all called at a follower.

use std::fs;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use conveyor_raft::grpc::connect;
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use conveyor_raft::proto::conveyor_etl::sidecar::{
    LocalService, RegisterSidecarRequest, ServiceType, SidecarHeartbeatRequest,
};
use serde_json::{Value, json};

use crate::common;
use crate::common::processes::{BINARY, Running, Site, stderr, stdout};
use crate::support::client::operator;
use crate::support::metrics::{get, scraped, until, value};

const PAGE: &str = include_str!("../../docs/conveyor/pipelines.md");

struct Cluster {
    _nodes: Vec<Running>,
    site: Site,
    /// The port of the leader's metrics.
    metrics: u16,
}

impl Cluster {
    /// Three nodes of which node 1 leads, at the feature level that the commands need.
    fn start() -> Self {
        let site = Site::new(3);
        let raft = "[raft]\nelection_timeout_min_ms = 2000\nelection_timeout_max_ms = 2500\n";
        (1..=3).for_each(|node| site.add_settings(node, raft));
        let cluster = Self { metrics: scraped(&site, 1), _nodes: (1..=3).map(|node| site.start(node)).collect(), site };
        let succeeds = |args| cluster.call(args).status.success().then_some(());
        until("node 1 as the leader", || succeeds("transfer-leadership 1"));
        until("level 2", || succeeds(r#"propose --forward {"UseLevel2":{}}"#));
        cluster
    }

    fn call(&self, args: &str) -> Output {
        let mut command = Command::new(BINARY);
        command.current_dir(self.site.dir.path()).stdin(Stdio::null());
        command.args(args.split_whitespace()).env("COLUMNS", "80");
        command.args(["-e", &self.site.endpoint(2), "--certs", "certs", "--timeout", "30"]);
        tokio::task::block_in_place(|| command.output().expect("it runs"))
    }

    #[track_caller]
    fn runs(&self, args: &str) -> String {
        let output = self.call(args);
        assert!(output.status.success(), "{args}: {}", stderr(&output));
        stdout(&output)
    }

    #[track_caller]
    fn json(&self, args: &str) -> Value {
        serde_json::from_str(&self.runs(&format!("{args} -o json"))).expect("JSON")
    }

    /// The values of one field in a list.
    #[track_caller]
    fn column(&self, args: &str, field: &str) -> Value {
        let list = self.json(args);
        let records = list.as_array().expect("a list").iter();
        records.map(|record| record[field].clone()).collect()
    }

    #[track_caller]
    fn refuses(&self, args: &str, cause: &str) {
        let output = self.call(args);
        assert_eq!(output.status.code(), Some(1), "{args}: {output:?}");
        assert!(stderr(&output).contains(cause), "{args}: {output:?}");
    }

    fn save(&self, file: &str, text: &str) {
        fs::write(self.site.path(file), text).expect("written");
    }

    fn wait_for(&self, state: &str) {
        until(state, || (self.json("pipelines describe shop/orders")["state"] == state).then_some(()));
    }

    /// Registers as Conveyor's sidecar does, and sends heartbeats until the test ends.
    async fn sidecar(&self, pod: &str, service: &str, service_type: ServiceType) {
        let channel = connect(&self.site.endpoint(3), Some(&operator(&self.site))).await;
        let mut coordinator = SidecarCoordinatorClient::new(channel.expect("connected"));
        let sidecar_id = format!("shop/{pod}");
        let register = RegisterSidecarRequest {
            sidecar_id: sidecar_id.clone(),
            pod_name: pod.to_owned(),
            namespace: "shop".to_owned(),
            sidecar_endpoint: format!("{pod}.invalid:50053"),
            local_services: vec![LocalService {
                service_name: service.to_owned(),
                service_type: service_type.into(),
                local_endpoint: "127.0.0.1:8080".to_owned(),
            }],
        };
        let registered = coordinator.register_sidecar(register).await;
        assert!(registered.expect("an answer").into_inner().success);
        let heartbeat = SidecarHeartbeatRequest { sidecar_id, ..SidecarHeartbeatRequest::default() };
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(300)).await;
                let _ = coordinator.heartbeat(heartbeat.clone()).await;
            }
        });
    }
}

/// The first block of a language in the manual.
fn block(language: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("```{language}\n")).expect("a block");
    rest.split_once("```").expect("its end").0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_is_applied_placed_moved_and_deleted() {
    let _guard = common::waiting_guard();
    let cluster = Cluster::start();
    apply_and_place(&cluster).await;
    drain_and_remove(&cluster).await;

    cluster.save("next.yaml", &block("yaml").replace("[mask]", "[mask, redact]"));
    assert_eq!(
        cluster.runs("pipelines apply -f next.yaml"),
        "pipeline shop/orders: updated\n  labels.team: data -> (none)\n  steps: [mask] -> [mask, redact]; adds redact\n"
    );
    cluster.wait_for("outdated");
    let outdated = cluster.json("pipelines describe orders -n shop");
    assert!(outdated["stages"][2]["waits_for"].is_string(), "{outdated}");
    assert_eq!(outdated["running_stages"][1]["sidecars"][0]["sidecar_id"], "shop/mask-1");

    cluster.refuses("pipelines disable orders", "did you mean \"shop/orders\"");
    cluster.refuses("pipelines delete shop/orders", "disable it first");
    cluster.runs("pipelines disable shop/orders --dry-run");
    for (verb, action) in [("enable", "unchanged"), ("disable", "disabled"), ("enable", "enabled")] {
        let said = cluster.runs(&format!("pipelines {verb} shop/orders"));
        assert_eq!(said, format!("pipeline shop/orders: {action}\n"));
    }
    hand_over_to_the_host(&cluster);
    let deleted = json!([{ "kind": "pipeline", "id": "shop/orders", "action": "deleted" }]);
    for (flag, dry_run) in [("--dry-run", true), ("", false)] {
        let report = cluster.json(&format!("pipelines delete shop/orders --force {flag}"));
        assert_eq!(report, json!({ "dry_run": dry_run, "changes": deleted }));
    }
    assert_eq!(cluster.json("pipelines list"), json!([]));
}

async fn apply_and_place(cluster: &Cluster) {
    let manifest = block("yaml").replace("spec:", "  labels: {team: data}\nspec:");
    cluster.save("orders.yaml", &manifest);
    cluster.save("wrong.yaml", &manifest.replace("orders", "other").replace("mask", "m\u{200b}"));
    cluster.refuses("pipelines apply -f orders.yaml wrong.yaml", "shop/other");
    for (flag, said) in [("--dry-run", "created (dry run)"), ("", "created"), ("", "unchanged")] {
        let applied = cluster.runs(&format!("pipelines apply -f orders.yaml {flag}"));
        assert_eq!(applied, format!("pipeline shop/orders: {said}\n"));
    }
    cluster.sidecar("kafka-0", "source", ServiceType::Source).await;
    cluster.sidecar("archive-0", "sink", ServiceType::Sink).await;
    let (_, drawing) = block("text").split_once("Stages").expect("stages");
    until("the drawing of the manual", || {
        let shown = cluster.runs("pipelines describe shop/orders");
        shown.ends_with(drawing).then_some(())
    });
    let table = cluster.runs("pipelines list --state unplaced");
    let row: Vec<_> = table.lines().skip(1).flat_map(str::split_whitespace).collect();
    assert_eq!(row, ["shop/orders", "unplaced", "1", "3", "0", "mask"]);
    let found = cluster.column("pipelines list ORD -n shop -l team=data --service mask", "id");
    assert_eq!(found, json!(["shop/orders"]));
    for filter in ["clicks", "-n bank", "-l team=web", "--service redact", "--state running"] {
        assert_eq!(cluster.json(&format!("pipelines list {filter}")), json!([]), "{filter}");
    }

    cluster.sidecar("mask-0", "transform", ServiceType::Transform).await;
    cluster.wait_for("running");
    let shown = cluster.runs("pipelines describe shop/orders");
    assert!(shown.contains("  |   on shop/mask-0\n  v\n"), "{shown}");
    assert!(shown.contains("archive, kafka, mask share the port 50053"), "{shown}");
    let stages = cluster.json("sidecars describe mask-0 -n shop")["stages"].take();
    assert_eq!(stages[0]["stage"], "orders-transform-0");
}

/// The pipeline is unplaced at first. Then it has stages that sidecars could run, and the label of the manual.
fn hand_over_to_the_host(cluster: &Cluster) {
    let unplaced = |count: f64| {
        until("the count of unplaced pipelines", || {
            let (_, metrics) = get(cluster.metrics, "GET /metrics")?;
            value(&metrics, "conveyor_raft_pipelines_unplaced").filter(|unplaced| *unplaced == count)
        })
    };
    cluster.runs("pipelines disable shop/orders");
    until("no sidecar runs it", || (cluster.json("sidecars list --pipeline shop/orders") == json!([])).then_some(()));
    cluster.runs("pipelines enable shop/orders");
    unplaced(1.0);
    let label = "conveyor-raft/run-by: host";
    assert!(PAGE.contains(label));
    let labelled = block("yaml").replace("spec:", &format!("  labels: {{{label}}}\nspec:"));
    cluster.save("hosted.yaml", &labelled);
    cluster.runs("pipelines apply -f hosted.yaml");
    unplaced(0.0);
    assert_eq!(cluster.column("pipelines list", "state"), json!(["hosted"]));
    assert_eq!(cluster.json("sidecars list --pipeline shop/orders"), json!([]));
}

async fn drain_and_remove(cluster: &Cluster) {
    cluster.refuses("sidecars remove shop/mask-0", "drain it first");
    cluster.runs("sidecars drain shop/mask-0 --dry-run");
    assert_eq!(cluster.json("sidecars list --state draining,drained,lost"), json!([]));
    cluster.refuses("sidecars drain shop/mask-0 --wait=0", "still has routes of shop/orders");
    assert_eq!(cluster.column("sidecars list mask", "state"), json!(["draining"]));
    cluster.runs("sidecars drain shop/mask-0 --undo");
    assert_eq!(cluster.column("sidecars list mask", "state"), json!(["live"]));

    cluster.sidecar("mask-1", "transform", ServiceType::Transform).await;
    cluster.runs("sidecars drain shop/mask-0 --wait");
    assert_eq!(cluster.column("sidecars list mask", "state"), json!(["drained", "live"]));
    let working = json!(["shop/archive-0", "shop/kafka-0", "shop/mask-1"]);
    assert_eq!(cluster.column("sidecars list --pipeline shop/orders", "id"), working);
    assert_eq!(cluster.runs("sidecars remove --lost"), "");
    assert_eq!(cluster.runs("sidecars remove shop/mask-0"), "sidecar shop/mask-0: removed\n");
    assert_eq!(cluster.column("sidecars list", "id"), working);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_sets_every_record_back_and_can_be_undone() {
    let _guard = common::waiting_guard();
    let cluster = Cluster::start();
    let commands = [
        json!({ "RegisterService": {
            "service_id": "mask-0", "service_type": "transform", "endpoint": "a:1", "lease_ms": 0
        } }),
        json!({ "CommitSourceOffset": { "source_id": "kafka", "partition": 0, "offset": 9000 } }),
        json!({ "CommitSourceOffset": { "source_id": "kafka", "partition": 1, "offset": u64::MAX - 1 } }),
        json!({ "CommitSourceOffset": { "source_id": "other", "partition": 0, "offset": 7 } }),
        json!({ "AdvanceWatermark": {
            "source_id": "kafka", "partition": 0, "position": 9000, "event_time": { "seconds": 60, "nanos": 0 }
        } }),
        json!({ "SaveServiceCheckpoint": {
            "service_id": "mask-0", "checkpoint_id": "c9", "data": "base64:/wA=",
            "source_offsets": { "kafka": { "0": 8000 } }
        } }),
    ];
    let join = json!({ "JoinGroup": { "service_id": "mask-0", "group_id": "maskers", "stage_id": "mask" } });
    let [register, commits @ ..] = commands.map(|command| command.to_string());
    cluster.runs(&format!("propose --forward {register} {join} {}", commits.join(" ")));
    cluster.runs(r#"propose --forward {"LeaveGroup":{"service_id":"mask-0","group_id":"maskers"}}"#);
    cluster.runs("groups reset maskers --source kafka -p 0 --to-offset 8500");
    cluster.runs(&format!("propose --forward {join}"));
    let group = cluster.json("groups describe maskers");
    assert_eq!(group["offsets"][0]["lag"], 500, "{group}");
    assert_eq!(cluster.column("groups list -A", "lag"), json!([500]));
    assert_eq!(cluster.column("groups list --member mask-0", "id"), json!(["maskers"]));
    for change in ["reset maskers --to-earliest", "reset maskers --to-offset 1 --dry-run", "delete maskers"] {
        cluster.refuses(&format!("groups {change}"), "has members");
    }
    cluster.runs(r#"propose --forward {"DeregisterService":{"service_id":"mask-0"}}"#);
    assert_eq!(cluster.column("groups list", "state"), json!(["empty"]));

    cluster.save("orders.yaml", block("yaml"));
    cluster.runs("pipelines apply -f orders.yaml");
    let own = cluster.column("offsets list --pipeline shop/orders --kind offset", "source");
    assert_eq!(own, json!(["kafka", "kafka"]));

    let positions = || {
        let mut all = cluster.json("offsets list");
        // A restored checkpoint has the time of the restore.
        all[4]["created_at"].take();
        (all, cluster.json("groups describe maskers")["offsets"].take())
    };
    let before = positions();
    replay(&cluster);
    cluster.runs("offsets reset --from-file offsets.json");
    cluster.runs("groups reset maskers --from-file maskers.json");
    assert_eq!(positions(), before);
    shift_and_delete(&cluster);
}

/// Runs the commands of the manual's procedure.
fn replay(cluster: &Cluster) {
    let lines = PAGE.lines().filter_map(|line| line.strip_prefix("   conveyor-raft "));
    for line in lines {
        if let Some((args, file)) = line.split_once(" > ") {
            cluster.save(file, &cluster.runs(args));
            continue;
        }
        // Had the dry run changed anything, the real one would report something else.
        let planned = cluster.runs(&format!("{line} --dry-run"));
        assert_eq!(planned.replace(" (dry run)", ""), cluster.runs(line));
    }
    let replayed = [
        "ID     KIND       PARTITION  VALUE  TIME",
        "kafka  offset     0          5000   -",
        "kafka  offset     1          5000   -",
        "other  offset     0          7      -",
        "kafka  watermark  0          5000   -",
    ];
    assert_eq!(cluster.runs("offsets list"), replayed.join("\n") + "\n");
    assert_eq!(cluster.json("groups describe maskers")["offsets"][0]["offset"], 5000);
}

fn shift_and_delete(cluster: &Cluster) {
    for (args, said) in [
        ("groups reset maskers --shift-by -9000", "group maskers, source kafka, partition 0: reset from 8500 to 0"),
        (
            "groups reset maskers --source kafka -p 2 --to-offset 4",
            "group maskers, source kafka, partition 2: reset to 4",
        ),
        ("groups delete maskers --source kafka -p 0", "group maskers, source kafka, partition 0: deleted, was 0"),
        ("offsets reset --source kafka -p 0 --shift-by 5", "offset kafka, partition 0: reset from 9000 to 9005"),
        ("offsets reset --source other --to-offset 7", "offset other, partition 0: unchanged at 7"),
        (
            "offsets reset --source kafka --kind watermark --to-offset 3 --event-time 1970-01-01T01:00:01+01:00",
            "watermark kafka, partition 0: reset from 9000 (1970-01-01T00:01:00Z) to 3 (1970-01-01T00:00:01Z)",
        ),
        (
            "offsets delete --source kafka --kind watermark",
            "watermark kafka, partition 0: deleted, was 3 (1970-01-01T00:00:01Z)",
        ),
    ] {
        assert_eq!(cluster.runs(args).trim_end(), said);
    }
    cluster.refuses("offsets reset --source kafka --shift-by 2", "exceed the largest offset");
    cluster.refuses("offsets delete --source kafka --source kafak", "no record of source \"kafak\"");
    cluster.refuses("offsets reset --service mask-0 --to-offset 0", "--from-file");
    cluster.refuses("offsets reset --from-file maskers.json", "is not as `offsets list -o json`");
    assert_eq!(cluster.column("offsets list --source kafka", "offset"), json!([9005, u64::MAX - 1]));
    cluster.runs("offsets delete --source kafka --service mask-0");
    assert_eq!(cluster.column("offsets list", "source"), json!(["other"]));
    let deleted = cluster.json("groups delete maskers")["changes"].take();
    assert_eq!((&deleted[0]["partition"], &deleted[1]["id"]), (&json!(2), &json!("maskers")));
    cluster.refuses("groups describe maskers", "there is no group");
}
