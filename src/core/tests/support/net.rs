//! Simulated links: per class and pair a connection with an epoch, per direction a cut.

use std::collections::{BTreeMap, BTreeSet};

use crate::core::Class;
use crate::types::{Micros, NodeId};

/// Rates of faults, per mille.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Faults {
    pub(crate) drop: u64,
    pub(crate) duplicate: u64,
    /// Messages that take up to ten times as long, so that others overtake them.
    pub(crate) reorder: u64,
    /// Messages after which an old one of any process and stream arrives again.
    pub(crate) replay: u64,
    /// Appends that the transport refuses for want of room.
    pub(crate) refuse: u64,
    pub(crate) delay: (Micros, Micros),
    pub(crate) disk: (Micros, Micros),
}

impl Faults {
    pub(crate) const NONE: Self =
        Self { drop: 0, duplicate: 0, reorder: 0, replay: 0, refuse: 0, delay: (500, 2_000), disk: (200, 1_000) };
}

/// Which connections are up and which directions are cut.
#[derive(Clone, Debug, Default)]
pub(crate) struct Net {
    up: BTreeMap<(NodeId, NodeId, Class), u64>,
    cut: BTreeSet<(NodeId, NodeId, Class)>,
    epochs: u64,
}

fn pair(a: NodeId, b: NodeId, class: Class) -> (NodeId, NodeId, Class) {
    (a.min(b), a.max(b), class)
}

impl Net {
    /// The new connection's epoch, unless there is one already.
    pub(crate) fn connect(&mut self, a: NodeId, b: NodeId, class: Class) -> Option<u64> {
        let key = pair(a, b, class);
        if self.up.contains_key(&key) {
            return None;
        }
        self.epochs += 1;
        self.up.insert(key, self.epochs);
        Some(self.epochs)
    }

    pub(crate) fn disconnect(&mut self, a: NodeId, b: NodeId, class: Class) -> Option<u64> {
        self.up.remove(&pair(a, b, class))
    }

    pub(crate) fn epoch(&self, a: NodeId, b: NodeId, class: Class) -> Option<u64> {
        self.up.get(&pair(a, b, class)).copied()
    }

    /// Whether what `from` sends now reaches `to`.
    pub(crate) fn carries(&self, from: NodeId, to: NodeId, class: Class) -> bool {
        self.epoch(from, to, class).is_some() && !self.cut.contains(&(from, to, class))
    }

    /// From now on nothing that `from` sends in this class reaches `to`.
    pub(crate) fn cut_class(&mut self, from: NodeId, to: NodeId, class: Class) {
        self.cut.insert((from, to, class));
    }

    /// The same for both classes.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut_class(from, to, Class::Control);
        self.cut_class(from, to, Class::Data);
    }

    /// Ends all cuts.
    pub(crate) fn mend(&mut self) {
        self.cut.clear();
    }
}
