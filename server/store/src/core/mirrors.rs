//! Keeps two good copies of each metadata page, each directory page and the segment table (J4).
//!
//! A missing or damaged copy is rewritten in the background from the other one. Memory cannot be the source, because it
//! is newer than the last checkpoint. The work pauses for checkpoints and growths, which move the copies. The parity
//! protects the pages meanwhile.

use super::Core;
use super::checkpoint::Repair;
use super::format::directory::{self, PageCopy};
use super::format::page::PageView;
use super::format::{mirror, overflow, segments};
use super::io::{Effect, IoKind, Outbox};
use super::mirrored::{MirrorIo, Mirrored, Role, stored_checksum};
use super::phase::{Phase, StopStage};
use super::status::MetadataDamage;
use crate::limits::{CHECKPOINT_WRITES_MAX, FULL_REWRITES_MAX};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Mirrors {
    /// The copies to rewrite. Primary copies sort first.
    to_rewrite: BTreeSet<(Role, Mirrored)>,
    /// The mirrors that have not been read since the store opened.
    to_verify: BTreeSet<Mirrored>,
    /// The structures that had no good copy. Each is rewritten from memory at most once, so that a device that fails
    /// every read does not cause endless checkpoints.
    rebuilt: BTreeSet<Mirrored>,
    /// The number of checkpoints that wrote all pages since the copies were last complete or scrubbed. Each of them
    /// can move another page onto a bad sector, so `rebuilt` does not limit them.
    full_rewrites: u32,
    has_unreported_full_rewrite: bool,
    /// The checksum of the current version of each page. A lost write can leave an older version that is valid too.
    pub(super) checksums: BTreeMap<Mirrored, u32>,
    in_flight: usize,
    needs_flush: bool,
    writes: u64,
}

impl Mirrors {
    /// Queues the rewrite of a damaged copy.
    pub(super) fn repair(&mut self, structure: Mirrored, role: Role) {
        self.rebuilt.remove(&structure);
        self.to_rewrite.insert((role, structure));
    }

    /// Records that a checkpoint has committed a new primary copy.
    pub(super) fn on_replaced(&mut self, structure: Mirrored) {
        self.to_verify.remove(&structure);
        self.to_rewrite.insert((Role::Mirror, structure));
    }

    pub(super) const fn on_full_rewrite(&mut self) {
        self.full_rewrites = self.full_rewrites.saturating_add(1);
        self.has_unreported_full_rewrite = true;
    }

    pub(super) const fn allow_full_rewrites(&mut self) {
        self.full_rewrites = 0;
    }

    /// Records that a structure has no good copy, and returns whether to start a checkpoint for it.
    fn begin_rebuild(&mut self, structure: Mirrored) -> bool {
        let is_allowed = structure == Mirrored::Segments || self.full_rewrites < FULL_REWRITES_MAX;
        self.rebuilt.insert(structure) && is_allowed
    }

    /// Returns whether a checkpoint or a growth must wait. A checkpoint overwrites mirrors, so it also waits for the
    /// repair of primary copies.
    pub(super) fn is_busy(&self) -> bool {
        self.in_flight > 0 || self.has_damaged_primary()
    }

    /// Returns whether the structure was reported to have no good copy.
    pub(super) fn is_rebuilt(&self, structure: Mirrored) -> bool {
        self.rebuilt.contains(&structure)
    }

    fn has_damaged_primary(&self) -> bool {
        matches!(self.to_rewrite.first(), Some((Role::Primary, _)))
    }

    /// Returns the number of copies that have been written, or `None` while work is pending.
    pub(super) fn stable_version(&self) -> Option<u64> {
        let has_work = !self.to_rewrite.is_empty() || !self.to_verify.is_empty();
        (!has_work && self.in_flight == 0 && !self.needs_flush).then_some(self.writes)
    }

    /// Returns the next read, and the copy that it reads.
    fn next_read(&mut self) -> Option<(MirrorIo, Mirrored, Role)> {
        if let Some((role, structure)) = self.to_rewrite.pop_first() {
            return Some((
                MirrorIo::ReadSource(structure, role),
                structure,
                role.other(),
            ));
        }
        let structure = self.to_verify.pop_first()?;
        Some((MirrorIo::Verify(structure), structure, Role::Mirror))
    }
}

impl Core {
    /// Returns whether a page without a good copy has made a checkpoint write all pages since the last call.
    pub fn take_full_rewrite(&mut self) -> bool {
        std::mem::take(&mut self.mirrors.has_unreported_full_rewrite)
    }

    /// Returns whether all metadata has all its copies, so that no page depends on the parity.
    pub fn has_redundant_metadata(&self) -> bool {
        let has_copies = self.mirrors.rebuilt.is_empty();
        self.sb.checksum_journal && has_copies && self.metadata_version().is_some()
    }

