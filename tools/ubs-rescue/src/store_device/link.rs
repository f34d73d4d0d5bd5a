//! The symbolic link that gives a store device a stable name. Its number changes from one start to the next.

use crate::failure::Failure;
use crate::output::warn;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Checks that a link can be created at `path`, and returns that path with its directory resolved. Only the link of an
/// earlier store device may be replaced.
pub(super) fn check(path: &Path) -> Result<PathBuf, Failure> {
    let invalid = |reason: &dyn std::fmt::Display| {
        Failure::Usage(format!("--link {}: {reason}", path.display()))
    };
    let absolute = std::path::absolute(path).map_err(|error| invalid(&error))?;
    let (Some(directory), Some(name)) = (absolute.parent(), absolute.file_name()) else {
        return Err(invalid(&"the path needs a file name"));
    };
    let directory = directory.canonicalize();
    let resolved = directory
        .map_err(|error| invalid(&format!("{error}; create its directory first")))?
        .join(name);
    match fs::read_link(&resolved) {
        Ok(target) if target.to_string_lossy().starts_with("/dev/ublkb") => Ok(resolved),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(resolved),
        Ok(_) | Err(_) => Err(Failure::Unsafe(format!(
            "--link {}: this path exists and is not the link of a store device; choose another path",
            path.display()
        ))),
    }
}

/// A link that is deleted when this is dropped, unless another process has replaced it.
pub(super) struct Link {
    path: PathBuf,
    device: PathBuf,
}

impl Link {
    pub(super) fn create(path: PathBuf, device: &Path) -> Result<Self, Failure> {
        let created = remove(&path).and_then(|()| std::os::unix::fs::symlink(device, &path));
        created.map_err(|error| {
            Failure::Error(format!(
                "cannot create the link {}: {error}",
                path.display()
            ))
        })?;
        Ok(Self {
            path,
            device: device.to_owned(),
        })
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if fs::read_link(&self.path).is_ok_and(|target| target == self.device)
            && let Err(error) = remove(&self.path)
        {
            warn(&format!(
                "cannot delete the link {}: {error}",
                self.path.display()
            ));
        }
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_the_link_of_a_store_device_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::write(at("file"), "data").unwrap();
        std::os::unix::fs::symlink(at("file"), at("other")).unwrap();
        for name in ["file", "other"] {
            assert!(
                matches!(check(&at(name)), Err(Failure::Unsafe(_))),
                "{name}"
            );
        }
        assert!(matches!(check(&at("missing/link")), Err(Failure::Usage(_))));

        let create = |device| Link::create(check(&at("link")).unwrap(), Path::new(device)).unwrap();
        let (first, second) = (create("/dev/ublkb901"), create("/dev/ublkb902"));
        drop(first);
        assert_eq!(
            fs::read_link(at("link")).unwrap(),
            Path::new("/dev/ublkb902")
        );
        drop(second);
        assert!(fs::symlink_metadata(at("link")).is_err());
    }
}
