//! `recover`.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use serde_json::{Value, json};

use super::backup::{print_needed_settings, print_next_steps};
use super::first_member::Flags;
use super::output::{self, FormatArgs, count, say};
use crate::node::recover::{LogPoint, NewCluster, RecoveryPlan, SurvivingDirectory};
use crate::node::untyped::replica::AnyReplica;
use crate::server::failure::Failure;
use crate::server::host::{Application, Host};
use crate::server::units::log_point;
use crate::types::LogId;

/// Create a new cluster from one data directory, after a majority is lost for good or to undo a command.
///
/// THIS CAN LOSE ACKNOWLEDGED COMMANDS. Commands that this directory lacks are lost, as are all after --until. Commands
/// in its log that were never committed become part of the state, even if their clients were told that they failed.
/// After a lost majority, use the directory whose last entry has the highest term and, among those, the highest index:
/// see --dry-run.
///
/// The old directory is only read, under its lock. NEWDIR gets the state as the first member of
/// another cluster, which needs a new name or new certificates, so that members of the old cluster cannot connect to
/// it. Other nodes join it with empty directories (`members add`).
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("decided").args(["yes", "dry_run"]).multiple(false))]
#[command(mut_args = output::json_needs_decision)]
#[command(after_help = "Examples:\n  \
        {program} recover /var/lib/shop/data --dry-run\n  \
        {program} recover /var/lib/shop/data --config node.toml\n  \
        {program} recover /var/lib/shop/data \\\n    \
        --into /var/lib/shop/data-2 --certs new-certs\n\
        All steps: docs/operations/recovery.md")]
pub(crate) struct RecoverArgs {
    /// Data directory of a stopped node, or a copy of it
    dir: PathBuf,

    /// Settings with which the new node will run, read as by `serve`; they give the new directory, the id, the
    /// addresses and the credentials, unless a flag does
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Data directory to create; must not exist
    #[arg(long, value_name = "NEWDIR", required_unless_present_any = ["dry_run", "config"])]
    into: Option<PathBuf>,

    /// Certificates of the new cluster, as written by `certs init`, or by `certs add` from a secret: node-N/,
    /// peer-ca.pem, peer-ca.crl
    #[arg(long, required_unless_present_any = ["dry_run", "config"])]
    certs: Option<PathBuf>,

    /// Node id of the first member; default: that in the settings, or else that of the old directory
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    node: Option<u64>,

    /// Address at which other nodes will reach it; default: that in the settings if it can be dialled, or else as in
    /// the old cluster
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,

    /// Address at which clients will reach it; default: that in the settings, or else as in the old cluster
    #[arg(long, value_name = "URL")]
    client_endpoint: Option<String>,

    /// Keep the state at this entry, or at a time such as 2027-01-09T14:30:00Z, and undo all later entries; `wal dump`
    /// shows the entries, and --dry-run the range
    #[arg(long, value_name = "INDEX|TIME", value_parser = log_point)]
    until: Option<LogPoint>,

    /// Only show what the directory contains and what would be done
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    format: FormatArgs,
}

pub(crate) async fn run(host: &Host, args: RecoverArgs) -> Result<(), Failure> {
    let copy = || host.machines.temporary(&std::env::temp_dir(), Some(&args.dir));
    // A directory does not name its state machine, so another one shows only as an unreadable state.
    let hint = host.application.as_ref().map_or_else(String::new, |Application { name, .. }| {
        format!(
            ". This program recovers only {name}: if the directory belongs to a service with a state machine of its \
             own, run `recover` with that service's program"
        )
    });
    let (survivor, mut replica) = SurvivingDirectory::read(&args.dir, args.until, &hint, copy)?;
    let target = target(host, &args, &survivor.plan).await?;
    if let Some((into, new)) = &target {
        survivor.check(into, new)?;
    }

    if args.format.json() {
        return run_for_programs(&args, survivor, replica, target);
    }
    print_plan(&survivor.plan);
    if let Some((into, new)) = &target {
        say!("");
        say!("new    {}, node {} of the new cluster {}", into.display(), new.node, new.cluster);
    }

    let versions = survivor.versions;
    let Some((into, new)) = target.filter(|_| !args.dry_run) else {
        print_needed_settings(versions);
        say!("Nothing was changed.");
        return Ok(());
    };
    let question = match args.until {
        Some(_) => {
            format!("Are all commands after entry {} to be lost? Type yes to recover: ", survivor.plan.last.index)
        }
        None => "Is a majority of the old cluster lost for good? Type yes to recover: ".to_owned(),
    };
    if !args.yes && !output::confirm(&question)? {
        return Err(Failure::new("not recovered; nothing was changed"));
    }

    let me = survivor.found(replica.state(), &into, &new)?;
    say!("Recovered. The first member of cluster {} is {me}.", new.cluster);
    print_next_steps(&into);
    say!("Do not start the old directory again for the same clients.");
    print_needed_settings(versions);
    Ok(())
}

