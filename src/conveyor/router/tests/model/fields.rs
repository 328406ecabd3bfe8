//! One command of each kind with one field changed, for each of its fields: random commands seldom differ so little.

use serde_json::{Value, json};

use super::draw::Step;
use super::{run, shape, *};

/// The sample's JSON with each of its texts or numbers replaced, keys of maps too; and the path to it.
fn variants(value: &Value, change: &dyn Fn(&Value) -> Option<Value>) -> Vec<(String, Value)> {
    let mut all = Vec::new();
    let inner: Vec<(String, &Value)> = match value {
        Value::Array(items) => (0..).map(|nth: u32| nth.to_string()).zip(items).collect(),
        Value::Object(fields) => fields.iter().map(|(key, field)| (key.clone(), field)).collect(),
        leaf => return Vec::from_iter(change(leaf).map(|new| (String::new(), new))),
    };

    for (key, old) in inner {
        let is_map = ["labels", "health", "assignments", "offsets", "source_offsets"];
        let first = old.as_object().and_then(|map| map.keys().next());
        let first = first.filter(|name| is_map.contains(&&*key) && name.parse::<u32>().is_err());
        let renamed = first.and_then(|name| {
            let new = change(&json!(name))?;
            Some(("/key".to_owned(), json!({ new.as_str()?: old[name] })))
        });

        for (path, new) in variants(old, change).into_iter().chain(renamed) {
            let mut whole = value.clone();
            match key.parse::<usize>() {
                Ok(nth) if whole.is_array() => whole[nth] = new,
                _ => whole[&key] = new,
            }
            all.push((format!("/{key}{path}"), whole));
        }
    }
    all
}

fn printed(command: &RouterCommand) -> Value {
    serde_json::to_value(command).expect("prints")
}

#[test]
fn a_command_that_differs_from_the_one_before_in_one_field_follows_the_rules() {
    let other = |old: &Value| match old {
        Value::String(word) if word.parse::<Health>().is_ok() => Some(json!("unknown")),
        Value::String(text) => Some(json!(format!("{text}1"))),
        number => Some(json!(number.as_u64()? + 1)),
    };
    let samples = samples();
    for (nth, sample) in samples.iter().enumerate().skip(1) {
        let variants = variants(&printed(sample), &other).into_iter();
        let pairs = variants.flat_map(|(_, variant)| [sample.clone(), json::unchecked(variant)]);
        let steps: Vec<_> = pairs.map(|command| Step::Apply(1000, command)).collect();
        if let Err(why) = run::check_after(&samples[..nth], &steps) {
            panic!("{}, {why}", sample.name());
        }
    }
}

#[test]
fn every_text_of_every_command_is_checked_up_to_its_limit() {
    let lengths = [0, 64, 65, 128, 129, 512, 513, 1024, 1025];
    let odd = ["a\u{1f}", "a\u{7f}", "A ~"].map(String::from);
    for text in lengths.map(|len| "x".repeat(len)).into_iter().chain(odd) {
        for sample in samples().iter().skip(1) {
            for (path, variant) in variants(&printed(sample), &|old| old.as_str().map(|_| json!(text))) {
                let command = json::unchecked(variant);
                let mut found = command.check();
                if let Err(Rejection::Invalid { why, .. }) = &mut found {
                    why.clear();
                }
                assert_eq!(found, shape::check(&command), "{path}: {text:?}");
            }
        }
    }
}

#[test]
fn lists_are_valid_up_to_their_limits() {
    for (name, field, limit, value) in [
        ("RegisterService", "labels", 64, json!("")),
        ("RegisterSidecar", "services", 256, Value::Null),
        ("UpdateSidecarHeartbeat", "health", 256, json!("healthy")),
        ("AssignPipeline", "stages", 256, Value::Null),
        ("AssignPartitions", "assignments", 4096, json!([])),
        ("ExpireLeases", "sidecars", 1000, Value::Null),
    ] {
        let sample = samples().into_iter().find(|sample| sample.name() == name);
        let mut whole = printed(&sample.expect("one of each kind"));
        for count in [limit, limit + 1] {
            let ids = (0..count).map(|nth| nth.to_string());
            whole[name][field] = match &value {
                Value::Null => ids.collect(),
                value => ids.map(|id| (id, value.clone())).collect(),
            };
            let valid = json::unchecked(whole.clone()).check().is_ok();
            assert_eq!(valid, count == limit, "{count} {field}");
        }
    }
}

#[test]
fn look_alikes_are_refused_in_all_names_of_new_records_and_in_no_others() {
    let spaced = |old: &Value| Some(json!(format!("{} ", old.as_str()?)));
    let mut refused = Vec::new();
    for sample in samples().iter().skip(1) {
        let variants = variants(&printed(sample), &spaced).into_iter();
        let errors = variants.filter_map(|(_, variant)| json::unchecked(variant).validate_names().err());
        let mut fields: Vec<_> = errors.map(|error| error.field).collect();
        fields.sort();
        refused.extend((!fields.is_empty()).then(|| format!("{} {}", sample.name(), fields.join(" "))));
    }

    let expected = [
        "RegisterSidecar endpoint local_endpoint namespace pod_name service_name service_type sidecar_id",
        "RegisterService endpoint group_id service_id service_name service_type",
        "CreatePipeline pipeline_id",
        "AssignPipeline endpoint endpoint pipeline_id sidecar_id stage_id stage_id",
        "JoinGroup group_id stage_id",
        "CommitSourceOffset source_id",
        "AdvanceWatermark source_id",
        "CommitGroupOffset source_id",
        "CommitGroupOffsets offsets",
        "ReportSource source_id",
        "SaveServiceCheckpoint checkpoint_id service_id source_offsets",
    ];
    assert_eq!(refused, expected);
}

#[cfg(feature = "grpc")]
#[test]
fn a_look_alike_may_be_used_once_it_has_a_record_of_any_kind() {
    let odd = |sample: &RouterCommand| {
        let line = printed(sample).to_string().replace("\"orders\"", "\"orders \"");
        json::unchecked(serde_json::from_str(&line).expect("JSON"))
    };
    let samples = samples();
    // The registrations, the join, and all commands on progress, which only need the records before them.
    for nth in [1, 2, 10, 12, 13, 14, 15, 16, 17] {
        let (mut machine, command) = (machine_after(&samples[..nth.min(12)]), odd(&samples[nth]));
        assert!(!machine.state().has_record_of(&command), "{command:?}");
        apply(&mut machine, command.clone());
        assert!(machine.state().has_record_of(&command), "{command:?}");
    }
}
