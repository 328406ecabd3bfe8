//! Leases: while a quorum has promised to give no vote, no other leader can exist, and the leader serves
//! reads without asking (thesis, section 6.4.1).
//!
//! A promise runs on the clock of the member that made it, and the leader measures it on its own, so both
//! must count the time that a process or its virtual machine is paused. Where the driver sees that the
//! leader's clock did not, [`RaftCore::clock_jumped`] ends the lease.

use super::{RaftCore, RaftRole};
use crate::types::Micros;

const MILLION: u32 = 1_000_000;

impl RaftCore {
    /// When the lease expires. None without lease reads, without a quorum's promises, before an entry of
    /// this term is committed, and for the rest of a term in which a leadership transfer was attempted.
    pub fn lease(&self) -> Option<Micros> {
        self.settings.lease_drift_ppm?;
        let holds = self.role == RaftRole::Leader && !self.transfer.attempted && self.has_committed_in_term();
        let until = holds.then(|| self.quorum_value(Micros::MAX, |peer| peer.lease_until));
        until.filter(|until| *until > 0)
    }

    /// Until when a member keeps its promise to refuse votes for `promised` microseconds after it got the
    /// heartbeat of `sent_at`, as its clock may run faster. 0 if that promise is void.
    pub(super) fn lease_until(&self, sent_at: Micros, promised: Micros) -> Micros {
        let Some(drift) = self.settings.lease_drift_ppm else {
            return 0;
        };
        if self.clock_jumped_at.is_some_and(|at| sent_at <= at) {
            return 0;
        }
        let slower = u128::from(MILLION.saturating_sub(drift));
        sent_at + (u128::from(promised) * slower / u128::from(MILLION)) as Micros
    }

    /// The clock that `now` is read from missed some time: all promises may have expired.
    pub(crate) fn clock_jumped(&mut self, now: Micros) {
        self.clock_jumped_at = Some(now);
        self.void_leases();
    }

    pub(super) fn void_leases(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.lease_until = 0);
    }
}
