//! Checks this machine for `ubsctl doctor`: the kernel, io_uring, locked memory, drivers, and the configured stores.

use super::configs::Configs;
use super::nbd_driver;
use super::stores;
use super::ublk_driver;
use crate::output::size;
use control_health::findings::{Finding, Level};
use reactor::{ArenaConfig, Features, SetupError, UringConfig, UringDriver};
use rustix::thread::CapabilitySet;
use std::path::Path;
use uuid::Uuid;

const HUGE_PAGE_BYTES: u64 = 2 << 20;
/// The pool of pages of that size. `/proc/meminfo` describes the default size, which may be another.
const HUGE_PAGE_POOL: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB";

/// Runs all checks of this host. `cluster` is the cluster that metad reports.
pub(super) fn findings(configs: &Configs, cluster: Option<Uuid>) -> Vec<Finding> {
    let mut found = vec![kernel(configs)];
    found.extend(ring(configs));
    found.push(huge_pages(configs));
    found.extend(ublk_driver::findings(configs));
    found.extend(nbd_driver::finding(configs));
    found.push(nvme_tcp());
    found.extend(configs.findings.iter().cloned());
    for configured in &configs.all {
        found.extend(stores::identity(configured, cluster));
        let of = cluster.or_else(|| configured.cluster());
        for store in configured.settings.iter().flat_map(|s| &s.stores) {
            found.push(stores::store(store, of));
        }
    }
    found
}

/// Returns whether ubsctl runs as root. Other users cannot see everything, and have different limits than the daemons.
pub(super) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns a problem if this host needs the feature, and otherwise a hint.
fn level_for(needed: bool) -> Level {
    if needed { Level::Problem } else { Level::Hint }
}

pub(super) fn kernel_release() -> String {
    let uname = rustix::system::uname();
    uname.release().to_string_lossy().into_owned()
}

/// Parses a kernel release, such as `6.12.48+deb13-amd64` into (6, 12).
fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn kernel(configs: &Configs) -> Finding {
    let release = kernel_release();
    let (wanted, reason) = if configs.needs_ublk() {
        ((6, 5), "Linux 6.5 for clientd with ublk")
    } else {
        ((6, 1), "Linux 6.1 for storaged and for NBD, 6.5 for ublk")
    };
    match version(&release) {
        Some(found) if found >= wanted => Finding::ok("kernel", release),
        Some(_) => {
            let level = level_for(configs.needs_io_uring());
            Finding::new(
                level,
                "kernel",
                release,
                "install a newer kernel and boot it",
            )
            .needs(reason)
        }
        None => Finding::new(Level::Hint, "kernel", release, "").needs(reason),
    }
}

/// Creates a small io_uring, and returns its features or the reason why this process cannot use one.
pub(crate) fn probe_io_uring() -> Result<Features, SetupError> {
    let small = UringConfig {
        ops_max: 64,
        handles_max: 16,
        arena: ArenaConfig::of([1, 0, 0]),
        ..UringConfig::default()
    };
    UringDriver::new(small).map(|driver| driver.features().clone())
}

/// Checks io_uring and its features, and whether the daemons' arenas can be locked in memory.
fn ring(configs: &Configs) -> Vec<Finding> {
    let level = level_for(configs.needs_io_uring());
    let features = match probe_io_uring() {
        Ok(features) => features,
        Err(error) => return vec![Finding::of_error(level, "io_uring", &error)],
    };
    let absent: Vec<String> = features
        .all
        .iter()
        .filter(|f| !f.present)
        .map(|f| format!("{} ({}, Linux {})", f.name, f.when_absent, f.since))
        .collect();
    let text = if absent.is_empty() {
        "works, with all optional features".to_owned()
    } else {
        format!(
            "works, but more slowly, because the kernel lacks: {}",
            absent.join("; ")
        )
    };
    vec![Finding::ok("io_uring", text), locked_memory(configs, level)]
}

/// Locks the largest arena, and compares the size of all arenas with the limit. Locking them all could exhaust the
/// memory of a host on which the daemons are running.
fn locked_memory(configs: &Configs, level: Level) -> Finding {
    const CHECK: &str = "locked memory";
    let arenas = configs.arenas();
    let largest = arenas.iter().copied().max_by_key(ArenaConfig::len_bytes);
    let wanted = UringConfig {
        arena: largest.unwrap_or_default(),
        ..UringConfig::default()
    };
    let driver = match UringDriver::new(wanted) {
        Ok(driver) => driver,
        Err(error) => return Finding::of_error(level, CHECK, &error),
    };
    // The systemd units set their own limit, so this user's limit may not apply to the daemons.
    let level = if is_root() { level } else { Level::Hint };
    let shortage = shortage_of_all(&arenas, memlock_limit());
    match shortage.as_ref().or(driver.memlock_shortage()) {
        None => Finding::ok(CHECK, format!("{} can be locked", describe(&arenas))),
        Some(error) => Finding::of_error(level, CHECK, error).needs(describe(&arenas)),
    }
}

/// Returns the limit on locked memory that io_uring applies to this process, if there is one.
fn memlock_limit() -> Option<u64> {
    let capabilities = rustix::thread::capabilities(None);
    let may_lock = capabilities.is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK));
    // The capability counts only in the initial user namespace, which maps all user IDs to themselves.
    let users = std::fs::read_to_string("/proc/self/uid_map");
    let is_nested = users.is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]));
    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock);
    limit.current.filter(|_| !may_lock || is_nested)
}

