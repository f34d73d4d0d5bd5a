//! Opening a store, including crash recovery.
//!
//! The store reads the superblocks, the directory and the metadata pages, and replays the journal. After an unclean
//! stop it then flushes the device, because what it read may only be in a cache. Finally it writes any data that the
//! newest record holds, a new open ID, and a superblock that marks the store as in use. Nothing is served or written
//! until all metadata has been checked. `fsck` runs the same code without the flush and the writes.

use super::allocator::Allocator;
use super::errors::OpenFault;
use super::format::directory::{self, PAGES_PER_DIRECTORY_PAGE, PageCopy};
use super::format::geometry::{ALL_SUPERBLOCK_OFFSETS, DEVICE_BYTES_MIN, Geometry, JOURNAL_OFFSET};
use super::format::open_history::{OPEN_HISTORY_OFFSETS, OpenHistory};
use super::format::page::{
    CellRecord, MARK_REGIONS, PAGE_BYTES, PAGE_SNAPSHOTS, PageKind, PageView,
};
use super::format::parity::{PARITY_BYTES, Parity, parity_offset};
use super::format::superblock::{SUPERBLOCK_BYTES, Superblock};
use super::format::{Corrupt, NO_EXTENT, VERSION, overflow, segments};
use super::generations::Generations;
use super::io::{Effect, IoId, IoKind, IoTable, Outbox};
use super::journal::{Journal, Tail};
use super::journal_feature::JournalFeature;
use super::journal_reader::{JournalReader, Next};
use super::leaf::{CellsPage, Leaf};
use super::mirrored::Mirrored;
use super::mirrors::Mirrors;
use super::open_progress::{MetaRead, Opening, Stage, What};
use super::pages::{PageOf, Pages};
use super::revert_detection::NoPages;
use super::s3_feature::S3Feature;
use super::slice::{Claim, Slice};
use super::status::OpenStatus;
use super::verify_checksums::checksums_of;
use super::{Core, CoreConfig, CoreCounts, Drain, Flusher, Phase, Reclaim, Waiter};
use crate::limits::{META_READ_BYTES_MAX, META_READS_MAX};
use shardmap::units::{BLOCK_BYTES, Epoch, Incarnation, Moment};
use std::collections::{BTreeMap, VecDeque};
use zerocopy::little_endian::U32;

impl Core {
    /// Creates a core that opens a store when it receives [`Event::Start`](super::io::Event::Start).
    pub fn new(config: CoreConfig) -> Self {
        // A placeholder until the superblock has been read.
        let nothing = Geometry::plan(DEVICE_BYTES_MIN, 1 << 20, false).expect("constant");
        let tail = Tail {
            sequence: 1,
            offset: 0,
        };
        Self {
            config,
            now: Moment::default(),
            phase: Phase::Opening(Box::default()),
            sb: Superblock::new([0; 16], [0; 16], nothing.clone()),
            sb_next: 0,
            sb_writes: VecDeque::new(),
            was_clean: false,
            first_tick: 0,
            open_history: OpenHistory::default(),
            advance: Default::default(),
            serial_writes: VecDeque::new(),
            reverted: None,
            slices: BTreeMap::new(),
            space: Allocator::new(nothing.extents()),
            claimed: Claim::default(),
            shared: Default::default(),
            packing: Default::default(),
            unpacking: Default::default(),
            pages: Pages::new(nothing.pages()),
            journal: Journal::new(nothing.journal_bytes, tail, tail, 0),
            journaled_data: Default::default(),
            waiters: BTreeMap::new(),
            waiter_count: 0,
            flusher: Flusher::default(),
            reclaim: Reclaim::default(),
            checkpoint: None,
            repairs: std::collections::BTreeSet::new(),
            mirrors: Mirrors::default(),
            parity: Parity::default(),
            metadata_damage: Vec::new(),
            journal_feature: JournalFeature::Unchanged,
            wants_salted_filler: false,
            metadata_scrub: super::metadata_scrub::MetadataScrub::default(),
            growing: None,
            merge: super::merge::Merge::default(),
            initial_scrub_update: 0,
            flatten_step: None,
            flatten_batch: None,
            s3_feature: S3Feature::default(),
            checksums: None,
            checksum_log: super::checksum_log::ChecksumLog::default(),
            checksum_journal: super::checksum_journal::ChecksumJournal::default(),
            intents: Default::default(),
            unchecked: BTreeMap::new(),
            integrity: super::integrity_records::IntegrityRecords::default(),
            guessing: super::guesses::Guessing::default(),
            decisions: None,
            scrub_pass: super::scrub::ScrubPass::default(),
            recheck: None,
            pump_again: false,
            failed: super::failed_blocks::FailedBlocks::default(),
            healing: None,
            checksums_stopped: false,
            has_saved_written: false,
            settles: super::settle::Settles::default(),
            watch: None,
            ios: IoTable::default(),
            data: Drain::default(),
            active: Vec::new(),
            active_count: 0,
            parked: VecDeque::new(),
            counts: CoreCounts::default(),
            verify_debt: 0,
        }
    }

