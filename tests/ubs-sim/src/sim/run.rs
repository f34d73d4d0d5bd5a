//! Runs one seed: creates a cluster, injects faults, and then checks that the cluster recovers and has kept its
//! guarantees.

use crate::args::Record;
use crate::plan::index;
use crate::rare_paths::{Counts, Rare};
use crate::sim::Sim;
use crate::sim::disasters::Disasters;
use crate::sim::in_flight::Kind;
use crate::sim::metad::{VOLUME, replicas_of};
use crate::sim::recorder::Recorder;
use crate::sim::task::{FaultEnd, Party, Task};
use crate::sim::workload::runs_of;
use crate::stamp;
use control_state::Volume;
use shardmap::units::{Generation, Lba, Nsid, ReplicaId};
use std::panic::{AssertUnwindSafe, catch_unwind};
use volume::StoreState;

pub(crate) const FAULTS_S: u64 = 600;
/// The virtual seconds within which the cluster must recover, plus the time that a rate-limited resilver needs.
/// `STEP_TIMEOUT_S` is the limit for single steps.
const RECOVERY_S: u64 = 300;
const STEP_TIMEOUT_S: u64 = 60;
/// The virtual seconds after which all dead connections are detected, which exceeds the longest keep-alive timeout.
/// Until then, a store that has lost its cache may still appear healthy.
pub(crate) const DETECTION_S: u64 = 20;
/// How often the health check is attempted, since its reads may reveal that the volume is not healthy after all.
const ATTEMPTS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FindingKind {
    /// A guarantee was violated: wrong data, diverging replicas, failed fencing, or a store that does not open.
    Violation,
    /// Something that must happen has timed out.
    Stuck,
    /// The code under test panicked.
    Panic,
}

#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) finding: Option<String>,
    pub(crate) kind: FindingKind,
    pub(crate) digest: u64,
    pub(crate) virtual_ns: u64,
    pub(crate) faults: u64,
    pub(crate) ops: u64,
    pub(crate) rare: Counts,
    /// The last lines of the timeline, if the seed failed.
    pub(crate) tail: Vec<String>,
}

/// Runs a seed. A panic of the code under test is a finding.
pub(crate) fn run(seed: u64, show: bool) -> Outcome {
    let mut sim = Sim::new(seed, show);
    match sim.plan.cost {
        Some(scenario) => run_with_faults(&mut sim, |sim| sim.run_cost_seed(scenario)),
        None => run_with_faults(&mut sim, |sim| run_and_check(sim, Disasters::draw(seed))),
    }
    let outcome = Outcome {
        seed,
        kind: sim.kind,
        digest: sim.timeline.digest(),
        virtual_ns: sim.world.now_ns(),
        faults: sim.faults_count,
        ops: sim.ops_count,
        rare: sim.rare.clone(),
        tail: if sim.finding.is_some() {
            sim.timeline.tail()
        } else {
            Vec::new()
        },
        finding: sim.finding.take(),
    };
    if outcome.finding.is_some() {
        // State that a panic left inconsistent may panic again when it is dropped.
        drop(catch_unwind(AssertUnwindSafe(move || drop(sim))));
    }
    outcome
}

/// Records the history of one block of a seed's volume for the models, and returns it with the reason why it ends. An
/// error is a finding that occurred before that.
pub(crate) fn record(seed: u64, how: &Record) -> Result<(Vec<String>, &'static str), String> {
    let mut sim = Sim::for_models(seed);
    // Choose a block near a hot spot, where regions and shards meet.
    let plan = &sim.plan;
    let spot = plan.hot[plan.hot.len().min(4) - 1];
    let block = (spot + plan.spread_blocks / 2 - 1).min(plan.size_blocks() - 1);
    sim.recorder = Some(Box::new(Recorder::new(how.model, block, how.events)));
    run_with_faults(&mut sim, |sim| {
        sim.run_to(FAULTS_S, |s| {
            s.recorder.as_ref().is_some_and(|r| r.has_ended())
        });
    });
    match sim.finding.take() {
        Some(found) => Err(found),
        None => Ok(sim.recorder.take().expect("set above").into_lines()),
    }
}

