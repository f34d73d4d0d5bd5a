//! Rollback: returns a detached volume to the contents of one of its snapshots (ADR 0015).
//!
//! The current contents are first preserved as a snapshot. A storaged then writes the blocks that differ, like any
//! other client. No host can attach the volume until that is done.
//!
//! ```text
//! RollBack:          Ready ──► RollingBack { to, before }, and `before` is pending
//! RollBack again:    a new `to`, and a new `before` that preserves the partly rolled back contents
//! CompleteRollback:  RollingBack ──► Ready
//! BeginLineage:      RollingBack ──► Ready; it is unknown whether the rollback completed
//! ```

use super::super::command::{Change, Reply, RollbackEvent};
use super::super::model::{HostId, Origin, Phase, Rollback, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use super::snapshot::may_add_snapshot;
use super::view::complete_snapshot;
use crate::query::not_ready;
use crate::wording::text;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, VolumeId};

impl Step<'_> {
    pub(super) fn roll_back(
        &mut self,
        id: VolumeId,
        to: Generation,
        keep_as: &str,
    ) -> Result<Reply, Refusal> {
        self.check_snapshot(keep_as, 1)?;
        let volume = self.volume(id)?;
        if !matches!(volume.phase, Phase::Ready | Phase::RollingBack) {
            return Err(not_ready(volume));
        }
        may_add_snapshot(self.state, &self.state.volumes[&id], keep_as)?;
        let origin = Origin {
            volume: id,
            generation: to,
        };
        let volume = complete_snapshot(self.state, origin)?;
        self.check_no_pair(id, RefusalCode::StillAttached, "detach")?;
        let holder = volume.attachment.map(|a| (a.host, "is attached"));
        let waits = volume.phase == Phase::RollingBack; // a requested attach waits
        let user = volume.desired.filter(|_| !waits);
        if let Some(of) = holder.or(user.map(|host| (host, "is to be attached"))) {
            return Err(self.still_used(id, of));
        }
        let before = self.begin_snapshot(id, keep_as);
        let volume = self.volume(id)?;
        volume.phase = Phase::RollingBack;
        volume.unfinished = Unfinished::Nothing; // the phase keeps hosts away from now on
        volume.rollback = Some(Rollback { to, before });
        self.rewind_guesses(id, Some(to));
        self.emit_rollback(id, to, RollbackEvent::Begun);
        Ok(Reply::Done)
    }

    fn still_used(&self, id: VolumeId, (host, how): (HostId, &str)) -> Refusal {
        let name = &self.state.volumes[&id].name;
        let host = self.state.host_name(host);
        Refusal::new(
            RefusalCode::StillAttached,
            text!(
                "volume {name} {how} on {host}, and a rollback would change its contents while it is in use",
                name,
                how,
                host
            ),
            format!("detach it first (`ubsctl volume detach {name}`)"),
        )
    }

    pub(super) fn complete_rollback(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        done: Rollback,
        lost_bytes: u64,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if !volume.is_held_under(epoch) {
            let epoch = volume.epoch;
            return Ok(Reply::Fenced { epoch });
        }
        // Otherwise another rollback was requested meanwhile, or this is a retry after a lost answer.
        if volume.rollback == Some(done) {
            let snapshot = &volume.snapshots[&done.to];
            (volume.content, volume.sector_size) = (snapshot.content, snapshot.sector_size);
            if lost_bytes > 0 {
                self.emit_rollback(id, done.to, RollbackEvent::BlocksLost(lost_bytes));
            }
            self.end_rollback(id, RollbackEvent::Completed);
        }
        Ok(Reply::Done)
    }

    /// Aborts a rollback after a restore of metad. If it had completed, repeating it would undo the writes since then.
    /// If it had not, the volume is partly rolled back, so the attach request is withdrawn until the operator has
    /// checked.
    pub(super) fn abort_rollback(&mut self, id: VolumeId) {
        if self.state.volumes[&id].rollback.is_none() {
            return;
        }
        self.end_rollback(id, RollbackEvent::Aborted);
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        if volume.desired.take().is_some() {
            self.emit(Change::DesiredAttachment(id, None));
        }
    }

    fn end_rollback(&mut self, id: VolumeId, stage: RollbackEvent) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let Some(rollback) = volume.rollback.take() else {
            return;
        };
        volume.phase = Phase::Ready;
        self.touch(id);
        self.wake_holders(id);
        self.emit_rollback(id, rollback.to, stage);
    }

    fn emit_rollback(&mut self, id: VolumeId, to: Generation, stage: RollbackEvent) {
        let snapshot = &self.state.volumes[&id].snapshots[&to];
        let name = snapshot.name.clone();
        self.emit(Change::Rollback(id, name, stage));
    }
}

/// Refuses to delete a snapshot that a rollback reads.
pub(super) fn check_not_in_rollback(
    volume: &Volume,
    generation: Generation,
) -> Result<(), Refusal> {
    let reads = |r: Rollback| generation == r.to || generation == r.before;
    if !volume.rollback.is_some_and(reads) {
        return Ok(());
    }
    let of = &volume.name;
    let snapshot = &volume.snapshots[&generation].name;
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!("volume {of} is being rolled back, which reads its snapshot {snapshot}"),
        text!(
            "wait until the rollback completes; `ubsctl volume explain {name}` shows its progress",
            name = of
        ),
    ))
}

#[cfg(test)]
mod test;
