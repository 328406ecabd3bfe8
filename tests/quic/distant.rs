//! The transport's windows and congestion control over long round trips, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::network::LinkClass;
use conveyor_raft::quic::raw::RawEnd;
use quinn::congestion::CubicConfig;
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::common::random::Random;
use crate::common::test_tier::by_tier;
use crate::support::cluster::place;
use crate::support::memnet::{Link, MemNet};
use crate::support::{certs, options};

const MIB: usize = 1 << 20;
const ROUND_TRIP: Duration = Duration::from_millis(30);

fn distant() -> Link {
    Link { delay: ROUND_TRIP / 2, ..Link::default() }
}

/// One direction of a stream.
struct Way(SendStream, RecvStream);

impl Way {
    /// The time until this many bytes have arrived.
    async fn carry(&mut self, bytes: usize) -> Duration {
        let (begun, sent, mut received) = (Instant::now(), vec![7; bytes], vec![0; bytes]);
        let (written, read) = tokio::join!(self.0.write_all(&sent), self.1.read_exact(&mut received));
        written.expect("written");
        read.expect("read");
        begun.elapsed()
    }

    /// Offers this many bytes each millisecond. Returns how late they were at worst in the last third of the time.
    async fn lag(&mut self, bytes: usize, secs: u64) -> Duration {
        let (begun, sent, mut received) = (Instant::now(), vec![7; 10 * bytes], vec![0; 10 * bytes]);
        let (ticks, mut worst) = (secs * 100, Duration::ZERO);
        let due = |tick| begun + Duration::from_millis(10 * tick);
        let write = async {
            for tick in 0..ticks {
                sleep_until(due(tick)).await;
                self.0.write_all(&sent).await.expect("written");
            }
        };
        tokio::join!(write, async {
            for tick in 0..ticks {
                self.1.read_exact(&mut received).await.expect("read");
                if tick > ticks / 3 * 2 {
                    worst = worst.max(due(tick).elapsed());
                }
            }
        });
        worst
    }
}

fn ends(link: Link) -> (MemNet, [RawEnd; 2]) {
    let (net, certs) = (MemNet::new(1, link), certs(&[1, 2]));
    let ends = [1, 2].map(|id| {
        let mut options = options(&certs, id);
        options.listen = place(id);
        RawEnd::seeded(options, net.socket(place(id)), id as u8).expect("an endpoint")
    });
    (net, ends)
}

/// The dialer's connection, and the ways of requests and replies.
async fn dial([one, two]: &[RawEnd; 2], class: LinkClass) -> (Connection, [Way; 2]) {
    let (dialled, accepted) = tokio::join!(one.dial(place(2), 2, class), two.accept(class));
    let (dialled, accepted) = (dialled.expect("dialled"), accepted.expect("accepted"));
    let (mut ask, answers) = dialled.open_bi().await.expect("a stream");
    ask.write_all(&[0]).await.expect("written");
    let (answer, mut asked) = accepted.accept_bi().await.expect("a stream");
    asked.read_exact(&mut [0]).await.expect("read");
    (dialled, [Way(ask, asked), Way(answer, answers)])
}

async fn connect(class: LinkClass) -> (MemNet, Connection, [Way; 2]) {
    let (net, ends) = ends(distant());
    let (connection, ways) = dial(&ends, class).await;
    (net, connection, ways)
}

fn round_trip(ms: u64) -> Link {
    Link { delay: Duration::from_millis(ms) / 2, ..Link::default() }
}

