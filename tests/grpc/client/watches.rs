//! Watches of the Rust client against scripted nodes: streams that break, and nodes that lack changes.

use std::assert_matches;
use std::time::Duration;

use conveyor_raft::client::{Client, MachineNews, WatchFailure, WatchNews, Watcher};
use conveyor_raft::node::{ReadConsistency, WatchFrom, WatchOptions};
use conveyor_raft::proto::watch_response::Told;
use conveyor_raft::proto::{
    Compacted, WatchAfterKeyRequest, WatchChanges, WatchEnd, WatchEndReason, WatchProgress, WatchRequest, WatchReset,
    WatchResponse, WatchState, WatchedEntry,
};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::common::typed::Typed;
use crate::support::scripted::{Call, Scripted, in_time, with_detail};

/// The index of the progress that ends a script.
const LAST: u64 = 99;

fn tell(call: &mut Call, told: Told) {
    call.send(&WatchResponse { told: Some(told) });
}

fn state(index: u64, complete: bool) -> Told {
    Told::State(WatchState { index, complete, ..WatchState::default() })
}

fn changes(indexes: &[u64]) -> Told {
    let entries = indexes.iter().map(|&index| WatchedEntry { index, ..WatchedEntry::default() });
    let entries = entries.collect();
    Told::Changes(WatchChanges { entries })
}

fn progress(index: u64) -> Told {
    Told::Progress(WatchProgress { index, time_ms: 0 })
}

