//! Remembers the content of corrupt blocks across crashes, so that it never counts as doubtful (rule I4 in
//! `docs/internals/replication-integrity.md`).
//!
//! A *finding* makes the stored checksum authoritative, so the healer restores whatever version that checksum names.
//! A finding is therefore recorded only after the block's checksum is journaled, and is durably removed before the
//! store acknowledges a write of the very content that was bad.
//!
//! A *reminder* is a finding without content, for a block that is unreadable or has lost its checksum. It decides
//! nothing, and only makes the [recheck](super::recheck) read its extent after a restart.

use super::checksum_cache::Span;
use super::format::checksum_changes::BlockChecksum;
use super::format::checksums::UNKNOWN;
use super::format::integrity_record::CORRUPT_BLOCKS_MAX;
use super::journal::Ticket;
use super::{Core, Phase, Waiter};
use crate::limits::FINDINGS_MAX;
use shardmap::units::{Generation, Lba, Nsid};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The finding is recorded when the checksum log is durable up to this number.
    Found(u64),
    Recorded,
    /// The block was overwritten or freed. The finding is removed when the log is durable up to this number.
    Obsolete(u64),
}

#[derive(Clone, Copy, Debug)]
struct Finding {
    /// The slice whose integrity record lists the block.
    nsid: u32,
    /// The checksum of the bad content, or `UNKNOWN` in a reminder.
    checksum: u32,
    stage: Stage,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    by_block: BTreeMap<u64, Finding>,
    /// The journal entry of the last removal. No write is acknowledged before it is durable.
    pub(super) removal: Ticket,
}

impl Findings {
    pub(super) fn is_empty(&self) -> bool {
        self.by_block.is_empty()
    }

    /// Returns whether any block of a physical extent has a finding.
    pub(super) fn has(&self, extent: u32) -> bool {
        let blocks = Span::of_extent(extent).numbers();
        self.by_block.range(blocks).next().is_some()
    }

    pub(super) fn is_bad_content(&self, block: u64, checksum: u32) -> bool {
        self.by_block
            .get(&block)
            .is_some_and(|f| f.checksum == checksum)
    }

    pub(super) fn recorded(&self, nsid: u32) -> Vec<BlockChecksum> {
        let all = self.by_block.iter();
        let recorded = all.filter(|(_, f)| f.nsid == nsid && !matches!(f.stage, Stage::Found(_)));
        let pairs = recorded.map(|(block, finding)| (*block, finding.checksum));
        pairs
            .map(|(block, checksum)| BlockChecksum { block, checksum })
            .collect()
    }

    pub(super) fn load(&mut self, nsid: u32, corrupt: &[BlockChecksum]) {
        for &BlockChecksum { block, checksum } in corrupt {
            let stage = Stage::Recorded;
            self.by_block.insert(
                block,
                Finding {
                    nsid,
                    checksum,
                    stage,
                },
            );
        }
    }

    pub(super) fn forget_slice(&mut self, nsid: u32) {
        self.by_block.retain(|_, finding| finding.nsid != nsid);
    }

    fn is_full_for(&self, nsid: u32) -> bool {
        self.by_block.values().filter(|f| f.nsid == nsid).count() >= CORRUPT_BLOCKS_MAX
    }

    fn has_space_for(&self, nsid: u32) -> bool {
        self.by_block.len() < FINDINGS_MAX && !self.is_full_for(nsid)
    }

    /// Returns the block of a reminder that takes the space which a slice needs for a finding.
    fn displaced_reminder(&self, nsid: u32) -> Option<u64> {
        if self.has_space_for(nsid) {
            return None;
        }
        let is_full = self.is_full_for(nsid);
        let mut all = self.by_block.iter();
        let reminder = all.find(|(_, f)| f.checksum == UNKNOWN && (f.nsid == nsid || !is_full));
        reminder.map(|(block, _)| *block)
    }
}