    pub(super) fn opening(&mut self) -> &mut Opening {
        match &mut self.phase {
            Phase::Opening(opening) => opening,
            Phase::Serving | Phase::Stopping(_) | Phase::Poisoned(_) | Phase::Over => {
                unreachable!("only while opening")
            }
        }
    }

    pub(super) fn start_open(&mut self, out: &mut Outbox) {
        let len_bytes = u32::try_from(SUPERBLOCK_BYTES).expect("constant");
        for (copy, offset_bytes) in ALL_SUPERBLOCK_OFFSETS.into_iter().enumerate() {
            let read = MetaRead {
                what: What::Superblock(copy),
                offset_bytes,
                len_bytes,
            };
            self.opening().queue.push_back(read);
        }
        for (nth, offset_bytes) in OPEN_HISTORY_OFFSETS.into_iter().enumerate() {
            self.opening().queue.push_back(MetaRead {
                what: What::OpenHistory(nth),
                offset_bytes,
                len_bytes: BLOCK_BYTES,
            });
        }
        self.start_reads(out);
    }

    fn start_reads(&mut self, out: &mut Outbox) {
        let Phase::Opening(opening) = &mut self.phase else {
            return;
        };
        while opening.in_flight.len() < META_READS_MAX {
            let Some(read) = opening.queue.pop_front() else {
                return;
            };
            let number = opening.next_number;
            opening.next_number += 1;
            opening.in_flight.insert(number, read);
            let io = self.ios.start(IoKind::Open(number));
            let MetaRead {
                offset_bytes,
                len_bytes,
                ..
            } = read;
            out.push(Effect::ReadMeta {
                io,
                offset_bytes,
                len_bytes,
            });
        }
    }

    pub(super) fn on_meta_read(&mut self, io: IoId, bytes: &[u8], out: &mut Outbox) {
        let kind = self.ios.end(io);
        if let IoKind::ChecksumsRead(checksum_block) = kind {
            return self.on_checksums_read(checksum_block, Ok(bytes), out);
        }
        if let IoKind::SalvageRead(copy) = kind {
            return self.on_copy_io(copy, None, out); // the source is readable, so the copy has simply failed
        }
        if kind == IoKind::MetadataScrub {
            return self.on_metadata_scrubbed(Some(bytes), out);
        }
        if let IoKind::Mirror(io) = kind {
            return self.on_mirror_io(io, Ok(bytes), out);
        }
        if let IoKind::OldVersion(structure, role) = kind {
            return self.on_old_version(structure, role, Some(bytes), out);
        }
        let IoKind::Open(number) = kind else {
            unreachable!("{kind:?} reads no metadata")
        };
        let Phase::Opening(opening) = &mut self.phase else {
            return;
        };
        let read = opening.in_flight.remove(&number).expect("asked for");
        assert_eq!(bytes.len(), read.len_bytes as usize);
        let result = match read.what {
            What::Superblock(nth) => {
                opening.supers[nth] = bytes.to_vec();
                Ok(())
            }
            What::OpenHistory(copy) => {
                opening.open_history[copy] = bytes.to_vec();
                Ok(())
            }
            What::Parity => {
                opening.parity = bytes.to_vec();
                Ok(())
            }
            What::Segments => self.load_primary(Mirrored::Segments, bytes),
            What::Directory(index) => self.load_primary(Mirrored::Directory(index), bytes),
            What::Pages { first, .. } => self.load_pages(first, bytes),
            What::Mirror(structure) => self.load_mirror(structure, bytes),
            What::Journal => self.replay_chunk(bytes),
        };
        self.continue_open(result, out);
    }

