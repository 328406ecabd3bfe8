//! Remote watches of state machines other than the router, in memory and on disk.

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::client::{Client, ClientError, ClientOptions, MachineNews, MachineWatcher, WatchFailure};
use conveyor_raft::grpc::{Code, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket, connect};
use conveyor_raft::proto::WatchRequest;
use conveyor_raft::proto::machine_streams_client::MachineStreamsClient;
use conveyor_raft::proto::machine_watch_response::Event;
use conveyor_raft::state_machine::{
    Batch, Cause, Changes, CommandError, RecordVisitor, StoreError, decode_value, encode_value,
};
use conveyor_raft::{
    ApplyContext, DiskStateMachine, InMemory, OnDisk, RaftNode, SerdeStateMachine, StateMachine, WatchFrom,
    WatchOptions,
};
use serde::{Deserialize, Serialize};

use crate::common::clusters::{Places, builder, folder, leader, patient, until};
use crate::common::rest::watched;
use crate::common::typed::Typed;
use crate::common::waiting_guard;
use crate::support::scripted::in_time;

/// Sets the text of a key, or deletes the key.
type Set = (String, Option<String>);
type Texts = BTreeMap<String, String>;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(Texts);

impl SerdeStateMachine for Notes {
    type Command = Set;
    type Response = ();

    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, context: &ApplyContext, set: Set) {
        self.apply_and_tell(context, set, &mut Changes::disabled());
    }

    fn apply_and_tell(&mut self, _: &ApplyContext, set: Set, changes: &mut Changes) {
        assert_ne!(set.0, "/panic", "told to");
        match set {
            (key, Some(text)) => {
                changes.put(Cause::Command, &key, encode_value(&text));
                self.0.insert(key, text);
            }
            (key, None) => {
                changes.delete(Cause::Command, &key);
                self.0.remove(&key);
            }
        }
    }

    fn scan(&self, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        let from = after.map_or(Bound::Included(prefix), Bound::Excluded);
        for (key, text) in self.0.range::<str, _>((from, Bound::Unbounded)) {
            if !key.starts_with(prefix) || !visit(key, &mut encode_value(text)) {
                break;
            }
        }
    }
}

/// The same state as a store whose readers share no view. It lasts only as long as the process.
#[derive(Default)]
struct StoredNotes {
    notes: Arc<Notes>,
    records: BTreeMap<u64, Vec<u8>>,
}

impl DiskStateMachine for StoredNotes {
    type Command = Set;
    type Response = ();
    type View = Arc<Notes>;

    const TELLS_CHANGES: bool = true;
    const SHARES_VIEWS: bool = false;

    fn encode(set: &Set, out: &mut Vec<u8>) -> Result<(), CommandError> {
        InMemory::<Notes>::encode(set, out)
    }

