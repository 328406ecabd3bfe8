//! The state machine of the job queue, and its handlers.
use std::collections::BTreeMap;
use std::time::Duration;

use conveyor_raft::grpc::Caller;
use conveyor_raft::{ApplyContext, InMemory, RaftNode, ReadConsistency, SerdeStateMachine};
use hyper::{Method, Request, Response, StatusCode, body::Incoming};
use serde::{Deserialize, Serialize};

pub(crate) type Jobs = InMemory<Queue>;
pub(crate) type Node = RaftNode<Jobs>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) added: u64,
    waiting: BTreeMap<u64, String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Add(String),
    /// The leader has done the job with this number.
    Finish(u64),
}

impl SerdeStateMachine for Queue {
    type Command = Command;
    type Response = u64; // The number of the job.

    fn apply(&mut self, _: &ApplyContext, command: Command) -> u64 {
        match command {
            Command::Add(name) => {
                self.added += 1;
                self.waiting.insert(self.added, name);
                self.added
            }
            Command::Finish(number) => {
                self.waiting.remove(&number);
                number
            }
        }
    }
}

/// Clients of the gRPC edge may add jobs too, but must not finish them.
pub(crate) fn authorize(_: &Caller, command: &Command) -> Result<(), String> {
    match command {
        Command::Add(_) => Ok(()),
        Command::Finish(_) => Err("only the leader finishes jobs".into()),
    }
}

/// `POST /jobs/NAME` adds a job and returns its number. `GET /jobs` counts the jobs.
pub(crate) async fn answer(node: Node, request: Request<Incoming>) -> Result<Response<String>, !> {
    let path = request.uri().path();
    let result = match (request.method(), path.strip_prefix("/jobs/")) {
        (&Method::POST, Some(name)) => add(&node, name).await,
        (&Method::GET, None) if path == "/jobs" => count(&node).await,
        _ => Err((StatusCode::NOT_FOUND, "POST /jobs/NAME or GET /jobs".into())),
    };
    let (status, text) = result.map_or_else(|refusal| refusal, |text| (StatusCode::OK, text));
    let mut response = Response::new(text + "\n");
    *response.status_mut() = status;
    Ok(response)
}

async fn add(node: &Node, name: &str) -> Result<String, (StatusCode, String)> {
    let number = node.propose_once(Command::Add(name.into())).await;
    Ok(number.map_err(unavailable)?.to_string())
}

async fn count(node: &Node) -> Result<String, (StatusCode, String)> {
    let state = node.read(ReadConsistency::Linearizable).await;
    let Queue { added, waiting } = &*state.map_err(unavailable)?.view;
    Ok(format!("{added} added, {} waiting", waiting.len()))
}

fn unavailable(error: impl ToString) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

/// Does the jobs in order, until it is cancelled. A job that is not finished by then is done again by the next leader.
pub(crate) async fn work(node: &Node) -> ! {
    loop {
        let next = node.state().await.waiting.first_key_value().map(|(n, job)| (*n, job.clone()));
        if let Some((number, name)) = next {
            println!("doing job {number}: {name}");
            match node.propose_once(Command::Finish(number)).await {
                Ok(_) => continue,
                Err(error) => eprintln!("job {number} may be done again: {error}"),
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
