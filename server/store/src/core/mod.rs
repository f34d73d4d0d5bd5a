//! The core of a store: a state machine without IO, clock or payload. [`Core::step`] takes an [`Event`] and appends
//! [`Effect`]s. The bytes of metadata (superblock, journal, pages) pass through the core. Data does not, except for
//! the few blocks that a journal record may hold.
//!
//! Crash consistency depends on this write ordering:
//!
//! 1. A region's write-intent bit is durable before the first data write to the region.
//! 2. Data is durable before the journal record that refers to it, unless that record holds the data.
//! 3. An extent is trimmed or reused only after the journal record that frees it is durable and all IO that was in
//!    flight on it has finished.
//! 4. The checksums of the blocks written in a region are durable before its write-intent bit is cleared.
//! 5. The pages and directory of a checkpoint, and all data that they refer to, are durable before the superblock that
//!    commits the checkpoint. Only then does the journal's tail advance.
//!
//! ```text
//! Opening ──superblock durable──► Serving ──Stop──► Stopping ──clean superblock durable──► Stopped
//!    │                               └──flush or metadata write failed──► Poisoned (must be reopened)
//!    └──► Failed
//! ```

pub mod errors;
pub mod format;
pub mod io;
pub mod status;

mod active;
mod admit;
mod allocator;
pub mod block_decisions;
pub mod block_locations;
mod block_states;
mod cell;
mod checkpoint;
mod checkpoint_pacing;
mod checksum_cache;
mod checksum_intents;
mod checksum_journal;
mod checksum_log;
mod clones;
mod config;
mod confirm;
mod control;
mod corrupt_block_repair;
mod counts;
pub mod data_cursor;
mod empty_leaves;
mod failed_blocks;
mod findings;
mod flatten;
mod flatten_copy;
mod flatten_cursor;
mod flush;
mod free_space;
mod freed;
mod generations;
mod grow;
mod guesses;
mod held_slices;
mod in_flight;
mod inspect;
mod instant_restore;
mod integrity_records;
mod intent_recovery;
mod invariants;
mod journal;
mod journal_feature;
mod journal_reader;
mod journaled_data;
mod leaf;
mod merge;
mod merge_backlog;
mod merge_backward;
mod metadata_scrub;
mod mirrored;
mod mirrors;
mod offload;
mod offload_reclaim;
mod open;
mod open_damage;
mod open_id_advance;
mod open_progress;
mod overflow_pages;
mod packing;
mod page_images;
mod pages;
mod phase;
mod read;
mod recheck;
mod reclaim;
mod relocation;
mod replay;
mod replica_report;
mod reservation;
mod restore_progress;
pub mod revert_detection;
mod rollback_cost;
mod s3_feature;
mod salvage;
mod scrub;
mod session;
mod settle;
mod shared_extents;
mod slice;
pub mod slice_usage;
mod space_accounting;
mod stop;
mod unchecked;
mod undecided;
mod unpacking;
mod verify_checksums;
mod write;
mod write_history;
mod write_intent;
mod written_at_stop;
mod written_blocks;
mod written_set;
mod zero;

#[cfg(test)]
mod test;

pub use self::config::CoreConfig;
pub use self::counts::CoreCounts;

use self::active::{Active, Kind, Waiter};
use self::allocator::Allocator;
use self::checksum_cache::Checksums;
use self::errors::StoreFault;
use self::failed_blocks::FailedBlocks;
use self::flush::Flusher;
use self::format::geometry::{SPARE_SUPERBLOCK_OFFSET, SUPERBLOCK_OFFSETS};
use self::format::open_history::OpenHistory;
use self::format::superblock::Superblock;
use self::io::{CommandId, Drain, Effect, Event, IoId, IoKind, IoTable, Outbox, Response};
use self::journal::{Journal, Ticket};
use self::journal_feature::JournalFeature;
use self::pages::Pages;
use self::phase::{Phase, StopStage};
use self::reclaim::{Destination, Reclaim};
use self::slice::{Claim, Slice};
use self::status::{SliceState, StoreUsage};
use crate::limits::COMMANDS_MAX;
use shardmap::units::{EXTENT_BYTES, Lba, Moment, Nsid, OpenId};
use std::collections::{BTreeMap, VecDeque};

