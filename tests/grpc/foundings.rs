//! Sessions, long polls and watches whose cluster is replaced by another one at the same endpoint.

use std::assert_matches;
use std::net::UdpSocket;
use std::path::Path;

use conveyor_raft::ReadConsistency::AtLeast;
use conveyor_raft::RouterCommand::Noop;
use conveyor_raft::client::{Client, ClientError, ClientOptions, Session, WatchNews, Watcher};
use conveyor_raft::grpc::{Code, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket, connect, detail};
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    CloseSessionRequest, InSession, KeepAliveRequest, NotLeader, OpenSessionRequest, ProposeBatchRequest,
    ProposeRequest, ProposeStreamRequest, SessionRefused,
};
use conveyor_raft::quic::certs::generate;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Cluster, RaftNode, RouterCommand, RouterStateMachine, StateMachine, WatchOptions};
use tonic::{Request, Status};

use crate::common::clusters::{folder, patient};
use crate::common::rest::watched;
use crate::common::waiting_guard;
use crate::support::scripted::in_time;
use crate::support::{certificates, settled, single_node};

const KEY: &str = "conveyor-raft-founding";

/// Which services an edge has.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Service {
    Router,
    Machine,
}

struct Served {
    node: RaftNode,
    edge: Edge,
}

impl Served {
    fn at(socket: &Path, node: RaftNode, service: Service) -> Self {
        let (node, socket) = (watched(node), UnixSocket::bind(socket).expect("bound"));
        let security = EdgeSecurity::PlainUnix { role: Role::Writer };
        let builder = EdgeBuilder::new(EdgeOptions::new(security));
        let empty = || Ok(RouterStateMachine::new());
        let edge = match service {
            Service::Router => builder.serve(node.clone(), socket),
            Service::Machine => builder.serve_machine(node.clone(), socket, empty, |_, _| Ok(Vec::new())),
        };
        let edge = edge.expect("it serves");
        Self { node, edge }
    }

    fn client(&self) -> Client {
        let options = ClientOptions::new([self.edge.address().to_string()], None);
        Client::new(options).expect("a client")
    }

    /// Makes each call of `session` with this founding.
    async fn calls(&self, session: u64, founding: &str) -> [Result<(), Status>; 5] {
        let channel = connect(&self.edge.address().to_string(), None).await;
        let mut router = RouterClient::new(channel.expect("channel"));
        let (seq, floor, forward) = (1, 1, false);
        let at = Some(InSession { session, seq, floor });
        let one = ProposeRequest { command: Some(Noop.into()), session: at, ..Default::default() };
        let batch = ProposeBatchRequest { commands: vec![Noop.into()], session: at, forward };
        let stream = tokio_stream::empty::<ProposeStreamRequest>();
        let keep = KeepAliveRequest { session, forward };
        let close = CloseSessionRequest { session, forward };
        [
            router.propose(with(founding, one)).await.map(drop),
            router.propose_batch(with(founding, batch)).await.map(drop),
            router.propose_stream(with(founding, stream)).await.map(drop),
            router.keep_alive(with(founding, keep)).await.map(drop),
            router.close_session(with(founding, close)).await.map(drop),
        ]
    }

    async fn stop(self) {
        self.edge.shutdown().await;
        self.node.shutdown().await;
    }
}

fn with<T>(founding: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(KEY, founding.parse().expect("ASCII"));
    request
}

async fn propose(session: &Session, service: Service) -> Result<(), ClientError> {
    match service {
        Service::Router => session.propose(Noop).await.map(drop),
        Service::Machine => {
            let mut noop = Vec::new();
            RouterStateMachine::encode(&Noop, &mut noop).expect("encoded");
            session.propose_bytes(noop, 1).await.map(drop)
        }
    }
}

