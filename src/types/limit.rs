//! The limits at which a node refuses work.

macro_rules! limits {
    ($($name:ident, $retry_after_ms:literal, $text:literal;)*) => {
        /// The limit that an overloaded node has reached. gRPC sends the variant's name as `Overloaded.budget`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
        #[non_exhaustive]
        pub enum Limit { $(#[doc = $text] #[error($text)] $name,)* }

        impl Limit {
            /// How long a refused caller should wait. For `ApplyTime` and `Quota` this is the least.
            pub(crate) const fn retry_after_ms(self) -> u64 {
                match self { $(Self::$name => $retry_after_ms,)* }
            }
        }
    };
}

limits! {
    Queue, 20, "too many proposals are queued";
    Uncommitted, 40, "the leader has too many uncommitted bytes";
    StalledDisk, 60, "the leader's disk has stalled";
    Shortage, 80, "the leader's log is out of file descriptors or memory";
    Disk, 100, "the leader's disk is full";
    Store, 120, "the leader's store cannot write, for example because its disk is full";
    Sessions, 1000, "too many open sessions";
    ApplyTime, 50, "the leader cannot apply this command before its deadline";
    Forwards, 10, "too many proposals are on their way to the leader";
    MemberChange, 1000, "the leader's disk has no room for a change of members";
    Reads, 10, "too many reads are waiting";
    Calls, 500, "too many calls are in progress";
    WaitingCalls, 1000, "too many calls are waiting";
    LargeRequests, 500, "the large requests in progress exceed edge.request_budget_bytes";
    ProposalStreams, 1000, "too many open proposal streams";
    Watches, 1000, "too many open watches";
    StateTransfers, 1000, "too many clients are receiving the whole state";
    SlowReader, 1000, "the client does not read its stream, and its buffer is full";
    ClusterStatus, 1000, "too many concurrent requests for the cluster's status";
    Backups, 1000, "too many backups are in progress";
    Downloads, 1000, "too many backups are being downloaded";
    LongLists, 1000, "too many concurrent requests for long lists";
    Descriptions, 1000, "too many concurrent requests for descriptions";
    Quota, 1, "the caller has used up its quota at this service";
}
