//! [`RouterStateMachine`]: Conveyor's router as a replicated state machine.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use super::apply::{Applied, ChangeReporter, ExpirySearch, HashIndexes, Store};
use super::command::{self, RouterCommand};
use super::digest::RecordHasher;
use super::response::{CommandOutput, Outcome, RouterResponse};
use super::state::RouterState;
use super::{snapshot, watch};
use crate::state_machine::{
    ApplyContext, Changes, CommandError, Frozen, Internals, RecordVisitor, ResponseKind, RestoreError, StateMachine,
};
use crate::types::Micros;

/// Conveyor's router as a replicated state machine.
///
/// Leases run on log time less the time without a leader, so that neither an outage nor a clock that
/// jumps at an election ends them.
#[derive(Debug, Default)]
pub struct RouterStateMachine {
    pub(super) state: Arc<RouterState>,
    expiry_search: Mutex<ExpirySearch>,
    hash_indexes: HashIndexes,
    hasher: RecordHasher,
}

impl RouterStateMachine {
    /// An empty state.
    pub fn new() -> Self {
        Self::default()
    }

    /// The current state.
    pub fn state(&self) -> &RouterState {
        &self.state
    }

    /// Computes the digest from all records, in time proportional to the state. It must equal
    /// [`StateMachine::digest`], which is updated with each change.
    pub fn recompute_digest(&self) -> u128 {
        let clock = RecordHasher::default().clock(&self.state.clock);
        self.state.hash_records().wrapping_add(clock)
    }

    /// Sets the clock to an entry, and runs `apply` for its command.
    fn apply_with(
        &mut self,
        context: &ApplyContext,
        changes: &mut Changes,
        apply: impl FnOnce(&mut Store<'_>) -> Applied,
    ) -> RouterResponse {
        let state = Arc::make_mut(&mut self.state);
        let clock = &mut state.clock;
        clock.index = context.index;
        clock.term = context.term;
        clock.time_us = clock.time_us.max(context.time_us);
        let time_ms = clock.time_ms();

        let mut store = Store {
            state,
            expiry_search: &mut self.expiry_search,
            hash_indexes: &mut self.hash_indexes,
            hasher: &mut self.hasher,
            changes: ChangeReporter::new(changes),
        };
        let outcome = apply(&mut store).unwrap_or_else(|rejection| {
            let hash = store.hasher.rejection(context.index, &rejection);
            let clock = &mut store.state.clock;
            clock.rejections += 1;
            clock.rejection_digest = clock.rejection_digest.wrapping_add(hash);
            Outcome::Rejected(rejection)
        });

        RouterResponse { index: context.index, term: context.term, time_ms, duplicate: false, outcome }
    }

    /// Whether everything that is derived from the records equals what they give from scratch.
    #[cfg(test)]
    pub(super) fn is_consistent(&self) -> bool {
        let mut anew = RouterState::clone(&self.state);
        anew.derive();
        anew == *self.state && self.hash_indexes.is_of(&self.state)
    }
}

impl StateMachine for RouterStateMachine {
    type Command = RouterCommand;
    type Response = RouterResponse;
    type View = RouterState;

    const INTERNALS: Internals<Self> = Internals {
        always_decodes: true,
        is_known_to_decode: |payload| command::frequent(payload).is_some(),
        feature_level: RouterCommand::feature_level,
        allows_large_commands: false,
        response_to_peer: RouterResponse::to_peer,
        response_from_peer: RouterResponse::from_peer,
        deferred_prefixes: &["/offsets/", "/watermarks/"],
        leases: &["sidecar", "service"],
        expired: |response| match &response.outcome {
            Outcome::Applied(CommandOutput::Expired { sidecars, services }) => vec![sidecars.len(), services.len()],
            _ => Vec::new(),
        },
        count_records: |view, section| {
            view.sections().into_iter().find(|(name, ..)| *name == section).map_or(0, |(_, count, _)| count as u64)
        },
        ..Internals::PLAIN
    };

    fn encode(command: &RouterCommand, out: &mut Vec<u8>) -> Result<(), CommandError> {
        command::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<RouterCommand, CommandError> {
        command::decode(payload)
    }

    fn apply(&mut self, context: &ApplyContext, command: RouterCommand) -> RouterResponse {
        self.apply_and_tell(context, command, &mut Changes::disabled())
    }

    const TELLS_CHANGES: bool = true;

    fn apply_and_tell(
        &mut self,
        context: &ApplyContext,
        command: RouterCommand,
        changes: &mut Changes,
    ) -> RouterResponse {
        let check = command.check();
        self.apply_with(context, changes, |store| check.and_then(|()| store.apply(command)))
    }

    fn apply_payload(
        &mut self,
        context: &ApplyContext,
        payload: &[u8],
        changes: &mut Changes,
    ) -> Result<RouterResponse, CommandError> {
        let Some(command) = command::frequent(payload) else {
            let command = command::decode(payload)?;
            return Ok(self.apply_and_tell(context, command, changes));
        };
        let check = command.check();
        Ok(self.apply_with(context, changes, |store| check.and_then(|()| store.apply_frequent(&command))))
    }

    fn scan(view: &RouterState, prefix: &str, after: Option<&str>, found: &mut RecordVisitor<'_>) {
        watch::scan(view, prefix, after, found);
    }

    fn encode_response(response: &RouterResponse) -> Option<Vec<u8>> {
        response.to_stored()
    }

    fn write_response(response: &RouterResponse, out: &mut Vec<u8>) -> bool {
        response.write_stored(out)
    }

    fn decode_response(bytes: &[u8]) -> Option<RouterResponse> {
        RouterResponse::from_stored(bytes)
    }

    const COMMANDS: &'static [&'static str] = command::NAMES;

    fn command_kind(command: &RouterCommand) -> usize {
        command.kind()
    }

    fn response_kind(response: &RouterResponse) -> ResponseKind {
        match response.outcome {
            Outcome::Applied(_) => ResponseKind::Applied,
            Outcome::Unchanged(_) => ResponseKind::Unchanged,
            Outcome::Rejected(_) => ResponseKind::Rejected,
        }
    }

    fn begin_term(&mut self, context: &ApplyContext) {
        let clock = &mut Arc::make_mut(&mut self.state).clock;
        let gap = context.time_us.saturating_sub(clock.time_us);
        clock.leaderless_us += gap;
        clock.time_us += gap;
        clock.index = context.index;
        clock.term = context.term;
    }

    fn due(&self, time_us: Micros) -> Option<RouterCommand> {
        let clock = &self.state.clock;
        let active_us = time_us.max(clock.time_us).saturating_sub(clock.leaderless_us);
        let mut search = self.expiry_search.lock().unwrap_or_else(PoisonError::into_inner);
        search.expire_command(&self.state, active_us)
    }

    fn view(&self) -> Arc<RouterState> {
        self.state.clone()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(snapshot::FrozenState(self.state.clone()))
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), RestoreError> {
        let (mut state, digest) = snapshot::read(reader)?;
        state.derive();
        if state.digest() != digest {
            return Err(RestoreError::Invalid("its records do not give the digest that it states".into()));
        }
        let hash_indexes = HashIndexes::rebuild(&state).map_err(RestoreError::Invalid)?;
        self.expiry_search = Mutex::default();
        self.hash_indexes = hash_indexes;
        self.state = Arc::new(state);
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.state.digest()
    }
}
