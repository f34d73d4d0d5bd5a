//! Reads the serial number of a store's disk from sysfs, and whether the disk rotates.

use control_api::Medium;
use rustix::fs::{major, minor};
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

#[derive(Debug, Default)]
pub(crate) struct DiskProperties {
    /// Empty for files, and for devices without a serial number, such as logical volumes.
    pub(crate) serial: String,
    /// For a file, that of the device under its file system.
    pub(crate) medium: Medium,
}

impl DiskProperties {
    pub(crate) fn of(store: &Path) -> Self {
        let Ok(metadata) = fs::metadata(store) else {
            return Self::default();
        };
        let is_device = metadata.file_type().is_block_device();
        let number = if is_device {
            metadata.rdev()
        } else {
            metadata.dev()
        };
        let device = PathBuf::from(format!(
            "/sys/dev/block/{}:{}",
            major(number),
            minor(number)
        ));
        let serial = is_device.then(|| serial_of(&device)).flatten();
        Self {
            serial: serial.unwrap_or_default(),
            medium: medium_of(&device),
        }
    }
}

fn disk_of(device: &Path) -> PathBuf {
    match device.join("partition").exists() {
        true => device.join(".."),
        false => device.to_owned(),
    }
}

fn medium_of(device: &Path) -> Medium {
    let flag = fs::read_to_string(disk_of(device).join("queue/rotational"));
    match flag.as_deref().map(str::trim) {
        Ok("0") => Medium::SolidState,
        Ok("1") => Medium::Rotating,
        Ok(_) | Err(_) => Medium::Unknown,
    }
}

fn serial_of(device: &Path) -> Option<String> {
    let disk = disk_of(device);
    // The sources for NVMe, virtio and SCSI. The SCSI page has a header of four bytes before the number.
    let sources = [("device/serial", 0), ("serial", 0), ("device/vpd_pg80", 4)];
    sources.into_iter().find_map(|(file, header_bytes)| {
        let bytes = fs::read(disk.join(file)).ok()?;
        let text = String::from_utf8_lossy(bytes.get(header_bytes..)?);
        let serial: String = text.chars().filter(|c| !c.is_control()).collect();
        Some(serial.trim().to_owned()).filter(|serial| !serial.is_empty())
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_partition_has_the_medium_of_its_disk() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, partition) = (dir.path(), dir.path().join("part1"));
        fs::create_dir(disk.join("queue")).unwrap();
        fs::create_dir(&partition).unwrap();
        fs::write(partition.join("partition"), "1\n").unwrap();
        assert_eq!(medium_of(disk), Medium::Unknown);
        for (flag, medium) in [("0\n", Medium::SolidState), ("1\n", Medium::Rotating)] {
            fs::write(disk.join("queue/rotational"), flag).unwrap();
            assert_eq!([medium_of(disk), medium_of(&partition)], [medium; 2]);
        }
    }

    #[test]
    fn the_serial_number_of_a_disk_or_of_its_partition_is_found() {
        let files: [(&str, &[u8]); 3] = [
            ("device/serial", b"S4EW123   \n"),
            ("serial", b"S4EW123"),
            ("device/vpd_pg80", b"\0\x80\0\x2a   S4EW123\0"),
        ];
        for (file, contents) in files {
            let dir = tempfile::tempdir().unwrap();
            let (disk, partition) = (dir.path(), dir.path().join("part1"));
            fs::create_dir(disk.join("device")).unwrap();
            fs::create_dir(&partition).unwrap();
            fs::write(partition.join("partition"), "1\n").unwrap();
            assert_eq!(serial_of(disk), None);
            fs::write(disk.join(file), contents).unwrap();
            assert_eq!(serial_of(disk).as_deref(), Some("S4EW123"), "{file}");
            assert_eq!(serial_of(&partition).as_deref(), Some("S4EW123"), "{file}");
            assert_eq!(DiskProperties::of(&disk.join(file)).serial, "");
        }
    }
}
