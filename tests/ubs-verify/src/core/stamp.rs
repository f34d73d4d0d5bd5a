//! The format of a stamped block. Each block identifies the write that produced it, so that stale, misdirected, torn
//! and corrupt data can be detected.

use super::record::WriterId;
use shardmap::units::{BLOCK_BYTES, Generation, Lba, VolumeId};
use shardmap::zeroes::is_zero;
use std::fmt;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The increment of the random number generators: an odd number without a pattern in its bits.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;
const MAGIC: [u8; 8] = *b"ubs\x9dvfy1";
/// A sector is the smallest unit that a device writes atomically.
const SECTOR_BYTES: usize = 512;
const BODY_BYTES: usize = SECTOR_BYTES - size_of::<SectorHead>();

/// The header of each sector of a stamped block. The rest of the sector is derived from it.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct SectorHead {
    magic: [u8; 8],
    volume: [u8; 16],
    lba: U64,
    seq: U64,
    generation: U32,
    writer: U32,
    /// Position in the block, 0 ..= 7.
    sector: U32,
    /// The CRC32C of the whole block, computed with this field zero in every sector. All sectors have the same value.
    /// It lets a tool find corrupt blocks without knowing the rest of the format.
    crc: U32,
}
const _: () = assert!(size_of::<SectorHead>() == 56 && BODY_BYTES.is_multiple_of(8));

/// Identifies the write that produced a block, and the volume and address that it was meant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    pub volume: VolumeId,
    pub lba: Lba,
    /// The sequence number of the write within its writer.
    pub seq: u64,
    /// Snapshot generation the write was tagged with.
    pub generation: Generation,
    pub writer: WriterId,
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (volume, lba, generation) = (self.volume, self.lba.0, self.generation.0);
        write!(
            f,
            "{}#{} for lba {lba} of {volume} in generation {generation}",
            self.writer, self.seq
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Only zeroes: never written, discarded or zeroed.
    Zero,
    /// An intact stamped block. The history checks whether it belongs at this address.
    Stamped(Stamp),
    /// A mix of stamped blocks, or a corrupt one. Holds the distinct stamps of its sectors.
    Torn(Vec<Stamp>),
    /// Data without any stamp.
    Foreign,
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zero => write!(f, "zeroes"),
            Self::Stamped(stamp) => write!(f, "{stamp}"),
            Self::Torn(stamps) => {
                let parts: Vec<String> = stamps.iter().map(Stamp::to_string).collect();
                write!(f, "parts of [{}]", parts.join(", "))
            }
            Self::Foreign => write!(f, "foreign bytes"),
        }
    }
}

impl Stamp {
    /// Writes the stamped block. Panics unless `block` is one block long.
    pub fn fill(&self, block: &mut [u8]) {
        assert_eq!(block.len(), BLOCK_BYTES as usize, "one block");
        let mut head = self.head();
        for (index, sector) in (0_u32..).zip(block.as_chunks_mut::<SECTOR_BYTES>().0) {
            head.sector = index.into();
            let (front, body) = sector.split_at_mut(size_of::<SectorHead>());
            front.copy_from_slice(head.as_bytes());
            let mut state = self.seed(index);
            for word in body.as_chunks_mut::<8>().0 {
                state = state.wrapping_add(GAMMA);
                *word = (state ^ state >> 29).to_le_bytes();
            }
        }
        let crc = crc_fast::crc32_iscsi(block);
        for sector in block.as_chunks_mut::<SECTOR_BYTES>().0 {
            set_crc(sector, crc);
        }
    }

    const fn head(&self) -> SectorHead {
        SectorHead {
            magic: MAGIC,
            volume: self.volume.0,
            lba: U64::new(self.lba.0),
            seq: U64::new(self.seq),
            generation: U32::new(self.generation.0),
            writer: U32::new(self.writer.0),
            sector: U32::ZERO,
            crc: U32::ZERO,
        }
    }

