//! Finds the cores and the memory that this process may use, within the limits of its control group.

use std::fs;
use std::path::{Path, PathBuf};

/// The bit of `CAP_IPC_LOCK` in a set of capabilities.
const CAP_IPC_LOCK: u64 = 1 << 14;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    /// The cores that the CPU affinity and the control group's quota allow.
    pub cores: usize,
    /// The machine's memory, or the control group's limit if that is lower. Zero if `/proc/meminfo` is unreadable.
    pub memory_bytes: u64,
    /// The memory that is available now, on the machine and within the limits of the control group and its ancestors.
    pub available_bytes: u64,
}

impl Machine {
    pub fn detect() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self::read(Path::new("/"), cores)
    }

    fn read(root: &Path, cores: usize) -> Self {
        let text = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
        let (meminfo, groups) = (text("proc/meminfo"), text("proc/self/cgroup"));
        let bytes = |key: &str| meminfo_bytes(&meminfo, key).unwrap_or(0);
        let mut machine = Self {
            cores,
            memory_bytes: bytes("MemTotal:"),
            available_bytes: bytes("MemAvailable:"),
        };
        for group in groups.lines().flat_map(|line| memory_groups(root, line)) {
            if let Some(limit) = group.limit_bytes() {
                let unused = limit.saturating_sub(group.used_bytes());
                machine.memory_bytes = machine.memory_bytes.min(limit);
                machine.available_bytes = machine.available_bytes.min(unused);
            }
        }
        machine
    }
}

/// Returns whether this process may lock any amount of memory.
pub fn may_lock_all_memory() -> bool {
    let text = |file: &str| fs::read_to_string(format!("/proc/self/{file}")).unwrap_or_default();
    is_locking_unlimited(&text("limits"), &text("status"), &text("uid_map"))
}

fn is_locking_unlimited(limits: &str, status: &str, uid_map: &str) -> bool {
    let capabilities =
        word_after(status, "CapEff:").and_then(|hex| u64::from_str_radix(hex, 16).ok());
    // The capability counts only in the initial user namespace, which maps all user IDs to themselves.
    let is_exempt = capabilities.is_some_and(|set| set & CAP_IPC_LOCK != 0)
        && uid_map.split_whitespace().eq(["0", "0", "4294967295"]);
    is_exempt || word_after(limits, "Max locked memory") == Some("unlimited")
}

fn word_after<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()
}

fn meminfo_bytes(meminfo: &str, key: &str) -> Option<u64> {
    let kib: u64 = word_after(meminfo, key)?.parse().ok()?;
    kib.checked_mul(1024)
}

/// The files of the memory controller in one version of control groups.
struct MemoryFiles {
    mount: &'static str,
    limits: &'static [&'static str],
    usage: &'static str,
    /// The keys of `memory.stat` for the part of the usage that the kernel can reclaim.
    reclaimable: &'static [&'static str],
}

const VERSION_1: MemoryFiles = MemoryFiles {
    mount: "sys/fs/cgroup/memory",
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    reclaimable: &["total_active_file ", "total_inactive_file "],
};

const VERSION_2: MemoryFiles = MemoryFiles {
    mount: "sys/fs/cgroup",
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    reclaimable: &["active_file ", "inactive_file ", "slab_reclaimable "],
};

struct MemoryGroup {
    directory: PathBuf,
    files: &'static MemoryFiles,
}

impl MemoryGroup {
    fn text(&self, file: &str) -> String {
        fs::read_to_string(self.directory.join(file)).unwrap_or_default()
    }

    /// Returns the lowest limit. Without a limit, its file is missing or contains "max".
    fn limit_bytes(&self) -> Option<u64> {
        let texts = self.files.limits.iter().map(|file| self.text(file));
        texts.filter_map(|text| text.trim().parse().ok()).min()
    }

    /// Returns the memory of all processes in and below the group, without the caches that the kernel can reclaim.
    fn used_bytes(&self) -> u64 {
        let usage: u64 = self.text(self.files.usage).trim().parse().unwrap_or(0);
        let stat = self.text("memory.stat");
        let keys = self.files.reclaimable.iter();
        let reclaimable = keys.filter_map(|key| word_after(&stat, key)?.parse().ok());
        reclaimable.fold(usage, u64::saturating_sub)
    }
}

