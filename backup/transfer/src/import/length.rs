//! Detects a truncated image, by the length that its partition table or file system records.

use super::sectors::{field, has, mbr_partitions, sector_field};
use backup::jobs::JobError;

/// The length that an image must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordedLength {
    pub(super) bytes: u64,
    /// The structure that records it.
    structure: &'static str,
}

impl RecordedLength {
    /// Examines the first bytes of an image.
    pub(super) fn detect(head: &[u8]) -> Option<Self> {
        type Probe = fn(&[u8]) -> Option<u64>;
        // The boot sector of a file system may hold a copy of its disk's partition table, so file systems precede the
        // MBR. The MBR of a bootable ISO image covers more than its file system.
        let probes: [(Probe, _); 11] = [
            (gpt, "GPT"),
            (exfat, "exFAT file system"),
            (ntfs, "NTFS file system"),
            (fat, "FAT file system"),
            (xfs, "XFS file system"),
            (squashfs, "SquashFS file system"),
            (ext, "ext file system"),
            (btrfs, "Btrfs file system"),
            (mbr, "MBR partition table"),
            (protective_mbr, "protective MBR"),
            (iso9660, "ISO 9660 file system"),
        ];
        let found =
            |(probe, structure): (Probe, _)| probe(head).map(|bytes| Self { bytes, structure });
        probes.into_iter().find_map(found)
    }

    /// Fails if `length` is too short. `subject` names the input or the option that has this length.
    pub(super) fn check(self, subject: &str, length: u64) -> Result<(), JobError> {
        let Self { bytes, structure } = self;
        if length >= bytes {
            return Ok(());
        }
        Err(JobError::Usage(format!(
            "the image is truncated: its {structure} needs {bytes} bytes, but {subject} has only {length}. Copy or \
             download it again.\nIf it was shortened on purpose, add --raw."
        )))
    }
}

fn le16(head: &[u8], offset: usize) -> Option<u64> {
    Some(u16::from_le_bytes(field(head, offset)?).into())
}

fn le32(head: &[u8], offset: usize) -> Option<u64> {
    Some(u32::from_le_bytes(field(head, offset)?).into())
}

fn le64(head: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(field(head, offset)?))
}

/// The backup header is in the last sector of the disk.
fn gpt(head: &[u8]) -> Option<u64> {
    let is_primary = |at: &usize| has(head, *at, b"EFI PART") && le64(head, at + 24) == Some(1);
    let sector_bytes = [512, 4096].into_iter().find(is_primary)?;
    // Linux ignores a GPT without a protective MBR entry. It is left over from an earlier use of the disk.
    let is_protected = (0..4).any(|entry| has(head, 450 + 16 * entry, b"\xee"));
    let sectors = le64(head, sector_bytes + 32)?.checked_add(1)?;
    sectors
        .checked_mul(sector_bytes as u64)
        .filter(|_| is_protected)
}

/// Covers an image that ends before its GPT header. Some programs record the largest possible length in the protective
/// entry, so it is ignored in an image that is long enough for that header.
fn protective_mbr(head: &[u8]) -> Option<u64> {
    /// The MBR, and two copies of a header and a table of the usual size.
    const GPT_SECTORS: u64 = 67;
    if head.len() >= 2 * 4096 || !has(head, 510, b"\x55\xaa") {
        return None;
    }
    let entry = (446..510)
        .step_by(16)
        .find(|at: &usize| has(head, at + 4, b"\xee"))?;
    let sectors = match le32(head, entry + 12)? {
        0xffff_ffff => GPT_SECTORS,
        count => count + 1,
    };
    Some(sectors * 512)
}

/// An MBR does not record its sector size, so this assumes the smallest.
fn mbr(head: &[u8]) -> Option<u64> {
    let end = |entry: &[u8; 16]| Some((le32(entry, 8)? + le32(entry, 12)?) * 512);
    mbr_partitions(head)?.iter().filter_map(end).max()
}

fn exfat(head: &[u8]) -> Option<u64> {
    let [shift] = field(head, 108)?;
    let found = has(head, 3, b"EXFAT   ") && (9..=12).contains(&shift);
    le64(head, 72).filter(|_| found)?.checked_mul(1 << shift)
}

/// The sector size in the boot sector of FAT and NTFS.
fn boot_sector_bytes(head: &[u8]) -> Option<u64> {
    sector_field(u16::from_le_bytes(field(head, 11)?)).map(u64::from)
}

fn ntfs(head: &[u8]) -> Option<u64> {
    let sectors = le64(head, 40).filter(|_| has(head, 3, b"NTFS    "))?;
    sectors.checked_mul(boot_sector_bytes(head)?)
}

fn fat(head: &[u8]) -> Option<u64> {
    let sectors = match le16(head, 19)? {
        0 => le32(head, 32)?,
        few => few,
    };
    (has(head, 54, b"FAT") || has(head, 82, b"FAT32")).then_some(sectors * boot_sector_bytes(head)?)
}

fn xfs(head: &[u8]) -> Option<u64> {
    let block_bytes = u32::from_be_bytes(field(head, 4)?);
    let blocks = u64::from_be_bytes(field(head, 8)?);
    let found = has(head, 0, b"XFSB") && block_bytes.is_power_of_two();
    blocks.checked_mul(block_bytes.into()).filter(|_| found)
}

