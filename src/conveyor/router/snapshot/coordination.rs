//! The coordination records in protobuf.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::proto::Level2Record;
use crate::proto::level2_record::{self as proto, Record};
use crate::router::messages::{FromProto, ToProto};
use crate::router::state::{Coordination, Delivery, Placed, PoolMember};
use crate::router::{Id, OrderedMap, Placement};

/// All coordination records, in the order in which a snapshot has them.
pub(super) fn records(coordination: &Coordination) -> Vec<Level2Record> {
    let placements = coordination.placements.iter().map(|(pipeline, placed)| {
        Record::Placed(proto::Placed {
            pipeline_id: pipeline.into(),
            placement: Some(placed.placement.to_proto()),
            revision: placed.revision,
        })
    });
    let members = coordination.pools.iter().flat_map(|(pool, members)| {
        members.iter().map(move |(sidecar, member)| {
            Record::PoolMember(proto::PoolMember {
                pool_id: pool.into(),
                sidecar_id: sidecar.into(),
                slot: member.slot,
                local_endpoints: member.local_endpoints.iter().map(Into::into).collect(),
            })
        })
    });

    let draining = coordination.draining.keys().map(|id| Record::Draining(id.into()));
    let revocations = coordination.revocations.iter().map(|(group, partitions)| {
        Record::Revocations(proto::Revocations { group_id: group.into(), partitions: BTreeMap::clone(partitions) })
    });
    let names = coordination.checkpoint_names.iter().map(|(service, name)| {
        Record::CheckpointName(proto::CheckpointName { service_id: service.into(), service_name: name.into() })
    });
    let namespaces = coordination.checkpoint_namespaces.iter().map(|(service, namespace)| {
        Record::CheckpointNamespace(proto::CheckpointNamespace {
            service_id: service.into(),
            namespace: namespace.into(),
        })
    });
    let retired = coordination
        .retired
        .iter()
        .map(|(&bucket, &generation)| Record::RetiredGeneration(proto::RetiredGeneration { bucket, generation }));
    let holders = coordination.endpoint_holders.iter().map(|(address, sidecar)| {
        Record::EndpointHolder(proto::EndpointHolder { address: address.into(), sidecar_id: sidecar.into() })
    });

    let all = placements.chain(members).chain(deliveries(coordination));
    let all = all.chain(draining).chain(revocations).chain(names);
    let record = |record| Level2Record { record: Some(record) };
    all.chain(retired).chain(namespaces).chain(holders).map(record).collect()
}

/// Sidecars with equal deliveries share a record, or a snapshot would grow with sidecars times pipelines.
fn deliveries(coordination: &Coordination) -> impl Iterator<Item = Record> {
    let mut alike = BTreeMap::<_, Vec<String>>::new();
    for (sidecar, delivery) in &coordination.deliveries {
        let key = (delivery.term, Vec::from_iter(&delivery.pipelines));
        alike.entry(key).or_default().push(sidecar.into());
    }
    alike.into_iter().map(|((term, pipelines), sidecars)| {
        let pipelines = pipelines.into_iter();
        Record::Deliveries(proto::Deliveries {
            sidecars,
            term,
            pipelines: pipelines.map(|(id, heartbeats)| (id.into(), u32::from(*heartbeats))).collect(),
        })
    })
}

/// Adds a record. The digest of the snapshot shows whether all of them are right.
pub(super) fn add(coordination: &mut Coordination, message: Level2Record) -> Result<(), String> {
    let unknown = "a record of a kind that this release does not know";
    match message.record.ok_or(unknown)? {
        Record::Placed(record) => {
            let placed = Arc::new(Placed {
                placement: Placement::from_proto(record.placement.unwrap_or_default())?,
                revision: record.revision,
            });
            coordination.placements.insert(record.pipeline_id.into(), placed);
        }
        Record::PoolMember(record) => {
            let member = PoolMember {
                slot: record.slot,
                local_endpoints: record.local_endpoints.into_iter().map(Id::from).collect(),
            };
            let mut pool = coordination.pools.remove(&*record.pool_id).unwrap_or_default();
            pool.insert(record.sidecar_id.into(), member);
            coordination.pools.insert(record.pool_id.into(), pool);
        }
        Record::Deliveries(record) => {
            let pipelines = record.pipelines.into_iter().map(|(id, count)| (Id::from(id), count as u8));
            let delivery = Delivery { term: record.term, pipelines: OrderedMap::from_iter(pipelines) };
            for sidecar in record.sidecars {
                coordination.deliveries.insert(sidecar.into(), delivery.clone());
            }
        }
        Record::Draining(sidecar) => drop(coordination.draining.insert(sidecar.into(), ())),
        Record::Revocations(record) => {
            let partitions = Arc::new(record.partitions);
            coordination.revocations.insert(record.group_id.into(), partitions);
        }
        Record::CheckpointName(record) => {
            let service = record.service_id.into();
            let name = record.service_name.into();
            coordination.checkpoint_names.insert(service, name);
        }
        Record::CheckpointNamespace(record) => {
            let service = record.service_id.into();
            let namespace = record.namespace.into();
            coordination.checkpoint_namespaces.insert(service, namespace);
        }
        Record::EndpointHolder(record) => {
            let address = record.address.into();
            let sidecar = record.sidecar_id.into();
            coordination.endpoint_holders.insert(address, sidecar);
        }
        Record::RetiredGeneration(record) => {
            coordination.retired.insert(record.bucket, record.generation);
        }
    }
    Ok(())
}
