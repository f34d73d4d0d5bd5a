//! Stores a daemon's identity in its data directory, so that it survives restarts: the daemon's UUID, which is
//! generated at the first start, and the cluster that it has joined.

mod hardware;

use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// The name of the identity file in the data directory.
const FILE: &str = "identity.toml";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// The UUID of this server or host.
    pub uuid: Uuid,
    /// The cluster that the daemon has joined, or `None` before it joins one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Uuid>,
}

/// The identity cannot be read or stored.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot {what} {path}: {source}")]
    System {
        /// The failed operation, such as "read" or "write".
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path} is damaged ({source}); restore it, or move it away to start as a new server")]
    Damaged {
        path: PathBuf,
        source: Box<toml::de::Error>,
    },
    #[error(
        "the data directory belongs to the machine with the system UUID {recorded}, but this machine has {found}; \
         if this machine is a clone, empty its data_dir and give it a different name; if you have moved the daemon to \
         this hardware and it will not run on the old one again, delete {path}"
    )]
    OtherHardware {
        path: PathBuf,
        recorded: Uuid,
        found: Uuid,
    },
    #[error("cannot read {path} ({reason}); unless this machine is a clone, delete the file")]
    UnknownHardware { path: PathBuf, reason: String },
}

impl Identity {
    /// Reads the identity from a data directory, or creates one if there is none. Fails on a cloned machine.
    pub fn load_or_create(data_dir: &Path) -> Result<Self, IdentityError> {
        Self::load_or_create_on(data_dir, Path::new(hardware::SYSTEM_UUID_FILE))
    }

    fn load_or_create_on(data_dir: &Path, system_uuid_file: &Path) -> Result<Self, IdentityError> {
        let identity = Self::load(data_dir)?.map_or_else(|| Self::create(data_dir), Ok)?;
        hardware::bind(data_dir, identity.uuid, system_uuid_file)?;
        Ok(identity)
    }

    fn create(data_dir: &Path) -> Result<Self, IdentityError> {
        let identity = Self {
            uuid: Uuid::new_v4(),
            cluster: None,
        };
        identity.save(data_dir)?;
        Ok(identity)
    }

    /// Reads the identity from a data directory, if it has one.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = data_dir.join(FILE);
        match std::fs::read_to_string(&path) {
            Ok(text) => toml::from_str(&text)
                .map(Some)
                .map_err(|source| IdentityError::Damaged {
                    path,
                    source: Box::new(source),
                }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(IdentityError::System {
                what: "read",
                path,
                source,
            }),
        }
    }

    /// Writes the identity atomically. It is durable when this returns.
    pub fn save(&self, data_dir: &Path) -> Result<(), IdentityError> {
        let text = toml::to_string(self).expect("two UUIDs always serialise");
        write_durably(data_dir, FILE, &text)
    }
}

fn write_durably(data_dir: &Path, name: &str, text: &str) -> Result<(), IdentityError> {
    let path = data_dir.join(name);
    let write = || -> io::Result<()> {
        std::fs::create_dir_all(data_dir)?;
        let draft = data_dir.join(format!("{name}.new"));
        let mut file = File::create(&draft)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&draft, &path)?;
        File::open(data_dir)?.sync_all()
    };
    write().map_err(|source| IdentityError::System {
        what: "write",
        path,
        source,
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_identity_is_generated_once_and_stores_its_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Identity::load_or_create(dir.path()).unwrap();
        assert_eq!(first.cluster, None);
        first.cluster = Some(Uuid::new_v4());
        first.save(dir.path()).unwrap();
        assert_eq!(Identity::load_or_create(dir.path()).unwrap(), first);
    }

    #[test]
    fn a_damaged_identity_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "uuid = 5").unwrap();
        let error = Identity::load_or_create(dir.path()).unwrap_err();
        assert!(
            error.to_string().contains("identity.toml is damaged"),
            "{error}"
        );
        assert_eq!(
            std::fs::read_to_string(dir.path().join(FILE)).unwrap(),
            "uuid = 5"
        );
    }
}
