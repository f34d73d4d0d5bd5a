//! The format of the superblock, which holds the store's identity, layout, incarnation and current checkpoint.

use super::cursor::Cursor;
use super::filler::Filler;
use super::geometry::{DIRECTORY_PAGES_MAX, Geometry, Segment};
use super::segments::{self, GROWTHS_MAX};
use super::{Corrupt, VERSION, has_valid_checksum, is_known, write_checksum};
use shardmap::units::{BLOCK_BYTES, EXTENT_BYTES};
use std::collections::BTreeMap;
use std::mem::offset_of;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The magic number that identifies a store.
pub const MAGIC: [u8; 8] = *b"UBSSTORE";
pub const SUPERBLOCK_BYTES: usize = 4096;

/// Flag: the store was stopped cleanly and has not been written since.
const CLEAN: u16 = 1;
/// Flag: the checksums of marked regions are untrusted, even after a clean stop.
const UNTRUSTED_CHECKSUMS: u16 = 2;
/// Flag: every present block has had a checksum. It applies only with the checksum journal.
const ALL_CHECKSUMMED: u16 = 4;
/// Flag: the lists of undecided blocks are current. Release 0.4 ignores them, and clears this flag when it opens a store.
const UNDECIDED_CURRENT: u16 = 0x100;
/// Feature: the device has checksum blocks.
const CHECKSUMS: u64 = 1;
/// Feature: the failed-block list is not empty. The bit is cleared again when the list becomes empty.
const FAILED: u64 = 2;
/// The maximum number of extents in the failed-block list.
pub const FAILED_EXTENTS_MAX: usize = 358;

/// Blocks of an extent whose last write failed.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawFailed {
    extent: U32, // physical extent, in ascending order
    blocks: U16, // bit i: block i of the extent; never 0
    reserved: U16,
}

const NO_FAILED: RawFailed = RawFailed {
    extent: U32::ZERO,
    blocks: U16::ZERO,
    reserved: U16::ZERO,
};
/// Feature: the store has grown, and the segment table describes the rest of its layout.
const GROWN: u64 = 4;
/// Feature: the metadata may describe slices of S3 replicas.
const S3_SLICES: u64 = 8;
/// Feature: the journal may hold the entries for recovery by block, and has two copies of each record (J1 to J4).
const CHECKSUM_JOURNAL: u64 = 16;
/// Feature: the store was reverted at level 15 or later, so slices may be held (rule B20).
const HELD_SLICES: u64 = 64;
/// Feature: lost blocks hold the salted filler.
const SALTED_FILLER: u64 = 128;
/// All features that this release knows.
const FEATURES: u64 =
    CHECKSUMS | FAILED | GROWN | S3_SLICES | CHECKSUM_JOURNAL | HELD_SLICES | SALTED_FILLER;

/// The on-disk superblock. There are two copies. The valid copy with the larger `update` is current, and the next
/// update overwrites the other one first.
#[derive(Clone, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    checksum: U32, // CRC32C of every byte after this field
    version: U16,
    flags: U16, // bit 0: clean stop; bit 1: untrusted checksums; bit 2: all checksummed
    magic: [u8; 8],
    store: [u8; 16],
    cluster: [u8; 16],
    update: U64, // counts superblock writes
    device_bytes: U64,
    block_bytes: U32,  // 4096
    extent_bytes: U32, // 65536
    journal_bytes: U64,
    directory_offset: U64,
    pages_offset: U64,
    data_offset: U64,
    directory_pages: U32,
    pages: U32,
    extents: U32,
    growths: U32, // entries in the segment table
    incarnation: U64,
    lost_at: U64,
    checkpoint: U64,    // counts checkpoints
    tail_sequence: U64, // first journal record to replay
    tail_offset: U64,   // its byte offset in the ring
    proven: U64,        // highest journal sequence known durable when this was written
    features: U64,      // a release must know every bit that is set; see `FEATURES`
    checksums_offset: U64,
    checksum_blocks: U32,
    scrub_nsid: U32, // the scrub resumes at this cell, or at the next one
    scrub_extent: U64,
    scrub_generation: U32,
    failed_extents: U32, // number of valid entries in `failed`
    failed: [RawFailed; FAILED_EXTENTS_MAX],
    directory_current: [u8; 1024], // bit i: copy B of directory page i is current
}

