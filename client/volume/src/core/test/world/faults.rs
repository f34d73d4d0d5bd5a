//! Fault injection for the simulation: broken connections, crashes, outages and restores of metad, and replaced disks.

use super::{HOT, MS, Release, SHARD_BLOCKS, SimEvent, World};
use crate::core::{Members, Position};
use std::collections::BTreeSet;

impl World {
    pub(super) fn fault(&mut self) -> Result<(), String> {
        // Stop injecting faults after a minute, so that a run ends even if they prevent all progress.
        self.faults_stopped |= self.now > 60_000 * MS;
        if self.faults_stopped {
            return self.end_restores();
        }
        let pause = 1 + self.rng.below(self.plan.fault_ms * 2 * MS);
        self.after(pause, SimEvent::Fault);
        let at = Position::new(usize::try_from(self.rng.below(self.stores.len() as u64)).unwrap());
        let draw = self.rng.below(20);
        if !self.occupied().has(at) {
            return Ok(());
        }
        if self.plan.corruption && self.rng.one_in(2) {
            self.corrupt(at);
        }
        self.inject(at, draw)
    }

    fn inject(&mut self, at: Position, draw: u64) -> Result<(), String> {
        match draw {
            4 if self.plan.settles => {
                note!(self, "store {at} journals its checksums");
                self.stores[at.index()].journal_all();
                Ok(())
            }
            5 if self.plan.settles || self.plan.resend_bytes_max > 0 => {
                note!(self, "fault: power cut of all stores");
                self.occupied()
                    .iter()
                    .try_for_each(|at| self.stop_store(at, false))
            }
            1..=7 if self.plan.slow_stores => self.slow_down_or_stop(at),
            18 if self.plan.moves && self.plan.restores => {
                self.leave_offline(at);
                Ok(())
            }
            18 if self.plan.moves => {
                self.change_placement(at);
                Ok(())
            }
            0..=5 => {
                let pause = self.rng.below(if self.rng.0.is_multiple_of(2) {
                    30
                } else {
                    450
                }) * MS;
                note!(self, "fault: path to {at} breaks for {} ms", pause / MS);
                self.break_path(at, pause)
            }
            8..=10 if self.may_be_superseded() => self.supersede(),
            6..=10 => self.stop_store(at, false),
            11 | 12 => self.stop_store(at, true),
            13 => {
                let down = self.rng.below(500) * MS;
                note!(self, "fault: metad is offline for {} ms", down / MS);
                self.metad.down_until = self.now + down;
                Ok(())
            }
            14 if self.plan.restarts && self.client.is_some() => {
                note!(self, "fault: client is killed and started again");
                self.client_restarts()
            }
            18 if self.plan.restores && self.metad.verified => {
                self.metad.backup = (self.metad.seq, self.metad.isr);
                Ok(())
            }
            19 if self.plan.restores && self.rng.one_in(3) => {
                self.restore_metad();
                Ok(())
            }
            15 if self.plan.client_crashes && self.client.is_some() => {
                note!(self, "fault: client dies");
                self.client_dies()
            }
            16 if self.plan.client_crashes => {
                note!(self, "fault: power cut of all stores and the client");
                let mut all = self.occupied().iter();
                all.try_for_each(|at| self.stop_store(at, false))?;
                if self.client.is_some() {
                    self.client_dies()
                } else {
                    Ok(())
                }
            }
            17 if self.plan.disk_swaps => self.swap_disk(at),
            _ => Ok(()),
        }
    }

    pub(super) fn stop_store(&mut self, at: Position, clean: bool) -> Result<(), String> {
        let store = &mut self.stores[at.index()];
        if !store.up {
            return Ok(());
        }
        if clean {
            store.clean_stop();
        } else {
            store.crash(&mut self.rng);
            self.record_crash(at);
            self.shard_crash(at);
        }
        note!(self, "fault: store {at} stops, clean {clean}");
        self.schedule_start(at)
    }

    pub(super) fn start_store(&mut self, at: Position) {
        let store = &mut self.stores[at.index()];
        if !store.up && store.release == Release::Old && self.rng.one_in(4) {
            store.upgrade();
        }
        store.up = true;
        note!(
            self,
            "store {at} starts, {:?}",
            self.stores[at.index()].release
        );
    }

    fn schedule_start(&mut self, at: Position) -> Result<(), String> {
        let down = self.rng.below(if self.rng.0.is_multiple_of(3) {
            40
        } else if self.plan.settles && self.rng.0.is_multiple_of(5) {
            6_000 // longer than an attach waits
        } else {
            700
        }) * MS;
        self.after(down, SimEvent::StoreStarts(at));
        self.break_path(at, 5 * MS)?;
        self.each_zombie(|world| world.break_path(at, 5 * MS))
    }

    /// Replaces a store's disk, but only if another recorded member has the data. The loss of the last copy is outside
    /// the fault model.
    fn swap_disk(&mut self, at: Position) -> Result<(), String> {
        let safe = self.metad.isr.count() == 0 || {
            let others = self.metad.isr.without(at);
            let pending = self
                .client
                .as_ref()
                .map_or(others, |c| c.machine.membership.read_set());
            let whole: Members = others
                .and(pending)
                .iter()
                .filter(|p| !self.stores[p.index()].incomplete)
                .collect();
            let shards: BTreeSet<u64> = HOT.iter().map(|b| b / u64::from(SHARD_BLOCKS)).collect();
            shards.iter().all(|s| {
                !self
                    .holders(s * u64::from(SHARD_BLOCKS))
                    .and(whole)
                    .is_empty()
            })
        };
        if !safe || !self.stores[at.index()].up {
            return Ok(());
        }
        note!(self, "fault: the disk of store {at} is swapped");
        self.stores[at.index()].swap_disk();
        self.record_loss(at);
        self.shard_loss(at);
        self.schedule_start(at)
    }
}
