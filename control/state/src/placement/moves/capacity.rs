//! Tracks the free capacity of target stores during planning, and explains why a replica does not fit.

use super::PlanInput;
use super::traffic::Traffic;
use crate::model::{State, Store, Volume};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, StoreId, VolumeId, format_bytes};
use std::iter::Sum;
use std::ops::Add;

const SPACE_REMEDY: &str = "add a server or a store, uncordon one, or delete snapshots or volumes";
const REMEDY: &str = "add a server or a store, uncordon one, or raise the overcommit limit (`ubsctl cluster limits`) \
                      if there is enough free space";
/// The remedy when no store is in a suitable failure domain, so that more capacity would not help.
const NO_DOMAIN: &str = "add a server or a store in another failure domain, bring back or uncordon one, or ask for \
                         fewer replicas (`ubsctl volume set --replicas`)";

/// The capacity that a replica needs, in bytes: provisioned space (`provisioned`) and used space (`space`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Need {
    pub(super) provisioned: u64,
    pub(super) space: u64,
}

impl Add for Need {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            provisioned: self.provisioned.saturating_add(other.provisioned),
            space: self.space.saturating_add(other.space),
        }
    }
}

impl Sum for Need {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

/// The limits that apply to a new replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// The overcommit limit governs new provisioning. It does not stop a repair, or a family that has begun to move.
    pub(super) overcommit: bool,
    /// A widening may exceed the high-water mark, because it frees more than it takes.
    pub(super) high_water: bool,
}

impl Limits {
    pub(super) const ALL: Self = Self {
        overcommit: true,
        high_water: true,
    };
}

/// The free capacity of a store that can be the target of a move.
#[derive(Debug)]
pub(super) struct Capacity {
    pub(super) store: StoreId,
    size_bytes: u64,
    /// The provisioned and the used space that the store can still accept.
    left: Need,
    /// The used space that it can accept if the high-water mark does not apply.
    left_at_peak: u64,
    /// It has reached the high-water mark, and accepts only the replicas to which that does not apply.
    is_filling: bool,
    /// The part of `left` that running and planned moves need.
    taken: Need,
    /// The capacity reserved for clones that will follow their parent. It may exceed what is left.
    reserved: Need,
    pub(super) receiving: Traffic,
}

impl Capacity {
    pub(super) fn new(
        state: &State,
        input: &PlanInput,
        id: StoreId,
        store: &Store,
        provisioned: u64,
    ) -> Self {
        let provisionable = state.provisionable_bytes(store.size_bytes);
        Self {
            store: id,
            size_bytes: store.size_bytes,
            left: Need {
                provisioned: provisionable.saturating_sub(provisioned),
                space: input.usage.get(&id).map_or(u64::MAX, |fill| fill.free),
            },
            left_at_peak: input
                .usage
                .get(&id)
                .map_or(u64::MAX, |fill| fill.free.max(fill.free_at_peak)),
            is_filling: input.filling.contains(&id),
            taken: Need::default(),
            reserved: Need::default(),
            receiving: Traffic::default(),
        }
    }

    pub(super) fn take(&mut self, need: Need) {
        self.taken = self.taken + need;
    }

    pub(super) fn reserve(&mut self, need: Need) {
        self.reserved = self.reserved + need;
    }

    /// Takes capacity for a clone and releases its reservation `kept`. A clone that fits may move even if not all
    /// clones do.
    pub(super) fn take_for_clone(
        &mut self,
        need: Need,
        kept: Need,
        limits: Limits,
    ) -> Result<(), Shortfall> {
        let lacks = self.shortfall_after(self.taken, need, limits);
        if !lacks.is_nothing() {
            return Err(lacks);
        }
        self.reserved.provisioned -= kept.provisioned;
        self.reserved.space -= kept.space;
        self.take(need);
        Ok(())
    }

    pub(super) fn shortfall(&self, need: Need, limits: Limits) -> Shortfall {
        self.shortfall_after(self.taken + self.reserved, need, limits)
    }

    fn shortfall_after(&self, others: Need, need: Need, limits: Limits) -> Shortfall {
        let all = others + need;
        let provisioned = if limits.overcommit {
            self.left.provisioned
        } else {
            u64::MAX
        };
        let space = if limits.high_water {
            self.left.space
        } else {
            self.left_at_peak
        };
        Shortfall {
            store: self.store,
            provisioned: all
                .provisioned
                .saturating_sub(provisioned)
                .min(need.provisioned),
            space: all.space.saturating_sub(space).min(need.space),
        }
    }

