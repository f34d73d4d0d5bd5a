//! Encrypted volumes: LUKS2, by `cryptsetup`. A key is in its standard input, and nowhere else.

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

/// Where the Secret of a class has the key.
const PASSPHRASE: &str = "passphrase";
/// What `cryptsetup` answers when no key slot fits.
const WRONG_KEY: i32 = 2;
/// What `cryptsetup` answers when something has a mapping open.
const BUSY: i32 = 5;
/// Memory in KiB that guessing a key takes, and opening a volume: several may be opened at once on a small node.
const GUESS_KIB: &str = "65536";

/// What opens a volume. It is not shown.
#[derive(Clone)]
pub(super) struct Key(String);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// The one of a call, if that has brought any.
    pub(super) fn of(mut secrets: BTreeMap<String, String>) -> Result<Option<Self>, Status> {
        match secrets.remove(PASSPHRASE) {
            Some(key) if key.is_empty() => Err(Status::invalid_argument(format!(
                "secrets.{PASSPHRASE} is empty"
            ))),
            Some(key) => Ok(Some(Self(key))),
            None if secrets.is_empty() => Ok(None),
            None => Err(Status::invalid_argument(format!(
                "the Secret has no {PASSPHRASE}; that is where the key of an encrypted volume is looked for"
            ))),
        }
    }
}

/// An encrypted volume that is open.
#[derive(Clone, Debug)]
pub(super) struct Mapped {
    /// As `cryptsetup` calls it.
    pub(super) name: String,
    /// What file systems are made on.
    pub(super) device: Device,
    /// It lies over the device that was asked about.
    pub(super) is_current: bool,
}

/// The name of a volume's mapping.
fn name(volume: &str) -> Option<String> {
    names::volume_id(volume).map(|id| format!("ublkstor-{id}"))
}

/// What is open of a volume, whose device is `below` now.
///
/// The kernel says by the device who is over it. By name that could not be told: a new device may be called as the one
/// that has gone.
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

/// Whatever the device seems to hold is gone.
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
        GUESS_KIB,
    ];
    let args = options.map(OsStr::new).into_iter();
    let args: Vec<&OsStr> = args.chain([device.as_os_str()]).collect();
    succeed("cryptsetup", &args, &key.0).await
}

/// Discards go through, so that space comes back. The kernel's keyring is left out: a mapping grows without the key.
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
            "the {PASSPHRASE} of the Secret does not open volume {volume}; nothing was changed: put the one there that it \
             was encrypted with"
        ))),
        _ => Err(failed("cryptsetup", &args, &ended)),
    }
}

/// What is busy stays, and the answer names it.
pub(super) async fn close(name: &str) -> Result<(), Status> {
    let args = ["close", name].map(OsStr::new);
    let ended = run("cryptsetup", &args, "").await?;
    match ended.status.code() {
        Some(0) => Ok(()),
        Some(BUSY) => Err(Status::failed_precondition(format!(
            "something has /dev/mapper/{name} open; end what uses it"
        ))),
        _ => Err(failed("cryptsetup", &args, &ended)),
    }
}

/// Lets a mapping have all of its device.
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
    fn a_key_is_found_and_shown_to_nobody() {
        let key = Key::of(secrets(&[("passphrase", "hush"), ("user", "x")])).unwrap();
        assert_eq!(format!("{key:?}"), "Some(Key)");
        assert!(Key::of(secrets(&[])).unwrap().is_none());
        for wrong in [("passphrase", ""), ("password", "hush")] {
            let why = Key::of(secrets(&[wrong])).unwrap_err();
            assert!(why.message().contains("passphrase"), "{why}");
            assert!(!why.message().contains("hush"), "{why}");
        }
    }

    #[test]
    fn what_is_no_volume_of_ours_is_not_open() {
        assert!(mapped("x", None).unwrap().is_none());
        assert!(
            mapped("11111111-2222-4333-8444-555555555555", None)
                .unwrap()
                .is_none()
        );
    }
}
