//! Varies the additional volumes (*neighbours*) in simulations that permanently lose servers or hosts (`losses.rs`), so
//! that recovery is tested with many layouts. The volumes differ in replica count, stride and failure domain. The
//! simulated operator also moves replicas and changes the replica count.

use super::Neighbours;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::losses::{REPLICAS_MAX, draw_domain};
use control_state::{Command, Domain, NewVolume, Phase, Reply, VolumeChange};
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeMap;

const COUNT: u64 = 8;
/// Ring layouts wider than the number of racks can only be repaired in pieces.
const STRIDE_MAX: u64 = 5;
/// One action in this many moves a replica or changes the number of replicas.
const CHANGE_ONE_IN: u64 = 100;

/// The failure domain that the operator has asked for, by volume name.
#[derive(Debug, Default)]
pub(super) struct Mixed(BTreeMap<String, Domain>);

impl Neighbours {
    pub(crate) fn mixed(seed: u64) -> Self {
        Self {
            count: COUNT,
            groups: None,
            clones: None,
            sparse: None,
            instant_restores: None,
            in_sectors: false,
            mixed: Some(Mixed::default()),
            ..Self::draw(seed)
        }
    }

    pub(crate) fn domain_of(&self, name: &str) -> Option<&Domain> {
        self.mixed.as_ref()?.0.get(name)
    }

    /// Varies the options of a new volume. One in three has a single replica; these are the smallest, so the leader
    /// tries to repair them first.
    pub(super) fn vary(&mut self, like: NewVolume) -> NewVolume {
        let Some(Mixed(domains)) = &mut self.mixed else {
            return like;
        };
        let prng = &mut self.prng;
        let replicas = prng.within(1, REPLICAS_MAX.into());
        let (stride, shards) = if replicas == 1 {
            let stride = prng.within(1, 3);
            (stride, stride)
        } else {
            (prng.within(replicas, STRIDE_MAX), prng.within(3, 5))
        };
        let replicas = u8::try_from(replicas).expect("few");
        let domain = draw_domain(prng);
        domains.insert(like.name.clone(), domain.clone());
        NewVolume {
            size_bytes: shards * like.shard_bytes,
            replicas,
            stride: Some(u16::try_from(stride).expect("small")),
            min_in_sync: like.min_in_sync.min(replicas),
            domain,
            ..like
        }
    }
}

impl Sim {
    /// Creates a neighbour and returns it, unless metad refuses.
    pub(crate) fn create_extra_neighbour(&mut self) -> Option<VolumeId> {
        let id = super::state::volume_id(self.neighbours.created);
        self.create_neighbour();
        self.neighbours.has(id).then_some(id)
    }

    /// Grows a random neighbour, and returns it if it is growing now.
    pub(crate) fn grow_any_neighbour(&mut self) -> Option<VolumeId> {
        if self.neighbours.all.is_empty() {
            return None;
        }
        let id = self.neighbours.any();
        self.grow_neighbour(id);
        self.metad.state.volumes[&id].growing_to.map(|_| id)
    }

    pub(crate) fn forget_neighbour(&mut self, id: VolumeId) {
        self.neighbours.all.remove(&id);
    }

    /// Returns whether a deletion would hide that a creation or a growth never ends.
    pub(super) fn must_not_be_deleted(&self, id: VolumeId) -> bool {
        let volume = &self.metad.state.volumes[&id];
        let is_changing = volume.phase == Phase::Creating || volume.growing_to.is_some();
        self.neighbours.mixed.is_some() && is_changing
    }

    /// Occasionally requests a random move or a different number of replicas. metad must refuse what violates the
    /// failure domain.
    pub(super) fn maybe_change_replicas(&mut self, id: VolumeId) {
        let prng = &mut self.neighbours.prng;
        if self.neighbours.mixed.is_none() || !prng.chance(1, CHANGE_ONE_IN) || !self.metad.up {
            return;
        }
        let volume = &self.metad.state.volumes[&id];
        let domain = self.requested_domain(volume);
        let prng = &mut self.neighbours.prng;
        let (change, rare) = if volume.map.replicas() > 1 && prng.chance(1, 3) {
            let change = VolumeChange::Replication {
                replicas: u8::try_from(prng.within(2, REPLICAS_MAX.into())).expect("few"),
                domain,
                stride: 0,
            };
            (change, Rare::ReplicasChanged)
        } else {
            let ours: Vec<ReplicaId> = volume.map.slots().map(|(_, store)| store).collect();
            let all: Vec<StoreId> = self.metad.state.stores.keys().copied().collect();
            let (from, to) = (ours[index(prng, ours.len())], all[index(prng, all.len())]);
            (
                VolumeChange::Move {
                    from,
                    to: to.first_replica(),
                },
                Rare::Moved,
            )
        };
        self.log(format_args!("operator: asks for {change:?} of {id}"));
        let reply = self.execute(Command::ChangeVolume { volume: id, change });
        self.rare.add(rare, u64::from(reply == Reply::Done));
    }
}