    fn decode(payload: &[u8]) -> Result<Set, CommandError> {
        InMemory::<Notes>::decode(payload)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.notes.0.is_empty())
    }

    fn apply(&mut self, batch: Batch<'_, Set, ()>) -> Result<(), StoreError> {
        let records = batch.run_and_tell(|context, set, changes| {
            Arc::make_mut(&mut self.notes).apply_and_tell(context, set, changes);
            Ok(())
        })?;
        for (key, value) in records {
            match value {
                Some(value) => self.records.insert(key, value),
                None => self.records.remove(&key),
            };
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn view(&self) -> Result<Arc<Notes>, StoreError> {
        Ok(Arc::clone(&self.notes))
    }

    fn export(notes: &Arc<Notes>, _: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> {
        serde_json::to_writer(out, notes)?;
        Ok(None)
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError> {
        self.notes = serde_json::from_reader(parts)?;
        Ok(())
    }

    fn scan(
        notes: &Arc<Notes>,
        prefix: &str,
        after: Option<&str>,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<(), StoreError> {
        notes.scan(prefix, after, visit);
        Ok(())
    }
}

/// Starts a cluster of one node.
async fn start<S: StateMachine>(places: &Places, machine: S) -> RaftNode<S> {
    let node = builder(patient(1)).start(machine, places.cluster(1)).await;
    leader(&[watched(node.expect("it starts"))]).await
}

fn options() -> EdgeOptions {
    EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Reader })
}

fn serve<S: StateMachine>(edge: EdgeBuilder, node: &RaftNode<S>, socket: &Path) -> Edge {
    let socket = UnixSocket::bind(socket).expect("bound");
    let no_backups = || Err(io::Error::other("no backups"));
    let edge = edge.serve_machine(node.clone(), socket, no_backups, |_, _| Ok(Vec::new()));
    edge.expect("it serves")
}

fn serve_watches<S: StateMachine>(node: &RaftNode<S>, socket: &Path) -> Edge {
    serve(EdgeBuilder::new(options()).serve_watches(), node, socket)
}

fn client(edges: &[&Edge]) -> Client {
    let endpoints = edges.iter().map(|edge| edge.address().to_string());
    Client::new(ClientOptions::new(endpoints, None)).expect("a client")
}

async fn set<S: StateMachine<Command = Set>>(node: &RaftNode<S>, key: &str, text: Option<&str>) {
    let set = (key.to_owned(), text.map(str::to_owned));
    assert!(node.propose(set).await.is_ok(), "{key} is set");
}

/// A copy of the watched records.
struct Mirror {
    watcher: MachineWatcher,
    texts: Texts,
    resets: usize,
}

impl Mirror {
    fn new(client: &Client, prefix: &str) -> Self {
        let options = WatchOptions { prefixes: vec![prefix.to_owned()], ..WatchOptions::default() };
        Self { watcher: client.watch_machine(options), texts: Texts::new(), resets: 0 }
    }

    /// Takes events until a whole state or the changes of one entry have arrived, and returns the keys.
    async fn update(&mut self) -> Vec<&str> {
        let text = |bytes: &[u8]| decode_value::<String>(bytes).expect("a text");
        loop {
            let news = in_time("an event", self.watcher.next()).await;
            match news.expect("it goes on") {
                MachineNews::State(part) => {
                    for record in part.records {
                        self.texts.insert(record.key, text(&record.value));
                    }
                    if part.complete {
                        break;
                    }
                }
                MachineNews::Changes(entry) => {
                    for change in entry.changes {
                        match change.value {
                            Some(value) => self.texts.insert(change.key, text(&value)),
                            None => self.texts.remove(&change.key),
                        };
                    }
                    break;
                }
                MachineNews::Reset { .. } => {
                    self.texts.clear();
                    self.resets += 1;
                }
                _ => {}
            }
        }
        self.texts.keys().map(String::as_str).collect()
    }
}

async fn a_mirror_follows<S: StateMachine<Command = Set>>(machine: S) {
    let places = Places::new(1);
    let node = start(&places, machine).await;
    let dir = folder();
    let socket = dir.path().join("edge");
    let edge = serve_watches(&node, &socket);
    // The state then takes several messages.
    let large = "x".repeat(300 << 10);
    for key in ["/a/1", "/a/2", "/b/1"] {
        set(&node, key, Some(&large)).await;
    }
    let client = client(&[&edge]);
    let mut mirror = Mirror::new(&client, "/a/");
    assert_eq!(mirror.update().await, ["/a/1", "/a/2"]);
    assert!(mirror.texts["/a/2"] == large);
    let saved = mirror.watcher.resume_from().expect("a complete state");

    set(&node, "/b/2", Some("not watched")).await;
    set(&node, "/a/1", None).await;
    assert_eq!(mirror.update().await, ["/a/2"]);

    edge.shutdown().await;
    set(&node, "/a/3", Some("while the edge was closed")).await;
    let edge = serve_watches(&node, &socket);
    assert_eq!(mirror.update().await, ["/a/2", "/a/3"]);
    assert_eq!(mirror.texts["/a/3"], "while the edge was closed");
    assert_eq!(mirror.resets, 0);

    let mut resumed = client.watch_machine(WatchOptions { from: WatchFrom::After(saved), ..WatchOptions::default() });
    let news = in_time("a change", resumed.next()).await;
    assert_matches!(&news, Ok(MachineNews::Changes(entry)) if entry.changes[0].key == "/b/2");
    edge.shutdown().await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_remote_mirror_follows_a_serde_state() {
    let _guard = waiting_guard();
    a_mirror_follows(InMemory::<Notes>::default()).await;
}

#[tokio::test]
async fn a_remote_mirror_follows_a_store() {
    let _guard = waiting_guard();
    a_mirror_follows(OnDisk::new(StoredNotes::default()).expect("a store")).await;
}

#[tokio::test]
async fn a_remote_mirror_outlasts_a_restart_and_is_reset_by_a_new_cluster() {
    let _guard = waiting_guard();
    let dir = folder();
    let socket = dir.path().join("edge");
    let start_and_set = async |places, keys: &[&str]| {
        let node = start(places, InMemory::<Notes>::default()).await;
        for key in keys {
            set(&node, key, Some("")).await;
        }
        (serve_watches(&node, &socket), node)
    };
    let [first, shorter, longer] = [1; 3].map(Places::new);
    let (edge, node) = start_and_set(&first, &["/a"]).await;
    let mut mirror = Mirror::new(&client(&[&edge]), "/");
    assert_eq!(mirror.update().await, ["/a"]);
    edge.shutdown().await;
    node.shutdown().await;

    // The logs of the new clusters end before and behind the index that the watcher has seen.
    let steps: [(_, &[&str], &[&str], _); 3] = [
        (&first, &["/b"], &["/a", "/b"], 0),
        (&shorter, &["/c"], &["/c"], 1),
        (&longer, &["/d", "/e", "/f"], &["/d", "/e", "/f"], 2),
    ];
    for (places, keys, expected, resets) in steps {
        let (edge, node) = start_and_set(places, keys).await;
        assert_eq!(mirror.update().await, expected);
        assert_eq!(mirror.resets, resets);
        edge.shutdown().await;
        node.shutdown().await;
    }
}

#[tokio::test]
async fn watches_are_refused_with_the_name_of_the_call_until_a_host_serves_them() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = start(&places, InMemory::<Notes>::default()).await;
    set(&node, "/a", Some("")).await;
    let dir = folder();
    let without = serve(EdgeBuilder::new(options()), &node, &dir.path().join("1"));
    let mut watcher = client(&[&without]).watch_machine(WatchOptions::default());
    let refused = in_time("a refusal", watcher.next()).await;
    let Err(WatchFailure::Refused(ClientError::Refused(status))) = refused else {
        panic!("expected a refusal: {refused:?}");
    };
    assert_eq!(status.code(), Code::Unimplemented);
    assert!(status.message().contains("serve_watches"), "{status}");

    let with = serve_watches(&node, &dir.path().join("2"));
    let mut mirror = Mirror::new(&client(&[&without, &with]), "/");
    assert_eq!(mirror.update().await, ["/a"]);
    without.shutdown().await;
    with.shutdown().await;
    node.shutdown().await;
}

#[tokio::test]
async fn watches_of_a_machine_are_limited_and_end_with_their_index_at_a_stop() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = start(&places, InMemory::<Notes>::default()).await;
    set(&node, "/a", Some("")).await;
    let mut options = options();
    options.limits.max_watches = 1;
    let dir = folder();
    let edge = EdgeBuilder::new(options).serve_watches();
    let edge = serve(edge, &node, &dir.path().join("edge"));
    let channel = connect(&edge.address().to_string(), None).await;
    let mut streams = MachineStreamsClient::new(channel.expect("a channel"));
    let first = streams.watch(WatchRequest::default()).await;
    let mut first = first.expect("a watch").into_inner();
    let second = streams.watch(WatchRequest::default()).await;
    assert_eq!(second.expect_err("one too many").code(), Code::ResourceExhausted);

    let mut next = async || {
        let message = in_time("a message", first.message()).await;
        message.expect("no error").and_then(|message| message.event)
    };
    assert_matches!(next().await, Some(Event::State(part)) if part.complete);
    edge.shutdown().await;
    let mut event = next().await;
    while matches!(event, Some(Event::Progress(_))) {
        event = next().await;
    }
    let index = Some(node.applied_index());
    assert_matches!(&event, Some(Event::End(end)) if end.resume_from == index);
    node.shutdown().await;
}

async fn pass_a_second() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(1)).await;
    tokio::time::resume();
    // The connection needs real time to answer its pings.
    tokio::time::sleep(Duration::from_millis(20)).await;
}