/// Sets up a cluster, starts the faults and runs `what`. A panic of the code under test is a finding.
fn run_with_faults(sim: &mut Sim, what: impl FnOnce(&mut Sim)) {
    let body = |sim: &mut Sim| {
        if !sim.set_up() {
            return sim.fail_as(FindingKind::Stuck, "the cluster does not start".into());
        }
        sim.schedule(2_000_000_000, Task::Fault);
        what(sim);
    };
    let Err(panic) = catch_unwind(AssertUnwindSafe(|| body(sim))) else {
        return;
    };
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    let location = crate::panics::take_panic_location();
    sim.fail_as(
        FindingKind::Panic,
        format!("panic at {location}: {}", text.unwrap_or("?")),
    );
}

/// Runs the ten minutes of faults, and all final checks.
fn run_and_check(sim: &mut Sim, disasters: Disasters) {
    let large = u64::from(sim.plan.replicas > 3);
    sim.rare.add(Rare::LargeCluster, large);
    let several = u64::from(sim.disk_layout.has_several());
    sim.rare.add(Rare::SeveralStores, several);
    let together = u64::from(sim.replicas_share_a_server());
    sim.rare.add(Rare::ReplicasTogether, together);
    sim.schedule_user();
    sim.schedule_corruption();
    sim.begin_checksum_changes();
    sim.schedule_clock_jump();
    sim.schedule_disk_failure();
    sim.schedule_backup();
    sim.schedule_growth(crate::sim::growth::PAUSE_NS);
    sim.begin_moves();
    sim.schedule_pool_change();
    sim.schedule_limit_change();
    sim.schedule_rollback();
    sim.schedule_neighbours();
    sim.schedule_groups();
    sim.schedule_revert();
    sim.schedule_image();
    sim.begin_losses();
    sim.begin_s3_replicas();
    sim.begin_security();
    sim.operate_guest();
    sim.check_health_later();
    sim.run_faults_for(FAULTS_S);
    sim.end_faults_and_recover();
    sim.check_security_completes();
    sim.check_restore_is_complete();
    sim.check_trash_expires();
    sim.check_neighbours();
    sim.check_guest_disk();
    sim.check_corruption_is_healed(VOLUME);
    sim.check_guesses_are_listed();
    sim.check_s3_guarantees();
    sim.check_replicas_equal();
    sim.check_late_flattens_end();
    sim.check_generations_equal();
    sim.check_reported_capacities();
    sim.check_clean_detach();
    sim.check_rebuild();
    sim.check_power_cut_loses_nothing();
    sim.recover_if(disasters.reverts_metad, Sim::check_reverted_metad);
    sim.recover_if(disasters.rebuilds, Sim::rebuild_metad);
    sim.check_clones_at_end();
    sim.check_s3_replica_is_removed();
    sim.check_space_is_reclaimed();
    sim.check_log_is_quiet();
    sim.check_no_slice_is_left_behind();
    sim.check_is_reported_as_healthy();
    sim.recover_if(disasters.loses_last_replica, Sim::check_accept_stale);
    sim.recover_if(disasters.reverts_last_replica, Sim::check_accept_reverted);
    sim.recover_if(disasters.reverts_any_disks, Sim::check_held_slices);
    sim.recover_if(disasters.reverts_last_writes, Sim::check_recent_images);
    sim.note_handshakes();
    sim.bays().into_iter().for_each(|bay| sim.note_counts(bay));
    (0..sim.servers.len()).for_each(|server| sim.note_healing(server));
}

impl Sim {
    /// Runs until `done` holds, and reports a finding if it does not within `seconds`.
    pub(crate) fn wait_for(
        &mut self,
        seconds: u64,
        what: &str,
        done: impl FnMut(&Self) -> bool,
    ) -> bool {
        if self.finding.is_some() {
            return false;
        }
        let succeeded = self.run_to(seconds, done);
        if !succeeded && self.finding.is_none() {
            self.log_volume_state(VOLUME);
            self.log_s3_replicas();
            self.log_unrecovered_volumes();
            for index in 0..self.hosts.len() {
                let held = self.hosts[index].control.reports();
                let ops = self.hosts[index].ops.clone();
                self.log(format_args!("host {index}: {held:?}, outstanding {ops:?}"));
                for app in self.hosts[index].reactors.clone() {
                    self.log(format_args!("host {index}: {:#?}", app.borrow().volumes()));
                }
            }
            if let Some(lost) = self.shard_without_data() {
                self.fail(format!(
                    "timeout after {seconds} s waiting until {what}: {lost}"
                ));
            } else {
                self.fail_as(
                    FindingKind::Stuck,
                    format!("timeout after {seconds} s waiting until {what}"),
                );
            }
        }
        succeeded
    }

