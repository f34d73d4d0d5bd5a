//! The invariants of the simulation: checks of the in-sync stores during a run, and of all replicas at its end.

use super::World;
use crate::core::Members;
use crate::core::layout::replicas_of;
use shardmap::units::Lba;
use std::collections::BTreeSet;

impl World {
    pub(super) fn holders(&self, block: u64) -> Members {
        let shard = self.map.shape.shard_of(Lba(block));
        replicas_of(&self.map, shard)
    }

    /// Checks that every value that a power cut could leave on a recorded member is legal. Model: `DurOK`.
    pub(super) fn check_survivors(&self, when: &str) -> Result<(), String> {
        if !self.metad.verified {
            return Ok(());
        }
        for block in self.oracle.touched() {
            for at in self.holders(block).and(self.metad.isr).iter() {
                let store = &self.stores[at.index()];
                if store.incomplete {
                    continue;
                }
                self.check_checksums(at, block)
                    .map_err(|e| format!("{when}, store {at}: {e}"))?;
                for value in store.survivors(block, store.generations.head) {
                    let legal = self.oracle.may_survive(block, value);
                    legal.map_err(|e| format!("{when}, store {at}: {e}"))?;
                }
            }
        }
        self.check_snapshots(when)
    }

    pub(super) fn final_check(&mut self) -> Result<(), String> {
        if self.lost_volume {
            return Ok(());
        }
        let issued = self.oracle.stamp();
        for block in self.oracle.touched() {
            let replicas = self.holders(block);
            let values: BTreeSet<u64> = replicas
                .iter()
                .map(|at| self.stores[at.index()].value(block))
                .collect();
            if values.len() != 1 {
                return Err(format!(
                    "block {block} differs between replicas: {values:?}"
                ));
            }
            self.oracle.read(block, *values.first().unwrap(), issued)?;
        }
        self.check_survivors("at the end")?;
        self.check_generations_at_end()?;
        for at in self.occupied().minus(self.displaced_in_detach).iter() {
            let store = &self.stores[at.index()];
            if !store.marks.is_empty() {
                return Err(format!("store {at} keeps marks after a clean detach"));
            }
        }
        Ok(())
    }
}
