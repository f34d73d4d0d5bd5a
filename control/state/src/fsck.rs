//! Checks the internal consistency of the whole replicated state. It runs in tests after every command, for
//! `ubsctl meta fsck`, and when a member has loaded a Raft snapshot.

use super::limits;
use super::model::{GroupPart, GroupStep, Phase, Slice, State, Volume};
use crate::query::{is_rotation, offline_resilver_of, shard_without};
use shardmap::canary::{Mechanism, enabled};
use shardmap::device::{SectorSize, Via};
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::units::{Epoch, ReplicaId, VolumeId};
use std::collections::BTreeSet;
use std::fmt::Display;

/// An inconsistency in the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What is wrong, with the ids and values.
    pub sentence: String,
}

/// Returns every inconsistency found. The result is empty for a consistent state.
pub fn fsck(state: &State) -> Vec<Finding> {
    if state.volumes.is_indexed() && state.slices.is_indexed() {
        return check(state);
    }
    // Otherwise the check of each volume would scan all slices. The copy shares the records.
    let mut indexed = state.clone();
    indexed.reindex();
    check(&indexed)
}

fn check(state: &State) -> Vec<Finding> {
    let mut found = Findings(Vec::new());
    check_identities(state, &mut found);
    check_last_ids(state, &mut found);
    check_catalogue(state, &mut found);
    for (id, volume) in state.volumes.iter() {
        check_volume(state, *id, volume, &mut found);
        check_vm(volume, &mut found);
    }
    check_groups(state, &mut found);
    check_slices(state, &mut found);
    check_bounds(state, &mut found);
    let indexes = [
        ("volumes", state.volumes.is_consistent()),
        ("slices", state.slices.is_consistent()),
    ];
    for (what, is_consistent) in indexes {
        found.unless(is_consistent, || {
            format!("the index of {what} does not match the records")
        });
    }
    found.0
}

struct Findings(Vec<Finding>);

impl Findings {
    fn unless(&mut self, holds: bool, sentence: impl FnOnce() -> String) {
        if !holds {
            self.0.push(Finding {
                sentence: sentence(),
            });
        }
    }

    fn unique<T: Ord + Display>(&mut self, what: &str, items: impl Iterator<Item = T>) {
        let mut seen = BTreeSet::new();
        for item in items {
            let sentence = format!("two {what} are {item}");
            self.unless(seen.insert(item), || sentence);
        }
    }
}

fn check_identities(state: &State, found: &mut Findings) {
    found.unique("server names", state.servers.values().map(|s| &s.name));
    found.unique("server uuids", state.servers.values().map(|s| s.uuid));
    found.unique("store uuids", state.stores.values().map(|s| s.uuid));
    found.unique("host names", state.hosts.values().map(|h| &h.name));
    found.unique("host uuids", state.hosts.values().map(|h| h.uuid));
    found.unique("host NQNs", state.hosts.values().map(|h| &h.host_nqn));
    let living = state.volumes.values().filter(|v| !v.is_deleted());
    found.unique("volume names", living.map(|v| &v.name));
    let empty = state.servers.is_empty() && state.volumes.is_empty() && state.hosts.is_empty();
    found.unless(state.cluster.is_some() || empty, || {
        "the state has servers, hosts or volumes, but no cluster".into()
    });
}

fn check_last_ids(state: &State, found: &mut Findings) {
    let m = state.last_ids;
    let last = |id: Option<u32>| id.unwrap_or(0);
    let ids = [
        (
            "server",
            last(state.servers.last_key_value().map(|(k, _)| k.0)),
            m.server,
        ),
        (
            "store",
            last(state.stores.last_key_value().map(|(k, _)| k.0)),
            m.store,
        ),
        (
            "host",
            last(state.hosts.last_key_value().map(|(k, _)| k.0)),
            m.host,
        ),
        (
            "set",
            last(state.sets.last_key_value().map(|(k, _)| k.0)),
            m.set,
        ),
        (
            "nsid",
            last(state.slices.last_key_value().map(|(k, _)| k.0)),
            m.nsid,
        ),
    ];
    for (what, used, last_id) in ids {
        found.unless(used <= last_id, || {
            format!("{what} {used} is in use, but the last assigned ID is {last_id}")
        });
    }
    for store in state.stores.values() {
        found.unless(state.servers.contains_key(&store.server), || {
            format!("store {} is in unknown {}", store.uuid, store.server)
        });
    }
}

