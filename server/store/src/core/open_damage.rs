//! Handles the corrupt and unreadable metadata that an open finds (ADR 0018): narrows a failed read down, falls back
//! to another copy or the parity, reports the damage, and queues its repair.
//!
//! The open first rewrites what a crash may have torn. Otherwise a second crash and one bad sector could leave no copy.

use super::Core;
use super::checkpoint::Repair;
use super::errors::OpenFault;
use super::format::directory::{self, PageCopy};
use super::format::geometry::{ALL_SUPERBLOCK_OFFSETS, JOURNAL_OFFSET, SPARE_SUPERBLOCK_OFFSET};
use super::format::journal::{self, RecordCopy, RecordHead};
use super::format::open_history::{OPEN_HISTORY_OFFSETS, OpenHistory};
use super::format::page::PAGE_BYTES;
use super::format::parity::{PageSum, Parity, parity_offset};
use super::format::superblock::Superblock;
use super::format::{Corrupt, mirror};
use super::journal_reader::Record;
use super::mirrored::{Mirrored, Role, stored_checksum};
use super::open_progress::{MetaRead, OpenDamage, Stage, What};
use super::status::MetadataDamage;
use crate::limits::{JOURNAL_UNREADABLE_BLOCKS_MAX, META_READ_BYTES_MAX, RECORD_BYTES_MAX};
use shardmap::units::BLOCK_BYTES;

impl OpenDamage {
    /// Returns the maximum length of the next read of the journal.
    pub(super) const fn next_journal_read_bytes(&mut self) -> u32 {
        if self.single_reads == 0 {
            return META_READ_BYTES_MAX;
        }
        self.single_reads -= 1;
        BLOCK_BYTES
    }
}

impl Core {
    /// Returns the damage that the store has found since the last call, except by the scrub.
    pub fn take_metadata_damage(&mut self) -> Vec<MetadataDamage> {
        std::mem::take(&mut self.metadata_damage)
    }

    /// Makes a check use pages that do not match their parity. Call this before the open starts.
    pub(crate) fn accept_lost_write(&mut self) {
        assert!(self.config.check_only, "outdated pages must not be served");
        self.opening().damage.accepts_lost_write = true;
    }

    /// Handles a failed read.
    pub(super) fn on_unreadable(&mut self, read: MetaRead, errno: i32) -> Result<(), OpenFault> {
        let fault = OpenFault::Device {
            path: self.config.path.clone(),
            what: "reading metadata",
            offset_bytes: read.offset_bytes,
            errno,
        };
        let opening = self.opening();
        let faults = match read.what {
            What::Superblock(_) => &mut opening.damage.superblock_faults,
            What::OpenHistory(_) => &mut opening.damage.open_history_faults,
            What::Pages { first, copy } if read.len_bytes > PAGE_BYTES => {
                let pages = (0..read.len_bytes / PAGE_BYTES).map(|nth| MetaRead {
                    what: What::Pages {
                        first: first + nth,
                        copy,
                    },
                    offset_bytes: read.offset_bytes + u64::from(nth * PAGE_BYTES),
                    len_bytes: PAGE_BYTES,
                });
                // They are read next, so that a dead device fails the open early.
                pages.for_each(|read| opening.queue.push_front(read));
                return Ok(());
            }
            What::Pages { first, .. } => return self.read_mirror(Mirrored::Page(first), fault),
            What::Directory(index) => return self.read_mirror(Mirrored::Directory(index), fault),
            What::Segments => return self.read_mirror(Mirrored::Segments, fault),
            What::Mirror(structure) => return self.note_missing(structure, fault),
            What::Parity => return Ok(()),
            What::Journal => return self.on_journal_unreadable(read, fault),
        };
        faults.push(fault);
        Ok(())
    }

    /// Fails if two copies of the superblock or of the open history are unreadable, unless the remaining one is valid
    /// and current. A transient error could otherwise look like corruption or like a revert.
    pub(super) fn check_unreadable_headers(&mut self) -> Result<(), OpenFault> {
        let opening = self.opening();
        let has_history = |store| {
            opening
                .open_history
                .iter()
                .any(|copy| OpenHistory::is_valid(copy, store))
        };
        let faults = match Superblock::choose_with_spare(&opening.supers) {
            // Without the feature, an earlier release may have left the third history outdated.
            Ok((sb, _)) if sb.checksum_journal && has_history(sb.store) => return Ok(()),
            Ok(_) => &opening.damage.open_history_faults,
            Err(_) => &opening.damage.superblock_faults,
        };
        faults.get(1).cloned().map_or(Ok(()), Err)
    }

