//! The most frequent commands. They name records that mostly exist and are only looked up, so nodes decode
//! and apply them in place, without an allocation.

use super::{EventTime, RouterCommand};
use crate::proto::fields::{FieldReader, FieldWriter};

/// A frequent command; fields as in [`RouterCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrequentCommand<'a> {
    RenewLease {
        service_id: &'a str,
    },
    CommitSourceOffset {
        source_id: &'a str,
        partition: u32,
        offset: u64,
        rewind: bool,
    },
    AdvanceWatermark {
        source_id: &'a str,
        partition: u32,
        position: u64,
        event_time: Option<EventTime>,
    },
    CommitGroupOffset {
        group_id: &'a str,
        source_id: &'a str,
        partition: u32,
        offset: u64,
        service_id: Option<&'a str>,
        generation: Option<u64>,
        rewind: bool,
    },
    CommitPartitionOffset {
        group_id: &'a str,
        source_id: &'a str,
        partition: u32,
        offset: u64,
    },
}

/// Tags of `conveyor.raft.v1.RouterCommand`.
const RENEW_LEASE: u32 = 4;
const COMMIT_SOURCE_OFFSET: u32 = 11;
const ADVANCE_WATERMARK: u32 = 12;
const COMMIT_GROUP_OFFSET: u32 = 17;
const COMMIT_PARTITION_OFFSET: u32 = 41;

/// The fields of each command: ids, optional ids, and others.
macro_rules! borrowed {
    ($($name:ident { $($id:ident)* } { $($optional:ident)* } { $($other:ident)* })*) => {
        impl RouterCommand {
            /// The command borrowed, if it is a frequent one.
            #[inline]
            pub(crate) fn frequent(&self) -> Option<FrequentCommand<'_>> {
                Some(match self {
                    $(Self::$name { $($id,)* $($optional,)* $($other),* } => FrequentCommand::$name {
                        $($id,)*
                        $($optional: $optional.as_deref(),)*
                        $($other: *$other,)*
                    },)*
                    _ => return None,
                })
            }
        }

        impl From<FrequentCommand<'_>> for RouterCommand {
            fn from(command: FrequentCommand<'_>) -> Self {
                match command {
                    $(FrequentCommand::$name { $($id,)* $($optional,)* $($other),* } => Self::$name {
                        $($id: $id.to_owned(),)*
                        $($optional: $optional.map(str::to_owned),)*
                        $($other,)*
                    },)*
                }
            }
        }
    };
}

borrowed! {
    RenewLease { service_id } {} {}
    CommitSourceOffset { source_id } {} { partition offset rewind }
    AdvanceWatermark { source_id } {} { partition position event_time }
    CommitGroupOffset { group_id source_id } { service_id } { partition offset generation rewind }
    CommitPartitionOffset { group_id source_id } {} { partition offset }
}

impl<'a> FrequentCommand<'a> {
    /// Appends the same protobuf message as for a [`RouterCommand`].
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let mut message = FieldWriter(out);
        match *self {
            Self::RenewLease { service_id } => message.message(RENEW_LEASE, |fields| {
                fields.text(1, service_id);
            }),
            Self::CommitSourceOffset { source_id, partition, offset, rewind } => {
                message.message(COMMIT_SOURCE_OFFSET, |fields| {
                    fields.text(1, source_id).number(2, partition.into());
                    fields.number(3, offset).number(4, rewind.into());
                })
            }
            Self::AdvanceWatermark { source_id, partition, position, event_time } => {
                message.message(ADVANCE_WATERMARK, |fields| {
                    fields.text(1, source_id).number(2, partition.into());
                    fields.number(3, position);
                    if let Some(time) = event_time {
                        fields.message(4, |fields| time.write(fields));
                    }
                })
            }
            Self::CommitGroupOffset { group_id, source_id, partition, offset, service_id, generation, rewind } => {
                message.message(COMMIT_GROUP_OFFSET, |fields| {
                    fields.text(1, group_id).text(2, source_id);
                    fields.number(3, partition.into()).number(4, offset);
                    fields.given_text(5, service_id);
                    fields.given_number(6, generation).number(7, rewind.into());
                })
            }
            Self::CommitPartitionOffset { group_id, source_id, partition, offset } => {
                message.message(COMMIT_PARTITION_OFFSET, |fields| {
                    fields.text(1, group_id).text(2, source_id);
                    fields.number(3, partition.into()).number(4, offset);
                })
            }
        };
    }

    /// Decodes a message as [`write`](Self::write) encodes it; prost decodes all others.
    pub(crate) fn read(message: &'a [u8]) -> Option<Self> {
        let mut message = FieldReader(message);
        let read = if let Some(mut fields) = message.message(COMMIT_GROUP_OFFSET)? {
            let command = Self::CommitGroupOffset {
                group_id: fields.text(1)?,
                source_id: fields.text(2)?,
                partition: fields.number(3)? as u32,
                offset: fields.number(4)?,
                service_id: fields.given_text(5)?,
                generation: fields.given_number(6)?,
                rewind: fields.number(7)? != 0,
            };
            fields.end(command)
        } else if let Some(mut fields) = message.message(COMMIT_SOURCE_OFFSET)? {
            let command = Self::CommitSourceOffset {
                source_id: fields.text(1)?,
                partition: fields.number(2)? as u32,
                offset: fields.number(3)?,
                rewind: fields.number(4)? != 0,
            };
            fields.end(command)
        } else if let Some(mut fields) = message.message(ADVANCE_WATERMARK)? {
            let command = Self::AdvanceWatermark {
                source_id: fields.text(1)?,
                partition: fields.number(2)? as u32,
                position: fields.number(3)?,
                event_time: match fields.message(4)? {
                    Some(time) => Some(EventTime::read(time)?),
                    None => None,
                },
            };
            fields.end(command)
        } else if let Some(mut fields) = message.message(COMMIT_PARTITION_OFFSET)? {
            let command = Self::CommitPartitionOffset {
                group_id: fields.text(1)?,
                source_id: fields.text(2)?,
                partition: fields.number(3)? as u32,
                offset: fields.number(4)?,
            };
            fields.end(command)
        } else if let Some(mut fields) = message.message(RENEW_LEASE)? {
            let service_id = fields.text(1)?;
            fields.end(Self::RenewLease { service_id })
        } else {
            None
        };

        message.end(read?)
    }
}

