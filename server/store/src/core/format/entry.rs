//! The format of journal entries. Each entry describes one state change, and several are packed into one record.

use super::Corrupt;
use super::block_data::BlockData;
use super::checksum_changes::ChecksumChanges;
use super::integrity_record::IntegrityRecord;
use super::offload::{LeafFreed, Offload, RawOffloaded};
use super::written::SavedChunk;
use crate::core::status::{Offloaded, Parent, SliceSpec, Stamp};
use shardmap::map::{Layout, SLOTS_MAX, Shape};
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, MembershipSeq, Nsid, VolumeId};
use shardmap::units::{REGION_BLOCKS, SHARD_BYTES_RANGE};
use slice::Members;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The maximum number of region runs in one entry. Longer lists are split into several entries.
pub const RUNS_MAX: usize = 1024;

/// The 64-byte on-disk description of a slice, used in journal entries and in the header of every metadata page.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct SliceRecord {
    volume: [u8; 16],
    size_blocks: U64,
    nsid: U32,
    shard_blocks: U32,
    stride: U16,
    position: U16,
    replicas: u8,
    layout: u8,              // 0 ring, 1 block
    flags: U16, // bit 0: open access; bit 1, in entries only: created incomplete; bit 2: S3; bit 7: durable checksums
    parent_nsid: U32, // of a clone; otherwise zero
    parent_generation: U32, // of a clone; 1 without a parent: the slice is being restored
    offloaded: RawOffloaded, // in pages only; zero before the first offload
}

const OPEN_ACCESS: u16 = 1;
const CREATED_INCOMPLETE: u16 = 2;
const S3: u16 = 4;
const DURABLE_CHECKSUMS: u16 = 0x80;
/// The parent generation that, without a parent, marks a slice as being restored. Releases that do not know this value
/// refuse to open the store.
const RESTORING: u32 = 1;
const _: () = assert!(size_of::<SliceRecord>() == 64);

impl From<&SliceSpec> for SliceRecord {
    fn from(spec: &SliceSpec) -> Self {
        Self {
            volume: spec.volume.0,
            size_blocks: spec.size_blocks.into(),
            nsid: spec.nsid.0.into(),
            shard_blocks: spec.shape.shard_blocks.into(),
            stride: spec.shape.stride.into(),
            position: spec.position.into(),
            replicas: spec.shape.replicas,
            layout: match spec.shape.layout {
                Layout::Ring => 0,
                Layout::Block => 1,
            },
            flags: ((u16::from(spec.open_access) * OPEN_ACCESS)
                | (u16::from(spec.s3) * S3)
                | (u16::from(spec.durable_checksums) * DURABLE_CHECKSUMS))
                .into(),
            parent_nsid: spec.parent.map_or(0, |p| p.nsid.0).into(),
            parent_generation: match spec.parent {
                Some(parent) => parent.generation.0,
                None if spec.restoring => RESTORING,
                None => 0,
            }
            .into(),
            offloaded: RawOffloaded::default(),
        }
    }
}

impl SliceRecord {
    pub fn with_offloaded(self, offloaded: Option<Offloaded>) -> Self {
        let offloaded = offloaded.map(RawOffloaded::from).unwrap_or_default();
        Self { offloaded, ..self }
    }

    pub fn offloaded(self) -> Option<Offloaded> {
        Some(Offloaded::from(self.offloaded)).filter(|o| o.generation.0 != 0)
    }

