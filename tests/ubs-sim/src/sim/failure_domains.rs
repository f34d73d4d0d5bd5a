//! Checks in every seed that metad never gives a new replica to a failure domain that has another replica of the same
//! shard. It looks at every new slice, so it covers creation, moves, replacement and added replicas alike.
//!
//! The rule is computed here and not by metad's functions, so that a fault in those is noticed.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use control_state::fixtures::move_targets::has_reached_destination;
use control_state::{Change, Domain, Phase, Slice, State, Subject, Volume};
use shardmap::map::ShardGroup;
use shardmap::units::{Nsid, ReplicaId, ShardIndex};

/// Returns the failure domain of a store under a rule, or `None` if its server lacks the label.
pub(crate) fn domain_of(state: &State, rule: &Domain, store: ReplicaId) -> Option<String> {
    let server = state.stores.get(&store.real_id())?.server;
    match rule {
        Domain::Store => Some(store.real_id().to_string()),
        Domain::Server => Some(server.to_string()),
        Domain::Label(key) => state.servers[&server].labels.get(key).cloned(),
    }
}

/// Describes how a new slice violates the rule, if it does. It may share a failure domain with the replica that it
/// replaces, and with replicas that are leaving or will leave.
fn violation(state: &State, rule: &Domain, volume: &Volume, slice: &Slice) -> Option<String> {
    let (map, store) = (&volume.map, slice.store);
    let Some(ours) = domain_of(state, rule, store) else {
        return Some(format!("{store} is in no failure domain"));
    };
    let place = map.group_of_slot(slice.position);
    for shard in map.period().filter(|shard| map.holds(place, *shard)) {
        for at in map.groups_of_shard(shard).filter(|at| *at != place) {
            let will_leave = |other| match (place.replica_set, at.replica_set) {
                (_, theirs) if theirs.is_s3() => volume.wanted_s3_replica().is_none(),
                (ours, _) if ours.is_s3() => is_surplus(volume, shard, at, other),
                // A change of stride replaces all replicas of the other stride.
                (ours, theirs) if map.counting_class(ours) != map.counting_class(theirs) => true,
                _ => map
                    .stores_of_group(at)
                    .any(|to| has_reached_destination(state, slice.volume, other, to.real_id())),
            };
            let conflicts = |other: &ReplicaId| {
                domain_of(state, rule, *other).as_ref() == Some(&ours)
                    && !volume.leaving.contains(other)
                    && !will_leave(*other)
            };
            if let Some(other) = map.stores_of_group(at).find(conflicts) {
                return Some(format!("{store} and {other} are both in {ours}"));
            }
        }
    }
    None
}

/// Returns whether a shard can do without the full replica on `store`, because another store is in sync in its `place`
/// or because enough other full replicas are. An S3 slice may then be placed in its failure domain.
fn is_surplus(volume: &Volume, shard: ShardIndex, place: ShardGroup, store: ReplicaId) -> bool {
    let map = &volume.map;
    let stays =
        |other| other != store && volume.isr.contains(&other) && !volume.leaving.contains(&other);
    let is_in_sync =
        |at: &ShardGroup| !at.replica_set.is_s3() && map.stores_of_group(*at).any(stays);
    let in_sync = map.groups_of_shard(shard).filter(is_in_sync);
    is_in_sync(&place) || in_sync.count() >= usize::from(map.replicas())
}

/// Returns whether a new slice replaces one on the same store (rules T16 and T17).
fn is_recreated(state: &State, slice: &Slice, changes: &[Change]) -> bool {
    let event = format!(
        "on {} is recreated,",
        state.store_name(slice.store.real_id())
    );
    changes.iter().any(|change| {
        matches!(change, Change::Noted(Subject::Volume(id), text) if *id == slice.volume && text.contains(&event))
    })
}

impl Sim {
    /// Returns the rule that the operator has requested. Only clusters with racks record it outside of metad.
    pub(crate) fn requested_domain(&self, volume: &Volume) -> Domain {
        let requested = self.losses.as_ref().map(|_| {
            let of_neighbour = self.neighbours.domain_of(&volume.name);
            of_neighbour.unwrap_or(&self.disk_layout.domain)
        });
        let rule = requested.or_else(|| self.metad.state.domain_of(volume));
        rule.cloned().unwrap_or_default()
    }

    /// Checks the slices that the last command has created. `minted_before` is the last slice number before it.
    pub(crate) fn check_failure_domains(&mut self, minted_before: u32, changes: &[Change]) {
        for nsid in (minted_before + 1..=self.metad.state.last_ids.nsid).map(Nsid) {
            let state = &self.metad.state;
            let Some(slice) = state.slices.get(&nsid) else {
                continue;
            };
            let volume = &state.volumes[&slice.volume];
            // A clone has no choice: it is placed on the stores of its parent, whose disks may have changed servers.
            // A recreated replica stays on its store too.
            if volume.clone_of.is_some() || is_recreated(state, slice, changes) {
                continue;
            }
            let rule = self.requested_domain(volume);
            let by_rack = matches!(rule, Domain::Label(_)) && volume.map.replicas() > 1;
            let rare = match volume.phase {
                Phase::Creating => Rare::CreatedByRack,
                Phase::Ready | Phase::RollingBack | Phase::Deleting => Rare::MovedByRack,
            };
            self.rare.add(rare, by_rack.into());
            if let Some(reason) = violation(state, &rule, volume, slice) {
                let name = volume.name.clone();
                self.log_volume_state(slice.volume);
                self.fail(format!(
                    "volume {name} violates its failure domain ({rule}): {reason}"
                ));
            }
        }
    }
}
