//! Calls of the Rust client against scripted nodes: what it keeps and forgets from one attempt to the next.

use std::assert_matches;
use std::time::Duration;

use conveyor_raft::RouterCommand::Noop;
use conveyor_raft::StateMachine;
use conveyor_raft::client::{
    BATCH, Client, ClientError, ClientOptions, Session, TypedClient, TypedSession, UploadOptions, upload_backup,
};
use conveyor_raft::grpc::connect;
use conveyor_raft::node::ReadConsistency::Local;
use conveyor_raft::node::WatchOptions;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::{
    Certainty, GetUploadResponse, GroupRecord, ItemOutcome, KeepAliveResponse, ListGroupsRequest, ListGroupsResponse,
    Member, MembershipResponse, NotLeader, OpenSessionResponse, ProposeBatchRequest, ProposeBatchResponse,
    ProposeOutcome, ProposeStreamRequest, ProposeStreamResponse, SessionRefused, SnapshotChunk, SnapshotMetadata,
    StatePart, StateRecord,
};
use conveyor_raft::quic::certs::generate;
use tokio::join;
use tokio::time::{Instant, advance, sleep};
use tonic::Status;

use crate::support::scripted::{Call, Scripted, assert_idle, in_time};

pub(crate) async fn session(nodes: &mut Scripted, client: &Client) -> Session {
    let (session, ()) = join!(client.open_session(), async {
        let opened = OpenSessionResponse { session: 1 };
        nodes.call("OpenSession").await.send(&opened);
    });
    session.expect("a session")
}

pub(crate) async fn typed_session<S: StateMachine>(nodes: &mut Scripted, client: &Client) -> TypedSession<S> {
    let client = TypedClient::<S>::from(client.clone());
    let (session, ()) = join!(client.open_session(), async {
        nodes.call("OpenSession").await.send(&OpenSessionResponse { session: 1 });
    });
    session.expect("a session")
}

/// The ids of the next `count` commands of a stream.
pub(crate) async fn commands(stream: &mut Call, count: usize) -> Vec<u64> {
    stream.accept();
    let mut ids = Vec::new();
    while ids.len() < count {
        let message: ProposeStreamRequest = stream.read().await;
        ids.extend(message.items.iter().map(|item| item.id));
    }
    assert_eq!(ids.len(), count);
    ids
}

pub(crate) fn settle(stream: &mut Call, id: u64, outcome: Outcome) {
    let outcome = Some(outcome);
    let outcome = Some(ProposeOutcome { outcome });
    let outcomes = vec![ItemOutcome { id, outcome }];
    stream.send(&ProposeStreamResponse { outcomes });
}

pub(crate) async fn settle_next(stream: &mut Call, outcome: Outcome) {
    let id = commands(stream, 1).await[0];
    settle(stream, id, outcome);
}

pub(crate) fn applied() -> Outcome {
    Outcome::Response(Default::default())
}

pub(crate) fn leader_is(endpoint: &str) -> Outcome {
    Outcome::NotLeader(NotLeader { leader_endpoint: endpoint.to_owned(), ..NotLeader::default() })
}

