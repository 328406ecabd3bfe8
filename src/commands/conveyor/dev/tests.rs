use indicatif::ProgressBar;
use tokio::sync::mpsc;

use super::*;
use crate::commands::input::{Item, Place};
use crate::router::RouterCommand;
use crate::router::json::Line;

const COMMANDS: u64 = 3000;

/// Offsets must rise: a command out of order would be rejected, and a repeated one would change nothing.
fn item(number: u64) -> Item<Line> {
    Item {
        place: Place::at_line(number),
        value: Ok(Line {
            at_ms: None,
            command: RouterCommand::CommitSourceOffset {
                source_id: "orders".into(),
                partition: 0,
                offset: number,
                rewind: false,
            },
        }),
    }
}

/// Each proposal gets an outcome, even one that is submitted while the log is closing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_leader_changes_no_order_and_repeats_nothing() {
    let mut folder = Folder::open(None, 3).expect("folder");
    let cluster = DevCluster::start(&mut folder, Budgets::default()).await.expect("cluster");
    cluster.wait_until_ready(TIMEOUT).await.expect("leader");
    let leader = cluster.leader().expect("leader").clone();

    let (send, receive) = mpsc::channel(16);
    let lost = leader.id();
    let input = tokio::spawn(async move {
        for number in 1..=COMMANDS {
            send.send(item(number)).await.expect("taken");
            if number == COMMANDS / 2 {
                let leader = leader.clone();
                tokio::spawn(async move { leader.shutdown().await });
            }
        }
    });
    let tally = Feeder::new(&cluster, ProgressBar::hidden(), false).run(receive).await.expect("fed");
    input.await.expect("input");

    let counts = (tally.unchanged, tally.rejected.count, tally.applied + tally.unknown);
    assert_eq!(counts, (0, 0, COMMANDS), "unknown: {}", tally.unknown);

    let others = cluster.nodes().iter().filter(|node| node.id() != lost);
    for node in others {
        let state = node.wait_applied(tally.last_index, TIMEOUT).await.expect("applied");
        let offset = state.view.source_offset("orders", 0).expect("offset");
        assert_eq!(offset.offset, COMMANDS);
    }
    cluster.shutdown().await;
}

/// With a short queue, the leader refuses commands after it has taken them, as it does on a slow machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_the_leader_refuses_are_not_overtaken() {
    let mut folder = Folder::open(None, 1).expect("folder");
    let budgets = Budgets { queued: 100, ..Budgets::default() };
    let cluster = DevCluster::start(&mut folder, budgets).await.expect("cluster");
    cluster.wait_until_ready(TIMEOUT).await.expect("leader");
    let (send, receive) = mpsc::channel(COMMANDS as usize);
    for number in 1..=COMMANDS {
        send.send(item(number)).await.expect("taken");
    }
    drop(send);
    let tally = Feeder::new(&cluster, ProgressBar::hidden(), false).run(receive).await.expect("fed");
    let counts = (tally.unchanged, tally.rejected.count, tally.applied);
    assert_eq!(counts, (0, 0, COMMANDS), "unknown: {}", tally.unknown);
    cluster.shutdown().await;
}

#[tokio::test]
async fn only_a_new_directory_gets_other_ports_if_one_is_taken() {
    let dir = tempfile::tempdir().expect("directory");
    let mut folder = Folder::open(Some(dir.path()), 2).expect("folder");
    let first = folder.ports.clone();
    // If this fails, another test has taken the port.
    let _taken = std::net::UdpSocket::bind(("127.0.0.1", first[1].peers));
    let cluster = DevCluster::start(&mut folder, Budgets::default()).await.expect("cluster");
    cluster.wait_until_ready(TIMEOUT).await.expect("leader");
    assert_ne!(folder.ports, first);

    let mut continued = Folder::open(Some(dir.path()), 2).expect("folder");
    let refusal = DevCluster::start(&mut continued, Budgets::default()).await.err().expect("its ports are taken");
    assert!(refusal.to_string().contains("in use"), "{refusal}");
    assert_eq!(continued.ports, folder.ports);
    cluster.shutdown().await;
}
