//! Command outputs in protobuf.

use prost::Message;

use super::{CommandOutput, Deregistered};
use crate::proto;
use crate::proto::fields::FieldWriter;
use crate::router::GlobalWatermark;
use crate::router::messages::{FromProto, ToProto};

/// The numbers of the outputs that the table cannot describe.
const NONE: u32 = 1;
const DEREGISTERED: u32 = 14;

/// Each line has the number of an output, and fields of the message, each with the field of the output that it has.
/// `needs` names a field for which a command has a default, but an output has none.
macro_rules! outputs {
    ($($number:literal $name:ident $(needs $needed:ident)? { $($target:ident: $field:ident)* })*) => {
        impl From<&CommandOutput> for proto::Answer {
            fn from(output: &CommandOutput) -> Self {
                match output {
                    CommandOutput::None => Self::default(),
                    CommandOutput::SidecarDeregistered(removed) => Self {
                        services: removed.services.to_proto(),
                        groups: removed.groups.to_proto(),
                        pipelines: removed.pipelines.to_proto(),
                        remote_users: removed.remote_users.to_proto(),
                        ..Self::default()
                    },
                    $(CommandOutput::$name { $($field),* } => Self {
                        $($target: $field.to_proto(),)*
                        ..Self::default()
                    },)*
                }
            }
        }

        impl CommandOutput {
            /// What tells a peer the variant, which the message does not.
            pub(super) fn number(&self) -> u32 {
                match self {
                    Self::None => NONE,
                    Self::SidecarDeregistered(_) => DEREGISTERED,
                    $(Self::$name { .. } => $number,)*
                }
            }

            pub(super) fn read(number: u32, answer: proto::Answer) -> Option<Self> {
                Some(match number {
                    NONE => Self::None,
                    DEREGISTERED => Self::SidecarDeregistered(Box::new(Deregistered {
                        services: FromProto::from_proto(answer.services).ok()?,
                        groups: FromProto::from_proto(answer.groups).ok()?,
                        pipelines: FromProto::from_proto(answer.pipelines).ok()?,
                        remote_users: FromProto::from_proto(answer.remote_users).ok()?,
                    })),
                    $($number $(if answer.$needed.is_some())? => Self::$name {
                        $($field: FromProto::from_proto(answer.$target).ok()?),*
                    },)*
                    _ => return None,
                })
            }
        }
    };
}

outputs! {
    2 ServiceRegistered needs lease_ms { lease_ms: lease_ms revision: revision replaced: replaced }
    3 ServiceDeregistered { groups: groups }
    4 LeaseRenewed needs lease_ms { lease_ms: lease_ms expires_at_ms: expires_at_ms }
    5 Health { previous_health: previous }
    6 Pipeline { version: version }
    7 PipelineDeleted { sidecars: sidecars }
    8 Offset { current: current }
    9 Watermark { watermark: own global_watermark: global }
    10 CheckpointSaved { created_at_ms: created_at_ms revision: revision }
    11 GroupJoined { generation: generation members: members partitions: partitions }
    12 Generation { generation: generation }
    13 SidecarRegistered needs lease_ms {
        lease_ms: lease_ms revision: revision pipelines: assignments dropped: dropped
    }
    15 Heartbeat { expires_at_ms: expires_at_ms assignments_revision: assignments_revision }
    16 PipelineAssigned { revision: revision unknown_targets: unknown_targets }
    17 PipelineRevoked { revision: revision }
    18 GroupOffsets { behind: behind }
    19 SourceReported { behind: behind global_watermark: global }
    20 Expired { sidecars: sidecars services: services }
    21 ServiceRenewed needs lease_ms { lease_ms: lease_ms groups: groups revision: revision }
}

impl CommandOutput {
    /// Appends it as a [`proto::Answer`]; outputs of frequent commands without that message.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let mut fields = FieldWriter(out);
        match *self {
            Self::None => {}
            Self::LeaseRenewed { lease_ms, expires_at_ms } => {
                fields.given_number(2, Some(lease_ms.into()));
                fields.given_number(3, expires_at_ms);
            }
            Self::Offset { current } => {
                fields.given_number(7, Some(current));
            }
            Self::Heartbeat { expires_at_ms, assignments_revision } => {
                fields.given_number(3, expires_at_ms);
                fields.given_number(10, Some(assignments_revision));
            }
            Self::Watermark { own, global } => {
                fields.message(11, |fields| own.write(fields));
                fields.message(12, |fields| global.write(fields));
            }
            _ => proto::Answer::from(self).encode_raw(out),
        }
    }
}

impl GlobalWatermark {
    fn write(self, fields: &mut FieldWriter<'_>) {
        fields.number(1, self.partition.into()).number(2, self.position);
        if let Some(time) = self.event_time {
            fields.message(3, |fields| time.write(fields));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::EventTime;

    #[test]
    fn answers_are_written_as_prost_writes_them() {
        let numbers = [0, 1, 127, 128, u64::MAX];
        let time = |seconds| EventTime { seconds, nanos: 9 };
        let mut all = vec![CommandOutput::None, CommandOutput::Pipeline { version: 3 }];
        for (nth, number) in numbers.into_iter().enumerate() {
            let given = (nth % 2 == 0).then_some(number);
            let own = GlobalWatermark {
                partition: nth as u32,
                position: number,
                event_time: given.map(|seconds| time(seconds as i64)),
            };
            all.extend([
                CommandOutput::Offset { current: number },
                CommandOutput::LeaseRenewed { lease_ms: number as u32, expires_at_ms: given },
                CommandOutput::Heartbeat { expires_at_ms: given, assignments_revision: number },
                CommandOutput::Watermark { own, global: GlobalWatermark { event_time: None, ..own } },
            ]);
        }

        for output in all {
            let mut written = Vec::new();
            output.write(&mut written);
            assert_eq!(written, proto::Answer::from(&output).encode_to_vec(), "{output:?}");
        }
    }
}
