//! Simulates a user who rolls the volume back to a snapshot (ADR 0015) while faults continue. The user detaches the
//! volume first if necessary, and sometimes replaces a rollback halfway.
//!
//! The oracle treats a rollback as one write of every block, with the snapshot's observed contents. That write begins
//! when the snapshot of the previous contents is complete, by which time all earlier clients are fenced. It is finished
//! and durable when metad records it. Every in-sync store must then have the snapshot's contents, except
//! that a block without a good copy in the snapshot may be lost.

use crate::cost_plan::Scenario;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::{Purpose, VOLUME, replicas_of};
use crate::sim::snapshots::SNAPSHOTS_MAX;
use crate::sim::task::{CriticalMoment, Party, Task};
use control_state::{Command, Phase, Reply, Rollback, RollbackEvent, VolumeChange};
use reactor::sim::Prng;
use shardmap::dirty::BlockSet;
use shardmap::units::{Epoch, Generation};
use std::collections::{BTreeMap, BTreeSet};
use storaged_core::rollback::{RETRY_PERIOD_MS, completion_command};

/// A salt that gives rollbacks a random stream of their own.
const ROLLBACK_SALT: u64 = 0x726f_6c6c_6261_636b;
/// One seed in this many has rollbacks.
const ONE_IN: u64 = 2;
const PAUSE_NS: (u64, u64) = (5_000_000_000, 90_000_000_000);
/// How long the volume stays detached for a rollback.
const IDLE_NS: (u64, u64) = (1_000_000_000, 40_000_000_000);
const SOON_NS: u64 = 2_000_000_000;

#[derive(Debug)]
struct Current {
    rollback: Rollback,
    /// The values that each block of the target snapshot may have. All other blocks are zero.
    image: BTreeMap<u64, BTreeSet<u64>>,
    /// When the rollback's writes began on the oracle's clock, and the blocks that they cover.
    issued: Option<(u64, Vec<u64>)>,
}

impl Current {
    fn values_of(&self, block: u64) -> BTreeSet<u64> {
        let values = self.image.get(&block).cloned();
        values.unwrap_or_else(|| BTreeSet::from([0]))
    }
}

#[derive(Debug)]
pub(crate) struct Rollbacks {
    prng: Prng,
    current: Option<Current>,
    /// A rollback that a restored metad has forgotten, and that its storaged may still be performing.
    forgotten: Option<Current>,
}

impl Rollbacks {
    /// Enables rollbacks in some seeds.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ ROLLBACK_SALT);
        let is_scripted = Scenario::of(seed) == Some(Scenario::RollbackWithLoss);
        (prng.chance(1, ONE_IN) || is_scripted).then_some(Self {
            prng,
            current: None,
            forgotten: None,
        })
    }
}

impl Sim {
    pub(crate) fn schedule_rollback(&mut self) {
        if let Some(rollbacks) = &mut self.rollbacks {
            let pause = rollbacks.prng.within(PAUSE_NS.0, PAUSE_NS.1);
            self.schedule(pause, Task::RollBack);
        }
    }

    pub(crate) fn on_roll_back(&mut self) {
        // The models have no rollbacks, so recorded runs skip them.
        if self.faults_ended || self.recorder.is_some() {
            return;
        }
        self.schedule_rollback();
        let volume = self.main_volume();
        if !self.metad.up || !volume.verified || volume.pending_snapshot().is_some() {
            return;
        }
        let unused = volume.desired.is_none() && volume.attachment.is_none();
        let phase = volume.phase;
        let Some(rollbacks) = &mut self.rollbacks else {
            return;
        };
        let (one_in_3, one_in_6) = (rollbacks.prng.chance(1, 3), rollbacks.prng.chance(1, 6));
        match phase {
            Phase::Ready if unused => self.roll_back_to_any(),
            Phase::RollingBack if one_in_6 => self.roll_back_to_any(),
            Phase::Ready if one_in_3 => self.detach_to_roll_back(),
            Phase::Ready | Phase::RollingBack | Phase::Creating | Phase::Deleting => {}
        }
    }

    fn detach_to_roll_back(&mut self) {
        let rollbacks = self.rollbacks.as_mut().expect("this seed has rollbacks");
        let idle_ns = rollbacks.prng.within(IDLE_NS.0, IDLE_NS.1);
        if self.operator.idle || !self.operator.todo.is_empty() {
            return;
        }
        self.detach_for(idle_ns);
        self.schedule(SOON_NS, Task::RollBack);
    }

