//! The driver falls asleep while something arrives.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::concurrency::modelled as sync;
use crate::error::ProposeError;
use crate::node::proposal::pending;
use crate::node::{apply, proposal};
use crate::types::EntryKind;
use pending::PendingProposal;
use sync::{block_on, check, thread};

#[allow(clippy::duplicate_mod, clippy::module_inception, dead_code, reason = "the node's own, with loom's primitives")]
#[path = "../../inbox.rs"]
mod inbox;

use inbox::{Inbox, Queues, Request};

fn request(inbox: &Inbox, number: u64) {
    inbox.request(Request::Snapshot(number));
}

async fn wait(inbox: &Inbox) {
    inbox.wait(std::pin::pin!(std::future::pending())).await;
}

/// Sums up the requests of one turn.
fn turn(inbox: &Inbox, queues: &mut Queues) -> u64 {
    inbox.take(queues);
    let requests = queues.requests.drain(..).map(|request| match request {
        Request::Snapshot(number) => number,
        _ => 0,
    });
    requests.sum()
}

#[test]
fn a_request_wakes_a_driver_that_falls_asleep() {
    check(|| {
        let inbox = Arc::new(Inbox::default());
        let callers = [1, 2].map(|number| {
            let inbox = Arc::clone(&inbox);
            thread::spawn(move || request(&inbox, number))
        });

        block_on(async {
            inbox.attach().await;
            let (mut queues, mut sum) = (Queues::default(), 0);
            while sum < 3 {
                sum += turn(&inbox, &mut queues);
                if sum < 3 {
                    wait(&inbox).await;
                }
            }
        });

        for caller in callers {
            caller.join().expect("no panic");
        }
    });
}

/// As the applier requests one when the driver holds entries back.
#[test]
fn a_turn_requested_during_a_turn_follows_it() {
    check(|| {
        let inbox = Arc::new(Inbox::default());
        let theirs = Arc::clone(&inbox);
        let applier = thread::spawn(move || theirs.request_turn());

        block_on(async {
            inbox.attach().await;
            let mut queues = Queues::default();
            while !queues.turn {
                inbox.take(&mut queues);
                if !queues.turn {
                    wait(&inbox).await;
                }
            }
            inbox.take(&mut queues);
            assert!(queues.is_empty(), "one turn is enough");
        });

        applier.join().expect("no panic");
    });
}

#[test]
fn callers_of_a_driver_that_stops_are_answered() {
    check(|| {
        let inbox = Arc::new(Inbox::default());
        let theirs = Arc::clone(&inbox);
        let caller = thread::spawn(move || {
            let (reply, response) = oneshot::channel::<Result<u8, ProposeError>>();
            let (kind, payload) = (EntryKind::Noop, bytes::Bytes::new());
            theirs.propose(PendingProposal::new(kind, payload, reply, 0));
            response
        });
        inbox.close().refuse();
        let mut response = caller.join().expect("no panic");
        assert_eq!(response.try_recv(), Ok(Err(ProposeError::ShuttingDown)));
    });
}