/// The state machine of a store.
#[derive(Debug)]
pub struct Core {
    config: CoreConfig,
    /// The time of the event that is being handled.
    now: Moment,
    phase: Phase,
    sb: Superblock,
    /// The superblock copy that is written first in the next update, which is the one that is not current.
    sb_next: usize,
    /// The remaining writes of the running superblock update, as offset and content.
    sb_writes: VecDeque<(u64, Vec<u8>)>,
    /// The first superblock update that records the end of the initial scrub, or 0 if it did not end in this run.
    initial_scrub_update: u64,
    was_clean: bool,
    /// The first tick of this opening. The high half is the superblock's update count at the open, so ticks of
    /// different openings never collide.
    first_tick: u64,
    open_history: OpenHistory,
    advance: open_id_advance::OpenIdAdvance,
    /// The remaining writes of the open history, as offset and content. An open puts its repairs before them.
    serial_writes: VecDeque<(u64, Vec<u8>)>,
    /// Set while a reverted store is being opened: the open IDs that are missing from its history, and the status to
    /// report when the open completes.
    reverted: Option<(Vec<OpenId>, Box<status::OpenStatus>)>,
    slices: BTreeMap<u32, Slice>,
    space: Allocator,
    /// The free space that is kept for the reservations of all slices.
    claimed: Claim,
    shared: shared_extents::SharedExtents,
    packing: packing::Packing,
    unpacking: unpacking::Unpacking,
    pages: Pages,
    journal: Journal,
    journaled_data: journaled_data::JournaledData,
    waiters: BTreeMap<(Ticket, u64), Waiter>,
    waiter_count: u64,
    flusher: Flusher,
    reclaim: Reclaim,
    checkpoint: Option<checkpoint::Checkpoint>,
    /// The repairs that wait for a checkpoint to start.
    repairs: std::collections::BTreeSet<checkpoint::Repair>,
    mirrors: mirrors::Mirrors,
    /// The parity of the last checkpoint. While the store opens, it covers the pages that have been loaded.
    parity: format::parity::Parity,
    /// The damage that the shell has not collected yet.
    metadata_damage: Vec<status::MetadataDamage>,
    journal_feature: JournalFeature,
    wants_salted_filler: bool,
    metadata_scrub: metadata_scrub::MetadataScrub,
    growing: Option<grow::Growing>,
    merge: merge::Merge,
    flatten_step: Option<flatten::FlattenStep>,
    flatten_batch: Option<flatten_copy::FlattenBatch>,
    s3_feature: s3_feature::S3Feature,
    checksums: Option<Checksums>,
    checksum_log: checksum_log::ChecksumLog,
    checksum_journal: checksum_journal::ChecksumJournal,
    intents: checksum_intents::ChecksumIntents,
    /// The slices that may have doubtful blocks.
    unchecked: BTreeMap<u32, unchecked::Unchecked>,
    integrity: integrity_records::IntegrityRecords,
    guessing: guesses::Guessing,
    decisions: Option<block_decisions::BlockDecisions>,
    scrub_pass: scrub::ScrubPass,
    /// The position of the recheck, until it ends.
    recheck: Option<data_cursor::Cursor>,
    /// A late part of `pump` has created work for an earlier part.
    pump_again: bool,
    failed: FailedBlocks,
    /// The slice and block that a heal is currently overwriting.
    healing: Option<(u32, Lba)>,
    /// All checksums are durable, so the clean stop may proceed.
    checksums_stopped: bool,
    /// The clean stop has journaled the recent and changed blocks, so no checkpoint may follow.
    has_saved_written: bool,
    settles: settle::Settles,
    watch: Option<replica_report::Watch>,
    ios: IoTable,
    data: Drain,
    active: Vec<Option<Active>>,
    active_count: usize,
    /// Writes and zeroes that wait for free space, a flush, a merge or a heal.
    parked: VecDeque<CommandId>,
    counts: CoreCounts,
    /// The credit that steps must earn before the invariants are verified again.
    verify_debt: usize,
}