    /// Like `wait_for`, with the short timeout `STEP_TIMEOUT_S`.
    pub(crate) fn wait_briefly(&mut self, what: &str, done: impl FnMut(&Self) -> bool) {
        self.wait_for(STEP_TIMEOUT_S, what, done);
    }

    /// Describes a shard whose in-sync stores are all blank, if there is one. A disk is lost only while another in-sync
    /// store's disk is intact, so this is a violated guarantee rather than a delay.
    fn shard_without_data(&self) -> Option<String> {
        let volume = self.main_volume();
        let nsids = volume
            .slices_by_slot()
            .map(|(_, store, nsid)| (store, nsid));
        let nsids: std::collections::BTreeMap<_, _> = nsids.collect();
        let mut shards = (0..volume.map.shard_count()).map(shardmap::units::ShardIndex);
        let blank = |store: &shardmap::units::ReplicaId| self.is_incomplete(*store, nsids[store]);
        let lost = shards.find(|shard| {
            let members = volume.map.stores_of(*shard);
            let mut in_sync = members.filter(|s| volume.isr.contains(s)).peekable();
            in_sync.peek().is_some() && in_sync.all(|s| blank(&s))
        });
        lost.map(|shard| format!("every in-sync store of shard {} is blank", shard.0))
    }

    pub(crate) fn holder(&self) -> Option<usize> {
        let era = self.oracle.era();
        self.hosts.iter().position(|h| h.serving == Some(era))
    }

    pub(crate) fn status_of(&self, host: usize) -> Option<volume::VolumeStatus> {
        self.hosts[host].status(VOLUME)
    }

    fn is_healthy(&self) -> bool {
        self.all_members_are_in_sync()
            && self.main_volume().reverted_stores.is_empty()
            && self.s3_replica_is_settled(VOLUME)
    }

    /// Returns whether all stores are in sync, with no reconciliation, move, snapshot or request pending.
    pub(crate) fn all_members_are_in_sync(&self) -> bool {
        let Some(host) = self.holder() else {
            return false;
        };
        // A superseded client may not know yet that it is.
        let epoch = self.main_volume().attachment.map(|held| held.epoch);
        if epoch.is_none() || epoch != self.hosts[host].attached() {
            return false;
        }
        let moves = !self.main_volume().leaving.is_empty();
        let pending = self.main_volume().pending_snapshot().is_some();
        if moves || pending || self.hosts[host].failed || !self.hosts[host].ops.is_empty() {
            return false;
        }
        self.status_of(host).is_some_and(|status| {
            status.serving
                && status.regions_to_reconcile == 0
                && status
                    .stores
                    .values()
                    .all(|s| s.state == StoreState::InSync && !s.removal_requested)
        })
    }

    /// Ends all faults, and checks that the cluster recovers without an operator.
    fn end_faults_and_recover(&mut self) {
        if self.finding.is_some() {
            return;
        }
        self.end_all_faults();
        self.run_for(DETECTION_S);
        self.delete_ballast();
        self.check_throttling_ends();
        self.check_guest_stops();
        self.check_ended_attachments_detach();
        // storaged's backoff after a failure is up to 300 s.
        self.check_rollback_ends(
            2 * RECOVERY_S + self.plan.resilver_s() * (1 + self.snapshot_count()),
        );
        self.check_recovery_from_losses();
        self.clear_unreadable_blocks();
        self.flatten_clones_kept_on_held_parents();
        if self.plan.recovers_detached && self.main_volume().verified {
            self.check_recovery_while_detached();
            self.clear_unreadable_blocks(); // the replaced disk may have had the last good copy of a block
        }
        self.check_becomes_healthy("the volume is healthy again");
        if self.check_moves_finish() {
            self.check_becomes_healthy("the volume is healthy with the requested replicas");
        }
        self.rewrite_failed_blocks();
    }