    fn continue_open(&mut self, result: Result<(), OpenFault>, out: &mut Outbox) {
        let result = result.and_then(|()| self.next_stage(out));
        if let Err(fault) = result {
            return self.fail_open(fault, out);
        }
        self.start_reads(out);
    }

    /// Advances to the next stage once all reads of the current stage have completed.
    fn next_stage(&mut self, out: &mut Outbox) -> Result<(), OpenFault> {
        loop {
            let opening = self.opening();
            if !opening.queue.is_empty() || !opening.in_flight.is_empty() {
                return Ok(());
            }
            let stage = opening.stage;
            match stage {
                Stage::Superblocks => {
                    self.check_unreadable_headers()?;
                    self.choose_superblock()?;
                    self.opening().stage = Stage::Segments;
                }
                Stage::Segments => {
                    self.queue_directory();
                    self.opening().stage = Stage::Directory;
                }
                Stage::Directory | Stage::Pages | Stage::OverflowPages
                    if !self.check_against_parity()? =>
                {
                    self.unload_pages();
                    self.opening().stage = Stage::Segments;
                }
                Stage::Directory => {
                    self.queue_pages();
                    self.opening().stage = Stage::Pages;
                }
                Stage::Pages => {
                    self.queue_pages();
                    self.opening().stage = Stage::OverflowPages;
                }
                Stage::OverflowPages => {
                    self.repair_parity();
                    self.attach_pages()?;
                    let tail = Tail {
                        sequence: self.sb.tail_sequence,
                        offset: self.sb.tail_offset,
                    };
                    let ring_bytes = self.sb.geometry.journal_bytes;
                    let reader = JournalReader::new(ring_bytes, tail, self.sb.store);
                    self.opening().journal = Some(reader);
                    self.opening().stage = Stage::Journal;
                    self.queue_journal();
                }
                Stage::Journal => {
                    self.finish_replay()?;
                    self.rebuild_space()?;
                    self.unlist_unmapped();
                    self.continue_intent_recovery(out);
                    return Ok(());
                }
            }
        }
    }

    /// Discards the directory and the metadata pages, so that they can be loaded again.
    fn unload_pages(&mut self) {
        self.slices.clear();
        self.integrity = super::integrity_records::IntegrityRecords::default();
        self.parity = Parity::default();
        let opening = self.opening();
        opening.copies.clear();
        opening.leaves.clear();
        opening.cells.clear();
        opening.marks.clear();
        opening.pages_read = 0;
        // The next pass finds this damage again.
        let names = [Mirrored::Directory(0), Mirrored::Page(0)].map(Mirrored::name);
        self.metadata_damage
            .retain(|damage| !names.contains(&damage.structure));
    }