    /// Returns a number that changes when metadata is rewritten or moved, or `None` while that may be happening.
    pub(super) fn metadata_version(&self) -> Option<u64> {
        let checkpoints = self.checkpoint.is_some() || !self.repairs.is_empty();
        let is_changing = checkpoints || self.growing.is_some() || self.failed.is_writing();
        let is_opening = matches!(self.phase, Phase::Opening(_));
        let version = self.sb.update + self.mirrors.stable_version()?;
        (!is_changing && !is_opening).then_some(version)
    }

    /// Returns the device offset of a copy, or `None` if the store has no such copy.
    pub(super) fn copy_offset(&self, structure: Mirrored, role: Role) -> Option<u64> {
        let (sb, is_mirror) = (&self.sb, role == Role::Mirror);
        if is_mirror && !sb.checksum_journal {
            return None;
        }
        match structure {
            Mirrored::Segments if sb.growths == 0 => None,
            Mirrored::Segments if is_mirror => Some(segments::mirror_offset(sb.growths)),
            Mirrored::Segments => Some(segments::table_offset(sb.growths)),
            Mirrored::Directory(index) => {
                let copy = sb.directory_copy(index) ^ u8::from(is_mirror);
                Some(sb.geometry.directory_page_offset(index, copy))
            }
            Mirrored::Page(page) => match self.pages.current_copy(page) {
                PageCopy::At(copy) => Some(self.page_offset(page, copy ^ u8::from(is_mirror))),
                PageCopy::Free => None,
            },
        }
    }

