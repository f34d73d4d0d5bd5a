//! Runs one seed: creates a cluster, injects faults, and then checks that the cluster recovers and has kept its
//! guarantees.

use crate::Record;
use crate::disks::Bay;
use crate::faults::Ease;
use crate::metad::{VOLUME, replicas_of};
use crate::plan::index;
use crate::rare::{Counts, Rare};
use crate::recorder::Recorder;
use crate::sim::{Party, Sim, Task};
use crate::stamp;
use crate::workload::Kind;
use control_state::Volume;
use shardmap::units::{Generation, Lba, Nsid, StoreId};
use std::panic::{AssertUnwindSafe, catch_unwind};
use volume::StoreState;

pub(crate) const TROUBLE_S: u64 = 600;
/// The virtual seconds within which the cluster must recover, plus the time that a rate-limited resilver needs.
/// `SOON_S` is the limit for single steps.
const HEAL_S: u64 = 300;
const SOON_S: u64 = 60;
/// The virtual seconds after which all dead connections are detected, which exceeds the longest keep-alive timeout.
/// Until then, a store that has lost its cache may still appear healthy.
const NOTICE_S: u64 = 20;
/// How often the health check is attempted, since its reads may reveal that the volume is not healthy after all.
const ATTEMPTS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// A guarantee was violated: wrong data, diverging replicas, failed fencing, or a store that does not open.
    Broken,
    /// Something that must happen has timed out.
    Stuck,
    /// The code under test panicked.
    Panic,
}

#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) found: Option<String>,
    pub(crate) kind: Finding,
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
    in_trouble_or_panic(&mut sim, live);
    let outcome = Outcome {
        seed,
        kind: sim.kind,
        digest: sim.timeline.digest(),
        virtual_ns: sim.world.now_ns(),
        faults: sim.faults_count,
        ops: sim.ops_count,
        rare: sim.rare.clone(),
        tail: if sim.found.is_some() {
            sim.timeline.tail()
        } else {
            Vec::new()
        },
        found: sim.found.take(),
    };
    if outcome.found.is_some() {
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
    in_trouble_or_panic(&mut sim, |sim| {
        sim.run_to(TROUBLE_S, |s| {
            s.recorder.as_ref().is_some_and(|r| r.has_ended())
        });
    });
    match sim.found.take() {
        Some(found) => Err(found),
        None => Ok(sim.recorder.take().expect("set above").into_lines()),
    }
}

/// Sets up a cluster, starts the faults and runs `what`. A panic of the code under test is a finding.
fn in_trouble_or_panic(sim: &mut Sim, what: impl FnOnce(&mut Sim)) {
    let lives = |sim: &mut Sim| {
        if !sim.establish() {
            return sim.find_kind(Finding::Stuck, "the cluster does not start".into());
        }
        sim.schedule(2_000_000_000, Task::Fault);
        what(sim);
    };
    let Err(panic) = catch_unwind(AssertUnwindSafe(|| lives(sim))) else {
        return;
    };
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    let place = crate::runner::take_panic_place();
    sim.find_kind(
        Finding::Panic,
        format!("panic at {place}: {}", text.unwrap_or("?")),
    );
}

/// Runs the ten minutes of faults, and all final checks.
fn live(sim: &mut Sim) {
    let large = u64::from(sim.plan.replicas > 3);
    sim.rare.add(Rare::LargeCluster, large);
    let several = u64::from(sim.racks.has_several());
    sim.rare.add(Rare::SeveralStores, several);
    let together = u64::from(sim.replicas_share_a_server());
    sim.rare.add(Rare::ReplicasTogether, together);
    sim.user_pauses();
    sim.rot_later();
    sim.jump_later();
    sim.die_later();
    sim.backup_later();
    sim.grow_later(crate::growth::PAUSE_NS);
    sim.begin_moves();
    sim.roll_back_later();
    sim.neighbours_later();
    sim.groups_later();
    sim.set_back_later();
    sim.begin_losses();
    sim.check_health_later();
    sim.run_for(TROUBLE_S);
    sim.heal();
    sim.prove_restore_is_complete();
    sim.prove_trash_expires();
    sim.prove_neighbours();
    sim.prove_nothing_is_spoiled();
    sim.prove_replicas_equal();
    sim.prove_generations_equal();
    sim.prove_capacities();
    sim.prove_a_detach_in_order();
    sim.prove_nothing_is_lost_without_power();
    sim.prove_clones();
    sim.prove_space_comes_back();
    sim.prove_log_is_quiet();
    sim.bays().into_iter().for_each(|bay| sim.note_counts(bay));
    (0..sim.servers.len()).for_each(|server| sim.note_healing(server));
}

