//! `propose`.

mod interruption;
mod tally;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::mpsc;
use tonic::Code;

use self::interruption::{Interruption, Settled};
pub(super) use self::tally::Tally;
use crate::client::{BATCH, ClientError, Session};
use crate::commands::client::{Client, ClientArgs, after_applying, failure, gravest, unanswered};
use crate::commands::input::{Item, Place, Shape, Source};
use crate::commands::msgpack;
use crate::commands::output::{self, note, say};
use crate::commands::pace::Pace;
use crate::commands::serde_command::{Parse, SerdeCommand};
use crate::proto::{Certainty, MachineProposeResponse, ProposeResponse, Rejected};
use crate::server::failure::{Exit, Failure};
use crate::session::OnRefusal;

/// A session that was idle for longer is replaced; it would expire after twice this time.
const RESTED: Duration = Duration::from_secs(300);
/// How long the closing of the session may take if the cluster has already failed to answer.
const CLOSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
const BATCH_BYTES: usize = 1 << 20;

/// Propose commands to a cluster.
///
/// Commands are JSON, given as arguments or in a file; docs/guide/shell.md has the forms for bytes, large integers and
/// other keys than strings. They are proposed in order and in a session: a command whose outcome was lost is sent again
/// until the outcome is known, and applied exactly once. The outcome of each command is printed.
///
/// It stops at the first line that is invalid, not allowed or of unknown outcome, and applies nothing behind that
/// line. A rejection by the state machine stops nothing. At Ctrl-C or SIGTERM it says how far it has come.
///
/// The exit code is 1 if a line is not a command, 3 if no leader accepted a command within the timeout, 4 if a command
/// is not allowed, and 5 if an outcome is still unknown after the timeout. It is also 5 in place of 3 if earlier
/// commands were applied, since a second run would apply them again.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        {program} propose --config client.toml '{\"Set\":{\"key\":\"colour\",\"value\":\"red\"}}'\n  \
        {program} propose --endpoint https://10.0.0.1:50051 --certs certs --file commands.ndjson")]
pub(crate) struct ProposeArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Commands, each a JSON value
    #[arg(
        value_name = "COMMAND",
        conflicts_with = "file",
        required_unless_present = "file",
        allow_negative_numbers = true
    )]
    commands: Vec<String>,

    /// File of commands: one per line, pretty-printed or in an array; UTF-8 or UTF-16, also gzip; - reads
    /// standard input
    #[arg(long, value_name = "FILE|-")]
    file: Option<PathBuf>,

    /// Let a follower forward commands to the leader, for clients that cannot reach every node
    #[arg(long)]
    forward: bool,

    /// Go on after a line that is invalid, not allowed or of unknown outcome
    #[arg(long)]
    keep_going: bool,
}

/// A command of a serde state, or of a program's extension.
pub(super) trait Command: Sized + Send + 'static {
    const SHAPE: Shape;

    fn encoded_len(&self) -> usize;

    /// Whether one call can carry both commands.
    fn can_follow(&self, _earlier: &Self) -> bool {
        true
    }

    /// The time at which it was recorded.
    fn at_ms(&self) -> Option<u64> {
        None
    }

    /// Proposes the commands in order, and returns their results in that order.
    async fn propose(session: &Session, commands: Vec<Self>, on_refusal: OnRefusal) -> Result<Results, ClientError>;
}

pub(super) type Results = Vec<Result<CommandOutcome, ClientError>>;

impl Command for SerdeCommand {
    const SHAPE: Shape = Shape::Any;

    fn encoded_len(&self) -> usize {
        self.encoded.bytes.len()
    }

    fn can_follow(&self, earlier: &Self) -> bool {
        self.encoded.encoding == earlier.encoded.encoding
    }

