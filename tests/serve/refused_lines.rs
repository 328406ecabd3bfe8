//! `propose` applies no command of a service behind one that is refused.

use std::fs;

use conveyor_raft::server::ServerBuilder;
use conveyor_raft::{ApplyContext, InMemory, ReadConsistency, SerdeStateMachine};
use serde_json::Value;

use crate::common::processes::{BINARY, Site, stderr, stdout};
use crate::common::waiting_guard;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Numbers(Vec<u64>);

impl SerdeStateMachine for Numbers {
    type Command = u64;
    type Response = Result<(), String>;

    fn apply(&mut self, _: &ApplyContext, number: u64) -> Self::Response {
        self.0.push(number);
        if number.is_multiple_of(2) { Ok(()) } else { Err("a rejection stops nothing".to_owned()) }
    }
}

#[tokio::test]
async fn lines_in_flight_behind_a_refused_one_are_not_applied_at_a_leader_or_through_a_follower() {
    let _guard = waiting_guard();
    let site = Site::new(2);
    crate::callers::give_session_secret(&site);
    let start = |node| {
        let host = ServerBuilder::new(InMemory::<Numbers>::default);
        let host = host.authorize(|_, number| if *number == 0 { Err("not for clients".to_owned()) } else { Ok(()) });
        host.settings_file(site.config(node)).start()
    };
    let (first, second) = tokio::try_join!(start(1), start(2)).expect("started");

    let mut expected: Vec<u64> = Vec::new();
    for node in [1, 2] {
        for (refused, outcome, code) in [("\"seven\"", "invalid", 1), ("0", "denied", 4)] {
            let line = |nth: u64| if nth.is_multiple_of(7) { format!("{refused}\n") } else { format!("{nth}\n") };
            fs::write(site.path("input"), (1..=250).map(line).collect::<String>()).expect("written");
            let mut propose = tokio::process::Command::new(BINARY);
            propose.args("propose --serde --json --forward --file input --certs certs --timeout 30 -e".split(' '));
            let output = propose.arg(site.endpoint(node)).current_dir(&site.dir).output().await.expect("it runs");

            let lines: Vec<Value> =
                stdout(&output).lines().map(|line| serde_json::from_str(line).expect(line)).collect();
            assert_eq!((output.status.code(), lines.len()), (Some(code), 7), "{output:?}");
            assert_eq!(lines[6]["outcome"], outcome);
            assert!(stderr(&output).contains("nothing after line 7 was applied"), "{output:?}");
            expected.extend(1..7);
        }
    }

    let state = first.node().await.expect("it runs").read(ReadConsistency::Linearizable).await;
    assert_eq!(state.expect("read").view.0, expected);
    tokio::try_join!(first.stop(), second.stop()).expect("stopped");
}
