//! Records finished writes in the slices' [sets of written blocks](super::written_blocks), limits their memory, and
//! executes Settle and ReadWritten (rules P1 and P2 in `docs/internals/replication-integrity.md`).

use super::Core;
use super::active::{Active, Kind};
use super::checksum_journal::SyncPoint;
use super::errors::StoreFault;
use super::io::{CommandId, Effect, Outbox, Response};
use crate::limits::{WRITTEN_MEASURE_RUNS, WRITTEN_MEMORY_BYTES_MAX};
use ::slice::recovery::WrittenSet;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Nsid, REGION_BLOCKS, RegionIndex};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug)]
struct Settle {
    id: CommandId,
    /// The first tick of the session that sent the command.
    session: Option<u64>,
    all_in_sync: bool,
}

#[derive(Debug, Default)]
pub(super) struct Settles {
    /// The commands that wait for the checksum journal, by slice.
    waiting: BTreeMap<u32, (Settle, SyncPoint)>,
    /// The runs that were recorded since the memory of the sets was last measured.
    unmeasured_runs: u32,
}

impl Core {
    /// Records the blocks of a write or zero that has finished. One that failed may have changed them too.
    pub(super) fn record_written(&mut self, active: &Active) {
        let Some((range, generation)) = active.kind.written() else {
            return;
        };
        self.advance.on_change();
        self.note_watched_write(active.nsid, range, generation);
        let slice = self
            .slices
            .get_mut(&active.nsid)
            .expect("outlives its commands");
        if slice.spec.open_access || !enabled(Mechanism::Mark) {
            return;
        }
        for (piece, region) in range.split_at_multiples(REGION_BLOCKS).zip(range.regions()) {
            // A zero changes only the regions that it has marked.
            if !matches!(&active.kind, Kind::Zero { marked, .. } if !marked.contains(&region.0)) {
                slice.written.record(piece);
                self.settles.unmeasured_runs += 1;
            }
        }
        if self.settles.unmeasured_runs >= WRITTEN_MEASURE_RUNS {
            self.limit_written_blocks(WRITTEN_MEMORY_BYTES_MAX);
        }
    }

    /// Rounds the largest sets to regions until all of them fit into `bytes_max`.
    pub(super) fn limit_written_blocks(&mut self, bytes_max: usize) {
        self.settles.unmeasured_runs = 0;
        let sets = self.slices.values_mut().map(|slice| &mut slice.written);
        let mut sets: Vec<_> = sets.map(|set| (set.memory_bytes(), set)).collect();
        sets.sort_by_key(|(bytes, _)| *bytes);
        let mut total_bytes = 0;
        for (bytes, set) in sets {
            total_bytes += bytes;
            if total_bytes > bytes_max {
                set.round_to_regions();
            }
        }
    }

    pub(super) fn read_written(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        from: RegionIndex,
        set: WrittenSet,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slices.get_mut(&nsid.0).expect("admitted");
        let found = slice.written.read(set, from, slice.spec.size_blocks);
        out.push(Effect::respond(id, Ok(Response::Presence(found))));
        Ok(())
    }

    pub(super) fn settle(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        all_in_sync: bool,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        if self.settles.waiting.contains_key(&nsid.0) {
            return Err(StoreFault::Busy { max: 1 });
        }
        let was_unchecked = self.is_unchecked(nsid.0);
        self.end_unchecked(nsid.0, out);
        let now = self.sync_point();
        let slice = self.slices.get_mut(&nsid.0).expect("admitted");
        let session = slice.session.map(|session| session.first_tick);
        let covers_blocks = slice.written.begin_settle(session);
        let previous = slice.last_settle.replace(now).filter(|_| covers_blocks);
        let awaited = if was_unchecked { Some(now) } else { previous };
        let settle = Settle {
            id,
            session,
            all_in_sync,
        };
        self.activate(id, nsid.0, Kind::Entry(Response::Done));
        match awaited.filter(|point| !self.is_synced(*point)) {
            // The command occupies a slot of the admin queue, so it must not wait for the store's timer.
            Some(point) => {
                self.settles.waiting.insert(nsid.0, (settle, point));
                self.request_sync();
            }
            None => self.finish_settle(nsid.0, settle, out),
        }
        Ok(())
    }

    /// Answers the Settles whose writes have become durable.
    pub(super) fn continue_settles(&mut self, out: &mut Outbox) {
        while let Some((&nsid, &(settle, _))) = self
            .settles
            .waiting
            .iter()
            .find(|(_, (_, point))| self.is_synced(*point))
        {
            self.settles.waiting.remove(&nsid);
            self.finish_settle(nsid, settle, out);
            // A new session that has waited for the command may need a run.
            self.start_flush_run(out);
        }
    }

    fn finish_settle(&mut self, nsid: u32, settle: Settle, out: &mut Outbox) {
        let slice = self.slices.get_mut(&nsid).expect("outlives its commands");
        let result = if slice.session.map(|session| session.first_tick) == settle.session {
            slice.written.finish_settle(settle.all_in_sync);
            Ok(Response::Done)
        } else {
            Err(StoreFault::NotOpen { nsid: Nsid(nsid) })
        };
        self.finish(settle.id, result, out);
    }
}
