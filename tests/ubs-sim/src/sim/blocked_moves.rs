//! Checks that a move which the leader reports as blocked has no target, by searching the stores for one.

use crate::sim::Sim;
use control_state::fixtures::move_targets::{Blocked, Facts};
use control_state::placement::moves::{Move, MoveStatus, PlanInput, moves};
use shardmap::map::FREE_SLOT;
use shardmap::units::{BLOCK_BYTES, StoreId, VolumeId};
use store::Store;

impl Sim {
    /// Returns a blocked move and the stores that could take it, if there is one. The space of the stores and the size of
    /// the volumes come from the stores themselves. The leader decides only which stores it has reason to distrust.
    pub(crate) fn blocked_move_with_target(&self) -> Option<(Move, Vec<StoreId>)> {
        let state = &self.metad.state;
        let input = PlanInput {
            thorough: true,
            ..self.leader_view().plan_input()
        };
        let free = |id: &StoreId| {
            let usage = self.with_store(*id, Store::usage)?;
            let taken = usage.capacity_bytes - usage.free_bytes + usage.reserved_free_bytes;
            // A replaced store that has just returned counts as lost until the next round, and then as unstable.
            let is_trusted = input.works(*id)
                && !input.lost.contains(id)
                && input.too_small.iter().all(|(_, store)| store != id);
            let free_bytes = state
                .high_water_bytes(usage.capacity_bytes)
                .checked_sub(taken)?;
            is_trusted.then_some((*id, free_bytes))
        };
        let facts = Facts {
            state,
            free_bytes: state.stores.keys().filter_map(free).collect(),
            bytes_at: &|volume, _| self.largest_slice_bytes(volume),
        };
        let plan = moves(state, &input);
        let mut blocked = plan
            .into_iter()
            .filter(|m| matches!(m.step, MoveStatus::Stuck(_)));
        blocked.find_map(|m| {
            let from = Some(m.from).filter(|it| *it != FREE_SLOT);
            let is_repair = from.is_some_and(|it| !state.volumes[&m.volume].isr.contains(&it));
            let targets = facts.targets(Blocked {
                volume: m.volume,
                from,
                shard_group: m.shard_group,
                is_repair,
            });
            (!targets.is_empty()).then_some((m, targets))
        })
    }

    fn largest_slice_bytes(&self, volume: VolumeId) -> u64 {
        let largest_on = |store: &Store| {
            let slices = store.slices().filter(|it| it.spec.volume == volume);
            slices
                .map(|it| it.used_blocks * u64::from(BLOCK_BYTES))
                .max()
        };
        let stores = self.metad.state.stores.keys();
        stores
            .filter_map(|id| self.with_store(*id, largest_on)?)
            .max()
            .unwrap_or(0)
    }

    pub(super) fn check_blocked_moves_have_no_target(&mut self) {
        if let Some((blocked, targets)) = self
            .blocked_move_with_target()
            .filter(|_| self.finding.is_none())
        {
            self.log_volume_state(blocked.volume);
            self.fail(format!(
                "{targets:?} could take a move that is blocked: {blocked:?}"
            ));
        }
    }
}
