//! `recover --until`, as `docs/operations/recovery.md` leads through it.

use std::fs;
use std::process::{Command, Output};

use conveyor_raft::RouterCommand;
use serde_json::Value;

use crate::common::processes::{BINARY, Site, certs_init, stderr, stdout};
use crate::common::{self, files_of};
use crate::support::client::{Caller, Fate};

fn run(site: &Site, args: &str) -> Output {
    Command::new(BINARY).args(args.split(' ')).current_dir(&site.dir).output().expect("it starts")
}

fn succeeded(site: &Site, args: &str) -> String {
    let output = run(site, args);
    assert!(output.status.success(), "{args}: {}", stderr(&output));
    stdout(&output)
}

fn status(site: &Site) -> Value {
    let args = format!("status -o json --timeout 30 --certs certs -e {}", site.endpoint(1));
    serde_json::from_str(&succeeded(site, &args)).expect("JSON")
}

async fn propose(site: &Site, command: RouterCommand) -> u64 {
    match Caller::new(site).propose(command).await {
        Fate::Applied(response) => response.index,
        Fate::Unknown => panic!("no answer: {}", site.log(1)),
    }
}

#[tokio::test]
async fn the_routers_state_before_a_harmful_command_becomes_a_new_cluster() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let node = site.start(1);
    let registered = propose(&site, RouterCommand::register_service("mask-0", "transform", "10.0.1.5:8081")).await;
    let sound = status(&site);
    let harmful = propose(&site, RouterCommand::deregister_service("mask-0")).await;
    assert_ne!(status(&site)["digest"], sound["digest"]);
    // The command is then older than all snapshots.
    for _ in 0..2 {
        propose(&site, RouterCommand::Noop).await;
        succeeded(&site, &format!("snapshot --timeout 30 --certs certs -e {}", site.endpoint(1)));
    }
    let shown = succeeded(&site, &format!("status --timeout 30 --certs certs -e {}", site.endpoint(1)));
    assert!(shown.contains("history     back to entry 1\n"), "{shown}");
    assert!(node.terminate().success());
    let before = files_of(&site.path("data-1"));

    let dump = succeeded(&site, "wal dump data-1");
    let line = dump.lines().find(|line| line.contains("DeregisterService")).expect("the command");
    assert!(line.contains(&format!(".{harmful} ")), "{line}");
    let until = sound["applied_index"].as_u64().expect("an index");
    let plan = succeeded(&site, &format!("recover data-1 --until {until} --dry-run"));
    for wanted in ["--until can be 1..=".to_owned(), format!("this log has entries {}..=", until + 1)] {
        assert!(plan.contains(&wanted), "{plan}");
    }

    let time_of = |index: u64| {
        let line = dump.lines().find(|line| line.contains(&format!(".{index} command"))).expect("an entry");
        line.split(' ').find(|word| word.ends_with('Z')).expect("its time")
    };
    let part = succeeded(&site, &format!("wal dump data-1 --from {0} --to {0}", time_of(harmful)));
    assert_eq!(Vec::from_iter(part.lines().filter(|line| line.contains(" command "))), [line]);
    assert_eq!(part.matches("  batch ").count(), 1, "{part}");
    let by_time = succeeded(&site, &format!("recover data-1 --until {} --dry-run --json", time_of(registered)));
    let by_time: Value = serde_json::from_str(&by_time).expect("JSON");
    assert_eq!(by_time["plan"]["kept"]["index"], registered);
    for (time, why) in [("2001-01-01T00:00:00+02:00", "later than that time"), ("2001-01-01T00:00:00", "its offset")] {
        let refused = run(&site, &format!("recover data-1 --until {time} --dry-run"));
        assert!(stderr(&refused).contains(why), "{refused:?}");
    }

    let refused = run(&site, &format!("recover data-1 --until {} --dry-run", harmful + 100));
    assert!(stderr(&refused).contains("its log ends earlier") && !stderr(&refused).contains("router"), "{refused:?}");

    fs::rename(site.path("certs"), site.path("old-certs")).expect("moved");
    certs_init(&site.path("certs"), &[1]);
    site.reset(1, "\"data-1\"", "\"data-2\"");
    let made = succeeded(&site, &format!("recover data-1 --until {until} --config node-1.toml --yes --json"));
    let made: Value = serde_json::from_str(&made).expect("JSON");
    assert_eq!(made["plan"]["digest"], sound["digest"], "{made}");
    assert!(files_of(&site.path("data-1")) == before, "the old directory is changed");

    let _node = site.start(1);
    assert!(propose(&site, RouterCommand::Noop).await > harmful);
    let services = succeeded(&site, &format!("state --full --json --timeout 30 --certs certs -e {}", site.endpoint(1)));
    assert!(services.contains("mask-0"), "{services}");
}