    fn choose_superblock(&mut self) -> Result<(), OpenFault> {
        let path = self.config.path.clone();
        let supers = std::mem::take(&mut self.opening().supers);
        let valid = supers[..2].iter().filter(|s| Superblock::decode(s).is_ok());
        self.opening().valid_superblocks = valid.count();
        let [a, b, _] = &supers;
        let (sb, copy) = Superblock::choose_with_spare(&supers).map_err(|corrupt| {
            let version = Superblock::peek_version(a).max(Superblock::peek_version(b));
            match corrupt {
                Corrupt::Magic => OpenFault::NotAStore { path: path.clone() },
                Corrupt::Unknown => {
                    let found = version.unwrap_or(0);
                    OpenFault::Version {
                        path: path.clone(),
                        found,
                        known: VERSION,
                    }
                }
                Corrupt::Checksum
                | Corrupt::OtherStore
                | Corrupt::Misplaced
                | Corrupt::Value
                | Corrupt::Length => OpenFault::SuperblockCorrupt { path: path.clone() },
            }
        })?;
        if let Some(wanted) = self.config.cluster.filter(|c| *c != sb.cluster) {
            let (found, wanted) = (
                uuid::Uuid::from_bytes(sb.cluster),
                uuid::Uuid::from_bytes(wanted),
            );
            return Err(OpenFault::OtherCluster {
                path,
                found,
                wanted,
            });
        }
        let (now_bytes, then_bytes) = (self.config.device_bytes, sb.geometry.device_bytes);
        if now_bytes < then_bytes {
            return Err(OpenFault::Shrank {
                path,
                now_bytes,
                then_bytes,
            });
        }
        self.sb_next = usize::from(copy == 0);
        self.was_clean = sb.clean;
        let open_history = std::mem::take(&mut self.opening().open_history);
        self.open_history = OpenHistory::choose(&open_history, sb.store);
        if sb.growths > 0 {
            let offset_bytes = segments::table_offset(sb.growths);
            let what = What::Segments;
            let read = MetaRead {
                what,
                offset_bytes,
                len_bytes: BLOCK_BYTES,
            };
            self.opening().queue.push_back(read);
        }
        // Keep capacity and free space consistent, in case usage is queried while the store opens.
        self.space = Allocator::new(sb.geometry.extents());
        self.sb = sb;
        self.report_damaged_headers(&supers, &open_history);
        self.queue_header_repairs(&supers, &open_history);
        Ok(())
    }

    /// Queues the reads of the directory and the parity, now that the full layout is known.
    fn queue_directory(&mut self) {
        let geometry = &self.sb.geometry;
        self.space = Allocator::new(geometry.extents());
        self.pages = Pages::new(geometry.pages());
        if self.sb.checksum_journal {
            self.pages.enable_overflow();
        }
        self.checksums = checksums_of(geometry, self.config.checksum_cache_bytes);
        self.failed = super::failed_blocks::FailedBlocks::load(&self.sb.failed);
        for index in 0..geometry.directory_pages() {
            let copy = self.sb.directory_copy(index);
            let read = MetaRead {
                what: What::Directory(index),
                offset_bytes: self.sb.geometry.directory_page_offset(index, copy),
                len_bytes: BLOCK_BYTES,
            };
            self.opening().queue.push_back(read);
        }
        // A second pass must be checked against the same parity as the first.
        if self.sb.checksum_journal && self.opening().damage.mismatches.is_empty() {
            let read = MetaRead {
                what: What::Parity,
                offset_bytes: parity_offset(self.sb.checkpoint),
                len_bytes: PARITY_BYTES,
            };
            self.opening().queue.push_back(read);
        }
    }

    pub(super) fn corruption_fault(
        &self,
        what: &'static str,
        index: u64,
        corrupt: Corrupt,
    ) -> OpenFault {
        OpenFault::MetadataCorrupt {
            path: self.config.path.clone(),
            what,
            index,
            reason: corrupt.description(),
        }
    }

    pub(super) fn load_directory(&mut self, index: u32, bytes: &[u8]) -> Result<(), Corrupt> {
        let copies = directory::decode(bytes, self.sb.store, index)?;
        let (count, first) = (self.sb.geometry.pages(), index * PAGES_PER_DIRECTORY_PAGE);
        for (page, copy) in (first..).zip(copies).filter(|(_, p)| *p != PageCopy::Free) {
            if page >= count {
                return Err(Corrupt::Value);
            }
            self.pages.set_current_copy(page, copy);
            self.opening().copies.insert(page, copy);
        }
        Ok(())
    }

    /// Queues the reads of the metadata pages that the last stage has found in use. Adjacent pages are read together.
    fn queue_pages(&mut self) {
        for (page, copy) in std::mem::take(&mut self.opening().copies) {
            let PageCopy::At(copy) = copy else {
                continue;
            };
            let offset_bytes = self.page_offset(page, copy);
            let opening = self.opening();
            if let Some(last) = opening.queue.back_mut()
                && last.offset_bytes + u64::from(last.len_bytes) == offset_bytes
                && matches!(last.what, What::Pages { copy: p, .. } if p == copy)
                && last.len_bytes + PAGE_BYTES <= META_READ_BYTES_MAX
            {
                last.len_bytes += PAGE_BYTES;
                continue;
            }
            let what = What::Pages { first: page, copy };
            opening.queue.push_back(MetaRead {
                what,
                offset_bytes,
                len_bytes: PAGE_BYTES,
            });
        }
    }

