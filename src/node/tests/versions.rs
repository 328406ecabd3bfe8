//! Releases that know different feature levels.

use super::bed::{Bed, arrival, led, with_leader};
use crate::core::{AppendEntries, Configuration, FEATURES, Message};
use crate::entry::{EntryBatch, frame};
use crate::types::{EntryKind, LogId};
use crate::wal::{Crash, SyncPolicy};

const SECOND: u64 = 1_000_000;

#[test]
fn a_release_that_lacks_the_level_refuses_to_start() {
    let (mut bed, leader) = with_leader(Bed::new(1, SyncPolicy::Sync));
    bed.crash(leader, Crash::PowerCut);
    assert_eq!(bed.begins(leader), Ok(()));
    bed.start(leader);
    assert!(bed.run(5 * SECOND, |bed| bed.leader().is_some()));
    bed.node_mut(leader).upgrade((1, FEATURES.1 + 1));
    let raised = |bed: &Bed| {
        let committed = bed.node(leader).shared.published().committed.clone();
        committed.is_some_and(|(_, it)| it.feature_level == FEATURES.1 + 1)
    };
    assert!(bed.run(2 * SECOND, raised), "all members know the level");
    let told = bed.node(leader).told.lock().expect("told").clone();
    let newest = told.last().expect("facts");
    assert_eq!(newest.needs_level, FEATURES.1 + 1);
    bed.crash(leader, Crash::PowerCut);
    let why = bed.begins(leader).expect_err("an older release");
    assert!(
        why.contains("use a newer release, which knows level"),
        "{why}"
    );
}

#[test]
fn a_configuration_of_an_unknown_level_stops_a_node() {
    let (mut bed, leader) = led();
    let node = leader % 3 + 1;
    let published = bed.node(leader).shared.published().clone();
    let newer = Configuration {
        feature_level: FEATURES.1 + 1,
        ..Configuration::clone(&published.configuration.expect("one"))
    };
    let prev = published.last;
    let id = LogId::new(published.term, prev.index + 1);
    let bytes = frame(id, EntryKind::Configuration, u64::MAX, &newer.encode());
    let append = AppendEntries {
        term: published.term,
        epoch: 1,
        seq: 0,
        prev,
        commit: 0,
        sent_at: 0,
        count: 1,
    };
    let event = arrival(
        bed.node(leader).shared.me,
        Message::Append(append),
        EntryBatch::verify(vec![bytes], prev, 1, 1 << 20).expect("an entry"),
    );
    let inbox = &bed.node(node).shared.inbox;
    inbox.put(|queues| queues.network.push(event));
    bed.run(SECOND, |_| false);
    let why = bed.node(node).shared.published().failure.clone();
    let why = why.expect("it stopped");
    assert!(
        why.contains(&format!("feature level {}", FEATURES.1 + 1)),
        "{why}"
    );
}
