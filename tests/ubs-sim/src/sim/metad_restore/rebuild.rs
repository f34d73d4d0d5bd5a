//! Runs `metad --rebuild` on the disks that a run with restores has left, as a dry run or with the whole procedure.

use crate::plan::CLUSTER;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use control_rebuild::inventory::{FORMAT, Server, Store, VERSION};
use control_rebuild::{Inventory, InventoryFile, Options, rebuild};
use control_state::{State, Volume};
use shardmap::units::{Nsid, ServerId, VolumeId};
use std::collections::BTreeSet;
use storaged_core::describe_slice;

fn members_of(volume: &Volume) -> BTreeSet<Nsid> {
    let slices = volume.slices_by_slot();
    let members = slices.filter(|(_, store, _)| volume.isr.contains(store));
    members.map(|(.., nsid)| nsid).collect()
}

/// Returns the members that the last holder has opened. A rebuild may resilver the others, because it cannot tell them
/// from reverted disks.
fn opened_last(members: &BTreeSet<Nsid>, files: &[InventoryFile]) -> BTreeSet<Nsid> {
    let stores = files.iter().flat_map(|file| &file.inventory.stores);
    let slices = stores.flat_map(|store| &store.slices);
    let slices: Vec<_> = slices.filter(|s| members.contains(&s.nsid)).collect();
    let newest = slices.iter().map(|slice| slice.epoch).max();
    let behind = slices.iter().filter(|slice| Some(slice.epoch) < newest);
    members - &behind.map(|slice| slice.nsid).collect()
}

impl Sim {
    /// Must be called while the volume is fully replicated and detached. The result is not installed.
    pub(crate) fn check_rebuild(&mut self) {
        if self.backups.is_some() && self.finding.is_none() {
            self.rebuilt_state(&[VOLUME]);
        }
    }

    /// Follows the procedure for a rebuild in docs/operating/disaster-recovery.md.
    pub(crate) fn rebuild_metad(&mut self) -> Option<()> {
        self.backups.as_ref()?;
        self.detach_and_wait()?;
        self.await_step("the clones are fully replicated", |sim| {
            let mut volumes = sim.metad.state.volumes.values();
            sim.clones_are_replicated() && volumes.all(|v| v.offline_resilver.is_none())
        })?;
        self.log_fault(format_args!("metad is lost with all its backups"));
        self.metad.up = false;
        self.run_for(1); // the stores finish their writes, so the inventories describe the disks
        let volumes = self.metad.state.volumes.keys().copied();
        let in_use: Vec<_> = volumes.filter(|id| self.is_in_use(*id)).collect();
        let state = self.rebuilt_state(&in_use)?;
        let snapshots = self.deletable_snapshots();
        self.remember_volumes();
        (0..self.hosts.len()).for_each(|host| self.crash_host(host, true));
        (0..self.servers.len()).for_each(|server| self.crash_server(server));
        self.run_for(1); // no message to the lost metad reaches the new one
        self.install_rebuilt_state(state);
        (0..self.servers.len()).for_each(|server| self.boot_server(server));
        (0..self.hosts.len()).for_each(|host| self.boot_host(host));
        self.await_step("the daemons register", Self::all_are_registered)?;
        self.attach_and_read()?;
        self.check_restore_is_complete();
        self.write_sample()?;
        self.rare.note(Rare::MetadRebuilt);
        self.rare.add(Rare::CloneRebuilt, self.clones.count());
        let found = &self.main_volume().snapshots;
        let has_all = snapshots.iter().all(|it| found.contains_key(it));
        self.require_that(has_all, "the rebuilt metad has every snapshot")
    }

    /// Starts metad on a state in which the servers, stores and hosts have new IDs.
    fn install_rebuilt_state(&mut self, state: State) {
        for server in &mut self.servers {
            server.id = None;
            for disk in &mut server.disks {
                let found = state.stores.iter().find(|(_, it)| it.uuid == disk.uuid);
                disk.store = found.map(|(id, _)| *id);
            }
        }
        self.hosts.iter_mut().for_each(|host| host.id = None);
        (self.metad.index, self.metad.up) = (state.applied_index, true);
        self.metad.state = state;
        self.install_cluster_key();
        self.begin_lineage();
        self.reconnect_certified_machines();
        self.allow_clones();
        self.cordon_after_moves();
    }

    /// Rebuilds the state, and checks that it has the sizes and the members of these volumes.
    fn rebuilt_state(&mut self, volumes: &[VolumeId]) -> Option<State> {
        let files: Vec<_> = self
            .metad
            .state
            .servers
            .keys()
            .map(|id| self.inventory_of(*id))
            .collect();
        let options = Options {
            cluster_name: "sim".into(),
            now_unix_ms: self.time().unix_ms,
            partial: true,
            ..Options::default()
        };
        let rebuilt = match rebuild(&files, &options) {
            Ok(rebuilt) => rebuilt,
            Err(error) => {
                self.fail(format!("a rebuild would fail: {error}"));
                return None;
            }
        };
        let essence = |v: &Volume| (v.map.size_blocks, members_of(v));
        let state = rebuilt.state.ok();
        for id in volumes {
            let found = state
                .as_ref()
                .and_then(|state| state.volumes.get(id).map(essence));
            let (size_blocks, members) = essence(&self.metad.state.volumes[id]);
            let is_right = found.as_ref().is_some_and(|(found_blocks, in_sync)| {
                *found_blocks == size_blocks
                    && in_sync.is_subset(&members)
                    && in_sync.is_superset(&opened_last(&members, &files))
            });
            if !is_right {
                self.fail(format!(
                    "a rebuild would find {found:?} of {id}: {}",
                    rebuilt.report
                ));
                return None;
            }
        }
        state
    }

    fn inventory_of(&self, id: ServerId) -> InventoryFile {
        let (state, server) = (&self.metad.state, &self.metad.state.servers[&id]);
        let stores = state.stores.iter().filter(|(_, store)| store.server == id);
        let stores = stores.filter_map(|(id, store)| {
            let mut slices: Vec<_> = self.with_store(*id, |it| {
                it.slices()
                    .filter_map(|s| Some(describe_slice(&s, &it.generations(s.spec.nsid)?)))
                    .collect()
            })?;
            let saved = &self.servers[self.bay_of(id.first_replica()).server].saved_state;
            saved.slice_backups.add_to(&mut slices);
            Some(Store {
                uuid: store.uuid,
                path: id.to_string(),
                capacity_bytes: store.size_bytes,
                pool: store.pool.clone(),
                slices,
            })
        });
        let inventory = Inventory {
            format: FORMAT.into(),
            version: VERSION,
            cluster: CLUSTER,
            server: Server {
                uuid: server.uuid,
                name: server.name.clone(),
                address: server.address,
                labels: server.labels.clone(),
            },
            list_index: server.desired_index,
            known_servers: state.servers.values().map(|server| server.uuid).collect(),
            excluded_stores: Vec::new(),
            stores: stores.collect(),
        };
        InventoryFile {
            name: server.name.clone(),
            inventory,
        }
    }
}
