//! Opens and creates backing files and block devices, and detects their size, write cache and discard support.

use crate::driver::{FileInfo, FileKind, OpenFile};
use crate::error::{Errno, SetupError};
use rustix::fs::{self, FallocateFlags, FileType, FlockOperation, Mode, OFlags, SeekFrom};
use rustix::io::Errno as Os;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Direct IO transfers multiples of this size, except at the end of a file.
pub(crate) const SECTOR_BYTES: u32 = 512;
/// The ioctl that discards a range of a block device. Unlike `fallocate`, it never writes zeroes instead.
const BLKDISCARD: libc::Ioctl = libc::_IO(0x12, 119);

pub(crate) fn open(path: &Path, how: OpenFile) -> Result<(OwnedFd, FileInfo), SetupError> {
    let (fd, direct) = open_or_create(path, how)?;
    let failed = |what: &str, errno: Os| call(what, path, errno);
    let stat = fs::fstat(&fd).map_err(|e| failed("examine", e))?;
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::BlockDevice => FileKind::BlockDevice,
        FileType::RegularFile => FileKind::File,
        FileType::Directory
        | FileType::Symlink
        | FileType::Fifo
        | FileType::Socket
        | FileType::CharacterDevice
        | FileType::Unknown => return Err(failed("use as a backing file or device", Os::INVAL)),
    };
    if how.exclusive && kind == FileKind::File {
        let lock = || fs::flock(&fd, FlockOperation::NonBlockingLockExclusive);
        retry_while_busy(lock).map_err(|e| {
            let errno = if e == Os::WOULDBLOCK { Os::BUSY } else { e };
            failed("lock (another process has it open)", errno)
        })?;
    }
    set_nonblocking_on_tmpfs(&fd, kind).map_err(|e| failed("set flags of", e))?;
    let size_bytes = size(fd.as_fd()).map_err(|e| failed("size", e))?;
    let queue = queue_folder(stat.st_rdev);
    let (volatile_cache, can_discard) = match kind {
        FileKind::File => (true, how.writable && can_punch(&fd, size_bytes)),
        FileKind::BlockDevice => (!direct || has_volatile_cache(&queue), can_discard(&queue)),
    };
    Ok((
        fd,
        FileInfo {
            kind,
            size_bytes,
            volatile_cache,
            device_number: stat.st_rdev,
            can_discard,
            direct,
        },
    ))
}

/// Sets `O_NONBLOCK` on a tmpfs file. IO on tmpfs is a memory copy that does not block, but tmpfs does not advertise
/// this, so io_uring would pass every request to a kernel worker thread. The flag prevents that and has no other effect
/// on a regular file.
fn set_nonblocking_on_tmpfs(fd: &OwnedFd, kind: FileKind) -> Result<(), Os> {
    if is_on_tmpfs(fd.as_fd(), kind)? {
        fs::fcntl_setfl(fd, fs::fcntl_getfl(fd)? | OFlags::NONBLOCK)?;
    }
    Ok(())
}

/// Returns whether this is a regular file on tmpfs. The node of a block device does not count, although `/dev` is one.
pub(crate) fn is_on_tmpfs(fd: BorrowedFd<'_>, kind: FileKind) -> Result<bool, Os> {
    const TMPFS: i64 = 0x0102_1994;
    Ok(kind == FileKind::File && fs::fstatfs(fd)?.f_type == TMPFS)
}

/// Returns the size of a file or block device, in bytes. It moves the file position, which no op uses.
pub(crate) fn size(fd: BorrowedFd<'_>) -> Result<u64, Os> {
    fs::seek(fd, SeekFrom::End(0))
}

fn call(what: &str, path: &Path, errno: Os) -> SetupError {
    SetupError::Call {
        what: format!("{what} {}", path.display()),
        errno: Errno::from(errno),
    }
}

