//! The verifier's size limits.

/// The maximum size of a serialized record with its framing. The largest has a range, three numbers and a tag.
pub const RECORD_BYTES_MAX: usize = 96;
/// The number of differences that a comparison stores. Further ones are only counted.
pub const DIFFERENCES_MAX: usize = 64;
