//! Detects whether sent data reaches the peer, however slowly.

use std::time::Duration;

use quinn::Connection;

/// The smallest progress that counts, in bytes. Keep-alives add up to less. The probes for a large MTU may count,
/// but they are few, and each waits for an acknowledgement.
const STEP: u64 = 16 << 10;
/// The interval between two checks.
pub(in crate::quic) const LOOK: Duration = Duration::from_millis(500);

/// The highest number of bytes delivered so far.
///
/// quinn does not report acknowledged bytes; sent less lost bytes come close. On a dead path the same
/// datagrams are sent and lost repeatedly, so only a new maximum counts as progress.
pub(in crate::quic) struct Progress {
    reached: u64,
}

impl Progress {
    pub(in crate::quic) fn of(connection: &Connection) -> Self {
        Self { reached: through(connection) }
    }

    /// Whether more bytes were delivered since this last returned true.
    pub(in crate::quic) fn goes_on(&mut self, connection: &Connection) -> bool {
        self.reaches(through(connection))
    }

    fn reaches(&mut self, now: u64) -> bool {
        let on = now >= self.reached + STEP;
        if on {
            self.reached = now;
        }
        on
    }
}

fn through(connection: &Connection) -> u64 {
    let stats = connection.stats();
    stats.udp_tx.bytes.saturating_sub(stats.path.lost_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sent_and_lost_again_and_again_is_no_progress() {
        let mut progress = Progress { reached: 100 };
        for _ in 0..100 {
            assert!(!progress.reaches(100 + 1452), "sent");
            assert!(!progress.reaches(100), "and lost");
        }
        assert!(progress.reaches(100 + STEP));
        assert!(!progress.reaches(100 + STEP), "once");
        assert!(!progress.reaches(99 + 2 * STEP));
        assert!(progress.reaches(100 + 2 * STEP));
    }
}