/// Retries for about 0.2 s while a file is busy. A file can stay held briefly after it is closed: until the kernel's
/// worker threads have released its last request, or until a child process between `fork` and `exec` has closed its
/// copies of our descriptors.
fn retry_while_busy<T>(mut attempt: impl FnMut() -> Result<T, Os>) -> Result<T, Os> {
    const TRIES: u32 = 100;
    const PAUSE: Duration = Duration::from_millis(2);
    for _ in 1..TRIES {
        match attempt() {
            Err(Os::BUSY | Os::WOULDBLOCK) => std::thread::sleep(PAUSE),
            done => return done,
        }
    }
    attempt()
}

/// Opens a file, or creates it if it is missing and `how` asks for that. Also returns whether `O_DIRECT` is in effect.
fn open_or_create(path: &Path, how: OpenFile) -> Result<(OwnedFd, bool), SetupError> {
    let access = if how.writable {
        OFlags::RDWR
    } else {
        OFlags::RDONLY
    };
    // O_EXCL without O_CREAT claims a block device; on a regular file it is undefined.
    let device = fs::stat(path)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::BlockDevice);
    let claim = if how.exclusive && device {
        OFlags::EXCL
    } else {
        OFlags::empty()
    };
    match retry_while_busy(|| open_direct(path, access | claim, how.direct)) {
        Err(Os::NOENT) => match how.create_bytes {
            Some(bytes) => create(path, bytes, how.direct),
            None => Err(call("open", path, Os::NOENT)),
        },
        Err(Os::BUSY) => Err(call(
            "claim (mounted, or another process has it)",
            path,
            Os::BUSY,
        )),
        opened => opened.map_err(|e| call("open", path, e)),
    }
}

/// Opens a file with `O_DIRECT` if requested, and without it if the file system rejects the flag.
fn open_direct(path: &Path, flags: OFlags, direct: bool) -> Result<(OwnedFd, bool), Os> {
    let flags = flags | OFlags::CLOEXEC;
    let mode = Mode::RUSR | Mode::WUSR;
    if direct {
        // A refused O_CREAT|O_EXCL|O_DIRECT may leave the file behind, hence the separate create.
        match fs::open(path, flags | OFlags::DIRECT, mode) {
            Err(Os::INVAL) => {}
            opened => return opened.map(|fd| (fd, true)),
        }
    }
    fs::open(path, flags, mode).map(|fd| (fd, false))
}

/// Creates a file and makes its directory entry durable. The space is preallocated, so that a lack of space is detected
/// now.
fn create(path: &Path, bytes: u64, direct: bool) -> Result<(OwnedFd, bool), SetupError> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let fd = fs::open(path, flags, Mode::RUSR | Mode::WUSR).map_err(|e| call("create", path, e))?;
    let grown = match fs::fallocate(&fd, FallocateFlags::empty(), 0, bytes) {
        Err(Os::OPNOTSUPP) => fs::ftruncate(&fd, bytes),
        done => done,
    };
    let made = grown.and_then(|()| fs::fsync(&fd)).and_then(|()| {
        let folder = path.parent().filter(|p| !p.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        fs::fsync(fs::open(
            folder,
            OFlags::RDONLY | OFlags::CLOEXEC,
            Mode::empty(),
        )?)
    });
    if let Err(errno) = made {
        let removed = fs::unlink(path);
        debug_assert!(removed.is_ok(), "remove the file just created: {removed:?}");
        return Err(call(&format!("allocate {bytes} bytes for"), path, errno));
    }
    open_direct(path, OFlags::RDWR, direct).map_err(|e| call("open", path, e))
}

/// Discards a range of a block device, and blocks for as long as the device takes.
pub(crate) fn discard_device(device: BorrowedFd<'_>, offset: u64, len: u64) -> Result<(), Os> {
    let range = [offset, len];
    rustix::io::retry_on_intr(|| {
        // SAFETY: the kernel reads two u64 from the pointer, and `range` outlives the call.
        match unsafe { libc::ioctl(device.as_raw_fd(), BLKDISCARD, range.as_ptr()) } {
            0 => Ok(()),
            _ => Err(Os::from_raw_os_error(Errno::last().0)),
        }
    })
}

