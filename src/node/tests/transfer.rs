//! Leadership transfers, as their callers see them.

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::drivers::{Drivers, led};
use crate::error::TransferError;
use crate::node::inbox::Request;
use crate::types::{Micros, NodeId};

const MILLI: Micros = 1_000;
impl Drivers {
    fn transfer_soon(&mut self, leader: NodeId) -> oneshot::Receiver<Result<NodeId, TransferError>> {
        let (reply, answer) = oneshot::channel();
        self.node(leader).context.inbox.enqueue(|queues| queues.requests.push(Request::Transfer { to: None, reply }));
        self.run(MILLI, |_| false);
        answer
    }
}

#[test]
fn a_failed_replica_refuses_a_transfer_at_once() {
    let (mut drivers, leader) = led();
    drivers.isolate_others(leader, true);
    let mut first = drivers.transfer_soon(leader);
    drivers.node(leader).context.inbox.enqueue(|queues| queues.requests.push(Request::Fail("told to".to_owned())));
    let mut second = drivers.transfer_soon(leader);
    for asked in [&mut first, &mut second] {
        assert_eq!(asked.try_recv(), Ok(Err(TransferError::Stopped)));
    }
}

/// The caller gets the result of its own transfer, and the shutdown begins no second one.
#[test]
fn a_shutdown_leaves_a_transfer_that_is_under_way_to_its_caller() {
    let (mut drivers, leader) = led();
    let others = (1..=3).filter(|node| *node != leader);
    // No other node gets the whole log for a moment.
    others.clone().for_each(|node| drivers.node_mut(node).disk_stalls = true);
    let _waits = drivers.propose(leader, "a");
    let mut asked = drivers.transfer_soon(leader);
    drivers.node(leader).context.inbox.request(Request::Shutdown);
    drivers.run(MILLI, |_| false);
    assert_eq!(asked.try_recv(), Err(TryRecvError::Empty));
    others.for_each(|node| drivers.node_mut(node).disk_stalls = false);
    drivers.run(1_000 * MILLI, |_| false);
    let successor = drivers.leader().expect("a leader");
    assert_ne!(successor, leader);
    assert_eq!(asked.try_recv(), Ok(Ok(successor)));
}

#[test]
fn a_command_that_only_the_successor_has_stored_gets_its_real_outcome() {
    for is_cut_off in [false, true] {
        let (mut drivers, leader) = led();
        drivers.run(100 * MILLI, |_| false);
        let successor = leader % 3 + 1;
        let slow = [leader, successor % 3 + 1];
        for node in slow {
            drivers.node_mut(node).disk_stalls = true;
        }

        let mut answer = drivers.propose(leader, "a");
        drivers.run(MILLI, |_| false);
        drivers.transfer(leader, Some(successor));
        assert!(drivers.run(100 * MILLI, |drivers| drivers.leader().is_none()));
        assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));

        drivers.isolate_others(leader, is_cut_off);
        for node in slow {
            drivers.node_mut(node).disk_stalls = false;
        }
        drivers.run(2_000 * MILLI, |_| false);
        let outcome = answer.try_recv().expect("long before its deadline");
        assert_eq!(outcome.is_err(), is_cut_off, "{outcome:?}");
    }
}
