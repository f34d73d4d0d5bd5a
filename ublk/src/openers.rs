//! Finds the processes that have a device open, by their descriptors in `/proc`. Before Linux 7.0 the driver reports
//! only exclusive users, and QEMU is not one.

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, inotify, statx};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::Path;

/// The type, the major number and the minor number of a device node. A container may have its own node for a device, so
/// paths cannot be compared.
type Identity = (FileType, u32, u32);

/// Returns the ID of a process that has this device node, or another node of the same device, open.
///
/// The search covers the caller's PID namespace. It needs `CAP_SYS_PTRACE` for the processes of other users, and logs a
/// warning if it had to skip any. It reads all of `/proc`, so never call it from a reactor thread.
pub fn find_opener(node: &Path) -> io::Result<Option<u32>> {
    find_in(Path::new("/proc"), node)
}

/// The evidence that a device is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    Descriptor {
        pid: u32,
    },
    /// A process has locked the node, as QEMU does. That shows even if the process may not be inspected.
    Lock,
    /// A process has opened the node during the search, which may already have passed that process.
    NewOpen,
}

/// Like [`find_use`], for a disk and its partitions. `sys_block` is `/sys/block` except in tests.
pub(crate) fn find_use_of_disk(
    proc: &Path,
    sys_block: &Path,
    disk: &Path,
) -> io::Result<Option<Use>> {
    let name = disk.file_name().expect("a device node has a name");
    let entries = match std::fs::read_dir(sys_block.join(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.path().join("partition").exists()
            && let Some(found) = find_use(proc, &disk.with_file_name(entry.file_name()))?
        {
            return Ok(Some(found));
        }
    }
    find_use(proc, disk)
}

/// Like [`find_opener`], but also notices users of this node whose descriptors the search misses. `proc` is `/proc`
/// except in tests.
fn find_use(proc: &Path, node: &Path) -> io::Result<Option<Use>> {
    if !node.try_exists()? {
        return Ok(None);
    }
    // Other programs can exhaust the inotify instances, which must not prevent every detach.
    let opens = watch_opens(node).inspect_err(|error| {
        tracing::warn!(device = %node.display(), %error, "cannot watch the device for new users; raise the limits in fs.inotify");
    });
    if let Some(pid) = find_in(proc, node)? {
        return Ok(Some(Use::Descriptor { pid }));
    }
    if is_locked(proc, node)? {
        return Ok(Some(Use::Lock));
    }
    let event_bytes = opens.map_or(Ok(0), rustix::io::ioctl_fionread)?;
    Ok((event_bytes > 0).then_some(Use::NewOpen))
}

fn watch_opens(node: &Path) -> io::Result<OwnedFd> {
    let events = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&events, node, inotify::WatchFlags::OPEN)?;
    Ok(events)
}

fn is_locked(proc: &Path, node: &Path) -> io::Result<bool> {
    let found = statx(CWD, node, AtFlags::empty(), StatxFlags::INO)?;
    let inode = format!(
        "{:02x}:{:02x}:{}",
        found.stx_dev_major, found.stx_dev_minor, found.stx_ino
    );
    match std::fs::read_to_string(proc.join("locks")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false), // mounted with `subset=pid`
        locks => Ok(locks?.split_whitespace().any(|field| field == inode)),
    }
}

fn find_in(proc: &Path, node: &Path) -> io::Result<Option<u32>> {
    let device = match identity(node) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        device => device?,
    };
    let mut skipped = 0u32;
    for entry in std::fs::read_dir(proc)? {
        let entry = entry?;
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        match has_open(&entry.path(), device) {
            Ok(true) => return Ok(Some(pid)),
            Ok(false) => {}
            Err(error) if error.kind() == ErrorKind::PermissionDenied => skipped += 1,
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => {} // it has exited
            Err(error) => return Err(error),
        }
    }
    if skipped > 0 {
        tracing::warn!(
            device = %node.display(),
            skipped,
            "cannot check whether some processes have the device open; give clientd CAP_SYS_PTRACE"
        );
    }
    Ok(None)
}

