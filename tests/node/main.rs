//! Nodes embedded in this process, with their log and their transport.

mod addresses;
#[cfg(feature = "testing")]
mod batches;
#[path = "../common/mod.rs"]
mod common;
mod compression;
#[cfg(feature = "testing")]
mod conformance;
mod dependencies;
#[cfg(feature = "testing")]
mod direct_writes;
mod disk;
mod driver;
mod followers;
#[cfg(feature = "grpc")]
mod forward;
mod founding;
mod full_disk;
mod history;
#[cfg(feature = "testing")]
mod in_memory;
mod leadership;
#[cfg(feature = "testing")]
mod leases;
mod lifecycle;
#[cfg(feature = "testing")]
mod members;
mod metrics;
#[cfg(feature = "testing")]
mod mistakes;
#[cfg(feature = "testing")]
mod overload;
mod panics;
#[cfg(all(feature = "cli", feature = "testing"))]
mod peers;
#[cfg(all(feature = "grpc", feature = "testing"))]
mod probes;
#[cfg(feature = "testing")]
mod reads;
mod real_time_lock;
#[cfg(feature = "testing")]
mod recipes;
mod repair;
#[cfg(feature = "testing")]
mod sessions;
mod snapshots;
#[cfg(feature = "testing")]
mod sqlite;
#[cfg(feature = "testing")]
mod stored_values;
#[cfg(feature = "testing")]
mod stores;
#[cfg(feature = "testing")]
mod test_cluster;
mod threads;
#[cfg(feature = "testing")]
mod toy_store;
#[cfg(feature = "grpc")]
mod traces;
#[cfg(all(feature = "grpc", feature = "testing"))]
mod type_changes;
#[cfg(all(feature = "backup", feature = "testing"))]
mod upgrades;
