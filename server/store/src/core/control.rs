//! Executes the commands that manage a slice (a store's part of a volume). They create and delete slices, record the
//! membership (*stamp*), advance the logical clock (*tick*), and set and read write-intent bits.
//!
//! `read_presence` lists the blocks that were written or zeroed between two snapshots. It thereby computes this store's
//! part of the incremental set of a backup, and also tells a resilver which blocks to copy.

use super::cell::{known_lanes, overlay, present_lanes};
use super::errors::StoreFault;
use super::format::entry::{Entry, spec_error};
use super::io::{CommandId, Effect, Outbox, Response};
use super::journal::Ticket;
use super::leaf::Leaf;
use super::pages::PageOf;
use super::slice::Slice;
use super::status::{SliceSpec, Stamp};
use super::{Core, Kind, Waiter};
use crate::limits::{MARKS_PER_CALL_MAX, PRESENCE_REGIONS_MAX, SLICES_MAX};
use roaring::RoaringBitmap;
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::RegionSet;
use shardmap::unfinished::Unfinished;
use shardmap::units::{
    EXTENT_BLOCKS, Generation, Lba, Nsid, REGION_BLOCKS, RegionIndex, WriteTick,
};
use slice::Presence;
use smallvec::SmallVec;
use std::ops::RangeInclusive;

impl Core {
    pub(super) fn create_slice(
        &mut self,
        id: CommandId,
        spec: SliceSpec,
        incomplete: bool,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let nsid = spec.nsid;
        let existing = self.slices.get(&nsid.0).map(|slice| slice.spec.restoring);
        let incomplete = incomplete && existing.is_none();
        // An incomplete slice is resilvered from other replicas instead of restored, and a finished restore never
        // restarts.
        let restoring = existing.unwrap_or(spec.restoring && !incomplete);
        let spec = SliceSpec { restoring, ..spec };
        if let Some(reason) = spec_error(&spec) {
            return Err(StoreFault::BadSpec { nsid, reason });
        }
        if let Some(slice) = self.slices.get_mut(&nsid.0) {
            let grown = SliceSpec {
                size_blocks: spec.size_blocks,
                durable_checksums: spec.durable_checksums,
                ..slice.spec
            };
            if slice.removing.is_some()
                || grown != spec
                || slice.spec.size_blocks > spec.size_blocks
            {
                return Err(StoreFault::SliceExists { nsid });
            }
            if slice.spec == spec {
                // The journal entry that created the slice may not be durable yet.
                match self.journal.newest_pending() {
                    Some(ticket) => self.wait_for(ticket, Waiter::Respond(id, Response::Done)),
                    None => out.push(Effect::respond(id, Ok(Response::Done))),
                }
                return Ok(());
            }
            slice.spec = spec;
            self.claimed.update(slice);
            self.pages.touch(slice.page);
        } else {
            self.check_parent(&spec)?;
            if spec.s3 && !self.s3_feature.is_set() || self.awaits_journal_feature() {
                self.s3_feature.wait(id, spec, incomplete);
                return Ok(());
            }
            let pages = self.pages.count();
            if self.slices.len() >= SLICES_MAX {
                return Err(StoreFault::NoPages { pages });
            }
            let page = self.allocate_slice_page(PageOf::Slice(nsid.0))?;
            let mut slice = Slice::new(spec, page, self.first_tick);
            slice.incomplete = incomplete;
            self.slices.insert(nsid.0, slice);
            if spec.s3 {
                self.s3_feature.on_created();
            }
        }
        self.intents.is_used |= spec.durable_checksums;
        let ticket = self.journal.append(&Entry::Slice { spec, incomplete });
        self.wait_for(ticket, Waiter::Respond(id, Response::Done));
        Ok(())
    }

