//! Which uploads a node accepts, and what it keeps of the others.

use std::io::Write;
use std::time::{Duration, Instant};

use conveyor_raft::grpc::detail;
use conveyor_raft::proto::{DeleteSnapshotRequest, GetUploadRequest, Overloaded, SnapshotChunk};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::support::One;
use crate::support::backups::{CHUNK, chunks, client, code, create, fetched, fill, restore, send, settles, why};

#[tokio::test]
async fn another_cluster_accepts_a_backup_with_any_compression() {
    let (one, two) = (One::start().await, One::start().await);
    fill(&one).await;
    let (mut here, mut there) = (client(&one).await, client(&two).await);
    for compression in ["none", "gzip", "zstd"] {
        let made = here.create_snapshot(create(compression, compression)).await;
        let made = made.expect("made").into_inner();
        assert_eq!(made.compression, compression);
        let file = fetched(&mut here, compression).await;
        let taken = send(&mut there, chunks(compression, &file)).await.expect("taken");
        assert_eq!(taken, made);
        assert_eq!(fetched(&mut there, compression).await, file);

        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(&file).expect("packed");
        let packed = packed.finish().expect("packed");
        let id = format!("{compression}.gz");
        send(&mut there, chunks(&id, &packed)).await.expect("taken");
        assert_eq!(fetched(&mut there, &id).await, file);
    }
    let checked = there.restore_snapshot(restore("zstd", true, "")).await;
    let checked = checked.expect("whole").into_inner();
    assert!(!checked.restored);
    assert_eq!((checked.service_count, checked.pipeline_count), (0, 3));
    assert_eq!(checked.snapshot.expect("metadata").sidecar_count, 1);
    one.stop().await;
    two.stop().await;
}

#[tokio::test]
async fn an_upload_that_is_no_backup_is_refused_and_deleted() {
    let one = One::start().await;
    fill(&one).await;
    let mut client = client(&one).await;
    client.create_snapshot(create("made", "zstd")).await.expect("made");
    let file = fetched(&mut client, "made").await;
    let good = || chunks("a", &file);
    assert!(good().len() > 2);
    let changed = |change: &dyn Fn(&mut Vec<SnapshotChunk>)| {
        let mut chunks = good();
        change(&mut chunks);
        chunks
    };
    let flipped = |at: usize| {
        let mut bytes = file.clone();
        bytes[at] ^= 4;
        chunks("a", &bytes)
    };
    let bomb = zstd::encode_all(&vec![0; 64 << 20][..], 3).expect("packed");
    let tries = [
        (Code::InvalidArgument, vec![]),
        (Code::InvalidArgument, chunks("../a", &file)),
        (Code::InvalidArgument, chunks("a\0", &file)),
        (Code::InvalidArgument, chunks("/etc/a", &file)),
        (Code::InvalidArgument, chunks("", &file)),
        (Code::InvalidArgument, changed(&|all| all[0].sha256.clear())),
        (Code::InvalidArgument, changed(&|all| all[1].offset += 1)),
        (Code::InvalidArgument, changed(&|all| all[1].snapshot_id = "b".into())),
        (
            Code::InvalidArgument,
            changed(&|all| {
                let more = all[1].data.clone();
                all[0].data.extend(more);
                all[0].crc32 = crc32fast::hash(&all[0].data);
                all.remove(1);
            }),
        ),
        (Code::DataLoss, changed(&|all| all[1].data[7] ^= 1)),
        (Code::DataLoss, changed(&|all| all[0].sha256[3] ^= 1)),
        (Code::DataLoss, changed(&|all| all[0].total_size += 1)),
        (Code::DataLoss, changed(&|all| all[0].total_size -= 1)),
        (Code::DataLoss, flipped(3)),
        (Code::DataLoss, flipped(40)),
        (Code::DataLoss, flipped(file.len() / 2)),
        (Code::DataLoss, chunks("a", &file[..file.len() - 1])),
        (Code::DataLoss, chunks("a", b"")),
        (Code::ResourceExhausted, chunks("a", &bomb)),
        (Code::ResourceExhausted, changed(&|all| all[0].total_size = 1 << 50)),
        (Code::AlreadyExists, chunks("made", &file)),
    ];
    for (number, (expected, chunks)) in tries.into_iter().enumerate() {
        let refused = send(&mut client, chunks).await.expect_err("refused");
        assert_eq!(refused.code(), expected, "try {number}: {refused}");
        settles(&one, &["made.snapshot"]).await;
    }
    // What ends too early may have broken off: it can be gone on with, and takes no name.
    let short = send(&mut client, changed(&|all| all.truncate(2))).await;
    assert_eq!(code(short), Code::InvalidArgument);
    settles(&one, &["a.partial", "made.snapshot"]).await;
    // Before the rest of the file has come.
    let early = send(&mut client, changed(&|all| all[1].data[7] ^= 1)).await;
    let why = early.expect_err("damaged").message().to_owned();
    assert!(why.contains("the chunk at 262144"), "{why}");
    let named_once = changed(&|all| all[1].snapshot_id.clear());
    assert_eq!(code(send(&mut client, named_once).await), Code::Ok);
    one.stop().await;
}

