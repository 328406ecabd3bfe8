//! Traits that a program may implement demand no more than they did.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::core::Message;
use conveyor_raft::network::{LocalFacts, PeerAddress, SendOutcome};
use conveyor_raft::wal::{Files, Lane, Mapping, Medium, Task};
use conveyor_raft::{NodeId, RaftNetwork};

struct Own;

impl RaftNetwork for Own {
    fn send(&mut self, _: NodeId, _: &Message, _: &[Bytes]) -> SendOutcome {
        unreachable!()
    }
    fn set_peers(&mut self, _: &[PeerAddress]) {}
    fn set_local(&mut self, _: &LocalFacts) {}
    fn want_bulk(&mut self, _: NodeId, _: bool) {}
    fn reopen(&mut self, _: NodeId) {}
}

impl Medium for Own {
    type Files = Self;
    fn files(&self) -> &Arc<Self> {
        unreachable!()
    }
    fn submit(&mut self, _: Lane, _: Duration, _: Task) {}
    fn stop(&mut self) {}
}

impl Files for Own {
    fn place(&self) -> String {
        unreachable!()
    }
    fn unit(&self) -> u32 {
        unreachable!()
    }
    fn boot_id(&self) -> Option<[u8; 16]> {
        unreachable!()
    }
    fn list(&self) -> io::Result<Vec<String>> {
        unreachable!()
    }
    fn size(&self, _: &str) -> io::Result<u64> {
        unreachable!()
    }
    fn read(&self, _: &str, _: u64, _: &mut [u8]) -> io::Result<()> {
        unreachable!()
    }
    fn write(&self, _: &str, _: u64, _: &[u8]) -> io::Result<()> {
        unreachable!()
    }
    fn sync(&self, _: &str) -> io::Result<()> {
        unreachable!()
    }
    fn allocate(&self, _: &str, _: u64) -> io::Result<()> {
        unreachable!()
    }
    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        unreachable!()
    }
    fn remove(&self, _: &str) -> io::Result<()> {
        unreachable!()
    }
    fn sync_dir(&self) -> io::Result<()> {
        unreachable!()
    }
    fn map(&self, _: &str) -> io::Result<Arc<Mapping>> {
        unreachable!()
    }
    fn write_map(&self, _: &str, _: &Mapping, _: Range<usize>) -> io::Result<()> {
        unreachable!()
    }
    fn sync_map(&self, _: &str, _: &Mapping, _: Range<usize>) -> io::Result<()> {
        unreachable!()
    }
    fn warm(&self, _: &Mapping, _: Range<usize>) -> io::Result<()> {
        unreachable!()
    }
}
