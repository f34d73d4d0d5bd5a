//! The format of the open history, which detects that a store was reverted to an older image.
//!
//! The history lists an open ID for each opening and each clean stop of the store, oldest first. While the store
//! changes, the ID advances, which extends the last entry to a *run* of IDs or begins a new one. metad and
//! clients remember the last ID that they received. If the store lacks that ID, it was reverted.
//!
//! An ID consists of an increasing number and random bits, which distinguish IDs with the same number. For an ID that
//! is not in the list, the number shows whether it is older than the whole list or falls between two entries. In the
//! second case it belongs to the history that a revert discarded.
//!
//! The history is one block with three identical copies, of which the newest is used. The copies lie in otherwise
//! unused space, so releases that do not know the history leave it alone.

use super::{Corrupt, VERSION, check, write_checksum};
use shardmap::units::{BLOCK_BYTES, OpenId};
use slice::history::{HISTORY_LIST_MAX, OpenIdRun};
use std::mem::offset_of;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The byte offsets of the copies. Releases 0.2 and 0.3 use only the first two.
pub const OPEN_HISTORY_OFFSETS: [u64; 3] = [256 << 10, 320 << 10, 384 << 10];
/// The maximum number of runs in the history. An older ID can no longer be verified.
pub const OPEN_IDS_MAX: usize = 252;

const MAGIC: [u8; 4] = *b"UBSV";
/// Flag: this open ID is known elsewhere, but a revert has lost all or part of its opening.
const FOREIGN: u32 = 1;
/// Flag of the block: the open ID advances while the store changes.
const ADVANCES: u16 = 1;
/// The numbers that a reverted store skips. Other components may know slightly later IDs of the lost history than the
/// one that revealed the revert, and those must not count as a second revert.
const SKIPPED_AFTER_REVERT: u64 = 1024;

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawOpenId {
    open_id: U64,
    flags: U32,   // bit 0: `FOREIGN`
    earlier: U32, // the IDs of the run before `open_id`
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    checksum: U32, // CRC32C of every byte after this field
    magic: [u8; 4],
    version: U16,
    flags: U16, // bit 0: `ADVANCES`
    count: U32, // number of valid entries in `lives`
    store: [u8; 16],
    update: U64, // counts writes of this block
    reserved_b: [u8; 24],
    open_ids: [RawOpenId; OPEN_IDS_MAX],
}

const _: () = assert!(OPEN_IDS_MAX <= HISTORY_LIST_MAX);
const _: () = assert!(size_of::<Raw>() == BLOCK_BYTES as usize);
const _: () = assert!(offset_of!(Raw, store) == 16 && offset_of!(Raw, open_ids) == 64);

/// How an open ID relates to the store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenIdMatch {
    /// The store's current state descends from that opening.
    InHistory,
    /// The store was reverted to before the end of that opening, and has already accounted for the lost data.
    RevertHandled,
    /// The store does not know the ID: it was reverted, and has not accounted for that yet.
    Unknown,
}

/// The open history of a store. See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenHistory {
    update: u64,
    /// The open ID has advanced, and so continues to do so even if storaged cannot learn the cluster's level.
    advances: bool,
    /// Each run, and whether it is foreign, in the order of their last numbers.
    all: Vec<(OpenIdRun, bool)>,
}

impl OpenHistory {
    /// Returns the current open ID, or zero if the history is empty.
    pub fn last(&self) -> OpenId {
        self.all.last().map_or(OpenId(0), |(run, _)| run.last)
    }

    pub const fn advances(&self) -> bool {
        self.advances
    }

    /// Returns the runs from which the store's state descends.
    pub fn own_runs(&self) -> Vec<OpenIdRun> {
        let own = self.all.iter().filter(|(_, foreign)| !foreign);
        own.map(|(run, _)| *run).collect()
    }

    /// Returns how an open ID relates to this history. Zero, which means that the caller knows no ID, always matches.
    pub fn match_open_id(&self, open_id: OpenId) -> OpenIdMatch {
        let number = open_id.number();
        let is_own = |(run, foreign): &(OpenIdRun, bool)| !foreign && run.contains(open_id);
        let handles = |(run, foreign): &(OpenIdRun, bool)| *foreign && number <= run.last.number();
        // Only a full list can have dropped old entries.
        let was_dropped = self.all.len() == OPEN_IDS_MAX
            && match self.all[..] {
                [(oldest, false), ..] => number < oldest.first_number(),
                [(lost, true), (oldest, false), ..] => {
                    lost.last.number() < number && number < oldest.first_number()
                }
                _ => false,
            };
        if open_id == OpenId(0) || was_dropped || self.all.iter().any(is_own) {
            OpenIdMatch::InHistory
        } else if self.all.iter().any(handles) {
            OpenIdMatch::RevertHandled
        } else {
            OpenIdMatch::Unknown
        }
    }

