//! `members`.

mod progress;
mod view;

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use progress::{Progress, until_stalled};
use tokio::task::JoinSet;
use view::{look, look_again, show, statuses};

use crate::client::ClientError;
use crate::commands::client::{Client, ClientArgs};
use crate::commands::output::{self, note, say};
use crate::commands::status::why_unreached;
use crate::grpc::detail;
use crate::grpc::services::membership::BUSY;
use crate::proto::cluster_client::ClusterClient;
use crate::proto::member_change::Change;
use crate::proto::{
    ChangeMembersRequest, ChangeRefused, Invalid, Member, MemberChange, MembershipResponse, ReplaceMember, Standing,
    StatusResponse,
};
use crate::server::failure::{Context, Failure};

/// Interval of requests while a change is in progress.
const POLL: Duration = Duration::from_millis(100);
/// How long to wait for the status of all members. A node gives its peers one second.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Show and change the members of the cluster.
///
/// The leader makes a change, one at a time; the command finds it and waits until the change is committed. Changes
/// need an operator certificate.
#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    #[command(subcommand)]
    command: MembersCommand,
}

#[derive(Debug, Subcommand)]
enum MembersCommand {
    /// Show the members with their releases, and the nodes that wait to be added.
    ///
    /// Shows the configuration known to the leader, or to the first endpoint that answers if no leader is known.
    /// Waiting nodes are those with an empty directory that are connected to one of the endpoints; every endpoint
    /// is asked.
    #[command(after_help = "Example:\n  \
            {program} members list --endpoint https://10.0.0.1:50051 --certs certs")]
    List(ClientArgs),
    /// Add a node to the cluster.
    ///
    /// The node must run with an empty directory, join = true and a member in its list; it then waits, and its
    /// incarnation and addresses are taken from it. It becomes a voter once it has stored the leader's log, which
    /// it may then still be applying. With --learner it stays a learner until `members promote`.
    #[command(after_help = "Examples:\n  \
            {program} members add 4 --endpoint https://10.0.0.1:50051 --certs certs --wait\n  \
            {program} members add 5 --learner --endpoint https://10.0.0.1:50051 --certs certs")]
    Add {
        /// Id of the new node
        node: u64,

        /// Add it as a learner, which does not vote
        #[arg(long, conflicts_with = "wait")]
        learner: bool,

        #[command(flatten)]
        new: NewMemberArgs,

        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove a member permanently.
    ///
    /// Its data directory can never rejoin; the node can, with an empty one. Stop the node when the command has
    /// returned. A leader transfers leadership first.
    #[command(after_help = "Example:\n  \
            {program} members remove 1 --endpoint https://10.0.0.2:50051 --certs certs")]
    Remove {
        /// Id of the member
        node: u64,

        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Replace a voter with a new node.
    ///
    /// For a voter whose machine or data directory is lost. The new node replaces the old one in a single step
    /// once it has stored the leader's log; until then the old one keeps its vote. The new node
    /// must run and wait as for `members add`.
    #[command(after_help = "Examples:\n  \
            {program} members replace 3 --endpoint https://10.0.0.1:50051 --certs certs --wait\n  \
            {program} members replace 3 --with 6 --endpoint https://10.0.0.1:50051 --certs certs")]
    Replace {
        /// Id of the voter to replace
        node: u64,

        /// Id of the new node; by default the same id, with a new data directory
        #[arg(long, value_name = "NODE")]
        with: Option<u64>,

        #[command(flatten)]
        new: NewMemberArgs,

        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Make a learner a voter once it has stored the leader's log.
    #[command(after_help = "Example:\n  \
        {program} members promote 5 --endpoint https://10.0.0.1:50051 --certs certs --wait")]
    Promote {
        /// Id of the learner
        node: u64,

        /// Wait until it is a voter: as long as it makes progress, or at most --timeout
        #[arg(long)]
        wait: bool,

        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Make a voter a learner.
    #[command(after_help = "Example:\n  \
        {program} members demote 3 --endpoint https://10.0.0.1:50051 --certs certs")]
    Demote {
        /// Id of the voter
        node: u64,

        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Change the addresses or the election priority of a member.
    ///
    /// A leader transfers leadership to a voter with a higher priority that has been healthy for ten election
    /// timeouts. The default priority is 0.
    #[command(after_help = "Examples:\n  \
            {program} members update 2 --address 10.0.0.12:50052 \
            --endpoint https://10.0.0.1:50051 --certs certs\n  \
            {program} members update 2 --priority 10 \
            --endpoint https://10.0.0.1:50051 --certs certs")]
    Update(MembersUpdateArgs),
    /// Skip a committed command that no program can apply. This may undo an acknowledged command.
    ///
    /// For an entry at which the state machines of a majority, including the leader's, have stopped: `status`
    /// shows it as "stopped at". The entry stays in the log and never has an effect on any node. Servers that
    /// stopped there restart themselves. A program that embeds a node without a server must restart that node.
    ///
    /// It is the last resort. If another version of the program can apply the entry, start the nodes with that one.
    #[command(after_help = "Example:\n  \
            {program} members skip 4711 --endpoint https://10.0.0.1:50051 --certs certs")]
    Skip {
        /// Index of the entry
        entry: u64,

        #[command(flatten)]
        change: ChangeArgs,
    },
}

#[derive(Debug, Args)]
struct MembersUpdateArgs {
    /// Id of the member
    node: u64,

    /// New address for peers
    #[arg(
        long,
        value_name = "HOST:PORT",
        required_unless_present_any = ["client_endpoint", "priority"]
    )]
    address: Option<String>,

    /// New address for clients
    #[arg(long, value_name = "URL")]
    client_endpoint: Option<String>,

    /// New election priority
    #[arg(long, value_name = "N")]
    priority: Option<u32>,

    #[command(flatten)]
    change: ChangeArgs,
}

/// A new member.
#[derive(Debug, Args)]
struct NewMemberArgs {
    /// Incarnation of its data directory, 32 hexadecimal digits, as shown by its `status`; by default that of the
    /// waiting node with this id
    #[arg(long, value_name = "HEX", requires = "address")]
    incarnation: Option<String>,

    /// Address for peers; by default the one that the waiting node reports
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,

    /// Address for clients; by default the one that the waiting node reports
    #[arg(long, value_name = "URL")]
    client_endpoint: Option<String>,

    /// Wait until the new node appears, then until it is a voter. That may take as long as it makes progress, unless
    /// --timeout limits each wait
    #[arg(long)]
    wait: bool,
}

/// What every change takes.
#[derive(Debug, Args)]
struct ChangeArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Refuse the change if the configuration is no longer the one of this index, as shown by `members list`
    #[arg(long, value_name = "INDEX")]
    expected: Option<u64>,
}

pub(crate) async fn run(args: MembersArgs) -> Result<(), Failure> {
    let (change, requested, node) = match args.command {
        MembersCommand::List(client) => return show(&Client::new(client)?).await,
        MembersCommand::Add { node, learner, new, change } => return add(node, learner, new, change).await,
        MembersCommand::Replace { node, with, new, change } => {
            return replace(node, with.unwrap_or(node), new, change).await;
        }
        MembersCommand::Promote { node, wait, change } => return promote(node, wait, change).await,
        MembersCommand::Update(args) => return update(args).await,
        MembersCommand::Skip { entry, change } => {
            let client = Client::new(change.client)?;
            note!("warning: a skip may undo an acknowledged command, if any node has ever applied entry {entry}");
            return make(&client, Change::Skip(entry), change.expected, None).await;
        }
        MembersCommand::Remove { node, change } => (change, Change::Remove(node), node),
        MembersCommand::Demote { node, change } => (change, Change::Demote(node), node),
    };

    let client = Client::new(change.client)?;
    make(&client, requested, change.expected, None).await.context(format!("node {node}"))
}

async fn add(node: u64, learner: bool, new: NewMemberArgs, change: ChangeArgs) -> Result<(), Failure> {
    let client = Client::new(change.client)?;
    let added = async |view: &MembershipResponse| {
        let member = known_member(view, node, &new)?;
        let must_run = new.wait && member.standing() == Standing::Voter;
        (!must_run || runs(&client, view, &member).await).then_some(member)
    };
    let (view, added) = look_for(&client, node, &new, added).await?;

    if let Some(member) = added {
        if member.standing() == Standing::Learner && !learner {
            let why = format!("node {node} is a learner: use `members promote`");
            return Err(Failure::new(why));
        }
        return already_done(&client, &view, member, new.wait).await;
    }

    let wait = new.wait;
    let member = new_member(&view, node, new)?;
    let awaited = wait.then(|| member.clone());
    let requested = if learner { Change::AddLearner(member) } else { Change::AddVoter(member) };
    make(&client, requested, change.expected, awaited).await
}

async fn replace(old: u64, with: u64, new: NewMemberArgs, change: ChangeArgs) -> Result<(), Failure> {
    let client = Client::new(change.client)?;
    let is_refused = Cell::new(false);
    let added = async |view: &MembershipResponse| {
        let member = known_member(view, with, &new)?;
        // A voter of that id may also be the lost one, whose successor has not connected yet.
        let must_run = (new.wait || with == old) && member.standing() == Standing::Voter;
        let is_done = replaces(view, &member, old) && (!must_run || runs(&client, view, &member).await);
        is_refused.set(is_done && with == old && new.incarnation.is_none() && is_contested(&client, &member).await);
        (is_done && !is_refused.get()).then_some(member)
    };
    let (view, added) = look_for(&client, with, &new, added).await?;

    if let Some(member) = added {
        return already_done(&client, &view, member, new.wait).await;
    }
    if is_refused.get() && !view.waiting.iter().any(|member| member.node_id == with) {
        return Err(Failure::new(format!(
            "the members refuse the new node {with}, because the old one still runs: stop that first"
        )));
    }

    let wait = new.wait;
    let mut successor = new_member(&view, with, new)?;
    if let Ok(predecessor) = member(&view, with) {
        successor.priority = predecessor.priority;
    }

    let awaited = wait.then(|| successor.clone());
    let new = Some(successor);
    let requested = Change::Replace(ReplaceMember { old, new });
    make(&client, requested, change.expected, awaited).await
}

async fn promote(node: u64, wait: bool, change: ChangeArgs) -> Result<(), Failure> {
    let client = Client::new(change.client)?;
    let view = look(&client).await?;
    let learner = member(&view, node)?;
    if learner.standing() == Standing::Voter {
        return already_done(&client, &view, learner, false).await;
    }
    let awaited = wait.then_some(learner);
    make(&client, Change::Promote(node), change.expected, awaited).await.context(format!("node {node}"))
}

async fn update(args: MembersUpdateArgs) -> Result<(), Failure> {
    let client = Client::new(args.change.client)?;
    let view = look(&client).await?;
    let before = member(&view, args.node)?;
    // Fields that are not given keep their values, unless the members have changed since.
    let seen = view.in_force.as_ref().map(|configuration| configuration.index);
    let requested = Change::Update(Member {
        address: args.address.unwrap_or(before.address),
        client_endpoint: args.client_endpoint.unwrap_or(before.client_endpoint),
        priority: args.priority.unwrap_or(before.priority),
        ..before
    });
    make(&client, requested, args.change.expected.or(seen), None).await
}

// ---- reading ----

/// The members, and the new one if an earlier call has `added` it. With `--wait`, gives the node time to appear.
async fn look_for(
    client: &Client,
    node: u64,
    new: &NewMemberArgs,
    added: impl AsyncFn(&MembershipResponse) -> Option<Member>,
) -> Result<(MembershipResponse, Option<Member>), Failure> {
    let give_up = Instant::now() + client.timeout();
    let mut said = false;
    let mut view = look(client).await?;
    loop {
        let added = added(&view).await;
        let waits = view.waiting.iter().any(|member| member.node_id == node);
        let found = waits || added.is_some() || new.incarnation.is_some();
        if found || !new.wait || Instant::now() >= give_up {
            return Ok((view, added));
        }

        if !std::mem::replace(&mut said, true) {
            note!("waiting for node {node} to connect");
        }
        tokio::time::sleep(POLL).await;
        view = look_again(client).await?;
    }
}

/// The member with this id; of two incarnations the new one.
fn member(view: &MembershipResponse, node: u64) -> Result<Member, Failure> {
    let members = view.in_force.iter().flat_map(|configuration| configuration.members.iter().rev());
    let mut wanted = members.filter(|member| member.node_id == node);
    let none = || Failure::new(format!("node {node} is not a member; see `members list`"));
    wanted.next().cloned().ok_or_else(none)
}

/// The new member: as the waiting node reports itself, unless the arguments say otherwise.
fn new_member(view: &MembershipResponse, node: u64, args: NewMemberArgs) -> Result<Member, Failure> {
    let waiting: Vec<_> = view.waiting.iter().filter(|member| member.node_id == node).collect();
    let reported = match (&args.incarnation, waiting.as_slice()) {
        (Some(incarnation), _) => Member { node_id: node, incarnation: incarnation.clone(), ..Member::default() },
        (None, [one]) => (*one).clone(),
        (None, []) => {
            let first = loopback_advice(view).map_or(String::new(), |advice| format!("{advice}; then "));
            return Err(Failure::new(format!(
                "node {node} does not wait at any of the endpoints: {first}start node {node} with an empty directory, \
                 join = true and these members in its list; or identify it with --incarnation and --address. \
                 If it runs, see the advice in its `status`: it may lack a setting such as large_commands"
            )));
        }
        (None, _) => {
            return Err(Failure::new(format!(
                "several nodes wait as node {node}: choose one with --incarnation and --address, or stop the others"
            )));
        }
    };

    let address = args.address.unwrap_or(reported.address);
    if let Some(advice) = loopback_advice(view).filter(|_| !is_loopback(&address)) {
        note!("warning: {advice}");
    }
    Ok(Member { address, client_endpoint: args.client_endpoint.unwrap_or(reported.client_endpoint), ..reported })
}

fn is_loopback(address: &str) -> bool {
    let address = address.parse::<SocketAddr>();
    address.is_ok_and(|address| address.ip().is_loopback())
}

/// What a cluster of one needs before it can grow, if it still has a loopback address, as it does by default.
fn loopback_advice(view: &MembershipResponse) -> Option<String> {
    let [Member { node_id, address, .. }] = &view.in_force.as_ref()?.members[..] else {
        return None;
    };
    is_loopback(address).then(|| {
        format!(
            "the only member, node {node_id}, has the loopback address {address}. Unless the new node can dial that, \
             restart node {node_id} with [peers] advertise = \"HOST:PORT\" and run `members update \
             {node_id} --address HOST:PORT`"
        )
    })
}

// ---- changing ----

/// The member that an earlier call has added, whose response may have been lost. A waiting node of
/// this id is another one.
fn known_member(view: &MembershipResponse, node: u64, args: &NewMemberArgs) -> Option<Member> {
    let known = member(view, node).ok()?;
    let same = match &args.incarnation {
        Some(incarnation) => *incarnation == known.incarnation,
        None => !view.waiting.iter().any(|waiting| waiting.node_id == node),
    };
    same.then_some(known)
}

/// Whether `member` has replaced, or is replacing, the voter `old`.
fn replaces(view: &MembershipResponse, member: &Member, old: u64) -> bool {
    if member.standing() != Standing::Voter {
        return member.replaces == old;
    }
    if member.node_id != old {
        return self::member(view, old).is_err();
    }
    let mut removed = view.in_force.iter().flat_map(|configuration| &configuration.removed);
    removed.any(|replica| replica.starts_with(&format!("{old}@")))
}

/// Whether `member` runs with the data directory that the configuration names. Its own endpoint may be out of reach
/// from here, so the other members ask it.
async fn runs(client: &Client, view: &MembershipResponse, member: &Member) -> bool {
    let leader = Some(&view.leader_endpoint).filter(|endpoint| !client.endpoints().contains(endpoint));
    let is_it = |status: &StatusResponse| status.incarnation == member.incarnation;
    find_status(client, leader, is_it).await.is_some()
}

/// Whether a member refuses an empty data directory because `member` is connected. The operator would take that one for
/// the voter.
async fn is_contested(client: &Client, member: &Member) -> bool {
    find_status(client, None, |status| status.is_contested(member.node_id, &member.incarnation)).await.is_some()
}

/// The first `wanted` status of a member that any of the endpoints, or `another`, can get.
async fn find_status(
    client: &Client,
    another: Option<&String>,
    wanted: impl Fn(&StatusResponse) -> bool,
) -> Option<StatusResponse> {
    let mut asking = JoinSet::new();
    for endpoint in client.endpoints().iter().chain(another) {
        asking.spawn(statuses(client.clone(), endpoint.clone()));
    }

    let give_up = tokio::time::Instant::now() + STATUS_TIMEOUT;
    while let Ok(Some(answer)) = tokio::time::timeout_at(give_up, asking.join_next()).await {
        let all = answer.ok().flatten().unwrap_or_default();
        if let Some(found) = all.into_iter().find(&wanted) {
            return Some(found);
        }
    }
    None
}

/// Reports a change that was made before.
async fn already_done(client: &Client, view: &MembershipResponse, member: Member, wait: bool) -> Result<(), Failure> {
    let votes = member.standing() == Standing::Voter;
    if wait {
        wait_until_it_votes(client, &member, Instant::now() + client.timeout()).await?;
    }
    let index = view.in_force.as_ref().map_or(0, |configuration| configuration.index);
    match (client.json, votes || wait) {
        (true, _) => say!("{}", output::document(serde_json::json!({ "index": index }))),
        (false, true) => say!("node {} votes already", member.node_id),
        (false, false) => say!("node {} is a member already", member.node_id),
    }
    Ok(())
}

/// Makes the leader carry out a change, and waits until `awaited` is a voter.
async fn make(
    client: &Client,
    requested: Change,
    expected_index: Option<u64>,
    awaited: Option<Member>,
) -> Result<(), Failure> {
    let give_up = Instant::now() + client.timeout();
    let request = ChangeMembersRequest { changes: vec![MemberChange { change: Some(requested) }], expected_index };
    let index = propose(client, &request, give_up).await?;
    if let Some(new) = &awaited {
        wait_until_it_votes(client, new, give_up).await?;
    }

    match (client.json, awaited) {
        (true, _) => say!("{}", output::document(serde_json::json!({ "index": index }))),
        (false, None) => say!("changed at index {index}"),
        (false, Some(new)) => say!("changed at index {index}; node {} votes", new.node_id),
    }
    Ok(())
}

/// Retries only while the change certainly had no effect.
async fn propose(client: &Client, request: &ChangeMembersRequest, give_up: Instant) -> Result<u64, Failure> {
    loop {
        let answer = client.cluster.at_leader(async |channel| {
            let mut cluster = ClusterClient::new(channel);
            let request = client.request(request.clone());
            cluster.change_members(request).await
        });
        let error = match answer.await {
            Ok(answer) => return Ok(answer.into_inner().index),
            Err(error) => error,
        };

        let refusal = match &error {
            ClientError::Refused(status) => Some(&**status),
            _ => None,
        };
        // The request's field `changes` is none of the command's arguments, so its name would only confuse.
        if let Some(invalid) = refusal.and_then(detail::<Invalid>)
            && invalid.field == "changes"
        {
            return Err(Failure::new(invalid.why));
        }

        let busy = refusal.and_then(detail::<ChangeRefused>);
        if busy.is_some_and(|refused| refused.reason == BUSY) && Instant::now() < give_up {
            tokio::time::sleep(POLL).await;
        } else {
            return Err(client.failure_at_leader(error).await);
        }
    }
}

async fn wait_until_it_votes(client: &Client, new: &Member, give_up: Instant) -> Result<(), Failure> {
    // Each endpoint by itself: the answer of a lost machine takes as long as there is time.
    let mut waiting = JoinSet::new();
    for endpoint in client.endpoints() {
        // The leader's address may be out of reach, and a node that was removed may not hear of the change.
        for ask in [Ask::Endpoint, Ask::ItsLeader] {
            waiting.spawn(wait_at(client.clone(), endpoint.clone(), ask, new.clone()));
        }
    }

    let node = new.node_id;
    let observe = async || {
        let leader = find_status(client, None, |status| status.node_id == status.leader_id).await?;
        let own = find_status(client, None, |status| status.incarnation == new.incarnation).await;
        Progress::of(node, &leader, own)
    };
    tokio::select! {
        _ = waiting.join_next() => return Ok(()),
        () = tokio::time::sleep_until(give_up.into()), if client.has_own_timeout => {}
        () = until_stalled(client.timeout(), observe), if !client.has_own_timeout => {}
    }

    let leader = find_status(client, None, |status| status.node_id == status.leader_id).await;
    let cause = leader.and_then(|leader| why_unreached(&leader, node));
    let cause = cause.as_deref().unwrap_or("it becomes a voter once it has stored the leader's log");
    Err(Failure::new(format!("node {node} does not vote yet: {cause}; see `members list`")))
}

/// Which node is asked whether a member votes.
#[derive(Clone, Copy, PartialEq)]
enum Ask {
    Endpoint,
    ItsLeader,
}

/// Waits until the node at `endpoint`, or the leader that it names, knows that `new` votes.
async fn wait_at(client: Client, endpoint: String, ask: Ask, new: Member) {
    let mut at = endpoint.clone();
    loop {
        at = match client.reach(&at).await.map(|node| node.view) {
            Ok(view) if votes(&view, &new) => return,
            Ok(view) if ask == Ask::ItsLeader && !view.leader_endpoint.is_empty() => view.leader_endpoint,
            // Errors may be temporary.
            _ => endpoint.clone(),
        };
        tokio::time::sleep(POLL).await;
    }
}

/// Whether `new` is a voter of a committed configuration.
fn votes(view: &MembershipResponse, new: &Member) -> bool {
    let is_new = |one: &Member| (one.node_id, &one.incarnation) == (new.node_id, &new.incarnation);
    let votes = |one: &Member| one.standing() == Standing::Voter && is_new(one);
    view.committed
        .as_ref()
        .is_some_and(|configuration| configuration.old_voters.is_empty() && configuration.members.iter().any(votes))
}
