//! Encrypts volumes with LUKS2 by running `cryptsetup`. The passphrase is passed only on its standard input.

use super::mounts::Device;
use super::programs::{failed, run, succeed};
use crate::core::names;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt;
use std::fs;
use std::io;
use std::path::Path;
use tonic::Status;

/// The entry of a StorageClass's Secret that holds the passphrase.
const PASSPHRASE: &str = "passphrase";
/// The exit code of `cryptsetup` if the passphrase matches no key slot.
const WRONG_KEY: i32 = 2;
/// The exit code of `cryptsetup` if the mapping is in use.
const BUSY: i32 = 5;
/// The memory cost of the key derivation, in KiB. Opening a volume needs this much, and a small node may open several
/// volumes at once.
const PBKDF_MEMORY_KIB: &str = "65536";

/// The passphrase of a volume. Debug output does not show it.
#[derive(Clone)]
pub(super) struct Key(String);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// Takes the passphrase from the secrets of a call. Returns `None` if the call has no secrets.
    pub(super) fn of(mut secrets: BTreeMap<String, String>) -> Result<Option<Self>, Status> {
        match secrets.remove(PASSPHRASE) {
            Some(key) if key.is_empty() => Err(Status::invalid_argument(format!(
                "secrets.{PASSPHRASE} is empty"
            ))),
            Some(key) => Ok(Some(Self(key))),
            None if secrets.is_empty() => Ok(None),
            None => Err(Status::invalid_argument(format!(
                "the Secret has no {PASSPHRASE} entry, which must hold the key of an encrypted volume"
            ))),
        }
    }
}

/// The open LUKS mapping of a volume.
#[derive(Clone, Debug)]
pub(super) struct Mapped {
    /// The name of the mapping in `cryptsetup`.
    pub(super) name: String,
    /// The decrypted device, which holds the file system.
    pub(super) device: Device,
    /// Whether the mapping is on top of the device that was passed to `mapped`.
    pub(super) is_current: bool,
}

/// Returns the name of a volume's mapping.
fn name(volume: &str) -> Option<String> {
    names::volume_id(volume).map(|id| format!("ublkstor-{id}"))
}

/// Finds the open mapping of a volume whose current device is `below`.
///
/// The holders that sysfs lists for the device number show whether the mapping is on top of that device. The device
/// name could not show this, because a new device may reuse the name of a removed one.
pub(super) fn mapped(volume: &str, below: Option<&Device>) -> io::Result<Option<Mapped>> {
    let Some(ours) = name(volume) else {
        return Ok(None);
    };
    for entry in fs::read_dir("/sys/block")? {
        let entry = entry?;
        let called = fs::read_to_string(entry.path().join("dm/name"));
        if called.is_ok_and(|called| called.trim_end() == ours) {
            let is_over = |(major, minor)| {
                let over = Path::new("/sys/dev/block").join(format!("{major}:{minor}/holders"));
                over.join(entry.file_name()).exists()
            };
            let device = Device::at(&Path::new("/dev").join(entry.file_name()));
            return Ok(device.map(|device| Mapped {
                name: ours,
                device,
                is_current: below.is_some_and(|below| is_over(below.number)),
            }));
        }
    }
    Ok(None)
}

fn logical_sector_size(device: &Path) -> io::Result<u32> {
    Ok(rustix::fs::ioctl_blksszget(fs::File::open(device)?)?)
}

/// Writes a new LUKS header. This destroys any data on the device.
pub(super) async fn encrypt(device: &Path, key: &Key) -> Result<(), Status> {
    // By default cryptsetup uses the physical sector size, which would hide 512-byte sectors from the pod.
    let sector_size = logical_sector_size(device).map_err(|error| {
        Status::internal(format!(
            "cannot read the sector size of {}: {error}",
            device.display()
        ))
    })?;
    let sector_size = format!("--sector-size={sector_size}");
    let options = [
        "luksFormat",
        "--type=luks2",
        &sector_size,
        "--batch-mode",
        "--key-file=-",
        "--pbkdf-memory",
        PBKDF_MEMORY_KIB,
    ];
    let args = options.map(OsStr::new).into_iter();
    let args: Vec<&OsStr> = args.chain([device.as_os_str()]).collect();
    succeed("cryptsetup", &args, &key.0).await
}

/// Opens the mapping. Discards are passed through, so that the stores can reclaim space. The kernel keyring is
/// disabled, so that the mapping can be resized without the passphrase.
pub(super) async fn open(volume: &str, device: &Path, key: &Key) -> Result<(), Status> {
    let name = name(volume).unwrap_or_default();
    let options = [
        "open",
        "--type=luks2",
        "--key-file=-",
        "--allow-discards",
        "--disable-keyring",
    ];
    let args = options.map(OsStr::new).into_iter();
    let args = args.chain([device.as_os_str(), OsStr::new(&name)]);
    let args: Vec<&OsStr> = args.collect();
    let ended = run("cryptsetup", &args, &key.0).await?;
    match ended.status.code() {
        Some(0) => Ok(()),
        Some(WRONG_KEY) => Err(Status::failed_precondition(format!(
            "the {PASSPHRASE} of the Secret does not open volume {volume}; nothing was changed: set it to the \
             passphrase that the volume was encrypted with"
        ))),
        _ => Err(failed("cryptsetup", &args, &ended)),
    }
}

/// Closes a mapping. If it is in use, it stays open and the error names it.
pub(super) async fn close(name: &str) -> Result<(), Status> {
    let args = ["close", name].map(OsStr::new);
    let ended = run("cryptsetup", &args, "").await?;
    match ended.status.code() {
        Some(0) => Ok(()),
        Some(BUSY) => Err(Status::failed_precondition(format!(
            "/dev/mapper/{name} is still open; stop the process that uses it"
        ))),
        _ => Err(failed("cryptsetup", &args, &ended)),
    }
}

/// Grows a mapping to the size of its device.
pub(super) async fn grow(name: &str) -> Result<(), Status> {
    let args = ["resize", name].map(OsStr::new);
    succeed("cryptsetup", &args, "").await
}

#[cfg(test)]
mod test {
    use super::*;

    fn secrets(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn the_passphrase_is_read_from_the_secret_and_never_shown() {
        let key = Key::of(secrets(&[("passphrase", "hush"), ("user", "x")])).unwrap();
        assert_eq!(format!("{key:?}"), "Some(Key)");
        assert!(Key::of(secrets(&[])).unwrap().is_none());
        for wrong in [("passphrase", ""), ("password", "hush")] {
            let reason = Key::of(secrets(&[wrong])).unwrap_err();
            assert!(reason.message().contains("passphrase"), "{reason}");
            assert!(!reason.message().contains("hush"), "{reason}");
        }
    }

    #[test]
    fn an_unknown_volume_has_no_mapping() {
        assert!(mapped("x", None).unwrap().is_none());
        assert!(
            mapped("11111111-2222-4333-8444-555555555555", None)
                .unwrap()
                .is_none()
        );
    }
}
