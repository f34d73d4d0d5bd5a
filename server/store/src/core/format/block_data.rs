//! The format of the journal entry that holds the data of a first write (ADR 0078).

use super::Corrupt;
use shardmap::units::BLOCK_BYTES;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The content and the checksum of one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockData {
    /// The number of the block in the data area.
    pub block: u64,
    /// The number of the change that gave the block this checksum.
    pub change_number: u64,
    pub checksum: u32,
    pub bytes: Vec<u8>,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHead {
    block: U64,
    change_number: U64,
    checksum: U32,
}

impl BlockData {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        assert_eq!(self.bytes.len(), BLOCK_BYTES as usize);
        let head = RawHead {
            block: self.block.into(),
            change_number: self.change_number.into(),
            checksum: self.checksum.into(),
        };
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(&self.bytes);
    }

    pub(super) fn decode(body: &[u8]) -> Result<Self, Corrupt> {
        let (head, bytes) = RawHead::ref_from_prefix(body).map_err(|_| Corrupt::Length)?;
        if bytes.len() != BLOCK_BYTES as usize {
            return Err(Corrupt::Length);
        }
        if head.change_number.get() == u64::MAX {
            return Err(Corrupt::Value);
        }
        Ok(Self {
            block: head.block.get(),
            change_number: head.change_number.get(),
            checksum: head.checksum.get(),
            bytes: bytes.to_vec(),
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn data() -> BlockData {
        BlockData {
            block: 1 << 35,
            change_number: 7 << 32,
            checksum: 9,
            bytes: vec![3; 4096],
        }
    }

    #[test]
    fn a_block_survives_encoding_and_a_short_one_is_refused() {
        let mut body = Vec::new();
        data().encode(&mut body);
        assert_eq!(body.len(), 20 + 4096);
        assert_eq!(BlockData::decode(&body), Ok(data()));
        assert_eq!(BlockData::decode(&body[..4096]), Err(Corrupt::Length));
    }
}
