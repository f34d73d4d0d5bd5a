//! A distinct type for every kind of number, so that the compiler catches mix-ups. This module imports nothing else
//! from the project, and the rest of the project builds on it.
//!
//! A *block* is 4 KiB everywhere above the backing device. It is the logical block of the NVMe namespaces and, by
//! default, of `/dev/ublkbN`. It is also the unit of presence, dirtiness and atomicity (ADR 0004).

use serde::{Deserialize, Serialize};
use std::fmt;

/// log2 of [`BLOCK_BYTES`]; the LBADS of our namespaces.
pub const BLOCK_SHIFT: u8 = 12;
pub const BLOCK_BYTES: u32 = 1 << BLOCK_SHIFT;
/// One extent (allocation unit of a store), in bytes.
pub const EXTENT_BYTES: u32 = 64 * 1024;
pub const EXTENT_BLOCKS: u32 = EXTENT_BYTES / BLOCK_BYTES;
/// One write-intent region, in bytes (rule M1).
pub const REGION_BYTES: u64 = 4 * 1024 * 1024;
pub const REGION_BLOCKS: u32 = 1024;
/// Smallest and largest shard a volume may choose, in bytes (both powers of two).
pub const SHARD_BYTES_RANGE: std::ops::RangeInclusive<u64> = 4 << 20..=1 << 30;

const _: () = assert!(REGION_BYTES == REGION_BLOCKS as u64 * BLOCK_BYTES as u64);
const _: () = assert!(EXTENT_BYTES.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(REGION_BYTES.is_multiple_of(EXTENT_BYTES as u64));

/// Formats a byte count for display, for example `1.5 GiB`.
pub fn format_bytes(bytes: u64) -> impl fmt::Display {
    bytesize::ByteSize::b(bytes).display().iec()
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

number!(
    /// Position of a block in a volume, counted in blocks from the volume's start.
    Lba(u64),
    "lba "
);
number!(Blocks(u32), "");
number!(
    /// The index of a shard in its volume.
    ShardIndex(u32),
    "shard "
);
number!(
    /// The index of a 4 MiB write-intent region in its volume.
    RegionIndex(u32),
    "region "
);
number!(
    /// The ID of a storage server. metad assigns it and never reuses it.
    ServerId(u32),
    "server-"
);
/// The ID of a store (one backing device). metad assigns it and never reuses it.
///
/// A volume refers to its replicas on the store by [`ReplicaId`].
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct StoreId(pub u32);

/// Identifies a member of one volume: the replica that one store holds in one replica slot.
///
/// A store can hold several replicas of a volume, at the same time or one after another. The first has the store's
/// number. The others have *aliases*, which add a multiple of 2^24 to it. [`Self::real_id`] returns the store.
///
/// Stored data, messages and traces do not distinguish this type from [`StoreId`], so both are encoded and formatted
/// in the same way.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "StoreId")]
pub struct ReplicaId(pub u32);

/// Store IDs are below this value. Aliases add multiples of it.
const ALIAS_STEP: u32 = 1 << 24;

impl StoreId {
    /// Returns the ID of the first replica that a volume places on this store. An existing replica may have an alias
    /// instead: to find it, compare [`ReplicaId::real_id`] with the store.
    pub const fn first_replica(self) -> ReplicaId {
        ReplicaId(self.0)
    }

    /// Iterates over the IDs that a volume's replicas on this store can have: the first one, then the aliases.
    pub fn replica_ids(self) -> impl Iterator<Item = ReplicaId> {
        let first = self.normalized().0;
        (0..=u32::MAX / ALIAS_STEP).map(move |part| ReplicaId(first + part * ALIAS_STEP))
    }

    /// Returns the store that an ID from a request refers to. Some released commands accept an alias in place of a
    /// store ID. An ID that metad assigned is returned unchanged.
    pub const fn normalized(self) -> Self {
        Self(self.0 % ALIAS_STEP)
    }
}

impl ReplicaId {
    /// Returns the ID of the store that holds the replica.
    pub const fn real_id(self) -> StoreId {
        StoreId(self.0 % ALIAS_STEP)
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "store-{}", self.normalized().0)
    }
}

/// Shows the store, because operators do not know aliases.
impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.real_id(), f)
    }
}

/// Shows the whole number, in the form that recorded messages and traces contain.
impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&StoreId(self.0), f)
    }
}

