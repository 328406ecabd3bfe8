//! Advice to the operator. [`Event::Advice`] carries only a text, so the core keeps the subject of the newest one.

use super::{Event, Output, RaftCore};

/// The advice of a node that knows that it was removed.
pub(crate) const REMOVED: &str =
    "this node was removed from its cluster: stop it; to add it again, start it with an empty data directory";

/// What a piece of the core's advice is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AdviceSubject {
    /// The cluster cannot be created as things are.
    #[default]
    Founding,
    /// This node is blank, and waits to be added to the cluster of its peers.
    LeftOut,
    /// This node was removed from its cluster.
    Removed,
    /// The log is under repair.
    Repair,
}

/// The advice that the core gave last.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct LastAdvice {
    subject: AdviceSubject,
    /// The text that is not repeated at every tick.
    text: String,
}

impl LastAdvice {
    /// Lets the last advice be given again, if it has this subject.
    pub(super) fn forget(&mut self, subject: AdviceSubject) {
        if self.subject == subject {
            self.text.clear();
        }
    }
}

impl RaftCore {
    /// The subject of the newest [`Event::Advice`].
    pub(crate) fn advice_subject(&self) -> AdviceSubject {
        self.last_advice.subject
    }

    /// Gives advice about a lasting condition, unless it was the last such advice.
    pub(super) fn advise(&mut self, subject: AdviceSubject, text: String, out: &mut Vec<Output>) {
        if self.last_advice.text != text {
            self.last_advice.text.clone_from(&text);
            self.advise_each_time(subject, text, out);
        }
    }

    /// Gives advice about something that has just happened.
    pub(super) fn advise_each_time(&mut self, subject: AdviceSubject, text: String, out: &mut Vec<Output>) {
        self.last_advice.subject = subject;
        out.push(Output::Event(Event::Advice(text)));
    }

    pub(super) fn advise_removed(&mut self, out: &mut Vec<Output>) {
        self.advise(AdviceSubject::Removed, REMOVED.to_owned(), out);
    }
}
