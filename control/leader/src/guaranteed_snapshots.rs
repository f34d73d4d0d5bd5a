//! Refuses a snapshot of a volume with a guaranteed reservation, if a store could not keep the space to overwrite the
//! volume once more.

use crate::LeaderView;
use crate::reservations::bytes_of;
use control_api::Liveness;
use control_state::query::reservations::{ByStore, by_store};
use control_state::{
    Command, GuardedChange, Refusal, RefusalCode, Reservation, Volume, VolumeChange,
};
use shardmap::units::{Moment, StoreId, VolumeId, format_bytes};
use std::collections::BTreeSet;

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
        change:
            VolumeChange::OwnedSnapshot { .. }
            | VolumeChange::IfRevision {
                change: GuardedChange::RollBack { .. },
                ..
            },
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
            let stores: BTreeSet<StoreId> = volume.shares().map(|share| share.store).collect();
            for store in stores {
                let bytes = view.head_bytes_max(volume, store);
                check_reported(view, volume, store)?;
                if let Err(refusal) = check_covered(view, volume, store, bytes, &taken) {
                    let is_recent = self.0.iter().any(|(_, on, _)| *on == store);
                    return Err(if is_recent { too_soon(volume) } else { refusal });
                }
                *taken.entry(store).or_default() += bytes;
                claims.push((view.now, store, bytes));
            }
        }
        self.0.extend(claims);
        Ok(())
    }
}

/// A store that has not reported to a new leader would appear to be empty.
fn check_reported(view: LeaderView<'_>, volume: &Volume, store: StoreId) -> Result<(), Refusal> {
    let liveness = view.store_liveness(store, view.state.stores[&store].server);
    if view.report_of(store).is_some() || liveness == Liveness::Offline {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::NotReady,
        format!(
            "volume {} has a guaranteed reservation, and {} has not reported its free space yet",
            volume.name,
            view.state.store_name(store)
        ),
        "try again in a few seconds",
    ))
}

/// A recent snapshot may be counted twice, so the free space is not known.
fn too_soon(volume: &Volume) -> Refusal {
    Refusal::new(
        RefusalCode::NotReady,
        format!(
            "volume {} has a guaranteed reservation, and its stores may lack the space for another snapshot",
            volume.name
        ),
        format!(
            "try again in {} s, when they have reported the effect of the last one",
            REPORTED_AFTER_MS / 1000
        ),
    )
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
            "delete snapshots or volumes there, enlarge its device and run `ubsctl store grow {store}`, or end the \
             guarantee with `ubsctl volume set {name} --reserve full`"
        ),
    ))
}

impl LeaderView<'_> {
    /// Returns an upper bound on what a volume has written to a store since its last snapshot, which the next one takes
    /// over. The store reports only how much of all its reservations is used.
    fn head_bytes_max(&self, volume: &Volume, store: StoreId) -> u64 {
        let shares = || volume.shares().filter(|share| share.store == store);
        let all_bytes: u64 = shares().map(|share| share.bytes).sum();
        let report = self.report_of(store).filter(|it| {
            shares().all(|share| bytes_of(&it.reservations, share.nsid) == share.bytes)
        });
        report.map_or(all_bytes, |it| {
            let reserved: u64 = it.reservations.iter().map(|slice| slice.bytes).sum();
            let used = reserved.saturating_sub(it.reserved_free_bytes);
            all_bytes.min(used + UNREPORTED_BYTES_MAX)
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
    fn a_new_leader_waits_for_the_reports_of_the_stores() {
        let (it, _) = filled(Reservation::Guaranteed, 60);
        let (health, snapshot) = (HealthReports::new(10, 30), requests::snapshot(&[VOL], "s"));
        let admitted = RecentSnapshots::default().admit(view(&it.state, &health, 0), &snapshot);
        assert_eq!(admitted.unwrap_err().code, RefusalCode::NotReady);
    }

    #[test]
    fn a_snapshot_counts_until_the_stores_have_reported_it() {
        let (it, health) = filled(Reservation::Guaranteed, 50);
        let (mut recent, snapshot) = (RecentSnapshots::default(), requests::snapshot(&[VOL], "s"));
        let mut admits = |ms| {
            let admitted = recent.admit(view(&it.state, &health, ms), &snapshot);
            admitted.map_err(|refusal| refusal.code)
        };
        assert_eq!(
            [admits(0), admits(1), admits(REPORTED_AFTER_MS)],
            [Ok(()), Err(RefusalCode::NotReady), Ok(())]
        );
    }
}
