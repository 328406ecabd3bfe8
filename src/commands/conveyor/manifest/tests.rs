use std::assert_matches;
use std::fs;

use super::*;
use crate::proto::conveyor_etl::router::PipelineConfig;

const ORDERS: &str = "apiVersion: conveyor.etl/v1
kind: Pipeline
metadata:
  name: orders
spec:
  source: kafka
  steps:
    - mask
  sink: archive
";

fn read(text: &str) -> Result<Manifests, String> {
    let mut all = Manifests::default();
    all.add_text(text).map_err(|failure| failure.to_string()).map(|()| all)
}

fn only(text: &str) -> PipelineConfig {
    let mut all = read(text).expect("valid").pipelines;
    assert_eq!(all.len(), 1, "{text}");
    all.pop_first().expect("one").1
}

#[test]
fn a_resource_gets_the_ids_that_the_operator_gives_it() {
    let config = only(ORDERS);
    assert_eq!((&*config.id, config.enabled), ("default/orders", true));
    let names = config.stages.iter().map(|stage| &stage.name);
    assert!(names.eq(["kafka", "mask", "archive"]));
    let edges = config.edges.iter().map(|edge| [&edge.from_stage, &edge.to_stage]);
    assert!(edges.eq([["orders-source", "orders-transform-0"], ["orders-transform-0", "orders-sink"]]));
}

