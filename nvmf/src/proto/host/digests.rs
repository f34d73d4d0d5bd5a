//! Decides which digests a connection uses, and recognizes the errors that they detect.

use super::{LostReason, Protection};
use crate::proto::pdu::{Digests, Fes};
use crate::proto::status::Status;

/// The explicit digest settings of a host. `None` selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DigestSettings {
    pub header: Option<bool>,
    pub data: Option<bool>,
}

impl DigestSettings {
    /// Returns the digests to request. By default a connection has both, unless TLS already protects its data.
    /// Loopback is no exception, because it may lead into a proxy or a tunnel.
    pub(super) fn choose(self, protection: Protection) -> Digests {
        let default = protection != Protection::Encrypted;
        Digests {
            header: self.header.unwrap_or(default),
            data: self.data.unwrap_or(default),
        }
    }
}

impl From<Digests> for DigestSettings {
    fn from(digests: Digests) -> Self {
        Self {
            header: Some(digests.header),
            data: Some(digests.data),
        }
    }
}

impl LostReason {
    /// Returns whether the host or the controller ended the association because of a wrong digest.
    pub fn is_digest_error(self) -> bool {
        matches!(self, Self::DataDigest { .. })
            || matches!(self, Self::Refused { status, .. } if status == Status::TRANSIENT_TRANSPORT)
            || matches!(self, Self::ProtocolViolation { fatal, .. } if fatal.fes == Fes::HeaderDigest)
            || matches!(self, Self::PeerTerminated { fes, .. } if fes == Fes::HeaderDigest as u16)
    }
}
