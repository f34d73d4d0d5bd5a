//! Opens LMDB environments. The only unsafe code of the crate: LMDB maps a file, and Rust cannot
//! know that nobody else changes it.
#![allow(unsafe_code, reason = "heed's open is unsafe; see SAFETY")]

use heed::{Env, EnvOpenOptions, WithoutTls};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::Path;

/// Part of the map that the file gets at once.
const RESERVED_PART: u64 = 64;
/// Most of what is free that it takes: this part.
const RESERVED_SHARE: u64 = 4;
/// More than a transaction writes.
const ROOM_BYTES: u64 = 4 << 20;

/// An environment of ours: the only one on its directory, on this machine.
#[derive(Debug)]
pub(crate) struct OwnedEnv {
    pub(crate) env: Env<WithoutTls>,
    /// Held as long as the map: dropped after `env`, in field order.
    _lock: File,
}

pub(crate) fn open(dir: &Path, map_bytes: usize, databases: u32) -> io::Result<OwnedEnv> {
    std::fs::create_dir_all(dir)?;
    let path = dir.join("owner");
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)?;
    lock.try_lock().map_err(|e| match e {
        TryLockError::WouldBlock => io::Error::new(
            io::ErrorKind::ResourceBusy,
            format!("{} is in use by another metad", dir.display()),
        ),
        TryLockError::Error(e) => e,
    })?;
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    options.map_size(map_bytes).max_dbs(databases);
    // SAFETY: the map must not be changed by others while it is open. The directory is metad's
    // own, and the exclusive lock above keeps a second process and a second open of ours away for
    // as long as the environment lives. No flag that weakens LMDB's own locking is set.
    let env = unsafe { options.open(dir) }.map_err(to_io)?;
    reserve(&dir.join("data.mdb"), map_bytes as u64 / RESERVED_PART)?;
    Ok(OwnedEnv { env, _lock: lock })
}

/// Gives the file its first blocks, so that it can be written when others have filled the file system. Where
/// little is free it takes nothing from them.
fn reserve(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let room = rustix::fs::fstatvfs(&file)?;
    let free = room.f_bavail.saturating_mul(room.f_frsize);
    if free / RESERVED_SHARE < bytes {
        tracing::warn!(path = %path.display(), free, "little room: nothing is reserved");
        return Ok(());
    }
    match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes) {
        // Not every file system can do that.
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Whether a write to this directory failed with `e` for want of room, and not because the disk fails. LMDB
/// says `EIO` when the file system has taken a part of a write only.
pub(crate) fn is_full(dir: &Path, e: &io::Error) -> bool {
    wants_room(e) || (e.raw_os_error() == Some(Errno::IO.raw_os_error()) && !has_room(dir))
}

fn wants_room(e: &io::Error) -> bool {
    let kind = e.kind();
    kind == io::ErrorKind::StorageFull || kind == io::ErrorKind::QuotaExceeded
}

/// Whether a file here can have as much as any transaction writes. Only a refusal for want of room says no.
fn has_room(dir: &Path) -> bool {
    let path = dir.join("room");
    let tried = File::create(&path).and_then(|file| {
        fallocate(&file, FallocateFlags::empty(), 0, ROOM_BYTES).map_err(io::Error::from)
    });
    // Whether it is there or not: it holds nothing.
    drop(std::fs::remove_file(&path));
    !tried.is_err_and(|e| wants_room(&e))
}

/// LMDB's errors as IO errors, with its text.
pub(crate) fn to_io(e: heed::Error) -> io::Error {
    let full = matches!(e, heed::Error::Mdb(heed::MdbError::MapFull));
    if let heed::Error::Io(e) = e {
        return e;
    }
    let kind = if full {
        io::ErrorKind::StorageFull
    } else {
        io::ErrorKind::Other
    };
    io::Error::new(kind, e)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn want_of_room_is_told_from_a_disk_that_fails() {
        let dir = tempfile::TempDir::new().unwrap();
        let of = |errno: Errno| is_full(dir.path(), &errno.into());
        assert!(of(Errno::NOSPC) && of(Errno::DQUOT));
        assert!(!of(Errno::IO), "there is room here");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
