//! Binds an identity to the hardware on which it was first used, so that a daemon does not start on a cloned machine.
//!
//! The record is a separate file, because earlier releases reject unknown keys in `identity.toml`.

use super::{IdentityError, write_durably};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;
use uuid::Uuid;

/// The system UUID from the firmware. It is not on any disk, survives a reboot, and is the same in all pods of a node.
pub(super) const SYSTEM_UUID_FILE: &str = "/sys/class/dmi/id/product_uuid";
const FILE: &str = "hardware.toml";

#[derive(Serialize, Deserialize)]
struct Binding {
    identity: Uuid,
    system_uuid: Uuid,
}

/// Fails if the identity is bound to other hardware, and binds it if it is not bound yet.
pub(super) fn bind(data_dir: &Path, identity: Uuid, source: &Path) -> Result<(), IdentityError> {
    let system_uuid = match read_system_uuid(source) {
        Ok(uuid) => uuid,
        Err(reason) => {
            tracing::info!(path = %source.display(), reason, "no system UUID; cannot check whether this machine is a clone");
            return Ok(());
        }
    };
    let path = data_dir.join(FILE);
    if let Some(binding) = read_binding(&path)?.filter(|binding| binding.identity == identity) {
        let recorded = binding.system_uuid;
        // A firmware update can change the byte order of the first three fields.
        if system_uuid == recorded || system_uuid.to_bytes_le() == recorded.into_bytes() {
            return Ok(());
        }
        return Err(IdentityError::OtherHardware {
            path,
            recorded,
            found: system_uuid,
        });
    }
    let binding = Binding {
        identity,
        system_uuid,
    };
    let text = toml::to_string(&binding).expect("two UUIDs always serialise");
    // A full file system must not stop a daemon that already has its identity.
    if let Err(error) = write_durably(data_dir, FILE, &text) {
        tracing::warn!(%error, "a clone of this machine could use its identity; correct the error and restart the daemon");
    }
    Ok(())
}

fn read_system_uuid(source: &Path) -> Result<Uuid, String> {
    let text = std::fs::read_to_string(source).map_err(|error| error.to_string())?;
    Uuid::parse_str(text.trim()).map_err(|error| error.to_string())
}

fn read_binding(path: &Path) -> Result<Option<Binding>, IdentityError> {
    let unreadable = |reason| IdentityError::UnknownHardware {
        path: path.to_owned(),
        reason,
    };
    match std::fs::read_to_string(path) {
        Ok(text) => toml::from_str(&text)
            .map(Some)
            .map_err(|error| unreadable(error.to_string())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(error.to_string())),
    }
}

#[cfg(test)]
mod test {
    use super::FILE;
    use crate::identity::Identity;
    use std::fs;
    use std::path::Path;
    use tempfile::TempDir;

    const ORIGINAL: &str = "01020304-0506-0708-090a-0b0c0d0e0f10\n";
    const SWAPPED: &str = "04030201-0605-0807-090A-0B0C0D0E0F10\n";
    const OTHER: &str = "11020304-0506-0708-090a-0b0c0d0e0f10\n";

    fn start(dir: &TempDir, system_uuid: &str) -> Result<Identity, String> {
        let source = dir.path().join("product_uuid");
        fs::write(&source, system_uuid).unwrap();
        Identity::load_or_create_on(dir.path(), &source).map_err(|error| error.to_string())
    }

    #[test]
    fn a_clone_is_refused_and_the_original_restarts() {
        let dir = TempDir::new().unwrap();
        let identity = start(&dir, "").unwrap(); // unbound, as after an upgrade
        for same in [ORIGINAL, SWAPPED, "", ORIGINAL] {
            assert_eq!(start(&dir, same).unwrap(), identity);
            let error = start(&dir, OTHER).unwrap_err();
            assert!(error.contains("if this machine is a clone"), "{error}");
        }
    }

    #[test]
    fn a_moved_machine_keeps_its_identity_and_a_reset_clone_gets_a_new_one() {
        for (deleted, is_same) in [(FILE, true), ("identity.toml", false)] {
            let dir = TempDir::new().unwrap();
            let identity = start(&dir, ORIGINAL).unwrap();
            fs::remove_file(dir.path().join(deleted)).unwrap();
            assert_eq!(start(&dir, OTHER).unwrap() == identity, is_same);
            start(&dir, ORIGINAL).unwrap_err();
        }
    }

    #[test]
    fn a_damaged_binding_is_not_replaced() {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join(FILE), "identity = 5").unwrap();
        let error = start(&dir, ORIGINAL).unwrap_err();
        assert!(error.contains("delete the file"), "{error}");
    }

    /// The directory of a release in `tests/stored` with an identity that is bound to [`ORIGINAL`].
    const STORED: &str = "bound-identity";

    fn copy_identity(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for name in [FILE, "identity.toml"] {
            fs::copy(from.join(name), to.join(name)).unwrap();
        }
    }

    #[test]
    fn identities_of_earlier_releases_stay_bound() {
        let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stored");
        let paths = fs::read_dir(all)
            .unwrap()
            .map(|entry| entry.unwrap().path().join(STORED));
        let paths: Vec<_> = paths.filter(|path| path.exists()).collect();
        assert!(!paths.is_empty());
        for path in paths {
            let dir = TempDir::new().unwrap();
            copy_identity(&path, dir.path());
            start(&dir, OTHER).unwrap_err();
            start(&dir, ORIGINAL).unwrap();
        }
    }

    #[test]
    #[ignore = "makes the data of a release: tests/stored/make.sh"]
    fn stored_data() {
        let into = std::env::var_os("UBS_STORED_INTO");
        let into = into.expect("UBS_STORED_INTO: a directory for the data");
        let dir = TempDir::new().unwrap();
        start(&dir, ORIGINAL).unwrap();
        copy_identity(dir.path(), &Path::new(&into).join(STORED));
    }
}
