//! Commands that stand in logs give the same state and the same answers for ever.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use conveyor_raft::state_machine::{ApplyContext, Changes};
use conveyor_raft::{RouterStateMachine, StateMachine};

use crate::data::unpacked;
use crate::told::promised;

#[test]
fn released_commands_have_their_answers_and_digests() {
    let answers = String::from_utf8(unpacked(&promised("answers.gz"))).expect("text");
    let mut machine = RouterStateMachine::new();
    for (nth, line) in answers.lines().enumerate() {
        if line == "new" {
            machine = RouterStateMachine::new();
            continue;
        }
        let fields: Vec<_> = line.split(' ').collect();
        let [index, term, time_us, payload, answer, digest] = fields[..] else {
            panic!("line {nth}: {line}");
        };
        let number = |text: &str| text.parse().expect("a number");
        let at = ApplyContext { index: number(index), term: number(term), time_us: number(time_us) };
        if payload == "leader" {
            machine.begin_term(&at);
        } else {
            let bytes = STANDARD.decode(payload).expect("Base64");
            let command = RouterStateMachine::decode(&bytes).expect("a command");
            let applied = machine.apply_payload(&at, &bytes, &mut Changes::disabled());
            let applied = applied.as_ref().map(RouterStateMachine::encode_response);
            let now = applied.expect("it is applied").expect("bytes");
            assert_eq!(
                String::from_utf8_lossy(&now),
                String::from_utf8_lossy(&STANDARD.decode(answer).expect("Base64")),
                "line {nth}, {command:?}"
            );
            let mut again = Vec::new();
            RouterStateMachine::encode(&command, &mut again).expect("it was proposed");
            assert_eq!(again, bytes, "line {nth}, the bytes of {command:?}");
        }
        let now = format!("{:032x}", machine.digest());
        assert_eq!(now, digest, "line {nth}, the state after {line}");
    }
    assert!(answers.lines().count() > 500);
}
