//! Writes what a release stores: the directories of a cluster, backups, and its answers to commands.
//!
//! `make` builds this as an example of that release, so it uses no more than the release's public API.

use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use conveyor_raft::backup::Compression;
use conveyor_raft::grpc::BackupOptions;
use conveyor_raft::quic::certs;
use conveyor_raft::router::{RouterResponse, json};
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::ApplyContext;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{
    BackupServiceImpl, Change, ChangeOptions, Cluster, InSession, ProposeError, ProposeOptions, RaftConfig, RaftNode,
    RouterCommand, RouterStateMachine, SessionRefusal, StateMachine,
};

type Done<T = ()> = Result<T, Box<dyn Error>>;

fn main() -> Done {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["answers", commands] => {
            print!("{}", answers(&fs::read_to_string(commands)?)?);
            Ok(())
        }
        ["cluster", commands, dir] => {
            let commands = fs::read_to_string(commands)?;
            tokio::runtime::Runtime::new()?.block_on(cluster(&commands, Path::new(dir)))
        }
        _ => Err("answers COMMANDS, or cluster COMMANDS DIR".into()),
    }
}

/// One line for each command: index, term, log time, the command's bytes, the bytes of its answer, and the digest
/// after it.
fn answers(commands: &str) -> Done<String> {
    let mut out = String::new();
    let (mut machine, mut at) = (RouterStateMachine::new(), context());
    for line in commands.lines().filter(|line| !line.starts_with('#')) {
        if line == "new" {
            (machine, at) = (RouterStateMachine::new(), context());
            out.push_str("new\n");
            continue;
        }
        let (time_ms, what) = line.split_once(' ').ok_or("no time")?;
        at.time_us = time_ms.parse::<u64>()? * 1000;
        let command = match what {
            "leader" => {
                (at.index, at.term) = (at.index + 1, at.term + 1);
                machine.begin_term(&at);
                let digest = machine.digest();
                writeln!(out, "{} {} {} leader - {digest:032x}", at.index, at.term, at.time_us)?;
                continue;
            }
            "due" => machine.due(at.time_us),
            command => json::parse_line(command)?.map(|line| line.command),
        };
        let Some(command) = command else { continue };
        at.index += 1;
        let mut payload = Vec::new();
        RouterStateMachine::encode(&command, &mut payload)?;
        let answer = machine.apply(&at, RouterStateMachine::decode(&payload)?);
        let answer = RouterStateMachine::encode_response(&answer).ok_or("an answer without bytes")?;
        let (payload, digest) = (STANDARD.encode(payload), machine.digest());
        write!(out, "{} {} {} {payload} ", at.index, at.term, at.time_us)?;
        writeln!(out, "{} {digest:032x}", STANDARD.encode(answer))?;
    }
    Ok(out)
}

fn context() -> ApplyContext {
    ApplyContext { index: 0, term: 1, time_us: 0 }
}

/// Leaves the directories `killed` of a leader that was killed while commands came, and `stopped` of a follower
/// that began with the leader's snapshot; backups; and `sessions` with what clients may send again.
async fn cluster(commands: &str, dir: &Path) -> Done {
    let certs = certs::generate("released", &[1, 2], &[])?;
    let single = || {
        let credentials = certs.credentials(1);
        credentials.map(|credentials| Cluster::single(dir.join("killed"), credentials))
    };
    // Two terms.
    let leader = start(1, single()?).await?;
    elected(&leader).await;
    propose_all(&leader, commands.lines().take(400)).await?;
    leader.shutdown().await;
    let leader = start(1, single()?).await?;
    elected(&leader).await;

    let clients = sessions(&leader).await?;
    // The last section uses the newest feature level. Its records go into the snapshot, and its commands into the log.
    let newest = commands.rsplit("new\n").next().unwrap_or_default();
    propose_all(&leader, newest.lines()).await?;
    fill(&leader).await?;
    leader.take_snapshot(Duration::from_secs(30)).await?;
    let joins = Cluster::joining(
        dir.join("stopped"),
        certs.credentials(2)?,
        "127.0.0.1:0".parse()?,
        [(1, leader.peer_address().to_string())],
    );
    let follower = start(2, joins).await?;
    changed(&leader, &follower).await?;
    for number in 0..40 {
        leader.propose(service(&format!("after-{number}"))).await?;
    }
    propose_all(&leader, newest.lines()).await?;
    // Behind the snapshot, too, the log goes on in another segment.
    fill(&leader).await?;
    back_up(&leader, dir).await?;
    follower.wait_applied(leader.applied_index(), Duration::from_secs(30)).await?;
    follower.shutdown().await;
    // A node that goes on with this directory looks for no other.
    leader.change_members(vec![Change::Remove(2)], ChangeOptions::default()).await?;

    let mut said = String::new();
    for (at, command) in clients {
        let again = leader.propose_in(at, command.clone(), ProposeOptions::default()).await;
        let command = serde_json::to_string(&command)?;
        writeln!(said, "{} {} {} {} {command}", at.session, at.seq, at.floor, fate(&again))?;
    }
    fs::write(dir.join("sessions"), said)?;
    let under_way: Vec<_> =
        (0..200).map(|number| leader.submit(service(&format!("lost-{number}")), ProposeOptions::default())).collect();
    // Some are committed by now, others are not.
    leader.wait_applied(leader.applied_index() + 20, Duration::from_secs(30)).await?;
    drop(under_way);
    std::process::abort()
}