    /// Checks that the volume becomes fully replicated while it is detached. Then requests it on a host again.
    fn check_recovery_while_detached(&mut self) {
        self.wait_for_operator();
        let command = control_state::Command::ClearDesiredAttachment { volume: VOLUME };
        self.operator.todo.push_back(command);
        self.operate();
        // storaged's backoff after a failure is up to 300 s.
        let seconds = 2 * RECOVERY_S + self.plan.resilver_s() * (1 + self.snapshot_count());
        let what = "the detached volume is fully replicated";
        self.wait_for(seconds, what, Self::is_replicated_and_detached);
        if self.replace_a_disk() {
            // A timeout here is a violated guarantee, because the next loss of a disk would lose data.
            let succeeded = self.run_to(seconds, Self::is_replicated_and_detached);
            if !succeeded && self.finding.is_none() {
                self.fail(
                    "a disk that was replaced while the volume was detached stays blank".into(),
                );
            }
        }
        self.check_members_equal("at the end");
        self.operator.idle = true;
        self.end_fault(FaultEnd::Detached);
    }

    /// Replaces one of the volume's disks with a blank one, if that is allowed now.
    fn replace_a_disk(&mut self) -> bool {
        let slots = self.main_volume().map.slots();
        let stores: Vec<_> = slots.map(|(_, store)| store).collect();
        let store = stores[index(&mut self.fault_prng, stores.len())];
        // If the only other copy is a damaged backup, the leader waits for the old disk or for the operator.
        let volumes = self.metad.state.volumes.keys();
        let has_last_good_copy = volumes.filter_map(|id| self.volume_view(*id)).any(|view| {
            view.s3_replica.as_ref().is_some_and(|s3| s3.damaged)
                && control_health::guards::discard::must_wait_for(&view, store.real_id())
        });
        if has_last_good_copy {
            return false;
        }
        let bay = self.bay_of(store);
        let replaced = self.finding.is_none() && self.wipe(bay, (1_000_000, 3_000_000_000));
        if replaced {
            self.rare.note(Rare::WipedWhileDetached);
        }
        replaced
    }

    /// Checks that the volume becomes healthy, is fully readable, and is still healthy afterwards. The reads may reveal
    /// that a store has lost data, which then has to leave and rejoin.
    pub(crate) fn check_becomes_healthy(&mut self, what: &str) {
        for _ in 0..ATTEMPTS {
            let seconds = RECOVERY_S + self.plan.resilver_s() * (1 + self.snapshot_count());
            self.wait_for(seconds, what, Self::is_healthy);
            self.read_everything();
            if self.finding.is_some() || self.is_healthy() {
                return;
            }
        }
        self.fail_as(
            FindingKind::Stuck,
            format!("{what}, but only until it is read"),
        );
    }

    pub(crate) fn read_everything(&mut self) {
        if self.finding.is_some() {
            return;
        }
        let Some(host) = self.holder() else { return };
        let era = self.oracle.era();
        for run in runs_of(&self.oracle.touched()) {
            self.queue_io(host, era, Kind::Read, run, STEP_TIMEOUT_S);
        }
        self.queue_io(host, era, Kind::Flush, (0, 0), STEP_TIMEOUT_S);
        self.wait_for(STEP_TIMEOUT_S, "the reads complete", |s| {
            s.hosts[host].ops.is_empty()
        });
        let failovers = self
            .status_of(host)
            .map_or(0, |s| s.counters.read_failovers);
        self.rare.add(Rare::ReadFailover, failovers);
    }

    /// Returns whether a store refuses to read a block, because its write has failed or its backup is lost.
    pub(crate) fn has_failed(
        &self,
        store: ReplicaId,
        nsid: Nsid,
        block: u64,
        generation: Generation,
    ) -> bool {
        let failed = self.with_store(store.real_id(), |it| {
            it.has_failed(nsid, Lba(block), generation)
        });
        failed == Some(true) || self.has_erased_backups(store, nsid)
    }

    /// Returns the blocks of a generation (zero for the head) that have no good copy, or a failed write on any store.
    pub(crate) fn failed_blocks(&self, generation: Generation) -> Vec<u64> {
        self.failed_of(self.main_volume(), &self.oracle.touched(), generation)
    }

    /// Returns those of the given blocks of any volume that have no good copy, or a failed write on any store.
    pub(crate) fn failed_of(
        &self,
        volume: &Volume,
        blocks: &[u64],
        generation: Generation,
    ) -> Vec<u64> {
        let failed = |block: &u64| {
            let mut slices = replicas_of(volume, *block);
            slices.any(|slice| {
                self.has_failed_in_chain(volume, slice, *block, generation) == Ok(true)
            }) || self.has_no_good_copy(volume, *block, generation)
        };
        blocks.iter().copied().filter(failed).collect()
    }