fn check_catalogue(state: &State, found: &mut Findings) {
    for (id, set) in &state.sets {
        let distinct: BTreeSet<_> = set.stores.iter().collect();
        found.unless(distinct.len() == set.stores.len(), || {
            format!("{id} has a store twice")
        });
        found.unless(
            set.stores
                .iter()
                .all(|s| state.store(s.real_id()).is_some()),
            || format!("{id} has an unknown store"),
        );
    }
}

fn check_slots(state: &State, volume: &Volume, found: &mut Findings) {
    let name = &volume.name;
    let map = &volume.map;
    let mut shards = map.period();
    let has_full_replica = |shard| map.stores_of(shard).any(|store| !map.is_s3_store(store));
    found.unless(shards.all(has_full_replica), || {
        format!("volume {name}: some shard is on none of {:?}", map.stores)
    });
    let mut moving = volume.leaving.union(&volume.joining);
    found.unless(moving.all(|s| map.slot_of(*s).is_some()), || {
        format!("volume {name}: a joining or leaving store has no replica slot")
    });
    found.unless(volume.joining.is_disjoint(&volume.isr), || {
        format!("volume {name}: an in-sync store is still marked as joining")
    });
    let is_stale = |s: &ReplicaId| {
        map.slot_of(*s).is_some() && (!volume.isr.contains(s) || volume.reverted_stores.contains(s))
    };
    found.unless(volume.divergent.iter().all(is_stale), || {
        format!("volume {name}: a divergent replica is in sync or has no replica slot")
    });
    let counts_held =
        !volume.awaits_verification() && !volume.held_members().is_subset(&volume.reverted_stores);
    found.unless(!counts_held, || {
        format!("volume {name}: a held replica counts as in sync")
    });
    found.unique(
        &format!("stores of volume {name}"),
        volume.map.slots().map(|(_, store)| store),
    );
    // A volume that is being deleted may have lost its stride set when one of its stores was removed.
    let set = state.sets.get(&volume.set);
    found.unless(
        set.map_or(volume.phase == Phase::Deleting, |s| {
            // A view has the stride set of its volume, which omits that volume's leaving stores.
            let settled = volume
                .map
                .stores_by_position()
                .filter(|_| volume.leaving.is_empty() && volume.origin.is_none());
            settled.is_none_or(|stores| is_rotation(&s.stores, &stores))
        }),
        || format!("volume {name}: its stores are not those of {}", volume.set),
    );
    found.unless(
        volume.isr.iter().all(|s| volume.map.stores.contains(s)),
        || format!("volume {name}: the in-sync set has a store that the volume does not use"),
    );
}

fn check_volume(state: &State, id: VolumeId, volume: &Volume, found: &mut Findings) {
    let name = &volume.name;
    check_slots(state, volume, found);
    found.unless(shard_without(&volume.map, &volume.isr).is_none(), || {
        format!("volume {name}: some shard has no in-sync replica")
    });
    found.unless(
        volume.phase == Phase::Deleting
            || volume.origin.is_some()
            || volume.slices.len() == volume.map.slots().count(),
        || {
            format!(
                "volume {name}: slices {:?} do not match its stores",
                volume.slices
            )
        },
    );
    let used = volume.desired.is_some() || volume.attachment.is_some();
    found.unless(!volume.is_restorable() || !used, || {
        format!("volume {name} was deleted, but a host still uses it")
    });
    let shown = !volume.snapshots.is_empty() || !volume.retained.is_empty();
    found.unless(
        !volume.retired || shown || volume.phase == Phase::Deleting,
        || format!("volume {name} is retired, but has no snapshots"),
    );
    let parts = volume
        .slices_by_slot()
        .filter(|_| volume.phase != Phase::Deleting);
    for (slot, store, nsid) in parts {
        let its = |s: &Slice| (s.volume, s.store, s.position) == (id, store, slot);
        found.unless(state.slices.get(&nsid).is_some_and(its), || {
            format!("volume {name}: {nsid} is not its slice on {store}")
        });
    }
    let confirmed = volume
        .slices
        .iter()
        .filter_map(|n| state.slices.get(n))
        .all(|s| s.confirmed || !volume.isr.contains(&s.store));
    let is_there = matches!(volume.phase, Phase::Ready | Phase::RollingBack);
    found.unless(is_there <= confirmed, || {
        format!("volume {name} is ready without all its slices")
    });
    check_origin(state, volume, found);
    check_clone(state, volume, found);
    check_retained(state, (id, volume), found);
    check_growth(state, volume, found);
    check_snapshots(volume, found);
    check_holder(state, volume, found);
    check_device(state, volume, found);
    check_s3_replica(state, volume, found);
    check_offline_resilver(state, (id, volume), found);
}

