//! Responses to commands.

mod peer;
mod proto;

use std::borrow::Cow;

use super::state::{GlobalWatermark, Health, Id};
use crate::types::{LogIndex, Term};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

/// The response to a committed and applied command; the same on every node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterResponse {
    /// Index of the command in the log.
    pub index: LogIndex,
    /// The term of the command's entry.
    pub term: Term,
    /// The log time of the command, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Whether this is the stored response to an earlier attempt of the same command.
    pub duplicate: bool,
    /// The outcome.
    pub outcome: Outcome,
}

/// The kind of record that a rejection names.
type Kind = &'static str;

const KINDS: [Kind; 6] = ["service", "sidecar", "pipeline", "group", "stage", "partition"];

fn known_kind<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Kind, D::Error> {
    let word = String::deserialize(deserializer)?;
    KINDS.into_iter().find(|kind| *kind == word).ok_or_else(|| D::Error::custom("a kind of a newer release"))
}

impl RouterResponse {
    /// Encodes it for a client that repeats its command.
    pub(crate) fn to_stored(&self) -> Option<Vec<u8>> {
        // Most responses fit, so the buffer rarely grows.
        let mut stored = Vec::with_capacity(384);
        self.write_stored(&mut stored).then_some(stored)
    }

    /// As [`to_stored`](Self::to_stored), into a buffer.
    pub(crate) fn write_stored(&self, out: &mut Vec<u8>) -> bool {
        let mut first = Cow::Borrowed(self);
        if self.duplicate {
            first.to_mut().duplicate = false;
        }
        serde_json::to_writer(out, &first).is_ok()
    }

    /// Decodes a stored response, and marks it as a duplicate.
    pub(crate) fn from_stored(bytes: &[u8]) -> Option<Self> {
        let first: Self = serde_json::from_slice(bytes).ok()?;
        Some(Self { duplicate: true, ..first })
    }

    /// The output, whether or not anything changed.
    ///
    /// # Errors
    /// If the router rejected the command: it is in the log, and changed nothing.
    pub fn into_result(self) -> Result<CommandOutput, Rejection> {
        match self.outcome {
            Outcome::Applied(answer) | Outcome::Unchanged(answer) => Ok(answer),
            Outcome::Rejected(rejection) => Err(rejection),
        }
    }
}

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command changed the state.
    Applied(CommandOutput),
    /// The state was already as the command asks. It may have renewed a lease, or reset the health of a service that
    /// was registered again with the same fields.
    Unchanged(CommandOutput),
    /// The router rejected the command, and nothing changed.
    Rejected(Rejection),
}

/// What a sidecar's removal affected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deregistered {
    /// The services bound to it, which were removed.
    pub services: Vec<Id>,
    /// The groups that these services left.
    pub groups: Vec<Id>,
    /// The pipelines assigned to it.
    pub pipelines: Vec<Id>,
    /// Assignments of other sidecars that still name it as a target.
    pub remote_users: Vec<SidecarPipeline>,
}

