//! What the probes report of a node in which something hangs.

use conveyor_raft::RouterCommand;

use crate::common;
use crate::common::processes::{Running, Site};
use crate::common::small_disk::SmallDisk;
use crate::support::client::Caller;
use crate::support::frozen_thread::{Held, hold, hold_at_work};
use crate::support::metrics::{get, scraped, until};

type Hold = fn(&Running, &str) -> Option<Held>;

/// One node in which something hangs, under a steady load.
struct Hanging {
    site: Site,
    port: u16,
}

impl Hanging {
    fn new() -> Self {
        let site = Site::new(1);
        let port = scraped(&site, 1);
        Self { site, port }
    }

    /// Until it is ready; then commands come in all the time.
    async fn load(&self) -> tokio::task::JoinHandle<!> {
        let mut caller = Caller::new(&self.site);
        caller.leader().await;
        until("ready", || (self.codes() == (200, 200)).then_some(()));
        tokio::spawn(async move {
            let command = RouterCommand::register_sidecar("a", "a:1", ["orders"]);
            // The load continues after a timeout, or the next thread to hang would be idle.
            loop {
                caller.propose(command.clone()).await;
            }
        })
    }

    /// The answers of `/live` and `/ready`. Scrapes are answered meanwhile.
    fn codes(&self) -> (u16, u16) {
        let code = |path: &str| get(self.port, path).expect("an answer within 5 s").0;
        assert_eq!(code("GET /metrics"), 200);
        (code("GET /live"), code("GET /ready"))
    }

    /// Another reason may come first: commands wait before their disk counts as stalled.
    fn wait_for(&self, codes: (u16, u16), reason: &str) {
        until(reason, || {
            let (_, why) = get(self.port, "GET /ready")?;
            (self.codes() == codes && why.contains(reason)).then_some(())
        });
    }

    /// Holds the thread of this name with `how`, at a moment at which the others can go on: one that hangs
    /// by itself has no lock of the allocator, but one that is stopped anywhere may have.
    async fn hold(&self, node: &Running, name: &str, how: Hold) -> Option<Held> {
        for _ in 0..5 {
            let held = how(node, name)?;
            let paths = ["GET /metrics", "GET /live", "GET /ready"];
            let answers = paths.iter().all(|path| get(self.port, path).is_some());
            let caller = Caller::new(&self.site);
            if answers && caller.status(&self.site.endpoint(1)).await.is_some() {
                return Some(held);
            }
        }
        panic!("{name}: the others stand still whenever it does");
    }

    /// Holds the applier until the node reports that commands wait. Unlike a state machine that hangs, the applier may
    /// be stopped with a lock of the driver. The node then reports the driver, and the applier is held anew.
    async fn hold_applier(&self, node: &Running) -> Option<Held> {
        for _ in 0..5 {
            let held = self.hold(node, "raft-1-apply", hold_at_work).await?;
            let (_, why) = until("unready", || get(self.port, "GET /ready").filter(|(code, _)| *code == 503));
            if why.contains("commands wait") {
                assert_eq!(self.codes(), (200, 503));
                assert_eq!(Caller::new(&self.site).agree(0).await.failure, None);
                return Some(held);
            }
            drop(held);
            until("ready again", || (self.codes() == (200, 200)).then_some(()));
        }
        panic!("the node never reports that commands wait");
    }
}

/// The cases run together, since a driver counts as hanging only after ten seconds. A node whose state machine hangs
/// still answers `/metrics` and SIGTERM.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_probes_report_a_hanging_disk_state_machine_or_driver() {
    let _guard = common::waiting_guard();
    let disk = SmallDisk::ext4();
    if !common::needs("root and mkfs.ext4, for a disk that hangs", disk.is_some()) {
        return;
    }
    let disk = disk.expect("mounted");
    disk.grow();
    let [slow, stuck, busy] = [Hanging::new(), Hanging::new(), Hanging::new()];
    let place = format!("data_dir = {:?}", disk.path().join("data"));
    slow.site.reset(1, "data_dir = \"data-1\"", &place);
    stuck.site.reset(1, "[node]", "[node]\nseparate_driver = true");
    let nodes = [&slow, &stuck, &busy].map(|one| one.site.start(1));
    let loads = [slow.load().await, busy.load().await];
    stuck.load().await.abort();

    let frozen = disk.freeze();
    let driver = stuck.hold(&nodes[1], "raft-1-driver", hold).await;
    let machine = busy.hold_applier(&nodes[2]).await;
    if !common::needs("root and perl, to hold a thread", driver.is_some() && machine.is_some()) {
        return;
    }
    stuck.wait_for((503, 503), "driver");
    slow.wait_for((200, 503), "the disk does not answer");
    assert_eq!(Caller::new(&slow.site).agree(0).await.failure, None);
    drop((frozen, driver));
    for one in [&slow, &stuck] {
        until("ready again", || (one.codes() == (200, 200)).then_some(()));
    }
    loads.iter().for_each(|load| load.abort());
    let [slow, stuck, busy] = nodes;
    assert!(slow.terminate().success() && stuck.terminate().success());
    // The busy node hears that it is to end, though its state machine does not.
    assert!(!busy.terminate().success());
    drop(machine);
}