    async fn propose(session: &Session, commands: Vec<Self>, on_refusal: OnRefusal) -> Result<Results, ClientError> {
        let (commands, doubts): (_, Vec<_>) = commands.into_iter().map(|one| (one.encoded, one.doubts)).unzip();
        let mut results = session.propose_encoded_batch(commands, on_refusal).await?;
        for (result, doubts) in results.iter_mut().zip(doubts) {
            if let Err(ClientError::Invalid { why, .. }) = result {
                doubts.explain(why);
            }
        }
        Ok(results.into_iter().map(CommandOutcome::of_serde_state).collect())
    }
}

/// Commands that are sent together, and where each stands in the input.
struct Batch<C> {
    commands: Vec<C>,
    places: Vec<Place>,
}

type Input<C> = mpsc::Receiver<Item<C>>;

/// `advice` is for a cluster that lacks the gRPC service for the commands of a serde state.
pub(super) async fn run_for_serde_state(
    args: ProposeArgs,
    parse: Parse<SerdeCommand>,
    advice: &str,
) -> Result<(), Failure> {
    let unserved = format!("the cluster takes no commands of a serde state: {advice}");
    propose_all(args, parse, None, Some(&unserved)).await
}

/// `unserved` replaces the error of a cluster that lacks the gRPC service for these commands.
pub(super) async fn propose_all<C: Command>(
    args: ProposeArgs,
    parse: Parse<C>,
    pace: Option<f64>,
    unserved: Option<&str>,
) -> Result<(), Failure> {
    let source = match args.file {
        Some(path) => Source::open(&path, C::SHAPE)?,
        None => Source::of_arguments(args.commands, C::SHAPE),
    };
    let client = Client::forwarding(args.client, args.forward)?;
    let mut run = Run {
        unserved,
        pace: pace.map(Pace::new),
        interruption: Some(Interruption::watch()?),
        is_quiet: false,
        ..Run::quiet(&client, args.keep_going, source.bar.clone())
    };
    let result = run.through(source, parse).await;

    let Tally { rejected, invalid, .. } = &run.tally;
    if rejected.count > 0 && !client.json {
        note!("rejected: {rejected}");
    }
    if run.session.is_none() && result.is_ok() && invalid.count > 0 && C::SHAPE == Shape::Object {
        note!("note: for a service with a serde state of its own, give --serde");
    }
    run.close(result).await?.verdict(true)
}

/// An input for [`feed`].
pub(super) struct Feed<'a> {
    pub(super) client: &'a Client,
    pub(super) source: Source,
    pub(super) keep_going: bool,
}

/// Sends an input as `propose` does, but only counts the outcomes, and leaves the signals to the caller.
pub(super) async fn feed<C: Command>(feed: Feed<'_>, parse: Parse<C>) -> Result<Tally, Failure> {
    let mut run = Run::quiet(feed.client, feed.keep_going, feed.source.bar.clone());
    run.tally.invalid.keep_all = feed.client.json;
    run.tally.rejected.keep_all = feed.client.json;
    let result = run.through(feed.source, parse).await;
    run.close(result).await
}

/// The failure that ended the program, which did nothing itself, after `unknown` commands with an unknown outcome.
fn cut_short(failure: Failure, unknown: u64) -> Failure {
    match unknown {
        0 => failure,
        _ => Failure::new(format!("outcome unknown: {unknown}; then {failure}")).with(Exit::Unknown),
    }
}

struct Run<'a, C> {
    client: &'a Client,
    unserved: Option<&'a str>,
    on_refusal: OnRefusal,
    interruption: Option<Interruption>,
    /// Only the lines that the state machine may not have seen are printed.
    is_quiet: bool,
    /// The session, and when it was last used.
    session: Option<(Session, Instant)>,
    /// Read, and left for the next batch.
    next: Option<Item<C>>,
    pace: Option<Pace>,
    tally: Tally,
    bar: ProgressBar,
}

impl<'a, C: Command> Run<'a, C> {
    fn quiet(client: &'a Client, keep_going: bool, bar: ProgressBar) -> Self {
        Self {
            client,
            unserved: None,
            on_refusal: if keep_going { OnRefusal::Continue } else { OnRefusal::Stop },
            interruption: None,
            is_quiet: true,
            session: None,
            next: None,
            pace: None,
            tally: Tally::default(),
            bar,
        }
    }

