//! Which errors end a query, and after which it goes on at the next endpoint.

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::WatchOptions;
use conveyor_raft::client::{Client, ClientError, ClientOptions};
use conveyor_raft::proto::MachineReadResponse;
use tokio::net::UnixListener;
use tonic::codegen::http::Response;
use tonic::{Code, Status};

use crate::common::typed::Typed;
use crate::support::scripted::Scripted;

/// Starts a proxy whose node is away, and returns its endpoint.
fn proxy(socket: &Path, status: u16, page: &'static str) -> String {
    let listener = UnixListener::bind(socket).expect("a listener");
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut connection = h2::server::handshake(client).await?;
                while let Some(call) = connection.accept().await {
                    let head = Response::builder().status(status).header("content-type", "text/html").body(());
                    call?.1.send_response(head.expect("valid"), false)?.send_data(Bytes::from(page), true)?;
                }
                Ok::<_, h2::Error>(())
            });
        }
    });
    format!("unix:{}", socket.display())
}

/// Makes a query while each node answers with its error, if it has one. Also returns the nodes that were asked.
async fn query(nodes: &mut Scripted, client: &Client, errors: &[Option<Status>]) -> (Option<ClientError>, Vec<usize>) {
    let mut asked = Vec::new();
    let script = async {
        loop {
            let mut call = nodes.call("Read").await;
            asked.push(call.node);
            match &errors[call.node] {
                Some(status) => call.fail(status.clone()),
                None => call.send(&MachineReadResponse::default()),
            }
        }
    };
    let ended = tokio::select! {
        ended = client.query([1], Linearizable) => ended,
        never = script => never,
    };
    (ended.err(), asked)
}

#[tokio::test(start_paused = true)]
async fn a_query_and_a_watch_go_on_after_the_page_of_a_proxy() {
    for (status, page) in [(502, "<html>Bad Gateway</html>"), (500, ""), (404, "not found"), (404, "")] {
        let mut nodes = Scripted::start(1);
        let proxy = proxy(&nodes.dir.path().join("proxy"), status, page);
        let client = Client::new(ClientOptions::new([&proxy, &nodes.endpoints[0]], None)).expect("a client");
        for _ in 0..2 {
            assert_matches!(query(&mut nodes, &client, &[None]).await.0, None, "{status} {page}");
        }

        // The node behind the proxy may come back in time.
        let mut options = ClientOptions::new([&proxy], None);
        options.deadline = Duration::from_millis(200);
        let client = Client::new(options).expect("a client");
        let mut watcher = client.watch_machine(WatchOptions::default());
        tokio::select! {
            ended = client.query([1], Linearizable) => assert_matches!(ended, Err(ClientError::Deadline { .. })),
            news = watcher.next() => panic!("{status} {page}: {news:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_that_a_node_has_marked_ends_the_query_at_once() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    for mut error in [Status::internal("no"), Status::with_details(Code::NotFound, "no", "of the host".into())] {
        error.metadata_mut().insert("conveyor-raft-host-error", 1_u16.into());
        let (ended, asked) = query(&mut nodes, &client, &[Some(error.clone()), Some(error.clone())]).await;
        assert_matches!(ended, Some(ClientError::Refused(status)) if status.code() == error.code());
        assert_eq!(asked.len(), 1);
    }
}

/// Nodes of 0.2.0 mark nothing.
#[tokio::test(start_paused = true)]
async fn an_unmarked_error_that_a_proxy_may_have_made_counts_once_no_endpoint_is_left() {
    let mut nodes = Scripted::start(3);
    let client = nodes.client();
    for (code, attempts) in [(Code::NotFound, 1), (Code::Internal, 3), (Code::Unknown, 3), (Code::ResourceExhausted, 3)]
    {
        let mut errors = vec![Some(Status::new(code, "no")); 3];
        let (ended, asked) = query(&mut nodes, &client, &errors).await;
        assert_matches!(ended, Some(ClientError::Refused(status)) if status.code() == code);
        assert_eq!(asked.len(), attempts, "{code:?}");

        if attempts > 1 {
            // This node's turn comes last.
            errors[asked[2]] = None;
            let (ended, asked) = query(&mut nodes, &client, &errors).await;
            assert_matches!((ended, asked.len()), (None, 3), "{code:?}");
        }
    }
}

#[cfg(feature = "testing")]
#[tokio::test]
async fn a_node_marks_the_errors_of_its_host_and_leaves_them_as_they_are() {
    use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket};
    use conveyor_raft::testing::TestCluster;
    use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};

    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Nothing;

    impl SerdeStateMachine for Nothing {
        type Command = ();
        type Response = ();

        fn apply(&mut self, _: &ApplyContext, (): ()) {}
    }

    let errors = [
        Status::internal("protocol error of the host"),
        Status::out_of_range("past the last page"),
        Status::with_details(Code::NotFound, "no such order", "of the host".into()),
    ];
    let cluster = TestCluster::start(1, |_| InMemory::<Nothing>::default()).await;
    let dir = tempfile::tempdir().expect("a directory");
    let socket = UnixSocket::bind(dir.path().join("edge")).expect("bound");
    let edge = EdgeBuilder::new(EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Reader }));
    let answers = errors.clone();
    let fail = move |_: &Nothing, query: &[u8]| Err(answers[usize::from(query[0])].clone());
    let edge = edge.serve_machine(cluster.leader().await, socket, || Ok(InMemory::default()), fail).expect("it serves");
    let client = Client::new(ClientOptions::new([edge.address().to_string()], None)).expect("a client");

    for (nth, error) in (0..).zip(errors) {
        // The first query is a unary call, and concurrent ones share a stream.
        for ended in futures_util::future::join_all((0..20).map(|_| client.query([nth], Linearizable))).await {
            let Err(ClientError::Refused(status)) = ended else { panic!("{ended:?}") };
            assert_eq!(
                (status.code(), status.message(), status.details()),
                (error.code(), error.message(), error.details())
            );
            assert!(status.metadata().contains_key("conveyor-raft-host-error"));
        }
    }
    edge.shutdown().await;
}