const _: () = assert!(size_of::<Raw>() == SUPERBLOCK_BYTES);
const _: () = assert!(offset_of!(Raw, magic) == 8);
const _: () = assert!(offset_of!(Raw, update) == 48);
const _: () = assert!(offset_of!(Raw, journal_bytes) == 72);
const _: () = assert!(offset_of!(Raw, growths) == 116);
const _: () = assert!(offset_of!(Raw, incarnation) == 120);
const _: () = assert!(offset_of!(Raw, features) == 168);
const _: () = assert!(offset_of!(Raw, checksum_blocks) == 184);
const _: () = assert!(offset_of!(Raw, scrub_extent) == 192);
const _: () = assert!(offset_of!(Raw, failed) == 208);
const _: () = assert!(offset_of!(Raw, directory_current) == 3072);
const _: () = assert!(DIRECTORY_PAGES_MAX == 1024 * 8);

#[derive(Clone, PartialEq, Eq)]
pub struct Superblock {
    pub store: [u8; 16],
    pub cluster: [u8; 16],
    pub update: u64,
    /// The device layout. It lacks the segments added by growths until the segment table has been read.
    pub geometry: Geometry,
    /// How often the store has grown, which is the number of entries in the segment table.
    pub growths: u32,
    /// The metadata may describe slices of S3 replicas, which earlier releases would misread.
    pub s3_slices: bool,
    /// Slices may be held.
    pub held_slices: bool,
    pub filler: Filler,
    /// Rules J1 to J4 apply, and releases up to 0.3 refuse the store. It is never cleared. In a running store, it is
    /// true only once it is durable in both copies of the superblock.
    pub checksum_journal: bool,
    pub clean: bool,
    /// The checksums of marked regions are untrusted, even if the store was stopped cleanly.
    pub untrusted_checksums: bool,
    /// Every present block has had a checksum, so an unknown one is lost.
    pub all_checksummed: bool,
    /// The lists of undecided blocks have seen every write (rule I8).
    pub undecided_current: bool,
    /// The current incarnation.
    pub incarnation: u64,
    /// The last incarnation that began after an unclean stop.
    pub lost_at: u64,
    pub checkpoint: u64,
    /// First journal record to replay.
    pub tail_sequence: u64,
    /// Its byte offset in the ring.
    pub tail_offset: u64,
    /// Highest journal sequence known durable.
    pub proven: u64,
    /// The position at which the scrub resumes.
    pub scrub: Cursor,
    /// The failed-block list: for each extent, a bit mask of the blocks whose last write failed and whose content is
    /// therefore undefined. Holds at most [`FAILED_EXTENTS_MAX`] extents.
    pub failed: BTreeMap<u32, u16>,
    /// Bit i is set if copy B of directory page i is current.
    pub directory_current: Box<[u8; 1024]>,
}

impl std::fmt::Debug for Superblock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Superblock")
            .field("update", &self.update)
            .field("clean", &self.clean)
            .field("incarnation", &self.incarnation)
            .field("checkpoint", &self.checkpoint)
            .field("tail_sequence", &self.tail_sequence)
            .finish_non_exhaustive()
    }
}

impl Superblock {
    /// Creates the superblock of a new store: empty, clean and in its first incarnation.
    pub fn new(store: [u8; 16], cluster: [u8; 16], geometry: Geometry) -> Self {
        Self {
            store,
            cluster,
            update: 1,
            geometry,
            growths: 0,
            s3_slices: false,
            held_slices: false,
            filler: Filler::new(store, false),
            checksum_journal: false,
            clean: true,
            untrusted_checksums: false,
            all_checksummed: false,
            undecided_current: false,
            incarnation: 1,
            lost_at: 0,
            checkpoint: 0,
            tail_sequence: 1,
            tail_offset: 0,
            proven: 0,
            scrub: Cursor::default(),
            failed: BTreeMap::new(),
            directory_current: Box::new([0; 1024]),
        }
    }

