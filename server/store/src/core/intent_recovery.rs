//! Recovers the checksums of the blocks that were being overwritten at a crash, from their
//! [intents](super::checksum_intents) (rule J6 in `docs/internals/replication-integrity.md`).
//!
//! An intent is *open* until the journal has a later change of its block's checksum. While the store opens, it reads
//! each block with an open intent. A block that matches one gets that checksum as an ordinary change, so neither
//! reads nor the vote know of intents.

use super::format::Corrupt;
use super::format::checksum_changes::{BlockChecksum, ChecksumChanges};
use super::io::{Effect, IoKind, Outbox};
use super::{Core, Phase};
use crate::limits::{CHECKSUM_READ_TRIES_MAX, CHECKSUM_READS_MAX, INTENT_UNREADABLE_BLOCKS_MAX};

impl Core {
    pub(super) fn replay_intent(&mut self, entry: &ChecksumChanges) -> Result<(), Corrupt> {
        self.check_blocks_exist(entry)?;
        let open = &mut self.opening().intents.open;
        for change in &entry.changes {
            open.insert((change.block, entry.first_number, change.checksum));
        }
        Ok(())
    }

    /// Closes the intents that precede these changes. Their content must no longer be accepted, because a disk that
    /// returns it has lost a write.
    pub(super) fn close_intents(&mut self, entry: &ChecksumChanges) {
        let open = &mut self.opening().intents.open;
        for (change, number) in entry.changes.iter().zip(entry.first_number..) {
            let earlier = (change.block, 0, 0)..=(change.block, number, u32::MAX);
            while let Some(&intent) = open.range(earlier.clone()).next() {
                open.remove(&intent);
            }
        }
    }

    /// Reads the next blocks with open intents. After the last one, it takes the store into use.
    pub(super) fn continue_intent_recovery(&mut self, out: &mut Outbox) {
        while let Some(block) = self.next_block_to_recover() {
            if let Some(checksum) = self.redo_checksum(block) {
                self.recover_checksum(block, checksum);
            } else if !self.is_failed(block) {
                self.read_overwritten_block(block, 1, out);
            }
        }
        if self.opening().intents.reads == 0 {
            self.intents.is_used = self
                .slices
                .values()
                .any(|slice| slice.spec.durable_checksums);
            self.distrust_marked();
            self.mark_in_use(out);
        }
    }

    fn next_block_to_recover(&mut self) -> Option<u64> {
        let intents = &mut self.opening().intents;
        if intents.reads == CHECKSUM_READS_MAX || intents.unreadable >= INTENT_UNREADABLE_BLOCKS_MAX
        {
            return None;
        }
        let &(block, ..) = intents.open.range((intents.next_block, 0, 0)..).next()?;
        intents.next_block = block + 1;
        Some(block)
    }

    fn read_overwritten_block(&mut self, block: u64, attempt: u32, out: &mut Outbox) {
        self.opening().intents.reads += 1;
        out.push(Effect::ComputeChecksum {
            io: self.ios.start(IoKind::Overwritten { block, attempt }),
            offset_bytes: self.block_offset(block),
        });
    }

    /// A block that stays unreadable keeps its stored checksum, as it would without an intent.
    pub(super) fn on_overwritten_block_read(
        &mut self,
        block: u64,
        attempt: u32,
        sums: Result<&[u32], i32>,
        out: &mut Outbox,
    ) {
        let Phase::Opening(opening) = &mut self.phase else {
            return;
        };
        opening.intents.reads -= 1;
        match sums {
            Ok(sums) => self.recover_checksum(block, sums[0]),
            Err(_) if attempt < CHECKSUM_READ_TRIES_MAX => {
                self.read_overwritten_block(block, attempt + 1, out)
            }
            Err(_) => opening.intents.unreadable += 1,
        }
        self.continue_intent_recovery(out);
    }

    fn recover_checksum(&mut self, block: u64, checksum: u32) {
        let intents = &mut self.opening().intents;
        let mut of_block = intents.open.range((block, 0, 0)..(block + 1, 0, 0));
        if of_block.any(|(.., intended)| *intended == checksum) {
            intents.recovered.push(BlockChecksum { block, checksum });
        }
    }
}
