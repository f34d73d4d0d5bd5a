//! Recognizes this project's vendor-specific NVMe commands, which the `slice` crate defines and which are sent on the
//! admin queue. Bits 1:0 of an opcode give the direction of its data, as NVMe requires.

use super::sqe::Direction;
use slice::wire::opcode;

/// The result of the asynchronous event with which a target announces its stop: type 7h (vendor specific), information
/// 01h, and no log page.
pub const STOP_NOTICE: u64 = 0x0107;

/// Returns the data direction of a slice command's opcode, or `None` if the opcode is unknown.
pub fn direction(opcode: u8) -> Option<Direction> {
    let mut known = opcode::ALL.iter();
    let known = known.any(|(known, _)| *known == opcode);
    known.then(|| Direction::of_opcode(opcode))
}

/// Builds a vendor command without its data descriptor.
#[cfg(test)]
pub(crate) fn command(opcode: u8, cid: u16, nsid: u32) -> super::sqe::Sqe {
    let version = slice::wire::PROTOCOL_VERSION.into();
    super::sqe::Sqe::new(opcode, cid, nsid).with_cdws([version, 0, 0, 0, 0, 0])
}
