//! The fields of commands in JSON, with their alternative names.

use std::collections::BTreeMap;

use serde_json::Value;

use super::fields::{Fields, bytes, event_time, narrow, partitions, seconds, string, unsigned};
use crate::router::limits::DEFAULT_LEASE_MS;
use crate::router::{EventTime, LocalService, Placement, Replica, SourceWatermark, StageAssignment, StageTarget};

const SECONDS: &str = "seconds since 1970, or a time as in \"2026-01-01T00:00:00Z\"";
const TIME: &str = "{\"seconds\":1767225600,\"nanos\":0}, or a time as in \"2026-01-01T00:00:00Z\"";
const BYTES: &str = "a string, \"base64:...\", an array of bytes, or an object";

/// The type of a command's field. Its name tells whether it may be missing.
pub(in crate::router) trait Parse {
    fn parse(fields: &mut Fields, name: &'static str) -> Self;
}

macro_rules! parse {
    ($($type:ty: |$fields:ident, $name:ident| $value:expr;)*) => {$(
        impl Parse for $type {
            fn parse($fields: &mut Fields, $name: &'static str) -> Self {
                $value
            }
        }
    )*};
}

parse! {
    String: |f, name| match name {
        "name" | "service_name" | "pod_name" | "namespace" => f.string_or_empty(name),
        "service_type" => service_type(f.string(name)),
        _ => f.string(name),
    };
    u32: |f, name| match Option::<u32>::parse(f, name) {
        None if name == "lease_ms" => DEFAULT_LEASE_MS,
        value => f.required(name, value),
    };
    u64: |f, name| if name == "timestamp" {
        f.optional(&[name], SECONDS, seconds).unwrap_or(0)
    } else {
        let value = Option::<u64>::parse(f, name);
        f.required(name, value)
    };
    bool: |f, name| f.flag(name);
    Vec<u8>: |f, name| f.optional(&[name], BYTES, bytes).unwrap_or_default();
    Option<String>: |f, name| f.optional_string(name);
    Box<Placement>: |f, name| f.nested(name);
    Vec<Replica>: |f, name| f.nested(name);
    Option<u32>: |f, name| f.optional(&[name], "a whole number from 0 to 4294967295", |value| narrow(&value));
    Option<u64>: |f, name| f.optional(&[name], "a whole number from 0 on", |value| unsigned(&value));
    Option<EventTime>: |f, name| f.optional(&[name], TIME, event_time);
    Vec<String>: |f, name| f.optional(&[name], "an array of strings", strings).unwrap_or_default();
    Vec<StageAssignment>: |f, name| f.objects(&[name, "stage_assignments"], "stage_id", stage);
    Vec<LocalService>: |f, name| f.objects(&[name, "local_services"], "service_name", local_service);
    BTreeMap<String, String>: |f, name| f.map(name, "an object of strings", |_, value| string(value));
    BTreeMap<String, Vec<u32>>: |f, name| {
        f.require(name, true);
        f.map(name, "an object of arrays of partitions by service", |_, value| {
            value.as_array()?.iter().map(narrow).collect()
        })
    };
    BTreeMap<String, BTreeMap<u32, u64>>: |f, name| {
        if name == "offsets" {
            f.require(name, true);
        }
        source_offsets(f, name)
    };
    BTreeMap<u32, u64>: |f, name| {
        f.optional(&[name], "an object of offsets by partition", offsets).unwrap_or_default()
    };
    BTreeMap<u32, SourceWatermark>: |f, name| {
        let what = "an object of {\"position\":...,\"event_time\":...} by partition";
        f.optional(&[name], what, |value| partitions(value, watermark)).unwrap_or_default()
    };
}

fn local_service(f: &mut Fields) -> LocalService {
    LocalService {
        service_name: f.string("service_name"),
        service_type: service_type(f.string_or_empty("service_type")),
        local_endpoint: f.string_or_empty("local_endpoint"),
    }
}

/// Accepts names of the form `SERVICE_TYPE_SOURCE`.
fn service_type(stated: String) -> String {
    match stated.strip_prefix("SERVICE_TYPE_") {
        Some("UNSPECIFIED") => "unknown".into(),
        Some(kind) => kind.to_ascii_lowercase(),
        None => stated,
    }
}

fn stage(f: &mut Fields) -> StageAssignment {
    let what = "{\"Local\":{\"endpoint\":...}} or {\"Remote\":{\"sidecar_id\":...,\"endpoint\":...}}";
    StageAssignment {
        stage_id: f.string("stage_id"),
        target: f.variant("target", what, |name, f| match name {
            "Local" => Some(StageTarget::Local { endpoint: f.string_or_empty("endpoint") }),
            "Remote" => {
                Some(StageTarget::Remote { sidecar_id: f.string("sidecar_id"), endpoint: f.string("endpoint") })
            }
            _ => None,
        }),
    }
}

fn watermark(value: Value) -> Option<SourceWatermark> {
    let Value::Object(mut object) = value else {
        return None;
    };
    let position = unsigned(&object.remove("position")?)?;
    let event_time = match object.remove("event_time") {
        None | Some(Value::Null) => None,
        Some(value) => Some(event_time(value)?),
    };
    object.is_empty().then_some(SourceWatermark { position, event_time })
}

/// Offsets by source and partition, nested or flat: `"orders:3": 9`, split at the last colon.
fn source_offsets(f: &mut Fields, name: &'static str) -> BTreeMap<String, BTreeMap<u32, u64>> {
    let what = "an object of offsets by source and partition";
    let flat = f.map(name, what, |key, value| match value {
        Value::Object(_) => Some((key.to_owned(), offsets(value)?)),
        _ => {
            let (source, partition) = key.rsplit_once(':')?;
            let offset = (partition.parse().ok()?, unsigned(&value)?);
            Some((source.to_owned(), BTreeMap::from([offset])))
        }
    });

    let mut all: BTreeMap<String, BTreeMap<u32, u64>> = BTreeMap::new();
    for (source, offsets) in flat.into_values() {
        all.entry(source).or_default().extend(offsets);
    }
    all
}

fn offsets(value: Value) -> Option<BTreeMap<u32, u64>> {
    partitions(value, |value| unsigned(&value))
}

fn strings(value: Value) -> Option<Vec<String>> {
    serde_json::from_value(value).ok()
}
