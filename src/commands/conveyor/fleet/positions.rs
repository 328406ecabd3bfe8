//! The records from which a pipeline resumes: their JSON form, and the commands that set and delete them.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::changes::Change;
use crate::commands::output;
use crate::proto::state_record::Record;
use crate::router::{EventTime, RouterCommand};
use crate::server::failure::{Context, Failure};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Kind {
    /// The next record that a source reads from a partition
    Offset,
    /// The position and event time that a partition of a source has reached
    Watermark,
    /// The state that a service saved last
    Checkpoint,
}

/// Kind, id of the source or service, and partition.
pub(super) type Key = (Kind, String, Option<u32>);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(super) enum Position {
    Offset(Offset),
    Watermark {
        source: String,
        partition: u32,
        position: u64,
        event_time: Option<EventTime>,
    },
    Checkpoint {
        service: String,
        checkpoint_id: String,
        /// Only for display: a restored checkpoint gets the time of the restore.
        #[serde(default)]
        created_at: String,
        data_base64: String,
        #[serde(default)]
        offsets: Vec<Offset>,
    },
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Offset {
    pub(super) source: String,
    pub(super) partition: u32,
    pub(super) offset: u64,
}

impl Position {
    /// `None` for the other records of the state.
    pub(super) fn of(record: Record) -> Option<Self> {
        Some(match record {
            Record::SourceOffset(committed) => Self::Offset(Offset {
                source: committed.source_id,
                partition: committed.partition,
                offset: committed.offset,
            }),
            Record::Watermark(watermark) => Self::Watermark {
                source: watermark.source_id,
                partition: watermark.partition,
                position: watermark.position,
                event_time: watermark.event_time.map(|time| EventTime { seconds: time.seconds, nanos: time.nanos }),
            },
            Record::Checkpoint(checkpoint) => {
                let offsets = checkpoint.source_offsets.iter().flat_map(|(source, all)| {
                    all.offsets.iter().map(|(&partition, &offset)| Offset { source: source.clone(), partition, offset })
                });
                Self::Checkpoint {
                    offsets: offsets.collect(),
                    service: checkpoint.service_id,
                    checkpoint_id: checkpoint.checkpoint_id,
                    created_at: output::time(checkpoint.created_at_ms),
                    data_base64: STANDARD.encode(checkpoint.data),
                }
            }
            _ => return None,
        })
    }

    pub(super) fn key(&self) -> Key {
        match self {
            Self::Offset(offset) => (Kind::Offset, offset.source.clone(), Some(offset.partition)),
            Self::Watermark { source, partition, .. } => (Kind::Watermark, source.clone(), Some(*partition)),
            Self::Checkpoint { service, .. } => (Kind::Checkpoint, service.clone(), None),
        }
    }

    /// The offset, or the position of a watermark.
    pub(super) fn number(&self) -> Option<u64> {
        match self {
            Self::Offset(committed) => Some(committed.offset),
            Self::Watermark { position, .. } => Some(*position),
            Self::Checkpoint { .. } => None,
        }
    }

    /// The value as text, and the time that belongs to it, if any.
    pub(super) fn shown(&self) -> (String, Option<String>) {
        match self {
            Self::Offset(committed) => (committed.offset.to_string(), None),
            Self::Watermark { position, event_time, .. } => (position.to_string(), event_time.map(time)),
            Self::Checkpoint { checkpoint_id, created_at, .. } => (checkpoint_id.clone(), Some(created_at.clone())),
        }
    }

    /// The value in the report of a change.
    pub(super) fn value(&self) -> String {
        match (self, self.shown()) {
            (Self::Watermark { .. }, (position, Some(time))) => format!("{position} ({time})"),
            (_, (value, _)) => value,
        }
    }

    /// The command that gives the record this value, whether it is lower or higher.
    pub(super) fn set(self) -> Result<RouterCommand, Failure> {
        Ok(match self {
            Self::Offset(committed) => RouterCommand::CommitSourceOffset {
                source_id: committed.source,
                partition: committed.partition,
                offset: committed.offset,
                rewind: true,
            },
            Self::Watermark { source, partition, position, event_time } => {
                RouterCommand::ResetWatermark { source_id: source, partition, position, event_time }
            }
            Self::Checkpoint { service, checkpoint_id, data_base64, offsets, .. } => {
                let mut source_offsets = BTreeMap::<_, BTreeMap<_, _>>::new();
                for committed in offsets {
                    source_offsets.entry(committed.source).or_default().insert(committed.partition, committed.offset);
                }
                let data = STANDARD.decode(data_base64);
                RouterCommand::SaveServiceCheckpoint {
                    data: data.context(format!("data_base64 of the checkpoint of {service}"))?,
                    service_id: service,
                    checkpoint_id,
                    source_offsets,
                }
            }
        })
    }
}

/// The command that deletes a record.
pub(super) fn delete((kind, id, partition): Key) -> RouterCommand {
    match kind {
        Kind::Offset => RouterCommand::DeleteSourceOffsets { source_id: id, partition },
        Kind::Watermark => RouterCommand::DeleteWatermarks { source_id: id, partition },
        Kind::Checkpoint => RouterCommand::DeleteServiceCheckpoint { service_id: id },
    }
}

/// The report that a record is deleted.
pub(super) fn change((kind, id, partition): &Key) -> Change {
    let kind = match kind {
        Kind::Offset => "offset",
        Kind::Watermark => "watermark",
        Kind::Checkpoint => "checkpoint",
    };
    Change { partition: *partition, ..Change::new(kind, id, "deleted") }
}

/// RFC 3339, unless the time is beyond its years.
fn time(EventTime { seconds, nanos }: EventTime) -> String {
    let time = jiff::Timestamp::new(seconds, nanos);
    time.map_or_else(|_| format!("{seconds}.{nanos:09} s"), |time| time.to_string())
}

/// Parses an RFC 3339 time.
pub(super) fn event_time(text: &str) -> Result<EventTime, String> {
    let time = text.parse::<jiff::Timestamp>();
    let time = time.map_err(|_| "expected a time with its zone, such as 2026-03-01T12:00:00Z")?;
    // Before the epoch, jiff's fraction is negative.
    let seconds = time.as_second();
    let nanos = time.subsec_nanosecond();
    Ok(EventTime { seconds: seconds - i64::from(nanos < 0), nanos: nanos.rem_euclid(1_000_000_000) })
}

#[cfg(test)]
#[test]
fn event_times_are_shown_as_they_were_given() {
    for text in ["2026-03-01T12:00:00Z", "1969-12-31T23:59:58.25Z"] {
        let parsed = event_time(text).expect("a time");
        assert!(parsed.nanos >= 0);
        assert_eq!(time(parsed), text);
    }
    assert!(event_time("2026-03-01 12:00").is_err());
}
