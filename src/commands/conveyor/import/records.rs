//! What is imported: how it is compared, and the commands that write it.

use std::collections::BTreeMap;
use std::fmt;

use prost::Message;

use crate::proto::conveyor_etl::checkpoint::GetCheckpointResponse;
use crate::proto::conveyor_etl::router::PipelineConfig;
use crate::router::{EventTime, RouterCommand};

/// Records by their names, which [`Display`](fmt::Display) gives.
pub(super) type Records = BTreeMap<String, Record>;

#[derive(Clone)]
pub(super) enum Record {
    /// The offset of a source, or of a group that reads it.
    Offset {
        group: Option<String>,
        source: String,
        partition: u32,
        offset: u64,
    },
    Watermark {
        source: String,
        partition: u32,
        position: u64,
        event_time: Option<EventTime>,
    },
    Checkpoint {
        service: String,
        saved: GetCheckpointResponse,
    },
    Pipeline(PipelineConfig),
}

/// How the new cluster's record stands to the old one's.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Compared {
    Missing,
    Behind,
    Equal,
    Ahead,
    /// Checkpoints and pipelines have no order that both clusters share.
    Different,
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Offset { group, source, partition, .. } => {
                write!(f, "offset of {source:?}, partition {partition}")?;
                group.iter().try_for_each(|group| write!(f, ", group {group:?}"))
            }
            Self::Watermark { source, partition, .. } => write!(f, "watermark of {source:?}, partition {partition}"),
            Self::Checkpoint { service, .. } => write!(f, "checkpoint of {service:?}"),
            Self::Pipeline(config) => write!(f, "pipeline {:?}", config.id),
        }
    }
}

impl Record {
    /// The position and event time of the kinds that only rise.
    pub(super) fn progress(&self) -> Option<(u64, Option<EventTime>)> {
        match *self {
            Self::Offset { offset, .. } => Some((offset, None)),
            Self::Watermark { position, event_time, .. } => Some((position, event_time)),
            _ => None,
        }
    }

    pub(super) fn group(&self) -> Option<&String> {
        match self {
            Self::Offset { group, .. } => group.as_ref(),
            _ => None,
        }
    }

    pub(super) fn compare(&self, new: Option<&Self>) -> Compared {
        match (self, new) {
            (_, None) => Compared::Missing,
            // Not by offsets: the old cluster returns any one partition of each source.
            (Self::Checkpoint { saved: old, .. }, Some(Self::Checkpoint { saved: new, .. }))
                if old.checkpoint_id != new.checkpoint_id || old.data != new.data =>
            {
                Compared::Different
            }
            (Self::Pipeline(old), Some(Self::Pipeline(new))) if old != new => Compared::Different,
            (_, Some(new)) if new.progress() < self.progress() => Compared::Behind,
            (_, Some(new)) if new.progress() > self.progress() => Compared::Ahead,
            _ => Compared::Equal,
        }
    }

    pub(super) fn commands(&self, exists: bool) -> Vec<RouterCommand> {
        vec![match self.clone() {
            Self::Offset { group, source: source_id, partition, offset } => match group {
                None => RouterCommand::CommitSourceOffset { source_id, partition, offset, rewind: false },
                Some(group_id) => RouterCommand::CommitGroupOffset {
                    group_id,
                    source_id,
                    partition,
                    offset,
                    service_id: None,
                    generation: None,
                    rewind: false,
                },
            },
            Self::Watermark { source: source_id, partition, position, event_time } => {
                RouterCommand::AdvanceWatermark { source_id, partition, position, event_time }
            }
            Self::Checkpoint { service, saved } => {
                let offsets = saved.source_offsets.into_iter();
                RouterCommand::SaveServiceCheckpoint {
                    service_id: service,
                    checkpoint_id: saved.checkpoint_id,
                    data: saved.data,
                    source_offsets: offsets.map(|(id, partitions)| (id, partitions.offsets)).collect(),
                }
            }
            Self::Pipeline(config) => return pipeline_commands(config, exists),
        }]
    }
}

/// As `RouterAdmin` stores a pipeline: whether it is enabled is not part of its bytes.
fn pipeline_commands(mut pipeline: PipelineConfig, exists: bool) -> Vec<RouterCommand> {
    let switch = RouterCommand::switch_pipeline(pipeline.id.clone(), std::mem::take(&mut pipeline.enabled));
    let config = pipeline.encode_to_vec();
    let pipeline_id = pipeline.id;
    let name = pipeline.name;
    let write = if exists {
        RouterCommand::UpdatePipeline { pipeline_id, config, expected_version: None }
    } else {
        RouterCommand::CreatePipeline { pipeline_id, name, config }
    };
    vec![write, switch]
}