    /// Returns a seed that differs for each sector of each write.
    fn seed(&self, sector: u32) -> u64 {
        let mut state = self.seq ^ (u64::from(self.writer.0) << 40) ^ (u64::from(sector) << 61);
        splitmix64(&mut state) ^ self.lba.0
    }
}

impl Content {
    /// Classifies the contents of `block`. Panics unless it is one block long.
    pub fn of(block: &[u8]) -> Self {
        assert_eq!(block.len(), BLOCK_BYTES as usize, "one block");
        if is_zero(block) {
            return Self::Zero;
        }
        let mut stamps: Vec<Stamp> = block
            .as_chunks::<SECTOR_BYTES>()
            .0
            .iter()
            .filter_map(|s| SectorHead::read_from_prefix(s).ok())
            .filter(|(head, _)| head.magic == MAGIC)
            .map(|(head, _)| head.stamp())
            .collect();
        stamps.dedup();
        match *stamps {
            [] => Self::Foreign,
            [stamp] if is_intact(&stamp, block) => Self::Stamped(stamp),
            _ => {
                stamps.sort();
                stamps.dedup();
                Self::Torn(stamps)
            }
        }
    }
}

impl SectorHead {
    fn stamp(&self) -> Stamp {
        Stamp {
            volume: VolumeId(self.volume),
            lba: Lba(self.lba.get()),
            seq: self.seq.get(),
            generation: Generation(self.generation.get()),
            writer: WriterId(self.writer.get()),
        }
    }
}

/// Returns true if the block is exactly what the stamp produces, including the checksum.
fn is_intact(stamp: &Stamp, block: &[u8]) -> bool {
    let mut wanted = [0; BLOCK_BYTES as usize];
    stamp.fill(&mut wanted);
    block == wanted
}

fn set_crc(sector: &mut [u8], crc: u32) {
    let end = size_of::<SectorHead>();
    sector[end - size_of::<U32>()..end].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the next number of the splitmix64 generator, which works well with any seed.
pub const fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(GAMMA);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod test {
    use super::*;

    fn stamp(seq: u64) -> Stamp {
        Stamp {
            volume: VolumeId([7; 16]),
            lba: Lba(99),
            seq,
            generation: Generation(3),
            writer: WriterId(2),
        }
    }

    fn block(stamp: &Stamp) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES as usize];
        stamp.fill(&mut block);
        block
    }

    #[test]
    fn stamped_zero_and_foreign_blocks_are_recognized() {
        assert_eq!(Content::of(&block(&stamp(5))), Content::Stamped(stamp(5)));
        assert_eq!(Content::of(&[0; 4096]), Content::Zero);
        assert_eq!(Content::of(&[1; 4096]), Content::Foreign);
    }

    #[test]
    fn a_torn_write_is_detected_at_every_offset() {
        let (old, new) = (block(&stamp(5)), block(&stamp(6)));
        for cut in 1..old.len() {
            let mut torn = new[..cut].to_vec();
            torn.extend_from_slice(&old[cut..]);
            // The block is intact only if it equals one of the two versions.
            let is_either = torn == old || torn == new;
            let seen = Content::of(&torn);
            assert_eq!(
                matches!(seen, Content::Torn(_)),
                !is_either,
                "cut at {cut}: {seen}"
            );
        }
        let mut torn = new[..1024].to_vec();
        torn.extend_from_slice(&old[1024..]);
        assert_eq!(Content::of(&torn), Content::Torn(vec![stamp(5), stamp(6)]));
    }

    #[test]
    fn a_flipped_bit_a_lost_sector_and_swapped_sectors_are_detected() {
        let good = block(&stamp(5));
        for bit in (0..8 * 4096).step_by(11) {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(Content::of(&bad), Content::Torn(_)), "bit {bit}");
        }
        let mut bad = good.clone();
        bad[512..1024].fill(0);
        assert_eq!(Content::of(&bad), Content::Torn(vec![stamp(5)]));
        let mut bad = good[512..1024].to_vec();
        bad.extend_from_slice(&good[..512]);
        bad.extend_from_slice(&good[1024..]);
        assert!(matches!(Content::of(&bad), Content::Torn(_)));
    }
}
