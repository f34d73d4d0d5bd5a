//! Finds out from sysfs whether a power cut may tear a 4 KiB block of a device, which a store assumes to be atomic.

use crate::store::Store;
use shardmap::units::BLOCK_BYTES;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

const BLOCK: i64 = BLOCK_BYTES as i64;
/// The unit of a partition's start in sysfs.
const SECTOR_BYTES: i64 = 512;

impl Store {
    /// Returns a warning if a disk or partition may tear blocks. Returns `None` for a file, where that depends on the
    /// file system, and if sysfs does not describe the device. This call blocks.
    pub fn torn_write_warning(path: &Path) -> Option<String> {
        let metadata = path.metadata().ok();
        let number = metadata
            .filter(|it| it.file_type().is_block_device())?
            .rdev();
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        let reason = tear_reason(Path::new(&format!("/sys/dev/block/{major}:{minor}")))?;
        Some(format!(
            "{}: a power cut may tear 4 KiB blocks, because {reason}",
            path.display()
        ))
    }
}

/// Examines the sysfs directory of a disk or partition. Returns the reason and its remedy.
fn tear_reason(device: &Path) -> Option<String> {
    let number = |name: &str| -> Option<i64> {
        std::fs::read_to_string(device.join(name))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    let start = number("start");
    let queue = if start.is_some() { "../queue" } else { "queue" };
    let physical = number(&format!("{queue}/physical_block_size"))?;
    let atomic = number(&format!("{queue}/atomic_write_unit_max_bytes"));
    // Only NVMe applies its atomic write unit to ordinary writes. Its disks have a namespace ID.
    let atomic = atomic.filter(|_| number(&format!("{queue}/../nsid")).is_some());
    let start_bytes = start.unwrap_or(0) * SECTOR_BYTES;
    // The kernel measures the alignment against the physical sectors, and reports -1 if it is inconsistent.
    let offset = if physical < BLOCK {
        start_bytes
    } else {
        number("alignment_offset")?
    };
    if physical.max(atomic.unwrap_or(0)) < BLOCK {
        Some(format!(
            "the disk has physical sectors of {physical} bytes; format it with sectors of 4096 bytes, or give its \
             volumes three replicas"
        ))
    } else if offset % BLOCK == 0 {
        None
    } else if start.is_some() {
        Some(format!(
            "the partition starts at byte {start_bytes}, which is not aligned to the disk's blocks; create an \
             aligned partition"
        ))
    } else {
        Some(format!(
            "the device has the alignment offset {offset}; align the partitions below it"
        ))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Examines a disk, or its partition `p1`, that has these files in sysfs.
    fn reason(device: &str, physical: i64, files: &[(&str, i64)]) -> String {
        let disk = tempfile::tempdir().unwrap();
        let defaults = [
            ("queue/physical_block_size", physical),
            ("alignment_offset", 0),
            ("p1/alignment_offset", 0),
        ];
        for (name, value) in defaults.iter().chain(files) {
            let path = disk.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{value}\n")).unwrap();
        }
        tear_reason(&disk.path().join(device)).unwrap_or_default()
    }

    #[test]
    fn small_sectors_and_misaligned_partitions_may_tear_blocks() {
        let (atomic, nvme) = (("queue/atomic_write_unit_max_bytes", 4096), ("nsid", 1));
        let (aligned, misaligned) = (("p1/start", 2048), ("p1/start", 63));
        assert_eq!(reason("", 4096, &[]), "");
        assert_eq!(reason("p1", 4096, &[aligned]), "");
        assert_eq!(reason("p1", 512, &[aligned, atomic, nvme]), "");
        assert!(reason("", 512, &[atomic]).contains("sectors of 512 bytes"));
        assert!(reason("p1", 512, &[aligned]).contains("sectors of 512 bytes"));
        assert!(reason("p1", 512, &[misaligned, atomic, nvme]).contains("byte 32256"));
        assert!(
            reason("p1", 4096, &[misaligned, ("p1/alignment_offset", 512)]).contains("byte 32256")
        );
        assert!(reason("", 4096, &[("alignment_offset", -1)]).contains("offset -1"));
    }
}