#[tokio::test]
async fn a_disconnected_upload_frees_its_slot_and_can_resume() {
    let one = One::start().await;
    fill(&one).await;
    let mut client = client(&one).await;
    client.create_snapshot(create("made", "none")).await.expect("made");
    let file = fetched(&mut client, "made").await;
    // Two that send a little and no more.
    let mut idle = Vec::new();
    for id in ["a", "b"] {
        let (send, chunks_of) = mpsc::channel(4);
        send.send(chunks(id, &file)[0].clone()).await.expect("sent");
        let mut client = client.clone();
        let call = tokio::spawn(async move { client.upload_snapshot(ReceiverStream::new(chunks_of)).await.map(drop) });
        idle.push((send, call));
    }
    settles(&one, &["a.partial", "b.partial", "made.snapshot"]).await;
    let refused = client.create_snapshot(create("c", "")).await.expect_err("no room");
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let budget: Overloaded = detail(&refused).expect("detail");
    assert!(budget.retry_after_ms > 0);
    for (_, call) in &idle {
        call.abort();
    }
    let give_up = Instant::now() + Duration::from_secs(20);
    while code(client.create_snapshot(create("c", "")).await) != Code::Ok {
        assert!(Instant::now() < give_up, "no place was given back");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The uploaded part stays for the client to resume, unless the client gives it up.
    for snapshot_id in ["a", "b"].map(str::to_owned) {
        let known = GetUploadRequest { snapshot_id: snapshot_id.clone() };
        loop {
            let known = client.get_upload(known.clone()).await;
            if !known.expect("answered").into_inner().under_way {
                break;
            }
            assert!(Instant::now() < give_up, "it has seen the end");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let given_up = client.delete_snapshot(DeleteSnapshotRequest { snapshot_id });
        given_up.await.expect("given up");
    }
    settles(&one, &["c.snapshot", "made.snapshot"]).await;
    one.stop().await;
}

#[tokio::test]
async fn a_silent_upload_is_ended_and_can_resume() {
    let one = One::start_with(|options| {
        if let Some(backup) = &mut options.backup {
            backup.patience = Duration::from_millis(300);
        }
    })
    .await;
    fill(&one).await;
    let mut client = client(&one).await;
    let made = client.create_snapshot(create("made", "none")).await;
    made.expect("made");
    let file = fetched(&mut client, "made").await;
    let (send, sent) = mpsc::channel(4);
    send.send(chunks("a", &file)[0].clone()).await.expect("sent");
    let silent = client.upload_snapshot(ReceiverStream::new(sent)).await;
    let silent = silent.expect_err("silent");
    assert_eq!(silent.code(), Code::DeadlineExceeded);
    assert_eq!(why(&silent).reason, "Silent");
    let snapshot_id = "a".to_owned();
    let known = client.get_upload(GetUploadRequest { snapshot_id }).await;
    let known = known.expect("answered").into_inner();
    assert_eq!((known.received, known.under_way), (CHUNK as u64, false));
    drop(send);
    one.stop().await;
}
