//! Two transports on loopback, as two nodes have them. What a driver would send is sent from the sink, so that the
//! figures include no driver thread.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conveyor_raft::core::{AppendAck, AppendEntries, AppendStatus, Class, Message, ReplicaState};
use conveyor_raft::entry::frame;
use conveyor_raft::network::{NetworkEvent, PeerAddress, RaftNetwork, SendOutcome};
use conveyor_raft::quic::certs::{self, GeneratedCerts};
use conveyor_raft::quic::{RaftTransport, TransportOptions};
use conveyor_raft::types::{EntryKind, Incarnation, LogId, NodeId};

const WAIT: Duration = Duration::from_secs(30);
/// The entry before those that are sent, again and again: a transport does not know what it sent.
const PREV: LogId = LogId { term: 1, index: 7 };

/// Counts what arrived, and wakes the thread that waits for a certain amount.
struct Meter {
    got: AtomicU64,
    wanted: AtomicU64,
    done: Mutex<Sender<()>>,
    is_done: Mutex<Receiver<()>>,
}

impl Default for Meter {
    fn default() -> Self {
        let (done, is_done) = channel();
        Self {
            got: AtomicU64::new(0),
            wanted: AtomicU64::new(u64::MAX),
            done: Mutex::new(done),
            is_done: Mutex::new(is_done),
        }
    }
}

impl Meter {
    /// Must be called while nothing is in flight.
    fn expect(&self, more: u64) {
        let got = self.got.load(Ordering::SeqCst);
        self.wanted.store(got + more, Ordering::SeqCst);
    }

    fn add(&self, count: u64) {
        let got = self.got.fetch_add(count, Ordering::SeqCst) + count;
        if got == self.wanted.load(Ordering::SeqCst) {
            let _ = self.done.lock().expect("no panic").send(());
        }
    }

    fn wait(&self) {
        let is_done = self.is_done.lock().expect("no panic");
        is_done.recv_timeout(WAIT).expect("all arrives");
    }
}

fn options(certs: &GeneratedCerts, id: NodeId, mtu: u16) -> TransportOptions {
    let credentials = certs.credentials(id).expect("credentials");
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    TransportOptions {
        mtu: Some(mtu),
        idle_timeout: Duration::from_secs(10),
        ..TransportOptions::new(listen, credentials, Incarnation([id as u8; 16]))
    }
}

/// Entry frames of `size` bytes in all, of 1 KiB each, or one that has a command of `size` bytes.
fn entries(size: usize) -> (Bytes, u32) {
    let head = frame(PREV, EntryKind::Command, 1, &[]).len();
    let (count, payload) = if size < 1024 {
        (1, size)
    } else {
        (size / 1024, 1024 - head)
    };
    let mut all = Vec::new();
    for nth in 1..=count as u64 {
        let id = LogId::new(PREV.term, PREV.index + nth);
        all.extend(frame(id, EntryKind::Command, 1, &vec![nth as u8; payload]));
    }
    assert!(size < 1024 || all.len() == size, "{} bytes", all.len());
    (all.into(), count as u32)
}

/// Appends of which the next is sent when one is acknowledged.
#[derive(Default)]
struct Pipeline {
    run: (Bytes, u32),
    unsent: u64,
}

struct End {
    other: NodeId,
    transport: Mutex<Option<RaftTransport>>,
    epochs: Mutex<BTreeMap<Class, u64>>,
    answers: AtomicBool,
    /// The number of the last append. Appends are numbered without gaps.
    appends: AtomicU64,
    pipeline: Mutex<Pipeline>,
    meter: Arc<Meter>,
    writable: Mutex<Sender<()>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic")
}

impl End {
    fn start(
        certs: &GeneratedCerts,
        [id, other]: [NodeId; 2],
        mtu: u16,
        meter: Arc<Meter>,
    ) -> (Arc<Self>, Receiver<()>) {
        let (writable, is_writable) = channel();
        let end = Arc::new(Self {
            other,
            transport: Mutex::default(),
            epochs: Mutex::default(),
            answers: AtomicBool::new(false),
            appends: AtomicU64::new(0),
            pipeline: Mutex::default(),
            meter,
            writable: Mutex::new(writable),
        });
        let sink = {
            let end = Arc::clone(&end);
            move |batch: &mut Vec<NetworkEvent>| batch.drain(..).for_each(|event| end.take(event))
        };
        let transport = RaftTransport::bind(options(certs, id, mtu), Arc::new(sink));
        *lock(&end.transport) = Some(transport.expect("bound"));
        (end, is_writable)
    }

    fn send(&self, message: &Message, body: &[Bytes]) -> SendOutcome {
        let mut transport = lock(&self.transport);
        let transport = transport.as_mut().expect("not ended");
        transport.send(self.other, message, body)
    }