    async fn through(&mut self, source: Source, parse: Parse<C>) -> Result<(), Failure> {
        let input = source.spawn(parse, |command| command.encoded_len() > BATCH_BYTES)?;
        let began = Instant::now();
        let result = self.all(input).await;
        self.tally.elapsed = began.elapsed();
        self.bar.finish_and_clear();
        result
    }

    /// Closes the session of a run that has ended with `result`.
    async fn close(self, result: Result<(), Failure>) -> Result<Tally, Failure> {
        let Self { client, session, tally, .. } = self;
        if let Some((session, _)) = session {
            let timeout = if result.is_ok() && tally.unknown == 0 { client.timeout() } else { CLOSE_AFTER_FAILURE };
            // The session would expire anyway.
            let _ = tokio::time::timeout(timeout, session.close()).await;
        }
        result.map_err(|failure| after_applying(tally.applied, cut_short(failure, tally.unknown)))?;
        Ok(tally)
    }

    async fn all(&mut self, mut input: Input<C>) -> Result<(), Failure> {
        while self.tally.stopped_at.is_none() {
            let batch = self.next_batch(&mut input).await?;
            if batch.commands.is_empty() {
                break;
            }
            self.send(batch).await?;
        }
        Ok(())
    }

    /// The available commands, at most a batch; none at the end or after a stop. Waits for the first one only.
    async fn next_batch(&mut self, input: &mut Input<C>) -> Result<Batch<C>, Failure> {
        let mut batch = Batch { commands: Vec::new(), places: Vec::new() };
        let mut bytes = 0;
        while batch.commands.len() < BATCH && self.tally.stopped_at.is_none() {
            let item = match self.next.take() {
                None if batch.commands.is_empty() => input.recv().await,
                next => next.or_else(|| input.try_recv().ok()),
            };
            let Some(item) = item else { break };

            let mut wait = Duration::ZERO;
            if let Ok(command) = &item.value {
                bytes += command.encoded_len();
                if let Some(pace) = &mut self.pace {
                    wait = pace.wait(command.at_ms(), Instant::now());
                }
            }

            // An invalid line also ends the batch, so that outcomes are printed in order and no later line passes it.
            let can_join = |command: &C| batch.commands.last().is_none_or(|earlier| command.can_follow(earlier));
            let fits = item.value.as_ref().is_ok_and(can_join) && wait.is_zero() && bytes <= BATCH_BYTES;
            if !fits && !batch.commands.is_empty() {
                self.next = Some(item);
                break;
            }

            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            match item.value {
                Ok(command) => {
                    batch.commands.push(command);
                    batch.places.push(item.place);
                }
                Err(why) => self.print(item.place, &CommandOutcome::Invalid { why })?,
            }
        }
        Ok(batch)
    }

    /// Sends a batch in order, and retries until the outcomes are known.
    async fn send(&mut self, batch: Batch<C>) -> Result<(), Failure> {
        self.renew_session().await?;
        let (session, _) = self.session.as_ref().expect("it was just renewed");
        if let Some(interruption) = &self.interruption {
            interruption.begin(&batch.places).await;
        }
        let began = Instant::now();
        let results = C::propose(session, batch.commands, self.on_refusal).await;
        self.tally.note_latency(began.elapsed(), batch.places.len());

        // The whole batch was sent, so the commands after a failed one have outcomes too.
        let mut failures = Vec::new();
        for (place, result) in batch.places.into_iter().zip(results.map_err(failure)?) {
            let has_stopped =
                self.on_refusal == OnRefusal::Stop && (self.tally.stopped_at.is_some() || !failures.is_empty());
            match CommandOutcome::of(result.map_err(|error| self.explain(error))) {
                // Behind a stop, only what may have taken effect is reported.
                Ok(CommandOutcome::Invalid { .. } | CommandOutcome::Denied { .. }) | Err(_) if has_stopped => {}
                Ok(outcome) => self.print(place, &outcome)?,
                Err(failure) => failures.push(failure),
            }
        }

        if let Some(interruption) = &self.interruption {
            let Tally { last, applied, unknown, .. } = self.tally;
            interruption.end(Settled { last, applied, unknown });
        }
        gravest(failures)
    }

