//! What the log says about incidents at its default level, and about the protocol at `debug`.

use std::assert_matches;

use tracing::level_filters::LevelFilter;

use super::drivers::{Drivers, led, with_leader};
use super::members::change;
use super::quarantine::commit;
use crate::core::{Change, MemberInfo, READ_LEVEL};
use crate::test_subscriber::Logged;
use crate::types::test_tier::by_tier;
use crate::types::{Micros, NodeId};
use crate::wal::{Crash, SyncPolicy};

const SECOND: Micros = 1_000_000;
const CLUSTER: &str = "conveyor_raft::cluster: ";
const PROTOCOL: &str = "conveyor_raft::protocol: ";

const LOST: &str = "this node has lost its leader";
const FOLLOWS: &str = "this node follows a leader";
const WON: &str = "this node has won an election";
const FAILS: &str = "this node keeps failing to be elected";
const SILENT: &str = "this leader does not hear a peer";
const HEARD: &str = "this leader hears a peer again";
const PAUSED: &str = "this process was paused or lacked processor time";

/// The lines of one target, without it.
#[derive(Debug)]
struct Lines(Vec<String>);

impl Lines {
    fn take(logged: &Logged, target: &str) -> Self {
        let all = logged.take();
        Self(all.iter().filter_map(|line| line.strip_prefix(target)).map(str::to_owned).collect())
    }

    fn of(&self, node: NodeId) -> Vec<&str> {
        let field = format!(" node={node} ");
        self.0.iter().filter(|line| line.contains(&field)).map(String::as_str).collect()
    }

    /// Asserts that the node has logged just these lines. Each is given by its start, without the field `node`.
    #[track_caller]
    fn assert_are(&self, node: NodeId, starts: &[String]) {
        let lines = self.of(node);
        assert_eq!(lines.len(), starts.len(), "{lines:#?}");
        for (line, start) in lines.iter().zip(starts) {
            let line = line.replace(&format!(" node={node} "), " ");
            assert!(line.starts_with(start), "{start}: {lines:#?}");
        }
    }

    #[track_caller]
    fn assert_has(&self, node: NodeId, parts: &[&str]) {
        let fits = |line: &&str| parts.iter().all(|part| line.contains(part));
        assert!(self.of(node).iter().any(fits), "{parts:?}: {self:#?}");
    }
}

fn number(line: &str, field: &str) -> u64 {
    let value = line.split(' ').find_map(|word| word.strip_prefix(field)?.strip_prefix('='));
    value.and_then(|value| value.parse().ok()).expect(line)
}

fn wait(drivers: &mut Drivers, time: Micros) {
    drivers.run(time, |_| false);
}

fn followers(leader: NodeId) -> [NodeId; 2] {
    let first = leader % 3 + 1;
    [first, first % 3 + 1]
}

#[test]
fn a_healthy_cluster_logs_nothing_even_at_debug() {
    let logged = Logged::at(LevelFilter::DEBUG);
    let (mut drivers, leader) = led();
    logged.take();
    for _ in 0..30 {
        commit(&mut drivers, leader, "command");
        wait(&mut drivers, SECOND);
    }
    assert_eq!(logged.take(), [""; 0]);
}

#[test]
fn both_ends_of_a_cut_link_name_each_other_and_the_time() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    let [away, other] = followers(leader);

    drivers.hub.isolate(away, true);
    wait(&mut drivers, 5 * SECOND);
    drivers.hub.isolate(away, false);
    wait(&mut drivers, SECOND);

    let lines = Lines::take(&logged, CLUSTER);
    let peer = format!("peer={away} leader={leader} silent_ms=");
    lines.assert_are(leader, &[format!("{SILENT} {peer}"), format!("{HEARD} {peer}")]);
    assert!((5000..5200).contains(&number(lines.of(leader)[1], "silent_ms")));
    let unanswered = format!("{}, {}", leader.min(other), leader.max(other));
    let expected = [
        format!("{LOST} leader={leader} silent_ms="),
        format!("{FAILS} campaigns=3 unanswered={unanswered:?}"),
        format!("{FOLLOWS} leader={leader} leaderless_ms="),
    ];
    lines.assert_are(away, &expected);
    lines.assert_are(other, &[]);
}

#[test]
fn a_failover_names_the_lost_leader_the_new_one_and_its_votes() {
    let (mut drivers, old) = led();
    let logged = Logged::at(LevelFilter::INFO);
    drivers.crash(old, Crash::PowerCut);
    wait(&mut drivers, 3 * SECOND);
    let new = drivers.leader().expect("a leader");
    let other = 6 - old - new;
    let lines = Lines::take(&logged, CLUSTER);
    let lost = format!("{LOST} leader={old} silent_ms=");
    let votes = format!("{}, {}", new.min(other), new.max(other));
    let won = format!("{WON} leader={new} votes={votes:?}");
    lines.assert_are(new, &[lost.clone(), won, format!("{SILENT} peer={old} ")]);
    lines.assert_are(other, &[lost, format!("{FOLLOWS} leader={new} ")]);
}

