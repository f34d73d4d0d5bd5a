//! Simulates silent data corruption: bit flips and misdirected writes. A misdirected write leaves old data in its
//! intended block and overwrites another one. Stores must detect the corruption, never serve it, and heal it from
//! another replica.
//!
//! Other replicas may be out of sync and hold older data, which healing would bring back if it did not verify the
//! checksum.
//!
//! Only cases that the design covers are injected (ADR 0009, 0011):
//!
//! * Another replica always has a good, durable copy of the block. All corruption is therefore undone when a disk is
//!   lost.
//! * A store does not crash between a corruption and its detection, because after a crash the checksums of marked
//!   regions are unknown. A disk's corruption is therefore undone when its server dies.
//! * A disk that has read errors gets no corruption, because the unreadable blocks might be the checksums.
//! * A failed write leaves nothing torn if the server dies before its store has recorded the failure (ADR 0013).

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::metad::{VOLUME, replicas_of};
use crate::sim::task::{Party, Task};
use crate::sim::workload::Kind;
use reactor::sim::{FaultKind, Prng};
use shardmap::units::{BLOCK_BYTES, Generation, Lba, Nsid, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use storaged_core::heal::{Replica, Replicas};
use storaged_shell::ReactorRequest;
use store::core::format::geometry::{JOURNAL_OFFSET, SUPERBLOCK_OFFSETS};
use store::core::format::segments::table_offset;
use store::core::format::superblock::{SUPERBLOCK_BYTES, Superblock};
use store::hash::block_checksum;
use ubs_verify::Content;

/// A salt that gives corruption a random stream of its own.
const CORRUPTION_SALT: u64 = 0x726f_7420_0000_0000;
/// The seeds, modulo 16, that have corruption. None of them were recorded or known seeds.
const CORRUPTION_SEEDS: [u64; 3] = [7, 12, 15];
/// The maximum number of corrupt blocks at a time. They are all on one disk.
const CORRUPT_MAX: usize = 6;
/// The virtual seconds within which all corruption must be healed: storaged's longest backoff after a failed repair,
/// plus a scrub pass and the time left to hosts.
const HEALED_S: u64 = 400;
/// The maximum number of disk blocks whose contents are remembered. `SAMPLES` volume blocks are sampled in each step.
const SEEN_MAX: usize = 512;
const SAMPLES: usize = 16;

type Block = Box<[u8; 4096]>;

struct CorruptBlock {
    replica: BlockReplica,
    offset_bytes: u64,
    original: Block,
    corrupted: Block,
}

/// One replica of a block, as a candidate for corruption.
#[derive(Clone, Copy)]
struct BlockReplica {
    bay: Bay,
    store: ReplicaId,
    nsid: Nsid,
    block: u64,
    generation: Generation,
}

/// The current and the previous observed contents of a disk block.
struct Observed {
    now: Block,
    before: Option<Block>,
}

pub(crate) struct Corruption {
    prng: Prng,
    every_ms: Option<u64>,
    corrupt: Vec<CorruptBlock>,
    /// The observed contents, by disk and offset in bytes.
    seen: BTreeMap<(Bay, u64), Observed>,
}

impl Corruption {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut prng = Prng::new(seed ^ CORRUPTION_SALT);
        let pause = [300, 1_000, 4_000][index(&mut prng, 3)];
        Self {
            prng,
            every_ms: CORRUPTION_SEEDS.contains(&(seed % 16)).then_some(pause),
            corrupt: Vec::new(),
            seen: BTreeMap::new(),
        }
    }

    /// Records the contents of a disk block. Returns its previous contents if they were an older write of the same
    /// volume block.
    fn observe(&mut self, location: (Bay, u64), content: &Block) -> Option<Block> {
        if self.seen.len() >= SEEN_MAX {
            self.seen.clear();
        }
        let seen = self.seen.entry(location);
        let seen = seen.or_insert_with(|| Observed {
            now: content.clone(),
            before: None,
        });
        if seen.now != *content {
            seen.before = Some(std::mem::replace(&mut seen.now, content.clone()));
        }
        let lba_of = |block: &Block| match Content::of(&block[..]) {
            Content::Stamped(stamp) => Some(stamp.lba),
            Content::Zero | Content::Torn(_) | Content::Foreign => None,
        };
        let before = seen.before.clone();
        before.filter(|before| lba_of(before).is_some() && lba_of(before) == lba_of(content))
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        self.every_ms.is_some()
    }
}