    pub(super) fn remove_slice(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let removed = StoreFault::UnknownSlice { nsid };
        self.s3_feature
            .fail_waiting(|spec| spec.nsid == nsid, &removed, out);
        let Some(slice) = self.slices.get(&nsid.0) else {
            match self.journal.newest_pending() {
                Some(ticket) => self.wait_for(ticket, Waiter::Respond(id, Response::Done)),
                None => out.push(Effect::respond(id, Ok(Response::Done))),
            }
            return Ok(());
        };
        if slice.removing.is_some() {
            return Err(StoreFault::UnknownSlice { nsid });
        }
        self.check_no_clones(nsid, None)?;
        let slice = self.slices.get_mut(&nsid.0).expect("just seen");
        slice.session = None;
        if let Some(opening) = slice.opening.take() {
            let result = Err(StoreFault::UnknownSlice { nsid });
            out.push(Effect::respond(opening.command, result));
        }
        let interval = slice.drain.next_interval();
        slice.removing = Some((id, interval));
        self.on_drained(nsid.0, out);
        Ok(())
    }

    /// Continues the removals that have waited for a checkpoint.
    pub(super) fn resume_removals(&mut self, out: &mut Outbox) {
        let waiting = self.slices.iter().filter(|(_, it)| it.removing.is_some());
        let waiting: Vec<u32> = waiting.map(|(nsid, _)| *nsid).collect();
        for nsid in waiting {
            self.on_drained(nsid, out);
        }
    }

    /// Deletes a slice once none of its commands is in flight.
    pub(super) fn finish_removal(&mut self, nsid: Nsid, command: CommandId, out: &mut Outbox) {
        let slice = self.slices.get_mut(&nsid.0).expect("being removed");
        for command in slice.changes.take_waiting() {
            let result = Err(StoreFault::UnknownSlice { nsid });
            out.push(Effect::Respond { command, result });
        }
        let ticket = self.drop_slice(nsid);
        self.wait_for(ticket, Waiter::Respond(command, Response::Done));
    }

    /// Removes a slice from memory and journals its deletion. Its space is reclaimed once the returned ticket is
    /// durable.
    pub(super) fn drop_slice(&mut self, nsid: Nsid) -> Ticket {
        self.on_unmapped(nsid.0, self.slices[&nsid.0].allocated);
        let mut slice = self.slices.remove(&nsid.0).expect("it is here");
        slice.reserved_bytes = 0;
        self.claimed.update(&mut slice);
        for leaf in slice.leaves.values() {
            leaf.pages().for_each(|page| self.pages.release(page));
        }
        slice
            .mark_pages
            .values()
            .for_each(|page| self.pages.release(*page));
        self.pages.release(slice.page);
        self.flusher.forget_slice(nsid.0);
        self.integrity.forget_slice(nsid.0);
        self.unchecked.remove(&nsid.0);
        let ticket = self.journal.append(&Entry::SliceRemoved(nsid));
        if slice.spec.s3 {
            self.s3_feature.on_removed(ticket);
        }
        let leaves = std::mem::take(&mut slice.leaves);
        self.wait_for(ticket, Waiter::Freed(leaves.into()));
        ticket
    }

    pub(super) fn read_state(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let state = self.slice(nsid).ok_or(StoreFault::UnknownSlice { nsid })?;
        out.push(Effect::respond(id, Ok(Response::Status(state.status()))));
        Ok(())
    }

    /// Admits a command that only waits for its journal entry.
    fn wait_for_entry(&mut self, id: CommandId, nsid: Nsid, entry: &Entry) {
        let slice = self.slices.get(&nsid.0).expect("admitted");
        self.pages.touch(slice.page);
        let ticket = self.journal.append(entry);
        self.activate(id, nsid.0, Kind::Entry(Response::Done));
        self.wait_for(ticket, Waiter::Finish(id));
    }

    pub(super) fn stamp(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        stamp: Stamp,
    ) -> Result<(), StoreFault> {
        self.activate(id, nsid.0, Kind::Entry(Response::Done));
        self.journal_stamp(id, nsid, stamp);
        Ok(())
    }