/// Returns the group in a line of `/proc/self/cgroup` and its ancestors, if the line is that of the memory controller.
/// A container may have its own group mounted as the root, which is the last ancestor.
fn memory_groups(root: &Path, line: &str) -> Vec<MemoryGroup> {
    let (files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
        [_, "", group] => (&VERSION_2, group),
        [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
            (&VERSION_1, group)
        }
        _ => return Vec::new(),
    };
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let groups = groups.map(|group| MemoryGroup {
        directory: root.join(files.mount).join(group),
        files,
    });
    groups.collect()
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns the usable and the available KiB of a machine that has 64 KiB, of which 32 are available.
    fn memory_kib(groups: &str, limits: &[(&str, &str)]) -> (u64, u64) {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        write(
            "proc/meminfo",
            "MemTotal:  64 kB\nMemFree:  1 kB\nMemAvailable:  32 kB",
        );
        write("proc/self/cgroup", groups);
        for (file, limit) in limits {
            write(&format!("sys/fs/cgroup/{file}"), limit);
        }
        let machine = Machine::read(root.path(), 1);
        (machine.memory_bytes >> 10, machine.available_bytes >> 10)
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        let of = |file, limit| memory_kib("0::/a/b", &[("a/b/memory.max", "49152"), (file, limit)]);
        assert_eq!(of("a/memory.max", "max"), (48, 32));
        assert_eq!(of("a/c/memory.max", "8192"), (48, 32));
        assert_eq!(of("a/memory.max", "8192"), (8, 8));
        assert_eq!(of("a/b/memory.high", "4096"), (4, 4));
        assert_eq!(memory_kib("0::/a/b", &[]), (64, 32));
    }

    #[test]
    fn the_memory_that_other_programs_use_within_a_limit_is_not_available() {
        let version_2 = |used| {
            let stat =
                "anon 1\nfile 9999\ninactive_file 1024\nactive_file 2048\nslab_reclaimable 1024";
            let files = [
                ("a/b/memory.max", "12288"),
                ("a/b/memory.current", "0"),
                ("a/memory.max", "16384"),
                ("a/memory.current", used),
                ("a/memory.stat", stat),
            ];
            memory_kib("0::/a/b", &files)
        };
        assert_eq!(version_2("1024"), (12, 12));
        assert_eq!(version_2("15360"), (12, 5));
        assert_eq!(version_2("99999"), (12, 0));
        let stat = "active_file 8192\ntotal_inactive_file 1024\ntotal_active_file 2048";
        let files = [
            ("memory/a/memory.limit_in_bytes", "16384"),
            ("memory/a/memory.usage_in_bytes", "15360"),
            ("memory/a/memory.stat", stat),
        ];
        assert_eq!(memory_kib("4:memory:/a/b", &files), (16, 4));
    }

    #[test]
    fn a_container_finds_its_limit_at_the_root_of_the_mount() {
        assert_eq!(memory_kib("0::/", &[("memory.max", "8192")]), (8, 8));
        let groups = "4:memory:/docker/a\n1:cpu:/docker/a\n0::/";
        let version_1 = |limit| memory_kib(groups, &[("memory/memory.limit_in_bytes", limit)]);
        assert_eq!(version_1("8192"), (8, 8));
        assert_eq!(version_1("9223372036854771712"), (64, 32));
    }

    #[test]
    fn locking_is_unlimited_by_the_soft_limit_or_by_a_capability_of_the_machine() {
        for (soft, capabilities, users, expected) in [
            ("unlimited", "0000", "0 1000 1", true),
            ("8388608", "4000", " 0  0 4294967295\n", true),
            ("8388608", "bfff", " 0  0 4294967295\n", false),
            ("8388608", "4000", "0 1000 1", false),
        ] {
            let limits = format!("Max locked memory  {soft}  unlimited  bytes");
            let status = format!("CapPrm:\tffff\nCapEff:\t{capabilities}");
            assert_eq!(is_locking_unlimited(&limits, &status, users), expected);
        }
    }

    #[test]
    fn the_memory_of_this_machine_is_found() {
        assert!(Machine::detect().available_bytes > 0);
    }
}
