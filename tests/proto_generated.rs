//! The committed code under `src/proto` matches `proto/`. A program of its own, since it does not use the crate.
//!
//! `UPDATE_PROTO=1 cargo test --no-default-features --test proto_generated` rewrites the code.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use protox::prost::Message;
use protox::prost_reflect::DescriptorPool;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use tonic_prost_build::Builder;

const BYTES_AS_TEXT: &str = "#[serde(serialize_with = \"super::bytes_as_text\")]";
const CERTAINTY_AS_WORD: &str = "#[serde(serialize_with = \"super::certainty_as_word\")]";
const ROLE_AS_WORD: &str = "#[serde(serialize_with = \"super::role_as_word\")]";
const LINK_STATE_AS_WORD: &str = "#[serde(serialize_with = \"super::link_state_as_word\")]";
const STANDING_AS_WORD: &str = "#[serde(serialize_with = \"super::standing_as_word\")]";

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn protos(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("proto directory") {
        let path = entry.expect("directory entry").path();
        if path.is_dir() {
            protos(&path, found);
        } else if path.extension().is_some_and(|ext| ext == "proto") {
            found.push(path);
        }
    }
}

/// Descriptors of the protos in a directory below `proto/`.
fn descriptors(dir: &str) -> FileDescriptorSet {
    let mut files = Vec::new();
    protos(&root().join("proto").join(dir), &mut files);
    files.sort();
    protox::compile(&files, [root().join("proto")]).expect("protos compile")
}

/// The files generated from the descriptors, by name, and the descriptors themselves.
fn generate(descriptors: FileDescriptorSet, builder: Builder) -> BTreeMap<String, Vec<u8>> {
    let out = tempfile::tempdir().expect("temporary directory");
    // Names make the typed error details of `google.rpc.Status` possible.
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    builder
        .out_dir(out.path())
        .btree_map(".")
        // The crate brings its own TLS, so `connect(address)` without any would be a trap.
        .build_transport(false)
        .emit_rerun_if_changed(false)
        .compile_fds_with_config(descriptors.clone(), config)
        .expect("code generation");
    let read = |file: io::Result<fs::DirEntry>| {
        let path = file.expect("directory entry").path();
        let name = path.file_name().expect("a name").to_string_lossy();
        (name.into_owned(), fs::read(&path).expect("generated code"))
    };
    let files = fs::read_dir(out.path()).expect("generated files").map(read);

    // A node has either the service `Machine` or `Router`, `Fleet` only with Conveyor's services, and
    // reflection lists what it has.
    let mut sets = BTreeMap::<_, FileDescriptorSet>::new();
    for mut file in descriptors.file {
        file.source_code_info = None;
        let set = match file.name().rsplit('/').next() {
            Some("machine.proto" | "streams.proto") => "machine.bin",
            Some("fleet.proto") => "fleet.bin",
            _ => "descriptors.bin",
        };
        sets.entry(set.to_owned()).or_default().file.push(file);
    }
    let sets = sets.into_iter().map(|(name, set)| (name, set.encode_to_vec()));
    files.chain(sets).collect()
}

/// Compares the files with those in a directory, or replaces these.
fn compare(dir: &str, files: BTreeMap<String, Vec<u8>>) {
    for (name, generated) in files {
        let path = root().join(dir).join(&name);
        if std::env::var_os("UPDATE_PROTO").is_some() {
            fs::write(&path, &generated).expect("written");
        }
        let is_current = fs::read(&path).is_ok_and(|committed| committed == generated);
        let hint = "run UPDATE_PROTO=1 cargo test --no-default-features --test proto_generated";
        assert!(is_current, "{dir}/{name} is stale: {hint}");
    }
}

#[test]
fn proto_code_is_current() {
    let builder = tonic_prost_build::configure()
        .type_attribute(".", "#[derive(serde::Serialize)]")
        .field_attribute(".conveyor.raft.v1.PipelineRecord.config", BYTES_AS_TEXT)
        .field_attribute(".conveyor.raft.v1.CheckpointRecord.data", BYTES_AS_TEXT)
        .field_attribute(".conveyor.raft.v1.StatusResponse.role", ROLE_AS_WORD)
        .field_attribute(".conveyor.raft.v1.PeerLink.state", LINK_STATE_AS_WORD)
        .field_attribute(".conveyor.raft.v1.Member.standing", STANDING_AS_WORD)
        .field_attribute(".conveyor.raft.v1.Rejected.certainty", CERTAINTY_AS_WORD)
        // Of its fields a command sets few: most of half a kilobyte would be moved about for nothing.
        .boxed(".conveyor.raft.v1.ProposeResponse.answer")
        .client_mod_attribute(".", "#[cfg(feature = \"client\")]")
        .server_mod_attribute(".", "#[cfg(feature = \"grpc\")]");
    compare("src/proto", generate(descriptors("conveyor"), builder));
}

#[test]
fn proto_code_of_conveyor_is_current() {
    let files = generate(descriptors("conveyor_etl"), tonic_prost_build::configure());
    let short = |(name, file): (String, _)| {
        let name = name.strip_prefix("conveyor_etl.").unwrap_or(&name);
        (name.to_owned(), file)
    };
    compare("src/proto/conveyor_etl", files.into_iter().map(short).collect());
}

/// Deployed programs of Conveyor rest on these names and numbers, so they never change.
#[test]
fn conveyors_names_and_numbers_are_kept() {
    let pool = DescriptorPool::from_file_descriptor_set(descriptors("conveyor_etl"));
    let pool = pool.expect("descriptors");
    let ours = |name: &str| name.starts_with("conveyor_etl.");
    let mut lines = BTreeSet::new();
    for message in pool.all_messages().filter(|message| ours(message.full_name())) {
        let (name, fields) = (message.full_name(), message.fields());
        // Fields from 100 on are ours, and Conveyor's programs skip them.
        lines.extend(fields.filter(|field| field.number() < 100).map(|field| {
            let (number, kind) = (field.number(), field.kind());
            let oneof = field.containing_oneof().map(|oneof| oneof.name().to_owned());
            let (count, name_of) = (field.cardinality(), field.name());
            format!("{name} {number} {name_of}: {count:?} {kind:?} {oneof:?}")
        }));
    }
    for each in pool.all_enums().filter(|enumeration| ours(enumeration.full_name())) {
        let (name, values) = (each.full_name(), each.values());
        lines.extend(values.map(|value| format!("{name} {} {}", value.number(), value.name())));
    }
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let (input, output) = (method.input(), method.output());
        let streams = (method.is_client_streaming(), method.is_server_streaming());
        let name = method.full_name();
        lines.insert(format!("{name} {} {} {streams:?}", input.full_name(), output.full_name()));
    }
    let kept = fs::read_to_string(root().join("tests/conveyor/names.txt")).expect("kept names");
    let kept: BTreeSet<_> = kept.lines().map(str::to_owned).collect();
    let changed: Vec<_> = kept.symmetric_difference(&lines).collect();
    assert!(changed.is_empty(), "missing, changed or new: {changed:#?}");
}