number!(
    /// The NVMe namespace ID of a slice. metad assigns it and never reuses it. Zero means no slice.
    Nsid(u32),
    "nsid "
);
number!(
    /// The attachment counter of a volume, which fences older writers. The high 16 bits are the lineage (the history of
    /// metad that assigned it), and the low 48 bits count within the lineage. Epochs compare as one number, so a newer
    /// lineage always wins.
    Epoch(u64),
    "epoch "
);
number!(
    /// Version of a volume's replica membership ("seq").
    MembershipSeq(u64),
    "seq "
);
number!(
    /// Identifies one lifetime of a store's volatile state. It is persisted, and only a clean stop preserves it.
    Incarnation(u64),
    "incarnation "
);
number!(
    /// An open ID: identifies a point in a store's history. Each opening and each clean stop has one, and it advances
    /// while the store changes. The high 32 bits increase and the low 32 bits are random. Zero means unknown. metad and
    /// clients remember the last open ID, which lets them detect later that the store was reverted to an older image.
    OpenId(u64),
    "open ID "
);

impl OpenId {
    /// The random bits that all IDs of one opening share.
    pub const OPENING_BITS: u64 = 0xffff;

    /// Returns the increasing part.
    pub const fn number(self) -> u64 {
        self.0 >> 32
    }

    /// Returns an ID with this number that no store issues, because its random bits are zero.
    pub const fn unissued(number: u64) -> Self {
        Self(number << 32)
    }

    /// Returns whether this ID is `earlier`, or a later one of the same opening. One in 65 536 later openings passes too.
    pub const fn continues(self, earlier: Self) -> bool {
        self.0 >= earlier.0 && (self.0 ^ earlier.0) & Self::OPENING_BITS == 0
    }

    /// Returns false for the upper half of the IDs, which no store reaches by counting. A reverted store continues to
    /// count above the ID that revealed the revert. If a host could name any ID, it could make that counter overflow,
    /// and the store would never detect a revert again.
    pub const fn is_plausible(self) -> bool {
        self.0 < 1 << 63
    }
}

number!(
    /// A position in a volume's sequence of snapshots. The head generation receives writes.
    Generation(u32),
    "generation "
);
number!(
    /// A value of a store's logical clock. A client uses it to refer to regions that were last written before some
    /// moment (rule M2).
    WriteTick(u64),
    "tick "
);

/// The permanent identity of a volume: a 16-byte UUID, as stored in layer pages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VolumeId(pub [u8; 16]);

impl fmt::Debug for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        uuid::Uuid::from_bytes(self.0).hyphenated().fmt(f)
    }
}

impl Epoch {
    /// Builds an epoch from a lineage and a counter. Returns `None` if the counter exceeds 48 bits.
    pub const fn new(lineage: u16, counter: u64) -> Option<Self> {
        if counter >> 48 != 0 {
            None
        } else {
            Some(Self((lineage as u64) << 48 | counter))
        }
    }

    /// Returns the lineage of metad that assigned the epoch. Lineages start at 1 and increase with each restore from a
    /// backup.
    pub const fn lineage(self) -> u64 {
        self.0 >> 48
    }

    /// Returns the next epoch in the same lineage. Panics after 2^48 attaches.
    pub const fn next(self) -> Self {
        assert!(
            self.0 & 0xffff_ffff_ffff != 0xffff_ffff_ffff,
            "epoch counter exhausted"
        );
        Self(self.0 + 1)
    }
}

impl MembershipSeq {
    /// Returns the lineage of metad in which the stores confirmed this membership, or 0 if it never needed confirming.
    pub const fn lineage(self) -> u64 {
        self.0 >> 48
    }
}

/// A moment of monotonic time in nanoseconds since an arbitrary start. Cores get it as an argument.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(pub u64);

impl Moment {
    /// Returns this moment plus `ms` milliseconds, saturating.
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms.saturating_mul(1_000_000)))
    }

    /// Returns the nanoseconds since `earlier`, or zero if `earlier` is later.
    pub const fn since_ns(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// A half-open range of blocks `[start, start + blocks)`. Never empty, never wraps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "(Lba, Blocks)", into = "(Lba, Blocks)")]
pub struct BlockRange {
    start: Lba,
    blocks: Blocks,
}

impl TryFrom<(Lba, Blocks)> for BlockRange {
    type Error = &'static str;

    fn try_from((start, blocks): (Lba, Blocks)) -> Result<Self, Self::Error> {
        Self::new(start, blocks).ok_or("the block range is empty or out of bounds")
    }
}

impl From<BlockRange> for (Lba, Blocks) {
    fn from(range: BlockRange) -> Self {
        (range.start, range.blocks)
    }
}

impl fmt::Debug for BlockRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for BlockRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}, {})", self.start.0, self.end().0)
    }
}

