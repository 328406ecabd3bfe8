//! What a leader logs while its links limit its commits.

use tracing::level_filters::LevelFilter;

use super::drivers::{Drivers, with_leader};
use super::link::Link;
use super::log_causes::{assert_lines, take};
use crate::network::NetworkEvent;
use crate::test_subscriber::Logged;
use crate::types::{Micros, NodeId};
use crate::wal::LogOptions;

const SECOND: Micros = 1_000_000;
const LATE: &str = "this leader commits late";
const IN_TIME: &str = "this leader no longer commits late";

/// Three nodes whose links carry about 24 of the commands a second, and their leader.
fn narrow() -> (Drivers, NodeId) {
    let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let (mut drivers, leader) = with_leader(Drivers::with_options(3, options));
    for node in 1..=3 {
        drivers.node_mut(node).link = Some(Link::new(100_000));
    }
    (drivers, leader)
}

/// Proposes commands of 4 KiB at a rate, whatever the answers are.
fn write(drivers: &mut Drivers, leader: NodeId, per_second: u64, seconds: u64) {
    let command = "x".repeat(4 << 10);
    for _ in 0..per_second * seconds {
        drop(drivers.propose(leader, &command));
        pass(drivers, leader, SECOND / per_second);
    }
}

fn rest(drivers: &mut Drivers, leader: NodeId, seconds: u64) {
    for _ in 0..10 * seconds {
        pass(drivers, leader, SECOND / 10);
    }
}

fn pass(drivers: &mut Drivers, leader: NodeId, time: Micros) {
    drivers.pass(time);

    // The transport tells the leader that a long append is still moving.
    for node in 1..=3 {
        if let Some(epoch) = drivers.node(node).link.as_ref().and_then(Link::busy_epoch) {
            drivers.node(leader).context.inbox.deliver(&mut vec![NetworkEvent::GetsThrough { node, epoch }]);
        }
    }
}

#[test]
fn a_leader_warns_while_its_links_carry_less_than_the_callers_bring() {
    let (mut drivers, leader) = narrow();
    let logged = Logged::at(LevelFilter::INFO);
    let mut lines_after = |per_second, seconds| {
        write(&mut drivers, leader, per_second, seconds);
        take(&logged, &[LATE, IN_TIME])
    };

    assert_lines(&lines_after(20, 6), &[]);
    assert_lines(&lines_after(40, 12), &[&[LATE, &format!("node={leader} commit_ms="), "uncommitted_bytes = 262144`"]]);
    let lines = lines_after(2, 30);
    assert!(lines.last().is_some_and(|line| line.contains(IN_TIME)), "{lines:#?}");
}

#[test]
fn the_warning_names_a_budget_of_about_a_second_of_the_links() {
    let (mut drivers, leader) = narrow();
    for node in 1..=3 {
        drivers.node_mut(node).link = Some(Link::new(400_000));
    }
    let logged = Logged::at(LevelFilter::INFO);
    write(&mut drivers, leader, 200, 11);

    let line = take(&logged, &[LATE]).pop().expect("a warning");
    let budget = line.split(['`', ' ']).skip_while(|word| *word != "limits.uncommitted_bytes").nth(2);
    let budget: u64 = budget.and_then(|budget| budget.parse().ok()).expect(&line);
    assert!((300_000..=500_000).contains(&budget), "{line}");
}

#[cfg(feature = "testing")]
#[tokio::test]
async fn a_command_above_the_whole_budget_is_appended_alone() {
    use crate::testing::TestCluster;
    use crate::{Budgets, RaftNode};

    let budgets = Budgets { uncommitted_bytes: 256 << 10, ..Budgets::default() };
    let builder = move |config| RaftNode::builder(config).budgets(budgets);
    let cluster = TestCluster::start_with(3, builder, |_| super::drivers::Journal::default()).await;
    cluster.leader().await;

    let patient = std::time::Duration::from_secs(60);
    for node in cluster.nodes() {
        node.propose_once_within("x".repeat(600 << 10), patient).await.expect("applied");
    }
}

#[test]
fn a_stall_is_not_logged_as_a_load_that_is_too_high() {
    let (mut drivers, leader) = narrow();
    let logged = Logged::at(LevelFilter::INFO);
    for _ in 0..4 {
        for (stalls, seconds) in [(true, 3), (false, 2)] {
            for follower in (1..=3).filter(|node| *node != leader) {
                drivers.node_mut(follower).disk_stalls = stalls;
            }
            write(&mut drivers, leader, 2, seconds);
        }
    }

    assert_eq!(drivers.applied(leader).len(), 40);
    assert_lines(&take(&logged, &[LATE, IN_TIME]), &[]);
}

#[test]
fn the_warning_ends_when_the_callers_stop() {
    let (mut drivers, leader) = narrow();
    let logged = Logged::at(LevelFilter::INFO);
    write(&mut drivers, leader, 40, 12);
    assert_lines(&take(&logged, &[LATE, IN_TIME]), &[&[LATE]]);

    rest(&mut drivers, leader, 30);
    let lines = take(&logged, &[LATE, IN_TIME]);
    assert!(lines.last().is_some_and(|line| line.contains(IN_TIME)), "{lines:#?}");
}
