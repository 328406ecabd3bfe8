//! Keeps a lone founder that has lost its data directory from serving a second cluster beside its first.
//!
//! The members of the first cluster keep dialling the founder's old incarnation, and their hellos show that its id is
//! taken. A founder that peers can reach waits for such a [`Claim`] before it founds, and fails if one comes later. The
//! verdict is kept in a file, so that a restart does not serve until the peers have dialled again.

use std::io;
use std::time::{Duration, Instant};

use crate::config::Cluster;
use crate::core::{Configuration, Recovered};
use crate::error::StartError;
use crate::quic::{Claim, TransportObserver};
use crate::types::{Incarnation, NodeId, ReplicaId};
use crate::wal::Files;

/// The file that marks the directory of a node whose id belongs to another cluster.
pub(super) const STRAY: &str = "STRAY";
/// The file that marks a cluster which an operator made from saved state. It is meant to replace any other.
pub(crate) const RECOVERED: &str = "RECOVERED";
/// The longest time without a packet from a peer that dials: the end of one attempt, and the pause after it.
const LISTEN: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(10);

/// Whether this replica has founded a cluster that has never grown. Any other cluster may be the real one.
pub(crate) fn is_lone_founder(
    me: ReplicaId,
    genesis: Incarnation,
    members: &Configuration,
) -> bool {
    let mut voters = members.incoming.iter().chain(&members.outgoing);
    genesis == me.incarnation && members.tombstones.is_empty() && voters.all(|it| it.replica == me)
}

pub(crate) fn has_mark(files: &impl Files, name: &str) -> io::Result<bool> {
    Ok(files.list()?.iter().any(|it| it == name))
}

/// Creates a mark. Only its name counts, and the text is for operators.
pub(crate) fn mark(files: &impl Files, name: &str, text: &str) -> io::Result<()> {
    files.write(name, 0, format!("{text}\n").as_bytes())?;
    files.sync(name)?;
    files.sync_dir()
}

/// Marks the directory as stray, and returns what to tell the operator.
pub(crate) fn give_way(files: &impl Files, node: NodeId, claim: Claim) -> String {
    let Claim { by, genesis } = claim;
    let evidence = format!("node {by} knows it as a member of the cluster founded by {genesis}");
    let text = cure(files, node, &evidence);
    if let Err(error) = mark(files, STRAY, &text) {
        tracing::error!(node, %error, "cannot write the file {STRAY}, so do not restart this node as it is");
    }
    text
}

fn cure(files: &impl Files, node: NodeId, evidence: &str) -> String {
    format!(
        "node {node} belongs to a cluster that this data directory is no part of ({evidence}), so it takes no \
         commands; nothing was deleted. Restore its old directory, or move {} aside, start the node with `join = true` \
         and the members in `list` instead of `single` (`Cluster::joining`), and run `conveyor-raft members replace \
         {node}` at a member. To give up that cluster instead, stop its members and delete the file {STRAY} here",
        files.place()
    )
}

/// Refuses the start of a lone founder whose id belongs to another cluster. Blocks while it listens for peers.
pub(super) fn check_start(
    cluster: &Cluster,
    me: ReplicaId,
    recovered: &Recovered,
    files: &impl Files,
    transport: Option<&TransportObserver>,
) -> Result<(), StartError> {
    let founds = cluster.single && recovered.genesis.is_none();
    if !founds && recovered.genesis != me.incarnation {
        return Ok(());
    }
    let unreadable = |error| StartError::Storage(format!("cannot list {}: {error}", files.place()));
    if has_mark(files, STRAY).map_err(unreadable)? {
        let text = cure(files, me.node, "a peer showed that before this start");
        return Err(StartError::Storage(text));
    }
    // No peer knows a port that the system has just chosen.
    let Some(transport) = transport.filter(|_| founds && cluster.listen.port() != 0) else {
        return Ok(());
    };
    let node = me.node;
    tracing::info!(
        node,
        "listening for {LISTEN:?} for members of an existing cluster before founding one"
    );
    let begun = Instant::now();
    while begun.elapsed() < LISTEN {
        std::thread::sleep(POLL);
        if let Some(claim) = transport.take_claim() {
            return Err(StartError::Storage(give_way(files, node, claim)));
        }
    }
    Ok(())
}
