//! Disks that spoil blocks and say nothing: a bit turns over, or a write has gone astray, so that one place
//! keeps what it had before and another one gets what was not meant for it. Stores must find it, must not serve
//! it, and must heal it from another replica.
//!
//! Other replicas may be out meanwhile, and have something older: whoever heals from them without comparing
//! brings that back.
//!
//! What is not promised does not happen (ADR 0009, 0011): there is always another replica of the block that
//! is good and has it durably, and a store does not crash between a block's spoiling and its being found,
//! because after a crash nobody knows the checksums of marked regions. So a disk whose server dies turns out
//! not to have spoiled anything, and so do all when another one's medium is lost. Nor does a disk spoil
//! blocks that also fails to read: it may be their checksums that it does not give. Nor does a write that
//! fails leave anything torn if the server dies before its store has noted that (ADR 0013).

use crate::disks::Bay;
use crate::metad::{VOLUME, replicas_of};
use crate::plan::index;
use crate::rare::Rare;
use crate::sim::{Party, Sim, Task};
use crate::workload::Kind;
use reactor::sim::{FaultKind, Prng};
use shardmap::units::{BLOCK_BYTES, Generation, Lba, Nsid, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use storaged::{Order, Replica, Replicas};
use store::core::format::geometry::{JOURNAL_OFFSET, SUPERBLOCK_OFFSETS};
use store::core::format::superblock::{SUPERBLOCK_BYTES, Superblock};
use store::core::format::tracts::table_offset;
use store::hash::block_checksum;
use ubs_verify::Content;

/// Makes the chance of what rots another one than the world's.
const ROT_SEED: u64 = 0x726f_7420_0000_0000;
/// Seeds in which disks rot, modulo 16: those of which nothing is recorded or known.
const ROT_SEEDS: [u64; 3] = [7, 12, 15];
/// Blocks that are spoiled at a time, at most; all on one disk.
const SPOILED_MAX: usize = 6;
/// Virtual seconds after which nothing is spoiled any more: the longest pause of a storaged that could
/// not heal a block, a pass of the scrub and what is left to hosts.
const HEALED_S: u64 = 400;
/// Places of which it is remembered what they held, at most, and how many are looked at each time.
const SEEN_MAX: usize = 512;
const LOOKS: usize = 16;

type Block = Box<[u8; 4096]>;

struct Spoiled {
    spot: Spot,
    offset_bytes: u64,
    whole: Block,
    rotten: Block,
}

/// Where a block is, that may be spoiled.
#[derive(Clone, Copy)]
struct Spot {
    bay: Bay,
    store: StoreId,
    nsid: Nsid,
    block: u64,
    generation: Generation,
}

/// What a place was seen to hold.
struct Seen {
    now: Block,
    before: Option<Block>,
}

pub(crate) struct Rotting {
    prng: Prng,
    every_ms: Option<u64>,
    spoiled: Vec<Spoiled>,
    /// By disk and offset in bytes.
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

    /// Notes what a place holds. Returns what it held before that, if it was an older write of the same block.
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
    /// Decides when a disk may spoil something next.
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

    /// Remembers what some places hold, so that what is written there later can turn out to have gone astray.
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

    /// Where each replica of a block is.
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

    /// A block of a replica that may be spoiled now: another one in sync has the same, durably. Others may be
    /// out, and have something older.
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
        // A complete snapshot is durable everywhere; of the head, what is not marked or a flush has covered.
        let marked = |s: &Spot| self.with_store(s.store, |it| it.is_marked(s.nsid, Lba(block)));
        let durable = generation.0 > 0
            || members.iter().all(|s| marked(s) == Some(false))
            || self.oracle.is_durable(block, shown);
        (same && durable).then_some(ours)
    }

    /// Whether a disk may spoil one more block, this one: one disk at a time does.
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

    /// Whether a snapshot has this of the block: a rollback to it may put it there honestly.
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

    /// What that disk has of some other block, which was written again since it went astray.
    fn another_block(&mut self, spot: Spot, whole: &Block) -> Option<Block> {
        let touched = self.oracle.touched();
        let another = Spot {
            block: touched[index(&mut self.rotting.prng, touched.len())],
            generation: Generation(0),
            ..spot
        };
        let (_, content) = self.whole_block(another)?;
        // Zeroes may come to lie there honestly, when the place is another block's.
        let zeroes = content.iter().all(|byte| *byte == 0);
        (!zeroes && content != *whole).then_some(content)
    }

    /// What one place has lost has landed in another one of that disk, if there is one that may be spoiled.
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
            "server {bay}: its disk spoils block {block} of {generation}: {}",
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

    /// Place and content of a block whose store knows its checksum, if that is right.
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

    /// Whether it comes back with a power cut: what was written over it is in the disk's cache.
    fn may_come_back(&self, spoiled: &Spoiled) -> bool {
        let mut durable = [0; 4096];
        let disk = self.medium(spoiled.spot.bay);
        disk.peek_durable(spoiled.offset_bytes, &mut durable);
        durable == *spoiled.rotten
    }

    /// Whether a write over it, perhaps to heal it, has failed.
    fn is_torn(&self, spoiled: &Spoiled) -> bool {
        self.medium(spoiled.spot.bay).is_torn(spoiled.offset_bytes)
    }

    /// Whether any generation shows it: none does once the slice is removed. Who knows, while the store is not open.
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

    /// What is healed or written over is forgotten. What nobody sees any more comes back whole, should a
    /// crash bring it back.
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

    /// Puts what was there before in the place of what a disk has spoiled: for looks behind a store's back.
    pub(crate) fn see_through(&self, bay: Bay, offset_bytes: u64, bytes: &mut [u8; 4096]) {
        let here = |s: &&Spoiled| s.spot.bay == bay && s.offset_bytes == offset_bytes;
        let spoiled = self.rotting.spoiled.iter().find(here);
        if let Some(spoiled) = spoiled.filter(|s| *s.rotten == *bytes) {
            bytes.copy_from_slice(&spoiled.whole[..]);
        }
    }

    /// The server dies, perhaps without power: this disk of it has spoiled nothing.
    pub(crate) fn unspoil(&mut self, bay: Bay, power: bool) {
        self.forget_healed();
        for spoiled in std::mem::take(&mut self.rotting.spoiled) {
            // Without power, what the cache had is what was durable and what is kept of the rest.
            let here = spoiled.spot.bay == bay;
            if here && (power || self.is_spoiled(&spoiled)) {
                self.imprint(bay, spoiled.offset_bytes, &spoiled.whole);
            } else {
                self.rotting.spoiled.push(spoiled);
            }
        }
    }

    /// The server dies: of writes that have failed, and that its store has not noted yet, nothing has
    /// landed. Nobody was told that they failed, so they are in flight, and as such whole or not there.
    pub(crate) fn untear(&mut self, bay: Bay) {
        let mut disk = self.medium_mut(bay);
        // A superblock whose write failed has not landed either, and what it says is not noted.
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
                return; // the store will not open, which says more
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

    /// A store leaves, which may have the only other copy of what a disk has spoiled.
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

    /// No disk has.
    pub(crate) fn unspoil_all(&mut self) {
        let bays = self.bays().into_iter();
        bays.for_each(|bay| self.unspoil(bay, false));
    }

    /// A storaged wants to heal. Sometimes a host writes to the block in just that moment.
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

    /// What metad says to a storaged that wants to heal.
    pub(crate) fn tell_replicas(&mut self, server: usize) {
        let silent = !self.metad.up || self.metad.cut.contains(&Party::Server(server));
        let volume = self.recorded();
        let slices = volume.parts().map(|(position, store, nsid)| {
            let state = &self.metad.state;
            let store = state.store(store).expect("it has a part");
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

    /// Everything that a disk has spoiled is found and healed, in the end.
    pub(crate) fn prove_nothing_is_spoiled(&mut self) {
        if self.rotting.spoiled.is_empty() {
            return;
        }
        self.must(HEALED_S, "spoiled blocks are healed", |s| {
            let mut all = s.rotting.spoiled.iter();
            !all.any(|spoiled| s.is_spoiled(spoiled) && s.is_shown(spoiled))
        });
        self.forget_healed();
        let spots: Vec<Spot> = self.rotting.spoiled.iter().map(|s| s.spot).collect();
        for spot in spots {
            for replica in self.spots_of(spot.block, spot.generation) {
                let held = self.peek(replica.store, replica.nsid, spot.block, spot.generation);
                self.say(format_args!(
                    "block {} of {} is spoiled on {}; {} has {held:?}",
                    spot.block, spot.generation, spot.store, replica.store
                ));
            }
        }
    }

    /// What a storaged has healed in this life.
    pub(crate) fn note_healing(&mut self, server: usize) {
        let apps = self.servers[server].apps();
        let counters = apps.filter_map(|app| Some(app.borrow().healing()?.counters()));
        for counters in counters {
            self.rare.add(Rare::Healed, counters.healed);
            self.rare.add(Rare::HealRefused, counters.other_content);
        }
    }
}