    /// Rewrites the blocks whose writes failed, as an application would, because they may be unreadable until then.
    pub(crate) fn rewrite_failed_blocks(&mut self) {
        let failed = self.failed_blocks(Generation(0));
        if failed.is_empty() || self.finding.is_some() {
            return;
        }
        self.rare.note(Rare::FailedBlockRewritten);
        self.wait_briefly("a host has attached the volume", |s| s.holder().is_some());
        let Some(host) = self.holder() else { return };
        let era = self.oracle.era();
        let zero = Kind::Zero { fua: false };
        let was_written = |block: &u64| self.write_log.was_written(*block);
        let (written, blank): (Vec<u64>, Vec<u64>) = failed.into_iter().partition(was_written);
        // If two replicas must be in sync, a write waits for a resilver.
        let seconds = STEP_TIMEOUT_S + self.plan.resilver_s();
        // The copy of a block that was never written can fail too. Such a block must hold zeroes.
        for (kind, blocks) in [(Kind::Write { fua: false }, written), (zero, blank)] {
            for run in runs_of(&blocks) {
                self.queue_io(host, era, kind, run, seconds);
            }
        }
        self.wait_for(seconds, "the failed blocks are rewritten", |s| {
            s.hosts[host].ops.is_empty()
        });
    }

    /// Checks that blocks that no in-sync store has marked are equal on all of them. Valid while the client has no
    /// writes in flight.
    pub(crate) fn check_unmarked_equal(&mut self) {
        let volume = self.main_volume();
        let counts = |(store, nsid): &(ReplicaId, Nsid)| {
            volume.isr.contains(store) && self.slice_is_incomplete(*store, *nsid) == Some(false)
        };
        let differs = self.oracle.touched().into_iter().find(|block| {
            let members: Vec<_> = replicas_of(volume, *block).filter(counts).collect();
            let unmarked = |(store, nsid): &(ReplicaId, Nsid)| {
                let marked =
                    self.with_store(store.real_id(), |it| it.is_marked(*nsid, Lba(*block)));
                marked == Some(false) && !self.has_failed(*store, *nsid, *block, Generation(0))
            };
            let value =
                |(store, nsid): &(ReplicaId, Nsid)| self.peek(*store, *nsid, *block, Generation(0));
            let mut values = members
                .iter()
                .filter_map(|member| value(member).transpose());
            members.iter().all(unmarked)
                && values
                    .next()
                    .is_some_and(|first| first.is_err() || values.any(|other| other != first))
        });
        if let Some(block) = differs {
            self.fail(format!(
                "at attach: block {block} differs between replicas, and none has its write-intent bit set"
            ));
        }
    }

    /// Checks that all replicas of the main volume are equal.
    pub(crate) fn check_replicas_equal(&mut self) {
        if self.finding.is_some() {
            return;
        }
        let volume = self.main_volume().clone();
        self.check_equal(&volume, self.oracle.touched());
    }

    /// Checks that all replicas of a volume are equal in those of these blocks that have a good copy.
    pub(crate) fn check_equal(&mut self, volume: &Volume, blocks: Vec<u64>) {
        for block in blocks {
            let slices = replicas_of(volume, block);
            let values: Vec<_> = slices
                .filter(|slice| !self.inherits_lost_block(volume, *slice, block, Generation(0)))
                .map(|(store, nsid)| {
                    (
                        self.bay_of(store),
                        self.peek(store, nsid, block, Generation(0)),
                    )
                })
                .collect();
            let are_equal = values
                .iter()
                .all(|(_, value)| value.is_ok() && *value == values[0].1);
            if !are_equal && !self.has_no_good_copy(volume, block, Generation(0)) {
                return self.fail(format!(
                    "block {block} of {} differs between the servers: {values:?}",
                    volume.name
                ));
            }
        }
    }

    /// Reads a block of a generation (zero for the head) directly from a store's disk, and returns the ID of its write.
    /// Returns `None` if this copy is damaged, or is the result of a wrong guess.
    pub(crate) fn peek(
        &self,
        store: ReplicaId,
        nsid: Nsid,
        block: u64,
        generation: Generation,
    ) -> Result<Option<u64>, String> {
        self.peek_as(generation, (store, nsid), block, generation)
    }

