//! Keeps a lone founder that has lost its data directory from serving a second cluster beside its first.
//!
//! The members of the first cluster keep dialling the founder's old incarnation, and their hellos show that its id is
//! taken. A founder that peers can reach waits for such a [`Claim`] before it founds, and fails if one comes later. The
//! verdict is kept in a file, so that a restart does not serve until the peers have dialled again.

use std::io;
use std::time::{Duration, Instant};

use crate::config::Cluster;
use crate::core::{Configuration, RaftCore, Recovered};
use crate::error::StartError;
use crate::quic::{Claim, TransportObserver};
use crate::types::{HardState, Incarnation, LogId, NodeId, ReplicaId, Term};
use crate::wal::Files;

/// The file that marks the directory of a node whose id belongs to another cluster.
pub(crate) const STRAY: &str = "STRAY";
/// The file that marks a cluster which an operator made from saved state. It is meant to replace any other.
pub(crate) const RECOVERED: &str = "RECOVERED";
/// The file that marks a restored log in the place of a blank one, until a start has found the store beside it empty.
pub(crate) const CHECK_STORE: &str = "CHECK-STORE";
/// The longest time without a packet from a peer that dials: the end of one attempt, and the pause after it.
const LISTEN: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(10);

/// Whether this replica has founded a cluster that has never grown. Any other cluster may be the real one.
fn is_lone_founder(me: ReplicaId, genesis: Incarnation, members: &Configuration) -> bool {
    let mut voters = members.incoming.iter().chain(&members.outgoing);
    genesis == me.incarnation && members.tombstones.is_empty() && voters.all(|voter| voter.replica == me)
}

/// Raises the term of a replica that is about to start, so that it leads in a term above `seen`.
pub(super) fn raise_term(cluster: &Cluster, me: ReplicaId, recovered: &mut Recovered, seen: Term) {
    let members = recovered.configurations.last();
    // A node that joins gets its term from the leader.
    if recovered.hard_state.term > seen || (members.is_none() && cluster.joins) {
        return;
    }
    // The new term is not durable before the node campaigns. That is safe only if no other node can lead meanwhile.
    if !members.is_some_and(|(_, members)| is_lone_founder(me, recovered.genesis, members)) {
        return tracing::warn!(
            node = me.node,
            term = recovered.hard_state.term,
            "start_above_term = {seen} has no effect: it is for the first node of a restored, recovered or seeded \
             cluster, before that has other voters"
        );
    }
    // Of the seeded nodes of a founding list, the core lets only the lowest lead. It knows them by their first term.
    let is_seeded = recovered.last == LogId::new(1, 1) && recovered.hard_state.term == 1;
    if is_seeded && !cluster.joins && cluster.members.iter().any(|member| member.node < me.node) {
        return;
    }

    if recovered.hard_state.term < seen {
        recovered.hard_state = HardState { term: seen, voted_for: ReplicaId::default() };
    }
}

/// Whether a running node has to [give way](give_way) to a claim.
/// If its directory cannot be listed now, the peer's next hello decides.
pub(crate) fn yields_to_claims(core: &RaftCore, files: &impl Files) -> bool {
    let members = core.configuration();
    !core.failed()
        && members.is_some_and(|members| is_lone_founder(core.me(), core.genesis(), members))
        && has_mark(files, RECOVERED).is_ok_and(|recovered| !recovered)
}

pub(crate) fn has_mark(files: &impl Files, name: &str) -> io::Result<bool> {
    Ok(files.list()?.iter().any(|file| file == name))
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
         and the members in `list` instead of `single` (`Cluster::joining`), and run `members replace \
         {node}` at a member. To give up that cluster instead, stop its members and delete the file {STRAY} here",
        files.place()
    )
}

/// Refuses the start of a lone founder whose id belongs to another cluster. Blocks while it listens for peers.
pub(super) fn check_founder(
    cluster: &Cluster,
    me: ReplicaId,
    genesis: Incarnation,
    files: &impl Files,
    listen: impl FnOnce(Duration) -> Option<Claim>,
) -> Result<(), StartError> {
    let founds = cluster.single && genesis.is_none();
    if !founds && genesis != me.incarnation {
        return Ok(());
    }

    let unreadable = |error| StartError::Storage(format!("cannot list {}: {error}", files.place()));
    if has_mark(files, STRAY).map_err(unreadable)? {
        let text = cure(files, me.node, "a peer showed that before this start");
        return Err(StartError::Storage(text));
    }

    // No peer knows a port that the system has just chosen.
    if founds
        && cluster.listen.port() != 0
        && let Some(claim) = listen(LISTEN)
    {
        return Err(StartError::Storage(give_way(files, me.node, claim)));
    }
    Ok(())
}

