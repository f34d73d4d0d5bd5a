//! Refuses a snapshot of a volume with a guaranteed reservation, if a store could not keep the space to overwrite the
//! volume once more.

use crate::LeaderView;
use crate::reservations::bytes_of;
use control_state::query::reservations::{ByStore, Share, by_store};
use control_state::{Command, Refusal, RefusalCode, Reservation, Volume, VolumeChange};
use shardmap::units::{Moment, StoreId, VolumeId, format_bytes};

/// A store has reported the effect of a snapshot after this long.
const REPORTED_AFTER_MS: u64 = 15_000;
/// No volume writes more than this between two reports of a store.
const UNREPORTED_BYTES_MAX: u64 = 32 << 30;

/// The space that recent snapshots have claimed, and that the reports may not show yet.
#[derive(Debug, Default)]
pub(crate) struct RecentSnapshots(Vec<(Moment, StoreId, u64)>);

/// Returns the volumes of which a command takes a snapshot.
fn snapshotted_by(command: &Command) -> Vec<VolumeId> {
    if let Command::CreateSnapshot { volumes, .. } = command {
        volumes.iter().copied().collect()
    } else if let Command::RollBack { volume, .. }
    | Command::ChangeVolume {
        volume,
        change: VolumeChange::OwnedSnapshot { .. },
    } = command
    {
        vec![*volume]
    } else {
        Vec::new()
    }
}

impl RecentSnapshots {
    /// Checks that the stores can cover the snapshots that a command takes, and counts them for a while.
    pub(crate) fn admit(&mut self, view: LeaderView<'_>, command: &Command) -> Result<(), Refusal> {
        let volumes = snapshotted_by(command)
            .into_iter()
            .filter_map(|id| view.state.volumes.get(&id));
        let guaranteed: Vec<&Volume> = volumes
            .filter(|it| it.reservation == Reservation::Guaranteed)
            .collect();
        if guaranteed.is_empty() {
            return Ok(());
        }
        self.0
            .retain(|(at, ..)| view.now < at.plus_ms(REPORTED_AFTER_MS));
        let recent = self.0.iter().map(|(_, store, bytes)| (*store, *bytes));
        let mut taken = by_store(view.taken_bytes().into_iter().chain(recent));
        let mut claims = Vec::new();
        for volume in guaranteed {
            for share in volume.shares() {
                let bytes = view.head_bytes_max(share);
                check_covered(view, volume, share.store, bytes, &taken)?;
                *taken.entry(share.store).or_default() += bytes;
                claims.push((view.now, share.store, bytes));
            }
        }
        self.0.extend(claims);
        Ok(())
    }
}

fn check_covered(
    view: LeaderView<'_>,
    volume: &Volume,
    store: StoreId,
    bytes: u64,
    taken: &ByStore,
) -> Result<(), Refusal> {
    let free_bytes = view.state.reservable_bytes(store, taken);
    if bytes <= free_bytes {
        return Ok(());
    }
    let name = &volume.name;
    Err(Refusal::new(
        RefusalCode::NoRoom,
        format!(
            "volume {name} has a guaranteed reservation, so a snapshot needs up to {} on {}, which has only {} that is \
             neither used nor reserved",
            format_bytes(bytes),
            view.state.store_name(store),
            format_bytes(free_bytes)
        ),
        format!(
            "delete snapshots or volumes there, enlarge its device and run `ubsctl store grow {store}`, or give up the \
             guarantee with `ubsctl volume set {name} --reserve full`"
        ),
    ))
}

impl LeaderView<'_> {
    /// Returns an upper bound on what a slice has written since its last snapshot, which the next one takes over. The
    /// store reports only how much of all its reservations is used.
    fn head_bytes_max(&self, share: Share) -> u64 {
        let report = self.report_of(share.store);
        let report = report.filter(|it| bytes_of(&it.reservations, share.nsid) == share.bytes);
        let used = report.map(|it| {
            let reserved: u64 = it.reservations.iter().map(|slice| slice.bytes).sum();
            reserved.saturating_sub(it.reserved_free_bytes)
        });
        used.map_or(share.bytes, |used| {
            share.bytes.min(used + UNREPORTED_BYTES_MAX)
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_api::{HeldSlice, StoreReport};
    use control_state::fixtures::{TestCluster, VOL, requests, volume};
    use control_state::{NewVolume, SliceKey};

    /// Returns a cluster with a filled volume of 10 GiB, whose stores of 64 GiB have this much in use.
    fn filled(reservation: Reservation, used_gib: u64) -> (TestCluster, HealthReports) {
        let (mut it, mut health) = (TestCluster::with_servers(3), HealthReports::new(10, 30));
        it.run(Command::CreateVolume(NewVolume {
            size_bytes: 10 << 30,
            reservation,
            ..volume("v")
        }));
        for id in 1..=3 {
            let slices = it.state.slices.by_key(SliceKey::Store(StoreId(id)));
            let report = StoreReport {
                store: StoreId(id),
                size_bytes: 64 << 30,
                used_bytes: used_gib << 30,
                reservations: slices
                    .map(|(nsid, _)| HeldSlice {
                        nsid: *nsid,
                        bytes: 10 << 30,
                    })
                    .collect(),
                ..StoreReport::default()
            };
            health.on_report(Moment(0), 1, server_report(id, vec![report]));
        }
        (it, health)
    }

    #[test]
    fn a_snapshot_needs_the_space_to_overwrite_a_guaranteed_volume() {
        let admits = |reservation, used_gib| {
            let (it, health) = filled(reservation, used_gib);
            let snapshot = requests::snapshot(&[VOL], "s");
            RecentSnapshots::default().admit(view(&it.state, &health, 0), &snapshot)
        };
        assert_eq!(admits(Reservation::Guaranteed, 52), Ok(()));
        assert_eq!(admits(Reservation::Full, 53), Ok(()));
        let refusal = admits(Reservation::Guaranteed, 53).unwrap_err();
        assert!(
            refusal.sentence.contains("needs up to 10.0 GiB on store-1"),
            "{refusal}"
        );
    }

    #[test]
    fn a_snapshot_counts_until_the_stores_have_reported_it() {
        let (it, health) = filled(Reservation::Guaranteed, 50);
        let (mut recent, snapshot) = (RecentSnapshots::default(), requests::snapshot(&[VOL], "s"));
        let mut admits = |ms| {
            recent
                .admit(view(&it.state, &health, ms), &snapshot)
                .is_ok()
        };
        assert_eq!(
            [admits(0), admits(1), admits(REPORTED_AFTER_MS)],
            [true, false, true]
        );
    }
}
