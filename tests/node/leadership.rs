//! Waiting for leaders, and proposing on followers, with a state machine whose responses cannot be sent.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};
use conveyor_raft::{Certainty, NodeEvent, ProposeOptions, RaftNode, StateMachine, WaitError};
use tokio::time::timeout;

use crate::common;
use crate::common::clusters::{Places, config};

const TIMEOUT: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(100);

/// The only response with an encoding, which fits no frame.
const HUGE: u8 = 1;

/// Responds with the command. A term does not begin while `held` is set.
#[derive(Clone, Default)]
struct Echo {
    held: Arc<AtomicBool>,
}

impl StateMachine for Echo {
    type Command = u8;
    type Response = u8;
    type View = ();

    fn encode(command: &u8, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.push(*command);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<u8, CommandError> {
        Ok(payload[0])
    }

    fn apply(&mut self, _: &ApplyContext, command: u8) -> u8 {
        command
    }

    fn encode_response(response: &u8) -> Option<Vec<u8>> {
        (*response == HUGE).then(|| vec![0; conveyor_raft::config::limits::MAX_FRAME_BODY + 1])
    }

    fn begin_term(&mut self, _: &ApplyContext) {
        while self.held.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn view(&self) -> Arc<()> {
        Arc::default()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, _: &mut dyn Read) -> Result<(), RestoreError> {
        Ok(())
    }

    fn digest(&self) -> u128 {
        0
    }
}

impl Frozen for Echo {
    fn write(self: Box<Self>, _: &mut dyn Write) -> std::io::Result<()> {
        Ok(())
    }
}

async fn pair(places: &Places, machine: &Echo) -> [RaftNode<Echo>; 2] {
    let start = |id| RaftNode::new(config(id), machine.clone(), places.cluster(id));
    [start(1).await, start(2).await].map(|node| common::rest::watched(node.expect("starts")))
}

#[tokio::test]
async fn leadership_begins_once_the_term_is_applied_and_ends_without_a_quorum() {
    let _guard = common::waiting_guard();
    let (places, machine) = (Places::new(2), Echo::default());
    machine.held.store(true, Ordering::Relaxed);
    let nodes = pair(&places, &machine).await;
    let mut events = nodes.each_ref().map(RaftNode::events);
    let either = async || {
        tokio::select! {
            leadership = nodes[0].wait_until_leading() => (0, leadership.expect("runs")),
            leadership = nodes[1].wait_until_leading() => (1, leadership.expect("runs")),
        }
    };
    let test = async {
        nodes[0].wait_for_leader().await.expect("runs");
        assert!(timeout(MOMENT, either()).await.is_err());
        machine.held.store(false, Ordering::Relaxed);
        let (nth, leadership) = either().await;
        let (node, term) = (&nodes[nth], leadership.term());
        assert!(node.applied().id.term >= term);
        while events[nth].next().await.expect("an event") != (NodeEvent::Leading { term }) {}
        let ended = timeout(MOMENT, leadership.ended()).await.is_ok();
        assert!(!ended || !node.is_leader() || node.current_term() > term);
        nodes[1 - nth].shutdown().await;
        leadership.ended().await;
        node.shutdown().await;
        assert_eq!(node.wait_for_leader().await, Err(WaitError::Stopped));
        assert!(node.wait_until_leading().await.is_err());
    };
    timeout(TIMEOUT, test).await.expect("in time");
}

#[tokio::test]
async fn a_forwarded_command_gets_its_response_if_the_leader_cannot_send_it() {
    let _guard = common::waiting_guard();
    let places = Places::new(2);
    let nodes = pair(&places, &Echo::default()).await;
    let options = ProposeOptions { deadline: Some(TIMEOUT), forward: true };
    let mut callers = tokio::task::JoinSet::new();
    for nth in 0..100 {
        let (node, command) = (nodes[usize::from(nth % 2)].clone(), nth / 2);
        callers.spawn(async move {
            loop {
                match node.propose_with(command, options).await {
                    Ok(response) => return assert_eq!(response, command),
                    Err(error) => assert_ne!(error.certainty(), Certainty::Applied),
                }
                tokio::time::sleep(MOMENT).await;
            }
        });
    }
    timeout(TIMEOUT, callers.join_all()).await.expect("in time");
    for node in nodes {
        node.shutdown().await;
    }
}