/// The view of a std collection is a whole copy once a command has followed it.
#[tokio::test]
async fn a_watcher_that_stops_reading_gives_up_its_copy_of_the_state() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = start(&places, InMemory::<Notes>::default()).await;
    // This is more than the connection and the queue hold.
    let large = "x".repeat(512 << 10);
    for nth in 0..24 {
        set(&node, &format!("/{nth}"), Some(&large)).await;
    }
    let dir = folder();
    let edge = serve_watches(&node, &dir.path().join("edge"));
    let mut mirror = Mirror::new(&client(&[&edge]), "/");
    let first = in_time("a part", mirror.watcher.next()).await;
    assert_matches!(first, Ok(MachineNews::State(part)) if !part.complete);
    let copy = Arc::downgrade(&node.applied().view);
    set(&node, "/0", None).await;
    assert!(copy.strong_count() > 0, "the watch holds the old state");

    let begun = tokio::time::Instant::now();
    while node.watchers() > 0 {
        pass_a_second().await;
        assert!(begun.elapsed() < Duration::from_secs(60), "the watch ends");
    }
    until("the copy is freed", || copy.strong_count() == 0).await;
    assert_eq!(mirror.update().await.len(), 23);
    assert_eq!(mirror.resets, 1);
    edge.shutdown().await;
    node.shutdown().await;
}