/// The output of a command. Large and rare variants are boxed, since every output is moved several times.
#[non_exhaustive]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutput {
    /// No output.
    None,
    /// The result of `RegisterService`.
    ServiceRegistered {
        /// The length of the lease, in milliseconds.
        lease_ms: u32,
        /// Index of the record's last change.
        revision: LogIndex,
        /// Whether it replaced a service of this id.
        replaced: bool,
    },
    /// The result of `DeregisterService`.
    ServiceDeregistered {
        /// Groups left.
        groups: Vec<Id>,
    },
    /// The result of `RenewLease`.
    LeaseRenewed {
        /// The lease, milliseconds: that of the sidecar for a service bound to one.
        lease_ms: u32,
        /// Log time at which it expires unless renewed; `None` for never.
        expires_at_ms: Option<u64>,
    },
    /// The result of `UpdateServiceHealth`.
    Health {
        /// The previous health.
        previous: Health,
    },
    /// The result of a command that creates or changes a pipeline.
    Pipeline {
        /// The version of the pipeline.
        version: u64,
    },
    /// The result of `DeletePipeline`.
    PipelineDeleted {
        /// The sidecars that it was assigned to.
        sidecars: Vec<Id>,
    },
    /// The result of a command that commits one offset.
    Offset {
        /// The current offset.
        current: u64,
    },
    /// The result of `AdvanceWatermark`.
    Watermark {
        /// The partition's.
        own: GlobalWatermark,
        /// The source's.
        global: GlobalWatermark,
    },
    /// The result of `SaveServiceCheckpoint`.
    CheckpointSaved {
        /// Log time of the checkpoint.
        created_at_ms: u64,
        /// Index of the record's last change.
        revision: LogIndex,
    },
    /// The result of `JoinGroup`.
    GroupJoined {
        /// The group's generation.
        generation: u64,
        /// The members of the group.
        members: Vec<Id>,
        /// The new member's partitions.
        partitions: Vec<u32>,
    },
    /// The result of `LeaveGroup` or `AssignPartitions`.
    Generation {
        /// The group's generation; 0 if there is no such group.
        generation: u64,
    },
    /// The result of `RegisterSidecar`.
    SidecarRegistered {
        /// The length of the lease, in milliseconds.
        lease_ms: u32,
        /// Index of the record's last change.
        revision: LogIndex,
        /// The pipelines assigned to it.
        assignments: Vec<Id>,
        /// Pipelines that were dropped: they used a local endpoint that it no longer offers.
        dropped: Vec<Id>,
    },
    /// The result of `DeregisterSidecar`.
    SidecarDeregistered(Box<Deregistered>),
    /// The result of `UpdateSidecarHeartbeat`.
    Heartbeat {
        /// Log time at which the lease expires unless renewed; `None` for never.
        expires_at_ms: Option<u64>,
        /// Index of the last change of its assignments.
        assignments_revision: LogIndex,
    },
    /// The result of `AssignPipeline`.
    PipelineAssigned {
        /// Index of the assignment's last change.
        revision: LogIndex,
        /// Targets that are not registered sidecars.
        unknown_targets: Vec<Id>,
    },
    /// The result of `RevokePipeline`.
    PipelineRevoked {
        /// Index of the last change of the sidecar's assignments.
        revision: LogIndex,
    },
    /// The result of `CommitGroupOffsets`.
    GroupOffsets {
        /// The values that were lower than the stored ones, and had no effect.
        behind: Vec<Behind>,
    },
    /// The result of `ReportSource`.
    SourceReported {
        /// The values that were lower than the stored ones, and had no effect.
        behind: Vec<Behind>,
        /// The source's watermark, if it has one.
        global: Option<GlobalWatermark>,
    },
    /// The result of `ExpireLeases`.
    Expired {
        /// Sidecars.
        sidecars: Vec<Id>,
        /// Services: those bound to these sidecars, then others.
        services: Vec<Id>,
    },
    /// The output of `RenewService`. The service's partitions are unchanged as long as `groups` and `revision` are.
    ServiceRenewed {
        /// The lease, milliseconds: that of the sidecar for a service bound to one.
        lease_ms: u32,
        /// The groups that the service is a member of.
        groups: Vec<Id>,
        /// Index of the last change of any of these groups.
        revision: LogIndex,
    },
}

/// A pipeline and a sidecar that it is assigned to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SidecarPipeline {
    /// The sidecar.
    pub sidecar_id: Id,
    /// The pipeline.
    pub pipeline_id: Id,
}

/// An offset or watermark of a command that was lower than the current one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Behind {
    /// The source.
    pub source_id: Id,
    /// The partition of the source.
    pub partition: u32,
    /// Whether it is a watermark.
    pub watermark: bool,
    /// The current value.
    pub current: u64,
}

/// Why the router rejected a command; the same on every node.
#[non_exhaustive]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Rejection {
    /// A field is invalid.
    #[error("{field}: {why}")]
    Invalid {
        /// The field.
        field: String,
        /// What is wrong with it.
        why: String,
    },
    /// A limit is exceeded.
    #[error("{which}: over the limit of {limit}")]
    LimitExceeded {
        /// What is limited.
        which: String,
        /// The limit.
        limit: u64,
    },
    /// No record has this id.
    #[error("{kind} \"{id}\" does not exist: register or create it first")]
    NotFound {
        /// service, sidecar, pipeline or group.
        #[serde(deserialize_with = "known_kind")]
        kind: Kind,
        /// The ID that was not found.
        id: String,
    },
    /// Another pipeline has this id.
    #[error("the pipeline exists with another name or config at version {version}: use UpdatePipeline")]
    AlreadyExists {
        /// The version that exists.
        version: u64,
    },
    /// The pipeline's version is not the expected one.
    #[error("the pipeline is at version {current}: read it and try again")]
    VersionMismatch {
        /// The current version.
        current: u64,
    },
    /// The offset or position is lower than the current one.
    #[error("lower than the current value {current}")]
    Behind {
        /// The current value.
        current: u64,
    },
    /// The group runs another stage.
    #[error("the group runs stage \"{current}\"")]
    StageMismatch {
        /// The group's stage.
        current: Id,
    },
    /// The generation is older than the last assignment, or not the next one.
    #[error("the group is at generation {current}: read it and try again")]
    StaleGeneration {
        /// The group's generation.
        current: u64,
    },
    /// An assignment names a service that is not a member of the group.
    #[error("\"{id}\" is not a member of the group")]
    NotMember {
        /// The ID that is not a member.
        id: String,
    },
    /// A command names the same thing twice.
    #[error("{kind} {id} appears twice")]
    Duplicate {
        /// stage or partition.
        #[serde(deserialize_with = "known_kind")]
        kind: Kind,
        /// The ID that occurs twice.
        id: String,
    },
    /// The partition is assigned to another member, or to none.
    #[error("partition {partition} is {}", assigned(.owner))]
    NotOwner {
        /// The partition.
        partition: u32,
        /// The owner of the partition.
        owner: Option<Id>,
    },
    /// The group has an assignment: commits must state `service_id` and `generation`.
    #[error("the group is at generation {current} and has an assignment: state service_id and generation")]
    FenceRequired {
        /// The group's generation.
        current: u64,
    },
    /// The group has members, whose commits would undo the command.
    #[error("the group has {members} members: stop them first, or wait until their leases have expired")]
    GroupInUse {
        /// The number of the group's members.
        members: u64,
    },
}

