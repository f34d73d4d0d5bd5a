//! Checks reservations against the usage that the stores report, and places a new volume on stores that can cover its
//! reservation.

use crate::LeaderView;
use control_api::{HeldSlice, Liveness, StoreReport};
use control_state::apply::{place_volume, plan_volume};
use control_state::limits::VOLUME_BYTES_MAX;
use control_state::query::reservations::{ByStore, Share, by_store, shares_of_new};
use control_state::{Command, NewVolume, Refusal, Reservation, Volume, VolumeChange};
use shardmap::units::{BLOCK_BYTES, Nsid, StoreId};
use std::collections::BTreeSet;

/// How often a placement is repeated without the stores that cannot cover their share. With fewer stores, the shares
/// can be larger, so one repetition is not always enough.
const PLACEMENTS_MAX: usize = 8;

/// Returns the bytes of a slice in a list that is ordered by NSID, or 0 if it is not listed.
pub(crate) fn bytes_of(slices: &[HeldSlice], nsid: Nsid) -> u64 {
    let at = slices.binary_search_by_key(&nsid, |slice| slice.nsid);
    at.map_or(0, |at| slices[at].bytes)
}

impl LeaderView<'_> {
    pub(crate) fn report_of(&self, store: StoreId) -> Option<&StoreReport> {
        self.health
            .reported_store(self.state.store(store)?.server, store)
    }

    /// Returns the part of a share that the report of its store does not show as allocated or reserved.
    fn unreported_bytes(&self, share: Share) -> u64 {
        let reported = |r: &StoreReport| {
            bytes_of(&r.reservations, share.nsid).max(bytes_of(&r.held, share.nsid))
        };
        share
            .bytes
            .saturating_sub(self.report_of(share.store).map_or(0, reported))
    }

    /// Returns the bytes that are allocated or reserved on each store, including reservations that it does not hold yet.
    pub(crate) fn taken_bytes(&self) -> ByStore {
        let reported = self
            .health
            .stores()
            .into_iter()
            .map(|(id, r)| (id, r.taken_bytes()));
        let pending = self
            .state
            .shares()
            .map(|share| (share.store, self.unreported_bytes(share)));
        by_store(reported.chain(pending))
    }

    /// Returns the stores that have not reported their share of a volume's reservation.
    pub(crate) fn unreserved_stores(&self, volume: &Volume) -> BTreeSet<StoreId> {
        if volume.reservation == Reservation::None {
            return BTreeSet::new();
        }
        let lacks = |share: &Share| {
            let report = self.report_of(share.store);
            report.map_or(0, |r| bytes_of(&r.reservations, share.nsid)) < share.bytes
        };
        volume
            .shares()
            .filter(lacks)
            .map(|share| share.store)
            .collect()
    }

    /// Refuses a command that raises a reservation beyond the free space of a store.
    pub(crate) fn check_reservation(&self, command: &Command) -> Result<(), Refusal> {
        let volumes = &self.state.volumes;
        if let Command::CreateVolume(new) | Command::RestoreVolume { new, .. } = command {
            self.stores_to_avoid_for(new)?;
        } else if let Command::ChangeVolume {
            volume,
            change: VolumeChange::Reserve(reservation),
        } = command
            && let Some(volume) = volumes.get(volume)
        {
            self.check_shares(volume, *reservation, volume.target_blocks())?;
        } else if let Command::GrowVolume { volume, size_bytes } = command
            && let Some(volume) = volumes
                .get(volume)
                .filter(|_| *size_bytes <= VOLUME_BYTES_MAX)
        {
            let size_blocks = (size_bytes / u64::from(BLOCK_BYTES)).max(volume.target_blocks());
            self.check_shares(volume, volume.reservation, size_blocks)?;
        }
        Ok(())
    }

    fn check_shares(
        &self,
        volume: &Volume,
        reservation: Reservation,
        size_blocks: u64,
    ) -> Result<(), Refusal> {
        if reservation == Reservation::None {
            return Ok(());
        }
        let shares = volume
            .shares_of(reservation, size_blocks)
            .zip(volume.shares());
        let renews = reservation == Reservation::Guaranteed
            && volume.reservation != reservation
            && volume.has_snapshots();
        let added = shares.map(|(new, old)| {
            let bytes = self
                .unreported_bytes(new)
                .saturating_sub(self.unreported_bytes(old));
            // Its snapshots may have all that it has allocated, and stop counting towards the reservation.
            let held = self
                .report_of(new.store)
                .map_or(0, |r| bytes_of(&r.held, new.nsid));
            let renewed = if renews {
                held.max(old.bytes).min(new.bytes)
            } else {
                0
            };
            (new.store, new.bytes.min(bytes + renewed))
        });
        self.state
            .check_reservable(&volume.name, &by_store(added), &self.taken_bytes())
    }

    /// Fills in the stores that a new volume avoids, and those on which it may start out of sync.
    pub fn with_store_health(&self, new: &NewVolume) -> NewVolume {
        let offline = if new.allow_degraded {
            let high_water = self.state.space_limits().high_water_percent;
            &self.stores_with_liveness_from(Liveness::Suspect)
                - &self.health.filling_stores(high_water)
        } else {
            BTreeSet::new()
        };
        NewVolume {
            avoid: &self.stores_to_avoid() - &offline,
            offline,
            ..new.clone()
        }
    }

    /// Returns the stores that a new volume must not use, or a refusal if too few stores can cover its reservation.
    /// Every other refusal is left to the state machine, which also recognises a repeated command.
    pub(crate) fn stores_to_avoid_for(
        &self,
        new: &NewVolume,
    ) -> Result<BTreeSet<StoreId>, Refusal> {
        let new = self.with_store_health(new);
        if new.reservation == Reservation::None || plan_volume(self.state, &new).is_err() {
            return Ok(new.avoid);
        }
        Ok(self.covered(new, &self.taken_bytes())?.avoid)
    }

    /// Extends the stores that a new volume avoids, until those on which it is placed can cover its reservation.
    pub(crate) fn covered(
        &self,
        mut new: NewVolume,
        taken: &ByStore,
    ) -> Result<NewVolume, Refusal> {
        let mut choice = place_volume(self.state, &new)?;
        let mut attempts = 1;
        loop {
            let shares = shares_of_new(new.reservation, new.size_bytes, &choice);
            let Err(refusal) = self.state.check_reservable(&new.name, &shares, taken) else {
                return Ok(new);
            };
            let reservable = |store: &StoreId| self.state.reservable_bytes(*store, taken);
            let uncovered = shares
                .iter()
                .filter(|(store, bytes)| **bytes > reservable(store));
            let needed = uncovered.map(|(_, bytes)| *bytes).max().unwrap_or(0);
            new.avoid.extend(
                self.state
                    .stores
                    .keys()
                    .filter(|store| reservable(store) < needed),
            );
            match place_volume(self.state, &new) {
                Ok(other) if attempts < PLACEMENTS_MAX => {
                    (choice, attempts) = (other, attempts + 1)
                }
                Ok(_) | Err(_) => return Err(refusal),
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_state::fixtures::{TestCluster, VOL, stores, volume};
    use control_state::{RefusalCode, Reply, SliceKey};
    use shardmap::units::Moment;

    /// Returns the reports of stores of 64 GiB. Each has a usage, and the reservation that it holds for each slice.
    fn reports(it: &TestCluster, gib: &[(u64, u64)]) -> HealthReports {
        let mut health = HealthReports::new(10, 30);
        for (id, (used, reserved)) in (1..).zip(gib) {
            let slices = it.state.slices.by_key(SliceKey::Store(StoreId(id)));
            let reservations = slices.map(|(nsid, _)| HeldSlice {
                nsid: *nsid,
                bytes: reserved << 30,
            });
            let report = StoreReport {
                store: StoreId(id),
                size_bytes: 64 << 30,
                used_bytes: used << 30,
                reserved_free_bytes: reserved << 30,
                reservations: reservations.collect(),
                ..StoreReport::default()
            };
            health.on_report(Moment(0), 1, server_report(id, vec![report]));
        }
        health
    }

    fn reserving(gib: u64) -> NewVolume {
        NewVolume {
            stride: Some(3),
            reservation: Reservation::Bytes(gib << 30),
            ..volume("v")
        }
    }

    const fn reserve(gib: u64) -> Command {
        let change = VolumeChange::Reserve(Reservation::Bytes(gib << 30));
        Command::ChangeVolume {
            volume: VOL,
            change,
        }
    }

    #[test]
    fn an_outage_leaves_capacity_only_for_a_volume_that_may_start_with_a_majority() {
        let it = TestCluster::with_servers(3);
        for (online, allow_degraded, fits) in [(2, true, true), (2, false, false), (1, true, false)]
        {
            let health = reports(&it, &[(0, 0); 2][..online]);
            let leader = view(&it.state, &health, 30);
            let new = leader.with_store_health(&NewVolume {
                allow_degraded,
                ..volume("v")
            });
            assert_eq!(leader.largest_volume_bytes(&new).unwrap() > 0, fits);
        }
    }

    #[test]
    fn a_new_volume_avoids_the_stores_that_cannot_cover_it() {
        let mut it = TestCluster::with_servers(4);
        let health = reports(&it, &[(50, 0), (0, 0), (30, 0), (0, 0)]);
        let leader = view(&it.state, &health, 0);
        let refusal = leader
            .check_reservation(&Command::CreateVolume(reserving(40)))
            .unwrap_err();
        assert_eq!(refusal.code, RefusalCode::NoRoom);
        assert!(
            refusal
                .sentence
                .contains("needs 40.0 GiB more on store-1 on s1, which has only 12.4 GiB"),
            "{refusal}"
        );
        assert_eq!(leader.plan(&reserving(40)).unwrap_err(), refusal);
        let mut command = Command::CreateVolume(reserving(20));
        leader.add_observations(&mut command);
        assert_eq!(it.run(command), Reply::Volume(VOL));
        assert_eq!(it.state.volumes[&VOL].aliases_on(StoreId(1)).count(), 0);
        let repeated = Command::CreateVolume(reserving(20));
        assert_eq!(
            view(&it.state, &health, 0).check_reservation(&repeated),
            Ok(())
        );
    }

    #[test]
    fn a_reservation_counts_once_whether_or_not_the_store_holds_it_yet() {
        let mut it = TestCluster::with_servers(3);
        it.run(Command::CreateVolume(reserving(10)));
        let health = reports(&it, &[(40, 10), (40, 0), (40, 4)]);
        let leader = view(&it.state, &health, 0);
        assert!(
            leader
                .taken_bytes()
                .values()
                .all(|bytes| *bytes == 50 << 30)
        );
        assert_eq!(
            leader.unreserved_stores(&it.state.volumes[&VOL]),
            stores(&[2, 3])
        );
        assert_eq!(leader.check_reservation(&reserve(22)), Ok(()));
        assert!(leader.check_reservation(&reserve(23)).is_err());
        let health = reports(&it, &[(64, 0); 3]);
        assert_eq!(
            view(&it.state, &health, 0).check_reservation(&reserve(9)),
            Ok(()),
            "lowering always works"
        );
    }

    #[test]
    fn a_full_reservation_limits_the_size_of_a_volume() {
        let mut it = TestCluster::with_servers(3);
        let new = NewVolume {
            reservation: Reservation::Full,
            ..volume("v")
        };
        let health = reports(&it, &[(40, 0); 3]);
        let largest = view(&it.state, &health, 0).largest_volume_bytes(&new);
        assert_eq!(largest.unwrap() >> 30, 22);
        it.run(Command::CreateVolume(new));
        let grow = |gib: u64| {
            let (volume, size_bytes) = (VOL, gib << 30);
            view(&it.state, &health, 0)
                .check_reservation(&Command::GrowVolume { volume, size_bytes })
        };
        assert!(grow(22).is_ok() && grow(23).is_err());
    }
}
