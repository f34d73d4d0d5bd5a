//! What each daemon should be doing, derived from the state.
//!
//! A daemon watches its list by when it last changed (`desired_index` of its server or host: the log
//! index, past all of earlier lineages), so a watch can be resumed on any member, also one that was
//! restored from a backup, and never needs polling.

use super::command::SliceAddress;
use super::marks::{SliceMark, VolumeMark};
use super::model::{
    Content, HostId, Phase, Rollback, Slice, State, Store, Volume, reader_host_nqn,
    storaged_host_nqn,
};
use super::wire;
use crate::query::newcomers;
use serde::{Deserialize, Serialize};
use shardmap::generations::VolumeGenerations;
use shardmap::level::Level;
use shardmap::map::Shape;
use shardmap::units::{Epoch, Generation, Nsid, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use ubs_capnp::Wire;
use uuid::Uuid;

/// What clients are told of a server that they must not use; nobody ever listens there.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Of a `desired_index`; the lineage is above them.
pub(super) const TURN_BITS: u32 = 48;

/// Whether metad was restored from a backup between two changes of a list: what was registered since the
/// backup is forgotten.
pub const fn was_restored_between(before: u64, after: u64) -> bool {
    before >> TURN_BITS != after >> TURN_BITS
}

/// Whether a list was last changed before the restore of metad after which this epoch was minted: what it says of
/// snapshots may never have been.
pub const fn is_of_lost_history(desired_index: u64, epoch: Epoch) -> bool {
    (desired_index >> TURN_BITS) + 1 < epoch.lineage()
}

/// A slice that a store should hold, or should let go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct DesiredSlice {
    /// The store, of the asking server.
    pub store: StoreId,
    pub store_uuid: Uuid,
    pub nsid: Nsid,
    pub volume: VolumeId,
    /// Size in blocks that the slice is to reach to.
    pub size_blocks: u64,
    /// Blocks that it reaches to, as the storaged said last.
    pub has_blocks: u64,
    pub shape: Shape,
    /// Position of this slice in the stride set.
    pub position: u16,
    /// Any known host may do IO without a session.
    pub open_access: bool,
    /// What it begins with: it is a clone's.
    #[wire(flat(nsid = parent_nsid, generation = parent_generation))]
    pub parent: Option<SliceParent>,
    /// If it is not there it must be resilvered: it was there before, or has missed what others have.
    pub confirmed: bool,
    /// Remove it and confirm with `ConfirmSliceGone`.
    pub remove: bool,
    /// Generations of the volume; those before the head that are not among its snapshots are to be
    /// dropped. `None`: nothing is to be dropped, a restored state does not know what there is.
    #[wire(by = wire::generations)]
    pub generations: Option<VolumeGenerations>,
    /// The backup that its first snapshot is to come from; empty: it is there.
    pub backup: String,
}

/// What a slice of a clone begins with: a complete snapshot of a slice on the same store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceParent {
    pub nsid: Nsid,
    pub generation: Generation,
}

/// A volume that a host should have, or should let go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct DesiredAttachment {
    pub volume: VolumeId,
    /// Its name, for the device link.
    pub name: String,
    pub size_blocks: u64,
    /// The host should have it; otherwise it should detach.
    pub wanted: bool,
    /// All its slices are there: `Attach` will not be refused for that.
    pub ready: bool,
    /// The epoch metad has for this host; `None`: not attached.
    pub epoch: Option<Epoch>,
    /// The newest epoch of the volume, whoever it was minted for; `Epoch(0)`: none yet.
    pub newest: Epoch,
    pub content: Content,
    /// Where the slices are now (a server may have moved).
    pub slices: Vec<SliceAddress>,
    /// Head and snapshots; the pending one is to be completed by who has the volume.
    pub generations: VolumeGenerations,
    /// These are the generations of a backup of metad, and the stores may have others.
    pub unverified: bool,
}

impl DesiredAttachment {
    /// Whether an attachment that was granted to the host under this epoch has been ended without the
    /// host: by a forced detach, after which the host may be wanted to have the volume again. The word
    /// may be older than the grant, then it says nothing of it.
    pub fn has_ended(&self, granted: Epoch) -> bool {
        self.newest >= granted && self.epoch != Some(granted)
    }
}

