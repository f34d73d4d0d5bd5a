//! The format of the open history, which detects that a store was reverted to an older image.
//!
//! The history lists an open ID for each opening and each clean stop of the store, oldest first. metad and
//! clients remember the last ID that they received. If the store lacks that ID, it was reverted.
//!
//! An ID consists of an increasing number and random bits, which distinguish IDs with the same number. For an ID that
//! is not in the list, the number shows whether it is older than the whole list or falls between two entries. In the
//! second case it belongs to the history that a revert discarded.
//!
//! The history is one block with two identical copies, of which the newer is used. The copies lie in otherwise unused
//! space, so releases that do not know the history leave it alone.

use super::{Corrupt, VERSION, check, seal};
use shardmap::units::{BLOCK_BYTES, Life};
use std::mem::offset_of;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The byte offsets of the two copies.
pub const LIVES_OFFSETS: [u64; 2] = [256 << 10, 320 << 10];
/// The maximum number of open IDs in the history. An older ID can no longer be verified.
pub const LIVES_MAX: usize = 252;

const MAGIC: [u8; 4] = *b"UBSV";
/// Flag: this open ID is known elsewhere, but was not in the store's own history.
const FOREIGN: u32 = 1;

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawLife {
    life: U64,
    flags: U32, // bit 0: the ID was not in the store's own history
    reserved: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    checksum: U32, // CRC32C of every byte after this field
    magic: [u8; 4],
    version: U16,
    reserved_a: U16,
    count: U32, // number of valid entries in `lives`
    store: [u8; 16],
    update: U64, // counts writes of this block
    reserved_b: [u8; 24],
    lives: [RawLife; LIVES_MAX],
}

const _: () = assert!(size_of::<Raw>() == BLOCK_BYTES as usize);
const _: () = assert!(offset_of!(Raw, store) == 16 && offset_of!(Raw, lives) == 64);

/// How an open ID relates to the store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// The store's current state descends from that opening.
    Continued,
    /// The store was reverted to before that opening, and has already accounted for the lost data.
    Foreign,
    /// The store does not know the ID: it was reverted, and has not accounted for that yet.
    Unknown,
}

/// The open history of a store. See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lives {
    update: u64,
    /// Each open ID, and whether it is foreign.
    all: Vec<(Life, bool)>,
}

impl Lives {
    /// Returns the current open ID, or zero if the history is empty.
    pub fn last(&self) -> Life {
        self.all.last().map_or(Life(0), |(life, _)| *life)
    }

    /// Returns how an open ID relates to this history. Zero, which means that the caller knows no ID, always matches.
    pub fn kinship(&self, life: Life) -> Kinship {
        if life == Life(0) {
            return Kinship::Continued;
        }
        let exact = self.all.iter().position(|(known, _)| *known == life);
        let next = || {
            self.all
                .iter()
                .position(|(known, _)| number(*known) >= number(life))
        };
        let Some(at) = exact.or_else(next) else {
            return Kinship::Unknown;
        };
        let (known, foreign) = self.all[at];
        // Only a full list can have dropped old entries.
        let is_full = self.all.len() == LIVES_MAX;
        let long_ago = at == 0 && is_full && number(life) < number(known);
        if foreign {
            Kinship::Foreign
        } else if known == life || long_ago {
            Kinship::Continued
        } else {
            Kinship::Unknown
        }
    }

    /// Adds an open ID for an opening or a clean stop, numbered above all existing and all `foreign` IDs. If `random`
    /// is zero, the caller does not track open IDs and nothing is added.
    pub fn begin(&mut self, random: u32, foreign: &[Life]) {
        if random == 0 {
            return;
        }
        let known = self.all.iter().map(|(life, _)| life);
        let last = known.chain(foreign).copied().map(number).max();
        let number = last.unwrap_or(0) + 1;
        let life = Life(number << 32 | u64::from(random));
        self.insert(life, false);
    }

    /// Records an open ID as foreign: the store has accounted for the data that the revert lost. The ID must be older
    /// than the current one.
    pub fn disown(&mut self, life: Life) {
        self.insert(life, true);
    }

    fn insert(&mut self, life: Life, foreign: bool) {
        let before = |(known, _): &(Life, bool)| number(*known) <= number(life);
        let at = self.all.partition_point(before);
        self.all.insert(at, (life, foreign));
        self.all.drain(..self.all.len().saturating_sub(LIVES_MAX));
    }

