//! The format of what an S3 slice stores about its offloaded snapshot, and of the two journal entries of an offload.

use super::Corrupt;
use super::page::PAGE_SNAPSHOTS;
use crate::core::status::{BackupJob, Offloaded};
use shardmap::units::{Generation, Nsid};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct RawOffloaded {
    generation: U32,
    job_number: U32,
    job_random: U64,
}

impl From<Offloaded> for RawOffloaded {
    fn from(offloaded: Offloaded) -> Self {
        Self {
            generation: offloaded.generation.0.into(),
            job_number: offloaded.job.number.into(),
            job_random: offloaded.job.random.into(),
        }
    }
}

impl From<RawOffloaded> for Offloaded {
    fn from(raw: RawOffloaded) -> Self {
        Self {
            generation: Generation(raw.generation.get()),
            job: BackupJob {
                number: raw.job_number.get(),
                random: raw.job_random.get(),
            },
        }
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawLeafFreed {
    upto: U32,
    reserved: U32,
    extent: U64,
}

const _: () = assert!(size_of::<RawOffloaded>() == 16 && size_of::<RawLeafFreed>() == 16);

/// Declares that the snapshots of a slice up to `offloaded` are exactly `snapshots`, and that they are in backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offload {
    pub offloaded: Offloaded,
    pub snapshots: Vec<Generation>,
}

impl Offload {
    /// Returns whether the snapshots ascend, end with the offloaded one, fit into a slice page, and leave a number for
    /// the head.
    pub fn is_valid(&self) -> bool {
        let Self {
            offloaded,
            snapshots,
        } = self;
        snapshots.last() == Some(&offloaded.generation)
            && snapshots[0].0 > 0
            && offloaded.generation.0 < u32::MAX
            && snapshots.len() <= PAGE_SNAPSHOTS
            && snapshots.is_sorted_by(|a, b| a < b)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(RawOffloaded::from(self.offloaded).as_bytes());
        out.extend(self.snapshots.iter().flat_map(|g| g.0.to_le_bytes()));
    }

    pub(super) fn decode(body: &[u8]) -> Result<Self, Corrupt> {
        let (raw, rest) = RawOffloaded::read_from_prefix(body).map_err(|_| Corrupt::Length)?;
        let snapshots = <[U32]>::ref_from_bytes(rest).map_err(|_| Corrupt::Length)?;
        let offload = Self {
            offloaded: raw.into(),
            snapshots: snapshots.iter().map(|g| Generation(g.get())).collect(),
        };
        offload.is_valid().then_some(offload).ok_or(Corrupt::Value)
    }
}

/// Removes the offloaded cells from one leaf of the extent map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeafFreed {
    pub nsid: u32,
    /// The cells of this generation and of all older ones are removed.
    pub upto: u32,
    /// The first extent of the volume that the leaf describes.
    pub extent: u64,
}

impl LeafFreed {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let raw = RawLeafFreed {
            upto: self.upto.into(),
            reserved: 0.into(),
            extent: self.extent.into(),
        };
        out.extend_from_slice(raw.as_bytes());
    }

    pub(super) fn decode(nsid: Nsid, body: &[u8]) -> Result<Self, Corrupt> {
        let raw = RawLeafFreed::ref_from_bytes(body).map_err(|_| Corrupt::Length)?;
        Ok(Self {
            nsid: nsid.0,
            upto: raw.upto.get(),
            extent: raw.extent.get(),
        })
    }
}
