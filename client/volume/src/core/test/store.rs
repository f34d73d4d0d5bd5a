//! A fake store for the simulation. It models what the protocol sees: volatile and durable values, sessions,
//! write-intent bits, checksums and incarnations.

mod checksums;
mod s3_slice;
mod validation;
mod written_blocks;

pub(super) use checksums::intact;
pub(super) use s3_slice::{Backups, S3Slice};

use crate::core::{Answer, Command, Fault, Members, PresentBlocks, SliceStatus};
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{
    BlockRange, Blocks, Epoch, Generation, Incarnation, Lba, MembershipSeq, OpenId, REGION_BLOCKS,
    RegionIndex, WriteTick,
};
use std::collections::{BTreeMap, BTreeSet};

/// A block and the generation that has written it.
type Cell = (u64, u32);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Release {
    /// Release 0.3 or earlier, which lacks the commands for recovery by block.
    Old,
    /// The upgrade is not finished, so a crash still discards the checksums of marked regions.
    Upgrading,
    #[default]
    Current,
}

/// A small pseudorandom generator. The seed determines the whole run.
#[derive(Clone, Debug)]
pub(super) struct Rng(pub(super) u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    pub(super) fn below(&mut self, n: u64) -> u64 {
        (self.next() >> 16) % n
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// A command in flight, with its payload.
#[derive(Clone, Debug)]
pub(super) struct Message {
    pub(super) what: Command,
    pub(super) data: Vec<u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FakeStore {
    pub(super) up: bool,
    /// Counts restarts. Messages sent before the last restart are lost.
    pub(super) restarts: u64,
    pub(super) incarnation: u64,
    pub(super) incomplete: bool,
    epoch: Epoch,
    session: Option<u64>,
    /// The durable values, by block and generation.
    durable: BTreeMap<Cell, u64>,
    /// The values written since the last flush, oldest first.
    volatile: BTreeMap<Cell, Vec<u64>>,
    pub(super) generations: VolumeGenerations,
    pub(super) marks: BTreeMap<u32, u64>,
    tick: u64,
    stamp: (u64, Members),
    /// The volume has left this store.
    is_gone: bool,
    /// The restart count when this store got its replica slot. Older messages were meant for the previous store.
    since: u64,
    /// Set if the store holds a slice of the S3 replica.
    pub(super) s3: Option<S3Slice>,
    pub(super) release: Release,
    /// The answer to ReadHistory, if the store accepts that command.
    pub(super) history: Option<slice::history::History>,
    checksums: checksums::Checksums,
    written: written_blocks::WrittenBlocks,
    /// The blocks that were confirmed as guesses, with their values.
    pub(super) guesses: Vec<(u64, u64)>,
    /// The blocks whose reads the device fails until they are written.
    pub(super) unreadable: BTreeSet<u64>,
}

impl FakeStore {
    pub(super) fn new() -> Self {
        Self {
            up: true,
            incarnation: 1,
            tick: 1,
            stamp: (0, Members::EMPTY),
            ..Self::default()
        }
    }

    /// Returns the placeholder for a replica slot that has never been used.
    pub(super) fn removed() -> Self {
        Self {
            is_gone: true,
            ..Self::new()
        }
    }

    pub(super) fn remove(&mut self) {
        self.is_gone = true;
        self.session = None;
    }

    /// Undoes `remove`: metad was restored from before the volume left the store, and the slice still exists.
    pub(super) fn come_back(&mut self) {
        self.is_gone = false;
    }

    /// Replaces this store with a blank one in the same replica slot.
    pub(super) fn take_slot(&mut self) {
        self.swap_disk();
        (self.up, self.is_gone, self.epoch) = (true, false, Epoch(0));
        self.since = self.restarts;
    }

    /// Returns whether a message was meant for the previous store in this replica slot.
    pub(super) fn is_successor(&self, restarts: u64) -> bool {
        restarts < self.since
    }

    pub(super) fn value(&self, block: u64) -> u64 {
        self.value_in(block, self.generations.head)
    }

    /// Returns a block's value in a generation, without any corruption.
    pub(super) fn value_in(&self, block: u64, generation: Generation) -> u64 {
        let cell = self.visible(block, generation);
        cell.and_then(|cell| self.content(cell)).map_or(0, intact)
    }

    fn content(&self, cell: Cell) -> Option<u64> {
        let newest = self.volatile.get(&cell).and_then(|values| values.last());
        newest.or_else(|| self.durable.get(&cell)).copied()
    }

    /// Returns the newest cell of a block that is not newer than the generation.
    fn visible(&self, block: u64, generation: Generation) -> Option<Cell> {
        let cells = (block, 0)..=(block, generation.0);
        let durable = self
            .durable
            .range(cells.clone())
            .next_back()
            .map(|(cell, _)| *cell);
        durable.max(
            self.volatile
                .range(cells)
                .next_back()
                .map(|(cell, _)| *cell),
        )
    }

    /// Returns every value that a block may have in a generation after a power cut.
    pub(super) fn survivors(&self, block: u64, generation: Generation) -> Vec<u64> {
        let mut all = Vec::new();
        for g in (1..=generation.0).rev() {
            all.extend(
                self.volatile
                    .get(&(block, g))
                    .into_iter()
                    .flatten()
                    .copied()
                    .map(intact),
            );
            if let Some(durable) = self.durable.get(&(block, g)) {
                all.push(intact(*durable));
                return all;
            }
        }
        all.push(0);
        all
    }

    /// Drops the snapshots that metad has deleted.
    pub(super) fn drop_deleted(&mut self, wanted: &VolumeGenerations) {
        let gone = |s: &Generation| *s < wanted.head && !wanted.snapshots.contains_key(s);
        let offloaded = self.offloaded();
        self.generations
            .snapshots
            .retain(|s, _| !gone(s) || *s == offloaded);
    }

    fn readable(&self, generation: Generation) -> Result<Generation, Fault> {
        let head = self.generations.head;
        let known = generation == head || self.generations.snapshots.contains_key(&generation);
        match generation.0 {
            0 => Ok(head),
            _ if known => Ok(generation),
            _ => Err(Fault::Refused),
        }
    }

    /// Returns the cell that a write to this generation goes to.
    fn cell_of(&self, block: u64, generation: Generation) -> Result<Cell, Fault> {
        let head = self.generations.head;
        let generation = if generation.0 == 0 { head } else { generation };
        let pending = match self.generations.snapshots.get(&generation) {
            Some(state) => *state == SnapshotState::Pending || self.incomplete,
            None => generation == head,
        };
        if !pending || generation <= self.offloaded() {
            return Err(Fault::Refused);
        }
        Ok(self.own_cell(block, generation))
    }

    /// Returns a generation's cell, which it may have inherited from a deleted snapshot.
    fn own_cell(&self, block: u64, generation: Generation) -> Cell {
        let before = self.generations.snapshots.range(..generation).next_back();
        let is_own = |cell: &Cell| before.is_none_or(|(before, _)| cell.1 > before.0);
        self.visible(block, generation)
            .filter(is_own)
            .unwrap_or((block, generation.0))
    }

    /// Simulates a power cut. Each block keeps any one of its values since the last flush.
    pub(super) fn crash(&mut self, rng: &mut Rng) {
        for (block, values) in std::mem::take(&mut self.volatile) {
            let pick = rng.below(values.len() as u64 + 1);
            if let Some(kept) = pick.checked_sub(1) {
                self.persist(block, values[usize::try_from(kept).unwrap()]);
            }
        }
        self.forget_memory();
        self.incarnation += 1;
        self.stop();
    }

    /// Discards the unflushed writes, so that the next crash keeps none.
    pub(super) fn drop_cache(&mut self) {
        self.volatile.clear();
    }

    /// Stops the store cleanly, which flushes everything and keeps the incarnation.
    pub(super) fn clean_stop(&mut self) {
        self.flush();
        self.journal_all();
        if self.is_unchecked() {
            self.forget_memory();
        }
        self.stop();
    }

    /// Journals every checksum, as the store's timer does.
    pub(super) fn journal_all(&mut self) {
        self.journal(|_| true);
    }

    /// Replaces release 0.3, which has kept no sets of written blocks.
    pub(super) fn upgrade(&mut self) {
        self.release = Release::Upgrading;
        self.forget_memory();
    }

    fn forget_memory(&mut self) {
        self.doubt_marked();
        self.marks
            .keys()
            .for_each(|region| self.written.insert_region(*region));
    }

    /// Replaces the disk, which leaves a blank slice.
    pub(super) fn swap_disk(&mut self) {
        self.durable.clear();
        self.volatile.clear();
        self.marks.clear();
        (self.checksums, self.written) = Default::default();
        self.stamp = (0, Members::EMPTY);
        self.generations = VolumeGenerations::default();
        self.incomplete = true;
        self.s3 = self.s3.map(|_| S3Slice::default());
        self.incarnation += 1;
        self.stop();
    }

    fn stop(&mut self) {
        if let Some(history) = &mut self.history {
            history.peers.clear();
        }
        self.up = false;
        self.restarts += 1;
        self.session = None;
    }

    fn flush(&mut self) {
        self.flush_cells(|_| true);
    }

    fn flush_cells(&mut self, which: impl Fn(Cell) -> bool) {
        let flushed: Vec<_> = self
            .volatile
            .extract_if(.., |cell, _| which(*cell))
            .collect();
        for (cell, values) in flushed {
            self.persist(cell, *values.last().unwrap());
        }
    }

    fn persist(&mut self, cell: Cell, value: u64) {
        let before = self.durable.insert(cell, value);
        self.checksums.on_durable(cell, before, value);
    }

    fn open(&mut self, association: u64, epoch: Epoch) -> Result<Answer, Fault> {
        if self.awaits_first_offload() {
            return Err(Fault::NotRestoredYet);
        }
        if epoch < self.epoch {
            return Err(Fault::Fenced);
        }
        if epoch > self.epoch {
            self.journal_all();
        }
        self.written.on_open();
        (self.epoch, self.session) = (epoch, Some(association));
        Ok(Answer::Opened(Incarnation(self.incarnation)))
    }

    pub(super) const fn has_session(&self) -> bool {
        self.session.is_some()
    }

    /// Executes a command, or refuses it.
    pub(super) fn perform(
        &mut self,
        association: u64,
        message: &Message,
        size_blocks: u64,
    ) -> Result<(Answer, Vec<u64>), Fault> {
        validation::assert_valid(&message.what, size_blocks);
        if self.is_gone {
            return Err(Fault::Refused);
        }
        if let Command::OpenSlice { epoch } = message.what {
            return Ok((self.open(association, epoch)?, Vec::new()));
        }
        if self.session != Some(association) {
            return Err(Fault::NotOpen);
        }
        self.check_s3(&message.what)?;
        if let (Some(history), Command::Write { .. } | Command::Zero { .. }) =
            (&mut self.history, &message.what)
        {
            (history.writes, history.pending) = (history.writes + 1, 1);
        }
        let mut data = Vec::new();
        let answer = match &message.what {
            Command::Read {
                range,
                into,
                generation,
            } => {
                if self.incomplete && !(1..=self.offloaded().0).contains(&generation.0) {
                    return Err(Fault::Incomplete);
                }
                data = self.read(*range, *generation)?;
                match into {
                    crate::core::Payload::Host { .. }
                    | crate::core::Payload::Retained { .. }
                    | crate::core::Payload::Discard => Answer::Done,
                    crate::core::Payload::Copy(_) => Answer::Copied {
                        zero_blocks: data
                            .iter()
                            .rfold(0, |mask, v| mask << 1 | u32::from(*v == 0)),
                    },
                }
            }
            Command::Write {
                range,
                fua,
                generation,
                ..
            } => self.write(*range, *generation, &message.data, *fua)?,
            Command::Zero {
                range,
                fua,
                generation,
                ..
            } => self.write(*range, *generation, &[], *fua)?,
            Command::Flush => {
                self.flush();
                Answer::Done
            }
            Command::CloseSlice => {
                self.session = None;
                Answer::Done
            }
            _ => self.administer(&message.what)?,
        };
        Ok((answer, data))
    }

    fn write(
        &mut self,
        range: BlockRange,
        generation: Generation,
        data: &[u64],
        fua: bool,
    ) -> Result<Answer, Fault> {
        self.cell_of(range.start().0, generation)?;
        for region in range.regions() {
            self.marks.insert(region.0, self.tick);
        }
        self.written.insert(range);
        for (index, block) in blocks(range).enumerate() {
            let value = data.get(index).copied().unwrap_or(0);
            let cell = self.cell_of(block, generation)?;
            // Zeroing a block that shows no data stores nothing, so older data that is copied later becomes visible.
            let shown = if generation.0 == 0 {
                self.generations.head
            } else {
                generation
            };
            let nothing = |v: &u64| *v == 0;
            // An S3 slice always stores zeroes, because it does not know which blocks the backup has.
            let may_skip = data.is_empty() && shown.0 > 1 && self.s3.is_none();
            if may_skip && self.survivors(block, shown).iter().all(nothing) {
                continue;
            }
            self.checksums.on_write(cell, value);
            self.unreadable.remove(&block);
            if fua {
                self.persist(cell, value);
                self.volatile.remove(&cell);
            } else {
                self.volatile.entry(cell).or_default().push(value);
            }
        }
        Ok(Answer::Done)
    }

    fn status(&self) -> SliceStatus {
        SliceStatus {
            incarnation: Incarnation(self.incarnation),
            open_id: OpenId(self.restarts + 1),
            incomplete: self.incomplete,
            stamp_seq: MembershipSeq(self.stamp.0),
            stamp_isr: self.stamp.1,
            mark_count: u32::try_from(self.marks.len()).unwrap(),
            head: self.generations.head,
            snapshot_count: u32::try_from(self.generations.snapshots.len()).unwrap(),
            offloaded: self.offloaded(),
            tracks_blocks: self.release != Release::Old,
            reports_history: self.history.is_some(),
            unchecked: self.is_unchecked(),
            crash_peers: self.checksums.crash_peers(self.epoch),
            earlier_peers: self.checksums.earlier_peers,
            ..SliceStatus::default()
        }
    }

    fn administer(&mut self, what: &Command) -> Result<Answer, Fault> {
        Ok(match what {
            Command::SliceState => Answer::Status(self.status()),
            Command::Stamp(stamp) => {
                self.checksums.on_stamp(stamp.isr);
                self.stamp = (stamp.seq.0, stamp.isr);
                Answer::Done
            }
            Command::CompleteSlice(stamp) => {
                self.stamp = (stamp.seq.0, stamp.isr);
                self.incomplete = false;
                self.checksums.end_unchecked();
                Answer::Done
            }
            Command::Tick => {
                self.tick += 1;
                Answer::Tick(WriteTick(self.tick))
            }
            Command::ClearMarks {
                tick, idle_ticks, ..
            } => self.clear_marks(tick.0.saturating_sub(u64::from(*idle_ticks))),
            Command::ReadMarks { from } => self.read_marks(*from),
            Command::AddMarks(regions) => {
                for region in regions.iter() {
                    self.marks.insert(region.0, self.tick);
                    self.written.insert_region(region.0);
                }
                Answer::Done
            }
            Command::ReadPresence {
                from,
                regions,
                after,
                upto,
                ..
            } => self.presence(*from, *regions, *after, *upto)?,
            Command::Hash(range, generation) => {
                let chunks = range.split_at_multiples(shardmap::units::EXTENT_BLOCKS);
                let digests = chunks.map(|c| self.digest(c, *generation));
                Answer::Hashes(digests.collect::<Result<_, _>>()?)
            }
            Command::ReadHistory { .. } => Answer::History(Box::new(self.history.clone().unwrap())),
            Command::SetPeerOpenIds(peers) => {
                self.history.as_mut().unwrap().peers.clone_from(peers);
                Answer::Done
            }
            Command::ReadGenerations => Answer::Generations(self.generations.clone()),
            Command::BeginGeneration(head) if *head >= self.generations.head => {
                self.generations.begin(*head);
                Answer::Done
            }
            Command::CompleteGeneration(g) if self.generations.snapshots.contains_key(g) => {
                self.journal(|cell| cell.1 <= g.0);
                self.checksums.end_doubt(|cell| cell.1 <= g.0);
                self.generations.set_complete(*g);
                Answer::Done
            }
            Command::BeginGeneration(_) | Command::CompleteGeneration(_) => {
                return Err(Fault::Refused);
            }
            Command::MarkLost(..) => return Err(Fault::Refused), // like a store whose failed-block list is full
            _ if self.release == Release::Old => panic!("release 0.3 does not know {what:?}"),
            Command::Inspect(range, generation) => self.inspect(*range, *generation)?,
            Command::Confirm(generation, blocks) => self.confirm(*generation, blocks)?,
            Command::ReadWritten { from, set } => self.written.read(*from, *set),
            Command::SetUnflushed(blocks) => self.checksums.set_unflushed(self.epoch, blocks),
            Command::ReadUnflushed => self.checksums.read_unflushed(),
            Command::Settle { all_in_sync } => self.settle(*all_in_sync),
            _ => unreachable!("the fake store does not implement {what:?}"),
        })
    }

    fn clear_marks(&mut self, before_tick: u64) -> Answer {
        let cleared: BTreeMap<_, _> = self
            .marks
            .extract_if(.., |_, last| *last < before_tick)
            .collect();
        let is_cleared = |cell: Cell| cleared.contains_key(&region_of(cell.0));
        self.journal(is_cleared);
        self.checksums.end_doubt(is_cleared);
        cleared
            .keys()
            .for_each(|region| self.written.remove_region(*region));
        Answer::MarksLeft(self.marks.len() as u64)
    }

    fn presence(
        &self,
        from: RegionIndex,
        regions: u32,
        after: Generation,
        upto: Generation,
    ) -> Result<Answer, Fault> {
        let upto = self.readable(upto)?;
        if after.0 != 0 {
            self.readable(after)?;
        }
        let first = u64::from(from.0) * u64::from(REGION_BLOCKS);
        let end = first + u64::from(regions) * u64::from(REGION_BLOCKS);
        let (mut set, mut zeroed) = (BlockSet::new(), BlockSet::new());
        let known = self.durable.range((first, 0)..(end, 0)).map(|(b, _)| *b);
        let volatile = self.volatile.range((first, 0)..(end, 0)).map(|(b, _)| *b);
        for (block, generation) in known.chain(volatile) {
            if generation > after.0 && generation <= upto.0 {
                set.insert(one_block(block));
                if self
                    .visible(block, upto)
                    .and_then(|cell| self.content(cell))
                    == Some(0)
                {
                    zeroed.insert(one_block(block));
                }
            }
        }
        let later = self.durable.range((end, 0)..).map(|(b, _)| *b);
        let later = later.chain(self.volatile.range((end, 0)..).map(|(b, _)| *b));
        let later = later.filter(|(_, generation)| *generation > after.0 && *generation <= upto.0);
        let next = later.map(|(block, _)| RegionIndex(region_of(block))).min();
        Ok(Answer::Presence(PresentBlocks {
            blocks: set,
            next,
            zeroed,
        }))
    }

    /// Returns at most two regions at a time, so that paging is exercised.
    fn read_marks(&self, from: RegionIndex) -> Answer {
        let mut regions = self.marks.range(from.0..).map(|(r, _)| RegionIndex(*r));
        let page: RegionSet = regions.by_ref().take(2).collect();
        Answer::Marks(page, regions.next())
    }

    fn digest(&mut self, range: BlockRange, generation: Generation) -> Result<u64, Fault> {
        let values = self.read(range, generation)?.into_iter();
        Ok(values.fold(17, |sum: u64, value| {
            sum.wrapping_mul(0x0100_0000_01b3).wrapping_add(value)
        }))
    }
}

fn region_of(block: u64) -> u32 {
    u32::try_from(block / u64::from(REGION_BLOCKS)).unwrap()
}

fn one_block(block: u64) -> BlockRange {
    BlockRange::new(Lba(block), Blocks(1)).unwrap()
}

pub(super) fn blocks(range: BlockRange) -> std::ops::Range<u64> {
    range.start().0..range.end().0
}