fn check_s3_replica(state: &State, volume: &Volume, found: &mut Findings) {
    let name = &volume.name;
    let has_slices = volume.origin.is_none() && volume.map.s3_stores().next().is_some();
    let newest = volume.s3_replica.as_ref().and_then(|s3| s3.newest.as_ref());
    found.unless(!has_slices || newest.is_some(), || {
        format!("volume {name} has S3 slices, but no backup for them")
    });
    let Some(s3) = &volume.s3_replica else {
        return;
    };
    let is_allowed =
        volume.origin.is_none() && !volume.open_access && volume.instant_restore.is_none();
    found.unless(is_allowed && state.level() >= Level(13), || {
        format!("volume {name} has an S3 replica, which it cannot have")
    });
    found.unless(!s3.removing || has_slices, || {
        format!("volume {name}: its S3 replica is being removed, but has no slices")
    });
    found.unless(
        // An adoption can record a backup whose snapshot only the verification finds.
        newest.is_none_or(|backup| backup.generation < volume.head || !volume.verified),
        || {
            format!(
                "volume {name}: the backup of its S3 replica is not older than its head, {}",
                volume.head
            )
        },
    );
}

fn check_device(state: &State, volume: &Volume, found: &mut Findings) {
    let (name, via) = (&volume.name, volume.via);
    found.unless(via == Via::Auto || volume.user().is_some(), || {
        format!("volume {name} is not in use, but has the front end {via}")
    });
    let snapshots = volume.snapshots.values().chain(volume.retained.values());
    let mut sizes = snapshots.map(|s| s.sector_size).chain([volume.sector_size]);
    let is_emulated = sizes.any(|size| size != SectorSize::Bytes4096);
    found.unless(!(is_emulated && volume.open_access), || {
        format!("volume {name} has open access and 512-byte sectors")
    });
    let level = state.level();
    found.unless(
        level >= Level(13) || (via == Via::Auto && !is_emulated),
        || format!("volume {name} has a front end or sector size that {level} does not support"),
    );
}

fn check_offline_resilver(state: &State, (id, volume): (VolumeId, &Volume), found: &mut Findings) {
    let name = &volume.name;
    let now = offline_resilver_of(state, state.applied_index, (id, volume));
    found.unless(volume.offline_resilver.is_some() == now.is_some(), || {
        let is = volume
            .offline_resilver
            .map_or("no server".into(), |m| m.server.to_string());
        format!("volume {name}: its offline resilver is assigned to {is}, which does not match its state")
    });
    let Some(offline_resilver) = volume.offline_resilver else {
        return;
    };
    let server = offline_resilver.server;
    found.unless(state.servers.contains_key(&server), || {
        format!("volume {name}: to be resilvered by unknown {server}")
    });
    found.unless(
        offline_resilver.epoch.is_none_or(|e| e == volume.epoch),
        || {
            let newest = volume.epoch;
            format!("volume {name}: resilvered by {server} under an epoch other than {newest}")
        },
    );
}

fn check_origin(state: &State, volume: &Volume, found: &mut Findings) {
    let Some(origin) = volume.origin else {
        return;
    };
    let name = &volume.name;
    let of = state.volumes.get(&origin.volume);
    let snapshot = of.and_then(|v| v.snapshots.get(&origin.generation));
    let complete = snapshot.is_some_and(|s| s.state == SnapshotState::Complete);
    found.unless(complete, || {
        format!("view {name}: its snapshot is missing or incomplete")
    });
    found.unless(
        volume.slices.is_empty() && volume.snapshots.is_empty(),
        || format!("view {name} has slices or snapshots of its own"),
    );
}

fn check_clone(state: &State, clone: &Volume, found: &mut Findings) {
    let name = &clone.name;
    let Some(origin) = clone.clone_of else {
        return found.unless(clone.flatten.is_none(), || {
            format!("volume {name} is being flattened, but is not a clone")
        });
    };
    let Some(of) = state.volumes.get(&origin.volume) else {
        found.unless(false, || format!("clone {name}: its parent does not exist"));
        return;
    };
    let has_same_pool = clone.pool == of.pool && clone.changing_pool == of.changing_pool;
    found.unless(has_same_pool, || {
        format!("clone {name} does not follow the pool of its parent")
    });
    let snapshot = of.snapshots.get(&origin.generation);
    let snapshot = snapshot.or_else(|| of.retained.get(&origin.generation));
    let complete = snapshot.is_some_and(|s| s.state == SnapshotState::Complete);
    // A restored metad may learn that the snapshot and its clones were deleted after the backup.
    let is_gone = snapshot.is_none() && clone.phase == Phase::Deleting;
    found.unless(complete || is_gone && state.level() >= Level(13), || {
        format!("clone {name}: its parent's snapshot is missing or incomplete")
    });
    found.unless(
        clone.is_beside(of) && clone.map.shape == of.map.shape,
        || {
            format!(
                "clone {name}: its slices are not on the same stores as those of {}, or are older",
                of.name
            )
        },
    );
}