impl Core {
    /// Handles one event. An invalid command gets a fault as its response.
    pub fn step(&mut self, now: Moment, event: Event<'_>, out: &mut Outbox) {
        self.now = now;
        match event {
            Event::Start => self.start_open(out),
            Event::Submitted {
                id,
                nsid,
                association,
                command,
            } => {
                self.on_submitted(id, nsid, association, command, out);
            }
            Event::WriteSubmitted {
                id,
                nsid,
                association,
                command,
                sums,
            } => {
                self.intents.submitted = Some(sums.into());
                self.on_submitted(id, nsid, association, command, out);
                self.intents.submitted = None;
            }
            Event::IoDone { io, result } => self.on_io_done(io, result.map(|()| &[][..]), out),
            Event::DataDone { io, sums } => self.on_io_done(io, Ok(sums), out),
            Event::MetaRead { io, bytes } => self.on_meta_read(io, bytes, out),
            Event::Timer => {}
            Event::CacheEnabled => self.on_cache_enabled(),
            Event::EnableChecksumJournal => self.journal_feature = JournalFeature::Wanted,
            Event::AdvanceOpenIds => self.advance.enable(),
            Event::SaltFiller => self.wants_salted_filler = true,
            Event::DeviceLost { what, errno } => self.poison(what, errno, out),
            Event::Stop => self.begin_stop(out),
        }
        self.pump(out);
        while self.pump_again {
            self.pump(out);
        }
        self.update_deadline();
        self.check_invariants();
        if cfg!(debug_assertions) {
            self.verify_if_due(invariants::STEP_CREDIT);
        }
    }

    /// Starts any work that has become possible.
    fn pump(&mut self, out: &mut Outbox) {
        self.pump_again = false;
        if !matches!(self.phase, Phase::Serving | Phase::Stopping(_)) {
            return;
        }
        self.append_guesses();
        self.sync_if_due();
        self.continue_releasing(out);
        self.refill_page_reserve();
        self.continue_journal_feature();
        self.salt_filler_if_wanted();
        self.pump_checksums(out);
        self.pace_writes(out);
        self.continue_backward(out);
        self.continue_unpacking(out);
        self.continue_packing(out);
        self.continue_relocation(out);
        self.continue_flatten(out);
        self.start_flush_run(out);
        self.continue_settles(out);
        self.start_journal_record(out);
        self.start_checkpoint_if_due(out);
        self.continue_growth(out);
        self.start_list(out);
        self.continue_merge(out);
        self.start_trims(out);
        self.continue_mirrors(out);
        self.advance_open_id_if_due(out);
        if let Phase::Stopping(_) = self.phase {
            self.continue_stop(out);
        }
    }

