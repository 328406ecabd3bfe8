//! A change of members on its way from a follower to the leader, and the answer.
//!
//! The change travels as a query, so a leader of an earlier release refuses it without harm.

use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;
use prost::Message;

use crate::concurrency::lock;
use crate::core::{Change, ChangeError, MemberInfo, join_offer, split_offer};
use crate::network::{ForwardOutcome, Forwarded, Unsent};
use crate::types::{Incarnation, LogIndex, ReplicaId};
use crate::wire::query::CHANGE_QUERY;

/// Different reasons of leaders that a process keeps.
const MAX_REASONS: usize = 256;

#[derive(Clone, PartialEq, Message)]
struct ChangeMessage {
    #[prost(uint64, optional, tag = "1")]
    expected: Option<u64>,
    #[prost(message, repeated, tag = "2")]
    steps: Vec<Step>,
}

/// One [`Change`]. The fields from `node` on describe its member, if it has one.
#[derive(Clone, PartialEq, Message)]
struct Step {
    #[prost(uint32, tag = "1")]
    kind: u32,
    /// The node ID or the index that it names.
    #[prost(uint64, tag = "2")]
    number: u64,
    #[prost(uint64, tag = "3")]
    node: u64,
    #[prost(bytes = "vec", tag = "4")]
    incarnation: Vec<u8>,
    #[prost(string, tag = "5")]
    peer_address: String,
    #[prost(string, tag = "6")]
    client_endpoint: String,
    #[prost(uint32, tag = "7")]
    lowest_level: u32,
    #[prost(uint32, tag = "8")]
    highest_level: u32,
    #[prost(uint32, tag = "9")]
    priority: u32,
    /// See [`split_offer`].
    #[prost(bool, tag = "10")]
    offers_level_5: bool,
}

impl Step {
    fn new(change: &Change) -> Self {
        let (kind, number, member) = match change {
            Change::AddLearner(new) => (1, 0, Some(new)),
            Change::AddVoter(new) => (2, 0, Some(new)),
            Change::Promote(node) => (3, *node, None),
            Change::Demote(node) => (4, *node, None),
            Change::Remove(node) => (5, *node, None),
            Change::Replace { old, new } => (6, *old, Some(new)),
            Change::Update(info) => (7, 0, Some(info)),
            Change::Skip(index) => (8, *index, None),
        };

        let member = member.map_or_else(Self::default, |member| {
            let (highest_level, offers_level_5) = split_offer(member.features.1);
            Self {
                node: member.replica.node,
                incarnation: member.replica.incarnation.0.to_vec(),
                peer_address: member.peer_address.clone(),
                client_endpoint: member.client_endpoint.clone(),
                lowest_level: member.features.0,
                highest_level,
                priority: member.priority,
                offers_level_5,
                ..Self::default()
            }
        });
        Self { kind, number, ..member }
    }

    fn into_change(self) -> Option<Change> {
        let kind = self.kind;
        let number = self.number;
        let member = move || {
            let incarnation = Incarnation(self.incarnation.try_into().ok()?);
            Some(MemberInfo {
                replica: ReplicaId::new(self.node, incarnation),
                peer_address: self.peer_address,
                client_endpoint: self.client_endpoint,
                features: (self.lowest_level, join_offer(self.highest_level, self.offers_level_5)),
                priority: self.priority,
            })
        };

        Some(match kind {
            1 => Change::AddLearner(member()?),
            2 => Change::AddVoter(member()?),
            3 => Change::Promote(number),
            4 => Change::Demote(number),
            5 => Change::Remove(number),
            6 => Change::Replace { old: number, new: member()? },
            7 => Change::Update(member()?),
            8 => Change::Skip(number),
            _ => return None,
        })
    }
}

/// The query that asks for these changes.
pub(crate) fn encode(expected: Option<LogIndex>, changes: &[Change]) -> Bytes {
    let steps = changes.iter().map(Step::new).collect();
    let message = ChangeMessage { expected, steps }.encode_to_vec();
    [CHANGE_QUERY, &message].concat().into()
}

/// The expected configuration and the changes; `None` if this release cannot read them.
pub(crate) fn decode(query: &[u8]) -> Option<(Option<LogIndex>, Vec<Change>)> {
    let message = ChangeMessage::decode(query.strip_prefix(CHANGE_QUERY)?).ok()?;
    let changes = message.steps.into_iter().map(Step::into_change);
    Some((message.expected, changes.collect::<Option<_>>()?))
}

