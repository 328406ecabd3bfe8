//! `conveyor-raft certs init`, and the help of the program.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::common::processes::{certs_init, run, stderr, stdout};

#[test]
fn certs_init_runs_once_and_makes_keys_readable_by_their_owner_only() {
    let dir = tempfile::tempdir().expect("directory");
    let certs = dir.path().join("certs");
    certs_init(&certs, &[1, 2, 3]);
    let mut keys = 0;
    for folder in [".", "node-1", "node-2", "node-3", "clients"] {
        for entry in fs::read_dir(certs.join(folder)).expect("directory") {
            let path = entry.expect("entry").path();
            if path.extension().is_some_and(|ext| ext == "key") {
                let mode = fs::metadata(&path).expect("metadata").permissions().mode();
                assert_eq!(mode & 0o777, 0o600, "{}", path.display());
                keys += 1;
            }
        }
    }
    assert_eq!(keys, 2 + 3 * 2 + 1);

    let before = fs::read(certs.join("peer-ca.key")).expect("read");
    let dir = certs.to_str().expect("UTF-8");
    let again = run(&["certs", "init", "--dir", dir, "--cluster", "test", "--node", "1"]);
    assert_eq!(again.status.code(), Some(1));
    assert!(stderr(&again).contains("exists"), "{}", stderr(&again));
    assert_eq!(fs::read(certs.join("peer-ca.key")).expect("read"), before);

    let add = |dir: &str| run(&["certs", "add", "--dir", dir, "--node", "4"]);
    let added = add(dir);
    assert!(added.status.success(), "{}", stderr(&added));
    assert!(stdout(&added).contains("node-4/peer.pem"));
    let key = fs::metadata(certs.join("node-4/peer.key")).expect("metadata");
    assert_eq!(key.permissions().mode() & 0o777, 0o600);
    assert!(stderr(&add(dir)).contains("exists"), "nothing twice");
    fs::remove_file(certs.join("client-ca.key")).expect("there");
    let without = stderr(&add(dir));
    assert!(without.contains("client-ca.key") && without.contains("certs init"), "{without}");
}

#[test]
fn certs_init_prints_json_on_request() {
    let dir = tempfile::tempdir().expect("directory");
    let path = dir.path().join("certs");
    let path = path.to_str().expect("UTF-8");
    let args = ["certs", "init", "--dir", path, "--cluster", "test", "--node", "7", "--json"];
    let output = run(&args);
    let report: serde_json::Value = serde_json::from_str(&stdout(&output)).expect("JSON");
    assert_eq!(report["cluster_id"].as_str().map(str::len), Some(32));
    let files = report["files"].as_array().expect("files");
    assert!(files.iter().all(|file| fs::exists(file.as_str().expect("path")).expect("stat")));

    for bad in [vec!["--node", "0"], vec!["--node", "1", "--node", "1"], vec![]] {
        let other = format!("{path}-bad");
        let mut args = vec!["certs", "init", "--dir", &other, "--cluster", "test"];
        args.extend(bad);
        assert!(!run(&args).status.success(), "{args:?}");
        assert!(!fs::exists(&other).expect("stat"));
    }
}

#[test]
fn every_command_has_help() {
    let output = run(&["--help"]);
    let help = stdout(&output);
    for command in ["dev", "certs", "serve", "propose", "state", "status", "wal"] {
        assert!(help.contains(command), "{help}");
        let own = stdout(&run(&[command, "--help"]));
        assert!(own.contains("Usage:") && own.len() > 300, "{command}: {own}");
    }
    let output = run(&["propose", "--endpoint", "http://127.0.0.1:1", "--ca", "x", "\"Noop\""]);
    assert!(stderr(&output).contains("--ca, --cert and --key"), "{}", stderr(&output));
}