/// Returns whether the file supports hole punching. The probe is beyond the end of the file, so it changes nothing.
fn can_punch(fd: &OwnedFd, size_bytes: u64) -> bool {
    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fs::fallocate(fd.as_fd(), mode, size_bytes.next_multiple_of(4096), 4096).is_ok()
}

/// Returns whether the kernel currently reports that a block device has no volatile write cache. It reads sysfs,
/// which can block for as long as the device hangs, so call it on a thread that has no other work.
pub fn is_write_through(device_number: u64) -> bool {
    !has_volatile_cache(&queue_folder(device_number))
}

/// Returns the sysfs directory of a device's request queue.
fn queue_folder(device: u64) -> PathBuf {
    let base = format!("/sys/dev/block/{}:{}", fs::major(device), fs::minor(device));
    queue_folder_of(Path::new(&base))
}

/// Returns the queue directory for a device's directory in sysfs. A partition uses the queue of its disk.
fn queue_folder_of(device: &Path) -> PathBuf {
    let own = device.join("queue");
    if own.is_dir() {
        own
    } else {
        device.join("../queue")
    }
}

/// Assumes a volatile write cache unless the device reports "write through".
fn has_volatile_cache(queue: &Path) -> bool {
    queue_value(queue, "write_cache").as_deref() != Some("write through")
}

fn can_discard(queue: &Path) -> bool {
    queue_value(queue, "discard_max_bytes").is_some_and(|most| most != "0")
}

fn queue_value(queue: &Path, name: &str) -> Option<String> {
    Some(
        std::fs::read_to_string(queue.join(name))
            .ok()?
            .trim()
            .to_owned(),
    )
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_busy_file_is_retried_a_limited_number_of_times() {
        let mut tries = 0;
        let released = retry_while_busy(|| {
            tries += 1;
            if tries < 5 { Err(Os::BUSY) } else { Ok(()) }
        });
        assert_eq!((released, tries), (Ok(()), 5));
        assert_eq!(
            retry_while_busy(|| Err::<(), _>(Os::WOULDBLOCK)),
            Err(Os::WOULDBLOCK)
        );
        let mut tries = 0;
        let missing = retry_while_busy(|| {
            tries += 1;
            Err::<(), _>(Os::NOENT)
        });
        assert_eq!((missing, tries), (Err(Os::NOENT), 1));
    }

    #[test]
    fn a_partition_has_the_write_cache_of_its_disk() {
        let sysfs = tempfile::tempdir().unwrap();
        let at = |path: &str| sysfs.path().join(path);
        for folder in ["sda/queue", "sda/sda1"] {
            std::fs::create_dir_all(at(folder)).unwrap();
        }
        std::fs::write(at("sda/queue/write_cache"), "write through\n").unwrap();
        for (link, device) in [("8:0", "sda"), ("8:1", "sda/sda1")] {
            std::os::unix::fs::symlink(at(device), at(link)).unwrap();
            assert!(!has_volatile_cache(&queue_folder_of(&at(link))), "{link}");
        }
        assert!(has_volatile_cache(&queue_folder_of(&at("8:2"))));
    }

    #[test]
    fn only_write_through_means_no_volatile_cache() {
        let folder = tempfile::tempdir().unwrap();
        let queue = folder.path();
        assert!(has_volatile_cache(queue) && !can_discard(queue));
        for (cache, volatile) in [("write back", true), ("write through", false), ("", true)] {
            std::fs::write(queue.join("write_cache"), format!("{cache}\n")).unwrap();
            assert_eq!(has_volatile_cache(queue), volatile, "{cache:?}");
        }
        for (most, can) in [("0", false), ("4294966784", true)] {
            std::fs::write(queue.join("discard_max_bytes"), format!("{most}\n")).unwrap();
            assert_eq!(can_discard(queue), can);
        }
    }
}