    /// Returns which copy of a directory page is current.
    pub fn directory_copy(&self, index: u32) -> u8 {
        (self.directory_current[index as usize / 8] >> (index % 8)) & 1
    }

    /// Makes the other copy of a directory page current.
    pub fn flip_directory(&mut self, index: u32) {
        self.directory_current[index as usize / 8] ^= 1 << (index % 8);
    }

    fn features(&self) -> u64 {
        let checksums = u64::from(self.geometry.has_checksums()) * CHECKSUMS;
        let grown = u64::from(self.growths > 0) * GROWN;
        let s3_slices = u64::from(self.s3_slices) * S3_SLICES;
        let journal = u64::from(self.checksum_journal) * CHECKSUM_JOURNAL;
        let held = u64::from(self.held_slices) * HELD_SLICES;
        checksums
            | grown
            | held
            | (u64::from(self.filler.is_salted) * SALTED_FILLER)
            | s3_slices
            | journal
            | (u64::from(!self.failed.is_empty()) * FAILED)
    }

    fn raw_failed(&self) -> [RawFailed; FAILED_EXTENTS_MAX] {
        assert!(
            self.failed.len() <= FAILED_EXTENTS_MAX,
            "the failed-block list overflows"
        );
        let mut raw = [NO_FAILED; FAILED_EXTENTS_MAX];
        for (raw, (extent, blocks)) in raw.iter_mut().zip(&self.failed) {
            (raw.extent, raw.blocks) = ((*extent).into(), (*blocks).into());
        }
        raw
    }

    pub fn encode(&self) -> Vec<u8> {
        let g = &self.geometry;
        let first = g.first();
        let raw = Raw {
            checksum: 0.into(),
            version: VERSION.into(),
            flags: ((u16::from(self.clean) * CLEAN)
                | (u16::from(self.undecided_current) * UNDECIDED_CURRENT)
                | (u16::from(self.all_checksummed) * ALL_CHECKSUMMED)
                | (u16::from(self.untrusted_checksums) * UNTRUSTED_CHECKSUMS))
                .into(),
            magic: MAGIC,
            store: self.store,
            cluster: self.cluster,
            update: self.update.into(),
            device_bytes: g.device_bytes.into(),
            block_bytes: BLOCK_BYTES.into(),
            extent_bytes: EXTENT_BYTES.into(),
            journal_bytes: g.journal_bytes.into(),
            directory_offset: first.directory_offset.into(),
            pages_offset: first.pages_offset.into(),
            data_offset: first.data_offset.into(),
            directory_pages: first.directory_pages.into(),
            pages: first.pages.into(),
            extents: first.extents.into(),
            growths: self.growths.into(),
            incarnation: self.incarnation.into(),
            lost_at: self.lost_at.into(),
            checkpoint: self.checkpoint.into(),
            tail_sequence: self.tail_sequence.into(),
            tail_offset: self.tail_offset.into(),
            proven: self.proven.into(),
            features: self.features().into(),
            checksums_offset: first.checksums_offset.into(),
            checksum_blocks: first.checksum_blocks.into(),
            scrub_nsid: self.scrub.nsid.into(),
            scrub_extent: self.scrub.extent.into(),
            scrub_generation: self.scrub.generation.into(),
            failed_extents: u32::try_from(self.failed.len()).expect("bounded").into(),
            failed: self.raw_failed(),
            directory_current: *self.directory_current,
        };
        let mut bytes = raw.as_bytes().to_vec();
        write_checksum(&mut bytes);
        bytes
    }

