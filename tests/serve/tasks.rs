//! The tasks of a host, and the order in which a server stops.

#[path = "../../examples/jobs/main.rs"]
#[allow(dead_code, reason = "the tests take the place of its main")]
pub(crate) mod jobs;

use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use conveyor_raft::grpc::{Role, connect};
use conveyor_raft::server::{ServerBuilder, TaskError};
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
use rustix::process::{Signal, getpid, kill_process};
use tokio::sync::Notify;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::common::processes::{BINARY, Running, Site, stderr};
use crate::common::{self, clusters, own_process::in_own_process, ports};
use crate::support::client::operator;
use crate::support::metrics::{get, until};
use jobs::queue::{Command::Add, Jobs};

/// Names the settings of a test's child process that runs the example.
const EXAMPLE_SETTINGS: &str = "CONVEYOR_TEST_JOBS_SETTINGS";

pub(crate) fn host(site: &Site) -> ServerBuilder<Jobs> {
    ServerBuilder::new(Jobs::default).settings_file(site.config(1))
}

/// Calls a method of the host that takes nothing and returns text.
pub(crate) async fn call(channel: Channel, path: &'static str) -> Result<String, Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.expect("ready");
    let path = PathAndQuery::from_static(path);
    let answer = client.unary(Request::new(()), path, ProstCodec::default());
    Ok(answer.await?.into_inner())
}

#[tokio::test]
async fn a_stop_ends_running_calls_then_tasks_and_then_closes_the_node() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let (entered, buffered) = (Arc::new(Notify::new()), Arc::new(AtomicU64::new(0)));
    let shared = (Arc::clone(&entered), Arc::clone(&buffered));
    let builder = host(&site).services(move |edge, node| {
        let (node, shared) = (node.clone(), shared.clone());
        let slow = service_fn(move |_: Request<()>| {
            let (node, (entered, buffered)) = (node.clone(), shared.clone());
            async move {
                entered.notify_one();
                clusters::until("the server stops", || node.status().leaving).await;
                tokio::time::sleep(Duration::from_millis(300)).await;
                let number = node.propose(Add("of the call".into())).await?;
                buffered.fetch_add(1, Ordering::SeqCst);
                Ok(Response::new(number.to_string()))
            }
        });
        let service = service_fn(move |call| {
            let (mut grpc, slow) = (tonic::server::Grpc::new(ProstCodec::default()), slow.clone());
            async move { Ok(grpc.unary(slow, call).await) }
        });
        edge.add_service("test.Slow", Role::Writer, service)
    });
    let builder = builder.task(move |node, stop| {
        let buffered = Arc::clone(&buffered);
        async move {
            stop.requested().await;
            let records = buffered.load(Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(300)).await;
            for _ in 0..records {
                node.propose(Add("of the task".into())).await?;
            }
            Ok(())
        }
    });
    let server = builder.start().await.expect("started");
    let node = server.node().await.expect("it runs");
    node.wait_until_leading().await.expect("it leads");
    let channel = connect(&site.endpoint(1), Some(&operator(&site))).await;
    let answer = tokio::spawn(call(channel.expect("a channel"), "/test.Slow/Add"));
    entered.notified().await;
    server.stop().await.expect("stopped");
    assert_eq!(answer.await.expect("no panic").expect("an answer"), "1");
    assert_eq!(node.state().await.added, 2, "the task had the call's record");
}