    /// Iterates over the structures that the last checkpoint has left on the device.
    pub(super) fn stored_structures(&self) -> impl Iterator<Item = Mirrored> + '_ {
        let directory = (0..self.sb.geometry.directory_pages()).map(Mirrored::Directory);
        let pages = self.pages.numbers_from(0).map(Mirrored::Page);
        let all = [Mirrored::Segments]
            .into_iter()
            .chain(directory)
            .chain(pages);
        all.filter(|structure| self.copy_offset(*structure, Role::Primary).is_some())
    }

    /// Returns whether the bytes are an intact copy of the current version.
    pub(super) fn is_valid_copy(&self, structure: Mirrored, role: Role, bytes: &[u8]) -> bool {
        if role == Role::Mirror {
            return self.is_valid_copy(structure, Role::Primary, &mirror::convert(bytes));
        }
        let store = self.sb.store;
        let current = self.mirrors.checksums.get(&structure).copied();
        let is_current = current == Some(stored_checksum(bytes));
        match structure {
            Mirrored::Segments => segments::decode(bytes, store, self.sb.growths).is_ok(),
            // A growth has added this page, and no checkpoint has written it yet.
            Mirrored::Directory(index) if current.is_none() => {
                bytes == directory::empty(store, index)
            }
            Mirrored::Directory(index) => {
                is_current && directory::decode(bytes, store, index).is_ok()
            }
            Mirrored::Page(page) if overflow::is_directory(bytes) => {
                is_current && overflow::decode(bytes, store, page).is_ok()
            }
            Mirrored::Page(page) => is_current && PageView::open(bytes, store, page).is_ok(),
        }
    }

    /// Starts to verify all mirrors. The open has read only primary copies, and a crash may have left some without a
    /// mirror.
    pub(super) fn start_verifying_mirrors(&mut self) {
        if self.sb.checksum_journal {
            self.mirrors.to_verify = self.stored_structures().collect();
        }
    }

    /// Returns the damaged mirrors of a store that was opened only for a check. `read` fills a buffer from a device
    /// offset, and returns false if it cannot.
    pub fn damaged_mirrors(
        &self,
        mut read: impl FnMut(u64, &mut [u8]) -> bool,
    ) -> Vec<MetadataDamage> {
        let damage = self.stored_structures().filter_map(|structure| {
            let mut bytes = vec![0; structure.len_bytes() as usize];
            let is_read = read(self.copy_offset(structure, Role::Mirror)?, &mut bytes);
            self.mirror_damage(structure, is_read.then_some(&bytes))
        });
        damage.collect()
    }

    /// Verifies a mirror that was written before the store opened. `None` means that its read failed.
    fn mirror_damage(&self, structure: Mirrored, bytes: Option<&[u8]>) -> Option<MetadataDamage> {
        if bytes.is_some_and(|bytes| self.is_valid_copy(structure, Role::Mirror, bytes)) {
            return None;
        }
        Some(MetadataDamage {
            structure: structure.name(),
            offset_bytes: self.copy_offset(structure, Role::Mirror)?,
            unreadable: bytes.is_none(),
            may_be_torn: bytes.is_some() && !self.was_clean,
        })
    }

    pub(super) fn continue_mirrors(&mut self, out: &mut Outbox) {
        if self.mirrors.stable_version().is_some() {
            return;
        }
        if self.was_clean && matches!(self.phase, Phase::Stopping(StopStage::Draining)) {
            // No mirror is missing, so the stop need not wait.
            self.mirrors.to_verify.clear();
        }
        let is_checkpoint_due = self.is_checkpoint_due();
        self.pump_again |= is_checkpoint_due && !self.mirrors.is_busy();
        let is_paused = self.checkpoint.is_some() || self.growing.is_some() || is_checkpoint_due;
        while self.mirrors.in_flight < CHECKPOINT_WRITES_MAX
            && (!is_paused || self.mirrors.has_damaged_primary())
            && let Some((io, structure, role)) = self.mirrors.next_read()
        {
            // A later checkpoint may have freed the page.
            if let Some(offset_bytes) = self.copy_offset(structure, role) {
                self.mirrors.in_flight += 1;
                out.push(Effect::ReadMeta {
                    io: self.ios.start(IoKind::Mirror(io)),
                    offset_bytes,
                    len_bytes: structure.len_bytes(),
                });
            } else {
                self.mirrors.rebuilt.remove(&structure);
            }
        }
        let is_done = !is_paused && self.mirrors.in_flight == 0;
        if is_done && self.mirrors.rebuilt.is_empty() {
            self.mirrors.allow_full_rewrites();
        }
        if is_done && std::mem::take(&mut self.mirrors.needs_flush) && self.config.volatile_cache {
            self.mirrors.in_flight += 1;
            let io = self.ios.start(IoKind::Mirror(MirrorIo::Flush));
            out.push(Effect::Flush { io });
        }
    }

    /// Handles a finished operation. `result` has the bytes of a read, or the errno.
    pub(super) fn on_mirror_io(
        &mut self,
        io: MirrorIo,
        result: Result<&[u8], i32>,
        out: &mut Outbox,
    ) {
        self.mirrors.in_flight -= 1;
        if !matches!(self.phase, Phase::Serving | Phase::Stopping(_)) {
            return;
        }
        match (io, result) {
            (MirrorIo::Verify(structure), _) => {
                if let Some(damage) = self.mirror_damage(structure, result.ok()) {
                    self.metadata_damage.push(damage);
                    self.mirrors.repair(structure, Role::Mirror);
                }
            }
            (MirrorIo::ReadSource(structure, role), Ok(bytes))
                if self.is_valid_copy(structure, role.other(), bytes) =>
            {
                self.rewrite_copy(structure, role, bytes, out);
            }
            (MirrorIo::ReadSource(structure, role), _) => {
                self.report_damaged_copy(structure, role.other(), result.is_err());
                if self.mirrors.begin_rebuild(structure) {
                    self.rewrite_from_memory(structure);
                }
            }
            (MirrorIo::Write | MirrorIo::Flush, Ok(_)) => {}
            (MirrorIo::Write, Err(errno)) => self.poison("metadata mirror write", errno, out),
            (MirrorIo::Flush, Err(errno)) => self.poison("device flush", errno, out),
        }
    }

    fn rewrite_copy(&mut self, structure: Mirrored, role: Role, source: &[u8], out: &mut Outbox) {
        // A primary copy must be durable before a checkpoint overwrites its mirror.
        let durable = role == Role::Primary;
        self.mirrors.rebuilt.remove(&structure);
        self.mirrors.needs_flush |= !durable;
        self.mirrors.in_flight += 1;
        self.mirrors.writes += 1;
        out.push(Effect::WriteMeta {
            io: self.ios.start(IoKind::Mirror(MirrorIo::Write)),
            offset_bytes: self.copy_offset(structure, role).expect("checkpoints wait"),
            bytes: mirror::convert(source),
            durable,
        });
    }

    pub(super) fn report_damaged_copy(
        &mut self,
        structure: Mirrored,
        role: Role,
        unreadable: bool,
    ) {
        self.metadata_damage.push(MetadataDamage {
            structure: structure.name(),
            offset_bytes: self.copy_offset(structure, role).expect("it was read"),
            unreadable,
            may_be_torn: false,
        });
    }

    /// Requests a checkpoint that writes a new version of the structure.
    pub(super) fn rewrite_from_memory(&mut self, structure: Mirrored) {
        self.repairs.insert(match structure {
            Mirrored::Segments => Repair::Segments,
            Mirrored::Directory(index) => Repair::Directory(index),
            Mirrored::Page(page) => {
                self.pages.mark_dirty(page);
                Repair::Plain
            }
        });
    }
}
