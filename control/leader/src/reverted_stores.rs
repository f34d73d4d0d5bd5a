//! Decides when a store whose disk was reverted to an old image, for example by a VM snapshot, may discard its outdated
//! replicas. It may do so only while another store serves the newer data.

use crate::LeaderView;
use control_api::{Liveness, StoreHealth};
use control_health::copies::is_repair_source;
use control_state::{Command, Phase, Refusal, RefusalCode, SliceKey, Volume};
use shardmap::units::{Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

impl LeaderView<'_> {
    /// Refuses while the other in-sync replicas of a shard are all on stores that do not answer. Those may be lost for
    /// good, and then this store has the only copy. If all replicas were reverted, the report is accepted once each of
    /// them has sent one.
    pub(crate) fn check_report_reverted(&self, id: StoreId) -> Result<(), Refusal> {
        self.check_newer_data_is_served(id, self.state.volumes.iter())
    }

    /// Makes the same check for the volume of one slice (rule B8).
    pub(crate) fn check_slice_reverted(&self, nsid: Nsid) -> Result<(), Refusal> {
        let Some(slice) = self.state.slices.get(&nsid).filter(|slice| !slice.dropped) else {
            return Ok(());
        };
        let volume = self
            .state
            .volumes
            .get(&slice.volume)
            .map(|volume| (&slice.volume, volume));
        self.check_newer_data_is_served(slice.store.real_id(), volume.into_iter())
    }

    fn check_newer_data_is_served<'v>(
        &self,
        id: StoreId,
        volumes: impl Iterator<Item = (&'v VolumeId, &'v Volume)>,
    ) -> Result<(), Refusal> {
        let volumes = volumes.filter(|(_, volume)| volume.phase != Phase::Deleting);
        let mut missed = volumes.filter_map(|(volume_id, volume)| {
            Some((
                volume,
                self.unreachable_newer_replica(id, *volume_id, volume)?,
            ))
        });
        let Some((volume, store)) = missed.next() else {
            return Ok(());
        };
        if self.serves(store.real_id()) {
            let name = &volume.name;
            return Err(Refusal::new(
                RefusalCode::LastReplica,
                format!(
                    "{id} was reverted to an old image, and another replica of volume {name}, which has newer data, \
                     has a problem"
                ),
                format!("see `ubsctl volume explain {name}`; the request is retried automatically"),
            ));
        }
        let store = self.state.store_name(store.real_id());
        Err(Refusal::new(
            RefusalCode::LastReplica,
            format!(
                "{id} was reverted to an old image, and {store}, which has newer data of volume {}, does not answer",
                volume.name
            ),
            "start the storaged of that store, or reconnect its disk; the request is retried automatically",
        ))
    }

    /// Returns the command for a store's report of a revert. It names the gateways of the store's volumes that are
    /// waiting with the same report, so that the full replica survives whichever store is answered first (rule V17).
    pub(crate) fn report_with_reverted_gateways(&self, store: StoreId) -> Command {
        let slices = self.state.slices.by_key(SliceKey::Store(store));
        let gateways =
            slices.flat_map(|(_, slice)| self.state.volumes[&slice.volume].map.s3_stores());
        let is_waiting = |gateway: &StoreId| {
            self.health.waiting_reverted.contains(gateway)
                && self.health.was_reverted(self.now, *gateway)
                && !self.serves(*gateway)
        };
        let gateways: BTreeSet<StoreId> = gateways
            .map(ReplicaId::real_id)
            .filter(is_waiting)
            .collect();
        match gateways.is_empty() {
            true => Command::ReportReverted { store },
            false => Command::ReportRevertedWithGateways { store, gateways },
        }
    }

    /// If no store serves the newer data of some shard, returns a store that should have it.
    fn unreachable_newer_replica(
        &self,
        id: StoreId,
        volume_id: VolumeId,
        volume: &Volume,
    ) -> Option<ReplicaId> {
        let is_intact = |store: &ReplicaId| {
            store.real_id() != id
                && volume.isr.contains(store)
                && !volume.reverted_stores.contains(store)
        };
        let map = &volume.map;
        let counts =
            |store| volume.isr.contains(&store) && !volume.reverted_stores.contains(&store);

        if !volume.verified || !volume.aliases_on(id).any(counts) {
            return None; // the store keeps all its data, or is resilvered anyway
        }
        let view = self.volume(volume_id, volume);
        let is_readable = |store: &ReplicaId| {
            self.serves(store.real_id())
                && view
                    .slices
                    .iter()
                    .any(|s| s.store == *store && is_repair_source(&view, s))
        };
        map.existing_period()
            .filter(|shard| map.stores_of(*shard).any(|store| store.real_id() == id))
            .find_map(|shard| {
                let others: Vec<ReplicaId> = map.stores_of(shard).filter(is_intact).collect();
                if others.iter().any(is_readable) {
                    return None;
                }
                let mut others = others.into_iter();
                others.find(|store| !self.health.was_reverted(self.now, store.real_id()))
            })
    }

    pub(crate) fn serves(&self, store: StoreId) -> bool {
        let server = self.state.store(store).map(|s| s.server);
        server.is_some_and(|server| {
            let reported = self.health.reported_store(server, store);
            self.server_liveness(server) == Liveness::Online
                && reported.is_some_and(|report| report.health == StoreHealth::Online)
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_api::StoreReport;
    use control_state::fixtures::{TestCluster, VOL};
    use shardmap::units::Moment;

    fn report_store(health: &mut HealthReports, server: u32, state: StoreHealth) {
        let store = StoreReport {
            store: StoreId(server),
            health: state,
            ..StoreReport::default()
        };
        health.on_report(Moment(0), 1, server_report(server, vec![store]));
    }

    #[test]
    fn nothing_is_discarded_while_no_store_serves_the_newer_data() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let mut health = HealthReports::new(10, 30);
        let may = |health: &HealthReports, store| {
            view(&it.state, health, 0)
                .check_report_reverted(StoreId(store))
                .is_ok()
        };
        assert!(!may(&health, 1), "no server reports");
        report_store(&mut health, 2, StoreHealth::Faulted);
        assert!(!may(&health, 1));
        report_store(&mut health, 3, StoreHealth::Online);
        assert!(may(&health, 1));
        assert!(!may(&health, 3), "one is dead, the other silent");
    }

    #[test]
    fn a_reverted_slice_waits_for_newer_data_and_is_then_not_awaited() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let nsid = it.state.volumes[&VOL].slices[0];
        let store = it.state.slices[&nsid].store.real_id();
        let mut health = HealthReports::new(10, 30);
        view(&it.state, &health, 0)
            .check_slice_reverted(nsid)
            .unwrap_err();
        for server in 1..=3 {
            report_store(&mut health, server, StoreHealth::Online);
        }
        view(&it.state, &health, 0)
            .check_slice_reverted(nsid)
            .unwrap();
        let change = control_state::VolumeChange::SliceReverted(nsid);
        it.run(Command::ChangeVolume {
            volume: VOL,
            change,
        });
        assert_eq!(
            view(&it.state, &health, 0).stores_not_awaited(VOL),
            [store].into()
        );
    }

    #[test]
    fn if_all_stores_were_reverted_their_reports_are_accepted_once_all_have_reported() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let mut health = HealthReports::new(10, 30);
        let mut ask = |store| {
            health.on_reverted(Moment(0), StoreId(store));
            view(&it.state, &health, 0)
                .check_report_reverted(StoreId(store))
                .is_ok()
        };
        assert_eq!([1, 2, 3, 1].map(&mut ask), [false, false, true, true]);
    }
}
