//! The threads of a transport, and which of them serves a connection.
//!
//! The first thread reads the socket, and runs the driver and the dialled control connections. The second serves all
//! accepted connections, because their class is known only after the hello. Each peer's other dialled connections stay
//! on one thread after the first. A transport with a single thread does everything there.
//!
//! quinn runs a connection on the runtime that made it, so one task orders all events of a connection.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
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
    if cores < FEWEST_CORES { 1 } else { cores.min(MOST_BY_DEFAULT) }
}

/// The runtimes of a transport, each on a thread of its own. Dropping this ends the threads and waits for them.
#[derive(Debug)]
pub(super) struct Threads {
    /// Never empty.
    threads: Vec<NetworkThread>,
    /// The threads end when these are dropped.
    stops: Vec<Arc<oneshot::Sender<()>>>,
    /// The index of the thread that sends to each peer.
    senders: HashMap<NodeId, usize>,
}

impl Threads {
    /// Starts at least one thread. They log within `span`.
    pub(super) fn start(count: usize, node: NodeId, span: &Span) -> io::Result<Self> {
        let mut this = Self { threads: Vec::new(), stops: Vec::new(), senders: HashMap::new() };
        let first = Builder::new_current_thread().enable_all().build()?;
        this.add(first, format!("raft-quic-{node}"), span)?;
        for nth in 1..count {
            // The first thread polls the socket and wakes these tasks. By default, a task that another thread wakes
            // waits for 31 busy ones, so a heartbeat would wait behind appends.
            let runtime = Builder::new_current_thread().enable_time().global_queue_interval(2).build()?;
            this.add(runtime, format!("raft-net{nth}-{node}"), span)?;
        }
        Ok(this)
    }

    fn add(&mut self, runtime: Runtime, name: String, span: &Span) -> io::Result<()> {
        let (stop, stopped) = oneshot::channel();
        let handle = runtime.handle().clone();
        let span = span.clone();
        let runtime = OwnRuntime(Some(runtime));
        // The socket belongs to the first runtime, and sending fails once that has ended. So it outlives the others.
        let keeps_first = self.stops.first().cloned();
        let run = move || {
            span.in_scope(|| runtime.run_until(stopped));
            drop(keeps_first);
        };
        self.threads
            .push(NetworkThread { runtime: handle, thread: std::thread::Builder::new().name(name).spawn(run)? });
        self.stops.push(Arc::new(stop));
        Ok(())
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
            peers.iter().map(|peer| self.senders.get(&peer.node)).filter(|sender| *sender == Some(nth)).count()
        };
        let nth = (1..self.threads.len()).rev().min_by_key(load).unwrap_or(0);
        self.senders.insert(node, nth);
        self.threads[nth].runtime.clone()
    }

    /// Has the first thread finish `work` before any thread ends.
    pub(super) fn finish_with(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        let stops = std::mem::take(&mut self.stops);
        self.first().spawn(async move {
            work.await;
            drop(stops);
        });
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.stops.clear();
        // A driver that panics drops the transport on one of these threads, which cannot wait for its own end.
        let current = std::thread::current().id();
        if self.threads.iter().all(|network_thread| network_thread.thread.thread().id() != current) {
            for network_thread in self.threads.drain(..) {
                // The panic hook has reported a panic of that thread.
                let _ = network_thread.thread.join();
            }
        }
    }
}

#[derive(Debug)]
struct NetworkThread {
    runtime: Handle,
    thread: JoinHandle<()>,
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

    /// Reports the end of its runtime, after a pause in which another runtime could end first.
    struct Ends(usize, std::sync::mpsc::Sender<usize>);

    impl Drop for Ends {
        fn drop(&mut self) {
            std::thread::sleep(std::time::Duration::from_millis(20 * self.0 as u64));
            let _ = self.1.send(self.0);
        }
    }

    #[test]
    fn the_runtime_of_the_socket_ends_last() {
        let mut threads = Threads::start(3, 1, &Span::none()).expect("threads");
        let (ended, order) = std::sync::mpsc::channel();
        for (nth, runtime) in threads.all().enumerate() {
            let ends = Ends(nth, ended.clone());
            runtime.spawn(async move {
                let _ends = ends;
                std::future::pending::<()>().await;
            });
        }
        threads.finish_with(async {});
        drop(threads);
        let order: Vec<_> = order.try_iter().collect();
        assert_eq!((order.len(), order.last()), (3, Some(&0)));
    }

    /// The index of the thread that each new peer gets while `nodes` are the peers.
    fn assign(threads: &mut Threads, nodes: &[NodeId]) -> Vec<usize> {
        let peer = |&node: &NodeId| PeerAddress { node, incarnation: None, address: String::new() };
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