pub(super) fn wait_for_claim(transport: &TransportObserver, node: NodeId, time: Duration) -> Option<Claim> {
    tracing::info!(node, "listening for {time:?} for members of an existing cluster before founding one");
    let begun = Instant::now();
    while begun.elapsed() < time {
        std::thread::sleep(POLL);
        if let Some(claim) = transport.take_claim() {
            return Some(claim);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::core::{Input, MemberInfo, Settings};
    use crate::pki::certs;
    use crate::wal::{DirReader, MemoryDisk};

    const BLANK: Incarnation = Incarnation([0; 16]);
    const OWN: Incarnation = Incarnation([1; 16]);
    const OTHER: Incarnation = Incarnation([2; 16]);
    const CLAIM: Claim = Claim { by: 2, genesis: OTHER };

    fn member(node: NodeId) -> MemberInfo {
        MemberInfo { replica: ReplicaId::new(node, OWN), ..MemberInfo::default() }
    }

    /// Node 1, which is the only member until `edit`.
    fn running(genesis: Incarnation, edit: fn(&mut Configuration)) -> RaftCore {
        let mut members = Configuration::default();
        members.incoming.push(member(1));
        edit(&mut members);
        let recovered = Recovered { genesis, configurations: vec![(1, Arc::new(members))], ..Recovered::default() };
        RaftCore::new(member(1).replica, Settings::default(), recovered, Default::default(), 0)
    }

    /// Whether node 1 starts, while a peer's claim arrives after the longest pause between its packets.
    fn starts(single: bool, port: u16, genesis: Incarnation, files: &impl Files) -> bool {
        let certs = certs::generate("test", &[1], &[]).expect("certificates");
        let mut cluster = Cluster::single("unused", certs.credentials(1).expect("credentials"));
        cluster.single = single;
        cluster.listen.set_port(port);
        let listen = |time| (time >= Duration::from_secs(3)).then_some(CLAIM);
        check_founder(&cluster, member(1).replica, genesis, files, listen).is_ok()
    }

    #[test]
    fn only_the_founder_of_a_cluster_that_has_never_grown_yields() {
        let yields = |core| yields_to_claims(&core, &MemoryDisk::new());
        assert!(yields(running(OWN, |_| ())));
        assert!(yields(running(OWN, |members| members.learners.push(member(2)))));
        assert!(!yields(running(OTHER, |_| ())));
        assert!(!yields(running(OWN, |members| members.incoming.push(member(2)))));
        assert!(!yields(running(OWN, |members| members.outgoing.push(member(2)))));
        assert!(!yields(running(OWN, |members| members.tombstones.push(member(2).replica))));
    }

    /// With a raised term the core would take the node for the leader of an established cluster.
    #[test]
    fn of_the_seeded_nodes_of_a_founding_list_only_the_lowest_gets_a_higher_term() {
        let certs = certs::generate("test", &[2], &[]).expect("certificates");
        let term_at_start = |list: [NodeId; 2], joins, last: LogId| {
            let credentials = certs.credentials(2).expect("credentials");
            let (listen, list) = (([127, 0, 0, 1], 0).into(), list.map(|id| (id, String::new())));
            let mut cluster = Cluster::new("unused", credentials, listen, list);
            cluster.joins = joins;
            let mut alone = Configuration::default();
            alone.incoming.push(member(2));
            let mut recovered =
                Recovered { genesis: OWN, last, configurations: vec![(1, Arc::new(alone))], ..Recovered::default() };
            recovered.hard_state.term = last.term;
            raise_term(&cluster, member(2).replica, &mut recovered, 700);
            recovered.hard_state.term
        };

        let (seeded, restored) = (LogId::new(1, 1), LogId::new(4, 90));
        assert_eq!(term_at_start([1, 2], false, seeded), 1);
        assert_eq!(term_at_start([2, 3], false, seeded), 700);
        assert_eq!(term_at_start([1, 2], true, seeded), 700);
        assert_eq!(term_at_start([1, 2], false, restored), 700);
    }

    #[test]
    fn a_recovered_or_failed_founder_does_not_yield() {
        let (mut core, recovered) = (running(OWN, |_| ()), MemoryDisk::new());
        mark(&recovered, RECOVERED, "by an operator").expect("written");
        assert!(!yields_to_claims(&core, &recovered.after_power_cut()));
        let reason = "its disk".to_owned();
        core.step(0, Input::Fail { reason }, &mut Vec::new());
        assert!(!yields_to_claims(&core, &MemoryDisk::new()));
    }

    #[test]
    fn a_founder_that_cannot_list_its_directory_neither_yields_nor_starts() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = DirReader::open(dir.path()).expect("it exists");
        dir.close().expect("removed");
        assert!(!yields_to_claims(&running(OWN, |_| ()), &files));
        assert!(!starts(true, 0, OWN, &files));
    }

    #[test]
    fn only_a_node_that_is_about_to_found_alone_on_a_fixed_port_listens() {
        assert!(!starts(true, 7000, BLANK, &MemoryDisk::new()));
        assert!(starts(true, 0, BLANK, &MemoryDisk::new()));
        assert!(starts(true, 7000, OWN, &MemoryDisk::new()));
        assert!(starts(false, 7000, BLANK, &MemoryDisk::new()));
    }

    #[test]
    fn a_stray_stays_refused_after_a_power_cut_unless_it_joins_another_cluster() {
        let disk = MemoryDisk::new();
        assert!(!starts(true, 7000, BLANK, &disk));
        let disk = disk.after_power_cut();
        assert!(disk.size(STRAY).is_ok_and(|size| size > 0));
        for (single, genesis) in [(true, BLANK), (true, OWN), (false, OWN)] {
            assert!(!starts(single, 0, genesis, &disk));
        }
        for (single, genesis) in [(false, BLANK), (false, OTHER), (true, OTHER)] {
            assert!(starts(single, 7000, genesis, &disk));
        }
    }
}