#[test]
fn a_transfer_loses_no_leader() {
    let (mut drivers, old) = led();
    let logged = Logged::at(LevelFilter::INFO);
    let [new, other] = followers(old);
    drivers.transfer(old, Some(new));
    wait(&mut drivers, SECOND);
    let lines = Lines::take(&logged, CLUSTER);
    lines.assert_are(new, &[format!("{WON} leader={new} ")]);
    for node in [old, other] {
        lines.assert_are(node, &[format!("{FOLLOWS} leader={new} term=")]);
    }
}

#[test]
fn a_leader_that_loses_its_quorum_names_both_peers_and_then_stays_quiet() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    for node in followers(leader) {
        drivers.crash(node, Crash::PowerCut);
    }
    wait(&mut drivers, 60 * SECOND);
    let mut peers = followers(leader);
    peers.sort_unstable();
    let mut expected = peers.map(|peer| format!("{SILENT} peer={peer} ")).to_vec();
    expected.resize(5, FAILS.to_owned());
    let lines = Lines::take(&logged, CLUSTER);
    lines.assert_are(leader, &expected);
    lines.assert_has(leader, &[FAILS, "repeats=2"]);
}

#[test]
fn a_node_that_keeps_failing_says_who_refuses_it_and_why() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    let [behind, other] = followers(leader);
    drivers.crash(behind, Crash::PowerCut);
    commit(&mut drivers, leader, "missed");
    // The only other voter cannot campaign while its disk hangs.
    drivers.node_mut(other).disk_stalls = true;
    drop(drivers.propose(leader, "unsynced"));
    wait(&mut drivers, SECOND);
    drivers.crash(leader, Crash::PowerCut);
    drivers.start(behind);
    wait(&mut drivers, 15 * SECOND);
    let answers = format!("refused=\"{other} has a newer log\" unanswered=\"{leader}\"");
    Lines::take(&logged, CLUSTER).assert_has(behind, &[FAILS, &answers]);
}

#[test]
fn a_node_that_was_paused_says_so_and_blames_no_peer() {
    for leads in [true, false] {
        let (mut drivers, leader) = led();
        let logged = Logged::at(LevelFilter::INFO);
        let paused = if leads { leader } else { leader % 3 + 1 };

        drivers.node_mut(paused).next_turn = drivers.now + 5 * SECOND;
        // The paused node's connections time out, and take a moment to return.
        drivers.hub.isolate(paused, true);
        wait(&mut drivers, 7 * SECOND);
        drivers.hub.isolate(paused, false);
        wait(&mut drivers, 5 * SECOND);

        let lines = Lines::take(&logged, CLUSTER);
        let mut expected = vec![format!("{PAUSED} paused_ms=")];
        expected.extend(leads.then(|| FOLLOWS.to_owned()));
        lines.assert_are(paused, &expected);
        assert!((5000..5100).contains(&number(lines.of(paused)[0], "paused_ms")));
    }
}

#[test]
fn a_follower_needs_a_snapshot_and_has_caught_up() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    let [away, other] = followers(leader);
    drivers.crash(away, Crash::PowerCut);
    commit(&mut drivers, leader, "missed");
    wait(&mut drivers, SECOND);
    drivers.compact(&[leader, other]);
    wait(&mut drivers, SECOND);
    drivers.start(away);
    wait(&mut drivers, 2 * SECOND);
    let needs = "a follower needs a snapshot, since it is empty or the log no longer has its next entry";
    let texts = [SILENT, HEARD, needs, "a follower has caught up after a snapshot"];
    let expected = texts.map(|text| format!("{text} peer={away} "));
    Lines::take(&logged, CLUSTER).assert_are(leader, &expected);
}

#[test]
fn each_member_names_who_was_added_promoted_and_removed() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    let [removed, other] = followers(leader);
    let joiner = drivers.start_another();
    wait(&mut drivers, SECOND);
    let member = MemberInfo {
        replica: drivers.node(joiner).context.me,
        peer_address: "node-4:1".to_owned(),
        ..MemberInfo::default()
    };

    for step in [Change::AddVoter(member), Change::Remove(removed)] {
        assert_matches!(change(&mut drivers, leader, step), Some(Ok(_)));
        wait(&mut drivers, 2 * SECOND);
    }

    let expected = [
        format!("a member was added as a learner peer={joiner} "),
        format!("a member was promoted to a voter peer={joiner} "),
        format!("a member was removed peer={removed} "),
    ];
    let lines = Lines::take(&logged, CLUSTER);
    lines.assert_are(leader, &expected);
    lines.assert_are(other, &expected);
}

