//! The Rust client against scripted nodes that are dead, frozen or only slow.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use conveyor_raft::ReadConsistency::Local;
use conveyor_raft::RouterCommand::Noop;
use conveyor_raft::client::{Client, ClientError, ClientOptions};
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::{Certainty, MachineProposeResponse, ProposeBatchResponse, ProposeOutcome};
use conveyor_raft::{ProposeError, WatchOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout};
use tokio::{join, select};
use tonic::Status;

use super::retries::{applied, commands, leader_is, session, settle, settle_next, typed_session};
use crate::support::scripted::{Scripted, assert_idle, in_time};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Reads twelve times, each time for `patience` at most. Returns the nodes that have answered, and how many reads
/// have waited.
async fn twelve_reads(nodes: &mut Scripted, client: &Client, patience: Duration) -> (Vec<usize>, usize) {
    let (mut answered, mut waited) = (Vec::new(), 0);
    for _ in 0..12 {
        let begun = Instant::now();
        let answering = async {
            loop {
                let mut call = nodes.call("Summary").await;
                answered.push(call.node);
                call.send(&());
            }
        };
        select! {
            _ = timeout(patience, client.summary(Local)) => {}
            () = answering => {}
        }
        waited += usize::from(begun.elapsed() > ms(200));
        assert!(begun.elapsed() < ms(2200), "{:?}", begun.elapsed());
    }
    answered.sort();
    (answered, waited)
}

#[tokio::test(start_paused = true)]
async fn reads_avoid_a_silent_node_until_it_answers_again() {
    let mut nodes = Scripted::start(3);
    let client = nodes.client();
    nodes.freeze(1, true);
    let (answered, waited) = twelve_reads(&mut nodes, &client, ms(5000)).await;
    assert_eq!((answered.len(), waited), (12, 1));
    sleep(ms(60_000)).await;
    let avoiding = twelve_reads(&mut nodes, &client, ms(5000)).await;
    assert_eq!(avoiding, ([[0; 6], [2; 6]].concat(), 0));
    nodes.freeze(1, false);
    sleep(ms(100)).await;
    let again = twelve_reads(&mut nodes, &client, ms(5000)).await;
    assert_eq!(again, ([[0; 4], [1; 4], [2; 4]].concat(), 0));
    // Now the client has a connection to the node that falls silent.
    nodes.freeze(2, true);
    let (answered, waited) = twelve_reads(&mut nodes, &client, ms(5000)).await;
    assert_eq!((answered.len(), waited), (12, 1));
}

#[tokio::test(start_paused = true)]
async fn silence_is_noticed_although_no_call_waits_that_long() {
    for (deadline, patience) in [(ms(800), ms(5000)), (ms(5000), ms(800))] {
        let mut nodes = Scripted::start(2);
        let mut options = nodes.options();
        options.deadline = deadline;
        let client = Client::new(options).expect("a client");
        twelve_reads(&mut nodes, &client, patience).await;
        nodes.freeze(0, true);
        twelve_reads(&mut nodes, &client, patience).await;
        let later = twelve_reads(&mut nodes, &client, patience).await;
        assert_eq!(later, (vec![1; 12], 0), "{deadline:?}");
    }
}

/// A node that is cut off from its cluster answers pings, but no linearizable read.
#[tokio::test(start_paused = true)]
async fn a_read_that_waits_at_one_node_is_answered_by_the_next() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let (read, _waiting) = join!(client.summary(Local), async {
        let waiting = nodes.call("Summary").await;
        nodes.call("Summary").await.send(&());
        waiting
    });
    read.expect("answered");
    let avoiding = twelve_reads(&mut nodes, &client, ms(5000)).await;
    assert_eq!(avoiding, (vec![1; 12], 0));
    sleep(ms(10_000)).await;
    assert_eq!(twelve_reads(&mut nodes, &client, ms(5000)).await.0[0], 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_read_keeps_its_deadline_and_runs_once_at_its_node() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let (read, ()) = join!(client.query("slow", Local), async {
        let mut slow = nodes.call("Read").await;
        nodes.assert_quiet(ms(4800)).await;
        slow.send(&());
    });
    read.expect("answered");
}

