//! How much more memory this process can take, by the files of Linux.

use std::path::Path;

/// For each version of cgroups: the controller, its mount, the files of limit and usage, and the prefix of statistics.
const CGROUPS: [[&str; 5]; 2] = [
    ["", "/sys/fs/cgroup", "memory.max", "memory.current", ""],
    ["memory", "/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"],
];

/// The memory of this process, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Memory {
    /// The least that the machine, the cgroups and the process's limits leave.
    pub(crate) free: u64,
    /// What the process uses without mapped files. No state is larger.
    pub(crate) heap: u64,
}

impl Memory {
    /// Returns `None` on a system that does not tell.
    pub(crate) fn now() -> Option<Self> {
        Self::from_files(|path| std::fs::read_to_string(path).unwrap_or_default())
    }

    fn from_files(read: impl Fn(&Path) -> String) -> Option<Self> {
        let [machine, status, limits, groups] =
            ["meminfo", "self/status", "self/limits", "self/cgroup"].map(|name| read(&Path::new("/proc").join(name)));

        let mut free = number(&machine, "MemAvailable:")? << 10;
        for (limit, used) in [("Max address space", "VmSize:"), ("Max data size", "VmData:")] {
            if let (Some(limit), Some(used)) = (number(&limits, limit), number(&status, used)) {
                free = free.min(limit.saturating_sub(used << 10));
            }
        }

        for [controller, mount, limit, usage, prefix] in CGROUPS {
            let separator = format!(":{controller}:/");
            let own = groups.lines().find_map(|line| line.split_once(&separator));
            let room = |group: &Path| {
                let file = |name| read(&Path::new(mount).join(group).join(name));
                let limit = number(&file(limit), "")?;
                let usage = number(&file(usage), "")?;
                // The kernel gives cached pages back, and the log has many.
                let stat = file("memory.stat");
                let cached = ["active_file", "inactive_file"].map(|list| number(&stat, &format!("{prefix}{list}")));
                Some(limit.saturating_sub(usage.saturating_sub(cached.iter().flatten().sum())))
            };
            free = Path::new(own.unwrap_or_default().1).ancestors().filter_map(room).fold(free, u64::min);
        }

        let heap = number(&status, "RssAnon:").or_else(|| number(&status, "VmRSS:"))? << 10;
        Some(Self { free, heap })
    }
}

/// The number after `key` at the start of a line.
fn number(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
#[test]
fn the_tightest_limit_counts_and_cached_pages_are_free() {
    let free = |more: &[(&str, &str)]| {
        let always = [
            ("/proc/meminfo", "MemFree: 1 kB\nMemAvailable:  9 kB"),
            ("/proc/self/status", "VmSize:\t2 kB\nRssAnon:\t1 kB"),
            ("/proc/self/cgroup", "4:memory:/outside\n0::/pod/app"),
        ];
        let read = |path: &Path| {
            let file = always.iter().chain(more).find(|file| Path::new(file.0) == path);
            file.map_or("", |file| file.1).to_owned()
        };
        Memory::from_files(read).expect("known").free
    };

    assert_eq!(free(&[]), 9 << 10);
    assert_eq!(free(&[("/proc/self/limits", "Max address space  2050  unlimited")]), 2);

    let second = [
        ("/sys/fs/cgroup/pod/app/memory.max", "max"),
        ("/sys/fs/cgroup/pod/memory.max", "1000"),
        ("/sys/fs/cgroup/pod/memory.current", "900"),
        ("/sys/fs/cgroup/pod/memory.stat", "inactive_file 20\nactive_file 3"),
    ];
    assert_eq!(free(&second), 123);

    let first = [
        ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "500"),
        ("/sys/fs/cgroup/memory/memory.usage_in_bytes", "450"),
    ];
    assert_eq!(free(&first), 50);

    assert_eq!(Memory::from_files(|_| String::new()), None);
}
