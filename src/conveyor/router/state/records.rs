//! The records of the state in protobuf, for snapshots and for clients that read the whole state.

use prost::Message;

use super::{RouterState, ServiceState, SidecarState};
use crate::proto;
use crate::proto::state_record::Record as Proto;
use crate::router::messages::ToProto;

fn full_service(service: &ServiceState) -> Proto {
    Proto::Service(proto::ServiceRecord { lease: Some(service.lease.into()), ..service.into() })
}

/// Builds the record of a sidecar, with the assignments of the pipelines that `has` accepts.
fn full_sidecar(sidecar: &SidecarState, has: impl Fn(&str) -> bool) -> Proto {
    let assignments = sidecar.assignments.values().filter(|assignment| has(&assignment.pipeline_id));
    Proto::Sidecar(proto::SidecarRecord {
        assignments: assignments.map(|assignment| assignment.to_proto()).collect(),
        timestamp: sidecar.timestamp,
        lease: Some(sidecar.lease.into()),
        ..sidecar.into()
    })
}

/// Name, number of records, and the records.
type Section<'a> = (&'static str, usize, Box<dyn Iterator<Item = proto::StateRecord> + 'a>);

fn section<'a, T>(
    name: &'static str,
    records: impl ExactSizeIterator<Item = T> + 'a,
    to_proto: impl Fn(T) -> Proto + 'a,
) -> Section<'a> {
    let record = move |record| proto::StateRecord { record: Some(to_proto(record)) };
    (name, records.len(), Box::new(records.map(record)))
}

/// Records per section from which its size is estimated; fewer if they are large.
const SAMPLE: usize = 64;
const SAMPLE_BYTES: usize = 1 << 20;

impl RouterState {
    /// The state's records by section: name, number of records, and the records in key order. Clients that
    /// request the whole state get them.
    pub fn sections(&self) -> [(&'static str, usize, Box<dyn Iterator<Item = proto::StateRecord> + '_>); 8] {
        let checkpoints = &self.checkpoints;
        let offsets = &checkpoints.source_offsets;
        let watermarks = &checkpoints.watermarks;
        let group_offsets = &checkpoints.group_offsets;
        let newest = &checkpoints.service_checkpoints;
        [
            section("sidecars", self.sidecars.iter(), |(_, sidecar)| full_sidecar(sidecar, |_| true)),
            section("services", self.services.iter(), |(_, service)| full_service(service)),
            section("pipelines", self.pipelines.iter(), |(_, pipeline)| Proto::Pipeline(pipeline.to_proto())),
            section("groups", self.groups.iter(), |(_, group)| Proto::Group(group.as_ref().into())),
            section("source_offsets", offsets.iter(), |offset| Proto::SourceOffset(offset.into())),
            section("watermarks", watermarks.iter(), |watermark| Proto::Watermark(watermark.into())),
            section("group_offsets", group_offsets.iter(), |offset| Proto::GroupOffset(offset.into())),
            section("service_checkpoints", newest.iter(), |(_, checkpoint)| Proto::Checkpoint(checkpoint.to_proto())),
        ]
    }

    /// The sections as a snapshot holds them: without the tables that follow from placements.
    pub(in crate::router) fn stored_sections(&self) -> [Section<'_>; 8] {
        let mut sections = self.sections();
        let is_stored = |pipeline: &str| !self.coordination.placements.contains_key(pipeline);
        sections[0] = section("sidecars", self.sidecars.iter(), move |(_, sidecar)| full_sidecar(sidecar, is_stored));
        sections
    }

    /// An estimate of the records' size in a snapshot, bytes, in constant time: from the first records of each
    /// section, and exact for checkpoints.
    pub fn approximate_bytes(&self) -> u64 {
        let others = self.stored_sections().into_iter().filter(|(name, ..)| *name != "service_checkpoints");
        let estimates = others.map(|(_, count, records)| {
            let mut seen = 0;
            let mut bytes = 0;
            for record in records.take(SAMPLE) {
                seen += 1;
                bytes += record.encoded_len();
                if bytes > SAMPLE_BYTES {
                    break;
                }
            }
            (bytes * count / seen.max(1)) as u64
        });
        estimates.sum::<u64>() + self.checkpoint_bytes
    }
}
