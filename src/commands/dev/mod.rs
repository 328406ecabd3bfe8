//! A host's `dev`: a trial cluster whose nodes are processes of the host.

mod folder;
mod lock;
mod nodes;
mod report;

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
use super::invocation::{Invocation, quoted};
use super::output::{self, FormatArgs, note, say};
use super::ports;
use super::program::Program;
use super::signals::Signals;
use crate::server::failure::{Context, Failure};
use crate::server::program::{Host, ServeArgs, serve};

/// How long a node may take to stop, beside the time for its tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Run a trial cluster on this machine, until Ctrl-C.
///
/// Writes a secret, the settings of each node and client.toml into a directory, and starts each node as a process of
/// this program, on loopback and with TLS. Once the nodes serve, it prints commands to try. A node that is killed
/// stays dead until you start it again, and no node outlives this command.
///
/// The nodes read only their files in that directory, which you may edit. They ignore the variables for the settings
/// of a node, but not those of the program's own sections. Each node logs to a file there.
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

    /// Run only this node, in the directory of a running `dev`
    #[arg(long, value_name = "ID", requires = "dir", conflicts_with = "nodes")]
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
    // A program that cannot be started again gets no directory.
    invocation.again()?;

    // Installed before the temporary directory is made, so that an early Ctrl-C removes it too.
    let mut signals = Signals::install()?;
    let (dir, temporary) = match &args.dir {
        Some(dir) => (dir.clone(), None),
        None => temporary_directory(invocation).map(|made| (made.path().to_owned(), Some(made)))?,
    };
    let folder = Folder::open(&dir, &invocation.name(), args.nodes)?;
    let lock = Lock::take(folder.path()).await?;

    let variables = host.section_variables();
    let mut trial = Trial { folder, program, variables, is_temporary: temporary.is_some() };
    let mut nodes = Nodes::default();
    let ran = tokio::select! {
        Err(failure) = trial.run(&mut nodes, filter.as_deref(), args.format.json()) => Err(failure),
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
    released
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
    /// The variables that are set for the host's sections.
    variables: Vec<String>,
    is_temporary: bool,
}

impl Trial<'_> {
    /// Returns only if the cluster cannot start.
    async fn run(&mut self, nodes: &mut Nodes, filter: Option<&str>, json: bool) -> Result<!, Failure> {
        let mut retries = 0..ports::RETRIES;
        let leader = loop {
            match self.start(nodes, filter).await {
                Err(failure) if ports::is_at_port(&failure, self.folder.new_ports()) && retries.next().is_some() => {
                    *nodes = Nodes::default();
                    self.folder.choose_other_ports()?;
                }
                started => break started?,
            }
        };

        let report = Report::new(&self.folder, nodes, leader, self.program, &self.variables)?;
        if json {
            say!("{}", output::json(&report)?);
        } else {
            report.print(self.is_temporary);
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
