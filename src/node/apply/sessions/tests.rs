use std::collections::btree_map::{BTreeMap, Entry};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::*;
use crate::error::SessionRefusal;
use crate::node::proposal::envelope::InSession;

const LIMITS: SessionLimits =
    SessionLimits { most: 3, window: 4, wide_window: 16, answer_bytes: 10, table_bytes: 400, idle_us: 100 };
const LEVEL_3: u32 = 3;

fn at(session: LogIndex, seq: u64, floor: u64) -> InSession {
    InSession { session, seq, floor }
}

/// Sends a command that is answered with `answer` if it is applied.
fn send(table: &mut Sessions, time_us: Micros, at: InSession, answer: &'static str) -> Verdict {
    let others = [Upkeep::Records, Upkeep::Digest].map(|upkeep| (table.clone(), upkeep));
    let verdict = apply(table, time_us, at, Some(answer.as_bytes()));
    for (mut other, upkeep) in others {
        let same =
            other.serve(time_us, at.session, LEVEL_3, upkeep, |session| session.apply(at, responds(answer.as_bytes())));
        assert_eq!(same.as_ref(), Ok(&verdict));
        assert_eq!(other.digest(), table.digest());
        assert_eq!(other.encode(), table.encode());
    }
    assert_sound(table);
    verdict
}

fn apply(table: &mut Sessions, time_us: Micros, at: InSession, answer: Option<&[u8]>) -> Verdict {
    let respond = |out: &mut Vec<u8>| answer.map_or(Ok(false), |answer| responds(answer)(out));
    table
        .serve(time_us, at.session, LEVEL_3, Upkeep::Clones, |session| session.apply(at, respond))
        .expect("it is applied")
}

/// Applies a command whose response is `answer`.
fn responds(answer: impl AsRef<[u8]>) -> impl FnOnce(&mut Vec<u8>) -> Result<bool, ()> {
    move |out| {
        out.extend_from_slice(answer.as_ref());
        Ok(true)
    }
}

fn repeat(answer: &'static str) -> Verdict {
    Verdict::Repeat(Some(Bytes::from_static(answer.as_bytes())))
}

/// What is kept up is what it would be from scratch, and comes back from its bytes.
fn assert_sound(table: &Sessions) {
    let bytes = table.encode();
    assert_eq!(bytes.len() as u64, table.encoded_len());
    let anew = Sessions::decode(table.limits, &bytes).expect("its own bytes");
    assert_eq!(anew.digest(), table.digest());
    assert_eq!(anew.encode(), bytes);
    assert_eq!(table.quiet.len(), table.len());
    for (noted_us, session) in &table.quiet {
        let open = &table.open[session];
        assert!(*noted_us == open.noted_us && *noted_us <= open.record.client.used_us);
    }
    assert_eq!(anew.bytes, table.bytes);
    let none = Sessions::new(table.limits);
    let records = table.changes_since(&none).map(|(session, record)| (session, record.expect("none is removed")));
    let stored = Sessions::from_records(table.limits, table.leaderless_us(), records.collect());
    assert_eq!(stored.expect("its own records").encode(), bytes);
}

#[test]
fn a_command_that_is_sent_again_is_answered_and_not_applied_again() {
    let mut table = Sessions::new(LIMITS);
    assert!(table.open(5, 10, LEVEL_3));
    assert!(table.open(6, 10, LEVEL_3));

    assert_eq!(send(&mut table, 11, at(5, 1, 1), "one"), Verdict::Apply);
    assert_eq!(send(&mut table, 12, at(5, 2, 1), "two"), Verdict::Apply);
    assert_eq!(send(&mut table, 13, at(5, 1, 1), "three"), repeat("one"));
    assert_eq!(send(&mut table, 13, at(5, 2, 1), "three"), repeat("two"));

    // Another session's number is another command.
    assert_eq!(send(&mut table, 14, at(6, 1, 1), "six"), Verdict::Apply);

    // The floor forgets; what is below it is refused, not applied.
    assert_eq!(send(&mut table, 15, at(5, 2, 2), "four"), repeat("two"));
    let stale = Verdict::Refuse(SessionRefusal::Stale { floor: 2 });
    assert_eq!(send(&mut table, 16, at(5, 1, 1), "five"), stale);

    // The table goes through a snapshot and answers as before.
    let mut table = Sessions::decode(LIMITS, &table.encode()).expect("its own bytes");
    assert_eq!(send(&mut table, 17, at(5, 2, 2), "seven"), repeat("two"));
    assert_eq!(send(&mut table, 17, at(5, 1, 1), "seven"), stale);
}

