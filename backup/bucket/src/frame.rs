//! The framing of every object in a bucket: a header that identifies the object, and a trailer with its length and
//! checksum.
//!
//! ```text
//! header   magic "UBSBUCKT" | version u16 | kind u16 | reserved u32 | cluster [16] | key ID [32] 64 bytes
//! content
//! trailer  length of the object u64 | crc32c u32 of all before                                  12 bytes
//! ```
//!
//! All numbers are little-endian. A writer reads back the trailer to confirm that the whole object was stored.

use bytes::Bytes;
use uuid::Uuid;

pub const HEADER_BYTES: usize = 64;
pub const TRAILER_BYTES: usize = 12;

const MAGIC: &[u8; 8] = b"UBSBUCKT";
/// The newest version that this release reads. Version 2 is used by encrypted backups whose frame headers are encrypted
/// too.
const VERSION: u16 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A metadata backup: the state of metad.
    MetadataBackup = 1,
    /// Changed blocks of a volume.
    Pack = 2,
    /// The index that maps a volume's blocks to the frames in packs.
    Map = 3,
    /// The record that commits a volume backup.
    BackupRecord = 4,
    /// The record of how a lineage of the cluster began.
    Lineage = 5,
    /// A claim on a volume's backups, a reader's hold, or a marker such as a heartbeat or `void`.
    Claim = 6,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub version: u16,
    pub kind: Kind,
    pub cluster: Uuid,
    /// Identifies the key with which the object is encrypted. All zeroes if it is not encrypted.
    pub key_id: [u8; 32],
}

/// The reason why an object is corrupt, or is not the expected object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error(
        "it has {found} bytes instead of {expected}: it is truncated, or was not written by ublkstor"
    )]
    Length { found: u64, expected: u64 },
    #[error("it is not a ublkstor object")]
    BadMagic,
    #[error(
        "it has format version {0}, but this program supports only up to {VERSION}; upgrade the program"
    )]
    Version(u16),
    #[error("it contains {found} instead of {expected}")]
    Mismatch { found: String, expected: String },
    #[error("its checksum is wrong")]
    Checksum,
}

impl Header {
    /// Creates the header of an unencrypted object.
    pub const fn plain(kind: Kind, cluster: Uuid) -> Self {
        let key_id = [0; 32];
        Self {
            version: 1,
            kind,
            cluster,
            key_id,
        }
    }

    /// Encodes the header as it is stored in the object.
    pub fn to_bytes(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..10].copy_from_slice(&self.version.to_le_bytes());
        bytes[10..12].copy_from_slice(&(self.kind as u16).to_le_bytes());
        bytes[16..32].copy_from_slice(self.cluster.as_bytes());
        bytes[32..].copy_from_slice(&self.key_id);
        bytes
    }

    /// Parses the header at the start of `object`, which may be only a part of the object. Only [`open`] verifies the
    /// checksum.
    pub fn read(object: &[u8]) -> Result<Self, FrameError> {
        let Some(bytes) = object.first_chunk::<HEADER_BYTES>() else {
            let (found, expected) = (object.len() as u64, HEADER_BYTES as u64);
            return Err(FrameError::Length { found, expected });
        };
        if &bytes[..8] != MAGIC {
            return Err(FrameError::BadMagic);
        }
        let version = u16::from_le_bytes([bytes[8], bytes[9]]);
        if !(1..=VERSION).contains(&version) {
            return Err(FrameError::Version(version));
        }
        let number = u16::from_le_bytes([bytes[10], bytes[11]]);
        let kinds = [
            Kind::MetadataBackup,
            Kind::Pack,
            Kind::Map,
            Kind::BackupRecord,
            Kind::Lineage,
            Kind::Claim,
        ];
        let Some(kind) = kinds.into_iter().find(|kind| *kind as u16 == number) else {
            let (found, expected) = (format!("kind {number}"), "a known kind".into());
            return Err(FrameError::Mismatch { found, expected });
        };
        Ok(Self {
            version,
            kind,
            cluster: Uuid::from_bytes(bytes[16..32].try_into().expect("sixteen bytes")),
            key_id: bytes[32..].try_into().expect("32 bytes"),
        })
    }
}