impl EventTime {
    /// Writes its fields. Protobuf extends negative numbers to 64 bits.
    #[inline]
    pub(in crate::router) fn write(self, fields: &mut FieldWriter<'_>) {
        fields.number(1, self.seconds as u64);
        fields.number(2, i64::from(self.nanos) as u64);
    }

    fn read(mut fields: FieldReader<'_>) -> Option<Self> {
        let time = Self { seconds: fields.number(1)? as i64, nanos: fields.number(2)? as i32 };
        fields.end(time)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto;

    const NUMBERS: [u64; 7] = [0, 1, 127, 128, 1 << 35, 1 << 63, u64::MAX];

    /// Each kind, with every field present and absent, short and long.
    fn commands() -> Vec<RouterCommand> {
        let ids = ["s", "é/%", &"a".repeat(117), &"b".repeat(300)].map(ToOwned::to_owned);
        let time = |seconds, nanos| Some(EventTime { seconds, nanos });
        let times = [None, time(0, 0), time(1_700_000_000, 999_999_999), time(-1, 0)];

        let mut all = Vec::new();
        for (nth, id) in ids.iter().cycle().take(28).enumerate() {
            let (number, partition) = (NUMBERS[nth % NUMBERS.len()], nth as u32 / 2);
            all.push(RouterCommand::RenewLease { service_id: id.clone() });
            all.push(RouterCommand::CommitSourceOffset {
                source_id: id.clone(),
                partition,
                offset: number,
                rewind: nth % 3 == 0,
            });
            all.push(RouterCommand::AdvanceWatermark {
                source_id: id.clone(),
                partition,
                position: number,
                event_time: times[nth / 2 % times.len()],
            });
            all.push(RouterCommand::CommitPartitionOffset {
                group_id: "g".to_owned(),
                source_id: id.clone(),
                partition,
                offset: number,
            });
            all.push(RouterCommand::CommitGroupOffset {
                group_id: "g".to_owned(),
                source_id: id.clone(),
                partition,
                offset: number,
                service_id: (nth % 2 == 0).then(|| id.clone()),
                generation: (nth % 2 == 0).then_some(number),
                rewind: nth % 3 == 0,
            });
        }
        all
    }

    #[test]
    fn frequent_commands_are_encoded_as_by_prost_and_decoded_again() {
        for command in commands() {
            let frequent = command.frequent().expect("it is one");
            let mut written = Vec::new();
            frequent.write(&mut written);
            let prosts = proto::RouterCommand::from(command.clone()).encode_to_vec();
            assert_eq!(written, prosts, "{command:?}");
            assert_eq!(FrequentCommand::read(&written), Some(frequent));
        }
    }

    #[test]
    fn damaged_frequent_commands_are_decoded_as_by_prost_or_left_to_it() {
        let mut read_here = 0;
        for command in commands() {
            let message = proto::RouterCommand::from(command).encode_to_vec();
            let places = message.len().min(40);
            for (at, bit) in (0..places).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
                let mut damaged = message.clone();
                damaged[at] ^= 1 << bit;
                for bytes in [&damaged[..], &damaged[..at], &[&damaged[..], &message].concat()] {
                    let Some(read) = FrequentCommand::read(bytes) else {
                        continue;
                    };

                    read_here += 1;
                    let prosts = proto::RouterCommand::decode(bytes).expect("prost reads it");
                    let prosts = RouterCommand::try_from(prosts).expect("a command");
                    assert_eq!(prosts.frequent(), Some(read));
                }
            }
        }

        assert!(read_here > 1000, "{read_here}");
    }
}
