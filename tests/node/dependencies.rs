//! The dependencies that each set of features builds.

use std::collections::BTreeSet;
use std::process::Command;

/// The lines of `cargo tree`, with the flags of a clone.
fn lines(args: &[&str]) -> BTreeSet<String> {
    // Offline and locked: what builds the tests has fetched all of them.
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--prefix", "none", "--package", "conveyor-raft"])
        .args(args)
        .env_remove("RUSTFLAGS")
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "cargo tree failed: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("package names are text");
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// Names of the packages in the tree of normal dependencies.
fn tree(features: &[&str]) -> BTreeSet<String> {
    let lines = lines(&[&["--edges", "normal"], features].concat());
    lines.iter().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

/// One more feature of one dependency would build the whole library a second time.
#[test]
fn cargo_run_and_cargo_test_share_their_build_of_the_library() {
    let with_features = |edges| lines(&["--edges", edges, "--format", "{p} {f}"]);
    let (run, test) = (with_features("normal,build"), with_features("normal,build,dev"));
    let differing: Vec<_> = run.difference(&test).collect();
    assert!(differing.is_empty(), "give these the tests' features under `conveyor_clone` in Cargo.toml: {differing:?}");
}

#[test]
fn without_default_features_clap_and_tonic_are_not_built() {
    let bare = tree(&["--no-default-features"]);
    for unwanted in ["clap", "tonic", "hyper", "h2", "tracing-subscriber"] {
        assert!(!bare.contains(unwanted), "{unwanted} is in {bare:?}");
    }
    // What cannot be missing: the tree that was looked at is the right one.
    assert!(bare.contains("quinn") && bare.contains("rustls"), "{bare:?}");
}

#[test]
fn the_client_feature_builds_no_server() {
    let client = tree(&["--no-default-features", "--features", "client"]);
    for unwanted in ["clap", "axum", "tonic-health", "tonic-reflection"] {
        assert!(!client.contains(unwanted), "{unwanted} is in {client:?}");
    }
    assert!(client.contains("tonic") && client.contains("hyper"), "{client:?}");
}

#[test]
fn the_default_features_build_both() {
    let whole = tree(&[]);
    assert!(whole.contains("clap") && whole.contains("tonic"), "{whole:?}");
}

#[test]
fn no_second_tls_provider_is_built() {
    let all = tree(&["--all-features"]);
    for unwanted in ["ring", "openssl-sys", "native-tls"] {
        assert!(!all.contains(unwanted), "{unwanted} is in {all:?}");
    }
}
