//! The QUIC transport: links between nodes, certificates, bad peers and bad networks.

#[cfg(feature = "grpc")]
mod allocations;
mod certs;
#[path = "../common/mod.rs"]
mod common;
mod distant;
mod extensions;
mod floods;
mod forward;
#[path = "../common/heap.rs"]
mod heap;
mod identity;
mod link;
mod lossy;
mod malformed;
mod memnet;
mod metrics;
mod outages;
mod peers;
mod reconnects;
mod reload;
mod restart;
mod rotation;
mod secret;
mod slow_links;
mod snapshots;
mod support;
mod threads;
