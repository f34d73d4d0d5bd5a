//! The format of metadata pages. A page holds the state of a slice, a part of its extent map, or write-intent bits.
//!
//! Pages are self-describing: a scan of the pages alone recovers the volumes, shapes, epochs and memberships.

use super::entry::SliceRecord;
use super::integrity_record::{IntegrityRecord, PAGE_RANGE};
use super::{Corrupt, NO_EXTENT, VERSION, check, write_checksum};
use crate::core::status::{Offloaded, SliceSpec, Stamp};
use shardmap::unfinished::Unfinished;
use shardmap::units::EXTENT_BLOCKS;
use slice::Members;
use std::mem::offset_of;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 4] = *b"UBSP";
/// Length of a metadata page: header, first and second half of the body, one block each.
pub const PAGE_BYTES: u32 = 12_288;
/// Extents described by one layer page: 64 MiB. Larger shards have several pages ("parts").
pub const LEAF_EXTENTS: u32 = 1024;
/// Blocks described by one layer page.
pub const LEAF_BLOCKS: u32 = LEAF_EXTENTS * EXTENT_BLOCKS;
/// Regions covered by one page of write-intent bits (256 GiB of the volume).
pub const MARK_REGIONS: u32 = 65_536;

pub const PAGE_CELLS: usize = 512;
/// The maximum number of snapshots in one slice page.
pub const PAGE_SNAPSHOTS: usize = 1024;

/// Two-bit block state: this generation has not written the block. (The value 3 is unused.)
pub const ABSENT: u32 = 0;
/// Two-bit state: the extent holds the block's data.
pub const PRESENT: u32 = 1;
/// Two-bit state: the block reads as zeroes and hides the parent.
pub const ZERO: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageKind {
    Slice,
    /// The extent map of the base generation for one part of a shard.
    Layer,
    /// The write-intent bits for one window of the volume.
    Marks,
    // 4: block checksums (reserved; see docs/internals/formats.md)
    /// The cells of all other generations for one part of a shard.
    Cells,
}

impl PageKind {
    const fn to_disk(self) -> u16 {
        match self {
            Self::Slice => 1,
            Self::Layer => 2,
            Self::Marks => 3,
            Self::Cells => 5,
        }
    }

    const fn from_disk(raw: u16) -> Option<Self> {
        match raw {
            1 => Some(Self::Slice),
            2 => Some(Self::Layer),
            3 => Some(Self::Marks),
            5 => Some(Self::Cells),
            _ => None,
        }
    }
}

#[derive(Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    checksum: U32, // CRC32C of every byte after this field
    magic: [u8; 4],
    version: U16,
    kind: U16,
    page: U32, // number of this page
    store: [u8; 16],
    checkpoint: U64, // the checkpoint that wrote this page
    generation: U32,
    reserved_g: U32,    // version 1: the generation again
    shard: U32,         // layer: the shard
    part: U32,          // layer: which 64 MiB of the shard; marks: which 65 536 regions
    reservation: U64,   // slice: its reservation in bytes
    slice: SliceRecord, // at 64
    epoch: U64,
    stamp_seq: U64,
    stamp_in_sync: U64,
    stamp_members: U64,
    flags: U32, // bit 0: incomplete; bit 1: the slice had no session when this was written; bit 6: held
    reserved_b: U32,
    checksum_extents: [U32; 4], // reserved for block checksums: none = ffff ffff
    unfinished: [U32; 3],       // of the stamp
    reserved_c: [u8; 3900],
    first: [u8; 4096], // layer: 1 024 physical extents; marks: bits of the first 32 768 regions;
    // cells, slice: first half of the array
    second: [u8; 4096], // layer: 1 024 x 16 two-bit block states; marks: the other 32 768; cells,
                        // slice: second half of the array
}

