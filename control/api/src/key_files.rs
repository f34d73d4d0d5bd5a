//! Reads and writes the files that hold secrets: `cluster.key` and `identity.pem`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use trust::{Identity, KeyRing, Name, PrivateKey};

/// The name of the cluster key in the data directory of a metad.
pub const CLUSTER_KEY_FILE: &str = "cluster.key";
/// The name of the identity in the data directory of any other daemon.
pub const IDENTITY_FILE: &str = "identity.pem";
/// The number of bytes that are read. The parsers refuse a file of this size.
const FILE_BYTES_MAX: u64 = 64 * 1024;
/// The permissions that a secret must not have. The group may read it, because Kubernetes mounts Secrets that way.
const EXPOSING_MODE: u32 = 0o027;

#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error("cannot {what} {path}: {error}")]
    System {
        what: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error(
        "{path} holds a secret, but other users have access to it (mode {mode:04o}); run `chmod 600 {path}`"
    )]
    Exposed { path: PathBuf, mode: u32 },
    #[error("{path}: {error}")]
    DamagedKey { path: PathBuf, error: trust::Error },
    #[error(
        "{path} is damaged: {error}; restore it, or replace it with `ubsctl join --again` and a new token"
    )]
    DamagedIdentity { path: PathBuf, error: trust::Error },
}

impl KeyFileError {
    pub const fn is_exposed(&self) -> bool {
        matches!(self, Self::Exposed { .. })
    }

    pub fn is_permission_denied(&self) -> bool {
        matches!(self, Self::System { error, .. } if error.kind() == io::ErrorKind::PermissionDenied)
    }
}

/// Reads a file to which other users must have no access. Returns `None` if it does not exist.
pub fn read_secret(path: &Path) -> Result<Option<String>, KeyFileError> {
    let failed = |error| KeyFileError::System {
        what: "read",
        path: path.to_owned(),
        error,
    };
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(failed)?,
    };
    let mode = file.metadata().map_err(failed)?.mode() & 0o777;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(failed)?;
    if mode & EXPOSING_MODE != 0 {
        let path = path.to_owned();
        return Err(KeyFileError::Exposed { path, mode });
    }
    Ok(Some(trust::saved_text::to_string(&bytes)))
}

/// Replaces the file atomically and durably, with mode 0600. If root writes it, it gets the owner of its directory, so
/// that a daemon with its own user can read what `ubsctl` wrote.
pub fn write_secret(path: &Path, text: &str) -> Result<(), KeyFileError> {
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    let directory = parent.unwrap_or(Path::new("."));
    let draft = path.with_added_extension(format!("{}.new", uuid::Uuid::new_v4().simple()));
    let write = || -> io::Result<()> {
        let directory = File::open(directory)?;
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&draft)?;
        if rustix::process::geteuid().is_root() {
            let owner = directory.metadata()?;
            if owner.uid() != 0 {
                std::os::unix::fs::fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
            }
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&draft, path)?;
        directory.sync_all()
    };
    write().map_err(|error| {
        // The draft may not exist, and the first error is the one to report.
        drop(fs::remove_file(&draft));
        KeyFileError::System {
            what: "write",
            path: path.to_owned(),
            error,
        }
    })
}

/// Returns `None` if the file does not exist.
pub fn read_key_ring(path: &Path) -> Result<Option<KeyRing>, KeyFileError> {
    let ring = read_secret(path)?.map(|text| KeyRing::parse(&text));
    ring.transpose().map_err(|error| KeyFileError::DamagedKey {
        path: path.to_owned(),
        error,
    })
}

pub fn write_key_ring(path: &Path, ring: &KeyRing) -> Result<(), KeyFileError> {
    write_secret(path, &(ring.encode() + "\n"))
}

/// The two kinds of file with which a program can authenticate.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "a secret must not be logged")]
pub enum KeyOrIdentity {
    Key(KeyRing),
    Identity(Identity),
}

impl KeyOrIdentity {
    /// Returns the name under which the reader of the file connects.
    pub const fn name(&self) -> Name {
        match self {
            Self::Key(_) => Name::ROOT,
            Self::Identity(identity) => identity.name(),
        }
    }
}

/// Returns `None` if the file does not exist.
pub fn read_key_or_identity(path: &Path) -> Result<Option<KeyOrIdentity>, KeyFileError> {
    let Some(text) = read_secret(path)? else {
        return Ok(None);
    };
    let is_key = KeyRing::has_prefix(&text) || path.ends_with(CLUSTER_KEY_FILE);
    let path = path.to_owned();
    let contents = if is_key {
        let ring = KeyRing::parse(&text).map(KeyOrIdentity::Key);
        ring.map_err(|error| KeyFileError::DamagedKey { path, error })
    } else {
        let identity = Identity::parse(&text).map(KeyOrIdentity::Identity);
        identity.map_err(|error| KeyFileError::DamagedIdentity { path, error })
    };
    contents.map(Some)
}

/// Writes an identity, and deletes the key that [`pending_key`] stored for it.
pub fn write_identity(path: &Path, identity: &Identity) -> Result<(), KeyFileError> {
    write_secret(path, &identity.encode())?;
    let path = pending_path(path);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(KeyFileError::System {
            what: "delete",
            path,
            error,
        }),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn pending_path(identity: &Path) -> PathBuf {
    identity.with_added_extension("pending")
}

/// Returns the private key with which to request the identity at `path`. The key is stored first, because metad
/// certifies only one key for a name: after a crash, the request must be repeated with the same key.
pub fn pending_key(path: &Path) -> Result<PrivateKey, KeyFileError> {
    let path = pending_path(path);
    if let Some(Ok(key)) = read_secret(&path)?.map(|text| PrivateKey::parse(&text)) {
        return Ok(key);
    }
    let key = PrivateKey::generate();
    write_secret(&path, &key.encode())?;
    Ok(key)
}

#[cfg(test)]
mod test {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;
    use trust::ClusterKey;

    #[test]
    fn a_key_that_was_saved_as_utf_16_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CLUSTER_KEY_FILE);
        let ring = KeyRing::new(ClusterKey::generate());
        write_key_ring(&path, &ring).unwrap();
        let text = format!("\u{feff}{}", fs::read_to_string(&path).unwrap());
        let saved: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&path, saved).unwrap();
        assert_eq!(read_key_ring(&path).unwrap().unwrap().ids(), ring.ids());
    }

    #[test]
    fn a_key_that_other_users_can_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CLUSTER_KEY_FILE);
        assert!(read_key_ring(&path).unwrap().is_none());
        let ring = KeyRing::new(ClusterKey::generate());
        write_key_ring(&path, &ring).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o440)).unwrap();
        assert_eq!(read_key_ring(&path).unwrap().unwrap().ids(), ring.ids());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = read_key_ring(&path).err().unwrap();
        assert!(
            error.is_exposed() && error.to_string().contains("chmod 600"),
            "{error}"
        );
    }

    #[test]
    fn a_pending_key_is_reused_until_its_identity_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(IDENTITY_FILE);
        let request = pending_key(&path).unwrap().request();
        assert_eq!(pending_key(&path).unwrap().request(), request);
        let identity = KeyRing::new(ClusterKey::generate()).identity(Name::ROOT);
        write_identity(&path, &identity).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        let stored = read_key_or_identity(&path).unwrap();
        assert!(matches!(stored, Some(KeyOrIdentity::Identity(_))));
    }
}