fn check_retained(state: &State, (id, volume): (VolumeId, &Volume), found: &mut Findings) {
    for (generation, kept) in &volume.retained {
        let mut clones = state.clones_of(id, Some(*generation));
        let named = volume.snapshots.contains_key(generation);
        let is_needed = clones.next().is_some() || state.level() >= Level(12); // by a resilver
        found.unless(is_needed && !named, || {
            let (of, name) = (&volume.name, &kept.name);
            format!("snapshot {of}@{name} is retained, but is not needed or not deleted")
        });
    }
}

fn check_groups(state: &State, found: &mut Findings) {
    for (group, members) in &state.groups {
        let parts = members.iter().map(|(id, generation)| {
            let snapshot = state
                .volumes
                .get(id)
                .and_then(|v| v.snapshots.get(generation));
            snapshot.and_then(|s| s.part).filter(|p| p.group == *group)
        });
        let parts: Vec<_> = parts.collect();
        found.unless(parts.len() > 1 && parts.iter().all(Option::is_some), || {
            format!("group snapshot {group} has too few parts, or one is missing")
        });
        let cut = |p: &Option<GroupPart>| p.is_some_and(|p| p.step >= GroupStep::Cut);
        let some_cut = parts.iter().any(cut);
        found.unless(!some_cut || parts.iter().all(cut), || {
            format!("group snapshot {group} is cut in some volumes only")
        });
    }
    for (id, volume) in state.volumes.iter() {
        for (generation, snapshot) in &volume.snapshots {
            let pending = snapshot.state == SnapshotState::Pending;
            found.unless(pending || !snapshot.aborted, || {
                format!("snapshot {generation} of volume {id} is both complete and aborted")
            });
            let Some(part) = snapshot.part else { continue };
            let group = state.groups.get(&part.group);
            let listed = group.and_then(|members| members.get(id)) == Some(generation);
            found.unless(pending && listed && !snapshot.aborted, || {
                format!("snapshot {generation} of volume {id} is not a pending part of its group")
            });
            let holder = volume.holder_epoch();
            let is_unused = part.step == GroupStep::Held && volume.attachment.is_none();
            let idle = part.holder.is_none() && (part.step >= GroupStep::Cut || is_unused);
            let has_holder = idle || part.step == GroupStep::Complete || holder == part.holder;
            found.unless(has_holder, || {
                format!("snapshot {generation} of volume {id} waits for a holder that is gone")
            });
        }
    }
}

fn check_growth(state: &State, volume: &Volume, found: &mut Findings) {
    let (name, size) = (&volume.name, volume.map.size_blocks);
    found.unless(volume.growing_to.is_none_or(|to| to > size), || {
        format!("volume {name}: its growth target does not exceed its {size} blocks")
    });
    let slices = volume.slices.iter().filter_map(|n| state.slices.get(n));
    let short = slices
        .filter(|s| s.confirmed && s.size_blocks < size)
        .count();
    found.unless(short == 0 || volume.phase == Phase::Creating, || {
        format!("volume {name}: {short} slices are smaller than the volume")
    });
}

fn check_snapshots(volume: &Volume, found: &mut Findings) {
    let name = &volume.name;
    found.unless(volume.generations().is_valid(), || {
        format!(
            "volume {name}: its snapshots do not fit its head, {}",
            volume.head
        )
    });
    let names = volume.snapshots.values().map(|s| &s.name);
    found.unique(&format!("snapshots of volume {name}"), names);
    found.unless(!volume.open_access || volume.snapshots.is_empty(), || {
        format!("volume {name}: open to standard hosts and has snapshots")
    });
    let rolls = volume.phase == Phase::RollingBack;
    found.unless(rolls == volume.rollback.is_some(), || {
        format!("volume {name}: its phase does not match its rollback record")
    });
    for generation in volume.rollback.iter().flat_map(|r| [r.to, r.before]) {
        found.unless(volume.snapshots.contains_key(&generation), || {
            format!("volume {name}: its rollback needs the missing snapshot {generation}")
        });
    }
}

