//! Decides whether clientd is ready: it has recovered the volumes that were attached to the host when it started.
//!
//! Later attaches and failures do not make it unready. They are faults of one volume or of other daemons, and
//! Kubernetes replaces all unready pods of a DaemonSet at once during an update.

use control_api::{VolumeHealth, VolumeReport};
use control_state::DesiredAttachment;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};

/// Tracks the recovery of the attached volumes after a start.
#[derive(Clone, Debug, Default)]
pub struct Readiness {
    /// The volumes that are not recovered yet. `None` until metad has sent the desired state.
    pending: Option<BTreeMap<VolumeId, PendingVolume>>,
    is_stopping: bool,
}

#[derive(Clone, Debug)]
struct PendingVolume {
    name: String,
    /// Why the last attach failed, or empty.
    note: String,
}

impl Readiness {
    /// Handles a desired state. The first one determines the volumes to recover, and later ones can only remove some.
    pub fn on_desired(&mut self, desired: &[DesiredAttachment]) {
        let wanted = || desired.iter().filter(|d| d.wanted);
        let pending = self.pending.get_or_insert_with(|| {
            let attached = wanted().filter(|d| d.epoch.is_some() || d.is_standby());
            let entry = |d: &DesiredAttachment| {
                let (name, note) = (d.name.clone(), String::new());
                (d.volume, PendingVolume { name, note })
            };
            attached.map(entry).collect()
        });
        if !pending.is_empty() {
            let wanted: BTreeSet<VolumeId> = wanted().map(|d| d.volume).collect();
            pending.retain(|volume, _| wanted.contains(volume));
        }
    }

    /// Handles the current reports of the host's volumes.
    pub fn on_reports(&mut self, reports: &[VolumeReport]) {
        let Some(pending) = &mut self.pending else {
            return;
        };
        for report in reports {
            let serves = matches!(report.health, VolumeHealth::Online | VolumeHealth::Degraded);
            if serves && !report.device.is_empty() {
                pending.remove(&report.volume);
            } else if let Some(volume) = pending.get_mut(&report.volume) {
                volume.note.clone_from(&report.note);
            }
        }
    }

    pub const fn on_stop(&mut self) {
        self.is_stopping = true;
    }

    /// Returns why clientd is ready, or why it is not.
    pub fn evaluate(&self) -> Result<String, String> {
        if self.is_stopping {
            return Err("clientd is stopping".into());
        }
        let Some(pending) = &self.pending else {
            return Err("waiting for metad to register this host and list its volumes".into());
        };
        let Some(PendingVolume { name, note }) = pending.values().next() else {
            return Ok("the local socket is open, and no device is left to recover".into());
        };
        let count = pending.len();
        let separator = if note.is_empty() { "" } else { ": " };
        Err(format!(
            "the device of volume {name} is not recovered yet ({count} in total){separator}{note}"
        ))
    }
}
