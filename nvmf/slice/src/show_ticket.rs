//! Encodes the command that presents a ticket for a slice. A ticket is metad's signed permission to use a volume, and
//! this crate treats it as opaque bytes.
//!
//! storaged answers the command before it starts the next one on the admin queue, so a client may send OpenSlice
//! without waiting for the answer.

use crate::wire::opcode::SHOW_TICKET;
use crate::wire::{Field, Frame, Malformed, Reader, Writer};

/// The maximum length of a ticket, in bytes.
pub const TICKET_BYTES_MAX: usize = 1024;

/// The NVMe status for a ticket that is invalid or has expired, in the notation of [`crate::Fault::of_status`].
pub const STATUS_REFUSED: u16 = 0x70a;

/// Encodes a ShowTicket command. It must be sent with the NSID of the slice.
pub fn encode_request(ticket: &[u8]) -> Frame {
    let mut out = Writer::default();
    let data = out.record();
    let len_bytes = u32::try_from(ticket.len()).expect("a ticket is far shorter than 4 GiB");
    len_bytes.put(data);
    data.extend(ticket);
    data.resize(data.len().next_multiple_of(4), 0);
    out.finish(SHOW_TICKET, 0)
}

/// Decodes a ShowTicket command and returns the ticket.
pub fn decode_request(cdw10_15: [u32; 6], data: &[u8]) -> Result<&[u8], Malformed> {
    let mut from = Reader::new(SHOW_TICKET, cdw10_15, data)?.record()?;
    let len_bytes = u32::take(&mut from)? as usize;
    if len_bytes > TICKET_BYTES_MAX {
        return Err(Malformed::Field);
    }
    from.get(..len_bytes).ok_or(Malformed::Length)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_ticket_encodes_to_the_expected_bytes() {
        let frame = encode_request(b"abcde");
        let data = frame.data.unwrap();
        assert_eq!((frame.opcode, frame.reply_len_bytes), (0xd1, 0));
        assert_eq!(data, b"\x02\0\0\0\0\0\0\0\x05\0\0\0abcde\0\0\0");
        assert_eq!(decode_request(frame.cdw10_15, &data), Ok(&b"abcde"[..]));
        for len_bytes in 0..17 {
            let truncated = decode_request(frame.cdw10_15, &data[..len_bytes]);
            assert_eq!(truncated, Err(Malformed::Length), "{len_bytes}");
        }
    }

    #[test]
    fn an_oversized_ticket_is_malformed() {
        let frame = encode_request(&[0; TICKET_BYTES_MAX + 1]);
        let data = frame.data.unwrap();
        assert_eq!(decode_request(frame.cdw10_15, &data), Err(Malformed::Field));
    }
}