/// The leader's result as the answer to the query.
pub(crate) fn outcome(result: Result<LogIndex, ChangeError>) -> ForwardOutcome {
    let (field, why) = match result {
        Ok(index) => {
            return ForwardOutcome::Applied { index, term: 0, response: Bytes::new() };
        }
        // A leader that stops may have appended the change.
        Err(ChangeError::Unknown | ChangeError::Stopped) => {
            return ForwardOutcome::Unknown { index: 0, term: 0 };
        }
        Err(ChangeError::NotLeader) => ("leader", String::new()),
        Err(ChangeError::Busy) => ("busy", String::new()),
        Err(ChangeError::NoRoom) => ("room", String::new()),
        Err(ChangeError::Changed { now }) => ("expected", now.to_string()),
        Err(ChangeError::Invalid(why)) => ("changes", why.to_owned()),
    };

    let field = field.to_owned();
    ForwardOutcome::Invalid { field, why }
}

/// The result for the caller at the follower.
pub(crate) fn result(answer: Forwarded) -> Result<LogIndex, ChangeError> {
    Err(match answer {
        Ok(ForwardOutcome::Applied { index, .. }) => return Ok(index),
        Ok(ForwardOutcome::Invalid { field, why }) => match (field.as_str(), why.parse()) {
            ("busy", _) => ChangeError::Busy,
            ("room", _) => ChangeError::NoRoom,
            ("expected", Ok(now)) => ChangeError::Changed { now },
            ("changes", _) => ChangeError::Invalid(keep(why)),
            // Also from a release that does not know the query: the caller has to go to the leader.
            _ => ChangeError::NotLeader,
        },
        Err(Unsent) | Ok(ForwardOutcome::Deadline | ForwardOutcome::ShuttingDown) => ChangeError::NotLeader,
        Ok(_) => ChangeError::Unknown,
    })
}

/// [`ChangeError::Invalid`] has a static text. A cluster has few reasons, so each is allocated once and never freed.
pub(crate) fn keep(why: String) -> &'static str {
    static KEPT: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut kept = lock(&KEPT);
    if let Some(known) = kept.get(why.as_str()) {
        return known;
    }
    if kept.len() >= MAX_REASONS {
        return "the leader refuses the change; its log has the reason";
    }
    let why = &*why.leak();
    kept.insert(why);
    why
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_arrives_as_it_was_sent() {
        let new = || MemberInfo {
            replica: ReplicaId::new(4, Incarnation([9; 16])),
            peer_address: "host:1".to_owned(),
            client_endpoint: "https://host:2".to_owned(),
            features: (1, 5),
            priority: 3,
        };
        let changes = vec![
            Change::AddLearner(new()),
            Change::AddVoter(new()),
            Change::Promote(1),
            Change::Demote(2),
            Change::Remove(3),
            Change::Replace { old: 2, new: new() },
            Change::Update(new()),
            Change::Skip(99),
        ];

        for expected in [None, Some(0), Some(5)] {
            let query = encode(expected, &changes);
            assert_eq!(decode(&query), Some((expected, changes.clone())));
            assert_eq!(decode(&query[..query.len() - 1]), None);
        }

        let step = Step::new(&changes[0]);
        assert_eq!((step.highest_level, step.offers_level_5), (3, true), "0.2.0 would take 5 for large commands");

        let query = encode(Some(7), &[Change::Remove(3)]);
        assert_eq!(*query, [0, 4, 8, 7, 18, 4, 8, 5, 16, 3]);
        assert_eq!(decode(&[0, 4, 18, 2, 8, 9]), None, "a newer kind");
        assert_eq!(decode(&[0, 4, 18, 2, 8, 1]), None, "no member");
    }

    #[test]
    fn every_result_arrives_and_an_earlier_release_sends_the_caller_to_the_leader() {
        use ChangeError::{Busy, Changed, Invalid, NoRoom, NotLeader, Stopped, Unknown};
        let errors = [NotLeader, Busy, NoRoom, Changed { now: 8 }, Invalid("there is no such member"), Unknown];
        for sent in errors.map(Err).into_iter().chain([Ok(7)]) {
            assert_eq!(result(Ok(outcome(sent))), sent);
        }
        assert_eq!(result(Ok(outcome(Err(Stopped)))), Err(Unknown));
        let earlier = ForwardOutcome::Invalid { field: "question".to_owned(), why: "of a newer release".to_owned() };
        assert_eq!(result(Ok(earlier)), Err(NotLeader));
    }
}
