//! A test that advances log time fails after the timeout of its cluster, which takes half a minute.

use std::time::Duration;

use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};

/// A state machine whose command never ends what was due.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Stuck;

impl SerdeStateMachine for Stuck {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (): ()) {
        // The test is to wait, and not to keep a processor busy.
        std::thread::sleep(Duration::from_millis(50));
    }

    fn due(&self, _: u64) -> Option<()> {
        Some(())
    }
}

#[tokio::test]
#[should_panic(expected = "`due` keeps returning commands")]
async fn a_command_that_stays_due_fails_the_test() {
    let cluster = TestCluster::start(1, |_| InMemory::new(Stuck)).await;
    cluster.advance_time(Duration::from_secs(1)).await;
}
