//! What a real node says of itself at its start.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

use super::drivers::Journal;
use crate::config::{Cluster, RaftConfig};
use crate::node::RaftNode;
use crate::quic::{RaftTransport, certs};
use crate::wal::{DirReader, Files, LogOptions, MappedDir, Medium, plan_repair, repair};

/// If it passed for new, it could found another cluster, or serve reads that lack what it has answered.
#[tokio::test]
async fn a_node_that_a_repair_left_without_entries_is_neither_blank_nor_confirmed() {
    let dir = tempfile::tempdir().expect("a folder");
    let certs = certs::generate("test", &[1], &[]).expect("certificates");
    let options = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
    let start = async || {
        let config = RaftConfig { node_id: 1, ..RaftConfig::default() };
        let cluster = Cluster::single(dir.path(), certs.credentials(1).expect("credentials"));
        let (hello, hears) = mpsc::channel();
        let builder = RaftNode::builder(config).log(options.clone());
        let node = builder.start_over(Journal::default(), cluster, move |options, sink| {
            hello.send(options.facts.clone()).expect("the test waits");
            let transport = RaftTransport::bind(options, sink)?;
            let (address, observer) = (transport.local_addr(), transport.observer());
            Ok((transport, address, observer))
        });
        let node = node.await.expect("starts");
        let (facts, confirmed) = (hears.recv().expect("facts"), &node.context().confirmed);
        let said = [facts.blank, facts.repairing, confirmed.load(Ordering::Relaxed)];
        (node, said, facts.genesis)
    };

    let (node, said, _) = start().await;
    assert_eq!(said[..2], [true, false]);
    node.wait_until_leading().await.expect("it leads");
    let is_confirmed = node.context().confirmed.load(Ordering::Relaxed);
    assert!(is_confirmed, "the founding confirms the state");
    node.shutdown().await;
    let founder = node.context().me.incarnation;

    let segment = dir.path().join("seg-0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).expect("the first segment");
    // Behind two copies of the segment's header, in the first batch.
    let unit = DirReader::open(dir.path()).expect("there").unit();
    bytes[2 * unit as usize + 70] ^= 1;
    std::fs::write(&segment, bytes).expect("damaged");

    let plan = plan_repair(&DirReader::open(dir.path()).expect("there")).expect("a plan");
    assert_eq!(plan.kept.index, 0);
    let medium = MappedDir::open(dir.path(), Arc::new(drop), &options).expect("not in use");
    repair(&**medium.files(), &plan, "test").expect("repaired");
    drop(medium);

    let (node, said, genesis) = start().await;
    assert_eq!((said, genesis), ([false, true, false], founder));
    node.shutdown().await;
}

#[tokio::test]
async fn a_cluster_of_one_reports_a_new_address_only_if_its_settings_name_one() {
    let dir = tempfile::tempdir().expect("a folder");
    let certs = certs::generate("test", &[1], &[]).expect("certificates");
    let builder = RaftNode::builder(RaftConfig::default()).log(LogOptions {
        segment_bytes: 8 << 20,
        allow_unsupported_fs: true,
        ..LogOptions::default()
    });
    let free = Cluster::single(dir.path(), certs.credentials(1).expect("credentials"));
    let named = free.clone().advertise("127.0.0.1:1");

    for (cluster, advises) in [(free.clone(), false), (free, false), (named, true)] {
        let node = builder.clone().start(Journal::default(), cluster).await.expect("starts");
        node.wait_until_leading().await.expect("it leads");
        let advice = node.status().advice;
        assert_eq!(advice.is_some(), advises, "{advice:?}");
        node.shutdown().await;
    }
}
