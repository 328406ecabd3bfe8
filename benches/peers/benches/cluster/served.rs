//! Our cluster as etcd's is run: three `conveyor-raft serve` processes, and clients in this process that make one unary
//! gRPC call for each command.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::proto::{ProposeRequest, ProposeResponse, StatusRequest, StatusResponse};
use tempfile::TempDir;

use crate::closed::Propose;
use crate::common;
use crate::common::load::{FIRST_OFFSET, command, source};
use crate::common::medium::Medium;
use crate::grpc::{Client, TIMEOUT, Process, free_addresses};

/// The program, or why this side is left out.
pub(crate) fn program() -> Result<PathBuf, &'static str> {
    let set = std::env::var_os("PEERS_CONVEYOR").map(std::fs::canonicalize);
    set.and_then(Result::ok)
        .ok_or("needs the program: benches/peers/run builds it, or PEERS_CONVEYOR names it")
}

/// The program in the folder, without the variables that would override its settings.
fn invoke(program: &Path, folder: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(folder).env_clear();
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command
}

fn settings(id: usize, peers: &[SocketAddr], edge: SocketAddr) -> String {
    let member = |(id, address)| format!(r#"{{ id = {id}, addr = "{address}" }}"#);
    let list: Vec<String> = (1..).zip(peers).map(member).collect();
    let (listen, list) = (peers[id - 1], list.join(", "));
    format!(
        r#"node = {{ id = {id}, data_dir = "data-{id}" }}
raft = {{ heartbeat_interval_ms = 100, election_timeout_min_ms = 1000, election_timeout_max_ms = 2000 }}
peers = {{ listen = "{listen}", list = [{list}], cluster = "bench", secret_file = "secret" }}
edge = {{ listen = "{edge}", plaintext = "loopback" }}
"#
    )
}

/// The node's status once it is as wanted.
async fn status_when(url: &str, wanted: impl Fn(&StatusResponse) -> bool) -> StatusResponse {
    let (start, method) = (Instant::now(), "/conveyor.raft.v1.Cluster/Status");
    while start.elapsed() < TIMEOUT {
        if let Ok(client) = Client::connect(url).await
            && let Ok(status) = client.call(method, StatusRequest {}).await
            && wanted(&status)
        {
            return status;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("conveyor-raft at {url} did not reach the expected status within {TIMEOUT:?}");
}

/// The cluster, and the last entry that it answered.
pub(crate) struct Served {
    urls: Vec<String>,
    /// To the leader.
    connections: Vec<Client>,
    /// One for each client.
    sources: Vec<String>,
    next_offset: AtomicU64,
    last: AtomicU64,
    // Processes end before their folder goes.
    _nodes: Vec<Process>,
    _folder: TempDir,
}

impl Served {
    pub(crate) async fn start(program: &Path, medium: &Medium, clients: usize) -> Self {
        let folder = tempfile::tempdir_in(medium.folder()).expect("a folder");
        let invoke = || invoke(program, folder.path());
        let made = invoke()
            .args(["certs", "secret", "--out", "secret"])
            .status();
        assert!(made.expect("conveyor-raft starts").success(), "no secret");
        let (peers, edges) = (common::free_addresses(3), free_addresses(3));
        let start = |(id, edge): (usize, &SocketAddr)| {
            let file = folder.path().join(format!("node-{id}.toml"));
            std::fs::write(&file, settings(id, &peers, *edge)).expect("written");
            let mut serve = invoke();
            serve
                .args(["serve", "--config"])
                .arg(file.file_name().expect("a name"));
            Process(
                serve
                    .stderr(Stdio::null())
                    .spawn()
                    .expect("conveyor-raft starts"),
            )
        };
        let nodes = (1..).zip(&edges).map(start).collect();
        let urls: Vec<String> = edges.iter().map(|it| format!("http://{it}")).collect();
        let leader = status_when(&urls[0], |it| it.leader_id != 0)
            .await
            .leader_id;
        let leader = &urls[leader as usize - 1];
        status_when(leader, |it| it.leader_id == it.node_id).await;
        Self {
            connections: Client::pool(leader).await,
            urls,
            sources: (0..clients).map(source).collect(),
            next_offset: AtomicU64::new(FIRST_OFFSET),
            last: AtomicU64::new(0),
            _nodes: nodes,
            _folder: folder,
        }
    }

    /// Fails unless every node has applied every command that was answered.
    pub(crate) async fn finish(self) {
        let last = self.last.into_inner();
        for url in &self.urls {
            status_when(url, |it| it.applied_index >= last).await;
        }
    }
}

impl Propose for Served {
    async fn propose(&self, client: usize) {
        let offset = self.next_offset.fetch_add(1, Ordering::Relaxed);
        let request = ProposeRequest {
            command: Some(command(self.sources[client].clone(), offset).into()),
            ..ProposeRequest::default()
        };
        let connection = &self.connections[client % self.connections.len()];
        let answer = connection
            .call("/conveyor.raft.v1.Router/Propose", request)
            .await;
        let answer: ProposeResponse =
            answer.expect("the leader keeps leading and takes every command");
        assert!(!answer.unchanged, "{answer:?}");
        self.last.fetch_max(answer.index, Ordering::Relaxed);
    }
}
