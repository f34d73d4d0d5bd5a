//! Checkpoints, which write dirty metadata pages so that the journal can be truncated.
//!
//! A checkpoint writes each dirty page to its alternate copy, writes the directory, flushes the device, and commits by
//! writing the superblock. The journal's tail then advances. Until the commit, the old copies and the old tail stay
//! valid.
//!
//! The alternate copy of a page holds its mirror, so the parity protects the page until it is mirrored again (J4). The
//! checkpoint first reads the versions that it replaces, to remove them from the parity. It commits the new parity
//! together with the pages.
//!
//! Pages are captured one at a time while IO continues, so a captured page may be newer than the journal. This is safe
//! because the data that it refers to was written before the capture, and the flush before the superblock makes it
//! durable. Replay may also apply older records to such a page again; see `Leaf::replay`.
//! [`Core::checkpoint_excludes`] lists the changes that a captured page must not include.

use super::Core;
use super::checksum_cache::Checksums;
use super::errors::StoreFault;
use super::format::directory::{self, PAGES_PER_DIRECTORY_PAGE, PageCopy};
use super::format::geometry::JOURNAL_OFFSET;
use super::format::open_history::OPEN_HISTORY_OFFSETS;
use super::format::parity::{PARITY_BYTES, Parity, parity_offset};
use super::format::{mirror, overflow, segments};
use super::io::{Effect, IoKind, Outbox};
use super::journal::Tail;
use super::journal_feature::JournalFeature;
use super::leaf::CellKey;
use super::mirrored::{Mirrored, Role, stored_checksum};
use super::pages::{PageOf, Pages};
use super::phase::{Phase, StopStage};
use crate::limits::CHECKPOINT_WRITES_MAX;
use shardmap::units::BLOCK_BYTES;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The versions that the checkpoint replaces are read.
    OldVersions,
    Pages,
    /// The checkpoint that sets the journal feature writes the dirty checksum blocks in advance. This shortens the next
    /// stage, during which everything that needs a journaled checksum waits.
    EarlyChecksums,
    /// The directory is written, and with the journal feature also the parity and the dirty checksum blocks.
    Directory,
    Flush,
    Superblock,
    /// The checkpoint is committed, and parts of the journal are erased. New records wait.
    ClearJournal,
}

/// What a checkpoint must do to repair damaged metadata, besides its ordinary work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Repair {
    /// Nothing. Every checkpoint writes the dirty pages, the parity and the superblocks, and frees the journal.
    Plain,
    Directory(u32),
    /// Overwrite this copy of the open history. The others are left alone.
    OpenHistory(usize),
    Segments,
    /// Overwrite this part of the journal once it is free, because an open reads the whole ring. The part is
    /// unreadable, and the drive then remaps it, or it has a false header.
    EraseJournal {
        offset_bytes: u64,
        len_bytes: u32,
    },
}

/// An operation that cannot run at every point of a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    /// A merge of cells, the compaction of cells pages, or the removal of an empty or offloaded leaf.
    MergeStep,
    RemoveSlice,
    GrowStore,
}

#[derive(Debug)]
pub(super) struct Checkpoint {
    stage: Stage,
    /// The position at which replay will begin once the checkpoint is committed.
    tail: Tail,
    /// The old versions that have not been read yet.
    unread: Vec<Mirrored>,
    /// An old version has no valid copy, so the parity cannot be updated.
    lacks_old_version: bool,
    /// The device has been sent a test write since then.
    has_tested_device: bool,
    /// The parity to commit.
    parity: Parity,
    needs_parity_write: bool,
    /// The checksum of each new version.
    new_checksums: Vec<(Mirrored, u32)>,
    pages: BTreeSet<u32>,
    /// These pages are captured last, because they list the copies that the others have got.
    overflow_directories: BTreeSet<u32>,
    /// Images of pages that had to be captured early, and structures to repair, with their byte offsets.
    ready: VecDeque<(u64, Vec<u8>)>,
    directory: VecDeque<u32>,
    /// Directory pages that were written to their alternate copy.
    flips: Vec<u32>,
    staged: BTreeMap<u32, PageCopy>,
    in_flight: usize,
    /// The feature bit for S3 slices in the superblock that commits the checkpoint.
    s3_feature: bool,
    /// The checkpoint sets the feature bit for the checksum journal.
    sets_journal_feature: bool,
    repairs: BTreeSet<Repair>,
    /// The checkpoint sees removed slices and new pages, as in release 0.3. An open must still accept the result.
    #[cfg(test)]
    pub(super) has_old_rules: bool,
}