    fn explain(&self, error: ClientError) -> ClientError {
        let is_unserved = matches!(&error, ClientError::Refused(status) if status.code() == Code::Unimplemented);
        match self.unserved {
            Some(why) if is_unserved && error.certainty() != Certainty::Unknown => {
                ClientError::Refused(tonic::Status::unimplemented(why).into())
            }
            _ => error,
        }
    }

    async fn open_session(&self) -> Result<Session, Failure> {
        let error = match self.client.cluster.open_session().await {
            Ok(session) => return Ok(session),
            Err(error) => error,
        };
        if matches!(error, ClientError::Deadline { .. })
            && !self.client.options.forward
            && let Some(why) = self.client.why_leader_is_out_of_reach().await
        {
            let why = format!("{why}; or use --forward, with which any node takes commands");
            return Err(Failure::new(why).with(Exit::Unavailable));
        }
        Err(unanswered(error))
    }

    /// Opens a session, unless there is one that cannot have expired.
    async fn renew_session(&mut self) -> Result<(), Failure> {
        let now = Instant::now();
        let used = self.session.take().filter(|(_, used)| now - *used < RESTED);
        let session = match used {
            Some((session, _)) => session,
            None => self.open_session().await?,
        };
        self.session = Some((session, now));
        Ok(())
    }

    fn print(&mut self, place: Place, outcome: &CommandOutcome) -> Result<(), Failure> {
        match outcome {
            CommandOutcome::Unknown { .. } => self.tally.unknown += 1,
            CommandOutcome::Denied { .. } => self.tally.denied += 1,
            CommandOutcome::Rejected(rejection) => {
                self.tally.rejected.add(place, format_args!("{}: {}", rejection.reason, rejection.message));
            }
            CommandOutcome::Invalid { why } => {
                if let Some(problem) = self.tally.invalid.add(place, why) {
                    self.bar.suspend(|| note!("{problem}"));
                }
            }
            CommandOutcome::Unchanged(_) => self.tally.unchanged += 1,
            _ => self.tally.applied += 1,
        }

        self.tally.last = Some(place);
        if self.on_refusal == OnRefusal::Stop && outcome.leaves_gap() {
            self.tally.stopped_at.get_or_insert(place);
        }

        if self.is_quiet {
            if outcome.leaves_gap()
                && let Some(text) = outcome.text()
            {
                self.bar.suspend(|| note!("{place}: {text}"));
            }
            return Ok(());
        }

        let line = if self.client.json {
            Some(json_line(place, outcome)?)
        } else {
            outcome.text().map(|text| format!("{place}: {text}"))
        };
        if let Some(line) = line {
            self.bar.suspend(|| say!("{line}"));
        }
        Ok(())
    }
}

