//! The public parts of the scheme: authorities, certificate requests, and the fields of a certificate.

use crate::{Error, Name};
use ring::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, TrustAnchor};
use std::fmt;

/// The DER of an Ed25519 `SubjectPublicKeyInfo` up to the key (RFC 8410).
const PUBLIC_KEY_PREFIX: [u8; 12] = [0x30, 42, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 33, 0];
/// The DER of an authority's subject up to the key ID: one common name, a UTF8String of 16 bytes.
const SUBJECT_PREFIX: [u8; 11] = [0x31, 25, 0x30, 23, 6, 3, 0x55, 4, 3, 0x0c, 16];

/// The public fingerprint of a cluster key. It is also the common name of the key's authority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u64);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl KeyId {
    pub(crate) fn of_subject(subject: &[u8]) -> Option<Self> {
        let digits = str::from_utf8(subject.strip_prefix(&SUBJECT_PREFIX)?).ok()?;
        u64::from_str_radix(digits, 16).ok().map(Self)
    }

    /// Returns the subject of the key's authority, without the enclosing SEQUENCE.
    pub(crate) fn subject(self) -> Vec<u8> {
        [&SUBJECT_PREFIX, self.to_string().as_bytes()].concat()
    }
}

pub(crate) fn public_key_der(key: &[u8; 32]) -> Vec<u8> {
    [PUBLIC_KEY_PREFIX.as_slice(), key].concat()
}

/// The Ed25519 public key of a certificate authority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Authority(pub(crate) [u8; 32]);

impl Authority {
    pub(crate) fn from_der(der: &[u8]) -> Option<Self> {
        let key = der.strip_prefix(&PUBLIC_KEY_PREFIX)?;
        key.try_into().ok().map(Self)
    }

    pub(crate) fn id(self) -> KeyId {
        let hash = digest(&SHA256, &self.0);
        let first = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        KeyId(u64::from_be_bytes(*first))
    }

    pub(crate) fn anchor(self) -> TrustAnchor<'static> {
        TrustAnchor {
            subject: self.id().subject().into(),
            // An anchor omits the tag and the length of the enclosing SEQUENCE.
            subject_public_key_info: public_key_der(&self.0).split_off(2).into(),
            name_constraints: None,
        }
    }
}

/// A request for a certificate: an Ed25519 public key. The issuer chooses the name. The request needs no signature,
/// because every handshake proves possession of the private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateRequest(pub(crate) [u8; 32]);

impl CertificateRequest {
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        let key = bytes.try_into();
        key.map(Self)
            .map_err(|_| Error::MalformedRequest(bytes.len()))
    }

    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl rcgen::PublicKeyData for CertificateRequest {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// The holder of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    pub name: Name,
    /// Distinguishes the certificates of one name, for revocation.
    pub serial: u64,
    /// The cluster key that signed the certificate.
    pub key: KeyId,
}

impl Peer {
    /// Reads the fields of a certificate. It does not verify the certificate.
    pub(crate) fn of(der: &CertificateDer<'_>) -> Result<Self, Error> {
        let malformed = Error::MalformedCertificate;
        let certificate =
            webpki::EndEntityCert::try_from(der).map_err(|_| malformed("it is not X.509"))?;
        let name = certificate.valid_dns_names().next().and_then(Name::parse);
        let serial = certificate.serial().iter().try_fold(0u64, |sum, byte| {
            Some(sum.checked_mul(256)? | u64::from(*byte))
        });
        Ok(Self {
            name: name.ok_or(malformed("it names no role"))?,
            serial: serial.ok_or(malformed("its serial number is too large"))?,
            key: KeyId::of_subject(certificate.issuer())
                .ok_or(malformed("its issuer is not a cluster key"))?,
        })
    }
}
