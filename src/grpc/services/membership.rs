//! Conversion of members and membership changes to and from messages.

use std::sync::Arc;

use tonic::{Code, Status};

use crate::core::{Configuration, FEATURES, MemberInfo};
use crate::error::{ChangeError, LeaderHint, TransferError};
use crate::node::{AnyNode, Change};
use crate::proto::member_change::Change as Requested;
use crate::proto::{
    self, Certainty, ChangeRefused, HandOverRefused, Member, MemberChange, MembershipResponse, OutcomeUnknown, Standing,
};
use crate::types::{Limit, LogIndex, NodeId, ReplicaId};

use crate::grpc::details::with_detail;
use crate::grpc::status::{self, invalid};

/// The members as the node knows them.
pub(crate) fn membership(node: &AnyNode) -> MembershipResponse {
    let leader = node.leader();
    let described = |(index, configuration): (LogIndex, Arc<Configuration>)| describe(index, &configuration);
    let waiting = node.waiting_nodes();
    MembershipResponse {
        node_id: node.id(),
        leader_id: leader.node.unwrap_or_default(),
        leader_endpoint: leader.endpoint,
        in_force: node.membership().map(described),
        committed: node.committed_membership().map(described),
        waiting: waiting.iter().map(|info| member(info, Standing::Waiting, 0)).collect(),
    }
}

fn describe(index: LogIndex, configuration: &Configuration) -> proto::Configuration {
    let voter = |info| member(info, Standing::Voter, 0);
    let learner = |info: &MemberInfo| {
        let promotion = configuration.promotions.iter().find(|promotion| promotion.learner == info.replica);
        match promotion {
            Some(promotion) => member(info, Standing::Joining, promotion.replaces.node),
            None => member(info, Standing::Learner, 0),
        }
    };

    let voters = configuration.incoming.iter().map(voter);
    proto::Configuration {
        index,
        members: voters.chain(configuration.learners.iter().map(learner)).collect(),
        old_voters: configuration.outgoing.iter().map(voter).collect(),
        removed: configuration.tombstones.iter().map(ReplicaId::to_string).collect(),
        skipped: configuration.skipped.clone(),
    }
}

fn member(info: &MemberInfo, standing: Standing, replaces: NodeId) -> Member {
    Member {
        node_id: info.replica.node,
        incarnation: info.replica.incarnation.to_string(),
        address: info.peer_address.clone(),
        client_endpoint: info.client_endpoint.clone(),
        standing: standing as i32,
        replaces,
        priority: info.priority,
    }
}

/// The changes of a request.
pub(crate) fn changes(requested: Vec<MemberChange>) -> Result<Vec<Change>, Status> {
    if requested.is_empty() {
        return Err(invalid("changes", "must not be empty"));
    }
    requested.into_iter().map(change).collect()
}

fn change(requested: MemberChange) -> Result<Change, Status> {
    let missing = || invalid("changes", "a change says nothing");
    Ok(match requested.change.ok_or_else(missing)? {
        Requested::AddLearner(new) => Change::AddLearner(info(new)?),
        Requested::AddVoter(new) => Change::AddVoter(info(new)?),
        Requested::Promote(node) => Change::Promote(node),
        Requested::Demote(node) => Change::Demote(node),
        Requested::Remove(node) => Change::Remove(node),
        Requested::Replace(replace) => {
            Change::Replace { old: replace.old, new: info(replace.new.ok_or_else(missing)?)? }
        }
        Requested::Update(info_of) => Change::Update(info(info_of)?),
        Requested::Skip(index) => Change::Skip(index),
    })
}

fn info(member: Member) -> Result<MemberInfo, Status> {
    let incarnation = member.incarnation.parse().map_err(|_| {
        let why = "must be the 32 hexadecimal digits that the node's status shows";
        invalid("incarnation", why)
    })?;
    let port = member.address.rsplit_once(':').map(|(_, port)| port);
    if port.is_none_or(|port| port.parse::<u16>().is_err()) {
        return Err(invalid("address", "must be HOST:PORT of its peer listener"));
    }

    Ok(MemberInfo {
        replica: ReplicaId::new(member.node_id, incarnation),
        peer_address: member.address,
        client_endpoint: member.client_endpoint,
        // The node takes a higher level from the hello of the new member.
        features: FEATURES,
        priority: member.priority,
    })
}

