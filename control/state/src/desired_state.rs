//! Computes the *desired state* that metad sends to each daemon: the slices (parts of volumes) that a server should
//! hold, the detached volumes that it should resilver, and the volumes that a host should attach.
//!
//! It is derived from the replicated state. A daemon watches it by the `desired_index` of its server or host, which is
//! the log index of the last change with the lineage in the high bits. A watch therefore needs no polling and can
//! resume on any member, even one that was restored from a backup.

use super::command::SliceAddress;
use super::data_path::SliceAccess;
use super::indexes::{SliceKey, VolumeKey};
use super::model::{
    Content, HostId, Phase, Rollback, Slice, State, Store, Volume, reader_host_nqn,
    storaged_host_nqn,
};
use super::s3_replica::S3Backup;
use super::security::SecurityMode;
use super::wire;
use crate::guesses::{Guesses, HeadGuesses};
use crate::query::{joining_replicas, successor};
use crate::reservation::Reservation;
use serde::{Deserialize, Serialize};
use shardmap::device::{SectorSize, Via};
use shardmap::generations::VolumeGenerations;
use shardmap::level::Level;
use shardmap::map::Shape;
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use ubs_capnp::Wire;
use uuid::Uuid;

pub use crate::query::{policy_of_host, policy_of_server};

/// The address that clients get for a server or a replica that they must not use. No server can listen on it.
pub const UNREACHABLE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The number of bits of a `desired_index` that hold the log index. The bits above them hold the lineage.
pub(super) const LOG_INDEX_BITS: u32 = 48;

/// Returns whether metad was restored from a backup between two values of a `desired_index`. If so, metad has lost the
/// registrations that were made after the backup.
pub const fn was_restored_between(before: u64, after: u64) -> bool {
    before >> LOG_INDEX_BITS != after >> LOG_INDEX_BITS
}

/// Returns the lineage that a `desired_index` belongs to, as [`Epoch::lineage`] counts it.
pub const fn lineage_of(desired_index: u64) -> u64 {
    (desired_index >> LOG_INDEX_BITS) + 1
}

/// Returns whether a desired state belongs to an earlier lineage than `epoch`. The current lineage may never have had
/// the snapshot changes that it describes.
pub const fn is_of_earlier_lineage(desired_index: u64, epoch: Epoch) -> bool {
    lineage_of(desired_index) < epoch.lineage()
}

/// A slice that a store should hold or remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct DesiredSlice {
    /// The store, which belongs to the requesting server.
    pub store: StoreId,
    pub store_uuid: Uuid,
    pub nsid: Nsid,
    pub volume: VolumeId,
    /// The volume size that the slice should cover, in blocks.
    pub size_blocks: u64,
    /// The volume size that the slice covers, in blocks, as last reported by the storaged.
    pub has_blocks: u64,
    pub shape: Shape,
    /// The slice's replica slot.
    pub position: u16,
    /// Any known host may do IO without a session.
    pub open_access: bool,
    /// For a clone, the parent's slice and snapshot.
    #[wire(flat(nsid = parent_nsid, generation = parent_generation))]
    pub parent: Option<SliceParent>,
    /// If the slice is missing, it must be created as incomplete and resilvered: it existed before, or has missed
    /// writes.
    pub confirmed: bool,
    /// The storaged should remove the slice, and confirm that with `ConfirmSliceGone`.
    pub remove: bool,
    /// The volume's generations. The store should drop every generation before the head that is not a snapshot. `None`
    /// means that nothing may be dropped, because a restored metad does not know which snapshots exist.
    #[wire(by = wire::generations)]
    pub generations: Option<VolumeGenerations>,
    /// The backup from which to fetch the first snapshot, or empty if there is nothing to fetch.
    pub backup: String,
    /// Set for a slice of an S3 replica: the newest backup that it should read from.
    #[wire(flag = is_s3)]
    pub s3: Option<S3Backup>,
    /// The slice must not depend on a parent, so the storaged flattens it if it does. During a flatten, `parent` is
    /// still set, and a missing slice is created as a clone.
    pub independent: bool,
    pub access: SliceAccess,
    /// The slice's share of the volume's reservation, in bytes.
    pub reserved_bytes: u64,
    /// The space of its snapshots does not count towards `reserved_bytes`.
    pub reservation_excludes_snapshots: bool,
    /// The store must make a block's new checksum durable before it overwrites the block (rule J5).
    pub durable_checksums: bool,
    /// The slice must not be created if it is missing, because the volume may have left the store (rule T18).
    pub awaits_inventory: bool,
    /// If not zero, a removal waits for a stamp with at least this seq (rule V23). The storaged keeps a slice that it
    /// should `remove`, and reports when any other slice has the stamp.
    pub awaited_stamp: MembershipSeq,
    /// The position at which the operator last cleared the volume's guesses, counted like a `desired_index`, or 0. The
    /// store may forget the guesses that metad recorded earlier in that lineage (rule Q5).
    pub guesses_cleared_index: u64,
    /// metad awaits the report of a held slice, even if the slice is missing (rule B21).
    pub held: bool,
}

