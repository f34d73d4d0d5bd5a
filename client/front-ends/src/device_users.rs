//! Finds out whether a disk or one of its partitions is in use. It reads only `/sys` and `/proc`, because opening a
//! device that no process serves can block.

use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Returns whether a disk, such as `ublkb0`, is mounted, mapped, used for swap or open. `root` is `/` except in tests.
pub(crate) fn has_user(root: &Path, disk: &Path) -> io::Result<bool> {
    let disk = root.join("sys/block").join(disk);
    if !disk.try_exists()? {
        return Ok(false);
    }
    let mut devices = entries(&disk)?;
    devices.retain(|entry| entry.join("partition").exists());
    devices.push(disk);
    let mounted = mounted_numbers(&root.join("proc"))?;
    let swaps = read_table(&root.join("proc/swaps"))?;
    // ext4, XFS and Btrfs list their devices here, even after a lazy unmount. A mount of Btrfs has no device's number.
    let mut lists = entries(&root.join("sys/fs/btrfs"))?;
    for list in &mut lists {
        list.push("devices");
    }
    lists.extend(["sys/fs/ext4", "sys/fs/xfs"].map(|list| root.join(list)));
    for device in devices {
        let name = device.file_name().expect("it is a directory entry");
        if !entries(&device.join("holders"))?.is_empty()
            || mounted.contains(fs::read_to_string(device.join("dev"))?.trim_end())
            || lists.iter().any(|list| list.join(name).exists())
            || column(&swaps, 0).any(|path| Path::new(path).ends_with(name))
            || ublk::find_opener(&root.join("dev").join(name))?.is_some()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns `MAJOR:MINOR` of every mount that some process sees.
fn mounted_numbers(proc: &Path) -> io::Result<BTreeSet<String>> {
    let (mut numbers, mut namespaces) = (BTreeSet::new(), BTreeSet::<PathBuf>::new());
    for process in entries(proc)? {
        // Reading the link needs a privilege that the table does not need.
        let namespace = fs::read_link(process.join("ns/mnt")).ok();
        if namespace.as_ref().is_some_and(|it| namespaces.contains(it)) {
            continue;
        }
        let table = read_table(&process.join("mountinfo"))?;
        numbers.extend(column(&table, 2).map(str::to_owned));
        namespaces.extend(namespace.filter(|_| !table.is_empty()));
    }
    Ok(numbers)
}

/// Reads a file in `/proc`. It counts as empty if it does not exist, or if its process has exited or is hidden.
fn read_table(path: &Path) -> io::Result<String> {
    match fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) => match Errno::from_io_error(&error) {
            Some(
                Errno::NOENT
                | Errno::NOTDIR
                | Errno::SRCH
                | Errno::INVAL
                | Errno::ACCESS
                | Errno::PERM,
            ) => Ok(String::new()),
            _ => Err(error),
        },
    }
}

fn column(table: &str, index: usize) -> impl Iterator<Item = &str> {
    table
        .lines()
        .filter_map(move |line| line.split_whitespace().nth(index))
}

/// Lists a directory, which may be missing.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect(),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns whether `ublkb1` is in use on a machine that also has this file.
    fn is_used_with(file: (&str, &str)) -> bool {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("sys/block/ublkb1/dev", "259:1\n"),
            ("sys/block/ublkb1/ublkb1p1/dev", "259:2\n"),
            ("sys/block/ublkb1/ublkb1p1/partition", "1\n"),
            ("proc/1/mountinfo", "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n"),
            ("proc/uptime", ""),
            file,
        ];
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        has_user(root.path(), Path::new("ublkb1")).unwrap()
    }

    #[test]
    fn mounts_mappings_and_swap_of_a_disk_or_its_partition_count() {
        for file in [
            ("proc/7/mountinfo", "21 20 259:1 / /a rw - vfat /dev/x rw\n"),
            ("proc/7/mountinfo", "21 20 259:2 / /a rw - vfat /dev/x rw\n"),
            ("proc/swaps", "Filename\n/dev/ublkb1p1 partition\n"),
            ("sys/block/ublkb1/holders/dm-0", ""),
            ("sys/block/ublkb1/ublkb1p1/holders/dm-0", ""),
            ("sys/fs/ext4/ublkb1/errors_count", ""),
            ("sys/fs/btrfs/uuid/devices/ublkb1", ""),
        ] {
            assert!(is_used_with(file), "{file:?}");
        }
    }

    #[test]
    fn the_users_of_other_disks_do_not_count() {
        for file in [
            ("proc/7/mountinfo", "21 20 259:10 / /a rw - xfs /dev/x rw\n"),
            ("proc/swaps", "Filename\n/dev/ublkb10 partition\n"),
            ("sys/fs/ext4/ublkb10/errors_count", ""),
        ] {
            assert!(!is_used_with(file), "{file:?}");
        }
    }
}