impl Core {
    pub(super) fn start_checkpoint_if_due(&mut self, out: &mut Outbox) {
        if self.is_checkpoint_due() && !self.mirrors.is_busy() {
            self.start_checkpoint(out);
        }
    }

    pub(super) fn is_checkpoint_due(&self) -> bool {
        let busy = self.checkpoint.is_some() || self.growing.is_some();
        let busy = busy || self.merge.is_unsettled();
        let may_change = matches!(
            self.phase,
            Phase::Serving | Phase::Stopping(StopStage::Draining)
        );
        let changes_feature = may_change && self.needs_s3_feature() != self.s3_feature.is_set();
        let changes_feature = changes_feature || self.journal_feature == JournalFeature::Ready;
        let is_filling = self.journal.is_filling() || self.checksum_log.needs_checkpoint();
        let has_work = !self.repairs.is_empty() || self.has_overflow_surplus();
        !busy && (is_filling || changes_feature || has_work)
    }

    pub(super) fn start_checkpoint(&mut self, out: &mut Outbox) {
        let sets_journal_feature = self.begin_journal_feature_update();
        self.plan_checkpoint(sets_journal_feature);
        if self.sb.checksum_journal {
            self.queue_old_versions();
        }
        self.continue_checkpoint(out);
    }

    /// Creates a checkpoint of the dirty pages, with an empty parity.
    fn plan_checkpoint(&mut self, sets_journal_feature: bool) {
        let has_mirrors = sets_journal_feature || self.sb.checksum_journal;
        let repairs = std::mem::take(&mut self.repairs);
        let rewritten = repairs
            .iter()
            .flat_map(|repair| self.rewrite_in_place(*repair, has_mirrors));
        let ready = rewritten.collect();
        self.checksum_log
            .on_checkpoint_started(self.sb.geometry.journal_bytes);
        self.retire_overflow_extents();
        let (pages, overflow_directories) = self.pages.dirty();
        self.checkpoint = Some(Checkpoint {
            stage: Stage::OldVersions,
            tail: self.journal.head(),
            unread: Vec::new(),
            lacks_old_version: false,
            has_tested_device: false,
            parity: Parity::default(),
            needs_parity_write: has_mirrors,
            new_checksums: Vec::new(),
            directory: directory_pages(pages.iter().chain(&overflow_directories), &repairs),
            pages,
            overflow_directories,
            ready,
            flips: Vec::new(),
            staged: BTreeMap::new(),
            in_flight: 0,
            s3_feature: self.begin_s3_feature_update(),
            sets_journal_feature,
            repairs,
            #[cfg(test)]
            has_old_rules: false,
        });
    }

    /// Makes the checkpoint update the current parity.
    fn queue_old_versions(&mut self) {
        let checkpoint = self.checkpoint.as_mut().expect("running");
        let pages = checkpoint
            .pages
            .iter()
            .chain(&checkpoint.overflow_directories)
            .copied();
        let pages = pages.filter(|page| self.pages.current_copy(*page) != PageCopy::Free);
        let directory = checkpoint
            .directory
            .iter()
            .copied()
            .map(Mirrored::Directory);
        checkpoint.unread = directory.chain(pages.map(Mirrored::Page)).rev().collect();
        checkpoint.parity = self.parity.clone();
    }

    fn read_old_versions(&mut self, out: &mut Outbox) {
        while let Some(checkpoint) = &mut self.checkpoint
            && checkpoint.in_flight < CHECKPOINT_WRITES_MAX
            && let Some(structure) = checkpoint.unread.pop()
        {
            self.read_old_version(structure, Role::Primary, out);
        }
    }

    fn read_old_version(&mut self, structure: Mirrored, role: Role, out: &mut Outbox) {
        self.checkpoint.as_mut().expect("running").in_flight += 1;
        out.push(Effect::ReadMeta {
            io: self.ios.start(IoKind::OldVersion(structure, role)),
            offset_bytes: self.copy_offset(structure, role).expect("it is stored"),
            len_bytes: structure.len_bytes(),
        });
    }

