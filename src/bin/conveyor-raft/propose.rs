//! `conveyor-raft propose`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use conveyor_raft::RouterCommand;
use conveyor_raft::client::{BATCH, ClientError, Session};
use conveyor_raft::proto::{self, Certainty, ProposeResponse, Rejected};
use indicatif::ProgressBar;
use prost::Message;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::client::{Client, ClientArgs, failure};
use crate::failure::{Exit, Failure};
use crate::input::{Item, Place, Problems, Source};
use crate::output::{self, note, say};
use crate::pace::Pace;

/// A session that was idle for longer is replaced; it would expire after twice this time.
const RESTED: Duration = Duration::from_secs(300);
const BATCH_BYTES: usize = 1 << 20;

/// Propose commands to a cluster.
///
/// Commands are JSON objects, given as arguments or in a file. They are proposed in order and in a session: a command
/// whose outcome was lost is sent again until the outcome is known, and applied exactly once. The outcome of each
/// command is printed, and at the end the first ten that the state machine rejected; these have no effect.
///
/// The exit code is 1 if a line is not a command or was rejected, 3 if no leader accepted a command within the timeout,
/// and 5 if an outcome is still unknown after the timeout.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        conveyor-raft propose --endpoint http://127.0.0.1:50051 \
        '{\"RegisterSidecar\":{\"sidecar_id\":\"shop/a\",\"endpoint\":\"10.0.0.1:50053\"}}'\n  \
        conveyor-raft propose --endpoint https://10.0.0.1:50051 --certs certs --file day.ndjson\n  \
        conveyor-raft propose --endpoint https://10.0.0.1:50051 --certs certs --file day.ndjson --pace=60")]
pub(crate) struct ProposeArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Commands, each a JSON object
    #[arg(
        value_name = "COMMAND",
        conflicts_with = "input",
        required_unless_present = "input"
    )]
    commands: Vec<String>,

    /// File of commands: one per line, pretty-printed or in an array; UTF-8 or UTF-16, also gzip; - reads
    /// standard input
    #[arg(long, visible_alias = "file", value_name = "FILE|-")]
    input: Option<PathBuf>,

    /// Send each command at its recorded time: as long after the first one as the `at_ms` fields say. Optional
    /// speed-up factor: --pace=60 replays an hour in a minute
    #[arg(
        long,
        value_name = "FACTOR",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "1",
        value_parser = crate::pace::factor,
        requires = "input"
    )]
    pace: Option<f64>,

    /// Let a follower forward commands to the leader, for clients that cannot reach every node
    #[arg(long)]
    forward: bool,
}

struct Command {
    place: Place,
    position: u64,
    command: RouterCommand,
}

type Input = mpsc::Receiver<Item>;

pub(crate) async fn run(args: ProposeArgs) -> Result<(), Failure> {
    let source = match args.input {
        Some(path) => Source::open(&path)?,
        None => Source::of_arguments(args.commands),
    };
    let bar = output::progress_bar(source.size, "{bar:30} {percent}%  {elapsed}, {eta} left");
    let client = Client::forwarding(args.client, args.forward)?;
    let mut run = Run {
        client: &client,
        session: None,
        next: None,
        pace: args.pace.map(Pace::new),
        invalid: Problems::default(),
        rejected: Problems::default(),
        unknown: 0,
        bar,
    };
    let result = run.all(source.spawn()?).await;
    run.bar.finish_and_clear();
    if run.rejected.count > 0 && !client.json {
        note!("rejected: {}", run.rejected);
    }
    result.map_err(|failure| cut_short(failure, run.unknown))?;
    if let Some((session, _)) = run.session.take() {
        // It would expire anyway.
        let _ = session.close().await;
    }
    let wrong = [
        (run.invalid.count > 0).then(|| format!("not proposed: {}", run.invalid.total())),
        (run.rejected.count > 0)
            .then(|| format!("rejected: {}", output::count(run.rejected.count))),
        (run.unknown > 0).then(|| format!("outcome unknown: {}", run.unknown)),
    ];
    let wrong: Vec<_> = wrong.into_iter().flatten().collect();
    if wrong.is_empty() {
        return Ok(());
    }
    Err(Failure::new(wrong.join("; ")).with(match run.unknown {
        0 => Exit::Failed,
        _ => Exit::Unknown,
    }))
}

