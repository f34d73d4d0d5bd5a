//! The PDU receive state machine, which tracks what bytes the stream must deliver next. It works for either role.
//!
//! It buffers the current header (at most [`HEADER_BYTES_MAX`] bytes) and never sees payload. It reports how much
//! payload remains, its owner chooses the destination, and the shell moves the bytes. The shell computes data digests
//! over the destination buffer.

use super::pdu::{CommonHeader, FatalError, Framing, HEADER_BYTES_MAX, Header, PduLayout, Role};
use zerocopy::FromBytes;

/// What the stream must deliver next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// Exactly this many more bytes of header, for [`Receiver::header`].
    Header { len_bytes: u32 },
    /// Up to this much payload, possibly in several pieces, for [`Receiver::payload`].
    Payload { left_bytes: u32 },
    /// The four bytes of a data digest, for [`Receiver::digest_done`].
    Digest,
}

/// What remains after a piece of payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    More,
    /// The payload is complete, and its digest follows.
    DigestFollows,
    Complete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Common,
    Rest(PduLayout),
    Payload { left_bytes: u32, digest: bool },
    Digest,
}

#[derive(Debug)]
pub struct Receiver {
    sender: Role,
    framing: Framing,
    data_bytes_max: u32,
    state: State,
    header: [u8; HEADER_BYTES_MAX],
    have: usize,
}

impl Receiver {
    /// Creates a receiver for PDUs from `sender`, with no digests until connection setup. A PDU with more data than
    /// `data_bytes_max` is a fatal error.
    pub fn new(sender: Role, data_bytes_max: u32) -> Self {
        Self {
            sender,
            framing: Framing::default(),
            data_bytes_max,
            state: State::Common,
            header: [0; HEADER_BYTES_MAX],
            have: 0,
        }
    }

    /// Sets the negotiated framing, which applies from the next PDU on.
    pub fn set_framing(&mut self, framing: Framing) {
        self.framing = framing;
    }

    pub fn wanted(&self) -> Wanted {
        match self.state {
            State::Common => Wanted::Header { len_bytes: 8 },
            State::Rest(layout) => Wanted::Header {
                len_bytes: layout.header_bytes - 8,
            },
            State::Payload { left_bytes, .. } => Wanted::Payload { left_bytes },
            State::Digest => Wanted::Digest,
        }
    }

    /// Consumes the requested header bytes. Returns `None` if the rest of the header is still needed. Nothing may be
    /// received after a [`FatalError`] error. Panics unless `bytes` has the length that [`Receiver::wanted`] returned.
    pub fn header(&mut self, bytes: &[u8]) -> Result<Option<(Header, PduLayout)>, FatalError> {
        let Wanted::Header { len_bytes } = self.wanted() else {
            panic!("receive: header bytes in the middle of {:?}", self.state);
        };
        assert_eq!(bytes.len(), len_bytes as usize);
        if self.state == State::Common {
            self.have = 0;
        }
        self.header[self.have..self.have + bytes.len()].copy_from_slice(bytes);
        self.have += bytes.len();
        let State::Rest(layout) = self.state else {
            let common = CommonHeader::read_from_bytes(bytes).expect("eight bytes");
            let layout = self
                .framing
                .check(&common, self.sender, self.data_bytes_max)?;
            self.state = State::Rest(layout);
            return Ok(None);
        };
        let header = Header::decode(self.framing, &layout, &self.header[..self.have])?;
        self.state = if layout.data_bytes > 0 {
            State::Payload {
                left_bytes: layout.data_bytes,
                digest: layout.data_digest,
            }
        } else {
            State::Common
        };
        Ok(Some((header, layout)))
    }

    /// Records that `len_bytes` of payload were stored.
    ///
    /// Panics if that is more than the remaining payload.
    pub fn payload(&mut self, len_bytes: u32) -> Progress {
        let State::Payload { left_bytes, digest } = self.state else {
            panic!("receive: payload in the middle of {:?}", self.state);
        };
        assert!(
            len_bytes <= left_bytes,
            "receive: {len_bytes} of {left_bytes} bytes"
        );
        let left_bytes = left_bytes - len_bytes;
        if left_bytes > 0 {
            self.state = State::Payload { left_bytes, digest };
            return Progress::More;
        }
        self.state = if digest { State::Digest } else { State::Common };
        if digest {
            Progress::DigestFollows
        } else {
            Progress::Complete
        }
    }

    /// Ends the PDU after the shell has read and checked its data digest.
    pub fn digest_done(&mut self) {
        assert_eq!(self.state, State::Digest);
        self.state = State::Common;
    }

    /// Returns the header bytes received so far, to be quoted in a terminate request.
    pub fn quote(&self) -> &[u8] {
        &self.header[..self.have]
    }
}

#[cfg(test)]
mod test {
    use super::super::pdu::{Digests, H2cData};
    use super::*;
    use zerocopy::FromZeros;

    #[test]
    fn a_pdu_is_received_piece_by_piece() {
        let framing = Framing {
            digests: Digests {
                header: true,
                data: true,
            },
            pda: 0,
        };
        let data = H2cData {
            datal: 100.into(),
            ..H2cData::new_zeroed()
        };
        let mut out = [0; HEADER_BYTES_MAX];
        let header = Header::H2cData { data, last: true };
        let written = framing.encode(&header, 100, &mut out);
        assert_eq!(written, 28);

        let mut receiver = Receiver::new(Role::Host, 4096);
        receiver.set_framing(framing);
        assert_eq!(receiver.wanted(), Wanted::Header { len_bytes: 8 });
        assert_eq!(receiver.header(&out[..8]), Ok(None));
        assert_eq!(receiver.wanted(), Wanted::Header { len_bytes: 20 });
        let (seen, layout) = receiver.header(&out[8..28]).unwrap().unwrap();
        assert_eq!((seen, layout.data_bytes), (header, 100));
        assert_eq!(receiver.payload(99), Progress::More);
        assert_eq!(receiver.wanted(), Wanted::Payload { left_bytes: 1 });
        assert_eq!(receiver.payload(1), Progress::DigestFollows);
        assert_eq!(receiver.wanted(), Wanted::Digest);
        receiver.digest_done();
        assert_eq!(receiver.wanted(), Wanted::Header { len_bytes: 8 });
    }
}