impl Sim {
    /// Runs until `done` holds, and reports a finding if it does not within `seconds`.
    pub(crate) fn must(
        &mut self,
        seconds: u64,
        what: &str,
        done: impl FnMut(&Self) -> bool,
    ) -> bool {
        if self.found.is_some() {
            return false;
        }
        let came = self.run_to(seconds, done);
        if !came && self.found.is_none() {
            let recorded = format!("{:?}", self.recorded());
            self.say(format_args!("metad has {recorded}"));
            for index in 0..self.hosts.len() {
                let held = self.hosts[index].control.reports();
                let ops = self.hosts[index].ops.clone();
                self.say(format_args!("host {index}: {held:?}, outstanding {ops:?}"));
                if let Some(app) = self.hosts[index].app.clone() {
                    self.say(format_args!("host {index}: {:#?}", app.borrow().volumes()));
                }
            }
            if let Some(lost) = self.shard_without_medium() {
                self.find(format!(
                    "timeout after {seconds} s waiting until {what}: {lost}"
                ));
            } else {
                self.find_kind(
                    Finding::Stuck,
                    format!("timeout after {seconds} s waiting until {what}"),
                );
            }
        }
        came
    }

    /// Like `must`, with the short timeout `SOON_S`.
    pub(crate) fn must_soon(&mut self, what: &str, done: impl FnMut(&Self) -> bool) {
        self.must(SOON_S, what, done);
    }

    /// Describes a shard whose in-sync stores are all blank, if there is one. A disk is lost only while another in-sync
    /// store's disk is intact, so this is a violated guarantee rather than a delay.
    fn shard_without_medium(&self) -> Option<String> {
        let volume = self.recorded();
        let nsids = volume.parts().map(|(_, store, nsid)| (store, nsid));
        let nsids: std::collections::BTreeMap<_, _> = nsids.collect();
        let mut shards = (0..volume.map.shard_count()).map(shardmap::units::ShardIndex);
        let blank = |store: &shardmap::units::StoreId| self.is_incomplete(*store, nsids[store]);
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
        let app = self.hosts[host].app.as_ref()?;
        app.borrow().volumes().status(VOLUME)
    }

    /// Returns whether all stores are in sync, with no reconciliation, move, snapshot or request pending.
    fn is_healthy(&self) -> bool {
        let Some(host) = self.holder() else {
            return false;
        };
        // A superseded client may not know yet that it is.
        let epoch = self.recorded().attachment.map(|held| held.epoch);
        if epoch.is_none() || epoch != self.hosts[host].attached() {
            return false;
        }
        let moves = !self.recorded().leaving.is_empty();
        let pending = self.recorded().pending_snapshot().is_some();
        if moves || pending || self.hosts[host].failed || !self.hosts[host].ops.is_empty() {
            return false;
        }
        self.status_of(host).is_some_and(|status| {
            status.serving
                && status.regions_to_reconcile == 0
                && status
                    .stores
                    .values()
                    .all(|s| s.state == StoreState::InSync)
        })
    }

    /// Ends all faults, and checks that the cluster recovers without an operator.
    fn heal(&mut self) {
        if self.found.is_some() {
            return;
        }
        self.ease_all();
        self.run_for(NOTICE_S);
        // storaged's backoff after a failure is up to 300 s.
        self.prove_rollback_ends(2 * HEAL_S + self.plan.copies_s() * (1 + self.snapshot_count()));
        self.prove_recovery_from_losses();
        if self.plan.heals_alone && self.recorded().verified {
            self.prove_health_with_nobody();
        }
        self.prove_health("the volume is healthy again");
        if self.prove_copies_come() {
            self.prove_health("the volume is healthy with the requested replicas");
        }
        self.write_again_what_failed();
    }

