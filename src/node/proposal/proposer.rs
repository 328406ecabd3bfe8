//! Who has made a proposal. An overloaded leader lets no command pass an earlier one of the same proposer.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::types::NodeId;

/// The caller whose commands enter the log in the order of their arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Proposer {
    /// This node's `submit`, and the node itself.
    Submit,
    /// A call that waits for its response, such as `propose`. Such calls have no order among themselves. They stay
    /// behind what was submitted, since a program may take the response as a sign that those commands are done.
    Call,
    /// A pipeline of this node.
    Pipeline(u64),
    /// A client's connection, with all its calls and streams.
    #[cfg_attr(not(feature = "grpc"), allow(dead_code))]
    Connection(u64),
    /// A proposer at another node. All that it has not labelled count as one.
    Peer(NodeId, Option<Label>),
}

impl Proposer {
    pub(crate) fn new_pipeline() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        Self::Pipeline(COUNT.fetch_add(1, Ordering::Relaxed))
    }

    /// The proposer whose earlier commands a command of this one must not pass.
    pub(crate) fn stays_behind(self) -> Self {
        match self {
            Self::Call => Self::Submit,
            proposer => proposer,
        }
    }
}

/// Tells a leader that a forwarded command may pass those of its node that have another label, or none.
///
/// The label travels in the number of the command's sequence, of which earlier releases leave the highest bit zero. A
/// command without a sequence gets one of its own. A leader that knows no labels therefore sees only ordinary
/// sequences.
///
/// ```text
/// bit 63        1: the number has a label
/// bit 62        1: the sequence has only this command
/// bits 32 to 61 the label
/// bits 0 to 31  differ between the sequences of a label
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Label(u32);

const LABELLED: u64 = 1 << 63;
const SINGLE: u64 = 1 << 62;
const LABEL_MASK: u32 = (1 << 30) - 1;

impl Label {
    /// If two proposers get the same label after a wrap, their commands merely keep their order.
    pub(crate) fn next(self) -> Self {
        Self((self.0 + 1) & LABEL_MASK)
    }

    /// The label in the number of a sequence.
    pub(crate) fn of(number: u64) -> Option<Self> {
        (number & LABELLED != 0).then_some(Self((number >> 32) as u32 & LABEL_MASK))
    }

    /// The number of a sequence with this label. `unique` differs for each sequence.
    pub(crate) fn sequence(self, unique: u64) -> u64 {
        LABELLED | (u64::from(self.0) << 32) | u64::from(unique as u32)
    }

    /// As [`sequence`](Self::sequence), for a command that belongs to none.
    pub(crate) fn single(self, unique: u64) -> u64 {
        self.sequence(unique) | SINGLE
    }

    /// Whether the sequence with this number exists only to carry a label.
    pub(crate) fn is_single(number: u64) -> bool {
        number & LABELLED != 0 && number & SINGLE != 0
    }
}
