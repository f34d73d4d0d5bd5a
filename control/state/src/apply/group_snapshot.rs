//! Group snapshots: snapshots of several volumes that are crash-consistent with each other (ADR 0012).
//!
//! ```text
//! Waiting ──HoldSnapshot from the holder──► Held ──all are held──► Cut
//! Cut ──CompleteSnapshot, writes held throughout──► Whole ──all are whole──► complete, in one commit
//! aborted: if a snapshot ends in any other way, or its volume loses its holder, before it is Whole
//! ```
//!
//! A detached volume that no previous host can still be writing to starts as `Held`, without a holder. All snapshots
//! stay pending until the last one is `Complete`. If the group is aborted, the holders still complete their snapshots,
//! which are then deleted.

use super::super::command::{Change, Reply, SnapshotEvent, Subject};
use super::super::limits;
use super::super::model::{Content, GroupPart, GroupStep, Snapshot};
use super::super::refusal::Refusal;
use super::Step;
use crate::wording::text;
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, VolumeId};
use std::collections::BTreeMap;

impl Step<'_> {
    /// Combines the pending snapshots of these volumes into a group.
    pub(super) fn begin_group(&mut self, members: BTreeMap<VolumeId, Generation>) {
        self.state.last_ids.group += 1;
        let group = self.state.last_ids.group;
        let counts_storageds = self.state.level() < Level(12);
        for (id, generation) in &members {
            let volume = self.state.volumes.get_mut(id).expect("just begun");
            // A storaged does not count as a writer: it writes no new data, and may be about to detach.
            let is_used = volume.attachment.is_some() || volume.unfenced || counts_storageds;
            let holder = volume.holder_epoch().filter(|_| is_used);
            let idle = holder.is_none() && !volume.unfenced;
            let step = if idle {
                GroupStep::Held
            } else {
                GroupStep::Waiting
            };
            let snapshot = volume.snapshots.get_mut(generation);
            snapshot.expect("just begun").part = Some(GroupPart {
                group,
                holder,
                step,
            });
        }
        self.state.groups.insert(group, members);
        self.cut_if_held(group);
    }

    fn cut_if_held(&mut self, group: u64) {
        if self.all_are(group, GroupStep::Held) {
            self.set_step(group, GroupStep::Cut);
        }
    }

    /// Records that the holder of a volume is holding its writes.
    pub(super) fn hold_snapshot(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        generation: Generation,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if !volume.is_held_under(epoch) {
            let epoch = volume.epoch;
            return Ok(Reply::Fenced { epoch });
        }
        let snapshot = volume.snapshots.get_mut(&generation);
        let part = snapshot.and_then(|s| s.part.as_mut());
        // Otherwise the group was aborted meanwhile, or this is a retry after a lost answer.
        if let Some(part) = part.filter(|p| p.step == GroupStep::Waiting) {
            part.step = GroupStep::Held;
            let group = part.group;
            self.cut_if_held(group);
        }
        Ok(Reply::Done)
    }

    /// Records that a holder has completed its part of a group. Aborts the group if the part's writes were not held
    /// until the cut.
    pub(super) fn complete_part(
        &mut self,
        id: VolumeId,
        generation: Generation,
        epoch: Epoch,
        held: bool,
    ) {
        let part = self.snapshot_mut(id, generation).part.as_mut();
        let part = part.expect("of a group");
        if part.step == GroupStep::Complete {
            return;
        }
        let group = part.group;
        // The volume had no holder until the cut, so no write can have been released early.
        let idle = part.holder.is_none();
        if part.step != GroupStep::Cut || !idle && (!held || part.holder != Some(epoch)) {
            self.note_timeout(id, group);
            self.abort_group(group);
            return self.drop_snapshot(id, generation);
        }
        part.step = GroupStep::Complete;
        if !self.all_are(group, GroupStep::Complete) {
            return;
        }
        let members = self.state.groups.remove(&group).unwrap_or_default();
        for (id, generation) in members {
            self.snapshot_mut(id, generation).part = None;
            self.set_complete(id, generation);
        }
    }

    fn note_timeout(&mut self, id: VolumeId, group: u64) {
        let late: Vec<_> = self
            .state
            .behind_in_group(group, GroupStep::Waiting)
            .collect();
        let mut text = if late.is_empty() {
            text!("timed out before it learned that its group snapshot was cut").into()
        } else {
            text!(
                "timed out holding its writes for a group snapshot, waiting for {late}",
                late = format!("{late:?}")
            )
        };
        text.truncate(text.floor_char_boundary(limits::NOTE_BYTES_MAX));
        let named = format!("volume {} {text}", self.state.volume_name(id));
        self.emit(Change::Noted(Subject::Volume(id), named));
    }

    /// Deletes a snapshot that is aborted or no longer exists on the stores, so that its generation is dropped.
    pub(super) fn drop_snapshot(&mut self, id: VolumeId, generation: Generation) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let dropped = volume.snapshots.remove(&generation).expect("just read");
        self.touch(id);
        self.emit(Change::Snapshot(id, dropped.name, SnapshotEvent::Deleted));
        self.on_generations_changed(id);
    }

    /// Aborts a group snapshot. None of its parts will become usable.
    pub(super) fn abort_group(&mut self, group: u64) {
        let members = self.state.groups.remove(&group).unwrap_or_default();
        for (id, generation) in members {
            let snapshot = self.snapshot_mut(id, generation);
            let part = snapshot.part.take();
            snapshot.aborted = true;
            let name = snapshot.name.clone();
            self.emit(Change::Snapshot(id, name, SnapshotEvent::Aborted));
            if part.is_some_and(|p| p.step == GroupStep::Complete) {
                self.drop_snapshot(id, generation);
            } else {
                self.on_generations_changed(id);
            }
        }
    }

    /// Updates a pending group snapshot when the volume gets a new holder with this epoch.
    pub(super) fn on_new_holder(&mut self, id: VolumeId, epoch: Epoch) {
        match self.unfinished_part(id) {
            Some(part) if part.holder.is_some() => self.on_holder_lost(id),
            Some(part) if part.step < GroupStep::Cut => {
                (part.holder, part.step) = (Some(epoch), GroupStep::Waiting);
            }
            Some(_) | None => {}
        }
    }

    /// Aborts a pending group snapshot when the volume loses its holder. The next holder cannot know whether writes
    /// were held.
    pub(super) fn on_holder_lost(&mut self, id: VolumeId) {
        let part = self.unfinished_part(id).filter(|p| p.holder.is_some());
        if let Some(group) = part.map(|p| p.group) {
            self.abort_group(group);
        }
    }

    fn unfinished_part(&mut self, id: VolumeId) -> Option<&mut GroupPart> {
        let volume = self.state.volumes.get_mut(&id)?;
        let newest = volume.snapshots.last_entry()?.into_mut();
        let part = newest.part.as_mut();
        part.filter(|p| p.step != GroupStep::Complete)
    }

    /// Returns whether every part of the group is at this step.
    fn all_are(&self, group: u64, step: GroupStep) -> bool {
        let members = &self.state.groups[&group];
        members.iter().all(|(id, generation)| {
            let snapshot = &self.state.volumes[id].snapshots[generation];
            snapshot.part.is_some_and(|p| p.step == step)
        })
    }

    fn set_step(&mut self, group: u64, step: GroupStep) {
        for (id, generation) in self.state.groups[&group].clone() {
            let part = self.snapshot_mut(id, generation).part.as_mut();
            part.expect("of a group").step = step;
            self.on_generations_changed(id);
        }
    }

    fn snapshot_mut(&mut self, id: VolumeId, generation: Generation) -> &mut Snapshot {
        let volume = self.state.volumes.get_mut(&id).expect("of a group");
        let snapshot = volume.snapshots.get_mut(&generation);
        snapshot.expect("of a group")
    }

    /// Marks a snapshot as complete, and therefore immutable.
    pub(super) fn set_complete(&mut self, id: VolumeId, generation: Generation) {
        let content = self.state.volumes[&id].content;
        let snapshot = self.snapshot_mut(id, generation);
        if snapshot.content != content {
            // The content changed between the request and the cut, so it is unknown which one the snapshot has.
            snapshot.content = Content::Unknown;
        }
        snapshot.state = SnapshotState::Complete;
        let name = snapshot.name.clone();
        self.touch(id);
        self.emit(Change::Snapshot(id, name, SnapshotEvent::Completed));
        self.on_generations_changed(id);
    }
}

#[cfg(test)]
mod test;
