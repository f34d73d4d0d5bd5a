//! Executes Confirm, which gives doubtful blocks and blocks without a checksum the checksums that the client has chosen
//! (rule I2 in `docs/internals/replication-integrity.md`). The healer may do so for blocks that are not unchecked.
//!
//! Each offered checksum is verified like that of a read, so a block that has been written meanwhile stays as it is.

use super::active::Sender;
use super::block_decisions::AcceptedBlock;
use super::block_states::VerifiedBlock;
use super::checksum_cache::{AfterWrite, Check, Requester, Span};
use super::errors::StoreFault;
use super::format::checksums::UNKNOWN;
use super::io::{CommandId, Outbox, Response};
use super::{Core, Kind, Waiter};
use shardmap::units::{Generation, Lba, Nsid};
use slice::recovery::{BlockState, Confirmation, INSPECT_BLOCKS_MAX};

impl Core {
    pub(super) fn confirm(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        generation: Generation,
        confirmations: &[Confirmation],
        sender: Sender,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slice_of(nsid)?;
        let blocks = u32::try_from(confirmations.len()).unwrap_or(u32::MAX);
        if blocks > INSPECT_BLOCKS_MAX {
            return Err(StoreFault::TooLong {
                blocks,
                max: INSPECT_BLOCKS_MAX,
            });
        }
        if slice.removing.is_some() {
            return Err(StoreFault::UnknownSlice { nsid });
        }
        if sender == Sender::Client {
            slice.check_readable(generation)?;
        }
        for &Confirmation { lba, checksum, .. } in confirmations {
            slice.check_block(lba)?;
            if checksum == UNKNOWN {
                return Err(StoreFault::ChecksumLost { nsid, lba });
            }
        }
        let extents = confirmations
            .iter()
            .filter_map(|confirmation| self.own_block(nsid, confirmation.lba, generation))
            .flat_map(|block| Span::of_block(block).extents())
            .collect();
        self.forget_undecided_blocks(nsid.0, confirmations.iter().map(|it| it.lba));
        self.activate(id, nsid.0, Kind::Confirm(extents));
        self.active_mut(id).ios += 1; // the command must outlast the loop
        for confirmation in confirmations {
            let block = self.own_block(nsid, confirmation.lba, generation);
            let Some(span) = block.filter(|_| self.has_checksums()).map(Span::of_block) else {
                continue;
            };
            if sender == Sender::Healer && self.is_block_unchecked(nsid.0, span.first) {
                continue;
            }
            self.active_mut(id).ios += 1;
            let since = self.begin_io(span, false);
            let check = Check::new(Requester::Confirm(id, *confirmation), span, since);
            self.check(check, &[confirmation.checksum], out);
        }
        self.continue_confirm(id, out);
        Ok(())
    }

    /// Applies one confirmation. Returns false if it must first wait for its guess to become durable.
    pub(super) fn confirm_block(
        &mut self,
        id: CommandId,
        Confirmation { lba, is_guess, .. }: Confirmation,
        check: &mut Check,
        block: &VerifiedBlock,
    ) -> bool {
        let nsid = self.active_mut(id).nsid;
        let is_doubtful = block.state == BlockState::Doubtful;
        if is_doubtful && !self.was_found_doubtful(nsid, block.number) {
            // The block may well match its checksum, because the store has not read it.
            self.active_mut(id).fault = Some(StoreFault::Doubtful {
                nsid: Nsid(nsid),
                lba,
            });
        } else if is_doubtful || block.stored == Some(UNKNOWN) && block.state != BlockState::Corrupt
        {
            if is_guess && check.guessed == 0 && self.checksum_log.is_active() {
                self.record_guess(nsid, lba, block);
                check.guessed = 1;
                return false;
            }
            self.counts.blocks_confirmed += 1;
            self.accept_content(nsid, lba, block, check.guessed != 0);
        }
        true
    }

    /// Makes a block readable by giving it the checksum of its content.
    pub(super) fn accept_content(
        &mut self,
        nsid: u32,
        lba: Lba,
        block: &VerifiedBlock,
        is_guess: bool,
    ) {
        self.set_checksum(block.number, block.read);
        self.mark_checked(nsid, std::iter::once(block.number));
        if let Some(owner) = self.location_of_block(nsid, lba, block.number) {
            self.merge.on_confirmed(owner.nsid.0, lba);
            if let Some(decisions) = &mut self.decisions {
                decisions.accepted.push(AcceptedBlock {
                    location: owner,
                    checksum: block.read,
                    was_doubtful: block.state == BlockState::Doubtful,
                    is_guess,
                });
            }
        }
    }

    /// Counts one block as done. After the last one, it responds as soon as the checksums are durable.
    pub(super) fn continue_confirm(&mut self, id: CommandId, out: &mut Outbox) {
        let active = self.active_mut(id);
        active.ios -= 1;
        if active.ios > 0 {
            return;
        }
        if let Some(fault) = active.fault.take() {
            return self.finish(id, Err(fault), out);
        }
        let Kind::Confirm(extents) = &mut active.kind else {
            unreachable!("the command is a Confirm")
        };
        let extents = std::mem::take(extents).into_iter();
        if self.has_checksums() && !self.checksum_log.is_active() {
            self.checksums_mut()
                .start_batch(extents, true, AfterWrite::Confirmed(id));
        } else if !self.wait_for_checksums(Waiter::Finish(id)) {
            self.finish(id, Ok(Response::Done), out);
        }
    }
}