    fn load_pages(&mut self, first: u32, bytes: &[u8]) -> Result<(), OpenFault> {
        for (page, bytes) in (first..).zip(bytes.as_chunks::<{ PAGE_BYTES as usize }>().0) {
            self.load_primary(Mirrored::Page(page), bytes)?;
        }
        Ok(())
    }

    pub(super) fn load_page(&mut self, page: u32, copy: u8, bytes: &[u8]) -> Result<(), Corrupt> {
        if overflow::is_directory(bytes) {
            return self.load_overflow_directory(page, copy, bytes);
        }
        let view = PageView::open(bytes, self.sb.store, page)?;
        let head = &view.head;
        let nsid = head.spec.nsid.0;
        let mut slice = Slice::new(head.spec, page, 0);
        let of = match head.kind {
            PageKind::Slice => {
                slice.epoch = Epoch(head.epoch);
                slice.stamp = head.stamp;
                slice.reserved_bytes = view.reserved_bytes();
                slice.incomplete = head.incomplete;
                slice.held = head.held;
                let snapshots = view.snapshots()?.into_iter().collect();
                slice.generations =
                    Generations::load(head.generation, snapshots).with_offloaded(head.offloaded);
                if self.slices.insert(nsid, slice).is_some() {
                    return Err(Corrupt::Value);
                }
                self.integrity.load(nsid, view.integrity_record()?);
                PageOf::Slice(nsid)
            }
            PageKind::Layer => {
                let number = slice.leaf_of(head.shard, head.part).ok_or(Corrupt::Value)?;
                let extents = self.sb.geometry.extents();
                let leaf = load_leaf(&view, page, slice.leaf_extents(), extents)?;
                if self.opening().leaves.insert((nsid, number), leaf).is_some() {
                    return Err(Corrupt::Value);
                }
                PageOf::Leaf(nsid, number)
            }
            PageKind::Cells => {
                let number = slice.leaf_of(head.shard, head.part).ok_or(Corrupt::Value)?;
                let extents = self.sb.geometry.extents();
                let exists = |c: &CellRecord| c.physical == NO_EXTENT || c.physical < extents;
                let cells = view.cells()?;
                if !cells.iter().all(exists) {
                    return Err(Corrupt::Value);
                }
                let pages = self.opening().cells.entry((nsid, number)).or_default();
                pages.push((page, cells));
                PageOf::Cells(nsid, number)
            }
            PageKind::Marks => {
                let base = head.part.checked_mul(MARK_REGIONS).ok_or(Corrupt::Value)?;
                let regions = view.marks().map(|r| base + r).collect();
                self.opening().marks.push((nsid, head.part, page, regions));
                PageOf::Marks(nsid, head.part)
            }
        };
        self.opening().pages_read += 1;
        self.pages.load(page, of, PageCopy::At(copy));
        Ok(())
    }

    fn attach_pages(&mut self) -> Result<(), OpenFault> {
        let leaves = std::mem::take(&mut self.opening().leaves);
        for ((nsid, number), leaf) in leaves {
            let page = leaf.page;
            match self.slices.get_mut(&nsid) {
                Some(slice) => {
                    slice.leaves.insert(number, leaf);
                }
                None => self.orphan(nsid, page),
            }
        }
        for ((nsid, number), pages) in std::mem::take(&mut self.opening().cells) {
            self.attach_cells(nsid, number, pages)?;
        }
        for (nsid, window, page, regions) in std::mem::take(&mut self.opening().marks) {
            match self.slices.get_mut(&nsid) {
                Some(slice) => {
                    slice.marks |= regions;
                    slice.mark_pages.insert(window, page);
                }
                None => self.orphan(nsid, page),
            }
        }
        Ok(())
    }

