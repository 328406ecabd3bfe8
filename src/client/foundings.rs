//! Tells from which founding of the cluster an index of the log is.
//!
//! A cluster that is founded anew gives out the same indexes again. A read that waits for an index of the
//! earlier one would miss every change up to there, so it names that founding, and the new cluster refuses it.

use std::sync::Mutex;

use crate::concurrency::lock;
use crate::types::{Incarnation, LogIndex};

#[derive(Debug, Default)]
pub(super) struct Foundings(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// The founding of the latest answer.
    current: Option<Seen>,
    /// Of the others, the one with the highest index. Other callers of this client may still hold its indexes.
    earlier: Option<Seen>,
    /// The highest index without a founding since `current` last changed. A stream that was opened before its cluster
    /// was founded names none for as long as it lasts.
    unnamed: LogIndex,
}

#[derive(Clone, Copy, Debug)]
struct Seen {
    founding: Incarnation,
    /// The highest index in an answer from it.
    index: LogIndex,
}

impl Foundings {
    /// Notes the index in an answer.
    pub(super) fn note(&self, founding: Option<Incarnation>, index: LogIndex) {
        let mut known = lock(&self.0);
        let Some(founding) = founding.filter(|founding| !founding.is_none()) else {
            known.unnamed = known.unnamed.max(index);
            return;
        };

        match &mut known.current {
            Some(current) if current.founding == founding => {
                current.index = current.index.max(index);
            }
            current => {
                let replaced = current.replace(Seen { founding, index });
                let others = [replaced, known.earlier].into_iter().flatten();
                known.earlier = others.max_by_key(|seen| seen.index);
                known.unnamed = 0;
            }
        }
    }

    /// The highest index in an answer of the cluster that has answered last, or 0, and that cluster's founding.
    pub(super) fn latest(&self) -> (LogIndex, Option<Incarnation>) {
        let known = lock(&self.0);
        let named = known.current.map_or(0, |seen| seen.index);
        (named.max(known.unnamed), known.current.map(|seen| seen.founding))
    }

    /// The founding to name in a read that has to reflect `index`.
    pub(super) fn of_index(&self, index: LogIndex) -> Option<Incarnation> {
        if index == 0 {
            return None;
        }
        let known = lock(&self.0);
        // A long poll asks for the index after the last one that it has seen.
        let explains = |seen: &Seen| index - 1 <= seen.index;
        let mut seen = [known.current, known.earlier].into_iter().flatten();
        Some(seen.find(explains).or(known.current)?.founding)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_belongs_to_the_newest_founding_that_can_have_given_it_out() {
        let [old, new] = [1, 2].map(|byte| Some(Incarnation([byte; 16])));
        let foundings = Foundings::default();
        assert_eq!(foundings.of_index(5), None);
        foundings.note(old, 50);
        foundings.note(None, 70);
        assert_eq!(foundings.of_index(0), None);
        assert_eq!(foundings.of_index(99), old);
        foundings.note(new, 10);
        let named = [11, 12, 51, 52].map(|index| foundings.of_index(index));
        assert_eq!(named, [new, old, old, new]);
        foundings.note(new, 50);
        assert_eq!(foundings.of_index(51), new);
    }

    #[test]
    fn the_latest_index_is_never_one_of_an_earlier_founding() {
        let [old, new] = [1, 2].map(|byte| Some(Incarnation([byte; 16])));
        let foundings = Foundings::default();
        assert_eq!(foundings.latest(), (0, None));
        foundings.note(old, 50);
        foundings.note(old, 40);
        assert_eq!(foundings.latest(), (50, old));
        foundings.note(Some(Incarnation::NONE), 60);
        assert_eq!(foundings.latest(), (60, old));
        foundings.note(new, 10);
        assert_eq!(foundings.latest(), (10, new));
    }
}
