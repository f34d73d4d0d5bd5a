//! Notices when a store becomes full and when it has space again, and finds the volumes that use its space.

use crate::LeaderView;
use crate::events::Event;
use crate::reservations::bytes_of;
use control_api::{FreeSpace, StoreHealth, StoreReport, VolumeOnStore};
use control_state::{Phase, Reservation};
use shardmap::units::{Moment, Nsid, StoreId, VolumeId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A full store must have had ample space for this long before that is logged, so that one which hovers at its limit
/// does not flood the event log.
const RECOVERED_MS: u64 = 30_000;

/// The stores that were logged as full, each with the last time at which it lacked space.
#[derive(Debug, Default)]
pub(crate) struct FullStores(BTreeMap<StoreId, Moment>);

impl FullStores {
    /// Returns an event for each store that has become full, or has recovered.
    pub(crate) fn observe(&mut self, view: LeaderView<'_>) -> Vec<Event> {
        self.0.retain(|id, _| view.state.stores.contains_key(id));
        let mut events = Vec::new();
        for (id, store) in &view.state.stores {
            let report = view.health.reported_store(store.server, *id);
            let Some(report) = report.filter(|r| r.health == StoreHealth::Online) else {
                continue;
            };
            match (self.0.get_mut(id), report.free_space()) {
                (None, FreeSpace::Full) => {
                    self.0.insert(*id, view.now);
                    events.push(Event::StoreFull(*id, view.largest_volumes(report)));
                }
                (Some(at), FreeSpace::Low | FreeSpace::Full) => *at = view.now,
                (Some(at), FreeSpace::Ample) if view.now >= at.plus_ms(RECOVERED_MS) => {
                    self.0.remove(id);
                    events.push(Event::StoreHasSpace(*id));
                }
                (_, FreeSpace::Unreported | FreeSpace::Ample | FreeSpace::Low) => {}
            }
        }
        events
    }
}

impl LeaderView<'_> {
    /// Returns the volumes that take the most space on a store, the largest first.
    pub(crate) fn largest_volumes(&self, report: &StoreReport) -> Vec<VolumeOnStore> {
        let mut slices: BTreeMap<Nsid, u64> = BTreeMap::new();
        for slice in report.held.iter().chain(&report.reservations) {
            let bytes = slices.entry(slice.nsid).or_default();
            *bytes = slice.bytes.max(*bytes);
        }
        let mut volumes: BTreeMap<VolumeId, u64> = BTreeMap::new();
        for (nsid, bytes) in slices.into_iter().filter(|(_, bytes)| *bytes > 0) {
            if let Some(slice) = self.state.slices.get(&nsid) {
                let sum = volumes.entry(slice.volume).or_default();
                *sum = sum.saturating_add(bytes);
            }
        }
        let mut volumes = Vec::from_iter(volumes);
        volumes.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let volumes = volumes
            .into_iter()
            .map(|(id, bytes)| (&self.state.volumes[&id], bytes));
        let kept = volumes.filter(|(volume, _)| volume.phase != Phase::Deleting);
        let views = kept.map(|(volume, bytes)| VolumeOnStore {
            name: volume.name.clone(),
            bytes,
            snapshots: u32::try_from(volume.snapshots.len() + volume.retained.len())
                .unwrap_or(u32::MAX),
            deleted: volume.is_deleted(),
        });
        views.take(VolumeOnStore::LISTED_MAX).collect()
    }
}

/// Returns whether a slice cannot allocate, because its store is full and it has used up its reservation. Snapshots do
/// not use up a guaranteed one.
pub(crate) fn is_full_for(report: &StoreReport, nsid: Nsid, reservation: Reservation) -> bool {
    let reserved_bytes = bytes_of(&report.reservations, nsid);
    let is_covered = match reservation == Reservation::Guaranteed {
        true => reserved_bytes > 0,
        false => report.reserved_free_bytes > 0 && reserved_bytes > bytes_of(&report.held, nsid),
    };
    report.is_full() && !is_covered
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use crate::{Config, Leader};
    use control_api::HeldSlice;
    use control_state::fixtures::TestCluster;
    use control_state::{Command, Reply, SliceKey, limits};

    const STORE: StoreId = StoreId(1);

    #[test]
    fn a_store_that_hovers_at_its_limit_is_logged_once() {
        use FreeSpace::{Ample, Full, Low};
        let (it, mut full) = (TestCluster::with_servers(1), FullStores::default());
        let mut logged = |s: u64, space| {
            let mut health = HealthReports::new(10, 30);
            let report = StoreReport {
                store: STORE,
                space,
                ..StoreReport::default()
            };
            health.on_report(Moment(0), 1, server_report(1, vec![report]));
            full.observe(view(&it.state, &health, s * 1000))
        };
        assert_eq!(logged(0, Low), []);
        assert_eq!(logged(5, Full), [Event::StoreFull(STORE, Vec::new())]);
        for (s, space) in [(10, Ample), (15, Full), (20, Ample), (60, Low), (89, Ample)] {
            assert_eq!(logged(s, space), [], "at {s} s");
        }
        assert_eq!(logged(90, Ample), [Event::StoreHasSpace(STORE)]);
        assert_eq!(logged(95, Ample), []);
        assert_eq!(logged(100, Full), [Event::StoreFull(STORE, Vec::new())]);
    }

    #[test]
    fn a_reservation_counts_as_space_and_keeps_its_slice_writable() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.second_volume();
        let slices = it.state.slices.by_key(SliceKey::Store(STORE));
        let [v, w] = slices.map(|(nsid, _)| *nsid).collect::<Vec<_>>()[..] else {
            panic!("each volume has one slice here")
        };
        let gib = |nsid, gib: u64| HeldSlice {
            nsid,
            bytes: gib << 30,
        };
        let report = StoreReport {
            space: FreeSpace::Full,
            held: vec![gib(v, 2), gib(w, 1), gib(Nsid(999), 9)],
            reservations: vec![gib(w, 3)],
            reserved_free_bytes: 2 << 30,
            ..StoreReport::default()
        };
        let health = HealthReports::new(10, 30);
        let largest = view(&it.state, &health, 0).largest_volumes(&report);
        assert_eq!(VolumeOnStore::list(&largest), "w (3.0 GiB), v (2.0 GiB)");
        let is_full = |nsid| is_full_for(&report, nsid, Reservation::Full);
        assert!(is_full(v) && !is_full(w));
        let used_up = StoreReport {
            reserved_free_bytes: 0,
            ..report.clone()
        };
        assert!(is_full_for(&used_up, w, Reservation::Full));
        assert!(!is_full_for(&used_up, w, Reservation::Guaranteed));
    }

    #[test]
    fn the_event_fits_the_log_with_the_longest_names() {
        let mut it = TestCluster::with_servers(1);
        let name = "n".repeat(limits::NAME_BYTES_MAX);
        it.state
            .servers
            .values_mut()
            .for_each(|server| server.name.clone_from(&name));
        let volume = VolumeOnStore {
            name,
            bytes: 1023 << 30,
            snapshots: 1000,
            deleted: true,
        };
        let mut leader = Leader::new(Config::default(), Moment(0));
        leader.events.push(Event::StoreFull(
            STORE,
            vec![volume; VolumeOnStore::LISTED_MAX],
        ));
        let note = leader.take_events(&it.state).remove(0);
        let Command::Note { text, .. } = note.clone() else {
            panic!("{note:?}")
        };
        assert_eq!(it.run(note), Reply::Done);
        assert_eq!(it.state.events.back().unwrap().text, text);
    }
}