impl Sim {
    /// Schedules the next possible corruption.
    pub(crate) fn schedule_corruption(&mut self) {
        if let Some(mean_ms) = self.corruption.every_ms {
            let mean_ns = mean_ms * 1_000_000;
            let pause = self.corruption.prng.within(mean_ns / 20, mean_ns * 2);
            self.schedule(pause, Task::Corrupt);
        }
    }

    pub(crate) fn on_corruption_due(&mut self) {
        if self.faults_ended {
            return;
        }
        self.forget_healed();
        self.sample_blocks();
        for _ in 0..4 {
            if let Some(replica) = self.draw_replica()
                && self.corrupt_block(replica)
            {
                break;
            }
        }
        self.schedule_corruption();
    }

    /// Samples the contents of some disk blocks, so that a later write to them can be turned into a misdirected one.
    fn sample_blocks(&mut self) {
        let touched = self.oracle.touched();
        for _ in 0..SAMPLES.min(touched.len()) {
            let block = touched[index(&mut self.corruption.prng, touched.len())];
            for replica in self.block_replicas(block, Generation(0)) {
                if let Some((offset_bytes, content)) = self.intact_block(replica) {
                    self.corruption
                        .observe((replica.bay, offset_bytes), &content);
                }
            }
        }
    }

    /// Returns the location of each replica of a block.
    fn block_replicas(&self, block: u64, generation: Generation) -> Vec<BlockReplica> {
        let replicas = replicas_of(self.main_volume(), block);
        let locate = |(store, nsid)| BlockReplica {
            bay: self.bay_of(store),
            store,
            nsid,
            block,
            generation,
        };
        replicas.map(locate).collect()
    }

    /// Picks a replica of a block that may be corrupted now, because another in-sync replica has the same data durably.
    /// Further replicas may be out of sync and have older data.
    fn draw_replica(&mut self) -> Option<BlockReplica> {
        let volume = self.main_volume().clone();
        let touched = self.oracle.touched();
        let uncertain =
            !volume.verified || self.membership_is_changing() || self.has_failed_disks();
        if uncertain || touched.is_empty() || self.losses.is_some() {
            return None;
        }
        let snapshots: Vec<_> = volume.generations().complete().collect();
        let prng = &mut self.corruption.prng;
        let block = touched[index(prng, touched.len())];
        let generation = match snapshots.len() {
            0 => Generation(0),
            n if prng.chance(1, 2) => snapshots[index(prng, n)],
            _ => Generation(0),
        };
        let mut members = self.block_replicas(block, generation);
        members.retain(|s| volume.isr.contains(&s.store) && !volume.leaving.contains(&s.store));
        let is_complete =
            |s: &BlockReplica| self.slice_is_incomplete(s.store, s.nsid) == Some(false);
        if members.len() < 2 || !members.iter().all(is_complete) {
            return None;
        }
        let ours = members[index(&mut self.corruption.prng, members.len())];
        let value = |s: &BlockReplica| self.peek(s.store, s.nsid, block, generation).ok();
        let shown = value(&ours)?;
        let same = members.iter().all(|s| value(s) == Some(shown));
        // A complete snapshot is durable everywhere. A block of the head is durable if it is unmarked or was flushed.
        let marked = |s: &BlockReplica| {
            self.with_store(s.store.real_id(), |it| it.is_marked(s.nsid, Lba(block)))
        };
        let durable = generation.0 > 0
            || members.iter().all(|s| marked(s) == Some(false))
            || self.oracle.is_durable(block, shown);
        (same && durable).then_some(ours)
    }