    /// Handles a finished device operation. `sums` holds the checksums of the transferred blocks, or the errno.
    #[allow(clippy::too_many_lines, reason = "one arm per kind of operation")]
    fn on_io_done(&mut self, io: IoId, sums: Result<&[u32], i32>, out: &mut Outbox) {
        let result = sums.map(|_| ());
        match (self.ios.end(io), result) {
            (
                IoKind::Data {
                    command,
                    lba,
                    interval,
                    span,
                    since,
                    began,
                },
                _,
            ) => {
                self.data.leave(interval);
                self.intents.on_data_io_ended(io);
                self.note_outcome(command, lba, span, began, result, out);
                self.on_data_io(command, lba, span, since, sums, out);
                self.release_drained(out);
            }
            (IoKind::Copy(copy), Err(_)) if self.is_salvaging(copy) => self.read_source(copy, out),
            (IoKind::Copy(copy), _)
                if sums.is_ok_and(|it| self.has_copied_unmarked_damage(copy, it)) =>
            {
                self.replace_with_filler(copy, out);
            }
            (IoKind::Copy(copy), _) => self.on_copy_io(copy, sums.ok(), out),
            (IoKind::SalvageRead(copy), _) => self.on_source_unreadable(copy, out),
            (IoKind::SalvageFiller(copy), _) => self.on_source_replaced(copy, result, out),
            (IoKind::Filler(copy), result) => self.on_filler_written(copy, result),
            (IoKind::MergeFlush, result) => self.on_merge_flush(result, out),
            (IoKind::ChecksumsRead(checksum_block), Err(errno)) => {
                self.on_checksums_read(checksum_block, Err(errno), out);
            }
            (IoKind::ChecksumsRead(checksum_block), Ok(())) => {
                unreachable!("checksum block {checksum_block} without bytes")
            }
            (IoKind::ChecksumsWrite(checksum_block), result) => {
                self.on_checksums_io(Some(checksum_block), result, out);
            }
            (IoKind::ChecksumsFlush, result) => self.on_checksums_io(None, result, out),
            (IoKind::Flush, Ok(())) => self.on_flushed(out),
            (IoKind::Flush, Err(errno)) => self.poison("device flush", errno, out),
            (IoKind::Journal, Ok(())) => self.on_journal_part(out),
            (IoKind::Journal, Err(errno)) => self.poison("journal write", errno, out),
            (IoKind::Checkpoint, Ok(())) => self.on_checkpoint_io(out),
            (IoKind::Checkpoint, Err(errno)) => self.poison("checkpoint write", errno, out),
            (IoKind::MetadataScrub, _) => self.on_metadata_scrubbed(None, out),
            (IoKind::Mirror(io), _) => self.on_mirror_io(io, result.map(|()| &[][..]), out),
            (IoKind::OldVersion(structure, role), _) => {
                self.on_old_version(structure, role, None, out)
            }
            (IoKind::Growth, result) => self.on_growth_io(result),
            (IoKind::GrowthFlush, Ok(())) => self.on_growth_flushed(),
            (IoKind::GrowthFlush, Err(errno)) => self.poison("device flush", errno, out),
            (IoKind::Superblock, result) => self.on_superblock(result, out),
            (IoKind::OpenHistory, result) => self.on_open_history_written(result, out),
            (IoKind::OpenIdAdvance(copy), _) => self.on_advance_written(copy, result, out),
            (IoKind::Trim { first, count }, _) => {
                self.on_trimmed(first..first + count, result, out)
            }
            (IoKind::Open(what), Ok(())) => unreachable!("open read {what} without bytes"),
            (IoKind::Open(number), Err(errno)) => self.on_meta_read_failed(number, errno, out),
            (IoKind::OpenFlush, Err(errno)) => self.open_io_failed(errno, out),
            (IoKind::OpenFlush, Ok(())) => self.continue_redo(out),
            (IoKind::Overwritten { block, attempt }, _) => {
                self.on_overwritten_block_read(block, attempt, sums, out)
            }
            (IoKind::Redo { offset_bytes }, _) => self.on_redone(offset_bytes, result, out),
        }
    }

    fn on_superblock(&mut self, result: Result<(), i32>, out: &mut Outbox) {
        if let Err(errno) = result {
            if matches!(self.phase, Phase::Opening(_)) {
                self.open_io_failed(errno, out);
            } else {
                self.poison("superblock write", errno, out);
            }
            return;
        }
        self.sb_writes.pop_front();
        if !self.sb_writes.is_empty() {
            return self.write_superblock_copy(out);
        }
        if self.is_committing_growth() {
            return self.finish_growth(out);
        }
        if self.failed.is_writing() {
            return self.on_listed(out);
        }
        match self.phase {
            Phase::Opening(_) => self.finish_open(out),
            Phase::Stopping(StopStage::Superblock) => self.finish_stop(out),
            Phase::Serving | Phase::Stopping(_) => self.on_checkpoint_committed(out),
            Phase::Poisoned(_) | Phase::Over => {}
        }
    }

    /// Writes the superblock to the non-current copy, to the other one, and then to the spare. Nothing depends on the
    /// update until all are durable, so the store survives a torn write together with the loss of any copy.
    fn write_superblock(&mut self, out: &mut Outbox) {
        self.sb.update += 1;
        self.sb.failed = self.failed.list();
        self.sb.proven = self.journal.proven();
        let bytes = self.sb.encode();
        let copies = [self.sb_next, 1 - self.sb_next].map(|copy| SUPERBLOCK_OFFSETS[copy]);
        let spare = self.sb.checksum_journal.then_some(SPARE_SUPERBLOCK_OFFSET);
        self.sb_writes = copies
            .into_iter()
            .chain(spare)
            .map(|offset| (offset, bytes.clone()))
            .collect();
        self.write_superblock_copy(out);
    }

    fn write_superblock_copy(&mut self, out: &mut Outbox) {
        let (offset_bytes, bytes) = self.sb_writes[0].clone();
        let io = self.ios.start(IoKind::Superblock);
        out.push(Effect::WriteMeta {
            io,
            offset_bytes,
            bytes,
            durable: true,
        });
    }

