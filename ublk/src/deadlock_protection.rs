//! Deadlock protection for a process that serves a block device to its own host.
//!
//! Such a process is in the writeback path of every program on the host. If it waits for memory while the kernel waits
//! for a write to free memory, the two deadlock.

use crate::sys;
use reactor::Errno;
use rustix::mm::MlockAllFlags;
use rustix::mount::{MountPropagationFlags, UnmountFlags};
use std::path::{Path, PathBuf};

/// A protection could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum ProtectionError {
    /// Other threads are already running, and they would not get the protections.
    #[error(
        "{threads} threads are already running, but deadlock protection must be set up before the first thread \
         starts (this is a bug)"
    )]
    Threads { threads: usize },
    #[error("{what}: {errno}; {remedy}")]
    Refused {
        what: &'static str,
        errno: Errno,
        remedy: &'static str,
    },
}

/// Prepares this process for serving block devices. Call it at the start of `main`, because only threads that start
/// later inherit these settings.
///
/// 1. Sets `PR_SET_IO_FLUSHER`, so that this process's allocations never wait for writeback.
/// 2. Locks each page in memory on first access, so that no page has to be read back from a disk that this process may
///    be serving.
/// 3. Enters a private mount namespace and detaches the mounts that this process does not need. Otherwise it could be
///    the last user of a file system on its own disk. Its exit would then unmount that file system, which writes to a
///    disk that is no longer served. `needed` lists the paths that it will use, besides the root, `/dev`, `/proc`,
///    `/sys`, `/etc` and `/usr`.
///
/// If a step fails, the earlier steps stay in effect.
pub fn protect_process(needed: &[&Path]) -> Result<(), ProtectionError> {
    let threads = std::fs::read_dir("/proc/self/task").map_or(1, Iterator::count);
    if threads > 1 {
        return Err(ProtectionError::Threads { threads });
    }
    rustix::process::configure_io_flusher_behavior(true).map_err(|e| {
        refused(
            "PR_SET_IO_FLUSHER",
            e,
            "give the process CAP_SYS_RESOURCE (root has it)",
        )
    })?;
    lock_memory()?;
    detach_mounts(needed)
}

fn lock_memory() -> Result<(), ProtectionError> {
    let how = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    rustix::mm::mlockall(how).map_err(|e| {
        refused(
            "mlockall",
            e,
            "give it CAP_IPC_LOCK, or LimitMEMLOCK=infinity in the unit",
        )
    })
}

fn detach_mounts(needed: &[&Path]) -> Result<(), ProtectionError> {
    let remedy = "give it CAP_SYS_ADMIN (root has it; some containers do not)";
    sys::unshare_mounts().map_err(|e| ProtectionError::Refused {
        what: "unshare the mount namespace",
        errno: Errno(e.raw_os_error().unwrap_or(libc::EIO)),
        remedy,
    })?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).map_err(|e| refused("make / private", e, remedy))?;
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    for mount in mounts_to_detach(&table, needed) {
        match rustix::mount::unmount(&mount, UnmountFlags::DETACH) {
            // INVAL and NOENT mean that it was already detached with its parent mount.
            Ok(()) | Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => {}
            Err(e) => return Err(refused("detach a mount", e, remedy)),
        }
    }
    Ok(())
}

/// Returns the mount points in a `mountinfo` table that the process does not need, innermost first.
fn mounts_to_detach(table: &str, needed: &[&Path]) -> Vec<PathBuf> {
    let whole: [&Path; 5] = ["/dev", "/proc", "/sys", "/etc", "/usr"].map(Path::new);
    let points = table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(unescape);
    let mut leave: Vec<PathBuf> = points
        .filter(|at| at != Path::new("/"))
        .filter(|at| !whole.iter().any(|kept| at.starts_with(kept)))
        .filter(|at| !needed.iter().any(|path| path.starts_with(at)))
        .collect();
    leave.reverse();
    leave
}

/// Decodes the kernel's octal escapes of whitespace and backslashes.
fn unescape(field: &str) -> PathBuf {
    let mut text = field.to_owned();
    for (code, plain) in [
        ("\\040", " "),
        ("\\011", "\t"),
        ("\\012", "\n"),
        ("\\134", "\\"),
    ] {
        text = text.replace(code, plain);
    }
    PathBuf::from(text)
}

fn refused(what: &'static str, errno: rustix::io::Errno, remedy: &'static str) -> ProtectionError {
    ProtectionError::Refused {
        what,
        errno: Errno(errno.raw_os_error()),
        remedy,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const TABLE: &str = "\
21 1 259:2 / / rw,relatime shared:1 - ext4 /dev/nvme0n1p2 rw
22 21 0:5 / /dev rw shared:2 - devtmpfs udev rw
23 22 0:20 / /dev/shm rw shared:3 - tmpfs tmpfs rw
24 21 0:21 / /proc rw - proc proc rw
25 21 0:22 / /run rw - tmpfs tmpfs rw
26 21 259:3 / /var rw - xfs /dev/nvme0n1p3 rw
27 26 259:4 / /var/lib/ublkstor rw - xfs /dev/nvme0n1p4 rw
28 21 251:0 / /mnt/my\\040volume rw - ext4 /dev/ublkb0 rw
29 28 251:1 / /mnt/my\\040volume/inner rw - ext4 /dev/ublkb1 rw
30 21 0:30 / /etc/resolv.conf rw - tmpfs tmpfs rw
31 21 259:5 / /variety rw - ext4 /dev/nvme0n1p5 rw
";

    #[test]
    fn only_mounts_that_contain_needed_paths_are_kept() {
        let needed = [
            Path::new("/var/lib/ublkstor/clientd"),
            Path::new("/run/ublkstor"),
        ];
        let leave = mounts_to_detach(TABLE, &needed);
        assert_eq!(
            leave,
            ["/variety", "/mnt/my volume/inner", "/mnt/my volume"].map(PathBuf::from)
        );
    }

    #[test]
    fn without_needed_paths_all_non_system_mounts_are_detached() {
        let leave = mounts_to_detach(TABLE, &[]);
        assert!(leave.contains(&PathBuf::from("/var")) && leave.contains(&PathBuf::from("/run")));
        assert!(
            !leave
                .iter()
                .any(|at| at.starts_with("/dev") || at == Path::new("/"))
        );
    }

    #[test]
    fn protecting_the_process_fails_if_other_threads_run() {
        let (done, wait) = std::sync::mpsc::channel::<()>();
        let other = std::thread::spawn(move || wait.recv().is_err());
        assert!(matches!(
            protect_process(&[]),
            Err(ProtectionError::Threads { .. })
        ));
        drop(done);
        assert!(other.join().unwrap());
    }
}
