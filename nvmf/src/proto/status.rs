//! Command status: status code type, status code, and whether a retry can help.

use std::fmt;

/// The status of a completed command (NVMe Base, completion queue entry DW3 31:17).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Status {
    /// Status code type: 0 generic, 1 command specific, 2 media, 3 path, 7 vendor.
    pub sct: u8,
    pub sc: u8,
    /// Do not retry: the same command would fail again.
    pub dnr: bool,
}

macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = ($sct:literal, $sc:literal, $dnr:literal), $text:literal;)*) => {
        impl Status {
            $($(#[$doc])* pub const $name: Self = Self { sct: $sct, sc: $sc, dnr: $dnr };)*

            /// Returns a description of the status, or an empty string for an unknown code.
            pub const fn text(self) -> &'static str {
                match (self.sct, self.sc) {
                    $(($sct, $sc) => $text,)*
                    _ => "",
                }
            }

            #[cfg(test)]
            const ALL: &'static [Self] = &[$(Self::$name),*];
        }
    };
}

statuses! {
    SUCCESS = (0x0, 0x00, false), "success";
    INVALID_OPCODE = (0x0, 0x01, true), "invalid opcode";
    INVALID_FIELD = (0x0, 0x02, true), "invalid field";
    DATA_TRANSFER_ERROR = (0x0, 0x04, false), "data transfer error";
    INTERNAL_ERROR = (0x0, 0x06, false), "internal error";
    ABORTED_BY_REQUEST = (0x0, 0x07, true), "aborted by request";
    ABORTED_SQ_DELETION = (0x0, 0x08, false), "aborted, queue deleted";
    /// First half of a fused pair without its second.
    ABORTED_MISSING_FUSED = (0x0, 0x0a, true), "aborted, missing fused command";
    INVALID_NAMESPACE = (0x0, 0x0b, true), "invalid namespace or format";
    /// Command out of order (before enable, second Connect).
    COMMAND_SEQUENCE = (0x0, 0x0c, true), "command sequence error";
    SGL_COUNT_INVALID = (0x0, 0x0e, true), "invalid number of SGL descriptors";
    SGL_LENGTH_INVALID = (0x0, 0x0f, true), "SGL data length invalid";
    SGL_TYPE_INVALID = (0x0, 0x11, true), "SGL descriptor type invalid";
    SGL_OFFSET_INVALID = (0x0, 0x16, true), "SGL offset invalid";
    /// Keep-alive timer is mandatory and was zero.
    KEEP_ALIVE_INVALID = (0x0, 0x1a, true), "keep alive timeout invalid";
    /// The payload's digest did not match; a retry sends it again.
    TRANSIENT_TRANSPORT = (0x0, 0x22, false), "transient transport error";
    COMMAND_INTERRUPTED = (0x0, 0x21, false), "command interrupted";
    /// The range extends beyond the end of the namespace.
    LBA_OUT_OF_RANGE = (0x0, 0x80, true), "LBA out of range";
    CAPACITY_EXCEEDED = (0x0, 0x81, true), "capacity exceeded";
    NAMESPACE_NOT_READY = (0x0, 0x82, false), "namespace not ready";
    INVALID_LOG_PAGE = (0x1, 0x09, true), "invalid log page";
    /// More asynchronous event requests than AERL allows.
    AER_LIMIT_EXCEEDED = (0x1, 0x05, true), "asynchronous event request limit exceeded";
    FEATURE_NOT_SAVEABLE = (0x1, 0x0d, true), "feature identifier not saveable";
    FEATURE_NOT_CHANGEABLE = (0x1, 0x0e, true), "feature not changeable";
    CONNECT_INCOMPATIBLE_FORMAT = (0x1, 0x80, true), "connect: incompatible format";
    /// Connect: try again later.
    CONNECT_CONTROLLER_BUSY = (0x1, 0x81, false), "connect: controller busy";
    /// Connect: a parameter is wrong; the result says which.
    CONNECT_INVALID_PARAMETERS = (0x1, 0x82, true), "connect: invalid parameters";
    CONNECT_INVALID_HOST = (0x1, 0x84, true), "connect: invalid host";
    /// The queue has not completed DH-HMAC-CHAP.
    AUTHENTICATION_REQUIRED = (0x1, 0x91, true), "authentication required";
    /// The write to the medium failed.
    WRITE_FAULT = (0x2, 0x80, false), "write fault";
    /// The data is unreadable, because of a media error or a checksum mismatch.
    UNRECOVERED_READ = (0x2, 0x81, true), "unrecovered read error";
    /// The path is permanently lost.
    PATH_PERSISTENT_LOSS = (0x3, 0x01, false), "asymmetric access persistent loss";
    /// The path is temporarily inaccessible.
    PATH_INACCESSIBLE = (0x3, 0x02, false), "asymmetric access inaccessible";
    SESSION_REVOKED = (0x7, 0x01, true), "session revoked by a newer epoch";
    NOT_OPEN = (0x7, 0x02, true), "slice not open on this association";
    SHARD_NOT_HERE = (0x7, 0x03, true), "shard not here";
    STORE_FAULTED = (0x7, 0x04, false), "store faulted";
    SLICE_INCOMPLETE = (0x7, 0x05, false), "slice incomplete";
    UNKNOWN_VOLUME = (0x7, 0x06, true), "unknown volume";
    /// A write to the block failed, so the store does not return its content. Retrying the read does not help;
    /// rewriting the block does.
    BLOCK_LOST = (0x7, 0x08, true), "block lost by a failed write";
    PROTOCOL_VERSION = (0x7, 0x07, true), "vendor protocol version not supported";
    /// The block is still being fetched from a backup. The host should retry.
    BLOCK_NOT_RESTORED = (0x7, 0x09, false), "block not yet restored from the backup";
    /// The ticket is invalid, has expired, or is for another host or volume. The host may retry with a new one.
    TICKET_REFUSED = (0x7, 0x0a, false), "ticket refused";
}