const _: () = assert!(size_of::<Raw>() == PAGE_BYTES as usize);
const _: () = assert!(offset_of!(Raw, store) == 16 && offset_of!(Raw, slice) == 64);
const _: () = assert!(offset_of!(Raw, epoch) == 128 && offset_of!(Raw, first) == 4096);
const _: () = assert!(LEAF_EXTENTS * 4 == 4096 && MARK_REGIONS / 8 == 8192);

/// The header fields of a metadata page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageHead {
    pub kind: PageKind,
    /// The base generation for a layer page, the head for a slice page or a marks page, and 0 for a cells page.
    pub generation: u32,
    pub shard: u32,
    /// The part of the shard, or the window of write-intent bits.
    pub part: u32,
    pub spec: SliceSpec,
    pub offloaded: Option<Offloaded>,
    pub epoch: u64,
    pub stamp: Stamp,
    /// The slice must be resilvered before it may be trusted.
    pub incomplete: bool,
    pub held: bool,
    /// The slice had no session when the page was written.
    pub closed: bool,
}

/// A cell: the physical extent and the block states that one generation has for one extent of the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellRecord {
    /// The index of the extent within the part of the shard.
    pub index: u16,
    pub generation: u32,
    /// Physical extent, or [`NO_EXTENT`].
    pub physical: u32,
    pub states: u32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawCell {
    index: U16,
    reserved: U16,
    generation: U32, // zero: no more cells
    physical: U32,
    states: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawSnapshot {
    generation: U32, // zero: no more snapshots
    flags: U32,      // bit 0: pending
}

const PENDING: u32 = 1;
const _: () = assert!(size_of::<RawCell>() * PAGE_CELLS == 8192);
const _: () = assert!(size_of::<RawSnapshot>() * PAGE_SNAPSHOTS == 8192);

/// Returns the bits of invalid block states: state 3, or a present block without a physical extent. The result is zero
/// for a valid cell. It is branch-free because opening a store calls it for every extent.
const fn impossible(physical: u32, states: u32) -> u32 {
    let without_extent = if physical == NO_EXTENT { states } else { 0 };
    (states & states >> 1 | without_extent) & 0x5555_5555
}

/// A metadata page that is being built for writing. The body of a layer page holds `(physical extent, block states)`
/// for each extent.
#[derive(Debug)]
pub struct PageImage(Vec<u8>);

impl PageImage {
    pub fn new(store: [u8; 16], page: u32, checkpoint: u64, head: &PageHead) -> Self {
        let flags =
            u32::from(head.incomplete) | u32::from(head.closed) << 1 | u32::from(head.held) << 6;
        let raw = Raw {
            checksum: 0.into(),
            magic: MAGIC,
            version: VERSION.into(),
            kind: head.kind.to_disk().into(),
            page: page.into(),
            store,
            checkpoint: checkpoint.into(),
            generation: head.generation.into(),
            reserved_g: 0.into(),
            shard: head.shard.into(),
            part: head.part.into(),
            reservation: 0.into(),
            slice: SliceRecord::from(&head.spec).with_offloaded(head.offloaded),
            epoch: head.epoch.into(),
            stamp_seq: head.stamp.seq.0.into(),
            stamp_in_sync: head.stamp.isr.0.into(),
            stamp_members: head.stamp.members.0.into(),
            flags: flags.into(),
            reserved_b: 0.into(),
            checksum_extents: [NO_EXTENT.into(); 4],
            unfinished: head.stamp.unfinished.to_words().map(U32::new),
            reserved_c: [0; 3900],
            first: [if head.kind == PageKind::Layer {
                0xff
            } else {
                0
            }; 4096],
            second: [0; 4096],
        };
        Self(raw.as_bytes().to_vec())
    }

    pub fn set_extent(&mut self, index: usize, physical: u32, states: u32) {
        assert!(index < LEAF_EXTENTS as usize);
        let at = 4096 + index * 4;
        self.0[at..at + 4].copy_from_slice(&physical.to_le_bytes());
        self.0[at + 4096..at + 4100].copy_from_slice(&states.to_le_bytes());
    }

    pub fn set_cell(&mut self, slot: usize, cell: &CellRecord) {
        assert!(slot < PAGE_CELLS && cell.generation != 0);
        let raw = RawCell {
            index: cell.index.into(),
            reserved: 0.into(),
            generation: cell.generation.into(),
            physical: cell.physical.into(),
            states: cell.states.into(),
        };
        self.put(slot, raw.as_bytes());
    }

    /// Stores a snapshot in a slice page. Snapshots must be in ascending order.
    pub fn set_snapshot(&mut self, slot: usize, generation: u32, pending: bool) {
        assert!(slot < PAGE_SNAPSHOTS && generation != 0);
        let raw = RawSnapshot {
            generation: generation.into(),
            flags: if pending { PENDING } else { 0 }.into(),
        };
        self.put(slot, raw.as_bytes());
    }

    pub fn set_integrity_record(&mut self, record: &IntegrityRecord) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        self.0[PAGE_RANGE][..bytes.len()].copy_from_slice(&bytes);
    }

    pub fn set_reserved_bytes(&mut self, bytes: u64) {
        self.0[offset_of!(Raw, reservation)..][..8].copy_from_slice(&bytes.to_le_bytes());
    }

    fn put(&mut self, slot: usize, bytes: &[u8]) {
        let at = 4096 + slot * bytes.len();
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// Sets the write-intent bit of a region, which is numbered relative to the page's window.
    pub fn set_mark(&mut self, region: u32) {
        assert!(region < MARK_REGIONS);
        self.0[4096 + region as usize / 8] |= 1 << (region % 8);
    }

    pub fn finish(mut self) -> Vec<u8> {
        write_checksum(&mut self.0);
        self.0
    }
}

/// A page that was read and passed all checks of its header.
#[derive(Debug)]
pub struct PageView<'a> {
    raw: &'a Raw,
    pub head: PageHead,
}

