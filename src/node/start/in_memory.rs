//! The nodes of a test cluster: their log is in memory, their network is in the process, and they can be killed.

use std::sync::atomic::Ordering;

use super::builder::NodeBuilder;
use super::launch::{Attached, Starting, start_on};
use crate::config::{Cluster, limits};
use crate::network::InProcessHub;
use crate::node::handle::RaftNode;
use crate::node::untyped::replica::AnyReplica;
use crate::quic::TransportOptions;
use crate::types::ReplicaId;
use crate::wal::{LogOptions, Memory, MemoryDisk};

impl NodeBuilder {
    /// As [`start`](Self::start), with the log on `disk` and the peers behind `hub`.
    pub(crate) fn start_in_memory(
        self,
        replica: AnyReplica,
        cluster: Cluster,
        disk: MemoryDisk,
        hub: InProcessHub,
    ) -> Starting {
        let open = move |sink, _: &LogOptions| Ok(Memory::new(&disk, sink));
        let attach = move |options: TransportOptions, sink| {
            let me = ReplicaId::new(options.credentials.node(), options.incarnation);
            Ok(Attached {
                network: hub.attach(me, options.facts, sink),
                listening: options.listen,
                transport: None,
                hub: Some(hub),
            })
        };

        let smallest = LogOptions {
            segment_bytes: if self.options.large_commands { limits::TWO_LARGE_FRAMES as u64 } else { 8 << 20 },
            ..LogOptions::default()
        };
        Box::pin(start_on(self.log(smallest).allow_stopped_replay(true).options, replica, cluster, open, attach))
    }
}

impl<S> RaftNode<S> {
    /// Makes the node stop at its next turn, without the steps of a clean shutdown.
    pub(crate) fn kill(&self) {
        self.context().killed.store(true, Ordering::Relaxed);
        self.context().inbox.request_turn();
    }

    /// Whether the node has closed its log and its store.
    pub(crate) fn has_stopped(&self) -> bool {
        *self.context().stopped.borrow()
    }
}
