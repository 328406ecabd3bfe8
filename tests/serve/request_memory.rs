//! The memory that a serde request takes. `CONVEYOR_FUZZ_RUNS` enlarges the budget of the fuzz target.

mod fuzz;

use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine, StateMachine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::own_process::in_own_process;
use crate::common::random::Random;
use crate::common::test_tier::by_tier;
use crate::heap::allocated;

#[test]
fn a_request_takes_memory_in_proportion_to_its_size() {
    if !in_own_process() {
        return;
    }
    let long_key_around_many = [0, 8, 1, 6, 0, 15, 4, 255];
    let many_below_a_long_path = [0, 6, 120, 4, 255];
    let more_below_a_long_path = [0, 6, 120, 3, 3, 4, 255, 4, 255, 4, 255];
    for input in [&long_key_around_many[..], &many_below_a_long_path, &more_below_a_long_path] {
        assert_eq!(fuzz::request(input, allocated), Ok(()), "{input:?}");
    }

    let set = std::env::var("CONVEYOR_FUZZ_RUNS").ok();
    for seed in 0..set.and_then(|runs| runs.parse().ok()).unwrap_or(by_tier(150, 5_000)) {
        let mut random = Random::named(seed, "request", 0);
        let input: Vec<_> = (0..64).map(|_| random.next() as u8).collect();
        assert_eq!(fuzz::request(&input, allocated), Ok(()), "seed {seed}");
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Nothing;

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Set { to: u8 },
}

impl SerdeStateMachine for Nothing {
    type Command = Command;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, _: Command) {}
}

#[test]
fn an_error_cuts_only_a_long_text_and_keeps_what_was_expected() {
    let refusal = |sent: Value| {
        let bytes = rmp_serde::to_vec(&sent).expect("encoded");
        InMemory::<Nothing>::decode(&bytes).expect_err("refused").why
    };
    let long = "€\u{1}".repeat(50_000);
    for (sent, end) in
        [(json!({ "Set": { "to": long } }), "expected u8 (at `Set.to`)"), (json!(long), "expected `Set`")]
    {
        let why = refusal(sent);
        assert!(why.len() < 8 << 10 && why.contains(end), "{} bytes", why.len());
    }
    let short = refusal(json!({ "Set": { "to": "€" } }));
    assert_eq!(short, "invalid type: string \"€\", expected u8 (at `Set.to`)");
}
