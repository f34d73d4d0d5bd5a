//! The secrets with which a standard NVMe/TCP host and the storage servers authenticate each other (DH-HMAC-CHAP).
//!
//! They are derived from the cluster key and the host's UUID, so metad stores none of them.

use crate::key::Purpose;
use crate::{ClusterKey, KeyRing};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::CrcAlgorithm;
use ring::hmac;

/// The size of [`HostSecret::to_bytes`].
pub const HOST_SECRET_BYTES: usize = 64;

/// The secrets of one standard host under one cluster key.
#[derive(Clone, Copy, PartialEq, Eq)]
#[expect(missing_debug_implementations, reason = "a secret must not be logged")]
pub struct HostSecret {
    /// The key with which the host proves its identity.
    pub host: [u8; 32],
    /// The key with which a storage server proves its identity to this host.
    pub controller: [u8; 32],
}

impl HostSecret {
    fn derive(key: &ClusterKey, host: [u8; 16]) -> Self {
        let key = key.mac_key(Purpose::HostSecret);
        let derive = |label: &[u8]| {
            let tag = hmac::sign(&key, &[&host, label].concat());
            tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
        };
        Self {
            host: derive(b"host"),
            controller: derive(b"controller"),
        }
    }

    /// Returns the host's key followed by the controller's key.
    pub fn to_bytes(&self) -> [u8; HOST_SECRET_BYTES] {
        let mut bytes = [0; HOST_SECRET_BYTES];
        bytes[..32].copy_from_slice(&self.host);
        bytes[32..].copy_from_slice(&self.controller);
        bytes
    }

    /// Parses the result of [`Self::to_bytes`]. Returns `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&[host, controller], []) = bytes.as_chunks() else {
            return None;
        };
        Some(Self { host, controller })
    }

    /// Returns the value for `nvme connect --dhchap-secret`.
    pub fn host_text(&self) -> String {
        dhhc_text(&self.host)
    }

    /// Returns the value for `nvme connect --dhchap-ctrl-secret`.
    pub fn controller_text(&self) -> String {
        dhhc_text(&self.controller)
    }
}

/// Encodes a key in NVMe's DHHC-1 format: Base64 of the key and its CRC-32. `01` tells the host to transform the key
/// with SHA-256 before use.
fn dhhc_text(key: &[u8; 32]) -> String {
    let crc = crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, key).to_le_bytes();
    format!("DHHC-1:01:{}:", STANDARD.encode([key, &crc[..4]].concat()))
}

impl KeyRing {
    /// Returns the secrets of the standard host with this UUID, one for each key, the oldest first. A server accepts
    /// all of them, and the operator configures the host with the last.
    pub fn host_secrets(&self, host: [u8; 16]) -> Vec<HostSecret> {
        let derive = |key| HostSecret::derive(key, host);
        self.keys().map(derive).collect()
    }
}
