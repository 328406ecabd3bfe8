//! A state at its limits refuses new records, and still changes those that it has.

use super::*;
use crate::router::apply::limits::*;

/// Adds copies of the first record up to `count`.
fn fill<T: Clone>(map: &mut OrderedMap<Id, T>, count: usize) {
    let record = map.values().next().expect("a record").clone();
    for nth in map.len()..count {
        map.insert(format!("~{nth:06}").into(), record.clone());
    }
}

fn fill_offsets<K: Ord + Clone, V: Copy + Default>(map: &mut GrowOnlyMap<K, V>, count: usize, key: impl Fn(u32) -> K) {
    for nth in map.len()..count {
        map.insert(key(nth as u32), V::default());
    }
}

/// Leaves room for one more of `which`, and returns its limit.
fn nearly_fill(state: &mut RouterState, which: &str) -> usize {
    let limit = match which {
        "services" => MAX_SERVICES,
        "sidecars" => MAX_SIDECARS,
        "pipelines" => MAX_PIPELINES,
        "groups" => MAX_GROUPS,
        "members" => MAX_MEMBERS,
        "checkpoints" => MAX_CHECKPOINTS as usize,
        _ => MAX_OFFSETS,
    };

    let (count, progress, id) = (limit - 1, &mut state.checkpoints, Id::from("~"));
    let source = |partition| SourcePartition { source_id: id.clone(), partition };
    let group = |partition| GroupPartition { group_id: id.clone(), source_id: id.clone(), partition };
    match which {
        "services" => fill(&mut state.services, count),
        "sidecars" => fill(&mut state.sidecars, count),
        "pipelines" => fill(&mut state.pipelines, count),
        "groups" => fill(&mut state.groups, count),
        "members" => fill(&mut Arc::make_mut(state.groups.get_mut("mask").expect("there")).members, count),
        "source_offsets" => fill_offsets(&mut progress.source_offsets, count, source),
        "watermarks" => fill_offsets(&mut progress.watermarks, count, source),
        "group_offsets" => fill_offsets(&mut progress.group_offsets, count, group),
        // Two ids, a byte of data, and a source with one offset.
        _ => state.checkpoint_bytes = MAX_CHECKPOINTS - (2 + 1 + 1 + 12),
    }
    limit
}

/// A limit, and a command that adds to it: `#` stands for the record's number, `@` for a value.
const COMMANDS: &str = concat!(
    r#"services {"RegisterService":{"service_id":"x#","service_type":"sink","endpoint":"@"}}"#,
    "\n",
    r##"sidecars {"RegisterSidecar":{"sidecar_id":"#","endpoint":"@"}}"##,
    "\n",
    r##"pipelines {"CreatePipeline":{"pipeline_id":"#"}}"##,
    "\n",
    r##"groups {"JoinGroup":{"service_id":"@","group_id":"#","stage_id":"s"}}"##,
    "\n",
    r##"members {"JoinGroup":{"service_id":"#","group_id":"mask","stage_id":"mask"}}"##,
    "\n",
    r##"checkpoints {"SaveServiceCheckpoint":{"service_id":"#","checkpoint_id":"@","data":"d","##,
    r#""source_offsets":{"s:0":1}}}"#,
    "\n",
    r#"source_offsets {"CommitSourceOffset":{"source_id":"s","partition":#,"offset":@}}"#,
    "\n",
    r##"source_offsets {"ReportSource":{"source_id":"s","offsets":{"#":@}}}"##,
    "\n",
    r#"watermarks {"AdvanceWatermark":{"source_id":"s","partition":#,"position":@}}"#,
    "\n",
    r##"watermarks {"ReportSource":{"source_id":"s","watermarks":{"#":{"position":@}}}}"##,
    "\n",
    r#"group_offsets {"CommitGroupOffset":{"group_id":"mask","source_id":"s","partition":#,"#,
    r#""offset":@,"service_id":"shop/mask-0","generation":2}}"#,
    "\n",
    r#"group_offsets {"CommitGroupOffsets":{"group_id":"mask","service_id":"shop/mask-0","generation":2,"#,
    r##""offsets":{"s":{"#":@}}}}"##,
);

#[test]
fn a_full_state_refuses_only_new_records() {
    let mut before = samples()[..12].to_vec();
    before.extend(["1", "2"].map(|id| RouterCommand::register_service(id, "sink", "")));
    for (which, line) in COMMANDS.lines().filter_map(|line| line.split_once(' ')) {
        let mut machine = machine_after(&before);
        let limit = nearly_fill(Arc::make_mut(&mut machine.state), which) as u64;
        let refusals = [("1", "1"), ("2", "1"), ("1", "2"), ("2", "2")].map(|(record, value)| {
            let line = json::parse_line(&line.replace('#', record).replace('@', value));
            let command = line.expect("parses").expect("one").command;
            apply(&mut machine, command).into_result().err()
        });
        let which = which.into();
        let full = Some(Rejection::LimitExceeded { which, limit });
        assert_eq!(refusals, [None, full.clone(), None, full], "{line}");
    }
}
