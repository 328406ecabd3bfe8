//! A cluster of one behind a client edge with TLS, and callers of it.

pub(crate) mod backups;
#[cfg(feature = "testing")]
pub(crate) mod counting;
pub(crate) mod dynamic;
pub(crate) mod failing_nodes;
pub(crate) mod long_calls;
pub(crate) mod reflection;
pub(crate) mod scripted;
pub(crate) mod streams;
pub(crate) mod tls_client;

use std::time::{Duration, Instant};

use conveyor_raft::grpc::{BackupOptions, Edge, EdgeBuilder, EdgeIdentity, EdgeOptions, EdgeSecurity, connect};
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{ProposeRequest, ProposeResponse};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::quic::certs::{GeneratedCerts, PemPair, generate};
use conveyor_raft::router::LocalService;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Cluster, RaftNode, RouterCommand, RouterStateMachine};
use tokio::net::TcpListener;
use tonic::Status;
use tonic::transport::Channel;

use crate::common::clusters::{folder, patient, until};
use crate::common::rest::{CONNECTIONS, Rest, at_rest};

/// Budgets that vanish with the edge, and a leak with them: they are checked before it closes.
const OF_THE_EDGE: [&str; 1] = ["uploads that come in"];

pub(crate) struct One {
    _rest: Rest,
    pub(crate) node: RaftNode,
    pub(crate) edge: Edge,
    pub(crate) certs: GeneratedCerts,
    pub(crate) dir: tempfile::TempDir,
}

pub(crate) fn certificates() -> GeneratedCerts {
    generate("test", &[1], &[]).expect("certificates")
}

/// `pair` with the client CA of `certs`.
pub(crate) fn identity(certs: &GeneratedCerts, pair: &PemPair) -> EdgeIdentity {
    let ca = &certs.ca;
    EdgeIdentity::from_pem(&ca.client_ca().cert, &pair.cert, &pair.key, ca.client_crl()).expect("identity")
}

pub(crate) async fn single_node(certs: &GeneratedCerts, dir: &tempfile::TempDir) -> RaftNode {
    let log = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
    let cluster = Cluster::single(dir.path().join("data"), certs.credentials(1).expect("node 1"));
    // Even a sole voter steps down if a busy machine holds it up for an election timeout.
    let node = RaftNode::builder(patient(1)).log(log).start(RouterStateMachine::new(), cluster).await.expect("node");
    let give_up = Instant::now() + Duration::from_secs(20);
    while node.applied().id.term == 0 || !node.is_leader() {
        assert!(Instant::now() < give_up, "no leader: {:?}", node.status());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    node
}

impl One {
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub(crate) async fn start_with(change: impl FnOnce(&mut EdgeOptions)) -> Self {
        let certs = certificates();
        let dir = folder();
        let node = single_node(&certs, &dir).await;
        Self::over(node, certs, dir, change).await
    }

    /// An edge over this node, whose directory is in `dir`.
    pub(crate) async fn over(
        node: RaftNode,
        certs: GeneratedCerts,
        dir: tempfile::TempDir,
        change: impl FnOnce(&mut EdgeOptions),
    ) -> Self {
        let server = identity(&certs, &certs.nodes[0].edge);
        let mut options = EdgeOptions::new(EdgeSecurity::Tls(server));
        options.backup = Some(BackupOptions::new(dir.path().join("backups")));
        change(&mut options);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
        let edge = EdgeBuilder::new(options).serve(node.clone(), listener).expect("edge");
        let mut rest = Rest::of(&node);
        // A client that does not close it keeps its connection.
        rest.but(&[CONNECTIONS]);
        Self { _rest: rest, node, edge, certs, dir }
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("https://{}", self.edge.address())
    }

    pub(crate) async fn channel(&self, role: ClientRole) -> Channel {
        let pair = self.certs.ca.issue_client(role, "caller").expect("client");
        let identity = identity(&self.certs, &pair);
        connect(&self.endpoint(), Some(&identity)).await.expect("channel")
    }

    pub(crate) async fn router(&self, role: ClientRole) -> RouterClient<Channel> {
        RouterClient::new(self.channel(role).await)
    }

    /// The names of the files in its backup directory, sorted.
    pub(crate) fn backups(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir.path().join("backups")).expect("directory");
        let names = entries.map(|entry| entry.expect("entry").file_name().into_string());
        let mut names: Vec<_> = names
            .map(|name| {
                let mut name = name.expect("UTF-8");
                // The name of an incomplete file has a random part.
                if let Some(at) = name.find('~') {
                    name.replace_range(at..=at + 16, "");
                }
                name
            })
            .collect();
        names.sort();
        names
    }

    pub(crate) async fn stop(self) {
        let in_use = self.node.in_use();
        for budget in OF_THE_EDGE {
            let is_free = |(what, used): &(&str, usize)| *what != budget || *used == 0;
            until(&format!("{budget}: 0"), || in_use().iter().all(is_free)).await;
        }
        self.edge.shutdown().await;
        // One that has failed keeps what it had, for its operator to see.
        if self.node.status().failure.is_none() {
            at_rest(&self.node, &[CONNECTIONS]).await;
        }
        self.node.shutdown().await;
    }
}

pub(crate) async fn propose(
    router: &mut RouterClient<Channel>,
    command: RouterCommand,
) -> Result<ProposeResponse, Status> {
    let request = ProposeRequest { command: Some(command.into()), ..ProposeRequest::default() };
    Ok(router.propose(request).await?.into_inner())
}

pub(crate) fn sidecar(id: &str) -> RouterCommand {
    RouterCommand::register_sidecar(id, "10.0.1.5:50053", Vec::<LocalService>::new())
}

/// Waits until the members are changed no more, which they are at first: each says where it is found.
pub(crate) async fn settled(node: &RaftNode) {
    let give_up = Instant::now() + Duration::from_secs(20);
    while node.membership().is_none() || node.membership() != node.committed_membership() {
        assert!(Instant::now() < give_up, "{:?}", node.membership());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The node's answer to a call that runs into its `timeout`. The node answers 50 ms before tonic's own timer cancels
/// the call, which a busy machine can miss. Tonic prefers an answer that has arrived, so the call is polled late.
pub(crate) async fn answer_at<T>(timeout: Duration, call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    if let Ok(early) = tokio::time::timeout(timeout / 4, &mut call).await {
        return early;
    }
    tokio::time::sleep(timeout * 3 / 4 + Duration::from_millis(700)).await;
    call.await
}
