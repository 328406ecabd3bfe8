//! The commands of feature levels 2 and 3. The scheduler's tests cover placements further.

use std::assert_matches;
use std::collections::BTreeMap;

use prost::Message;

use super::*;
use crate::proto::SnapshotHeader;

/// Checks after each command that a snapshot restores the state, and that a watcher has its records.
#[derive(Default)]
struct Checked {
    machine: RouterStateMachine,
    watched: BTreeMap<String, Vec<u8>>,
    term: u64,
}

impl Checked {
    fn after(lines: &str) -> Self {
        let mut checked = Self::default();
        lines.lines().for_each(|line| checked.changes(line));
        checked
    }

    fn apply_line(&mut self, line: &str) -> Outcome {
        let command = json::parse_line(line).expect(line).expect("one").command;
        let printed = serde_json::to_string(&command).expect("prints");
        assert_eq!(json::parse_line(&printed).expect(line).expect("one").command, command);

        let mut payload = Vec::new();
        RouterStateMachine::encode(&command, &mut payload).expect(line);
        let index = self.state().index() + 1;
        let at = ApplyContext { index, term: self.term, time_us: index * 1000 };
        let mut changes = Changes::recording(true);
        changes.begin(at.index, at.time_us);
        let response = self.machine.apply_payload(&at, &payload, &mut changes);
        changes.end();

        for change in changes.iter() {
            match change.value {
                Some(value) => self.watched.insert(change.key.into(), value.into()),
                None => self.watched.remove(&*change.key),
            };
        }
        let mut records = BTreeMap::new();
        watch::scan(self.state(), "", None, &mut |key, write| {
            write(records.entry(key.to_owned()).or_default());
            true
        });
        assert_eq!(self.watched, records, "{line}");

        assert!(self.machine.is_consistent(), "{line}");
        let mut restored = RouterStateMachine::new();
        restored.restore(&mut &*snapshot_of(&self.machine)).expect(line);
        assert_eq!(restored.state(), self.state(), "{line}");
        response.expect(line).outcome
    }

    fn changes(&mut self, line: &str) {
        let outcome = self.apply_line(line);
        assert_matches!(outcome, Outcome::Applied(_), "{line}: {outcome:?}");
    }

    fn rejects(&mut self, line: &str) -> &'static str {
        match self.apply_line(line) {
            Outcome::Rejected(rejection) => rejection.reason(),
            other => panic!("{line}: {other:?}"),
        }
    }

    fn state(&self) -> &RouterState {
        self.machine.state()
    }

    fn snapshot_level(&self) -> u32 {
        let header = SnapshotHeader::decode_length_delimited(&snapshot_of(&self.machine)[16..]);
        header.expect("a header").feature_level
    }
}

const BEFORE: &str = concat!(
    r#"{"RegisterSidecar":{"sidecar_id":"a","endpoint":"a:1","services":["orders"]}}"#,
    "\n",
    r#"{"RegisterSidecar":{"sidecar_id":"b","endpoint":"b:1","services":["mask"]}}"#,
    "\n",
    r#"{"RegisterService":{"service_id":"m1","service_type":"sink","endpoint":"m:1","#,
    r#""labels":{"conveyor-etl/registration":"7"}}}"#,
    "\n",
    r#"{"RegisterService":{"service_id":"m2","service_type":"sink","endpoint":"m:2"}}"#,
    "\n",
    r#"{"SaveServiceCheckpoint":{"service_id":"m1","checkpoint_id":"c","data":"d"}}"#,
    "\n",
    r#"{"CommitSourceOffset":{"source_id":"orders","partition":0,"offset":9}}"#,
    "\n",
    r#"{"AdvanceWatermark":{"source_id":"orders","partition":0,"position":9,"event_time":{"seconds":9}}}"#,
);
const SAMPLES: &str = include_str!("../../../../tests/router/level2.ndjson");

/// Sidecar `a` is the source of pipeline `p`, and routes to `b`.
fn placed() -> Checked {
    let mut checked = Checked::after(BEFORE);
    SAMPLES.lines().take(3).for_each(|line| checked.changes(line));
    assert_eq!(checked.state().sidecars_of("p").count(), 2);
    checked
}