/// Starts an object with its header. The caller appends the content.
pub fn begin(header: &Header) -> Vec<u8> {
    header.to_bytes().to_vec()
}

/// Appends the trailer to an object that `begin` started.
pub fn finish(mut object: Vec<u8>) -> Bytes {
    let length = (object.len() + TRAILER_BYTES) as u64;
    object.extend_from_slice(&length.to_le_bytes());
    let crc = crc_fast::crc32_iscsi(&object);
    object.extend_from_slice(&crc.to_le_bytes());
    object.into()
}

/// Verifies a complete object and returns its header and content. An object of another kind or cluster is also an
/// error.
pub fn open(object: &Bytes, kind: Kind, cluster: Uuid) -> Result<(Header, Bytes), FrameError> {
    let header = Header::read(object)?;
    let length = object.len() as u64;
    let shortest = HEADER_BYTES + TRAILER_BYTES;
    let Some(content) = object.len().checked_sub(shortest) else {
        let (found, expected) = (length, shortest as u64);
        return Err(FrameError::Length { found, expected });
    };
    let (before, crc) = object
        .split_last_chunk::<4>()
        .expect("the length was checked");
    let (_, stored_length) = before
        .split_last_chunk::<8>()
        .expect("the length was checked");
    let expected = u64::from_le_bytes(*stored_length);
    if crc_fast::crc32_iscsi(before) != u32::from_le_bytes(*crc) {
        // The last bytes of a truncated object are not a trailer, so the length in them cannot be reported.
        return Err(FrameError::Checksum);
    }
    if expected != length {
        let found = length;
        return Err(FrameError::Length { found, expected });
    }
    if header.kind != kind {
        let (found, expected) = (format!("{:?}", header.kind), format!("{kind:?}"));
        return Err(FrameError::Mismatch { found, expected });
    }
    if header.cluster != cluster {
        let found = format!("data of cluster {}", header.cluster);
        let expected = format!("data of cluster {cluster}");
        return Err(FrameError::Mismatch { found, expected });
    }
    let content = object.slice(HEADER_BYTES..HEADER_BYTES + content);
    Ok((header, content))
}

/// Returns the trailer of an object, for a writer that reads back only the trailer.
pub fn trailer_of(object: &Bytes) -> Bytes {
    object.slice(object.len().saturating_sub(TRAILER_BYTES)..)
}

#[cfg(test)]
mod test {
    use super::*;

    const CLUSTER: Uuid = Uuid::from_u128(7);

    fn object() -> Bytes {
        let mut object = begin(&Header::plain(Kind::Pack, CLUSTER));
        object.extend_from_slice(b"content");
        finish(object)
    }

    #[test]
    fn an_object_round_trips() {
        let object = object();
        let (header, content) = open(&object, Kind::Pack, CLUSTER).unwrap();
        assert_eq!(header, Header::plain(Kind::Pack, CLUSTER));
        assert_eq!(&content[..], b"content");
        assert_eq!(object.len(), HEADER_BYTES + 7 + TRAILER_BYTES);
        assert_eq!(
            trailer_of(&object),
            object.slice(object.len() - TRAILER_BYTES..)
        );
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let object = object();
        for bit in 0..object.len() * 8 {
            let mut corrupted = object.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(
                open(&corrupted.into(), Kind::Pack, CLUSTER).is_err(),
                "bit {bit}"
            );
        }
        for bytes in 0..object.len() {
            let cut = object.slice(..bytes);
            assert!(open(&cut, Kind::Pack, CLUSTER).is_err(), "{bytes} bytes");
        }
    }

    #[test]
    fn errors_name_a_wrong_kind_or_cluster() {
        let of = |kind, cluster| open(&object(), kind, cluster).unwrap_err().to_string();
        assert!(of(Kind::Map, CLUSTER).contains("contains Pack instead of Map"));
        let other = Uuid::from_u128(8);
        assert!(of(Kind::Pack, other).contains(&other.to_string()));
    }
}
