//! The client edge: gRPC services of a node, with TLS.
//!
//! | service | calls | role |
//! |---|---|---|
//! | `conveyor.raft.v1.Router` | proposals (single, batch, stream), sessions | writer |
//! | | reads, lists, watches | reader |
//! | `conveyor.raft.v1.Machine` | in its place [for other state machines](EdgeBuilder::serve_machine): commands and queries as bytes | writer, reader |
//! | `conveyor.raft.v1.MachineCommands` | beside `Machine`: commands with a session or a version | writer |
//! | `conveyor.raft.v1.MachineStreams` | beside `Machine`: many commands or queries on one stream | writer, reader |
//! | | watches, if the host [serves them](EdgeBuilder::serve_watches) | reader |
//! | `conveyor.raft.v1.Cluster` | status, members | reader |
//! | | membership changes, leadership transfer, snapshots | operator |
//! | `conveyor.raft.v1.Upgrade` | finalising a held upgrade | operator |
//! | `conveyor.raft.v1.Backup` | backups of the state | operator |
//! | [`conveyor_etl.*`](crate::conveyor), `conveyor.raft.v1.Fleet` | the control plane of Conveyor's own programs | writer, backups operator |
//! | [your own](EdgeBuilder::add_service) | | your choice |
//! | `grpc.health.v1.Health` | liveness and readiness | none |
//! | `grpc.reflection.v1` | descriptions of the services, for grpcurl | reader |
//!
//! The role is part of the client certificate's URI, `conveyor-raft://CLUSTER/client/ROLE/NAME`. With a company's
//! certificates, a [table](EdgeBuilder::company_roles) gives it. A follower answers
//! proposals with the leader's endpoint, unless the request asks it to forward them.
//!
//! The feature `client` alone includes only what clients need.

mod call_failure;
mod connect;
#[cfg(feature = "grpc")]
pub(crate) mod deadline;
pub(crate) mod details;
pub(crate) mod founding;
#[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "servers use it"))]
pub(crate) mod frames;
#[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "servers use it"))]
mod identity;
#[cfg(feature = "grpc")]
pub(crate) mod intake;
#[cfg(feature = "grpc")]
mod options;
#[cfg(feature = "grpc")]
pub(crate) mod queries;
#[cfg(feature = "grpc")]
mod redaction;
#[cfg(feature = "grpc")]
mod refusal_size;
#[cfg(feature = "grpc")]
pub(crate) mod serve;
#[cfg(feature = "grpc")]
pub(crate) mod server;
#[cfg(feature = "grpc")]
pub(crate) mod services;
#[cfg(feature = "grpc")]
pub(crate) mod status;
#[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "servers use it"))]
mod tls;

pub use connect::{ConnectError, connect};
pub(crate) use connect::{KEEPALIVE_INTERVAL, Stream, check, connect_with};
pub use details::{certainty, detail};
#[cfg(feature = "server")]
pub(crate) use identity::check_company_roles;
pub use identity::{ParseRoleError, Role};
#[cfg(feature = "grpc")]
pub use options::{EdgeError, EdgeLimits, EdgeOptions, EdgeSecurity};
#[cfg(feature = "grpc")]
pub use queries::typed_queries;
#[cfg(feature = "grpc")]
pub use serve::{Edge, EdgeBuilder};
#[cfg(feature = "grpc")]
pub use server::caller::Caller;
#[cfg(feature = "grpc")]
pub use server::listener::{EdgeAddress, EdgeListener, UnixSocket};
#[cfg(feature = "grpc")]
pub use services::backup::{BackupOptions, BackupServiceImpl};
#[cfg(feature = "grpc")]
pub use services::health::{HEALTH_REASON, Probe};
pub use tls::{EdgeFiles, EdgeIdentity, EdgeReload, EdgeTlsError, ExpectedServer};
/// tonic's error of a call and its code, so that a program needs no dependency on tonic to return or to read one.
pub use tonic::{Code, Status};

// The methods that client and server encode without prost.
pub(crate) const SUBMIT_STREAM: &str = "/conveyor.raft.v1.MachineStreams/Submit";
pub(crate) const RUN_STREAM: &str = "/conveyor.raft.v1.MachineStreams/SubmitRuns";
pub(crate) const READ_STREAM: &str = "/conveyor.raft.v1.MachineStreams/Read";
/// The most items in a message of a stream. With this many in flight, a node reads no further message.
pub(crate) const MAX_STREAM_ITEMS: usize = 4096;
/// The method for watches of any state machine but the router.
pub(crate) const WATCH_STREAM: &str = "/conveyor.raft.v1.MachineStreams/Watch";
/// The method for watches that begin behind a key. An older node would ignore a further field of [`WATCH_STREAM`].
pub(crate) const WATCH_AFTER_KEY: &str = "/conveyor.raft.v1.MachineStreams/WatchAfterKey";
/// The metadata by which a node says that it serves [`RUN_STREAM`].
pub(crate) const TAKES_RUNS: &str = "conveyor-raft-runs";
/// The metadata with the index that the first state of a watch should reflect. Only a node of 0.2.0 reads it, since its
/// watches begin with whatever it has applied.
pub(crate) const AT_LEAST_INDEX: &str = "conveyor-raft-at-least-index";
/// The metadata in which a typed client names the newest version of its state machine.
pub(crate) const PROGRAM_VERSION: &str = "conveyor-raft-program-version";
/// The metadata by which a client says that it has converted its commands or its query from JSON.
pub(crate) const FROM_JSON: &str = "conveyor-raft-from-json";
/// The metadata by which a unary query says that its client reads an answer with marks for `Some(None)`.
pub(crate) const READS_MARKS: &str = "conveyor-raft-reads-marks";
/// The metadata by which a call of `OpenSession` says that a full table may give up its session.
pub(crate) const POOLED: &str = "conveyor-raft-pooled";
