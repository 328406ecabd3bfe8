//! The table of all commands and their fields, and what follows from it: names, checks, protobuf and JSON.

#[cfg(feature = "grpc")]
use super::FrequentCommand;
use super::RouterCommand;
use super::validate::{Check, Valid};
use crate::proto;
use crate::proto::router_command::Command as Proto;
use crate::router::json::{Fields, Parse};
use crate::router::messages::{FromProto, ToProto};
use crate::state_machine::CommandError;

macro_rules! commands {
    ($($name:ident { $($field:ident)* })*) => {
        /// All names.
        pub(crate) const NAMES: &[&str] = &[$(stringify!($name)),*];

        #[derive(Clone, Copy)]
        enum Nth { $($name),* }

        impl RouterCommand {
            /// The position of the command's name in [`NAMES`].
            pub(crate) fn kind(&self) -> usize {
                match self {
                    $(Self::$name { .. } => Nth::$name as usize,)*
                }
            }

            /// Checks each field by itself.
            pub(super) fn check_fields(&self) -> Check {
                match self {
                    $(Self::$name { $($field),* } => {
                        $($field.check(stringify!($field))?;)*
                    })*
                }
                Ok(())
            }

            /// The command called `name`, which is one of [`NAMES`], with its fields in JSON.
            pub(in crate::router) fn from_fields(name: &str, fields: &mut Fields) -> Self {
                match name {
                    $(stringify!($name) => Self::$name {
                        $($field: Parse::parse(fields, stringify!($field))),*
                    },)*
                    _ => Self::Noop,
                }
            }

            pub(super) fn to_message(&self) -> proto::RouterCommand {
                let command = match self {
                    $(Self::$name { $($field),* } => Proto::$name(proto::$name {
                        $($field: $field.to_proto()),*
                    }),)*
                };
                proto::RouterCommand { command: Some(command) }
            }

            fn from_message(command: Proto) -> Result<Self, String> {
                Ok(match command {
                    $(Proto::$name(proto::$name { $($field),* }) => Self::$name {
                        $($field: FromProto::from_proto($field)?),*
                    },)*
                })
            }
        }
    };
}

commands! {
    Noop {}
    RegisterService { service_id service_type endpoint service_name labels group_id sidecar_id lease_ms }
    DeregisterService { service_id }
    RenewLease { service_id }
    UpdateServiceHealth { service_id health }
    CreatePipeline { pipeline_id name config }
    UpdatePipeline { pipeline_id config expected_version }
    DeletePipeline { pipeline_id }
    EnablePipeline { pipeline_id }
    DisablePipeline { pipeline_id }
    CommitSourceOffset { source_id partition offset rewind }
    AdvanceWatermark { source_id partition position event_time }
    SaveServiceCheckpoint { service_id checkpoint_id data source_offsets }
    JoinGroup { service_id group_id stage_id }
    LeaveGroup { service_id group_id }
    AssignPartitions { group_id assignments generation }
    CommitGroupOffset { group_id source_id partition offset service_id generation rewind }
    RegisterSidecar { sidecar_id endpoint services pod_name namespace lease_ms }
    DeregisterSidecar { sidecar_id }
    UpdateSidecarHeartbeat { sidecar_id timestamp health }
    AssignPipeline { pipeline_id sidecar_id stages }
    RevokePipeline { pipeline_id sidecar_id }
    CommitGroupOffsets { group_id service_id generation offsets }
    ReportSource { source_id offsets watermarks }
    ExpireLeases { sidecars services }
    UseLevel2 {}
    PlacePipeline { pipeline_id placement revision }
    UpdatePool { pool_id joined left }
    DrainSidecar { sidecar_id undo }
    EndRegistration { service_id registration_id }
    EnterGroup { service_id group_id stage_id }
    SpreadPartitions { group_id assignments generation }
    DeleteGroup { group_id }
    DeleteUnusedGroups { groups }
    ResetGroupOffsets { group_id offsets }
    DeleteGroupOffsets { group_id source_id partition }
    DeleteSourceOffsets { source_id partition }
    ResetWatermark { source_id partition position event_time }
    DeleteWatermarks { source_id partition }
    DeleteServiceCheckpoint { service_id }
    CommitPartitionOffset { group_id source_id partition offset }
    RenewService { service_id health }
    UseLevel3 {}
    RenewRegistration { service_id registration_id health told }
    MovePartitions { group_id assignments generation }
    ClaimEndpoint { sidecar_id if_vacant }
}

impl RouterCommand {
    /// The command's name, as in its JSON form.
    pub fn name(&self) -> &'static str {
        NAMES[self.kind()]
    }

    /// The feature level that the command belongs to.
    pub(crate) fn feature_level(&self) -> u32 {
        match self.kind() {
            kind if kind < Nth::UseLevel2 as usize => 1,
            kind if kind < Nth::UseLevel3 as usize => 2,
            _ => 3,
        }
    }
}

#[cfg(feature = "grpc")]
impl FrequentCommand<'_> {
    /// [`RouterCommand::kind`].
    pub(crate) fn kind(&self) -> usize {
        let name = match self {
            Self::RenewLease { .. } => Nth::RenewLease,
            Self::CommitSourceOffset { .. } => Nth::CommitSourceOffset,
            Self::AdvanceWatermark { .. } => Nth::AdvanceWatermark,
            Self::CommitGroupOffset { .. } => Nth::CommitGroupOffset,
            Self::CommitPartitionOffset { .. } => Nth::CommitPartitionOffset,
        };
        name as usize
    }

    /// Whether every cluster can apply it.
    pub(crate) fn is_of_level1(&self) -> bool {
        self.kind() < Nth::UseLevel2 as usize
    }
}

impl From<RouterCommand> for proto::RouterCommand {
    fn from(command: RouterCommand) -> Self {
        command.to_message()
    }
}

impl TryFrom<proto::RouterCommand> for RouterCommand {
    type Error = CommandError;

    fn try_from(message: proto::RouterCommand) -> Result<Self, CommandError> {
        let unknown = "is missing, or of a kind that this release does not know: upgrade this node";
        let command = message.command.ok_or_else(|| unknown.to_owned()).and_then(Self::from_message);
        command.map_err(|why| CommandError { field: "command".into(), why })
    }
}
