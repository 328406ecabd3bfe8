//! Digests are equal exactly if states are, over all short histories of a small state.

use super::rules::Model;
use super::*;

const COMMANDS: [&str; 19] = [
    r#"{"Noop":{}}"#,
    r#"{"RegisterService":{"service_id":"a","service_type":"sink","endpoint":"one:1"}}"#,
    r#"{"RegisterService":{"service_id":"a","service_type":"sink","endpoint":"one:1","labels":{"a":"b"}}}"#,
    r#"{"UpdateServiceHealth":{"service_id":"a","health":"degraded"}}"#,
    r#"{"DeregisterService":{"service_id":"a"}}"#,
    r#"{"JoinGroup":{"service_id":"a","group_id":"a","stage_id":"a"}}"#,
    r#"{"RegisterSidecar":{"sidecar_id":"a","endpoint":"one:1","services":["a"]}}"#,
    r#"{"RegisterSidecar":{"sidecar_id":"a","endpoint":"one:1","services":["b"]}}"#,
    r#"{"DeregisterSidecar":{"sidecar_id":"a"}}"#,
    r#"{"AssignPipeline":{"pipeline_id":"a","sidecar_id":"a","stages":["a"]}}"#,
    r#"{"CreatePipeline":{"pipeline_id":"a"}}"#,
    r#"{"EnablePipeline":{"pipeline_id":"a"}}"#,
    r#"{"DeletePipeline":{"pipeline_id":"a"}}"#,
    r#"{"CommitSourceOffset":{"source_id":"a","partition":0,"offset":1}}"#,
    r#"{"CommitSourceOffset":{"source_id":"a","partition":0,"offset":2}}"#,
    r#"{"CommitSourceOffset":{"source_id":"a","partition":1,"offset":1}}"#,
    r#"{"CommitSourceOffset":{"source_id":"a","partition":1,"offset":2}}"#,
    r#"{"AdvanceWatermark":{"source_id":"a","partition":0,"position":1}}"#,
    r#"{"SaveServiceCheckpoint":{"service_id":"a","checkpoint_id":"a"}}"#,
];
const LENGTH: u32 = 3;

#[test]
fn digests_are_equal_exactly_if_states_are() {
    let commands = COMMANDS.map(|line| json::parse_line(line).expect("parses").expect("one").command);
    let (mut by_state, mut by_digest) = (BTreeMap::new(), BTreeMap::new());
    let histories = commands.len().pow(LENGTH);

    for history in 0..histories {
        let (mut machine, mut model) = (RouterStateMachine::new(), Model::default());
        let mut rest = history;
        for index in 1..=u64::from(LENGTH) {
            let at = ApplyContext { index, term: 1, time_us: 1_000_000 };
            let command = &commands[rest % commands.len()];
            rest /= commands.len();
            machine.apply(&at, command.clone());
            model.apply(&at, command);
        }

        let (state, digest) = (format!("{model:?}"), machine.digest());
        assert_eq!(*by_state.entry(state.clone()).or_insert(digest), digest, "two for {state}");
        assert_eq!(*by_digest.entry(digest).or_insert(state.clone()), state, "one for both");
    }

    // Some histories lead to the same state.
    assert!(by_state.len() < histories * 9 / 10, "{}", by_state.len());
}
