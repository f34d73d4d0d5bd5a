//! Decides whether a host can attach volumes now. A hypervisor waits for that before it starts its guests.

use crate::copies::fewest_for_io;
use control_api::{HostView, Liveness, VolumeView};
use control_state::Phase;

/// Returns the first thing for which an attach of these volumes would wait.
pub fn awaited(host: &HostView, volumes: &[VolumeView]) -> Option<String> {
    if host.liveness != Liveness::Online {
        return Some(format!(
            "host {} does not report to metad; start its clientd",
            host.name
        ));
    }
    let name = &volumes.iter().find(|it| lacks_replicas(it))?.name;
    Some(format!(
        "volume {name} has too few in-sync replicas online; see `ubsctl volume explain {name}`"
    ))
}

/// Unlike the volume's health, this does not count a server that has not reported yet, because it may still be booting.
fn lacks_replicas(volume: &VolumeView) -> bool {
    let is_view = !volume.shows.is_empty();
    let needed = if is_view {
        1
    } else {
        volume.min_in_sync.max(1)
    };
    let online = fewest_for_io(volume, |slice| slice.liveness == Liveness::Online);
    volume.phase == Phase::Ready && !volume.is_deleted() && online < usize::from(needed)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_volume_waits_for_its_in_sync_replicas_but_not_for_the_others() {
        let mut volume = crate::fixtures::volume([true, true, false]);
        volume.min_in_sync = 2;
        volume.slices[2].liveness = Liveness::Offline;
        assert!(!lacks_replicas(&volume));
        volume.slices[2].liveness = Liveness::Online;
        volume.slices[1].liveness = Liveness::Unknown;
        assert!(lacks_replicas(&volume));
        volume.min_in_sync = 1;
        assert!(!lacks_replicas(&volume));
    }
}
