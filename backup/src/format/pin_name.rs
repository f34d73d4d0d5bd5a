//! Tells a pin from other holds by the name of its object, which also identifies the S3 slice.

use super::{Job, Object};
use shardmap::units::Nsid;

/// The upper half of a pin's reader ID: "pin!" in ASCII. The lower half is the NSID.
const READER_ID_TAG: u64 = 0x7069_6e21;
/// The expiry time of a pin, 9000-01-01. Release 0.2 can still print it.
pub(super) const PIN_UNTIL_UNIX_MS: u64 = 221_845_392_000_000;

/// The pin of one S3 slice on one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pin {
    pub job: Job,
    pub nsid: Nsid,
}

/// What the name of a pin object says.
#[derive(Clone, Copy, Debug)]
pub(super) struct PinObject {
    pub(super) nsid: Nsid,
    pub(super) is_confirmed: bool,
}

impl PinObject {
    /// Returns `None` for an object that is not a pin.
    pub(super) fn parse(object: Object) -> Option<Self> {
        let Object::Hold(reader_id, number) = object else {
            return None;
        };
        let nsid = u32::try_from(reader_id ^ (READER_ID_TAG << 32)).ok()?;
        Some(Self {
            nsid: Nsid(nsid),
            is_confirmed: number % 2 == 1,
        })
    }
}

pub(super) fn reader_id(nsid: Nsid) -> u64 {
    READER_ID_TAG << 32 | u64::from(nsid.0)
}