impl BlockRange {
    /// Creates a range. Returns `None` if `blocks` is zero or the end exceeds 2^52, so that byte offsets always fit in
    /// 64 bits.
    pub const fn new(start: Lba, blocks: Blocks) -> Option<Self> {
        if blocks.0 == 0 {
            return None;
        }
        match start.0.checked_add(blocks.0 as u64) {
            Some(end) if end <= 1 << (64 - BLOCK_SHIFT) => Some(Self { start, blocks }),
            _ => None,
        }
    }

    pub const fn start(self) -> Lba {
        self.start
    }

    /// Returns the number of blocks, which is at least one.
    pub const fn blocks(self) -> Blocks {
        self.blocks
    }

    pub const fn end(self) -> Lba {
        Lba(self.start.0 + self.blocks.0 as u64)
    }

    /// Returns the byte offset of the first block in the volume.
    pub const fn offset_bytes(self) -> u64 {
        self.start.0 << BLOCK_SHIFT
    }

    pub const fn len_bytes(self) -> u64 {
        (self.blocks.0 as u64) << BLOCK_SHIFT
    }

    /// Returns whether the two ranges share a block.
    pub const fn overlaps(self, other: Self) -> bool {
        self.start.0 < other.end().0 && other.start.0 < self.end().0
    }

    /// Splits the range, in order, into pieces that do not cross a multiple of `unit_blocks`.
    pub fn split_at_multiples(self, unit_blocks: u32) -> impl Iterator<Item = BlockRange> {
        assert!(unit_blocks > 0);
        let unit = u64::from(unit_blocks);
        let mut at = self.start.0;
        let end = self.end().0;
        std::iter::from_fn(move || {
            if at >= end {
                return None;
            }
            let next = ((at / unit + 1) * unit).min(end);
            let blocks = u32::try_from(next - at).expect("a piece is at most the whole range");
            let piece = BlockRange {
                start: Lba(at),
                blocks: Blocks(blocks),
            };
            at = next;
            Some(piece)
        })
    }

    /// Returns the regions that the range touches, in order.
    pub fn regions(self) -> impl Iterator<Item = RegionIndex> {
        let unit = u64::from(REGION_BLOCKS);
        let first = self.start.0 / unit;
        let last = (self.end().0 - 1) / unit;
        (first..=last).map(|r| RegionIndex(u32::try_from(r).expect("volume of at most 16 PiB")))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn range(start: u64, blocks: u32) -> BlockRange {
        BlockRange::new(Lba(start), Blocks(blocks)).unwrap()
    }

    #[test]
    fn every_replica_id_leads_back_to_its_store() {
        let store = StoreId(7);
        let ids: Vec<ReplicaId> = store.replica_ids().collect();
        assert_eq!(ids[..2], [store.first_replica(), ReplicaId(0x0100_0007)]);
        assert_eq!(ids.last(), Some(&ReplicaId(0xff00_0007)));
        assert!(ids.iter().all(|id| id.real_id() == store));
    }

    #[test]
    fn a_replica_id_is_formatted_like_a_store_id() {
        let alias = ReplicaId(0x0100_0007);
        assert_eq!(format!("{alias} {alias:?}"), "store-7 StoreId(16777223)");
        assert_eq!(StoreId(alias.0).to_string(), "store-7");
    }

    #[test]
    fn a_range_is_never_empty_and_never_wraps() {
        assert_eq!(BlockRange::new(Lba(0), Blocks(0)), None);
        assert_eq!(BlockRange::new(Lba(u64::MAX), Blocks(1)), None);
        assert_eq!(BlockRange::new(Lba((1 << 52) - 1), Blocks(2)), None);
        assert!(BlockRange::new(Lba((1 << 52) - 1), Blocks(1)).is_some());
    }

    #[test]
    fn splitting_covers_the_range_and_respects_the_unit() {
        let pieces: Vec<_> = range(14, 40).split_at_multiples(16).collect();
        assert_eq!(
            pieces,
            [range(14, 2), range(16, 16), range(32, 16), range(48, 6)]
        );
    }

    #[test]
    fn neighbours_do_not_overlap() {
        assert!(!range(0, 4).overlaps(range(4, 1)));
        assert!(range(0, 5).overlaps(range(4, 1)));
    }

    #[test]
    fn a_range_touches_its_regions() {
        let touched: Vec<_> = range(1023, 2).regions().collect();
        assert_eq!(touched, [RegionIndex(0), RegionIndex(1)]);
    }

    #[test]
    fn a_newer_lineage_beats_any_counter() {
        let old = Epoch::new(1, (1 << 48) - 1).unwrap();
        let new = Epoch::new(2, 0).unwrap();
        assert!(new > old);
        assert_eq!(Epoch::new(0, 1 << 48), None);
    }
}