    /// Validates and decodes a superblock. A newer format can be distinguished from a corrupt superblock as long as it
    /// keeps this checksum over these 4 KiB. [`Superblock::peek_version`] returns the version of an unknown format.
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let raw = Raw::ref_from_bytes(bytes).map_err(|_| Corrupt::Length)?;
        if raw.magic != MAGIC {
            return Err(Corrupt::Magic);
        }
        if !has_valid_checksum(bytes) {
            return Err(Corrupt::Checksum);
        }
        if !is_known(raw.version.get()) || raw.features.get() & !FEATURES != 0 {
            return Err(Corrupt::Unknown);
        }
        let checksums = raw.features.get() & CHECKSUMS != 0;
        let growths = raw.growths.get();
        let grown = raw.features.get() & GROWN != 0;
        let first = Segment {
            checksums_offset: raw.checksums_offset.get(),
            checksum_blocks: raw.checksum_blocks.get(),
            directory_offset: raw.directory_offset.get(),
            directory_pages: raw.directory_pages.get(),
            pages_offset: raw.pages_offset.get(),
            pages: raw.pages.get(),
            data_offset: raw.data_offset.get(),
            extents: raw.extents.get(),
        };
        let (device_bytes, journal_bytes) = (raw.device_bytes.get(), raw.journal_bytes.get());
        let geometry = Geometry::new(device_bytes, journal_bytes, first);
        let units = raw.block_bytes.get() == BLOCK_BYTES && raw.extent_bytes.get() == EXTENT_BYTES;
        let tail = raw.tail_offset.get();
        let tail_fits = tail < geometry.journal_bytes && tail.is_multiple_of(BLOCK_BYTES.into());
        let agree = checksums == geometry.has_checksums()
            && grown == (growths > 0)
            && growths <= GROWTHS_MAX;
        if !units || !geometry.is_consistent() || !tail_fits || !agree {
            return Err(Corrupt::Value);
        }
        // The extents added by growths are not known until the segment table has been read.
        let extents = if grown { u32::MAX } else { geometry.extents() };
        let failed = failed_of(raw, extents)?;
        Ok(Self {
            store: raw.store,
            cluster: raw.cluster,
            update: raw.update.get(),
            failed,
            geometry,
            growths,
            s3_slices: raw.features.get() & S3_SLICES != 0,
            held_slices: raw.features.get() & HELD_SLICES != 0,
            filler: Filler::new(raw.store, raw.features.get() & SALTED_FILLER != 0),
            checksum_journal: raw.features.get() & CHECKSUM_JOURNAL != 0,
            clean: raw.flags.get() & CLEAN != 0,
            all_checksummed: raw.flags.get() & ALL_CHECKSUMMED != 0,
            untrusted_checksums: raw.flags.get() & UNTRUSTED_CHECKSUMS != 0,
            undecided_current: raw.flags.get() & UNDECIDED_CURRENT != 0,
            incarnation: raw.incarnation.get(),
            lost_at: raw.lost_at.get(),
            checkpoint: raw.checkpoint.get(),
            tail_sequence: raw.tail_sequence.get(),
            tail_offset: tail,
            proven: raw.proven.get(),
            scrub: Cursor {
                nsid: raw.scrub_nsid.get(),
                extent: raw.scrub_extent.get(),
                generation: raw.scrub_generation.get(),
            },
            directory_current: Box::new(raw.directory_current),
        })
    }

    /// Completes the layout of a grown store from its segment table.
    pub fn complete(&mut self, table: &[u8]) -> Result<(), Corrupt> {
        let segments = segments::decode(table, self.store, self.growths)?;
        let grown = self.geometry.clone().with_growths(&segments);
        let grown = grown.ok_or(Corrupt::Value)?;
        if self.failed.keys().any(|extent| *extent >= grown.extents()) {
            return Err(Corrupt::Value);
        }
        self.geometry = grown;
        Ok(())
    }

    /// Returns the version field if the bytes have the superblock's magic number, without further validation.
    pub fn peek_version(bytes: &[u8]) -> Option<u16> {
        let raw = Raw::ref_from_bytes(bytes).ok()?;
        (raw.magic == MAGIC).then(|| raw.version.get())
    }

    /// Returns the newer valid superblock and the index of its copy. If neither copy is valid, returns the more
    /// informative error.
    pub fn choose(a: &[u8], b: &[u8]) -> Result<(Self, usize), Corrupt> {
        match (Self::decode(a), Self::decode(b)) {
            (Ok(a), Ok(b)) if b.update > a.update => Ok((b, 1)),
            (Ok(a), _) => Ok((a, 0)),
            (Err(_), Ok(b)) => Ok((b, 1)),
            (Err(Corrupt::Magic), Err(e)) | (Err(e), Err(_)) => Err(e),
        }
    }

    /// Like [`Self::choose`], but falls back to the spare, as copy 2, if neither copy is valid.
    pub fn choose_with_spare([a, b, spare]: &[Vec<u8>; 3]) -> Result<(Self, usize), Corrupt> {
        Self::choose(a, b).or_else(|corrupt| {
            let is_newer_format = [a, b]
                .iter()
                .any(|copy| Self::decode(copy) == Err(Corrupt::Unknown));
            let spare = Self::decode(spare).ok().filter(|_| !is_newer_format);
            spare.map(|sb| (sb, 2)).ok_or(corrupt)
        })
    }
}

