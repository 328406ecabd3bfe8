//! Records as watchers get them: each without what has a key of its own.

use prost::Message;

use super::StateKey;
use crate::proto;
use crate::proto::fields::FieldWriter;
use crate::proto::watched_value::Value;
use crate::router::{
    Assignment, GroupPartition, GroupState, Id, Offset, PipelineState, ServiceCheckpoint, ServiceState, SidecarState,
    SourcePartition, Watermark,
};

/// A record that can be watched.
pub(crate) trait WatchedRecord {
    fn key(&self) -> StateKey<'_>;

    /// Appends its value, a `conveyor.raft.v1.WatchedValue`.
    fn write(&self, out: &mut Vec<u8>);
}

fn write(value: Value, out: &mut Vec<u8>) {
    let value = Some(value);
    proto::WatchedValue { value }.encode_raw(out);
}

impl WatchedRecord for ServiceState {
    fn key(&self) -> StateKey<'_> {
        StateKey::Service((&*self.service_id).into())
    }

    fn write(&self, out: &mut Vec<u8>) {
        FieldWriter(out).message(SERVICE, |record| {
            self.write_fields(record);
            record.message(11, |lease| proto::Lease::from(self.lease).encode_raw(lease.0));
        });
    }
}

impl WatchedRecord for PipelineState {
    fn key(&self) -> StateKey<'_> {
        StateKey::Pipeline((&*self.pipeline_id).into())
    }

    fn write(&self, out: &mut Vec<u8>) {
        write(Value::Pipeline(self.into()), out);
    }
}

/// Watchers get a sidecar without its assignments and their revision.
impl WatchedRecord for SidecarState {
    fn key(&self) -> StateKey<'_> {
        StateKey::Sidecar((&*self.sidecar_id).into())
    }

    fn write(&self, out: &mut Vec<u8>) {
        let record = proto::SidecarRecord {
            assignments_revision: 0,
            timestamp: self.timestamp,
            lease: Some(self.lease.into()),
            ..self.into()
        };
        write(Value::Sidecar(record), out);
    }
}

/// An assignment of a sidecar.
impl WatchedRecord for (&Id, &Assignment) {
    fn key(&self) -> StateKey<'_> {
        StateKey::Assignment((&**self.0).into(), (&*self.1.pipeline_id).into())
    }

    fn write(&self, out: &mut Vec<u8>) {
        let record = proto::AssignmentRecord { sidecar_id: self.0.into(), assignment: Some(self.1.into()) };
        write(Value::Assignment(record), out);
    }
}

/// A service name, and a sidecar that offers it.
impl WatchedRecord for (&Id, &Id) {
    fn key(&self) -> StateKey<'_> {
        StateKey::Location((&**self.0).into(), (&**self.1).into())
    }

    fn write(&self, out: &mut Vec<u8>) {
        let record = proto::LocationRecord { service_name: self.0.into(), sidecar_id: self.1.into() };
        write(Value::Location(record), out);
    }
}

impl WatchedRecord for GroupState {
    fn key(&self) -> StateKey<'_> {
        StateKey::Group((&*self.group_id).into())
    }

    fn write(&self, out: &mut Vec<u8>) {
        write(Value::Group(self.into()), out);
    }
}

impl WatchedRecord for ServiceCheckpoint {
    fn key(&self) -> StateKey<'_> {
        StateKey::Checkpoint((&*self.service_id).into())
    }

    fn write(&self, out: &mut Vec<u8>) {
        write(Value::Checkpoint(self.into()), out);
    }
}

/// Tags of `WatchedValue`.
const SERVICE: u32 = 1;
const SOURCE_OFFSET: u32 = 3;
const WATERMARK: u32 = 4;
const GROUP_OFFSET: u32 = 6;

impl WatchedRecord for (&SourcePartition, &Offset) {
    fn key(&self) -> StateKey<'_> {
        StateKey::SourceOffset((&*self.0.source_id).into(), self.0.partition)
    }

    fn write(&self, out: &mut Vec<u8>) {
        let (key, value) = self;
        FieldWriter(out).message(SOURCE_OFFSET, |record| {
            record.text(1, &key.source_id).number(2, key.partition.into());
            record.number(3, value.offset).number(4, value.revision);
        });
    }
}

