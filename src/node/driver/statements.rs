//! Evaluates the named statements that invariants are made of.

/// The first of these statements that is false.
pub(super) fn first_false<const N: usize>(all: [(&'static str, bool); N]) -> Option<&'static str> {
    all.into_iter().find(|(_, holds)| !holds).map(|it| it.0)
}