/// The snapshot that a clone's slice starts from: a complete snapshot of another slice on the same store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceParent {
    pub nsid: Nsid,
    pub generation: Generation,
}

/// A volume that a host should attach or detach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct DesiredAttachment {
    pub volume: VolumeId,
    /// Its name, for the device link.
    pub name: String,
    pub size_blocks: u64,
    /// Whether the host should attach the volume. Otherwise it should detach it.
    pub wanted: bool,
    /// Whether the volume is ready, so that `Attach` will not be refused because of its phase.
    pub ready: bool,
    /// The epoch of this host's attachment, or `None` if metad records none.
    pub epoch: Option<Epoch>,
    /// The newest epoch that was issued to any holder of the volume, or `Epoch(0)` if there is none yet.
    pub newest: Epoch,
    pub content: Content,
    /// The current addresses of the slices. A server's address can change.
    pub slices: Vec<SliceAddress>,
    /// The head and the snapshots. The holder must complete the pending snapshot.
    pub generations: VolumeGenerations,
    /// The generations come from a metadata backup, and the stores may have different ones.
    pub unverified: bool,
    /// The ticket for `epoch`, or empty. The leader adds it for a host that has proved its identity.
    pub ticket: Vec<u8>,
    /// Whether the volume keeps a replica that is much slower than the others, such as a distant one.
    pub keep_slow_replicas: bool,
    /// The limit on operations per second, or 0 if there is none.
    pub iops_max: u64,
    /// The limit on bytes per second, or 0 if there is none.
    pub bytes_per_s_max: u64,
    /// Set for the disk of a virtual machine.
    #[wire(flag = is_vm)]
    pub vm: Option<VmAttachment>,
    /// The in-sync stores whose disks were reverted or replaced. An idle holder would not notice that by itself.
    pub reverted_stores: BTreeSet<ReplicaId>,
    /// The guessed blocks whose overwrites the holder should report.
    pub guesses: HeadGuesses,
}

/// A host's role in a live migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum PairRole {
    /// No other host has the volume.
    #[default]
    Sole,
    /// The host has the epoch, or should ask for it.
    Holder,
    /// The host has a device, but no epoch.
    Standby,
}

/// What a host needs to keep a device while it has no epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct VmAttachment {
    /// Stays the same for as long as this host has the volume, and is higher if it gets the volume again.
    pub assignment: u64,
    pub role: PairRole,
    pub is_target: bool,
    /// The standby has asked for a switchover.
    pub requested: bool,
    pub via: Via,
    pub sector_size: SectorSize,
    /// The stores that a standby must reach before it creates its device. Empty in the other roles.
    pub required_stores: BTreeSet<ReplicaId>,
}

impl VmAttachment {
    fn of(volume: &Volume, host: HostId) -> Self {
        let mut vm = Self {
            assignment: volume.assignment,
            via: volume.via,
            sector_size: volume.sector_size,
            ..Self::default()
        };
        let Some(pair) = &volume.pair else {
            return vm;
        };
        (vm.role, vm.is_target, vm.requested) =
            (PairRole::Holder, host != pair.source, pair.requested);
        if pair.standby.host == host {
            (vm.role, vm.assignment) = (PairRole::Standby, pair.standby_assignment);
            vm.required_stores = &volume.isr - &volume.divergent; // a divergent replica has no address
            vm.required_stores
                .retain(|store| !pair.offline.contains(&store.real_id()));
        }
        vm
    }
}

impl DesiredAttachment {
    pub fn is_standby(&self) -> bool {
        self.vm
            .as_ref()
            .is_some_and(|vm| vm.role == PairRole::Standby)
    }

    /// Returns whether the attachment with epoch `granted` was ended without the host, by a forced detach. The host may
    /// since have been asked to attach the volume again. Returns false if this desired state is older than the grant.
    pub fn has_ended(&self, granted: Epoch) -> bool {
        self.newest >= granted && self.epoch != Some(granted)
    }
}

/// The address that metad has recorded for a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub struct StoreAddress {
    pub store: Uuid,
    /// `None` stands for the address of the store's server.
    pub address: Option<SocketAddr>,
}