/// Everything the storaged of a server should hold or remove, by NSID.
pub fn slices_of_server(state: &State, server: ServerId) -> Vec<DesiredSlice> {
    let stores = state.stores.iter().filter(|(_, s)| s.server == server);
    let slices = stores.flat_map(|(id, store)| {
        let here = state.slices.with(SliceMark::Store(*id));
        here.map(move |(nsid, slice)| (nsid, (store, slice)))
    });
    let slices: BTreeMap<_, _> = slices.collect();
    let desired = |(nsid, (store, slice)): (&Nsid, _)| desired_slice(state, *nsid, store, slice);
    slices.into_iter().filter_map(desired).collect()
}

/// The entry for one slice in [`slices_of_server`], if that list has one.
pub fn slice_of_server(state: &State, server: ServerId, nsid: Nsid) -> Option<DesiredSlice> {
    let slice = state.slices.get(&nsid)?;
    let store = state.store(slice.store).filter(|s| s.server == server)?;
    desired_slice(state, nsid, store, slice)
}

/// The slices whose [`DesiredSlice`] may have changed after the entry at `log_index`, provided that no store has moved.
/// `None` if that is not known, or if there were more than `changes_max` changes.
pub fn slices_changed_after(
    state: &State,
    log_index: u64,
    changes_max: usize,
) -> Option<BTreeSet<Nsid>> {
    let slices = state.slices.changed_after(log_index)?;
    let volumes = state.volumes.changed_after(log_index)?;
    if slices.len() + volumes.len() > changes_max {
        return None;
    }
    let (mut slices, mut volumes): (BTreeSet<_>, BTreeSet<_>) =
        (slices.collect(), volumes.collect());
    let clones = volumes
        .iter()
        .flat_map(|id| state.volumes.with(VolumeMark::Origin(*id)));
    let clones: Vec<VolumeId> = clones.map(|(id, _)| *id).collect();
    volumes.extend(clones);
    for id in volumes {
        slices.extend(state.volumes.get(&id).into_iter().flat_map(|v| &v.slices));
        slices.extend(
            state
                .slices
                .with(SliceMark::LeftBy(id))
                .map(|(nsid, _)| nsid),
        );
    }
    Some(slices)
}

/// Reads the slice, its store, its volume, and that volume's origin and clones. If it ever reads more,
/// [`slices_changed_after`] must follow.
fn desired_slice(state: &State, nsid: Nsid, store: &Store, slice: &Slice) -> Option<DesiredSlice> {
    let volume = state.volumes.get(&slice.volume)?;
    Some(DesiredSlice {
        store: slice.store.disk(),
        store_uuid: store.uuid,
        nsid,
        volume: slice.volume,
        size_blocks: volume.growing_to.unwrap_or(volume.map.size_blocks),
        has_blocks: slice.size_blocks,
        shape: {
            let place = volume.map.place_of(slice.position);
            volume.map.shape.of_layer(place.layer)
        },
        position: slice.position,
        open_access: volume.open_access,
        parent: parent_of(state, volume, slice.store),
        // A restored state may not know that it was there: one made anew would look whole. Of a
        // clone, a store that was behind gets its slice when others may have written to theirs.
        confirmed: slice.confirmed || !volume.verified || !volume.isr.contains(&slice.store),
        remove: slice.dropped || state.is_to_go(slice.volume),
        generations: volume.verified.then(|| volume.generations()),
        backup: backup_for(volume, slice.store),
    })
}

/// What a store still needs of the backup that a volume is restored from.
fn backup_for(volume: &Volume, store: StoreId) -> String {
    let arriving = volume.arriving.as_ref();
    let arriving = arriving.filter(|arriving| arriving.stores.contains(&store));
    arriving.map_or_else(String::new, |arriving| arriving.backup.clone())
}

/// What the slice of a volume on a store begins with.
fn parent_of(state: &State, volume: &Volume, store: StoreId) -> Option<SliceParent> {
    let origin = volume.clone_of?;
    let of = state.volumes.get(&origin.volume)?;
    // After a drain was cancelled and restarted, the disk can have two slices of the origin. A clone of the one that is
    // leaving would keep it from being deleted.
    let stays = |theirs: &StoreId| {
        theirs.disk() == store.disk() && of.isr.contains(theirs) && !of.leaving.contains(theirs)
    };
    let place = volume.map.place_of_store(store)?;
    let staying = of.map.stores_at(place).find(stays);
    let theirs = staying.or_else(|| volume.beside(store, of))?;
    let (.., nsid) = of.parts().find(|(_, other, _)| *other == theirs)?;
    Some(SliceParent {
        nsid,
        generation: origin.generation,
    })
}