    fn epoch(&self, class: Class) -> u64 {
        let end = Instant::now() + WAIT;
        loop {
            if let Some(epoch) = lock(&self.epochs).get(&class) {
                return *epoch;
            }
            assert!(Instant::now() < end, "{class:?} is not up");
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn append(&self, epoch: u64, count: u32) -> Message {
        let seq = self.appends.fetch_add(1, Ordering::Relaxed) + 1;
        Message::Append(AppendEntries {
            term: 1,
            epoch,
            seq,
            prev: PREV,
            commit: 0,
            sent_at: seq,
            count,
        })
    }

    fn send_next(&self) {
        let mut pipeline = lock(&self.pipeline);
        if pipeline.unsent > 0 {
            pipeline.unsent -= 1;
            let (run, count) = &pipeline.run;
            let append = self.append(self.epoch(Class::Data), *count);
            assert_eq!(
                self.send(&append, std::slice::from_ref(run)),
                SendOutcome::Sent
            );
        }
    }

    fn take(&self, event: NetworkEvent) {
        match event {
            NetworkEvent::Up { class, epoch, .. } => {
                lock(&self.epochs).insert(class, epoch);
            }
            NetworkEvent::Down { class, .. } => {
                lock(&self.epochs).remove(&class);
            }
            NetworkEvent::Writable { .. } => {
                let _ = lock(&self.writable).send(());
            }
            NetworkEvent::Message {
                message, entries, ..
            } => self.message(message, entries.chunks().iter().map(Bytes::len).sum()),
            _ => {}
        }
    }

    fn message(&self, message: Message, bytes: usize) {
        match message {
            Message::Append(append) if self.answers.load(Ordering::Relaxed) => {
                self.send(&ack(&append), &[]);
            }
            Message::Append(_) => self.meter.add(bytes as u64),
            Message::AppendAck(_) => {
                self.send_next();
                self.meter.add(1);
            }
            _ => {}
        }
    }
}

fn ack(to: &AppendEntries) -> Message {
    Message::AppendAck(AppendAck {
        term: to.term,
        incarnation: Incarnation([2; 16]),
        epoch: to.epoch,
        seq: to.seq,
        match_index: to.prev.index + u64::from(to.count),
        conflict: LogId::default(),
        sent_at: to.sent_at,
        status: AppendStatus::Matched,
        state: ReplicaState::Member,
    })
}

/// Node 1 sends, and node 2 receives and answers.
pub(crate) struct Pair {
    one: Arc<End>,
    two: Arc<End>,
    writable: Receiver<()>,
    meter: Arc<Meter>,
}

impl Pair {
    /// Returns after enough traffic for the connection to discover the MTU.
    pub(crate) fn start(mtu: u16) -> Self {
        let certs = &certs::generate("bench", &[1, 2], &[]).expect("certificates");
        let meter = Arc::new(Meter::default());
        let (one, writable) = End::start(certs, [1, 2], mtu, Arc::clone(&meter));
        let (two, _) = End::start(certs, [2, 1], mtu, Arc::clone(&meter));
        let address = |end: &End| {
            let transport = lock(&end.transport);
            transport.as_ref().expect("not ended").local_addr()
        };
        let to = PeerAddress {
            node: 2,
            incarnation: None,
            address: address(&two).to_string(),
        };
        let mut transport = lock(&one.transport);
        transport.as_mut().expect("not ended").set_peers(&[to]);
        drop(transport);
        one.epoch(Class::Control);
        one.epoch(Class::Data);
        let pair = Self {
            one,
            two,
            writable,
            meter,
        };
        let end = Instant::now() + WAIT;
        while pair.mtu() < mtu {
            pair.stream(64 << 10, 256);
            assert!(Instant::now() < end, "the MTU is {}", pair.mtu());
        }
        pair
    }

    /// Largest datagram on the way of the data class.
    fn mtu(&self) -> u16 {
        let transport = lock(&self.one.transport);
        let stats = transport.as_ref().expect("not ended").stats();
        stats.iter().map(|link| link.mtu).max().unwrap_or(0)
    }

    /// Sends `frames` appends, and waits until all have arrived.
    pub(crate) fn stream(&self, size: usize, frames: u64) {
        let (run, count) = entries(size);
        let epoch = self.one.epoch(Class::Data);
        self.meter.expect(size as u64 * frames);
        for _ in 0..frames {
            let append = self.one.append(epoch, count);
            loop {
                match self.one.send(&append, std::slice::from_ref(&run)) {
                    SendOutcome::Sent => break,
                    SendOutcome::Full => self.writable.recv_timeout(WAIT).expect("room"),
                    SendOutcome::Down => panic!("the stream ended"),
                }
            }
        }
        self.meter.wait();
    }

    /// Keeps `window` small appends in flight, until `count` are acknowledged.
    pub(crate) fn pipeline(&self, window: u64, count: u64) {
        self.two.answers.store(true, Ordering::Relaxed);
        self.meter.expect(count);
        *lock(&self.one.pipeline) = Pipeline {
            run: entries(128),
            unsent: count,
        };
        (0..window).for_each(|_| self.one.send_next());
        self.meter.wait();
        self.two.answers.store(false, Ordering::Relaxed);
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for end in [&self.one, &self.two] {
            let transport = lock(&end.transport).take();
            drop(transport);
        }
    }
}
