//! What the service `Machine` needs of a state machine's types, and of the host.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use tonic::metadata::MetadataMap;

use super::session_ids::SessionIds;
use super::watch::{OpenWatch, Watches};
use crate::error::ProposeError;
use crate::grpc::options::EdgeError;
use crate::grpc::server::caller::Caller;
use crate::grpc::{FROM_JSON, PROGRAM_VERSION, READS_MARKS};
use crate::node::panics::guarded;
use crate::node::proposal::command_run::{RunAnswer, RunOutcomes, into_typed};
use crate::node::proposal::envelope::{self, decode_proposed};
use crate::node::proposal::short_bytes::Draft;
use crate::node::untyped::response::AnyResponse;
use crate::node::untyped::view::AnyView;
use crate::node::{AnyNode, InSession};
use crate::proto::RunItem;
use crate::state_machine::{CommandError, Rules, StateMachine, UnknownFields, with_rules};
use crate::types::LogIndex;

const RULE_PANICKED: &str = "a rule of the service panicked; see the log of the node";

type Answer = dyn Fn(&Caller, &AnyView, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync;
/// The host's check of a client's command. Its error is the reason for a refusal.
type Check = dyn Fn(&Caller, &dyn Any) -> Result<(), String> + Send + Sync;
/// The host's change of a client's command, which may also refuse it.
type Stamp = dyn Fn(&Caller, &mut dyn Any) -> Result<(), String> + Send + Sync;
/// The host's quota for a client's command. Its error is how long the client should wait.
type Throttle = dyn Fn(&Caller, &dyn Any) -> Result<(), Duration> + Send + Sync;
/// The host's check of one prefix of a watch.
type WatchCheck = dyn Fn(&Caller, &str) -> Result<(), String> + Send + Sync;

/// The [kind](StateMachine::command_kind) of a command that the rules have let pass, and its payload.
pub(super) type Accepted = (usize, Result<Draft, CommandError>);
/// The index of a command and its encoded response.
pub(super) type EncodedOutcome = Result<(LogIndex, Option<Vec<u8>>), ProposeError>;
/// Encodes each response only when it is taken.
pub(super) type EncodedOutcomes = Box<dyn Iterator<Item = EncodedOutcome> + Send>;
/// Counts the outcomes of commands with these kinds for the metrics, and returns them.
type ReadAnswer = fn(&AnyNode, RunAnswer, &[usize]) -> EncodedOutcomes;

/// A command as a client has sent it.
pub(super) struct ClientCommand<'a> {
    pub(super) caller: &'a Caller,
    pub(super) session: Option<InSession>,
    pub(super) bytes: &'a [u8],
    pub(super) origin: Origin,
}

/// What a call's metadata says about how its commands or queries were encoded.
#[derive(Clone, Copy, Default)]
pub(super) struct Origin {
    /// The newest version of the client's state machine, or 0 if it has named none.
    program_version: u16,
    is_json: bool,
    /// The client reads an answer with marks for `Some(None)`.
    pub(super) reads_marks: bool,
}

impl Origin {
    pub(super) fn of(metadata: &MetadataMap) -> Self {
        let named = metadata.get(PROGRAM_VERSION);
        let program_version = named.and_then(|named| named.to_str().ok()?.parse().ok());
        Self {
            program_version: program_version.unwrap_or(0),
            is_json: metadata.contains_key(FROM_JSON),
            reads_marks: metadata.contains_key(READS_MARKS),
        }
    }

    pub(super) fn of_run(run: &RunItem) -> Self {
        Self {
            program_version: run.program_version.try_into().unwrap_or(0),
            is_json: run.from_json,
            reads_marks: false,
        }
    }
}

/// Why a client's command is not proposed.
pub(super) enum Refusal {
    Invalid(CommandError),
    Denied(String),
    Later(Duration),
}

/// The typed steps of commands and queries. Every type parameter here has to be the node's state machine.
#[derive(Clone)]
pub(crate) struct Handlers {
    accept: fn(&Self, &AnyNode, ClientCommand<'_>) -> Result<Accepted, Refusal>,
    pub(super) encode_response: fn(&AnyResponse) -> Option<Vec<u8>>,
    pub(super) read_answer: ReadAnswer,
    pub(super) answer: Arc<Answer>,
    /// Whether the host's function for queries sees the caller, and so may hide records from it.
    pub(crate) answers_by_caller: bool,
    pub(super) shares_views: bool,
    pub(crate) open_watch: OpenWatch,
    pub(crate) checks: Vec<Arc<Check>>,
    pub(crate) stamps: Vec<Arc<Stamp>>,
    pub(crate) throttles: Vec<Arc<Throttle>>,
    pub(crate) watch_checks: Vec<Arc<WatchCheck>>,
    /// Set if there are stamps or checks.
    pub(crate) session_ids: Option<Arc<SessionIds>>,
    pub(crate) allows_unknown_fields: bool,
    newest_version: u16,
}

impl Handlers {
    /// Handlers that accept every valid command, and answer no query.
    pub(crate) fn of<S: StateMachine>() -> Self {
        Self {
            accept: Self::accept_as::<S>,
            encode_response: |response| S::encode_response(response.typed()),
            read_answer: read_answer::<S>,
            answer: Arc::new(|_, _, _| Err(Status::unimplemented("this service answers no queries"))),
            answers_by_caller: false,
            shares_views: S::INTERNALS.shares_views,
            open_watch: Watches::opener::<S>(),
            checks: Vec::new(),
            stamps: Vec::new(),
            throttles: Vec::new(),
            watch_checks: Vec::new(),
            session_ids: None,
            allows_unknown_fields: false,
            newest_version: *S::VERSIONS.end(),
        }
    }