/// A volume that nobody has, which a storaged should bring up to date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct DesiredMaintenance {
    pub volume: VolumeId,
    /// Its name, for logs.
    pub name: String,
    /// Grows when something changed that may let it succeed where it has failed.
    pub due_index: u64,
    /// Head and snapshots; the pending one is to be completed.
    pub generations: VolumeGenerations,
    /// These are the generations of a backup of metad, and the stores may have others.
    pub unverified: bool,
    /// It is to be rolled back, when that snapshot is complete.
    #[wire(flat(to = rollback_to, before = rollback_before))]
    pub rollback: Option<Rollback>,
}

/// Host NQNs a storaged admits: clients, in order, the other storageds, and who reads snapshots.
pub fn known_hosts(state: &State) -> Vec<String> {
    let hosts = state.hosts.values().map(|h| h.host_nqn.clone());
    let servers = state.servers.values().map(|s| storaged_host_nqn(s.uuid));
    let reader = state.cluster.iter().map(|c| reader_host_nqn(c.uuid));
    hosts.chain(servers).chain(reader).collect()
}

/// The slices that who has the volume reads: its own, or those of the volume whose snapshot it shows.
pub fn slices_read<'s>(state: &'s State, volume: &'s Volume) -> &'s [Nsid] {
    let shown = volume.origin.and_then(|o| state.volumes.get(&o.volume));
    &shown.unwrap_or(volume).slices
}

/// Everything the storaged of a server should bring up to date, by volume.
pub fn maintenance_of_server(state: &State, server: ServerId) -> Vec<DesiredMaintenance> {
    let volumes = state.volumes.with(VolumeMark::Maintainer(server));
    let ours = volumes.filter_map(|(id, volume)| {
        let maintenance = volume.maintenance.filter(|m| m.server == server)?;
        Some(DesiredMaintenance {
            volume: *id,
            name: volume.name.clone(),
            due_index: maintenance.due_index,
            generations: volume.generations(),
            unverified: !volume.verified,
            rollback: volume.rollback,
        })
    });
    ours.collect()
}

/// Everything the clientd of a host should attach or detach, by volume.
pub fn attachments_of_host(state: &State, host: HostId) -> Vec<DesiredAttachment> {
    state
        .volumes
        .with(VolumeMark::Host(host))
        .filter_map(|(id, volume)| {
            let wanted = volume.desired == Some(host);
            let held = volume.attachment.filter(|a| a.host == host);
            if !wanted && held.is_none() {
                return None;
            }
            Some(DesiredAttachment {
                volume: *id,
                name: volume.name.clone(),
                size_blocks: volume.map.size_blocks,
                wanted,
                ready: volume.phase == Phase::Ready,
                epoch: held.map(|a| a.epoch),
                newest: volume.epoch,
                content: volume.content,
                slices: slice_addresses(state, volume),
                generations: volume.generations(),
                unverified: !volume.verified,
            })
        })
        .collect()
}

/// Where the slices of a volume are, by position; of a view those that it shows.
pub fn slice_addresses(state: &State, volume: &Volume) -> Vec<SliceAddress> {
    let joining: Vec<StoreId> = newcomers(volume).collect();
    slices_read(state, volume)
        .iter()
        .filter_map(|nsid| {
            let slice = state.slices.get(nsid)?;
            let store = state.store(slice.store)?;
            let server = state.servers.get(&store.server)?;
            Some(SliceAddress {
                store: slice.store,
                position: slice.position,
                nsid: *nsid,
                server: store.server,
                address: if server.left_out {
                    NOWHERE
                } else {
                    state.address_of(store)?
                },
                subsystem_nqn: server.subsystem_nqn.clone(),
                leaving: volume.leaving.contains(&slice.store),
                joining: joining.contains(&slice.store),
                layer: volume.map.place_of(slice.position).layer,
                replicas: volume.map.wanted,
                min_in_sync: match state.level() < Level(12) {
                    true => 0,
                    false => volume.min_in_sync,
                },
            })
        })
        .collect()
}
