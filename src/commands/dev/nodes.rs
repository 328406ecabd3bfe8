//! The processes that `dev` has started.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};

use super::folder::Folder;
use crate::commands::client::read;
use crate::commands::output::note;
use crate::grpc::{EdgeIdentity, connect};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::{Role, StatusRequest, StatusResponse};
use crate::server::failure::{Context, Failure};

const POLL: Duration = Duration::from_millis(50);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time `dev` says what it waits for. It does not give up, since a node may have a long log to apply.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long the slowest node may take to apply an input.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(30);
/// How much of the end of a node's log is searched for its error.
const TAIL_BYTES: u64 = 16 << 10;
/// How many lines are shown of a node that has ended without an error of the library.
const TAIL_LINES: usize = 5;

/// The nodes that have not ended yet. Dropping them kills them.
#[derive(Default)]
pub(super) struct Nodes(Vec<Node>);

pub(super) struct Node {
    pub(super) id: u64,
    pub(super) endpoint: String,
    pub(super) metrics: Option<String>,
    pub(super) log: PathBuf,
    /// The size of the log before this process wrote to it.
    log_start: u64,
    process: Child,
}

impl Nodes {
    /// Starts a node with `program`, which lacks only its command. `filter` is the value of `--log`.
    pub(super) async fn start(
        &mut self,
        mut program: Command,
        folder: &Folder,
        id: u64,
        filter: Option<&str>,
    ) -> Result<(), Failure> {
        let what = format!("node {id} cannot start");
        let endpoint = folder.endpoint(id).context(&what)?;
        // The answers of that process would pass for those of this node, and the printed commands would write to it.
        if status(&endpoint, &folder.operator()?).await.is_ok() {
            let secret = if endpoint.starts_with("https:") { " with this directory's secret" } else { "" };
            return Err(Failure::new(format!(
                "{what}: another process{secret} serves at {endpoint}, perhaps from a copy"
            )));
        }

        let metrics = folder.metrics(id)?;
        let log = folder.log(id);
        let output = File::options().create(true).append(true).open(&log).context(log.display())?;
        let log_start = output.metadata()?.len();

        program.args(["dev", "--dir"]).arg(folder.short_path()).args(["--node", &id.to_string()]);
        program.envs(filter.map(|filter| ("CONVEYOR_RAFT_LOG", filter)));
        program.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        // Ctrl-C must reach only `dev`, which would otherwise take the end of a node for a failure.
        let process = program.process_group(0).spawn().context(what)?;
        self.0.push(Node { id, endpoint, metrics, log, log_start, process });
        Ok(())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Node> {
        self.0.iter()
    }

    /// Waits until every node answers and every member follows one leader, and returns that leader.
    pub(super) async fn wait_until_serving(&mut self, operator: &EdgeIdentity) -> Result<u64, Failure> {
        let mut report_at = Some(Instant::now() + PATIENCE);
        loop {
            let answers = join_all(self.iter().map(|node| node.status(operator))).await;
            if let Some((node, exit)) = self.take_ended() {
                return Err(Failure::new(format!("node {} cannot start: {}", node.id, node.error(exit))));
            }

            match answers.into_iter().collect::<Result<Vec<_>, _>>().and_then(|all| Ok(common_leader(&all)?.node_id)) {
                Ok(leader) => return Ok(leader),
                Err(why) if report_at.take_if(|due| *due < Instant::now()).is_some() => note!("still waiting: {why}"),
                Err(_) => {}
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until all members that run have applied the leader's whole log, and returns their statuses.
    pub(super) async fn wait_until_level(&mut self, operator: &EdgeIdentity) -> Result<Vec<StatusResponse>, Failure> {
        let give_up = Instant::now() + LEVEL_TIMEOUT;
        loop {
            let running = self.0.iter_mut().filter_map(|node| node.exit().is_none().then_some(&*node));
            let answers = join_all(running.map(|node| node.status(operator))).await;
            let level = answers.into_iter().collect::<Result<Vec<_>, _>>().and_then(|all| level_members(&all));
            if level.is_ok() || Instant::now() > give_up {
                return level.context(format!("the nodes have not reached one index in {} s", LEVEL_TIMEOUT.as_secs()));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until a node ends, and returns its id and the reason.
    pub(super) async fn next_end(&mut self) -> (u64, String) {
        loop {
            match self.take_ended() {
                Some((node, exit)) if exit.code().is_some_and(|code| code != 0) => return (node.id, node.error(exit)),
                Some((node, exit)) => return (node.id, exit.to_string()),
                None => tokio::time::sleep(POLL).await,
            }
        }
    }

    /// Stops all nodes at once; one by one, the others would hold elections.
    pub(super) async fn stop(&mut self) {
        for node in self.iter() {
            let _ = kill_process(Pid::from_child(&node.process), Signal::TERM);
        }
        while !self.0.is_empty() {
            self.next_end().await;
        }
    }

    fn take_ended(&mut self) -> Option<(Node, ExitStatus)> {
        let mut nodes = self.0.iter_mut().enumerate();
        let (position, exit) = nodes.find_map(|(position, node)| Some((position, node.exit()?)))?;
        Some((self.0.remove(position), exit))
    }
}

impl Node {
    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    fn exit(&mut self) -> Option<ExitStatus> {
        // In a host that ignores SIGCHLD, the system discards the status of a process that has ended.
        self.process.try_wait().unwrap_or(Some(ExitStatus::default()))
    }

    async fn status(&self, operator: &EdgeIdentity) -> Result<StatusResponse, Failure> {
        status(&self.endpoint, operator).await.context(format!("node {}", self.id))
    }

    /// The error with which the node has ended, or else its last words.
    fn error(&self, exit: ExitStatus) -> String {
        let tail = self.tail().unwrap_or_default();
        let lines = Vec::from_iter(tail.lines());
        match lines.iter().rev().find_map(|line| line.strip_prefix("error: ")) {
            Some(error) => error.to_owned(),
            None if lines.is_empty() => exit.to_string(),
            None => format!("{exit}, after: {}", lines[lines.len().saturating_sub(TAIL_LINES)..].join(" ")),
        }
    }

    fn tail(&self) -> io::Result<String> {
        let mut log = File::open(&self.log)?;
        let start = log.metadata()?.len().saturating_sub(TAIL_BYTES).max(self.log_start);
        log.seek(SeekFrom::Start(start))?;

        let mut tail = Vec::new();
        log.read_to_end(&mut tail)?;
        Ok(String::from_utf8_lossy(&tail).into_owned())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Neither call does anything to a process that has been waited for.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

async fn status(endpoint: &str, operator: &EdgeIdentity) -> Result<StatusResponse, Failure> {
    let ask = async {
        let channel = connect(endpoint, Some(operator)).await?;
        read(ClusterClient::new(channel).status(StatusRequest {}).await)
    };
    tokio::time::timeout(STATUS_TIMEOUT, ask).await.unwrap_or_else(|_| Err(Failure::new("it does not answer in time")))
}

/// The leader that all members follow. A node that was removed in an earlier run follows none.
fn common_leader(all: &[StatusResponse]) -> Result<&StatusResponse, Failure> {
    let Some(leader) = all.iter().filter(|status| status.role() == Role::Leader).max_by_key(|status| status.term)
    else {
        let advice = all.iter().find_map(|status| status.failure.as_ref().or(status.advice.as_ref()));
        return Err(Failure::new(advice.map_or("no node leads".to_owned(), |why| format!("no node leads: {why}"))));
    };

    match members(all, leader).find(|status| status.leader_id != leader.node_id || status.stopping) {
        Some(status) => Err(Failure::new(format!("node {} does not follow node {}", status.node_id, leader.node_id))),
        None => Ok(leader),
    }
}

/// The members, if each has applied the leader's whole log and knows its digest.
fn level_members(all: &[StatusResponse]) -> Result<Vec<StatusResponse>, Failure> {
    let leader = common_leader(all)?;
    match members(all, leader).find(|status| status.applied_index != leader.last_index || status.digest.is_empty()) {
        Some(status) => Err(Failure::new(format!("node {} is at index {}", status.node_id, status.applied_index))),
        None => Ok(members(all, leader).cloned().collect()),
    }
}

fn members<'a>(all: &'a [StatusResponse], leader: &'a StatusResponse) -> impl Iterator<Item = &'a StatusResponse> {
    let is_member = move |id| id == leader.node_id || leader.peers.iter().any(|peer| peer.node_id == id);
    all.iter().filter(move |status| is_member(status.node_id))
}
