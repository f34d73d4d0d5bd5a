//! Infers the sector size that a disk image was made for.
//!
//! Partition tables count in sectors, and Linux does not mount a file system whose sectors or
//! blocks are smaller than the sectors of the device.

use shardmap::device::SectorSize;

/// A sector size, and the structure in the image that calls for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Detected {
    pub sector_size: SectorSize,
    /// Completes "the image contains".
    pub evidence: &'static str,
}

/// Examines the first bytes of an image. Returns `None` if nothing in them depends on the sector size.
pub(super) fn detect(head: &[u8]) -> Option<Detected> {
    // The boot sectors of FAT and NTFS end with the signature of an MBR, so they are tried before it.
    let probes = [gpt, boot_sector, xfs, mbr, ext, iso9660];
    let (unit_bytes, evidence) = probes.iter().find_map(|probe| probe(head))?;
    let sector_size = if unit_bytes < SectorSize::Bytes4096.bytes() {
        SectorSize::Bytes512
    } else {
        SectorSize::Bytes4096
    };
    Some(Detected {
        sector_size,
        evidence,
    })
}

pub(super) fn has_gpt(head: &[u8]) -> bool {
    gpt(head).is_some()
}

/// The smallest unit that a structure addresses, in bytes, and its description.
type Found = Option<(u32, &'static str)>;

pub(super) fn field<const N: usize>(head: &[u8], offset: usize) -> Option<[u8; N]> {
    head.get(offset..)?.first_chunk().copied()
}

pub(super) fn has(head: &[u8], offset: usize, magic: &[u8]) -> bool {
    head.get(offset..offset + magic.len()) == Some(magic)
}

pub(super) fn sector_field(bytes: u16) -> Option<u32> {
    (bytes.is_power_of_two() && bytes >= 512).then_some(bytes.into())
}

fn gpt(head: &[u8]) -> Found {
    if has(head, 512, b"EFI PART") {
        return Some((512, "a GPT at byte 512"));
    }
    has(head, 4096, b"EFI PART").then_some((4096, "a GPT at byte 4096"))
}

fn mbr(head: &[u8]) -> Found {
    (!mbr_partitions(head)?.is_empty()).then_some((512, "an MBR partition table"))
}

/// Returns the entries of a valid MBR that describe partitions.
pub(super) fn mbr_partitions(head: &[u8]) -> Option<Vec<[u8; 16]>> {
    const PROTECTIVE: u8 = 0xee;
    let table: [u8; 64] = field(head, 446)?;
    let entries = table.as_chunks::<16>().0;
    let valid = entries.iter().all(|entry| matches!(entry[0], 0 | 0x80));
    let in_use = |entry: &[u8; 16]| !matches!(entry[4], 0 | PROTECTIVE) && entry[12..] != [0; 4];
    let found = has(head, 510, b"\x55\xaa") && valid;
    found.then(|| entries.iter().copied().filter(in_use).collect())
}

fn boot_sector(head: &[u8]) -> Found {
    if has(head, 3, b"EXFAT   ") {
        let [shift] = field(head, 108)?;
        return (9..=12)
            .contains(&shift)
            .then(|| (1 << shift, "an exFAT file system"));
    }
    let name = if has(head, 3, b"NTFS    ") {
        "an NTFS file system"
    } else if has(head, 54, b"FAT") || has(head, 82, b"FAT32") {
        "a FAT file system"
    } else {
        return None;
    };
    Some((sector_field(u16::from_le_bytes(field(head, 11)?))?, name))
}

fn xfs(head: &[u8]) -> Found {
    let sector_bytes = sector_field(u16::from_be_bytes(field(head, 102)?))?;
    has(head, 0, b"XFSB").then_some((sector_bytes, "an XFS file system"))
}

fn ext(head: &[u8]) -> Found {
    const SUPERBLOCK: usize = 1024;
    let shift = u32::from_le_bytes(field(head, SUPERBLOCK + 24)?);
    let found = has(head, SUPERBLOCK + 56, b"\x53\xef") && shift < 2;
    found.then(|| {
        (
            1024 << shift,
            "an ext file system with blocks smaller than 4 KiB",
        )
    })
}

fn iso9660(head: &[u8]) -> Found {
    has(head, 32769, b"CD001").then_some((2048, "an ISO 9660 file system"))
}

#[cfg(test)]
pub(super) mod test {
    use super::*;

    pub(crate) type Part<'a> = (usize, &'a [u8]);

    pub(crate) const SIGNATURE: Part = (510, b"\x55\xaa");
    pub(crate) const LINUX: Part = (446, &[0x80, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0]);
    pub(crate) const PROTECTIVE: Part = (446, &[0, 0, 2, 0, 0xee, 0, 0, 0, 1, 0, 0, 0, 0, 8, 0, 0]);

    pub(crate) fn image(parts: &[Part]) -> Vec<u8> {
        let mut head = vec![0; 128 << 10];
        for (offset, bytes) in parts {
            head[*offset..][..bytes.len()].copy_from_slice(bytes);
        }
        head
    }

    fn bytes(parts: &[Part]) -> Option<u32> {
        detect(&image(parts)).map(|found| found.sector_size.bytes())
    }

    #[test]
    fn partition_tables_decide_the_sector_size() {
        assert_eq!(bytes(&[SIGNATURE, LINUX]), Some(512));
        assert_eq!(
            bytes(&[SIGNATURE, PROTECTIVE, (512, b"EFI PART")]),
            Some(512)
        );
        assert_eq!(
            bytes(&[SIGNATURE, PROTECTIVE, (4096, b"EFI PART")]),
            Some(4096)
        );
        assert_eq!(bytes(&[SIGNATURE, LINUX, (4096, b"EFI PART")]), Some(4096));
    }

    #[test]
    fn a_boot_signature_alone_is_not_a_partition_table() {
        assert_eq!(bytes(&[]), None);
        assert_eq!(bytes(&[SIGNATURE]), None);
        assert_eq!(bytes(&[LINUX]), None);
        assert_eq!(bytes(&[SIGNATURE, PROTECTIVE]), None);
        assert_eq!(bytes(&[SIGNATURE, (446, &[b'x'; 64])]), None);
    }

    #[test]
    fn file_systems_decide_by_their_own_sector_or_block_size() {
        for (size, shift) in [(512_u16, 9), (4096, 12)] {
            let (little, big) = (size.to_le_bytes(), size.to_be_bytes());
            let expected = Some(u32::from(size));
            assert_eq!(bytes(&[SIGNATURE, (54, b"FAT16"), (11, &little)]), expected);
            assert_eq!(
                bytes(&[SIGNATURE, LINUX, (82, b"FAT32"), (11, &little)]),
                expected
            );
            assert_eq!(
                bytes(&[SIGNATURE, (3, b"NTFS    "), (11, &little)]),
                expected
            );
            assert_eq!(
                bytes(&[SIGNATURE, (3, b"EXFAT   "), (108, &[shift])]),
                expected
            );
            assert_eq!(bytes(&[(0, b"XFSB"), (102, &big)]), expected);
        }
        for (shift, expected) in [(0, Some(512)), (1, Some(512)), (2, None), (255, None)] {
            assert_eq!(bytes(&[(1080, b"\x53\xef"), (1048, &[shift])]), expected);
        }
        assert_eq!(bytes(&[(32769, b"CD001")]), Some(512));
    }

    #[test]
    fn truncated_structures_are_ignored() {
        let head = image(&[SIGNATURE, LINUX]);
        assert!((0..512).all(|length| detect(&head[..length]).is_none()));
    }
}
