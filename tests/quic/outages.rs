//! What a short outage leaves of a connection's congestion window, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::network::LinkClass;
use conveyor_raft::quic::raw::{Adjust, RawEnd};
use quinn::congestion::CubicConfig;
use tokio::time::{Instant, sleep};

use crate::support::cluster::place;
use crate::support::memnet::{Link, MemNet};
use crate::support::{certs, options};

const ROUND_TRIP: Duration = Duration::from_millis(80);
const REST: Duration = Duration::from_secs(10);
const DEFAULT: Adjust = |_| {};
const PLAIN_CUBIC: Adjust = |config| {
    config.congestion_controller_factory(Arc::new(CubicConfig::default()));
};

/// The time that a mebibyte takes, a `rest` after an outage at whose start `pending` bytes were written.
async fn time_after_outage(outage_ms: u64, pending: usize, rest: Duration, adjust: Adjust) -> Duration {
    let link = Link { delay: ROUND_TRIP / 2, ..Link::default() };
    let net = MemNet::new(1, link);
    let certs = certs(&[1, 2]);
    let [one, two] = [1, 2].map(|id| {
        let mut options = options(&certs, id);
        options.listen = place(id);
        options.idle_timeout = Duration::from_secs(3);
        RawEnd::seeded(options, net.socket(place(id)), id as u8).expect("an endpoint").adjusted(adjust)
    });
    let (dialled, accepted) = tokio::join!(one.dial(place(2), 2, LinkClass::Data), two.accept(LinkClass::Data));
    let (mut send, _replies) = dialled.expect("dialled").open_bi().await.expect("a stream");
    send.write_all(&[0]).await.expect("written");
    let (_replies, mut receive) = accepted.expect("accepted").accept_bi().await.expect("a stream");
    sleep(Duration::from_secs(2)).await;

    net.set_all(Link { cut: true, ..link });
    send.write_all(&vec![0; pending]).await.expect("written");
    sleep(Duration::from_millis(outage_ms)).await;
    net.set_all(link);
    receive.read_exact(&mut vec![0; 1 + pending]).await.expect("read");
    sleep(rest).await;

    let began = Instant::now();
    let sent = vec![7; 1 << 20];
    let mut received = vec![0; sent.len()];
    let (written, read) = tokio::join!(send.write_all(&sent), receive.read_exact(&mut received));
    written.expect("written");
    read.expect("read");
    began.elapsed()
}

/// Plain Cubic shows that each outage counts as persistent congestion.
#[tokio::test(start_paused = true)]
async fn an_outage_of_an_idle_connection_does_not_slow_a_later_load() {
    for (outage_ms, pending) in [(600, 0), (1_500, 0), (1_500, 200)] {
        let took = time_after_outage(outage_ms, pending, REST, DEFAULT).await;
        let plain = time_after_outage(outage_ms, pending, REST, PLAIN_CUBIC).await;
        assert!(took < 15 * ROUND_TRIP && plain > 30 * ROUND_TRIP, "{outage_ms} ms, {pending} B: {took:?}, {plain:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_a_busy_connection_still_lowers_the_threshold_of_its_slow_start() {
    let idle = time_after_outage(1_500, 200, Duration::ZERO, DEFAULT).await;
    let busy = time_after_outage(1_500, 10_000, Duration::ZERO, DEFAULT).await;
    assert!(idle < 15 * ROUND_TRIP && busy > 20 * ROUND_TRIP, "{idle:?}, {busy:?}");
}
