//! The NBD protocol without IO: the fixed newstyle handshake, requests and replies. All numbers are big-endian.

pub(crate) mod handshake;
pub(crate) mod reply;
pub(crate) mod request;

/// What a client needs to know about an export, and what its requests are checked against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Geometry {
    pub(crate) size_bytes: u64,
    pub(crate) sector_bytes: u32,
    pub(crate) read_only: bool,
    pub(crate) multi_conn: bool,
}

/// The result of the handshake's negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    pub(crate) geometry: Geometry,
    pub(crate) structured_replies: bool,
    /// The client has selected the `base:allocation` context.
    pub(crate) block_status: bool,
}

/// Input after which the byte stream cannot be trusted. The connection is closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("the client's flags are {0:#x}; only the fixed newstyle handshake is supported")]
    ClientFlags(u32),
    #[error("bad magic number {0:#x}")]
    Magic(u64),
    #[error("an option has {0} bytes, which is more than 4 KiB")]
    OptionTooLong(u32),
    #[error("a write has {0} bytes, which is more than 32 MiB")]
    WriteTooLong(u32),
    /// The export was refused. `NBD_OPT_EXPORT_NAME` has no error reply, so the connection must be closed.
    #[error("{0}")]
    ExportRefused(String),
}

/// Reads fields from the front of a message. Each method returns `None` if the message is too short.
#[derive(Debug)]
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.bytes(2)?.try_into().ok().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.bytes(4)?.try_into().ok().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.bytes(8)?.try_into().ok().map(u64::from_be_bytes)
    }

    /// Reads a string that is prefixed with its 32-bit length.
    pub(crate) fn string(&mut self) -> Option<&'a [u8]> {
        let len = self.u32()?;
        self.bytes(len as usize)
    }
}

/// Moves bytes from `input` to `message` until `message` has `len` bytes. Returns whether it is complete.
pub(crate) fn gather(message: &mut Vec<u8>, input: &mut &[u8], len: usize) -> bool {
    let missing = len.saturating_sub(message.len());
    let (taken, rest) = input.split_at(missing.min(input.len()));
    message.extend_from_slice(taken);
    *input = rest;
    message.len() >= len
}
