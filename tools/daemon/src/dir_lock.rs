//! An exclusive lock on a directory, so that only one process uses it at a time.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// Holds the lock on a directory until it is dropped, or until the process ends for any reason.
#[derive(Debug)]
pub struct DirLock {
    _lock: File,
}

#[derive(Debug, thiserror::Error)]
pub enum DirLockError {
    #[error(
        "another process uses {0}; give each daemon its own directories, or stop the other process"
    )]
    Used(PathBuf),
    #[error("cannot lock {path}: {source}")]
    System { path: PathBuf, source: io::Error },
}

impl DirLock {
    /// Creates the directory if necessary, and locks it.
    pub fn acquire(dir: &Path) -> Result<Self, DirLockError> {
        let path = dir.join("lock");
        let open = || {
            std::fs::create_dir_all(dir)?;
            File::create(&path)
        };
        let failed = |source| DirLockError::System {
            path: path.clone(),
            source,
        };
        let lock = open().map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(DirLockError::Used(dir.to_owned())),
            Err(TryLockError::Error(source)) => Err(failed(source)),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_directory_has_one_owner_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("a/b");
        let own = DirLock::acquire(&inner).unwrap();
        let error = DirLock::acquire(&inner).unwrap_err();
        assert!(matches!(&error, DirLockError::Used(dir) if *dir == inner));
        drop(own);
        DirLock::acquire(&inner).unwrap();
    }
}