    /// Returns whether the store accepts any new replica under these limits.
    pub(super) const fn is_open(&self, limits: Limits) -> bool {
        !self.is_filling || !limits.high_water
    }

    pub(super) fn has(&self, need: Need, limits: Limits) -> bool {
        self.is_open(limits) && self.shortfall(need, limits).is_nothing()
    }

    /// Returns the space that can still be provisioned, in hundredths of a percent of the store's size.
    pub(super) fn share_left(&self) -> u64 {
        let others = self.taken + self.reserved;
        let left = self.left.provisioned.saturating_sub(others.provisioned);
        let share = u128::from(left) * 10_000 / u128::from(self.size_bytes.max(1));
        u64::try_from(share).unwrap_or(u64::MAX)
    }
}

/// The additional capacity that a store would need to take a replica, in bytes.
#[derive(Debug)]
pub(super) struct Shortfall {
    store: StoreId,
    provisioned: u64,
    space: u64,
}

impl Shortfall {
    const fn is_nothing(&self) -> bool {
        self.provisioned == 0 && self.space == 0
    }

    fn describe(&self, state: &State) -> String {
        let store = state.store_name(self.store);
        match (self.space, self.provisioned) {
            (0, 0) => format!("; {store} recently ran out of space for it"),
            (0, bytes) => format!(
                "; {store} would exceed its overcommit limit by {}",
                format_bytes(bytes)
            ),
            (bytes, _) => format!("; {store} lacks {} of space", format_bytes(bytes)),
        }
    }
}

/// Returns the refusal for a clone that does not fit on its parent's store, which is its only possible target.
pub(super) fn no_capacity_for_clone(state: &State, clone: &Volume, lacks: &Shortfall) -> Refusal {
    Refusal::new(
        RefusalCode::NoRoom,
        format!(
            "volume {} is a clone and must follow its parent{}{}",
            clone.name,
            state.pool_clause(&clone.pool),
            lacks.describe(state)
        ),
        match lacks.provisioned {
            0 => "delete volumes or snapshots there",
            _ => {
                "delete volumes or snapshots there, or raise the overcommit limit (`ubsctl cluster limits`) if there \
                  is enough free space"
            }
        },
    )
}

/// Returns the refusal for a replacement or additional replica that no store can take. `full` lists the stores that
/// lack only capacity.
pub(super) fn no_target(
    state: &State,
    id: VolumeId,
    leaves: Option<ReplicaId>,
    own: Need,
    all: Need,
    full: &[Shortfall],
) -> Refusal {
    const NAMED_MAX: usize = 4;
    let what = match leaves {
        None => "hold another replica".to_owned(),
        Some(from) => format!("replace {}", state.store_name(from.real_id())),
    };
    let named = full
        .iter()
        .take(NAMED_MAX)
        .map(|store| store.describe(state));
    let named: String = named.collect();
    let others = match full.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        others => format!(", and {others} other stores lack capacity"),
    };
    let pool = state.pool_clause(&state.volumes[&id].pool);
    let clones = if own == all { "" } else { " with its clones" };
    Refusal::new(
        RefusalCode::NoRoom,
        format!(
            "volume {}: no store{pool} can {what}: it needs {} of free space{clones} and {} of provisioned space, in \
             a failure domain that has no other replica of it{named}{others}",
            state.volume_name(id),
            format_bytes(all.space),
            format_bytes(all.provisioned),
        ),
        match full {
            [] => NO_DOMAIN,
            _ if full.iter().all(|store| store.provisioned == 0) => SPACE_REMEDY,
            _ => REMEDY,
        },
    )
}

/// Explains that a missing replica needs no new store, if the next attach keeps a leaving one instead (rule V10).
pub(super) fn awaits_attach(
    state: &State,
    volume: &Volume,
    missing: ShardGroup,
) -> Option<Refusal> {
    let mut leaving = volume
        .leaving
        .iter()
        .filter(|_| volume.attachment.is_some());
    let kept = leaving.find(|it| {
        let group = volume.map.group_of_store(**it);
        group.is_some_and(|group| volume.map.overlap(group, missing))
            && state.is_needed_again(volume, **it)
    })?;
    let (name, store) = (&volume.name, state.store_name(kept.real_id()));
    Some(Refusal::new(
        RefusalCode::NoRoom,
        format!(
            "volume {name} needs its replica on {store} again, which is in sync but counts as leaving until the next \
             attach, and no other store can replace it"
        ),
        format!("run `ubsctl volume detach {name}` when convenient, and attach the volume again"),
    ))
}