    /// Returns whether this block may be corrupted too. Only one disk at a time has corruption.
    fn may_corrupt(&self, replica: BlockReplica, offset_bytes: u64) -> bool {
        let disk = self.medium(replica.bay);
        let mut corrupt = self.corruption.corrupt.iter();
        !disk.has_pending_fault(FaultKind::Read)
            && self.corruption.corrupt.len() < CORRUPT_MAX
            && corrupt.all(|s| s.replica.bay == replica.bay && s.offset_bytes != offset_bytes)
    }

    fn corrupt_block(&mut self, replica: BlockReplica) -> bool {
        let Some((offset_bytes, original)) = self.intact_block(replica) else {
            return false;
        };
        let before = self
            .corruption
            .observe((replica.bay, offset_bytes), &original);
        if !self.may_corrupt(replica, offset_bytes) {
            return false;
        }
        match before {
            Some(before)
                if self.corruption.prng.chance(1, 2)
                    && !self.may_be_rolled_back(replica, &before) =>
            {
                self.write_corruption(replica, offset_bytes, &original, before, Rare::LostWrite);
                self.misdirect(replica.bay, &original);
            }
            _ if self.corruption.prng.chance(1, 3)
                && let Some(another) = self.another_block(replica, &original) =>
            {
                let how = Rare::MisdirectedWrite;
                self.write_corruption(replica, offset_bytes, &original, another, how);
            }
            _ => {
                let mut corrupted = original.clone();
                corrupted[index(&mut self.corruption.prng, 4096)] ^=
                    1 << self.corruption.prng.below(8);
                self.write_corruption(replica, offset_bytes, &original, corrupted, Rare::BitFlip);
            }
        }
        true
    }

    /// Returns whether a snapshot has these contents for the block, so that a rollback could legitimately write them.
    fn may_be_rolled_back(&self, replica: BlockReplica, content: &Block) -> bool {
        let snapshots: Vec<_> = self.main_volume().generations().complete().collect();
        let replicas = snapshots
            .iter()
            .flat_map(|g| self.block_replicas(replica.block, *g));
        let location = |s: &BlockReplica| {
            let location = self.with_store(s.store.real_id(), |it| {
                it.device_offset(s.nsid, Lba(s.block), s.generation)
            });
            location?.ok()?
        };
        let mut locations = replicas.filter_map(|s| Some((s.bay, location(&s)?)));
        locations.any(|(bay, offset_bytes)| self.content(bay, offset_bytes) == *content)
    }

    /// Returns the contents of another block on the same disk, as if a write of it had been misdirected and then
    /// repeated.
    fn another_block(&mut self, replica: BlockReplica, original: &Block) -> Option<Block> {
        let touched = self.oracle.touched();
        let another = BlockReplica {
            block: touched[index(&mut self.corruption.prng, touched.len())],
            generation: Generation(0),
            ..replica
        };
        let (_, content) = self.intact_block(another)?;
        // Zeroes could legitimately appear there, once the disk block is reused for another block.
        let zeroes = content.iter().all(|byte| *byte == 0);
        (!zeroes && content != *original).then_some(content)
    }

    /// Completes a misdirected write by putting its data into another block of the same disk, if one may be corrupted.
    fn misdirect(&mut self, bay: Bay, content: &Block) {
        for _ in 0..8 {
            if let Some(replica) = self.draw_replica().filter(|replica| replica.bay == bay)
                && let Some((offset_bytes, original)) = self.intact_block(replica)
                && original != *content
                && self.may_corrupt(replica, offset_bytes)
                && !self.may_be_rolled_back(replica, content)
            {
                let content = content.clone();
                return self.write_corruption(
                    replica,
                    offset_bytes,
                    &original,
                    content,
                    Rare::MisdirectedWrite,
                );
            }
        }
    }