async fn propose_all(leader: &RaftNode, lines: impl Iterator<Item = &str>) -> Done {
    for (_, command) in lines.filter_map(|line| line.split_once(' ')) {
        if let Ok(Some(line)) = json::parse_line(command) {
            leader.propose(line.command).await?;
        }
    }
    Ok(())
}

async fn start(id: u64, cluster: Cluster) -> Done<RaftNode> {
    let config = RaftConfig { node_id: id, ..RaftConfig::default() };
    let log =
        LogOptions { segment_bytes: 8 << 20, pool_segments: 0, allow_unsupported_fs: true, ..LogOptions::default() };
    let snapshots = SnapshotOptions { keep_tail_entries: 10, keep_for_peers_entries: 10, ..SnapshotOptions::default() };
    let node = RaftNode::builder(config).log(log).snapshots(snapshots);
    Ok(node.start(RouterStateMachine::new(), cluster).await?)
}

async fn elected(node: &RaftNode) {
    while !node.is_leader() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn service(id: &str) -> RouterCommand {
    RouterCommand::register_service(id, "transform", "10.0.1.5:8081")
}

/// More than a segment holds, and little of it in the state.
async fn fill(leader: &RaftNode) -> Done {
    for number in 0..10 {
        let pipeline_id = format!("large-{number}");
        let create = RouterCommand::CreatePipeline {
            pipeline_id: pipeline_id.clone(),
            name: String::new(),
            config: vec![0; 1 << 20],
        };
        leader.propose(create).await?;
        leader.propose(RouterCommand::DeletePipeline { pipeline_id }).await?;
    }
    Ok(())
}

/// Makes the follower a voter, so that the log has joint configurations, and then a learner again: the leader alone
/// is a majority.
async fn changed(leader: &RaftNode, follower: &RaftNode) -> Done {
    let new = loop {
        match leader.waiting_nodes().pop() {
            Some(new) => break new,
            None => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    let options = ChangeOptions::default();
    leader.change_members(vec![Change::AddVoter(new)], options).await?;
    let votes = |node: &RaftNode| {
        let members = node.committed_membership();
        members.is_some_and(|(_, all)| all.incoming.len() == 2 && all.outgoing.is_empty())
    };
    while !votes(leader) || !votes(follower) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    leader.change_members(vec![Change::Demote(2)], options).await?;
    Ok(())
}

/// Sessions in every state that one can be in, with commands that their clients may send again.
async fn sessions(leader: &RaftNode) -> Done<Vec<(InSession, RouterCommand)>> {
    let options = ProposeOptions::default();
    let open = leader.open_session(options).await?;
    let closed = leader.open_session(options).await?;
    let raised = leader.open_session(options).await?;
    let at = |session, seq, floor| InSession { session, seq, floor };
    let refused = || RouterCommand::deregister_service("nowhere");
    // More answers than a session keeps.
    let many = (1..=200).map(|seq| (at(open, seq, 1), service(&format!("session-{seq:03}"))));
    let mut sent: Vec<_> = many.collect();
    sent.extend([
        (at(open, 201, 1), refused()),
        (at(closed, 1, 1), refused()),
        (at(raised, 1, 1), refused()),
        (at(raised, 2, 2), refused()),
    ]);
    for (at, command) in &sent {
        leader.propose_in(*at, command.clone(), options).await?;
    }
    leader.close_session(closed, options).await?;
    sent.retain(|(at, _)| at.session != open || [1, 2, 200, 201].contains(&at.seq));
    sent.push((at(open, WIDEST_WINDOW + 1, 1), service("ahead")));
    Ok(sent)
}

/// How far the numbers of a session may be above its floor at any feature level.
pub(crate) const WIDEST_WINDOW: u64 = 16_384;

/// What became of a command, in one word.
pub(crate) fn fate(result: &Result<RouterResponse, ProposeError>) -> String {
    match result {
        Ok(response) => serde_json::to_string(response).expect("it has a JSON form"),
        Err(ProposeError::Session(SessionRefusal::Expired)) => "expired".to_owned(),
        Err(ProposeError::Session(SessionRefusal::Stale { floor })) => format!("stale:{floor}"),
        Err(ProposeError::Session(SessionRefusal::TooFarAhead { floor, window })) => {
            format!("ahead:{floor}:{window}")
        }
        Err(ProposeError::AnswerNotKept) => "not-kept".to_owned(),
        Err(other) => panic!("{other}"),
    }
}

async fn back_up(leader: &RaftNode, dir: &Path) -> Done {
    let backups = BackupServiceImpl::new(leader.clone(), BackupOptions::new(dir.join("backups")))?;
    for (id, how) in [("plain", Compression::None), ("gzip", Compression::Gzip), ("zstd", Compression::Zstd)] {
        backups.create(Some(id.parse()?), how).await?;
    }
    Ok(())
}
