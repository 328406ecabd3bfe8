//! The digest: the sum, modulo 2^128, of a hash of every record of the state.
//!
//! A change subtracts the hash of the old record and adds that of the new one. Leases, offsets and
//! watermarks change often, so each is a record of its own whose value is hashed behind the hash of its
//! key, which can be kept. The hash is XXH3 with 128 bits: it finds replicas that diverged, and does not
//! resist deliberate collisions.

use std::collections::BTreeMap;

use prost::Message;
use xxhash_rust::xxh3::xxh3_128;

use super::state::{Clock, Coordination, GroupKey, Placed, PoolMember};
use super::{
    Assignment, EventTime, GroupState, Lease, Offset, PipelineState, Rejection, RouterState, ServiceCheckpoint,
    ServiceState, SidecarState, Watermark,
};
use crate::proto;
use crate::proto::fields::FieldWriter;

impl RouterState {
    /// 128 bits that are equal for equal states.
    pub fn digest(&self) -> u128 {
        let clock = RecordHasher::default().clock(&self.clock);
        self.records.wrapping_add(clock)
    }

    /// Replaces a record's hash in the digest; 0 stands for no record.
    pub(super) fn exchange(&mut self, gone: u128, new: u128) {
        self.records = self.records.wrapping_sub(gone).wrapping_add(new);
    }

    /// The sum over all records, computed from scratch.
    pub(super) fn hash_records(&self) -> u128 {
        let mut sum = 0_u128;
        let hasher = &mut RecordHasher::default();
        let mut add = |hash: u128| sum = sum.wrapping_add(hash);

        for service in self.services.values() {
            add(hasher.service(service));
        }
        for sidecar in self.sidecars.values() {
            add(hasher.sidecar(sidecar));
            for assignment in sidecar.assignments.values() {
                add(hasher.assignment(&sidecar.sidecar_id, assignment));
            }
        }
        for (name, sidecars) in &self.service_locations {
            for sidecar in sidecars.keys() {
                add(hasher.location(name, sidecar));
            }
        }

        for pipeline in self.pipelines.values() {
            add(hasher.pipeline(pipeline));
        }
        for group in self.groups.values() {
            add(hasher.group(group));
            for (member, partitions) in &group.members {
                add(hasher.member(&group.group_id, member, partitions));
            }
        }

        for (key, value) in self.checkpoints.source_offsets.iter() {
            let key = hasher.source_offset(&key.source_id, key.partition);
            add(key.offset(*value));
        }
        for (key, value) in self.checkpoints.watermarks.iter() {
            let key = hasher.watermark(&key.source_id, key.partition);
            add(key.watermark(value));
        }
        for (key, value) in self.checkpoints.group_offsets.iter() {
            let key = GroupKey(&key.group_id, &key.source_id, key.partition);
            add(hasher.group_offset(&key).offset(*value));
        }
        for checkpoint in self.checkpoints.service_checkpoints.values() {
            add(hasher.checkpoint(checkpoint));
        }

        self.coordination.hash_records(hasher, add);
        sum
    }
}

impl Coordination {
    fn hash_records(&self, hasher: &mut RecordHasher, mut add: impl FnMut(u128)) {
        if self.uses_level2 {
            add(hasher.level2());
        }
        if self.uses_level3 {
            add(hasher.level3());
        }

        for (pipeline, placed) in &self.placements {
            add(hasher.placement(pipeline, placed));
        }
        for (pool, members) in &self.pools {
            for (sidecar, member) in members {
                add(hasher.pool_member(pool, sidecar, member));
            }
        }
        for (sidecar, delivery) in &self.deliveries {
            add(hasher.delivery_term(sidecar, delivery.term));
            for (pipeline, heartbeats) in &delivery.pipelines {
                add(hasher.delivery(sidecar, pipeline, *heartbeats));
            }
        }
        for sidecar in self.draining.keys() {
            add(hasher.draining(sidecar));
        }

        for (group, partitions) in &self.revocations {
            add(hasher.revocations(group, partitions));
        }
        for (service, name) in &self.checkpoint_names {
            add(hasher.checkpoint_name(service, name));
        }
        for (service, namespace) in &self.checkpoint_namespaces {
            add(hasher.checkpoint_namespace(service, namespace));
        }
        for (address, sidecar) in &self.endpoint_holders {
            add(hasher.endpoint_holder(address, sidecar));
        }
        for (bucket, generation) in &self.retired {
            add(hasher.retired(*bucket, *generation));
        }
    }
}