#[test]
fn a_rise_is_logged_once_it_is_committed_and_not_again_after_a_restart() {
    let (mut drivers, node) = with_leader(Drivers::new(1, SyncPolicy::Sync));
    let logged = Logged::at(LevelFilter::INFO);

    drivers.node_mut(node).disk_stalls = true;
    drivers.node_mut(node).upgrade((1, READ_LEVEL));
    wait(&mut drivers, SECOND / 5);
    assert_eq!(drivers.node(node).driver.core().feature_level(), READ_LEVEL);
    Lines::take(&logged, CLUSTER).assert_are(node, &[]);

    drivers.node_mut(node).disk_stalls = false;
    wait(&mut drivers, SECOND);
    let risen = "the cluster has risen to feature level 6, from 5".to_owned();
    Lines::take(&logged, CLUSTER).assert_are(node, &[risen]);

    drivers.stop(node);
    // A log that takes larger entries stands for the setting `large_commands`.
    drivers.options.max_entry_bytes += 1 << 10;
    drivers.start(node);
    wait(&mut drivers, SECOND);
    Lines::take(&logged, CLUSTER).assert_are(node, &[WON.to_owned()]);
}

/// Without the third node, each cut also ends the quorum and needs an election, which causes the most lines.
#[test]
fn a_link_that_flaps_for_five_minutes_causes_few_lines_and_the_last_ones_are_true() {
    for (half_period, has_third) in [(SECOND, false), (SECOND, true), (SECOND / 2, true)] {
        let seconds = if has_third { by_tier(20, 300) } else { 300 };
        let (mut drivers, leader) = led();
        let logged = Logged::at(LevelFilter::INFO);
        let [flapping, third] = followers(leader);
        if !has_third {
            drivers.crash(third, Crash::PowerCut);
        }

        for half in 0..seconds * SECOND / half_period {
            drivers.hub.isolate(flapping, half % 2 == 0);
            wait(&mut drivers, half_period);
        }
        wait(&mut drivers, seconds.min(61) * SECOND);

        let lines = Lines::take(&logged, CLUSTER);
        for node in [leader, flapping] {
            let own = lines.of(node);
            assert!(own.len() <= 40, "{own:#?}");
            lines.assert_has(node, &["changes="]);
            let last = |texts: &[&str]| {
                let is_about = |line: &&str| texts.iter().any(|text| line.starts_with(text));
                own.iter().copied().rfind(is_about)
            };
            assert!(last(&[LOST, FOLLOWS, WON]).is_none_or(|line| !line.starts_with(LOST)));
            if drivers.leader() == Some(node) {
                let peer = format!("peer={} ", leader + flapping - node);
                let last = own.iter().rfind(|line| line.contains(&peer) && !line.starts_with(LOST));
                assert!(last.is_some_and(|line| line.starts_with(HEARD)), "{own:#?}");
            }
        }
    }
}

#[test]
fn a_second_layer_at_debug_takes_no_line_from_the_first() {
    let logged = Logged::beside(LevelFilter::INFO, LevelFilter::DEBUG);
    let (mut drivers, leader) = led();
    drivers.node(leader).context.inbox.request(crate::node::inbox::Request::Fail("told to".to_owned()));
    wait(&mut drivers, SECOND / 10);

    let lines = logged.take().concat();
    for line in ["became leader", WON, "told to"] {
        assert!(lines.contains(line), "{line}: {lines}");
    }
}

#[test]
fn the_protocol_is_logged_at_debug_without_the_commands() {
    let (mut drivers, old) = led();
    let logged = Logged::at(LevelFilter::DEBUG);
    let [behind, new] = followers(old);

    drivers.hub.isolate(behind, true);
    commit(&mut drivers, old, "private");
    wait(&mut drivers, SECOND);
    drivers.hub.isolate(old, true);
    drivers.hub.isolate(behind, false);
    wait(&mut drivers, 3 * SECOND);
    assert_eq!(drivers.leader(), Some(new));

    let lines = Lines::take(&logged, PROTOCOL);
    let peer = format!("peer={behind} ");
    for round in ["pre_vote=true", "pre_vote=false"] {
        lines.assert_has(new, &["this node campaigns", round]);
        lines.assert_has(new, &["a peer grants a vote", &peer, round, "reason=Granted"]);
        lines.assert_has(behind, &["this node grants a vote", round]);
    }
    lines.assert_has(new, &["this node refuses a vote", &peer, "reason=Sticky"]);
    lines.assert_has(behind, &["this node rejects an append", "status=Conflict conflict="]);
    lines.assert_has(new, &["a peer rejects an append", &peer, "conflict="]);
    for progress in ["progress=Probe", "progress=Replicate"] {
        lines.assert_has(new, &[&peer, progress]);
    }
    assert!(!lines.0.concat().contains("private"));
}