    pub fn to_spec(self) -> Result<SliceSpec, Corrupt> {
        let layout = match self.layout {
            0 => Layout::Ring,
            1 => Layout::Block,
            _ => return Err(Corrupt::Value),
        };
        let parent = Parent {
            nsid: Nsid(self.parent_nsid.get()),
            generation: Generation(self.parent_generation.get()),
        };
        let restoring = parent.nsid.0 == 0 && parent.generation.0 == RESTORING;
        let is_clone = !restoring && (parent.nsid.0 != 0 || parent.generation.0 != 0);
        let spec = SliceSpec {
            nsid: Nsid(self.nsid.get()),
            volume: VolumeId(self.volume),
            size_blocks: self.size_blocks.get(),
            shape: Shape {
                shard_blocks: self.shard_blocks.get(),
                stride: self.stride.get(),
                replicas: self.replicas,
                layout,
            },
            position: self.position.get(),
            open_access: self.flags.get() & OPEN_ACCESS != 0,
            parent: is_clone.then_some(parent),
            restoring,
            s3: self.flags.get() & S3 != 0,
            durable_checksums: self.flags.get() & DURABLE_CHECKSUMS != 0,
        };
        if spec_error(&spec).is_some() {
            Err(Corrupt::Value)
        } else {
            Ok(spec)
        }
    }
}

/// Returns the reason why a slice description is invalid, or `None` if it is valid.
pub fn spec_error(spec: &SliceSpec) -> Option<&'static str> {
    let shape = &spec.shape;
    let shard_bytes = u64::from(shape.shard_blocks) << shardmap::units::BLOCK_SHIFT;
    if spec.nsid.0 == 0 || spec.nsid.0 == u32::MAX {
        Some("the namespace ID is invalid")
    } else if !shape.shard_blocks.is_power_of_two() || !SHARD_BYTES_RANGE.contains(&shard_bytes) {
        Some("the shard size is not a power of two between 4 MiB and 1 GiB")
    } else if shape.replicas == 0 || u16::from(shape.replicas) > shape.stride {
        Some("more replicas than stores")
    } else if shape.stride > 64 {
        Some("more than 64 stores in the stride set")
    } else if shape.layout == Layout::Block
        && !shape.stride.is_multiple_of(u16::from(shape.replicas))
    {
        Some("a block layout needs a stride that is a multiple of the replicas")
    } else if spec.position >= SLOTS_MAX {
        Some("the replica slot is out of range")
    } else if spec.size_blocks == 0 || spec.size_blocks > u64::from(REGION_BLOCKS) << 32 {
        Some("the size is zero or above 16 PiB")
    } else if let Some(parent) = spec.parent
        && !(1..spec.nsid.0).contains(&parent.nsid.0)
    {
        Some("a parent must have a lower namespace ID than its clones")
    } else if spec.parent.is_some_and(|p| p.generation.0 == 0) {
        Some("the parent of a clone must be a snapshot, not the head")
    } else if spec.restoring && (spec.parent.is_some() || spec.open_access) {
        Some("a slice that is being restored cannot be a clone or have open access")
    } else if spec.s3 && (spec.parent.is_some() || spec.restoring || spec.open_access) {
        Some("an S3 slice cannot have a parent, be restored from a backup, or have open access")
    } else {
        None
    }
}

/// A change of one extent's map. Blocks in neither mask keep their state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtentChange {
    pub nsid: u32,
    /// The generation whose cells change.
    pub generation: u32,
    /// Number of the extent in the volume (block number / 16).
    pub extent: u64,
    /// The new physical extent, or [`NO_EXTENT`](super::NO_EXTENT).
    pub physical: u32,
    /// Blocks that become present.
    pub present: u16,
    /// Blocks that become zero, unless they are also in `present`.
    pub zero: u16,
}

/// Merges the cells of generation `from` into generation `to` for a range of extents. Only blocks that are absent in
/// `to` are taken over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Merge {
    pub nsid: u32,
    /// The deleted generation.
    pub from: u32,
    /// The next generation.
    pub to: u32,
    pub extent: u64,
    pub count: u32,
}

/// A half-open run of regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionRun {
    pub start: u32,
    /// The number of regions, at least one.
    pub count: u32,
}

/// An extent that holds overflow pages, and the number of its entry, counted across all overflow directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverflowExtent {
    pub entry: u32,
    pub extent: u32,
}

impl OverflowExtent {
    fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice([self.entry, self.extent].map(U32::new).as_bytes());
    }

    fn decode(body: &[u8]) -> Result<Self, Corrupt> {
        let words = <[U32; 2]>::read_from_bytes(body).map_err(|_| Corrupt::Length)?;
        let [entry, extent] = words.map(U32::get);
        Ok(Self { entry, extent })
    }
}

