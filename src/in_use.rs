//! A registry of everything that is acquired and released: permits, windows, queues, subscriptions.
//!
//! On an idle node nothing is in use. Tests check that after each run (`tests/common/rest.rs`), and the simulator after
//! each seed, which finds leaks. A semaphore is registered by `InUse::semaphore`, anything else by
//! `InUse::declare_budget`. `Driver::in_use` covers the driver's own fields, and does not compile until a new field is
//! considered there.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::Semaphore;

/// The name of a budget and the amount in use.
pub(crate) type Used = (&'static str, usize);

type Owner = dyn Any + Send + Sync;

/// A budget, while its owner exists.
struct DeclaredBudget {
    what: &'static str,
    owner: Weak<Owner>,
    used: Box<dyn Fn(&Owner) -> usize + Send>,
}

/// The budgets of one node, transport or client. Cheap to clone; costs nothing until it is read.
#[derive(Clone, Default)]
pub(crate) struct InUse(Arc<Mutex<Vec<DeclaredBudget>>>);

impl fmt::Debug for InUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.all()).finish()
    }
}

impl InUse {
    fn budgets(&self) -> MutexGuard<'_, Vec<DeclaredBudget>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a budget of `owner`. `used` returns the amount in use, which is 0 when idle.
    pub(crate) fn declare_budget<T: Send + Sync + 'static>(
        &self,
        what: &'static str,
        owner: &Arc<T>,
        used: impl Fn(&T) -> usize + Send + 'static,
    ) {
        let owner: Weak<T> = Arc::downgrade(owner);
        let budget = DeclaredBudget { what, owner, used: Box::new(move |owner| owner.downcast_ref().map_or(0, &used)) };
        let mut budgets = self.budgets();
        // Budgets of connections and sessions come and go. Room for as many again makes the sweep's cost constant.
        if budgets.len() == budgets.capacity() {
            budgets.retain(|budget| budget.owner.strong_count() > 0);
            let kept = budgets.len();
            budgets.shrink_to(2 * kept);
            budgets.reserve_exact(kept);
        }
        budgets.push(budget);
    }

    /// Creates a semaphore and registers it. A permit that is released twice counts as in use.
    pub(crate) fn semaphore(&self, what: &'static str, permits: usize) -> Arc<Semaphore> {
        let semaphore = Arc::new(Semaphore::new(permits));
        self.declare_budget(what, &semaphore, move |semaphore| permits.abs_diff(semaphore.available_permits()));
        semaphore
    }

    /// The amounts in use by name; budgets with the same name are added up.
    pub(crate) fn all(&self) -> Vec<Used> {
        let mut all = BTreeMap::new();
        for budget in self.budgets().iter() {
            if let Some(owner) = budget.owner.upgrade() {
                *all.entry(budget.what).or_default() += (budget.used)(&*owner);
            }
        }
        all.into_iter().collect()
    }
}

/// Checks repeatedly whether budgets are idle. Each has to be idle once, but not all at the same time, since heartbeats
/// continue.
#[derive(Debug, Default)]
pub struct Resting {
    rested: BTreeSet<&'static str>,
    held: BTreeMap<&'static str, usize>,
}

impl Resting {
    /// Updates with the present amounts. Returns whether every budget has been idle.
    pub fn look(&mut self, in_use: impl IntoIterator<Item = (&'static str, usize)>) -> bool {
        self.held.clear();
        for (what, used) in in_use {
            if used == 0 {
                self.rested.insert(what);
            } else if !self.rested.contains(what) {
                self.held.insert(what, used);
            }
        }
        self.held.is_empty()
    }

    /// The budgets that have not been idle yet, with their last amounts.
    pub fn held(&self) -> &BTreeMap<&'static str, usize> {
        &self.held
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn budgets_with_the_same_name_are_added_up_while_their_owners_exist() {
        let in_use = InUse::default();
        let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        let (one, other) = (Arc::new(AtomicUsize::new(2)), Arc::new(AtomicUsize::new(3)));

        in_use.declare_budget("places", &one, count);
        in_use.declare_budget("places", &other, count);
        let permits = in_use.semaphore("permits", 4);
        assert_eq!(in_use.all(), [("permits", 0), ("places", 5)]);

        drop(other);
        let held = permits.clone().try_acquire_many_owned(3).expect("free");
        assert_eq!(in_use.all(), [("permits", 3), ("places", 2)]);

        drop(held);
        permits.add_permits(1);
        assert_eq!(in_use.all()[0], ("permits", 1), "one too many was given back");
    }

    #[test]
    fn budgets_that_are_gone_are_forgotten_in_rare_sweeps() {
        let in_use = InUse::default();
        let _kept: Vec<_> = (0..1023).map(|_| in_use.semaphore("kept", 1)).collect();

        let mut sweeps = 0;
        for _ in 0..10_000 {
            let before = in_use.budgets().len();
            in_use.semaphore("gone", 1);
            sweeps += usize::from(in_use.budgets().len() <= before);
        }

        assert!((4..=11).contains(&sweeps), "{sweeps}");
        assert_eq!(in_use.all(), [("kept", 0)]);
    }

    #[test]
    fn a_leaked_permit_is_found_after_its_semaphore_is_dropped() {
        let in_use = InUse::default();
        let permits = in_use.semaphore("permits", 4);
        std::mem::forget(permits.clone().try_acquire_owned().expect("free"));
        drop(permits);
        assert_eq!(in_use.all(), [("permits", 1)]);
    }
}