/// Returns the recorded address of each store of a server.
pub fn store_addresses_of_server(state: &State, server: ServerId) -> Vec<StoreAddress> {
    let stores = state.stores.values().filter(|s| s.server == server);
    let addresses = stores.map(|s| StoreAddress {
        store: s.uuid,
        address: s.address,
    });
    addresses.collect()
}

/// Returns the slices that a server's storaged should hold or remove, ordered by NSID.
pub fn slices_of_server(state: &State, server: ServerId) -> Vec<DesiredSlice> {
    let stores = state.stores.iter().filter(|(_, s)| s.server == server);
    let slices = stores.flat_map(|(id, _)| {
        let here = state.slices.by_key(SliceKey::Store(*id));
        let discarded = state
            .recovery()
            .discarded
            .get(id)
            .into_iter()
            .flat_map(BTreeMap::keys);
        here.map(|(nsid, _)| nsid).chain(discarded)
    });
    let slices: BTreeSet<&Nsid> = slices.collect();
    slices
        .into_iter()
        .filter_map(|nsid| slice_of_server(state, server, *nsid))
        .collect()
}

/// Returns the entry for one slice in [`slices_of_server`], if that list has one.
pub fn slice_of_server(state: &State, server: ServerId, nsid: Nsid) -> Option<DesiredSlice> {
    let own = |store| state.store(store).filter(|s| s.server == server);
    if let Some(slice) = state.slices.get(&nsid)
        && let Some(store) = own(slice.store.real_id())
    {
        return desired_slice(state, nsid, store, slice);
    }
    let mut discarded = state.recovery().discarded.iter();
    discarded
        .find_map(|(id, slices)| Some(removal(state, (*id, own(*id)?), nsid, *slices.get(&nsid)?)))
}

/// Returns the request to remove a leftover slice, of which metad knows only the NSID and the volume.
fn removal(
    state: &State,
    (id, store): (StoreId, &Store),
    nsid: Nsid,
    volume: VolumeId,
) -> DesiredSlice {
    let record = state.volumes.get(&volume);
    DesiredSlice {
        store: id,
        store_uuid: store.uuid,
        nsid,
        volume,
        size_blocks: 0,
        has_blocks: 0,
        shape: Shape::single(1),
        position: 0,
        open_access: false,
        parent: None,
        confirmed: true,
        remove: true,
        generations: None,
        backup: String::new(),
        s3: None,
        independent: false,
        access: record
            .map(|record| state.slice_access(volume, record))
            .unwrap_or_default(),
        reserved_bytes: 0,
        reservation_excludes_snapshots: false,
        awaits_inventory: false,
        awaited_stamp: MembershipSeq(0),
        durable_checksums: false,
        guesses_cleared_index: 0,
        held: false,
    }
}

/// Returns the slices whose [`DesiredSlice`] may have changed after the entry at `log_index`, provided that no store
/// has moved. Returns `None` if that is not known, or if there were more than `changes_max` changes.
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
        .flat_map(|id| state.volumes.by_key(VolumeKey::Origin(*id)));
    let clones: Vec<VolumeId> = clones.map(|(id, _)| *id).collect();
    volumes.extend(clones);
    let discarded = state.recovery().discarded.values().flatten();
    slices.extend(
        discarded
            .filter(|(_, id)| volumes.contains(id))
            .map(|(nsid, _)| nsid),
    );
    for id in volumes {
        slices.extend(state.volumes.get(&id).into_iter().flat_map(|v| &v.slices));
        slices.extend(
            state
                .slices
                .by_key(SliceKey::LeftBy(id))
                .map(|(nsid, _)| nsid),
        );
    }
    Some(slices)
}