/// Prints one JSON object and asks nothing.
fn run_for_programs(
    args: &RecoverArgs,
    survivor: SurvivingDirectory,
    mut replica: AnyReplica,
    target: Option<(PathBuf, NewCluster)>,
) -> Result<(), Failure> {
    let plan = plan(&survivor.plan);
    let made = match target.filter(|_| !args.dry_run) {
        Some((into, new)) => {
            let first = survivor.found(replica.state(), &into, &new)?;
            Some(json!({
                "data_dir": into,
                "cluster_id": new.cluster.to_string(),
                "first_member": first.to_string(),
            }))
        }
        None => None,
    };
    say!("{:#}", output::document(json!({ "plan": plan, "made": made })));
    Ok(())
}

/// The plan as JSON.
fn plan(plan: &RecoveryPlan) -> Value {
    let entry = |id: LogId| json!({ "index": id.index, "term": id.term });
    let (index, members) = &plan.members;
    let members = members.iter().map(|info| {
        json!({
            "node_id": info.replica.node,
            "incarnation": info.replica.incarnation.to_string(),
            "address": info.peer_address,
            "client_endpoint": info.client_endpoint,
        })
    });
    json!({
        "directory": plan.directory,
        "node_id": plan.replica.node,
        "incarnation": plan.replica.incarnation.to_string(),
        "cluster_id": plan.cluster.to_string(),
        "term": plan.term,
        "log_start": entry(plan.log_start),
        "log_last": entry(plan.log_last),
        "snapshot": plan.snapshot.map(entry),
        "committed_at_least": plan.committed,
        "members_index": index,
        "members": members.collect::<Vec<_>>(),
        "range": plan.range,
        "kept": entry(plan.last),
        "kept_time_us": plan.last_time_us,
        "digest": format!("{:032x}", plan.digest),
        "not_known_to_be_committed": plan.uncertain(),
        "undone": plan.undone(),
        "undone_commands": plan.undone_commands,
        "superseded": plan.superseded(),
        "skipped": plan.skipped,
        "repaired": plan.repaired,
    })
}

/// The new directory and cluster, if given.
async fn target(
    host: &Host,
    args: &RecoverArgs,
    plan: &RecoveryPlan,
) -> Result<Option<(PathBuf, NewCluster)>, Failure> {
    let flags = Flags {
        config: args.config.as_deref(),
        data_dir: args.into.as_deref(),
        data_dir_flag: "--into",
        certs: args.certs.as_deref(),
        node: args.node,
        address: args.address.as_deref(),
        client_endpoint: args.client_endpoint.as_deref(),
    };
    let member = flags.member(host, Some(plan.replica.node)).await?;
    Ok(member.map(|member| (member.data_dir, member.new)))
}

fn print_plan(plan: &RecoveryPlan) {
    let (index, members) = &plan.members;
    say!("{}", plan.directory.display());
    say!("  node        {}, cluster {}", plan.replica.node, plan.cluster);
    say!("  incarnation {}", plan.replica.incarnation);
    say!("  term        {}", plan.term);
    say!("  log start   {}", plan.log_start);
    say!("  last entry  {}", plan.log_last);
    say!("  committed   {} at least", plan.committed);
    if let Some(snapshot) = plan.snapshot {
        say!("  snapshot    {snapshot}");
    }
    say!("  range       --until can be {}..={}", plan.range.0, plan.range.1);
    say!("  members     by entry {index}");
    for member in members {
        let address = &member.peer_address;
        say!("              node {}  {address}", member.replica.node);
    }

    say!("");
    say!("kept   the state at entry {}, digest {}", plan.last, output::digest(&format!("{:032x}", plan.digest)));
    if plan.last_time_us > 0 {
        say!("       as of {}", output::time(plan.last_time_us / 1000));
    }
    print_doubts(plan);
}

/// Prints what may be lost or applied without being committed.
fn print_doubts(plan: &RecoveryPlan) {
    say!("lost   EVERY COMMAND AFTER ENTRY {} THAT OTHERS ACKNOWLEDGED; their number is unknown", plan.last.index);
    if let Some((first, last)) = plan.undone() {
        say!("       this log has entries {first}..={last}, with {} of those commands", count(plan.undone_commands));
    }
    if plan.repaired {
        say!("       and, since this log was damaged and repaired, commands that it had acknowledged itself");
    }
    if let Some((first, last)) = plan.superseded() {
        say!("       entries {first}..={last} of the log, which a newer snapshot supersedes");
    }

    match plan.uncertain() {
        Some((first, last)) => say!(
            "risen  entries {first}..={last}, {} of them: applied, although not known to be committed. Their clients \
             may have been told that they failed or are unknown",
            count(last - first + 1)
        ),
        None => say!("risen  none: all entries are known to be committed"),
    }
    if !plan.skipped.is_empty() {
        say!("not    applied, as in the old cluster: entries {:?}", plan.skipped);
    }
}
