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

use crate::disks::Bay;
use crate::metad::{VOLUME, replicas_of};
use crate::plan::index;
use crate::rare::Rare;
use crate::sim::{Party, Sim, Task};
use crate::workload::Kind;
use reactor::sim::{FaultKind, Prng};
use shardmap::units::{BLOCK_BYTES, Generation, Lba, Nsid, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use storaged_core::heal::{Replica, Replicas};
use storaged_shell::Order;
use store::core::format::geometry::{JOURNAL_OFFSET, SUPERBLOCK_OFFSETS};
use store::core::format::superblock::{SUPERBLOCK_BYTES, Superblock};
use store::core::format::tracts::table_offset;
use store::hash::block_checksum;
use ubs_verify::Content;

/// A salt that gives corruption a random stream of its own.
const ROT_SEED: u64 = 0x726f_7420_0000_0000;
/// The seeds, modulo 16, that have corruption. None of them were recorded or known seeds.
const ROT_SEEDS: [u64; 3] = [7, 12, 15];
/// The maximum number of corrupt blocks at a time. They are all on one disk.
const SPOILED_MAX: usize = 6;
/// The virtual seconds within which all corruption must be healed: storaged's longest backoff after a failed repair,
/// plus a scrub pass and the time left to hosts.
const HEALED_S: u64 = 400;
/// The maximum number of disk blocks whose contents are remembered. `LOOKS` volume blocks are sampled in each step.
const SEEN_MAX: usize = 512;
const LOOKS: usize = 16;

type Block = Box<[u8; 4096]>;

struct Spoiled {
    spot: Spot,
    offset_bytes: u64,
    whole: Block,
    rotten: Block,
}

/// One replica of a block, as a candidate for corruption.
#[derive(Clone, Copy)]
struct Spot {
    bay: Bay,
    store: StoreId,
    nsid: Nsid,
    block: u64,
    generation: Generation,
}

/// The current and the previous observed contents of a disk block.
struct Seen {
    now: Block,
    before: Option<Block>,
}

pub(crate) struct Rotting {
    prng: Prng,
    every_ms: Option<u64>,
    spoiled: Vec<Spoiled>,
    /// The observed contents, by disk and offset in bytes.
    seen: BTreeMap<(Bay, u64), Seen>,
}

impl Rotting {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut prng = Prng::new(seed ^ ROT_SEED);
        let pause = [300, 1_000, 4_000][index(&mut prng, 3)];
        Self {
            prng,
            every_ms: ROT_SEEDS.contains(&(seed % 16)).then_some(pause),
            spoiled: Vec::new(),
            seen: BTreeMap::new(),
        }
    }

    /// Records the contents of a disk block. Returns its previous contents if they were an older write of the same
    /// volume block.
    fn look(&mut self, place: (Bay, u64), content: &Block) -> Option<Block> {
        if self.seen.len() >= SEEN_MAX {
            self.seen.clear();
        }
        let seen = self.seen.entry(place);
        let seen = seen.or_insert_with(|| Seen {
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

    pub(crate) const fn is_on(&self) -> bool {
        self.every_ms.is_some()
    }
}

impl Sim {
    /// Schedules the next possible corruption.
    pub(crate) fn rot_later(&mut self) {
        if let Some(mean_ms) = self.rotting.every_ms {
            let mean_ns = mean_ms * 1_000_000;
            let pause = self.rotting.prng.within(mean_ns / 20, mean_ns * 2);
            self.schedule(pause, Task::Rot);
        }
    }

    pub(crate) fn on_rot(&mut self) {
        if self.calm {
            return;
        }
        self.forget_healed();
        self.look_around();
        for _ in 0..4 {
            if let Some(spot) = self.draw_spot()
                && self.spoil(spot)
            {
                break;
            }
        }
        self.rot_later();
    }

    /// Samples the contents of some disk blocks, so that a later write to them can be turned into a misdirected one.
    fn look_around(&mut self) {
        let touched = self.oracle.touched();
        for _ in 0..LOOKS.min(touched.len()) {
            let block = touched[index(&mut self.rotting.prng, touched.len())];
            for spot in self.spots_of(block, Generation(0)) {
                if let Some((offset_bytes, content)) = self.whole_block(spot) {
                    self.rotting.look((spot.bay, offset_bytes), &content);
                }
            }
        }
    }

    /// Returns the location of each replica of a block.
    fn spots_of(&self, block: u64, generation: Generation) -> Vec<Spot> {
        let replicas = replicas_of(self.recorded(), block);
        let spot = |(store, nsid)| Spot {
            bay: self.bay_of(store),
            store,
            nsid,
            block,
            generation,
        };
        replicas.map(spot).collect()
    }

    /// Picks a replica of a block that may be corrupted now, because another in-sync replica has the same data durably.
    /// Further replicas may be out of sync and have older data.
    fn draw_spot(&mut self) -> Option<Spot> {
        let volume = self.recorded().clone();
        let touched = self.oracle.touched();
        let unsure = !volume.verified || self.membership_is_asked_for() || self.has_dead_disks();
        if unsure || touched.is_empty() || self.losses.is_some() {
            return None;
        }
        let snapshots: Vec<_> = volume.generations().complete().collect();
        let prng = &mut self.rotting.prng;
        let block = touched[index(prng, touched.len())];
        let generation = match snapshots.len() {
            0 => Generation(0),
            n if prng.chance(1, 2) => snapshots[index(prng, n)],
            _ => Generation(0),
        };
        let mut members = self.spots_of(block, generation);
        members.retain(|s| volume.isr.contains(&s.store) && !volume.leaving.contains(&s.store));
        let whole = |s: &Spot| self.slice_facts(s.store, s.nsid) == Some(false);
        if members.len() < 2 || !members.iter().all(whole) {
            return None;
        }
        let ours = members[index(&mut self.rotting.prng, members.len())];
        let value = |s: &Spot| self.peek(s.store, s.nsid, block, generation).ok();
        let shown = value(&ours)?;
        let same = members.iter().all(|s| value(s) == Some(shown));
        // A complete snapshot is durable everywhere. A block of the head is durable if it is unmarked or was flushed.
        let marked = |s: &Spot| self.with_store(s.store, |it| it.is_marked(s.nsid, Lba(block)));
        let durable = generation.0 > 0
            || members.iter().all(|s| marked(s) == Some(false))
            || self.oracle.is_durable(block, shown);
        (same && durable).then_some(ours)
    }

    /// Returns whether this block may be corrupted too. Only one disk at a time has corruption.
    fn may_spoil(&self, spot: Spot, offset_bytes: u64) -> bool {
        let disk = self.medium(spot.bay);
        let mut spoiled = self.rotting.spoiled.iter();
        !disk.is_to_fail(FaultKind::Read)
            && self.rotting.spoiled.len() < SPOILED_MAX
            && spoiled.all(|s| s.spot.bay == spot.bay && s.offset_bytes != offset_bytes)
    }

    fn spoil(&mut self, spot: Spot) -> bool {
        let Some((offset_bytes, whole)) = self.whole_block(spot) else {
            return false;
        };
        let before = self.rotting.look((spot.bay, offset_bytes), &whole);
        if !self.may_spoil(spot, offset_bytes) {
            return false;
        }
        match before {
            Some(before)
                if self.rotting.prng.chance(1, 2) && !self.may_be_rolled_back(spot, &before) =>
            {
                self.put_rotten(spot, offset_bytes, &whole, before, Rare::SpoiledByOld);
                self.go_astray(spot.bay, &whole);
            }
            _ if self.rotting.prng.chance(1, 3)
                && let Some(another) = self.another_block(spot, &whole) =>
            {
                let how = Rare::SpoiledByAnother;
                self.put_rotten(spot, offset_bytes, &whole, another, how);
            }
            _ => {
                let mut rotten = whole.clone();
                rotten[index(&mut self.rotting.prng, 4096)] ^= 1 << self.rotting.prng.below(8);
                self.put_rotten(spot, offset_bytes, &whole, rotten, Rare::SpoiledBit);
            }
        }
        true
    }

    /// Returns whether a snapshot has these contents for the block, so that a rollback could legitimately write them.
    fn may_be_rolled_back(&self, spot: Spot, content: &Block) -> bool {
        let snapshots: Vec<_> = self.recorded().generations().complete().collect();
        let replicas = snapshots.iter().flat_map(|g| self.spots_of(spot.block, *g));
        let place = |s: &Spot| {
            let place = self.with_store(s.store, |it| {
                it.place_of(s.nsid, Lba(s.block), s.generation)
            });
            place?.ok()?
        };
        let mut places = replicas.filter_map(|s| Some((s.bay, place(&s)?)));
        places.any(|(bay, offset_bytes)| self.content(bay, offset_bytes) == *content)
    }

    /// Returns the contents of another block on the same disk, as if a write of it had been misdirected and then
    /// repeated.
    fn another_block(&mut self, spot: Spot, whole: &Block) -> Option<Block> {
        let touched = self.oracle.touched();
        let another = Spot {
            block: touched[index(&mut self.rotting.prng, touched.len())],
            generation: Generation(0),
            ..spot
        };
        let (_, content) = self.whole_block(another)?;
        // Zeroes could legitimately appear there, once the disk block is reused for another block.
        let zeroes = content.iter().all(|byte| *byte == 0);
        (!zeroes && content != *whole).then_some(content)
    }

    /// Completes a misdirected write by putting its data into another block of the same disk, if one may be corrupted.
    fn go_astray(&mut self, bay: Bay, content: &Block) {
        for _ in 0..8 {
            if let Some(spot) = self.draw_spot().filter(|spot| spot.bay == bay)
                && let Some((offset_bytes, whole)) = self.whole_block(spot)
                && whole != *content
                && self.may_spoil(spot, offset_bytes)
                && !self.may_be_rolled_back(spot, content)
            {
                let content = content.clone();
                return self.put_rotten(
                    spot,
                    offset_bytes,
                    &whole,
                    content,
                    Rare::SpoiledByAnother,
                );
            }
        }
    }

    fn put_rotten(
        &mut self,
        spot: Spot,
        offset_bytes: u64,
        whole: &Block,
        rotten: Block,
        how: Rare,
    ) {
        let Spot {
            bay,
            block,
            generation,
            ..
        } = spot;
        self.trouble(format_args!(
            "server {bay}: its disk corrupts block {block} of {generation}: {}",
            how.name()
        ));
        self.rare.note(Rare::Spoiled);
        self.rare.note(how);
        self.rare
            .add(Rare::SpoiledSnapshot, u64::from(generation.0 > 0));
        self.imprint(bay, offset_bytes, &rotten);
        self.rotting.spoiled.push(Spoiled {
            spot,
            offset_bytes,
            whole: whole.clone(),
            rotten,
        });
    }

    /// Returns the offset and contents of a block, provided that its store knows its checksum and the contents match.
    fn whole_block(&self, spot: Spot) -> Option<(u64, Block)> {
        let Spot {
            bay,
            store,
            nsid,
            block,
            generation,
        } = spot;
        let place = self.with_store(store, |it| {
            let known = it.known_checksum(nsid, Lba(block), generation)?;
            let offset = it.place_of(nsid, Lba(block), generation).ok()??;
            Some((known, offset))
        });
        let (known, offset_bytes) = place??;
        let content = self.content(bay, offset_bytes);
        (block_checksum(&content[..]) == known).then_some((offset_bytes, content))
    }

    fn content(&self, bay: Bay, offset_bytes: u64) -> Block {
        let mut content = Box::new([0; 4096]);
        self.medium(bay).peek(offset_bytes, &mut content[..]);
        content
    }

    fn imprint(&mut self, bay: Bay, offset_bytes: u64, content: &Block) {
        self.medium_mut(bay).imprint(offset_bytes, &content[..]);
    }

    fn is_spoiled(&self, spoiled: &Spoiled) -> bool {
        self.content(spoiled.spot.bay, spoiled.offset_bytes) == spoiled.rotten
    }

    /// Returns whether a power cut could bring the corruption back, because the data that replaced it is only in the
    /// disk's cache.
    fn may_come_back(&self, spoiled: &Spoiled) -> bool {
        let mut durable = [0; 4096];
        let disk = self.medium(spoiled.spot.bay);
        disk.peek_durable(spoiled.offset_bytes, &mut durable);
        durable == *spoiled.rotten
    }

    /// Returns whether a write over the corrupt block, perhaps its repair, has failed.
    fn is_torn(&self, spoiled: &Spoiled) -> bool {
        self.medium(spoiled.spot.bay).is_torn(spoiled.offset_bytes)
    }

    /// Returns whether any generation still refers to the corrupt block. None does once the slice is removed. While the
    /// store is closed, the answer is assumed to be yes.
    fn is_shown(&self, spoiled: &Spoiled) -> bool {
        let Spot {
            store, nsid, block, ..
        } = spoiled.spot;
        let shown = self.with_store(store, |it| {
            let generations = it.generations(nsid)?;
            let mut all = generations.snapshots.keys().chain([&generations.head]);
            let place = |g: &Generation| it.place_of(nsid, Lba(block), *g).ok().flatten();
            Some(all.any(|g| place(g) == Some(spoiled.offset_bytes)))
        });
        shown.is_none_or(|slice| slice == Some(true))
    }

    /// Forgets the corrupt blocks that were healed or overwritten. Restores those that are no longer referenced, in
    /// case a crash makes them visible again.
    fn forget_healed(&mut self) {
        for spoiled in std::mem::take(&mut self.rotting.spoiled) {
            if !self.is_spoiled(&spoiled) {
                if self.may_come_back(&spoiled) || self.is_torn(&spoiled) {
                    self.rotting.spoiled.push(spoiled);
                }
            } else if self.is_shown(&spoiled) {
                self.rotting.spoiled.push(spoiled);
            } else {
                self.imprint(spoiled.spot.bay, spoiled.offset_bytes, &spoiled.whole);
            }
        }
    }

    /// Replaces injected corruption in `bytes` with the original data, for checks that read the disk directly.
    pub(crate) fn see_through(&self, bay: Bay, offset_bytes: u64, bytes: &mut [u8; 4096]) {
        let here = |s: &&Spoiled| s.spot.bay == bay && s.offset_bytes == offset_bytes;
        let spoiled = self.rotting.spoiled.iter().find(here);
        if let Some(spoiled) = spoiled.filter(|s| *s.rotten == *bytes) {
            bytes.copy_from_slice(&spoiled.whole[..]);
        }
    }

    /// Undoes the corruption on a disk, for example because its server dies. `power` says that the power is cut.
    pub(crate) fn unspoil(&mut self, bay: Bay, power: bool) {
        self.forget_healed();
        for spoiled in std::mem::take(&mut self.rotting.spoiled) {
            // A power cut may drop an overwrite that is still in the cache, so the block is restored in any case.
            let here = spoiled.spot.bay == bay;
            if here && (power || self.is_spoiled(&spoiled)) {
                self.imprint(bay, spoiled.offset_bytes, &spoiled.whole);
            } else {
                self.rotting.spoiled.push(spoiled);
            }
        }
    }

    /// Undoes the torn writes that a dying server's store has not recorded as failed yet. No client was told of their
    /// failure, so they count as in flight, and such writes are atomic.
    pub(crate) fn untear(&mut self, bay: Bay) {
        let mut disk = self.medium_mut(bay);
        // A failed superblock write is undone too, so the failures that it lists do not count as recorded.
        disk.untear(|offset_bytes| offset_bytes >= JOURNAL_OFFSET);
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
        disk.untear(|offset_bytes| {
            let Some((sb, _)) = &chosen else { return false };
            sb.failed.iter().any(|(extent, blocks)| {
                let first = sb.geometry.extent_offset(*extent);
                let mut blocks = (0..16).filter(|block| blocks >> block & 1 == 1);
                blocks.any(|block| first + block * 4096 == offset_bytes)
            })
        });
    }

    /// Undoes corruption whose only good copy may be on a store that is leaving.
    pub(crate) fn unspoil_last_copies(&mut self) {
        let volume = self.recorded().clone();
        let stays = |store: &StoreId| volume.isr.contains(store) && !volume.leaving.contains(store);
        let spoiled = self.rotting.spoiled.iter();
        let lonely = spoiled.filter(|spoiled| {
            let stores = replicas_of(&volume, spoiled.spot.block).map(|(store, _)| store);
            stores.filter(stays).count() < 2
        });
        let bays: BTreeSet<Bay> = lonely.map(|spoiled| spoiled.spot.bay).collect();
        bays.into_iter().for_each(|bay| self.unspoil(bay, false));
    }

    /// Undoes the corruption on all disks.
    pub(crate) fn unspoil_all(&mut self) {
        let bays = self.bays().into_iter();
        bays.for_each(|bay| self.unspoil(bay, false));
    }

    /// Handles a storaged's lookup of replicas for healing. Sometimes a host overwrites the block at just that moment.
    pub(crate) fn on_find_replicas(&mut self, server: usize) {
        let prng = &mut self.rotting.prng;
        let answer_ns = prng.within(200_000, 5_000_000);
        let race_ns = answer_ns + prng.within(0, 3_000_000);
        let races = prng.chance(2, 3);
        let party = Party::Server(server);
        let life = self.life_of(party);
        self.schedule(answer_ns, Task::Replicas(party, life));
        if races {
            let head = |s: &&Spoiled| s.spot.bay.server == server && s.spot.generation.0 == 0;
            let blocks = self
                .rotting
                .spoiled
                .iter()
                .filter(head)
                .map(|s| s.spot.block);
            for block in blocks.collect::<Vec<_>>() {
                self.schedule(race_ns, Task::WriteOver(block));
            }
        }
    }

    pub(crate) fn write_over(&mut self, block: u64) {
        let Some(host) = self.the_client().filter(|_| !self.calm) else {
            return;
        };
        let era = self.oracle.era();
        let kind = Kind::Write { fua: false };
        if self.start(host, era, kind, (block, block + 1)) {
            self.rare.note(Rare::HealRaced);
        }
    }

    /// Answers a storaged's lookup of replicas, as metad would.
    pub(crate) fn tell_replicas(&mut self, server: usize) {
        let silent = !self.metad.up || self.metad.cut.contains(&Party::Server(server));
        let volume = self.recorded();
        let slices = volume.parts().map(|(position, store, nsid)| {
            let state = &self.metad.state;
            let store = state
                .store(store)
                .expect("the store has a slice of the volume");
            let server = &state.servers[&store.server];
            Replica {
                nsid,
                position,
                shape: volume
                    .map
                    .shape
                    .of_layer(volume.map.place_of(position).layer),
                address: store.address.unwrap_or(server.address),
                subsystem_nqn: server.subsystem_nqn.clone(),
            }
        });
        let replicas = Replicas {
            shape: volume.map.shape,
            slices: slices.collect(),
        };
        let answer = (!silent).then_some(replicas);
        self.order(server, Order::Replicas(VOLUME, answer));
    }

    /// Checks that all corruption is eventually found and healed.
    pub(crate) fn prove_nothing_is_spoiled(&mut self) {
        if self.rotting.spoiled.is_empty() {
            return;
        }
        self.must(HEALED_S, "the corrupt blocks are healed", |s| {
            let mut all = s.rotting.spoiled.iter();
            !all.any(|spoiled| s.is_spoiled(spoiled) && s.is_shown(spoiled))
        });
        self.forget_healed();
        let spots: Vec<Spot> = self.rotting.spoiled.iter().map(|s| s.spot).collect();
        for spot in spots {
            for replica in self.spots_of(spot.block, spot.generation) {
                let held = self.peek(replica.store, replica.nsid, spot.block, spot.generation);
                self.say(format_args!(
                    "block {} of {} is corrupt on {}; {} has {held:?}",
                    spot.block, spot.generation, spot.store, replica.store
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
            self.rare.add(Rare::HealRefused, counters.other_content);
        }
    }
}
