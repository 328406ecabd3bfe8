//! Adding, replacing and removing members by the command line, under load.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::sync::watch;

use crate::common;
use crate::common::processes;
use crate::common::processes::{Running, Site, TIMEOUT, stderr, stdout};
use crate::common::test_tier::by_tier;
use crate::common::wait::retry;
use crate::support::client::Caller;
use crate::support::history::History;
use crate::support::metrics::{get, scraped, until, value};
use crate::support::unreadable_entry;

/// The program, as an operator would call it with some of the nodes.
struct Operator<'a> {
    site: &'a Site,
    nodes: Vec<u64>,
}

impl Operator<'_> {
    fn program(&self, args: &[&str]) -> std::process::Output {
        self.program_within(args, "30")
    }

    fn program_within(&self, args: &[&str], seconds: &str) -> std::process::Output {
        let endpoints: Vec<_> = self.nodes.iter().map(|id| self.site.endpoint(*id)).collect();
        let certs = self.site.path("certs");
        let mut all = args.to_vec();
        let endpoints = endpoints.join(",");
        all.extend(["--endpoint", &endpoints, "--timeout", seconds]);
        all.extend(["--certs", certs.to_str().expect("UTF-8")]);
        tokio::task::block_in_place(|| processes::run(&all))
    }

    /// Repeats a step that an election interrupted, as the manual allows.
    fn settled(&self, args: &[&str]) -> std::process::Output {
        until(&format!("{args:?}"), || {
            Some(self.program(args)).filter(|output| !matches!(output.status.code(), Some(3 | 5)))
        })
    }

    fn runs(&self, args: &[&str]) -> String {
        let output = self.settled(args);
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        stdout(&output)
    }

    /// An attempt with an unknown outcome may have removed it.
    fn remove(&self, node: u64) {
        let output = self.settled(&["members", "remove", &node.to_string()]);
        let said = stderr(&output);
        assert!(output.status.success() || said.contains("no such member"), "{said}");
    }

    /// A transfer is given up after an election timeout.
    fn transfer(&self, to: u64) {
        until("a transfer", || {
            let output = self.program(&["transfer-leadership", "--to", &to.to_string()]);
            output.status.success().then_some(())
        });
    }

    fn refused(&self, args: &[&str]) -> String {
        let output = self.settled(args);
        assert_eq!(output.status.code(), Some(1), "{args:?}: {}", stdout(&output));
        stderr(&output)
    }

    fn members(&self) -> Value {
        let text = self.runs(&["members", "list", "--json"]);
        serde_json::from_str(&text).expect("JSON")
    }

    /// Until these are the voters, by a configuration that is committed.
    fn wait_for_voters(&self, expected: &[u64]) {
        let give_up = Instant::now() + TIMEOUT;
        loop {
            let view = self.members();
            let members = view["committed"]["members"].as_array();
            let votes = |member: &&Value| member["standing"] == "voter";
            let voters = members.into_iter().flatten().filter(votes);
            let voters: Vec<_> = voters.filter_map(|member| member["node_id"].as_u64()).collect();
            if voters == expected {
                return;
            }
            assert!(Instant::now() < give_up, "{view}");
            std::thread::sleep(Duration::from_millis(150));
        }
    }

    /// The incarnation of a node that learns, by a configuration that is committed.
    fn learner(&self, node: u64) -> Option<String> {
        let view = self.members();
        let mut members = view["committed"]["members"].as_array()?.iter();
        let learns = |one: &&Value| one["node_id"] == node && one["standing"] == "learner";
        let found = members.find(learns)?;
        found["incarnation"].as_str().map(str::to_owned)
    }

    /// Until the node is seen by a member.
    fn wait_for(&self, node: u64) {
        let give_up = Instant::now() + TIMEOUT;
        let waits = |view: &Value| {
            let waiting = view["waiting"].as_array().cloned().unwrap_or_default();
            waiting.iter().any(|one| one["node_id"] == node)
        };
        while !waits(&self.members()) {
            assert!(Instant::now() < give_up, "{}", self.site.log(node));
            std::thread::sleep(Duration::from_millis(150));
        }
    }
}

