//! What the Rust client reports for each sequence of replies.

#[path = "../../replies/table.rs"]
mod table;

use std::time::Duration;

use conveyor_raft::client::{Client, TypedClient, TypedSession};
use conveyor_raft::proto::{
    CallFailure, CallOutcome, CallOutcomes, Certainty, Invalid, MachineProposeResponse, NotAppended,
    OpenSessionResponse, OutcomeUnknown, Overloaded, SessionRefused, SubmitItems,
};
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
use tonic::{Code, Status};

use super::retries::typed_session;
use crate::support::scripted::{Scripted, with_detail};
use table::{Reply, Script, Way, commands, variant};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Echo;

impl SerdeStateMachine for Echo {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: &ApplyContext, number: u64) -> u64 {
        number
    }
}

/// An encoded response, or the status that a node sends.
fn outcome(reply: Reply) -> Result<Vec<u8>, Status> {
    let certainty = Certainty::NotApplied.into();
    let overloaded = |retry_after_ms| {
        with_detail(Code::ResourceExhausted, &Overloaded { retry_after_ms, certainty, ..Default::default() })
    };
    let by_session = |certainty: Certainty| {
        with_detail(Code::FailedPrecondition, &SessionRefused { certainty: certainty.into(), ..Default::default() })
    };
    Err(match reply {
        Reply::Response => return Ok(vec![1]),
        Reply::NotKept => by_session(Certainty::Applied),
        Reply::Unknown => with_detail(Code::Unknown, &OutcomeUnknown::default()),
        Reply::Overloaded => overloaded(1),
        Reply::NotAppended => with_detail(Code::DeadlineExceeded, &NotAppended { certainty, ..Default::default() }),
        Reply::Expired => by_session(Certainty::Unknown),
        Reply::Invalid => with_detail(Code::InvalidArgument, &Invalid { certainty, ..Default::default() }),
        Reply::Full => overloaded(3_600_000),
    })
}

/// The outcome of an item of a stream.
pub(crate) fn item_outcome(id: u64, result: Result<Vec<u8>, Status>) -> CallOutcome {
    let failure = result.as_ref().err().map(|status| CallFailure {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: status.details().to_vec(),
        trailers: Vec::new(),
    });
    CallOutcome { id, data: result.ok(), failure, ..Default::default() }
}

async fn answer(nodes: &mut Scripted, script: &Script) -> ! {
    loop {
        let mut call = nodes.any_call().await;
        if call.method() == "OpenSession" {
            script.note_new_session();
            call.send(&OpenSessionResponse { session: 1 });
        } else if call.path.contains("MachineStreams") {
            let reply = script.next();
            let items = call.read::<SubmitItems>().await.items.into_iter().enumerate();
            let outcomes = items.map(|(nth, item)| item_outcome(item.id, outcome(reply.to(nth))));
            call.send(&CallOutcomes { outcomes: outcomes.collect() });
        } else {
            match outcome(script.next()) {
                Ok(response) => call.send(&MachineProposeResponse { response: Some(response), index: 1 }),
                Err(status) => call.fail(status),
            }
        }
    }
}

async fn report(client: &TypedClient<InMemory<Echo>>, session: &TypedSession<InMemory<Echo>>, way: Way) -> String {
    let error = match way {
        Way::Once => client.propose_once(&1).await.err(),
        Way::Session => session.propose(&1).await.err(),
        Way::Batch => {
            return match client.propose_batch(&[1, 1]).await {
                Ok(outcomes) => commands(&outcomes, 0),
                Err(error) => format!("{} {}", commands(&error.outcomes, error.unknown), variant(&error.cause)),
            };
        }
    };
    error.map_or("response".to_owned(), |error| format!("{:?}: {}", error.certainty(), variant(&error)))
}

#[tokio::test(start_paused = true)]
async fn the_client_reports_what_its_table_says_for_each_sequence_of_replies() {
    let mut nodes = Scripted::start(1);
    let mut options = nodes.options();
    options.deadline = Duration::from_millis(200);
    options.keep_sessions = None;
    let client = Client::new(options).expect("a client");
    let session = typed_session(&mut nodes, &client).await;
    let client = TypedClient::from(client);

    table::check("client.txt", async |way, script| {
        tokio::select! {
            reported = report(&client, &session, way) => reported,
            never = answer(&mut nodes, script) => never,
        }
    })
    .await;
}
