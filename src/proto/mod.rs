//! The protobuf messages of the client API; with the features `client` and `grpc` also its clients and servers.
//!
//! The program prints them as JSON by `serde`, except commands: see `router::json`.
//!
//! Two names also exist elsewhere in the crate. [`Certainty`] belongs to gRPC calls, and [`crate::Certainty`] to an
//! embedded node. [`Role`] says whether a node leads or follows, whereas `grpc::Role` says what a caller may do, and
//! [`quic::Role`](crate::quic::Role) whom a certificate names.
//!
//! The code is generated from `proto/` and committed. After a change there, run
//! `UPDATE_PROTO=1 cargo test --no-default-features --test proto_generated`.

#[rustfmt::skip]
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::too_many_lines)]
#[path = "conveyor.raft.v1.rs"]
mod generated;

#[cfg(feature = "conveyor")]
pub mod conveyor_etl;
pub(crate) mod fields;
#[cfg(feature = "client")]
mod reads;

pub use generated::*;
#[cfg(feature = "client")]
pub use reads::{ListAnswer, ListRequest, ReadAnswer, ReadRequest};

/// The method of `Router` that client and server encode without prost.
#[cfg(all(feature = "client", feature = "router"))]
pub(crate) const PROPOSE_STREAM: &str = "/conveyor.raft.v1.Router/ProposeStream";

/// Marks a JSON string whose rest is Base64.
pub(crate) const BASE64_PREFIX: &str = "base64:";

/// Bytes in JSON: as they are if they are UTF-8, else as Base64 behind [`BASE64_PREFIX`].
pub(crate) fn bytes_as_text<S: serde::Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    use base64::Engine as _;
    match str::from_utf8(bytes) {
        Ok(text) if !text.starts_with(BASE64_PREFIX) => serializer.serialize_str(text),
        _ => {
            let encoded = base64::engine::general_purpose::STANDARD.encode(bytes);
            serializer.serialize_str(&format!("{BASE64_PREFIX}{encoded}"))
        }
    }
}

/// A certainty in JSON.
fn certainty_as_word<S: serde::Serializer>(certainty: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    let word = match Certainty::try_from(*certainty) {
        Ok(Certainty::NotApplied) => "not applied",
        Ok(Certainty::NoEffect) => "no effect",
        Ok(Certainty::Applied) => "applied",
        Ok(Certainty::Unknown | Certainty::Unspecified) | Err(_) => "unknown",
    };
    serializer.serialize_str(word)
}

/// A role in JSON.
fn role_as_word<S: serde::Serializer>(role: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(Role::try_from(*role).unwrap_or_default().word())
}

/// A standing in JSON.
fn standing_as_word<S: serde::Serializer>(standing: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    let standing = Standing::try_from(*standing).unwrap_or_default();
    serializer.serialize_str(standing.word())
}

/// The state of a connection in JSON.
fn link_state_as_word<S: serde::Serializer>(state: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    let state = LinkState::try_from(*state).unwrap_or_default();
    serializer.serialize_str(state.word())
}

impl Role {
    /// The role's name in the output of the program.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Unspecified => "unknown",
        }
    }
}

impl LinkState {
    /// The state's name in the output of the program.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Down => "down",
            Self::Dialling => "dialling",
            Self::Hello => "hello",
            Self::Up => "up",
            Self::Unspecified => "unknown",
        }
    }
}

impl Standing {
    /// The standing's name in the output of the program.
    pub fn word(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Joining => "joining",
            Self::Waiting => "waiting",
            Self::Unspecified => "unknown",
        }
    }
}

/// The compiled descriptors of all protos but `machine.proto`, `streams.proto` and `fleet.proto`, for reflection.
#[cfg(feature = "grpc")]
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("descriptors.bin");

/// The compiled descriptors of `machine.proto` and `streams.proto`.
#[cfg(feature = "grpc")]
pub(crate) const MACHINE_DESCRIPTOR_SET: &[u8] = include_bytes!("machine.bin");

/// The compiled descriptor of `fleet.proto`.
#[cfg(feature = "conveyor")]
pub const FLEET_DESCRIPTOR_SET: &[u8] = include_bytes!("fleet.bin");
