//! `dev`: a trial cluster whose nodes are processes of this program.

mod folder;
mod lock;
mod nodes;
mod ports;
mod report;
mod summary;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use tempfile::TempDir;

use self::folder::Folder;
use self::lock::Lock;
use self::nodes::Nodes;
use self::report::Report;
use self::summary::Summary;
use super::client::Client;
use super::input::{Shape, Source};
use super::invocation::{Invocation, quoted};
use super::output::{self, FormatArgs, note, say};
use super::program::{Machine, Program};
use super::propose::{self, Feed, Tally};
use super::signals::Signals;
use crate::client::ClientOptions;
use crate::server::failure::{Context, Failure};
use crate::server::program::{Host, ServeArgs, serve};

/// How long a node may take to stop, beside the time for its tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long each call of the input may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Run a trial cluster on this machine, until Ctrl-C.
///
/// Writes a secret, the settings of each node and client.toml into a directory, and starts each node as a process of
/// this program, on loopback. Once the nodes serve, it prints commands to try. A node that is killed stays dead until
/// you start it again, and no node outlives this command.
///
/// The nodes read only their files in that directory, which you may edit. They ignore the variables for the settings
/// of a node, but not those of the program's own sections. Each node logs to a file there.
///
/// An input is sent in order and exactly once, and stops at the first line that is invalid, not allowed or of unknown
/// outcome. The exit code is then 1, 4 or 5. A command that the state machine rejects is no error. When all nodes have
/// applied the input, its throughput, its latency and the digest of each node are printed. Different digests are a
/// failure. Of the invalid and of the rejected lines the first ten are listed, all with -o json.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        {program} dev\n  \
        {program} dev --nodes 5 --dir demo\n  \
        {program} dev --dir demo --node 2")]
pub(super) struct DevArgs {
    /// Number of nodes; default: 3, or that of the directory that is continued
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: Option<u64>,

    /// Directory for the settings and the data; one that `dev` has made is continued. Default: a temporary directory
    /// that is removed at exit
    #[arg(long)]
    dir: Option<PathBuf>,

    /// File of JSON commands: one per line, pretty-printed or in an array; UTF-8 or UTF-16, also gzip; - reads
    /// standard input
    #[arg(long, value_name = "FILE|-")]
    input: Option<PathBuf>,

    /// Go on after a line that is invalid, not allowed or of unknown outcome
    #[arg(long, requires = "input")]
    keep_going: bool,

    /// Exit after the input instead of running until Ctrl-C
    #[arg(long)]
    exit: bool,

    /// Run only this node, in the directory of a running `dev`
    #[arg(long, value_name = "ID", requires = "dir", conflicts_with_all = ["nodes", "input", "exit"])]
    node: Option<u64>,

    #[command(flatten)]
    format: FormatArgs,
}

/// `filter` is the value of `--log`.
pub(super) async fn run(host: Host, args: DevArgs, filter: Option<String>, program: &Program) -> Result<(), Failure> {
    let invocation = &program.invocation;
    if let (Some(dir), Some(node)) = (&args.dir, args.node) {
        return run_node(host, dir, node, filter).await;
    }
    // A program that cannot be started again gets no directory, and neither does an unreadable input.
    invocation.again()?;
    let source = args.input.as_deref().map(|path| open_input(path, program.machine)).transpose()?;

    // Installed before the temporary directory is made, so that an early Ctrl-C removes it too.
    let mut signals = Signals::install()?;
    let (dir, temporary) = match &args.dir {
        Some(dir) => (dir.clone(), None),
        None => temporary_directory(invocation).map(|made| (made.path().to_owned(), Some(made)))?,
    };
    let folder = Folder::open(&dir, &invocation.name(), args.nodes, program.has_plain_trial)?;
    let lock = Lock::take(folder.path()).await?;

    let variables = host.section_variables();
    let verdict = if args.has_summary() { Err(Failure::new("interrupted")) } else { Ok(()) };
    let mut trial = Trial { folder, program, args: &args, variables, is_temporary: temporary.is_some(), verdict };
    let mut nodes = Nodes::default();
    let ran = tokio::select! {
        ran = trial.run(&mut nodes, filter.as_deref(), source) => ran,
        () = signals.next() => Ok(()),
    };

    // A second Ctrl-C does not wait for the tasks of the nodes.
    tokio::select! {
        _ = tokio::time::timeout(host.task_stop_timeout.saturating_add(STOP_TIMEOUT), nodes.stop()) => {}
        () = signals.next_but_hangup() => {}
    }
    drop(nodes);
    let released = lock.release().await;

    if let Err(failure) = ran {
        let _ = temporary.map(TempDir::keep);
        return Err(trial.with_files(&failure));
    }
    released.and(trial.verdict)
}

impl DevArgs {
    fn has_summary(&self) -> bool {
        self.input.is_some() || self.exit
    }
}