async fn a_slow_reader_gets_the_state<S: StateMachine<Command = Set>>(machine: S) {
    const RECORDS: usize = 250;
    let places = Places::new(1);
    let node = start(&places, machine).await;
    let text = "x".repeat(12 << 10);
    for nth in 0..RECORDS {
        set(&node, &format!("/a/{nth}"), Some(&text)).await;
    }
    let dir = folder();
    let edge = serve_watches(&node, &dir.path().join("edge"));
    let mut mirror = Mirror::new(&client(&[&edge]), "/a/");
    let mut records = 0;
    while records < 25 {
        let news = in_time("a part", mirror.watcher.next()).await;
        let Ok(MachineNews::State(part)) = news else {
            panic!("expected the state: {news:?}");
        };
        if records == 0 {
            // While the state is idle, the reader may even pause.
            for _ in 0..25 {
                pass_a_second().await;
            }
        }
        for _ in part.records {
            pass_a_second().await;
            records += 1;
            if records == 5 {
                set(&node, "/b", Some("the view is old from here on")).await;
            }
        }
    }
    assert_eq!(mirror.update().await.len(), RECORDS - records);
    assert_eq!(mirror.resets, 0);
    edge.shutdown().await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_slow_reader_gets_a_serde_state_without_a_reset() {
    let _guard = waiting_guard();
    a_slow_reader_gets_the_state(InMemory::<Notes>::default()).await;
}

#[tokio::test]
async fn a_slow_reader_gets_the_state_of_a_store_without_a_reset() {
    let _guard = waiting_guard();
    a_slow_reader_gets_the_state(OnDisk::new(StoredNotes::default()).expect("a store")).await;
}

/// A watcher that is held up turns to a new connection after 15 s.
const NOT_HELD_UP: Duration = Duration::from_secs(10);

#[tokio::test]
async fn watchers_that_do_not_read_hold_up_no_other_of_their_client() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = start(&places, InMemory::<Notes>::default()).await;
    let dir = folder();
    let edge = serve_watches(&node, &dir.path().join("edge"));
    let client = client(&[&edge]);
    let mut busy: Vec<_> = (0..120).map(|_| Mirror::new(&client, "/bulk")).collect();
    let mut lock = Mirror::new(&client, "/lock");
    for mirror in busy.iter_mut().chain([&mut lock]) {
        mirror.update().await;
    }
    let large = "x".repeat(100 << 10);
    for _ in 0..25 {
        set(&node, "/bulk", Some(&large)).await;
        set(&node, "/lock", Some("")).await;
        let update = tokio::time::timeout(NOT_HELD_UP, lock.update()).await;
        assert_eq!(update.expect("at once"), ["/lock"]);
    }
    drop(busy);
    edge.shutdown().await;
    // The watches' tasks end after their connections, and the guard's check does not let the runtime run them.
    until("the watches end", || node.watchers() == 0).await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_client_has_more_watches_than_a_connection_has_calls() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = start(&places, InMemory::<Notes>::default()).await;
    let dir = folder();
    for max_streams in [4, 120] {
        let mut options = options();
        options.limits.max_streams = max_streams;
        let edge = EdgeBuilder::new(options).serve_watches();
        let edge = serve(edge, &node, &dir.path().join(max_streams.to_string()));
        let client = client(&[&edge]);
        let mut mirrors: Vec<_> = (0..130).map(|_| Mirror::new(&client, "/")).collect();
        let states = futures_util::future::join_all(mirrors.iter_mut().map(Mirror::update));
        tokio::time::timeout(NOT_HELD_UP, states).await.expect("at once");
        assert_eq!(node.watchers(), 130);
        drop(mirrors);
        until("the watches end", || node.watchers() == 0).await;
        edge.shutdown().await;
    }
    node.shutdown().await;
}