fn has_open(process: &Path, device: Identity) -> io::Result<bool> {
    let mut result = Ok(false);
    for descriptor in std::fs::read_dir(process.join("fd"))? {
        match identity(&descriptor?.path()) {
            Ok(found) if found == device => return Ok(true),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => result = Err(error),
            // Other errors come from a descriptor that was just closed, or from a file on a failed file system.
            Ok(_) | Err(_) => {}
        }
    }
    result
}

/// Uses only cached attributes, so that an open file on an unreachable NFS server does not block the search.
fn identity(path: &Path) -> io::Result<Identity> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?;
    let kind = FileType::from_raw_mode(found.stx_mode.into());
    Ok((kind, found.stx_rdev_major, found.stx_rdev_minor))
}

#[cfg(test)]
mod test {
    use super::*;
    use rustix::fs::{FlockOperation, Mode, flock, mknodat};
    use std::fs::File;

    #[test]
    fn a_lock_reveals_a_process_that_cannot_be_inspected() {
        // As in `/dev`, and unlike on Btrfs, a file here has the device number of its file system.
        let proc = tempfile::tempdir_in("/dev/shm").unwrap();
        let (proc, node) = (proc.path(), proc.path().join("node"));
        std::os::unix::fs::symlink("/proc/locks", proc.join("locks")).unwrap();
        let user = File::create(&node).unwrap();
        assert_eq!(find_use(proc, &node).unwrap(), None);
        flock(&user, FlockOperation::LockShared).unwrap();
        assert_eq!(find_use(proc, &node).unwrap(), Some(Use::Lock));
    }

    #[test]
    fn a_process_that_opens_the_device_behind_the_search_is_noticed() {
        let proc = tempfile::tempdir().unwrap();
        let (node, locks) = (proc.path().join("node"), proc.path().join("locks"));
        File::create(&node).unwrap();
        // The pipe pauses the search after it has passed all processes.
        mknodat(CWD, &locks, FileType::Fifo, Mode::RWXU, 0).unwrap();
        let path = node.clone();
        let user = std::thread::spawn(move || {
            let _pause = File::create(locks).unwrap();
            File::open(path).unwrap()
        });
        assert_eq!(find_use(proc.path(), &node).unwrap(), Some(Use::NewOpen));
        user.join().unwrap();
    }

    #[test]
    fn the_user_of_a_partition_counts_for_its_disk() {
        let root = tempfile::tempdir().unwrap();
        let [proc, sys_block, dev] = ["proc", "block", "dev"].map(|it| root.path().join(it));
        for directory in ["proc/7/fd", "block/a/a1/partition", "dev"] {
            std::fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        for (link, target) in [
            ("dev/a", "/dev/null"),
            ("dev/a1", "/dev/zero"),
            ("proc/7/fd/3", "/dev/zero"),
        ] {
            std::os::unix::fs::symlink(target, root.path().join(link)).unwrap();
        }
        let found = find_use_of_disk(&proc, &sys_block, &dev.join("a"));
        assert_eq!(found.unwrap(), Some(Use::Descriptor { pid: 7 }));
    }

    #[test]
    fn only_the_process_with_a_descriptor_of_the_device_is_found() {
        let proc = tempfile::tempdir().unwrap();
        let descriptors = [
            ("7/fd/0", "/dev/null"),
            ("8/fd/0", "/closed"),
            ("8/fd/1", "/dev/zero"),
            ("self/fd/0", "/dev/urandom"),
        ];
        for (link, target) in descriptors {
            let link = proc.path().join(link);
            std::fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(target, link).unwrap();
        }
        std::fs::create_dir(proc.path().join("9")).unwrap(); // a process that is exiting
        let nodes = ["/dev/null", "/dev/zero", "/dev/urandom", "/dev/absent"];
        let found = nodes.map(|node| find_in(proc.path(), Path::new(node)).unwrap());
        assert_eq!(found, [Some(7), Some(8), None, None]);
    }
}
