//! CRC32C of a data block. It is in this crate because vector instructions need unsafe code.

#[cfg(target_arch = "x86_64")]
mod avx2;

/// Returns the CRC32C (Castagnoli) of `bytes`.
///
/// `crc-fast` has no routine for processors whose carry-less multiplication is 256 bits wide, such as AMD's Zen 3. On
/// those, a block of exactly 4 KiB takes a routine of this crate.
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(crc) = bytes.try_into().ok().and_then(avx2::crc32c) {
        return crc;
    }
    crc_fast::crc32_iscsi(bytes)
}
