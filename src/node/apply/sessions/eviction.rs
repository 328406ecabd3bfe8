//! Which session a full table gives up for a new one.
//!
//! A program that ends without closing its pool leaves up to 1,024 sessions behind. A pool opens another session when
//! one is gone, so it marks its sessions as ones that may be given up. All others stay until they expire.

use super::Sessions;
use crate::types::{LogIndex, Micros};

impl Sessions {
    /// Returns whether another session fits. A full table gives up the pooled session with the earliest last use, and
    /// among equals that with the lowest ID.
    pub(super) fn make_room(&mut self) -> bool {
        while self.open.len() >= self.limits.most {
            let Some((noted_us, session)) = self.pooled.get_min().copied() else {
                return false;
            };
            // Noted times differ on a restored node, so they must not decide. But none is later than its session's last
            // use, so a first one that is exact is also first by last use. Each further pass stands for a use.
            if self.note_use(session) == noted_us {
                self.remove(session);
            }
        }
        true
    }

    /// Moves a session to the place of its last use in each order that has it, and returns that time.
    pub(super) fn note_use(&mut self, session: LogIndex) -> Micros {
        let open = self.open.get_mut(&session).expect("the orders have only open sessions");
        let used_us = self.changed.get(&session).unwrap_or(&open.record).client.used_us;
        let noted_us = std::mem::replace(&mut open.noted_us, used_us);
        for order in [&mut self.quiet, &mut self.pooled] {
            if noted_us != used_us && order.remove(&(noted_us, session)).is_some() {
                order.insert((used_us, session));
            }
        }
        used_us
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::{SessionLimits, Upkeep, Verdict};
    use super::*;
    use crate::core::LEVEL_5;
    use crate::error::SessionRefusal;
    use crate::node::proposal::envelope::InSession;
    use crate::types::random::Random;

    const LIMITS: SessionLimits =
        SessionLimits { most: 4, window: 4, wide_window: 16, answer_bytes: 10, table_bytes: 400, idle_us: 100 };

    fn send(table: &mut Sessions, session: LogIndex, time_us: Micros, upkeep: Upkeep) -> Verdict {
        let at = InSession { session, seq: 1, floor: 1 };
        let verdict =
            table.serve(time_us, session, LEVEL_5, upkeep, |serving| serving.apply(at, |_| Ok::<_, ()>(false)));
        verdict.expect("nothing fails")
    }

    fn ids(table: &Sessions) -> Vec<LogIndex> {
        table.open.keys().copied().collect()
    }

    #[test]
    fn a_full_table_gives_up_pooled_sessions_by_last_use_and_id_and_keeps_the_others() {
        let mut table = Sessions::new(LIMITS);
        assert!(table.open(1, 1, LEVEL_5));
        for session in [2, 3, 4] {
            assert!(table.open_as(session, session, LEVEL_5, true));
        }
        for (session, time_us) in [(4, 10), (3, 10), (2, 11)] {
            assert_eq!(send(&mut table, session, time_us, Upkeep::Digest), Verdict::Apply);
        }

        for (session, left) in [(5, [1, 2, 4, 5]), (6, [1, 2, 5, 6]), (7, [1, 5, 6, 7])] {
            assert!(table.open(session, 20, LEVEL_5));
            assert_eq!(ids(&table), left);
        }
        assert!(!table.open_as(8, 20, LEVEL_5, true));
        let repeated = send(&mut table, 3, 20, Upkeep::Digest);
        assert_eq!(repeated, Verdict::Refuse(SessionRefusal::Expired), "it is not applied again");
    }

    #[test]
    fn the_mark_is_a_bit_of_the_count_of_responses() {
        let mut table = Sessions::new(LIMITS);
        assert!(table.open_as(1, 1, LEVEL_5, true));
        assert_eq!(table.encode()[37..], [0, 0, 0, 0b1100_0000]);
    }

    #[test]
    fn a_restored_table_gives_up_the_same_sessions_as_one_that_never_stopped() {
        for upkeep in [Upkeep::Records, Upkeep::Digest, Upkeep::Clones] {
            let mut tables = [Sessions::new(LIMITS), Sessions::new(LIMITS)];
            let mut model = BTreeMap::<LogIndex, (Micros, bool)>::new();
            let mut random = Random::new(3);
            let mut time_us = 0;
            let mut evictions = 0;

            for index in 1..2_000 {
                tables[1] = Sessions::decode(LIMITS, &tables[1].encode()).expect("its own bytes");
                time_us += random.below(3) * 5;
                model.retain(|_, (used_us, _)| time_us - *used_us <= LIMITS.idle_us);

                if let Some((session, (used_us, _))) = model.iter_mut().nth(random.below(6) as usize) {
                    *used_us = time_us;
                    let [one, other] = tables.each_mut().map(|table| send(table, *session, time_us, upkeep));
                    assert_eq!(one, other, "{index}");
                } else {
                    let pooled = model.iter().filter(|(_, (_, is_pooled))| *is_pooled);
                    let idlest = pooled.map(|(session, (used_us, _))| (*used_us, *session)).min();
                    if let Some((_, session)) = idlest.filter(|_| model.len() == LIMITS.most) {
                        model.remove(&session);
                        evictions += 1;
                    }
                    // The others seldom expire, and would soon fill the table.
                    let is_pooled = index % 50 != 1;
                    if model.len() < LIMITS.most {
                        model.insert(index, (time_us, is_pooled));
                    }
                    for table in &mut tables {
                        assert_eq!(table.open_as(index, time_us, LEVEL_5, is_pooled), model.contains_key(&index));
                    }
                }

                assert_eq!(ids(&tables[0]), Vec::from_iter(model.keys().copied()), "{index}");
                assert_eq!(tables[0].encode(), tables[1].encode(), "{index}");
                assert_eq!(tables[0].digest(), tables[1].digest(), "{index}");
            }
            assert!(evictions > 200, "{evictions}");
        }
    }
}