impl<'a> PageView<'a> {
    pub fn open(bytes: &'a [u8], store: [u8; 16], page: u32) -> Result<Self, Corrupt> {
        let raw = Raw::ref_from_bytes(bytes).map_err(|_| Corrupt::Length)?;
        let head = (raw.magic, raw.version.get(), raw.store);
        check(bytes, head, (MAGIC, store))?;
        if raw.page.get() != page {
            return Err(Corrupt::Misplaced);
        }
        let head = PageHead {
            kind: PageKind::from_disk(raw.kind.get()).ok_or(Corrupt::Unknown)?,
            generation: raw.generation.get(),
            shard: raw.shard.get(),
            part: raw.part.get(),
            spec: raw.slice.to_spec()?,
            offloaded: raw.slice.offloaded(),
            epoch: raw.epoch.get(),
            stamp: Stamp {
                seq: shardmap::units::MembershipSeq(raw.stamp_seq.get()),
                isr: Members(raw.stamp_in_sync.get()),
                members: Members(raw.stamp_members.get()),
                unfinished: Unfinished::from_words(raw.unfinished.map(U32::get))
                    .ok_or(Corrupt::Unknown)?,
            },
            incomplete: raw.flags.get() & 1 != 0,
            held: raw.flags.get() & 64 != 0,
            closed: raw.flags.get() & 2 != 0,
        };
        Ok(Self { raw, head })
    }

    /// Returns the physical extent and the block states of every extent in a layer page. Fails if a state is 3, or if a
    /// block is present without a physical extent.
    pub fn extents(&self) -> Result<(&'a [U32], &'a [U32]), Corrupt> {
        let words = |half| <[U32]>::ref_from_bytes(half).map_err(|_| Corrupt::Length);
        let (physical, states) = (words(&self.raw.first)?, words(&self.raw.second)?);
        let extents = physical.iter().zip(states);
        let wrong = extents.fold(0, |wrong, (physical, states)| {
            wrong | impossible(physical.get(), states.get())
        });
        if wrong == 0 {
            Ok((physical, states))
        } else {
            Err(Corrupt::Value)
        }
    }

