//! How the handle sends a long batch.

use std::time::Duration;

use super::{NOOP, bind, certs, follow, take, undriven_with};
use crate::node::RaftNode;
use crate::node::apply::apply_time::Work;
use crate::node::proposal::envelope;
use crate::router::{CommandOutput, Outcome, RouterResponse};
use crate::types::{EntryKind, run};

const COMMANDS: usize = 10_000;

fn response() -> RouterResponse {
    RouterResponse { index: 1, term: 1, time_ms: 0, duplicate: false, outcome: Outcome::Unchanged(CommandOutput::None) }
}

/// Reports each command as applied. Notes the length of each run, and the most numbers that were in flight.
async fn answer(node: &RaftNode, runs: &mut Vec<usize>, widest: &mut u64) -> ! {
    loop {
        tokio::task::yield_now().await;
        for proposal in take(node).proposals {
            if proposal.kind == EntryKind::System {
                proposal.answer(Ok(None));
                continue;
            }

            runs.push(proposal.count);
            for payload in run::singles(&proposal.payload, proposal.count) {
                let at = envelope::open(&payload).expect("an envelope").0.expect("in a session");
                *widest = (*widest).max(at.seq - at.floor + 1);
            }
            let responses = std::iter::repeat_with(response).take(proposal.count);
            proposal.answer_whole(responses, drop);
        }
    }
}

#[tokio::test]
async fn a_batch_goes_in_whole_runs_and_exceeds_the_first_window_only_as_far_as_the_node_allows() {
    let certs = certs::generate("test", &[2], &[]).expect("certificates");
    for (is_open, expected) in [(false, 256..=256), (true, 257..=1000)] {
        let node = undriven_with(&bind(&certs, 2), Default::default());
        follow(&node, Some(2));
        let window = &node.context().batch_window;
        window.set_open(is_open);
        window.measure(Work { entries: 1000, took: Duration::from_millis(8) });

        let (mut runs, mut widest) = (Vec::new(), 0);
        let outcomes = tokio::select! {
            outcomes = node.propose_batch_within(vec![NOOP; COMMANDS], Duration::from_secs(600)) => outcomes,
            never = answer(&node, &mut runs, &mut widest) => never,
        };

        assert_eq!(outcomes.expect("applied").len(), COMMANDS);
        assert_eq!((runs[0], runs.iter().sum()), (256, COMMANDS));
        assert!(expected.contains(&widest), "{widest}");
    }
}