    fn attach_cells(
        &mut self,
        nsid: u32,
        number: u32,
        mut pages: Vec<CellsPage>,
    ) -> Result<(), OpenFault> {
        // Empty pages were allocated for cells that never became durable.
        let (full, empty): (Vec<_>, Vec<_>) = pages.drain(..).partition(|(_, c)| !c.is_empty());
        empty.iter().for_each(|(page, _)| self.pages.release(*page));
        pages = full;
        pages.sort_by_key(|(_, cells)| (cells[0].index, cells[0].generation));
        // Releases before 0.4 removed slices during a checkpoint, so any page of such a slice may be missing.
        let slice = self.slices.get_mut(&nsid);
        let Some(leaf) = slice.and_then(|slice| slice.leaves.get_mut(&number)) else {
            pages.iter().for_each(|(page, _)| self.orphan(nsid, *page));
            return Ok(());
        };
        let loaded = leaf.load_cells(pages);
        loaded.map_err(|page| self.corruption_fault("metadata page", page.into(), Corrupt::Value))
    }

    fn orphan(&mut self, nsid: u32, page: u32) {
        let orphans = &mut self.opening().orphans;
        orphans.entry(nsid).or_default().push(page);
    }

    /// Frees the pages of a slice that was created or removed while the checkpoint with these pages was being written.
    /// The journal has every durable change of a slice that was created then.
    pub(super) fn release_orphans(&mut self, nsid: u32) {
        let orphans = self.opening().orphans.remove(&nsid);
        for page in orphans.into_iter().flatten() {
            self.pages.release(page);
        }
    }

    /// Queues the read of the next chunk of the journal. The whole ring is read, starting at the tail.
    pub(super) fn queue_journal(&mut self) {
        let ring = self.sb.geometry.journal_bytes;
        let most = self.opening().damage.next_journal_read_bytes();
        let reader = self.opening().journal.as_ref().expect("made before");
        let Some((offset, len_bytes)) = reader.wanted(most) else {
            return;
        };
        assert!(offset + u64::from(len_bytes) <= ring);
        let read = MetaRead {
            what: What::Journal,
            offset_bytes: JOURNAL_OFFSET + offset,
            len_bytes,
        };
        self.opening().queue.push_back(read);
    }

    pub(super) fn replay_chunk(&mut self, bytes: &[u8]) -> Result<(), OpenFault> {
        let mut reader = self.opening().journal.take().expect("reading the journal");
        reader.feed(bytes);
        loop {
            match reader.next_record() {
                Next::Record(record) => {
                    self.note_record_copies(&record);
                    self.opening().replayed += 1;
                    self.journaled_data.cancel_redo();
                    self.replay_entries(&record.entries).map_err(|corrupt| {
                        self.corruption_fault("journal record", record.head.sequence, corrupt)
                    })?;
                }
                Next::More => break,
                Next::Corrupt { sequence, proof } => {
                    let path = self.config.path.clone();
                    return Err(OpenFault::JournalCorrupt {
                        path,
                        sequence,
                        proof,
                    });
                }
            }
        }
        self.opening().journal = Some(reader);
        self.queue_journal();
        Ok(())
    }

    fn finish_replay(&mut self) -> Result<(), OpenFault> {
        let reader = self.opening().journal.take().expect("read to the end");
        self.check_end_of_log(reader.log_bytes())?;
        self.erase_false_headers(&reader.false_headers);
        let head = reader.head();
        if self.sb.proven >= head.sequence {
            let (path, sequence) = (self.config.path.clone(), head.sequence);
            return Err(OpenFault::JournalCorrupt {
                path,
                sequence,
                proof: self.sb.proven,
            });
        }
        let tail = Tail {
            sequence: self.sb.tail_sequence,
            offset: self.sb.tail_offset,
        };
        let ring_bytes = self.sb.geometry.journal_bytes;
        if self.sb.proven == head.sequence - 1 {
            self.journaled_data.cancel_redo();
        }
        self.journal = Journal::new(ring_bytes, tail, head, head.sequence - 1);
        if let Some(page) = self.opening().orphans.values().flatten().next().copied() {
            return Err(self.corruption_fault("metadata page", page.into(), Corrupt::Value));
        }
        let s3_slices = self.slices.values().filter(|s| s.spec.s3).count();
        self.s3_feature = S3Feature::load(self.sb.s3_slices, s3_slices);
        self.check_generations()
    }