    /// Returns the cells of a cells page, ordered by extent and generation.
    pub fn cells(&self) -> Result<Vec<CellRecord>, Corrupt> {
        let of = |half| <[RawCell]>::ref_from_bytes(half).map_err(|_| Corrupt::Length);
        let raws = of(&self.raw.first)?.iter().chain(of(&self.raw.second)?);
        let raws = raws.take_while(|raw| raw.generation.get() != 0);
        // Allocate the exact size, because the cells stay in memory.
        let mut cells: Vec<CellRecord> = Vec::with_capacity(raws.clone().count());
        for raw in raws {
            let cell = CellRecord {
                index: raw.index.get(),
                generation: raw.generation.get(),
                physical: raw.physical.get(),
                states: raw.states.get(),
            };
            let key = |c: &CellRecord| (c.index, c.generation);
            let ascending = cells.last().is_none_or(|last| key(last) < key(&cell));
            if !ascending || impossible(cell.physical, cell.states) != 0 {
                return Err(Corrupt::Value);
            }
            cells.push(cell);
        }
        Ok(cells)
    }

    /// Returns the reservation in a slice page.
    pub fn reserved_bytes(&self) -> u64 {
        self.raw.reservation.get()
    }

    pub fn integrity_record(&self) -> Result<IntegrityRecord, Corrupt> {
        IntegrityRecord::decode(&self.raw.as_bytes()[PAGE_RANGE])
    }

    /// Returns the snapshots of a slice page in ascending order, and whether each is pending.
    pub fn snapshots(&self) -> Result<Vec<(u32, bool)>, Corrupt> {
        let mut snapshots: Vec<(u32, bool)> = Vec::new();
        for half in [&self.raw.first, &self.raw.second] {
            for raw in half.as_chunks::<{ size_of::<RawSnapshot>() }>().0 {
                let raw = RawSnapshot::ref_from_bytes(raw).map_err(|_| Corrupt::Length)?;
                let generation = raw.generation.get();
                if generation == 0 {
                    return Ok(snapshots);
                }
                let ascending = snapshots.last().is_none_or(|last| last.0 < generation);
                if !ascending || generation >= self.head.generation {
                    return Err(Corrupt::Value);
                }
                snapshots.push((generation, raw.flags.get() & PENDING != 0));
            }
        }
        Ok(snapshots)
    }