/// The failure that ended the program, which did nothing itself, after `unknown` commands with an unknown outcome.
fn cut_short(failure: Failure, unknown: u64) -> Failure {
    match unknown {
        0 => failure,
        _ => {
            Failure::new(format!("outcome unknown: {unknown}; then {failure}")).with(Exit::Unknown)
        }
    }
}

struct Run<'a> {
    client: &'a Client,
    /// The session, and when it was last used.
    session: Option<(Session, Instant)>,
    /// Read, and left for the next batch.
    next: Option<Item>,
    pace: Option<Pace>,
    invalid: Problems,
    rejected: Problems,
    unknown: u64,
    bar: ProgressBar,
}

impl Run<'_> {
    async fn all(&mut self, mut input: Input) -> Result<(), Failure> {
        loop {
            let batch = self.next_batch(&mut input).await?;
            if batch.is_empty() {
                return Ok(());
            }
            self.send(batch).await?;
        }
    }

    /// The available commands, at most a batch; none at the end. Waits for the first one only.
    async fn next_batch(&mut self, input: &mut Input) -> Result<Vec<Command>, Failure> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH {
            let item = match self.next.take() {
                None if batch.is_empty() => input.recv().await,
                next => next.or_else(|| input.try_recv().ok()),
            };
            let Some(item) = item else { break };
            let mut wait = Duration::ZERO;
            if let Ok(line) = &item.value {
                bytes += encoded_len(&line.command);
                if let Some(pace) = &mut self.pace {
                    wait = pace.wait(line.at_ms, Instant::now());
                }
            }
            // An invalid line also ends the batch, so that outcomes are printed in order.
            let fits = item.value.is_ok() && wait.is_zero() && bytes <= BATCH_BYTES;
            if !fits && !batch.is_empty() {
                self.next = Some(item);
                break;
            }
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            match item.value {
                Ok(line) => batch.push(Command {
                    place: item.place,
                    position: item.position,
                    command: line.command,
                }),
                Err(why) => self.print(item.place, &CommandOutcome::Invalid { why })?,
            }
        }
        Ok(batch)
    }

    /// Sends a batch in order, and retries until the outcomes are known.
    async fn send(&mut self, batch: Vec<Command>) -> Result<(), Failure> {
        let session = self.session().await?;
        let each = batch.into_iter();
        let (places, commands): (Vec<_>, Vec<_>) =
            each.map(|it| ((it.place, it.position), it.command)).unzip();
        let results = session.propose_batch(commands).await;
        let results = results.map_err(failure)?;
        for ((place, position), result) in places.into_iter().zip(results) {
            self.print(place, &CommandOutcome::of(result)?)?;
            self.bar.set_position(position);
        }
        Ok(())
    }

    /// The session of all commands, or a new one if it may have expired.
    async fn session(&mut self) -> Result<&Session, Failure> {
        let now = Instant::now();
        let used = self.session.take().filter(|(_, used)| now - *used < RESTED);
        let session = match used {
            Some((session, _)) => session,
            None => self.client.cluster.open_session().await.map_err(failure)?,
        };
        Ok(&self.session.insert((session, now)).0)
    }

    fn print(&mut self, place: Place, outcome: &CommandOutcome) -> Result<(), Failure> {
        match outcome {
            CommandOutcome::Unknown { .. } => self.unknown += 1,
            CommandOutcome::Rejected(it) => {
                self.rejected
                    .add(place, format_args!("{}: {}", it.reason, it.message));
            }
            CommandOutcome::Invalid { why } => {
                if let Some(problem) = self.invalid.add(place, why) {
                    self.bar.suspend(|| note!("{problem}"));
                }
            }
            _ => {}
        }
        let line = if self.client.json {
            Some(output::json(&Line { place, outcome })?)
        } else {
            outcome.text().map(|text| format!("{place}: {text}"))
        };
        if let Some(line) = line {
            self.bar.suspend(|| say!("{line}"));
        }
        Ok(())
    }
}

fn encoded_len(command: &RouterCommand) -> usize {
    proto::RouterCommand::from(command.clone()).encoded_len()
}