    /// Rolls back to a random snapshot. If the volume has too many snapshots, deletes one first.
    fn roll_back_to_any(&mut self) {
        let mut complete = self.deletable_snapshots();
        let rollbacks = self.rollbacks.as_mut().expect("this seed has rollbacks");
        if complete.is_empty() {
            return;
        }
        let nth = index(&mut rollbacks.prng, complete.len());
        let to = complete.swap_remove(nth);
        if complete.len() >= SNAPSHOTS_MAX {
            let nth = index(&mut rollbacks.prng, complete.len());
            self.delete_snapshot(complete[nth]);
        }
        self.roll_back(to);
    }

    /// Returns the observed value of each block of a snapshot. A block that has never had a good copy on a member may
    /// still be repaired, to any permitted value. Returns `None` if other blocks are unknown because stores are offline.
    fn image_to_roll_back_to(&mut self, to: Generation) -> Option<BTreeMap<u64, BTreeSet<u64>>> {
        let observed = self.image_of(to, "when it is rolled back to")?;
        let mut image = BTreeMap::new();
        for block in self.write_log.touched() {
            let values = match observed.get(&block) {
                Some(value) => BTreeSet::from([*value]),
                None if self.has_no_good_copy(self.main_volume(), block, to) => {
                    self.permitted_values(to, block)?
                }
                None => return None,
            };
            image.insert(block, values);
        }
        Some(image)
    }

    pub(crate) fn roll_back(&mut self, to: Generation) {
        let Some(image) = self.image_to_roll_back_to(to) else {
            return; // a later step tries again
        };
        let before = self.note_snapshot();
        let command = Command::RollBack {
            volume: VOLUME,
            to,
            keep_as: crate::sim::snapshots::name_of(before),
        };
        let reply = self.execute(command);
        if reply != Reply::Done {
            return self.fail(format!("cannot roll back to {to}: {reply:?}"));
        }
        self.log(format_args!(
            "the user rolls back to {to} and keeps the previous contents as {before}"
        ));
        if let Some((at, blocks)) = self.take_rollback().and_then(|current| current.issued) {
            self.rare.note(Rare::RollbackReplaced);
            self.members_may_differ(); // the replaced rollback may have reached only some stores
            let now = self.oracle.tick();
            for block in blocks {
                self.oracle.write_failed(block, at, now);
            }
        }
        let rollbacks = self.rollbacks.as_mut().expect("this seed has rollbacks");
        rollbacks.current = Some(Current {
            rollback: Rollback { to, before },
            image,
            issued: None,
        });
    }

    /// Drops a rollback that metad has forgotten. It cannot continue once the stores were opened under a newer epoch.
    pub(crate) fn end_forgotten_rollback(&mut self) {
        if let Some(rollbacks) = &mut self.rollbacks {
            rollbacks.forgotten = None;
        }
    }

    /// Has the operator accept the contents that a forgotten rollback has left, and request the volume again if metad
    /// has withdrawn that request.
    pub(crate) fn accept_unfinished(&mut self, was_withdrawn: bool) {
        self.rare.note(Rare::UnfinishedAccepted);
        let (volume, change) = (VOLUME, VolumeChange::AcceptUnfinished);
        self.execute_or_fail(Command::ChangeVolume { volume, change });
        if was_withdrawn {
            self.detach_for(SOON_NS);
        }
    }

    /// Checks that the stamps of all members record an unfinished rollback, or that none does (rules U8 and U9).
    pub(crate) fn check_unfinished_stamps(&mut self, is_unfinished: bool) {
        let volume = self.main_volume();
        let wrong = volume.slices_by_slot().find(|(_, store, nsid)| {
            let slice = self
                .with_store(store.real_id(), |it| it.slice(*nsid))
                .flatten();
            volume.isr.contains(store)
                && !self.is_revert_undetected(volume, *store)
                && slice.is_some_and(|it| {
                    !it.incomplete && !it.held && it.stamp.unfinished.is_nothing() == is_unfinished
                })
        });
        if let Some((_, store, _)) = wrong.filter(|_| self.plan.damage.upgrade_at_s.is_none()) {
            self.fail(format!("the rollback is unfinished: {is_unfinished}, but the stamp on {store} says otherwise"));
        }
    }

    fn take_rollback(&mut self) -> Option<Current> {
        self.rollbacks.as_mut()?.current.take()
    }

