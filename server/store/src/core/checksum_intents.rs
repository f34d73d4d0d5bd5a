//! Makes the old and the new checksum of a block durable before the block is overwritten, for slices with durable
//! checksums (rule J5 in `docs/internals/replication-integrity.md`). That journal entry is called an *intent*.
//!
//! ```text
//! held ──old checksums are cached──► intent appended ──record durable──► device write ──► ended
//! ```
//!
//! A held write already counts as in flight. No other write, heal or Confirm therefore changes the checksums of its
//! blocks, and their extent is neither moved nor reused. `intent_recovery.rs` uses the intents after a crash.

use super::checksum_cache::Span;
use super::format::checksum_changes::{BlockChecksum, ChecksumChanges};
use super::format::checksums::UNKNOWN;
use super::format::entry::Entry;
use super::io::{CommandId, Effect, IoId, IoKind, Outbox};
use super::journal::Ticket;
use super::{Core, Kind, Waiter};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Lba, Nsid};
use std::collections::BTreeMap;

#[derive(Debug)]
struct HeldWrite {
    span: Span,
    new_checksums: Vec<u32>,
    effect: Effect,
}

#[derive(Debug, Default)]
pub(super) struct ChecksumIntents {
    /// Some slice has had durable checksums since the open. Other stores need not look up the slice of each write.
    pub(super) is_used: bool,
    /// The checksums of the write that is being admitted.
    pub(super) submitted: Option<Box<[u32]>>,
    held: BTreeMap<IoId, HeldWrite>,
    /// The held writes that wait for their old checksums, by checksum block.
    loading: BTreeMap<u32, Vec<IoId>>,
    /// The intent of each write that has not ended.
    tickets: BTreeMap<IoId, Ticket>,
    /// The running checkpoint may free the entries up to this one.
    pub(super) freed_by_checkpoint: Ticket,
}

impl ChecksumIntents {
    /// Returns whether the checkpoint would free an intent whose checksums are not in the cache yet. Such a write needs
    /// no more space in the journal, so the checkpoint can wait for it.
    pub(super) fn delays_checkpoint(&self) -> bool {
        self.tickets
            .values()
            .any(|ticket| *ticket <= self.freed_by_checkpoint)
    }

    pub(super) fn on_data_io_ended(&mut self, io: IoId) {
        if self.is_used {
            self.tickets.remove(&io);
        }
    }
}

impl Core {
    /// Returns whether the shell must submit the writes to a slice with their checksums, as
    /// [`Event::WriteSubmitted`](super::io::Event::WriteSubmitted).
    pub fn has_durable_checksums(&self, nsid: Nsid) -> bool {
        self.intents.is_used
            && self.has_checksums()
            && self.checksum_log.is_active()
            && self
                .slices
                .get(&nsid.0)
                .is_some_and(|slice| slice.spec.durable_checksums)
    }

    fn new_checksums(&self, id: CommandId) -> Option<&[u32]> {
        let active = self.active[id.0 as usize].as_ref().expect("admitted");
        let Kind::Write { new_checksums, .. } = &active.kind else {
            unreachable!("the command is a write")
        };
        new_checksums.as_deref()
    }

    /// Returns whether a write must wait for a checkpoint, so that intents leave journal space for other volumes.
    pub(super) fn lacks_space_for_intent(&self, id: CommandId) -> bool {
        self.intents.is_used && self.journal.is_nearly_full() && self.new_checksums(id).is_some()
    }

    /// Issues a device write that begins at this block of its command, or holds it until its intent is durable.
    pub(super) fn write_after_intent(
        &mut self,
        io: IoId,
        at_blocks: u32,
        effect: Effect,
        out: &mut Outbox,
    ) {
        let IoKind::Data {
            command, lba, span, ..
        } = self.ios.kind(io)
        else {
            unreachable!("only commands write data")
        };
        let nsid = self.active_mut(command).nsid;
        let needs_intent =
            || self.is_mapped_after_crash(nsid, lba, span) && enabled(Mechanism::ChecksumIntent);
        let Some(checksums) = self.new_checksums(command).filter(|_| needs_intent()) else {
            return out.push(effect);
        };
        let new_checksums = checksums[at_blocks as usize..][..span.blocks as usize].to_vec();
        self.intents.held.insert(
            io,
            HeldWrite {
                span,
                new_checksums,
                effect,
            },
        );
        if self.checksums_mut().is_resident(span) {
            self.append_intent(io);
        } else {
            self.intents
                .loading
                .entry(span.checksum_block())
                .or_default()
                .push(io);
        }
    }

    /// Returns whether a crash may leave one of these blocks mapped. Any other block is mapped only with its checksum.
    fn is_mapped_after_crash(&self, nsid: u32, first: Lba, span: Span) -> bool {
        let mut blocks = span.numbers().zip((first.0..).map(Lba));
        blocks.any(|(block, lba)| {
            self.maps_to(nsid, lba, block) || self.flusher.has_zeroed(nsid, lba)
        })
    }

    /// Appends the intents that have waited for a checksum block.
    pub(super) fn on_old_checksums_loaded(&mut self, checksum_block: u32) {
        for io in self
            .intents
            .loading
            .remove(&checksum_block)
            .unwrap_or_default()
        {
            self.append_intent(io);
        }
    }

    /// The intent needs the old checksums because the checksum block may reach the medium before the data (rule J3).
    fn append_intent(&mut self, io: IoId) {
        let HeldWrite {
            span,
            new_checksums,
            ..
        } = &self.intents.held[&io];
        let cache = self.checksums.as_mut().expect("the store has checksums");
        let old = span
            .numbers()
            .map(|block| (block, cache.known(Span::of_block(block)).unwrap_or(UNKNOWN)));
        let both = old.chain(span.numbers().zip(new_checksums.iter().copied()));
        let ticket = self.journal.append(&Entry::Intent(ChecksumChanges {
            first_number: self.checksum_log.end(),
            changes: both
                .map(|(block, checksum)| BlockChecksum { block, checksum })
                .collect(),
        }));
        // The record may have to wait for a checkpoint, which needs space in the cache.
        cache.unpin(*span);
        self.intents.tickets.insert(io, ticket);
        self.wait_for(ticket, Waiter::Intent(io));
        self.pump_again = true;
    }

    pub(super) fn on_intent_durable(&mut self, io: IoId, out: &mut Outbox) {
        let write = self
            .intents
            .held
            .remove(&io)
            .expect("a write is issued once");
        self.checksums_mut().pin(write.span, false);
        out.push(write.effect);
    }

    /// Fails the held writes, because the store is poisoned.
    pub(super) fn abort_held_writes(&mut self, errno: i32, out: &mut Outbox) {
        self.intents.loading.clear();
        for (io, write) in std::mem::take(&mut self.intents.held) {
            if self.intents.tickets.contains_key(&io) {
                self.checksums_mut().pin(write.span, false);
            }
            self.on_io_done(io, Err(errno), out);
        }
    }
}
