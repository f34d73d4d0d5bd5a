//! Flatten: makes a clone independent of its parent (ADR 0048).
//!
//! Each store copies the inherited blocks and removes its own slice's link to the parent. metad only requests that, and
//! keeps the parent's snapshot until every in-sync slice is independent.
//!
//! ```text
//! Flatten:         the stores begin to copy
//! SliceFlattened:  after the last in-sync slice, the volume is no longer a clone, and the snapshot is released
//! ```

use super::Step;
use super::checks::not_verified;
use crate::command::{Change, Reply, VolumeEvent};
use crate::model::Phase;
use crate::query::not_ready;
use crate::refusal::{Refusal, RefusalCode};
use shardmap::units::{Nsid, VolumeId};

impl Step<'_> {
    pub(super) fn flatten(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        self.volume(id)?;
        let volume = &self.state.volumes[&id];
        let name = &volume.name;
        if volume.origin.is_some() {
            return Err(Refusal::invalid(
                format!("{name} is a view of a snapshot, and has no data of its own"),
                "clone the snapshot (`ubsctl snapshot clone`), and flatten the clone",
            ));
        }
        if volume.phase == Phase::Deleting {
            return Err(not_ready(volume));
        }
        if volume.clone_of.is_none() || volume.flatten.is_some() {
            return Ok(Reply::Done);
        }
        if volume.phase == Phase::Creating {
            return Err(not_ready(volume));
        }
        // A retired clone can be flattened, because its snapshots still have clones or may get them.
        if volume.trash.is_some() && !volume.retired {
            return Err(Refusal::new(
                RefusalCode::NotReady,
                format!("volume {name} was deleted"),
                format!("restore it first: `ubsctl volume restore {name}`"),
            ));
        }
        if !volume.verified {
            return Err(not_verified(self.state, volume));
        }
        self.begin_flatten(id);
        Ok(Reply::Done)
    }

    fn begin_flatten(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.flatten = Some([].into());
        self.emit(Change::VolumeChanged(id, VolumeEvent::Flattening));
        self.wake_stores(id);
    }

    /// Records that a slice has no parent. If no flatten is in progress, metad was restored from before one, which is
    /// then resumed.
    pub(super) fn slice_flattened(
        &mut self,
        id: VolumeId,
        nsid: Nsid,
        lost_bytes: u64,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let is_clone = volume.clone_of.is_some() && volume.phase != Phase::Deleting;
        if !is_clone || !volume.slices.contains(&nsid) {
            return Ok(Reply::Done); // a late report
        }
        if volume.flatten.is_none() {
            self.begin_flatten(id);
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let done = volume.flatten.as_mut().expect("it has begun");
        done.retain(|nsid| volume.slices.contains(nsid));
        done.insert(nsid);
        let losses = &mut volume.flatten_losses;
        losses.insert(nsid, lost_bytes);
        losses.retain(|nsid, bytes| *bytes > 0 && done.contains(nsid));
        self.touch(id);
        Ok(Reply::Done)
    }

    /// Ends a flatten once every in-sync slice is independent. Any other slice is flattened when its store returns, and
    /// that store keeps the parent until then.
    pub(super) fn finish_flatten(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get(&id);
        let Some(volume) = volume.filter(|v| v.phase != Phase::Deleting) else {
            return;
        };
        let is_complete = volume.flatten.as_ref().is_some_and(|done| {
            !done.is_empty() && volume.slices_to_flatten().all(|nsid| done.contains(&nsid))
        });
        if !is_complete {
            return;
        }
        let lost_bytes = volume.bytes_lost_in_flatten();
        if lost_bytes > 0 {
            let event = VolumeEvent::LostInFlatten(lost_bytes);
            self.emit(Change::VolumeChanged(id, event));
        }
        self.remove_parent(id, VolumeEvent::Flattened);
    }

    /// Turns a clone into an ordinary volume, and releases its parent's snapshot. `event` gets the snapshot's name.
    pub(super) fn remove_parent(&mut self, id: VolumeId, event: fn(String) -> VolumeEvent) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let origin = volume.clone_of.take().expect("it is a clone");
        volume.flatten = None;
        volume.flatten_losses.clear();
        let snapshot = self.state.snapshot_name(origin);
        self.emit(Change::VolumeChanged(id, event(snapshot)));
        self.wake_stores(id);
        self.release_parent(Some(origin));
        self.touch(origin.volume); // its move or its deletion may have waited for this clone
    }
}

#[cfg(test)]
mod test;
