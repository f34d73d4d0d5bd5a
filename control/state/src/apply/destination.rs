//! Records the store to which a volume and its clones move (rule V8). Available from cluster level 15.

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::model::{Destination, Volume};
use super::super::refusal::Refusal;
use super::Step;
use crate::query::movable;
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, VolumeId};

impl Volume {
    /// Removes a shard group from the stored plan if it has only one store left, or has got its first.
    pub(super) fn forget_reached_destination(&mut self, shard_group: ShardGroup) {
        if self.map.stores_of_group(shard_group).count() < 2 {
            self.destinations.retain(|it| it.shard_group != shard_group);
        }
    }
}

impl Step<'_> {
    pub(super) fn set_destination(
        &mut self,
        id: VolumeId,
        destination: Destination,
    ) -> Result<Reply, Refusal> {
        let Destination { shard_group, store } = destination;
        let volume = movable(self.state, id)?;
        let replicas: Vec<ReplicaId> = volume.map.stores_of_group(shard_group).collect();
        let Some(from) = replicas.first().copied() else {
            return Err(Refusal::invalid(
                format!("volume {} has no replica of that shard group", volume.name),
                "name a shard group that is moving",
            ));
        };
        if volume.staying_on(shard_group, store).is_none() {
            self.check_target(id, shard_group, &replicas, store)?;
            let slot = self.slot_for(id, shard_group, store)?;
            let to = self.assign_slot(id, slot, shard_group, store);
            self.emit(Change::VolumeChanged(id, VolumeEvent::Moving(from, to)));
            self.wake_holders(id);
            self.retry_offline_resilver(id);
        }
        self.record_destination(id, destination);
        Ok(Reply::Done)
    }

    /// Stores the destination of a shard group, if the volume is the first of its family and has several stores there.
    pub(super) fn record_destination(&mut self, id: VolumeId, destination: Destination) {
        let shard_group = destination.shard_group;
        if self.state.level() < Level(15) || self.state.volumes[&id].clone_of.is_some() {
            return;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume
            .destinations
            .retain(|it| it.shard_group != shard_group);
        volume.destinations.push(destination);
        volume.forget_reached_destination(shard_group);
        self.touch(id); // a divergent replica on the destination can now be recreated
    }
}
