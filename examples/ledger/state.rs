//! The state machine of the ledger: accounts with their owners, and the outbox.
use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};

use conveyor_raft::client::TypedClient;
use conveyor_raft::state_machine::{Cause, Changes, RecordVisitor, encode_value};
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
use serde::{Deserialize, Serialize};

pub(crate) const OUTBOX: &str = "/outbox/";
/// The names in the certificates of the consumers.
pub(crate) const CONSUMERS: [&str; 2] = ["audit", "mail"];
/// The most events that one command deletes. A watcher gets all changes of a command in one message.
const TRIM_STEP: usize = 1000;

/// Its query is the name of an account, and the answer is the balance.
pub(crate) type LedgerClient = TypedClient<InMemory<Ledger>, str, u64>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    accounts: BTreeMap<String, Account>,
    /// The events that some consumer still needs, by their keys.
    pub(crate) outbox: BTreeMap<String, Event>,
    /// The last key that each consumer has.
    consumed: BTreeMap<String, String>,
    /// Version 1 has shorter keys, accepts any position, and deletes without a limit.
    #[serde(default)]
    version: u16,
}

#[derive(Clone, Serialize, Deserialize)]
struct Account {
    owner: String,
    balance: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Event {
    Credited { account: String, amount: u64 },
    Debited { account: String, amount: u64 },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Command {
    /// The node fills this in.
    #[serde(default)]
    pub(crate) caller: String,
    pub(crate) action: Action,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Action {
    /// The caller becomes the account's owner.
    Open {
        account: String,
    },
    Deposit {
        account: String,
        amount: u64,
    },
    Transfer {
        from: String,
        to: String,
        amount: u64,
    },
    /// The caller has stored the events up to this key.
    Consumed {
        key: String,
    },
    /// Deletes further events that all consumers have. The leader proposes this.
    Trim,
}

impl From<Action> for Command {
    fn from(action: Action) -> Self {
        Self { caller: String::new(), action }
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    NameTaken,
    NoSuchAccount,
    NotYourAccount,
    NotAConsumer,
    PositionOfAnotherLog,
    TooLittleMoney,
    TooMuchMoney,
}

impl Ledger {
    /// The balance of an account, if it belongs to `owner`.
    pub(crate) fn balance(&self, owner: &str, account: &str) -> Option<u64> {
        self.accounts.get(account).filter(|account| account.owner == owner).map(|account| account.balance)
    }

    /// Returns the events of a command. A refused one changes nothing.
    fn execute(&mut self, at: &ApplyContext, command: Command, changes: &mut Changes) -> Result<Vec<Event>, Refusal> {
        let Command { caller, action } = command;
        match action {
            Action::Open { account } if self.accounts.contains_key(&account) => Err(Refusal::NameTaken),
            Action::Open { account } => {
                self.accounts.insert(account, Account { owner: caller, balance: 0 });
                Ok(Vec::new())
            }
            Action::Deposit { account, amount } => Ok(vec![self.credit(account, amount)?]),
            Action::Transfer { from, to, amount } => {
                if self.balance(&caller, &from).ok_or(Refusal::NotYourAccount)? < amount {
                    return Err(Refusal::TooLittleMoney);
                }
                let credited = self.credit(to, amount)?;
                self.accounts.entry(from.clone()).and_modify(|account| account.balance -= amount);
                Ok(vec![Event::Debited { account: from, amount }, credited])
            }
            Action::Consumed { .. } if !CONSUMERS.contains(&caller.as_str()) => Err(Refusal::NotAConsumer),
            Action::Consumed { key } if self.version >= 2 && self.hides_events(at, &key) => {
                Err(Refusal::PositionOfAnotherLog)
            }
            Action::Consumed { key } => {
                self.consumed.insert(caller, key);
                self.trim(changes);
                Ok(Vec::new())
            }
            Action::Trim => {
                self.trim(changes);
                Ok(Vec::new())
            }
        }
    }

    fn credit(&mut self, account: String, amount: u64) -> Result<Event, Refusal> {
        let Account { balance, .. } = self.accounts.get_mut(&account).ok_or(Refusal::NoSuchAccount)?;
        *balance = balance.checked_add(amount).ok_or(Refusal::TooMuchMoney)?;
        Ok(Event::Credited { account, amount })
    }

    /// The key of a command's `nth` event. The zeros make keys sort as their numbers do. Unlike a counter, the index
    /// also rises across a restore.
    pub(crate) fn key(&self, at: &ApplyContext, nth: usize) -> String {
        match self.version {
            ..2 => format!("{OUTBOX}{:020}/{nth:04}", at.index),
            _ => format!("{OUTBOX}{:020}/{nth:010}@{:020}", at.index, at.time_us),
        }
    }

    /// Whether a consumer at `position` would pass over events that are newer than its last one, or still to come. A
    /// cluster that is founded anew gives out the same indexes again, but at later times.
    fn hides_events(&self, at: &ApplyContext, position: &str) -> bool {
        let time = |key: &str| key.split_once('@').and_then(|(_, time)| time.parse::<u64>().ok());
        let newest_passed = self.outbox.range::<str, _>((Bound::Unbounded, Bound::Included(position))).next_back();
        *position >= *self.key(at, 0) || newest_passed.is_some_and(|(key, _)| time(key) > time(position))
    }

    /// Whether all consumers have the oldest event.
    fn can_trim(&self) -> bool {
        let slowest = CONSUMERS.iter().map(|name| self.consumed.get(*name)).min().flatten();
        self.outbox.first_key_value().is_some_and(|(oldest, _)| Some(oldest) <= slowest)
    }

    fn trim(&mut self, changes: &mut Changes) {
        let mut left = if self.version >= 2 { TRIM_STEP } else { usize::MAX };
        while left > 0
            && self.can_trim()
            && let Some((key, _)) = self.outbox.pop_first()
        {
            changes.delete(Cause::Command, key);
            left -= 1;
        }
    }
}

impl SerdeStateMachine for Ledger {
    type Command = Command;
    type Response = Result<(), Refusal>;

    const TELLS_CHANGES: bool = true;
    const VERSIONS: RangeInclusive<u16> = 1..=2;

    fn command_version(command: &Command) -> u16 {
        if matches!(command.action, Action::Trim) { 2 } else { 1 }
    }

    fn upgrade(&mut self, _: &ApplyContext, version: u16, _: &mut Changes) {
        self.version = version;
        // Version 1 has not checked these positions.
        self.consumed.clear();
    }

    fn apply(&mut self, context: &ApplyContext, command: Command) -> Self::Response {
        self.apply_and_tell(context, command, &mut Changes::disabled())
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, command: Command, changes: &mut Changes) -> Self::Response {
        for (nth, event) in self.execute(context, command, changes)?.into_iter().enumerate() {
            let key = self.key(context, nth);
            changes.put(Cause::Command, &key, encode_value(&event));
            self.outbox.insert(key, event);
        }
        Ok(())
    }

    fn due(&self, _: u64) -> Option<Command> {
        (self.version >= 2 && self.can_trim()).then(|| Action::Trim.into())
    }

    fn scan(&self, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        let from = after.map_or(Bound::Included(prefix), Bound::Excluded);
        for (key, event) in self.outbox.range::<str, _>((from, Bound::Unbounded)) {
            if !key.starts_with(prefix) || !visit(key, &mut encode_value(event)) {
                break;
            }
        }
    }
}
