//! `top`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::future::join_all;
use serde::Serialize;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::commands::client::{Client, ClientArgs};
use crate::commands::output::{self, CLEAR, note, say};
use crate::commands::program::{Extension, TopLine};
use crate::commands::split;
use crate::proto::{Role, StatusResponse};
use crate::server::failure::{Exit, Failure};
use crate::server::units::Unit;

const COLUMNS: usize = 80;
/// No cluster counts this far, but a restored one begins above it, at the wall clock.
const CLOCK_SIZED: u64 = 1_000_000_000_000;

/// Show the progress of all nodes, refreshed until Ctrl-C.
///
/// One line per member, found through the endpoints: role, term, applied index, committed entries that it has not
/// applied, entries applied per second, and time since the leader last heard from it. A terminal is redrawn; other
/// outputs get one table after another or, with -o json, one array per line. With --once the exit code is 3 if one of
/// the given endpoints did not answer, and 1 if they are split into separate clusters.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        {program} top --endpoint http://127.0.0.1:50051\n  \
        {program} top --config client.toml --once")]
pub(crate) struct TopArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Refresh interval, in seconds or with a unit as in 5s
    #[arg(long, value_name = "SECONDS", default_value_t = 1,
          value_parser = Unit::Seconds.within(1..=3600))]
    every: u64,

    /// Sample twice to measure rates, print once and exit
    #[arg(long)]
    once: bool,

    /// Also show log and snapshot positions, and cut nothing to 80 columns
    #[arg(long)]
    wide: bool,
}

pub(crate) async fn run(args: TopArgs, extension: Option<&Extension>) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let every = Duration::from_secs(args.every);
    let (counted, mut line) = watch::channel(String::new());
    let top_line = extension.and_then(|extension| extension.top_line).filter(|_| !client.json);

    let show = async {
        let mut view = View::default();
        view.look(&client).await;
        let live = !args.once && !client.json && std::io::stdout().is_terminal();

        loop {
            if live {
                say!("{CLEAR}{}{}", view.table(args.wide), *line.borrow());
            }
            if output::is_closed() {
                return Ok(());
            }

            tokio::time::sleep(every).await;
            view.look(&client).await;
            if live {
                continue;
            }

            if args.once && top_line.is_some() && view.leader().is_some() {
                let _ = line.changed().await;
            }
            client.print(&view.rows(), |_| say!("{}{}", view.table(args.wide), *line.borrow()))?;
            if args.once {
                return view.complete(client.endpoints());
            }
            if let Some(split) = view.split.as_ref().filter(|_| client.json) {
                note!("warning: {split}");
            }
        }
    };

    tokio::select! {
        ended = show => ended,
        never = refresh_line(&client, top_line, every, counted) => match never {},
    }
}

/// Keeps the line below the table current. The read needs a leader, so the table of nodes does not wait for it.
async fn refresh_line(client: &Client, read: Option<TopLine>, every: Duration, line: watch::Sender<String>) -> ! {
    let Some(read) = read else { std::future::pending().await };
    loop {
        let began = Instant::now();
        let (text, pause) = match read(client).await {
            // A large state is read less often, so that `top` does not keep a node busy.
            Ok(text) => (format!("\n{}", note_lines(&text)), (10 * began.elapsed()).clamp(every, 10 * every)),
            // The table shows a missing leader, and other state machines have no such line.
            Err(_) => (String::new(), every),
        };
        line.send_replace(text);
        tokio::time::sleep(pause).await;
    }
}

/// The status of a node, and when it was received.
struct Seen {
    status: StatusResponse,
    at: Instant,
}

/// The last results of an endpoint.
#[derive(Default)]
struct Node {
    channel: Option<Channel>,
    now: Option<Seen>,
    before: Option<Seen>,
    /// Why it did not answer the last request.
    silent: Option<String>,
}

/// The given endpoints, and those of the other members.
#[derive(Default)]
struct View {
    nodes: BTreeMap<String, Node>,
    /// Set while the endpoints belong to separate clusters with one id.
    split: Option<Failure>,
}

