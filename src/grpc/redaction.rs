//! Keeps the causes of failures from callers that are not operators.
//!
//! A panic or an error of the state machine or its store can quote any value, whatever the host's rules let a caller
//! see. So other callers learn only what has failed.

use crate::proto::StatusResponse;
use crate::types::AdviceKind;

const SEE_STATUS: &str = "only operators see the details, in the status and in the node's log";
const DISK_FULL: &str = "disk full";

/// The kinds of advice whose text quotes the state machine or its store, and what remains of each.
const QUOTING: [(AdviceKind, &str); 5] = [
    (AdviceKind::TimersFail, "the state machine's timers do not run"),
    (AdviceKind::StoreFails, "the store cannot write"),
    (AdviceKind::SnapshotFails, "no snapshot can be written, so the log grows"),
    (AdviceKind::ExportFails, "the store could not be exported for a peer"),
    (AdviceKind::RestoreFails, "the leader's snapshot could not be restored"),
];

/// Whether the text of a failure blames a full disk, which has a code of its own.
pub(super) fn is_disk_full(failure: &str) -> bool {
    failure.contains("No space left") || failure.contains(DISK_FULL)
}

/// What a failure says before its first colon. Those are the node's own words, such as the entry at which the state
/// machine has stopped.
pub(super) fn without_cause(failure: &str) -> String {
    match failure.split_once(": ") {
        Some((what, cause)) if is_disk_full(cause) => format!("{what}: {DISK_FULL} ({SEE_STATUS})"),
        Some((what, _)) => format!("{what} ({SEE_STATUS})"),
        None => failure.to_owned(),
    }
}

/// Removes the causes from the status of any member.
pub(super) fn remove_causes(status: &mut StatusResponse) {
    status.failure = status.failure.as_deref().map(without_cause);

    // A member sends all its advice as one text, in which nothing marks the end of a quotation.
    let given = QUOTING.iter().filter(|(kind, _)| status.advises(*kind));
    let given = Vec::from_iter(given.map(|(_, what)| *what));
    if !given.is_empty() {
        status.advice = Some(format!("{} ({SEE_STATUS})", given.join("; ")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::apply::replica_error::{ApplyError, EntryError, LoadError, StoreFailure, ViewError};
    use crate::types::LogId;

    #[test]
    fn no_failure_of_a_state_machine_keeps_its_quotation() {
        let pin = || "pin 4711: is wrong; 4711".to_owned();
        for failure in [
            ViewError::Apply(ApplyError::Entry { index: 9, why: EntryError::Machine(pin()) }),
            ViewError::Apply(ApplyError::Snapshot { last: LogId::new(1, 9), why: LoadError::Machine(pin()) }),
            ViewError::Apply(ApplyError::Panicked { after: 9, why: pin() }),
            ViewError::Apply(ApplyError::Store(StoreFailure::Failed(pin()))),
            ViewError::Store(pin()),
            ViewError::Lost(pin()),
        ] {
            let shown = without_cause(&failure.to_string());
            assert!(shown.starts_with("the ") && !shown.contains("4711"), "{shown}");
        }
        assert_eq!(without_cause("the node has stopped"), "the node has stopped");
    }

    #[test]
    fn only_advice_that_quotes_the_state_machine_is_replaced() {
        let shown = |kind: &str| {
            let advice = Some("it is so: 4711".to_owned());
            let mut status = StatusResponse { advice, advice_kinds: vec![kind.to_owned()], ..Default::default() };
            remove_causes(&mut status);
            status.advice.expect("it has advice")
        };

        for kind in ["TimersFail", "StoreFails", "SnapshotFails", "ExportFails", "RestoreFails"] {
            assert!(!shown(kind).contains("4711"), "{kind}");
        }
        assert_eq!(shown("Behind"), "it is so: 4711");
    }
}
