//! Corrupts disks and payloads silently, at any time, on running and on stopped servers. Nothing is ever undone.
//!
//! Each simulated disk records which of its pages are corrupt or torn. `corruption/ledger.rs` relates that record to
//! the blocks of volumes, and the other modules derive from it what the code under test may do.

mod accepted_damage;
mod durable_checksums;
mod expected_reports;
mod guesses;
mod healing;
mod ledger;
mod metadata;
mod overwritten_guesses;
mod store_answers;
mod upgrade;

pub(crate) use self::accepted_damage::Guesses;
pub(crate) use self::ledger::{BlockCopy, DiskLedger};
pub(crate) use self::metadata::Area;

use self::store_answers::StoreAnswers;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::metad::{VOLUME, replicas_of};
use crate::sim::task::Task;
use crate::stamp::{self, HEAD};
use reactor::sim::{Prng, SECTOR_BYTES};
use std::collections::BTreeMap;
use ubs_verify::Content;

/// A salt that gives corruption a random stream of its own.
const CORRUPTION_SALT: u64 = 0x726f_7420_0000_0000;
/// One corruption of a block in this many hits all of its replicas.
const EVERYWHERE_ONE_IN: u64 = 24;

type Block = [u8; 4096];

pub(crate) struct Corruption {
    prng: Prng,
    /// Chooses the changes of durable checksums.
    settings_prng: Prng,
    /// The block of the main volume's head that was last corrupted on each server.
    newest: BTreeMap<usize, u64>,
    /// Every store has gained the protection of an upgrade during the run.
    is_upgrade_complete: bool,
    pub(crate) answers: StoreAnswers,
    /// When all faults last ended.
    pub(crate) ended_ns: u64,
}

impl Corruption {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            prng: Prng::new(seed ^ CORRUPTION_SALT),
            settings_prng: Prng::new(!seed ^ CORRUPTION_SALT),
            newest: BTreeMap::new(),
            is_upgrade_complete: false,
            answers: StoreAnswers::default(),
            ended_ns: 0,
        }
    }

    fn choose<T: Copy>(&mut self, among: &[T]) -> Option<T> {
        (!among.is_empty()).then(|| among[index(&mut self.prng, among.len())])
    }
}

impl Sim {
    /// Schedules the next corruption.
    pub(crate) fn schedule_corruption(&mut self) {
        if let Some(mean_ms) = self.plan.damage.every_ms {
            let mean_ns = mean_ms * 1_000_000;
            let pause = self.corruption.prng.within(mean_ns / 20, mean_ns * 2);
            self.schedule(pause, Task::Corrupt);
        }
    }

    pub(crate) fn on_corruption_due(&mut self) {
        if self.faults_ended {
            return;
        }
        if !self.may_damage() {
            self.follow_upgrade();
            return self.schedule_corruption();
        }
        self.bays()
            .into_iter()
            .for_each(|bay| self.note_metadata(bay));
        match self.corruption.prng.below(8) {
            0 if self.plan.header_digest && self.plan.data_digest => self.corrupt_a_payload(),
            0..=2 => {
                let bay = self.corruption.choose(&self.bays());
                self.corrupt_a_sector(bay.expect("there are disks"));
            }
            _ => _ = self.corrupt_a_block(),
        }
        self.schedule_corruption();
    }

    /// May corrupt a disk whose server has just stopped, so that no read or scrub finds the damage before the recovery.
    pub(crate) fn corrupt_stopped_disk(&mut self, bay: Bay) {
        let corrupts = self.plan.damage.every_ms.is_some() && !self.faults_ended;
        if corrupts && self.may_damage() && self.corruption.prng.chance(1, 3) {
            self.corrupt_a_sector(bay);
        }
    }

    fn corrupt_a_payload(&mut self) {
        let (a, b) = self.any_pair();
        let (from, to) = if self.corruption.prng.chance(1, 2) {
            (a, b)
        } else {
            (b, a)
        };
        self.log_fault(format_args!(
            "the next payload from node {from} to {to} is corrupted"
        ));
        for (from, to) in self.between(from, to) {
            self.world.corrupt_next_payload(from, to);
        }
    }

    /// Corrupts a written sector of any area of a disk, often one of the newest.
    fn corrupt_a_sector(&mut self, bay: Bay) {
        let area = self.corruption.choose(&Area::WEIGHTED).expect("not empty");
        let mut pages = self.newest_pages(bay, area);
        if self.corruption.prng.chance(1, 2) {
            pages.truncate(4);
        }
        let page = self.corruption.choose(&pages);
        if let Some(offset) = page.filter(|offset| !self.is_last_copy(bay, area, *offset)) {
            self.corrupt_page(bay, area, offset);
        }
    }