/// A line of the table.
#[derive(Debug, Default, Serialize)]
struct Row {
    endpoint: String,
    node: u64,
    role: String,
    version: Option<String>,
    host_version: Option<String>,
    term: u64,
    last_index: u64,
    commit_index: u64,
    applied_index: u64,
    /// Entries of the leader's log that this node is not known to have.
    log_behind: Option<u64>,
    /// Committed entries that this node has not applied.
    not_applied: u64,
    /// Applied entries per second since the last request.
    applied_per_second: Option<f64>,
    snapshot_index: u64,
    /// Milliseconds since the leader last heard from the node.
    heard_ms: Option<u64>,
    note: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    copy_progress: Option<String>,
}

impl View {
    /// Asks all known endpoints, then those of members that are new.
    async fn look(&mut self, client: &Client) {
        let given = client.endpoints();
        let is_first = self.nodes.is_empty();
        let known = given.iter().chain(self.nodes.keys()).cloned().collect();
        self.ask_all(client, known).await;
        if let Some(mut others) = self.other_members(given) {
            self.nodes.retain(|endpoint, _| others.remove(endpoint) || given.contains(endpoint));
            self.ask_all(client, others).await;
        }
        if given.len() > 1 {
            self.split = self.check_split(client).await.err();
        } else if is_first || self.split.is_some() {
            // This takes several new connections, which is too much for every refresh.
            self.split = split::check_single_endpoint(client).await.err();
        }
    }

    /// Whether the only node that answers has contact with other members, although none of them
    /// answers at its own address.
    fn are_others_hidden(&self) -> bool {
        let mut answers = self.nodes.values().filter_map(|node| node.now.as_ref());
        match (answers.next(), answers.next()) {
            (Some(only), None) => only.status.peers.iter().any(|peer| peer.connected),
            _ => false,
        }
    }

    async fn check_split(&self, client: &Client) -> Result<(), Failure> {
        // The address of another member may have passed to a node of another cluster, so only those given count.
        let open = client.endpoints().iter().filter_map(|endpoint| {
            let channel = self.nodes.get(endpoint)?.channel.clone()?;
            Some(client.reach_over(endpoint, channel))
        });
        let nodes: Vec<_> = join_all(open).await.into_iter().flatten().collect();
        split::check(client, &nodes).await
    }

    /// The endpoints of the members that answer at none of those `given`, by the node with the newest log.
    fn other_members(&self, given: &[String]) -> Option<BTreeSet<String>> {
        let answers = self.nodes.iter().filter_map(|(at, node)| Some((at, &node.now.as_ref()?.status)));
        let (at, newest) = answers.clone().max_by_key(|(_, status)| (status.last_term, status.last_index))?;
        let is_given = |id| answers.clone().any(|(at, status)| status.node_id == id && given.contains(at));
        let peers = newest.peers.iter().map(|peer| (peer.node_id, &peer.client_endpoint));
        let members = peers.chain([(newest.node_id, at)]);
        let others = members.filter(|(id, at)| !at.is_empty() && !is_given(*id));
        Some(others.map(|(_, at)| at.clone()).collect())
    }

    async fn ask_all(&mut self, client: &Client, endpoints: BTreeSet<String>) {
        let open = |endpoint: &str| self.nodes.get(endpoint).and_then(|node| node.channel.clone());
        let answers = join_all(endpoints.iter().map(|endpoint| ask(client, endpoint, open(endpoint)))).await;

        for (endpoint, answer) in endpoints.into_iter().zip(answers) {
            let node = self.nodes.entry(endpoint).or_default();
            match answer {
                Ok((channel, status)) => {
                    node.before = node.now.replace(Seen { status, at: Instant::now() });
                    node.channel = Some(channel);
                    node.silent = None;
                }
                Err(failure) => {
                    let silent = Some(failure.to_string());
                    *node = Node { silent, ..Node::default() };
                }
            }
        }
    }

    /// The leader with the highest term.
    fn leader(&self) -> Option<&StatusResponse> {
        let seen = self.nodes.values().filter_map(|node| node.now.as_ref());
        let leaders = seen.filter(|seen| seen.status.role() == Role::Leader);
        leaders.max_by_key(|seen| seen.status.term).map(|seen| &seen.status)
    }