/// Describes changes for the audit log.
pub(super) fn in_words(changes: &[Change]) -> String {
    let node = |member: &MemberInfo| format!("node {} at {:?}", member.replica.node, member.peer_address);
    let each = changes.iter().map(|change| match change {
        Change::AddLearner(new) => format!("add {} as a learner", node(new)),
        Change::AddVoter(new) => format!("add {} as a voter", node(new)),
        Change::Promote(id) => format!("promote node {id}"),
        Change::Demote(id) => format!("demote node {id}"),
        Change::Remove(id) => format!("remove node {id}"),
        Change::Replace { old, new } => format!("replace node {old} with {}", node(new)),
        Change::Update(member) => {
            format!(
                "update {} with endpoint {:?} and priority {}",
                node(member),
                member.client_endpoint,
                member.priority
            )
        }
        Change::Skip(index) => format!("skip entry {index}"),
    });
    each.collect::<Vec<_>>().join(", ")
}

/// The reason of a refused change that commands repeat, also those of other releases.
pub(crate) const BUSY: &str = "Busy";

/// The status of a refused membership change.
pub(super) fn change_failed(error: ChangeError, leader: LeaderHint, late: bool) -> Status {
    let refused = |reason: &str, configuration_index, code, text: String| {
        let detail =
            ChangeRefused { reason: reason.to_owned(), configuration_index, certainty: Certainty::NotApplied as i32 };
        with_detail(code, text, &detail)
    };
    match error {
        ChangeError::NotLeader => status::not_leader_now(leader),
        ChangeError::NoRoom => status::overloaded(Limit::MemberChange),
        ChangeError::Busy => {
            let text = "another change of members is in progress, or the leader is new; try again in a moment";
            refused(BUSY, 0, Code::Unavailable, text.to_owned())
        }
        ChangeError::Changed { now } => {
            let text =
                format!("the members have changed meanwhile, at index {now}; look at them again before you decide");
            refused("Changed", now, Code::Aborted, text)
        }
        ChangeError::Invalid(why) => invalid("changes", why),
        ChangeError::Unknown => {
            let detail = OutcomeUnknown { certainty: Certainty::Unknown as i32, ..OutcomeUnknown::default() };
            let what = "before the change was committed; it may still be: look at the members";
            status::unknown(late, &detail, what)
        }
        ChangeError::Stopped => status::stopping(leader),
    }
}