#[tokio::test(start_paused = true)]
async fn a_slow_command_gets_the_answer_to_its_first_attempt() {
    for method in ["ProposeStream", "ProposeBatch", "Submit", "OpenSession"] {
        let mut nodes = Scripted::start(1);
        let client = nodes.client();
        let session = session(&mut nodes, &client).await;
        let call = async {
            match method {
                "ProposeStream" => session.propose(Noop).await.map(drop),
                "ProposeBatch" => session.propose_batch(vec![Noop]).await?.remove(0).map(drop),
                "Submit" => session.propose_bytes([1], 1).await.map(drop),
                _ => client.open_session().await.map(drop),
            }
        };
        let (answer, _first) = join!(call, async {
            let mut first = nodes.call(method).await;
            first.accept();
            sleep(ms(4800)).await;
            let outcomes = vec![ProposeOutcome { outcome: Some(applied()) }];
            match method {
                "ProposeStream" => settle_next(&mut first, applied()).await,
                "ProposeBatch" => first.send(&ProposeBatchResponse { outcomes }),
                _ => first.send(&MachineProposeResponse::default()),
            }
            (method == "ProposeStream").then_some(first)
        });
        assert!(answer.is_ok(), "{method}: {answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn commands_do_not_return_to_a_dead_leader_that_a_follower_still_names() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let session = session(&mut nodes, &client).await;
    let begun = Instant::now();
    let (answer, _streams) = join!(session.propose(Noop), async {
        let mut dead = nodes.call("ProposeStream").await;
        commands(&mut dead, 1).await;
        sleep(ms(10)).await;
        nodes.freeze(0, true);
        while begun.elapsed() < ms(2500) {
            let hint = leader_is(&nodes.endpoints[0]);
            settle_next(&mut nodes.call("ProposeStream").await, hint).await;
        }
        let mut elected = nodes.call("ProposeStream").await;
        settle_next(&mut elected, applied()).await;
        (dead, elected)
    });
    answer.expect("applied");
    assert!(begun.elapsed() < ms(3000), "{:?}", begun.elapsed());
    sleep(ms(100)).await;
    assert_idle(&client);
}

#[tokio::test(start_paused = true)]
async fn a_sessionless_command_waits_for_its_silent_node_while_later_ones_move_on() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let (first, mut old) = join!(client.propose(Noop), async {
        let mut stream = nodes.call("ProposeStream").await;
        settle_next(&mut stream, applied()).await;
        stream
    });
    first.expect("applied");
    nodes.freeze(0, true);
    let later = async {
        sleep(ms(2100)).await;
        client.propose(Noop).await
    };
    let (waiting, later, _new) = join!(client.propose(Noop), later, async {
        let mut new = nodes.call("ProposeStream").await;
        settle_next(&mut new, applied()).await;
        nodes.freeze(0, false);
        let id = commands(&mut old, 1).await[0];
        settle(&mut old, id, applied());
        new
    });
    waiting.and(later).expect("applied");
}

#[tokio::test(start_paused = true)]
async fn no_command_is_sent_to_a_node_that_only_accepts_connections() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    nodes.freeze(0, true);
    let (answer, ()) = join!(client.propose_bytes([1]), async {
        nodes.call("Submit").await.send(&());
    });
    answer.expect("applied");
}

#[tokio::test(start_paused = true)]
async fn a_watch_leaves_a_silent_node_after_two_seconds() {
    let mut nodes = Scripted::start(2);
    let mut watcher = nodes.client().watch(WatchOptions::default());
    let (ended, ()) = join!(watcher.next(), async {
        let mut first = nodes.call("Watch").await;
        first.accept();
        nodes.assert_quiet(ms(5000)).await;
        nodes.freeze(first.node, true);
        let next = timeout(ms(2100), nodes.call("Watch")).await;
        next.expect("in time").fail(Status::permission_denied("enough"));
    });
    ended.expect_err("refused");
}

