//! The links and loads of the published table.

use std::fmt;

#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) round_trip_ms: u64,
    /// Lost packets in a million, in each direction.
    pub(crate) lost_ppm: u64,
    pub(crate) clients: usize,
    /// The commands that a client sends together.
    pub(crate) batch: usize,
    /// Bytes of a command.
    pub(crate) bytes: usize,
    pub(crate) nodes: u8,
    /// Whether conveyor-raft's clients call a follower. Those of openraft always call its leader.
    pub(crate) at_follower: bool,
}

pub(crate) const CASES: [Case; 7] = [
    case(1, 0, 1024, 128),
    case(1, 0, 1024, 1 << 10),
    case(1, 0, 256, 16 << 10),
    Case { nodes: 5, ..case(1, 0, 1024, 1 << 10) },
    DISTANT,
    case(30, 100, 1024, 1 << 10),
    case(30, 1000, 1024, 1 << 10),
];

/// Between regions, without loss.
pub(crate) const DISTANT: Case = case(30, 0, 1024, 1 << 10);

pub(crate) const fn case(round_trip_ms: u64, lost_ppm: u64, clients: usize, bytes: usize) -> Case {
    Case { round_trip_ms, lost_ppm, clients, batch: 1, bytes, nodes: 3, at_follower: false }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.round_trip_ms;
        let lost = self.lost_ppm as f64 / 1e4;
        write!(f, "{ms} ms, {lost} % lost, {} x {} B", self.clients, self.bytes)?;
        if self.batch > 1 {
            write!(f, ", batches of {}", self.batch)?;
        }
        if self.at_follower {
            write!(f, ", at a follower")?;
        }
        match self.nodes {
            3 => Ok(()),
            nodes => write!(f, ", {nodes} nodes"),
        }
    }
}
