//! CRC32C of a data block. It is in this crate because vector instructions need unsafe code.

#[cfg(target_arch = "x86_64")]
mod x86;

/// Returns the CRC32C (Castagnoli) of `bytes`.
///
/// Unless the processor has 512-bit carry-less multiplication, a block of exactly 4 KiB takes a routine of this crate.
/// `crc-fast` would compute the constants for that length in every call, and cannot use 256-bit multiplication.
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(crc) = bytes.try_into().ok().and_then(x86::crc32c) {
        return crc;
    }
    crc_fast::crc32_iscsi(bytes)
}