/// The events before [`LAST`], in words.
async fn news(watcher: &mut Watcher) -> Vec<String> {
    let mut all = Vec::new();
    loop {
        let news = in_time("an event", watcher.next()).await;
        all.push(match news.expect("it goes on") {
            WatchNews::Progress { index: LAST } => return all,
            WatchNews::Progress { index } => format!("progress {index}"),
            WatchNews::State { index, .. } => format!("state {index}"),
            WatchNews::Changes(entry) => format!("change {}", entry.index),
            WatchNews::Reset { index } => format!("reset {index}"),
        });
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_breaks_after_any_message_misses_and_repeats_nothing() {
    // Each message, its events, and the index to resume from after it.
    let messages: [(Told, &[&str], Option<u64>); 8] = [
        (state(5, false), &["state 5"], None),
        (state(5, true), &["state 5"], Some(5)),
        (changes(&[6, 7]), &["change 6", "change 7"], Some(7)),
        (progress(9), &["progress 9"], Some(9)),
        (Told::Reset(WatchReset { index: 20 }), &["reset 20"], None),
        (state(20, false), &["state 20"], None),
        (state(20, true), &["state 20"], Some(20)),
        (changes(&[21]), &["change 21"], Some(21)),
    ];
    let ends: [fn(Call); 3] = [Call::cut, drop, |mut call| {
        tell(&mut call, Told::End(WatchEnd::default()));
    }];
    let mut nodes = Scripted::start(2);
    for (count, end) in (1..=messages.len()).flat_map(|count| ends.map(|end| (count, end))) {
        let sent = &messages[..count];
        let mut watcher = nodes.client().watch(WatchOptions::default());
        let (news, from) = tokio::join!(news(&mut watcher), async {
            let mut first = nodes.call("Watch").await;
            for (told, ..) in sent {
                tell(&mut first, told.clone());
            }
            end(first);
            // What the watcher remembers must outlast a node that refuses.
            nodes.call("Watch").await.cut();
            let mut next = nodes.call("Watch").await;
            let request: WatchRequest = next.read().await;
            tell(&mut next, progress(LAST));
            request.from
        });
        assert_eq!(from, sent[count - 1].2, "after {count} messages");
        let mut expected: Vec<_> = sent.iter().flat_map(|message| message.1).copied().collect();
        // A state that came in part is void.
        expected.extend(from.is_none().then_some("reset 0"));
        assert_eq!(news, expected, "after {count} messages");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_was_too_slow_for_a_state_receives_the_next_one_ahead() {
    let mut nodes = Scripted::start(1);
    let mut watcher = nodes.client().watch(WatchOptions::default());
    let events = async {
        for _ in 0..2 {
            let news = in_time("a part and a reset", watcher.next()).await;
            news.expect("it goes on");
        }
    };
    let ((), _first) = tokio::join!(events, async {
        let mut first = nodes.call("Watch").await;
        tell(&mut first, state(5, false));
        let reason = WatchEndReason::Behind.into();
        tell(&mut first, Told::End(WatchEnd { reason, resume_from: None }));
        first
    });
    let early = tokio::time::timeout(Duration::from_secs(1), watcher.next());
    let (early, mut second) = tokio::join!(early, async {
        let mut second = nodes.call("Watch").await;
        tell(&mut second, state(6, false));
        second
    });
    assert!(early.is_err(), "{early:?}");
    for told in [state(6, true), changes(&[7]), progress(LAST)] {
        tell(&mut second, told);
    }
    assert_eq!(news(&mut watcher).await, ["state 6", "state 6", "change 7"]);
}

fn compacted(oldest: u64) -> Status {
    let compacted = Compacted { oldest, ..Compacted::default() };
    with_detail(Code::OutOfRange, &compacted)
}

fn after(index: u64) -> WatchOptions {
    WatchOptions { from: WatchFrom::After(index), ..WatchOptions::default() }
}

#[tokio::test(start_paused = true)]
async fn a_watch_fails_as_compacted_only_when_all_nodes_in_a_row_lack_its_changes() {
    let mut nodes = Scripted::start(2);
    let mut watcher = nodes.client().watch(after(3));
    for (each, lowest) in [([7, 5], 5), ([8, 9], 8)] {
        let (failed, ()) = tokio::join!(in_time("a failure", watcher.next()), async {
            for oldest in each {
                nodes.call("Watch").await.fail(compacted(oldest));
            }
        });
        assert_matches!(failed, Err(WatchFailure::Compacted { oldest }) if oldest == lowest);
    }
    for _ in 0..2 {
        tokio::join!(news(&mut watcher), async {
            nodes.call("Watch").await.fail(compacted(200));
            tell(&mut nodes.call("Watch").await, progress(LAST));
        });
    }
}

#[tokio::test(start_paused = true)]
async fn the_pauses_of_a_watch_begin_short_in_every_outage() {
    let mut nodes = Scripted::start(1);
    let mut watcher = nodes.client().watch(after(3));
    for _ in 0..2 {
        tokio::join!(news(&mut watcher), async {
            let (mut call, mut pauses) = (nodes.call("Watch").await, Vec::new());
            for _ in 0..7 {
                call.cut();
                let begun = Instant::now();
                call = nodes.call("Watch").await;
                pauses.push(begun.elapsed());
            }
            assert!(pauses[0] < Duration::from_millis(100), "{pauses:?}");
            assert!(pauses[6] > Duration::from_millis(500), "{pauses:?}");
            tell(&mut call, progress(LAST));
        });
    }
}

/// Each watcher goes through the nodes by itself, and fails only after it has asked all of them.
#[tokio::test(start_paused = true)]
async fn a_watcher_asks_every_node_whatever_other_watchers_do() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let [mut one, mut other] = [3, 4].map(|index| client.watch(after(index)));
    let _one = tokio::spawn(async move { one.next().await });
    let first = nodes.call("Watch").await;
    let _other = tokio::spawn(async move { other.next().await });
    let others = nodes.call("Watch").await;
    let asked = first.node;
    assert_ne!(others.node, asked, "watchers spread over the nodes");
    first.fail(compacted(7));
    assert_ne!(nodes.call("Watch").await.node, asked);
}

/// A cancelled call does not restart the pause, the connection attempt or the wait for a silent node.
#[tokio::test(start_paused = true)]
async fn a_watcher_whose_calls_are_cancelled_still_reconnects() {
    let mut nodes = Scripted::start(1);
    let mut watcher = nodes.client().watch(after(3));
    let polled = async {
        loop {
            let news = tokio::time::timeout(Duration::from_millis(250), watcher.next());
            if let Ok(news) = news.await {
                return news.expect("it goes on");
            }
        }
    };
    let (news, ()) = tokio::join!(polled, async {
        for _ in 0..8 {
            nodes.call("Watch").await.cut();
        }
        let mut silent = nodes.call("Watch").await;
        silent.accept();
        let mut slow = nodes.call("Watch").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        tell(&mut slow, progress(LAST));
    });
    assert_eq!(news, WatchNews::Progress { index: LAST });
}

#[tokio::test(start_paused = true)]
async fn a_watch_stays_at_a_node_that_reports_progress_until_it_says_that_it_ends() {
    let mut nodes = Scripted::start(2);
    let (prefixes, renewals) = (vec!["groups/".to_owned()], true);
    let options = WatchOptions { prefixes: prefixes.clone(), renewals, ..after(3) };
    let mut watcher = nodes.client().watch(options);
    tokio::join!(news(&mut watcher), async {
        let mut first = nodes.call("Watch").await;
        for index in 4..8 {
            tell(&mut first, progress(index));
            nodes.assert_quiet(Duration::from_secs(5)).await;
        }
        tell(&mut first, Told::End(WatchEnd::default()));
        let begun = Instant::now();
        let mut next = nodes.call("Watch").await;
        assert!(begun.elapsed() < Duration::from_secs(1));
        let from = Some(7);
        assert_eq!(WatchRequest { prefixes, from, renewals }, next.read().await);
        tell(&mut next, progress(LAST));
    });
    assert_eq!(watcher.resume_from(), Some(LAST));
    assert_eq!(watcher.endpoint(), Some(&*nodes.endpoints[1]));
}

/// A field that the client does not know, of more than the 4 MiB that gRPC allows by default.
#[derive(prost::Message)]
struct Large {
    #[prost(bytes, tag = "1000")]
    padding: Vec<u8>,
}

#[tokio::test(start_paused = true)]
async fn a_watch_leaves_a_node_that_never_begins_to_answer() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let mut watcher = client.watch(after(3));
    tokio::join!(news(&mut watcher), async {
        let silent = nodes.call("Watch").await;
        let mut next = nodes.call("Watch").await;
        assert_ne!(next.node, silent.node);
        tell(&mut next, progress(LAST));
    });
}

#[tokio::test(start_paused = true)]
async fn watches_and_states_may_have_large_parts() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let mut watcher = client.watch(after(3));
    let padding = vec![0; 5 << 20];
    let large = Large { padding };
    tokio::join!(news(&mut watcher), async {
        let mut call = nodes.call("Watch").await;
        call.send(&large);
        tell(&mut call, progress(LAST));
    });
    let (state, ()) = tokio::join!(client.state(ReadConsistency::Local), async {
        nodes.call("GetState").await.send(&large);
    });
    state.expect("a state");
}

#[tokio::test(start_paused = true)]
async fn a_watch_is_refused_as_unsupported_only_when_no_node_serves_it() {
    let mut nodes = Scripted::start(2);
    let mut watcher = nodes.client().watch(after(3));
    let unsupported = || Status::unimplemented("an older release");
    // A node that is down does not hide that the other one has never served the watch.
    let (failed, ()) = tokio::join!(in_time("a failure", watcher.next()), async {
        nodes.call("Watch").await.fail(unsupported());
        nodes.call("Watch").await.cut();
        nodes.call("Watch").await.fail(unsupported());
    });
    assert_matches!(failed, Err(WatchFailure::Refused(_)));

    // Once a node has served it, the watcher waits while that node restarts.
    for restart_rounds in [0, 3] {
        tokio::join!(news(&mut watcher), async {
            for _ in 0..restart_rounds {
                nodes.call("Watch").await.fail(unsupported());
                nodes.call("Watch").await.cut();
            }
            nodes.call("Watch").await.fail(unsupported());
            tell(&mut nodes.call("Watch").await, progress(LAST));
        });
    }
    let (failed, ()) = tokio::join!(in_time("a failure", watcher.next()), async {
        nodes.call("Watch").await.fail(unsupported());
        nodes.call("Watch").await.fail(unsupported());
    });
    assert_matches!(failed, Err(WatchFailure::Refused(_)));
}

#[tokio::test(start_paused = true)]
async fn a_watch_behind_a_key_is_reset_at_the_only_node_that_can_serve_it() {
    let mut nodes = Scripted::start(2);
    let options = WatchOptions { prefixes: vec!["/a/".into()], after_key: Some("/a/1".into()), ..Default::default() };
    let mut watcher = nodes.client().watch_machine(options);
    let events = async {
        in_time("the state", watcher.next()).await.expect("it begins");
        in_time("a reset", watcher.next()).await
    };
    let (event, _call) = tokio::join!(events, async {
        tell(&mut nodes.call("WatchAfterKey").await, state(5, true));
        for _ in 0..2 {
            nodes.call("WatchAfterKey").await.fail(Status::unimplemented("an older release"));
            nodes.call("WatchAfterKey").await.fail(compacted(7));
        }
        let mut again = nodes.call("WatchAfterKey").await;
        let request = again.read::<WatchAfterKeyRequest>().await;
        assert_eq!((request.watch.expect("its options").from, &*request.after_key), (None, "/a/1"));
        tell(&mut again, state(8, true));
        again
    });
    assert_matches!(event, Ok(MachineNews::Reset { .. }));
}

#[tokio::test(start_paused = true)]
async fn compaction_resets_a_machines_watch_only_if_it_began_with_the_state() {
    let mut nodes = Scripted::start(1);
    let mut watcher = nodes.client().watch_machine(WatchOptions::default());
    let events = async {
        let mut events = Vec::new();
        for _ in 0..3 {
            events.push(in_time("an event", watcher.next()).await.expect("it goes on"));
        }
        events
    };
    let (events, ()) = tokio::join!(events, async {
        tell(&mut nodes.call("Watch").await, state(5, true));
        nodes.call("Watch").await.fail(compacted(7));
        let mut again = nodes.call("Watch").await;
        assert_eq!(again.read::<WatchRequest>().await.from, None);
        tell(&mut again, state(8, true));
    });
    assert_matches!(events[1], MachineNews::Reset { .. }, "{events:?}");
    assert_eq!(watcher.resume_from(), Some(8));

    let mut watcher = nodes.client().watch_machine(after(3));
    let (failed, ()) = tokio::join!(in_time("a failure", watcher.next()), async {
        nodes.call("Watch").await.fail(compacted(7));
    });
    assert_matches!(failed, Err(WatchFailure::Compacted { oldest: 7 }));
}

async fn begin_watches(nodes: &mut Scripted, client: &Client, count: usize) -> Vec<(Watcher, Call)> {
    let mut watches = Vec::new();
    for _ in 0..count {
        let mut watcher = client.watch(WatchOptions::default());
        let (_, call) = tokio::join!(news(&mut watcher), async {
            let mut call = nodes.call("Watch").await;
            tell(&mut call, progress(LAST));
            call
        });
        watches.push((watcher, call));
    }
    watches
}

#[tokio::test(start_paused = true)]
async fn further_watchers_widen_for_a_large_state_and_all_do_if_the_node_is_distant() {
    for (delay_ms, widened) in [(0, 20), (50, 22)] {
        let mut nodes = Scripted::start(1);
        let client = nodes.client();
        let mut watches = begin_watches(&mut nodes, &client, 20).await;
        let delay = || tokio::time::sleep(Duration::from_millis(delay_ms));
        for nth in 0..22 {
            let mut watcher = client.watch(WatchOptions::default());
            nodes.freeze(0, delay_ms > 0);
            let (_, mut call) = tokio::join!(news(&mut watcher), async {
                delay().await;
                nodes.freeze(0, false);
                let mut call = nodes.call("Watch").await;
                delay().await;
                tell(&mut call, state(5, false));
                if nth < widened {
                    call = nodes.call("Watch").await;
                }
                tell(&mut call, state(5, true));
                tell(&mut call, progress(LAST));
                call
            });
            // Only a wide window lets a paused watcher receive this.
            tell(&mut call, changes(&[100; 25_000]));
            nodes.assert_quiet(Duration::from_millis(100)).await;
            nodes.freeze(0, true);
            let received = tokio::time::timeout(Duration::from_millis(20), watcher.next()).await;
            assert_eq!(received.is_ok(), nth < widened, "{nth} at {delay_ms} ms");
            watches.push((watcher, call));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_widens_returns_nothing_of_its_first_state() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let _idle = begin_watches(&mut nodes, &client, 20).await;
    let mut watcher = client.watch(WatchOptions::default());
    let (events, _calls) = tokio::join!(news(&mut watcher), async {
        let mut narrow = nodes.call("Watch").await;
        tell(&mut narrow, state(5, false));
        let mut wide = nodes.call("Watch").await;
        tell(&mut wide, state(6, true));
        tell(&mut wide, progress(LAST));
        [narrow, wide]
    });
    assert_eq!(events, ["state 6"]);
}

#[tokio::test(start_paused = true)]
async fn a_further_watcher_keeps_its_stream_if_a_wide_one_is_refused() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let mut watches = begin_watches(&mut nodes, &client, 21).await;
    let (watcher, narrow) = &mut watches[20];
    tell(narrow, changes(&[100; 25_000]));
    tell(narrow, changes(&[101; 25_000]));
    tell(narrow, progress(LAST));
    let (events, ()) = tokio::join!(news(watcher), async {
        let mut wide = nodes.call("Watch").await;
        assert_eq!(wide.read::<WatchRequest>().await.from, Some(LAST));
        wide.fail(compacted(7));
    });
    assert_eq!(events.len(), 50_000);
    nodes.assert_quiet(Duration::from_millis(100)).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_few_paused_watchers_receive_much() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let mut watches = begin_watches(&mut nodes, &client, 21).await;
    let mut last = watches.split_off(19);
    // This leaves its wide window to the next watcher.
    watches.remove(0);
    last.extend(begin_watches(&mut nodes, &client, 1).await);
    let of_100_kb = changes(&[100; 25_000]);
    for (_, call) in &mut last {
        tell(call, of_100_kb.clone());
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    nodes.freeze(0, true);
    for ((watcher, _), is_wide) in last.iter_mut().zip([true, false, true]) {
        let received = tokio::time::timeout(Duration::from_millis(100), watcher.next()).await;
        assert_eq!(received.is_ok(), is_wide);
    }
}