#[test]
fn numbers_of_a_session_begin_at_one() {
    let mut table = Sessions::new(LIMITS);
    assert!(table.open(7, 0, LEVEL_3));
    let stale = Verdict::Refuse(SessionRefusal::Stale { floor: 1 });
    assert_eq!(send(&mut table, 0, at(7, 0, 0), "a"), stale);
}

#[test]
fn the_responses_of_a_session_are_limited() {
    let mut table = Sessions::new(LIMITS);
    assert!(table.open(1, 0, LEVEL_3));
    let ahead = |floor| Verdict::Refuse(SessionRefusal::TooFarAhead { floor, window: 4 });
    assert_eq!(send(&mut table, 1, at(1, 5, 1), "x"), ahead(1));
    assert_eq!(send(&mut table, 1, at(1, 4, 1), "12345678"), Verdict::Apply);

    // No room for this answer; that it was applied is remembered all the same.
    assert_eq!(send(&mut table, 2, at(1, 2, 1), "123"), Verdict::Apply);
    let not_kept = Verdict::Repeat(None);
    assert_eq!(send(&mut table, 3, at(1, 2, 1), "123"), not_kept);
    assert_eq!(send(&mut table, 3, at(1, 3, 1), "12"), Verdict::Apply);
    assert_eq!(send(&mut table, 3, at(1, 3, 1), ""), repeat("12"));

    // With the floor above it there is room again.
    assert_eq!(send(&mut table, 4, at(1, 8, 5), "1234567890"), Verdict::Apply);
    assert_eq!(send(&mut table, 4, at(1, 8, 5), ""), repeat("1234567890"));

    assert_eq!(send(&mut table, 5, at(1, u64::MAX, 5), "x"), ahead(5));
    assert_eq!(send(&mut table, 5, at(1, 9, u64::MAX), ""), {
        Verdict::Refuse(SessionRefusal::Stale { floor: u64::MAX })
    });
}

#[test]
fn sessions_expire_by_time_with_a_leader() {
    let mut table = Sessions::new(LIMITS);
    let expired = Verdict::Refuse(SessionRefusal::Expired);
    assert!(table.open(1, 1_000, LEVEL_3));
    assert_eq!(send(&mut table, 1_100, at(1, 1, 1), "a"), Verdict::Apply);

    // A long time without a leader does not count.
    table.begin_term(5_000);
    assert_eq!(send(&mut table, 6_200, at(1, 1, 1), ""), repeat("a"));
    assert_eq!(send(&mut table, 6_301, at(1, 1, 1), ""), expired);
    assert_eq!(send(&mut table, 6_302, at(1, 2, 1), ""), expired);
    assert_eq!(table.digest(), 0, "as if there had never been any");
    assert_eq!(table.encoded_len(), 0);

    // Time before there was a session leaves no trace.
    let mut other = Sessions::new(LIMITS);
    for table in [&mut table, &mut other] {
        assert!(table.open(9, 7_000, LEVEL_3));
    }
    assert_eq!(table.digest(), other.digest());
}

#[test]
fn a_session_that_is_kept_outlives_its_quiet_time_and_one_that_is_not_does_not() {
    let mut table = Sessions::new(LIMITS);
    assert!(table.open(1, 0, LEVEL_3));
    assert!(table.open(2, 0, LEVEL_3));
    assert_eq!(send(&mut table, 1, at(1, 1, 1), "a"), Verdict::Apply);
    for time_us in [90, 180, 270] {
        assert!(table.keep(1, time_us));
        assert_sound(&table);
    }
    // What it remembers is as it was.
    assert_eq!(send(&mut table, 300, at(1, 1, 1), ""), repeat("a"));
    assert!(!table.keep(2, 301), "it was not kept open");
    assert_eq!(table.len(), 1);
    assert!(table.keep(1, 400) && !table.keep(1, 501));
    assert!(!table.keep(99, 502));
    assert!(table.open(3, 600, LEVEL_3) && !table.close(3, 701), "it has expired");
}

