//! What the commands that change something have in common: `--dry-run`, proposing, and the report.

use std::fmt;

use clap::Args;
use serde::Serialize;

use super::differences::Difference;
use crate::client::{BATCH, ClientError};
use crate::commands::client::{Client, ClientArgs, after_applying, failure, gravest, unanswered};
use crate::commands::output::{printable, say};
use crate::router::RouterCommand;
use crate::server::failure::{Context, Failure};

#[derive(Debug, Args)]
pub(super) struct ChangeArgs {
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    client: ClientArgs,
}

/// What happens to one record.
#[derive(Default, Serialize)]
pub(super) struct Change {
    pub(super) kind: &'static str,
    pub(super) id: String,
    /// The source of a group's offset.
    pub(super) source: Option<String>,
    pub(super) partition: Option<u32>,
    pub(super) action: &'static str,
    /// The value before and after, if the record has one.
    pub(super) from: Option<String>,
    pub(super) to: Option<String>,
    /// What changes in a pipeline that is updated.
    pub(super) differences: Vec<Difference>,
}

impl Change {
    pub(super) const UNCHANGED: &str = "unchanged";

    pub(super) fn new(kind: &'static str, id: &str, action: &'static str) -> Self {
        Self { kind, id: id.to_owned(), action, ..Self::default() }
    }

    /// Names the record.
    pub(super) fn subject(&self) -> String {
        let source = self.source.iter().map(|source| format!(", source {source}"));
        let partition = self.partition.map(|partition| format!(", partition {partition}"));
        let more: String = source.chain(partition).collect();
        format!("{} {}{more}", self.kind, self.id)
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.subject(), self.action)?;
        match (&self.from, &self.to) {
            (_, Some(to)) if self.action == Self::UNCHANGED => write!(f, " at {to}"),
            (Some(from), Some(to)) => write!(f, " from {from} to {to}"),
            (None, Some(to)) => write!(f, " to {to}"),
            (Some(from), None) => write!(f, ", was {from}"),
            (None, None) => Ok(()),
        }
    }
}

/// A command, and the changes that it makes.
pub(super) struct Step(pub(super) RouterCommand, pub(super) Vec<Change>);

impl Step {
    /// A step that is reported as unchanged, and not proposed, unless it is `needed`.
    pub(super) fn when(needed: bool, command: RouterCommand, mut change: Change) -> Self {
        if !needed {
            change.action = Change::UNCHANGED;
        }
        Self(command, vec![change])
    }

    fn is_needed(&self) -> bool {
        self.1.iter().any(|change| change.action != Change::UNCHANGED)
    }

    fn subject(&self) -> String {
        match &self.1[..] {
            [one] => one.subject(),
            all => all.iter().take(1).map(|change| format!("{} {}", change.kind, change.id)).collect(),
        }
    }
}

#[derive(Serialize)]
struct Report<'a> {
    dry_run: bool,
    changes: &'a [Change],
}

pub(super) struct Editor {
    pub(super) client: Client,
    pub(super) dry_run: bool,
}

impl Editor {
    pub(super) fn new(args: ChangeArgs) -> Result<Self, Failure> {
        Ok(Self {
            // The leader may be out of reach, as behind a port-forward to a follower.
            client: Client::forwarding(args.client, true)?,
            dry_run: args.dry_run,
        })
    }

    /// Proposes the steps in order, and reports the changes that were made, also after a failure.
    pub(super) async fn run(&self, steps: Vec<Step>) -> Result<(), Failure> {
        for step in &steps {
            step.0.validate().context(step.subject())?;
        }
        let mut made = vec![self.dry_run; steps.len()];
        let outcome = if self.dry_run { Ok(()) } else { self.propose(&steps, &mut made).await };
        let applied = made.iter().filter(|made| **made).count() as u64;
        let done = steps.into_iter().zip(made).filter(|(step, made)| *made || !step.is_needed());
        self.report(&Vec::from_iter(done.flat_map(|(step, _)| step.1)))?;
        outcome.map_err(|failure| after_applying(applied, failure))
    }

    /// Uses a session, so that a change of leader neither loses nor repeats a command.
    async fn propose(&self, steps: &[Step], made: &mut [bool]) -> Result<(), Failure> {
        let mut needed: Vec<_> = steps.iter().zip(made).filter(|(step, _)| step.is_needed()).collect();
        if needed.is_empty() {
            return Ok(());
        }

        let session = self.client.cluster.open_session().await.map_err(unanswered)?;
        // A few checkpoints would exceed the size of a request.
        let is_small = |step: &Step| !matches!(step.0, RouterCommand::SaveServiceCheckpoint { .. });
        let runs = needed.chunk_by_mut(|a, b| is_small(a.0) && is_small(b.0));

        let mut failures = Vec::new();
        for batch in runs.flat_map(|run| run.chunks_mut(BATCH)) {
            let commands = batch.iter().map(|(step, _)| step.0.clone()).collect();
            let results = session.propose_batch(commands).await.map_err(failure)?;
            for ((step, made), result) in batch.iter_mut().zip(results) {
                match result {
                    Ok(_) | Err(ClientError::AnswerNotKept) => **made = true,
                    Err(error) => {
                        let failed = Err::<(), _>(failure(error)).context(step.subject());
                        failures.extend(failed.err());
                    }
                }
            }
            if !failures.is_empty() {
                break;
            }
        }

        // The session would expire anyway.
        let _ = session.close().await;
        gravest(failures)
    }

    pub(super) fn report(&self, changes: &[Change]) -> Result<(), Failure> {
        let dry_run = self.dry_run;
        let suffix = if dry_run { " (dry run)" } else { "" };
        self.client.print(&Report { dry_run, changes }, |_| {
            for change in changes {
                say!("{}{suffix}", printable(&change.to_string()));
                for difference in &change.differences {
                    say!("  {}", printable(&difference.to_string()));
                }
            }
        })
    }
}
