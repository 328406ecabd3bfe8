//! A node whose log begins behind a snapshot.

use std::assert_matches;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use super::drivers::{Drivers, Journal};
use super::members::change;
use crate::core::{Change, Configuration, MemberInfo};
use crate::node::apply::replica_state::FrozenReplica;
use crate::node::apply::sessions::Sessions;
use crate::snapshot::{SnapshotFolder, SnapshotHead};
use crate::state_machine::StateMachine;
use crate::types::{ClusterId, LogId};
use crate::wal::{Crash, LogIdentity, LogOptions, LogStorage, MediumEvent, Memory, MemoryDisk, SyncPolicy};

const SECOND: u64 = 1_000_000;

/// Puts a snapshot on the disk, as receiving one does.
pub(super) fn receive(disk: &MemoryDisk, head: &SnapshotHead) -> SnapshotFolder<MemoryDisk> {
    let folder = SnapshotFolder::new(&Arc::new(disk.clone()));
    let frozen = FrozenReplica { sessions: Sessions::default(), machine: Journal::default().freeze() };
    folder.write(head, Box::new(frozen), &mut |_| Ok(())).expect("written");
    folder.sync_written().expect("synced");
    folder.name_written(head.last).expect("named");
    folder.sync_names().expect("synced");
    folder
}

/// Puts a snapshot on the disk and lets the log begin behind it, as installing one does.
fn install(disk: &MemoryDisk, head: &SnapshotHead) {
    receive(disk, head);
    let events: Arc<Mutex<VecDeque<MediumEvent>>> = Arc::default();
    let sink = Arc::clone(&events);
    let medium = Memory::new(disk, Arc::new(move |event| sink.lock().expect("lock").push_back(event)));
    let identity = LogIdentity { cluster: ClusterId([7; 16]), node: 1 };
    let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let mut log = LogStorage::open(medium, identity, options).expect("the log opens");

    let settle = |log: &mut LogStorage<Memory>| {
        log.pump();
        while let Some(event) = { events.lock().expect("lock").pop_front() } {
            log.handle(event).expect("no failure");
            log.pump();
        }
    };

    settle(&mut log);
    log.install_snapshot(1, 0, head.last).expect("installed");
    settle(&mut log);
    log.close().expect("closes");
}

/// A leader's own clock may lag behind the snapshot's log time, which must never fall.
#[test]
fn log_time_continues_after_a_snapshot_with_an_empty_log() {
    let mut drivers = Drivers::new(1, SyncPolicy::Sync);
    assert!(drivers.run(5 * SECOND, |drivers| drivers.node(1).context.applied_index() >= 2));

    let core = drivers.node(1).driver.core();
    let (index, configuration) = core.configurations().last().expect("its own");
    // Later than this node's clock will be.
    let time_us = 1_000_000_000 + 3_600 * SECOND;
    let head = SnapshotHead {
        cluster: ClusterId([7; 16]),
        genesis: core.genesis(),
        last: LogId::new(core.term(), 50),
        time_us,
        configuration: (*index, configuration.encode()),
        ..SnapshotHead::default()
    };

    drivers.crash(1, Crash::PowerCut);
    install(&drivers.disks[0], &head);
    drivers.start(1);

    assert!(drivers.run(5 * SECOND, |drivers| drivers.node(1).context.applied_index() > 50));
    let applied = drivers.node(1).applied();
    assert!(applied.time_us > time_us, "log time fell to {}", applied.time_us);
}

/// The applier is not told to skip an entry that the snapshot covers, since that would fail the replica.
#[test]
fn a_skip_before_the_snapshot_is_known_although_a_later_configuration_is_committed() {
    let mut drivers = Drivers::new(1, SyncPolicy::Sync);
    assert!(drivers.run(5 * SECOND, |drivers| drivers.node(1).context.applied_index() >= 2));

    let core = drivers.node(1).driver.core();
    let (index, founding) = core.configurations().last().expect("its own");
    let mut configuration = Configuration::clone(founding);
    configuration.skipped = vec![7];
    let head = SnapshotHead {
        cluster: ClusterId([7; 16]),
        genesis: core.genesis(),
        last: LogId::new(core.term(), 50),
        configuration: (*index, configuration.encode()),
        ..SnapshotHead::default()
    };

    drivers.crash(1, Crash::PowerCut);
    install(&drivers.disks[0], &head);
    drivers.start(1);
    assert!(drivers.run(5 * SECOND, |drivers| drivers.node(1).context.applied_index() > 50));

    let preferred = MemberInfo { priority: 1, ..configuration.incoming[0].clone() };
    let changed = change(&mut drivers, 1, Change::Update(preferred));
    assert_matches!(changed, Some(Ok(51..)));
    drivers.run(SECOND, |_| false);

    drivers.stop(1);
    drivers.start(1);
    drivers.run(SECOND, |_| false);
    assert_eq!(drivers.node(1).context.published().failure, None);
}

/// A node that crashes at each install, as for lack of memory, would fill its disk with snapshots.
#[test]
fn of_the_snapshots_whose_install_was_cut_off_one_stays_until_the_state_passes_it() {
    let mut drivers = Drivers::new(1, SyncPolicy::Sync);
    assert!(drivers.run(5 * SECOND, |drivers| drivers.node(1).context.applied_index() >= 2));
    drivers.crash(1, Crash::PowerCut);
    let heads = [20, 30].map(|index| SnapshotHead { last: LogId::new(1, index), ..SnapshotHead::default() });
    receive(&drivers.disks[0], &heads[0]);
    let folder = receive(&drivers.disks[0], &heads[1]);
    drivers.start(1);
    drivers.run(5 * SECOND, |_| false);
    assert_eq!(folder.list().expect("names"), [heads[1].last]);
    let _answers: Vec<_> = (0..30).map(|_| drivers.propose(1, "more")).collect();
    drivers.run(5 * SECOND, |_| false);
    assert_eq!(folder.list().expect("names"), []);
}
