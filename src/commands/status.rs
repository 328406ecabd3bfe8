//! `status`.

use std::fmt::Write as _;

use clap::Args;

use crate::client::{ClientError, MemberStatus};
use crate::commands::client::{Client, ClientArgs, unanswered};
use crate::commands::output::{self, count, note, say, table};
use crate::commands::split;
use crate::commands::upgrade::in_use;
use crate::proto::{LinkState, PeerLink, PeerStatus, ReasonCount, StatusResponse};
use crate::server::failure::{Exit, Failure};

/// Show the status of nodes.
///
/// Prints role, term, leader, log, commit and apply positions and, on the leader, the progress of its peers. Every
/// endpoint is asked. The JSON output always includes the connection statistics of --links.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
        {program} status --endpoint http://127.0.0.1:50051,http://127.0.0.1:50061")]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Also show each connection between nodes: state, statistics, and why earlier connections ended
    #[arg(long)]
    links: bool,

    /// Ask every member instead of the endpoints; one of the endpoints supplies the member list. Through a
    /// port-forward or a load balancer, the node that answers there asks the others
    #[arg(long)]
    all: bool,
}

pub(crate) async fn run(args: StatusArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    if args.all {
        let (shown, split) = tokio::join!(of_all(&client, args.links), split::check_endpoints(&client));
        return split.and(shown);
    }
    of_endpoints(&client, args.links).await
}

async fn of_endpoints(client: &Client, links: bool) -> Result<(), Failure> {
    let ask = async |node| client.status(node).await;
    let show = |endpoint: &str, status: &StatusResponse| print(endpoint, status, links);
    client.ask_each("status", ask, show).await
}

/// The status of every member. Members without an answer are reported last.
async fn of_all(client: &Client, links: bool) -> Result<(), Failure> {
    let mut all = client.cluster.status_of_all().await.map_err(|error| match error {
        // Other commands advise this one.
        ClientError::Deadline { .. } => Failure::from(error).with(Exit::Unavailable),
        error => unanswered(error),
    })?;
    if all.nodes.is_empty() {
        let node = all.membership.node_id;
        note!("node {node} has no members yet; this is the status of the endpoints:");
        return of_endpoints(client, links).await;
    }

    if are_out_of_reach(&all.nodes) {
        relay(client, &mut all.nodes).await;
    }

    let mut silent = Vec::new();
    for member in all.nodes {
        match member.status {
            Ok(status) => client.print(&*status, |status| print(&member.endpoint, status, links))?,
            Err(why) => {
                note!("{}: {why}", node_at(member.node_id, &member.endpoint));
                silent.push(member.node_id.to_string());
            }
        }
    }

    if silent.is_empty() {
        Ok(())
    } else {
        let silent = silent.join(", ");
        Err(Failure::new(format!("no status from node {silent}")).with(Exit::Unavailable))
    }
}

/// Whether no member answers at an address of its own. One that several members publish is a balancer's.
///
/// If any member does, a silent client port is a fault of its member, which a relayed status would hide.
fn are_out_of_reach(members: &[MemberStatus]) -> bool {
    let is_shared = |member: &MemberStatus| {
        members.iter().any(|other| other.node_id != member.node_id && other.endpoint == member.endpoint)
    };
    // The client has relayed the statuses without an endpoint already.
    members.iter().all(|member| member.status.is_err() || member.endpoint.is_empty() || is_shared(member))
}

/// Has an endpoint ask the members that did not answer. If it cannot be asked, they keep their errors.
async fn relay(client: &Client, members: &mut [MemberStatus]) {
    // With several endpoints, the operator expects each of those to answer by itself.
    let is_expected =
        |member: &MemberStatus| client.endpoints().len() > 1 && client.endpoints().contains(&member.endpoint);
    let is_missing = |member: &MemberStatus| member.status.is_err() && !is_expected(member);
    if !members.iter().any(is_missing) {
        return;
    }

    let asked = client.at_any(async |node| client.status_of_all(node).await);
    let Ok(relayed) = asked.await else {
        return;
    };
    for member in members.iter_mut().filter(|member| is_missing(member)) {
        if member.take_relayed(&relayed) {
            note!(
                "note: {} cannot be reached from here, so the endpoint has relayed its status",
                node_at(member.node_id, &member.endpoint)
            );
        }
    }
}