/// The status of a failed leadership transfer.
pub(super) fn transfer_failed(error: TransferError, leader: LeaderHint, late: bool) -> Status {
    const AGAIN: &str = "try again in a moment, or name another node";
    let (reason, code, todo) = match error {
        TransferError::TimedOut if late => {
            let why = "no node took over in time, but one may still do so: check the status for the leader";
            return status::deadline_passed(why, Certainty::Unknown);
        }
        TransferError::NotLeader => return status::not_leader_now(leader),
        TransferError::Stopped => return status::stopping(leader),
        TransferError::UnderWay => ("UnderWay", Code::Aborted, "check the status who leads then"),
        TransferError::NoTarget => {
            ("NoTarget", Code::FailedPrecondition, "name a voter that the leader's status shows as connected")
        }
        TransferError::Refused => ("Refused", Code::Aborted, AGAIN),
        TransferError::TimedOut => ("TimedOut", Code::Aborted, AGAIN),
    };

    let certainty = match error {
        // The target may have received the request, and may still campaign.
        TransferError::TimedOut => Certainty::Unknown,
        _ => Certainty::NotApplied,
    };
    let detail = HandOverRefused { reason: reason.to_owned(), certainty: certainty as i32 };
    with_detail(code, format!("{error}; {todo}"), &detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::Promotion;
    use crate::grpc::{certainty, detail};
    use crate::proto::{NotLeader, ReplaceMember};
    use crate::types::Incarnation;

    fn named(node: NodeId) -> Member {
        Member {
            node_id: node,
            incarnation: Incarnation([node as u8; 16]).to_string(),
            address: format!("host-{node}:50052"),
            ..Member::default()
        }
    }

    fn leader() -> LeaderHint {
        LeaderHint { node: Some(2), endpoint: "https://10.0.0.2:50051".to_owned(), term: 7 }
    }

    #[test]
    fn every_failed_change_has_a_code_and_advice() {
        let index = 9;
        for (error, late, code, todo) in [
            (ChangeError::NotLeader, false, Code::Unavailable, "ask https://10.0.0.2:50051"),
            (ChangeError::Busy, false, Code::Unavailable, "try again in a moment"),
            (ChangeError::NoRoom, false, Code::ResourceExhausted, "the leader's disk"),
            (ChangeError::Changed { now: index }, false, Code::Aborted, "at index 9; look at them"),
            (ChangeError::Invalid("no voter"), false, Code::InvalidArgument, "no voter"),
            (ChangeError::Unknown, false, Code::Unknown, "look at the members"),
            (ChangeError::Unknown, true, Code::DeadlineExceeded, "look at the members"),
            (ChangeError::Stopped, false, Code::Unavailable, "ask another one"),
        ] {
            let status = change_failed(error, leader(), late);
            assert_eq!(status.code(), code, "{error:?}");
            assert!(status.message().contains(todo), "{}", status.message());
            let unknown = detail::<OutcomeUnknown>(&status).is_some();
            assert_eq!(unknown, error == ChangeError::Unknown);
        }

        let changed = change_failed(ChangeError::Changed { now: index }, leader(), false);
        let changed: ChangeRefused = detail(&changed).expect("detail");
        assert_eq!((changed.reason.as_str(), changed.configuration_index), ("Changed", 9));
    }

    #[test]
    fn every_failed_transfer_has_a_code_and_advice() {
        for (error, code, todo) in [
            (TransferError::NotLeader, Code::Unavailable, "ask https://10.0.0.2:50051"),
            (TransferError::UnderWay, Code::Aborted, "who leads then"),
            (TransferError::NoTarget, Code::FailedPrecondition, "name a voter"),
            (TransferError::Refused, Code::Aborted, "try again in a moment"),
            (TransferError::TimedOut, Code::Aborted, "try again in a moment"),
            (TransferError::Stopped, Code::Unavailable, "ask another one"),
        ] {
            let status = transfer_failed(error, leader(), false);
            assert_eq!(status.code(), code, "{error:?}");
            let unknown = certainty(&status) == Certainty::Unknown;
            assert_eq!(unknown, error == TransferError::TimedOut);
            assert!(status.message().contains(todo), "{}", status.message());
            let hint = detail::<NotLeader>(&status).is_some();
            assert_eq!(hint, error == TransferError::NotLeader);
        }

        let late = transfer_failed(TransferError::TimedOut, leader(), true);
        assert_eq!(late.code(), Code::DeadlineExceeded);
        assert_eq!(certainty(&late), Certainty::Unknown);
    }

    #[test]
    fn missing_fields_are_named() {
        let refusal = |requested: Option<Requested>| {
            let status = changes(vec![MemberChange { change: requested }]).expect_err("refused");
            assert_eq!(status.code(), Code::InvalidArgument);
            status.message().to_owned()
        };
        let wrong = |change: fn(&mut Member)| {
            let mut member = named(4);
            change(&mut member);
            Some(Requested::AddVoter(member))
        };

        assert!(changes(Vec::new()).is_err());
        assert!(refusal(None).contains("says nothing"));
        let incomplete = ReplaceMember { old: 3, new: None };
        assert!(refusal(Some(Requested::Replace(incomplete))).contains("says nothing"));
        assert!(refusal(wrong(|member| member.incarnation.clear())).contains("incarnation"));
        for address in ["", "host", "host:port"] {
            let mut member = named(4);
            member.address = address.to_owned();
            assert!(refusal(Some(Requested::Update(member))).contains("HOST:PORT"));
        }

        let requested = Some(Requested::AddVoter(named(4)));
        let taken = changes(vec![MemberChange { change: requested }]).expect("whole");
        let [Change::AddVoter(info)] = &taken[..] else {
            panic!("{taken:?}");
        };
        assert_eq!((info.replica.node, info.features), (4, FEATURES));

        let requested = Some(Requested::Skip(7));
        let taken = changes(vec![MemberChange { change: requested }]).expect("whole");
        assert_eq!(taken, [Change::Skip(7)]);
    }

    #[test]
    fn every_member_is_shown_once_with_its_standing() {
        let all: Vec<_> = (1..=5).map(|node| info(named(node)).expect("whole")).collect();
        let configuration = Configuration {
            incoming: all[..2].to_vec(),
            outgoing: all[1..3].to_vec(),
            learners: all[3..].to_vec(),
            promotions: vec![Promotion { learner: all[4].replica, replaces: all[1].replica }],
            tombstones: vec![all[0].replica],
            skipped: vec![5, 9],
            ..Configuration::default()
        };

        let shown = describe(7, &configuration);
        let standing = |member: &Member| (member.node_id, member.standing(), member.replaces);
        let members: Vec<_> = shown.members.iter().map(standing).collect();
        let expected =
            [(1, Standing::Voter, 0), (2, Standing::Voter, 0), (4, Standing::Learner, 0), (5, Standing::Joining, 2)];
        assert_eq!(members, expected);
        assert_eq!(shown.old_voters.len(), 2);
        assert_eq!(shown.removed, [all[0].replica.to_string()]);
        assert_eq!(shown.skipped, [5, 9]);
    }
}
