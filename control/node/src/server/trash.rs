//! Volumes whose time in the trash is up are removed for good. One that is kept for its snapshots goes with the last.

use super::node::Node;
use control_api::wall_clock::unix_ms;
use control_state::Command;
use shardmap::units::VolumeId;
use std::rc::Rc;

/// Most volumes that are removed in one look.
const REMOVED_PER_LOOK: usize = 64;

pub(super) async fn empty(node: &Rc<Node>) {
    let now = unix_ms();
    let due: Vec<VolumeId> = node.scene(|scene| {
        let volumes = scene.state.volumes.iter();
        let due = volumes.filter(|(_, v)| v.trash.is_some_and(|t| t.until_unix_ms <= now));
        let due = due.filter(|(_, v)| !v.retired && v.phase != control_state::Phase::Deleting);
        // A volume stays in the trash until its clones have left it.
        let due = due.filter(|(id, _)| {
            scene
                .state
                .clones_of(**id, None)
                .all(|clone| clone.phase == control_state::Phase::Deleting)
        });
        due.map(|(id, _)| *id).take(REMOVED_PER_LOOK).collect()
    });
    for volume in due {
        let delete = Command::DeleteVolume {
            volume,
            with_snapshots: true,
        };
        if !node.propose(delete).await {
            return; // no majority: looked for again
        }
    }
}
