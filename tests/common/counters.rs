//! The metrics of a test's process.

use std::sync::OnceLock;

use super::test_recorder::Figures;

/// The counters of the whole process, which should be the [test's own](super::own_process). Call this before you start
/// what is counted.
pub(crate) fn counters() -> &'static Figures {
    static ALL: OnceLock<Figures> = OnceLock::new();
    ALL.get_or_init(|| {
        let all = Figures::default();
        let set = metrics::set_global_recorder(all.clone());
        set.expect("no other recorder");
        all
    })
}
