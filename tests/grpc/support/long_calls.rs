//! Calls that hold a budget for as long as they last.

use std::any::Any;

use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{SnapshotChunk, StreamSnapshotRequest, WatchRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// One kind of them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call {
    Watch,
    ProposeStream,
    StreamSnapshot,
    UploadSnapshot,
}

impl Call {
    pub(crate) const ALL: [Self; 4] = [Self::Watch, Self::ProposeStream, Self::StreamSnapshot, Self::UploadSnapshot];

    /// The budget that it takes from.
    pub(crate) fn holds(self) -> &'static str {
        match self {
            Self::Watch => "watches of clients",
            Self::ProposeStream => "streams of proposals",
            Self::StreamSnapshot => "backups being sent",
            Self::UploadSnapshot => "backup jobs",
        }
    }

    /// Begins one, which lasts until what is returned is dropped. There is a backup `a` of some MiB.
    pub(crate) async fn begin(self, channel: &Channel) -> Box<dyn Any + Send> {
        let mut router = RouterClient::new(channel.clone());
        let mut backup = BackupClient::new(channel.clone());
        match self {
            Self::Watch => {
                let watch = router.watch(WatchRequest::default()).await;
                Box::new(watch.expect("a watch"))
            }
            Self::ProposeStream => {
                let (send, items) = mpsc::channel(1);
                let stream = router.propose_stream(ReceiverStream::new(items)).await;
                Box::new((stream.expect("a stream"), send))
            }
            Self::StreamSnapshot => {
                let sent = backup.stream_snapshot(asked("a", 0)).await;
                Box::new(sent.expect("a backup"))
            }
            Self::UploadSnapshot => {
                let (send, chunks) = mpsc::channel(1);
                let first = SnapshotChunk {
                    snapshot_id: "b".to_owned(),
                    total_size: 1 << 20,
                    sha256: vec![7; 32],
                    ..SnapshotChunk::default()
                };
                send.send(first).await.expect("room");
                let upload = async move { backup.upload_snapshot(ReceiverStream::new(chunks)).await };
                Box::new((Aborted(tokio::spawn(upload)), send))
            }
        }
    }

    /// The same with something wrong, which is seen only once it has what it holds.
    pub(crate) async fn refused(self, channel: &Channel) -> Status {
        let mut router = RouterClient::new(channel.clone());
        let mut backup = BackupClient::new(channel.clone());
        let refused = match self {
            Self::Watch => {
                let prefixes = vec!["no key".to_owned()];
                let watch = WatchRequest { prefixes, ..WatchRequest::default() };
                router.watch(watch).await.map(drop)
            }
            Self::ProposeStream => {
                let garbage = conveyor_raft::proto::ProposeStreamRequest { items: vec![Default::default(); 5000] };
                let stream = router.propose_stream(tokio_stream::once(garbage)).await;
                match stream {
                    Ok(stream) => stream.into_inner().message().await.map(drop),
                    Err(status) => Err(status),
                }
            }
            Self::StreamSnapshot => backup.stream_snapshot(asked("a", 1 << 40)).await.map(drop),
            Self::UploadSnapshot => {
                let nothing = tokio_stream::once(SnapshotChunk::default());
                backup.upload_snapshot(nothing).await.map(drop)
            }
        };
        refused.expect_err("it is wrong")
    }
}

fn asked(id: &str, offset: u64) -> StreamSnapshotRequest {
    StreamSnapshotRequest { snapshot_id: id.to_owned(), offset }
}

/// A call whose caller goes when this is dropped.
struct Aborted<T>(tokio::task::JoinHandle<T>);

impl<T> Drop for Aborted<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
