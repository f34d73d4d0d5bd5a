//! CRC32C of data blocks. It is in this crate because vector instructions need unsafe code.

#[cfg(target_arch = "x86_64")]
mod x86;

/// Returns the CRC32C (Castagnoli) of `bytes`.
///
/// Unless the processor has 512-bit carry-less multiplication, whole blocks of 4 KiB take a routine of this crate.
/// `crc-fast` would compute the constants for the length in every call, and cannot use 256-bit multiplication.
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let (blocks, []) = bytes.as_chunks()
        && let Some(crc) = x86::crc32c(blocks)
    {
        return crc;
    }
    crc_fast::crc32_iscsi(bytes)
}
