//! The messages of Conveyor's own control plane, with clients and servers.
//!
//! The code is generated from `proto/conveyor_etl`. After a change there, run
//! `UPDATE_PROTO=1 cargo test --test proto_generated`.

macro_rules! generated {
    ($($name:ident)*) => {$(
        #[rustfmt::skip]
        #[allow(missing_docs, unreachable_pub, clippy::all, clippy::too_many_lines)]
        pub mod $name;
    )*};
}

generated! { backup checkpoint common registry router sidecar }

/// Descriptors of these messages and services, for reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("descriptors.bin");
