//! `examples/router.rs`: the program's commands, a pod's hook and the host's own service, all on one port.

#[path = "../../examples/router.rs"]
#[allow(dead_code, reason = "the tests take the place of its main")]
mod example;

use std::fs;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use conveyor_raft::RouterStateMachine;
use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role, connect};
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use conveyor_raft::proto::conveyor_etl::sidecar::{LocalService, RegisterSidecarRequest, SidecarHeartbeatRequest};
use conveyor_raft::server::Server;
use prost::Message;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tonic::{Code, Request, Status};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, ServerReflectionResponse, server_reflection_request::MessageRequest,
};

use crate::common::processes::{BINARY, Site, stderr, stdout};
use crate::common::{self, ports};
use crate::support::metrics::until;

const PATIENCE: Duration = Duration::from_secs(60);

struct Host {
    dir: tempfile::TempDir,
    address: String,
}

impl Host {
    async fn start() -> (Self, Server<RouterStateMachine>) {
        let address = format!("127.0.0.1:{}", ports::reserve());
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name| dir.path().join(name).display().to_string();
        let settings = format!(
            "node = {{ id = 1, data_dir = 'data' }}
             peers = {{ single = true, cluster = 'router', secret_file = 'secret' }}
             edge = {{ listen = '{address}', plaintext = 'loopback', operator_socket = 'operator.sock' }}
             backup.dir = 'backups'
             wal.allow_unsupported_fs = true"
        );
        fs::write(path("node.toml"), settings).expect("written");
        let manifest = "kind: Pipeline\nmetadata: {name: orders, namespace: shop}\nspec: {source: read, sink: write}";
        fs::write(path("orders.yaml"), manifest).expect("written");
        let host = Self { dir, address };
        finish(host.shell("conveyor-raft certs secret --out secret")).await;
        let server = host.serve().await;
        // The edge updates its health only four times a second.
        let probe = || host.shell("conveyor-raft health").wait_with_output();
        let ready = async { while !probe().await.expect("it ends").status.success() {} };
        tokio::time::timeout(PATIENCE, ready).await.expect("ready");
        (host, server)
    }

    async fn serve(&self) -> Server<RouterStateMachine> {
        let router = example::router().settings_file(self.dir.path().join("node.toml"));
        router.start().await.expect("started")
    }

    /// Starts a command with the variables of the pod `shop/write-0`.
    fn shell(&self, line: &str) -> Child {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("exec {line}")]).current_dir(&self.dir);
        shell.env("PATH", Path::new(BINARY).parent().expect("a directory"));
        shell.env("CONVEYOR_RAFT_ENDPOINT", format!("http://{}", self.address));
        shell.envs([("POD_NAMESPACE", "shop"), ("POD_NAME", "write-0")]);
        shell.stdout(Stdio::piped()).stderr(Stdio::piped());
        shell.kill_on_drop(true).spawn().expect("it runs")
    }

    async fn runs(&self, args: &str) -> String {
        finish(self.shell(&format!("conveyor-raft {args} --timeout 30"))).await
    }

    async fn wait_for(&self, args: &str, text: &str) {
        let mut watch = self.shell(&format!("conveyor-raft {args} --watch --timeout 30"));
        read_until(&mut watch, text).await;
    }

    /// Registers a sidecar that sends heartbeats until the test ends.
    async fn sidecar(&self, pod: &str, service: &str) {
        let channel = connect(&format!("http://{}", self.address), None).await;
        let mut coordinator = SidecarCoordinatorClient::new(channel.expect("connected"));
        let sidecar_id = format!("shop/{pod}");
        let register = RegisterSidecarRequest {
            sidecar_id: sidecar_id.clone(),
            pod_name: pod.to_owned(),
            namespace: "shop".to_owned(),
            sidecar_endpoint: format!("{pod}.invalid:50053"),
            local_services: vec![LocalService {
                service_name: service.to_owned(),
                local_endpoint: "127.0.0.1:8080".to_owned(),
                ..LocalService::default()
            }],
        };
        let registered = coordinator.register_sidecar(register).await;
        assert!(registered.expect("an answer").into_inner().success);
        let heartbeat = SidecarHeartbeatRequest { sidecar_id, ..SidecarHeartbeatRequest::default() };
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let _ = coordinator.heartbeat(heartbeat.clone()).await;
            }
        });
    }
}

