//! Decides the steps that delete a volume.

use super::{Code, Next};
use control_api::VolumeView;
use control_state::{Command, VolumeChange};

/// The label that records the StorageClass parameter `trash`, because `DeleteVolume` receives no parameters.
pub(super) const TRASH_LABEL: &str = "csi-trash";

/// Returns the next step to delete a volume. Its snapshots remain usable, as Kubernetes requires, and the volume is
/// removed together with the last of them.
pub fn delete(volume: Option<&VolumeView>) -> Next<Command, ()> {
    let Some(volume) = volume.filter(|v| !v.is_deleted()) else {
        return Next::Done(());
    };
    let hosts = [&volume.held_by, &volume.desired_on];
    if let Some(host) = hosts.into_iter().find(|host| !host.is_empty()) {
        let name = &volume.name;
        return Next::Refuse(
            Code::FailedPrecondition,
            format!(
                "volume {name} is attached on {host}; stop the applications that use it there, or run `ubsctl volume \
                 detach {name}`"
            ),
        );
    }
    let bypasses_trash = volume
        .labels
        .get(TRASH_LABEL)
        .is_some_and(|value| value == "false");
    Next::Do(Command::ChangeVolume {
        volume: volume.id,
        change: if bypasses_trash {
            VolumeChange::RetireWithoutTrash
        } else {
            VolumeChange::Retire
        },
    })
}
