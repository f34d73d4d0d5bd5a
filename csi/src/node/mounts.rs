//! Reads the mount table and identifies block devices.

use crate::core::publish::TargetState;
use crate::core::stage::DeviceNumber;
use rustix::fs::{FileType, major, minor};
use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mount {
    /// The device number of the mounted file system.
    pub(super) number: DeviceNumber,
    /// The block device, if this is a bind mount of a device node. It is identified by number, because a device may
    /// have several names.
    shown: Option<DeviceNumber>,
    pub(super) path: PathBuf,
    pub(super) kind: String,
    /// Whether this mount or the whole file system is read-only.
    pub(super) is_read_only: bool,
}

/// All mounts of this process's namespace, the newest last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Mounts(Vec<Mount>);

impl Mounts {
    pub(super) fn read() -> io::Result<Self> {
        let table = std::fs::read_to_string("/proc/self/mountinfo")?;
        let mounts = table.lines().filter_map(parse).map(|mut mount| {
            if mount.kind == "devtmpfs" {
                mount.shown = Device::at(&mount.path).map(|device| device.number);
            }
            mount
        });
        Ok(Self(mounts.collect()))
    }

    /// Returns the topmost mount at a path.
    pub(super) fn at(&self, path: &Path) -> Option<&Mount> {
        let path = resolved(path);
        self.0.iter().rev().find(|mount| mount.path == path)
    }

    /// Returns a mount through which the device's file system can be changed.
    pub(super) fn writable(&self, device: &Device) -> Option<&Mount> {
        let is_writable = |mount: &&Mount| mount.number == device.number && !mount.is_read_only;
        self.0.iter().find(is_writable)
    }

    /// Returns the device whose node is bind-mounted at a path.
    pub(super) fn bound_device(&self, path: &Path) -> Option<Device> {
        let mount = self.at(path)?;
        Some(Device {
            path: mount.path.clone(),
            number: mount.shown?,
        })
    }

    /// Returns whether the device has a writable mount at another path.
    pub(super) fn has_other_writer(&self, device: &Device, path: &Path) -> bool {
        let path = resolved(path);
        let is_writer = |m: &Mount| m.shows(device) && !m.is_read_only && m.path != path;
        self.0.iter().any(is_writer)
    }

    /// Returns whether the device, something else or nothing is mounted at a pod's path.
    pub(super) fn shows(&self, path: &Path, device: &Device) -> TargetState {
        match self.at(path) {
            None => TargetState::Nothing,
            Some(mount) if mount.shows(device) => TargetState::Volume,
            Some(_) => TargetState::Other,
        }
    }

    /// Returns the paths at which the device is mounted, except those in `but`.
    pub(super) fn others(&self, device: &Device, but: [&Path; 2]) -> Vec<String> {
        let but = but.map(resolved);
        let others = self.0.iter().filter(|m| m.shows(device));
        let others = others.filter(|m| !but.contains(&m.path));
        others.map(|m| m.path.display().to_string()).collect()
    }
}

/// Resolves a path to its form in the mount table, because kubelet's directory may be a symbolic link. The last
/// component is not accessed, because it may be a mount whose device is gone.
fn resolved(path: &Path) -> PathBuf {
    let folder = path.parent().and_then(|folder| folder.canonicalize().ok());
    match (folder, path.file_name()) {
        (Some(folder), Some(name)) => folder.join(name),
        _ => path.to_owned(),
    }
}

impl Mount {
    /// Returns whether this mounts the device's file system, or is a bind mount of the device itself.
    fn shows(&self, device: &Device) -> bool {
        [Some(self.number), self.shown].contains(&Some(device.number))
    }
}

/// Parses a line of `mountinfo`: `ID PARENT MAJOR:MINOR ROOT PATH OPTIONS TAGS... - KIND SOURCE OPTIONS`.
fn parse(line: &str) -> Option<Mount> {
    let (ours, theirs) = line.split_once(" - ")?;
    let mut words = ours.split(' ').skip(2);
    let (major, minor) = words.next()?.split_once(':')?;
    let path = unescape(words.nth(1)?);
    let options = [words.next()?, theirs.split(' ').nth(2)?];
    Some(Mount {
        number: (major.parse().ok()?, minor.parse().ok()?),
        shown: None,
        path,
        kind: theirs.split(' ').next()?.to_owned(),
        is_read_only: options
            .iter()
            .any(|options| options.split(',').next() == Some("ro")),
    })
}