    /// Sorted by node id; nodes that did not answer come first.
    fn rows(&self) -> Vec<Row> {
        let leader = self.leader();
        let mut rows: Vec<_> = self.nodes.iter().map(|(endpoint, node)| row(endpoint, node, leader)).collect();
        rows.sort_by_key(|row| row.node);
        rows
    }

    fn table(&self, wide: bool) -> String {
        let mut text = match (&self.split, self.leader()) {
            (Some(split), _) => note_lines(&split.to_string()) + "\n",
            (None, Some(leader)) => {
                format!("cluster {}, node {} leads in term {}\n\n", leader.cluster_id, leader.node_id, leader.term)
            }
            (None, None) => "none of these nodes is the leader\n\n".to_owned(),
        };

        let rows = self.rows();
        text += &table(&rows, wide);
        text += &versions(&rows);
        for row in &rows {
            for note in row.copy_progress.iter().chain(&row.note) {
                text += &note_lines(&format!("{}: {note}", row.endpoint));
            }
        }

        if self.are_others_hidden() {
            text += &note_lines(
                "The other members cannot be reached from here, as behind a port-forward or a load balancer. Use \
                 `status --all`, which has the endpoint ask them.",
            );
        }
        text
    }

    /// Fails if the cluster is split, or if a given endpoint did not answer. Other members may be out of
    /// this client's reach.
    fn complete(&self, given: &[String]) -> Result<(), Failure> {
        if let Some(split) = &self.split {
            return Err(split.clone());
        }
        let silent = self.nodes.iter().filter(|(at, node)| node.silent.is_some() && given.contains(at));
        let silent: Vec<_> = silent.map(|(endpoint, _)| endpoint.as_str()).collect();
        if silent.is_empty() {
            Ok(())
        } else {
            Err(Failure::new(format!("no answer from {}", silent.join(", "))).with(Exit::Unavailable))
        }
    }
}

fn table(rows: &[Row], wide: bool) -> String {
    let cells = rows.iter().map(|row| row.cells(wide));
    if wide {
        let titles = [
            "NODE",
            "ROLE",
            "TERM",
            "APPLIED",
            "BEHIND",
            "PER S",
            "HEARD",
            "LAST",
            "COMMITTED",
            "LOG BEHIND",
            "SNAPSHOT",
            "ENDPOINT",
        ];
        return output::table(titles, &cells.collect::<Vec<_>>());
    }

    let titles = ["NODE", "ROLE", "TERM", "APPLIED", "BEHIND", "PER S", "HEARD", "ENDPOINT"];
    let cells = cells.map(|[node, role, term, applied, behind, rate, heard, .., at]| {
        [node, role, term, applied, behind, rate, heard, at]
    });
    let table = output::table(titles, &cells.collect::<Vec<_>>());
    table.lines().map(|line| console::truncate_str(line, COLUMNS, "...").into_owned() + "\n").collect()
}

/// A line for each release that a node runs. A column would leave no space for the endpoints.
fn versions(rows: &[Row]) -> String {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for row in rows {
        if let Some(release) = &row.version {
            let version = crate::commands::status::version(release, row.host_version.as_ref());
            let node = format!("node {}", row.node);
            nodes.entry(version).or_default().push(node);
        }
    }
    nodes.iter().map(|(version, nodes)| note_lines(&format!("version {version}: {}", nodes.join(", ")))).collect()
}

/// The lines of a note below or above the table.
fn note_lines(note: &str) -> String {
    let words: Vec<_> = note.split_whitespace().collect();
    output::wrapped("", "  ", &words.join(" "), Some(COLUMNS)) + "\n"
}

async fn ask(client: &Client, endpoint: &str, open: Option<Channel>) -> Result<(Channel, StatusResponse), Failure> {
    let channel = match open {
        Some(channel) => channel,
        None => client.channel(endpoint).await?,
    };
    let status = client.status(channel.clone()).await?;
    Ok((channel, status))
}