/// The version of a node's program, in the form of `--version`.
pub(crate) fn version(release: &str, of_host: Option<&String>) -> String {
    of_host.map_or_else(|| release.to_owned(), |of_host| format!("{of_host} (conveyor-raft {release})"))
}

/// Why a leader cannot send its log to a member, if it has no connection.
pub(crate) fn why_unreached(leader: &StatusResponse, node: u64) -> Option<String> {
    // Of two incarnations the new one is the last.
    let peer = leader.peers.iter().rfind(|peer| peer.node_id == node);
    let peer = peer.filter(|peer| !peer.connected)?;
    let failed = peer.links.iter().find(|link| !link.downs.is_empty());
    let reasons = failed.map_or_else(String::new, |link| format!(" ({})", counted(&link.downs)));
    Some(format!(
        "the leader, node {}, cannot reach it at {}{reasons}. Check that it runs and that this UDP port is open. \
         If the address is wrong, run `members update {node} --address HOST:PORT` and correct its \
         [peers] advertise",
        leader.node_id, peer.address
    ))
}

fn node_at(id: u64, endpoint: &str) -> String {
    match endpoint {
        "" => format!("node {id}"),
        _ => format!("node {id} at {endpoint}"),
    }
}

fn connection(peer: &PeerStatus) -> String {
    let round_trip = peer.rtt_us.map(|us| format!(", round trip {us} µs"));
    let again = match peer.reconnects {
        0 => String::new(),
        times => format!(", connected again {times} times"),
    };
    round_trip.unwrap_or_default() + &again
}

fn print_peer(peer: &PeerStatus, links: bool) {
    let link = if peer.connected { "connected" } else { "not connected" };
    let contact = match peer.last_contact_ms {
        Some(ms) => format!(", heard {ms} ms ago, equal up to {}", peer.match_index),
        None => String::new(),
    };
    say!("  peer {}      {} {link}{}{contact}", peer.node_id, peer.address, connection(peer));
    if links {
        say!("{}", show_links(peer));
    }
}

fn print(endpoint: &str, status: &StatusResponse, links: bool) {
    let leader = match status.leader_id {
        0 => "none known".to_owned(),
        id => node_at(id, &status.leader_endpoint),
    };

    say!("{}", node_at(status.node_id, endpoint));
    say!("  role        {}, term {}", status.role().word(), status.term);
    say!("  leader      {leader}");
    say!("  last entry  {} (term {})", status.last_index, status.last_term);
    say!("  log start   {}", status.log_start_index);
    match status.snapshot_index {
        0 => say!("  snapshot    none"),
        index => say!("  snapshot    {index}"),
    }
    match (status.reach_index, status.reach_time_ms) {
        (0, _) => {}
        (index, 0) => say!("  history     back to entry {index}"),
        (index, ms) => say!("  history     back to entry {index}, at {}", output::time(ms)),
    }
    say!("  durable     {}", status.durable_index);
    say!("  committed   {}", status.commit_index);
    say!("  applied     {}", status.applied_index);
    match status.digest.as_str() {
        "" => say!("  digest      not computed"),
        digest => say!("  digest      {}", output::digest(digest)),
    }

    say!("  version     {}", version(&status.version, status.host_version.as_ref()));
    if let Some(upgrade) = &status.upgrade {
        say!("  in use      {}", in_use(upgrade));
        if let Some(pending) = &upgrade.pending {
            say!("  upgrade     {pending}");
        }
    }
    say!("  cluster     {}", status.cluster_id);
    say!("  incarnation {}", status.incarnation);

    for peer in &status.peers {
        if status.last_index == 0 && !peer.connected {
            say!("  waits for   node {} at {}", peer.node_id, peer.address);
        }
        print_peer(peer, links);
    }
    if !status.refusals.is_empty() {
        say!("  refused     {}", counted(&status.refusals));
    }

    for certificate in &status.certificates {
        let name = &certificate.name;
        let days = certificate.days_left;
        match days {
            0.. => say!("  certificate {name}: {days} days left"),
            _ => say!("  certificate {name}: expired"),
        }
    }

    if status.repairing {
        say!("  under repair: it neither votes nor counts until its log is complete again");
    }
    if let Some(index) = status.stopped_at_index {
        say!("  stopped at  {index}: the state machine applies nothing from that entry on");
    }
    if status.stopping {
        say!("  stopping");
    }
    if let Some(progress) = &status.copy_progress {
        say!("  copy        {progress}");
    }
    for note in status.advice.iter().chain(&status.failure) {
        say!("  note        {note}");
    }
}

