//! Switchovers in the simulation. The oracle sees no crash, so the next client must serve every completed write.

use super::{MS, SimEvent, World};
use crate::core::{Event, Position};
use shardmap::grant::Equal;
use std::collections::BTreeSet;

impl World {
    /// Begins a switchover at random, and returns whether one is in progress.
    pub(super) fn wants_switchover(&mut self) -> bool {
        let rarity = match &self.client {
            _ if self.is_recording() => 10,
            Some(client) if client.machine.is_resilvering() => 4,
            Some(_) | None => 25,
        };
        let begins = !self.faults_stopped && self.surviving.is_none() && self.rng.one_in(rarity);
        self.client.as_mut().is_some_and(|client| {
            client.is_releasing |= begins && client.attached;
            client.is_releasing
        })
    }

    pub(super) fn release_if_drained(&mut self) -> Result<(), String> {
        let client = self.client.as_ref().expect("it is releasing");
        if client.calls.is_empty() && client.machine.is_serving() {
            return self.step(Event::Release);
        }
        Ok(())
    }

    pub(super) fn on_released(&mut self, equal: Option<Equal>) -> Result<(), String> {
        note!(self, "released: {equal:?}");
        self.shard_released(equal.is_some());
        let client = self.client.take().expect("it has released the volume");
        if let Some(equal) = &equal {
            self.coverage.equal_releases += 1;
            self.check_equal(equal)?;
        } else {
            self.coverage.other_releases += 1;
        }
        if client.epoch.0 == self.metad.epoch {
            self.metad.equal = equal;
        }
        let now = self.oracle.stamp();
        self.oracle.flush_completed(now);
        self.after_delay(SimEvent::Attach);
        self.check_survivors("after a release")
    }

    /// Checks that the reported stores agree, unless one has just lost its disk. So must the target of a resilver,
    /// up to its resume point.
    fn check_equal(&self, equal: &Equal) -> Result<(), String> {
        let is_reported = |at: &Position| {
            equal.open_ids.contains_key(&self.map.stores[at.index()])
                && !self.stores[at.index()].incomplete
        };
        for block in self.oracle.touched() {
            let holders = self.holders(block);
            let value = |at: Position| self.stores[at.index()].value(block);
            let is_resilvered = |at: &Position| {
                equal.resume_point.is_some_and(|point| {
                    point.store == self.map.stores[at.index()]
                        && point.open_id.0 == self.stores[at.index()].restarts + 1
                        && point.snapshot.is_none()
                        && block < point.next.0
                })
            };
            let stores = holders
                .iter()
                .filter(|at| is_reported(at) || is_resilvered(at));
            let values: BTreeSet<u64> = stores.map(value).collect();
            if values.len() > 1 {
                return Err(format!("block {block} was reported as equal: {values:?}"));
            }
        }
        Ok(())
    }
}
