//! Finds, for `ubsctl volume explain`, the command that moves replicas off a volume's full stores.

use crate::context::Context;
use control_api::client::MetadError;
use control_api::{MoveStage, MoveView, SliceView, VolumeView};
use control_health::free_space::{blocks_writes, lacks_space};
use control_health::listings::ClusterContext;
use shardmap::units::StoreId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of full stores for which a command is looked up. Each can cost the leader one plan.
const STORES_MAX: usize = 8;

/// A sentence for each full store that another store can relieve.
#[derive(Debug, Default)]
pub(crate) struct Relief(BTreeMap<StoreId, String>);

impl Relief {
    /// Prefers the moves in `current`, then a rebalance, and then an evacuation, which also takes the store out of use.
    pub(crate) async fn fetch(
        context: &Context,
        volumes: &[VolumeView],
        cluster: ClusterContext<'_>,
        current: &[MoveView],
    ) -> Result<Self, MetadError> {
        let full = volumes.iter().flat_map(|v| {
            let is_full = move |s: &&SliceView| {
                blocks_writes(v, s) || !s.in_sync && lacks_space(v, s, cluster).is_some()
            };
            v.slices.iter().filter(is_full).map(|s| s.store.real_id())
        });
        let full: BTreeSet<StoreId> = full.collect();
        let mut relief = Self::default();
        if full.is_empty() {
            return Ok(relief);
        }
        let rebalance = context.client.moves(BTreeSet::new(), true).await?;
        for store in full.into_iter().take(STORES_MAX) {
            if !relief.add(
                store,
                current,
                "metad is moving",
                "; `ubsctl moves` shows the progress",
            ) && !relief.add(store, &rebalance, "`ubsctl rebalance` would move", "")
            {
                let evacuation = context.client.moves([store].into(), false).await?;
                let command = format!("`ubsctl store evacuate {store} --partly` would move");
                relief.add(store, &evacuation, &command, "");
            }
        }
        Ok(relief)
    }

    /// Describes the first of these moves that can leave the store. Returns false if there is none.
    fn add(&mut self, store: StoreId, moves: &[MoveView], actor: &str, advice: &str) -> bool {
        // A move without a target may be that of a clone, which waits for its stuck parent.
        let has_stuck = moves
            .iter()
            .any(|m| m.from == store && m.stage == MoveStage::Stuck);
        let can_leave = |m: &&MoveView| {
            m.from == store && m.stage != MoveStage::Stuck && (m.to.is_some() || !has_stuck)
        };
        let Some(first) = moves
            .iter()
            .filter(can_leave)
            .min_by_key(|m| m.to.is_none())
        else {
            return false;
        };
        let to = if first.to.is_some() {
            &first.to_name
        } else {
            "another store"
        };
        let volume = &first.volume_name;
        let sentence =
            format!("{actor} the replica of volume {volume} from {store} to {to}{advice}");
        self.0.insert(store, sentence);
        true
    }

    pub(crate) fn lines(&self, v: &VolumeView) -> Vec<String> {
        let is_ours = |store: &StoreId| v.slices.iter().any(|s| s.store.real_id() == *store);
        let ours = self.0.iter().filter(|(store, _)| is_ours(store));
        ours.map(|(_, sentence)| sentence.clone()).collect()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::volume;

    #[test]
    fn only_a_move_that_can_leave_a_store_of_the_volume_is_named() {
        let v = volume([true; 3]);
        let planned = |from, stage, to: Option<u32>| MoveView {
            volume: v.id,
            volume_name: "w".into(),
            from: StoreId(from),
            from_name: String::new(),
            to: to.map(StoreId),
            to_name: to
                .map(|to| format!("store-{to} on s{to}"))
                .unwrap_or_default(),
            bytes: 0,
            stage,
            note: String::new(),
            copied_bytes: 0,
            total_bytes: 0,
            bytes_per_s: 0,
        };
        let moves = [
            planned(1, MoveStage::Stuck, None),
            planned(1, MoveStage::Waits, None),
            planned(2, MoveStage::Waits, None),
            planned(2, MoveStage::Next, Some(4)),
            planned(9, MoveStage::Next, Some(4)),
        ];
        let mut relief = Relief::default();
        let added = [1, 2, 9].map(|store| relief.add(StoreId(store), &moves, "it moves", ""));
        assert_eq!(added, [false, true, true]);
        assert_eq!(
            relief.lines(&v),
            ["it moves the replica of volume w from store-2 to store-4 on s4"]
        );
    }
}