    /// Checks that the snapshots fit into their page and include the offloaded one, that no cell belongs to a
    /// generation that has not begun, and that every clone has a valid parent.
    fn check_generations(&self) -> Result<(), OpenFault> {
        for slice in self.slices.values() {
            let snapshots = slice.generations.snapshots();
            let is_valid = |upto| slice.spec.s3 && snapshots.get(&upto) == Some(&false);
            let offloaded = slice.generations.offloaded();
            if snapshots.len() > PAGE_SNAPSHOTS
                || !offloaded.is_none_or(|o| is_valid(o.generation.0))
            {
                return Err(self.corruption_fault(
                    "metadata page",
                    slice.page.into(),
                    Corrupt::Value,
                ));
            }
            let begun = 1..=slice.generations.head();
            let wrong = slice.leaves.values().find(|leaf| {
                !leaf
                    .generation_counts()
                    .iter()
                    .all(|l| begun.contains(&l.generation))
            });
            if let Some(leaf) = wrong {
                return Err(self.corruption_fault(
                    "metadata page",
                    leaf.page.into(),
                    Corrupt::Value,
                ));
            }
        }
        // Every clone must have a valid parent.
        match self.clone_with_invalid_parent() {
            Some(slice) => {
                Err(self.corruption_fault("metadata page", slice.page.into(), Corrupt::Value))
            }
            None => Ok(()),
        }
    }

    /// Rebuilds the free-space bitmap, and counts the extents of each slice. An extent is free if nothing refers to it.
    /// Two references mean corruption, unless they are packed cells.
    fn rebuild_space(&mut self) -> Result<(), OpenFault> {
        let fault = |extent: u32| OpenFault::MetadataCorrupt {
            path: self.config.path.clone(),
            what: "extent",
            index: extent.into(),
            reason: "referenced twice or out of range",
        };
        if let Some(extent) = self
            .pages
            .extents()
            .find(|extent| !self.space.take(*extent))
        {
            return Err(fault(extent));
        }
        let mut taken = Vec::new();
        for slice in self.slices.values_mut() {
            slice.allocated = 0;
            for leaf in slice.leaves.values_mut() {
                taken.clear();
                leaf.physical().for_each(|extent| {
                    if !self.space.take(extent) {
                        taken.push(extent);
                    }
                });
                match taken.first() {
                    None => {}
                    Some(_) if self.sb.checksum_journal => {
                        self.shared.load(leaf, &mut taken).map_err(fault)?
                    }
                    Some(extent) => return Err(fault(*extent)),
                }
                slice.allocated += u64::from(leaf.allocated()) - taken.len() as u64;
            }
            self.claimed.update(slice);
        }
        Ok(())
    }

    /// Takes the store into use after all metadata has been validated. What was read may only be in the device's cache,
    /// so it is flushed before the superblock marks the store as in use.
    pub(super) fn mark_in_use(&mut self, out: &mut Outbox) {
        self.validate_undecided();
        let foreign = self.unknown_open_ids();
        let reverted = !foreign.is_empty();
        if reverted
            && self.config.revert_check.retained.is_none()
            && !self.config.revert_check.holds
        {
            let path = self.config.path.clone();
            return self.fail_open(OpenFault::Reverted { path }, out);
        }
        let [random, _] = self.config.revert_check.random;
        let before = self.open_history.last().number();
        if reverted && !self.was_clean {
            // Clients may have written under the image's last open ID after the image was taken (rule B6).
            self.open_history.mark_last_as_foreign(&foreign);
        }
        self.open_history.begin(random, &foreign);
        self.opening().foreign = foreign;
        if reverted {
            self.sb.held_slices |= self.config.revert_check.holds;
            // The next incarnation may already have been used in the lost history. Each open ID used at most one
            // incarnation, so advance by as much as the open ID has advanced.
            self.sb.incarnation += (self.open_history.last().number() - before).max(1);
            self.sb.lost_at = self.sb.incarnation;
        } else if !self.was_clean {
            self.sb.incarnation += 1;
            self.sb.lost_at = self.sb.incarnation;
        }
        self.sb.clean = false;
        if self.config.check_only {
            self.finish_open(out);
            self.phase = Phase::Over;
        } else if self.config.volatile_cache && !self.was_clean {
            let io = self.ios.start(IoKind::OpenFlush);
            out.push(Effect::Flush { io });
        } else {
            self.continue_redo(out);
        }
    }

