//! A service that counts its commands, and whose queries can block, fail, panic or return much.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use conveyor_raft::client::{Client, ClientError, ClientOptions};
use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status};
use conveyor_raft::state_machine::{ApplyContext, Batch, CommandError, Frozen, RestoreError, StoreError};
use conveyor_raft::{RaftNode, ReadConsistency, StateMachine};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::common::typed::Typed;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// The answer to the query "large" takes several parts, and is more than gRPC's default limit.
pub(crate) const LARGE: usize = 5 << 20;

/// A command is any bytes but none. Its response is the count so far.
#[derive(Clone, Copy, Default)]
pub(crate) struct Count(u64);

impl StateMachine for Count {
    type Command = Vec<u8>;
    type Response = u64;
    type View = u64;

    fn encode(command: &Vec<u8>, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend(command);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<Vec<u8>, CommandError> {
        match payload {
            [] => Err(CommandError { field: "command".into(), why: "is empty".into() }),
            _ => Ok(payload.to_vec()),
        }
    }

    fn apply(&mut self, _: &ApplyContext, _: Vec<u8>) -> u64 {
        self.0 += 1;
        self.0
    }

    fn encode_response(count: &u64) -> Option<Vec<u8>> {
        Some(count.to_le_bytes().into())
    }

    fn decode_response(bytes: &[u8]) -> Option<u64> {
        bytes.try_into().ok().map(u64::from_le_bytes)
    }

    fn view(&self) -> Arc<u64> {
        Arc::new(self.0)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(*self)
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let mut bytes = [0; 8];
        reader.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.0.into()
    }
}

impl Frozen for Count {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }
}

/// The same state as a store whose readers share no view. It lasts only as long as the process.
#[derive(Default)]
pub(crate) struct StoredCount(Count, BTreeMap<u64, Vec<u8>>);

impl conveyor_raft::DiskStateMachine for StoredCount {
    type Command = Vec<u8>;
    type Response = u64;
    type View = u64;

    const SHARES_VIEWS: bool = false;

    fn encode(command: &Vec<u8>, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Count::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<Vec<u8>, CommandError> {
        Count::decode(payload)
    }

    fn encode_response(count: &u64) -> Option<Vec<u8>> {
        Count::encode_response(count)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        Ok(self.1.clone().into_iter().collect())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.0.0 == 0)
    }

    fn apply(&mut self, batch: Batch<'_, Vec<u8>, u64>) -> Result<(), StoreError> {
        for (key, value) in batch.run(|context, command| Ok(self.0.apply(context, command)))? {
            match value {
                Some(value) => self.1.insert(key, value),
                None => self.1.remove(&key),
            };
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn view(&self) -> Result<u64, StoreError> {
        Ok(self.0.0)
    }

    fn export(count: &u64, _: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> {
        out.extend(count.to_le_bytes());
        Ok(None)
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError> {
        Ok(self.0.restore(parts)?)
    }
}

/// What the queries of an edge have done.
#[derive(Default)]
struct Host {
    /// The queries "block", "slow" and "large" that have begun.
    begun: AtomicUsize,
    is_released: AtomicBool,
}

impl Host {
    fn answer(&self, count: u64, query: &[u8]) -> Result<Vec<u8>, Status> {
        match query.trim_ascii_end() {
            b"count" => {}
            b"block" => {
                self.begun.fetch_add(1, Ordering::Relaxed);
                while !self.is_released.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
            b"slow" => {
                self.begun.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(10));
            }
            b"large" => {
                self.begun.fetch_add(1, Ordering::Relaxed);
                return Ok(b"12345".repeat(LARGE / 5));
            }
            b"panic" => panic!("as asked"),
            _ => {
                let mut status = Status::not_found("unknown query");
                let hint = "count".parse().expect("ASCII");
                status.metadata_mut().insert("try", hint);
                return Err(status);
            }
        }
        Ok(count.to_le_bytes().into())
    }
}

/// Releases the queries that block when it is dropped, or the runtime could not end.
pub(crate) struct HostGuard(Arc<Host>);

impl Drop for HostGuard {
    fn drop(&mut self) {
        self.0.is_released.store(true, Ordering::Relaxed);
    }
}

/// An edge without TLS.
pub(crate) struct Served {
    pub(crate) edge: Edge,
    pub(crate) host: HostGuard,
}

impl Served {
    pub(crate) async fn start<S: StateMachine<View = u64>>(
        node: RaftNode<S>,
        change: impl FnOnce(&mut EdgeOptions),
    ) -> Self {
        let mut options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
        change(&mut options);
        Self::with(node, EdgeBuilder::new(options)).await
    }

    pub(crate) async fn with<S: StateMachine<View = u64>>(node: RaftNode<S>, builder: EdgeBuilder) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let host = Arc::new(Host::default());
        let asked = Arc::clone(&host);
        let answer = move |count: &u64, query: &[u8]| asked.answer(*count, query);
        let empty = || Err(io::Error::other("no backups"));
        let edge = builder.serve_machine(node, listener, empty, answer);
        let edge = edge.expect("it serves");
        let host = HostGuard(host);
        Self { edge, host }
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.edge.address())
    }

    pub(crate) fn begun(&self) -> usize {
        self.host.0.begun.load(Ordering::Relaxed)
    }

    pub(crate) fn release(&self) {
        self.host.0.is_released.store(true, Ordering::Relaxed);
    }
}

pub(crate) fn client(endpoints: impl IntoIterator<Item = String>, deadline: Duration) -> Client {
    let mut options = ClientOptions::new(endpoints, None);
    options.forward = true;
    options.deadline = deadline;
    Client::new(options).expect("a client")
}

pub(crate) async fn add(client: &Client) -> Result<u64, ClientError> {
    client.propose_once_to::<Count>(&vec![1]).await
}

pub(crate) async fn count(client: &Client, read: ReadConsistency) -> Result<u64, ClientError> {
    let answer = client.query("count", read).await?.answer;
    Ok(u64::from_le_bytes(answer.try_into().expect("a count")))
}

/// Starts this many calls, each in a task of its own.
pub(crate) fn spawn<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    client: &Client,
    calls: usize,
    call: impl Fn(Client) -> F,
) -> JoinSet<T> {
    (0..calls).map(|_| call(client.clone())).collect()
}