#[test]
fn a_session_above_the_limit_is_refused() {
    let mut table = Sessions::new(LIMITS);
    for session in [1, 2, 3] {
        assert!(table.open(session, 10, LEVEL_3));
    }
    assert_eq!(send(&mut table, 20, at(1, 1, 1), "a"), Verdict::Apply);

    let before = table.digest();
    assert!(!table.open(4, 30, LEVEL_3));
    assert_eq!(table.digest(), before);
    let expired = Verdict::Refuse(SessionRefusal::Expired);
    assert_eq!(send(&mut table, 31, at(4, 1, 1), "a"), expired);
    assert_eq!(send(&mut table, 31, at(3, 1, 1), "a"), Verdict::Apply);

    // There is room when one is closed, or was quiet for too long.
    assert!(table.close(3, 32) && !table.close(3, 32));
    assert!(table.open(5, 33, LEVEL_3) && !table.open(6, 34, LEVEL_3));
    assert!(table.open(7, 111, LEVEL_3), "session 2 is over");
    assert_eq!(send(&mut table, 112, at(2, 1, 1), "a"), expired);
    assert_sound(&table);
}

#[test]
fn a_table_is_the_same_with_each_upkeep() {
    let mut tables = [Upkeep::Records, Upkeep::Digest, Upkeep::Clones].map(|upkeep| (Sessions::new(LIMITS), upkeep));
    let mut random = crate::types::random::Random::new(7);
    for index in 1..2_000 {
        let (session, seq) = (index - random.below(index.min(12)), 1 + random.below(6));
        let (step, floor, time_us) = (random.below(8), 1 + random.below(seq), index * 20);
        let results = tables.each_mut().map(|(table, upkeep)| {
            let answer = responds(vec![index as u8; seq as usize]);
            let done =
                match step {
                    0..=2 => Ok(table.open(index, time_us, LEVEL_3)),
                    3 => Ok(table.keep(session, time_us)),
                    4 => Ok(table.close(session, time_us)),
                    _ => Err(table
                        .serve(time_us, session, LEVEL_3, *upkeep, |open| open.apply(at(session, seq, floor), answer))),
                };
            (done, table.encode(), table.encoded_len(), table.digest())
        });
        assert_eq!(results[0], results[1], "{index}");
        assert_eq!(results[0], results[2], "{index}");
    }
}

#[test]
fn the_digest_covers_all_of_a_session() {
    let mut one = Sessions::new(LIMITS);
    one.open(1, 10, LEVEL_3);
    send(&mut one, 11, at(1, 1, 1), "a");
    let base = one.digest();

    let changes: [&dyn Fn(&mut Sessions); 5] = [
        &|table| drop(apply(table, 12, at(1, 1, 1), None)),
        &|table| drop(apply(table, 11, at(1, 1, 2), None)),
        &|table| drop(apply(table, 11, at(1, 2, 1), None)),
        &|table| table.begin_term(1),
        &|table| assert!(table.open(2, 11, LEVEL_3)),
    ];
    for change in changes {
        let mut other = one.clone();
        change(&mut other);
        assert_ne!(other.digest(), base);
    }

    let mut kept = one.clone();
    apply(&mut kept, 11, at(1, 2, 1), Some(&[]));
    apply(&mut one, 11, at(1, 2, 1), None);
    assert_ne!(kept.digest(), one.digest(), "an empty answer is an answer");
}

#[test]
fn a_stored_table_knows_which_sessions_are_from_before_level_5() {
    let mut table = Sessions::new(LIMITS);
    assert!(table.open(5, 10, LEVEL_3));
    assert_eq!(table.encode()[37..], [0; 4], "the count of responses, as earlier releases store it");
    assert!(table.open(8, 10, LEVEL_5));
    for session in [5, 8] {
        assert_eq!(send(&mut table, 11, at(session, 1, 1), "one"), Verdict::Apply);
    }

    let mut read = Sessions::decode(LIMITS, &table.encode()).expect("its own bytes");
    assert_eq!((table.newest_unbound, read.newest_unbound), (5, 5));
    assert_eq!(send(&mut read, 12, at(8, 1, 1), "two"), repeat("one"));
}