#[tokio::test]
async fn a_failed_task_fails_the_server_unless_that_is_stopping() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let failures: [fn() -> Result<(), TaskError>; 2] = [|| Err("out of ink".into()), || panic!("out of ink")];
    for fail in failures {
        let (told, was_told) = mpsc::channel();
        let builder = host(&site).task(move |_, _| std::future::ready(fail()));
        let builder = builder.task(move |_, stop| {
            let told = told.clone();
            async move {
                stop.requested().await;
                Ok(told.send(())?)
            }
        });
        let failed = async { builder.start().await?.wait().await };
        let why = failed.await.expect_err("it fails").to_string();
        assert!(why.contains("a task") && why.contains("ink"), "{why}");
        was_told.try_recv().expect("the other task could finish");

        let builder = host(&site).task(|_, _| async { Ok(()) });
        let builder = builder.task(move |_, stop| async move {
            stop.requested().await;
            fail()
        });
        let server = builder.start().await.expect("started");
        let node = server.node().await.expect("it runs");
        node.wait_until_leading().await.expect("it leads");
        assert!(!node.status().leaving, "a task may end early");
        server.stop().await.expect("the failure is only logged");
    }

    let builder = host(&site).task(|node, _| async move {
        loop {
            node.wait_until_leading().await?.ended().await;
        }
    });
    let server = builder.start().await.expect("started");
    server.node().await.expect("it runs").shutdown().await;
    server.wait().await.expect("the node has ended the task");
}

#[tokio::test]
async fn a_task_that_does_not_end_is_cancelled_after_ten_seconds() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let held = Arc::new(AtomicU64::new(0));
    let weak = Arc::downgrade(&held);
    let builder = host(&site).task(move |_, stop| {
        let seconds = weak.upgrade().expect("the test has it");
        async move {
            stop.requested().await;
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(9)).await;
            tokio::time::resume();
            tokio::task::yield_now().await;
            seconds.store(9, Ordering::SeqCst);
            std::future::pending().await
        }
    });
    let server = builder.start().await.expect("started");
    server.stop().await.expect("stopped");
    assert_eq!(Arc::into_inner(held).map(AtomicU64::into_inner), Some(9));
}

/// Stops at the command 13.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Unlucky;

impl SerdeStateMachine for Unlucky {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, number: u64) {
        assert_ne!(number, 13);
    }
}

/// Runs `serve` with a task that takes these steps, after each comma with a new node, and has half a second to end.
fn exit_code(steps: &'static str) -> ExitCode {
    let (site, nodes) = (Site::new(1), AtomicUsize::new(0));
    let builder = ServerBuilder::new(InMemory::<Unlucky>::default).task(move |node, stop| {
        let own = steps.split(", ").nth(nodes.fetch_add(1, Ordering::SeqCst));
        async move {
            for step in own.unwrap_or("wait").split(' ') {
                match step {
                    "skip" => {
                        node.wait_until_leading().await?;
                        node.propose(13).await.expect_err("it stops there");
                        let stopped_at = || node.status().stopped_at;
                        clusters::until("it stops", || stopped_at().is_some()).await;
                        node.skip_entry(stopped_at().expect("an entry")).await?;
                    }
                    "shutdown" => node.shutdown().await,
                    "terminate" => kill_process(getpid(), Signal::TERM)?,
                    "wait" => stop.requested().await,
                    _ => tokio::time::sleep(Duration::from_secs(step.parse()?)).await,
                }
            }
            Ok(())
        }
    });
    let builder = builder.task_stop_timeout(Duration::from_millis(500));
    builder.settings_file(site.config(1)).run_with(["serve"])
}

#[test]
fn serve_fails_only_if_a_task_is_cancelled_after_a_signal() {
    assert_exit_codes([("terminate wait", 0), ("terminate wait 5", 1)]);
}

#[test]
fn serve_fails_only_if_a_task_is_cancelled_after_its_node_has_stopped() {
    assert_exit_codes([("shutdown wait", 0), ("shutdown wait 5", 1)]);
}

#[test]
fn serve_does_not_fail_for_a_task_that_is_cancelled_at_a_skip() {
    assert_exit_codes([("skip wait 5, terminate wait", 0)]);
}

#[test]
fn serve_fails_if_it_is_told_to_end_while_a_skip_cancels_a_task() {
    assert_exit_codes([("skip wait terminate 5", 1)]);
}

