//! Keeps a volume out of use if its stores show a restored metad that a rollback, import or restore did not finish
//! (ADR 0059). This exists from cluster level 14 on.

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::model::Volume;
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use super::checks::not_verified;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Generation, VolumeId};

impl Step<'_> {
    /// Records what the verification has found, and withdraws the attach request of an unfinished volume.
    pub(super) fn adopt_unfinished(&mut self, id: VolumeId, found: Unfinished) {
        let volume = self.state.volumes.get_mut(&id).expect("just verified");
        volume.unfinished = found;
        let Some(operation) = found.operation() else {
            return;
        };
        volume.published = None;
        if let Some(host) = volume.desired.take() {
            self.emit(Change::DesiredAttachment(id, None));
            self.wake_host(host);
        }
        self.emit(Change::VolumeChanged(
            id,
            VolumeEvent::Unfinished(operation),
        ));
    }

    pub(super) fn accept_unfinished(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.awaits_verification() {
            return Err(not_verified(self.state, &self.state.volumes[&id]));
        }
        if let Some(operation) = std::mem::take(&mut volume.unfinished).operation() {
            let event = VolumeEvent::UnfinishedAccepted(operation);
            self.emit(Change::VolumeChanged(id, event));
        }
        Ok(Reply::Done)
    }
}

/// Refuses the use of a snapshot or head that may have partial contents.
pub(super) fn check_finished(volume: &Volume, generation: Generation) -> Result<(), Refusal> {
    let (name, unfinished) = (&volume.name, volume.unfinished);
    let Some(operation) = unfinished
        .operation()
        .filter(|_| unfinished.affects(generation))
    else {
        return Ok(());
    };
    let snapshot_name = |generation| Some(volume.snapshots.get(&generation)?.name.as_str());
    let subject = match snapshot_name(generation) {
        Some(snapshot) => format!("snapshot {name}@{snapshot}"),
        None => format!("volume {name}"),
    };
    Err(Refusal::new(
        RefusalCode::NotReady,
        format!(
            "{subject} may have partial contents, because the {operation} of {name} did not finish"
        ),
        unfinished_remedy(name, unfinished, snapshot_name),
    ))
}

/// Returns what the operator can do about an unfinished volume. `snapshot_name` returns `None` for a deleted snapshot.
pub fn unfinished_remedy<'a>(
    volume: &str,
    unfinished: Unfinished,
    snapshot_name: impl Fn(Generation) -> Option<&'a str>,
) -> String {
    let mut remedies = Vec::new();
    if let Unfinished::Rollback { to, before } = unfinished {
        for (verb, generation) in [("finish", to), ("undo", before)] {
            remedies.extend(snapshot_name(generation).map(|snapshot| {
                format!(
                    "to {verb} the rollback, run `ubsctl snapshot rollback {volume}@{snapshot}`"
                )
            }));
        }
    } else if unfinished == Unfinished::Resilver {
        remedies.push("restore the volume from a backup".to_owned());
    } else if let Some(operation) = unfinished.operation() {
        remedies.push(format!(
            "run `ubsctl volume delete {volume}` and repeat the {operation}"
        ));
    }
    remedies.push(format!(
        "to use the partial contents, run `ubsctl volume accept-unfinished {volume} --yes`"
    ));
    remedies.join("; ")
}

#[cfg(test)]
mod test;
