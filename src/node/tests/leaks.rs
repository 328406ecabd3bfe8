//! No budget stays in use after a wait, however it ends. Each [`Drivers`] checks that when it is dropped. These tests
//! make calls wait on purpose, and end the waits in every possible way.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use super::drivers::{Drivers, Journal, led};
use crate::core::Change;
use crate::node::inbox::{ReadWaiter, Request};
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::Reply;
use crate::types::{EntryKind, Micros, NodeId};
use crate::wal::Crash;

const MILLI: Micros = 1_000;
const SECOND: Micros = 1_000_000;

/// What is asked for, while nothing can be committed.
#[derive(Clone, Copy, Debug)]
enum Asked {
    Propose,
    ProposeAtFollower,
    Read,
    ReadAtFollower,
    Transfer,
    Remove,
}

impl Asked {
    /// A budget that it takes from.
    fn holds(self) -> &'static str {
        match self {
            Self::Propose | Self::ProposeAtFollower => "uncommitted bytes",
            Self::Read | Self::ReadAtFollower => "reads that wait for their index",
            Self::Transfer => "leadership transfers that are waited for",
            Self::Remove => "changes that are waited for",
        }
    }
}

/// How the wait for it ends.
#[derive(Clone, Copy, Debug)]
enum End {
    /// The followers are back.
    Answered,
    /// The asker is gone, then they are back.
    AskerGone,
    /// The followers are back after the request was given up.
    Deadline,
    /// The leader is cut off instead, and another leads.
    LeaderLost,
    LeaderRestarts,
}

/// Keeps the asker's side, if there is one.
type Waits = Box<dyn std::any::Any>;

impl Drivers {
    fn ask_for(&self, asked: Asked, leader: NodeId, follower: NodeId) -> Waits {
        let request = |at: NodeId, request| {
            self.node(at).context.inbox.request(request);
        };
        let read = |at: NodeId| {
            let (reply, answer) = oneshot::channel();
            let deadline = self.now + 3 * SECOND;
            self.node(at).context.inbox.enqueue(|queues| queues.reads.push(ReadWaiter { reply, deadline }));
            Box::new(answer)
        };

        match asked {
            Asked::Propose => Box::new(self.propose(leader, "one")),
            Asked::ProposeAtFollower => {
                let (reply, answer) = oneshot::channel::<Result<usize, _>>();
                let payload = encode::<Journal>(None, &"one".to_owned()).expect("a command");
                self.pass_on(follower, EntryKind::Command, payload, Reply::from(reply));
                Box::new(answer)
            }
            Asked::Read => read(leader),
            Asked::ReadAtFollower => read(follower),
            Asked::Transfer => {
                let (reply, answer) = oneshot::channel();
                request(leader, Request::Transfer { to: None, reply });
                Box::new(answer)
            }
            Asked::Remove => {
                let (reply, answer) = oneshot::channel();
                let changes = vec![Change::Remove(follower)];
                request(leader, Request::Change { expected: None, changes, reply });
                Box::new(answer)
            }
        }
    }

    fn held(&self) -> BTreeMap<&'static str, usize> {
        let used = self.nodes.iter().flatten().flat_map(|node| node.driver.in_use());
        used.filter(|(_, used)| *used > 0).collect()
    }
}

#[test]
fn every_way_to_end_a_wait_releases_its_budget() {
    use {Asked as A, End as E};
    let requests = [A::Propose, A::ProposeAtFollower, A::Read, A::ReadAtFollower, A::Transfer, A::Remove];
    for asked in requests {
        for end in [E::Answered, E::AskerGone, E::Deadline, E::LeaderLost, E::LeaderRestarts] {
            let (mut drivers, leader) = led();
            let follower = leader % 3 + 1;
            // Nothing is durable at the others, and a moment later nothing gets to them.
            for node in (1..=3).filter(|node| *node != leader) {
                drivers.node_mut(node).disk_stalls = true;
            }
            drivers.isolate_others(leader, matches!(asked, A::Read));

            let waits = drivers.ask_for(asked, leader, follower);
            let held = drivers.run(20 * MILLI, |drivers| drivers.held().contains_key(asked.holds()));
            assert!(held, "{asked:?} holds {:?}", drivers.held());

            match end {
                E::Answered => drivers.isolate_others(leader, false),
                E::AskerGone => drop(waits),
                E::Deadline => {
                    drivers.run(6 * SECOND, |_| false);
                }
                E::LeaderLost => {
                    drivers.hub.isolate(leader, true);
                    drivers.run(2 * SECOND, |_| false);
                }
                E::LeaderRestarts => {
                    drivers.crash(leader, Crash::Kill);
                    drivers.start(leader);
                }
            }

            // Dropped, it heals, and has to come to rest.
            drop(drivers);
        }
    }
}