#[test]
fn one_command_of_each_kind_is_applied_and_only_then_snapshots_are_at_level_2() {
    let mut checked = Checked::after(BEFORE);
    assert_eq!(checked.snapshot_level(), 1);
    for line in SAMPLES.lines() {
        let outcome = checked.apply_line(line);
        let is_applied = matches!(outcome, Outcome::Applied(_));
        assert_eq!(is_applied, !line.contains("Unused"), "{line}: {outcome:?}");
        assert_eq!(checked.snapshot_level(), 2);
    }
    let state = checked.state();
    assert_eq!(state.checkpoints, Checkpoints::default());
    assert!(state.groups.is_empty() && state.global_watermark("orders").is_none());
}

#[test]
fn snapshots_are_at_level_3_only_after_a_command_of_that_level() {
    for line in include_str!("../../../../tests/router/level3.ndjson").lines() {
        let mut checked = placed();
        checked.changes(r#"{"EnterGroup":{"service_id":"m1","group_id":"g","stage_id":"s"}}"#);
        assert_eq!(checked.snapshot_level(), 2);
        checked.changes(line);
        assert_eq!(checked.snapshot_level(), 3, "{line}");
    }
}

#[test]
fn only_the_owners_renewal_that_names_the_revocation_releases_a_partition() {
    for (wanted, next_owner) in [(r#"{"m2":[1]}"#, Some("m2")), ("{}", None)] {
        let mut checked = Checked::after(BEFORE);
        checked.changes(r#"{"EnterGroup":{"service_id":"m1","group_id":"g","stage_id":"s"}}"#);
        checked.changes(r#"{"EnterGroup":{"service_id":"m2","group_id":"g","stage_id":"s"}}"#);
        let assign = |checked: &mut Checked, assignments: &str| {
            let generation = checked.state().groups["g"].generation + 1;
            checked.changes(&format!(
                r#"{{"MovePartitions":{{"group_id":"g","assignments":{assignments},"generation":{generation}}}}}"#
            ));
            checked.state().active_us()
        };

        let [_, earlier, _, last] =
            [r#"{"m1":[1]}"#, wanted, r#"{"m1":[1]}"#, wanted].map(|assignments| assign(&mut checked, assignments));
        for (caller, told, owner) in [
            (r#""m1""#, earlier, Some("m1")),
            (r#""m2""#, last, Some("m1")),
            (r#""m1","registration_id":"6""#, last, Some("m1")),
            (r#""m1","registration_id":"7""#, last, next_owner),
        ] {
            checked.apply_line(&format!(
                r#"{{"RenewRegistration":{{"service_id":{caller},"told":{{"g":{{"1":{told}}}}}}}}}"#
            ));
            assign(&mut checked, wanted);
            assert_eq!(checked.state().partition_owner("g", 1).map(|id| &**id), owner, "{caller}");
        }

        assert!(checked.state().coordination.revocations.is_empty());
    }
}

#[test]
fn a_commit_without_a_member_needs_an_owner_once_the_group_has_an_assignment() {
    let commit = |partition, offset| {
        let fields = format!(r#""source_id":"orders","partition":{partition},"offset":{offset}"#);
        format!(r#"{{"CommitPartitionOffset":{{"group_id":"g",{fields}}}}}"#)
    };
    let mut checked = placed();
    assert_eq!(checked.rejects(&commit(2, 5)), "NotFound");
    checked.changes(r#"{"EnterGroup":{"service_id":"m1","group_id":"g","stage_id":"mask"}}"#);
    checked.changes(&commit(2, 5));
    checked.changes(SAMPLES.lines().nth(5).expect("the assignment"));
    checked.changes(&commit(1, 5));
    assert_eq!(checked.rejects(&commit(1, 4)), "Behind");
    for unowned in [2, 3] {
        assert_eq!(checked.rejects(&commit(unowned, 6)), "FenceRequired");
    }
}

#[test]
fn a_renewal_sets_the_health_and_reports_each_change_of_the_groups() {
    let mut checked = placed();
    let mut renew = |before: &str| {
        checked.changes(before);
        let renewal = r#"{"RenewService":{"service_id":"m1","health":"degraded"}}"#;
        let Outcome::Applied(CommandOutput::ServiceRenewed { groups, revision, .. }) = checked.apply_line(renewal)
        else {
            panic!("not renewed");
        };
        assert_eq!(checked.state().services["m1"].health, Health::Degraded);
        (groups.len(), revision)
    };

    let joined = renew(r#"{"EnterGroup":{"service_id":"m1","group_id":"g","stage_id":"mask"}}"#);
    let assigned = renew(SAMPLES.lines().nth(5).expect("the assignment"));
    assert!(joined.0 == 1 && joined < assigned);
    assert_eq!(renew(SAMPLES.lines().nth(6).expect("a commit")), assigned);
    assert_eq!(renew(r#"{"LeaveGroup":{"service_id":"m1","group_id":"g"}}"#), (0, 0));
}

#[test]
fn released_commands_keep_the_tables_of_a_placement_in_step() {
    let assign = r#"{"AssignPipeline":{"pipeline_id":"p","sidecar_id":"b","stages":["x"]}}"#;
    for (line, holders, keeps_placement) in [
        (r#"{"DeregisterSidecar":{"sidecar_id":"a"}}"#, 1, true),
        // Without its target the entry has no table.
        (r#"{"DeregisterSidecar":{"sidecar_id":"b"}}"#, 0, true),
        (r#"{"RegisterSidecar":{"sidecar_id":"b","endpoint":"b:1"}}"#, 0, true),
        (r#"{"DeletePipeline":{"pipeline_id":"p"}}"#, 0, true),
        (r#"{"RevokePipeline":{"pipeline_id":"p","sidecar_id":"a"}}"#, 1, false),
        (assign, 2, false),
    ] {
        let mut checked = placed();
        checked.changes(line);
        let state = checked.state();
        assert_eq!(state.sidecars_of("p").count(), holders, "{line}");
        assert_eq!(state.placement("p").is_some(), keeps_placement, "{line}");
    }

    let stale = SAMPLES.lines().nth(2).expect("the placement");
    assert_eq!(placed().rejects(stale), "VersionMismatch");
}

#[test]
fn a_change_is_confirmed_by_two_heartbeats_of_one_term_and_repeated_six_times() {
    let mut checked = placed();
    let mut counts = Vec::new();
    for term in [1, 2, 2, 3, 3, 3, 3, 3] {
        checked.term = term;
        checked.changes(r#"{"UpdateSidecarHeartbeat":{"sidecar_id":"a"}}"#);
        counts.extend(checked.state().coordination.heartbeats_since("a", "p"));
    }
    assert_eq!(counts, [1, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn a_partition_stays_with_its_owner_until_that_renews_its_lease_or_leaves() {
    for release in [
        r#"{"RenewLease":{"service_id":"m1"}}"#,
        r#"{"RenewService":{"service_id":"m1"}}"#,
        r#"{"LeaveGroup":{"service_id":"m1","group_id":"g"}}"#,
    ] {
        let mut checked = Checked::after(BEFORE);
        let spread = |checked: &mut Checked, assignments: &str| {
            let generation = checked.state().groups["g"].generation + 1;
            checked.changes(&format!(
                r#"{{"SpreadPartitions":{{"group_id":"g","assignments":{assignments},"generation":{generation}}}}}"#
            ));
            let owner = |partition| checked.state().partition_owner("g", partition).map(String::from);
            [1, 2].map(|partition| owner(partition).unwrap_or_default())
        };

        checked.changes(r#"{"EnterGroup":{"service_id":"m1","group_id":"g","stage_id":"s"}}"#);
        assert_eq!(spread(&mut checked, r#"{"m1":[1]}"#), ["m1", ""]);
        checked.changes(r#"{"EnterGroup":{"service_id":"m2","group_id":"g","stage_id":"s"}}"#);
        checked.changes(r#"{"RenewLease":{"service_id":"m1"}}"#);
        for _ in 0..2 {
            assert_eq!(spread(&mut checked, r#"{"m2":[1,2]}"#), ["m1", "m2"]);
        }

        checked.changes(release);
        assert_eq!(spread(&mut checked, r#"{"m2":[1,2]}"#), ["m2", "m2"]);
        assert!(checked.state().coordination.revocations.is_empty());
    }
}

#[test]
fn a_group_with_members_refuses_resets_and_another_stage() {
    let mut checked = Checked::after(BEFORE);
    let join = r#"{"JoinGroup":{"service_id":"m1","group_id":"g","stage_id":"s"}}"#;
    checked.changes(join);
    for line in SAMPLES.lines().skip(9).take(4).filter(|line| !line.contains("Unused")) {
        assert_eq!(checked.rejects(line), "GroupInUse");
    }
    let other_stage = r#"{"EnterGroup":{"service_id":"m1","group_id":"g","stage_id":"t"}}"#;
    assert_eq!(checked.rejects(other_stage), "StageMismatch");
}

#[test]
fn a_recreated_group_starts_above_its_earlier_generations() {
    let mut checked = Checked::after(BEFORE);
    let join = r#"{"JoinGroup":{"service_id":"m1","group_id":"g","stage_id":"s"}}"#;
    let leave = r#"{"LeaveGroup":{"service_id":"m1","group_id":"g"}}"#;
    let other_stage = r#"{"EnterGroup":{"service_id":"m1","group_id":"g","stage_id":"t"}}"#;
    for line in [join, leave, other_stage, leave, r#"{"DeleteUnusedGroups":{"groups":["g"]}}"#, join] {
        checked.changes(line);
    }
    assert_eq!(checked.state().groups["g"].generation, 5);
}

#[test]
fn unused_groups_make_room_for_a_new_one() {
    let mut machine = machine_after(&[RouterCommand::register_service("m", "sink", "e")]);
    let mut apply = |line: &str, group: usize| {
        let line = line.replace('#', &group.to_string());
        let command = json::parse_line(&line).expect("parses").expect("one");
        apply(&mut machine, command.command).into_result().is_ok()
    };
    let enter = r#"{"EnterGroup":{"service_id":"m","group_id":"g#","stage_id":"s"}}"#;
    assert!((0..limits::MAX_GROUPS).all(|group| apply(enter, group)));
    assert!(!apply(enter, limits::MAX_GROUPS));
    assert!(apply(r#"{"LeaveGroup":{"service_id":"m","group_id":"g#"}}"#, 7));
    assert!(apply(enter, limits::MAX_GROUPS));
    assert!(!machine.state().groups.contains_key("g7"));
}

#[test]
fn only_the_current_registration_is_ended() {
    let mut checked = Checked::after(BEFORE);
    checked.apply_line(r#"{"EndRegistration":{"service_id":"m1","registration_id":"6"}}"#);
    assert!(checked.state().services.contains_key("m1"));
    checked.changes(r#"{"EndRegistration":{"service_id":"m1","registration_id":"7"}}"#);
    assert!(!checked.state().services.contains_key("m1"));
}

#[test]
fn progress_is_set_back_deleted_and_made_again_in_any_order() {
    let lines = [
        r#"{"CommitSourceOffset":{"source_id":"s@","partition":#,"offset":%,"rewind":true}}"#,
        r#"{"DeleteSourceOffsets":{"source_id":"s@","partition":#}}"#,
        r#"{"AdvanceWatermark":{"source_id":"s@","partition":#,"position":%,"event_time":{"seconds":%}}}"#,
        concat!(
            r#"{"AdvanceWatermark":{"source_id":"s@","partition":#,"position":%,"#,
            r#""event_time":{"seconds":%},"rewind":true}}"#,
        ),
        r#"{"DeleteWatermarks":{"source_id":"s@","partition":#}}"#,
        r#"{"DeleteWatermarks":{"source_id":"s@"}}"#,
        r#"{"EnterGroup":{"service_id":"m1","group_id":"g@","stage_id":"s"}}"#,
        r#"{"LeaveGroup":{"service_id":"m1","group_id":"g@"}}"#,
        r#"{"CommitGroupOffset":{"group_id":"g@","source_id":"s@","partition":#,"offset":%}}"#,
        r##"{"ResetGroupOffsets":{"group_id":"g@","offsets":{"s@":{"#":%}}}}"##,
        r#"{"DeleteGroupOffsets":{"group_id":"g@","source_id":"s@"}}"#,
        r#"{"DeleteGroup":{"group_id":"g@"}}"#,
    ];

    let (mut checked, mut applied) = (Checked::after(BEFORE), [0; 12]);
    for step in 0..1500_u64 {
        let draw = |salt: u8, below| xxhash_rust::xxh3::xxh3_64(&[&step.to_le_bytes()[..], &[salt]].concat()) % below;
        let nth = draw(0, lines.len() as u64) as usize;
        let line = lines[nth].replace('@', &draw(1, 2).to_string()).replace('#', &draw(2, 3).to_string());
        let outcome = checked.apply_line(&line.replace('%', &draw(3, 9).to_string()));
        applied[nth] += usize::from(matches!(outcome, Outcome::Applied(_)));
        if by_tier(step >= 300, false) && applied.iter().all(|count| *count > 5) {
            break;
        }
    }

    assert!(applied.iter().all(|count| *count > 5), "{applied:?}");
}