// ---- connections between nodes ----

const TITLES: [&str; 15] = [
    "",
    "CLASS",
    "BY",
    "STATE",
    "RTT US",
    "WINDOW",
    "MTU",
    "LOST",
    "SENT",
    "RECEIVED",
    "QUEUED",
    "OLDEST MS",
    "EPOCH",
    "CONNECTS",
    "STALLS",
];

/// A line per connection to a peer, then the reasons why earlier ones ended, and the frame counts.
fn show_links(peer: &PeerStatus) -> String {
    let rows: Vec<_> = peer.links.iter().map(cells).collect();
    let mut text = table(TITLES, &rows);
    for link in peer.links.iter().filter(|link| !link.downs.is_empty()) {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "    {} ended: {}", link.class, counted(&link.downs));
    }
    let frames = peer.frames.iter().map(|of| format!("{} {}/{}", of.kind, count(of.sent), count(of.received)));
    let frames: Vec<_> = frames.collect();
    let frames = if frames.is_empty() { "none".to_owned() } else { frames.join(", ") };
    let _ = write!(text, "    frames sent/received: {frames}");
    text
}

/// Reasons with their counts.
fn counted(reasons: &[ReasonCount]) -> String {
    let each: Vec<_> = reasons.iter().map(|of| format!("{} {}", count(of.count), of.reason)).collect();
    each.join(", ")
}

fn cells(link: &PeerLink) -> [String; 15] {
    let live = link.state() == LinkState::Up;
    let some = |known: bool, text: String| if known { text } else { "-".to_owned() };
    let stat = |number: u64| some(live, count(number));
    let dialled = |number: u64| some(link.dialled, count(number));
    [
        "  ".to_owned(),
        link.class.clone(),
        if link.dialled { "us" } else { "them" }.to_owned(),
        link.state().word().to_owned(),
        stat(link.rtt_us),
        stat(link.cwnd_bytes),
        stat(u64::from(link.mtu_bytes)),
        stat(link.lost_packets),
        stat(link.bytes_sent),
        stat(link.bytes_received),
        stat(link.queued_bytes),
        link.oldest_unanswered_ms.map_or("-".to_owned(), count),
        some(live, format!("{:016x}", link.epoch)),
        dialled(link.connects),
        dialled(link.stalls),
    ]
}

#[cfg(test)]
mod tests {
    use crate::proto::FrameCount;

    use super::*;

    #[test]
    fn a_closed_connection_has_no_statistics_but_reasons() {
        let of = |reason: &str, count| ReasonCount { reason: reason.to_owned(), count };
        let down = PeerLink {
            class: "data".to_owned(),
            dialled: true,
            state: LinkState::Dialling as i32,
            connects: 1,
            downs: vec![of("timeout", 1200), of("revoked", 1)],
            ..PeerLink::default()
        };
        let up = PeerLink {
            class: "control".to_owned(),
            state: LinkState::Up as i32,
            rtt_us: 56,
            oldest_unanswered_ms: Some(3),
            ..PeerLink::default()
        };
        let frames = vec![FrameCount { kind: "heartbeat".to_owned(), sent: 7, received: 1000 }];
        let peer = PeerStatus { links: vec![down, up], frames, ..PeerStatus::default() };

        let text = show_links(&peer);
        let lines: Vec<Vec<_>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1][..5], ["data", "us", "dialling", "-", "-"]);
        assert_eq!(lines[1][lines[1].len() - 2..], ["1", "0"]);
        assert_eq!(lines[2][..4], ["control", "them", "up", "56"]);
        assert_eq!(lines[2][lines[2].len() - 2..], ["-", "-"]);
        assert_eq!(lines[3].join(" "), "data ended: 1,200 timeout, 1 revoked");
        let frames = "frames sent/received: heartbeat 7/1,000";
        assert_eq!(lines[4].join(" "), frames);
        assert!(show_links(&PeerStatus::default()).ends_with("frames sent/received: none"));
    }
}
