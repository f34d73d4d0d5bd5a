//! The scrub of the metadata. It reads every copy of the structures that are in use, one per command, and has a damaged
//! one rewritten: from its mirror or primary copy if it has one, a checksum block by the checksum cache, and everything
//! else by a checkpoint. It reads only the used part of the journal.
//!
//! The scrub blocks no writer, so a structure may move or change while it is read. A mismatch therefore counts only if
//! nothing could have rewritten the structure meanwhile. Otherwise the next command reads it again.

use super::Core;
use super::checkpoint::Repair;
use super::errors::StoreFault;
use super::format::checksums;
use super::format::geometry::{ALL_SUPERBLOCK_OFFSETS, JOURNAL_OFFSET};
use super::format::open_history::OPEN_HISTORY_OFFSETS;
use super::format::parity::{PARITY_BYTES, parity_offset};
use super::format::superblock::Superblock;
use super::io::{CommandId, Effect, IoKind, LocalResponse, Outbox, Response};
use super::journal_reader::{JournalReader, Next};
use super::mirrored::{Mirrored, Role};
use super::phase::Phase;
use super::status::{MetadataDamage, ScrubbedMetadata};
use crate::limits::{RECORD_BYTES_MAX, SCRUB_SKIPS_MAX};
use shardmap::units::BLOCK_BYTES;

/// The structures, in the order in which they are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Structure {
    /// The journal is first, because the repair of another structure would discard its damage unreported.
    #[default]
    Journal,
    Parity,
    Superblock(usize),
    OpenHistory(usize),
    Copy(Mirrored, Role),
    Checksums(u32),
}

