//! Describes a host's volumes to the other programs on that host, such as the CSI driver.

use crate::core::Host;
use control_api::host::HeldVolume;
use control_api::{VolumeHealth, VolumeReport};
use control_state::DesiredAttachment;
use std::collections::BTreeMap;

/// Returns the volumes that are attached, being attached or detached, or still awaited. `reports` are the host's.
pub fn held_volumes(
    host: &Host,
    desired: &[DesiredAttachment],
    reports: &[VolumeReport],
) -> Vec<HeldVolume> {
    let desired: BTreeMap<_, _> = desired.iter().map(|d| (d.volume, d)).collect();
    let mut reports: BTreeMap<_, _> = reports.iter().map(|r| (r.volume, r.clone())).collect();
    for (volume, desired) in &desired {
        reports.entry(*volume).or_insert_with(|| VolumeReport {
            volume: *volume,
            health: VolumeHealth::Attaching,
            device: String::new(),
            note: String::new(),
            full_stores: [].into(),
            rates: None,
            standby: desired.is_standby(),
            clients: Vec::new(),
        });
    }
    let held = reports.into_iter().map(|(volume, mut report)| {
        report.rates = None; // they would wake every watcher in each report interval
        HeldVolume {
            epoch: host.attached(volume).unwrap_or_default(),
            wanted: host.stays_attached(volume),
            content: desired.get(&volume).map(|d| d.content).unwrap_or_default(),
            report,
        }
    });
    held.collect()
}