    fn journal_stamp(&mut self, id: CommandId, nsid: Nsid, mut stamp: Stamp) {
        if !self.sb.checksum_journal {
            stamp.unfinished = Unfinished::Nothing; // release 0.3 must be able to open this store
        }
        self.record_removed_peers(nsid.0, stamp.isr);
        let slice = self.slices.get_mut(&nsid.0).expect("admitted");
        slice.stamp = stamp;
        self.pages.touch(slice.page);
        let ticket = self.journal.append(&Entry::Stamp(nsid, stamp));
        self.wait_for(ticket, Waiter::Finish(id));
    }

    /// Ends a resilver. It may have written to complete snapshots, so their checksums are journaled first (rule J2).
    pub(super) fn admit_complete_slice(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        stamp: Stamp,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        self.activate(id, nsid.0, Kind::Entry(Response::Done));
        self.end_unchecked(nsid.0, out);
        // Journaling them also flushes the copies, which would hide the canary of the client's flush.
        if !enabled(Mechanism::JoinFlush)
            || !self.wait_for_checksums(Waiter::CompleteSlice(id, stamp))
        {
            self.complete_slice(id, stamp);
        }
        Ok(())
    }

    pub(super) fn complete_slice(&mut self, id: CommandId, stamp: Stamp) {
        let nsid = Nsid(self.active_mut(id).nsid);
        self.slices.get_mut(&nsid.0).expect("admitted").incomplete = false;
        // Journal the flag first. If only that entry survives a crash, the client merely removes the complete but
        // unstamped slice from the in-sync set.
        self.journal.append(&Entry::Incomplete(nsid, false));
        self.journal_stamp(id, nsid, stamp);
        self.schedule_reclaim(nsid.0);
    }

    pub(super) fn set_incomplete(&mut self, id: CommandId, nsid: Nsid) -> Result<(), StoreFault> {
        self.check_no_clones(nsid, None)?;
        self.slices.get_mut(&nsid.0).expect("admitted").incomplete = true;
        self.wait_for_entry(id, nsid, &Entry::Incomplete(nsid, true));
        Ok(())
    }

    pub(super) fn tick(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slices.get_mut(&nsid.0).expect("admitted");
        slice.tick += 1;
        let result = Ok(Response::Tick(WriteTick(slice.tick)));
        out.push(Effect::respond(id, result));
        Ok(())
    }

    pub(super) fn add_marks(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        regions: &RegionSet,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slices.get_mut(&nsid.0).expect("admitted");
        let size_blocks = slice.spec.size_blocks;
        let too_many = regions.len_regions() > MARKS_PER_CALL_MAX as u64;
        let past = |r: RegionIndex| u64::from(r.0) * u64::from(REGION_BLOCKS) >= size_blocks;
        if too_many || regions.iter().any(past) {
            let max = u32::try_from(MARKS_PER_CALL_MAX).expect("small");
            let blocks = u32::try_from(regions.len_regions()).unwrap_or(u32::MAX);
            return Err(StoreFault::TooLong { blocks, max });
        }
        let tick = slice.tick;
        for region in regions.iter() {
            slice.writes.record(region.0, tick);
        }
        let regions: RoaringBitmap = regions.iter().map(|region| region.0).collect();
        let ticket = self.mark(nsid.0, regions.iter())?;
        let slice = self.slices.get_mut(&nsid.0).expect("admitted");
        if !slice.spec.open_access {
            slice.written.record_regions(&regions);
        }
        match ticket {
            None => out.push(Effect::respond(id, Ok(Response::Done))),
            Some(ticket) => {
                self.activate(id, nsid.0, Kind::Entry(Response::Done));
                self.wait_for(ticket, Waiter::Finish(id));
            }
        }
        Ok(())
    }

    pub(super) fn read_marks(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        from: RegionIndex,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = &self.slices[&nsid.0];
        let mut all = slice.marks.clone();
        all.extend(slice.marking.keys().copied());
        all.remove_range(..from.0);
        let regions: RoaringBitmap = all.iter().take(MARKS_PER_CALL_MAX).collect();
        let next = all
            .select(u32::try_from(MARKS_PER_CALL_MAX).expect("small"))
            .map(RegionIndex);
        out.push(Effect::respond(
            id,
            Ok(Response::Marks(regions.into(), next)),
        ));
        Ok(())
    }

