//! A store whose commands are slow, under more of them than fit their deadline.

use std::io::Read;
use std::time::Duration;

use conveyor_raft::state_machine::{Batch, CommandError, StoreError};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{Certainty, DiskStateMachine, OnDisk, ProposeOptions, RaftNode};

use crate::common;
use crate::common::clusters::patient;
use crate::common::rest::watched;

/// Each command takes 10 ms, and responds with its position in its transaction.
struct Slow;

impl DiskStateMachine for Slow {
    type Command = ();
    type Response = usize;
    type View = ();

    fn encode((): &(), _: &mut Vec<u8>) -> Result<(), CommandError> {
        Ok(())
    }

    fn decode(_: &[u8]) -> Result<(), CommandError> {
        Ok(())
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        Ok(Vec::new())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(true)
    }

    fn apply(&mut self, batch: Batch<'_, (), usize>) -> Result<(), StoreError> {
        let mut position = 0;
        let applied = batch.run(|_, ()| {
            std::thread::sleep(Duration::from_millis(10));
            position += 1;
            Ok(position)
        });
        applied.map(drop)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn view(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn export((): &(), _: &[u8], _: &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(None)
    }

    fn import(&mut self, _: &mut dyn Read) -> Result<(), StoreError> {
        Ok(())
    }
}

/// The bounds hold on a busy machine; the library's tests in virtual time have the exact counts.
#[tokio::test]
async fn the_excess_is_refused_and_the_rest_is_applied_in_short_transactions() {
    let _guard = common::real_time_guard();
    let builder = |_| RaftNode::builder(patient(1));
    let cluster = TestCluster::start_with(1, builder, |_| OnDisk::new(Slow).expect("a view")).await;
    let node = watched(cluster.leader().await);
    let options = ProposeOptions { deadline: Some(Duration::from_secs(3)), forward: false };
    let proposals: Vec<_> = (0..1000).map(|_| node.submit((), options)).collect();
    let (mut positions, mut refused) = (Vec::new(), 0);
    for proposal in proposals {
        match proposal.expect("queued").await {
            Ok(position) => positions.push(position),
            Err(error) => refused += usize::from(error.certainty() == Certainty::NotApplied),
        }
    }
    let applied = positions.len();
    assert!(applied >= 50, "{applied} applied, {refused} refused");
    assert!(applied + refused >= 900, "{applied} applied, {refused} refused");
    assert!(positions.iter().all(|position| *position <= 50));
}