/// Returns the error if the arenas together exceed the limit on locked memory.
fn shortage_of_all(arenas: &[ArenaConfig], limit_bytes: Option<u64>) -> Option<SetupError> {
    let (limit_bytes, needed_bytes) = (limit_bytes?, total_bytes(arenas));
    (needed_bytes > limit_bytes).then_some(SetupError::MemlockTooLow {
        limit_bytes,
        needed_bytes,
    })
}

fn total_bytes(arenas: &[ArenaConfig]) -> u64 {
    arenas.iter().map(ArenaConfig::len_bytes).sum()
}

fn describe(arenas: &[ArenaConfig]) -> String {
    let total = size(total_bytes(arenas));
    match arenas.len() {
        1 => format!("an arena of {total}"),
        count => format!("{count} arenas of {total} in total"),
    }
}

fn huge_pages(configs: &Configs) -> Finding {
    const CHECK: &str = "huge pages";
    let mut arenas = configs.arenas();
    arenas.retain(|arena| arena.huge_pages);
    let pages = |arena: &ArenaConfig| arena.len_bytes().div_ceil(HUGE_PAGE_BYTES);
    let wanted: u64 = arenas.iter().map(pages).sum();
    let free = std::fs::read_to_string(format!("{HUGE_PAGE_POOL}/free_hugepages"));
    let Ok(free) = free.unwrap_or_default().trim().parse::<u64>() else {
        return Finding::ok(
            CHECK,
            "not supported by this kernel: arenas use normal pages",
        );
    };
    if free >= wanted {
        return Finding::ok(CHECK, format!("{free} free"));
    }
    Finding::new(
        Level::Hint,
        CHECK,
        format!(
            "{free} free: an arena that does not fit uses normal pages, which is slightly slower"
        ),
        format!("run `echo {wanted} > {HUGE_PAGE_POOL}/nr_hugepages` before the daemons start"),
    )
    .needs(format!("{wanted} pages of 2 MiB for {}", describe(&arenas)))
}

/// The state of a kernel module: loaded or built in, available for loading, or missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Module {
    Present,
    Loadable,
    Absent,
}

pub(super) fn module(name: &str) -> Module {
    if Path::new("/sys/module").join(name).exists() {
        return Module::Present;
    }
    let dir = Path::new("/lib/modules").join(kernel_release());
    let listed = |file: &str| {
        let text = std::fs::read_to_string(dir.join(file)).unwrap_or_default();
        lists_module(&text, name)
    };
    if listed("modules.builtin") {
        Module::Present
    } else if listed("modules.dep") {
        Module::Loadable
    } else {
        Module::Absent
    }
}

/// Returns whether `modules.dep` or `modules.builtin` lists a module. Its file may be compressed, and may have `-` for
/// `_`.
fn lists_module(table: &str, name: &str) -> bool {
    table.lines().any(|line| {
        let path = line.split(':').next().unwrap_or_default();
        let file = path.rsplit('/').next().unwrap_or_default();
        file.split('.').next().unwrap_or_default().replace('-', "_") == name
    })
}

fn nvme_tcp() -> Finding {
    const CHECK: &str = "nvme_tcp";
    match module("nvme_tcp") {
        Module::Present => Finding::ok(CHECK, "the kernel's NVMe/TCP host is available"),
        Module::Loadable => Finding::ok(CHECK, "the kernel's NVMe/TCP host is not loaded"),
        Module::Absent => Finding::new(
            Level::Hint,
            CHECK,
            "this kernel has no NVMe/TCP host",
            "only `nvme connect` to open-access volumes needs it: install the distribution's full \
             set of kernel modules",
        ),
    }
}

#[cfg(test)]
mod test {
    use super::super::configs::{Configured, Program};
    use super::*;

    #[test]
    fn locked_memory_is_needed_for_the_arena_of_each_reactor_of_each_daemon() {
        let arena = "[arena]\nslots_4k = 0\nslots_16k = 0\nslots_128k = 8\nhuge_pages = true\n";
        let configured = |(program, text): (Program, String)| Configured {
            program,
            settings: Some(toml::from_str(&text).unwrap()),
        };
        let daemons = [
            (Program::Metad, String::new()),
            (Program::Storaged, arena.to_owned()),
            (Program::Clientd, format!("reactors = 3\n{arena}")),
        ];
        let configs = Configs {
            all: daemons.map(configured).into(),
            findings: Vec::new(),
        };
        let arenas = configs.arenas();
        assert_eq!((arenas.len(), total_bytes(&arenas)), (4, 4 << 20));
        let limits = [None, Some(4 << 20), Some(3 << 20)];
        let is_short = limits.map(|limit| shortage_of_all(&arenas, limit).is_some());
        assert_eq!(is_short, [false, false, true]);
        assert_eq!(Configs::default().arenas(), [ArenaConfig::default()]);
    }

    #[test]
    fn kernel_releases_of_distributions_are_parsed() {
        assert_eq!(version("6.12.48+deb13-amd64"), Some((6, 12)));
        assert_eq!(version("5.15.0-91-generic"), Some((5, 15)));
        assert_eq!(version("7.0-rc3"), Some((7, 0)));
        assert_eq!(version("odd"), None);
        assert!(version("6.1.0").unwrap() < version("6.10.2").unwrap());
    }

    #[test]
    fn modules_are_found_under_every_spelling() {
        let dep = "kernel/drivers/nvme/host/nvme-tcp.ko.xz: kernel/drivers/nvme/host/nvme-core.ko.xz\n\
                   kernel/drivers/block/ublk_drv.ko:\n";
        assert!(lists_module(dep, "nvme_tcp") && lists_module(dep, "ublk_drv"));
        assert!(
            !lists_module(dep, "nvme_core"),
            "a module that is only listed as a dependency does not count"
        );
    }
}