#[tokio::test(start_paused = true)]
async fn the_rate_lasts_on_a_lossy_link_whose_delay_wanders() {
    let links = [(30, 10, 3000), (2, 4, 5000), (10, 4, 1000), (100, 20, 1000), (30, 20, 100)];
    for (ms, wander, lost_ppm) in links {
        let (net, ends) = ends(round_trip(ms));
        let (_, [mut appends, _replies]) = dial(&ends, LinkClass::Data).await;
        let wandering = tokio::spawn(async move {
            let mut random = Random::new(1);
            loop {
                let link = round_trip(ms + random.below(wander + 1));
                net.set_all(Link { lost_ppm, ..link });
                sleep(Duration::from_millis(500)).await;
            }
        });
        let lag = appends.lag(200_000 / (ms as usize + 20), by_tier(6, 120)).await;
        assert!(lag < Duration::from_millis(100 + 6 * ms), "{ms} ms: {lag:?}");
        wandering.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn packets_out_of_order_do_not_collapse_the_window() {
    let (net, _, [mut appends, _replies]) = connect(LinkClass::Data).await;
    net.set_all(Link { jitter: Duration::from_millis(2), ..distant() });
    let lag = appends.lag(2000, by_tier(2, 60)).await;
    assert!(lag < 4 * ROUND_TRIP, "{lag:?}");
}

#[tokio::test(start_paused = true)]
async fn the_window_follows_a_route_that_gets_longer() {
    let (net, ends) = ends(round_trip(2));
    let (_, [mut appends, _replies]) = dial(&ends, LinkClass::Data).await;
    appends.lag(100, 1).await;
    net.set_all(round_trip(100));
    let lag = appends.lag(2000, 4).await;
    assert!(lag < Duration::from_millis(200), "{lag:?}");
}

#[tokio::test(start_paused = true)]
async fn cubic_keeps_its_share_of_a_bottleneck() {
    let links = [(30, 20), (2, 20), (30, 120), (100, 30)];
    for (ms, queue) in links {
        let (_, ends) = ends(Link { rate: 2 * MIB as u64, queue: Duration::from_millis(queue), ..round_trip(ms) });
        let (ours, [mut first, _replies]) = dial(&ends, LinkClass::Data).await;
        let ends = ends.map(|end| {
            end.adjusted(|config| {
                config.congestion_controller_factory(Arc::new(CubicConfig::default()));
            })
        });
        let (cubic, [mut second, _replies]) = dial(&ends, LinkClass::Data).await;
        let secs = by_tier(8, 120);
        let both = async { tokio::join!(first.lag(4000, secs), second.lag(4000, secs)) };
        let ended = timeout(Duration::from_secs(secs), both).await;
        ended.expect_err("each offers more than the link carries");
        let [ours, cubic] =
            [ours, cubic].map(|connection| connection.stats().udp_tx.bytes * 100 / (2 * MIB as u64 * secs));
        assert!(
            cubic >= 33 && ours >= 20 && ours + cubic >= 85,
            "{ms} ms, queue of {queue} ms: {ours} % and {cubic} %"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn stray_loss_does_not_collapse_the_window() {
    let (net, _, [mut appends, _replies]) = connect(LinkClass::Data).await;
    net.set_all(Link { lost_ppm: 3000, ..distant() });
    let took = appends.carry(8 * MIB).await;
    assert!(net.lost() > 5 && took < 20 * ROUND_TRIP, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_bottleneck_is_filled_with_little_loss_and_no_long_queue() {
    for queue in [10, 500].map(Duration::from_millis) {
        let (net, connection, [mut appends, _replies]) = connect(LinkClass::Data).await;
        net.set_all(Link { rate: 2 * MIB as u64, queue, ..distant() });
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
async fn stray_loss_at_a_bottleneck_leaves_no_standing_queue() {
    let (_, ends) = ends(Link { rate: 2 * MIB as u64, queue: Duration::from_millis(120), lost_ppm: 4000, ..distant() });
    let (connection, [mut appends, _replies]) = dial(&ends, LinkClass::Data).await;
    // Ten seconds, in which reductions show that the queue is real.
    appends.carry(20 * MIB).await;
    let (mebibytes, mut took, mut round_trips) = (by_tier(16, 240), Duration::ZERO, Vec::new());
    for _ in 0..mebibytes {
        took += appends.carry(MIB).await;
        round_trips.push(connection.rtt());
    }
    round_trips.sort();
    assert!(round_trips[mebibytes / 2] < ROUND_TRIP * 4 / 3, "{round_trips:?}");
    assert!(took.as_secs_f64() < mebibytes as f64 / 2.0 / 0.7, "{took:?}");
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
    net.set_all(Link { cut: true, ..distant() });
    let (took, ()) = tokio::join!(appends.carry(100), async {
        sleep(Duration::from_millis(1)).await;
        net.set_all(distant());
    });
    // The timeout, the probe and the packet take two and a half, besides the delay of an acknowledgement.
    assert!(net.lost() > 0 && took < 3 * ROUND_TRIP, "{took:?}");
}
