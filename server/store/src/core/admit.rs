//! Admits each command that arrives at the store: checks the client's session, the block range and the generation (the
//! writable head or a snapshot), and passes the command to its handler.

use super::active::{Purpose, Sender};
use super::errors::StoreFault;
use super::format::offload::Offload;
use super::generations::Change;
use super::io::{Command, CommandId, Effect, Local, Outbox, Response};
use super::{Core, Kind, Phase};
use crate::limits::{COMMANDS_MAX, IO_BLOCKS_MAX};
use shardmap::units::{BlockRange, Generation, Nsid};
use smallvec::SmallVec;

impl Core {
    pub(super) fn on_submitted(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        association: u64,
        command: Command,
        out: &mut Outbox,
    ) {
        let refused = match &self.phase {
            Phase::Serving if self.active_count >= COMMANDS_MAX => {
                Some(StoreFault::Busy { max: COMMANDS_MAX })
            }
            Phase::Serving => None,
            Phase::Poisoned(fault) => Some(fault.clone()),
            Phase::Opening(_) | Phase::Stopping(_) | Phase::Over => Some(StoreFault::Stopping),
        };
        let result = match refused {
            Some(fault) => Err(fault),
            None => self.admit(id, nsid, association, command, out),
        };
        if let Err(fault) = result {
            out.push(Effect::respond(id, Err(fault)));
        }
    }

    #[allow(clippy::too_many_lines, reason = "one arm per command")]
    fn admit(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        association: u64,
        command: Command,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        self.check_not_held(nsid, &command)?;
        if needs_session(&command) {
            let slice = self.slices.get_mut(&nsid.0);
            let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
            if !slice.reads_only_snapshots(&command) {
                slice.admit(association)?;
            }
            slice.write_count += u64::from(matches!(
                command,
                Command::Write { .. } | Command::Zero { .. }
            ));
        }
        match command {
            Command::Read {
                range, generation, ..
            } => self.admit_read(id, nsid, range, generation, false, out),
            Command::Hash(range, generation) => {
                let slice = &self.slices[&nsid.0];
                slice.check_range(range, IO_BLOCKS_MAX)?;
                slice.check_not_offloaded(range, slice.check_readable(generation)?)?;
                // A comparison of complete snapshots is not followed by a reconcile, so it must not set unknown
                // checksums. Otherwise corrupt data could be accepted as valid (ADR 0009).
                let learn = !slice.has_complete(generation);
                self.admit_read(id, nsid, range, generation, learn, out)
            }
            Command::Write {
                range,
                fua,
                generation,
                ..
            } => self.admit_write(id, nsid, range, generation, fua, false, out),
            Command::MarkLost(lba, generation) => {
                let block = self.slices[&nsid.0].check_block(lba)?;
                self.check_space_for_lost(nsid.0, lba, generation)?;
                self.admit_write(id, nsid, block, generation, true, true, out)
            }
            Command::Zero {
                range,
                deallocate,
                fua,
                generation,
            } => self.admit_zero(id, nsid, range, generation, deallocate, fua, out),
            Command::Flush => {
                self.activate(id, nsid.0, Kind::Flush);
                self.join_flush(id, out);
                Ok(())
            }
            Command::OpenSlice { epoch } => self.open_session(id, nsid, association, epoch, out),
            Command::CloseSlice => self.close_session(id, nsid, association, out),
            Command::SliceState => self.read_state(id, nsid, out),
            Command::Stamp(stamp) => self.stamp(id, nsid, stamp),
            Command::CompleteSlice(stamp) => self.admit_complete_slice(id, nsid, stamp, out),
            Command::SetIncomplete => self.set_incomplete(id, nsid),
            Command::Tick => self.tick(id, nsid, out),
            Command::ClearMarks {
                tick,
                idle_ticks,
                keep_max,
            } => self.clear_marks(id, nsid, tick, idle_ticks, keep_max, out),
            Command::AddMarks(regions) => self.add_marks(id, nsid, &regions, out),
            Command::ReadWritten { from, set } => self.read_written(id, nsid, from, set, out),
            Command::Settle { all_in_sync } => self.settle(id, nsid, all_in_sync, out),
            Command::SetUnflushed(blocks) => {
                self.set_unflushed(nsid.0, blocks);
                out.push(Effect::respond(id, Ok(Response::Done)));
                Ok(())
            }
            Command::ReadUnflushed => {
                let blocks = self.read_unflushed(nsid.0);
                out.push(Effect::respond(id, Ok(Response::Unflushed(blocks))));
                Ok(())
            }
            Command::ReadMarks { from } => self.read_marks(id, nsid, from, out),
            Command::ReadPresence {
                from,
                regions,
                after,
                upto,
                with_parents,
            } => self.read_presence(id, nsid, after, upto, with_parents, (from, regions), out),
            Command::ReadHistory {
                with_lists,
                is_urgent,
            } => {
                if is_urgent {
                    self.advance.hurry();
                }
                out.push(Effect::respond(id, Ok(self.read_history(nsid, with_lists))));
                Ok(())
            }
            Command::SetPeerOpenIds(peers) => {
                self.slices
                    .get_mut(&nsid.0)
                    .expect("admitted")
                    .peer_open_ids = peers;
                out.push(Effect::respond(id, Ok(Response::Done)));
                Ok(())
            }
            Command::ReadGenerations => self.read_generations(id, nsid, out),
            Command::BeginGeneration(generation) => {
                self.change_generations(id, nsid, Change::Begin(generation.0), out)
            }
            Command::CompleteGeneration(generation) => {
                self.change_generations(id, nsid, Change::Complete(generation.0), out)
            }
            Command::ReadSpace { from } => self.read_space(id, nsid, from, out),
            Command::ReadCost { from, to } => self.read_cost(id, nsid, from, to, out),
            Command::ReadReplica(lba, generation) => {
                self.read_replica(id, nsid, lba, generation, out)
            }
            Command::Inspect(range, generation) => {
                self.inspect(id, nsid, range, generation, Sender::Client, out)
            }
            Command::Confirm(generation, blocks) => {
                self.confirm(id, nsid, generation, &blocks, Sender::Client, out)
            }
            Command::Local(local) => self.admit_local(id, nsid, association, local, out),
        }
    }