/// Reads the slice, its store, its volume, and that volume's origin, clones and dropped slices. If it reads more,
/// [`slices_changed_after`] must follow. A command that changes other inputs of the access marks the volume as changed.
fn desired_slice(state: &State, nsid: Nsid, store: &Store, slice: &Slice) -> Option<DesiredSlice> {
    let volume = state.volumes.get(&slice.volume)?;
    let is_s3 = !slice.dropped && volume.map.is_s3_slot(slice.position);
    let s3_replica = volume.s3_replica.as_ref().filter(|_| is_s3);
    Some(DesiredSlice {
        store: slice.store.real_id(),
        store_uuid: store.uuid,
        nsid,
        volume: slice.volume,
        size_blocks: volume.target_blocks(),
        has_blocks: slice.size_blocks,
        shape: {
            let shard_group = volume.map.group_of_slot(slice.position);
            volume.map.shape.of_replica_set(shard_group.replica_set)
        },
        position: slice.position,
        open_access: volume.open_access,
        parent: parent_of(state, volume, slice.store).filter(|_| !is_s3),
        // A restored state may not know that the slice existed, and a newly created one would look complete. An
        // out-of-sync store gets its slice of a clone late, when the other replicas may already have writes.
        confirmed: slice.confirmed || !volume.verified || !volume.isr.contains(&slice.store),
        remove: slice.dropped || state.should_remove_slices(slice.volume),
        generations: volume.verified.then(|| volume.generations()),
        backup: backup_for(volume, slice.store),
        s3: s3_replica.and_then(|s3_replica| s3_replica.newest.clone()),
        independent: volume.clone_of.is_none() || volume.flatten.is_some(),
        access: state.slice_access(slice.volume, volume),
        awaits_inventory: volume.awaits_inventory(),
        awaited_stamp: awaited_stamp(state, volume, slice),
        guesses_cleared_index: volume.guesses.cleared_index,
        held: !slice.dropped && volume.is_held(slice.store),
        durable_checksums: volume.durable_checksums.is_enabled(volume.map.replicas()),
        reservation_excludes_snapshots: volume.reservation == Reservation::Guaranteed,
        reserved_bytes: match slice.dropped {
            true => 0,
            false => volume.share_at(volume.reservation, volume.target_blocks(), slice.position),
        },
    })
}

fn awaited_stamp(state: &State, volume: &Volume, slice: &Slice) -> MembershipSeq {
    if volume.phase == Phase::Deleting {
        return MembershipSeq(0);
    }
    if slice.dropped {
        return slice.awaited_stamp;
    }
    let waiting = state.slices_awaiting_stamp(slice.volume);
    let oldest = waiting.map(|(_, dropped)| dropped.awaited_stamp).min();
    oldest.unwrap_or(MembershipSeq(0))
}

/// Returns the backup that a store still has to fetch for an instant restore, or an empty string.
fn backup_for(volume: &Volume, store: ReplicaId) -> String {
    let instant_restore = volume.instant_restore.as_ref();
    let instant_restore =
        instant_restore.filter(|instant_restore| instant_restore.stores.contains(&store));
    instant_restore.map_or_else(String::new, |instant_restore| {
        instant_restore.backup.clone()
    })
}

/// Returns the parent slice and snapshot of a clone's slice on a store.
fn parent_of(state: &State, volume: &Volume, store: ReplicaId) -> Option<SliceParent> {
    let origin = volume.clone_of?;
    let of = state.volumes.get(&origin.volume)?;
    let theirs = volume.alias_in(store, of)?;
    let (.., nsid) = of.slices_by_slot().find(|(_, other, _)| *other == theirs)?;
    Some(SliceParent {
        nsid,
        generation: origin.generation,
    })
}

/// A detached volume on which a storaged should run an offline resilver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
#[wire(name = desired_maintenance)]
pub struct DesiredOfflineResilver {
    pub volume: VolumeId,
    /// Its name, for logs.
    pub name: String,
    /// Increases with each change that may let a failed attempt succeed.
    pub due_index: u64,
    /// The head and the snapshots. The storaged must complete the pending snapshot.
    pub generations: VolumeGenerations,
    /// The generations come from a metadata backup, and the stores may have different ones.
    pub unverified: bool,
    /// The rollback to perform once the pending snapshot is complete.
    #[wire(flat(to = rollback_to, before = rollback_before))]
    pub rollback: Option<Rollback>,
    /// The epoch under which the storaged holds the volume. Always `None` while security is off.
    pub epoch: Option<Epoch>,
    /// The ticket for `epoch`, or empty. The leader adds it for a server that has proved its identity.
    pub ticket: Vec<u8>,
    /// The lowest number of in-sync replicas of a shard. The volume with the fewest goes first.
    pub fewest_in_sync: u8,
}

/// Returns the host NQNs that a storaged admits: the hosts in order of ID, then the storageds, then the snapshot
/// reader.
pub fn known_hosts(state: &State) -> Vec<String> {
    let hosts = state.hosts.values().map(|h| h.host_nqn.clone());
    let servers = state.servers.values().map(|s| storaged_host_nqn(s.uuid));
    let reader = state.cluster.iter().map(|c| reader_host_nqn(c.uuid));
    hosts.chain(servers).chain(reader).collect()
}

/// Returns the slices that a volume's holder reads. For a view, these are the slices of the snapshot's volume.
pub fn slices_read<'s>(state: &'s State, volume: &'s Volume) -> &'s [Nsid] {
    let shown = volume.origin.and_then(|o| state.volumes.get(&o.volume));
    &shown.unwrap_or(volume).slices
}

