//! An export is written to `FILE.ubsctl-partial`, which is renamed to `FILE` when it is complete.
//!
//! A running export holds a lock on the partial file. An unlocked one was left by a killed export.

use crate::file_io::{cannot, is_same_file};
use crate::observer::Observer;
use backup::jobs::JobError;
use std::fs::{File, Metadata, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

/// Deletes the partial file when it is dropped without [`Self::commit`].
#[derive(Debug)]
pub(crate) struct PartialFile {
    file: File,
    path: PathBuf,
    target: PathBuf,
    observer: &'static dyn Observer,
}

impl PartialFile {
    /// Returns the guard and a handle for writing. `target` must be absent or an empty file.
    pub(crate) fn create(
        target: &Path,
        observer: &'static dyn Observer,
    ) -> Result<(Self, File), JobError> {
        let target = resolve(target)?;
        let existing = check_replaceable(&target)?;
        let mut path = target.clone().into_os_string();
        path.push(".ubsctl-partial");
        let path = PathBuf::from(path);
        remove_stale(&path)?;
        let file = File::create_new(&path).map_err(|e| cannot("create", &path, e))?;
        lock(&file, &path)?;
        let partial = Self {
            file,
            path,
            target,
            observer,
        };
        let failed = |error| cannot("create", &partial.path, error);
        // For example a private file from mktemp.
        if let Some(existing) = existing {
            partial.copy_owner(&existing)?;
            partial
                .file
                .set_permissions(existing.permissions())
                .map_err(failed)?;
        }
        let writer = partial.file.try_clone().map_err(failed)?;
        Ok((partial, writer))
    }

    fn copy_owner(&self, existing: &Metadata) -> Result<(), JobError> {
        let ours = self
            .file
            .metadata()
            .map_err(|e| cannot("examine", &self.path, e))?;
        let (user, group) = (existing.uid(), existing.gid());
        if (ours.uid(), ours.gid()) == (user, group) {
            return Ok(());
        }
        fchown(&self.file, Some(user), Some(group)).map_err(|error| {
            JobError::Failed(format!(
                "cannot keep the owner and group ({user}:{group}) of {}: {error}; run the export as \
                 root, or use `--to -` and redirect standard output to the file",
                self.target.display()
            ))
        })
    }

    /// Gives the file its final name, durably. Its data must have been synced.
    pub(crate) fn commit(self) -> Result<(), JobError> {
        if !is_at(&self.file, &self.path) {
            return Err(JobError::Failed(format!(
                "{} was deleted or replaced during the export; run the export again",
                self.path.display()
            )));
        }
        check_replaceable(&self.target)?;
        std::fs::rename(&self.path, &self.target).map_err(|e| cannot("rename", &self.path, e))?;
        let directory = self.target.parent().expect("the path is absolute");
        let synced = File::open(directory).and_then(|directory| directory.sync_all());
        synced.map_err(|e| cannot("sync", directory, e))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if is_at(&self.file, &self.path)
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            self.observer
                .notice(&cannot("delete", &self.path, error).to_string());
        }
    }
}

/// Returns the absolute path, after following a symbolic link so that the rename keeps the link.
fn resolve(target: &Path) -> Result<PathBuf, JobError> {
    if target.symlink_metadata().is_ok() {
        return target.canonicalize().map_err(|e| cannot("open", target, e));
    }
    let absolute = std::path::absolute(target).map_err(|e| cannot("open", target, e))?;
    if absolute.parent() == Some(Path::new("/dev")) {
        let target = target.display();
        return Err(JobError::Usage(format!(
            "there is no device {target}; see `lsblk`"
        )));
    }
    Ok(absolute)
}

/// Returns the metadata of an empty file, and `None` if there is no file.
fn check_replaceable(target: &Path) -> Result<Option<Metadata>, JobError> {
    match target.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(cannot("examine", target, error)),
        Ok(found) if found.is_file() && found.len() == 0 => Ok(Some(found)),
        Ok(_) => Err(JobError::Unsafe(format!(
            "{} exists and is not empty; delete it, or name another file",
            target.display()
        ))),
    }
}

fn remove_stale(path: &Path) -> Result<(), JobError> {
    // NFS grants an exclusive lock only on a file that is open for writing.
    let stale = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(|e| cannot("open", path, e))?,
    };
    lock(&stale, path)?;
    std::fs::remove_file(path).map_err(|e| cannot("delete", path, e))
}

fn lock(file: &File, path: &Path) -> Result<(), JobError> {
    match file.try_lock() {
        Ok(()) if is_at(file, path) => Ok(()),
        Ok(()) | Err(TryLockError::WouldBlock) => Err(JobError::Unsafe(format!(
            "another export is writing to {}; wait for it to finish, or name another file",
            path.display()
        ))),
        Err(TryLockError::Error(error)) => Err(cannot("lock", path, error)),
    }
}

fn is_at(file: &File, path: &Path) -> bool {
    path.symlink_metadata()
        .is_ok_and(|found| is_same_file(file, &found))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::observer::test::Silent;
    use std::io::Write as _;
    use std::os::unix::fs::PermissionsExt as _;

    fn names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).unwrap();
        entries
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect()
    }

    #[test]
    fn a_stale_partial_file_is_replaced_and_a_locked_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("disk");
        std::fs::write(dir.path().join("disk.ubsctl-partial"), "old data").unwrap();
        let (partial, mut file) = PartialFile::create(&target, &Silent).unwrap();
        file.write_all(b"new").unwrap();
        assert!(matches!(
            PartialFile::create(&target, &Silent),
            Err(JobError::Unsafe(_))
        ));
        assert_eq!(names(dir.path()), ["disk.ubsctl-partial"]);
        partial.commit().unwrap();
        assert_eq!(names(dir.path()), ["disk"]);
        assert_eq!(std::fs::read(&target).unwrap(), b"new");
    }

    #[test]
    fn a_file_that_appears_during_the_export_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("disk");
        let (partial, _) = PartialFile::create(&target, &Silent).unwrap();
        std::fs::write(&target, "precious").unwrap();
        assert!(matches!(partial.commit(), Err(JobError::Unsafe(_))));
        assert_eq!(names(dir.path()), ["disk"]);
        assert_eq!(std::fs::read(&target).unwrap(), b"precious");
    }

    #[test]
    fn an_empty_file_keeps_its_permissions_and_its_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        let (target, link) = (dir.path().join("disk"), dir.path().join("link"));
        let private = std::fs::Permissions::from_mode(0o600);
        File::create(&target)
            .unwrap()
            .set_permissions(private)
            .unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let (partial, mut file) = PartialFile::create(&link, &Silent).unwrap();
        file.write_all(b"new").unwrap();
        partial.commit().unwrap();
        assert!(link.is_symlink());
        assert_eq!(std::fs::read(&target).unwrap(), b"new");
        assert_eq!(
            target.metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
    }

    mod as_root {
        use super::*;

        #[test]
        #[ignore = "needs root"]
        fn an_empty_file_keeps_its_owner_and_group() {
            let (user, group) = (1, 2);
            let dir = tempfile::tempdir().unwrap();
            let target = dir.path().join("disk");
            fchown(File::create(&target).unwrap(), Some(user), Some(group)).unwrap();
            PartialFile::create(&target, &Silent)
                .unwrap()
                .0
                .commit()
                .unwrap();
            let found = target.metadata().unwrap();
            assert_eq!((found.uid(), found.gid()), (user, group));
        }
    }
}