    /// Reports a bad copy of the superblock or of the open history. Every open rewrites all copies.
    pub(super) fn report_damaged_headers(
        &mut self,
        supers: &[Vec<u8>; 3],
        histories: &[Vec<u8>; 3],
    ) {
        let store = self.sb.store;
        // A new store has no history yet, and its first open writes one copy after the other.
        let has_history =
            self.sb.update > 1 && histories.iter().any(|h| OpenHistory::is_valid(h, store));
        // Earlier releases write only two copies.
        let copies = 2 + usize::from(self.sb.checksum_journal);
        let mut report = |structure, offset_bytes, bytes: &[u8]| {
            self.metadata_damage.push(MetadataDamage {
                structure,
                offset_bytes,
                unreadable: bytes.is_empty(),
                may_be_torn: !bytes.is_empty() && !self.was_clean,
            });
        };
        for (offset_bytes, bytes) in ALL_SUPERBLOCK_OFFSETS.into_iter().zip(&supers[..copies]) {
            if Superblock::decode(bytes).is_err() {
                report("superblock", offset_bytes, bytes);
            }
        }
        for (offset_bytes, bytes) in OPEN_HISTORY_OFFSETS.into_iter().zip(&histories[..copies]) {
            if bytes.is_empty() || has_history && !OpenHistory::is_valid(bytes, store) {
                report("open history", offset_bytes, bytes);
            }
        }
    }

    /// Queues the rewrite of the invalid copies that an update would reach only after it has overwritten a valid one.
    pub(super) fn queue_header_repairs(
        &mut self,
        [a, b, spare]: &[Vec<u8>; 3],
        histories: &[Vec<u8>; 3],
    ) {
        if !self.sb.checksum_journal {
            return;
        }
        // If the two differ, no crash has torn the spare, and an earlier release may still open the store.
        if a == b && Superblock::decode(spare).is_err() {
            self.serial_writes
                .push_back((SPARE_SUPERBLOCK_OFFSET, a.clone()));
        }
        let store = self.sb.store;
        let current = histories
            .iter()
            .find(|bytes| self.open_history.is_stored_in(bytes, store));
        for (offset, bytes) in OPEN_HISTORY_OFFSETS.into_iter().zip(histories).skip(1) {
            if let Some(current) = current.filter(|_| !OpenHistory::is_valid(bytes, store)) {
                self.serial_writes.push_back((offset, current.clone()));
            }
        }
    }

    fn load_structure(&mut self, structure: Mirrored, bytes: &[u8]) -> Result<(), Corrupt> {
        match structure {
            Mirrored::Segments => self.sb.complete(bytes),
            Mirrored::Directory(index) => self.load_directory(index, bytes),
            Mirrored::Page(page) => match self.pages.current_copy(page) {
                PageCopy::At(copy) => self.load_page(page, copy, bytes),
                PageCopy::Free => unreachable!("free page {page} was read"),
            },
        }?;
        structure.add_to(&mut self.parity, self.sb.store, bytes);
        self.mirrors
            .checksums
            .insert(structure, stored_checksum(bytes));
        Ok(())
    }

    pub(super) fn load_primary(
        &mut self,
        structure: Mirrored,
        bytes: &[u8],
    ) -> Result<(), OpenFault> {
        if self.is_contradicted_by_parity(bytes) {
            return self.read_mirror(structure, self.lost_write_fault());
        }
        let Err(corrupt) = self.load_structure(structure, bytes) else {
            return Ok(());
        };
        let (what, index) = match structure {
            Mirrored::Segments => ("segment table of growth", self.sb.growths),
            Mirrored::Directory(index) | Mirrored::Page(index) => (structure.name(), index),
        };
        let fault = self.corruption_fault(what, index.into(), corrupt);
        // An impossible value has passed the checksum, so the mirror has it too.
        if corrupt == Corrupt::Value {
            return Err(fault);
        }
        self.read_mirror(structure, fault)
    }

    fn read_mirror(&mut self, structure: Mirrored, fault: OpenFault) -> Result<(), OpenFault> {
        let Some(offset_bytes) = self.copy_offset(structure, Role::Mirror) else {
            return Err(fault);
        };
        let opening = self.opening();
        opening.damage.primary_faults.insert(structure, fault);
        opening.queue.push_front(MetaRead {
            what: What::Mirror(structure),
            offset_bytes,
            len_bytes: structure.len_bytes(),
        });
        Ok(())
    }