#[test]
fn other_forms_of_a_manifest_give_the_same_pipeline() {
    let json = r#"{"kind": "Pipeline", "metadata": {"name": "orders", "uid": "1"}, "status": {},
        "spec": {"source": "kafka", "steps": ["mask"], "sink": "archive", "dlq": null}}"#;
    let source = "apiVersion: conveyor.router/v1\nkind: Source\nspec:\n  grpc: {endpoint: a}\n";
    let foreign = "apiVersion: tekton.dev/v1\nkind: Pipeline\nspec:\n  source: {git: a}\n";

    for text in [
        format!("---\n# A comment.\n---\n{ORDERS}---\n"),
        format!("{source}---\n\u{feff}{ORDERS}...\n---\n{foreign}"),
        format!("{ORDERS}---\n{ORDERS}"),
        format!("{ORDERS}  enabled: Yes\n  dlq:\n    sink: errors\n"),
        ORDERS.replace("Pipeline", "pipeline"),
        ORDERS.replace("orders", "orders\n  namespace:\n  labels:"),
        format!("{source}\n# pipeline.yaml\n{ORDERS}"),
        format!("{ORDERS}  dlq: {{enabled: true, backoffMs: 5}}\n"),
        format!("{source}---\n{ORDERS}").replace("kind: ", "kind: Etl"),
        format!("{json}\n{}", json.replace("\"1\"", r#""\ud83d\ude00""#)),
        format!("kind: PipelineList\nitems: [{}]", json.replace(r#""kind": "Pipeline","#, "")),
        format!("kind: List\nitems: [{json}, {{kind: Sink, spec: {{sink: [1], sink: !x {{a: 2}}}}}}]"),
        json.replace("        ", "\t"),
        format!(
            r#"{{"apiVersion": "v1", "kind": "List", "items": [{json}, {{"kind": "Sink", "spec": {{"grpc": {{}}}}}}]}}"#
        ),
    ] {
        assert_eq!(only(&text), only(ORDERS), "{text}");
    }

    for off in ["false", "no", "Off", "\"false\""] {
        assert!(!only(&format!("{ORDERS}  enabled: {off}\n")).enabled);
    }
}

#[test]
fn merge_keys_apply_as_in_kubectl() {
    let text = "kind: List
items:
- &first
  kind: Pipeline
  metadata: &names {name: a, namespace: shop, labels: &labels {version: 1.10}}
  spec: &a {source: read, steps: [mask], sink: write}
- <<: *first
  metadata: {<<: *names, name: b, labels: {<<: *labels, team: data}}
  spec: &b {<<: *a, sink: lake}
- {<<: *first, metadata: {<<: *names, name: c}, spec: {<<: [{source: tail}, *b]}}
- {<<: *first, metadata: {<<: *names, name: d}, spec: {sink: lake, <<: *a}}
";
    let all = read(text).expect("valid").pipelines;

    let stages = |id: &str| Vec::from_iter(all[id].stages.iter().map(|stage| &*stage.name));
    assert_eq!(stages("shop/b"), ["read", "mask", "lake"]);
    assert_eq!(stages("shop/c"), ["tail", "mask", "lake"]);
    assert_eq!(stages("shop/d"), ["read", "mask", "write"]);
    assert!(all["shop/b"].metadata.values().eq(["data", "1.10"]));
}

#[test]
fn doubtful_input_gets_one_warning() {
    let warnings = |from, to: &str| read(&ORDERS.replace(from, to)).expect(to).warnings;
    assert!(warnings("mask", "shared/mask.v2").is_empty());
    assert!(warnings("orders", "a\n  labels: {a.io/B_c: D.e, f: }").is_empty());
    for (from, to, cause) in [
        ("orders", "My_Orders", "the name \"My_Orders\""),
        ("orders", &"a".repeat(254), "at most 253"),
        ("orders", "a\n  namespace: a.b", "the namespace \"a.b\""),
        ("orders", "a\n  labels: {team: a b}", "the label"),
        ("orders", "2024", "2024 without quotes"),
        ("mask", "mask-", "the name \"mask-\""),
        ("archive", "a\n  dlq: {enabled: no}", "itself is enabled"),
        ("archive", "a\n  dlq: {retries: 1}", "\"retries\""),
        ("archive", "a\n  <<: {sink: b}", "put << first"),
        ("archive\n", &format!("archive\n{ORDERS}"), "lines of ---"),
    ] {
        let said = warnings(from, to);
        assert_matches!(&said[..], [one] if one.contains(cause), "{said:?}");
    }
}

#[test]
fn names_and_labels_stay_as_typed() {
    let text = ORDERS.replace("orders", "007\n  labels: {version: 1.10, live: true}");
    let config = only(&text.replace("mask", "1e3"));
    assert_eq!((&*config.id, &*config.stages[1].name), ("default/007", "1e3"));
    assert!(config.metadata.values().eq(["true", "1.10"]));
}

#[test]
fn a_mistake_is_refused_with_its_cause() {
    let dlq = "archive\n  dlq:\n    sink: errors\n    steps: [a]";
    let doubled = (0..30).map(|level| format!("\n    - &a{} [*a{level}, *a{level}]", level + 1));
    let bomb = format!("\n    - &a0 x{}", String::from_iter(doubled));
    for (from, to, cause) in [
        ("steps", "step", "unknown field \"step\" in spec"),
        ("  sink", "sink", "unknown field \"sink\" at the top level"),
        ("orders", "orders\n  namspace: a", "\"namspace\" in metadata"),
        ("archive", dlq, "\"steps\" in spec.dlq"),
        ("  sink: archive\n", "", "spec.sink is missing"),
        ("- mask", "-", "an item of spec.steps is missing"),
        ("\n    - mask", " mask", "spec.steps must be a list"),
        ("Pipeline", "Pipline", "no kind \"Pipline\""),
        ("kind: Pipeline\n", "", "kind is missing"),
        ("apiVersion", "```yaml\napiVersion", "remove the lines"),
        ("  name", "\tname", "indent with spaces"),
        ("  sink", "\u{a0}\u{a0}sink", "U+00A0"),
        ("apiVersion: ", "apiVersion:\u{a0}", "above has U+00A0"),
        ("apiVersion", "// Orders.\napiVersion", "with #"),
        ("orders", "{{ .Values.name }}", "render it first"),
        ("archive", "archive\n  enabled: maybe", "true or false"),
        ("archive\n", "archive\nkind: Sink", "a line of ---"),
        ("archive", "archive\n  steps: []", "duplicate field \"steps\""),
        ("archive", "archive\n  <<: {stepz: [a]}", "\"stepz\" in spec"),
        ("archive", "archive\n  <<: shared", "<<: *ANCHOR"),
        ("archive", "&a [*a]", "within its own anchor"),
        ("archive", &bomb, "aliases repeat more than"),
        ("archive\n", &format!("s3\n---\n{ORDERS}"), "defined twice"),
    ] {
        let why = read(&ORDERS.replace(from, to)).err().expect(cause);
        assert!(why.contains(cause), "{cause}: {why}");
    }
}

#[test]
fn directories_are_read_without_hidden_and_other_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let below = dir.path().join("pipelines");
    fs::create_dir(&below).expect("a directory");
    let windows = format!("\u{feff}{}", ORDERS.replace('\n', "\r\n"));
    let windows: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(below.join("Orders.YML"), windows).expect("written");
    for name in ["._orders.yaml", "README.md"] {
        fs::write(below.join(name), "[").expect("written");
    }

    let read = |recursive| Manifests::read(&[dir.path().into()], recursive, Some("shop".into()));
    let why = read(false).err().expect("no pipeline").to_string();
    assert!(why.contains("-R"), "{why}");
    assert!(read(true).expect("valid").pipelines.keys().eq(["shop/orders"]));

    let elsewhere = ORDERS.replace("orders", "orders\n  namespace: bank");
    fs::write(below.join("bank.yaml"), elsewhere).expect("written");
    let why = read(true).err().expect("another namespace").to_string();
    assert!(why.contains("bank.yaml: document 1: pipeline bank/orders is not in"), "{why}");
}