    fn write_corruption(
        &mut self,
        replica: BlockReplica,
        offset_bytes: u64,
        original: &Block,
        corrupted: Block,
        how: Rare,
    ) {
        let BlockReplica {
            bay,
            block,
            generation,
            ..
        } = replica;
        self.log_fault(format_args!(
            "server {bay}: its disk corrupts block {block} of {generation}: {}",
            how.name()
        ));
        self.rare.note(Rare::Corrupted);
        self.rare.note(how);
        self.rare
            .add(Rare::SnapshotCorrupted, u64::from(generation.0 > 0));
        self.imprint(bay, offset_bytes, &corrupted);
        self.corruption.corrupt.push(CorruptBlock {
            replica,
            offset_bytes,
            original: original.clone(),
            corrupted,
        });
    }

    /// Returns the offset and contents of a block, provided that its store knows its checksum and the contents match.
    fn intact_block(&self, replica: BlockReplica) -> Option<(u64, Block)> {
        let BlockReplica {
            bay,
            store,
            nsid,
            block,
            generation,
        } = replica;
        let location = self.with_store(store.real_id(), |it| {
            let known = it.known_checksum(nsid, Lba(block), generation)?;
            let offset = it.device_offset(nsid, Lba(block), generation).ok()??;
            Some((known, offset))
        });
        let (known, offset_bytes) = location??;
        let content = self.content(bay, offset_bytes);
        (block_checksum(&content[..]) == known).then_some((offset_bytes, content))
    }

    fn content(&self, bay: Bay, offset_bytes: u64) -> Block {
        let mut content = Box::new([0; 4096]);
        self.medium(bay).peek(offset_bytes, &mut content[..]);
        content
    }

    fn imprint(&mut self, bay: Bay, offset_bytes: u64, content: &Block) {
        self.medium_mut(bay).preload(offset_bytes, &content[..]);
    }

    fn is_corrupt(&self, corrupt: &CorruptBlock) -> bool {
        self.content(corrupt.replica.bay, corrupt.offset_bytes) == corrupt.corrupted
    }

    /// Returns whether a power cut could bring the corruption back, because the data that replaced it is only in the
    /// disk's cache.
    fn may_reappear(&self, corrupt: &CorruptBlock) -> bool {
        let mut durable = [0; 4096];
        let disk = self.medium(corrupt.replica.bay);
        disk.peek_durable(corrupt.offset_bytes, &mut durable);
        durable == *corrupt.corrupted
    }

    /// Returns whether a write over the corrupt block, perhaps its repair, has failed.
    fn is_torn(&self, corrupt: &CorruptBlock) -> bool {
        self.medium(corrupt.replica.bay)
            .is_torn(corrupt.offset_bytes)
    }

    /// Returns whether any generation still refers to the corrupt block. None does once the slice is removed. While the
    /// store is closed, the answer is assumed to be yes.
    fn is_referenced(&self, corrupt: &CorruptBlock) -> bool {
        let BlockReplica {
            store, nsid, block, ..
        } = corrupt.replica;
        let shown = self.with_store(store.real_id(), |it| {
            let generations = it.generations(nsid)?;
            let mut all = generations.snapshots.keys().chain([&generations.head]);
            let location = |g: &Generation| it.device_offset(nsid, Lba(block), *g).ok().flatten();
            Some(all.any(|g| location(g) == Some(corrupt.offset_bytes)))
        });
        shown.is_none_or(|slice| slice == Some(true))
    }

    /// Forgets the corrupt blocks that were healed or overwritten. Restores those that are no longer referenced, in
    /// case a crash makes them visible again.
    fn forget_healed(&mut self) {
        for corrupt in std::mem::take(&mut self.corruption.corrupt) {
            if !self.is_corrupt(&corrupt) {
                if self.may_reappear(&corrupt) || self.is_torn(&corrupt) {
                    self.corruption.corrupt.push(corrupt);
                }
            } else if self.is_referenced(&corrupt) {
                self.corruption.corrupt.push(corrupt);
            } else {
                self.imprint(corrupt.replica.bay, corrupt.offset_bytes, &corrupt.original);
            }
        }
    }