/// Returns the offline resilvers that a server's storaged should run, ordered by volume.
pub fn offline_resilvers_of_server(state: &State, server: ServerId) -> Vec<DesiredOfflineResilver> {
    let is_secured = state.security().mode != SecurityMode::Off;
    let volumes = state.volumes.by_key(VolumeKey::ResilverServer(server));
    let ours = volumes.filter_map(|(id, volume)| {
        let offline_resilver = volume.offline_resilver.filter(|m| m.server == server)?;
        Some(DesiredOfflineResilver {
            volume: *id,
            name: volume.name.clone(),
            due_index: offline_resilver.due_index,
            generations: volume.generations_for_holder(),
            unverified: !volume.verified,
            rollback: volume.rollback,
            epoch: offline_resilver.epoch.filter(|_| is_secured),
            fewest_in_sync: volume.fewest_in_sync(|_| true),
            ticket: Vec::new(),
        })
    });
    ours.collect()
}

/// Returns the volumes that a host's clientd should attach or detach, ordered by volume.
pub fn attachments_of_host(state: &State, host: HostId) -> Vec<DesiredAttachment> {
    state
        .volumes
        .by_key(VolumeKey::Host(host))
        .filter_map(|(id, volume)| {
            let member = volume.pair.as_ref().and_then(|pair| pair.member(host));
            let wanted = member.map_or(volume.desired == Some(host), |member| !member.leaving);
            let held = volume.attachment.filter(|a| a.host == host);
            if !wanted && held.is_none() && member.is_none() {
                return None;
            }
            Some(DesiredAttachment {
                volume: *id,
                name: volume.name.clone(),
                size_blocks: volume.map.size_blocks,
                wanted,
                ready: volume.phase == Phase::Ready && !volume.awaits_inventory(),
                epoch: held.map(|a| a.epoch),
                newest: volume.epoch,
                content: volume.content,
                slices: slice_addresses(state, volume),
                generations: volume.generations_for_holder(),
                unverified: !volume.verified,
                ticket: Vec::new(),
                // The replicas in a slower pool must not be measured against those that they replace.
                keep_slow_replicas: volume.keep_slow_replicas || volume.changing_pool,
                iops_max: volume.iops_max,
                bytes_per_s_max: volume.bytes_per_s_max,
                vm: volume.vm.then(|| VmAttachment::of(volume, host)),
                reverted_stores: &volume.reverted_stores & &volume.isr,
                guesses: match state.level() >= Guesses::OVERWRITES_SINCE {
                    true => volume.guesses.in_head(),
                    false => HeadGuesses::default(),
                },
            })
        })
        .collect()
}

/// Returns whether the holder should remove a store from the in-sync set. The removal of a surplus full replica pauses
/// whenever the S3 replica stops protecting its shards (rule V14).
fn may_leave_now(volume: &Volume, store: ReplicaId) -> bool {
    let is_paused = || {
        volume.isr.contains(&store)
            && successor(volume, store).is_none()
            && volume.awaits_s3_replica(store)
    };
    volume.leaving.contains(&store) && !is_paused()
}

/// Returns the addresses of a volume's slices, in slot order. For a view, these are the slices of the snapshot's
/// volume.
pub fn slice_addresses(state: &State, volume: &Volume) -> Vec<SliceAddress> {
    let joining: Vec<ReplicaId> = joining_replicas(volume).collect();
    slices_read(state, volume)
        .iter()
        .filter_map(|nsid| {
            let slice = state.slices.get(nsid)?;
            let store = state.store(slice.store.real_id())?;
            let server = state.servers.get(&store.server)?;
            // The holder of an unverified volume needs the stamps of all stores.
            let is_divergent = volume.verified && state.is_divergent(slice);
            Some(SliceAddress {
                store: slice.store,
                position: slice.position,
                nsid: *nsid,
                server: store.server,
                address: if server.left_out || is_divergent {
                    UNREACHABLE_ADDRESS
                } else {
                    state.address_of(store)?
                },
                subsystem_nqn: server.subsystem_nqn.clone(),
                leaving: may_leave_now(volume, slice.store),
                joining: joining.contains(&slice.store),
                replica_set: volume.map.group_of_slot(slice.position).replica_set,
                replicas: volume.map.desired_replicas,
                strides_apart: volume.map.strides_apart,
                min_in_sync: match state.level() < Level(12) {
                    true => 0,
                    false => volume.min_in_sync,
                },
            })
        })
        .collect()
}