    /// Adds an open ID for an opening or a clean stop, numbered above all existing and all `foreign` IDs. If `random`
    /// is zero, the caller does not track open IDs and nothing is added.
    pub fn begin(&mut self, random: u32, foreign: &[OpenId]) {
        if random == 0 {
            return;
        }
        let lost = foreign.iter().map(|id| id.number() + SKIPPED_AFTER_REVERT);
        let number = lost.fold(self.last().number(), u64::max) + 1;
        self.insert(OpenId(number << 32 | u64::from(random)), false);
    }

    /// Adds the next ID of the current opening. With `random` it begins a new run.
    pub fn advance(&mut self, random: Option<u16>) {
        self.advances = true;
        let (run, _) = self.all.last_mut().expect("the opening has an ID");
        let next = OpenId(run.last.0 + (1 << 32));
        if let Some(random) = random {
            let bits = u64::from(random.max(1)) << 16 | next.0 & OpenId::OPENING_BITS;
            self.insert(OpenId(next.number() << 32 | bits), false);
        } else {
            (run.last, run.earlier) = (next, run.earlier + 1);
        }
    }

    /// Records that the store has accounted for the data that a revert lost. That covers this open ID, which must be
    /// older than the current one, and every other unknown ID up to the current one.
    pub fn record_foreign(&mut self, open_id: OpenId) {
        let skipped = OpenId::unissued(self.last().number().saturating_sub(1));
        for lost in [open_id, skipped] {
            if self.match_open_id(lost) == OpenIdMatch::Unknown {
                self.insert(lost, true);
            }
        }
    }

    /// Marks the IDs of the last opening as foreign, because the store was reverted to an image that may lack the end of
    /// that opening. Does nothing unless all `unknown` IDs are newer: the mark would otherwise make them count as
    /// handled before the slices are incomplete.
    pub fn mark_last_as_foreign(&mut self, unknown: &[OpenId]) {
        let last = self.last();
        if unknown.iter().all(|id| id.number() > last.number()) {
            let runs = self.all.iter_mut().rev();
            runs.take_while(|(run, _)| last.continues(run.last))
                .for_each(|(_, foreign)| *foreign = true);
        }
    }

    fn insert(&mut self, open_id: OpenId, foreign: bool) {
        let before = |(run, _): &(OpenIdRun, bool)| run.last.number() <= open_id.number();
        let at = self.all.partition_point(before);
        self.all.insert(at, (OpenIdRun::single(open_id), foreign));
        if self.all.len() > OPEN_IDS_MAX {
            // The last revert stays, because a client that was cut off may still present one of its IDs (rule B6).
            let is_last_revert = self.all.iter().rposition(|(_, foreign)| *foreign) == Some(0);
            self.all.remove(usize::from(is_last_revert));
        }
    }

    /// Increments the update counter and encodes the block, including its checksum.
    pub fn encode(&mut self, store: [u8; 16]) -> Vec<u8> {
        self.update += 1;
        self.encode_current(store)
    }

    /// Encodes the last update again, to repair one copy. The third copy must never be ahead of the others, because an
    /// earlier release would reuse its update number.
    pub fn encode_current(&self, store: [u8; 16]) -> Vec<u8> {
        let nothing = RawOpenId {
            open_id: 0.into(),
            flags: 0.into(),
            earlier: 0.into(),
        };
        let mut raw = Raw {
            checksum: 0.into(),
            magic: MAGIC,
            version: VERSION.into(),
            flags: (u16::from(self.advances) * ADVANCES).into(),
            count: u32::try_from(self.all.len()).expect("bounded").into(),
            store,
            update: self.update.into(),
            reserved_b: [0; 24],
            open_ids: [nothing; OPEN_IDS_MAX],
        };
        for (raw, (run, foreign)) in raw.open_ids.iter_mut().zip(&self.all) {
            raw.open_id = run.last.0.into();
            raw.earlier = run.earlier.into();
            raw.flags = (u32::from(*foreign) * FOREIGN).into();
        }
        let mut bytes = raw.as_bytes().to_vec();
        write_checksum(&mut bytes);
        bytes
    }

    /// Returns whether a block holds any history of this store.
    pub fn is_valid(bytes: &[u8], store: [u8; 16]) -> bool {
        decode(bytes, store).is_ok()
    }

    /// Returns whether a block is a valid copy of this history.
    pub fn is_stored_in(&self, bytes: &[u8], store: [u8; 16]) -> bool {
        decode(bytes, store).is_ok_and(|stored| stored.all == self.all)
    }

    /// Decodes the newest valid copy. Returns an empty history if none is valid, because none was ever written or
    /// all were lost.
    pub fn choose(copies: &[Vec<u8>], store: [u8; 16]) -> Self {
        let valid = copies.iter().filter_map(|copy| decode(copy, store).ok());
        valid
            .max_by_key(|open_history| open_history.update)
            .unwrap_or_default()
    }
}