    /// Checks that the volume becomes fully replicated while it is detached. Then requests it on a host again.
    fn prove_health_with_nobody(&mut self) {
        self.must_soon("the operator's commands are done", |s| {
            s.operator.todo.is_empty()
        });
        let command = control_state::Command::ForceDetach { volume: VOLUME };
        self.operator.todo.push_back(command);
        self.operate();
        // storaged's backoff after a failure is up to 300 s.
        let seconds = 2 * HEAL_S + self.plan.copies_s() * (1 + self.snapshot_count());
        let whole = "the detached volume is fully replicated";
        self.must(seconds, whole, Self::is_whole_with_nobody);
        if self.replace_a_disk() {
            // A timeout here is a violated guarantee, because the next loss of a disk would lose data.
            let came = self.run_to(seconds, Self::is_whole_with_nobody);
            if !came && self.found.is_none() {
                self.find(
                    "a disk that was replaced while the volume was detached stays blank".into(),
                );
            }
        }
        self.prove_members_equal("at the end");
        self.operator.idle = true;
        self.on_ease(Ease::Wanted);
    }

    /// Replaces one of the volume's disks with a blank one, if that is allowed now.
    fn replace_a_disk(&mut self) -> bool {
        let seats = self.recorded().map.seats();
        let stores: Vec<_> = seats.map(|(_, store)| store).collect();
        let store = stores[index(&mut self.fate, stores.len())];
        let bay = self.bay_of(store);
        let replaced = self.found.is_none() && self.wipe(bay, (1_000_000, 3_000_000_000));
        if replaced {
            self.rare.note(Rare::ReplacedWithNobody);
        }
        replaced
    }

    /// Checks that the volume becomes healthy, is fully readable, and is still healthy afterwards. The reads may reveal
    /// that a store has lost data, which then has to leave and rejoin.
    fn prove_health(&mut self, what: &str) {
        for _ in 0..ATTEMPTS {
            let seconds = HEAL_S + self.plan.copies_s() * (1 + self.snapshot_count());
            self.must(seconds, what, Self::is_healthy);
            self.read_everything();
            if self.found.is_some() || self.is_healthy() {
                return;
            }
        }
        self.find_kind(Finding::Stuck, format!("{what}, but only until it is read"));
    }

    pub(crate) fn read_everything(&mut self) {
        if self.found.is_some() {
            return;
        }
        let Some(host) = self.holder() else { return };
        let era = self.oracle.era();
        for run in runs_of(&self.oracle.touched()) {
            if !self.start(host, era, Kind::Read, run) {
                self.must(SOON_S, "the reads complete", |s| {
                    s.hosts[host].ops.is_empty()
                });
                self.start(host, era, Kind::Read, run);
            }
        }
        self.start(host, era, Kind::Flush, (0, 0));
        self.must(SOON_S, "the reads complete", |s| {
            s.hosts[host].ops.is_empty()
        });
        let failovers = self
            .status_of(host)
            .map_or(0, |s| s.counters.read_failovers);
        self.rare.add(Rare::ReadFailover, failovers);
    }

    /// Returns whether a block is a failed block on a store, which refuses to read it.
    pub(crate) fn has_failed(
        &self,
        store: StoreId,
        nsid: Nsid,
        block: u64,
        generation: Generation,
    ) -> bool {
        let failed = self.with_store(store, |it| it.has_failed(nsid, Lba(block), generation));
        failed == Some(true)
    }

    /// Returns the blocks of a generation (zero for the head) whose write has failed on any of their stores.
    pub(crate) fn failed_blocks(&self, generation: Generation) -> Vec<u64> {
        self.failed_of(self.recorded(), &self.oracle.touched(), generation)
    }

    /// Returns those of the given blocks of any volume whose write has failed on any of their stores.
    pub(crate) fn failed_of(
        &self,
        volume: &Volume,
        blocks: &[u64],
        generation: Generation,
    ) -> Vec<u64> {
        let failed = |block: &u64| {
            let mut slices = replicas_of(volume, *block);
            slices.any(|slice| self.has_failed_under(volume, slice, *block, generation) == Ok(true))
        };
        blocks.iter().copied().filter(failed).collect()
    }