    /// Removes an old version from the parity. `None` means that its read failed.
    pub(super) fn on_old_version(
        &mut self,
        structure: Mirrored,
        role: Role,
        bytes: Option<&[u8]>,
        out: &mut Outbox,
    ) {
        if !matches!(self.phase, Phase::Serving | Phase::Stopping(_)) {
            return self.on_checkpoint_io(out);
        }
        let valid = bytes.filter(|bytes| self.is_valid_copy(structure, role, bytes));
        let checkpoint = self.checkpoint.as_mut().expect("running");
        match (role, valid) {
            (Role::Primary, Some(bytes)) => {
                structure.remove_from(&mut checkpoint.parity, self.sb.store, bytes)
            }
            (Role::Primary, None) => {
                if !self.mirrors.is_rebuilt(structure) {
                    self.report_damaged_copy(structure, role, bytes.is_none());
                }
                self.read_old_version(structure, Role::Mirror, out);
            }
            (Role::Mirror, Some(bytes)) => {
                let bytes = mirror::convert(bytes);
                structure.remove_from(&mut checkpoint.parity, self.sb.store, &bytes);
                // The parity covers only one damaged page, so repair this one before its mirror is overwritten.
                checkpoint.in_flight += 1;
                out.push(Effect::WriteMeta {
                    io: self.ios.start(IoKind::Checkpoint),
                    offset_bytes: self
                        .copy_offset(structure, Role::Primary)
                        .expect("it was read"),
                    bytes,
                    durable: true,
                });
            }
            (Role::Mirror, None) => checkpoint.lacks_old_version = true,
        }
        self.on_checkpoint_io(out);
    }

    /// Writes to the unused place of the parity. The old versions may be unreadable because the whole device has failed.
    /// Its failed writes must not tear the mirrors, which may be the only good copies of several pages.
    fn test_device(&mut self, out: &mut Outbox) {
        self.checkpoint.as_mut().expect("running").in_flight += 1;
        out.push(Effect::WriteMeta {
            io: self.ios.start(IoKind::Checkpoint),
            offset_bytes: parity_offset(self.sb.checkpoint + 1),
            bytes: vec![0; PARITY_BYTES as usize],
            durable: true,
        });
    }

    /// Replaces a checkpoint that has written no page yet by one that writes all pages, and so needs no old parity.
    fn restart_with_all_pages(&mut self) {
        let mut abandoned = self.checkpoint.take().expect("running");
        self.repairs.append(&mut abandoned.repairs);
        let stored = self
            .stored_structures()
            .filter(|it| *it != Mirrored::Segments);
        let captured = abandoned.staged.into_keys().map(Mirrored::Page);
        for structure in Vec::from_iter(stored.chain(captured)) {
            self.rewrite_from_memory(structure);
        }
        self.mirrors.on_full_rewrite();
        self.plan_checkpoint(false);
    }

    /// Returns the writes, as offset and content, that repair a structure that checkpoints do not otherwise write.
    fn rewrite_in_place(&self, repair: Repair, has_mirrors: bool) -> Vec<(u64, Vec<u8>)> {
        let sb = &self.sb;
        match repair {
            Repair::OpenHistory(copy) => vec![(
                OPEN_HISTORY_OFFSETS[copy],
                self.open_history.encode_current(sb.store),
            )],
            Repair::Segments => {
                let table = segments::encode(sb.store, sb.geometry.growths());
                let mirror = has_mirrors
                    .then(|| (segments::mirror_offset(sb.growths), mirror::convert(&table)));
                mirror
                    .into_iter()
                    .chain([(segments::table_offset(sb.growths), table)])
                    .collect()
            }
            Repair::Plain | Repair::Directory(_) | Repair::EraseJournal { .. } => Vec::new(),
        }
    }

    pub(super) fn on_checkpoint_io(&mut self, out: &mut Outbox) {
        let checkpoint = self.checkpoint.as_mut().expect("the write is in flight");
        checkpoint.in_flight -= 1;
        if matches!(self.phase, Phase::Serving | Phase::Stopping(_)) {
            self.continue_checkpoint(out);
        }
    }