fn check_holder(state: &State, volume: &Volume, found: &mut Findings) {
    let name = &volume.name;
    if let Some(held) = volume.attachment {
        found.unless(held.epoch == volume.epoch && held.epoch > Epoch(0), || {
            format!(
                "volume {name}: held under {} and its epoch is {}",
                held.epoch, volume.epoch
            )
        });
        found.unless(held.since <= held.epoch, || {
            format!(
                "volume {name}: held since {}, after its epoch {}",
                held.since, held.epoch
            )
        });
        found.unless(volume.phase == Phase::Ready, || {
            format!("volume {name}: held and not ready")
        });
    }
    for host in [
        volume.desired,
        volume.attachment.map(|a| a.host),
        volume.standby(),
    ]
    .into_iter()
    .flatten()
    {
        found.unless(state.hosts.contains_key(&host), || {
            format!("volume {name}: unknown {host}")
        });
    }
    let idle = volume.desired.is_none() && volume.attachment.is_none();
    found.unless(volume.phase != Phase::Deleting || idle, || {
        format!("volume {name} is being deleted while a host uses it")
    });
}

fn check_vm(volume: &Volume, found: &mut Findings) {
    let name = &volume.name;
    let is_consistent = match volume.vm {
        true => volume.assignment > 0 && volume.user().is_some(),
        false => volume.assignment == 0 && !volume.released && volume.pair.is_none(),
    };
    found.unless(is_consistent, || {
        format!(
            "volume {name}: its assignment {} does not match its use as a guest's disk",
            volume.assignment
        )
    });
    found.unless(!volume.released || volume.holder_epoch().is_none(), || {
        format!("volume {name} is both released and held")
    });
    // The simulator must detect this canary by its effect on the data.
    let is_outdated =
        volume.equal.is_some() && !volume.released && enabled(Mechanism::EqualUsedTwice);
    found.unless(!is_outdated, || {
        format!("volume {name} has kept the report of equal stores after a grant")
    });
    let Some(pair) = &volume.pair else { return };
    let (holder, standby) = (pair.holder.host, pair.standby.host);
    let has_roles = volume.desired == Some(holder)
        && volume.user() == Some(holder)
        && holder != standby
        && pair.member(pair.source).is_some()
        && pair.standby_assignment > 0;
    found.unless(has_roles, || {
        format!("volume {name}: its pair of {holder} and {standby} does not match its attachment")
    });
    let can_migrate = volume.phase == Phase::Ready
        && volume.verified
        && volume.origin.is_none()
        && volume.via != Via::NbdTcp;
    found.unless(can_migrate, || {
        format!("volume {name} has a pair, but cannot migrate")
    });
}

fn check_slices(state: &State, found: &mut Findings) {
    for (nsid, slice) in state.slices.iter() {
        let volume = state.volumes.get(&slice.volume);
        let listed = volume.is_some_and(|v| v.slices.contains(nsid));
        found.unless(volume.is_some() && listed != slice.dropped, || {
            format!("{nsid} belongs to no volume, or to one that has left it")
        });
        if slice.dropped {
            continue;
        }
        let at = volume.and_then(|v| v.map.stores.get(usize::from(slice.position)));
        found.unless(at == Some(&slice.store), || {
            format!(
                "{nsid} is on {} at position {}, the map differs",
                slice.store, slice.position
            )
        });
    }
}

fn check_bounds(state: &State, found: &mut Findings) {
    found.unless(state.events.len() <= limits::EVENTS_MAX, || {
        "too many events".into()
    });
    found.unless(
        state.snapshot_count() <= limits::SNAPSHOTS_CLUSTER_MAX,
        || "too many snapshots".into(),
    );
    found.unless(state.clients.len() <= limits::CLIENTS_MAX, || {
        "too many clients".into()
    });
    let mut indexes = state.events.iter().map(|e| e.index);
    let mut next = indexes.next().unwrap_or(0);
    for index in indexes {
        found.unless(index == next + 1, || {
            format!("event {index} follows event {next}")
        });
        next = index;
    }
    found.unless(
        state.events.is_empty() || next == state.last_ids.event,
        || {
            format!(
                "the last event is {next}, but the last assigned index is {}",
                state.last_ids.event
            )
        },
    );
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::TestCluster;
    use crate::table::SEARCHED;

    #[test]
    fn a_state_without_indexes_needs_no_more_searching() {
        let mut cluster = TestCluster::with_servers(3);
        cluster.ready_volume();
        let searched = |state: &State| {
            SEARCHED.set(0);
            assert_eq!(fsck(state), []);
            SEARCHED.get()
        };
        let indexed = searched(&cluster.state);
        assert_eq!(searched(&cluster.state.without_index()), indexed);
    }
}
