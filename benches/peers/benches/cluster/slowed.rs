//! Gives each thread of conveyor-raft's nodes a tenth of a core, so that a small machine acts like one with many slow
//! cores. This needs root and the controller `cpu` of cgroup v1.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::threads::Threads;

const CONTROLLER: &str = "/sys/fs/cgroup/cpu";
const PERIOD_US: &str = "10000";
/// The least that the kernel takes.
const QUOTA_US: &str = "1000";

/// A control group for each thread. The threads are at full speed again when this is dropped.
pub(crate) struct Slowed(Vec<PathBuf>);

impl Slowed {
    /// Slows the threads that run now.
    pub(crate) fn start() -> Self {
        let mut slowed = Self(Vec::new());
        for thread in Threads::now().0.keys() {
            let advice = "this part needs root, and the controller `cpu` of cgroup v1";
            slowed.add(thread).expect(advice);
        }
        slowed
    }

    fn add(&mut self, thread: &str) -> io::Result<()> {
        let group = Path::new(CONTROLLER).join(format!("conveyor-bench-{thread}"));
        fs::create_dir(&group)?;
        self.0.push(group.clone());
        fs::write(group.join("cpu.cfs_period_us"), PERIOD_US)?;
        fs::write(group.join("cpu.cfs_quota_us"), QUOTA_US)?;
        fs::write(group.join("tasks"), thread)
    }
}

impl Drop for Slowed {
    fn drop(&mut self) {
        for group in &self.0 {
            let threads = fs::read_to_string(group.join("tasks")).unwrap_or_default();
            for thread in threads.lines() {
                // It may have ended meanwhile.
                let _ = fs::write(Path::new(CONTROLLER).join("tasks"), thread);
            }
            if let Err(error) = fs::remove_dir(group) {
                eprintln!("cannot remove {}: {error}", group.display());
            }
        }
    }
}