    fn continue_checkpoint(&mut self, out: &mut Outbox) {
        loop {
            let checkpoint = self.checkpoint.as_mut().expect("running");
            match checkpoint.stage {
                Stage::OldVersions => self.read_old_versions(out),
                Stage::Pages => self.write_pages(out),
                Stage::Directory => self.write_directory(out),
                Stage::EarlyChecksums | Stage::Flush | Stage::Superblock | Stage::ClearJournal => {}
            }
            let checkpoint = self.checkpoint.as_mut().expect("running");
            if checkpoint.in_flight > 0 {
                return;
            }
            if checkpoint.lacks_old_version {
                if !std::mem::replace(&mut checkpoint.has_tested_device, true) {
                    return self.test_device(out);
                }
                self.restart_with_all_pages();
                continue;
            }
            checkpoint.stage = match checkpoint.stage {
                Stage::OldVersions => Stage::Pages,
                Stage::Pages if checkpoint.sets_journal_feature => Stage::EarlyChecksums,
                Stage::Pages | Stage::EarlyChecksums => Stage::Directory,
                Stage::Directory if self.config.volatile_cache => {
                    checkpoint.in_flight += 1;
                    let io = self.ios.start(IoKind::Checkpoint);
                    out.push(Effect::Flush { io });
                    Stage::Flush
                }
                Stage::Directory | Stage::Flush => Stage::Superblock,
                Stage::Superblock => unreachable!("ends by on_checkpoint_committed"),
                Stage::ClearJournal => return self.finish_checkpoint(out),
            };
            if matches!(checkpoint.stage, Stage::EarlyChecksums | Stage::Directory) {
                let has_feature = checkpoint.sets_journal_feature || self.sb.checksum_journal;
                if checkpoint.sets_journal_feature && checkpoint.stage == Stage::Directory {
                    self.begin_checksum_journal();
                }
                let writes = has_feature && self.write_checksums_for_checkpoint();
                self.checkpoint.as_mut().expect("running").in_flight += usize::from(writes);
            } else if checkpoint.stage == Stage::Superblock {
                // If a superblock write is in flight for the failed-block list, its completion commits the checkpoint.
                if !self.failed.is_writing() {
                    self.commit_checkpoint(out);
                }
                return;
            }
        }
    }

    /// Admits more writes if the running checkpoint has made progress.
    pub(super) fn pace_writes(&mut self, out: &mut Outbox) {
        let (Some(checkpoint), Some(checksums)) = (&self.checkpoint, &self.checksums) else {
            return;
        };
        let was_overfull = self.checksum_log.is_overfull();
        if let Some(pacing) = &mut self.checksum_log.pacing {
            let (left, later) = checkpoint.work(checksums);
            pacing.update(left, later);
        }
        if was_overfull && !self.checksum_log.is_overfull() {
            self.retry_parked(out);
            self.pump_again = true;
        }
    }

    fn write_pages(&mut self, out: &mut Outbox) {
        while let Some((offset, bytes)) = self.next_page() {
            self.write_checkpoint(offset, bytes, out);
        }
    }

    /// Returns the next page to write, if another write may be started.
    fn next_page(&mut self) -> Option<(u64, Vec<u8>)> {
        let mut checkpoint = self.checkpoint.as_mut().expect("running");
        while checkpoint.in_flight < CHECKPOINT_WRITES_MAX {
            if let Some(ready) = checkpoint.ready.pop_front() {
                return Some(ready);
            }
            let page = checkpoint.pages.pop_first();
            let page = page.or_else(|| checkpoint.overflow_directories.pop_first())?;
            let captured = self.capture(page);
            if captured.is_some() {
                return captured;
            }
            checkpoint = self.checkpoint.as_mut().expect("running");
        }
        None
    }

    /// Captures the current content of a page for the running checkpoint.
    fn capture(&mut self, page: u32) -> Option<(u64, Vec<u8>)> {
        let of = self.pages.capture(page);
        let (copy, captured) = match of {
            None => (PageCopy::Free, None),
            Some(of) => {
                let copy = match self.pages.current_copy(page) {
                    PageCopy::At(current) => 1 - current,
                    PageCopy::Free => 0,
                };
                let offset = self.page_offset(page, copy);
                let bytes = self.image(page, of);
                (PageCopy::At(copy), Some((offset, bytes)))
            }
        };
        let spare_offset = self.page_offset(page, 1);
        let checkpoint = self.checkpoint.as_mut().expect("running");
        checkpoint.staged.insert(page, copy);
        if let Some((_, bytes)) = &captured {
            checkpoint.add_version(Mirrored::Page(page), self.sb.store, bytes);
        }
        // The spare copy of a free page may still hold a mirror from the page's previous use.
        if let Some((_, bytes)) = &captured
            && self.pages.current_copy(page) == PageCopy::Free
            && (self.sb.checksum_journal || checkpoint.sets_journal_feature)
        {
            checkpoint
                .ready
                .push_back((spare_offset, mirror::convert(bytes)));
        }
        captured
    }

