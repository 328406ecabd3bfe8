//! A limit on the processor time of the nodes, so that the generator can offer far more than they answer.
//!
//! A cgroup would need privileges. This stops and continues the processes with signals, which any user may send to
//! their own children.

use std::sync::mpsc::{self, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::servers::{NODES, processor_seconds};

/// A node runs at the start of each period of this many seconds.
const PERIOD: f64 = 0.05;
/// A node runs for this share of the processor time that it has left. The kernel reports that time in steps of 10 ms,
/// and several threads use it at once, so a larger share would cause long pauses.
const SHARE: f64 = 0.5;

/// The limit holds until this is dropped.
pub(crate) struct Throttle {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

struct Node {
    process: u32,
    /// The seconds of processor time that it has used, and that it has left.
    used: f64,
    left: f64,
}

impl Node {
    fn signal(&self, signal: Signal) {
        let process = Pid::from_raw(self.process as i32).expect("a process");
        kill_process(process, signal).expect("the node runs");
    }
}

impl Throttle {
    /// Gives each process this many cores.
    pub(crate) fn start(processes: [u32; NODES], cores: f64) -> Self {
        let (stop, stopped) = mpsc::channel();
        let mut nodes = processes.map(|process| Node { process, used: processor_seconds(process), left: 0.0 });
        let thread = thread::spawn(move || {
            let mut start = Instant::now();
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                let now = Instant::now();
                let granted = cores * (now - start).as_secs_f64();
                start = now;
                run_period(&mut nodes, start, granted);
            }
            nodes.iter().for_each(|node| node.signal(Signal::CONT));
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        // The thread fails only if a node has ended, which the bench reports by itself.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn run_period(nodes: &mut [Node], start: Instant, granted: f64) {
    let sleep_until = |seconds: f64| {
        thread::sleep(Duration::from_secs_f64(seconds).saturating_sub(start.elapsed()));
    };
    for node in nodes.iter_mut() {
        let used = processor_seconds(node.process);
        // An idle node saves no more than it takes to run for a whole period.
        node.left = (node.left + granted - (used - node.used)).min(PERIOD / SHARE);
        node.used = used;
        node.signal(if node.left > 0.0 { Signal::CONT } else { Signal::STOP });
    }
    nodes.sort_by(|one, other| one.left.total_cmp(&other.left));
    for node in nodes {
        if node.left > 0.0 && node.left < PERIOD / SHARE {
            sleep_until(node.left * SHARE);
            node.signal(Signal::STOP);
        }
    }
    sleep_until(PERIOD);
}