    /// Increments the update counter and encodes the block, including its checksum.
    pub fn encode(&mut self, store: [u8; 16]) -> Vec<u8> {
        self.update += 1;
        let nothing = RawLife {
            life: 0.into(),
            flags: 0.into(),
            reserved: 0.into(),
        };
        let mut raw = Raw {
            checksum: 0.into(),
            magic: MAGIC,
            version: VERSION.into(),
            reserved_a: 0.into(),
            count: u32::try_from(self.all.len()).expect("bounded").into(),
            store,
            update: self.update.into(),
            reserved_b: [0; 24],
            lives: [nothing; LIVES_MAX],
        };
        for (raw, (life, foreign)) in raw.lives.iter_mut().zip(&self.all) {
            raw.life = life.0.into();
            raw.flags = (u32::from(*foreign) * FOREIGN).into();
        }
        let mut bytes = raw.as_bytes().to_vec();
        seal(&mut bytes);
        bytes
    }

    /// Decodes the newer valid copy. Returns an empty history if neither is valid, because none was ever written or
    /// both were lost.
    pub fn choose(places: &[Vec<u8>; 2], store: [u8; 16]) -> Self {
        let valid = places.iter().filter_map(|place| decode(place, store).ok());
        valid.max_by_key(|lives| lives.update).unwrap_or_default()
    }
}

/// Returns the sequence number of an open ID, without its random bits.
pub const fn number(life: Life) -> u64 {
    life.0 >> 32
}

fn decode(bytes: &[u8], store: [u8; 16]) -> Result<Lives, Corrupt> {
    let raw = Raw::ref_from_bytes(bytes).map_err(|_| Corrupt::Length)?;
    let head = (raw.magic, raw.version.get(), raw.store);
    check(bytes, head, (MAGIC, store))?;
    let lives = raw.lives.get(..raw.count.get() as usize);
    let lives = lives.ok_or(Corrupt::Value)?.iter();
    let life = |raw: &RawLife| (Life(raw.life.get()), raw.flags.get() & FOREIGN != 0);
    Ok(Lives {
        update: raw.update.get(),
        all: lives.map(life).collect(),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns the open ID with this number in a store that was never reverted.
    const fn life(number: u64) -> Life {
        Life(number << 32 | 7)
    }

    fn lived(lives: u64) -> Lives {
        let mut it = Lives::default();
        (0..lives).for_each(|_| it.begin(7, &[]));
        assert_eq!(it.last(), life(lives));
        it
    }

    #[test]
    fn the_open_list_distinguishes_own_foreign_and_unknown_ids() {
        use Kinship::{Continued, Foreign, Unknown};
        let mut lives = lived(5);
        let told = |lives: &Lives, numbers: [u64; 5]| numbers.map(|n| lives.kinship(life(n)));
        assert_eq!(lives.kinship(Life(0)), Continued);
        assert_eq!(
            told(&lives, [1, 5, 6, 8, 9]),
            [Continued, Continued, Unknown, Unknown, Unknown]
        );
        assert_eq!(
            lives.kinship(Life(5 << 32 | 8)),
            Unknown,
            "the ID belongs to another history"
        );

        lives.begin(7, &[life(8)]);
        assert_eq!(
            told(&lives, [5, 6, 8, 9, 10]),
            [Continued, Unknown, Unknown, Continued, Unknown]
        );
        lives.disown(life(8));
        assert_eq!(
            told(&lives, [5, 6, 8, 9, 10]),
            [Continued, Foreign, Foreign, Continued, Unknown]
        );
        assert_eq!(lives.last(), life(9));
    }

    #[test]
    fn a_revert_of_a_store_without_open_ids_stays_detectable_until_it_is_recorded() {
        let mut lives = Lives::default();
        lives.begin(7, &[life(9)]);
        assert_eq!(lives.kinship(life(9)), Kinship::Unknown);
        lives.disown(life(9));
        assert_eq!(lives.kinship(life(9)), Kinship::Foreign);
    }

    #[test]
    fn an_open_id_older_than_a_full_list_is_accepted() {
        let lives = lived(300);
        assert_eq!(lives.kinship(life(1)), Kinship::Continued);
    }

    #[test]
    fn the_newer_valid_copy_is_used_and_a_flipped_bit_is_detected() {
        let mut lives = lived(300);
        let old = lives.encode([3; 16]);
        lives.begin(7, &[]);
        let new = lives.encode([3; 16]);
        let choose = |a: &[u8], b: &[u8]| Lives::choose(&[a.to_vec(), b.to_vec()], [3; 16]);
        assert_eq!(choose(&old, &new), lives);
        assert_eq!(choose(&new, &old), lives);
        for at in (0..4096).step_by(31) {
            let mut torn = new.clone();
            torn[at] ^= 0x10;
            assert_eq!(
                choose(&old, &torn).last(),
                life(300),
                "corrupt byte {at} was not detected"
            );
        }
        assert_eq!(choose(&[], &[0; 4096]), Lives::default());
        assert_eq!(Lives::choose(&[old, new], [4; 16]), Lives::default());
    }
}