/// Proposes until told to stop; the longest time between two answers.
async fn load(mut caller: Caller, mut stop: watch::Receiver<bool>) -> (History, Duration) {
    let mut history = History::begin(&mut caller).await;
    let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
    while !*stop.borrow_and_update() || history.acknowledged.len() <= 100 {
        let before = history.acknowledged.len();
        history.send_and_pause(&mut caller).await;
        if history.acknowledged.len() > before {
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }
        // Enough to see every gap, and little to catch up with.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    (history, longest)
}

/// In its status, whether it led or followed.
async fn says_that_it_was_removed(site: &Site, node: u64) {
    let give_up = Instant::now() + TIMEOUT;
    let caller = Caller::new(site);
    loop {
        let status = caller.status(&site.endpoint(node)).await;
        let advice = status.and_then(|status| status.advice).unwrap_or_default();
        if advice.contains("was removed") {
            return;
        }
        assert!(Instant::now() < give_up, "node {node}: {advice:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn stop(nodes: &mut Vec<Running>, id: u64, site: &Site) {
    let at = nodes.iter().position(|running| running.node == id);
    let node = nodes.swap_remove(at.expect("runs"));
    let status = tokio::task::block_in_place(|| node.terminate());
    assert!(status.success(), "node {id}: {}", site.log(id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_processes_grow_to_five_and_shrink_to_three_others_under_load() {
    let _guard = common::waiting_guard();
    let site = Site::growing(3, 6);
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    Caller::new(&site).leader().await;
    let (told, stopped) = watch::channel(false);
    // A task of its own: the operator's programs block theirs.
    let commands = tokio::spawn(load(Caller::new(&site), stopped));
    let mut operator = Operator { site: &site, nodes: vec![1, 2, 3] };
    operator.wait_for_voters(&[1, 2, 3]);
    for (wrong, told) in [
        (&["add", "9"][..], "node 9 does not wait at any of the endpoints"),
        (&["remove", "9"], "node 9: there is no such member"),
        (&["update", "9", "--address", "a:1"], "node 9 is not a member"),
        (&["promote", "9"], "node 9 is not a member"),
        (&["skip", "1"], "error: the leader's state machine has not stopped at that entry"),
        (&["demote", "3", "--expected", "77"], "node 3: the members have changed meanwhile, at index 1"),
    ] {
        let said = operator.refused(&[&["members"], wrong].concat());
        assert!(said.contains(told), "{wrong:?}: {said}");
    }
    let again = operator.runs(&["members", "promote", "3"]);
    assert!(again.contains("node 3 votes already"), "{again}");
    let shown = operator.runs(&["status"]);
    for line in ["  log start   0\n", "  snapshot    none\n"] {
        assert!(shown.contains(line), "{line}: {shown}");
    }
    for id in [4, 5] {
        nodes.push(site.start(id));
        operator.wait_for(id);
        let id = id.to_string();
        operator.runs(&["members", "add", &id, "--wait"]);
    }
    operator.wait_for_voters(&[1, 2, 3, 4, 5]);

    operator.runs(&["members", "demote", "5"]);
    operator.wait_for_voters(&[1, 2, 3, 4]);
    operator.runs(&["members", "promote", "5", "--wait"]);
    let elsewhere = site.endpoint(5).replace("127.0.0.1", "localhost");
    operator.runs(&["members", "update", "5", "--client-endpoint", &elsewhere]);
    until("the new endpoint and a leader", || {
        let shown = operator.runs(&["members", "list"]);
        (shown.contains(&elsewhere) && shown.contains(" leads\n")).then_some(())
    });

    operator.nodes = vec![3, 4, 5];
    for id in [1, 2] {
        // The one that leads too: each of them once.
        operator.transfer(id);
        operator.remove(id);
        says_that_it_was_removed(&site, id).await;
        stop(&mut nodes, id, &site);
    }
    operator.wait_for_voters(&[3, 4, 5]);

    nodes.push(site.start(6));
    // Node 6 lists the first three, of which node 3 is left.
    operator.wait_for(6);
    let replace = ["members", "replace", "3", "--with", "6", "--wait"];
    operator.runs(&replace);
    let again = operator.runs(&replace);
    assert!(again.contains("node 6 votes already"), "{again}");
    operator.nodes = vec![4, 5, 6];
    says_that_it_was_removed(&site, 3).await;
    stop(&mut nodes, 3, &site);
    operator.wait_for_voters(&[4, 5, 6]);
    told.send(true).expect("it still proposes");
    let (history, longest) = commands.await.expect("every command has its fate");
    println!("{} commands answered, {longest:?} without an answer at most", history.acknowledged.len());
    let mut caller = Caller::new(&site);
    caller.only(&site, &[4, 5, 6]);
    history.check_all(&site, &caller, 4..=6).await;
    assert!(longest < TIMEOUT, "{longest:?} without an answer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_nodes_bootstrap_no_cluster() {
    let _guard = common::waiting_guard();
    let site = Site::waiting(2);
    let nodes: Vec<_> = (1..=2).map(|node| site.start(node)).collect();
    Caller::new(&site).reachable().await;
    let operator = Operator { site: &site, nodes: vec![1] };
    operator.wait_for(2);
    // The nodes know of each other, and either would found a cluster at once if it were to.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let view = operator.members();
    assert_eq!((&view["in_force"], &view["committed"]), (&Value::Null, &Value::Null));
    let said = operator.runs(&["members", "list"]);
    assert!(said.contains("node 1 has no members yet"), "{said}");
    assert!(said.contains("waits to be added\n  node 2    waiting"), "{said}");
    drop(nodes);
}

/// No command says that the `lost` voter votes, while its successor answers clients and reaches no member.
fn stays_outside(site: &Site, lost: u64) {
    let settings = std::fs::read_to_string(site.config(lost)).expect("settings");
    let list = settings.lines().find(|line| line.starts_with("list = "));
    let nowhere = format!("127.0.0.1:{}", common::ports::reserve());
    let alone = format!("list = [{{ id = 9, addr = {nowhere:?} }}]");
    site.reset(lost, list.expect("a list"), &alone);
    site.reset(lost, "join = false", "join = true");
    let successor = site.start(lost);
    let asked = Operator { site, nodes: vec![lost] };
    asked.members();
    let (endpoint, certs) = (site.endpoint(lost % 3 + 1), site.path("certs"));
    let (node, certs) = (lost.to_string(), certs.to_str().expect("UTF-8"));
    for verb in ["replace", "add"] {
        let command = ["members", verb, &node, "--wait", "--timeout", "1"];
        let args = [&command[..], &["--endpoint", &endpoint, "--certs", certs]].concat();
        let output = tokio::task::block_in_place(|| processes::run(&args));
        assert!(!output.status.success(), "{verb}: {}", stdout(&output));
    }
    successor.kill();
    std::fs::write(site.config(lost), settings).expect("settings");
}

/// The earlier replacement of a `voter` does not pass for that by a node which the members refuse.
fn is_refused_beside_its_predecessor(operator: &Operator<'_>, voter: u64) {
    let site = operator.site;
    let settings = std::fs::read_to_string(site.config(voter)).expect("settings");
    site.reset(voter, "\"data-", "\"new-data-");
    for listen in settings.lines().filter(|line| line.starts_with("listen")) {
        let elsewhere = format!("listen = \"127.0.0.1:{}\"", common::ports::reserve());
        site.reset(voter, listen, &elsewhere);
    }
    let successor = site.start(voter);
    until("the refusal", || {
        let status = stdout(&operator.program(&["status"]));
        status.contains("refuses an empty data directory").then_some(())
    });
    let said = operator.refused(&["members", "replace", &voter.to_string()]);
    assert!(said.contains("the old one still runs"), "{said}");
    successor.kill();
    std::fs::write(site.config(voter), settings).expect("settings");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_directory_is_replaced_and_votes_again() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let mut caller = Caller::new(&site);
    let mut history = History::begin(&mut caller).await;
    history.send_many(&mut caller, 20).await;
    let lost = caller.leader().await;
    let operator = Operator { site: &site, nodes: (1..=3).filter(|node| *node != lost).collect() };
    operator.runs(&["members", "update", &lost.to_string(), "--priority", "1"]);
    // And once more, in its second life.
    for was_replaced in [false, true] {
        let at = nodes.iter().position(|running| running.node == lost);
        nodes.swap_remove(at.expect("runs")).kill();
        std::fs::remove_dir_all(site.path(&format!("data-{lost}"))).expect("its directory");
        history.send_many(&mut caller, 20).await;
        if was_replaced {
            stays_outside(&site, lost);
        }
        nodes.push(site.start(lost));
        operator.wait_for(lost);
        let lost = lost.to_string();
        let replace = ["members", "replace", &lost, "--wait"];
        operator.runs(&replace);
        operator.wait_for_voters(&[1, 2, 3]);
        let again = operator.runs(&replace);
        assert!(again.contains("votes already"), "{again}");
        let members = &operator.members()["committed"]["members"];
        let mut members = members.as_array().expect("members").iter();
        assert!(members.any(|member| member["priority"] == 1));
    }
    is_refused_beside_its_predecessor(&operator, lost);
    // The replaced node counts again: with another one gone, the two go on.
    let gone = nodes.iter().position(|running| running.node != lost);
    nodes.swap_remove(gone.expect("runs")).kill();
    history.send_many(&mut caller, 20).await;
    let left: Vec<_> = nodes.iter().map(|running| running.node).collect();
    caller.only(&site, &left);
    history.check_all(&site, &caller, left).await;
}

/// From their next start on these nodes add joining nodes automatically.
fn let_join(site: &Site, nodes: &[u64]) {
    for node in nodes {
        let path = site.config(*node);
        let text = std::fs::read_to_string(&path).expect("settings");
        let text = text.replacen("[node]\n", "[node]\nauto_join = true\n", 1);
        std::fs::write(path, text).expect("settings");
    }
}

/// What is waited for before it is said that nothing happens: a leader looks once a second.
const NOTHING_HAPPENS: Duration = Duration::from_millis(2200);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fourth_node_joins_automatically_where_allowed() {
    let _guard = common::waiting_guard();
    let site = Site::growing(3, 4);
    let founders = [1, 2, 3];
    let mut nodes: Vec<_> = (1..=4).map(|node| site.start(node)).collect();
    let caller = Caller::new(&site);
    caller.reachable().await;
    caller.leader().await;
    let operator = Operator { site: &site, nodes: founders.to_vec() };
    operator.wait_for(4);
    tokio::time::sleep(NOTHING_HAPPENS).await;
    assert_eq!(operator.learner(4), None, "joining is not enabled");

    let_join(&site, &founders);
    for id in founders {
        stop(&mut nodes, id, &site);
        nodes.push(site.start(id));
    }
    let give_up = Instant::now() + TIMEOUT;
    let joined = loop {
        // While the nodes start there may be none to ask.
        let shown = operator.program(&["members", "list"]);
        if let Some(joined) = shown.status.success().then(|| operator.learner(4)).flatten() {
            break joined;
        }
        assert!(Instant::now() < give_up, "{}", site.log(4));
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    until("the leader of that time logs it", || {
        let said = founders.map(|node| site.log(node)).concat();
        said.contains("a node that waited is added as a learner").then_some(())
    });

    // Node 4 loses its directory: a member in another life is for the operator to take in.
    let at = nodes.iter().position(|running| running.node == 4);
    nodes.swap_remove(at.expect("runs")).kill();
    std::fs::remove_dir_all(site.path("data-4")).expect("its directory");
    nodes.push(site.start(4));
    tokio::time::sleep(NOTHING_HAPPENS).await;
    operator.wait_for(4);
    assert_eq!(operator.learner(4), Some(joined));

    // Nor does it come back by itself once it was removed; by the operator's word it does, and votes.
    operator.remove(4);
    tokio::time::sleep(NOTHING_HAPPENS).await;
    assert_eq!(operator.learner(4), None);
    operator.runs(&["members", "add", "4", "--wait"]);
    operator.wait_for_voters(&[1, 2, 3, 4]);
}

/// All three logs hold a command that no node can read, as after a faulty release. The processes keep running, so that
/// they can agree to skip it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_that_no_node_can_apply_is_skipped_on_request() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let index = unreadable_entry::commit(&site).await;
    let ports = [1, 2, 3].map(|node| scraped(&site, node));
    let mut nodes = [1, 2, 3].map(|node| site.start(node));
    let answer = |port: &u16, path: &str| get(*port, &format!("GET {path}"));
    let failed = |port: &u16| {
        let (_, figures) = answer(port, "/metrics")?;
        value(&figures, "conveyor_raft_failed{")
    };
    for port in &ports {
        let unready = until("the state machine has stopped", || {
            answer(port, "/ready").filter(|(_, why)| why.contains("state machine has stopped"))
        });
        assert_eq!(unready.0, 503);
        assert_eq!(answer(port, "/live"), Some((200, "live\n".into())));
        until("it is counted as failed", || failed(port).filter(|failed| *failed == 1.0));
    }
    let operator = Operator { site: &site, nodes: vec![1, 2, 3] };
    let shown = operator.runs(&["status"]);
    for wanted in [format!("stopped at  {index}:"), "a program that can apply".to_owned()] {
        assert!(shown.matches(&wanted).count() >= 3, "{wanted}: {shown}");
    }
    assert!(!shown.contains("skip"), "{shown}");
    until("the entry is skipped", || {
        let skip = operator.program(&["members", "skip", &index.to_string()]);
        // The answer is lost if the leader restarts first.
        let skipped = || operator.members()["committed"]["skipped"][0] == index;
        (skip.status.success() || skipped()).then_some(())
    });
    // The processes restart their nodes by themselves.
    for (port, node) in ports.iter().zip(&mut nodes) {
        until("ready", || answer(port, "/ready").filter(|(code, _)| *code == 200));
        until("nothing is wrong", || failed(port).filter(|failed| *failed == 0.0));
        assert!(!node.has_ended(), "{}", site.log(node.node));
    }
    let mut caller = Caller::new(&site);
    let mut history = History::begin(&mut caller).await;
    history.send_many(&mut caller, 2).await;
    history.check_all(&site, &caller, 1..=3).await;
    for node in nodes {
        assert!(node.terminate().success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_member_updates_do_not_undo_each_other() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    Caller::new(&site).leader().await;
    let operator = Operator { site: &site, nodes: vec![1, 2, 3] };
    operator.wait_for_voters(&[1, 2, 3]);
    // So that node 2 does not lead for its priority.
    operator.runs(&["members", "update", "1", "--priority", "1000"]);
    for round in 1..=by_tier(3, 20) {
        let (priority, url) = (round.to_string(), format!("https://moved-{round}:50051"));
        let update = |what, to| operator.program(&["members", "update", "2", what, to]);
        let (first, second) = std::thread::scope(|scope| {
            let first = scope.spawn(|| update("--priority", &priority));
            let second = update("--client-endpoint", &url);
            (first.join().expect("no panic"), second)
        });
        let members =
            until("the leader's view", || Some(operator.members()).filter(|view| view["leader_id"] == view["node_id"]));
        let all = members["in_force"]["members"].as_array().expect("members");
        let two = all.iter().find(|member| member["node_id"] == 2).expect("node 2");
        // An update that succeeded is in force.
        assert!(!first.status.success() || two["priority"] == round, "{two}");
        assert!(!second.status.success() || two["client_endpoint"] == url, "{two}");
    }
    drop(nodes);
}

/// Every node comes back at other addresses, which are in the settings of all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_configuration_follows_nodes_that_have_moved() {
    let _guard = common::waiting_guard();
    let mut site = Site::new(3);
    let nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    Caller::new(&site).agree(1).await;
    for node in nodes {
        assert!(tokio::task::block_in_place(|| node.terminate()).success());
    }
    site.ports = Site::new(3).ports;
    (1..=3).for_each(|node| site.write_config(node, "certs"));
    let nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    Caller::new(&site).leader().await;
    let operator = Operator { site: &site, nodes: vec![1, 2, 3] };
    let moved = |nodes: &[u64]| {
        let view = operator.members();
        let members = view["committed"]["members"].as_array().cloned();
        nodes.iter().all(|node| {
            let (peers, _) = site.ports[*node as usize - 1];
            let (address, endpoint) = (format!("127.0.0.1:{peers}"), site.endpoint(*node));
            let is_there = |one: &Value| {
                (&one["node_id"], &one["address"], &one["client_endpoint"])
                    == (&(*node).into(), &address.clone().into(), &endpoint.clone().into())
            };
            members.iter().flatten().any(is_there)
        })
    };
    let left = until("the leader updates the others", || {
        let left: Vec<_> = (1..=3).filter(|node| !moved(&[*node])).collect();
        (left.len() <= 1).then_some(left)
    });

    // The leader cannot reach itself from outside. It is left, unless another was elected meanwhile.
    for leader in left {
        let todo = format!("members update {leader} --address 127.0.0.1:");
        until("its advice", || (operator.runs(&["status"]).contains(&todo) || moved(&[leader])).then_some(()));
        operator.transfer(leader % 3 + 1);
    }
    until("the next one updates it", || moved(&[1, 2, 3]).then_some(()));
    drop(nodes);
}

/// The leader could reach it where it connects from, but another such node could not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_gets_a_vote_only_at_an_address_at_which_it_answers() {
    let _guard = common::waiting_guard();
    let site = Site::growing(2, 3);
    let silent = UdpSocket::bind("127.0.0.1:0").expect("bound");
    let dead = silent.local_addr().expect("an address");
    let wrong = format!("advertise = \"{dead}\"\njoin = true");
    site.reset(3, "join = true", &wrong);
    let [_one, _two, three] = [1, 2, 3].map(|node| site.start(node));
    let operator = Operator { site: &site, nodes: vec![1, 2] };
    operator.wait_for_voters(&[1, 2]);
    operator.wait_for(3);
    operator.runs(&["members", "add", "3", "--learner"]);
    let real = site.ports[2].0;
    let both = format!("node 3 is listed at {dead}, but this node reaches it at 127.0.0.1:{real}");
    until("both addresses", || (operator.runs(&["status"]).matches(&both).count() == 2).then_some(()));

    let cause = format!("cannot reach it at {dead}");
    // The command names the cause only if it gets the leader's status within 2 s, which a busy machine may miss.
    retry(4 * TIMEOUT, || {
        let args = ["members", "promote", "3", "--wait"];
        let output = operator.program_within(&args, "3");
        assert!(!output.status.success(), "it votes");
        let said = stderr(&output);
        if said.contains(&cause) { Ok(()) } else { Err(format!("{said}{}{}", site.log(1), site.log(2))) }
    });
    assert!(tokio::task::block_in_place(|| three.terminate()).success());
    site.reset(3, &wrong, "join = true");
    let _three = site.start(3);
    operator.wait_for_voters(&[1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_that_is_corrected_before_the_node_has_joined_enters_the_configuration() {
    let _guard = common::waiting_guard();
    let site = Site::growing(2, 3);
    let silent = UdpSocket::bind("127.0.0.1:0").expect("bound");
    let dead = silent.local_addr().expect("an address").to_string();
    let wrong = format!("advertise = \"{dead}\"\njoin = true");
    site.reset(3, "join = true", &wrong);
    let [_one, _two, three] = [1, 2, 3].map(|node| site.start(node));
    let operator = Operator { site: &site, nodes: vec![1, 2] };
    operator.wait_for_voters(&[1, 2]);
    operator.wait_for(3);
    operator.runs(&["members", "add", "3"]);
    let is_listed_dead = || operator.runs(&["members", "list"]).contains(&dead);
    until("it is listed", || is_listed_dead().then_some(()));
    three.kill();
    site.reset(3, &wrong, "join = true");
    let _three = site.start(3);
    operator.wait_for_voters(&[1, 2, 3]);
    until("the right address", || (!is_listed_dead()).then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_at_dead_addresses_found_no_cluster() {
    let _guard = common::waiting_guard();
    let mut site = Site::new(3);
    let silent = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").expect("bound"));
    let dead = (silent.iter()).map(|socket| socket.local_addr().expect("an address").port());
    site.found_at([site.ports[0].0].into_iter().chain(dead).collect());
    let _nodes = [1, 2, 3].map(|node| site.start(node));
    let founder = Operator { site: &site, nodes: vec![1] };
    [2, 3].into_iter().for_each(|node| founder.wait_for(node));
    // The source of a peer's connection would be dialled after a tenth of this time.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let status = founder.runs(&["status"]);
    assert_eq!(status.matches("waits for").count(), 2, "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_of_an_idle_cluster_logs_a_dead_member_once() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let [_one, _two, three] = [1, 2, 3].map(|node| site.start(node));
    let operator = Operator { site: &site, nodes: vec![1, 2, 3] };
    operator.wait_for_voters(&[1, 2, 3]);
    operator.transfer(1);
    until("all have every entry", || {
        let status = operator.runs(&["status"]);
        let durable = status.lines().filter(|line| line.contains("durable"));
        (durable.collect::<BTreeSet<_>>().len() == 1).then_some(())
    });
    three.kill();
    let warnings = || {
        let text = "node 3 makes no progress: it does not answer";
        [1, 2].map(|node| site.log(node).matches(text).count())
    };
    until("the warning", || (warnings() != [0, 0]).then_some(()));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(warnings().iter().all(|count| *count <= 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_says_so_and_its_series_go() {
    let _guard = common::waiting_guard();
    let site = Site::new(2);
    let port = scraped(&site, 1);
    let _nodes = [1, 2].map(|node| site.start(node));
    let at = |node| Operator { site: &site, nodes: vec![node] };
    let has_series = |wanted: bool| {
        let (_, figures) = get(port, "GET /metrics")?;
        assert!(figures.contains("conveyor_raft_term{"), "{figures}");
        (figures.contains("peer=\"2\"") == wanted).then_some(())
    };
    at(1).wait_for_voters(&[1, 2]);
    until("series of node 2", || has_series(true));
    let said = at(1).refused(&["backup", "create", "nightly"]);
    assert!(said.contains("set [backup] dir"), "{said}");

    at(1).transfer(1);
    at(1).remove(2);
    until("no series of node 2", || has_series(false));
    until("the reason of node 2", || {
        let said = stderr(&at(2).program(&["health"]));
        said.contains("not ready: this node was removed").then_some(())
    });
}
