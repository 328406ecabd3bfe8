//! The threads of a transport, and which of them serves a connection.
//!
//! The first thread reads the socket, and runs the driver and the dialled control connections. The second serves all
//! accepted connections, because their class is known only after the hello. Each peer's other dialled connections stay
//! on one thread after the first. A transport with a single thread does everything there.
//!
//! quinn runs a connection on the runtime that made it, so one task orders all events of a connection.

use std::collections::HashMap;
use std::io;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tracing::Span;

use crate::network::PeerAddress;
use crate::types::NodeId;

/// With fewer cores, the driver, the applier and the log leave no room for further threads.
const FEWEST_CORES: usize = 4;
/// Enough for a thread to each follower of seven voters.
const MOST_BY_DEFAULT: usize = 8;

/// The number of threads that suits the cores that this process may use.
pub(crate) fn default_threads() -> usize {
    threads_for(std::thread::available_parallelism().map_or(1, usize::from))
}

fn threads_for(cores: usize) -> usize {
    if cores < FEWEST_CORES {
        1
    } else {
        cores.min(MOST_BY_DEFAULT)
    }
}

/// The runtimes of a transport, each on a thread of its own. Dropping this ends the threads and waits for them.
#[derive(Debug)]
pub(super) struct Threads {
    /// Never empty. They end in this order, so the others still send close frames while the first closes the endpoint.
    threads: Vec<NetworkThread>,
    /// The index of the thread that sends to each peer.
    senders: HashMap<NodeId, usize>,
}

impl Threads {
    /// Starts at least one thread. They log within `span`.
    pub(super) fn start(count: usize, node: NodeId, span: &Span) -> io::Result<Self> {
        let first = Builder::new_current_thread().enable_all().build()?;
        let name = format!("raft-quic-{node}");
        let mut threads = vec![NetworkThread::start(first, name, span)?];
        for nth in 1..count {
            // The first thread polls the socket and wakes these tasks. By default, a task that another thread wakes
            // waits for 31 busy ones, so a heartbeat would wait behind appends.
            let mut builder = Builder::new_current_thread();
            let runtime = builder.enable_time().global_queue_interval(2).build()?;
            let name = format!("raft-net{nth}-{node}");
            threads.push(NetworkThread::start(runtime, name, span)?);
        }
        let senders = HashMap::new();
        Ok(Self { threads, senders })
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Handle> {
        self.threads.iter().map(|thread| &thread.runtime)
    }

    pub(super) fn first(&self) -> &Handle {
        &self.threads[0].runtime
    }

    /// The runtime of accepted connections.
    pub(super) fn accepting(&self) -> &Handle {
        &self.threads.get(1).unwrap_or(&self.threads[0]).runtime
    }

    /// Gives a new peer the thread that sends to the fewest of the current `peers`. Among equals, the accepting thread
    /// comes last.
    pub(super) fn assign(&mut self, node: NodeId, peers: &[PeerAddress]) -> Handle {
        let load = |nth: &usize| {
            let senders = peers.iter().map(|peer| self.senders.get(&peer.node));
            senders.filter(|sender| *sender == Some(nth)).count()
        };
        let nth = (1..self.threads.len()).rev().min_by_key(load).unwrap_or(0);
        self.senders.insert(node, nth);
        self.threads[nth].runtime.clone()
    }

    /// Has the first thread finish `work` before any thread ends.
    pub(super) fn finish_with(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(stop) = self.threads[0].stop.take() {
            self.first().spawn(async move {
                work.await;
                drop(stop);
            });
        }
    }
}

#[derive(Debug)]
struct NetworkThread {
    runtime: Handle,
    /// The thread ends when this is dropped.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl NetworkThread {
    fn start(runtime: Runtime, name: String, span: &Span) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (handle, span) = (runtime.handle().clone(), span.clone());
        let runtime = OwnRuntime(Some(runtime));
        let run = move || span.in_scope(|| runtime.run_until(stopped));
        Ok(Self {
            runtime: handle,
            stop: Some(stop),
            thread: Some(std::thread::Builder::new().name(name).spawn(run)?),
        })
    }
}

impl Drop for NetworkThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        // A driver that panics drops the transport on the first thread, which cannot join itself.
        let elsewhere = |it: &JoinHandle<()>| it.thread().id() != std::thread::current().id();
        if let Some(thread) = self.thread.take().filter(elsewhere) {
            // The panic hook has reported a panic of that thread.
            let _ = thread.join();
        }
    }
}

/// Shuts down in the background when dropped: a plain runtime would wait for a hanging name lookup, and panic
/// in an async context.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn run_until(self, stopped: oneshot::Receiver<()>) {
        if let Some(runtime) = &self.0 {
            let _ = runtime.block_on(stopped);
        }
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_machines_keep_one_thread_and_large_ones_a_bounded_number() {
        let cores = [1, 2, 3, 4, 6, 8, 128];
        assert_eq!(cores.map(threads_for), [1, 1, 1, 4, 6, 8, 8]);
    }

    /// The index of the thread that each new peer gets while `nodes` are the peers.
    fn assign(threads: &mut Threads, nodes: &[NodeId]) -> Vec<usize> {
        let peer = |&node: &NodeId| PeerAddress {
            node,
            incarnation: None,
            address: String::new(),
        };
        let peers: Vec<_> = nodes.iter().map(peer).collect();
        for node in nodes {
            if !threads.senders.contains_key(node) {
                threads.assign(*node, &peers);
            }
        }
        nodes.iter().map(|node| threads.senders[node]).collect()
    }

    #[test]
    fn peers_are_spread_evenly_and_a_removed_one_frees_its_thread() {
        let start = |count| Threads::start(count, 1, &Span::none()).expect("threads");
        assert_eq!(assign(&mut start(1), &[2, 3]), [0, 0]);
        assert_eq!(assign(&mut start(2), &[2, 3]), [1, 1]);
        let threads = &mut start(4);
        assert_eq!(assign(threads, &[2, 3]), [3, 2]);
        assert_eq!(assign(threads, &[2, 4]), [3, 2]);
        assert_eq!(assign(threads, &[2, 4, 5, 6, 7, 8]), [3, 2, 1, 3, 2, 1]);
    }
}