/// One state change in the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// The slice exists with this description (created or grown).
    Slice {
        spec: SliceSpec,
        /// If this entry creates the slice, the slice starts as incomplete.
        incomplete: bool,
    },
    /// The slice was deleted, with all its generations and write-intent bits.
    SliceRemoved(Nsid),
    /// The slice was opened with this epoch.
    Epoch(Nsid, Epoch),
    Stamp(Nsid, Stamp),
    /// The slice's `incomplete` flag was set or cleared.
    Incomplete(Nsid, bool),
    /// The slice's `held` flag was set or cleared.
    Held(Nsid, bool),
    /// An extent's map changed. The data that the entry refers to is already durable, or is in the same record.
    Extent(ExtentChange),
    /// Whole extents became zero and have no physical extent.
    ZeroRun {
        nsid: Nsid,
        /// The generation whose cells change.
        generation: Generation,
        extent: u64,
        count: u32,
    },
    Marked(Nsid, Generation, Vec<RegionRun>),
    Unmarked(Nsid, Generation, Vec<RegionRun>),
    /// This generation is the new head. The previous head is a snapshot, which is pending until it is completed.
    GenerationBegun(Nsid, Generation),
    /// The snapshot no longer accepts writes.
    GenerationCompleted(Nsid, Generation),
    /// The snapshot was deleted. The next generation inherits its cells.
    GenerationDropped(Nsid, Generation),
    /// Cells of a deleted generation were merged into the next generation.
    Merged(Merge),
    /// The cells up to the offloaded snapshot are hidden from now on.
    Offloaded(Nsid, Offload),
    LeafFreed(LeafFreed),
    Checksums(ChecksumChanges),
    /// The old and the new checksums of blocks that are about to be overwritten. A block may have any of them until
    /// its first change with at least the entry's number.
    Intent(ChecksumChanges),
    Integrity(Nsid, IntegrityRecord),
    /// The slice has a reservation of this many bytes.
    Reserved(Nsid, u64),
    /// The leaf that begins at this extent of the volume held no data, and was removed.
    LeafDropped(Nsid, u64),
    /// The extent holds overflow pages.
    PagesAdded(OverflowExtent),
    /// The store is stopping cleanly, and the chunks that follow are all recent and changed blocks of the slice.
    WrittenSaved(Nsid),
    WrittenChunk(Nsid, SavedChunk),
    /// The content of a block that the same record maps.
    Data(BlockData),
}