    /// Replaces injected corruption in `bytes` with the original data, for checks that read the disk directly.
    pub(crate) fn hide_corruption(&self, bay: Bay, offset_bytes: u64, bytes: &mut [u8; 4096]) {
        let here = |s: &&CorruptBlock| s.replica.bay == bay && s.offset_bytes == offset_bytes;
        let corrupt = self.corruption.corrupt.iter().find(here);
        if let Some(corrupt) = corrupt.filter(|s| *s.corrupted == *bytes) {
            bytes.copy_from_slice(&corrupt.original[..]);
        }
    }

    /// Undoes the corruption on a disk, for example because its server dies. `power` says that the power is cut.
    pub(crate) fn undo_corruption(&mut self, bay: Bay, power: bool) {
        self.forget_healed();
        for corrupt in std::mem::take(&mut self.corruption.corrupt) {
            // A power cut may drop an overwrite that is still in the cache, so the block is restored in any case.
            let here = corrupt.replica.bay == bay;
            if here && (power || self.is_corrupt(&corrupt)) {
                self.imprint(bay, corrupt.offset_bytes, &corrupt.original);
            } else {
                self.corruption.corrupt.push(corrupt);
            }
        }
    }

    /// Undoes the torn writes that a dying server's store has not recorded as failed yet. No client was told of their
    /// failure, so they count as in flight, and such writes are atomic.
    pub(crate) fn undo_torn_writes(&mut self, bay: Bay) {
        let mut disk = self.medium_mut(bay);
        // A failed superblock write is undone too, so the failures that it lists do not count as recorded.
        disk.undo_torn_writes(|offset_bytes| offset_bytes >= JOURNAL_OFFSET);
        let copies = SUPERBLOCK_OFFSETS.map(|offset| {
            let mut bytes = vec![0; SUPERBLOCK_BYTES];
            disk.peek(offset, &mut bytes);
            bytes
        });
        let mut chosen = Superblock::choose(&copies[0], &copies[1]).ok();
        if let Some((sb, _)) = chosen.as_mut().filter(|(sb, _)| sb.growths > 0) {
            let mut table = vec![0; BLOCK_BYTES as usize];
            disk.peek(table_offset(sb.growths), &mut table);
            if sb.complete(&table).is_err() {
                return; // the store will fail to open, which is the clearer finding
            }
        }
        disk.undo_torn_writes(|offset_bytes| {
            let Some((sb, _)) = &chosen else { return false };
            sb.failed.iter().any(|(extent, blocks)| {
                let first = sb.geometry.extent_offset(*extent);
                let mut blocks = (0..16).filter(|block| blocks >> block & 1 == 1);
                blocks.any(|block| first + block * 4096 == offset_bytes)
            })
        });
    }

    /// Undoes corruption whose only good copy may be on a store that is leaving.
    pub(crate) fn undo_last_copy_corruption(&mut self) {
        let volume = self.main_volume().clone();
        let stays =
            |store: &ReplicaId| volume.isr.contains(store) && !volume.leaving.contains(store);
        let corrupt = self.corruption.corrupt.iter();
        let last_copies = corrupt.filter(|corrupt| {
            let stores = replicas_of(&volume, corrupt.replica.block).map(|(store, _)| store);
            stores.filter(stays).count() < 2
        });
        let bays: BTreeSet<Bay> = last_copies.map(|corrupt| corrupt.replica.bay).collect();
        bays.into_iter()
            .for_each(|bay| self.undo_corruption(bay, false));
    }

    /// Undoes the corruption on all disks.
    pub(crate) fn undo_all_corruption(&mut self) {
        let bays = self.bays().into_iter();
        bays.for_each(|bay| self.undo_corruption(bay, false));
    }