/// Carries a connection to the socket `path`, and ends it at the third ping as gRPC's own servers do.
async fn limit_pings(mut client: UnixStream, path: String, cuts: Arc<AtomicUsize>) {
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0";
    const GOAWAY: &[u8] = b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";
    let mut node = UnixStream::connect(path).await.expect("it listens");
    let ((mut from_client, mut to_client), (mut from_node, mut to_node)) = (client.split(), node.split());
    let three_pings = async {
        let (mut bytes, mut pings) = ([0; 4096], 0);
        loop {
            let len = from_client.read(&mut bytes).await.ok().filter(|len| *len > 0)?;
            pings += usize::from(bytes[..len].starts_with(PING));
            if pings == 3 {
                return Some(());
            }
            to_node.write_all(&bytes[..len]).await.ok()?;
        }
    };
    let is_abused = select! {
        abused = three_pings => abused.is_some(),
        _ = copy(&mut from_node, &mut to_client) => false,
    };
    if is_abused {
        cuts.fetch_add(1, Ordering::Relaxed);
        client.write_all(GOAWAY).await.expect("the client reads");
    }
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_limits_pings_cuts_a_client_only_once() {
    let mut nodes = Scripted::start(1);
    let (path, cuts) = (nodes.dir.path().join("proxy"), Arc::<AtomicUsize>::default());
    let (proxy, counted) = (UnixListener::bind(&path).expect("bound"), Arc::clone(&cuts));
    let node = nodes.endpoints[0].replace("unix:", "");
    tokio::spawn(async move {
        while let Ok((client, _)) = proxy.accept().await {
            tokio::spawn(limit_pings(client, node.clone(), Arc::clone(&counted)));
        }
    });
    let options = ClientOptions::new([format!("unix:{}", path.display())], None);
    let client = Client::new(options).expect("a client");
    // This leaves an idle link for commands, which was opened before the complaint.
    let _session = session(&mut nodes, &client).await;
    let mut watcher = client.watch(WatchOptions::default());
    let (ended, ()) = join!(watcher.next(), async {
        let mut first = nodes.call("Watch").await;
        first.accept();
        let mut second = nodes.call("Watch").await;
        second.accept();
        nodes.assert_quiet(ms(14_000)).await;
        second.fail(Status::permission_denied("enough"));
    });
    ended.expect_err("refused");
    let (slow, mut stream) = join!(client.propose(Noop), async {
        let mut stream = nodes.call("ProposeStream").await;
        let id = commands(&mut stream, 1).await[0];
        sleep(ms(4500)).await;
        settle(&mut stream, id, applied());
        stream
    });
    slow.expect("applied");
    sleep(ms(10_000)).await;
    let (later, ()) = join!(client.propose(Noop), settle_next(&mut stream, applied()));
    later.expect("applied on the same stream");
    assert_eq!(cuts.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_after_an_unknown_attempt_keeps_its_reason_and_ends_the_documented_loop() {
    type Router = conveyor_raft::RouterStateMachine;
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let session = typed_session::<Router>(&mut nodes, &client).await;
    let mut command = session.number(&Noop).await.expect("a number");
    let sending = async {
        loop {
            match command.send().await {
                Err(ClientError::Unknown { .. } | ClientError::Deadline { .. }) => {}
                outcome => break outcome,
            }
        }
    };
    let (outcome, ()) = join!(in_time("the loop", sending), async {
        nodes.call("Submit").await.cut();
        let refusal = Status::permission_denied("the role is gone");
        nodes.call("Submit").await.fail(refusal);
    });
    let error = outcome.expect_err("refused");
    assert_eq!(error.certainty(), Certainty::Unknown);
    assert!(error.to_string().contains("the role is gone"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_forwarded_command_names_no_entry() {
    let mut nodes = Scripted::start(1);
    let options = ClientOptions { forward: true, ..nodes.options() };
    let client = Client::new(options).expect("a client");
    let (lost, ()) = join!(client.propose(Noop), async {
        let unknown = Outcome::Unknown(Default::default());
        settle_next(&mut nodes.call("ProposeStream").await, unknown).await;
    });
    let on_node = |index, term| ProposeError::Unknown { index, term }.to_string();
    for text in [lost.expect_err("lost").to_string(), on_node(0, 0)] {
        assert!(text.contains("no answer") && !text.contains('0'), "{text}");
    }
    assert!(on_node(7, 2).contains("appended at index 7 in term 2"));
}