    /// Like `peek`, but checks the block's stamp against the generation `stamped`.
    pub(crate) fn peek_as(
        &self,
        stamped: Generation,
        (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> Result<Option<u64>, String> {
        let mut bytes = [0; 4096];
        if !self.peek_into((store, nsid), block, generation, &mut bytes)?
            || self.guesses.has_block(block, &bytes)
        {
            return Ok(None);
        }
        stamp::write_id_of(&bytes, block, stamped)
            .map(Some)
            .map_err(|content| {
                format!(
                    "block {block} on server {} is {content}",
                    self.bay_of(store)
                )
            })
    }

    /// Reads the bytes of a block directly from a store's disk, or from the bucket if the block is offloaded.
    /// Returns `None` if this copy is damaged.
    pub(crate) fn peek_bytes(
        &self,
        slice: (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> Result<Option<[u8; 4096]>, String> {
        let mut bytes = [0; 4096];
        let is_intact = self.peek_into(slice, block, generation, &mut bytes)?;
        Ok(is_intact.then_some(bytes))
    }

    /// Like `peek_bytes`, but fills a zeroed buffer. Returns false if this copy is damaged.
    fn peek_into(
        &self,
        (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
        bytes: &mut [u8; 4096],
    ) -> Result<bool, String> {
        if let Some(offloaded) = self.peek_offloaded((store, nsid), block, generation) {
            *bytes = offloaded?;
            return Ok(true);
        }
        let bay = self.bay_of(store);
        let location = self.with_store(store.real_id(), |it| {
            it.device_offset(nsid, Lba(block), generation)
        });
        let location = location.ok_or_else(|| format!("server {bay} has no store open"))?;
        if let Some(offset) = location.map_err(|fault| format!("server {bay}: {fault}"))? {
            let medium = self.medium(bay);
            medium.peek(offset, bytes);
            return Ok(!medium.history(offset).is_damaged || self.guesses.has_block(block, bytes));
        }
        Ok(true)
    }

    /// Checks that a clean detach leaves no write-intent bits.
    fn check_clean_detach(&mut self) {
        let Some(host) = self.holder().filter(|_| self.finding.is_none()) else {
            return;
        };
        self.wait_for(STEP_TIMEOUT_S, "the operator's commands are done", |s| {
            s.operator.todo.is_empty()
        });
        let may_keep_bits = self.has_stale_session(host);
        self.operator
            .todo
            .push_back(control_state::Command::ClearDesiredAttachment { volume: VOLUME });
        self.operate();
        self.wait_for(STEP_TIMEOUT_S, "the volume is detached", |s| {
            s.main_volume().attachment.is_none()
                && s.hosts[host].serving.is_none()
                && s.operator.todo.is_empty()
        });
        if self.finding.is_some() {
            return;
        }
        let volume = self.main_volume();
        let marks = volume.slices_by_slot().filter_map(|(_, store, nsid)| {
            let slice = self.with_store(store.real_id(), |it| it.slice(nsid))??;
            (slice.mark_count > 0).then(|| format!("{store}: {}", slice.mark_count))
        });
        let marks: Vec<String> = marks.collect();
        if !marks.is_empty() && !may_keep_bits {
            self.fail(format!(
                "write-intent bits remain after a clean detach: {marks:?}"
            ));
        }
    }

    /// Returns whether a store was reopened since the host last used it. An idle host learns this only from its next
    /// command. If that command is part of the detach, rule M2 forbids clearing the bits.
    fn has_stale_session(&self, host: usize) -> bool {
        let stores = self.status_of(host).into_iter().flat_map(|s| s.stores);
        stores.into_iter().any(|(store, status)| {
            let bay = self.bay_of(store);
            let control = self.servers[bay.server].control.as_ref();
            let opened = control.and_then(|control| control.open_status(bay.disk));
            status.incarnation != opened.map(|facts| facts.incarnation)
        })
    }

    /// Checks that a power cut of all servers after a clean detach loses nothing.
    fn check_power_cut_loses_nothing(&mut self) {
        if self.finding.is_some() {
            return;
        }
        for index in 0..self.servers.len() {
            self.cut_server(index);
            self.schedule(100_000_000, Task::Boot(Party::Server(index)));
        }
        self.log(format_args!("all servers: power cut after the detach"));
        let goal = self.operator.target_host;
        self.move_volume_to(goal, false);
        self.check_becomes_healthy("the volume is healthy after a power cut");
        self.check_replicas_equal();
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn blocks_are_read_in_runs() {
        let mut blocks: Vec<u64> = (3..40).collect();
        blocks.push(50);
        assert_eq!(runs_of(&blocks), [(3, 35), (35, 40), (50, 51)]);
    }
}