#[test]
fn damaged_tables_are_refused() {
    let mut table = Sessions::new(LIMITS);
    assert!(table.open(1, 10, LEVEL_3));
    send(&mut table, 11, at(1, 1, 1), "answer");
    let bytes = table.encode();

    for len in 1..bytes.len() {
        let why = Sessions::decode(LIMITS, &bytes[..len]).expect_err("cut off");
        assert_eq!(why.to_string(), "its sessions are truncated");
    }

    let mut newer = bytes.clone();
    newer[0] = 2;
    let why = Sessions::decode(LIMITS, &newer).expect_err("newer");
    assert!(why.to_string().contains("version 2"), "{why}");

    let longer = [bytes.as_slice(), &[0]].concat();
    Sessions::decode(LIMITS, &longer).expect_err("something follows");

    let mut twice = [&bytes[..], &bytes[13..]].concat();
    twice[9] = 2;
    let why = Sessions::decode(LIMITS, &twice).expect_err("one ID twice");
    assert!(why.to_string().contains("duplicate"), "{why}");
}

/// A table that was just decoded has hashed every record and noted every last use.
#[test]
fn a_table_that_runs_decides_as_one_that_is_restored_before_each_entry() {
    let (mut running, mut time_us) = (Sessions::new(LIMITS), 0);
    let (mut opened, mut applied, mut expired) = (Vec::new(), 0, 0);
    for index in 1..5000_u64 {
        let random = xxh3_128(&index.to_le_bytes()).to_le_bytes().map(u64::from);
        let mut restored = Sessions::decode(LIMITS, &running.encode()).expect("its own bytes");
        let recent = opened.iter().rev().nth(random[0] as usize % 4);
        let (session, open) = (recent.copied().unwrap_or(0), running.len());
        time_us += random[1] % 20;
        let floor = index / 4;

        let [one, other] = [&mut running, &mut restored].map(|table| match random[2] % 32 {
            0..4 => (table.open(index, time_us, LEVEL_3), None),
            4 => (table.close(session, time_us), None),
            5..8 => (table.keep(session, time_us), None),
            _ => {
                let at = at(session, floor + random[3] % 5, floor);
                (false, Some(send(table, time_us, at, "abc")))
            }
        });

        assert_eq!(one, other, "{index}");
        assert_eq!(running.encode(), restored.encode(), "{index}");
        assert_eq!(running.digest(), restored.digest(), "{index}");

        opened.extend(running.open.contains_key(&index).then_some(index));
        applied += usize::from(one.1 == Some(Verdict::Apply));
        expired += usize::from(one.1.is_some() && running.len() < open);
    }

    assert!(applied > 500 && expired > 20, "{applied}, {expired}");
}

#[test]
fn a_store_gets_only_the_sessions_that_changed() {
    let mut table = Sessions::new(LIMITS);
    assert!(table.open(1, 0, LEVEL_3) && table.open(2, 50, LEVEL_3) && table.keep(1, 60));
    let before = table.clone();
    // This hashes session 1 and notes its last use.
    assert!(table.keep(2, 110));
    let changed = table.changes_since(&before).map(|(session, _)| session);
    assert_eq!(changed.collect::<Vec<_>>(), [2]);
}

#[test]
fn responses_in_any_order_are_found_and_stored_by_number() {
    let (mut responses, mut model) = (Responses::default(), BTreeMap::new());
    let (mut floor, mut overtaken) = (1, 0);
    for step in 0..5000_u64 {
        let random = xxh3_128(&step.to_le_bytes()).to_le_bytes();
        floor += u64::from(random[0].saturating_sub(240));
        responses.remove_below(floor);
        model = model.split_off(&floor);

        let seq = floor + u64::from(random[1] % 16);
        if let Entry::Vacant(place) = model.entry(seq) {
            let response = random.get(..usize::from(random[2] % 20));
            place.insert(response.map(<[u8]>::to_vec));
            responses.insert(seq, response);
            overtaken += usize::from(model.range(seq..).count() > 1);
        }

        let mut stored = Vec::new();
        for seq in floor - 1..floor + 17 {
            let expected = model.get(&seq).map(|response| (seq, response.as_deref()));
            assert_eq!(responses.get(seq), expected, "{step}");
            if let Some((_, response)) = expected {
                stored.extend(seq.to_le_bytes());
                stored.extend(response.map_or(u32::MAX, |bytes| bytes.len() as u32).to_le_bytes());
                stored.extend(response.unwrap_or_default());
            }
        }

        assert_eq!(responses.stored(), stored, "{step}");
        assert_eq!(responses.count(), model.len());
        let kept: usize = model.values().flatten().map(Vec::len).sum();
        assert_eq!(responses.kept_bytes(), kept);
    }

    assert!(overtaken > 500, "{overtaken}");
}

