//! The leader's search for expired leases.

use std::collections::BTreeSet;

use super::limits;
use crate::router::state::entries_after;
use crate::router::{Id, RouterCommand, RouterState, ServiceState};
use crate::types::Micros;

/// How far ahead of expiry leases are noted. Those that are renewed in time mostly have more left than this.
const AHEAD_US: Micros = 20_000_000;
/// A search of all leases takes this many calls, one a second: together less than half of [`AHEAD_US`].
const PARTS: usize = 8;
/// The leader calls far more often while many leases expire. Calls this soon after a search make none unless needed.
const SEARCH_SPACING_US: Micros = 200_000;

/// Finds expired leases without a pause that grows with the number of all: each call searches a part of them,
/// and notes those that may expire soon.
#[derive(Debug, Default)]
pub(crate) struct ExpirySearch {
    /// Deadline in active time, whether it is a service's, and its id. Renewals only put a deadline off, so
    /// they need not touch this.
    noted: BTreeSet<(Micros, bool, Id)>,
    /// All leases that end before this are noted.
    complete_us: Micros,
    /// The search that is under way notes the leases that end before this.
    until_us: Micros,
    /// The last lease that it has passed; `None` before the first.
    passed: Option<(bool, Id)>,
    /// When the last part was searched, in active time.
    searched_us: Option<Micros>,
}

impl ExpirySearch {
    pub(super) fn note(&mut self, deadline_us: Option<Micros>, is_service: bool, id: &Id) {
        if let Some(deadline) = deadline_us
            && deadline < self.complete_us.max(self.until_us)
        {
            self.noted.insert((deadline, is_service, id.clone()));
        }
    }

    /// The command that removes what has expired at `active_us`, the longest expired first.
    pub(crate) fn expire_command(&mut self, state: &RouterState, active_us: Micros) -> Option<RouterCommand> {
        if self.searched_us.is_none_or(|searched| searched.abs_diff(active_us) >= SEARCH_SPACING_US) {
            self.search_part(state, active_us);
        }
        while self.complete_us < active_us {
            self.search_part(state, active_us);
        }
        let expired = self.expired(state, active_us);
        if expired.is_empty() {
            return None;
        }
        let ids = |services: bool| {
            expired.iter().filter(|(_, is_service, _)| *is_service == services).map(|(.., id)| id.into()).collect()
        };
        Some(RouterCommand::ExpireLeases { sidecars: ids(false), services: ids(true) })
    }

    /// Continues the search of all leases, the sidecars' first, or begins another.
    fn search_part(&mut self, state: &RouterState, active_us: Micros) {
        self.searched_us = Some(active_us);
        let passed = self.passed.take();
        let (in_services, after) = match &passed {
            Some((in_services, id)) => (*in_services, Some(&**id)),
            None => {
                self.until_us = active_us + AHEAD_US;
                (false, None)
            }
        };

        let sidecars = (!in_services).then(|| entries_after(&state.sidecars, after));
        let sidecars = sidecars.into_iter().flatten().map(|(id, sidecar)| (sidecar.lease.deadline_us(), false, id));
        let services = entries_after(&state.services, after.filter(|_| in_services));
        let services = services.map(|(id, service)| (service.deadline_us(), true, id));

        let mut left = (state.sidecars.len() + state.services.len()) / PARTS + 1;
        for (deadline, is_service, id) in sidecars.chain(services) {
            self.note(deadline, is_service, id);
            left -= 1;
            if left == 0 {
                self.passed = Some((is_service, id.clone()));
                return;
            }
        }

        self.complete_us = self.until_us;
    }

    /// The noted leases that have expired, the longest expired first.
    fn expired(&mut self, state: &RouterState, active_us: Micros) -> Vec<(Micros, bool, Id)> {
        let mut expired = Vec::new();
        while expired.len() < limits::MAX_EXPIRED
            && self.noted.first().is_some_and(|first| first.0 < active_us)
            && let Some((noted, is_service, id)) = self.noted.pop_first()
        {
            let deadline = if is_service {
                state.services.get(&id).and_then(|service| service.deadline_us())
            } else {
                state.sidecars.get(&id).and_then(|sidecar| sidecar.lease.deadline_us())
            };
            if deadline == Some(noted) {
                expired.push((noted, is_service, id));
            } else if deadline > Some(noted) {
                self.note(deadline, is_service, &id);
            }
        }

        // Expired leases stay noted until they are removed.
        self.noted.extend(expired.iter().cloned());
        expired
    }
}

impl ServiceState {
    /// The last moment at which it lives by its own lease.
    pub(super) fn deadline_us(&self) -> Option<Micros> {
        match self.sidecar_id {
            Some(_) => None,
            None => self.lease.deadline_us(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::RouterStateMachine;
    use crate::state_machine::{ApplyContext, StateMachine};

    const LEASES: usize = 400;

    #[test]
    fn a_call_searches_a_part_of_the_leases_and_none_expires_late() {
        let (mut machine, mut search) = (RouterStateMachine::new(), ExpirySearch::default());
        let mut at = ApplyContext { index: 0, term: 1, time_us: 0 };
        let mut apply = |second: usize, command| {
            at.index += 1;
            at.time_us = second as u64 * 1_000_000;
            machine.apply(&at, command);
            machine.state().clone()
        };

        let id = |nth: usize| format!("{nth:03}");
        for nth in 0..LEASES {
            apply(0, RouterCommand::register_service(id(nth), "sink", "e"));
        }

        let mut before = 0;
        for second in 1..100 {
            // A tenth renews in each second, but for one service.
            let mut state = apply(second, RouterCommand::Noop);
            for nth in (second % 10..LEASES).step_by(10).filter(|nth| *nth != 7) {
                let service_id = id(nth);
                state = apply(second, RouterCommand::RenewLease { service_id });
            }

            let expected =
                (second > 30).then(|| RouterCommand::ExpireLeases { sidecars: Vec::new(), services: vec![id(7)] });
            let now_us = second as u64 * 1_000_000;
            assert_eq!(search.expire_command(&state, now_us), expected, "{second}");
            // The calls of a backlog search nothing more.
            assert_eq!(search.expire_command(&state, now_us + 10_000).is_some(), second >= 30, "{second}");

            let passed = search.passed.as_ref().map(|(_, id)| id.parse::<usize>());
            let passed = passed.map_or(LEASES, |nth| nth.expect("a number") + 1);
            if second > 1 {
                let searched = (passed + LEASES - before) % LEASES;
                assert!(searched <= LEASES / PARTS + 1, "{searched} in {second}");
                assert!(search.noted.len() <= 1, "{:?}", search.noted);
            }
            before = passed % LEASES;
        }
    }
}
