//! Defines the input and output of the planner that moves replicas between stores: the leader's view of store health
//! and usage (`PlanInput`), and the planned moves with their status (`Move`).

use crate::command::{Replication, VolumeChange};
use crate::model::{AdminState, Destination, Domain, State, Store, Volume};
use crate::query::successor;
use crate::refusal::Refusal;
use shardmap::map::{FREE_SLOT, ShardGroup};
use shardmap::units::{Nsid, ReplicaId, StoreId, VolumeId};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// What a family does in one shard group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Course {
    /// It stays where it is.
    Stay,
    /// All members gather on a store of the first volume.
    Gather(Gathering),
    /// No store of the first volume can keep the family, so that volume moves on from this replica.
    MoveOn(ReplicaId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gathering {
    pub(super) store: StoreId,
    /// The store on which the move began. The members keep it until all have arrived, so that they can return.
    pub(super) source: StoreId,
    /// All members are in sync on `store`.
    pub(super) is_complete: bool,
    /// The stored plan names another store, and must be changed first.
    pub(super) is_unrecorded: bool,
}

/// The status of a move. The target is [`FREE_SLOT`] if a surplus replica is only removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveStatus {
    /// The target store is being resilvered.
    Running(ReplicaId),
    /// The move can begin or take its next step, with this target. Before the move has begun, only the store of the
    /// target is significant.
    Next(ReplicaId),
    /// The move waits for other moves, for example because its stores are busy.
    Waits,
    /// No store can take the replica, or the volume cannot move.
    Stuck(Refusal),
}

/// A replica that should leave a store, or that is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub volume: VolumeId,
    /// The source store, or [`FREE_SLOT`] for a missing replica.
    pub from: ReplicaId,
    /// The shard group.
    pub shard_group: ShardGroup,
    /// Whether the move covers only some of the source's shards.
    pub is_piece: bool,
    /// The next step only changes the destination of the family, and the volume keeps its other replicas.
    pub sets_destination: bool,
    /// The provisioned size, in bytes.
    pub bytes: u64,
    pub step: MoveStatus,
}

impl Move {
    /// Returns whether the replacement is in sync, so that the source can be removed. It is not enough that the target
    /// store is in sync with another shard group of the volume.
    pub fn is_copied(&self, state: &State) -> bool {
        let MoveStatus::Next(to) = self.step else {
            return false;
        };
        let volume = &state.volumes[&self.volume];
        let is_whole = self.from != FREE_SLOT && !self.is_piece && !self.sets_destination;
        is_whole && volume.isr.contains(&to) && successor(volume, self.from) == Some(to)
    }

    /// Returns whether the move is running, or can take its next step.
    pub const fn advances(&self) -> bool {
        matches!(self.step, MoveStatus::Running(_) | MoveStatus::Next(_))
    }

    /// Returns the change that begins or advances the move, if it can proceed now.
    pub fn change(&self) -> Option<VolumeChange> {
        let MoveStatus::Next(to) = self.step else {
            return None;
        };
        let (from, shard_group) = (self.from, self.shard_group);
        Some(match (from, to) {
            (FREE_SLOT, _) => VolumeChange::AddReplica { shard_group, to },
            (_, FREE_SLOT) => VolumeChange::RemoveReplica(from),
            _ if self.sets_destination => VolumeChange::SetDestination(Destination {
                shard_group,
                store: to.real_id(),
            }),
            _ if self.is_piece => VolumeChange::Split {
                from,
                shard_group,
                to,
            },
            _ => VolumeChange::Move { from, to },
        })
    }
}

/// The reason why a replica is in the plan.
#[derive(Clone, Copy)]
pub(super) enum MoveReason {
    /// The replica moves from this store to another one, or is leaving.
    Leaves(ReplicaId, Course),
    /// The replica on this store is surplus.
    Surplus(ReplicaId),
    /// The store `to` is receiving a missing replica, or some of the shards of `piece_of`.
    Joining { to: ReplicaId, piece_of: ReplicaId },
    /// The shard group has no store. `piece_of` is the store being split that holds its shards, or [`FREE_SLOT`].
    Missing {
        shard_group: ShardGroup,
        piece_of: ReplicaId,
    },
    /// This store has been split or is surplus, and is needed until the other replicas are in sync.
    Stays(ReplicaId),
    /// The volume is still being created, and should not wait for this store.
    BlocksCreation(ReplicaId),
}

impl MoveReason {
    /// Returns whether the move replaces a replica that is out of sync or lost. If the volume is detached, no holder has
    /// removed a lost store from the in-sync set.
    pub(super) fn is_repair(self, input: &PlanInput, volume: &Volume) -> bool {
        let from = self.from();
        from != FREE_SLOT
            && !matches!(self, Self::Surplus(_))
            && (!volume.isr.contains(&from) || input.lost.contains(&from.real_id()))
    }

    /// Returns the store that the replica leaves, or [`FREE_SLOT`].
    pub(super) const fn from(self) -> ReplicaId {
        match self {
            Self::Leaves(from, _)
            | Self::Surplus(from)
            | Self::Stays(from)
            | Self::BlocksCreation(from) => from,
            Self::Joining { piece_of, .. } | Self::Missing { piece_of, .. } => piece_of,
        }
    }
}

