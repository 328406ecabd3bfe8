//! Joined batches, over a socket that records its calls.

use std::sync::Mutex;
use std::task::Waker;

use quinn::udp::EcnCodepoint;
use tokio::task::yield_now;

use super::*;
use crate::concurrency::lock;
use crate::types::random::Random;

const MTU: usize = 1452;

type Datagram = (SocketAddr, Option<EcnCodepoint>, Vec<u8>);

#[derive(Debug, Default)]
struct Device {
    calls: Vec<Vec<Datagram>>,
    full: bool,
    waiting: Option<Waker>,
    lacks_offload: bool,
    has_refused: bool,
}

#[derive(Clone, Debug, Default)]
struct Recorder(Arc<Mutex<Device>>);

impl Recorder {
    fn socket() -> (Self, Arc<BatchSocket>) {
        let recorder = Self::default();
        (recorder.clone(), BatchSocket::over(Arc::new(recorder), 1472, [&Handle::current()]))
    }

    /// The number of datagrams in each call since this was last asked.
    fn calls(&self) -> Vec<usize> {
        lock(&self.0).calls.drain(..).map(|call| call.len()).collect()
    }

    fn set_full(&self, full: bool) {
        let mut device = lock(&self.0);
        device.full = full;
        if let Some(waker) = device.waiting.take() {
            waker.wake();
        }
    }
}

impl UdpPoller for Recorder {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut device = lock(&self.0);
        if device.full {
            device.waiting = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Recorder {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Self::clone(&self))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        assert!(transmit.contents.len() <= MAX_BATCH);
        let mut device = lock(&self.0);
        if device.full {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if device.lacks_offload && transmit.segment_size.is_some() {
            device.has_refused = true
        } else {
            device.calls.push(datagrams(transmit))
        }
        Ok(())
    }

    fn poll_recv(&self, _: &mut Context<'_>, _: &mut [IoSliceMut<'_>], _: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn max_transmit_segments(&self) -> usize {
        if lock(&self.0).has_refused { 1 } else { 64 }
    }
}

fn datagrams(of: &Transmit<'_>) -> Vec<Datagram> {
    let parts = of.contents.chunks(of.segment_size.unwrap_or(usize::MAX));
    parts.map(|part| (of.destination, of.ecn, part.to_vec())).collect()
}

fn batch(port: u16, segment: usize, contents: &[u8]) -> Transmit<'_> {
    Transmit {
        destination: ([127, 0, 0, 1], port).into(),
        ecn: None,
        contents,
        segment_size: (contents.len() > segment).then_some(segment),
        src_ip: None,
    }
}

fn send(socket: &BatchSocket, port: u16, bytes: usize) {
    socket.try_send(&batch(port, MTU, &vec![0; bytes])).expect("the socket has room");
}

async fn turns(count: u64) {
    for _ in 0..count {
        yield_now().await;
    }
}

#[tokio::test]
async fn only_full_batches_wait_and_not_for_a_timer() {
    let (recorder, socket) = Recorder::socket();
    for bytes in [100, 9 * MTU, 10 * MTU, 100] {
        send(&socket, 1, bytes);
    }
    assert_eq!(recorder.calls(), [1, 9, 11]);

    for _ in 0..2 {
        for port in [1, 2].repeat(5) {
            send(&socket, port, 10 * MTU);
        }
        assert_eq!(recorder.calls(), [40, 40]);
        turns(3).await;
        assert_eq!(recorder.calls(), [10, 10]);
    }

    drop(socket);
    turns(3).await;
    assert_eq!(Arc::strong_count(&recorder.0), 1, "the socket is closed");
}

#[test]
fn each_runtime_joins_and_flushes_only_its_own_batches() {
    let runtimes = [(); 2].map(|()| runtime::Builder::new_current_thread().build().expect("a runtime"));
    let recorder = Recorder::default();
    let handles = runtimes.iter().map(runtime::Runtime::handle);
    let socket = BatchSocket::over(Arc::new(recorder.clone()), 1472, handles);
    for (runtime, batches) in runtimes.iter().zip([1, 2]) {
        let _inside = runtime.enter();
        (0..batches).for_each(|_| send(&socket, 1, 10 * MTU));
    }
    assert!(recorder.calls().is_empty());
    for (runtime, datagrams) in runtimes.iter().zip([10, 20]) {
        runtime.block_on(turns(3));
        assert_eq!(recorder.calls(), [datagrams]);
    }
    send(&socket, 1, 10 * MTU);
    assert_eq!(recorder.calls(), [10], "no task would flush it");
}

#[cfg(target_os = "linux")]
#[test]
fn buffers_are_too_small_from_one_step_above_the_kernels_limit() {
    let limit = |key| {
        let text = std::fs::read_to_string(format!("/proc/sys/net/core/{key}"));
        text.expect("a setting").trim().parse::<usize>()
    };
    let [receive, send] = ["rmem_max", "wmem_max"].map(|key| limit(key).expect("a number"));
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let allows = |wanted| enlarge_buffers(&socket, wanted).expect("sizes");
    assert!(allows(receive.min(send)) && !allows(receive.min(send) + 1));
}

#[tokio::test]
async fn a_batch_that_the_device_cannot_segment_is_sent_singly() {
    let (recorder, socket) = Recorder::socket();
    lock(&recorder.0).lacks_offload = true;
    for _ in 0..4 {
        send(&socket, 1, 10 * MTU);
    }
    assert_eq!(recorder.calls(), [1; 40]);
}

#[tokio::test]
async fn accepted_datagrams_leave_unchanged_and_in_order_although_the_socket_fills() {
    let (recorder, socket) = Recorder::socket();
    let (mut random, mut accepted) = (Random::new(1), Vec::new());
    let bytes = random.bytes(100_000);

    for _ in 0..2000 {
        recorder.set_full(random.chance(300));
        let segment = [1200, 8952, MTU][random.index(12).min(2)];
        let lengths = [segment, 10 * segment].map(|most| 1 + random.index(most));
        let len = *lengths.get(random.index(8)).unwrap_or(&(10 * segment));
        let contents = &bytes[random.index(10_000)..][..len];
        let mut next = batch(random.below(2) as u16, segment, contents);
        next.ecn = random.chance(50).then_some(EcnCodepoint::Ect0);

        if socket.try_send(&next).is_ok() {
            accepted.extend(datagrams(&next));
        }
        turns(random.chance(100).into()).await;
    }

    recorder.set_full(false);
    turns(3).await;
    let mut sent = lock(&recorder.0).calls.concat();
    sent.sort_by_key(|datagram| datagram.0);
    accepted.sort_by_key(|datagram| datagram.0);
    assert!(sent.len() > 10_000 && sent == accepted);
}
