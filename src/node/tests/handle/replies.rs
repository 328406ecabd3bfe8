//! What the handle reports for each sequence of replies.

#[path = "../../../../tests/replies/table.rs"]
mod table;

use std::time::Duration;

use super::{NOOP, follow, take, undriven};
use crate::error::{ProposeError, SessionRefusal};
use crate::node::RaftNode;
use crate::node::proposal::pending::Outcome;
use crate::node::untyped::response::AnyResponse;
use crate::router::{self, RouterResponse};
use crate::state_machine::CommandError;
use crate::types::{EntryKind, Limit};
use table::{Reply, Script, Way, commands, variant};

fn outcome(reply: Reply) -> Outcome {
    let overloaded = |retry_after_ms| ProposeError::Overloaded { limit: Limit::Queue, retry_after_ms };
    Err(match reply {
        Reply::Response => {
            let outcome = router::Outcome::Unchanged(router::CommandOutput::None);
            let response = RouterResponse { index: 1, term: 1, time_ms: 0, duplicate: false, outcome };
            return Ok(Some(AnyResponse::new(response)));
        }
        Reply::NotKept => ProposeError::AnswerNotKept,
        Reply::Unknown => ProposeError::Unknown { index: 5, term: 1 },
        Reply::Overloaded => overloaded(1),
        Reply::NotAppended => ProposeError::Overtaking,
        Reply::Expired => SessionRefusal::Expired.into(),
        Reply::Invalid => CommandError { field: "command".to_owned(), why: "invalid".to_owned() }.into(),
        Reply::Full => overloaded(3_600_000),
    })
}

async fn answer(node: &RaftNode, script: &Script) -> ! {
    loop {
        tokio::time::sleep(Duration::from_millis(5)).await;
        let mut reply = None;
        let mut nth = 0;
        for proposal in take(node).proposals {
            if proposal.kind == EntryKind::System {
                script.note_new_session();
                proposal.answer(Ok(None));
                continue;
            }
            proposal.answer_each(|_| {
                nth += 1;
                outcome(reply.get_or_insert_with(|| script.next()).to(nth - 1))
            });
        }
    }
}

async fn report(node: &RaftNode, way: Way) -> String {
    let error = match way {
        Way::Once => node.propose_once(NOOP).await.err().map(|error| (error.certainty(), error)),
        Way::Session => node.new_session(9).propose(NOOP).await.err().map(|error| (error.certainty, error.cause)),
        Way::Batch => {
            return match node.propose_batch(vec![NOOP; 2]).await {
                Ok(outcomes) => commands(&outcomes, 0),
                Err(error) => format!("{} {}", commands(&error.outcomes, error.unknown), variant(&error.cause)),
            };
        }
    };
    error.map_or("response".to_owned(), |(certainty, error)| format!("{certainty:?}: {}", variant(&error)))
}

#[tokio::test(start_paused = true)]
async fn the_handle_reports_what_its_table_says_for_each_sequence_of_replies() {
    let node = undriven();
    follow(&node, Some(2));
    table::check("node.txt", async |way, script| {
        tokio::select! {
            reported = report(&node, way) => reported,
            never = answer(&node, script) => never,
        }
    })
    .await;
}