    /// Handles a storaged's lookup of replicas for healing. Sometimes a host overwrites the block at just that moment.
    pub(crate) fn on_find_replicas(&mut self, server: usize) {
        let prng = &mut self.corruption.prng;
        let answer_ns = prng.within(200_000, 5_000_000);
        let race_ns = answer_ns + prng.within(0, 3_000_000);
        let races = prng.chance(2, 3);
        let party = Party::Server(server);
        let boot_id = self.boot_id_of(party);
        self.schedule(answer_ns, Task::Replicas(party, boot_id));
        if races {
            let head =
                |s: &&CorruptBlock| s.replica.bay.server == server && s.replica.generation.0 == 0;
            let blocks = self
                .corruption
                .corrupt
                .iter()
                .filter(head)
                .map(|s| s.replica.block);
            for block in blocks.collect::<Vec<_>>() {
                self.schedule(race_ns, Task::Overwrite(block));
            }
        }
    }

    pub(crate) fn overwrite(&mut self, block: u64) {
        let Some(host) = self.current_client().filter(|_| !self.faults_ended) else {
            return;
        };
        let era = self.oracle.era();
        let kind = Kind::Write { fua: false };
        if self.start_io(host, era, kind, (block, block + 1)) {
            self.rare.note(Rare::HealRaced);
        }
    }

    /// Answers a storaged's lookup of replicas, as metad would.
    pub(crate) fn answer_replica_lookup(&mut self, server: usize) {
        let is_unreachable =
            !self.metad.up || self.metad.unreachable_from.contains(&Party::Server(server));
        let volume = self.main_volume();
        let slices = volume.slices_by_slot().map(|(position, store, nsid)| {
            let state = &self.metad.state;
            let store = state
                .store(store.real_id())
                .expect("the store has a slice of the volume");
            let server = &state.servers[&store.server];
            Replica {
                nsid,
                position,
                shape: volume
                    .map
                    .shape
                    .of_replica_set(volume.map.group_of_slot(position).replica_set),
                s3: volume.map.group_of_slot(position).replica_set.is_s3(),
                address: store.address.unwrap_or(server.address),
                subsystem_nqn: server.subsystem_nqn.clone(),
            }
        });
        let replicas = Replicas {
            shape: volume.map.shape,
            slices: slices.collect(),
        };
        let answer = (!is_unreachable).then_some(replicas);
        self.send_to_reactors(server, ReactorRequest::Replicas(VOLUME, answer));
    }

    /// Checks that all corruption is eventually found and healed.
    pub(crate) fn check_corruption_is_healed(&mut self) {
        if self.corruption.corrupt.is_empty() {
            return;
        }
        self.wait_for(HEALED_S, "the corrupt blocks are healed", |s| {
            let mut all = s.corruption.corrupt.iter();
            !all.any(|corrupt| s.is_corrupt(corrupt) && s.is_referenced(corrupt))
        });
        self.forget_healed();
        let targets: Vec<BlockReplica> =
            self.corruption.corrupt.iter().map(|s| s.replica).collect();
        for target in targets {
            for replica in self.block_replicas(target.block, target.generation) {
                let held = self.peek(replica.store, replica.nsid, target.block, target.generation);
                self.log(format_args!(
                    "block {} of {} is corrupt on {}; {} has {held:?}",
                    target.block, target.generation, target.store, replica.store
                ));
            }
        }
    }

    /// Adds the healing counters of a storaged's current process to the rare paths.
    pub(crate) fn note_healing(&mut self, server: usize) {
        let apps = self.servers[server].apps();
        let counters = apps.filter_map(|app| Some(app.borrow().healing()?.counters()));
        for counters in counters {
            self.rare.add(Rare::Healed, counters.healed);
            self.rare
                .add(Rare::HealRefused, counters.checksum_mismatches);
        }
    }
}
