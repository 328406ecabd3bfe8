//! Downloads of a large backup whose clients do not read.

use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::Overloaded;
use conveyor_raft::quic::ClientRole;
use tonic::Code;

use crate::common::real_time_guard;
use crate::support::backups::{client, create, failed, fetch, is};
use crate::support::{One, propose};

/// Makes a backup `large`, larger than what a connection buffers for a client that does not read. Returns its
/// size.
async fn fill_large(one: &One) -> u64 {
    let mut router = one.router(ClientRole::Writer).await;
    for n in 0..24 {
        let command = RouterCommand::CreatePipeline {
            pipeline_id: format!("p-{n}"),
            name: String::new(),
            config: vec![n; 1 << 20],
        };
        propose(&mut router, command).await.expect("applied");
    }
    let made = client(one).await.create_snapshot(create("large", "none")).await;
    made.expect("made").into_inner().size_bytes
}

/// Each download holds an open file and chunks in memory, so only eight run at a time.
#[tokio::test]
async fn the_ninth_concurrent_download_is_refused() {
    let _guard = real_time_guard();
    let one = One::start().await;
    assert!(fill_large(&one).await > 24 << 20);
    let mut caller = client(&one).await;
    let mut held = Vec::new();
    for _ in 0..8 {
        // One connection each, none of which is read from.
        let mut caller = client(&one).await;
        let stream = caller.stream_snapshot(fetch("large", 0)).await;
        held.push((caller, stream.expect("sent").into_inner()));
    }
    let ninth = caller.stream_snapshot(fetch("large", 0)).await;
    let status = ninth.expect_err("too many");
    assert_eq!(status.code(), Code::ResourceExhausted);
    let overloaded: Overloaded = detail(&status).expect("detail");
    assert!(overloaded.retry_after_ms > 0, "{overloaded:?}");
    // One that is read to its end, or let go of, gives its place back.
    drop(held.pop());
    let until = Instant::now() + Duration::from_secs(10);
    let mut stream = loop {
        match caller.stream_snapshot(fetch("large", 0)).await {
            Ok(stream) => break stream.into_inner(),
            Err(_) => assert!(Instant::now() < until, "no place"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let mut bytes = 0;
    while let Some(chunk) = stream.message().await.expect("chunk") {
        bytes += chunk.data.len();
    }
    assert!(bytes > 24 << 20);
    drop(held);
    one.stop().await;
}

/// Clients take a stream that ends without an error for a complete file.
#[tokio::test]
async fn an_unread_download_is_ended_with_an_error() {
    let _guard = real_time_guard();
    let one = One::start_with(|options| {
        if let Some(backup) = &mut options.backup {
            backup.patience = Duration::from_millis(300);
        }
    })
    .await;
    let size = fill_large(&one).await;
    let mut held = Vec::new();
    for _ in 0..8 {
        let mut caller = client(&one).await;
        let stream = caller.stream_snapshot(fetch("large", 0)).await;
        held.push((caller, stream.expect("sent").into_inner()));
    }
    // The slots are free again once the edge has given up on the clients that do not read.
    let mut caller = client(&one).await;
    let until = Instant::now() + Duration::from_secs(20);
    while let Err(full) = caller.stream_snapshot(fetch("large", 0)).await {
        assert!(Instant::now() < until, "{full:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut given_up = 0;
    for (_, mut stream) in held {
        let (mut bytes, mut last) = (0, false);
        let status = loop {
            match stream.message().await {
                Ok(Some(chunk)) => (bytes, last) = (bytes + chunk.data.len() as u64, chunk.is_last),
                Ok(None) => break None,
                Err(status) => break Some(status),
            }
        };
        match status {
            None => assert!(last && bytes == size, "it ended as if it were whole: {bytes}"),
            Some(status) => {
                let why = failed::<()>(Err(status));
                assert_eq!(why, is(Code::DeadlineExceeded, "Silent", true));
                given_up += 1;
            }
        }
    }
    assert!(given_up > 0);
    one.stop().await;
}
