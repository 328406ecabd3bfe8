//! Streams of proposals, as their caller has them.

use std::collections::BTreeMap;
use std::time::Duration;

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{ProposeItem, ProposeStreamRequest, ProposeStreamResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn item(id: u64, command: RouterCommand) -> ProposeItem {
    ProposeItem { id, command: Some(command.into()), ..ProposeItem::default() }
}

/// A caller's two sides of a stream.
pub(crate) struct Caller {
    pub(crate) send: Option<mpsc::Sender<ProposeStreamRequest>>,
    pub(crate) answers: Streaming<ProposeStreamResponse>,
}

impl Caller {
    pub(crate) async fn open(router: &mut RouterClient<Channel>) -> Result<Self, Status> {
        let (send, receive) = mpsc::channel(1);
        let answers = router.propose_stream(ReceiverStream::new(receive)).await?;
        let answers = answers.into_inner();
        let send = Some(send);
        Ok(Self { send, answers })
    }

    pub(crate) async fn send(&mut self, items: Vec<ProposeItem>) {
        let send = self.send.as_ref().expect("open");
        let sent = send.send(ProposeStreamRequest { items }).await;
        sent.expect("the stream is open");
    }

    /// All further outcomes, and how the stream ends.
    pub(crate) async fn finish(mut self) -> (BTreeMap<u64, Outcome>, Result<(), Status>) {
        self.send = None;
        self.rest().await
    }

    pub(crate) async fn rest(&mut self) -> (BTreeMap<u64, Outcome>, Result<(), Status>) {
        let mut outcomes = BTreeMap::new();
        loop {
            let message = tokio::time::timeout(TIMEOUT, self.answers.message()).await;
            match message.expect("in time") {
                Ok(Some(message)) => {
                    for told in message.outcomes {
                        let outcome = told.outcome.and_then(|outcome| outcome.outcome);
                        let before = outcomes.insert(told.id, outcome.expect("an outcome"));
                        assert!(before.is_none(), "{} is answered twice", told.id);
                    }
                }
                Ok(None) => return (outcomes, Ok(())),
                Err(status) => return (outcomes, Err(status)),
            }
        }
    }
}