impl Rejection {
    /// The name of the rule.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Invalid { .. } => "Invalid",
            Self::LimitExceeded { .. } => "LimitExceeded",
            Self::NotFound { .. } => "NotFound",
            Self::AlreadyExists { .. } => "AlreadyExists",
            Self::VersionMismatch { .. } => "VersionMismatch",
            Self::Behind { .. } => "Behind",
            Self::StageMismatch { .. } => "StageMismatch",
            Self::StaleGeneration { .. } => "StaleGeneration",
            Self::NotMember { .. } => "NotMember",
            Self::Duplicate { .. } => "Duplicate",
            Self::NotOwner { .. } => "NotOwner",
            Self::FenceRequired { .. } => "FenceRequired",
            Self::GroupInUse { .. } => "GroupInUse",
        }
    }

    /// The current value that the command conflicts with, if it is a number.
    pub fn current(&self) -> Option<u64> {
        match *self {
            Self::AlreadyExists { version: current }
            | Self::LimitExceeded { limit: current, .. }
            | Self::VersionMismatch { current }
            | Self::Behind { current }
            | Self::StaleGeneration { current }
            | Self::FenceRequired { current } => Some(current),
            _ => None,
        }
    }
}

fn assigned(owner: &Option<Id>) -> String {
    match owner {
        Some(owner) => format!("assigned to \"{owner}\""),
        None => "not assigned".into(),
    }
}

/// Larger responses are moved by a call of `memcpy`.
const _: () = assert!(size_of::<RouterResponse>() <= 120);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::EventTime;

    fn outcomes() -> Vec<Outcome> {
        let watermark = GlobalWatermark {
            partition: 3,
            position: u64::MAX,
            event_time: Some(EventTime { seconds: i64::MIN, nanos: 9 }),
        };
        let (id, kinds) = ("shop/\u{e9}\"".to_owned(), KINDS);
        let about = kinds.map(|kind| Rejection::NotFound { kind, id: id.clone() });
        let mut all: Vec<_> = about.into_iter().map(Outcome::Rejected).collect();

        all.extend([
            Outcome::Applied(CommandOutput::None),
            Outcome::Applied(CommandOutput::Health { previous: Health::Degraded }),
            Outcome::Unchanged(CommandOutput::LeaseRenewed { lease_ms: 5, expires_at_ms: None }),
            Outcome::Applied(CommandOutput::Watermark {
                own: watermark,
                global: GlobalWatermark { event_time: None, ..watermark },
            }),
            Outcome::Applied(CommandOutput::SidecarDeregistered(Box::new(Deregistered {
                services: vec!["a".into()],
                groups: Vec::new(),
                pipelines: vec!["b".into(), "c".into()],
                remote_users: vec![SidecarPipeline { sidecar_id: "d".into(), pipeline_id: "e".into() }],
            }))),
            Outcome::Applied(CommandOutput::SourceReported {
                behind: vec![Behind { source_id: "s".into(), partition: 1, watermark: true, current: 1 << 60 }],
                global: None,
            }),
            Outcome::Rejected(Rejection::NotOwner { partition: 1, owner: Some("me".into()) }),
            Outcome::Rejected(Rejection::Duplicate { kind: "stage", id: id.clone() }),
        ]);
        all
    }

    #[test]
    fn remembered_responses_come_back_marked_as_duplicates() {
        for outcome in outcomes() {
            let first =
                RouterResponse { index: u64::MAX, term: 7, time_ms: 1_700_000_000_000, duplicate: false, outcome };
            let bytes = first.to_stored().expect("it can be kept");
            let again = RouterResponse::from_stored(&bytes).expect("its own bytes");
            assert!(again.duplicate);
            assert_eq!(again.to_stored(), Some(bytes.clone()));
            let duplicate = false;
            assert_eq!(RouterResponse { duplicate, ..again }, first);
            assert_eq!(RouterResponse::from_stored(&bytes[1..]), None);
        }
        let newer = br#"{"index":1,"term":1,"time_ms":1,"duplicate":false,
            "outcome":{"Rejected":{"NotFound":{"kind":"moon","id":"x"}}}}"#;
        assert_eq!(RouterResponse::from_stored(newer), None);
    }
}