    /// Takes the store out of service after a failed metadata write or flush. The state of the device is then unknown,
    /// so nothing is retried.
    fn poison(&mut self, what: &'static str, errno: i32, out: &mut Outbox) {
        if matches!(self.phase, Phase::Poisoned(_) | Phase::Over) {
            return;
        }
        let fault = StoreFault::Poisoned { what, errno };
        self.phase = Phase::Poisoned(fault.clone());
        out.push(Effect::Poisoned(fault.clone()));
        self.sb_writes.clear();
        self.parked.clear();
        self.failed.drop_waiters();
        self.s3_feature.fail_waiting(|_| true, &fault, out);
        self.end_growth(Err(fault.clone()), out);
        if let Some(step) = self.flatten_step.take() {
            out.push(Effect::respond(step.command, Err(fault.clone())));
        }
        for (_, waiter) in std::mem::take(&mut self.waiters) {
            if let Waiter::Respond(command, _) = waiter {
                out.push(Effect::respond(command, Err(fault.clone())));
            }
        }
        for slice in self.slices.values_mut() {
            let waiting = slice.opening.take().map(|o| o.command);
            let closing = slice
                .closing
                .drain(..)
                .chain(slice.removing.take())
                .map(|(c, _)| c)
                .chain(slice.changes.take_waiting());
            for command in waiting.into_iter().chain(closing) {
                out.push(Effect::respond(command, Err(fault.clone())));
            }
        }
        // Commands with device operations in flight get their response when those operations finish.
        self.abort_checks();
        self.abort_held_writes(errno, out);
        for index in 0..self.active.len() {
            if self.active[index].as_ref().is_some_and(|a| a.ios == 0) {
                let id = CommandId(u32::try_from(index).expect("bounded"));
                self.finish(id, Err(fault.clone()), out);
            }
        }
    }

    fn activate(&mut self, id: CommandId, nsid: u32, kind: Kind) {
        let interval = self.slices.get_mut(&nsid).expect("admitted").drain.enter();
        let index = id.0 as usize;
        if self.active.len() <= index {
            self.active.resize_with(index + 1, || None);
        }
        let active = Active {
            nsid,
            interval,
            kind,
            ios: 0,
            fault: None,
            listed_failed: false,
            wrote_filler: false,
            short_since: None,
        };
        assert!(
            self.active[index].replace(active).is_none(),
            "command slot {index} in use"
        );
        self.active_count += 1;
    }

    fn active_mut(&mut self, id: CommandId) -> &mut Active {
        self.active[id.0 as usize]
            .as_mut()
            .expect("command is active")
    }

    /// Completes an admitted command and sends its response.
    fn finish(&mut self, id: CommandId, result: Result<Response, StoreFault>, out: &mut Outbox) {
        let active = self.active[id.0 as usize]
            .take()
            .expect("a command ends once");
        self.active_count -= 1;
        assert_eq!(
            active.ios, 0,
            "response sent with device operations in flight"
        );
        self.record_written(&active);
        let succeeded = result.is_ok();
        out.push(Effect::respond(id, result));
        let slice = self
            .slices
            .get_mut(&active.nsid)
            .expect("outlives its commands");
        match &active.kind {
            Kind::Write {
                range, restores, ..
            } => {
                for region in range.regions() {
                    slice.leave_region(region.0);
                }
                if *restores {
                    slice.restore.on_write_done(*range, succeeded);
                }
            }
            Kind::Zero { marked, .. } => marked.iter().for_each(|r| slice.leave_region(*r)),
            Kind::Read { .. }
            | Kind::Scrub(_)
            | Kind::Heal(_)
            | Kind::Flush
            | Kind::ClearMarks { .. }
            | Kind::Confirm(_)
            | Kind::Entry(_) => {}
        }
        slice.drain.leave(active.interval);
        self.on_drained(active.nsid, out);
    }

    /// Registers a device operation of a command. It covers `blocks` blocks, starting at block `lba` of the volume.
    fn start_data(&mut self, command: CommandId, lba: Lba, offset_bytes: u64, blocks: u32) -> IoId {
        let interval = self.data.enter();
        let active = self.active_mut(command);
        active.ios += 1;
        let writes = matches!(active.kind, Kind::Write { .. });
        let span = self.span(offset_bytes, blocks);
        let since = self.begin_io(span, writes);
        let began = self.failed.now();
        self.ios.start(IoKind::Data {
            command,
            lba,
            interval,
            span,
            since,
            began,
        })
    }

