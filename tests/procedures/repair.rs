//! The drill for a damaged log in `docs/operations/recovery.md`.

use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use crate::common;
use crate::common::processes::{Site, TIMEOUT, run, stderr, stdout};
use crate::support::client::Caller;
use crate::support::history::History;

/// Flips a bit in the middle of what was written to the first segment, in a header, where nothing is
/// padding.
fn damage(dir: &Path) {
    let segment = dir.join("seg-0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).expect("the first segment");
    let written = bytes.iter().rposition(|byte| *byte != 0);
    let unit = common::log_unit(dir);
    let at = written.expect("not empty") / 2 / unit * unit + 40;
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).expect("damaged");
}

fn wal(command: &str, dir: &Path, more: &[&str]) -> Output {
    let mut args = vec!["wal", command, dir.to_str().expect("UTF-8")];
    args.extend(more);
    run(&args)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_damaged_log_is_repaired_and_catches_up() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let mut caller = Caller::new(&site);
    let mut history = History::begin(&mut caller).await;
    history.send_many(&mut caller, 100).await;
    caller.agree(history.last_index()).await;
    let leads = caller.leader().await;
    let at = nodes.iter().position(|node| node.node != leads);
    let gone = nodes.remove(at.expect("a follower"));
    let (node, dir) = (gone.node, site.path(&format!("data-{}", gone.node)));
    assert!(gone.terminate().success());
    damage(&dir);

    // The node does not start, says why and what to do, and touches nothing.
    let said = site.refused(node);
    assert!(said.contains("`wal verify`"), "{said}");
    let found = wal("verify", &dir, &[]);
    assert!(!found.status.success(), "{}", stdout(&found));
    let plan = wal("repair", &dir, &["--dry-run"]);
    assert!(plan.status.success(), "{}", stderr(&plan));
    assert!(!wal("verify", &dir, &[]).status.success(), "nothing was changed");

    // The others go on meanwhile.
    history.send_many(&mut caller, 50).await;
    let mended = wal("repair", &dir, &["--yes"]);
    assert!(mended.status.success(), "{}", stderr(&mended));
    let says = |wanted: bool| {
        let output = wal("verify", &dir, &[]);
        stdout(&output).contains("under repair") == wanted
    };
    assert!(says(true));

    let back = site.start(node);
    let begun = Instant::now();
    while !says(false) {
        assert!(begun.elapsed() < TIMEOUT, "{}", site.log(node));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    history.send_many(&mut caller, 20).await;
    history.check_all(&site, &caller, 1..=3).await;
    // The repaired node counts again: with another one gone there is still a majority.
    nodes.remove(0).kill();
    history.send_many(&mut caller, 20).await;
    assert!(back.terminate().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_refuses_a_directory_whose_snapshot_is_damaged_or_missing() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.snapshots_every(10);
    let (node, dir) = (site.start(1), site.path("data-1"));
    let mut caller = Caller::new(&site);
    History::begin(&mut caller).await.send_many(&mut caller, 12).await;
    crate::support::metrics::until("a compacted log", || {
        let said = stdout(&wal("verify", &dir, &[]));
        (said.contains("  snapshot ") && !said.contains("log start   0.0")).then_some(())
    });
    assert!(node.terminate().success());
    assert!(wal("verify", &dir, &[]).status.success());

    let (name, whole) =
        common::files_of(&dir).into_iter().rfind(|(name, _)| name.starts_with("snap-0")).expect("a snapshot");
    let flipped = |at: usize| {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        bytes
    };
    let end = whole.len();
    for bytes in
        [flipped(20), flipped(end - 20), flipped(end - 1), whole[..end - 8].to_vec(), [&whole[..], &[0]].concat()]
    {
        std::fs::write(dir.join(&name), bytes).expect("written");
        let found = wal("verify", &dir, &["--json"]);
        assert_eq!(found.status.code(), Some(1));
        assert!(stderr(&found).contains(&name) && stdout(&found).contains("refused"));
    }
    std::fs::remove_file(dir.join(&name)).expect("removed");
    let found = wal("verify", &dir, &[]);
    assert_eq!(found.status.code(), Some(1));
    assert!(stderr(&found).contains("no snapshot covers"));
}