fn assert_exit_codes(cases: impl IntoIterator<Item = (&'static str, u8)>) {
    if !in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    for (steps, code) in cases {
        assert_eq!(exit_code(steps), ExitCode::from(code), "{steps:?}");
    }
}

/// Runs the example as a node, in a child process of the calling test. Returns the port of its API too.
fn start_example(site: &Site, node: u64) -> (Running, u16) {
    let (thread, port) = (std::thread::current(), ports::reserve());
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", thread.name().expect("a test"), "--nocapture"]);
    command.env(EXAMPLE_SETTINGS, site.config(node));
    command.env("JOBS_LISTEN", format!("127.0.0.1:{port}"));
    (site.spawn(&mut command, node), port)
}

fn operate(site: &Site, node: u64, args: &str) -> serde_json::Value {
    let endpoint = site.endpoint(node);
    let args = format!("{args} --json --timeout 30 --certs certs -e {endpoint}");
    let mut command = Command::new(BINARY);
    let output = command.args(args.split(' ')).current_dir(&site.dir).output();
    let output = output.expect("it runs");
    assert!(output.status.success(), "{args}: {}", stderr(&output));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Waits until the leader has done all jobs, and returns their number.
fn jobs_done(port: u16) -> u64 {
    until("all jobs are done", || {
        let (_, text) = get(port, "GET /jobs")?;
        text.strip_suffix(" added, 0 waiting\n")?.parse().ok()
    })
}

#[test]
fn the_job_queue_answers_each_applied_call_at_sigterm_and_serves_after_a_restore() {
    if let Ok(settings) = std::env::var(EXAMPLE_SETTINGS) {
        let code = jobs::server().run_with(["serve", "--config", &settings]);
        return assert_eq!(code, ExitCode::SUCCESS);
    }
    let _guard = common::waiting_guard();
    let (old, new) = (Site::new(3), Site::waiting(2));
    [&old, &new].into_iter().for_each(crate::callers::give_session_secret);
    let backups = format!("[backup]\ndir = {:?}\n", old.path("backups"));
    new.add_settings(1, &backups);
    let mut nodes = Vec::from_iter((1..=3).map(|node| {
        old.add_settings(node, crate::shutdown::STEADY_LEADER);
        old.add_settings(node, &format!("[backup]\ndir = 'backups-{node}'\n"));
        start_example(&old, node)
    }));
    assert!(nodes.iter().all(|(_, port)| jobs_done(*port) == 0));

    let leader = operate(&old, 1, "status")["leader_id"].as_u64();
    let (leader, port) = nodes.remove(leader.expect("a leader") as usize - 1);
    let answered = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while let Some((status, text)) = get(port, "POST /jobs/paint") {
                    assert_eq!(status, 200, "{text}");
                    answered.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        until("jobs are added", || (answered.load(Ordering::SeqCst) > 50).then_some(()));
        assert!(leader.terminate().success());
    });
    let (answered, (survivor, port)) = (answered.into_inner(), &nodes[0]);
    assert_eq!(jobs_done(*port), answered);

    operate(&old, survivor.node, "backup create nightly");
    let saved = old.path(&format!("backups-{}", survivor.node));
    drop(nodes);
    std::fs::rename(saved, old.path("backups")).expect("moved");
    let (restored, port) = start_example(&new, 1);
    until("the blank node has its API", || get(port, "GET /"));
    let status = operate(&new, 1, "status");
    let cluster = status["cluster_id"].as_str().expect("an id");
    let restore = format!("backup restore-node nightly --cluster {cluster}");
    operate(&new, 1, &restore);
    assert_eq!(jobs_done(port), answered);
    let next = format!("{}\n", answered + 1);
    assert_eq!(get(port, "POST /jobs/sand"), Some((200, next)));
    assert_eq!(jobs_done(port), answered + 1);
    assert!(restored.terminate().success(), "{}", new.log(1));
}