    /// Handles the holder's report of a complete snapshot. If a rollback was waiting for it, its writes may begin.
    pub(crate) fn rollback_may_write(&mut self, generation: Generation) {
        let Some(rollbacks) = &mut self.rollbacks else {
            return;
        };
        let mut all = rollbacks.current.iter_mut().chain(&mut rollbacks.forgotten);
        let begins = |it: &&mut Current| it.rollback.before == generation && it.issued.is_none();
        let Some(current) = all.find(begins) else {
            return;
        };
        let (at, blocks) = (self.oracle.tick(), self.oracle.touched());
        for block in &blocks {
            for value in current.values_of(*block) {
                self.oracle.write_issued(*block, value, at);
            }
        }
        current.issued = Some((at, blocks));
    }

    /// Returns whether a rollback may be writing to the detached volume.
    pub(crate) fn is_rolling_back(&self) -> bool {
        let current = self.rollbacks.as_ref().and_then(|r| r.current.as_ref());
        current.is_some_and(|current| current.issued.is_some())
    }

    /// Forwards a storaged's report of a finished rollback to metad.
    pub(crate) fn report_rolled_back(
        &mut self,
        server: usize,
        epoch: Epoch,
        rollback: Rollback,
        lost: &BlockSet,
    ) {
        self.check_lost_blocks(rollback.to, lost);
        self.log(format_args!(
            "server {server}: has rolled back {rollback:?}"
        ));
        self.on_moment(CriticalMoment::Change);
        let command = completion_command(VOLUME, epoch, rollback, lost);
        self.send_to_metad(Party::Server(server), Purpose::RolledBack, command);
    }

    /// Handles a change in the state of a rollback in metad.
    pub(crate) fn on_rollback_change(&mut self, outcome: RollbackEvent) {
        match outcome {
            RollbackEvent::Begun => {}
            RollbackEvent::BlocksLost(_) => self.rare.note(Rare::RollbackLostBlocks),
            RollbackEvent::Aborted => {
                self.rare.note(Rare::RollbackAbandoned);
                // The rollback's writes may be partly applied, now or later.
                let forgotten = self.take_rollback();
                if let Some(rollbacks) = &mut self.rollbacks {
                    rollbacks.forgotten = forgotten;
                }
            }
            RollbackEvent::Completed => self.on_rolled_back(),
        }
    }

    fn on_rolled_back(&mut self) {
        self.rare.note(Rare::RolledBack);
        self.check_unfinished_stamps(false);
        let Some(mut current) = self.take_rollback() else {
            return self.fail("a rollback completed that the user never requested".into());
        };
        let Some((at, blocks)) = current.issued.take() else {
            return self
                .fail("a rollback completed before the snapshot of the previous contents".into());
        };
        self.note_rollback_of_guesses(VOLUME, current.rollback);
        let now = self.oracle.tick();
        for block in blocks {
            self.oracle.write_completed(block, at, now, true);
        }
        let volume = self.main_volume().clone();
        for block in self.oracle.touched() {
            let wanted = current.values_of(block);
            for (store, nsid) in replicas_of(&volume, block) {
                let is_complete = self.slice_is_incomplete(store, nsid) == Some(false);
                let failed = self.has_failed(store, nsid, block, Generation(0));
                if !volume.isr.contains(&store) || !is_complete || failed {
                    continue;
                }
                match self.peek(store, nsid, block, Generation(0)) {
                    Ok(None) => {}
                    Ok(Some(value)) if wanted.contains(&value) => {}
                    Ok(Some(value)) => {
                        return self.fail(format!(
                            "rolled back, and block {block} is {value} on {store}, not in {wanted:?}"
                        ));
                    }
                    Err(reason) => return self.fail(format!("rolled back: {reason}")),
                }
            }
        }
    }

    /// Checks that a running rollback finishes within `seconds` plus its retries, after deleting the other snapshots to
    /// free space.
    pub(crate) fn check_rollback_ends(&mut self, seconds: u64) {
        // An attempt that began before the upgrade stops after its retries, and the next attempt repeats them.
        let attempts = 1 + u64::from(self.plan.damage.upgrade_at_s.is_some());
        let seconds = seconds + attempts * RETRY_PERIOD_MS / 1000;
        if self.main_volume().rollback.is_some() {
            for generation in self.deletable_snapshots() {
                self.delete_clones_of(generation);
                self.delete_snapshot(generation);
            }
        }
        self.wait_for(seconds, "the rollback ends", |s| {
            s.main_volume().rollback.is_none()
        });
    }
}