    pub(super) fn load_mirror(
        &mut self,
        structure: Mirrored,
        bytes: &[u8],
    ) -> Result<(), OpenFault> {
        let fault = self.opening().damage.primary_faults.remove(&structure);
        let fault = fault.expect("recorded with the read");
        match self.load_structure(structure, &mirror::convert(bytes)) {
            Ok(()) => {}
            Err(Corrupt::Value) => return Err(fault),
            Err(_) => return self.note_missing(structure, fault),
        }
        let unreadable = matches!(fault, OpenFault::Device { .. });
        self.report_damaged_copy(structure, Role::Primary, unreadable);
        self.mirrors.repair(structure, Role::Primary);
        Ok(())
    }

    /// Records a structure without a valid copy. Fails if the parity cannot reconstruct it.
    fn note_missing(&mut self, structure: Mirrored, fault: OpenFault) -> Result<(), OpenFault> {
        let missing = &mut self.opening().damage.missing;
        if structure == Mirrored::Segments || missing.is_some() {
            return Err(fault);
        }
        *missing = Some((structure, fault));
        Ok(())
    }

    fn stored_parity(&mut self) -> Option<Parity> {
        let (store, checkpoint) = (self.sb.store, self.sb.checkpoint);
        Parity::decode(&self.opening().parity, store, checkpoint)
    }

    /// Returns the stored parity minus the pages that this stage has loaded, or `None` without a valid parity.
    fn parity_remainder(&mut self) -> Option<PageSum> {
        let stored = self.stored_parity()?;
        let (mut remainder, loaded) = match self.opening().stage {
            Stage::Directory => (stored.directory, &self.parity.directory),
            Stage::Pages => (stored.pages, &self.parity.pages),
            Stage::OverflowPages => (stored.overflow, &self.parity.overflow),
            Stage::Superblocks | Stage::Segments | Stage::Journal => return None,
        };
        remainder.remove_all(loaded);
        Some(remainder)
    }

    /// Completes and verifies the pages of this stage. Returns false if they must be loaded again.
    ///
    /// A valid parity that differs from valid pages means that the device has lost a write. The second pass replaces an
    /// outdated page by its mirror. It reconstructs nothing, because the lost write may be that of the parity.
    pub(super) fn check_against_parity(&mut self) -> Result<bool, OpenFault> {
        let opening = self.opening();
        let stage = opening.stage;
        let is_second_pass = opening.damage.mismatches.contains_key(&stage);
        if !is_second_pass {
            self.reconstruct_missing_page()?;
        } else if let Some((_, fault)) = opening.damage.missing.take() {
            return Err(fault);
        }
        match self.parity_remainder().filter(|it| !it.is_empty()) {
            None => Ok(true),
            Some(_) if self.opening().damage.accepts_lost_write => Ok(true),
            Some(_) if is_second_pass => Err(self.lost_write_fault()),
            Some(mismatch) => {
                self.opening().damage.mismatches.insert(stage, mismatch);
                Ok(false)
            }
        }
    }

    /// Returns whether another version of this page alone explains the mismatch that the first pass has found.
    fn is_contradicted_by_parity(&mut self, bytes: &[u8]) -> bool {
        let opening = self.opening();
        let mismatch = opening.damage.mismatches.get(&opening.stage).cloned();
        mismatch.is_some_and(|mut mismatch| {
            mismatch.add(bytes);
            mismatch.into_page().is_some()
        })
    }

    fn lost_write_fault(&self) -> OpenFault {
        OpenFault::LostWrite {
            path: self.config.path.clone(),
            checkpoint: self.sb.checkpoint,
        }
    }

    /// Loads the page without a valid copy from the parity, now that all other pages of its kind are loaded.
    fn reconstruct_missing_page(&mut self) -> Result<(), OpenFault> {
        let Some((structure, fault)) = self.opening().damage.missing.take() else {
            return Ok(());
        };
        let mut remainder = self.parity_remainder();
        if let (Some(remainder), Mirrored::Directory(index)) = (&mut remainder, structure) {
            remainder.add(&directory::empty(self.sb.store, index));
        }
        let Some(bytes) = remainder.and_then(PageSum::into_page) else {
            return Err(fault);
        };
        let unreadable = matches!(fault, OpenFault::Device { .. });
        self.load_structure(structure, &bytes).map_err(|_| fault)?;
        self.report_damaged_copy(structure, Role::Primary, unreadable);
        let offset = self.copy_offset(structure, Role::Primary);
        self.serial_writes
            .push_back((offset.expect("it was read"), bytes));
        Ok(())
    }

    /// Reports and rewrites the parity if it is unreadable, corrupt or of another checkpoint.
    pub(super) fn repair_parity(&mut self) {
        if !self.sb.checksum_journal || self.stored_parity().is_some() {
            return;
        }
        let offset_bytes = parity_offset(self.sb.checkpoint);
        let unreadable = self.opening().parity.is_empty();
        self.metadata_damage.push(MetadataDamage {
            structure: "parity",
            offset_bytes,
            unreadable,
            may_be_torn: false,
        });
        let bytes = self.parity.encode(self.sb.store, self.sb.checkpoint);
        self.serial_writes.push_back((offset_bytes, bytes));
    }

