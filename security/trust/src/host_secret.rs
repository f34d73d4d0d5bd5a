//! The secrets with which a standard NVMe/TCP host and the storage servers authenticate each other (DH-HMAC-CHAP).
//!
//! They are derived from the cluster key and the host's UUID, so metad stores none of them.

use crate::key::Purpose;
use crate::{ClusterKey, KeyRing};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::CrcAlgorithm;
use ring::hmac;

/// `01` tells the host to transform the key with SHA-256 before use.
const PREFIX: &str = "DHHC-1:01:";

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

    /// Parses the results of [`Self::host_text`] and [`Self::controller_text`].
    pub fn parse(host_text: &str, controller_text: &str) -> Option<Self> {
        Some(Self {
            host: parse_dhhc(host_text)?,
            controller: parse_dhhc(controller_text)?,
        })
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

/// Encodes a key in NVMe's DHHC-1 format: Base64 of the key and its CRC-32.
fn dhhc_text(key: &[u8; 32]) -> String {
    let crc = crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, key).to_le_bytes();
    format!("{PREFIX}{}:", STANDARD.encode([key, &crc[..4]].concat()))
}

fn parse_dhhc(text: &str) -> Option<[u8; 32]> {
    let encoded = text.strip_prefix(PREFIX)?.strip_suffix(':')?;
    let key = *STANDARD.decode(encoded).ok()?.first_chunk()?;
    (dhhc_text(&key) == text).then_some(key)
}

impl KeyRing {
    /// Returns the secrets of the standard host with this UUID, one for each key, the oldest first. A server accepts
    /// all of them, and the operator configures the host with the last.
    pub fn host_secrets(&self, host: [u8; 16]) -> Vec<HostSecret> {
        let derive = |key| HostSecret::derive(key, host);
        self.keys().map(derive).collect()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Operators store these texts on their hosts, so the derivation must never change. The expected values were
    /// computed with Python's `hmac` and `zlib`.
    #[test]
    fn the_derivation_and_the_text_form_are_fixed() {
        let ring = KeyRing::new(ClusterKey::from_secret([1; 32]));
        let secret = ring.host_secrets([2; 16])[0];
        let (host, controller) = (
            "DHHC-1:01:OexcfrEwuhiv34ARM7aajXOHLxpvrTbRHoi3iyECdwPvwcy3:",
            "DHHC-1:01:Q9d++smXXmX8EmKpvHS/1JSky9pFKKO09QV30nyGTGJgR4Jg:",
        );
        assert_eq!(secret.host_text(), host);
        assert_eq!(secret.controller_text(), controller);
        assert!(HostSecret::parse(host, controller) == Some(secret));
    }

    #[test]
    fn each_host_has_its_own_secrets_under_each_key() {
        let old = KeyRing::new(ClusterKey::from_secret([1; 32]));
        let both = old.with_key(ClusterKey::from_secret([3; 32])).unwrap();
        let secrets = both.host_secrets([2; 16]);
        assert!(secrets[..1] == old.host_secrets([2; 16]));
        assert!(secrets[1..] == both.newest_only().host_secrets([2; 16]));
        assert!(secrets[0] != secrets[1] && secrets[0] != old.host_secrets([4; 16])[0]);
    }

    #[test]
    fn an_altered_or_truncated_text_is_refused() {
        let text = dhhc_text(&[7; 32]);
        for at in 0..text.len() {
            let altered = format!("{}+{}", &text[..at], &text[at + 1..]);
            assert!(altered == text || parse_dhhc(&altered).is_none(), "{at}");
            assert!(parse_dhhc(&text[..at]).is_none(), "{at}");
        }
    }
}
