//! The processor time of each thread of conveyor-raft's nodes, as Linux counts it.

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

/// By thread id.
pub(crate) struct Threads(HashMap<String, Duration>);

impl Threads {
    pub(crate) fn now() -> Self {
        Self::ending_in("")
    }

    /// Only the threads whose names end like this.
    pub(crate) fn ending_in(end: &str) -> Self {
        let used = |task: fs::DirEntry| {
            let read = |file| fs::read_to_string(task.path().join(file)).ok();
            read("comm").filter(|name| name.starts_with("raft-") && name.trim_end().ends_with(end))?;
            let nanos = read("schedstat")?.split(' ').next()?.parse().ok()?;
            let id = task.file_name().into_string().ok()?;
            Some((id, Duration::from_nanos(nanos)))
        };
        let tasks = fs::read_dir("/proc/self/task").expect("the list of threads");
        Self(tasks.flatten().filter_map(used).collect())
    }

    #[allow(dead_code, reason = "benches/peers does not use it")]
    pub(crate) fn total(&self) -> Duration {
        self.0.values().sum()
    }

    /// The most time that one thread has used since. That thread limits a machine with cores to spare.
    pub(crate) fn busiest_since(&self) -> Duration {
        let used = |(id, time)| time - self.0.get(&id).copied().unwrap_or_default();
        let all = Self::now().0.into_iter().map(used);
        all.max().unwrap_or_default()
    }
}
