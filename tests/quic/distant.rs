//! The transport's windows and congestion control over a round trip of 30 ms, in virtual time.

use std::time::Duration;

use conveyor_raft::network::LinkClass;
use conveyor_raft::quic::raw::RawEnd;
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::{Instant, sleep};

use crate::support::cluster::place;
use crate::support::memnet::{Link, MemNet};
use crate::support::{certs, options};

const MIB: usize = 1 << 20;
const ROUND_TRIP: Duration = Duration::from_millis(30);

fn distant() -> Link {
    Link {
        delay: ROUND_TRIP / 2,
        ..Link::default()
    }
}

/// One direction of a stream.
struct Way(SendStream, RecvStream);

impl Way {
    /// The time until so many bytes have arrived.
    async fn carry(&mut self, bytes: usize) -> Duration {
        let (begun, sent, mut received) = (Instant::now(), vec![7; bytes], vec![0; bytes]);
        let (written, read) =
            tokio::join!(self.0.write_all(&sent), self.1.read_exact(&mut received));
        written.expect("written");
        read.expect("read");
        begun.elapsed()
    }
}

/// The network, the dialer's connection, and the ways of requests and replies.
async fn connect(class: LinkClass) -> (MemNet, Connection, [Way; 2]) {
    let (net, certs) = (MemNet::new(1, distant()), certs(&[1, 2]));
    let [one, two] = [1, 2].map(|id| {
        let mut options = options(&certs, id);
        options.listen = place(id);
        RawEnd::over(options, net.socket(place(id))).expect("an endpoint")
    });
    let (dialled, accepted) = tokio::join!(one.dial(place(2), 2, class), two.accept(class));
    let (dialled, accepted) = (dialled.expect("dialled"), accepted.expect("accepted"));
    let (mut ask, answers) = dialled.open_bi().await.expect("a stream");
    ask.write_all(&[0]).await.expect("written");
    let (answer, mut asked) = accepted.accept_bi().await.expect("a stream");
    asked.read_exact(&mut [0]).await.expect("read");
    (net, dialled, [Way(ask, asked), Way(answer, answers)])
}

#[tokio::test(start_paused = true)]
async fn stray_loss_does_not_collapse_the_window() {
    let (net, _, [mut appends, _replies]) = connect(LinkClass::Data).await;
    net.set_all(Link {
        lost_ppm: 3000,
        ..distant()
    });
    let took = appends.carry(8 * MIB).await;
    assert!(net.lost() > 5 && took < 20 * ROUND_TRIP, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_bottleneck_is_filled_with_little_loss_and_no_long_queue() {
    for queue in [10, 500].map(Duration::from_millis) {
        let (net, connection, [mut appends, _replies]) = connect(LinkClass::Data).await;
        net.set_all(Link {
            rate: 2 * MIB as u64,
            queue,
            ..distant()
        });
        appends.carry(MIB).await;
        let before = net.lost();
        let took = appends.carry(4 * MIB).await;
        assert!(took.as_secs_f64() < 2.0 / 0.8, "{queue:?}: {took:?}");
        let lost = (net.lost() - before) as usize;
        assert!(lost * 1452 < 4 * MIB / 50, "{queue:?}: {lost} lost");
        assert!(connection.rtt() < 7 * ROUND_TRIP, "{:?}", connection.rtt());
    }
}

#[tokio::test(start_paused = true)]
async fn snapshots_and_answers_to_forwarded_commands_have_wide_windows() {
    for (class, way) in [(LinkClass::Bulk, 0), (LinkClass::Forward, 1)] {
        let (_, _, mut ways) = connect(class).await;
        ways[way].carry(5 * MIB).await;
        let took = ways[way].carry(3 * MIB).await;
        assert!(took < 2 * ROUND_TRIP, "{class:?}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_last_lost_packet_is_repaired_within_three_round_trips() {
    let (net, _, [mut appends, _replies]) = connect(LinkClass::Data).await;
    for _ in 0..30 {
        appends.carry(100).await;
        sleep(ROUND_TRIP).await;
    }
    net.set_all(Link {
        cut: true,
        ..distant()
    });
    let (took, ()) = tokio::join!(appends.carry(100), async {
        sleep(Duration::from_millis(1)).await;
        net.set_all(distant());
    });
    // The timeout, the probe and the packet take two and a half, besides the delay of an acknowledgement.
    assert!(net.lost() > 0 && took < 3 * ROUND_TRIP, "{took:?}");
}
