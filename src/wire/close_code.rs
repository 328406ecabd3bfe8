//! Application close codes: why a connection was closed, and when to dial again.

use std::time::Duration;

macro_rules! codes {
    ($($name:ident = $code:literal, $text:literal;)*) => {
        /// Why a connection is closed. The numbers are those on the wire.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u8)]
        pub(crate) enum CloseCode {
            $($name = $code,)*
        }

        impl CloseCode {
            /// The code with this number, if this version knows it.
            pub(crate) fn from_number(number: u64) -> Option<Self> {
                match number {
                    $($code => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// The name, sent as the reason phrase and printed in logs.
            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }

            #[cfg(test)]
            pub(crate) const ALL: &'static [Self] = &[$(Self::$name,)*];
        }
    };
}

codes! {
    Shutdown = 0x00, "shutdown";
    Replaced = 0x01, "replaced";
    Rotating = 0x02, "rotating";
    Stalled = 0x03, "stalled";
    Overloaded = 0x04, "overloaded";
    HelloTimeout = 0x05, "hello timeout";
    BadHello = 0x10, "bad hello";
    NoCommonVersion = 0x11, "no common version";
    FeatureLevel = 0x12, "feature level too low";
    WrongCluster = 0x13, "wrong cluster or genesis";
    WrongDestination = 0x14, "wrong destination";
    HelloMismatch = 0x15, "hello differs from certificate";
    Role = 0x16, "role not allowed";
    RolledBack = 0x17, "rolled back";
    Removed = 0x18, "removed";
    SecondIncarnation = 0x1a, "second live incarnation";
    Revoked = 0x1b, "revoked";
    Malformed = 0x20, "malformed";
    TooLarge = 0x21, "too large";
    UnknownKind = 0x22, "unknown kind";
    WrongStream = 0x23, "kind not of this class";
    Reserved = 0x24, "reserved not zero";
    OutOfOrder = 0x25, "seq or epoch out of order";
    EntryChecksum = 0x26, "entry checksum";
}

/// When a dialer tries again after the connection was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Redial {
    /// The dialer retries at once, and then after a jittered backoff of 20 ms to 2 s.
    Backoff,
    /// After a fixed delay, with a warning: an operator has to act.
    Slow(Duration),
    /// After a delay that doubles to a minute: this node sent a malformed frame.
    Long,
}

/// The delay after a refusal that an operator has to resolve.
pub(crate) const SLOW_RETRY: Duration = Duration::from_secs(30);

/// The delay while another incarnation of this node is connected.
pub(crate) const SECOND_LIFE_RETRY: Duration = Duration::from_secs(5);

impl CloseCode {
    pub(crate) const fn number(self) -> u8 {
        self as u8
    }

    pub(crate) const fn redial(self) -> Redial {
        match self {
            Self::Shutdown
            | Self::Replaced
            | Self::Rotating
            | Self::Stalled
            | Self::Overloaded
            | Self::HelloTimeout => Redial::Backoff,
            Self::BadHello
            | Self::NoCommonVersion
            | Self::FeatureLevel
            | Self::WrongCluster
            | Self::WrongDestination
            | Self::HelloMismatch
            | Self::Role
            | Self::RolledBack
            | Self::Removed
            | Self::Revoked => Redial::Slow(SLOW_RETRY),
            // The other one may be dead but not timed out yet.
            Self::SecondIncarnation => Redial::Slow(SECOND_LIFE_RETRY),
            Self::Malformed
            | Self::TooLarge
            | Self::UnknownKind
            | Self::WrongStream
            | Self::Reserved
            | Self::OutOfOrder
            | Self::EntryChecksum => Redial::Long,
        }
    }

    /// Advice for the operator of the node that receives the code.
    pub(crate) const fn advice(self) -> &'static str {
        match self {
            Self::Shutdown | Self::Replaced | Self::Rotating => "nothing to do",
            Self::Stalled | Self::Overloaded | Self::HelloTimeout => "check the load and the network of both nodes",
            Self::FeatureLevel => {
                "run versions of conveyor-raft on both nodes that can talk to each other; at feature level 4, \
                 both need the setting `large_commands`; a node whose rise the cluster has not committed can be \
                 replaced instead"
            }
            Self::BadHello | Self::NoCommonVersion => {
                "run versions of conveyor-raft on both nodes that can talk to each other"
            }
            Self::WrongCluster => {
                "compare the cluster ids (certs/cluster.toml, or [peers] cluster and cluster_id) and the history of \
                 both data directories; one of them belongs to another cluster"
            }
            Self::WrongDestination => {
                "the peer is not the member that this node expects, most likely because the peer's data directory is \
                 empty or another one. Unless it was replaced already, mount or restore its old directory, or else \
                 `replace` the peer. If its directory is in order, check the peer addresses"
            }
            Self::HelloMismatch => "give the node the certificate that was issued for its id",
            Self::Role => "use the node's peer certificate (node-<id>/peer.pem)",
            Self::RolledBack => "the data directory is an old copy: delete it and use replace for this node",
            Self::Removed => "this node was removed from the cluster: delete its directory",
            Self::SecondIncarnation => {
                "two data directories have run with one node id: stop the copy. If it has stopped and the refusals go \
                 on, `replace` the node that is refused"
            }
            Self::Revoked => "issue a new certificate for this node",
            Self::Malformed
            | Self::TooLarge
            | Self::UnknownKind
            | Self::WrongStream
            | Self::Reserved
            | Self::OutOfOrder => "compare the versions of both nodes and report this as a bug",
            Self::EntryChecksum => "the sender's log or memory may be damaged: check its disk and memory",
        }
    }
}