    /// Reports the blocks written or zeroed by the generations after `after`, up to `upto`. If `with_parents` is set
    /// and `after` is zero, it also includes the blocks of a clone's parents. An S3 slice reports only the generations
    /// after its offloaded snapshot, and the server adds the others from the backups.
    pub(super) fn read_presence(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        after: Generation,
        upto: Generation,
        with_parents: bool,
        window: (RegionIndex, u32),
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slices.get(&nsid.0);
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        let last = slice.check_readable(upto)?;
        if after.0 != 0 {
            slice.check_readable(after)?;
        }
        let own = (slice, slice.first_visible().max(after.0 + 1)..=last);
        let mut sources: Sources<'_> = [own].into_iter().collect();
        if with_parents && after.0 == 0 {
            let parents = self.parent_chain(nsid.0, last).into_iter().skip(1);
            sources.extend(parents.map(|(slice, generation)| (slice, 1..=generation)));
        }
        let mut response = read_cells(&sources, window)?;
        if after.0 == 0 {
            slice.add_missing(window, &mut response)?;
        }
        out.push(Effect::respond(id, Ok(Response::Presence(response))));
        Ok(())
    }
}

/// Slices with a range of generations each: the slice itself first, then its parents.
type Sources<'a> = SmallVec<(&'a Slice, RangeInclusive<u32>), 2>;

/// Collects the blocks in a window of regions that these generations have written or zeroed.
fn read_cells(
    sources: &[(&Slice, RangeInclusive<u32>)],
    (from, regions): (RegionIndex, u32),
) -> Result<Presence, StoreFault> {
    let (slice, _) = sources.first().expect("the slice itself");
    if regions == 0 || regions > PRESENCE_REGIONS_MAX {
        return Err(StoreFault::TooLong {
            blocks: regions,
            max: PRESENCE_REGIONS_MAX,
        });
    }
    let start = u64::from(from.0) * u64::from(REGION_BLOCKS);
    let end = start + u64::from(regions) * u64::from(REGION_BLOCKS);
    let size_blocks = slice.spec.size_blocks;
    let mut found = Presence {
        from,
        blocks: RoaringBitmap::new(),
        zeroed: RoaringBitmap::new(),
        next: None,
    };
    if start >= size_blocks {
        return Ok(found);
    }
    let mut at = start;
    while at < end.min(size_blocks) {
        let (leaf, index) = slice.locate(Lba(at));
        let states = sources.iter().fold(0, |newer, (slice, generations)| {
            let leaf = slice.leaves.get(&leaf);
            overlay(newer, leaf.map_or(0, |l| l.states(index, generations)))
        });
        let relative = u32::try_from(at - start).expect("at most 16 regions");
        let blocks_of = |lanes: u32| {
            let blocks = (0..EXTENT_BLOCKS).filter(move |b| lanes >> (2 * b) & 1 != 0);
            blocks.map(|b| relative + b)
        };
        if states != 0 {
            let known = known_lanes(states);
            found.blocks.extend(blocks_of(known));
            found
                .zeroed
                .extend(blocks_of(known & !present_lanes(states)));
        }
        at += u64::from(EXTENT_BLOCKS);
    }
    let (leaf, _) = slice.locate(Lba(end));
    let later = sources.iter().filter_map(|(slice, generations)| {
        let known = |leaf: &Leaf| !leaf.generation_counts_in(generations).is_empty();
        let mut later = slice.leaves.range(leaf..).filter(|(_, leaf)| known(leaf));
        later.next().map(|(number, _)| *number)
    });
    found.next = later.min().map(|next| {
        let lba = (u64::from(next) * u64::from(slice.leaf_blocks())).max(end);
        RegionIndex(u32::try_from(lba / u64::from(REGION_BLOCKS)).expect("in the volume"))
    });
    Ok(found)
}
