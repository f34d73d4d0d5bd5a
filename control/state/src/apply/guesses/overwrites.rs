//! Removes the guessed blocks that no generation has any more from a volume's list (rule Q7 in
//! `docs/internals/replication-integrity.md`). The host reports its overwrites, and metad waits for the snapshots.

use crate::apply::Step;
use crate::command::{Change, Reply, Subject};
use crate::guesses::{Guesses, HeadGuesses};
use crate::refusal::Refusal;
use shardmap::units::{Epoch, Generation, VolumeId};

impl Step<'_> {
    fn tracks_overwrites(&self) -> bool {
        self.state.level() >= Guesses::OVERWRITES_SINCE
    }

    fn guesses_mut(&mut self, id: VolumeId) -> &mut Guesses {
        &mut self
            .state
            .volumes
            .get_mut(&id)
            .expect("checked before")
            .guesses
    }

    /// Sends the host the list again, and ignores its reports about the previous one.
    pub(super) fn renew_head_guesses(&mut self, id: VolumeId) {
        if self.tracks_overwrites() {
            self.guesses_mut(id).head_version = self.desired_index();
            self.wake_holders(id);
        }
    }

    /// Wakes the hosts whose volumes have guesses from before the upgrade.
    pub(in crate::apply) fn send_guesses_to_hosts(&mut self) {
        let listed = self
            .state
            .volumes
            .iter()
            .filter(|(_, it)| !it.guesses.ranges.is_empty());
        for id in Vec::from_iter(listed.map(|(id, _)| *id)) {
            self.wake_holders(id);
        }
    }

    /// Handles a store's report. Even one that adds no range may concern a new version of a block.
    pub(super) fn note_guessed_generation(
        &mut self,
        id: VolumeId,
        oldest: Generation,
        is_first: bool,
    ) {
        if !self.tracks_overwrites() {
            return;
        }
        let volume = &self.state.volumes[&id];
        let mut snapshots = volume
            .snapshots
            .range(oldest..)
            .chain(volume.retained.range(oldest..));
        let has_clone =
            snapshots.any(|(it, _)| self.state.clones_of(id, Some(*it)).next().is_some());
        let guesses = self.guesses_mut(id);
        guesses.is_in_older_clone |= has_clone;
        if is_first || oldest < guesses.oldest {
            guesses.oldest = oldest;
        }
        self.renew_head_guesses(id);
    }

    pub(in crate::apply) fn record_overwrites(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        remaining: HeadGuesses,
    ) -> Result<Reply, Refusal> {
        let (count, max) = (remaining.ranges.len(), Guesses::RANGES_MAX);
        if count > max {
            return Err(Refusal::invalid(
                format!("the report of the remaining guesses of volume {id} has {count} ranges"),
                format!("report at most {max} ranges"),
            ));
        }
        let volume = self.volume(id)?;
        if !volume.is_held_under(epoch) {
            let epoch = volume.epoch;
            return Ok(Reply::Fenced { epoch });
        }
        if remaining.version == volume.guesses.head_version && volume.verified {
            volume.guesses.restrict_head(volume.head, remaining.ranges);
            self.wake_holders(id);
            self.drop_overwritten_guesses(id);
        }
        Ok(Reply::Done)
    }

    /// Handles a head that returns to the contents of a snapshot, or to unknown earlier contents.
    pub(in crate::apply) fn rewind_guesses(&mut self, id: VolumeId, to: Option<Generation>) {
        let volume = &self.state.volumes[&id];
        if volume.guesses.ranges.is_empty() {
            return;
        }
        let head = volume.head;
        let guesses = self.guesses_mut(id);
        guesses
            .remainder
            .take_if(|it| to.is_none_or(|to| to < it.since));
        if to.is_some_and(|to| to < guesses.oldest) {
            // The snapshot with the previous contents keeps the list until the rollback has ended.
            guesses.restrict_head(head, Vec::new());
        }
        self.renew_head_guesses(id);
    }

    /// Shortens the list, unless a snapshot may have the overwritten blocks. A clone keeps its snapshot retained.
    pub(in crate::apply) fn drop_overwritten_guesses(&mut self, id: VolumeId) {
        let Some(volume) = self.state.volumes.get(&id) else {
            return;
        };
        let Some(remainder) = &volume.guesses.remainder else {
            return;
        };
        let mut snapshots = volume.snapshots.keys().chain(volume.retained.keys());
        let is_in_snapshot =
            snapshots.any(|it| (volume.guesses.oldest..remainder.since).contains(it));
        if is_in_snapshot || volume.guesses.is_in_older_clone || !volume.verified {
            return;
        }
        if remainder.ranges.is_empty() {
            let text = format!(
                "all guessed blocks of volume {} have been overwritten",
                volume.name
            );
            self.emit(Change::Noted(Subject::Volume(id), text));
            self.empty_guesses(id);
        } else {
            let guesses = self.guesses_mut(id);
            guesses.ranges = guesses.remainder.take().expect("just read").ranges;
        }
    }
}

#[cfg(test)]
mod test;
