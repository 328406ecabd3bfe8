//! The processor time of each thread of conveyor-raft's nodes.

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) struct Threads(HashMap<PathBuf, Duration>);

impl Threads {
    pub(crate) fn now() -> Self {
        let used = |task: PathBuf| {
            let read = |file| fs::read_to_string(task.join(file)).ok();
            read("comm").filter(|name| name.starts_with("raft-"))?;
            let nanos = read("schedstat")?.split(' ').next()?.parse().ok()?;
            Some((task, Duration::from_nanos(nanos)))
        };
        let tasks = fs::read_dir("/proc/self/task").expect("the list of threads");
        Self(tasks.flatten().filter_map(|it| used(it.path())).collect())
    }

    /// The most time that one thread has used since. That is the leader's transport, which limits a larger machine.
    pub(crate) fn busiest_since(&self) -> Duration {
        let used = |(task, time)| time - self.0.get(&task).copied().unwrap_or_default();
        Self::now()
            .0
            .into_iter()
            .map(used)
            .max()
            .unwrap_or_default()
    }
}
