//! Tests of the router as a whole.

mod change_feed;
mod full;
mod level2;
mod model;
mod snapshots;

use std::assert_matches;
use std::sync::Arc;

use super::*;
use crate::state_machine::{ApplyContext, Changes, Frozen, StateMachine};
use crate::types::test_tier::by_tier;
use model::commands;

/// One command of each kind with all its fields, in an order in which none is rejected.
fn samples() -> Vec<RouterCommand> {
    let lines = include_str!("../../../../tests/router/lines.ndjson").lines();
    let parsed = lines.map(|line| json::parse_line(line).expect("parses").expect("one"));
    parsed.map(|line| line.command).collect()
}

fn apply(machine: &mut RouterStateMachine, command: RouterCommand) -> RouterResponse {
    let at = ApplyContext { index: machine.state().index() + 1, term: 1, time_us: 1_000_000 };
    machine.apply(&at, command)
}

fn machine_after(commands: &[RouterCommand]) -> RouterStateMachine {
    let mut machine = RouterStateMachine::new();
    for command in commands {
        apply(&mut machine, command.clone());
    }
    machine
}

fn snapshot_of(machine: &RouterStateMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    machine.freeze().write(&mut bytes).expect("writes");
    bytes
}

/// The digest after each `every`th command, with a view held from there on; `restores` also
/// restores the machine from its own snapshot, which changes all slots and numbers.
fn digests(commands: &[(ApplyContext, RouterCommand)], every: u64, restores: bool) -> Vec<u128> {
    let mut machine = RouterStateMachine::new();
    let (mut digests, mut held) = (Vec::new(), Vec::new());
    for (context, command) in commands {
        machine.apply(context, command.clone());
        if context.index.is_multiple_of(every) {
            digests.push(machine.digest());
            held.push(machine.view());
            if restores {
                let bytes = snapshot_of(&machine);
                machine.restore(&mut &*bytes).expect("restores");
            }
        }
    }
    digests
}

#[test]
fn digests_are_equal_however_the_commands_are_cut_into_batches() {
    // Each machine has another seed for its hash maps.
    for seed in 20..by_tier(21, 24) {
        let commands = commands(seed, 512);
        let each = digests(&commands, 1, false);
        for every in [2, 16, 512] {
            let expected: Vec<_> = each.iter().skip(every - 1).step_by(every).copied().collect();
            assert_eq!(digests(&commands, every as u64, false), expected, "{every}");
            assert_eq!(digests(&commands, every as u64, true), expected, "{every}, restored");
        }
    }
}

#[test]
fn a_damaged_snapshot_changes_nothing() {
    let mut machine = RouterStateMachine::new();
    for seed in 0..4 {
        for (context, command) in commands(seed, 100) {
            machine.apply(&context, command);
        }
    }
    let good = snapshot_of(&machine);

    let mut target = RouterStateMachine::new();
    let context = ApplyContext { index: 1, term: 1, time_us: 5 };
    target.apply(&context, RouterCommand::register_service("a", "source", "e"));
    let before = target.state().clone();

    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        target.restore(&mut &*bad).expect_err("a flipped bit");
        if at % 7 == 0 {
            target.restore(&mut &good[..at]).expect_err("cut off");
        }
    }
    assert_eq!(*target.state(), before);

    target.restore(&mut &*good).expect("restores");
    assert_eq!(target.digest(), machine.digest());
}

#[test]
fn keys_of_a_source_share_one_text_after_a_snapshot_too() {
    let mut machine = RouterStateMachine::new();
    let commit = |machine: &mut RouterStateMachine, partition: u32| {
        let context = ApplyContext { index: u64::from(partition) + 1, term: 1, time_us: 5 };
        let command = RouterCommand::CommitSourceOffset { source_id: "s".into(), partition, offset: 1, rewind: false };
        machine.apply(&context, command);
    };
    commit(&mut machine, 0);
    let snapshot = snapshot_of(&machine);
    machine.restore(&mut &*snapshot).expect("restores");
    commit(&mut machine, 1);
    let offsets = &machine.state().checkpoints.source_offsets;
    let texts: Vec<_> = offsets.iter().map(|(key, _)| key.source_id.as_ptr()).collect();
    assert_eq!(texts.len(), 2);
    assert_eq!(texts[0], texts[1]);
}

#[test]
fn a_snapshot_with_an_offset_of_an_unknown_group_is_refused() {
    let mut state = RouterState::default();
    let key = GroupPartition { group_id: "g".into(), source_id: "s".into(), partition: 0 };
    state.checkpoints.group_offsets.insert(key, Offset::default());
    state.derive();
    let mut bytes = Vec::new();
    let frozen = Box::new(snapshot::FrozenState(Arc::new(state)));
    frozen.write(&mut bytes).expect("written");
    let mut machine = RouterStateMachine::new();
    let error = machine.restore(&mut &*bytes).expect_err("refused");
    assert!(error.to_string().contains("group \"g\""), "{error}");
    assert_eq!(*machine.state(), RouterState::default());
}

#[test]
fn wrong_lengths_cost_no_memory() {
    let mut bytes = b"CNVRTST\x02".to_vec();
    bytes.extend_from_slice(&u32::MAX.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    let mut machine = RouterStateMachine::new();
    let error = machine.restore(&mut &*bytes).expect_err("refused");
    assert!(error.to_string().contains("over"), "{error}");
    let body = [0xff, 0xff, 0xff, 0xff, 0x0f];
    let mut bytes = b"CNVRTST\x02".to_vec();
    bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
    bytes.extend_from_slice(&body);
    let error = machine.restore(&mut &*bytes).expect_err("refused");
    assert!(error.to_string().contains("over"), "{error}");
}

#[test]
fn the_size_of_a_state_is_estimated_within_five_percent() {
    let mut machine = RouterStateMachine::new();
    let mut context = ApplyContext { index: 0, term: 1, time_us: 1_000_000 };
    assert_eq!(machine.state().approximate_bytes(), 0);

    let mut apply = |command| {
        context.index += 1;
        let response = machine.apply(&context, command);
        assert_matches!(response.outcome, Outcome::Applied(_), "{response:?}");
    };
    for nth in 0..2000 {
        let id = format!("sidecar-{nth}");
        apply(RouterCommand::register_sidecar(id, "10.0.0.1:9000", ["orders", "refunds"]));
    }
    for nth in 0..20 {
        apply(RouterCommand::CreatePipeline {
            pipeline_id: format!("{nth}"),
            name: String::new(),
            config: vec![1; 5_000 * nth],
        });
    }

    let (estimate, size) = (machine.state().approximate_bytes(), snapshot_of(&machine).len() as u64);
    assert!(estimate.abs_diff(size) < size / 20, "{estimate} for {size}");
}
