//! Opens LMDB environments, and tells a full file system from a failing disk. This is the crate's only unsafe code:
//! LMDB maps a file, and Rust cannot know that no other process changes it.
#![allow(unsafe_code, reason = "heed's open is unsafe; see SAFETY")]

use heed::{CommitOrAbort, Database, Env, EnvOpenOptions, WithoutTls};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::Path;

/// The file is preallocated to the map size divided by this number.
const RESERVED_PART: u64 = 64;
/// The preallocation may use at most the free space divided by this number.
const RESERVED_SHARE: u64 = 4;
/// A size that exceeds what any transaction writes.
const FREE_SPACE_PROBE_BYTES: u64 = 4 << 20;

/// An LMDB environment with an exclusive lock on its directory.
#[derive(Debug)]
pub(crate) struct OwnedEnv {
    pub(crate) env: Env<WithoutTls>,
    /// The lock must outlive the map. Fields are dropped in order, so it is released after `env`.
    _lock: File,
}

impl OwnedEnv {
    /// Opens a table, and creates it if it does not exist.
    pub(crate) fn table<K: 'static, V: 'static>(
        &self,
        name: &str,
    ) -> io::Result<Database<'static, K, V>> {
        let txn = self.env.write_txn().map_err(to_io)?;
        let created = self.env.create_databases_and_commit(txn, |opener, txn| {
            let table = opener.create_database::<K, V>(txn, Some(name));
            table.map(CommitOrAbort::<_, ()>::Commit)
        });
        Ok(created.map_err(to_io)?.unwrap_commit())
    }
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
    // SAFETY: no other process or mapping may change the file while it is mapped. The directory belongs to metad, and
    // the exclusive lock above excludes a second process and a second open in this process for the lifetime of the
    // environment. No flag that weakens LMDB's own locking is set.
    let env = unsafe { options.open(dir) }.map_err(to_io)?;
    reserve(&dir.join("data.mdb"), map_bytes as u64 / RESERVED_PART)?;
    Ok(OwnedEnv { env, _lock: lock })
}

/// Preallocates the file's first blocks, so that it stays writable when other programs fill the file system. Does
/// nothing if little space is free.
fn reserve(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let stats = rustix::fs::fstatvfs(&file)?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    if free / RESERVED_SHARE < bytes {
        tracing::warn!(path = %path.display(), free, "little free space: nothing is preallocated");
        return Ok(());
    }
    match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes) {
        // Not every file system supports preallocation.
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Returns whether a write to this directory failed with `e` for lack of space, and not because the disk is failing.
/// LMDB reports a short write as `EIO`.
pub(crate) fn is_full(dir: &Path, e: &io::Error) -> bool {
    is_out_of_space(e)
        || (e.raw_os_error() == Some(Errno::IO.raw_os_error()) && !has_free_space(dir))
}

fn is_out_of_space(e: &io::Error) -> bool {
    let kind = e.kind();
    kind == io::ErrorKind::StorageFull || kind == io::ErrorKind::QuotaExceeded
}

/// Returns whether the directory has space for any transaction. Only an out-of-space error makes the result false.
fn has_free_space(dir: &Path) -> bool {
    let path = dir.join("room");
    let tried = File::create(&path).and_then(|file| {
        fallocate(&file, FallocateFlags::empty(), 0, FREE_SPACE_PROBE_BYTES)
            .map_err(io::Error::from)
    });
    // The probe file holds no data, so a failure to remove it does not matter.
    drop(std::fs::remove_file(&path));
    !tried.is_err_and(|e| is_out_of_space(&e))
}

/// Converts an LMDB error to an IO error with the same text.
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
    fn a_lack_of_space_is_distinguished_from_a_failing_disk() {
        let dir = tempfile::TempDir::new().unwrap();
        let of = |errno: Errno| is_full(dir.path(), &errno.into());
        assert!(of(Errno::NOSPC) && of(Errno::DQUOT));
        assert!(!of(Errno::IO), "the directory has free space");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