/// The planner's inputs that are not in the replicated state: the leader's view of health and usage, and the options of
/// a dry run.
#[derive(Clone, Debug, Default)]
pub struct PlanInput {
    /// Stores that must not receive new slices now.
    pub avoid: BTreeSet<StoreId>,
    /// Stores that are considered lost. A move to one of them starts again with another target.
    pub lost: BTreeSet<StoreId>,
    /// Stores to drain, in addition to those whose admin state is draining.
    pub to_drain: BTreeSet<StoreId>,
    /// Plan a rebalance even if the cluster has not enabled it.
    pub rebalance: bool,
    /// The usage of each store. For a store without an entry, only provisioned space counts.
    pub usage: BTreeMap<StoreId, Usage>,
    /// Stores that have no space for their joining replicas, which move to another store if possible.
    pub full: BTreeSet<StoreId>,
    /// Working stores that are in `avoid` only because they have reached the high-water mark or are full.
    pub filling: BTreeSet<StoreId>,
    /// Move replicas off the stores in `filling` even if there is no rebalance.
    pub relieve: bool,
    /// Volumes whose host does not respond, and that therefore cannot be resilvered.
    pub stranded: BTreeSet<VolumeId>,
    /// Volumes whose moves make no progress, or are not expected to. They do not count against the limit of concurrent
    /// moves, and begin after all others.
    pub stalled: BTreeSet<VolumeId>,
    /// Stores that do not answer now: they are faulted, or their server is suspect or offline.
    pub unreachable: BTreeSet<StoreId>,
    /// The unreachable stores that are faulted, or whose server is offline. New volumes do not wait for them.
    pub offline: BTreeSet<StoreId>,
    /// Volumes that have moved recently, whose new stores may not have reported their usage yet.
    pub moved: BTreeSet<VolumeId>,
    /// Stores that recently ran out of space for a volume. The volume does not move there again.
    pub too_small: BTreeSet<(VolumeId, StoreId)>,
    /// For each bucket, the stores whose server has its file. They are preferred as gateways.
    pub gateways: BTreeMap<String, BTreeSet<StoreId>>,
    /// For a dry run: plan as if this replication had been requested.
    pub replication: Option<Replication>,
    /// For a dry run: plan as if this store were active.
    pub uncordoned: Option<StoreId>,
    /// Also choose targets for moves that cannot begin yet, so that the operator learns which ones have no target.
    pub thorough: bool,
    /// Changes from time to time, so that a search that is limited begins elsewhere.
    pub round: u64,
}

impl PlanInput {
    pub(super) fn admin_state_of(&self, state: &State, id: StoreId, store: &Store) -> AdminState {
        match self.uncordoned == Some(id) {
            true => AdminState::Active,
            false => state.admin_state_of(store),
        }
    }

    /// Returns whether a store could take replicas if it had the space.
    pub fn works(&self, store: StoreId) -> bool {
        !self.avoid.contains(&store) || self.filling.contains(&store)
    }

    /// Returns whether a rebalance is in progress, or is part of the dry run.
    pub(super) fn is_rebalancing(&self, state: &State) -> bool {
        self.rebalance || state.space_limits().even_out
    }

    /// Returns the failure domain to enforce for a volume, if its replication was changed after its creation.
    pub(super) fn domain_of(&self, state: &State, id: VolumeId, volume: &Volume) -> Option<Domain> {
        if let Some(replication) = self.replication.as_ref().filter(|c| c.volume == id) {
            return Some(replication.domain.clone());
        }
        let domain = state
            .domain_of(volume)
            .filter(|_| volume.map.desired_replicas > 0);
        domain.cloned()
    }

    /// Returns whether a joining replica on this store is still expected to get in sync.
    pub(super) fn can_still_join(&self, to: StoreId, drained: &BTreeSet<StoreId>) -> bool {
        let gone = [&self.lost, &self.full, drained];
        !gone.iter().any(|stores| stores.contains(&to))
    }

    /// Returns the volume as it would be with the replication of the dry run.
    pub(super) fn as_requested<'v>(&self, id: VolumeId, volume: &'v Volume) -> Cow<'v, Volume> {
        let Some(replication) = self.replication.as_ref().filter(|c| c.volume == id) else {
            return Cow::Borrowed(volume);
        };
        let mut volume = volume.clone();
        replication.apply_to(&mut volume);
        Cow::Owned(volume)
    }
}

/// The share of a store that a widening leaves free while both strides exist. A resilver stops at half of it.
pub const PEAK_MARGIN_PERCENT: u64 = 5;

/// The usage of a store, in bytes.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    pub used: u64,
    /// The space that is left below the high-water mark, and is not reserved.
    pub free: u64,
    /// The space that a widening may take for a while, if that is more. It leaves the last [`PEAK_MARGIN_PERCENT`].
    pub free_at_peak: u64,
    /// The space of the slices that metad has no record of. They cannot move, but they fill the store.
    pub leftovers: u64,
    /// The usage of individual slices, ordered by NSID. The average is assumed for slices that are not listed.
    pub held: Vec<(Nsid, u64)>,
}
