//! The text form of keys and tokens: a prefix, then URL-safe Base64 of the bytes and a checksum. The checksum
//! detects mistakes in copying. It provides no security.

use crate::saved_text;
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

/// Returns the bytes, or the reason why the text is invalid. Ignores what [`saved_text::compact`] removes.
pub(crate) fn decode(prefix: &str, text: &str) -> Result<Vec<u8>, &'static str> {
    let text = saved_text::compact(text);
    if text.len() > TEXT_BYTES_MAX {
        return Err("it is too long");
    }
    match text.split_once(prefix) {
        None if text.is_empty() => Err("it is empty, or only a comment"),
        None => Err("it has the wrong prefix"),
        // The order of two keys does not show which one is current, and a retired key must not come back.
        Some(("", encoded)) => decode_checked(encoded).ok_or(match encoded.contains(prefix) {
            true => "there is more than one; put # before each that is not in use",
            false => "it is truncated or mistyped, or is followed by text without a #",
        }),
        Some(_) => Err("there is other text before it; a comment needs its own line and a #"),
    }
}

fn decode_checked(encoded: &str) -> Option<Vec<u8>> {
    let checked = URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let (bytes, checksum) = checked.split_last_chunk::<CHECKSUM_BYTES>()?;
    let is_intact = digest(&SHA256, bytes).as_ref().starts_with(checksum);
    is_intact.then(|| bytes.to_vec())
}
