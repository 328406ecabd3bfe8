//! Which thread of a transport serves a connection, and that the threads end with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};

use conveyor_raft::core::Class;
use conveyor_raft::network::{NetworkEvent, RaftNetwork};
use conveyor_raft::quic::RaftTransport;
use conveyor_raft::types::{LogId, NodeId};

use crate::common::clusters::{NETWORK_THREADS, bind};
use crate::support::{Node, WAIT, append, certs, options, until};

fn thread_name() -> String {
    std::thread::current().name().unwrap_or_default().to_owned()
}

/// The threads of a node whose id no other test uses.
fn threads_of(node: NodeId) -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").expect("Linux");
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    let suffix = format!("-{node}\n");
    names.filter(|name| name.ends_with(&suffix)).count()
}

#[test]
fn many_peers_share_a_bounded_number_of_threads_that_end_with_the_transport() {
    const ME: NodeId = 201;
    let ids: Vec<_> = (1..=6).chain([ME]).collect();
    let (certs, dialled) = (certs(&ids), Arc::new(Mutex::new(Vec::new())));
    let noted = Arc::clone(&dialled);
    let sink = move |events: &mut Vec<NetworkEvent>| {
        for event in events {
            if let NetworkEvent::Up { class, .. } = event {
                noted.lock().expect("lock").push((*class, thread_name()));
            }
        }
    };
    let mut transport = bind(options(&certs, ME), Arc::new(sink)).expect("bound");
    let start = |id: &NodeId| Node::on_one_thread(options(&certs, *id));
    let peers: Vec<_> = ids[..6].iter().map(start).collect();
    transport.set_peers(&peers.iter().map(Node::peer).collect::<Vec<_>>());
    until("all are up", || dialled.lock().expect("lock").len() >= 12);
    let mut classes = BTreeMap::<_, BTreeSet<_>>::new();
    for (class, thread) in dialled.lock().expect("lock").iter() {
        let is_control = *class == Class::Control;
        classes.entry(thread.clone()).or_default().insert(is_control);
    }
    let expected = [("net1", false), ("net2", false), ("net3", false), ("quic", true)];
    let expected = expected.map(|(name, control)| (format!("raft-{name}-{ME}"), [control].into()));
    assert_eq!(classes, expected.into());
    assert_eq!(threads_of(ME), NETWORK_THREADS);
    transport.shutdown();
    assert_eq!(Arc::strong_count(&dialled), 1, "no task has the sink");
    until("the threads have ended", || threads_of(ME) == 0);
}

/// The peer's append reaches the sink on the accepting thread, which the transport cannot wait for then.
#[test]
fn a_sink_may_drop_its_transport() {
    let certs = certs(&[1, 2]);
    let (owner, (dropped, dropped_on)) = (Arc::new(Mutex::new(None::<RaftTransport>)), channel());
    let owned = Arc::clone(&owner);
    let sink = move |_: &mut Vec<NetworkEvent>| {
        let transport = owned.lock().expect("lock").take();
        drop(transport);
        let _ = dropped.send(thread_name());
    };
    let transport = bind(options(&certs, 2), Arc::new(sink)).expect("bound");
    let mut sender = Node::patient(&certs, 1);
    let mut address = sender.peer();
    (address.node, address.address) = (2, transport.local_addr().to_string());
    *owner.lock().expect("lock") = Some(transport);
    sender.transport.set_peers(&[address]);
    let epoch = sender.up(2, Class::Data);
    sender.send(2, &append(epoch, 1, LogId::default(), 0), &[]);
    assert_eq!(dropped_on.recv_timeout(WAIT).as_deref(), Ok("raft-net1-2"));
    sender.transport.set_peers(&[]);
}
