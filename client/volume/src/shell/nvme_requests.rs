//! Translates commands without data buffers into NVMe requests, and NVMe replies into answers and faults.

use crate::core::{Answer, Command, Fault};
use nvmf::initiator::{Reply, Request};
use nvmf::proto::status::Status;
use slice::wire::Opener;

/// Builds the NVMe request for a command. Reads and writes are built in `effects.rs`, which has their buffers.
pub(super) fn request(nsid: u32, opener: &Opener, what: &Command) -> Request {
    if let Command::Zero {
        range,
        deallocate,
        fua,
        generation,
    } = what
    {
        return Request::WriteZeroes {
            nsid,
            slba: range.start().0,
            blocks: range.blocks().0,
            deallocate: *deallocate,
            fua: *fua,
            tag: generation.0,
        };
    }
    let Some(mut frame) = what.frame() else {
        assert_eq!(*what, Command::Flush, "carries a buffer");
        return Request::Flush { nsid };
    };
    if let Command::OpenSlice { .. } = what {
        opener.add_to(&mut frame);
    }
    Request::Vendor { nsid, frame }
}

/// Decodes a reply. A malformed reply counts as a refusal to serve the slice.
pub(super) fn answer(what: &Command, reply: &Reply) -> Result<Answer, Fault> {
    let answer = what.decode_response(reply.result, &reply.data);
    answer.map_err(|_| Fault::Refused)
}

pub(super) fn fault(status: Status) -> Fault {
    let code = u16::from_be_bytes([status.sct, status.sc]);
    Fault::of_status(code, status.dnr)
}