    /// Rewrites the blocks whose writes failed, as an application would, because they may be unreadable until then.
    fn write_again_what_failed(&mut self) {
        let failed = self.failed_blocks(Generation(0));
        if failed.is_empty() || self.found.is_some() {
            return;
        }
        self.rare.note(Rare::WrittenAgain);
        self.must_soon("a host has attached the volume", |s| s.holder().is_some());
        let Some(host) = self.holder() else { return };
        let era = self.oracle.era();
        let zero = Kind::Zero { fua: false };
        let was_written = |block: &u64| self.log.was_written(*block);
        let (written, blank): (Vec<u64>, Vec<u64>) = failed.into_iter().partition(was_written);
        // The copy of a block that was never written can fail too. Such a block must hold zeroes.
        for (kind, blocks) in [(Kind::Write { fua: false }, written), (zero, blank)] {
            for run in runs_of(&blocks) {
                self.start(host, era, kind, run);
            }
        }
        // If two replicas must be in sync, a write waits for a resilver.
        let seconds = SOON_S + self.plan.copies_s();
        self.must(seconds, "the failed blocks are rewritten", |s| {
            s.hosts[host].ops.is_empty()
        });
    }

    /// Checks that blocks that no in-sync store has marked are equal on all of them. Valid while the client has no
    /// writes in flight.
    pub(crate) fn prove_unmarked_equal(&mut self) {
        let volume = self.recorded();
        let counts = |(store, nsid): &(StoreId, Nsid)| {
            volume.isr.contains(store) && self.slice_facts(*store, *nsid) == Some(false)
        };
        let differs = self.oracle.touched().into_iter().find(|block| {
            let members: Vec<_> = replicas_of(volume, *block).filter(counts).collect();
            let unmarked = |(store, nsid): &(StoreId, Nsid)| {
                let marked = self.with_store(*store, |it| it.is_marked(*nsid, Lba(*block)));
                marked == Some(false) && !self.has_failed(*store, *nsid, *block, Generation(0))
            };
            let value =
                |(store, nsid): &(StoreId, Nsid)| self.peek(*store, *nsid, *block, Generation(0));
            let differs = |m| value(m).is_err() || value(m) != value(&members[0]);
            members.iter().all(unmarked) && members.iter().any(differs)
        });
        if let Some(block) = differs {
            self.find(format!(
                "at attach: block {block} differs between replicas, and none has its write-intent bit set"
            ));
        }
    }

    /// Checks that all replicas of the main volume are equal.
    pub(crate) fn prove_replicas_equal(&mut self) {
        if self.found.is_some() {
            return;
        }
        let volume = self.recorded().clone();
        self.prove_equal(&volume, self.oracle.touched());
    }

    /// Checks that all replicas of a volume are equal in these blocks.
    pub(crate) fn prove_equal(&mut self, volume: &Volume, blocks: Vec<u64>) {
        for block in blocks {
            let mut first: Option<(Bay, u64)> = None;
            for (store, nsid) in replicas_of(volume, block) {
                let bay = self.bay_of(store);
                let value = match self.peek(store, nsid, block, Generation(0)) {
                    Ok(value) => value,
                    Err(why) => return self.find(why),
                };
                let (other, same) = *first.get_or_insert((bay, value));
                if value != same {
                    return self.find(format!(
                        "block {block} differs: server {other} has {same}, server {bay} has {value}"
                    ));
                }
            }
        }
    }

    /// Reads a block of a generation (zero for the head) directly from a store's disk, and returns the ID of its write.
    pub(crate) fn peek(
        &self,
        store: StoreId,
        nsid: Nsid,
        block: u64,
        generation: Generation,
    ) -> Result<u64, String> {
        self.peek_as(generation, (store, nsid), block, generation)
    }

    /// Like `peek`, but checks the block's stamp against the generation `stamped`.
    pub(crate) fn peek_as(
        &self,
        stamped: Generation,
        (store, nsid): (StoreId, Nsid),
        block: u64,
        generation: Generation,
    ) -> Result<u64, String> {
        let bay = self.bay_of(store);
        let bytes = self.peek_bytes((store, nsid), block, generation)?;
        stamp::sequence_of(&bytes, block, stamped)
            .map_err(|broken| format!("block {block} on server {bay} is {broken}"))
    }

