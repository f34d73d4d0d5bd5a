//! Automatic strides (rule V24). Available from cluster level 15.
//!
//! ```text
//! CreateVolume:             a volume that is too large for its stores starts with a wider stride
//! GrowVolume, CreateClone:  a family that has outgrown its stores is marked ──► WideningDue
//! Widen:                    the leader has chosen the stores ──► Auto, and the stride changes as in rule V11
//! ```

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::model::{Domain, State, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::{Step, Woken};
use crate::placement::auto_stride::{fits_when_widened, has_outgrown_its_stores, wider_stride};
use crate::query::{check_not_view, domain_of, domains, family, movable};
use crate::stride::{Spread, StrideMode, Widening, WideningEffect};
use shardmap::map::{Shape, ShardGroup};
use shardmap::placement::Choice;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ShardIndex, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Returns the state after a widening, for a dry run.
pub fn preview_widening(state: &State, id: VolumeId, widening: Widening) -> Result<State, Refusal> {
    let (mut copy, mut woken) = (state.clone(), Woken::default());
    let mut step = Step {
        state: &mut copy,
        index: state.applied_index,
        at_unix_ms: 0,
        changes: Vec::new(),
        woken: &mut woken,
        touched: BTreeSet::new(),
    };
    step.widen(id, widening)?;
    copy.reindex();
    Ok(copy)
}

/// Describes how far the first `shards` shards of a volume are spread.
fn spread<I: Iterator<Item = StoreId>>(
    state: &State,
    volume: &Volume,
    stride: u16,
    stores_of: impl Fn(ShardIndex) -> I,
) -> Spread {
    let domain = state.domain_of(volume).unwrap_or(&Domain::Server);
    let with_domain = |store| (store, domain_of(state, domain, store).unwrap_or_default());
    let shards = (0..volume.map.shard_count().min(stride.into())).map(ShardIndex);
    let shards: Vec<_> = shards
        .map(|it| stores_of(it).map(with_domain).collect())
        .collect();
    Spread::of(stride, &shards)
}

fn current_spread(state: &State, volume: &Volume) -> Spread {
    let map = volume.settled_slots();
    spread(state, volume, map.stride(), |shard| {
        let full = map.stores_of(shard).filter(|it| !map.is_s3_store(*it));
        full.map(|it| it.real_id())
    })
}

fn check_widening(state: &State, id: VolumeId, widening: &Widening) -> Result<(), Refusal> {
    let volume = movable(state, id)?;
    let is_valid = |group: ShardGroup| {
        let factor = widening.stride / volume.map.shape.stride;
        u16::from(group.replica_set.stride_factor()) == factor
            && group.replica_set != ReplicaSet::FIRST
            && group.position < widening.stride
    };
    let groups = || widening.destinations.iter().map(|it| it.shard_group);
    let count = usize::from(widening.stride) * usize::from(volume.map.replicas());
    if volume.clone_of.is_none()
        && wider_stride(state, id) == Some(widening.stride)
        && widening.destinations.len() == count
        && groups().collect::<BTreeSet<_>>().len() == count
        && groups().all(is_valid)
        && widening.goal.len() <= count
        && widening.goal.iter().all(|it| is_valid(it.shard_group))
    {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::NotReady,
        format!(
            "volume {} cannot be widened automatically to stride {} with this plan",
            volume.name, widening.stride
        ),
        "the leader plans a widening again if the volume needs one",
    ))
}