/// Such a connection may be dead without an error, and every further attempt on it would be lost too.
#[tokio::test(start_paused = true)]
async fn every_call_is_repeated_on_a_new_connection_after_silence() {
    let methods = "ProposeStream ProposeBatch OpenSession Summary GetState ListGroups Watch";
    for method in methods.split(' ') {
        let mut nodes = Scripted::start(1);
        let client = nodes.client();
        let session = session(&mut nodes, &client).await;
        let fails = async || match method {
            "ProposeStream" => session.propose(Noop).await.is_err(),
            "ProposeBatch" => session.propose_batch(vec![Noop]).await.expect("sent")[0].is_err(),
            "OpenSession" => client.open_session().await.is_err(),
            "Summary" => client.summary(Local).await.is_err(),
            "GetState" => client.state(Local).await.is_err(),
            "ListGroups" => client.list_groups(Local).all().await.is_err(),
            _ => client.watch(WatchOptions::default()).next().await.is_err(),
        };
        for _ in 0..2 {
            let (failed, _silent) = join!(in_time(method, fails()), async {
                let mut silent = nodes.call(method).await;
                silent.accept();
                nodes.freeze(0, true);
                sleep(Duration::from_millis(2500)).await;
                nodes.freeze(0, false);
                let again = nodes.call(method).await;
                assert!(again.connections > silent.connections, "{method}");
                again.fail(Status::permission_denied("enough"));
                // The client still waits for the first attempt too, so that must not end.
                silent
            });
            assert!(failed, "{method}");
            sleep(Duration::from_millis(100)).await;
            assert_idle(&client);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn commands_follow_each_new_leader_at_once_and_no_outdated_hint() {
    let mut nodes = Scripted::start(3);
    let (client, endpoints) = (nodes.client(), nodes.endpoints.clone());
    let mut stream = None;
    // Enough changes for pauses that are never reset to show.
    for to in [2, 1, 0].repeat(3) {
        let (a, b, new) = join!(client.propose(Noop), client.propose(Noop), async {
            let mut old = match stream.take() {
                Some(old) => old,
                None => nodes.call("ProposeStream").await,
            };
            let (ids, begun) = (commands(&mut old, 2).await, Instant::now());
            settle(&mut old, ids[0], leader_is(&endpoints[to]));
            let mut new = nodes.call("ProposeStream").await;
            assert_eq!(new.node, to);
            assert!(begun.elapsed() < Duration::from_millis(100));
            settle_next(&mut new, applied()).await;
            // A late refusal of the old leader says nothing about the new one.
            settle(&mut old, ids[1], leader_is(&endpoints[(to + 2) % 3]));
            settle_next(&mut new, applied()).await;
            new
        });
        a.and(b).expect("applied");
        stream = Some(new);
    }
    // A hint at a node that is down is followed only once.
    let mut old = stream.expect("a stream");
    let (answer, ()) = join!(client.propose(Noop), async {
        settle_next(&mut old, leader_is(&format!("{}-down", endpoints[0]))).await;
        settle_next(&mut nodes.call("ProposeStream").await, applied()).await;
    });
    answer.expect("applied");
    assert_idle(&client);
}

/// Each call that gets its turn to search has less time left than the pause before the next node.
#[tokio::test(start_paused = true)]
async fn a_client_under_steady_load_finds_a_node_after_an_outage_longer_than_its_deadline() {
    let mut nodes = Scripted::start(1);
    let late = nodes.dir.path().join("late");
    let options = ClientOptions::new([format!("unix:{}", late.display())], None);
    let client = Client::new(ClientOptions { deadline: DEADLINE, ..options }).expect("a client");
    let load = tokio::spawn(async move {
        loop {
            let client = client.clone();
            tokio::spawn(async move { client.propose_bytes([1]).await });
            sleep(Duration::from_millis(50)).await;
        }
    });

    sleep(3 * DEADLINE).await;
    std::os::unix::fs::symlink(nodes.dir.path().join("0"), late).expect("a link");
    nodes.call("Submit").await;
    load.abort();
}

/// The node that refuses cannot know what became of an earlier attempt.
#[tokio::test(start_paused = true)]
async fn a_command_whose_outcome_was_unknown_is_never_reported_as_not_applied() {
    let expired = Outcome::SessionRefused(SessionRefused::default());
    let unknown = Outcome::Unknown(Default::default());
    let overloaded = Outcome::Overloaded(Default::default());
    // Without an outcome the call breaks.
    for (first, certainty) in
        [(None, Certainty::Unknown), (Some(unknown), Certainty::Unknown), (Some(overloaded), Certainty::NotApplied)]
    {
        let mut nodes = Scripted::start(1);
        let client = nodes.client();
        let session = session(&mut nodes, &client).await;
        let (batch, ()) = join!(session.propose_batch(vec![Noop; 2]), async {
            for outcome in [first.clone(), Some(expired.clone())] {
                let mut call = nodes.call("ProposeBatch").await;
                if outcome.is_none() {
                    call.cut();
                } else {
                    let outcomes = vec![ProposeOutcome { outcome }; 2];
                    call.send(&ProposeBatchResponse { outcomes });
                }
            }
        });
        let mut numbered = session.number(Noop).await.expect("a number");
        let twice = async { [numbered.send().await, numbered.send().await] };
        let (twice, ()) = join!(twice, async {
            let mut stream = nodes.call("ProposeStream").await;
            let id = commands(&mut stream, 1).await[0];
            if let Some(outcome) = first.clone() {
                settle(&mut stream, id, outcome);
            } else {
                stream.cut();
                stream = nodes.call("ProposeStream").await;
            }
            for _ in 0..2 {
                settle_next(&mut stream, expired.clone()).await;
            }
        });
        let results = batch.expect("sent").into_iter().chain(twice);
        let told = results.map(|result| result.expect_err("refused").certainty());
        assert_eq!(told.collect::<Vec<_>>(), [certainty; 4], "{first:?}");
        drop(numbered);
        assert_idle(&client);
    }
}

/// The search for a leader takes the rest of the deadline. That is no refusal, which later commands could pass.
#[tokio::test(start_paused = true)]
async fn a_batch_sends_nothing_behind_a_command_whose_time_is_over() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let session = session(&mut nodes, &client).await;
    let until_another_command = async {
        let mut replies = vec![leader_is(""), Outcome::Invalid(Default::default()), leader_is("")];
        let mut first = None;
        loop {
            let mut call = nodes.call("ProposeBatch").await;
            let seq = call.read::<ProposeBatchRequest>().await.session.expect("a session").seq;
            if *first.get_or_insert(seq) != seq {
                break;
            }
            let outcomes = replies.iter().map(|reply| ProposeOutcome { outcome: Some(reply.clone()) }).collect();
            call.send(&ProposeBatchResponse { outcomes });
            replies.truncate(1);
        }
    };

    let results = tokio::select! {
        results = session.propose_batch(vec![Noop; 3]) => results.expect("sent"),
        () = until_another_command => panic!("the last command has passed the first"),
    };
    assert_matches!(
        results.as_slice(),
        [Err(ClientError::Deadline { .. }), Err(ClientError::Invalid { .. }), Err(ClientError::Deadline { .. })]
    );
}

const DEADLINE: Duration = Duration::from_secs(1);

/// What a node does with one attempt.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Cut,
    Unknown,
    /// An outcome that the client cannot read.
    Empty,
    NotLeader,
    Failed,
    Overloaded,
    NotAppended,
    Expired,
    Applied,
}

impl Step {
    fn is_unknown(self) -> bool {
        matches!(self, Self::Cut | Self::Unknown | Self::Empty)
    }

    fn outcome(self) -> Option<Outcome> {
        Some(match self {
            Self::Cut | Self::Empty => return None,
            Self::Unknown => Outcome::Unknown(Default::default()),
            Self::NotLeader => Outcome::NotLeader(Default::default()),
            Self::Failed => Outcome::ReplicaFailed(Default::default()),
            Self::Overloaded => Outcome::Overloaded(Default::default()),
            Self::NotAppended => Outcome::NotAppended(Default::default()),
            Self::Expired => Outcome::SessionRefused(Default::default()),
            Self::Applied => applied(),
        })
    }
}

/// Every sequence of up to three common steps, of which the last may be an expiry, and the rarer steps in each order
/// with an unknown outcome.
fn scripts() -> Vec<Vec<Step>> {
    let common = [Step::Cut, Step::Unknown, Step::NotLeader, Step::Overloaded];
    let (mut all, mut beginnings) = (Vec::new(), vec![Vec::new()]);
    for _ in 0..3 {
        for beginning in std::mem::take(&mut beginnings) {
            let then = |step| [&beginning[..], &[step]].concat();
            all.push(then(Step::Expired));
            all.extend(common.map(then));
            beginnings.extend(common.map(then));
        }
    }
    for rare in [Step::Empty, Step::Failed, Step::NotAppended] {
        all.extend([vec![rare], vec![rare, Step::Unknown], vec![Step::Unknown, rare]]);
    }
    all
}

/// The rule: a command is certainly not applied only if no attempt may have entered a log.
fn certainty(unknown: bool) -> Certainty {
    if unknown { Certainty::Unknown } else { Certainty::NotApplied }
}

/// A node that answers attempts by a script.
struct Player {
    nodes: Scripted,
    method: &'static str,
    stream: Option<Call>,
}

impl Player {
    async fn start(method: &'static str) -> (Self, Client, Session) {
        let mut nodes = Scripted::start(1);
        let mut options = nodes.options();
        (options.deadline, options.keep_sessions) = (DEADLINE, None);
        let client = Client::new(options).expect("a client");
        let (session, stream) = (session(&mut nodes, &client).await, None);
        (Self { nodes, method, stream }, client, session)
    }

    /// The second command of a batch enters no log until the first one has its result.
    async fn answer(&mut self, step: Step) {
        let mut call = match self.stream.take() {
            Some(stream) => stream,
            None => self.nodes.call(self.method).await,
        };
        let outcome = ProposeOutcome { outcome: step.outcome() };
        if self.method == "ProposeBatch" {
            let second = match step {
                Step::Cut => return call.cut(),
                Step::Expired | Step::Applied => step.outcome(),
                _ => Step::NotAppended.outcome(),
            };
            let outcomes = vec![outcome, ProposeOutcome { outcome: second }];
            return call.send(&ProposeBatchResponse { outcomes });
        }
        let (id, outcome) = (commands(&mut call, 1).await[0], Some(outcome));
        if step == Step::Cut {
            return call.cut();
        }
        let outcomes = vec![ItemOutcome { id, outcome }];
        call.send(&ProposeStreamResponse { outcomes });
        let is_left = matches!(step, Step::Empty | Step::NotLeader | Step::Failed);
        self.stream = (!is_left).then_some(call);
    }

    /// Answers the attempts of `call`. Its caller gets to the last answer only after the deadline.
    async fn play<T>(&mut self, script: &[Step], call: impl Future<Output = T>) -> T {
        let mut call = std::pin::pin!(call);
        for step in script {
            tokio::select! {
                _ = &mut call => panic!("ended before {step:?} of {script:?}"),
                () = self.answer(*step) => {}
            }
        }
        sleep(Duration::from_millis(10)).await;
        advance(DEADLINE).await;
        in_time("the result", call).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_is_not_applied_only_if_none_of_its_attempts_had_an_unknown_outcome() {
    let (mut node, client, session) = Player::start("ProposeStream").await;
    for script in scripts() {
        let unknown = script.iter().position(|step| step.is_unknown());
        let mut results = vec![node.play(&script, session.propose(Noop)).await];
        // Without a session, an unknown outcome is the last one.
        if unknown.is_none_or(|at| at + 1 == script.len()) {
            results.push(node.play(&script, client.propose(Noop)).await);
        }
        for result in results {
            let told = result.expect_err("no response").certainty();
            assert_eq!(told, certainty(unknown.is_some()), "{script:?}");
        }
        let next = node.play(&[Step::Applied], client.propose(Noop)).await;
        next.expect("applied");
        assert_idle(&client);
    }
}

#[tokio::test(start_paused = true)]
async fn each_command_of_a_batch_remembers_its_own_unknown_outcomes() {
    let (mut node, client, session) = Player::start("ProposeBatch").await;
    let batch = || session.propose_batch(vec![Noop; 2]);
    for script in scripts() {
        let results = node.play(&script, batch()).await.expect("sent").into_iter();
        let told = results.map(|result| result.expect_err("no response").certainty());
        let first = script.iter().any(|step| step.is_unknown());
        let expected = [first, script.contains(&Step::Cut)].map(certainty);
        assert_eq!(told.collect::<Vec<_>>(), expected, "{script:?}");
        let next = node.play(&[Step::Applied], batch()).await;
        assert_matches!(next.as_deref(), Ok([Ok(_), Ok(_)]), "{next:?}");
        assert_idle(&client);
    }
}

/// A command is not reported as unapplied if an earlier call was cancelled or has returned its response.
#[tokio::test(start_paused = true)]
async fn a_command_that_is_sent_again_remembers_its_earlier_calls() {
    let (mut node, _client, session) = Player::start("ProposeStream").await;
    for first in [Step::Applied, Step::Unknown, Step::Overloaded] {
        for cancelled in [false, true] {
            let mut numbered = session.number(Noop).await.expect("a number");
            if cancelled {
                tokio::select! {
                    ended = numbered.send() => panic!("{ended:?}"),
                    () = node.answer(first) => {}
                }
            } else {
                let ended = node.play(&[first], numbered.send()).await;
                assert_eq!(ended.is_ok(), first == Step::Applied);
            }
            let expected = certainty(cancelled || first != Step::Overloaded);
            for step in [Step::Overloaded, Step::Expired] {
                let again = node.play(&[step], numbered.send()).await;
                let told = again.expect_err("no response").certainty();
                assert_eq!(told, expected, "{first:?}, {cancelled}, {step:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_session_sends_nothing_and_uses_up_no_number() {
    let (mut node, client, session) = Player::start("ProposeStream").await;
    let mut numbered = Vec::new();
    for _ in 0..BATCH {
        numbered.push(session.number(Noop).await.expect("a number"));
    }
    let begun = Instant::now();
    let all = async { join!(session.number(Noop), session.propose(Noop), session.propose_batch(vec![Noop])) };
    let (number, one, batch) = in_time("the deadline", all).await;
    assert!((DEADLINE..DEADLINE * 11 / 10).contains(&begun.elapsed()));
    for late in [number.map(drop), one.map(drop), batch.map(drop)] {
        assert_matches!(late, Err(ClientError::Deadline { .. }));
    }
    node.nodes.assert_quiet(Duration::from_millis(10)).await;
    let (next, ()) = join!(session.number(Noop), async {
        sleep(DEADLINE / 2).await;
        numbered.clear();
    });
    assert_eq!(next.expect("a number").seq(), BATCH as u64 + 1);
    assert_idle(&client);
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_at_once_when_the_client_leaves_its_node_or_is_dropped() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let ends = async |stream: &mut Call| {
        let ended = tokio::time::timeout(DEADLINE / 5, stream.ended()).await;
        ended.expect("the stream ends");
    };
    let (answer, mut stream) = join!(client.propose(Noop), async {
        let mut old = nodes.call("ProposeStream").await;
        settle_next(&mut old, leader_is("")).await;
        ends(&mut old).await;
        let mut new = nodes.call("ProposeStream").await;
        settle_next(&mut new, applied()).await;
        new
    });
    answer.expect("applied");
    drop(client);
    ends(&mut stream).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_with_a_certificate_calls_no_plain_listener_that_a_node_names() {
    let certs = generate("test", &[1], &[]).expect("certificates");
    let identity = crate::support::identity(&certs, &certs.nodes[0].edge);
    let mut nodes = Scripted::start(2);
    let options = ClientOptions::new([&nodes.endpoints[0]], Some(identity));
    let (client, plain) = (Client::new(options).expect("a client"), nodes.endpoints[1].clone());
    let (answer, ()) = join!(client.propose(Noop), async {
        for outcome in [leader_is(&plain), applied()] {
            let mut stream = nodes.call("ProposeStream").await;
            assert_eq!(stream.node, 0);
            settle_next(&mut stream, outcome).await;
        }
    });
    answer.expect("applied");
    let mut membership = MembershipResponse::default();
    let members = &mut membership.in_force.get_or_insert_default().members;
    members.push(Member { client_endpoint: plain, ..Member::default() });
    let (all, ()) = join!(client.status_of_all(), async {
        nodes.call("Membership").await.send(&membership);
        nodes.assert_quiet(DEADLINE / 10).await;
    });
    let status = all.expect("the members").nodes.remove(0).status;
    assert!(status.expect_err("not asked").contains("no TLS"));
}

#[tokio::test(start_paused = true)]
async fn a_session_is_kept_alive_again_after_every_outage() {
    let mut nodes = Scripted::start(1);
    let mut options = nodes.options();
    let deadline = Duration::from_millis(500);
    (options.deadline, options.keep_sessions) = (deadline, Some(deadline));
    let client = Client::new(options).expect("a client");
    let _session = session(&mut nodes, &client).await;
    for _ in 0..2 {
        let mut call = nodes.call("KeepAlive").await;
        let begun = Instant::now();
        while begun.elapsed() < 2 * deadline {
            call.cut();
            call = nodes.call("KeepAlive").await;
        }
        call.send(&KeepAliveResponse::default());
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_that_breaks_after_any_part_is_read_anew() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let part = |index| StatePart { index, records: vec![StateRecord::default()], ..StatePart::default() };
    for parts in 0..=3 {
        let (state, ()) = join!(client.state(Local), async {
            let mut broken = nodes.call("GetState").await;
            (0..parts).for_each(|_| broken.send(&part(1)));
            broken.cut();
            let mut whole = nodes.call("GetState").await;
            (0..3).for_each(|_| whole.send(&part(2)));
        });
        let state = state.expect("a state");
        assert_eq!((state.index, state.records.len()), (2, 3), "{parts}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_breaks_after_any_page_is_read_anew_at_another_node() {
    const TOKENS: [&str; 4] = ["", "second", "third", ""];
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let (list, ()) = join!(client.list_groups(Local).all(), async {
        // The nodes take turns, and each gets one page further.
        for (node, pages) in [(0, 0), (1, 1), (0, 2), (1, 3)] {
            for page in 0..3.min(pages + 1) {
                let mut call = nodes.call("ListGroups").await;
                let request: ListGroupsRequest = call.read().await;
                let token = request.page.unwrap_or_default().token;
                assert_eq!((call.node, token.as_str()), (node, TOKENS[page]));
                if page == pages {
                    call.cut();
                } else {
                    call.send(&ListGroupsResponse {
                        at: None,
                        groups: vec![GroupRecord::default()],
                        next_page_token: TOKENS[page + 1].to_owned(),
                    });
                }
            }
        }
    });
    assert_eq!(list.expect("a list").groups.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn an_upload_goes_on_while_it_makes_progress_and_after_the_node_lost_its_part() {
    // The clock stands while the file is read, so all chunks must fit into what is read ahead.
    const CHUNK: u64 = 256 << 10;
    let mut nodes = Scripted::start(1);
    let file = nodes.dir.path().join("backup");
    std::fs::write(&file, vec![7; 3 * CHUNK as usize]).expect("written");
    let channel = connect(&nodes.endpoints[0], None).await.expect("channel");
    let timeout = Duration::from_secs(2);
    let options = UploadOptions { patience: timeout, ..UploadOptions::default() };
    let upload = in_time("the upload", upload_backup(channel, file, "a", options));
    let (taken, ()) = join!(upload, async {
        let mut known = GetUploadResponse::default();
        for (received, end) in [
            (0, Some(Status::unavailable("cut"))),
            (CHUNK, Some(Status::unavailable("cut"))),
            (2 * CHUNK, Some(Status::invalid_argument("begin at 0"))),
            (0, None),
        ] {
            known.received = received;
            nodes.call("GetUpload").await.send(&known);
            let mut call = nodes.call("UploadSnapshot").await;
            let first: SnapshotChunk = call.read().await;
            assert_eq!((first.offset, first.total_size), (received, 3 * CHUNK));
            (known.total_size, known.sha256) = (first.total_size, first.sha256);
            // Two attempts together outlast the timeout.
            sleep(timeout * 3 / 5).await;
            match end {
                Some(status) => call.fail(status),
                None => call.send(&SnapshotMetadata::default()),
            }
        }
    });
    taken.expect("taken");
}