    pub(crate) fn answer_with<S: StateMachine>(
        &mut self,
        answer: impl Fn(&Caller, &S::View, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync + 'static,
    ) {
        self.answer = Arc::new(move |caller, view, query| answer(caller, view.typed(), query));
    }

    /// Refuses to serve watches that would show what the queries hide.
    pub(crate) fn may_serve_watches(&self) -> Result<(), EdgeError> {
        if self.answers_by_caller && self.watch_checks.is_empty() { Err(EdgeError::NoWatchRule) } else { Ok(()) }
    }

    /// What a request from this origin is held to.
    pub(super) fn rules(&self, origin: Origin) -> Rules {
        let unknown_fields = if self.allows_unknown_fields {
            UnknownFields::Allowed
        } else if origin.program_version > self.newest_version {
            UnknownFields::OfNewerProgram
        } else {
            UnknownFields::Refused
        };
        Rules { is_from_json: origin.is_json, unknown_fields, reads_marks: origin.reads_marks }
    }

    /// Decodes and checks a client's command, and encodes it for the log.
    pub(super) fn accept(&self, node: &AnyNode, sent: ClientCommand<'_>) -> Result<Accepted, Refusal> {
        (self.accept)(self, node, sent)
    }

    fn accept_as<S: StateMachine>(&self, node: &AnyNode, sent: ClientCommand<'_>) -> Result<Accepted, Refusal> {
        let Rules { is_from_json, unknown_fields, .. } = self.rules(sent.origin);
        let decode = |rules| with_rules(rules, || decode_proposed::<S>(sent.bytes)).map_err(Refusal::Invalid);
        // Bytes that cannot be decoded would stop every replica once they are in the log.
        let mut command = decode(Rules { is_from_json, ..Rules::default() })?;
        self.stamp(sent.caller, &mut command).map_err(Refusal::Denied)?;
        let is_stamped = !self.stamps.is_empty();
        let decoded_from = (!is_stamped).then_some(sent.bytes);
        let payload = node.encode_as::<S>(sent.session, &command, decoded_from);

        if let Ok(Ok((_, encoded))) = payload.as_deref().map(envelope::open) {
            // A command that enters the log as it was sent has lost no field. That spares the Rust client the check.
            if encoded != sent.bytes {
                decode(Rules { unknown_fields, ..Rules::default() })?;
            }
            // The encoding may drop a stamp, and a rule must not trust what `apply` will not see.
            if is_stamped && !self.checks.is_empty() {
                command = decode_proposed::<S>(encoded).map_err(Refusal::Invalid)?;
            }
        }

        self.check(sent.caller, &command).map_err(Refusal::Denied)?;
        if !self.throttles.is_empty() && payload.is_ok() {
            self.throttle(sent.caller, &command)?;
        }
        let kind = guarded("command_kind", || S::command_kind(&command)).unwrap_or(0);
        Ok((kind, payload))
    }

    /// Whether the host has rules that see each command.
    #[cfg(feature = "router")]
    pub(crate) fn has_rules(&self) -> bool {
        !self.stamps.is_empty() || !self.checks.is_empty()
    }

    pub(crate) fn stamp(&self, caller: &Caller, command: &mut dyn Any) -> Result<(), String> {
        ask_host("stamp", || self.stamps.iter().try_for_each(|stamp| stamp(caller, command)))
    }

    pub(crate) fn check(&self, caller: &Caller, command: &dyn Any) -> Result<(), String> {
        ask_host("authorize", || self.checks.iter().try_for_each(|check| check(caller, command)))
    }

    fn throttle(&self, caller: &Caller, command: &dyn Any) -> Result<(), Refusal> {
        let ask = || Ok(self.throttles.iter().try_for_each(|throttle| throttle(caller, command)));
        ask_host("throttle", ask).map_err(Refusal::Denied)?.map_err(Refusal::Later)
    }

    pub(super) fn check_watch(&self, caller: &Caller, prefixes: &[String]) -> Result<(), String> {
        let check = |prefix: &str| self.watch_checks.iter().try_for_each(|check| check(caller, prefix));
        ask_host("authorize_watches", || match prefixes {
            // Such a watch has every record.
            [] => check("/"),
            _ => prefixes.iter().try_for_each(|prefix| check(prefix)),
        })
    }
}

fn read_answer<S: StateMachine>(node: &AnyNode, answer: RunAnswer, kinds: &[usize]) -> EncodedOutcomes {
    node.count_answer::<S>(&answer, kinds);
    let encode = |response: &S::Response| guarded("encode_response", || S::encode_response(response)).unwrap_or(None);
    match answer.outcomes {
        RunOutcomes::Applied(first, responses) => {
            let responses = (first..).zip(into_typed::<S::Response>(responses));
            Box::new(responses.map(move |(index, response)| Ok((index, encode(&response)))))
        }
        RunOutcomes::Each(outcomes) => {
            let encoded = move |(index, response): (_, AnyResponse)| (index, encode(response.typed()));
            Box::new(outcomes.into_iter().map(move |outcome| outcome.map(encoded)))
        }
    }
}

/// Runs rules of the host. A panic is a refusal.
fn ask_host<T>(method: &'static str, rules: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    guarded(method, rules).unwrap_or_else(|_| Err(RULE_PANICKED.to_owned()))
}