/// Decodes a path from `mountinfo`, which escapes whitespace and backslashes as three octal digits.
fn unescape(word: &str) -> PathBuf {
    let mut bytes = Vec::with_capacity(word.len());
    let mut rest = word.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        let code = after
            .get(..3)
            .and_then(|code| std::str::from_utf8(code).ok());
        let code = code.and_then(|code| u8::from_str_radix(code, 8).ok());
        match code.filter(|_| *first == b'\\') {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[3..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    std::ffi::OsString::from_vec(bytes).into()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Device {
    pub(super) path: PathBuf,
    pub(super) number: DeviceNumber,
}

impl Device {
    /// Returns the block device at a path, or `None` if there is none.
    pub(super) fn at(path: &Path) -> Option<Self> {
        let found = std::fs::metadata(path).ok()?;
        let is_block = FileType::from_raw_mode(found.mode()) == FileType::BlockDevice;
        is_block.then(|| Self {
            path: path.to_owned(),
            number: (major(found.rdev()), minor(found.rdev())),
        })
    }

    /// Returns the number of sectors that were written, without discards, or `None` if the kernel does not count them.
    pub(super) fn written_sectors(&self) -> Option<u64> {
        let (major, minor) = self.number;
        let counters =
            std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
        let written: u64 = counters.split_whitespace().nth(6)?.parse().ok()?;
        (written > 0).then_some(written)
    }

    pub(super) fn size_bytes(&self) -> io::Result<u64> {
        File::open(&self.path)?.seek(SeekFrom::End(0))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const TABLE: &str = "\
36 35 98:0 / /mnt\\040one rw,noatime master:1 - ext4 /dev/ublkb0 rw,errors=continue
37 35 98:0 / /pods/a rw shared:2 master:1 - ext4 /dev/ublkb0 rw
38 35 0:6 /ublkb1 /pods/b rw - devtmpfs udev rw,size=1k
39 35 98:1 / /pods/a rw - xfs /dev/ublkb9 rw
broken line";

    fn device(name: &str, minor: u32) -> Device {
        Device {
            path: Path::new("/dev").join(name),
            number: (98, minor),
        }
    }

    #[test]
    fn the_mount_table_shows_what_is_mounted_at_each_path() {
        let mut mounts = Mounts(TABLE.lines().filter_map(parse).collect());
        mounts.0[2].shown = Some((98, 7));
        let (zero, one) = (device("ublkb0", 0), device("ublkb1", 7));
        let at = |path, device| mounts.shows(Path::new(path), device);
        assert_eq!(at("/mnt one", &zero), TargetState::Volume);
        assert_eq!(
            at("/pods/a", &zero),
            TargetState::Other,
            "the newest is on top"
        );
        assert_eq!(at("/pods/b", &one), TargetState::Volume, "a device as such");
        assert_eq!(at("/pods/b", &zero), TargetState::Other);
        assert_eq!(at("/pods/c", &zero), TargetState::Nothing);
        let staged = Path::new("/mnt one");
        assert!(mounts.has_other_writer(&one, staged));
        assert!(!mounts.has_other_writer(&one, Path::new("/pods/b")));
        assert_eq!(mounts.bound_device(staged), None);
        assert_eq!(mounts.others(&zero, [staged, staged]), ["/pods/a"]);
    }

    #[test]
    fn a_mount_is_writable_only_if_its_file_system_is_too() {
        let table = [
            "36 35 98:0 / /pods/a ro - xfs /dev/ublkb0 rw",
            "37 35 98:0 / /staged rw - xfs /dev/ublkb0 rw,nouuid",
            "38 35 98:1 / /pods/b rw - ext4 /dev/ublkb1 ro,errors=remount-ro",
        ];
        let mounts = Mounts(table.into_iter().filter_map(parse).collect());
        let writable = |minor| mounts.writable(&device("any", minor));
        assert_eq!(writable(0).unwrap().path, Path::new("/staged"));
        assert_eq!(writable(1), None);
    }

    #[test]
    fn a_path_is_resolved_through_a_symlink() {
        let folder = tempfile::tempdir().unwrap();
        let there = folder.path().canonicalize().unwrap().join("there");
        std::fs::create_dir(&there).unwrap();
        std::os::unix::fs::symlink(&there, folder.path().join("link")).unwrap();
        assert_eq!(resolved(&folder.path().join("link/pod")), there.join("pod"));
        assert_eq!(resolved(Path::new("/not/there")), Path::new("/not/there"));
    }

    #[test]
    fn only_block_devices_are_recognized_as_devices() {
        assert_eq!(Device::at(Path::new("/dev/null")), None);
        assert_eq!(Device::at(Path::new("/")), None);
    }
}
