//! Services, methods and messages have what they had as released, under the same numbers.

use std::fs;
use std::path::Path;

use prost_reflect::{DescriptorPool, FieldDescriptor, MessageDescriptor, MethodDescriptor};

use crate::told::promised;

/// The files of descriptors: as the newest release had them, and as they are below `src/proto`.
const DESCRIPTORS: [(&str, &str); 4] = [
    ("descriptors.bin", "descriptors.bin"),
    ("fleet.bin", "fleet.bin"),
    ("machine.bin", "machine.bin"),
    ("conveyor_etl.bin", "conveyor_etl/descriptors.bin"),
];

fn method(of: &MethodDescriptor) -> [String; 4] {
    [
        of.input().full_name().to_owned(),
        of.output().full_name().to_owned(),
        of.is_client_streaming().to_string(),
        of.is_server_streaming().to_string(),
    ]
}

fn field(of: &FieldDescriptor) -> String {
    let (name, kind, cardinality) = (of.name(), of.kind(), of.cardinality());
    let oneof = of.containing_oneof().map(|one| one.name().to_owned());
    let presence = of.supports_presence();
    format!("{name} {kind:?} {cardinality:?} {oneof:?} {presence}")
}

fn missing_fields(old: &MessageDescriptor, new: &DescriptorPool, missing: &mut Vec<String>) {
    let name = old.full_name();
    let Some(new) = new.get_message_by_name(name) else {
        missing.push(name.to_owned());
        return;
    };
    for old in old.fields() {
        let now = new.get_field(old.number()).map(|new| field(&new));
        if now.as_ref() != Some(&field(&old)) {
            missing.push(format!("{name} {}: {}, now {now:?}", old.number(), field(&old)));
        }
    }
}

#[test]
fn released_calls_and_messages_are_there() {
    let today = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/proto");
    let (mut old, mut new) = (DescriptorPool::new(), DescriptorPool::new());
    for (kept, now) in DESCRIPTORS {
        for (pool, path) in [(&mut old, promised(kept)), (&mut new, today.join(now))] {
            let bytes = fs::read(path).expect("a file");
            pool.decode_file_descriptor_set(&*bytes).expect("descriptors");
        }
    }
    assert!(old.services().count() > 0);
    compare(&old, &new);
}

fn compare(old: &DescriptorPool, new: &DescriptorPool) {
    let mut missing = Vec::new();
    for service in old.services() {
        let now = new.get_service_by_name(service.full_name());
        for old in service.methods() {
            let mut all = now.iter().flat_map(|service| service.methods());
            let same = all.any(|new| new.name() == old.name() && method(&new) == method(&old));
            if !same {
                missing.push(old.full_name().to_owned());
            }
        }
    }
    old.all_messages().for_each(|message| missing_fields(&message, new, &mut missing));
    for old in old.all_enums() {
        let now = new.get_enum_by_name(old.full_name());
        for value in old.values() {
            let same = now.as_ref().and_then(|now| now.get_value(value.number()));
            if same.is_none_or(|same| same.name() != value.name()) {
                missing.push(value.full_name().to_owned());
            }
        }
    }
    assert!(missing.is_empty(), "missing or changed:\n{}", missing.join("\n"));
}
