//! Range requests, and the check that a response holds the requested bytes.

use bucket::{Fault, Part, part_of};
use bytes::Bytes;

/// Returns whether the part has no bytes. HTTP cannot express an empty range.
pub(super) fn is_empty(part: &Part) -> bool {
    match part {
        Part::All => false,
        Part::Range(range) => range.is_empty(),
        Part::Last(bytes) => *bytes == 0,
    }
}

/// Returns the `Range` header for a part that is not empty.
pub(super) fn header(part: &Part) -> Option<String> {
    match part {
        Part::All => None,
        Part::Range(range) => Some(format!("bytes={}-{}", range.start, range.end - 1)),
        Part::Last(bytes) => Some(format!("bytes=-{bytes}")),
    }
}

/// Takes the requested part from a response. Only the size of the object can make it [`Fault::TooShort`]; a response
/// with other bytes is retried.
pub(super) fn extract(
    name: &str,
    part: Part,
    content_range: Option<&str>,
    body: Bytes,
) -> Result<Bytes, Fault> {
    // A server may ignore `Range` and send the whole object.
    let Some(content_range) = content_range else {
        return part_of(name, &body, part);
    };
    let mismatch = || {
        let bytes = body.len();
        Fault::Transient(format!(
            "reading {name}: the server sent {bytes} bytes as {content_range:?}, which was not requested"
        ))
    };
    let (start, size) = parse(content_range).ok_or_else(mismatch)?;
    let wanted = match (part, size) {
        (Part::Range(range), Some(size)) if range.end > size => {
            return Err(Fault::TooShort(format!(
                "bytes {range:?} of {name}, which has {size}"
            )));
        }
        (Part::Range(range), _) => range,
        (Part::All, Some(size)) => 0..size,
        (Part::Last(bytes), Some(size)) => size.saturating_sub(bytes)..size,
        (Part::All | Part::Last(_), None) => return Err(mismatch()),
    };
    if start != wanted.start || body.len() as u64 != wanted.end - wanted.start {
        return Err(mismatch());
    }
    Ok(body)
}

/// Reads `bytes FIRST-LAST/SIZE` as the first byte and the size of the object, which may be `*`.
fn parse(content_range: &str) -> Option<(u64, Option<u64>)> {
    let (range, size) = content_range.strip_prefix("bytes ")?.split_once('/')?;
    Some((range.split_once('-')?.0.parse().ok()?, size.parse().ok()))
}