async fn finish(child: Child) -> String {
    let output = child.wait_with_output().await.expect("it ends");
    assert!(output.status.success(), "{}", stderr(&output));
    stdout(&output)
}

/// Reads the output up to a line with this text.
async fn read_until(child: &mut Child, text: &str) {
    let output = child.stdout.as_mut().expect("a pipe");
    let mut lines = BufReader::with_capacity(1, output).lines();
    let read = async { while !lines.next_line().await.expect("text").expect(text).contains(text) {} };
    tokio::time::timeout(PATIENCE, read).await.expect(text);
}

async fn call<A: Message + Default + 'static>(
    address: impl std::fmt::Display,
    path: &str,
    message: impl Message + 'static,
) -> Result<A, Code> {
    let channel = connect(&format!("http://{address}"), None).await;
    let mut client = tonic::client::Grpc::new(channel.expect("connected"));
    client.ready().await.expect("ready");
    let (path, codec) = (path.parse().expect("a path"), tonic_prost::ProstCodec::default());
    let answer = client.unary(Request::new(message), path, codec).await;
    answer.map(|response| response.into_inner()).map_err(|status| status.code())
}

fn for_writers() -> EdgeBuilder {
    EdgeBuilder::new(EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer }))
}

#[tokio::test]
async fn the_commands_and_the_hosts_service_share_a_port() {
    let _guard = common::waiting_guard();
    assert!(include_str!("../../examples/router.rs").lines().count() <= 65);
    let (host, server) = Host::start().await;
    let commit = json!({ "CommitSourceOffset": { "source_id": "no", "partition": 3, "offset": 7 } });
    for (args, said) in [
        ("pipelines apply -f orders.yaml", "created"),
        (&format!("propose '{commit}'"), ""),
        ("health", "ready"),
        ("status -o yaml", "\nnode_id: 1\n"),
        ("top --once", "\npipelines: 1 unplaced\n"),
        ("pipelines list -A -n other", "shop/orders"),
        ("groups list -o yaml", "---\n[]\n"),
        ("offsets list -o yaml > saved", ""),
        ("offsets delete --source no -e unix:operator.sock", "was 7"),
        ("offsets reset --from-file saved -e unix:operator.sock", "reset to 7"),
        ("backup create nightly -e unix:operator.sock", "nightly"),
    ] {
        let output = host.runs(args).await;
        assert!(output.contains(said), "{args}: {output}");
    }
    let refused = host.shell("conveyor-raft backup list --timeout 30").wait().await;
    assert_eq!(refused.expect("it ends").code(), Some(4));
    let node = server.node().await.expect("it runs");
    node.read(conveyor_raft::ReadConsistency::Linearizable).await.expect("current");
    let partitions = call(&host.address, "/example.Sources/Partitions", "no".to_owned());
    assert_eq!(partitions.await, Ok(1_u64));
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn the_hook_of_a_pod_and_a_watch_outlast_a_restart_of_the_server() {
    let _guard = common::waiting_guard();
    let deployment = include_str!("../../examples/deploy/stage.yaml");
    let deployment: Value = serde_saphyr::from_str(deployment).expect("YAML");
    let pod = &deployment["spec"]["template"]["spec"];
    let hook = &pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][2];
    let hook = hook.as_str().expect("a command");
    let seconds = hook.split([' ', '=']).filter_map(|word| word.parse::<u64>().ok());
    assert!(pod["terminationGracePeriodSeconds"].as_u64() > Some(seconds.sum()));

    let (host, server) = Host::start().await;
    host.sidecar("read-0", "read").await;
    host.sidecar("write-0", "write").await;
    host.runs("pipelines apply -f orders.yaml").await;
    host.wait_for("pipelines list", "running").await;
    let mut hook = host.shell(hook);
    read_until(&mut hook, "draining").await;
    let mut watch = host.shell("conveyor-raft sidecars list -w -o json --timeout 30");
    read_until(&mut watch, r#""state":"draining""#).await;

    server.stop().await.expect("stopped");
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let server = host.serve().await;
    assert_eq!(hook.try_wait().expect("a process"), None);
    host.sidecar("write-1", "write").await;
    finish(hook).await;
    let shown = host.runs("pipelines describe shop/orders").await;
    assert!(shown.contains("on shop/write-1") && !shown.contains("write-0"), "{shown}");
    read_until(&mut watch, "drained").await;
    server.stop().await.expect("stopped");
}

#[test]
fn a_restarted_host_does_not_run_a_pipeline_that_was_deleted_meanwhile() {
    const SETTINGS: &str = "CONVEYOR_TEST_ROUTER_SETTINGS";
    if let Ok(settings) = std::env::var(SETTINGS) {
        let code = example::router().run_with(["serve", "--config", &settings]);
        return assert_eq!(code, ExitCode::SUCCESS);
    }
    let _guard = common::waiting_guard();
    let (site, thread) = (Site::new(3), std::thread::current());
    let start_example = || {
        let mut command = std::process::Command::new("sh");
        command.args(["-c", "exec \"$0\" --exact \"$1\" --nocapture > running"]);
        command.arg(std::env::current_exe().expect("this program"));
        command.arg(thread.name().expect("a test"));
        site.spawn(command.env(SETTINGS, site.config(3)).current_dir(&site.dir), 3)
    };
    let pipelines = |args: &str| {
        let args = format!("pipelines {args} --timeout 30 --certs certs -e {}", site.endpoint(1));
        let mut command = std::process::Command::new(BINARY);
        let output = command.args(args.split(' ')).current_dir(&site.dir).output();
        let output = output.expect("it runs");
        assert!(output.status.success(), "{args}: {}", stderr(&output));
    };
    let create = |name: &str| {
        let metadata = format!("{{name: {name}, namespace: shop, labels: {{conveyor-raft/run-by: host}}}}");
        let manifest = format!("kind: Pipeline\nmetadata: {metadata}\nspec: {{source: read, sink: write}}");
        fs::write(site.path("pipeline.yaml"), manifest).expect("written");
        pipelines("apply -f pipeline.yaml");
    };
    let output_with = |id: &str| {
        let output = || fs::read_to_string(site.path("running")).ok();
        until(id, || output().filter(|text| text.contains(id)))
    };
    let (_others, host) = ([1, 2].map(|node| site.start(node)), start_example());
    create("old");
    output_with("shop/old");
    assert!(host.terminate().success());
    pipelines("delete shop/old --force");
    create("new");
    let _host = start_example();
    let output = output_with("shop/new");
    assert!(!output.contains("shop/old"), "{output}");
}

#[tokio::test]
async fn a_hosts_services_have_roles_and_keep_their_errors() {
    let _guard = common::waiting_guard();
    let (_host, server) = Host::start().await;
    let node = server.node().await.expect("it runs");
    let service =
        tower::service_fn(|_| async { Ok(Status::out_of_range("past the end").into_http::<tonic::body::Body>()) });
    let proto = "syntax = 'proto3'; package host; service Open {}";
    let file = protox::file::File::from_source("host.proto", proto).expect("valid");
    let file = vec![file.file_descriptor_proto().clone()];
    let descriptors = &*prost_types::FileDescriptorSet { file }.encode_to_vec().leak();
    let with = |name: &str| {
        let builder = for_writers().add_service("host.Open", Role::Writer, service);
        builder.add_service(name, Role::Operator, service).add_descriptors(descriptors)
    };
    let port = async || TcpListener::bind("127.0.0.1:0").await.expect("a port");
    for name in ["host.Open", "/a/{", "grpc.health.v1.Health", "conveyor.router.RouterAdmin"] {
        let refused = with(name).serve(node.clone(), port().await);
        assert!(refused.expect_err(name).to_string().contains(name));
    }
    let empty = || Ok(Default::default());
    for edge in [
        with("host.Shut").serve(node.clone(), port().await),
        with("host.Shut").serve_machine(node.clone(), port().await, empty, |_, _| Ok(Vec::new())),
    ] {
        let edge = edge.expect("served");
        for (path, code) in [
            ("/host.Open/Get", Code::OutOfRange),
            ("/host.Shut/Get", Code::PermissionDenied),
            ("/host.Other/Get", Code::Unimplemented),
        ] {
            assert_eq!(call::<()>(edge.address(), path, ()).await, Err(code));
        }
        let list = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
        let listed = format!("{:?}", call::<ServerReflectionResponse>(edge.address(), path, list).await);
        assert!(listed.contains("host.Open") && listed.contains("v1.Cluster"), "{listed}");
        edge.shutdown().await;
    }
    server.stop().await.expect("stopped");
}