fn open_input(path: &Path, machine: Machine) -> Result<Source, Failure> {
    match machine {
        Machine::Extended(extension) => Source::open(path, extension.shape),
        Machine::Serde(_) => Source::open(path, Shape::Any),
        Machine::Other => Err(Failure::new("the commands of this program have no JSON form: leave out --input")),
    }
}

async fn run_node(mut host: Host, dir: &Path, node: u64, filter: Option<String>) -> Result<(), Failure> {
    lock::end_with_holder(dir)?;
    host.isolate(folder::settings(dir, node));
    serve::run(host, ServeArgs::default(), filter).await
}

fn temporary_directory(invocation: &Invocation) -> Result<TempDir, Failure> {
    tempfile::Builder::new()
        .prefix(&format!("{}-dev-", invocation.name()))
        .permissions(Permissions::from_mode(folder::MODE))
        .tempdir()
        .context("cannot make a temporary directory")
}

/// A directory, and the program that runs in it.
struct Trial<'a> {
    folder: Folder,
    program: &'a Program,
    args: &'a DevArgs,
    /// The variables that are set for the host's sections.
    variables: Vec<String>,
    is_temporary: bool,
    /// The result of the input, which is that of the command.
    verdict: Result<(), Failure>,
}

impl Trial<'_> {
    /// Fails if the cluster cannot start. Otherwise it returns only with `--exit`, or if the input has no summary.
    async fn run(&mut self, nodes: &mut Nodes, filter: Option<&str>, source: Option<Source>) -> Result<(), Failure> {
        let mut retries = 0..ports::RETRIES;
        let mut leader = loop {
            match self.start(nodes, filter).await {
                Err(failure) if ports::is_at_port(&failure, self.folder.new_ports()) && retries.next().is_some() => {
                    *nodes = Nodes::default();
                    self.folder.choose_other_ports()?;
                }
                started => break started?,
            }
        };

        let json = self.args.format.json();
        if self.args.has_summary() {
            let summary = self.summarise(nodes, leader, source).await;
            self.verdict = summary.as_ref().map_err(Failure::clone).and_then(Summary::verdict);
            let Ok(summary) = summary else { return Ok(()) };
            summary.print(json, self.args.input.is_some())?;
            if self.args.exit {
                return Ok(());
            }
            if let Err(failure) = &self.verdict {
                note!("error: {failure}");
            }
            leader = summary.leader;
        }

        let report = Report::new(&self.folder, nodes, leader, self.program, &self.variables)?;
        if !json {
            report.print(self.is_temporary);
        } else if !self.args.has_summary() {
            say!("{}", output::json(&report)?);
        }

        loop {
            let (id, why) = nodes.next_end().await;
            note!("node {id} has ended: {why}\n{}:\n  {} --node {id}", report.restart_heading(), self.command());
        }
    }

    /// Returns the leader.
    async fn start(&self, nodes: &mut Nodes, filter: Option<&str>) -> Result<u64, Failure> {
        for id in self.folder.ids() {
            nodes.start(self.program.invocation.again()?, &self.folder, id, filter).await?;
        }
        nodes.wait_until_serving(&self.folder.operator()?).await
    }

    /// Sends the input, and waits until all nodes have applied it.
    async fn summarise(&self, nodes: &mut Nodes, leader: u64, source: Option<Source>) -> Result<Summary, Failure> {
        // A follower forwards the commands, since it would name an endpoint of the leader that may have no operators.
        let ids = std::iter::once(leader).chain(self.folder.ids().filter(|id| *id != leader));
        let endpoints = ids.map(|id| self.folder.operator_endpoint(id)).collect::<Result<Vec<_>, _>>()?;
        let operator = self.folder.operator()?;
        let options = ClientOptions::new(endpoints, Some(operator.clone()));
        let client =
            Client::of(ClientOptions { deadline: CALL_TIMEOUT, forward: true, ..options }, self.args.format.json())?;

        let feed = source.map(|source| Feed { client: &client, source, keep_going: self.args.keep_going });
        let tally = match (feed, self.program.machine) {
            (Some(feed), Machine::Extended(extension)) => (extension.feed)(feed).await?,
            (Some(feed), Machine::Serde(parse)) => propose::feed(feed, parse).await?,
            _ => Tally::default(),
        };

        let statuses = nodes.wait_until_level(&operator).await?;
        let state = match self.program.extension() {
            Some(extension) => (extension.counts)(&client).await?,
            None => Default::default(),
        };
        Summary::new(&self.folder, tally, &statuses, state)
    }

    /// The command that continues this directory.
    fn command(&self) -> String {
        format!("{} dev --dir {}", self.program.invocation.for_shell(), quoted(self.folder.path()))
    }

    fn with_files(&self, failure: &Failure) -> Failure {
        let settings = self.folder.ids().map(|id| folder::settings(Path::new(""), id).display().to_string());
        Failure::new(format!(
            "{failure}. The logs and the settings ({}) are kept in {}; try again with `{}`",
            Vec::from_iter(settings).join(", "),
            self.folder.path().display(),
            self.command()
        ))
    }
}
