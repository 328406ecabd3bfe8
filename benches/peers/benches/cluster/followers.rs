//! What a follower in another region gets: forwarded commands, the entries that it has missed, and a snapshot.

use std::path::Path;
use std::time::Duration;

use crate::cases::{Case, DISTANT};
use crate::clients;
use crate::cluster::{Nodes, until};
use crate::commands::Commands;
use crate::forwarder::Link;
use crate::network::Network;

const TIMING: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
const AWAY: Duration = Duration::from_secs(3);
/// How long the load lasts after the follower is back.
const BACK: Duration = Duration::from_secs(5);
const SNAPSHOT_MIB: u64 = 256;

pub(crate) async fn measure(folder: &Path) {
    for lost_ppm in [0, 1000] {
        let case = Case {
            lost_ppm,
            ..DISTANT
        };
        let setup = || Network::new(case.nodes, Link::of(case)).setup();
        let mut nodes = Nodes::start(folder, setup()).await;
        nodes.warm_up().await;
        let follower = nodes.proposer(nodes.follower(), Commands::of(case.bytes));
        let answers = clients::run(&follower, case.clients, TIMING).await.len();
        let rate = answers as f64 / TIMING[1].as_secs_f64();
        println!("{case}: {rate:.0} commits/s through a follower");
        catch_up(&mut nodes, case).await;
        nodes.finish().await;
        let mut nodes = Nodes::start(folder, setup().with_state(SNAPSHOT_MIB << 20)).await;
        let rate = SNAPSHOT_MIB as f64 / nodes.send_snapshot().await.as_secs_f64();
        println!("    a snapshot of {SNAPSHOT_MIB} MiB is sent and installed at {rate:.1} MiB/s");
        nodes.finish().await;
    }
}

/// Stops a follower for a while, under the load of half of the clients.
async fn catch_up(nodes: &mut Nodes, case: Case) {
    let (leader, clients) = (
        nodes.proposer(nodes.leader(), Commands::of(case.bytes)),
        case.clients / 2,
    );
    nodes.follower().shutdown().await;
    let come_back = async {
        tokio::time::sleep(AWAY).await;
        let stopped_at = nodes.follower().applied_index();
        nodes.restart_follower().await;
        let missed = nodes.leader().applied_index() - stopped_at;
        // A follower that keeps up lags by the commands that are in flight.
        let reached = || nodes.follower().applied_index() + clients as u64;
        (
            missed,
            until(|| reached() >= nodes.leader().applied_index()).await,
        )
    };
    let load = clients::run(&leader, clients, [AWAY, BACK]);
    let (answers, (missed, took)) = tokio::join!(load, come_back);
    let rate = answers.len() as f64 / BACK.as_secs_f64();
    let snapshots = nodes.follower().status().snapshots.installed;
    println!(
        "    {missed} entries behind at {rate:.0} commits/s, it catches up in {took:.1?} with {snapshots} snapshots"
    );
    assert!(took < BACK, "it caught up only after the load");
}
