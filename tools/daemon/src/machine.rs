//! Finds the cores and the memory that this process may use, within the limits of its control group.

use std::fs;
use std::path::Path;

/// The bit of `CAP_IPC_LOCK` in a set of capabilities.
const CAP_IPC_LOCK: u64 = 1 << 14;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    /// The cores that the CPU affinity and the control group's quota allow.
    pub cores: usize,
    /// The machine's memory, or the control group's limit if that is lower. Zero if `/proc/meminfo` is unreadable.
    pub memory_bytes: u64,
    /// The memory that the machine has available now, and at most `memory_bytes`.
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
        let limits = groups.lines().filter_map(|line| memory_limit(root, line));
        let memory_bytes = limits.fold(bytes("MemTotal:"), u64::min);
        Self {
            cores,
            memory_bytes,
            available_bytes: bytes("MemAvailable:").min(memory_bytes),
        }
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

/// Returns the lowest memory limit of the group in a line of `/proc/self/cgroup`, and of its ancestors. A container
/// may have its own group mounted as the root, which is the last ancestor.
fn memory_limit(root: &Path, line: &str) -> Option<u64> {
    let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
    let (mount, files): (&str, &[&str]) = if controllers.is_empty() {
        ("sys/fs/cgroup", &["memory.max", "memory.high"])
    } else if controllers.split(',').any(|name| name == "memory") {
        ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
    } else {
        return None;
    };
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let directories = groups.map(|group| root.join(mount).join(group));
    let paths = directories.flat_map(|dir| files.iter().map(move |file| dir.join(file)));
    // Without a limit, the file is missing or contains "max".
    let limits = paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok());
    limits.min()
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
