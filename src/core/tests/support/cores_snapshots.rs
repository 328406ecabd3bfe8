//! Snapshots in the simulated cluster. An offer carries the whole snapshot, as the entries that it covers.

use super::cores::{Cores, T_MIN, What, settings};
use super::disk::{Envelope, Write};
use super::driver::{Checked, Harness, send_entries};
use crate::core::{BootstrapMembers, Input, Message, RaftCore, SnapshotInput, SnapshotMark, SnapshotOffer};
use crate::types::{LogId, NodeId, WriteId};

fn mark_of(envelope: &Envelope) -> SnapshotMark {
    let Message::SnapshotOffer(SnapshotOffer { last, id, .. }) = envelope.message else {
        panic!("expected an offer, not {envelope:?}");
    };
    SnapshotMark { last, id }
}

impl Cores {
    /// Stores a snapshot of what is committed and durable, and compacts the log up to shortly before it.
    pub(crate) fn take_snapshot(&mut self, node: NodeId) {
        let core = self.core(node);
        let index = core.commit().min(core.durable());
        if index <= core.log_start().index + 2 {
            return;
        }

        let id = |index| LogId::new(core.term_at(index).expect("in the log"), index);
        let (last, start) = (id(index), id(index - index % 3));
        let id = u128::from(index);
        let stored = Some(SnapshotMark { last, id });
        let disk = &mut self.node_mut(node).disk;
        for image in [&mut disk.live, &mut disk.durable] {
            (image.start, image.stored) = (start, stored);
        }

        self.feed(node, Input::Snapshot(SnapshotInput::Stored(stored)), None);
        self.feed(node, Input::Snapshot(SnapshotInput::Compacted(start)), None);
        self.check_against_restart(node);
    }

    pub(crate) fn offer_snapshot(&mut self, node: NodeId, to: NodeId, mark: SnapshotMark) -> Checked {
        let (state, last) = (self.node(node), mark.last);
        let live = &state.disk.live;
        assert_eq!(Some(mark), live.stored, "node {node} offers another");
        let offer = Message::SnapshotOffer(SnapshotOffer {
            term: self.core(node).term(),
            id: mark.id,
            last,
            len: 1,
            hash: [0; 32],
            chunk: 1,
            format: 1,
        });
        send_entries(self, node, to, offer, 0, last.index)
    }

    pub(crate) fn received(offer: &Envelope) -> Input {
        let configurations = &offer.configurations;
        Input::Snapshot(SnapshotInput::Received {
            from: offer.from,
            mark: mark_of(offer),
            genesis: configurations[0].1.incoming[0].replica.incarnation,
            configuration: configurations.last().expect("entry 1 is one").clone(),
        })
    }

    pub(crate) fn restore(&mut self, node: NodeId, offer: &Envelope) {
        let at = self.now + self.rng.between(0, T_MIN);
        self.schedule(at, What::Restored(self.node(node).life, offer.clone()));
    }

    pub(crate) fn restored(&mut self, offer: &Envelope) {
        let (mark, done) = (mark_of(offer), true);
        let restored = Input::Snapshot(SnapshotInput::Restored { mark, done });
        let installs = self.installs;
        self.feed(offer.to, restored, Some(offer));
        if self.has_stores && self.installs > installs {
            let now = self.now;
            self.call(offer.to, |core, _| core.begin_import(now));
        }
        self.check_against_restart(offer.to);
        self.settle_or_burst(offer.to);
    }

    pub(crate) fn install(&mut self, id: WriteId, offer: &Envelope) {
        let write = Write {
            truncate_from: Some(1),
            items: offer.items.clone(),
            configurations: offer.configurations.clone(),
            snapshot: Some(mark_of(offer)),
            ..Write::default()
        };
        self.installs += 1;
        self.write(offer.to, id, write);
    }

    /// A running core knows of its disk exactly what a core that starts from that disk knows.
    pub(crate) fn check_against_restart(&self, node: NodeId) {
        let known = |core: &RaftCore| {
            let terms: Vec<_> = (core.log_start().index..=core.last().index).map(|index| core.term_at(index)).collect();
            let log = (core.hard, core.genesis, core.last(), terms);
            let members = (core.configurations.clone(), core.others());
            (log, members, format!("{:?}", core.snapshots))
        };
        let (core, recovered) = (self.core(node), self.node(node).disk.live.recovered());
        let members = BootstrapMembers::default();
        let restarted = RaftCore::new(core.me, settings(0), recovered, members, 0);
        if !core.is_installing() {
            assert_eq!(known(core), known(&restarted), "node {node}");
        }
    }
}