impl Status {
    pub const fn is_success(self) -> bool {
        self.sct == 0 && self.sc == 0
    }

    /// Returns this status with the do-not-retry bit cleared.
    pub const fn retryable(self) -> Self {
        Self { dnr: false, ..self }
    }

    /// Encodes the status as the last 16-bit word of a completion. Bit 0 is the phase, which is always 0 on fabrics.
    pub const fn to_wire(self) -> u16 {
        (self.sc as u16) << 1 | ((self.sct & 7) as u16) << 9 | (self.dnr as u16) << 15
    }

    /// Reads the status field; retry delay and "more" bits are dropped.
    pub const fn from_wire(word: u16) -> Self {
        let [low, _] = (word >> 1).to_le_bytes();
        let [sct, _] = ((word >> 9) & 7).to_le_bytes();
        Self {
            sct,
            sc: low,
            dnr: word >> 15 != 0,
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}{:02x}h", self.sct, self.sc)?;
        if self.dnr {
            f.write_str(" DNR")?;
        }
        if self.text().is_empty() {
            Ok(())
        } else {
            write!(f, " ({})", self.text())
        }
    }
}

impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_status_survives_the_wire() {
        for status in Status::ALL {
            assert_eq!(Status::from_wire(status.to_wire()), *status);
            assert!(!status.text().is_empty());
        }
    }

    #[test]
    fn status_fields_are_at_the_specified_bit_positions() {
        let status = Status {
            sct: 0x1,
            sc: 0x82,
            dnr: true,
        };
        assert_eq!(status.to_wire(), 0x8000 | 0x1 << 9 | 0x82 << 1);
        // More (bit 14), retry delay (13:12) and phase (0) are ignored when reading.
        assert_eq!(Status::from_wire(status.to_wire() | 0x7001), status);
    }
}