    /// Repeats a failed read of the journal block by block. An unreadable block is replayed as zeroes.
    fn on_journal_unreadable(&mut self, read: MetaRead, fault: OpenFault) -> Result<(), OpenFault> {
        let MetaRead {
            offset_bytes,
            len_bytes,
            ..
        } = read;
        let opening = self.opening();
        if len_bytes > BLOCK_BYTES {
            opening.damage.single_reads = len_bytes / BLOCK_BYTES;
            self.queue_journal();
            return Ok(());
        }
        if opening.damage.unreadable.len() >= JOURNAL_UNREADABLE_BLOCKS_MAX {
            return Err(fault);
        }
        let reader = opening.journal.as_ref().expect("reading the journal");
        opening.damage.unreadable.insert(reader.fed_bytes(), fault);
        self.repairs.insert(Repair::EraseJournal {
            offset_bytes,
            len_bytes,
        });
        self.metadata_damage.push(MetadataDamage {
            structure: "journal",
            offset_bytes,
            unreadable: true,
            may_be_torn: false,
        });
        self.replay_chunk(&[0; BLOCK_BYTES as usize])
    }

    /// Requests a checkpoint if a replayed record lacks a second copy, and reports a bad one.
    pub(super) fn note_record_copies(&mut self, record: &Record) {
        self.report_bad_record_copy(Some(record.head.incarnation));
        let is_single = record.head.copy == RecordCopy::Only && self.sb.checksum_journal;
        if is_single || record.bad_copy.is_some() {
            self.repairs.insert(Repair::Plain);
        }
        self.opening().damage.record_repair = self.record_repair(record);
        let Some(bad) = record.bad_copy.clone() else {
            return;
        };
        let damage = MetadataDamage {
            structure: "journal",
            offset_bytes: self.journal_offset(bad.start),
            unreadable: false,
            may_be_torn: !self.was_clean,
        };
        let found = &mut self.opening().damage;
        if found.unreadable.range(bad).next().is_none() {
            found.last_bad_copy = Some((damage, record.head.incarnation));
        }
    }

    /// Converts a distance from the journal's tail into a device offset.
    const fn journal_offset(&self, distance_bytes: u64) -> u64 {
        JOURNAL_OFFSET + (self.sb.tail_offset + distance_bytes) % self.sb.geometry.journal_bytes
    }

    /// Returns the writes that restore the bad copy of a record. Each has one block, because the record may wrap.
    fn record_repair(&self, record: &Record) -> Vec<(u64, Vec<u8>)> {
        let Some(bad) = record.bad_copy.clone() else {
            return Vec::new();
        };
        let copy = match record.head.copy {
            RecordCopy::Second => RecordCopy::First,
            RecordCopy::First | RecordCopy::Only => RecordCopy::Second,
        };
        let bytes = journal::encode(
            self.sb.store,
            RecordHead {
                copy,
                ..record.head
            },
            &record.entries,
        );
        let block = BLOCK_BYTES as usize;
        let offsets = bad.step_by(block).map(|at| self.journal_offset(at));
        offsets
            .zip(bytes.chunks(block).map(<[u8]>::to_vec))
            .collect()
    }

    /// A crash can tear only the last record of an incarnation, so the report needs the incarnation of the next one.
    fn report_bad_record_copy(&mut self, next_incarnation: Option<u64>) {
        if let Some((mut damage, incarnation)) = self.opening().damage.last_bad_copy.take() {
            damage.may_be_torn &= next_incarnation != Some(incarnation);
            self.metadata_damage.push(damage);
        }
    }

    /// Fails if unreadable blocks could hide every copy of a record after the `log_bytes` that were replayed. After a
    /// clean stop, the superblock proves where the log ends.
    pub(super) fn check_end_of_log(&mut self, log_bytes: u64) -> Result<(), OpenFault> {
        self.report_bad_record_copy(None);
        // The next superblock proves the last record, which then needs both copies.
        let repair = std::mem::take(&mut self.opening().damage.record_repair);
        self.serial_writes.extend(repair);
        let (copies, was_clean) = (1 + u32::from(self.sb.checksum_journal), self.was_clean);
        let next_record = log_bytes..log_bytes + u64::from(copies * RECORD_BYTES_MAX);
        let mut unreadable = self.opening().damage.unreadable.range(next_record);
        match unreadable.nth(copies as usize - 1) {
            Some((_, fault)) if !was_clean => Err(fault.clone()),
            Some(_) | None => Ok(()),
        }
    }
}
