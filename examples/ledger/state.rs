//! The state machine of the ledger: accounts with their owners, and the outbox.
use std::collections::BTreeMap;
use std::ops::Bound;

use conveyor_raft::client::TypedClient;
use conveyor_raft::state_machine::{Cause, Changes, RecordVisitor, encode_value};
use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
use serde::{Deserialize, Serialize};

pub(crate) const OUTBOX: &str = "/outbox/";
/// The names in the certificates of the consumers.
pub(crate) const CONSUMERS: [&str; 2] = ["audit", "mail"];

/// Its query is the name of an account, and the answer is the balance.
pub(crate) type LedgerClient = TypedClient<InMemory<Ledger>, str, u64>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    accounts: BTreeMap<String, Account>,
    /// The events that some consumer still needs, by their keys.
    pub(crate) outbox: BTreeMap<String, Event>,
    /// The last key that each consumer has.
    consumed: BTreeMap<String, String>,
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
    TooLittleMoney,
    TooMuchMoney,
}

impl Ledger {
    /// The balance of an account, if it belongs to `owner`.
    pub(crate) fn balance(&self, owner: &str, account: &str) -> Option<u64> {
        self.accounts.get(account).filter(|account| account.owner == owner).map(|account| account.balance)
    }

    /// Returns the events of a command. A refused one changes nothing.
    fn execute(&mut self, Command { caller, action }: Command, changes: &mut Changes) -> Result<Vec<Event>, Refusal> {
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
            Action::Consumed { key } => {
                self.consumed.insert(caller, key);
                self.delete_consumed(changes);
                Ok(Vec::new())
            }
        }
    }

    fn credit(&mut self, account: String, amount: u64) -> Result<Event, Refusal> {
        let Account { balance, .. } = self.accounts.get_mut(&account).ok_or(Refusal::NoSuchAccount)?;
        *balance = balance.checked_add(amount).ok_or(Refusal::TooMuchMoney)?;
        Ok(Event::Credited { account, amount })
    }

    /// Deletes the events that all consumers have.
    fn delete_consumed(&mut self, changes: &mut Changes) {
        let slowest = CONSUMERS.iter().map(|name| self.consumed.get(*name)).min().flatten();
        while let Some(oldest) = self.outbox.first_entry()
            && Some(oldest.key()) <= slowest
        {
            changes.delete(Cause::Command, oldest.remove_entry().0);
        }
    }
}

impl SerdeStateMachine for Ledger {
    type Command = Command;
    type Response = Result<(), Refusal>;

    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, context: &ApplyContext, command: Command) -> Self::Response {
        self.apply_and_tell(context, command, &mut Changes::disabled())
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, command: Command, changes: &mut Changes) -> Self::Response {
        for (position, event) in self.execute(command, changes)?.into_iter().enumerate() {
            // The zeros make keys sort as their numbers do. Unlike a counter, the index also rises across a restore.
            let key = format!("{OUTBOX}{:020}/{position:04}", context.index);
            changes.put(Cause::Command, &key, encode_value(&event));
            self.outbox.insert(key, event);
        }
        Ok(())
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