    /// Corrupts a block of any volume and generation, on one of its replicas or on all.
    fn corrupt_a_block(&mut self) -> Option<()> {
        let mut ids: Vec<_> = self.metad.state.volumes.keys().copied().collect();
        ids.resize(ids.len() * 2, VOLUME);
        let id = self.corruption.choose(&ids)?;
        let block = self.corruption.choose(&self.touched_blocks(id))?;
        let volume = &self.metad.state.volumes[&id];
        let mut generations: Vec<_> = volume.generations().snapshots.into_keys().collect();
        generations.resize(generations.len() * 2 + 1, HEAD);
        let generation = self.corruption.choose(&generations)?;
        let copies =
            replicas_of(volume, block).filter_map(|slice| self.copy_of(slice, block, generation));
        let mut copies: Vec<BlockCopy> = copies.collect();
        if self.corruption.prng.chance(1, EVERYWHERE_ONE_IN) {
            self.rare
                .add(Rare::CorruptEverywhere, (copies.len() > 1).into());
        } else {
            copies = vec![self.corruption.choose(&copies)?];
        }
        for copy in copies {
            self.log(format_args!(
                "the next fault hits block {block} of {generation} of {id}"
            ));
            self.rare
                .add(Rare::SnapshotCorrupted, (generation != HEAD).into());
            if (id, generation) == (VOLUME, HEAD) {
                self.corruption.newest.insert(copy.bay.server, block);
            }
            if !self.corruption.prng.chance(1, 4) || self.lose_last_write(copy).is_none() {
                self.corrupt_page(copy.bay, Area::Data, copy.offset_bytes);
            }
        }
        Some(())
    }

    /// Brings back the previous write of a block of the main volume. The block must be settled: before that, a disk
    /// that does this has ignored a flush, which is outside the fault model.
    fn lose_last_write(&mut self, copy: BlockCopy) -> Option<()> {
        let mut bytes = self.content(copy.bay, copy.offset_bytes);
        let Content::Stamped(current) = Content::of(&bytes) else {
            return None;
        };
        let values = self.write_log.of_block(copy.block).map(|write| write.value);
        let previous = values
            .filter(|value| (1..current.seq).contains(value))
            .max()?;
        stamp::fill(&mut bytes, copy.block, previous, current.generation);
        let is_intact = !self.history_of(copy).is_damaged;
        (is_intact && self.is_settled(copy)).then(|| {
            self.damage(
                copy.bay,
                Area::Data,
                copy.offset_bytes,
                &bytes,
                Rare::LostWrite,
            )
        })
    }

    /// Flips a bit of an intact page, overwrites one of its sectors, or replaces it with the data of another block.
    pub(crate) fn corrupt_page(&mut self, bay: Bay, area: Area, offset_bytes: u64) {
        self.note_metadata(bay);
        let is_protected = self.disk(bay).ledger.geometry.is_some();
        if !is_protected || self.medium(bay).history(offset_bytes).is_damaged {
            return;
        }
        let original = self.content(bay, offset_bytes);
        let mut bytes = original;
        let at = index(&mut self.corruption.prng, bytes.len());
        let mut how = Rare::SectorOverwritten;
        match self.corruption.prng.below(5) {
            0 => bytes[at / SECTOR_BYTES * SECTOR_BYTES..][..SECTOR_BYTES].fill(0xff),
            1 => bytes[..SECTOR_BYTES].fill(0),
            2 => {
                bytes = self.another_block(bay, &original).unwrap_or(original);
                how = Rare::MisdirectedWrite;
            }
            _ => {}
        }
        if bytes == original {
            bytes[at] ^= 1 << self.corruption.prng.below(8);
            how = Rare::BitFlip;
        }
        self.damage(bay, area, offset_bytes, &bytes, how);
    }

    /// Overwrites the whole page that has the checksum of a copy, unless that page is already damaged.
    pub(crate) fn destroy_checksum(&mut self, copy: BlockCopy) {
        let geometry = self.disk(copy.bay).ledger.geometry.as_ref();
        let offset_bytes = copy.checksum_offset(geometry.expect("the store has checksums"));
        if !self.medium(copy.bay).history(offset_bytes).is_damaged {
            let how = Rare::SectorOverwritten;
            self.damage(copy.bay, Area::Checksums, offset_bytes, &[0xff; 4096], how);
        }
    }

    /// Returns data from the same disk that belongs to another address.
    fn another_block(&mut self, bay: Bay, original: &Block) -> Option<Block> {
        let offset_bytes = self
            .corruption
            .choose(&self.newest_pages(bay, Area::Data))?;
        let other = self.content(bay, offset_bytes);
        match (Content::of(&other), Content::of(original)) {
            (Content::Stamped(theirs), Content::Stamped(ours)) => {
                (theirs.lba != ours.lba).then_some(other)
            }
            (Content::Stamped(_), Content::Foreign) => Some(other),
            (_, _) => None,
        }
    }

    fn damage(&mut self, bay: Bay, area: Area, offset_bytes: u64, bytes: &Block, how: Rare) {
        self.log_fault(format_args!(
            "server {bay}: {area:?} at {offset_bytes}: {}",
            how.name()
        ));
        self.rare.note(how);
        self.rare.note(area.rare_path());
        self.rare.add(
            Rare::CorruptedAfterUpgrade,
            self.corruption.is_upgrade_complete.into(),
        );
        let is_stopped = !self.servers[bay.server].is_up();
        self.rare.add(Rare::StoppedDiskCorrupted, is_stopped.into());
        self.disk_mut(bay).ledger.was_corrupted = true;
        self.note_corrupted(bay, offset_bytes);
        self.medium_mut(bay).damage(offset_bytes, bytes);
    }

    fn content(&self, bay: Bay, offset_bytes: u64) -> Block {
        let mut content = [0; 4096];
        self.medium(bay).peek(offset_bytes, &mut content);
        content
    }
}
