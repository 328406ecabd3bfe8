//! Uploads that come without size and hash.

use std::io::{self, Seek, Write};
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use data_encoding::HEXLOWER;
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Status};

use crate::backup::{BackupError, Listed, Sum};
use crate::state_machine::StateMachine;

use super::errors::{ErrorBuilder, Reason};
use super::space::Trigger;
use super::streaming::{AHEAD, no_backup};
use super::{BackupServiceImpl, errors, explain, invalid, parse_id};

impl BackupServiceImpl {
    /// The cluster of this node, 32 hexadecimal digits.
    pub(crate) fn cluster(&self) -> String {
        self.node.status().cluster.to_string()
    }

    /// The state that this node has applied. `T` has to be its state machine.
    pub(crate) async fn state<T: StateMachine>(&self) -> Arc<T::View> {
        self.node.clone().into_typed::<T>().state().await
    }

    /// Receives a backup file in pieces and stores it under a name made of its hash; the same file again is no error.
    /// The size is not known before the end, so the pieces go to an unnamed file first.
    pub(crate) async fn receive_unannounced_upload(
        &self,
        mut pieces: impl Stream<Item = Result<Vec<u8>, Status>> + Send + Unpin,
    ) -> Result<Listed, Status> {
        let store = self.store.clone();
        let most = self.store.limits().max_bytes;
        let (send, mut receive) = mpsc::channel::<Vec<u8>>(AHEAD);
        let mut replica = self.scratch().await?;
        let disk = self.disk();

        let taken = self.reserve_job(None)?.run(move |job| {
            let job = &disk.sparing_the_reserve(job, 0);
            let broken = |error: io::Error| errors::internal(&error);
            let mut file = tempfile::tempfile_in(store.dir()).map_err(broken)?;
            let mut hash = Context::new(&SHA256);
            let mut len = 0;

            while let Some(piece) = receive.blocking_recv() {
                len += piece.len() as u64;
                if len > most {
                    return Err(invalid("data", format!("is larger than {most} bytes in all")));
                }
                hash.update(&piece);
                job.note_written(piece.len());
                match job.go_on().and_then(|()| file.write_all(&piece)) {
                    Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                        drop(file);
                        return Err(disk.too_full(len, job, Trigger::Call));
                    }
                    written => written.map_err(broken)?,
                }
            }

            file.rewind().map_err(broken)?;
            let sha256: [u8; 32] = hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes");
            let id = parse_id(&format!("uploaded-{}", HEXLOWER.encode(&sha256[..8])))?;

            let listed = store.list().map_err(|error| explain(&error))?;
            if let Some(known) = listed.whole.into_iter().find(|known| known.id == id) {
                return Ok(known);
            }

            let sum = Sum { len, sha256 };
            let taken = store.receive(&id, (0, &mut file), sum, job, &mut replica.state().machine);
            drop(file);
            match taken {
                Ok(listed) => Ok(listed),
                Err(BackupError::Full { .. }) => Err(disk.too_full(2 * len, job, Trigger::Call)),
                Err(error) => Err(no_backup(&error)),
            }
        });

        let idle_timeout = self.idle_timeout;
        let late = |_: Elapsed| {
            let failed = ErrorBuilder::new(Code::DeadlineExceeded, Reason::Silent).for_now();
            let seconds = idle_timeout.as_secs_f32();
            failed.status(format!("no chunk came for {seconds} s; upload the file again"))
        };
        let fed = async move {
            while let Some(piece) = timeout(idle_timeout, pieces.next()).await.map_err(late)? {
                // An error means that the work has ended; its result has the reason.
                if send.send(piece?).await.is_err() {
                    break;
                }
            }
            Ok(())
        };

        // A stream that broke off leaves a file that fails its checks, but the stream is the reason.
        let (taken, fed) = tokio::join!(taken, fed);
        fed.and(taken)
    }
}
