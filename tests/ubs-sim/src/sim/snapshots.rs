//! Simulates a user who creates and deletes snapshots, and checks their contents.
//!
//! The permitted contents of a snapshot are noted when metad commits it. Its actual contents are read when metad
//! records it as complete, and at every later check. They must never change, and must be equal on every in-sync store.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::corruption::Guesses;
use crate::sim::in_flight::Kind;
use crate::sim::metad::{Purpose, VOLUME, replicas_of};
use crate::sim::task::{CriticalMoment, Party, Task};
use crate::stamp::{HEAD, write_id_of};
use crate::write_log::WriteLog;
use control_state::{Command, Reply, Volume};
use reactor::sim::Prng;
use shardmap::generations::{SnapshotReport, SnapshotStep, VolumeGenerations};
use shardmap::units::{BLOCK_BYTES, EXTENT_BYTES, Generation, Lba, Nsid, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use ubs_verify::SnapshotCandidates;

/// The maximum number of snapshots of the volume.
pub(crate) const SNAPSHOTS_MAX: usize = 4;
/// The number of blocks in each discard of the final check.
const DISCARD_BLOCKS: usize = 1024;

/// The maximum number of blocks of a volume. In a log with several volumes, each starts at a multiple of this.
pub(crate) const ADDRESSES_PER_VOLUME: u64 = 1 << 40;

#[derive(Debug)]
pub(crate) struct Snapshot {
    /// The address in the log of the volume's first block. All blocks in this struct use the log's addresses.
    first: u64,
    /// The permitted values of each block. Any other block is zero. A write issued since is permitted too.
    candidates: BTreeMap<u64, SnapshotCandidates>,
    created: u64,
    /// The era in which the snapshot was begun.
    pub(crate) era: u32,
    /// When the snapshot was completed, and whether a single client both began and completed it.
    pub(crate) completed: Option<(u64, bool)>,
    /// The observed contents.
    pub(crate) image: BTreeMap<u64, u64>,
}

/// The simulated user, and the existing snapshots.
#[derive(Debug)]
pub(crate) struct Snapshots {
    user: Prng,
    /// The critical moment for which the user's next action is waiting.
    waiting_for: Option<CriticalMoment>,
    all: BTreeMap<Generation, Snapshot>,
    /// The deleted snapshots. A restored metad finds one again if no store has dropped it yet.
    deleted: BTreeMap<Generation, Snapshot>,
}

impl Snapshots {
    pub(crate) fn new(user: Prng) -> Self {
        Self {
            user,
            waiting_for: None,
            all: BTreeMap::new(),
            deleted: BTreeMap::new(),
        }
    }

    pub(crate) fn is_deleted(&self, generation: Generation) -> bool {
        self.deleted.contains_key(&generation)
    }

    /// Draws the mean pause between two actions of the user, in milliseconds. `None` means that there are no snapshots.
    pub(crate) fn draw_pause_ms(&mut self) -> Option<u64> {
        [None, Some(4_000), Some(12_000), Some(40_000)][index(&mut self.user, 4)]
    }
}

impl Sim {
    /// Forwards a holder's report on the progress of a snapshot to metad.
    pub(crate) fn report_snapshot(&mut self, party: Party, report: SnapshotReport) {
        let SnapshotReport {
            volume,
            generation,
            step,
            ..
        } = report;
        self.log(format_args!("{party:?}: {volume} {generation} {step:?}"));
        if let SnapshotStep::Complete { .. } = step
            && volume == VOLUME
        {
            self.rollback_may_write(generation);
        }
        if step == SnapshotStep::Deleted && volume == VOLUME {
            return self.delete_again(generation);
        }
        if let SnapshotStep::Missing(_) = step {
            // The holder repeats this report if it is lost or refused.
            if self.metad.up {
                self.execute(Command::from(report));
            }
            return;
        }
        self.send_to_metad(party, Purpose::Snapshot, Command::from(report));
    }

    /// Returns the number of snapshots that a blank store must receive.
    pub(crate) fn snapshot_count(&self) -> u64 {
        self.snapshots.all.len() as u64
    }

    /// Returns the generations of a slice, or `None` while its store is closed.
    pub(crate) fn generations_of(&self, store: ReplicaId, nsid: Nsid) -> Option<VolumeGenerations> {
        self.with_store(store.real_id(), |it| it.generations(nsid))?
    }

    /// Schedules the user's next action.
    pub(crate) fn schedule_user(&mut self) {
        if let Some(mean_ms) = self.plan.snapshot_every_ms {
            let mean_ns = mean_ms * 1_000_000;
            let pause = self.snapshots.user.within(mean_ns / 20, mean_ns * 2);
            self.schedule(pause, Task::User);
        }
    }

    /// Runs the user's action, now or at the next critical moment.
    pub(crate) fn on_user(&mut self) {
        if self.faults_ended {
            return;
        }
        let moment = match self.snapshots.user.below(6) {
            0..=2 => Some(CriticalMoment::Write),
            3 => Some(CriticalMoment::Change),
            4 => Some(CriticalMoment::Attach),
            _ => None,
        };
        match moment {
            Some(moment) if self.snapshots.waiting_for.is_none() => {
                self.snapshots.waiting_for = Some(moment)
            }
            Some(_) | None => self.use_snapshots(),
        }
        self.schedule_user();
    }

    /// Announces a critical moment, for which the user may be waiting.
    pub(crate) fn notify_user(&mut self, moment: CriticalMoment) {
        let odds = if moment == CriticalMoment::Write {
            8
        } else {
            2
        };
        if self.snapshots.waiting_for == Some(moment) && self.snapshots.user.chance(1, odds) {
            self.snapshots.waiting_for = None;
            let most_ns = [100_000, 1_000_000, 30_000_000][index(&mut self.snapshots.user, 3)];
            let pause = self.snapshots.user.within(0, most_ns);
            self.schedule(pause, Task::UserActs);
        }
    }

    /// Creates or deletes a snapshot. Does nothing while metad is offline.
    pub(crate) fn use_snapshots(&mut self) {
        if !self.metad.up || self.faults_ended || !self.main_volume().verified {
            return;
        }
        self.use_clones();
        let complete = self.deletable_snapshots();
        let user = &mut self.snapshots.user;
        if !complete.is_empty() && (complete.len() >= SNAPSHOTS_MAX || user.chance(1, 3)) {
            let which = complete[index(user, complete.len())];
            self.delete_snapshot(which);
        } else if self.main_volume().pending_snapshot().is_none()
            && self.main_volume().rollback.is_none()
        {
            self.create_snapshot();
        }
    }

    /// Returns the complete snapshots that the user may delete, which excludes retained ones and those that a rollback
    /// reads.
    pub(crate) fn deletable_snapshots(&self) -> Vec<Generation> {
        let volume = self.main_volume();
        let complete = volume.generations();
        let all = complete.complete();
        let reads = |g: &Generation| {
            volume
                .rollback
                .is_some_and(|r| r.to == *g || r.before == *g)
        };
        all.filter(|g| !volume.retained.contains_key(g) && !reads(g))
            .collect()
    }

    /// Checks a complete snapshot and returns its contents by block. All other blocks are zero.
    pub(crate) fn image_of(
        &mut self,
        generation: Generation,
        when: &str,
    ) -> Option<BTreeMap<u64, u64>> {
        self.check_snapshot(generation, when);
        let snapshot = self.snapshots.all.get(&generation)?;
        self.finding.is_none().then(|| snapshot.image.clone())
    }

    /// Returns the values that a complete snapshot may have in a block that has never been readable.
    pub(crate) fn permitted_values(
        &self,
        generation: Generation,
        block: u64,
    ) -> Option<BTreeSet<u64>> {
        let snapshot = self.snapshots.all.get(&generation);
        let snapshot = snapshot.filter(|it| it.completed.is_some())?;
        let log = &self.write_log;
        let values = log.of_block(block).map(|write| write.value).chain([0]);
        let permitted = values.filter(|value| snapshot.check_value(block, *value, log).is_ok());
        Some(permitted.collect())
    }

    /// Notes the permitted contents of the next snapshot, and returns its generation.
    pub(crate) fn note_snapshot(&mut self) -> Generation {
        let generation = self.main_volume().head;
        self.note_snapshot_as(generation);
        generation
    }

    /// Updates the model after a restored metad has learned the snapshots from the stores. A snapshot that no store had
    /// begun is gone. If not all stores have answered, there is a new one.
    pub(crate) fn on_generations_found(&mut self) {
        self.end_forgotten_rollback();
        let mut found = self.main_volume().generations();
        self.snapshots
            .all
            .retain(|g, _| found.snapshots.contains_key(g));
        let retained = &self.main_volume().retained; // they stay deleted
        found.snapshots.retain(|g, _| !retained.contains_key(g));
        for generation in found.snapshots.keys() {
            if self.snapshots.all.contains_key(generation) {
                continue;
            }
            self.rare.note(Rare::SnapshotFound);
            match self.snapshots.deleted.remove(generation) {
                Some(deleted) => drop(self.snapshots.all.insert(*generation, deleted)),
                None => self.note_snapshot_as(*generation),
            }
        }
        for generation in found.complete() {
            if self.snapshots.all[&generation].completed.is_none() {
                self.complete_snapshot(generation, false); // the completing client is unknown
            }
        }
    }

    pub(crate) fn note_snapshot_as(&mut self, generation: Generation) {
        let candidates = self.oracle.snapshot_candidates();
        let snapshot = Snapshot::new(0, candidates, self.oracle.tick(), self.oracle.era());
        self.snapshots.all.insert(generation, snapshot);
        self.rare.note(Rare::SnapshotCreated);
    }

    pub(crate) fn create_snapshot(&mut self) {
        let generation = self.note_snapshot();
        let command = Command::CreateSnapshot {
            volumes: [VOLUME].into(),
            name: name_of(generation),
        };
        let reply = self.execute(command);
        if reply != Reply::Done {
            self.fail(format!(
                "cannot create the snapshot {generation}: {reply:?}"
            ));
        }
    }

    pub(crate) fn delete_snapshot(&mut self, generation: Generation) {
        let reply = self.try_to_delete_snapshot(generation);
        if reply != Reply::Done {
            self.fail(format!("cannot delete {generation}: {reply:?}"));
        }
    }

    /// Checks a snapshot and asks metad to delete it.
    pub(crate) fn try_to_delete_snapshot(&mut self, generation: Generation) -> Reply {
        // A backup job may ask a restored metad, whose in-sync set is outdated until it is verified.
        if self.main_volume().verified {
            self.check_snapshot(generation, "when it is deleted");
        }
        self.delete_view_of(generation);
        let volume = VOLUME;
        let reply = self.execute(Command::DeleteSnapshot { volume, generation });
        if reply != Reply::Done {
            return reply;
        }
        let deleted = self.snapshots.all.remove(&generation);
        self.snapshots
            .deleted
            .extend(deleted.map(|snapshot| (generation, snapshot)));
        let is_offline =
            |(_, store): (u16, ReplicaId)| self.with_store(store.real_id(), |_| ()).is_none();
        let volume = self.main_volume();
        if volume.map.slots().any(is_offline) || volume.out_of_sync().next().is_some() {
            self.rare.note(Rare::SnapshotDeletedWithoutAll);
            // An out-of-sync store never receives the whole snapshot. If metad is restored before that store has
            // dropped it, it may reappear.
            if let Some(deleted) = self.snapshots.deleted.get_mut(&generation) {
                deleted.completed = None;
            }
        }
        reply
    }

    /// Deletes again a snapshot that a restored metad found on some stores, but that another store has dropped.
    fn delete_again(&mut self, generation: Generation) {
        if self.main_volume().verified && self.main_volume().retained.contains_key(&generation) {
            let volume = VOLUME;
            self.execute(Command::DeleteSnapshot { volume, generation });
            return;
        }
        // If metad was restored again, it learns of the deletion at the next attach.
        if !self.main_volume().verified || !self.deletable_snapshots().contains(&generation) {
            return;
        }
        self.rare.note(Rare::SnapshotGoneAgain);
        if let Some(snapshot) = self.snapshots.all.get_mut(&generation) {
            snapshot.completed = None; // not every store has it
        }
        self.delete_snapshot(generation);
    }

    /// Returns the earliest generation that a write issued now can belong to. Every store has begun it.
    pub(crate) fn earliest_generation(&self) -> Generation {
        let all = [&self.snapshots.all, &self.snapshots.deleted];
        let complete = all.map(|some| {
            let mut newest_first = some.iter().rev();
            newest_first.find(|(_, s)| s.completed.is_some())
        });
        let newest = complete.into_iter().flatten().map(|(g, _)| g.0).max();
        Generation(newest.map_or(0, |newest| newest + 1))
    }

    /// Handles a snapshot that metad has recorded as complete.
    pub(crate) fn on_snapshot_complete(&mut self, generation: Generation) {
        let era = self.oracle.era();
        // A storaged serves no host, so it begins no era, but it counts as a different client.
        let by_storaged = self.main_volume().attachment.is_none();
        if by_storaged {
            self.rare.note(Rare::OfflineSnapshot);
        }
        let created = self
            .snapshots
            .all
            .get(&generation)
            .expect("the user created the snapshot")
            .era;
        self.complete_snapshot(generation, created == era && !by_storaged);
    }

    fn complete_snapshot(&mut self, generation: Generation, one_client: bool) {
        let now = self.oracle.tick();
        let snapshot = self
            .snapshots
            .all
            .get_mut(&generation)
            .expect("the user created the snapshot");
        if snapshot.completed.is_some() {
            // The snapshot was already complete before metad was restored.
            return self.check_snapshot(generation, "when it is completed again");
        }
        snapshot.completed = Some((now, one_client));
        self.rare.note(Rare::SnapshotComplete);
        if !one_client {
            self.rare.note(Rare::SnapshotResumed);
        }
        self.check_snapshot(generation, "when it is complete");
        if one_client && self.finding.is_none() {
            let snapshot = &self.snapshots.all[&generation];
            // Writes that were lost before the era began may be missing.
            let since = self.eras.get(&snapshot.era).copied().unwrap_or(0);
            if let Err(reason) = check_crash_consistent(&snapshot.image, |_| since, &self.write_log)
            {
                self.fail(format!("{generation}: {reason}"));
            }
        }
    }

    /// Checks that every complete snapshot is unchanged.
    pub(crate) fn check_snapshots(&mut self, when: &str) {
        let all: Vec<_> = self.snapshots.all.keys().copied().collect();
        all.into_iter().for_each(|g| self.check_snapshot(g, when));
    }

    /// Checks that a snapshot has permitted contents, which are unchanged and equal on every reachable in-sync store.
    fn check_snapshot(&mut self, generation: Generation, when: &str) {
        let Some(mut snapshot) = self.snapshots.all.remove(&generation) else {
            return;
        };
        if snapshot.completed.is_some()
            && let Err(reason) = self.verify_snapshot(
                self.main_volume(),
                generation,
                &mut snapshot,
                &self.write_log,
            )
        {
            self.fail(format!("{generation} {when}: {reason}"));
        }
        self.snapshots.all.insert(generation, snapshot);
    }

    pub(crate) fn verify_snapshot(
        &self,
        volume: &Volume,
        generation: Generation,
        snapshot: &mut Snapshot,
        log: &WriteLog,
    ) -> Result<(), String> {
        let is_reverted = |store| self.is_revert_undetected(volume, store);
        let first = snapshot.first;
        for address in log.touched_in(first..first + ADDRESSES_PER_VOLUME) {
            let block = address - first;
            for (store, nsid) in replicas_of(volume, block) {
                let is_complete = self.slice_is_incomplete(store, nsid) == Some(false);
                if !volume.isr.contains(&store) || !is_complete || is_reverted(store) {
                    continue;
                }
                if self.has_failed_in_chain(volume, (store, nsid), block, generation)? {
                    continue;
                }
                // A clone also shows blocks of its parent, whose generations are unrelated to its own.
                let stamped = if self.clones.has_inherited(volume) {
                    HEAD
                } else {
                    generation
                };
                let Some(value) = self.peek_as(stamped, (store, nsid), block, generation)? else {
                    continue;
                };
                let observed = snapshot.observe(address, value, log);
                observed.map_err(|reason| format!("on {store}, {reason}"))?;
            }
        }
        Ok(())
    }

    /// Checks blocks that a client has read from a snapshot, unless the snapshot was deleted meanwhile.
    pub(crate) fn check_snapshot_read(
        &mut self,
        volume: VolumeId,
        generation: Generation,
        start: Lba,
        bytes: &[u8],
    ) {
        let checked = if volume == VOLUME {
            let snapshot = self.snapshots.all.get_mut(&generation);
            snapshot.map_or(Ok(()), |it| {
                it.verify_read(generation, start, bytes, &self.write_log, &self.guesses)
            })
        } else {
            self.verify_clone_read(volume, generation, start, bytes)
        };
        if let Err(reason) = checked {
            self.fail(format!("a read of {generation} of {volume}: {reason}"));
        }
    }

    /// Checks that every store of the volume eventually has exactly the snapshots that metad has.
    pub(crate) fn check_generations_equal(&mut self) {
        self.wait_briefly("every store has exactly metad's snapshots", |sim| {
            sim.generations_are_equal(sim.main_volume())
        });
        if self.finding.is_some() {
            self.log_generations();
        }
        self.check_snapshots("at the end");
    }

    /// Returns whether every store of a volume has exactly the generations that metad has.
    pub(crate) fn generations_are_equal(&self, volume: &Volume) -> bool {
        let wanted = volume.generations();
        volume.slices_by_slot().all(|(_, store, nsid)| {
            let mut found = self.generations_of(store, nsid);
            // An S3 slice keeps its offloaded snapshot until the next offload, even if the snapshot is deleted.
            if let (Some(found), Some(offloaded)) = (&mut found, self.offloaded_of(store, nsid))
                && !wanted.snapshots.contains_key(&offloaded.generation)
            {
                found.snapshots.remove(&offloaded.generation);
            }
            found.as_ref() == Some(&wanted)
        })
    }

    /// Writes the generations and the usage of the volume's stores to the timeline.
    fn log_generations(&mut self) {
        let volume = self.main_volume().clone();
        let wanted = volume.generations();
        self.log(format_args!("metad has {wanted:?}"));
        for (_, store, nsid) in volume.slices_by_slot() {
            let has = self.generations_of(store, nsid);
            let used = self.used_extents(store);
            self.log(format_args!("{store} has {has:?}, uses {used:?} extents"));
        }
    }

    /// Checks that no space stays allocated after all snapshots are deleted and the volume is discarded.
    pub(crate) fn check_space_is_reclaimed(&mut self) {
        let all: Vec<_> = self.snapshots.all.keys().copied().collect();
        for generation in all {
            if self.finding.is_none() && !self.main_volume().retained.contains_key(&generation) {
                self.delete_snapshot(generation);
            }
        }
        self.wait_briefly("the leader drops the retained snapshots", |sim| {
            sim.main_volume().retained.is_empty()
        });
        self.check_generations_equal();
        self.discard_everything();
        self.wait_briefly("the space of all deleted data is reclaimed", |sim| {
            let mut slots = sim.main_volume().map.slots();
            slots.all(|(_, store)| {
                sim.used_extents(store) == Some(0) || sim.has_slice_left_by_revert(store.real_id())
            })
        });
        if self.finding.is_some() {
            self.log_generations();
        }
        self.check_replicas_equal();
    }

    fn discard_everything(&mut self) {
        let Some(host) = self.holder().filter(|_| self.finding.is_none()) else {
            return;
        };
        let (era, size) = (self.oracle.era(), self.plan.size_blocks());
        for start in (0..size).step_by(DISCARD_BLOCKS) {
            let end = size.min(start + DISCARD_BLOCKS as u64);
            if !self.start_io(host, era, Kind::Discard, (start, end)) {
                return self.fail(format!("the discard of [{start}, {end}) was not accepted"));
            }
        }
        self.wait_briefly("the discards complete", |s| s.hosts[host].ops.is_empty());
        self.read_everything();
    }

    fn used_extents(&self, store: ReplicaId) -> Option<usize> {
        let used = |it: &store::Store| {
            let usage = it.usage();
            (usage.capacity_bytes - usage.free_bytes - usage.overflow_bytes)
                / u64::from(EXTENT_BYTES)
        };
        let used = self.with_store(store.real_id(), used)?;
        Some(usize::try_from(used).expect("a small store"))
    }
}

/// Returns the name that the user gives to a snapshot.
pub(crate) fn name_of(generation: Generation) -> String {
    format!("s{}", generation.0)
}

impl Snapshot {
    /// Creates the model of a snapshot that is begun at the time `created` of the log, in `era`.
    pub(crate) fn new(
        first: u64,
        candidates: BTreeMap<u64, SnapshotCandidates>,
        created: u64,
        era: u32,
    ) -> Self {
        let candidates = candidates
            .into_iter()
            .map(|(block, candidates)| (first + block, candidates));
        Self {
            first,
            candidates: candidates.collect(),
            created,
            era,
            completed: None,
            image: BTreeMap::new(),
        }
    }

    /// Checks that a block has a permitted value, and the same one as whenever it was seen before.
    fn observe(&mut self, block: u64, value: u64, log: &WriteLog) -> Result<(), String> {
        match self.image.get(&block) {
            Some(seen) if *seen == value => {}
            Some(seen) => return Err(format!("block {block} is {value}, and was {seen}")),
            None => {
                self.check_value(block, value, log)?;
                self.image.insert(block, value);
            }
        }
        Ok(())
    }

    /// Checks blocks that were read from the snapshot. Their stamps must not be newer than `stamped`.
    pub(crate) fn verify_read(
        &mut self,
        stamped: Generation,
        start: Lba,
        bytes: &[u8],
        log: &WriteLog,
        guesses: &Guesses,
    ) -> Result<(), String> {
        if self.completed.is_none() {
            return Ok(());
        }
        for (block, bytes) in (start.0..).zip(bytes.as_chunks::<{ BLOCK_BYTES as usize }>().0) {
            if guesses.has_block(block, bytes) {
                continue;
            }
            let value = write_id_of(bytes, block, stamped);
            let value = value.map_err(|content| format!("block {block} is {content}"))?;
            if value != 0 || log.was_written(block) {
                self.observe(block, value, log)?;
            }
        }
        Ok(())
    }

    /// Checks that a block's value was present when the snapshot was begun, or was written before it was complete.
    fn check_value(&self, block: u64, value: u64, log: &WriteLog) -> Result<(), String> {
        let (completed, one_client) = self.completed.expect("only complete snapshots are checked");
        let candidates = self
            .candidates
            .get(&block)
            .map(|m| &m[usize::from(!one_client)]);
        let before = candidates.map_or(value == 0, |candidates| candidates.contains(&value));
        let mut later = log.of_block(block);
        if before
            || later.any(|w| w.value == value && w.issued > self.created && w.issued < completed)
        {
            return Ok(());
        }
        Err(format!(
            "block {block} contains {value}; legal values: {candidates:?}"
        ))
    }
}

/// Checks that an image is crash-consistent: it contains every write that completed before any of its writes began, and
/// no partial request.
///
/// Zeroings are indistinguishable, so a zero is not attributed to a request. `since` gives the time from which no write
/// of a block can have been lost.
pub(crate) fn check_crash_consistent(
    image: &BTreeMap<u64, u64>,
    since: impl Fn(u64) -> u64,
    log: &WriteLog,
) -> Result<(), String> {
    let shown = |block: u64| image.get(&block).and_then(|value| log.by_value(*value));
    let moment = image.keys().filter_map(|b| shown(*b)).map(|w| w.issued);
    let Some(moment) = moment.max() else {
        return Ok(());
    };
    let mut requests = BTreeMap::new();
    for block in image.keys() {
        let Some(written) = shown(*block) else {
            continue;
        };
        let missed = |w: &&crate::write_log::LoggedWrite| {
            w.issued >= since(*block) && w.issued > written.completed && w.completed < moment
        };
        if let Some(missed) = log.of_block(*block).find(missed) {
            return Err(format!(
                "block {block} contains {written:?} and lacks {missed:?}, which completed before {moment}"
            ));
        }
        if written.issued >= since(*block) && written.has_completed() && !written.reissued {
            requests.insert(written.value, written);
        }
    }
    for request in requests.values() {
        for block in request.start..request.end {
            let older = shown(block).filter(|w| w.completed < request.issued);
            if let Some(older) = older {
                return Err(format!(
                    "the snapshot has only part of {request:?}: block {block} contains {older:?}"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns a log with one write to each of two blocks in sequence, followed by one write to both.
    fn log() -> WriteLog {
        let mut log = WriteLog::default();
        log.issued(1, Some(1), (7, 8), 10);
        log.completed(1, 11);
        log.issued(2, Some(2), (8, 9), 12);
        log.completed(2, 13);
        log.issued(3, Some(3), (7, 9), 14);
        log.completed(3, 15);
        log
    }

    fn verdict(image: [(u64, u64); 2], since: u64) -> bool {
        check_crash_consistent(&image.into(), |_| since, &log()).is_ok()
    }

    #[test]
    fn a_snapshot_with_a_partial_request_is_detected() {
        assert!(verdict([(7, 0), (8, 0)], 0));
        assert!(verdict([(7, 1), (8, 0)], 0));
        assert!(verdict([(7, 1), (8, 2)], 0));
        assert!(verdict([(7, 3), (8, 3)], 0));
        assert!(!verdict([(7, 3), (8, 2)], 0), "half of the third write");
        assert!(!verdict([(7, 1), (8, 3)], 0), "half of the third write");
        assert!(verdict([(7, 1), (8, 3)], 15), "lost before the era");
    }

    #[test]
    fn a_write_without_its_predecessor_is_detected() {
        let mut log = WriteLog::default();
        for (value, block) in [(1, 7), (2, 7), (3, 8)] {
            log.issued(value, Some(value), (block, block + 1), value * 10);
            log.completed(value, value * 10 + 1);
        }
        let shows = |first| check_crash_consistent(&[(7, first), (8, 3)].into(), |_| 0, &log);
        assert!(shows(2).is_ok());
        assert!(shows(1).is_err());
    }
}
