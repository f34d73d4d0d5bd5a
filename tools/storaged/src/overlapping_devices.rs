//! Finds the block devices that share their blocks with another one: the partitions of a disk, and the disk of a
//! partition.

use rustix::fs::{major, minor};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Returns the device files that overlap `path`. A regular file has none.
pub(crate) fn of(path: &Path) -> io::Result<Vec<PathBuf>> {
    let metadata = fs::metadata(path)?;
    if !metadata.file_type().is_block_device() {
        return Ok(Vec::new());
    }
    let (major, minor) = (major(metadata.rdev()), minor(metadata.rdev()));
    in_sysfs(Path::new(&format!("/sys/dev/block/{major}:{minor}")))
}

fn in_sysfs(device: &Path) -> io::Result<Vec<PathBuf>> {
    if is_partition(device) {
        return Ok(vec![device_file(&device.join(".."))?]);
    }
    let mut partitions = Vec::new();
    for entry in fs::read_dir(device)? {
        let entry = entry?.path();
        if is_partition(&entry) {
            partitions.push(device_file(&entry)?);
        }
    }
    Ok(partitions)
}

fn is_partition(device: &Path) -> bool {
    device.join("partition").exists()
}

fn device_file(device: &Path) -> io::Result<PathBuf> {
    let uevent = device.join("uevent");
    let text = fs::read_to_string(&uevent)?;
    let name = text.lines().find_map(|line| line.strip_prefix("DEVNAME="));
    let missing = || io::Error::other(format!("{} has no DEVNAME", uevent.display()));
    Ok(Path::new("/dev").join(name.ok_or_else(missing)?))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_disk_overlaps_its_partitions_and_a_partition_only_its_disk() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path();
        fs::write(disk.join("uevent"), "MAJOR=8\nDEVNAME=sdb\n").unwrap();
        fs::create_dir(disk.join("queue")).unwrap();
        assert!(in_sysfs(disk).unwrap().is_empty());

        for name in ["sdb1", "sdb2"] {
            let partition = disk.join(name);
            fs::create_dir(&partition).unwrap();
            fs::write(partition.join("partition"), "1\n").unwrap();
            fs::write(partition.join("uevent"), format!("DEVNAME={name}\n")).unwrap();
        }
        let mut partitions = in_sysfs(disk).unwrap();
        partitions.sort();
        assert_eq!(partitions, ["/dev/sdb1", "/dev/sdb2"].map(Path::new));
        let of_partition = in_sysfs(&disk.join("sdb1")).unwrap();
        assert_eq!(of_partition, [Path::new("/dev/sdb")]);

        assert!(of(&disk.join("uevent")).unwrap().is_empty());
        in_sysfs(&disk.join("absent")).unwrap_err();
    }
}