    /// Captures a page now if the running checkpoint has yet to do so, because it must not see the next change.
    pub(super) fn capture_early(&mut self, page: u32) {
        let listed = |c: &mut Checkpoint| c.pages.remove(&page);
        if self.checkpoint.as_mut().is_some_and(listed)
            && let Some(captured) = self.capture(page)
        {
            let checkpoint = self.checkpoint.as_mut().expect("running");
            checkpoint.ready.push_back(captured);
        }
    }

    /// Allocates any free metadata page. A running checkpoint still records it as free.
    pub(super) fn allocate_page(&mut self, of: PageOf) -> Option<u32> {
        let page = self.pages.next_free()?;
        #[cfg(test)]
        if self.checkpoint.as_ref().is_some_and(|it| it.has_old_rules) {
            return self.pages.allocate(of);
        }
        self.capture_early(page);
        self.pages.allocate(of)
    }

    /// Allocates a page for a slice or for write-intent bits.
    pub(super) fn allocate_slice_page(&mut self, of: PageOf) -> Result<u32, StoreFault> {
        let page = (self.pages.free_for_slices() > 0).then(|| self.allocate_page(of));
        let pages = self.pages.count();
        page.flatten().ok_or(StoreFault::NoPages { pages })
    }

    /// Adds a cells page if the cell does not fit. That moves cells between pages, and a running checkpoint must not
    /// see them in both pages or in neither, so the affected pages are captured first.
    pub(super) fn make_space(&mut self, nsid: u32, number: u32, key: CellKey) {
        let leaf = &self.slices[&nsid].leaves[&number];
        if leaf.has_space(key, 1) {
            return;
        }
        let page = self.pages.next_free().expect("counted before");
        let affected: Vec<u32> = leaf.pages().chain([page]).collect();
        affected
            .into_iter()
            .for_each(|page| self.capture_early(page));
        let allocated = self.pages.allocate(PageOf::Cells(nsid, number));
        assert_eq!(allocated, Some(page));
        let slice = self.slices.get_mut(&nsid).expect("has the leaf");
        let leaf = slice.leaves.get_mut(&number).expect("is there");
        if let Some(split) = leaf.add_page(key, page) {
            self.pages.touch(split);
        }
    }

    fn write_directory(&mut self, out: &mut Outbox) {
        while let Some(index) = self.next_directory() {
            let checkpoint = self.checkpoint.as_mut().expect("running");
            checkpoint.flips.push(index);
            let first = index * PAGES_PER_DIRECTORY_PAGE;
            let end = (first + PAGES_PER_DIRECTORY_PAGE).min(self.pages.fixed_count());
            let copies = (first..end).map(|page| checkpoint.copy_of(page, &self.pages));
            let (store, number) = (self.sb.store, self.sb.checkpoint + 1);
            let bytes = directory::encode(store, index, number, copies);
            checkpoint.add_version(Mirrored::Directory(index), store, &bytes);
            let copy = 1 - self.sb.directory_copy(index);
            let offset = self.sb.geometry.directory_page_offset(index, copy);
            self.write_checkpoint(offset, bytes, out);
        }
        let checkpoint = self.checkpoint.as_mut().expect("running");
        // If another write may start, all directory pages have been encoded.
        if checkpoint.in_flight < CHECKPOINT_WRITES_MAX
            && std::mem::take(&mut checkpoint.needs_parity_write)
        {
            let number = self.sb.checkpoint + 1;
            let bytes = checkpoint.parity.encode(self.sb.store, number);
            self.write_checkpoint(parity_offset(number), bytes, out);
        }
    }

    /// Returns the next directory page to write, if another write may be started.
    fn next_directory(&mut self) -> Option<u32> {
        let checkpoint = self.checkpoint.as_mut().expect("running");
        if checkpoint.in_flight >= CHECKPOINT_WRITES_MAX {
            return None;
        }
        checkpoint.directory.pop_front()
    }

