//! Looks up the serial number of a store's disk, so that the operator can find the disk in the chassis.

use rustix::fs::{major, minor};
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

/// Returns `None` for files, and for devices without a serial number, such as logical volumes.
pub(crate) fn of(store: &Path) -> Option<String> {
    let metadata = fs::metadata(store).ok()?;
    let device = metadata
        .file_type()
        .is_block_device()
        .then(|| metadata.rdev())?;
    in_sysfs(Path::new(&format!(
        "/sys/dev/block/{}:{}",
        major(device),
        minor(device)
    )))
}

fn in_sysfs(device: &Path) -> Option<String> {
    let disk = match device.join("partition").exists() {
        true => device.join(".."),
        false => device.to_owned(),
    };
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
            assert_eq!(in_sysfs(disk), None);
            fs::write(disk.join(file), contents).unwrap();
            assert_eq!(in_sysfs(disk).as_deref(), Some("S4EW123"), "{file}");
            assert_eq!(in_sysfs(&partition).as_deref(), Some("S4EW123"), "{file}");
            assert_eq!(of(&disk.join(file)), None);
        }
    }
}