impl Core {
    /// Counts a corrupt block whose content has this checksum, and records it if there is space.
    pub(super) fn note_corrupt(&mut self, nsid: u32, block: u64, checksum: u32) {
        self.counts.blocks_corrupt += 1;
        let known = self.integrity.findings.by_block.get(&block);
        let is_known =
            known.is_some_and(|f| f.checksum == checksum && !matches!(f.stage, Stage::Obsolete(_)));
        if is_known || !self.checksum_log.is_active() {
            return;
        }
        self.remove_finding(block);
        if let Some(reminder) = self.integrity.findings.displaced_reminder(nsid) {
            self.remove_finding(reminder);
        }
        self.add_finding(nsid, block, checksum);
    }

    /// Records a reminder for a block that a slice reads at `lba`, unless its extent has a finding.
    pub(super) fn add_reminder(&mut self, nsid: u32, lba: Lba, block: u64) {
        let extent = *Span::of_block(block).extents().start();
        if matches!(self.phase, Phase::Serving)
            && self.checksum_log.is_active()
            && self.has_checksums()
            && !self.integrity.findings.has(extent)
            && let Some(owner) = self.location_of_block(nsid, lba, block)
        {
            self.add_finding(owner.nsid.0, block, UNKNOWN);
        }
    }

    /// Removes the reminder of a block that has matched its checksum.
    pub(super) fn remove_reminder(&mut self, block: u64) {
        if self.integrity.findings.is_bad_content(block, UNKNOWN) {
            self.remove_finding(block);
        }
    }

    fn add_finding(&mut self, nsid: u32, block: u64, checksum: u32) {
        if self.integrity.findings.has_space_for(nsid) {
            let stage = Stage::Found(self.checksum_log.end());
            let finding = Finding {
                nsid,
                checksum,
                stage,
            };
            self.set_finding(block, finding);
        }
    }

    /// Updates the findings of blocks that were overwritten with content of these checksums, or were freed.
    pub(super) fn retire_findings(&mut self, span: Span, checksums: &[u32]) {
        if self.integrity.findings.is_empty() {
            return;
        }
        for (nth, block) in span.numbers().enumerate() {
            let Some(finding) = self.integrity.findings.by_block.get(&block).copied() else {
                continue;
            };
            if checksums.get(nth) == Some(&finding.checksum)
                || matches!(finding.stage, Stage::Found(_))
            {
                self.remove_finding(block);
            } else if finding.stage == Stage::Recorded {
                let stage = Stage::Obsolete(self.checksum_log.end());
                self.set_finding(block, Finding { stage, ..finding });
            }
        }
    }

    fn set_finding(&mut self, block: u64, finding: Finding) {
        self.integrity.findings.by_block.insert(block, finding);
        if !self.wait_for_checksums(Waiter::Finding(block)) {
            self.advance_finding(block);
        }
    }

    /// Records or removes a finding if the checksums that it waited for are journaled.
    pub(super) fn advance_finding(&mut self, block: u64) {
        let Some(finding) = self.integrity.findings.by_block.get_mut(&block) else {
            return;
        };
        match finding.stage {
            Stage::Found(end) if self.checksum_log.is_durable(end) => {
                finding.stage = Stage::Recorded;
                let nsid = finding.nsid;
                self.touch_integrity_record(nsid);
            }
            Stage::Obsolete(end) if self.checksum_log.is_durable(end) => self.remove_finding(block),
            Stage::Found(_) | Stage::Recorded | Stage::Obsolete(_) => {}
        }
    }

    fn remove_finding(&mut self, block: u64) {
        let removed = self.integrity.findings.by_block.remove(&block);
        if let Some(finding) = removed.filter(|f| !matches!(f.stage, Stage::Found(_))) {
            self.touch_integrity_record(finding.nsid);
            self.integrity.findings.removal = self.append_integrity_records();
        }
    }

    /// Returns whether a block of a generation has a durable finding. For test checkers.
    pub(crate) fn is_known_corrupt(&self, nsid: Nsid, lba: Lba, generation: Generation) -> bool {
        let block = self.own_block(nsid, lba, generation);
        let finding = block.and_then(|block| self.integrity.findings.by_block.get(&block));
        finding.is_some_and(|f| f.stage == Stage::Recorded && f.checksum != UNKNOWN)
            && self.journal.is_durable(self.integrity.ticket)
    }
}
