//! A stream of proposals that has more commands than the edge keeps outcomes for.

use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::ProposeStreamRequest;
use conveyor_raft::quic::ClientRole;

use crate::common::real_time_guard;
use crate::support::One;
use crate::support::streams::{Caller, TIMEOUT, item};

#[tokio::test]
async fn a_stream_whose_outcomes_are_not_read_is_paused() {
    let _guard = real_time_guard();
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let mut caller = Caller::open(&mut router).await.expect("stream");
    let send = caller.send.take().expect("open");
    let feeding = tokio::spawn(async move {
        for message in 0..400 {
            let items = (0..500).map(|n| item(message * 500 + n, RouterCommand::Noop));
            let items = items.collect();
            if send.send(ProposeStreamRequest { items }).await.is_err() {
                return;
            }
        }
    });
    // Until no more is taken.
    let (mut before, mut since) = (0, Instant::now());
    let begun = Instant::now();
    while since.elapsed() < Duration::from_millis(700) {
        assert!(begun.elapsed() < TIMEOUT, "everything is taken");
        let applied = one.node.applied_index();
        if applied != before {
            (before, since) = (applied, Instant::now());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!feeding.is_finished() && before < 190_000, "{before}");
    let (outcomes, end) = caller.rest().await;
    end.expect("it ends well");
    assert_eq!(outcomes.len(), 200_000);
    feeding.await.expect("all is sent");
    one.stop().await;
}
