//! Supports maintenance mode, in which a server may be offline without being replaced. Finds the replicas on other
//! servers that are unavailable, so that an unsafe request can be refused, and ends the mode when its time has expired.

use crate::LeaderView;
use control_api::{Liveness, VolumeView};
use control_health::copies::is_usable;
use control_health::guards::stop;
use control_state::{Command, Refusal, RefusalCode, SliceKey};
use shardmap::level::Level;
use shardmap::units::{Nsid, ServerId};
use std::collections::BTreeSet;

/// The maximum number of slices that one command lists as unreadable. Together with all servers they fit into a log
/// entry of 64 KiB.
pub(crate) const UNREADABLE_MAX: usize = 4096;

impl LeaderView<'_> {
    pub(crate) fn end_maintenance_mode(&self, unix_ms: u64) -> Vec<Command> {
        let servers = self.state.servers.iter();
        let due = servers.filter(|(_, s)| (1..=unix_ms).contains(&s.maintenance_until_unix_ms));
        let ends = due.map(|(id, _)| Command::SetMaintenanceMode {
            server: *id,
            until_unix_ms: 0,
            silent: BTreeSet::new(),
            unreadable: BTreeSet::new(),
        });
        ends.collect()
    }

    /// Refuses maintenance mode for a server that has the only copy of blocks whose checksums were lost.
    pub(crate) fn check_no_needed_blocks(&self, server: ServerId) -> Result<(), Refusal> {
        let mut volumes = self.volume_views_on(server);
        let reason = volumes.find_map(|view| stop::needed_blocks_objection(&view, &[server]));
        reason.map_or(Ok(()), |reason| {
            Err(Refusal::new(
                RefusalCode::LastReplica,
                reason,
                "start or replace the offline replicas, and wait for the repair",
            ))
        })
    }

    fn volume_views_on(&self, server: ServerId) -> impl Iterator<Item = VolumeView> {
        let state = self.state;
        let stores = state.stores.iter().filter(|(_, it)| it.server == server);
        let slices = stores.flat_map(|(id, _)| state.slices.by_key(SliceKey::Store(*id)));
        let volumes = BTreeSet::from_iter(slices.map(|(_, slice)| slice.volume));
        let view = move |id| self.volume(id, &state.volumes[&id]);
        volumes.into_iter().map(view)
    }

    /// Returns the servers and slices that do not count when `server` enters maintenance mode. If there are more than
    /// `slices_max` such slices, their servers are listed instead. That can refuse a safe request, but never admits an
    /// unsafe one.
    pub(crate) fn unavailable_peers(
        &self,
        server: ServerId,
        slices_max: usize,
    ) -> (BTreeSet<ServerId>, BTreeSet<Nsid>) {
        let (mut servers, slices) = (
            self.servers_not_online(),
            self.unreadable_peer_slices(server),
        );
        if slices.len() <= slices_max {
            return (servers, slices);
        }
        let stores = slices
            .iter()
            .filter_map(|nsid| self.state.store(self.state.slices[nsid].store.real_id()));
        servers.extend(stores.map(|store| store.server));
        (servers, BTreeSet::new())
    }

    /// Returns the slices of a server's volumes that are not usable, although they are in sync and their own server is
    /// online. Empty below level 13, where the command cannot carry them.
    fn unreadable_peer_slices(&self, server: ServerId) -> BTreeSet<Nsid> {
        if self.state.level() < Level(13) {
            return BTreeSet::new();
        }
        let mut unusable = BTreeSet::new();
        for view in self.volume_views_on(server) {
            let counted = view
                .slices
                .iter()
                .filter(|s| s.in_sync && self.server_liveness(s.server) == Liveness::Online);
            unusable.extend(counted.filter(|s| !is_usable(&view, s)).map(|s| s.nsid));
        }
        unusable
    }

    /// Returns the servers that are suspect or offline, or have not reported to this leader yet.
    fn servers_not_online(&self) -> BTreeSet<ServerId> {
        let servers = self.state.servers.keys().copied();
        servers
            .filter(|id| self.server_liveness(*id) != Liveness::Online)
            .collect()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_api::{NotRestored, StoreHealth, StoreReport};
    use control_state::fixtures::{TestCluster, VOL};
    use control_state::{Reply, VolumeChange};
    use shardmap::units::{Moment, StoreId};

    /// Builds the leader's memory with servers 1 and 2 healthy, and with `third` as the report of server 3's store.
    fn health_with(third: &StoreReport) -> HealthReports {
        let mut health = HealthReports::new(10, 30);
        for id in 1..=3 {
            let store = if id == 3 {
                third.clone()
            } else {
                StoreReport::default()
            };
            let stores = vec![StoreReport {
                store: StoreId(id),
                ..store
            }];
            health.on_report(Moment(0), 1, server_report(id, stores));
        }
        health
    }

    fn faulted() -> StoreReport {
        StoreReport {
            health: StoreHealth::Faulted,
            ..StoreReport::default()
        }
    }

    #[test]
    fn a_replica_that_cannot_be_read_does_not_stand_in_for_a_server_in_maintenance() {
        let not_restored = vec![NotRestored {
            volume: VOL,
            since_unix_ms: 1,
            reason: "no bucket".into(),
        }];
        let blocked = StoreReport {
            not_restored,
            ..StoreReport::default()
        };
        for (third, may_stop_both) in [
            (StoreReport::default(), true),
            (faulted(), false),
            (blocked, false),
        ] {
            let mut it = TestCluster::with_servers(3);
            it.ready_volume();
            let health = &health_with(&third);
            let accepted = [1, 2].map(|id| {
                let mut pause = Command::SetMaintenanceMode {
                    server: ServerId(id),
                    until_unix_ms: 1,
                    silent: BTreeSet::new(),
                    unreadable: BTreeSet::new(),
                };
                view(&it.state, health, 0).add_observations(&mut pause);
                it.run(pause) == Reply::Done
            });
            assert_eq!(accepted, [true, may_stop_both], "{third:?}");
        }
    }

    #[test]
    fn an_offline_resilver_does_not_wait_for_a_dead_store_that_the_volume_leaves() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let change = VolumeChange::Replication {
            replicas: 1,
            domain: control_state::Domain::Server,
            stride: 0,
        };
        it.run(Command::ChangeVolume {
            volume: VOL,
            change,
        });
        let health = &health_with(&faulted());
        assert!(
            view(&it.state, health, 0)
                .check_offline_resilver(VOL)
                .is_err()
        );
        for command in view(&it.state, health, 0).advance_moves() {
            it.run(command);
        }
        let view = view(&it.state, health, 0);
        assert_eq!(view.check_offline_resilver(VOL), Ok(()));
        assert_eq!(view.stores_not_awaited(VOL), [StoreId(3)].into());
    }

    #[test]
    fn too_many_unreadable_slices_are_replaced_by_their_servers() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.second_volume();
        let health = health_with(&faulted());
        let listed = |max| view(&it.state, &health, 0).unavailable_peers(ServerId(1), max);
        assert_eq!((listed(2).0.len(), listed(2).1.len()), (0, 2));
        assert_eq!(listed(1), ([ServerId(3)].into(), BTreeSet::new()));
    }
}