fn failed_of(raw: &Raw, extents: u32) -> Result<BTreeMap<u32, u16>, Corrupt> {
    if raw.features.get() & FAILED == 0 {
        return Ok(BTreeMap::new());
    }
    let listed = raw.failed.get(..raw.failed_extents.get() as usize);
    let listed = listed.ok_or(Corrupt::Value)?.iter();
    let failed: BTreeMap<u32, u16> = listed.map(|f| (f.extent.get(), f.blocks.get())).collect();
    let is_valid = |(extent, blocks): (&u32, &u16)| *extent < extents && *blocks != 0;
    match failed.iter().all(is_valid) {
        true => Ok(failed),
        false => Err(Corrupt::Value),
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    fn superblock(update: u64) -> Superblock {
        let geometry = Geometry::plan(64 << 20, 1 << 20, update.is_multiple_of(2)).unwrap();
        let mut s = Superblock::new([7; 16], [9; 16], geometry);
        s.update = update;
        s.flip_directory(0);
        s
    }

    #[test]
    fn the_newer_valid_copy_wins() {
        let (old, new) = (superblock(4).encode(), superblock(5).encode());
        assert_eq!(Superblock::choose(&old, &new).unwrap().1, 1);
        assert_eq!(Superblock::choose(&new, &old).unwrap().0.update, 5);
        let mut torn = new.clone();
        torn[3000] ^= 1;
        assert_eq!(Superblock::choose(&torn, &old).unwrap().0.update, 4);
        assert_eq!(
            Superblock::choose(&torn, &[0; 4096]),
            Err(Corrupt::Checksum)
        );
        assert_eq!(
            Superblock::choose(&[0; 4096], &torn),
            Err(Corrupt::Checksum)
        );
        assert_eq!(
            Superblock::choose(&[0; 4096], &[0; 4096]),
            Err(Corrupt::Magic)
        );
    }

    proptest! {
        #[test]
        fn a_superblock_round_trips_and_a_flipped_bit_is_detected(
            update: u64, incarnation: u64, tail in 0u64..256, clean: bool, untrusted_checksums: bool,
            failed in proptest::collection::btree_map(0u32..500, 1u16.., 0..=FAILED_EXTENTS_MAX),
            growths in 0..=GROWTHS_MAX,
            at in 0usize..4096, bit in 0u8..8
        ) {
            let mut s = superblock(update);
            (s.incarnation, s.tail_offset, s.clean) = (incarnation, tail * 4096, clean);
            s.untrusted_checksums = untrusted_checksums;
            s.failed = failed;
            s.growths = growths;
            s.s3_slices = incarnation % 2 == 1;
            s.checksum_journal = incarnation % 4 >= 2;
            s.scrub = Cursor { nsid: 7, extent: incarnation, generation: u32::MAX };
            let mut bytes = s.encode();
            prop_assert_eq!(&Superblock::decode(&bytes).unwrap(), &s);
            bytes[at] ^= 1 << bit;
            prop_assert!(Superblock::decode(&bytes).is_err());
        }
    }
}