#[tokio::test]
async fn a_session_outlasts_a_restart_but_is_not_taken_for_one_of_a_new_cluster() {
    let _guard = waiting_guard();
    for service in [Service::Router, Service::Machine] {
        let (certs, first_dir, second_dir) = (certificates(), folder(), folder());
        let socket = first_dir.path().join("edge");
        let start = async |dir| {
            let node = single_node(&certs, dir).await;
            settled(&node).await;
            Served::at(&socket, node, service)
        };
        let first = start(&first_dir).await;
        // The session gets an ID that the second cluster has not used at its start.
        for _ in 0..5 {
            first.node.propose(Noop).await.expect("applied");
        }
        let old = first.client().open_session().await.expect("opened");
        first.stop().await;
        let restarted = start(&first_dir).await;
        propose(&old, service).await.expect("the same cluster");
        restarted.stop().await;

        let second = start(&second_dir).await;
        let mut new = second.client().open_session().await.expect("opened");
        while new.id() < old.id() {
            new = second.client().open_session().await.expect("opened");
        }
        assert_eq!(new.id(), old.id());
        let mut refusals = vec![propose(&old, service).await];
        if service == Service::Router {
            let batch = old.propose_batch(vec![Noop]).await;
            refusals.push(batch.expect("sent").remove(0).map(drop));
        }
        for refusal in refusals {
            let is_over = matches!(refusal, Err(ClientError::SessionOver { .. }));
            assert!(is_over, "{service:?}: {refusal:?}");
        }
        old.close().await.expect("it is over anyway");
        assert_eq!(second.node.applied_index(), new.id());
        propose(&new, service).await.expect("it is untouched");
        second.stop().await;
    }
}

/// Reads at `index` at least, and returns the index of the answer.
async fn poll(client: &Client, service: Service, index: u64) -> Result<u64, ClientError> {
    let at = match service {
        Service::Router => client.get_service("a", AtLeast(index)).await?.at,
        Service::Machine => client.query("", AtLeast(index)).await?.at,
    };
    Ok(at.expect("an index").index)
}

#[tokio::test]
async fn a_long_poll_outlasts_a_restart_but_not_a_new_cluster_without_its_index() {
    let _guard = waiting_guard();
    for service in [Service::Router, Service::Machine] {
        let certs = certificates();
        let first_dir = folder();
        let second_dir = folder();
        let socket = first_dir.path().join("edge");
        let start = async |dir| {
            let node = single_node(&certs, dir).await;
            settled(&node).await;
            Served::at(&socket, node, service)
        };
        let hears_news = async |client: &Client, served: &Served| {
            let next = served.node.applied_index() + 1;
            let news = async {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                served.node.propose(Noop).await.expect("applied");
            };
            let (polled, ()) = tokio::join!(poll(client, service, next), news);
            polled.expect("it waits for the news")
        };
        let first = start(&first_dir).await;
        for _ in 0..20 {
            first.node.propose(Noop).await.expect("applied");
        }
        let client = first.client();
        poll(&client, service, 1).await.expect("read");
        first.stop().await;
        let restarted = start(&first_dir).await;
        let seen = hears_news(&client, &restarted).await;
        restarted.stop().await;

        let second = start(&second_dir).await;
        // The second time stands for another caller of the same client, after the first has started again.
        for _ in 0..2 {
            let refused = poll(&client, service, seen + 1).await;
            assert_matches!(
                &refused, Err(ClientError::Refused(status)) if status.code() == Code::OutOfRange, "{service:?}"
            );
            assert!(poll(&client, service, 1).await.expect("read") < seen);
            hears_news(&client, &second).await;
        }
        second.stop().await;
    }
}

