//! Tasks that transfer leadership, reload, take snapshots and restart nodes.

use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::SnapshotError;

use super::site::{Draw, LIMIT, Site, ends};

/// Snapshots, moves of leadership, other credentials, status.
pub(crate) async fn operate(site: Arc<Site>, mut draw: Draw) {
    while !site.is_over() {
        let node = site.any(&mut draw).await;
        match draw.below(6) {
            0 => {
                let wanted = node.applied_index();
                let taken = node.take_snapshot(LIMIT / 2);
                match ends("a snapshot", taken).await {
                    Ok(last) => assert!(last.index >= wanted),
                    Err(error) => assert_eq!(error, SnapshotError::Stopped),
                }
            }
            1 => {
                if let Ok(frozen) = ends("a cut of the state", node.freeze()).await {
                    let mut bytes = Vec::new();
                    frozen.frozen.write(&mut bytes).expect("written");
                }
            }
            2 => {
                let to = draw.one_in(2).then(|| 1 + draw.below(site.count()));
                // Whether it succeeds depends on the other tasks.
                let _ = ends("a transfer", node.transfer_leadership(to)).await;
            }
            3 => {
                let credentials = site.places.certs.credentials(node.id()).expect("credentials");
                // A reload fails only at a node that has stopped.
                let _ = node.reload_credentials(credentials);
            }
            4 => {
                let status = node.status();
                assert_eq!(status.failure, None);
            }
            _ => {
                let mut views = node.watch_status();
                drop(node);
                let timeout = draw.time(Duration::from_millis(50));
                let _ = tokio::time::timeout(timeout, views.changed()).await;
            }
        }
        tokio::time::sleep(draw.time(Duration::from_millis(100))).await;
    }
}

/// Stops nodes, one at a time, in every way, and opens their directories again.
pub(crate) async fn restart(site: Arc<Site>, mut draw: Draw) {
    loop {
        // Nodes that are stopped before they elect a leader would race with nothing.
        let wanted = site.acknowledged() + 10 + draw.below(100);
        while site.acknowledged() < wanted {
            if site.is_over() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let id = 1 + draw.below(site.count());
        let node = site.put(id, None).expect("only this task takes nodes out");
        let node = match draw.below(4) {
            0 => {
                // Other tasks may still hold it: it closes with the last of them.
                drop(node);
                site.open_soon(id).await
            }
            1 => {
                drop(node);
                let timeout = draw.time(Duration::from_millis(40));
                // A start that is given up must leave the directory free.
                drop(tokio::time::timeout(timeout, site.open(id)).await);
                site.open_soon(id).await
            }
            _ => {
                ends("a shutdown", node.shutdown()).await;
                if draw.one_in(2) {
                    drop(node);
                }
                tokio::time::sleep(draw.time(Duration::from_millis(300))).await;
                let node = site.open(id).await;
                node.expect("the directory is free after a shutdown")
            }
        };
        site.put(id, Some(node));
    }
}