/// Sends the commands `numbers` of session 5 with floor 1, `at_once` in each call. Each is answered with two bytes.
fn send_run(table: &mut Sessions, level: u32, numbers: &[u64], at_once: usize) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    for part in numbers.chunks(at_once) {
        table.serve(20, 5, level, Upkeep::Digest, |session| {
            let apply = |seq: &u64| session.apply(at(5, *seq, 1), responds([*seq as u8; 2]));
            verdicts.extend(part.iter().map(apply).map(|verdict| verdict.expect("it is applied")));
        });
    }
    verdicts
}

#[test]
fn a_response_that_is_not_kept_leaves_nothing_behind() {
    let mut table = Sessions::new(LIMITS);
    assert!(table.open(5, 10, LEVEL_5));
    let verdicts = table.serve(20, 5, LEVEL_5, Upkeep::Clones, |session| {
        [
            session.apply(at(5, 1, 1), |out| responds("half")(out).map(|_| false)),
            session.apply(at(5, 2, 1), responds(vec![0; 1 << 20])),
            session.apply(at(5, 3, 1), responds("kept")),
        ]
    });
    assert_eq!(verdicts, [const { Ok(Verdict::Apply) }; 3]);
    assert_eq!(table.response.capacity(), 0);

    let repeats = [1, 2, 3].map(|seq| send(&mut table, 30, at(5, seq, 1), "again"));
    assert_eq!(repeats, [Verdict::Repeat(None), Verdict::Repeat(None), repeat("kept")]);
}

#[test]
fn the_window_and_the_room_for_responses_widen_with_level_5() {
    let numbers = Vec::from_iter(1..=17);
    for (level, window) in [(LEVEL_3, 4), (LEVEL_5, 16)] {
        let mut table = Sessions::new(LIMITS);
        table.open(5, 10, LEVEL_3);
        let first = send_run(&mut table, level, &numbers, 17);
        let again = send_run(&mut table, level, &numbers, 17);

        let ahead = Verdict::Refuse(SessionRefusal::TooFarAhead { floor: 1, window });
        for (seq, verdicts) in (1..).zip(first.into_iter().zip(again)) {
            let applied = (Verdict::Apply, Verdict::Repeat(Some(vec![seq as u8; 2].into())));
            assert_eq!(verdicts, if seq <= window { applied } else { (ahead.clone(), ahead.clone()) });
        }
    }
}

#[test]
fn a_full_table_drops_the_same_responses_however_a_run_is_cut() {
    // With a gap that is filled later, repeats in both directions, and a number beyond the window.
    let numbers = Vec::from_iter((1..=16).filter(|seq| *seq != 3).chain([3, 17]).chain(1..=16).chain((1..=16).rev()));
    let outcome = |at_once| {
        let mut table = Sessions::new(SessionLimits { table_bytes: 200, ..LIMITS });
        table.open(5, 10, LEVEL_5);
        table.open(6, 10, LEVEL_5);
        assert!(table.summary(LEVEL_5).takes_long_rounds && !table.summary(LEVEL_3).takes_long_rounds);
        let verdicts = send_run(&mut table, LEVEL_5, &numbers, at_once);
        assert!(!table.summary(LEVEL_5).takes_long_rounds);
        (verdicts, table.encode(), table.digest())
    };

    let whole = outcome(numbers.len());
    let is_kept = |verdict: &Verdict| matches!(verdict, Verdict::Repeat(Some(_)));
    let kept = numbers.iter().zip(&whole.0).skip(17).take(16).filter(|(_, verdict)| is_kept(verdict));
    assert_eq!(Vec::from_iter(kept.map(|(seq, _)| *seq)), [1, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12]);
    assert!(whole.0[17..].iter().all(|verdict| matches!(verdict, Verdict::Repeat(_))));
    assert!((1..numbers.len()).all(|at_once| outcome(at_once) == whole));
}

#[test]
fn a_long_record_has_the_hash_of_its_bytes() {
    let mut client = Client::default();
    for seq in 1..200 {
        client.responses.insert(seq, Some(b"response"));
        let mut record = Vec::new();
        client.encode(5, &mut record);
        assert_eq!(client.hash(5), xxh3_128(&record));
    }
}