    fn on_data_done(&mut self, id: CommandId, result: Result<(), StoreFault>, out: &mut Outbox) {
        let poisoned = match &self.phase {
            Phase::Poisoned(fault) => Some(fault.clone()),
            Phase::Opening(_) | Phase::Serving | Phase::Stopping(_) | Phase::Over => None,
        };
        let active = self.active_mut(id);
        active.ios -= 1;
        if let Err(fault) = result {
            active.fault.get_or_insert(fault);
        }
        if active.ios > 0 {
            return;
        }
        let is_heal = matches!(active.kind, Kind::Heal(_));
        if let Some(fault) = poisoned {
            if is_heal {
                self.healing = None;
            }
            return self.finish(id, Err(fault), out);
        }
        let fault = active.fault.take();
        if is_heal {
            return self.on_healed(id, fault, out);
        }
        if matches!(active.kind, Kind::Write { .. }) {
            self.on_written(id, fault, out);
        } else if matches!(active.kind, Kind::Scrub(_)) {
            self.finish_scrub(id, out);
        } else {
            self.finish_read(id, fault, out);
        }
    }

    fn wait_for(&mut self, ticket: Ticket, waiter: Waiter) {
        self.waiter_count += 1;
        self.waiters.insert((ticket, self.waiter_count), waiter);
    }

    fn start_journal_record(&mut self, out: &mut Outbox) {
        self.append_checksums_if_due();
        if self.is_clearing_journal() {
            return;
        }
        let Some(parts) = self.journal.next_record(&self.sb) else {
            return;
        };
        self.counts.journal_commits += 1;
        for (offset_bytes, bytes) in parts {
            let io = self.ios.start(IoKind::Journal);
            out.push(Effect::WriteMeta {
                io,
                offset_bytes,
                bytes,
                durable: !self.journal.needs_flush(),
            });
        }
    }

    fn on_journal_part(&mut self, out: &mut Outbox) {
        let durable = self.journal.part_done();
        self.advance.on_change();
        if matches!(self.phase, Phase::Poisoned(_)) {
            return;
        }
        if self.journal.awaits_flush() {
            return self.flush_device(out);
        }
        let Some(durable) = durable else {
            return;
        };
        let false_headers = std::mem::take(&mut self.journal.false_headers);
        self.erase_false_headers(&false_headers);
        let later = self.waiters.split_off(&(Ticket(durable.0 + 1), 0));
        let ready = std::mem::replace(&mut self.waiters, later);
        for (_, waiter) in ready {
            self.on_durable(waiter, out);
        }
    }

    fn on_durable(&mut self, waiter: Waiter, out: &mut Outbox) {
        match waiter {
            Waiter::Marked { nsid, regions } => self.on_marked(nsid, &regions),
            Waiter::Unmarked(id) => self.continue_clear_marks(id, out),
            Waiter::Begin(id) => self.begin(id, out),
            Waiter::Finish(id) => {
                let response = match &self.active_mut(id).kind {
                    Kind::Entry(response) => response.clone(),
                    Kind::Read { .. }
                    | Kind::Write { .. }
                    | Kind::Zero { .. }
                    | Kind::Scrub(_)
                    | Kind::Heal(_)
                    | Kind::ClearMarks { .. }
                    | Kind::Confirm(_)
                    | Kind::Flush => Response::Done,
                };
                self.finish(id, Ok(response), out);
            }
            Waiter::Respond(command, response) => {
                out.push(Effect::respond(command, Ok(response)));
            }
            Waiter::Open(nsid) => self.on_drained(nsid.0, out),
            Waiter::ChecksumsJournaled(end) => self.on_checksums_journaled(end, out),
            Waiter::Unmark(id) => self.unmark_step(id, out),
            Waiter::CompleteSlice(id, stamp) => self.complete_slice(id, stamp),
            Waiter::Finding(block) => self.advance_finding(block),
            Waiter::Intent(io) => self.on_intent_durable(io, out),
            Waiter::Written(id) => self.on_written(id, None, out),
            Waiter::Guessed(checks) => self.on_guesses_durable(checks, out),
            Waiter::Flushed => self.finish_flush_run(out),
            Waiter::Freed(extents) => self.quarantine(extents, Destination::Pool, out),
            Waiter::Changed(nsid) => self.on_changed(nsid.0, out),
            Waiter::Merged => self.on_merged(),
            Waiter::Release(id) => self.finish_release(id),
            Waiter::Invalidated => self.on_invalidated(out),
        }
    }