#[tokio::test]
async fn a_call_is_refused_as_expired_only_if_it_names_another_founding() {
    let _guard = waiting_guard();
    let (certs, dir) = (certificates(), folder());
    let node = single_node(&certs, &dir).await;
    let served = Served::at(&dir.path().join("edge"), node, Service::Router);
    let channel = connect(&served.edge.address().to_string(), None).await;
    let mut router = RouterClient::new(channel.expect("channel"));
    let other = "7".repeat(32);
    for names_own in [true, false] {
        let opened = router.open_session(with(&other, OpenSessionRequest::default()));
        let (metadata, opened, _) = opened.await.expect("opened").into_parts();
        for wrong in [&other, "malformed"] {
            for refusal in served.calls(opened.session, wrong).await {
                let refusal = detail::<SessionRefused>(&refusal.expect_err("refused"));
                assert_eq!(refusal.expect("a detail").reason, "Expired");
            }
        }
        let own = metadata.get(KEY).expect("named").to_str().expect("ASCII");
        let founding = if names_own { own } else { "" };
        for outcome in served.calls(opened.session, founding).await {
            outcome.expect("accepted");
        }
    }
    served.stop().await;
}

#[tokio::test]
async fn a_node_that_has_yet_to_join_ends_no_session() {
    let _guard = waiting_guard();
    let (certs, dir) = (generate("test", &[1, 2], &[]).expect("certificates"), folder());
    let socket = dir.path().join("edge");
    let member = Served::at(&socket, single_node(&certs, &dir).await, Service::Router);
    let absent = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let cluster = Cluster::joining(
        dir.path().join("blank"),
        certs.credentials(2).expect("node 2"),
        "127.0.0.1:0".parse().expect("an address"),
        [(1, absent.local_addr().expect("bound").to_string())],
    );
    let log = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
    let blank = RaftNode::builder(patient(2)).log(log);
    let blank = blank.start(RouterStateMachine::new(), cluster).await;
    let other = dir.path().join("other");
    let blank = Served::at(&other, blank.expect("it starts"), Service::Router);
    for refusal in blank.calls(1, &"7".repeat(32)).await {
        assert!(detail::<NotLeader>(&refusal.expect_err("refused")).is_some());
    }
    // The client tries both endpoints in turn while the member's edge is down.
    let endpoints = [&member, &blank].map(|node| node.edge.address().to_string());
    let client = Client::new(ClientOptions::new(endpoints, None)).expect("a client");
    let session = client.open_session().await.expect("opened");
    member.edge.shutdown().await;
    let (outcome, member) = tokio::join!(session.propose(Noop), async {
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        Served::at(&socket, member.node.clone(), Service::Router)
    });
    outcome.expect("applied");
    blank.stop().await;
    member.stop().await;
}

/// The next event other than progress, in words.
async fn watched_event(watcher: &mut Watcher) -> String {
    loop {
        match in_time("an event", watcher.next()).await.expect("it goes on") {
            WatchNews::State { records, .. } => return format!("{} records", records.len()),
            WatchNews::Changes(entry) => return entry.changes[0].key.clone(),
            WatchNews::Reset { .. } => return "reset".to_owned(),
            WatchNews::Progress { .. } => {}
        }
    }
}

#[tokio::test]
async fn a_watch_of_the_router_outlasts_a_restart_and_is_reset_by_a_new_cluster() {
    let _guard = waiting_guard();
    let certs = certificates();
    let [first_dir, second_dir] = [folder(), folder()];
    let socket = first_dir.path().join("edge");
    let start_and_create = async |dir, pipelines: &[&str]| {
        let node = single_node(&certs, dir).await;
        for id in pipelines {
            let create = RouterCommand::CreatePipeline {
                pipeline_id: (*id).to_owned(),
                name: String::new(),
                config: Vec::new(),
            };
            node.propose(create).await.expect("applied");
        }
        Served::at(&socket, node, Service::Router)
    };
    let first = start_and_create(&first_dir, &["a"]).await;
    let mut watcher = first.client().watch(WatchOptions::default());
    assert_eq!(watched_event(&mut watcher).await, "1 records");
    first.stop().await;

    let restarted = start_and_create(&first_dir, &["b"]).await;
    assert_eq!(watched_event(&mut watcher).await, "/pipelines/b");
    restarted.stop().await;

    let second = start_and_create(&second_dir, &["c", "d", "e", "f", "g", "h"]).await;
    assert_eq!(watched_event(&mut watcher).await, "reset");
    assert_eq!(watched_event(&mut watcher).await, "6 records");
    second.stop().await;
}
