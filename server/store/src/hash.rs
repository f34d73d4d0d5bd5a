//! Content hashes: the digest for comparing replicas, which must be identical across stores and releases, and the
//! checksum that is stored for each block.

/// Hashes one chunk of data for the `Hash` command. Replicas are compared chunk by chunk.
pub fn content_hash(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// Returns the checksum of one block, which is its CRC32C. Zero means "unknown", so a CRC of zero is stored as
/// `ffff ffff`.
pub fn block_checksum(bytes: &[u8]) -> u32 {
    checksum_of_crc(reactor::crc::crc32c(bytes))
}

/// Returns the [`block_checksum`] of a block with this CRC32C.
pub(crate) const fn checksum_of_crc(crc: u32) -> u32 {
    match crc {
        0 => u32::MAX,
        crc => crc,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn no_checksum_is_zero() {
        let zero = crc_fast::crc32_iscsi(b"");
        assert_eq!((zero, block_checksum(b"")), (0, u32::MAX));
        assert_eq!(block_checksum(b"123456789"), 0xe306_9283);
    }
}
