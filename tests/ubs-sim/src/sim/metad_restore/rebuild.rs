//! Checks that `metad --rebuild` would recover the main volume from the disks that a run with restores has left.

use crate::plan::CLUSTER;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use control_rebuild::inventory::{FORMAT, Server, Store, VERSION};
use control_rebuild::{Inventory, InventoryFile, Options, rebuild};
use control_state::Volume;
use shardmap::units::{Nsid, ServerId};
use std::collections::BTreeSet;
use storaged_core::describe_slice;

fn full_members(volume: &Volume) -> BTreeSet<Nsid> {
    let slices = volume.slices_by_slot();
    let members = slices
        .filter(|(slot, store, _)| volume.isr.contains(store) && !volume.map.is_s3_slot(*slot));
    members.map(|(.., nsid)| nsid).collect()
}

impl Sim {
    /// Must be called while the volume is fully replicated and detached. The result is not installed.
    pub(crate) fn check_rebuild(&mut self) {
        if self.backups.is_none() || self.finding.is_some() {
            return;
        }
        let files: Vec<_> = self
            .metad
            .state
            .servers
            .keys()
            .map(|id| self.inventory_of(*id))
            .collect();
        let options = Options {
            cluster_name: "sim".into(),
            partial: true,
            ..Options::default()
        };
        let rebuilt = match rebuild(&files, &options) {
            Ok(rebuilt) => rebuilt,
            Err(error) => return self.fail(format!("a rebuild would fail: {error}")),
        };
        let essence = |v: &Volume| (v.map.size_blocks, full_members(v));
        let found = rebuilt
            .state
            .ok()
            .and_then(|state| state.volumes.get(&VOLUME).map(essence));
        if found != Some(essence(self.main_volume())) {
            self.fail(format!(
                "a rebuild would find {found:?}: {}",
                rebuilt.report
            ));
        }
    }

    fn inventory_of(&self, id: ServerId) -> InventoryFile {
        let (state, server) = (&self.metad.state, &self.metad.state.servers[&id]);
        let stores = state.stores.iter().filter(|(_, store)| store.server == id);
        let stores = stores.filter_map(|(id, store)| {
            let slices = self.with_store(*id, |it| {
                it.slices()
                    .filter_map(|s| Some(describe_slice(&s, &it.generations(s.spec.nsid)?)))
                    .collect()
            })?;
            Some(Store {
                uuid: store.uuid,
                path: id.to_string(),
                capacity_bytes: store.size_bytes,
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