#[derive(Serialize)]
struct Line<'a> {
    #[serde(flatten)]
    place: Place,
    #[serde(flatten)]
    outcome: &'a CommandOutcome,
}

/// The printed result of a command.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "outcome", rename_all = "lowercase")]
enum CommandOutcome {
    Applied(Box<ProposeResponse>),
    Unchanged(Box<ProposeResponse>),
    /// Applied by an earlier attempt whose response is gone.
    #[serde(rename = "applied")]
    AppliedBefore {},
    Rejected(Rejected),
    Unknown {
        why: String,
    },
    Invalid {
        why: String,
    },
}

impl CommandOutcome {
    /// # Errors
    /// If the command was certainly not applied: sending later ones would break the order.
    fn of(result: Result<ProposeResponse, ClientError>) -> Result<Self, Failure> {
        let error = match result {
            Ok(response) if response.unchanged => return Ok(Self::Unchanged(response.into())),
            Ok(response) => return Ok(Self::Applied(response.into())),
            Err(error) => error,
        };
        match (error.certainty(), error) {
            (_, ClientError::Rejected(refusal)) => Ok(Self::Rejected(refusal)),
            (_, ClientError::Invalid { field, why }) => Ok(Self::Invalid {
                why: format!("{field}: {why}"),
            }),
            (_, ClientError::AnswerNotKept) => Ok(Self::AppliedBefore {}),
            (_, ClientError::Unknown { why }) => Ok(Self::Unknown { why }),
            (Certainty::Unknown, error) => Ok(Self::Unknown {
                why: error.to_string(),
            }),
            (_, error) => Err(failure(error)),
        }
    }

    /// None for an invalid line, which goes to standard error.
    fn text(&self) -> Option<String> {
        Some(match self {
            Self::Applied(response) => format!("applied at index {}", response.index),
            Self::Unchanged(response) => {
                format!("unchanged, at index {}", response.index)
            }
            Self::AppliedBefore {} => "applied; its answer was not kept".to_owned(),
            Self::Rejected(refusal) => format!(
                "rejected at index {}: {}: {}",
                refusal.index, refusal.reason, refusal.message
            ),
            Self::Unknown { why } => format!("outcome unknown: {why}"),
            Self::Invalid { .. } => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_was_certainly_not_applied_ends_the_program() {
        let of = |error| CommandOutcome::of(Err(error)).map_err(|failure| failure.to_string());
        let why = || "x".to_owned();
        let unknown = of(ClientError::Unknown { why: why() });
        assert_eq!(unknown, Ok(CommandOutcome::Unknown { why: why() }));
        let over = |certainty| ClientError::SessionOver {
            why: why(),
            certainty,
        };
        let maybe = of(over(Certainty::Unknown));
        assert_eq!(maybe, Ok(CommandOutcome::Unknown { why: why() }));
        assert!(of(over(Certainty::NotApplied)).is_err());
        assert!(of(ClientError::Deadline { why: why() }).is_err());
        assert_eq!(
            of(ClientError::AnswerNotKept),
            Ok(CommandOutcome::AppliedBefore {})
        );
        let refused = Rejected::default();
        let outcome = of(ClientError::Rejected(refused.clone()));
        assert_eq!(outcome, Ok(CommandOutcome::Rejected(refused)));
    }

    #[test]
    fn a_line_of_output_is_flat() {
        let outcome = CommandOutcome::Rejected(Rejected {
            reason: "Behind".into(),
            index: 7,
            current: Some(9),
            certainty: 2,
            message: "lower".into(),
        });
        let line = output::json(&Line {
            place: Place::line(3),
            outcome: &outcome,
        });
        let line: serde_json::Value = serde_json::from_str(&line.expect("json")).expect("json");
        assert_eq!(line["outcome"], "rejected");
        assert_eq!((&line["line"], &line["index"]), (&3.into(), &7.into()));
    }

    #[test]
    fn an_unknown_outcome_determines_the_exit_code() {
        let late = || Failure::new("no leader").with(Exit::Unavailable);
        assert_eq!(cut_short(late(), 0).exit(), Exit::Unavailable);
        let failure = cut_short(late(), 7);
        assert_eq!(failure.exit(), Exit::Unknown);
        assert!(failure.to_string().contains("unknown: 7"), "{failure}");
    }
}