fn json_line(place: Place, outcome: &CommandOutcome) -> Result<String, Failure> {
    let line = Line { place, outcome };
    let CommandOutcome::Responded { response, .. } = outcome else {
        return output::json(&line);
    };
    let mut line = output::prune(serde_json::to_value(line)?);
    match response {
        Ok(response) => line["response"] = response.clone(),
        Err(why) => line["why"] = format!("its response cannot be shown: {why}").into(),
    }
    Ok(output::document(line).to_string())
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
#[cfg_attr(not(feature = "conveyor"), allow(dead_code, reason = "only an extension has the first two"))]
pub(super) enum CommandOutcome {
    Applied(Box<ProposeResponse>),
    Unchanged(Box<ProposeResponse>),
    /// Applied by a serde state. Its response is added to the line as it is, with nulls and empty lists.
    #[serde(rename = "applied")]
    Responded {
        index: u64,
        #[serde(skip)]
        response: Result<Value, String>,
    },
    /// Applied by an earlier attempt whose response is gone.
    #[serde(rename = "applied")]
    AppliedBefore {},
    Rejected(Rejected),
    /// Refused by a rule of the host.
    Denied {
        why: String,
    },
    Unknown {
        why: String,
    },
    Invalid {
        why: String,
    },
}

impl CommandOutcome {
    fn of_serde_state(result: Result<MachineProposeResponse, ClientError>) -> Result<Self, ClientError> {
        match result {
            Err(error) if error.certainty() == Certainty::Unknown => Err(error),
            Ok(applied) => {
                let bytes = applied.response.ok_or("the node could not encode it".to_owned());
                Ok(Self::Responded { index: applied.index, response: bytes.and_then(|bytes| msgpack::to_json(&bytes)) })
            }
            Err(ClientError::Refused(status)) if status.code() == Code::PermissionDenied => {
                let why = status.message().to_owned();
                Ok(Self::Denied { why })
            }
            Err(error) => Err(error),
        }
    }

    /// # Errors
    /// If the command was certainly not applied, although it is neither invalid nor denied.
    fn of(result: Result<Self, ClientError>) -> Result<Self, Failure> {
        let error = match result {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        match (error.certainty(), error) {
            (_, ClientError::Rejected(refusal)) => Ok(Self::Rejected(refusal)),
            (_, ClientError::Invalid { field, why }) => Ok(Self::Invalid { why: format!("{field}: {why}") }),
            (_, ClientError::AnswerNotKept) => Ok(Self::AppliedBefore {}),
            (_, ClientError::Unknown { why }) => Ok(Self::Unknown { why }),
            (Certainty::Unknown, error) => Ok(Self::Unknown { why: error.to_string() }),
            (_, error) => Err(failure(error)),
        }
    }

    /// Whether the state machine has not seen the command, or may not have.
    fn leaves_gap(&self) -> bool {
        matches!(self, Self::Invalid { .. } | Self::Denied { .. } | Self::Unknown { .. })
    }

    /// None for an invalid line, which goes to standard error.
    fn text(&self) -> Option<String> {
        Some(match self {
            Self::Applied(response) => format!("applied at index {}", response.index),
            Self::Unchanged(response) => {
                format!("unchanged, at index {}", response.index)
            }
            Self::Responded { index, response } => match response {
                Ok(response) => {
                    let response = output::printable_json(&response.to_string());
                    format!("applied at index {index}: {response}")
                }
                Err(why) => {
                    format!("applied at index {index}; its response cannot be shown: {why}")
                }
            },
            Self::Denied { why } => format!("not allowed: {}", output::printable(why)),
            Self::AppliedBefore {} => "applied; its answer was not kept".to_owned(),
            Self::Rejected(refusal) => {
                format!("rejected at index {}: {}: {}", refusal.index, refusal.reason, refusal.message)
            }
            Self::Unknown { why } => format!("outcome unknown: {why}"),
            Self::Invalid { .. } => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_was_certainly_not_applied_has_no_outcome() {
        let of = |error| CommandOutcome::of(Err(error)).map_err(|failure| failure.to_string());
        let why = || "x".to_owned();
        let unknown = of(ClientError::Unknown { why: why() });
        assert_eq!(unknown, Ok(CommandOutcome::Unknown { why: why() }));
        let over = |certainty| ClientError::SessionOver { why: why(), certainty };
        let maybe = of(over(Certainty::Unknown));
        assert_eq!(maybe, Ok(CommandOutcome::Unknown { why: why() }));
        assert!(of(over(Certainty::NotApplied)).is_err());
        assert!(of(ClientError::Deadline { why: why() }).is_err());
        assert_eq!(of(ClientError::AnswerNotKept), Ok(CommandOutcome::AppliedBefore {}));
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
        let line = output::json(&Line { place: Place::at_line(3), outcome: &outcome });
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
