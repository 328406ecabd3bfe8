//! The setting for compression between nodes. Module `wire` has the format.

use serde::{Deserialize, Serialize};

/// How a node compresses the entries, forwarded commands and snapshots that it sends. Members may differ in this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum PeerCompression {
    /// Entries go from the log to the network without a copy.
    #[default]
    None,
    /// LZ4, for peers whose release can unpack it. What does not shrink is sent as it is.
    Lz4,
}
