//! What the log of a node says about its start.

use std::process::Command;
use std::time::Duration;

use conveyor_raft::server::ServerBuilder;

use crate::common;
use crate::common::processes::{Site, host, run, stdout};
use crate::common::wait::eventually;
use crate::support::metrics::{get, scraped, until};
use crate::support::volumes::commit;

const TIMEOUT: Duration = Duration::from_secs(60);
const STARTS: &str = "this node starts";

/// The lines of the newest process.
fn since_last_start(site: &Site) -> String {
    let log = site.log(1);
    log[log.rfind(STARTS).expect("a start")..].to_owned()
}

#[tokio::test]
async fn each_start_names_the_release_the_directory_and_how_the_log_was_left() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let node = site.start(1);
    let index = commit(&site).await;
    assert!(node.terminate().success());
    let log = site.log(1);
    let first = log.lines().next().expect("a line");
    let fields = format!("release={} data_dir={}", env!("CARGO_PKG_VERSION"), site.path("data-1").display());
    assert!(first.contains(STARTS) && first.ends_with(&fields), "{log}");
    assert!(log.contains("the log is new node=1 replay_entries=0 ") && !log.contains("overrides"), "{log}");

    let node = site.start(1);
    commit(&site).await;
    let clean = format!("the log was closed cleanly node=1 replay_entries={index} last_index={index}");
    eventually(TIMEOUT, &clean, async || since_last_start(&site).contains(&clean)).await;
    node.kill();

    let node = site.start(1);
    commit(&site).await;
    assert!(node.terminate().success());
    assert!(since_last_start(&site).contains("the log was not closed cleanly"), "{}", site.log(1));
    assert_eq!(site.log(1).matches(STARTS).count(), 3);
}

#[tokio::test]
async fn a_node_that_was_stopped_before_its_first_entry_is_not_said_to_have_been_killed() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    for starts in 1..=2 {
        let node = site.start(1);
        eventually(TIMEOUT, "the node is up", async || site.log(1).matches("node is up").count() == starts).await;
        assert!(node.terminate().success());
    }
    assert!(since_last_start(&site).contains("the log is still empty"), "{}", site.log(1));
}

#[tokio::test]
async fn a_variable_that_overrides_the_file_is_warned_of_after_the_first_line() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let mut command = Command::new(host());
    command.args(["serve", "--config"]).arg(site.config(1)).env("DATA_DIR", site.path("other"));
    let node = site.spawn(&mut command, 1);
    commit(&site).await;
    assert!(node.terminate().success());

    let log = since_last_start(&site);
    let second = log.lines().nth(1).expect("two lines");
    assert!(second.contains("WARN") && second.contains("the variable DATA_DIR overrides"), "{log}");
}

/// The test is also the host, if it has arguments after `--`.
#[test]
fn a_host_shows_its_own_version_in_its_log_its_status_and_its_metrics() {
    let args: Vec<_> = std::env::args().skip_while(|arg| arg != "--").skip(1).collect();
    if !args.is_empty() {
        assert_eq!(ServerBuilder::router().all_commands("7.8.9").run_with(args), std::process::ExitCode::SUCCESS);
        return;
    }
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let port = scraped(&site, 1);
    let mut serve = Command::new(std::env::current_exe().expect("this program"));
    serve.args(["--exact", std::thread::current().name().expect("a test"), "--nocapture", "--", "serve", "--config"]);
    let _node = site.spawn(serve.arg(site.config(1)), 1);

    let (endpoint, certs) = (site.endpoint(1), site.path("certs"));
    let who = ["-e", &endpoint, "--certs", certs.to_str().expect("UTF-8"), "--timeout", "30"];
    until("it is ready", || run(&[&["health"], &who[..]].concat()).status.success().then_some(()));
    let version = format!("7.8.9 (conveyor-raft {})", env!("CARGO_PKG_VERSION"));
    for command in [&["status"][..], &["top", "--once"], &["members", "list"]] {
        let output = run(&[command, &who].concat());
        assert!(stdout(&output).contains(&version), "{output:?}");
    }

    let (_, metrics) = until("metrics", || get(port, "GET /metrics"));
    assert!(metrics.lines().any(|line| line.contains("build_info{") && line.contains("host_version=\"7.8.9\"")));
    let first = until("the first line", || site.log(1).lines().find(|line| line.contains(STARTS)).map(str::to_owned));
    assert!(first.contains(" host_version=7.8.9 "), "{first}");
}