/// Kinds of records; the numbers are part of the digest.
#[derive(Clone, Copy)]
#[repr(u8)]
enum Section {
    Service = 1,
    ServiceLease = 2,
    Pipeline = 3,
    SourceOffset = 4,
    Watermark = 5,
    Checkpoint = 6,
    GroupOffset = 7,
    Group = 8,
    Member = 9,
    Sidecar = 10,
    SidecarLease = 11,
    Assignment = 12,
    Location = 13,
    Clock = 14,
    Rejection = 15,
    Level2 = 16,
    Placement = 17,
    PoolMember = 18,
    DeliveryTerm = 19,
    Delivery = 20,
    Draining = 21,
    Revocations = 22,
    CheckpointName = 23,
    Retired = 24,
    Level3 = 25,
    CheckpointNamespace = 26,
    EndpointHolder = 27,
}

/// Hashes a record's canonical bytes: its section, then its fields; integers little-endian, texts behind
/// their length.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordHasher(Vec<u8>);

impl RecordHasher {
    fn start(&mut self, section: Section) -> &mut Self {
        self.0.clear();
        self.0.push(section as u8);
        self
    }

    fn int(&mut self, number: u64) -> &mut Self {
        self.ints([number])
    }

    fn ints<const N: usize>(&mut self, numbers: [u64; N]) -> &mut Self {
        let bytes = numbers.map(u64::to_le_bytes);
        self.0.extend_from_slice(bytes.as_flattened());
        self
    }

    fn text(&mut self, text: &str) -> &mut Self {
        self.int(text.len() as u64);
        self.0.extend_from_slice(text.as_bytes());
        self
    }

    fn hash(&self) -> u128 {
        xxh3_128(&self.0)
    }

    fn key(&self) -> KeyDigest {
        KeyDigest(self.hash())
    }

    pub(crate) fn service_lease(&mut self, id: &str) -> KeyDigest {
        self.start(Section::ServiceLease).text(id).key()
    }

    pub(crate) fn sidecar_lease(&mut self, id: &str) -> KeyDigest {
        self.start(Section::SidecarLease).text(id).key()
    }

    pub(crate) fn source_offset(&mut self, source: &str, partition: u32) -> KeyDigest {
        self.start(Section::SourceOffset).text(source);
        self.int(partition.into()).key()
    }

    pub(crate) fn group_offset(&mut self, key: &GroupKey<'_>) -> KeyDigest {
        let &GroupKey(group, source, partition) = key;
        self.start(Section::GroupOffset).text(group).text(source);
        self.int(partition.into()).key()
    }

    pub(crate) fn watermark(&mut self, source: &str, partition: u32) -> KeyDigest {
        self.start(Section::Watermark).text(source);
        self.int(partition.into()).key()
    }

    pub(crate) fn group(&mut self, group: &GroupState) -> u128 {
        self.start(Section::Group);
        self.text(&group.group_id).text(&group.stage_id);
        self.int(group.generation).int(group.assigned_generation);
        self.int(group.revision).hash()
    }

    pub(crate) fn member(&mut self, group: &str, service: &str, partitions: &[u32]) -> u128 {
        self.start(Section::Member).text(group).text(service);
        for &partition in partitions {
            self.int(partition.into());
        }
        self.hash()
    }

    pub(crate) fn location(&mut self, name: &str, sidecar: &str) -> u128 {
        self.start(Section::Location);
        self.text(name).text(sidecar).hash()
    }

    /// A record that changes rarely, by its protobuf form.
    fn record(&mut self, section: Section, id: &str, message: &impl Message) -> u128 {
        self.start(section).text(id);
        // One form for each value: fields in the order of their numbers, maps in key order.
        message.encode_raw(&mut self.0);
        self.hash()
    }

    pub(crate) fn service(&mut self, service: &ServiceState) -> u128 {
        let id = &service.service_id;
        self.start(Section::Service).text(id);
        service.write_fields(&mut FieldWriter(&mut self.0));
        let record = self.hash();
        record.wrapping_add(self.service_lease(id).lease(&service.lease))
    }

    pub(crate) fn sidecar(&mut self, sidecar: &SidecarState) -> u128 {
        let id = &sidecar.sidecar_id;
        let record = self.record(Section::Sidecar, id, &proto::SidecarRecord::from(sidecar));
        let lease = self.sidecar_lease(id);
        record.wrapping_add(lease.sidecar_lease(&sidecar.lease, sidecar.timestamp))
    }

    pub(crate) fn assignment(&mut self, sidecar: &str, assignment: &Assignment) -> u128 {
        let record = proto::PipelineAssignment::from(assignment);
        self.record(Section::Assignment, sidecar, &record)
    }

    pub(crate) fn pipeline(&mut self, pipeline: &PipelineState) -> u128 {
        let record = proto::PipelineRecord::from(pipeline);
        self.record(Section::Pipeline, &pipeline.pipeline_id, &record)
    }

    pub(crate) fn checkpoint(&mut self, checkpoint: &ServiceCheckpoint) -> u128 {
        let record = proto::CheckpointRecord::from(checkpoint);
        self.record(Section::Checkpoint, &checkpoint.service_id, &record)
    }