fn squashfs(head: &[u8]) -> Option<u64> {
    let version = le16(head, 28)?;
    le64(head, 40).filter(|_| has(head, 0, b"hsqs") && version == 4)
}

fn ext(head: &[u8]) -> Option<u64> {
    const INCOMPAT_64BIT: u64 = 0x80;
    let superblock = head.get(1024..)?;
    let (shift, revision) = (le32(superblock, 24)?, le32(superblock, 76)?);
    // The magic number is too short to rule out other data.
    if !has(superblock, 56, b"\x53\xef") || shift > 6 || revision > 1 {
        return None;
    }
    let high = match le32(superblock, 96)? & INCOMPAT_64BIT {
        0 => 0,
        _ => le32(superblock, 336)?,
    };
    ((high << 32) | le32(superblock, 4)?).checked_mul(1024 << shift)
}

/// The size of this device, which may be one of several in the file system.
fn btrfs(head: &[u8]) -> Option<u64> {
    let superblock = head.get(64 << 10..)?;
    le64(superblock, 209).filter(|_| has(superblock, 64, b"_BHRfS_M"))
}

fn iso9660(head: &[u8]) -> Option<u64> {
    let descriptor = head.get(32 << 10..)?;
    has(descriptor, 0, b"\x01CD001").then_some(le32(descriptor, 80)? * le16(descriptor, 128)?)
}

#[cfg(test)]
mod test {
    use super::super::sectors::test::{LINUX, PROTECTIVE, Part, SIGNATURE, image};
    use super::*;

    const GPT: Part = (
        512,
        b"EFI PART\0\0\x01\0\x5c\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x63",
    );
    const EXT: Part = (1080, b"\x53\xef");
    const SECTOR: Part = (11, &[0, 2]);

    fn bytes(parts: &[Part]) -> Option<u64> {
        RecordedLength::detect(&image(parts)).map(|found| found.bytes)
    }

    #[test]
    fn each_structure_gives_its_length() {
        let cases: [(&[Part], u64); 13] = [
            (&[SIGNATURE, PROTECTIVE, GPT], 100 * 512),
            (&[SIGNATURE, PROTECTIVE, (4096, GPT.1)], 100 * 4096),
            (&[SIGNATURE, LINUX], 2 << 20),
            (&[(3, b"EXFAT   "), (72, &[9]), (108, &[12])], 9 * 4096),
            (&[(3, b"NTFS    "), SECTOR, (40, &[9])], 9 * 512),
            (&[(54, b"FAT16"), SECTOR, (19, &[9])], 9 * 512),
            (&[(82, b"FAT32"), SECTOR, (32, &[9])], 9 * 512),
            (&[(0, b"XFSB\0\0\x10\0"), (15, &[9])], 9 * 4096),
            (&[(0, b"hsqs"), (28, &[4]), (40, &[99])], 99),
            (&[EXT, (1028, &[9]), (1048, &[2]), (1360, &[1])], 9 * 4096),
            (&[EXT, (1120, &[0x80]), (1360, &[1])], 1024 << 32),
            (&[(65600, b"_BHRfS_M"), (65745, &[0, 0, 0, 1])], 1 << 24),
            (
                &[(32768, b"\x01CD001"), (32848, &[9]), (32896, &[0, 8])],
                9 * 2048,
            ),
        ];
        for (parts, length) in cases {
            let found = RecordedLength::detect(&image(parts)).unwrap();
            assert!(found.check("x", length).is_ok(), "{found:?}");
            assert!(found.check("x", length - 1).is_err(), "{found:?}");
        }
    }

    #[test]
    fn an_image_that_ends_before_its_gpt_header_is_truncated() {
        let cut = |parts: &[Part], length: usize| {
            RecordedLength::detect(&image(parts)[..length])
                .unwrap()
                .bytes
        };
        for length in [512, 520, 4096] {
            assert_eq!(cut(&[SIGNATURE, PROTECTIVE], length), 2049 * 512);
        }
        assert_eq!(
            cut(&[SIGNATURE, PROTECTIVE, (458, &[0xff; 4])], 512),
            67 * 512
        );
        assert_eq!(bytes(&[SIGNATURE, PROTECTIVE]), None);
    }

    #[test]
    fn leftovers_and_impossible_values_are_ignored() {
        assert_eq!(bytes(&[]), None);
        assert_eq!(bytes(&[SIGNATURE, LINUX, GPT]), Some(2 << 20));
        assert_eq!(
            bytes(&[SIGNATURE, LINUX, EXT, (1028, &[9])]),
            Some(9 * 1024)
        );
        assert_eq!(
            bytes(&[SIGNATURE, PROTECTIVE, GPT, (544, &[0xff; 8])]),
            None
        );
        assert_eq!(bytes(&[EXT, (1048, &[200])]), None);
        assert_eq!(bytes(&[(3, b"EXFAT   "), (108, &[200])]), None);
        assert!((0..2048).all(|length| RecordedLength::detect(&[0xff; 2048][..length]).is_none()));
    }
}