fn decode(bytes: &[u8], store: [u8; 16]) -> Result<OpenHistory, Corrupt> {
    let raw = Raw::ref_from_bytes(bytes).map_err(|_| Corrupt::Length)?;
    let head = (raw.magic, raw.version.get(), raw.store);
    check(bytes, head, (MAGIC, store))?;
    let open_ids = raw.open_ids.get(..raw.count.get() as usize);
    let open_ids = open_ids.ok_or(Corrupt::Value)?.iter();
    let entry = |raw: &RawOpenId| {
        let (last, earlier) = (OpenId(raw.open_id.get()), raw.earlier.get());
        (OpenIdRun { last, earlier }, raw.flags.get() & FOREIGN != 0)
    };
    Ok(OpenHistory {
        update: raw.update.get(),
        advances: raw.flags.get() & ADVANCES != 0,
        all: open_ids.map(entry).collect(),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns the open ID with this number in a store that was never reverted.
    const fn open_id(number: u64) -> OpenId {
        OpenId(number << 32 | 7)
    }

    fn history_of(count: u64) -> OpenHistory {
        let mut it = OpenHistory::default();
        (0..count).for_each(|_| it.begin(7, &[]));
        assert_eq!(it.last(), open_id(count));
        it
    }

    #[test]
    fn the_open_list_distinguishes_own_foreign_and_unknown_ids() {
        use OpenIdMatch::{InHistory, RevertHandled, Unknown};
        let mut open_history = history_of(5);
        let matches = |open_history: &OpenHistory, numbers: [u64; 5]| {
            numbers.map(|n| open_history.match_open_id(open_id(n)))
        };
        assert_eq!(open_history.match_open_id(OpenId(0)), InHistory);
        assert_eq!(
            matches(&open_history, [1, 5, 6, 8, 9]),
            [InHistory, InHistory, Unknown, Unknown, Unknown]
        );
        assert_eq!(
            open_history.match_open_id(OpenId(5 << 32 | 8)),
            Unknown,
            "the ID belongs to another history"
        );

        open_history.begin(7, &[open_id(8)]);
        assert_eq!(
            matches(&open_history, [5, 6, 1032, 1033, 1034]),
            [InHistory, Unknown, Unknown, InHistory, Unknown]
        );
        open_history.record_foreign(open_id(8));
        assert_eq!(
            matches(&open_history, [5, 6, 1032, 1033, 1034]),
            [InHistory, RevertHandled, RevertHandled, InHistory, Unknown]
        );
        assert_eq!(open_history.last(), open_id(1033));
    }

    #[test]
    fn a_revert_of_a_store_without_open_ids_stays_detectable_until_it_is_recorded() {
        let mut open_history = OpenHistory::default();
        open_history.begin(7, &[open_id(9)]);
        assert_eq!(open_history.match_open_id(open_id(9)), OpenIdMatch::Unknown);
        open_history.record_foreign(open_id(9));
        assert_eq!(
            open_history.match_open_id(open_id(9)),
            OpenIdMatch::RevertHandled
        );
    }

    #[test]
    fn a_full_list_keeps_the_last_revert() {
        let mut open_history = history_of(5);
        open_history.begin(7, &[open_id(8)]);
        open_history.record_foreign(open_id(8));
        let opened = open_history.last();
        (0..300).for_each(|random| open_history.advance(Some(random)));
        assert_eq!(
            [open_id(8), opened].map(|id| open_history.match_open_id(id)),
            [OpenIdMatch::RevertHandled, OpenIdMatch::InHistory]
        );
    }

    #[test]
    fn an_open_id_older_than_a_full_list_is_accepted() {
        let open_history = history_of(300);
        assert_eq!(
            open_history.match_open_id(open_id(1)),
            OpenIdMatch::InHistory
        );
    }

    #[test]
    fn the_newer_valid_copy_is_used_and_a_flipped_bit_is_detected() {
        let mut open_history = history_of(300);
        let old = open_history.encode([3; 16]);
        open_history.begin(7, &[]);
        let new = open_history.encode([3; 16]);
        let choose = |a: &[u8], b: &[u8]| OpenHistory::choose(&[a.to_vec(), b.to_vec()], [3; 16]);
        assert_eq!(choose(&old, &new), open_history);
        assert_eq!(choose(&new, &old), open_history);
        for at in (0..4096).step_by(31) {
            let mut torn = new.clone();
            torn[at] ^= 0x10;
            assert_eq!(
                choose(&old, &torn).last(),
                open_id(300),
                "corrupt byte {at} was not detected"
            );
        }
        assert_eq!(choose(&[], &[0; 4096]), OpenHistory::default());
        assert_eq!(
            OpenHistory::choose(&[old, new], [4; 16]),
            OpenHistory::default()
        );
    }
}