    fn write_checkpoint(&mut self, offset_bytes: u64, bytes: Vec<u8>, out: &mut Outbox) {
        self.checkpoint.as_mut().expect("running").in_flight += 1;
        let io = self.ios.start(IoKind::Checkpoint);
        out.push(Effect::WriteMeta {
            io,
            offset_bytes,
            bytes,
            durable: false,
        });
    }

    /// Returns whether the checkpoint is writing the superblock, or is waiting to do so.
    pub(super) fn is_committing_checkpoint(&self) -> bool {
        let checkpoint = self.checkpoint.as_ref();
        checkpoint.is_some_and(|c| c.stage == Stage::Superblock)
    }

    /// Commits the checkpoint by writing the superblock. Its pages and directory are already durable.
    pub(super) fn commit_checkpoint(&mut self, out: &mut Outbox) {
        let checkpoint = self.checkpoint.as_ref().expect("running");
        self.sb.checkpoint += 1;
        self.sb.s3_slices = checkpoint.s3_feature;
        self.sb.tail_sequence = checkpoint.tail.sequence;
        self.sb.tail_offset = checkpoint.tail.offset;
        for index in &checkpoint.flips {
            self.sb.flip_directory(*index);
        }
        // The store must not use a new feature before it is durable.
        let had_journal_feature = self.sb.checksum_journal;
        self.sb.checksum_journal |= checkpoint.sets_journal_feature;
        self.write_superblock(out);
        self.sb.checksum_journal = had_journal_feature;
    }

    pub(super) fn on_checkpoint_committed(&mut self, out: &mut Outbox) {
        if self
            .checkpoint
            .as_ref()
            .is_some_and(|c| c.sets_journal_feature)
        {
            self.finish_journal_feature_update();
        }
        let checkpoint = self.checkpoint.as_mut().expect("running");
        assert_eq!(checkpoint.stage, Stage::Superblock);
        checkpoint.stage = Stage::ClearJournal;
        for repair in &checkpoint.repairs {
            if let Repair::EraseJournal {
                offset_bytes,
                len_bytes,
            } = *repair
                && !self.journal.is_written_since(checkpoint.tail, offset_bytes)
            {
                checkpoint.in_flight += 1;
                out.push(Effect::WriteMeta {
                    io: self.ios.start(IoKind::Checkpoint),
                    offset_bytes,
                    bytes: vec![0; len_bytes as usize],
                    durable: true,
                });
            }
        }
        if checkpoint.in_flight == 0 {
            self.finish_checkpoint(out);
        }
    }

    /// Returns whether an operation must wait for the running checkpoint.
    ///
    /// A checkpoint captures each page at another time, omits those that were clean when it started, and can commit
    /// before the newest journal entries are durable. It may therefore see a change only if that change is valid
    /// without any other page, and if replay can apply older entries on top of it. Every other change either waits
    /// here, or hides from the checkpoint with [`Self::capture_early`]:
    ///
    /// | change | page that is captured first | what an open could otherwise find |
    /// |---|---|---|
    /// | allocating a page | that page, as free | a page without its slice, or a clone without a valid parent |
    /// | splitting a cells page | all pages of the leaf | cells in both pages or in neither |
    /// | relocating a cell | its page | older entries that undo the move |
    /// | ending a flatten | the parent's slice page | a clone whose parent has deleted the snapshot |
    pub(super) fn checkpoint_excludes(&self, operation: Operation) -> bool {
        let Some(checkpoint) = &self.checkpoint else {
            return false;
        };
        match operation {
            // Replay must see exactly the cells that the step saw. A checkpoint also waits until the step is durable.
            Operation::MergeStep => true,
            // Both write the directory and the superblock. A checkpoint also waits for a growth.
            Operation::GrowStore => true,
            #[cfg(test)]
            Operation::RemoveSlice if checkpoint.has_old_rules => false,
            // The checkpoint would free only some pages of the slice.
            Operation::RemoveSlice => {
                checkpoint.stage == Stage::OldVersions || !checkpoint.pages.is_empty()
            }
        }
    }

    /// Requests a checkpoint that erases the blocks at these offsets of the ring.
    pub(super) fn erase_false_headers(&mut self, offsets: &[u64]) {
        self.repairs
            .extend(offsets.iter().map(|offset| Repair::EraseJournal {
                offset_bytes: JOURNAL_OFFSET + offset % self.sb.geometry.journal_bytes,
                len_bytes: BLOCK_BYTES,
            }));
    }