    pub(super) fn finish_open(&mut self, out: &mut Outbox) {
        let opening = std::mem::take(self.opening());
        let tick = self.sb.update << 32;
        self.first_tick = tick;
        self.advance.on_opened(&self.open_history);
        self.slices.values_mut().for_each(|s| s.tick = tick);
        self.phase = Phase::Serving;
        let reverted = !opening.foreign.is_empty();
        if let Some(clone) = reverted
            .then(|| self.clone_without_retained_parent())
            .flatten()
        {
            let path = self.config.path.clone();
            return self.fail_open(OpenFault::ParentNotRetained { path, clone }, out);
        }
        let invalidated = match reverted.then(|| self.invalidate_slices()).transpose() {
            Ok(invalidated) => invalidated,
            Err(NoPages) => {
                let (path, pages) = (self.config.path.clone(), self.pages.count());
                return self.fail_open(OpenFault::NoPages { path, pages }, out);
            }
        };
        self.recover_written_blocks(reverted);
        self.resume_merges();
        self.start_sweep();
        self.start_verifying_mirrors();
        let usage = self.usage();
        let status = Box::new(OpenStatus {
            store: self.sb.store,
            cluster: self.sb.cluster,
            incarnation: Incarnation(self.sb.incarnation),
            lost_at: Incarnation(self.sb.lost_at),
            clean: self.was_clean,
            open_id: self.open_id(),
            reverted,
            valid_superblocks: opening.valid_superblocks,
            capacity_bytes: usage.capacity_bytes,
            free_bytes: usage.free_bytes,
            replayed: opening.replayed,
            pages: opening.pages_read,
            slices: self.slices().collect(),
        });
        let Some(invalidated) = invalidated else {
            return out.push(Effect::Opened(status));
        };
        self.reverted = Some((opening.foreign, status));
        match invalidated {
            Some(ticket) => self.wait_for(ticket, Waiter::Invalidated),
            None => self.on_invalidated(out),
        }
    }

    pub(super) fn on_meta_read_failed(&mut self, number: u64, errno: i32, out: &mut Outbox) {
        let Phase::Opening(opening) = &mut self.phase else {
            return;
        };
        let read = opening.in_flight.remove(&number).expect("asked for");
        let result = self.on_unreadable(read, errno);
        self.continue_open(result, out);
    }

    pub(super) fn open_io_failed(&mut self, errno: i32, out: &mut Outbox) {
        if !matches!(self.phase, Phase::Opening(_)) {
            return;
        }
        let what = if self.serial_writes.is_empty() {
            "writing the superblock"
        } else {
            "writing metadata"
        };
        let write = self.serial_writes.front().or(self.sb_writes.front());
        let fault = OpenFault::Device {
            path: self.config.path.clone(),
            what,
            offset_bytes: write.map_or(0, |(offset, _)| *offset),
            errno,
        };
        self.fail_open(fault, out);
    }

    pub(super) fn fail_open(&mut self, fault: OpenFault, out: &mut Outbox) {
        self.phase = Phase::Over;
        out.push(Effect::OpenFailed(fault.into()));
    }
}

fn load_leaf(
    view: &PageView<'_>,
    page: u32,
    leaf_extents: u32,
    extents: u32,
) -> Result<Leaf, Corrupt> {
    let (physical, states) = view.extents()?;
    let (here, beyond) = physical.split_at(leaf_extents as usize);
    let (states, states_beyond) = states.split_at(leaf_extents as usize);
    let is_empty = beyond.iter().all(|e| e.get() == NO_EXTENT)
        && states_beyond.iter().all(|states| states.get() == 0);
    // Counting all invalid extents is faster than stopping at the first.
    let is_invalid = |e: &&U32| (e.get() >= extents) & (e.get() != NO_EXTENT);
    if !is_empty || here.iter().filter(is_invalid).count() > 0 {
        return Err(Corrupt::Value);
    }
    Ok(Leaf::load(page, view.head.generation, here, states))
}
