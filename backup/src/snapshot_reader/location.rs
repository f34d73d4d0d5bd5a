//! Asks metad which stores hold a volume, and at which addresses.

use super::Fault;
use control_api::client::MetadClient;
use control_api::{Filter, SliceView, VolumeView};
use control_state::SliceHold;
use control_state::desired_state::UNREACHABLE_ADDRESS;
use shardmap::map::{FREE_SLOT, VolumeMap};
use shardmap::units::{Generation, OpenId, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use volume::SlicePath;

/// Everything that is needed to connect to the stores of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) map: VolumeMap,
    pub(super) slices: BTreeMap<ReplicaId, SlicePath>,
}

impl Location {
    /// Asks metad for the current location of the volume.
    pub(super) async fn look_up(client: &MetadClient, id: VolumeId) -> Result<Self, Fault> {
        let volumes = client.volumes(volume_filter(id)).await?.list;
        let volume = volumes.iter().find(|volume| volume.id == id);
        let deleted = || Fault::StorageServers(format!("volume {id} was deleted"));
        Self::of(client, volume.ok_or_else(deleted)?).await
    }

    /// Builds the location from a volume record that metad returned earlier.
    pub(super) async fn of(client: &MetadClient, volume: &VolumeView) -> Result<Self, Fault> {
        let servers = client.servers(Filter::default()).await?.list;
        let path = |slice: &SliceView| {
            let server = servers.iter().find(|server| server.id == slice.server);
            let server = server.ok_or_else(|| {
                let name = &slice.server_name;
                Fault::StorageServers(format!("server {name} was just removed; try again"))
            })?;
            Ok((slice.store, path_for_reads(slice, &server.subsystem_nqn)))
        };
        Ok(Self {
            map: map_for_reads(&volume.map, &volume.slices),
            slices: volume
                .slices
                .iter()
                .map(path)
                .collect::<Result<_, Fault>>()?,
        })
    }
}

/// Returns the path to a slice. A read that the other replicas have failed does not wait for one without an address.
pub fn path_for_reads(slice: &SliceView, subsystem_nqn: &str) -> SlicePath {
    SlicePath {
        nsid: slice.nsid,
        address: match slice.hold.is_some_and(SliceHold::awaits_discard) {
            true => UNREACHABLE_ADDRESS,
            false => slice.address,
        },
        subsystem_nqn: subsystem_nqn.to_owned(),
        open_id: OpenId::default(),
        leaving: false,
    }
}

/// Adds the other in-sync slices to the map that metad lists, which shows only one end of a move. The old store may
/// have a block that the new one has recorded as lost.
pub fn map_for_reads(listed: &VolumeMap, slices: &[SliceView]) -> VolumeMap {
    let is_listed = |slice: &SliceView| listed.slot_of(slice.store).is_some();
    let mut map = listed.clone();
    if slices.iter().all(|it| is_listed(it) || !it.in_sync) {
        return map;
    }
    // The listed map may have moved its stores to other slots.
    map.stores.fill(FREE_SLOT);
    for slice in slices.iter().filter(|it| is_listed(it) || it.in_sync) {
        map.assign_slot(slice.position, slice.store, slice.layer);
    }
    map
}

/// Returns the generations of the snapshots that a volume has now.
pub(super) async fn snapshots(
    client: &MetadClient,
    id: VolumeId,
) -> Result<BTreeSet<Generation>, Fault> {
    let snapshots = client.snapshots(volume_filter(id)).await?.list;
    // The backups of an S3 replica also read deleted snapshots that are retained.
    let volumes = client.volumes(volume_filter(id)).await?.list;
    let replicas = volumes.iter().filter_map(|view| view.s3_replica.as_ref());
    let all = snapshots.iter().chain(replicas.flat_map(|s3| &s3.retained));
    let own = all.filter(|snapshot| snapshot.volume == id);
    Ok(own.map(|snapshot| snapshot.generation).collect())
}

fn volume_filter(id: VolumeId) -> Filter {
    Filter {
        name: id.to_string(),
        version: 0,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::volume;

    #[test]
    fn both_ends_of_a_move_are_read_once_both_are_in_sync() {
        let VolumeView {
            mut map,
            mut slices,
            ..
        } = volume([true; 3]);
        let (old, new) = (slices[1].store, ReplicaId(9));
        slices.push(SliceView {
            store: new,
            position: 1 + map.shape.stride,
            in_sync: false,
            ..slices[1].clone()
        });
        assert_eq!(map_for_reads(&map, &slices), map);
        (slices[3].in_sync, map.stores[1]) = (true, new);
        let both = map_for_reads(&map, &slices);
        assert_eq!(both.slots().count(), 4);
        assert_eq!(both.group_of_store(old), both.group_of_store(new));
    }
}