    /// Returns the status of a slice, or `None` if it does not exist or is being removed.
    pub fn slice(&self, nsid: Nsid) -> Option<SliceState> {
        self.slices
            .get(&nsid.0)
            .filter(|s| s.removing.is_none())
            .map(|s| self.state_of(s))
    }

    /// Iterates over all slices in order of namespace ID.
    pub fn slices(&self) -> impl Iterator<Item = SliceState> + '_ {
        self.slices
            .values()
            .filter(|s| s.removing.is_none())
            .map(|s| self.state_of(s))
    }

    fn state_of(&self, slice: &Slice) -> SliceState {
        let unchecked = self.unchecked.get(&slice.spec.nsid.0);
        slice.state(
            &self.sb,
            self.advance.opened_as,
            self.was_clean,
            self.space_left(Some(slice)),
            unchecked.map(|it| (it.crash_peers(slice.epoch), it.earlier_peers)),
            self.guesses_recorded_index(slice.spec.nsid),
        )
    }

    /// Returns the store's UUID, which is all zeroes until the superblock has been read.
    pub const fn store(&self) -> [u8; 16] {
        self.sb.store
    }

    /// Returns the path of the device.
    pub fn path(&self) -> &str {
        &self.config.path
    }

    pub fn usage(&self) -> StoreUsage {
        StoreUsage {
            capacity_bytes: self.sb.geometry.capacity_bytes(),
            free_bytes: self.free_extents() * u64::from(EXTENT_BYTES),
            reserved_free_bytes: self.claimed.extents * u64::from(EXTENT_BYTES),
            returning_bytes: self.not_yet_free() * u64::from(EXTENT_BYTES),
            overflow_bytes: u64::from(self.pages.extent_count()) * u64::from(EXTENT_BYTES),
            pages: self.pages.count(),
            pages_used: self.pages.used(),
            journal_bytes: self.sb.geometry.journal_bytes,
            journal_used_bytes: self.journal.used_bytes(),
            space: self.space_left(None),
        }
    }

    /// Returns the regions of a slice whose write-intent bits are durable.
    #[cfg(test)]
    fn marked_regions(&self, nsid: u32) -> roaring::RoaringBitmap {
        self.slices[&nsid].marks.clone()
    }

    /// Returns the snapshots of a slice and whether each is pending.
    #[cfg(test)]
    fn generations(&self, nsid: u32) -> Option<BTreeMap<u32, bool>> {
        let slice = self.slices.get(&nsid)?;
        Some(slice.generations.snapshots().clone())
    }

    #[cfg(test)]
    const fn growths(&self) -> u32 {
        self.sb.growths
    }

    /// Counts the extents in use that lie in segments added by growths.
    #[cfg(test)]
    fn extents_used_of_growths(&self) -> u64 {
        let first = self.sb.geometry.first().extents;
        let leaves = self.slices.values().flat_map(|s| s.leaves.values());
        let used = leaves.flat_map(leaf::Leaf::physical);
        used.filter(|extent| *extent >= first).count() as u64
    }

    /// Limits the number of cached checksum blocks, so that tests exercise eviction.
    #[cfg(test)]
    const fn limit_checksums(&mut self, blocks: usize) {
        if let Some(checksums) = &mut self.checksums {
            checksums.set_limit(blocks);
        }
    }

    #[cfg(test)]
    fn in_checkpoint(&self) -> bool {
        self.checkpoint.is_some()
    }

    #[cfg(test)]
    fn is_merged(&self, nsid: u32) -> bool {
        self.slices[&nsid].is_merged()
    }

    pub const fn counts(&self) -> &CoreCounts {
        &self.counts
    }

    fn check_invariants(&self) {
        assert!(self.active_count <= COMMANDS_MAX);
        assert!(self.journal.used_bytes() < self.sb.geometry.journal_bytes);
        assert!(self.parked.len() <= self.active_count);
    }
}
