//! Advice to the operator.

use super::{Event, Output, RaftCore};
use crate::types::AdviceKind;

/// The advice of a node that knows that it was removed.
pub(crate) const REMOVED: &str =
    "this node was removed from its cluster: stop it; to add it again, start it with an empty data directory";

impl RaftCore {
    /// Gives advice about a lasting condition, unless it was the last such advice.
    pub(super) fn advise(&mut self, kind: AdviceKind, text: String, out: &mut Vec<Output>) {
        if self.last_advice.as_ref().is_none_or(|(_, last)| *last != text) {
            self.last_advice = Some((kind, text.clone()));
            out.push(Output::Event(Event::Advice(kind, text)));
        }
    }

    pub(super) fn advise_removed(&mut self, out: &mut Vec<Output>) {
        self.advise(AdviceKind::Removed, REMOVED.to_owned(), out);
    }
}
