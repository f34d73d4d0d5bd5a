//! Turns the plan for a volume without a record into the command that adopts it, and describes the result.

use crate::report::Recovered;
use crate::volume::Plan;
use control_state::{AdoptedSlice, Adoption, Domain, State, unfinished_remedy};
use shardmap::units::{MembershipSeq, Nsid, VolumeId};

pub(crate) fn adoption_of(state: &State, volume: VolumeId, plan: &Plan<'_>) -> Adoption {
    let parent = plan.clone_of.map(|origin| &state.volumes[&origin.volume]);
    let inherited = parent.and_then(|parent| state.domain_of(parent)).cloned();
    let existing = plan.slices.iter().map(|found| found.slice.nsid.0);
    let mut last_nsid = existing.fold(state.last_ids.nsid, u32::max);
    let slices = plan.map.slots().map(|(slot, _)| {
        let found = plan.slices.iter().find(|found| found.slice.slot == slot);
        last_nsid += u32::from(found.is_none()); // a blank replica
        AdoptedSlice {
            nsid: found.map_or(Nsid(last_nsid), |found| found.slice.nsid),
            size_blocks: found.map_or(0, |found| found.slice.size_blocks),
            in_sync: plan.in_sync.contains(&slot),
        }
    });
    Adoption {
        volume,
        recorded_seq: MembershipSeq(0),
        epoch: plan.epoch,
        seq: plan.seq,
        map: plan.map.clone(),
        slices: slices.collect(),
        clone_of: plan.clone_of,
        may_be_stale: false,
        backups: plan.backups.clone(),
        generations: plan.generations.clone(),
        open_access: plan.slices.iter().any(|found| found.slice.open_access),
        unfinished: plan.unfinished,
        domain: inherited.unwrap_or_else(|| failure_domain(state, plan)),
    }
}

/// Describes a volume that `state` has adopted according to `plan`.
pub(crate) fn summary(state: &State, id: VolumeId, plan: Plan<'_>) -> Recovered {
    let volume = &state.volumes[&id];
    let snapshot_name = |generation| Some(volume.snapshots.get(&generation)?.name.as_str());
    let remedy = unfinished_remedy(&volume.name, plan.unfinished, snapshot_name);
    Recovered {
        volume: id,
        size_bytes: volume.map.size_bytes(),
        replicas: volume.map.replicas(),
        domain: state.sets[&volume.set].domain.clone(),
        in_sync_slices: volume.isr.len(),
        stale_slices: volume.out_of_sync().count(),
        unused_slices: plan.unused_slices,
        snapshots: volume.snapshots.len(),
        clone_of: plan.clone_of,
        had_s3_replica: plan.had_s3_replica,
        s3_bucket: volume.s3_replica.as_ref().map(|s3| s3.bucket.clone()),
        lagging_slots: plan.lagging,
        doubt: plan.doubt,
        unfinished: plan
            .unfinished
            .operation()
            .map(|operation| (operation, remedy)),
    }
}

/// Returns the server as the failure domain, unless one server has two in-sync replicas of a shard.
fn failure_domain(state: &State, plan: &Plan<'_>) -> Domain {
    let map = &plan.map;
    let in_sync = map
        .full_slots()
        .filter(|(slot, _)| plan.in_sync.contains(slot));
    let placed = in_sync.filter_map(|(slot, store)| {
        let server = state.store(store.real_id())?.server;
        Some((server, map.group_of_slot(slot)))
    });
    let placed: Vec<_> = placed.collect();
    let shares_server = placed.iter().any(|(server, group)| {
        let mut others = placed.iter().filter(|(s, g)| s == server && g != group);
        others.any(|(_, other)| map.need_distinct_domains(*group, *other))
    });
    match shares_server {
        true => Domain::Store,
        false => Domain::Server,
    }
}