    /// A rejection: its index, rule and number. Its message may differ between releases.
    pub(crate) fn rejection(&mut self, index: u64, rejection: &Rejection) -> u128 {
        self.start(Section::Rejection).int(index);
        self.text(rejection.reason());
        self.int(rejection.current().unwrap_or(u64::MAX)).hash()
    }

    pub(crate) fn clock(&mut self, clock: &Clock) -> u128 {
        self.start(Section::Clock).int(clock.index).int(clock.term);
        self.int(clock.time_us).int(clock.leaderless_us);
        self.int(clock.rejections);
        self.0.extend_from_slice(&clock.rejection_digest.to_le_bytes());
        self.hash()
    }
}

/// The records of feature levels 2 and 3.
impl RecordHasher {
    pub(crate) fn level2(&mut self) -> u128 {
        self.start(Section::Level2).hash()
    }

    pub(crate) fn level3(&mut self) -> u128 {
        self.start(Section::Level3).hash()
    }

    pub(crate) fn placement(&mut self, pipeline: &str, placed: &Placed) -> u128 {
        self.start(Section::Placement).text(pipeline).int(placed.revision);
        proto::Placement::from(&placed.placement).encode_raw(&mut self.0);
        self.hash()
    }

    pub(crate) fn pool_member(&mut self, pool: &str, sidecar: &str, member: &PoolMember) -> u128 {
        self.start(Section::PoolMember).text(pool).text(sidecar);
        for endpoint in member.local_endpoints.iter() {
            self.text(endpoint);
        }
        self.int(member.slot.into()).hash()
    }

    pub(crate) fn delivery_term(&mut self, sidecar: &str, term: u64) -> u128 {
        self.start(Section::DeliveryTerm).text(sidecar).int(term).hash()
    }

    pub(crate) fn delivery(&mut self, sidecar: &str, pipeline: &str, heartbeats: u8) -> u128 {
        self.start(Section::Delivery).text(sidecar).text(pipeline);
        self.int(heartbeats.into()).hash()
    }

    pub(crate) fn draining(&mut self, sidecar: &str) -> u128 {
        self.start(Section::Draining).text(sidecar).hash()
    }

    pub(crate) fn revocations(&mut self, group: &str, partitions: &BTreeMap<u32, u64>) -> u128 {
        self.start(Section::Revocations).text(group);
        for (&partition, &since_us) in partitions {
            self.ints([partition.into(), since_us]);
        }
        self.hash()
    }

    pub(crate) fn checkpoint_name(&mut self, service: &str, name: &str) -> u128 {
        self.start(Section::CheckpointName).text(service).text(name).hash()
    }

    pub(crate) fn checkpoint_namespace(&mut self, service: &str, namespace: &str) -> u128 {
        self.start(Section::CheckpointNamespace).text(service).text(namespace).hash()
    }

    pub(crate) fn endpoint_holder(&mut self, address: &str, sidecar: &str) -> u128 {
        self.start(Section::EndpointHolder);
        self.text(address).text(sidecar).hash()
    }

    pub(crate) fn retired(&mut self, bucket: u32, generation: u64) -> u128 {
        self.start(Section::Retired).ints([bucket.into(), generation]).hash()
    }
}

/// The hash of the key of a record that changes often. Each method gives the record's hash for a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyDigest(u128);

impl KeyDigest {
    #[inline]
    fn value<const N: usize>(self, numbers: [u64; N]) -> u128 {
        const KEY: usize = size_of::<u128>();
        let mut bytes = [0; KEY + 5 * size_of::<u64>()];
        let numbers = numbers.map(u64::to_le_bytes);
        let numbers = numbers.as_flattened();
        bytes[..KEY].copy_from_slice(&self.0.to_le_bytes());
        bytes[KEY..KEY + numbers.len()].copy_from_slice(numbers);
        xxh3_128(&bytes[..KEY + numbers.len()])
    }

    #[inline]
    pub(crate) fn offset(self, value: Offset) -> u128 {
        self.value([value.offset, value.revision])
    }

    #[inline]
    pub(crate) fn watermark(self, value: &Watermark) -> u128 {
        let time = value.event_time;
        let EventTime { seconds, nanos } = time.unwrap_or_default();
        self.value([value.position, time.is_some().into(), seconds as u64, nanos as u64, value.revision])
    }

    #[inline]
    pub(crate) fn lease(self, lease: &Lease) -> u128 {
        let length = lease.lease_ms.into();
        self.value([length, lease.last_heartbeat_ms, lease.renewed_us])
    }

    /// A sidecar's lease, with the timestamp of its last heartbeat.
    pub(crate) fn sidecar_lease(self, lease: &Lease, timestamp: u64) -> u128 {
        let length = lease.lease_ms.into();
        self.value([length, lease.last_heartbeat_ms, lease.renewed_us, timestamp])
    }
}