    pub(super) fn is_clearing_journal(&self) -> bool {
        let checkpoint = self.checkpoint.as_ref();
        checkpoint.is_some_and(|c| c.stage == Stage::ClearJournal)
    }

    /// Queues the mirroring of the structures that a committed checkpoint has replaced.
    fn queue_mirrors(&mut self, checkpoint: &Checkpoint) {
        let pages = checkpoint.staged.keys().copied();
        let pages = pages.filter(|page| self.pages.current_copy(*page) != PageCopy::Free);
        let directory = checkpoint.flips.iter().copied().map(Mirrored::Directory);
        let table = checkpoint
            .repairs
            .get(&Repair::Segments)
            .map(|_| Mirrored::Segments);
        for structure in pages.map(Mirrored::Page).chain(directory).chain(table) {
            self.mirrors.on_replaced(structure);
        }
    }

    fn finish_checkpoint(&mut self, out: &mut Outbox) {
        let checkpoint = self.checkpoint.take().expect("running");
        if self.sb.checksum_journal {
            self.queue_mirrors(&checkpoint);
        }
        for (page, copy) in checkpoint.staged {
            self.pages.set_current_copy(page, copy);
        }
        self.mirrors.checksums.extend(checkpoint.new_checksums);
        self.parity = checkpoint.parity;
        self.journal.move_tail(checkpoint.tail);
        self.checksum_log.on_checkpoint_finished();
        self.counts.checkpoints += 1;
        self.merge.ready = true;
        self.finish_s3_feature_update(out);
        self.free_overflow_extents(out);
        self.resume_removals(out);
        self.retry_parked(out);
    }

    fn image(&self, page: u32, of: PageOf) -> Vec<u8> {
        let id = (self.sb.store, page, self.sb.checkpoint + 1);
        match of {
            PageOf::Slice(nsid) => self.slice_image(id, nsid),
            PageOf::Leaf(nsid, number) => self.slices[&nsid].layer_image(id, number),
            PageOf::Cells(nsid, number) => self.slices[&nsid].cells_image(id, number),
            PageOf::Marks(nsid, window) => self.slices[&nsid].marks_image(id, window),
            PageOf::OverflowDirectory(index) => {
                let checkpoint = self.checkpoint.as_ref().expect("running");
                let copy_of = |page| checkpoint.copy_of(page, &self.pages);
                let entries = self.pages.listed_in(index);
                let entries = entries.map(|it| (it, overflow::pages_of(it.entry).map(copy_of)));
                overflow::encode(id, index, entries)
            }
        }
    }
}

impl Checkpoint {
    /// Returns the copy of a page that is current once the checkpoint is committed. It must have captured all others.
    fn copy_of(&self, page: u32, pages: &Pages) -> PageCopy {
        let staged = self.staged.get(&page).copied();
        staged.unwrap_or_else(|| pages.current_copy(page))
    }

    fn add_version(&mut self, structure: Mirrored, store: [u8; 16], bytes: &[u8]) {
        structure.add_to(&mut self.parity, store, bytes);
        self.new_checksums.push((structure, stored_checksum(bytes)));
    }

    /// Returns how many pages or checksum blocks the current stage has left, and an estimate for the later stages.
    fn work(&self, checksums: &Checksums) -> (u64, u64) {
        if !matches!(self.stage, Stage::OldVersions | Stage::Pages) {
            return checksums.checkpoint_work();
        }
        let pages = self.unread.len() + self.pages.len() + self.ready.len() + self.in_flight;
        (pages as u64, checksums.unwritten_blocks())
    }
}

/// Returns the directory pages that a checkpoint of these pages writes.
fn directory_pages<'a>(
    pages: impl Iterator<Item = &'a u32>,
    repairs: &BTreeSet<Repair>,
) -> VecDeque<u32> {
    let fixed = pages.filter(|page| overflow::entry_of(**page).is_none());
    let mut indexes = BTreeSet::from_iter(fixed.map(|page| page / PAGES_PER_DIRECTORY_PAGE));
    for repair in repairs {
        if let Repair::Directory(index) = repair {
            indexes.insert(*index);
        }
    }
    indexes.into_iter().collect()
}