/// The first event of a watch.
#[cfg(feature = "testing")]
async fn first_event(edge: &Edge, from: Option<u64>, timeout: Duration) -> Result<Event, tonic::Status> {
    let channel = connect(&edge.address().to_string(), None).await.expect("a channel");
    let mut request = tonic::Request::new(WatchRequest { from, ..WatchRequest::default() });
    request.set_timeout(timeout);
    let message = MachineStreamsClient::new(channel).watch(request).await?.into_inner().message().await?;
    Ok(message.and_then(|message| message.event).expect("an event"))
}

#[cfg(feature = "testing")]
#[tokio::test]
async fn a_watch_begins_only_once_its_node_has_all_acknowledged_commands() {
    let options = |config: conveyor_raft::RaftConfig| RaftNode::builder(patient(config.node_id));
    let cluster = conveyor_raft::testing::TestCluster::start_with(3, options, |_| InMemory::<Notes>::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.node(leader.id() % 3 + 1);
    let dir = folder();
    let edge = serve_watches(&follower, &dir.path().join("edge"));
    set(&leader, "/a", Some("")).await;
    let mut open = Mirror::new(&client(&[&edge]), "/");
    assert_eq!(open.update().await, ["/a"]);
    let before = open.watcher.resume_from();

    cluster.isolate(follower.id());
    set(&leader, "/b", Some("")).await;
    for from in [None, before] {
        assert_matches!(first_event(&edge, from, Duration::from_millis(200)).await, Err(_));
    }

    let (state, ()) = tokio::join!(first_event(&edge, None, Duration::from_secs(30)), async { cluster.heal() });
    assert_matches!(state, Ok(Event::State(part)) if part.records.len() == 2);
    assert_eq!(open.update().await, ["/a", "/b"], "an open watch goes on");
    assert_eq!(open.resets, 0);
    edge.shutdown().await;
}

#[cfg(feature = "testing")]
#[tokio::test]
async fn a_node_whose_state_machine_has_stopped_shows_no_state() {
    let cluster = conveyor_raft::testing::TestCluster::start(1, |_| InMemory::<Notes>::default()).await;
    let node = cluster.leader().await;
    let dir = folder();
    let edge = serve_watches(&node, &dir.path().join("edge"));
    node.propose(("/panic".to_owned(), None)).await.expect_err("it panics");
    node.until_stale().await;

    let refused = first_event(&edge, None, Duration::from_secs(30)).await;
    assert_matches!(refused, Err(status) if status.code() == Code::Unavailable);
    edge.shutdown().await;
}
