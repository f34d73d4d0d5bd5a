//! Deletes volumes whose retention in the trash has expired. A volume that is retained for its snapshots is deleted with
//! the last of them instead.

use crate::LeaderView;
use control_state::{Command, Phase};

/// The most volumes that one round deletes.
const DELETED_PER_ROUND: usize = 64;

impl LeaderView<'_> {
    pub(crate) fn expire_trash(&self, unix_ms: u64) -> Vec<Command> {
        let volumes = self.state.volumes.iter();
        let due = volumes.filter(|(_, v)| v.trash.is_some_and(|t| t.until_unix_ms <= unix_ms));
        let due = due.filter(|(_, v)| !v.retired && v.phase != Phase::Deleting);
        // A volume stays in the trash until its clones have left it.
        let due = due.filter(|(id, _)| {
            let mut clones = self.state.clones_of(**id, None);
            clones.all(|clone| clone.phase == Phase::Deleting)
        });
        let deletions = due.map(|(id, _)| Command::DeleteVolume {
            volume: *id,
            with_snapshots: true,
        });
        deletions.take(DELETED_PER_ROUND).collect()
    }
}