    /// Reads the bytes of a block directly from a store's disk.
    pub(crate) fn peek_bytes(
        &self,
        (store, nsid): (StoreId, Nsid),
        block: u64,
        generation: Generation,
    ) -> Result<[u8; 4096], String> {
        let bay = self.bay_of(store);
        let place = self.with_store(store, |it| it.place_of(nsid, Lba(block), generation));
        let place = place.ok_or_else(|| format!("server {bay} has no store open"))?;
        let mut bytes = [0; 4096];
        if let Some(offset) = place.map_err(|fault| format!("server {bay}: {fault}"))? {
            self.medium(bay).peek(offset, &mut bytes);
            self.see_through(bay, offset, &mut bytes);
        }
        Ok(bytes)
    }

    /// Checks that a clean detach leaves no write-intent bits.
    fn prove_a_detach_in_order(&mut self) {
        let Some(host) = self.holder().filter(|_| self.found.is_none()) else {
            return;
        };
        self.must(SOON_S, "the operator's commands are done", |s| {
            s.operator.todo.is_empty()
        });
        let may_keep_bits = self.has_stale_session(host);
        self.operator
            .todo
            .push_back(control_state::Command::ClearDesiredAttachment { volume: VOLUME });
        self.operate();
        self.must(SOON_S, "the volume is detached", |s| {
            s.recorded().attachment.is_none()
                && s.hosts[host].serving.is_none()
                && s.operator.todo.is_empty()
        });
        if self.found.is_some() {
            return;
        }
        let volume = self.recorded();
        let marks = volume.parts().filter_map(|(_, store, nsid)| {
            let slice = self.with_store(store, |it| it.slice(nsid))??;
            (slice.mark_count > 0).then(|| format!("{store}: {}", slice.mark_count))
        });
        let marks: Vec<String> = marks.collect();
        if !marks.is_empty() && !may_keep_bits {
            self.find(format!(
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
            let opened = control.and_then(|control| control.facts(bay.disk));
            status.incarnation != opened.map(|facts| facts.incarnation)
        })
    }

    /// Checks that a power cut of all servers after a clean detach loses nothing.
    fn prove_nothing_is_lost_without_power(&mut self) {
        if self.found.is_some() {
            return;
        }
        for index in 0..self.servers.len() {
            self.cut_server(index);
            self.schedule(100_000_000, Task::Boot(Party::Server(index)));
        }
        self.say(format_args!("all servers: power cut after the detach"));
        let goal = self.operator.goal;
        self.give_volume_to(goal, false);
        self.prove_health("the volume is healthy after a power cut");
        self.prove_replicas_equal();
    }
}

/// Groups ascending blocks into contiguous runs of at most 32.
pub(crate) fn runs_of(blocks: &[u64]) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for block in blocks {
        match runs.last_mut() {
            Some((start, end)) if *end == *block && *end - *start < 32 => *end += 1,
            Some(_) | None => runs.push((*block, *block + 1)),
        }
    }
    runs
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::sim::Sim;

    /// Returns the timeline's digest and the number of requests after the first minute of faults.
    fn first_minute(seed: u64) -> (u64, u64) {
        let mut sim = Sim::new(seed, false);
        assert!(sim.establish());
        sim.schedule(0, Task::Fault);
        sim.run_for(60);
        assert_eq!(sim.found, None);
        (sim.timeline.digest(), sim.ops_count)
    }

    #[test]
    fn the_same_seed_gives_the_same_run() {
        let (digest, ops) = first_minute(1);
        assert!(ops > 50, "{ops} requests in a minute");
        assert_eq!(first_minute(1), (digest, ops));
        assert_ne!(first_minute(3).0, digest);
    }

    #[test]
    fn blocks_are_read_in_runs() {
        let mut blocks: Vec<u64> = (3..40).collect();
        blocks.push(50);
        assert_eq!(runs_of(&blocks), [(3, 35), (35, 40), (50, 51)]);
    }
}