fn row(endpoint: &str, node: &Node, leader: Option<&StatusResponse>) -> Row {
    let endpoint = endpoint.to_owned();
    let Some(Seen { status, at }) = &node.now else {
        return Row { endpoint, role: "silent".to_owned(), note: node.silent.clone(), ..Row::default() };
    };

    let leads = leader.is_some_and(|leader| leader.node_id == status.node_id);
    let peer = leader.iter().flat_map(|leader| &leader.peers).find(|peer| peer.node_id == status.node_id && !leads);
    let committed = leader.map_or(status.commit_index, |leader| leader.commit_index);
    let log_behind = leader.map(|leader| match peer {
        Some(peer) => leader.last_index.saturating_sub(peer.match_index),
        None => leader.last_index.saturating_sub(status.last_index),
    });
    // The step to the first index of a restored cluster is no work that was done.
    let is_comparable = |before: &&Seen| status.applied_index.abs_diff(before.status.applied_index) < CLOCK_SIZED;
    let rate = node.before.as_ref().filter(is_comparable).map(|before| {
        let entries = status.applied_index.saturating_sub(before.status.applied_index);
        entries as f64 / (*at - before.at).as_secs_f64()
    });
    let notes = [status.failure.clone(), status.advice.clone(), status.stopping.then(|| "stopping".to_owned())];

    Row {
        endpoint,
        node: status.node_id,
        role: status.role().word().to_owned(),
        version: Some(status.version.clone()),
        host_version: status.host_version.clone(),
        term: status.term,
        last_index: status.last_index,
        commit_index: status.commit_index,
        applied_index: status.applied_index,
        log_behind,
        not_applied: committed.saturating_sub(status.applied_index),
        applied_per_second: rate,
        snapshot_index: status.snapshot_index,
        heard_ms: peer.and_then(|peer| peer.last_contact_ms),
        note: notes.into_iter().flatten().next(),
        copy_progress: status.copy_progress.clone(),
    }
}

impl Row {
    fn cells(&self, wide: bool) -> [String; 12] {
        let some = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), output::count);
        let known = self.node > 0;
        let number = |number: u64| some(known.then_some(number));
        // The last digits are those in which the members differ.
        let end_of = |figure: u64, length: usize| {
            let text = number(figure);
            if wide || figure < CLOCK_SIZED { text } else { format!("..{}", &text[text.len() - length..]) }
        };
        let behind = |entries: u64| if entries < CLOCK_SIZED { number(entries) } else { "all".to_owned() };

        [
            number(self.node),
            self.role.clone(),
            end_of(self.term, 3),
            end_of(self.applied_index, 7),
            behind(self.not_applied),
            some(self.applied_per_second.map(|rate| rate.round() as u64)),
            self.heard_ms.map_or_else(|| some(None), |ms| format!("{ms}ms")),
            number(self.last_index),
            number(self.commit_index),
            self.log_behind.map_or_else(|| some(None), behind),
            number(self.snapshot_index),
            self.endpoint.clone(),
        ]
    }
}

#[cfg(test)]
#[test]
fn large_figures_and_long_names_fit_the_columns() {
    let endpoint = "https://router-0.router-headless.production.svc.cluster.local:50051";
    let rows = [Row {
        node: 1,
        role: "follower".to_owned(),
        applied_index: 123_456_789_012,
        applied_per_second: Some(165_000.0),
        endpoint: endpoint.to_owned(),
        ..Row::default()
    }];
    let text = table(&rows, false) + &note_lines(&format!("{endpoint}: cannot reach {endpoint}"));
    assert!(text.lines().all(|line| line.len() <= COLUMNS), "{text}");
    assert!(text.contains("123,456,789,012") && text.contains("165,000"));
    assert!(table(&rows, true).contains(endpoint));
}

#[cfg(test)]
#[test]
fn the_figures_of_a_restored_cluster_leave_room_for_the_endpoints() {
    let endpoint = "https://10.0.1.5:50051";
    let index = 1_798_765_432_001_002;
    let row = |node| Row { node, role: "follower".to_owned(), endpoint: endpoint.to_owned(), ..Row::default() };
    let rows = [Row { term: index / 1000, applied_index: index, ..row(1) }, Row { not_applied: index, ..row(2) }];

    let text = table(&rows, false);
    assert_eq!(text.matches(endpoint).count(), 2, "{text}");
    assert!(text.contains("..001 ") && text.contains("..001,002") && text.contains(" all "), "{text}");
    assert!(table(&rows, true).contains("1,798,765,432,001,002"));
}