    /// Iterates over the marked regions of a marks page in ascending order, relative to its window.
    pub fn marks(&self) -> impl Iterator<Item = u32> + '_ {
        let halves = [&self.raw.first, &self.raw.second];
        let words = halves.into_iter().flat_map(|half| half.as_chunks().0);
        (0u32..).step_by(64).zip(words).flat_map(|(base, word)| {
            let mut left = u64::from_le_bytes(*word);
            std::iter::from_fn(move || {
                let bit = (left != 0).then(|| left.trailing_zeros())?;
                left &= left - 1;
                Some(base + bit)
            })
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::core::format::entry::test::spec;
    use proptest::prelude::*;

    fn head(kind: PageKind) -> PageHead {
        PageHead {
            kind,
            generation: 1,
            shard: 5,
            part: 2,
            spec: spec(14),
            offloaded: Some(Offloaded {
                generation: shardmap::units::Generation(8),
                job: crate::BackupJob {
                    number: 5,
                    random: u64::MAX - 1,
                },
            }),
            epoch: 3,
            stamp: Stamp {
                seq: shardmap::units::MembershipSeq(8),
                isr: Members(3),
                members: Members(7),
                unfinished: Unfinished::Restore,
            },
            incomplete: true,
            held: false,
            closed: false,
        }
    }

    proptest! {
        #[test]
        fn a_layer_page_keeps_extents_and_rejects_any_flipped_bit(
            extents in prop::collection::btree_map(0usize..1024, (0u32..9999, any::<u32>()), 0..50),
            at in 0usize..12_288, bit in 0u8..8
        ) {
            let mut image = PageImage::new([1; 16], 4, 6, &head(PageKind::Layer));
            let legal = |s: u32| s & !((s & (s >> 1) & 0x5555_5555) * 3);
            for (i, (physical, states)) in &extents {
                image.set_extent(*i, *physical, legal(*states));
            }
            let mut bytes = image.finish();
            let view = PageView::open(&bytes, [1; 16], 4).unwrap();
            prop_assert_eq!(view.head, head(PageKind::Layer));
            let (physical, states) = view.extents().unwrap();
            prop_assert_eq!((physical.len(), states.len()), (1024, 1024));
            for (i, found) in physical.iter().zip(states).enumerate() {
                let want = extents.get(&i).map_or((NO_EXTENT, 0), |(p, s)| (*p, legal(*s)));
                prop_assert_eq!((found.0.get(), found.1.get()), want);
            }
            prop_assert_eq!(PageView::open(&bytes, [1; 16], 5).err(), Some(Corrupt::Misplaced));
            bytes[at] ^= 1 << bit;
            prop_assert!(PageView::open(&bytes, [1; 16], 4).is_err());
        }

        #[test]
        fn a_marks_page_keeps_its_regions(
            regions in prop::collection::btree_set(0u32..65_536, 0..100)
        ) {
            let mut image = PageImage::new([1; 16], 4, 6, &head(PageKind::Marks));
            regions.iter().for_each(|r| image.set_mark(*r));
            let bytes = image.finish();
            let view = PageView::open(&bytes, [1; 16], 4).unwrap();
            prop_assert!(view.marks().eq(regions.iter().copied()));
        }
    }

    #[test]
    fn cells_and_snapshots_survive_encoding_and_must_ascend() {
        let cell = |index, generation| CellRecord {
            index,
            generation,
            physical: 7,
            states: PRESENT,
        };
        let mut image = PageImage::new([1; 16], 4, 6, &head(PageKind::Cells));
        (0..512u16).for_each(|i| image.set_cell(i.into(), &cell(i / 2, 1 + u32::from(i % 2))));
        let bytes = image.finish();
        let cells = PageView::open(&bytes, [1; 16], 4).unwrap().cells().unwrap();
        assert_eq!((cells.len(), cells[511]), (512, cell(255, 2)));
        let mut image = PageImage::new([1; 16], 4, 6, &head(PageKind::Cells));
        image.set_cell(0, &cell(3, 2));
        image.set_cell(1, &cell(3, 2));
        let bytes = image.finish();
        let view = PageView::open(&bytes, [1; 16], 4).unwrap();
        assert_eq!(view.cells(), Err(Corrupt::Value));

        let mut slice = head(PageKind::Slice);
        slice.generation = 9;
        let mut image = PageImage::new([1; 16], 4, 6, &slice);
        image.set_snapshot(0, 3, false);
        image.set_snapshot(1, 8, true);
        let bytes = image.finish();
        let view = PageView::open(&bytes, [1; 16], 4).unwrap();
        assert_eq!(view.snapshots(), Ok(vec![(3, false), (8, true)]));
        let mut image = PageImage::new([1; 16], 4, 6, &slice);
        image.set_snapshot(0, 9, false);
        let bytes = image.finish();
        let view = PageView::open(&bytes, [1; 16], 4).unwrap();
        assert_eq!(view.snapshots(), Err(Corrupt::Value));
    }

    #[test]
    fn impossible_states_are_refused() {
        let extents = |physical, states| {
            let mut image = PageImage::new([1; 16], 4, 6, &head(PageKind::Layer));
            image.set_extent(900, physical, states);
            let bytes = image.finish();
            let view = PageView::open(&bytes, [1; 16], 4).unwrap();
            let (physical, states) = view.extents()?;
            Ok((physical[900].get(), states[900].get()))
        };
        assert_eq!(extents(7, 3), Err(Corrupt::Value));
        assert_eq!(extents(NO_EXTENT, PRESENT), Err(Corrupt::Value));
        assert_eq!(extents(NO_EXTENT, ZERO), Ok((NO_EXTENT, ZERO)));
    }
}