impl Step<'_> {
    pub(super) fn set_auto_stride(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        check_not_view(volume, "has no stores of its own")?;
        let (name, first) = (&volume.name, self.state.first_parent(id));
        if first != id {
            let first = self.state.volume_name(first);
            return Err(Refusal::new(
                RefusalCode::StillUsed,
                format!("volume {name} is a clone, and is placed on the stores of {first}"),
                format!("change {first} instead: its clones follow"),
            ));
        }
        if volume.open_access {
            return Err(Refusal::invalid(
                format!(
                    "volume {name} is open to standard NVMe hosts, which write to one store only"
                ),
                "copy its data to a volume without --open-access",
            ));
        }
        if !volume.stride_mode.is_auto() {
            self.set_stride_mode(id, StrideMode::Auto);
            self.emit(Change::VolumeChanged(id, VolumeEvent::AutoStride));
        }
        self.review_stride(id);
        Ok(Reply::Done)
    }

    /// Sets the mode of a volume and of its clones, which keep it when they are flattened.
    pub(super) fn set_stride_mode(&mut self, id: VolumeId, mode: StrideMode) {
        for member in family(self.state, id) {
            self.state
                .volumes
                .get_mut(&member)
                .expect("just listed")
                .stride_mode = mode;
        }
    }

    /// Asks the leader for a widening if the volume's family has outgrown its stores.
    pub(super) fn review_stride(&mut self, id: VolumeId) {
        let first = self.state.first_parent(id);
        if self.state.volumes[&first].stride_mode == StrideMode::Auto
            && wider_stride(self.state, first).is_some()
            && has_outgrown_its_stores(self.state, first)
        {
            let volume = self.state.volumes.get_mut(&first).expect("just read");
            volume.stride_mode = StrideMode::WideningDue;
        }
    }

    /// Returns whether a member of this volume's family may change its size from `old_blocks` to `new_blocks` although
    /// that exceeds the overcommit limit of a store, because a widening will end the excess.
    pub(super) fn widening_makes_room(
        &self,
        id: VolumeId,
        old_blocks: u64,
        new_blocks: u64,
    ) -> bool {
        let first = self.state.first_parent(id);
        self.state.volumes[&first].stride_mode.is_auto()
            && fits_when_widened(self.state, first, old_blocks, new_blocks)
    }

    pub(super) fn widen(&mut self, id: VolumeId, widening: Widening) -> Result<Reply, Refusal> {
        check_widening(self.state, id, &widening)?;
        let Widening {
            stride,
            strides_apart,
            destinations,
            goal,
        } = widening;
        let volume = &self.state.volumes[&id];
        let before = current_spread(self.state, volume);
        let after = spread(self.state, volume, stride, |shard| {
            let holders = if goal.is_empty() {
                &destinations
            } else {
                &goal
            }
            .iter();
            let holders = holders.filter(move |it| volume.map.holds(it.shard_group, shard));
            holders.map(|it| it.store)
        });
        self.report_widening(id, before, after);
        for member in family(self.state, id) {
            let volume = self.volume(member)?;
            volume.set_stride(stride);
            (volume.map.strides_apart, volume.stride_mode) = (strides_apart, StrideMode::Auto);
            self.update_views(member);
            self.wake_holders(member);
        }
        self.volume(id)?.destinations.extend(destinations);
        Ok(Reply::Done)
    }

    /// Reports that a new volume has a wider stride than the `usual` placement.
    pub(super) fn report_wide_creation(&mut self, id: VolumeId, usual: &Choice) {
        let volume = &self.state.volumes[&id];
        let Shape { stride, .. } = usual.shape;
        let before = spread(self.state, volume, stride, |shard| {
            let positions = usual.shape.positions_of(shard);
            positions.map(|position| usual.stores[usize::from(position)])
        });
        self.report_widening(id, before, current_spread(self.state, volume));
    }

    fn report_widening(&mut self, id: VolumeId, before: Spread, after: Spread) {
        let volume = &self.state.volumes[&id];
        let domain = self.state.domain_of(volume).unwrap_or(&Domain::Server);
        let effect = WideningEffect {
            before,
            after,
            replicas: volume.map.replicas(),
            domains: domains(self.state, &volume.pool, domain).len(),
        };
        self.emit(Change::VolumeChanged(id, VolumeEvent::Widened(effect)));
    }
}

#[cfg(test)]
mod test;