    fn admit_local(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        association: u64,
        command: Local,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        match command {
            Local::Create { spec, incomplete } => self.create_slice(id, spec, incomplete, out),
            Local::Remove => self.remove_slice(id, nsid, out),
            Local::Release { keep } => self.release_slice(id, nsid, keep, out),
            Local::Reserve {
                bytes,
                excludes_snapshots,
            } => self.reserve(id, nsid, bytes, excludes_snapshots, out),
            Local::AssociationGone => self.association_gone(id, association, out),
            Local::DropGeneration(generation) => {
                self.change_generations(id, nsid, Change::Drop(generation.0), out)
            }
            Local::Grow { device_bytes } => self.grow(id, device_bytes),
            Local::Heal {
                lba,
                generation,
                sum,
                source,
            } => self.heal(id, nsid, lba, generation, sum, source, out),
            Local::Inspect(range, generation) => {
                self.inspect(id, nsid, range, generation, Sender::Healer, out)
            }
            Local::SetChecksums { generation, blocks } => {
                self.confirm(id, nsid, generation, &blocks, Sender::Healer, out)
            }
            Local::UpdateGuesses(update) => self.update_guesses(id, nsid, update, out),
            Local::DeclareBackupBlocks { range, blocks } => {
                self.declare_backup_blocks(id, nsid, range, &blocks, out)
            }
            Local::RestoreBlocks(range) => self.restore_blocks(id, nsid, range, out),
            Local::FinishRestore => self.finish_restore(id, nsid, out),
            Local::Flatten { irreparable } => self.admit_flatten(id, nsid, irreparable),
            Local::Offload {
                offloaded,
                snapshots,
            } => {
                let offload = Offload {
                    offloaded,
                    snapshots,
                };
                self.change_generations(id, nsid, Change::Offload(offload), out)
            }
            Local::ScrubMetadata => self.scrub_metadata(id, out),
            Local::Scrub => {
                self.scrub(id, out);
                Ok(())
            }
        }
    }

    fn admit_read(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        range: BlockRange,
        generation: Generation,
        compare: bool,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = &self.slices[&nsid.0];
        slice.check_range(range, IO_BLOCKS_MAX)?;
        if slice.incomplete && !compare && !slice.has_complete(generation) {
            return Err(StoreFault::Incomplete { nsid });
        }
        let generation = slice.check_readable(generation)?;
        slice.check_restored(range, generation)?;
        let purpose = if compare {
            Purpose::Compare
        } else {
            Purpose::Host
        };
        self.start_read(id, nsid.0, range, generation, purpose, out);
        Ok(())
    }

    fn admit_write(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        range: BlockRange,
        generation: Generation,
        fua: bool,
        marks_lost: bool,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = &self.slices[&nsid.0];
        slice.check_range(range, IO_BLOCKS_MAX)?;
        let generation = slice.check_writable(generation)?;
        let regions: SmallVec<u32, 2> = range.regions().map(|r| r.0).collect();
        let wait = self.require_marks(nsid.0, &regions)?;
        let wait = wait.max(self.forget_undecided(nsid.0, range));
        self.mark_ahead(nsid.0, range);
        let first = SmallVec::new();
        let new_checksums = self.intents.submitted.take();
        self.activate(
            id,
            nsid.0,
            Kind::Write {
                range,
                generation,
                fua,
                durable: false,
                writes_through: false,
                first,
                marks_lost,
                restores: false,
                new_checksums,
            },
        );
        self.begin_after(id, wait, out);
        Ok(())
    }
}

/// Returns whether the command needs a session. The caller exempts reads of complete snapshots.
const fn needs_session(command: &Command) -> bool {
    !matches!(
        command,
        Command::OpenSlice { .. }
            | Command::CloseSlice
            | Command::SliceState
            | Command::ReadGenerations
            | Command::ReadSpace { .. }
            | Command::ReadCost { .. }
            | Command::ReadReplica(..)
            | Command::Local(_)
    )
}
