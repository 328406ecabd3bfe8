//! What the clients propose.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// The example day, as lines of JSON.
pub(crate) static DAY: &[u8] = include_bytes!("../../examples/conveyor-day.ndjson");

/// Commands that are proposed in turn, over and over.
pub(crate) struct Commands {
    all: Vec<Bytes>,
    taken: AtomicUsize,
}

impl Commands {
    /// Successive pieces of the example day, which compress as real records do.
    pub(crate) fn of(bytes: usize) -> Self {
        DAY.chunks_exact(bytes).map(Bytes::from_static).collect()
    }

    pub(crate) fn next(&self) -> Bytes {
        self.all[self.taken.fetch_add(1, Ordering::Relaxed) % self.all.len()].clone()
    }

    /// The next `count` commands. They are taken at once, so that the clients do not contend for each.
    #[allow(dead_code, reason = "only benches/peers uses it")]
    pub(crate) fn next_batch(&self, count: usize) -> impl Iterator<Item = Bytes> {
        let first = self.taken.fetch_add(count, Ordering::Relaxed) % self.all.len();
        self.all[first..].iter().chain(self.all.iter().cycle()).take(count).cloned()
    }
}

impl FromIterator<Bytes> for Commands {
    fn from_iter<I: IntoIterator<Item = Bytes>>(commands: I) -> Self {
        Self { all: commands.into_iter().collect(), taken: AtomicUsize::new(0) }
    }
}