impl WatchedRecord for (&SourcePartition, &Watermark) {
    fn key(&self) -> StateKey<'_> {
        StateKey::Watermark((&*self.0.source_id).into(), self.0.partition)
    }

    fn write(&self, out: &mut Vec<u8>) {
        let (key, value) = self;
        FieldWriter(out).message(WATERMARK, |record| {
            record.text(1, &key.source_id).number(2, key.partition.into());
            record.number(3, value.position);
            if let Some(time) = value.event_time {
                record.message(4, |fields| time.write(fields));
            }
            record.number(5, value.revision);
        });
    }
}

impl WatchedRecord for (&GroupPartition, &Offset) {
    fn key(&self) -> StateKey<'_> {
        let key = self.0;
        let group = &*key.group_id;
        let source = &*key.source_id;
        StateKey::GroupOffset(group.into(), source.into(), key.partition)
    }

    fn write(&self, out: &mut Vec<u8>) {
        let (key, value) = self;
        FieldWriter(out).message(GROUP_OFFSET, |record| {
            record.text(1, &key.group_id).text(2, &key.source_id);
            record.number(3, key.partition.into());
            record.number(4, value.offset).number(5, value.revision);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::{EventTime, Health, Lease};

    const NUMBERS: [u64; 6] = [0, 1, 127, 128, 1 << 32, u64::MAX];

    fn ids() -> [String; 5] {
        ["", "s", "é/%", &"a".repeat(117), &"b".repeat(300)].map(ToOwned::to_owned)
    }

    fn same(record: impl WatchedRecord, value: Value) {
        let (mut ours, mut prosts) = (vec![7], vec![7]);
        record.write(&mut ours);
        write(value.clone(), &mut prosts);
        assert_eq!(ours, prosts, "{value:?}");
    }

    #[test]
    fn flat_records_are_written_as_prost_writes_them() {
        for source_id in ids() {
            for (offset, revision) in NUMBERS.into_iter().zip(NUMBERS.into_iter().rev()) {
                let (partition, value) = (offset as u32, Offset { offset, revision });
                let key = SourcePartition { source_id: source_id.as_str().into(), partition };
                let record = proto::OffsetRecord { source_id: source_id.clone(), partition, offset, revision };
                same((&key, &value), Value::SourceOffset(record));

                let key = GroupPartition { group_id: "g".into(), source_id: key.source_id, partition };
                let record = proto::GroupOffsetRecord {
                    group_id: "g".into(),
                    source_id: source_id.clone(),
                    partition,
                    offset,
                    revision,
                };
                same((&key, &value), Value::GroupOffset(record));
            }
        }
    }

    #[test]
    fn services_are_written_as_prost_writes_them() {
        let ids = ids();
        for nth in 0..30 {
            let (text, number) = (|at: usize| &*ids[(nth + at) % 5], NUMBERS[nth % 6]);
            let labels = (0..nth % 4).map(|at| (text(at).into(), text(at + nth / 5).into()));
            let service = ServiceState {
                service_id: text(0).into(),
                service_type: text(1).into(),
                endpoint: text(2).into(),
                service_name: text(3).into(),
                labels: std::sync::Arc::new(labels.collect()),
                group_id: (nth % 2 == 0).then(|| text(4).into()),
                sidecar_id: (nth % 3 == 0).then(|| text(2).into()),
                health: [Health::Healthy, Health::Unknown][nth % 2],
                registered_at_ms: number,
                revision: number / 2,
                lease: Lease { lease_ms: number as u32, last_heartbeat_ms: number / 3, renewed_us: number / 4 },
            };
            let record = proto::ServiceRecord { lease: Some(service.lease.into()), ..(&service).into() };
            same(service, Value::Service(record));
        }
    }

    #[test]
    fn watermarks_are_written_as_prost_writes_them() {
        let time = |seconds, nanos| Some(EventTime { seconds, nanos });
        let times = [None, time(0, 0), time(1_700_000_000, 999_999_999), time(i64::MIN, -1)];
        for (source_id, event_time) in ids().into_iter().zip(times.into_iter().cycle()) {
            for position in NUMBERS {
                let value = Watermark { position, event_time, revision: position / 2 };
                let record = proto::WatermarkRecord {
                    source_id: source_id.clone(),
                    partition: 3,
                    position,
                    event_time: event_time.map(Into::into),
                    revision: position / 2,
                };
                let key = SourcePartition { source_id: source_id.as_str().into(), partition: 3 };
                same((&key, &value), Value::Watermark(record));
            }
        }
    }
}
