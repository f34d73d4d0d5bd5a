//! The text form of cluster keys and tokens: a prefix, then URL-safe Base64 of the bytes and a checksum. The checksum
//! detects mistakes in copying. It provides no security.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};

const CHECKSUM_BYTES: usize = 4;
/// Longer than the largest token.
const TEXT_BYTES_MAX: usize = 8192;

pub(crate) fn encode(prefix: &str, bytes: &[u8]) -> String {
    let checksum = digest(&SHA256, bytes);
    let checked = [bytes, &checksum.as_ref()[..CHECKSUM_BYTES]].concat();
    format!("{prefix}{}", URL_SAFE_NO_PAD.encode(checked))
}

/// Returns the bytes, or the reason why the text is invalid.
pub(crate) fn decode(prefix: &str, text: &str) -> Result<Vec<u8>, &'static str> {
    const DAMAGED: &str = "it is truncated or mistyped";
    if text.len() > TEXT_BYTES_MAX {
        return Err("it is too long");
    }
    let encoded = text.strip_prefix(prefix).ok_or("it has the wrong prefix")?;
    let checked = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| DAMAGED)?;
    let (bytes, checksum) = checked
        .split_last_chunk::<CHECKSUM_BYTES>()
        .ok_or(DAMAGED)?;
    if !digest(&SHA256, bytes).as_ref().starts_with(checksum) {
        return Err(DAMAGED);
    }
    Ok(bytes.to_vec())
}