mod tag {
    pub(super) const SLICE: u8 = 1;
    pub(super) const SLICE_REMOVED: u8 = 2;
    pub(super) const EPOCH: u8 = 3;
    pub(super) const STAMP: u8 = 4;
    pub(super) const INCOMPLETE: u8 = 5;
    pub(super) const EXTENT: u8 = 6;
    pub(super) const ZERO_RUN: u8 = 7;
    pub(super) const MARKED: u8 = 8;
    pub(super) const UNMARKED: u8 = 9;
    pub(super) const GENERATION_BEGUN: u8 = 16;
    pub(super) const GENERATION_COMPLETED: u8 = 17;
    pub(super) const GENERATION_DROPPED: u8 = 18;
    // 19 reserved: region sealed with checksums
    pub(super) const MERGED: u8 = 20;
    pub(super) const OFFLOADED: u8 = 21;
    pub(super) const LEAF_FREED: u8 = 22;
    pub(super) const CHECKSUMS: u8 = 24;
    pub(super) const INTEGRITY: u8 = 25;
    pub(super) const RESERVED: u8 = 26;
    pub(super) const LEAF_DROPPED: u8 = 27;
    pub(super) const PAGES_ADDED: u8 = 28;
    pub(super) const WRITTEN_SAVED: u8 = 30;
    pub(super) const WRITTEN_CHUNK: u8 = 31;
    pub(super) const DATA: u8 = 32;
    pub(super) const HELD: u8 = 35;
    pub(super) const INTENT: u8 = 36;
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Head {
    tag: u8,
    reserved: u8,
    len_bytes: U16, // including this header
    nsid: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawStamp {
    seq: U64,
    in_sync: U64,
    members: U64,
}

impl RawStamp {
    /// Encodes the membership, followed by the unfinished operation if there is one.
    fn encode(stamp: &Stamp, out: &mut Vec<u8>) {
        let raw = Self {
            seq: stamp.seq.0.into(),
            in_sync: stamp.isr.0.into(),
            members: stamp.members.0.into(),
        };
        out.extend_from_slice(raw.as_bytes());
        if !stamp.unfinished.is_nothing() {
            out.extend_from_slice(stamp.unfinished.to_words().map(U32::new).as_bytes());
        }
    }

    fn decode(body: &[u8]) -> Result<Stamp, Corrupt> {
        let (raw, rest) = Self::ref_from_prefix(body).map_err(|_| Corrupt::Length)?;
        let words = match rest {
            [] => [U32::ZERO; 3],
            _ => <[U32; 3]>::read_from_bytes(rest).map_err(|_| Corrupt::Length)?,
        };
        Ok(Stamp {
            seq: MembershipSeq(raw.seq.get()),
            isr: Members(raw.in_sync.get()),
            members: Members(raw.members.get()),
            unfinished: Unfinished::from_words(words.map(U32::get)).ok_or(Corrupt::Unknown)?,
        })
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawExtent {
    generation: U32,
    physical: U32,
    extent: U64,
    present: U16,
    zero: U16,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawZeroRun {
    generation: U32,
    count: U32,
    extent: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawMerge {
    from: U32,
    to: U32,
    extent: U64,
    count: U32,
    reserved: U32,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawRun {
    start: U32,
    count: U32,
}

const HEAD_BYTES: usize = 8;
const _: () = assert!(size_of::<Head>() == HEAD_BYTES && size_of::<RawExtent>() == 20);
const _: () = assert!(size_of::<RawStamp>() == 24 && size_of::<RawZeroRun>() == 16);
const _: () = assert!(size_of::<RawMerge>() == 24);

impl Entry {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let at = out.len();
        let (tag, nsid) = self.tag_and_nsid();
        let head = Head {
            tag,
            reserved: 0,
            len_bytes: 0.into(),
            nsid: nsid.into(),
        };
        out.extend_from_slice(head.as_bytes());
        match self {
            Self::Slice { spec, incomplete } => {
                let mut record = SliceRecord::from(spec);
                if *incomplete {
                    record.flags |= U16::new(CREATED_INCOMPLETE);
                }
                out.extend_from_slice(record.as_bytes());
            }
            Self::SliceRemoved(_) | Self::WrittenSaved(_) => {}
            Self::WrittenChunk(_, chunk) => chunk.encode(out),
            Self::Epoch(_, Epoch(number))
            | Self::Reserved(_, number)
            | Self::LeafDropped(_, number) => out.extend_from_slice(&number.to_le_bytes()),
            Self::Stamp(_, stamp) => RawStamp::encode(stamp, out),
            Self::Incomplete(_, on) | Self::Held(_, on) => {
                out.extend_from_slice(&u32::from(*on).to_le_bytes())
            }
            Self::Extent(c) => out.extend_from_slice(
                RawExtent {
                    generation: c.generation.into(),
                    physical: c.physical.into(),
                    extent: c.extent.into(),
                    present: c.present.into(),
                    zero: c.zero.into(),
                }
                .as_bytes(),
            ),
            Self::ZeroRun {
                generation,
                extent,
                count,
                ..
            } => out.extend_from_slice(
                RawZeroRun {
                    generation: generation.0.into(),
                    count: (*count).into(),
                    extent: (*extent).into(),
                }
                .as_bytes(),
            ),
            Self::Marked(_, generation, runs) | Self::Unmarked(_, generation, runs) => {
                encode_runs(*generation, runs, out);
            }
            Self::GenerationBegun(_, generation)
            | Self::GenerationCompleted(_, generation)
            | Self::GenerationDropped(_, generation) => {
                out.extend_from_slice(&generation.0.to_le_bytes());
            }
            Self::Merged(merge) => out.extend_from_slice(RawMerge::from(merge).as_bytes()),
            Self::Offloaded(_, offload) => offload.encode(out),
            Self::LeafFreed(freed) => freed.encode(out),
            Self::PagesAdded(added) => added.encode(out),
            Self::Checksums(changes) | Self::Intent(changes) => changes.encode(out),
            Self::Data(data) => data.encode(out),
            Self::Integrity(_, record) => record.encode(out),
        }
        let len = u16::try_from(out.len() - at).expect("an entry is far below 64 KiB");
        out[at + 2..at + 4].copy_from_slice(&len.to_le_bytes());
    }

    const fn tag_and_nsid(&self) -> (u8, u32) {
        match self {
            Self::Slice { spec, .. } => (tag::SLICE, spec.nsid.0),
            Self::SliceRemoved(nsid) => (tag::SLICE_REMOVED, nsid.0),
            Self::Epoch(nsid, _) => (tag::EPOCH, nsid.0),
            Self::Stamp(nsid, _) => (tag::STAMP, nsid.0),
            Self::Incomplete(nsid, _) => (tag::INCOMPLETE, nsid.0),
            Self::Held(nsid, _) => (tag::HELD, nsid.0),
            Self::Extent(change) => (tag::EXTENT, change.nsid),
            Self::ZeroRun { nsid, .. } => (tag::ZERO_RUN, nsid.0),
            Self::Marked(nsid, ..) => (tag::MARKED, nsid.0),
            Self::Unmarked(nsid, ..) => (tag::UNMARKED, nsid.0),
            Self::GenerationBegun(nsid, _) => (tag::GENERATION_BEGUN, nsid.0),
            Self::GenerationCompleted(nsid, _) => (tag::GENERATION_COMPLETED, nsid.0),
            Self::GenerationDropped(nsid, _) => (tag::GENERATION_DROPPED, nsid.0),
            Self::WrittenSaved(nsid) => (tag::WRITTEN_SAVED, nsid.0),
            Self::WrittenChunk(nsid, _) => (tag::WRITTEN_CHUNK, nsid.0),
            Self::Merged(merge) => (tag::MERGED, merge.nsid),
            Self::Offloaded(nsid, _) => (tag::OFFLOADED, nsid.0),
            Self::LeafFreed(freed) => (tag::LEAF_FREED, freed.nsid),
            Self::Checksums(_) => (tag::CHECKSUMS, 0),
            Self::Intent(_) => (tag::INTENT, 0),
            Self::Data(_) => (tag::DATA, 0),
            Self::Reserved(nsid, _) => (tag::RESERVED, nsid.0),
            Self::LeafDropped(nsid, _) => (tag::LEAF_DROPPED, nsid.0),
            Self::PagesAdded(_) => (tag::PAGES_ADDED, 0),
            Self::Integrity(nsid, _) => (tag::INTEGRITY, nsid.0),
        }
    }

    /// Decodes the first entry and advances `bytes` past it. The record's checksum has already been verified, so an
    /// error here indicates an unknown format.
    pub fn decode(bytes: &mut &[u8]) -> Result<Self, Corrupt> {
        let (head, _) = Head::ref_from_prefix(bytes).map_err(|_| Corrupt::Length)?;
        let len = usize::from(head.len_bytes.get());
        let whole = bytes
            .get(..len)
            .filter(|_| len >= HEAD_BYTES)
            .ok_or(Corrupt::Length)?;
        *bytes = &bytes[len..];
        Self::decode_body(head.tag, Nsid(head.nsid.get()), &whole[HEAD_BYTES..])
    }

    fn decode_body(tag: u8, nsid: Nsid, body: &[u8]) -> Result<Self, Corrupt> {
        let length = |_| Corrupt::Length;
        let number = || body.try_into().map(u64::from_le_bytes).map_err(length);
        Ok(match tag {
            tag::SLICE => {
                let record = SliceRecord::read_from_bytes(body).map_err(|_| Corrupt::Length)?;
                Self::Slice {
                    spec: record.to_spec()?,
                    incomplete: record.flags.get() & CREATED_INCOMPLETE != 0,
                }
            }
            tag::SLICE_REMOVED if body.is_empty() => Self::SliceRemoved(nsid),
            tag::EPOCH => Self::Epoch(nsid, Epoch(number()?)),
            tag::RESERVED => Self::Reserved(nsid, number()?),
            tag::LEAF_DROPPED => Self::LeafDropped(nsid, number()?),
            tag::PAGES_ADDED => Self::PagesAdded(OverflowExtent::decode(body)?),
            tag::STAMP => Self::Stamp(nsid, RawStamp::decode(body)?),
            tag::INCOMPLETE => Self::Incomplete(nsid, decode_flag(body)?),
            tag::HELD => Self::Held(nsid, decode_flag(body)?),
            tag::EXTENT => Self::Extent(decode_extent(nsid, body)?),
            tag::ZERO_RUN => {
                let raw = RawZeroRun::ref_from_bytes(body).map_err(|_| Corrupt::Length)?;
                let (generation, extent) = (Generation(raw.generation.get()), raw.extent.get());
                Self::ZeroRun {
                    nsid,
                    generation,
                    extent,
                    count: raw.count.get(),
                }
            }
            tag::MARKED | tag::UNMARKED => {
                let (generation, runs) = decode_runs(body)?;
                if tag == tag::MARKED {
                    Self::Marked(nsid, generation, runs)
                } else {
                    Self::Unmarked(nsid, generation, runs)
                }
            }
            tag::GENERATION_BEGUN => Self::GenerationBegun(nsid, decode_generation(body)?),
            tag::GENERATION_COMPLETED => Self::GenerationCompleted(nsid, decode_generation(body)?),
            tag::GENERATION_DROPPED => Self::GenerationDropped(nsid, decode_generation(body)?),
            tag::WRITTEN_SAVED if body.is_empty() => Self::WrittenSaved(nsid),
            tag::WRITTEN_CHUNK => Self::WrittenChunk(nsid, SavedChunk::decode(body)?),
            tag::MERGED => Self::Merged(decode_merge(nsid, body)?),
            tag::OFFLOADED => Self::Offloaded(nsid, Offload::decode(body)?),
            tag::LEAF_FREED => Self::LeafFreed(LeafFreed::decode(nsid, body)?),
            tag::CHECKSUMS => Self::Checksums(ChecksumChanges::decode(body)?),
            tag::INTENT => Self::Intent(ChecksumChanges::decode(body)?),
            tag::DATA => Self::Data(BlockData::decode(body)?),
            tag::INTEGRITY => Self::Integrity(nsid, IntegrityRecord::decode(body)?),
            _ => return Err(Corrupt::Unknown),
        })
    }
}

fn encode_runs(generation: Generation, runs: &[RegionRun], out: &mut Vec<u8>) {
    assert!(!runs.is_empty() && runs.len() <= RUNS_MAX);
    out.extend_from_slice(&generation.0.to_le_bytes());
    for run in runs {
        let raw = RawRun {
            start: run.start.into(),
            count: run.count.into(),
        };
        out.extend_from_slice(raw.as_bytes());
    }
}

impl From<&Merge> for RawMerge {
    fn from(merge: &Merge) -> Self {
        Self {
            from: merge.from.into(),
            to: merge.to.into(),
            extent: merge.extent.into(),
            count: merge.count.into(),
            reserved: 0.into(),
        }
    }
}

fn decode_merge(nsid: Nsid, body: &[u8]) -> Result<Merge, Corrupt> {
    let raw = RawMerge::ref_from_bytes(body).map_err(|_| Corrupt::Length)?;
    Ok(Merge {
        nsid: nsid.0,
        from: raw.from.get(),
        to: raw.to.get(),
        extent: raw.extent.get(),
        count: raw.count.get(),
    })
}

fn decode_flag(body: &[u8]) -> Result<bool, Corrupt> {
    match u32::from_le_bytes(body.try_into().map_err(|_| Corrupt::Length)?) {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Corrupt::Value),
    }
}

fn decode_extent(nsid: Nsid, body: &[u8]) -> Result<ExtentChange, Corrupt> {
    let raw = RawExtent::ref_from_bytes(body).map_err(|_| Corrupt::Length)?;
    Ok(ExtentChange {
        nsid: nsid.0,
        generation: raw.generation.get(),
        extent: raw.extent.get(),
        physical: raw.physical.get(),
        present: raw.present.get(),
        zero: raw.zero.get(),
    })
}

fn decode_generation(body: &[u8]) -> Result<Generation, Corrupt> {
    let raw = U32::read_from_bytes(body).map_err(|_| Corrupt::Length)?;
    Ok(Generation(raw.get()))
}

fn decode_runs(body: &[u8]) -> Result<(Generation, Vec<RegionRun>), Corrupt> {
    let (generation, rest) = U32::read_from_prefix(body).map_err(|_| Corrupt::Length)?;
    let raw = <[RawRun]>::ref_from_bytes(rest).map_err(|_| Corrupt::Length)?;
    let runs: Vec<_> = raw
        .iter()
        .map(|r| RegionRun {
            start: r.start.get(),
            count: r.count.get(),
        })
        .collect();
    let fits = |r: &RegionRun| r.count > 0 && r.start.checked_add(r.count).is_some();
    if runs.is_empty() || !runs.iter().all(fits) {
        return Err(Corrupt::Value);
    }
    Ok((Generation(generation.get()), runs))
}

/// Converts ascending regions into runs, in groups that each fit into one entry.
pub fn runs_of(regions: impl IntoIterator<Item = u32>) -> Vec<Vec<RegionRun>> {
    let mut groups: Vec<Vec<RegionRun>> = Vec::new();
    for region in regions {
        if let Some(run) = groups.last_mut().and_then(|g| g.last_mut())
            && run.start + run.count == region
        {
            run.count += 1;
            continue;
        }
        let run = RegionRun {
            start: region,
            count: 1,
        };
        match groups.last_mut() {
            Some(group) if group.len() < RUNS_MAX => group.push(run),
            _ => groups.push(vec![run]),
        }
    }
    groups
}

#[cfg(test)]
pub(crate) mod test {
    use super::*;
    use proptest::prelude::*;

    pub(crate) fn spec(nsid: u32) -> SliceSpec {
        SliceSpec {
            nsid: Nsid(nsid),
            volume: VolumeId([nsid.to_le_bytes()[0]; 16]),
            size_blocks: 1 << 16,
            shape: Shape {
                shard_blocks: 16_384,
                stride: 3,
                replicas: 2,
                layout: Layout::Ring,
            },
            position: 1,
            open_access: nsid % 2 == 1,
            parent: nsid.is_multiple_of(3).then_some(Parent {
                nsid: Nsid(nsid - 1),
                generation: Generation(nsid),
            }),
            restoring: nsid.is_multiple_of(4) && !nsid.is_multiple_of(3),
            s3: nsid % 12 == 2,
            durable_checksums: nsid.is_multiple_of(5),
        }
    }

    fn offload_entry() -> impl Strategy<Value = Entry> {
        prop_oneof![
            (
                prop::collection::btree_set(1..u32::MAX, 1..9),
                any::<(u32, u64)>()
            )
                .prop_map(|(all, (number, random))| {
                    let snapshots: Vec<_> = all.into_iter().map(Generation).collect();
                    let (generation, job) = (
                        snapshots[snapshots.len() - 1],
                        crate::BackupJob { number, random },
                    );
                    let offloaded = Offloaded { generation, job };
                    Entry::Offloaded(
                        Nsid(2),
                        Offload {
                            offloaded,
                            snapshots,
                        },
                    )
                }),
            any::<(u32, u32, u64)>().prop_map(|(nsid, upto, extent)| Entry::LeafFreed(LeafFreed {
                nsid,
                upto,
                extent
            })),
        ]
    }

    /// Returns the entries that free or reserve space.
    fn space_entry() -> impl Strategy<Value = Entry> {
        prop_oneof![
            offload_entry(),
            any::<u32>().prop_map(|n| Entry::SliceRemoved(Nsid(n))),
            any::<u64>().prop_map(|extent| Entry::LeafDropped(Nsid(2), extent)),
            any::<(u32, u32)>()
                .prop_map(|(entry, extent)| Entry::PagesAdded(OverflowExtent { entry, extent })),
            any::<u64>().prop_map(|bytes| Entry::Reserved(Nsid(2), bytes)),
        ]
    }

    fn entry() -> impl Strategy<Value = Entry> {
        let runs = || {
            prop::collection::vec((0u32..1 << 30, 1u32..1 << 30), 1..9).prop_map(|v| {
                v.into_iter()
                    .map(|(start, count)| RegionRun { start, count })
                    .collect::<Vec<_>>()
            })
        };
        let change = (any::<u64>(), any::<u32>(), any::<u16>(), any::<u16>());
        prop_oneof![
            (1u32..99, any::<bool>()).prop_map(|(n, incomplete)| Entry::Slice {
                spec: spec(n),
                incomplete
            }),
            (1u32..99, any::<u64>()).prop_map(|(n, e)| Entry::Epoch(Nsid(n), Epoch(e))),
            (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(s, isr, members)| {
                Entry::Stamp(
                    Nsid(4),
                    Stamp {
                        seq: MembershipSeq(s),
                        isr: Members(isr),
                        members: Members(members),
                        unfinished: [Unfinished::Nothing, Unfinished::Import]
                            [usize::from(s & 1 == 1)],
                    },
                )
            }),
            any::<bool>().prop_map(|on| Entry::Incomplete(Nsid(1), on)),
            any::<bool>().prop_map(|on| Entry::Held(Nsid(1), on)),
            change.prop_map(|(extent, physical, present, zero)| {
                let (nsid, generation) = (1, 1);
                Entry::Extent(ExtentChange {
                    nsid,
                    generation,
                    extent,
                    physical,
                    present,
                    zero,
                })
            }),
            any::<(u64, u32)>().prop_map(|(extent, count)| {
                let (nsid, generation) = (Nsid(3), Generation(1));
                Entry::ZeroRun {
                    nsid,
                    generation,
                    extent,
                    count,
                }
            }),
            runs().prop_map(|r| Entry::Marked(Nsid(1), Generation(1), r)),
            runs().prop_map(|r| Entry::Unmarked(Nsid(1), Generation(2), r)),
            (any::<u32>(), 0u8..3).prop_map(|(g, what)| {
                let (nsid, generation) = (Nsid(6), Generation(g));
                match what {
                    0 => Entry::GenerationBegun(nsid, generation),
                    1 => Entry::GenerationCompleted(nsid, generation),
                    _ => Entry::GenerationDropped(nsid, generation),
                }
            }),
            space_entry(),
            any::<(u32, u32, u64, u32)>().prop_map(|(from, to, extent, count)| {
                let nsid = 7;
                Entry::Merged(Merge {
                    nsid,
                    from,
                    to,
                    extent,
                    count,
                })
            }),
        ]
    }

    proptest! {
        #[test]
        fn entries_survive_encoding_in_order(entries in prop::collection::vec(entry(), 0..30)) {
            let mut bytes = Vec::new();
            entries.iter().for_each(|e| e.encode(&mut bytes));
            let mut rest = &bytes[..];
            let mut read = Vec::new();
            while !rest.is_empty() {
                read.push(Entry::decode(&mut rest).unwrap());
            }
            prop_assert_eq!(read, entries);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut rest = &bytes[..];
            while !rest.is_empty() && Entry::decode(&mut rest).is_ok() {}
        }

        #[test]
        fn runs_cover_exactly_the_regions(
            regions in prop::collection::btree_set(0u32..5000, 0..3000)
        ) {
            let groups = runs_of(regions.iter().copied());
            prop_assert!(groups.iter().all(|g| g.len() <= RUNS_MAX));
            let back = groups.iter().flatten().flat_map(|r| r.start..r.start + r.count);
            prop_assert!(back.eq(regions.iter().copied()));
        }
    }
}
