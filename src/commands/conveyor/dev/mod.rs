//! `conveyor-raft dev`: a whole cluster in one process, fed from a file.

mod cluster;
mod feed;
mod folder;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use cluster::DevCluster;
use feed::{Feeder, Tally};
use folder::Folder;
use report::Report;

use crate::commands::input::{Shape, Source};
use crate::commands::output::{self, FormatArgs, note, say};
use crate::commands::signals::Signals;
use crate::config::Budgets;
use crate::server::failure::Failure;

/// Timeout for elections, and for the slowest node to catch up.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Run a whole cluster in this process and feed it commands.
///
/// Starts complete nodes on loopback, each with its own certificates, log on disk, QUIC endpoint for peers and gRPC
/// port for clients. Every command of the input is proposed to the leader, pipelined and in order. When all nodes
/// have applied the last one, throughput, latency and each node's state digest are printed; different digests are a
/// failure.
///
/// Blank lines and lines that start with # are skipped. A file with broken JSON is refused whole. After a value that is
/// no command the others are still proposed, and the exit code is 1. A command that the state machine rejects is not an
/// error. Of both kinds the first ten are listed, all with -o json. A command with an unknown outcome, because the
/// leader was lost, is counted and not sent again.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        echo '{\"CreatePipeline\":{\"pipeline_id\":\"a\"}}' | conveyor-raft dev --input -\n  \
        conveyor-raft dev --nodes 1 --dir demo")]
pub(crate) struct DevArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,

    /// Directory for the secret and the logs; an existing one is continued. Default: a temporary directory that is
    /// removed at exit
    #[arg(long)]
    dir: Option<PathBuf>,

    /// File of JSON commands: one per line, pretty-printed or in an array; UTF-8 or UTF-16, also gzip; - reads
    /// standard input
    #[arg(long, value_name = "FILE|-")]
    input: Option<PathBuf>,

    /// Exit after the input instead of running until Ctrl-C
    #[arg(long)]
    exit: bool,

    #[command(flatten)]
    format: FormatArgs,
}

pub(crate) async fn run(args: DevArgs) -> Result<(), Failure> {
    // An unreadable file should fail before nodes are started.
    let source = args.input.as_deref().map(|path| Source::open(path, Shape::Object)).transpose()?;
    // Installed before the temporary directory is made, so that an early Ctrl-C removes it too.
    let mut signals = Signals::install()?;

    let mut folder = Folder::open(args.dir.as_deref(), args.nodes)?;
    let cluster = DevCluster::start(&mut folder, Budgets::default()).await?;

    let worked = tokio::select! {
        worked = work(&args, &cluster, source) => worked,
        () = signals.next() => Err(Failure::new("interrupted")),
    };
    if let Ok(report) = &worked
        && !args.exit
    {
        stay(&args, report, &mut signals).await;
    }

    // The nodes must be closed before their directory is removed.
    cluster.shutdown().await;
    worked?.verdict()
}

async fn work(args: &DevArgs, cluster: &DevCluster, source: Option<Source>) -> Result<Report, Failure> {
    cluster.wait_until_ready(TIMEOUT).await?;
    let tally = match source {
        Some(source) => {
            let bar = source.bar.clone();
            Feeder::new(cluster, bar, args.format.json()).run(source.spawn(super::extension::parse, |_| false)?).await?
        }
        None => Tally::default(),
    };

    let last = tally.last_index.max(cluster.commit_index());
    let nodes = cluster.agree(last, TIMEOUT).await?;
    let report = Report::new(cluster, tally, &nodes);

    if args.format.json() {
        say!("{}", output::json(&report)?)
    } else {
        report.print(args.input.is_some())
    }
    Ok(report)
}

async fn stay(args: &DevArgs, report: &Report, signals: &mut Signals) {
    if !args.format.json() {
        if let Err(failure) = report.verdict() {
            note!("error: {failure}");
        }
        say!("The cluster runs until Ctrl-C.");
    }
    signals.next().await;
}

#[cfg(test)]
mod tests;