impl Structure {
    const fn name(self) -> &'static str {
        match self {
            Self::Journal => "journal",
            Self::Parity => "parity",
            Self::Superblock(_) => "superblock",
            Self::OpenHistory(_) => "open history",
            Self::Copy(structure, _) => structure.name(),
            Self::Checksums(_) => "checksum block",
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct MetadataScrub {
    position: Structure,
    /// The structure at `position` is done.
    is_checked: bool,
    journal: Option<JournalScan>,
    read: Option<Read>,
}

/// The read in flight.
#[derive(Clone, Copy, Debug)]
struct Read {
    command: CommandId,
    offset_bytes: u64,
    len_bytes: u32,
    /// The result of `stable_version` when the read began.
    version: Option<u64>,
}

/// A walk over the records that were durable when it began.
#[derive(Debug)]
struct JournalScan {
    reader: JournalReader,
    last_sequence: u64,
    left_bytes: u64,
    /// The number of checkpoints at the start. The next one frees the records, and ends the walk.
    checkpoints: u64,
}

impl JournalScan {
    fn is_complete(&self) -> bool {
        self.reader.head().sequence > self.last_sequence
    }

    fn next_read(&self) -> Option<(u64, u32)> {
        let most = u32::try_from(self.left_bytes.min(RECORD_BYTES_MAX.into())).expect("bounded");
        let (offset, len_bytes) = self.reader.wanted(most)?;
        (!self.is_complete()).then_some((JOURNAL_OFFSET + offset, len_bytes))
    }

    /// Consumes the next part of the ring. Returns false if a copy of a record is corrupt or missing.
    fn verify(&mut self, bytes: &[u8]) -> bool {
        self.reader.feed(bytes);
        self.left_bytes -= bytes.len() as u64;
        while !self.is_complete() {
            match self.reader.next_record() {
                Next::Record(record) if record.bad_copy.is_none() => {}
                Next::More => return self.left_bytes > 0,
                Next::Record(_) | Next::Corrupt { .. } => return false,
            }
        }
        true
    }
}

fn respond(id: CommandId, scrubbed: Option<ScrubbedMetadata>, out: &mut Outbox) {
    let response = Response::Local(LocalResponse::ScrubbedMetadata(scrubbed));
    out.push(Effect::respond(id, Ok(response)));
}

impl Core {
    /// Reads the next structure, or reports that all have been read.
    pub(super) fn scrub_metadata(
        &mut self,
        id: CommandId,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        if self.metadata_scrub.read.is_some() {
            return Err(StoreFault::Busy { max: 1 });
        }
        for _ in 0..SCRUB_SKIPS_MAX {
            if std::mem::take(&mut self.metadata_scrub.is_checked) {
                self.metadata_scrub.journal = None;
                let next = self.structure_after(self.metadata_scrub.position);
                self.metadata_scrub.position = next.unwrap_or_default();
                if next.is_none() {
                    self.mirrors.allow_full_rewrites();
                    respond(id, None, out);
                    return Ok(());
                }
            }
            let structure = self.metadata_scrub.position;
            if let Some((offset_bytes, len_bytes)) = self.location_of(structure) {
                let version = self.stable_version(structure);
                self.metadata_scrub.read = Some(Read {
                    command: id,
                    offset_bytes,
                    len_bytes,
                    version,
                });
                let io = self.ios.start(IoKind::MetadataScrub);
                out.push(Effect::ReadMeta {
                    io,
                    offset_bytes,
                    len_bytes,
                });
                return Ok(());
            }
            self.metadata_scrub.is_checked = true;
        }
        respond(id, Some(ScrubbedMetadata::default()), out);
        Ok(())
    }

    fn structure_after(&self, structure: Structure) -> Option<Structure> {
        use Mirrored::{Directory, Page, Segments};
        use Structure::{Checksums, Copy, Journal, OpenHistory, Parity, Superblock};
        let primary = |structure| Copy(structure, Role::Primary);
        let geometry = &self.sb.geometry;
        Some(match structure {
            Journal => Parity,
            Parity => Superblock(0),
            Superblock(copy @ 0..2) => Superblock(copy + 1),
            Superblock(_) => OpenHistory(0),
            OpenHistory(copy @ 0..2) => OpenHistory(copy + 1),
            OpenHistory(_) => primary(Segments),
            Copy(structure, Role::Primary)
                if self.copy_offset(structure, Role::Mirror).is_some() =>
            {
                Copy(structure, Role::Mirror)
            }
            Copy(Segments, _) => primary(Directory(0)),
            Copy(Directory(index), _) if index + 1 < geometry.directory_pages() => {
                primary(Directory(index + 1))
            }
            Copy(Directory(_), _) => primary(Page(0)),
            Copy(Page(page), _) => {
                let next = self.pages.numbers_from(page + 1).next();
                next.map_or(Checksums(0), |page| primary(Page(page)))
            }
            Checksums(block) if block + 1 < geometry.checksum_blocks() => Checksums(block + 1),
            Checksums(_) => return None,
        })
    }

    /// Returns the offset and the length to read, or `None` if there is nothing to verify.
    fn location_of(&mut self, structure: Structure) -> Option<(u64, u32)> {
        let geometry = &self.sb.geometry;
        let offset_bytes = match structure {
            Structure::Journal => return self.next_journal_read(),
            Structure::Parity | Structure::Superblock(2) if !self.sb.checksum_journal => {
                return None;
            }
            Structure::Parity => return Some((parity_offset(self.sb.checkpoint), PARITY_BYTES)),
            Structure::Superblock(copy) => ALL_SUPERBLOCK_OFFSETS[copy],
            Structure::OpenHistory(copy) => OPEN_HISTORY_OFFSETS[copy],
            Structure::Copy(structure, role) => {
                return Some((self.copy_offset(structure, role)?, structure.len_bytes()));
            }
            // The scrub of the data has verified the blocks that it had to load.
            Structure::Checksums(block) => {
                self.stable_version(structure)?;
                geometry.checksums_block_offset(block)
            }
        };
        Some((offset_bytes, BLOCK_BYTES))
    }

    fn next_journal_read(&mut self) -> Option<(u64, u32)> {
        let (journal, checkpoints) = (&self.journal, self.counts.checkpoints);
        let scan = self
            .metadata_scrub
            .journal
            .get_or_insert_with(|| JournalScan {
                reader: JournalReader::new(
                    self.sb.geometry.journal_bytes,
                    journal.tail(),
                    self.sb.store,
                ),
                last_sequence: journal.proven(),
                left_bytes: journal.used_bytes(),
                checkpoints,
            });
        scan.next_read().filter(|_| scan.checkpoints == checkpoints)
    }

    /// Returns a number that changes when the structure is rewritten or moved, or `None` while that may be happening.
    fn stable_version(&self, structure: Structure) -> Option<u64> {
        if let Structure::Checksums(block) = structure {
            return self.checksums.as_ref()?.stored_version(block);
        }
        if let Structure::OpenHistory(_) = structure {
            let version = self.metadata_version()? + self.open_id().number();
            return self.advance.previous.is_none().then_some(version);
        }
        self.metadata_version()
    }

    /// Handles the scrub's read. `None` means that it failed.
    pub(super) fn on_metadata_scrubbed(&mut self, bytes: Option<&[u8]>, out: &mut Outbox) {
        let read = self
            .metadata_scrub
            .read
            .take()
            .expect("the read was in flight");
        if let Phase::Poisoned(fault) = &self.phase {
            return out.push(Effect::respond(read.command, Err(fault.clone())));
        }
        let structure = self.metadata_scrub.position;
        let mut damage = None;
        if bytes.is_some_and(|bytes| self.verify_structure(structure, bytes)) {
            self.metadata_scrub.is_checked = structure != Structure::Journal;
        } else if read.version.is_some() && read.version == self.stable_version(structure) {
            self.metadata_scrub.is_checked = true;
            let unreadable = bytes.is_none();
            self.repair_structure(structure, read, unreadable);
            damage = Some(MetadataDamage {
                structure: structure.name(),
                offset_bytes: read.offset_bytes,
                unreadable,
                may_be_torn: false,
            });
        } else {
            self.metadata_scrub.journal = None;
        }
        let blocks = read.len_bytes / BLOCK_BYTES;
        respond(read.command, Some(ScrubbedMetadata { blocks, damage }), out);
    }

    fn verify_structure(&mut self, structure: Structure, bytes: &[u8]) -> bool {
        let store = self.sb.store;
        match structure {
            Structure::Journal => {
                let scan = self.metadata_scrub.journal.as_mut();
                scan.expect("it began with the first read").verify(bytes)
            }
            Structure::Parity => bytes == self.parity.encode(store, self.sb.checkpoint),
            Structure::Superblock(_) => Superblock::decode(bytes)
                .is_ok_and(|sb| (sb.store, sb.update) == (store, self.sb.update)),
            Structure::OpenHistory(_) => self.open_history.is_stored_in(bytes, store),
            Structure::Copy(structure, role) => self.is_valid_copy(structure, role, bytes),
            Structure::Checksums(block) => checksums::decode(bytes, store, block).is_ok(),
        }
    }

    fn repair_structure(&mut self, structure: Structure, read: Read, unreadable: bool) {
        let repair = match structure {
            Structure::Journal if unreadable => Repair::EraseJournal {
                offset_bytes: read.offset_bytes,
                len_bytes: read.len_bytes,
            },
            Structure::Journal | Structure::Parity | Structure::Superblock(2) => Repair::Plain,
            Structure::Superblock(copy) => {
                // The damaged copy is written first, so that a torn write cannot hit the only good one.
                self.sb_next = copy;
                Repair::Plain
            }
            // An advance rewrites all copies, and a checkpoint must not write one at the same time.
            Structure::OpenHistory(_) if self.advance.is_active() => {
                return self.advance.on_change();
            }
            Structure::OpenHistory(copy) => Repair::OpenHistory(copy),
            Structure::Copy(structure, role) if self.sb.checksum_journal => {
                return self.mirrors.repair(structure, role);
            }
            Structure::Copy(structure, _) => return self.rewrite_from_memory(structure),
            Structure::Checksums(block) => {
                return self
                    .checksums
                    .as_mut()
                    .expect("the block is cached")
                    .rewrite(block);
            }
        };
        self.repairs.insert(repair);
    }
}
