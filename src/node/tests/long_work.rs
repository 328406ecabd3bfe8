//! Work that may take long is done beside the driver, which keeps sending heartbeats.

use std::assert_matches;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use tokio::sync::oneshot;

use super::drivers::{Drivers, Journal, with_leader};
use crate::error::ProposeError;
use crate::node::driver::Decoder;
use crate::node::proposal::envelope::seal;
use crate::node::proposal::pending::PendingProposal;
use crate::state_machine::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};
use crate::types::EntryKind;
use crate::wal::LogOptions;

fn small_log() -> LogOptions {
    LogOptions {
        segment_bytes: 256 << 10,
        max_entry_bytes: 48 << 10,
        early_close_bytes: 16 << 10,
        ready_window_bytes: 256 << 10,
        hot_bytes: 0,
        ..LogOptions::default()
    }
}

#[test]
fn a_leader_commits_while_its_disk_reads_old_entries_for_a_follower() {
    let (mut drivers, leader) = with_leader(Drivers::with_options(3, small_log()));
    let commit = |drivers: &mut Drivers| {
        let mut answer = drivers.propose(leader, "a");
        drivers.settle(&mut answer).expect("it leads")
    };

    let behind = leader % 3 + 1;
    drivers.hub.isolate(behind, true);
    while commit(&mut drivers) < 200 {}
    drivers.run(100_000, |_| false);

    // A disk in memory reads on the lane that prepares room.
    drivers.node_mut(leader).room_stalls = true;
    drivers.hub.isolate(behind, false);
    drivers.run(1_000_000, |_| false);
    assert_eq!((commit(&mut drivers), drivers.applied(behind).len()), (201, 0));

    drivers.node_mut(leader).room_stalls = false;
    let caught_up = |drivers: &Drivers| drivers.applied(behind).len() == 201;
    assert!(drivers.run(60_000, caught_up), "no fetch awaits a heartbeat");
}

/// Blocks `decode` of long commands while it is locked.
static DECODING: RwLock<()> = RwLock::new(());

#[derive(Default)]
struct SlowDecode(Journal);

impl StateMachine for SlowDecode {
    type Command = String;
    type Response = usize;
    type View = Vec<String>;

    fn encode(command: &String, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Journal::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<String, CommandError> {
        if payload.len() > 100 && DECODING.try_read().is_err() {
            let thread = std::thread::current();
            assert!(thread.name().is_some_and(|name| name.ends_with("-decode")));
            drop(DECODING.read());
        }
        Journal::decode(payload)
    }

    fn apply(&mut self, context: &ApplyContext, command: String) -> usize {
        self.0.apply(context, command)
    }

    fn view(&self) -> Arc<Vec<String>> {
        self.0.view()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.0.freeze()
    }

    fn restore(&mut self, from: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        self.0.restore(from)
    }

    fn digest(&self) -> u128 {
        self.0.digest()
    }
}

#[test]
fn a_leader_commits_while_it_decodes_and_forwarded_commands_keep_their_order() {
    let mut drivers = Drivers::of(SlowDecode::default, 3, small_log(), |_| ());
    drivers.run(2_000_000, |_| false);
    let leader = drivers.leader().expect("a leader");
    let (follower, node) = (leader % 3 + 1, drivers.node_mut(leader));
    let decoder = Decoder::start(&node.context).expect("a thread");
    node.driver.set_decoder(decoder);

    let submit = |to, command: &[u8], timeout| {
        let (reply, answer) = oneshot::channel::<Result<usize, _>>();
        let mut payload = Vec::new();
        seal(None, &mut payload);
        payload.extend_from_slice(command);
        let mut proposal = PendingProposal::new(EntryKind::Command, payload.into(), reply, drivers.now + timeout);
        proposal.forward = true;
        drivers.submit(to, proposal);
        answer
    };

    let (blocked, long) = (DECODING.write(), 100_000_000);
    let mut large = submit(follower, &[b'a'; 40_000], long);
    let mut invalid = submit(follower, &[0xff; 40_000], long);
    let mut hurried = submit(follower, b"hurried", 500_000);
    let mut small = submit(follower, b"small", long);
    let mut own = submit(leader, b"own", long);

    drivers.run(1_000_000, |_| false);
    assert_eq!(own.try_recv(), Ok(Ok(1)));
    assert_eq!(hurried.try_recv(), Ok(Err(ProposeError::Deadline)));
    assert!(large.is_empty() && small.is_empty());

    drop(blocked);
    while small.is_empty() {
        std::thread::sleep(Duration::from_millis(1));
        drivers.run(5_000, |_| false);
    }
    assert_eq!([large.try_recv(), small.try_recv()], [Ok(Ok(2)), Ok(Ok(3))]);
    assert_matches!(invalid.try_recv(), Ok(Err(ProposeError::Invalid(_))));
}
