//! Tracks the free capacity of target stores during planning, and explains why a replica does not fit.

use super::Seen;
use crate::model::{State, Store, Volume};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::units::{StoreId, VolumeId, in_units};
use std::iter::Sum;
use std::ops::Add;

const REMEDY: &str = "add a server or a store, uncordon one, or raise the overcommit limit (`ubsctl cluster limits`) \
                      if there is enough free space";
/// The remedy when no store is in a suitable failure domain, so that more capacity would not help.
const NO_DOMAIN: &str = "add a server or a store in another failure domain, bring back or uncordon one, or ask for \
                         fewer replicas (`ubsctl volume set --replicas`)";

/// The capacity that a replica needs, in bytes: provisioned space (`promises`) and used space (`space`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Need {
    pub(super) promises: u64,
    pub(super) space: u64,
}

impl Add for Need {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            promises: self.promises.saturating_add(other.promises),
            space: self.space.saturating_add(other.space),
        }
    }
}

impl Sum for Need {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

/// The free capacity of a store that can be the target of a move.
#[derive(Debug)]
pub(super) struct Room {
    pub(super) store: StoreId,
    size_bytes: u64,
    /// The provisioned and the used space that the store can still accept.
    left: Need,
    /// The part of `left` that running and planned moves need.
    taken: Need,
    /// The capacity reserved for clones that will follow their parent. It may exceed what is left.
    kept: Need,
    /// The number of moves that the store is receiving.
    pub(super) takes: usize,
}

impl Room {
    pub(super) fn of(
        state: &State,
        seen: &Seen,
        (id, store): (StoreId, &Store),
        promised: u64,
    ) -> Self {
        let promises = state.promisable_bytes(store.size_bytes);
        Self {
            store: id,
            size_bytes: store.size_bytes,
            left: Need {
                promises: promises.saturating_sub(promised),
                space: seen.fill.get(&id).map_or(u64::MAX, |fill| fill.free),
            },
            taken: Need::default(),
            kept: Need::default(),
            takes: 0,
        }
    }

    pub(super) fn take(&mut self, need: Need) {
        self.taken = self.taken + need;
    }

    pub(super) fn keep(&mut self, need: Need) {
        self.kept = self.kept + need;
    }

    /// Takes capacity for a clone and releases its reservation `kept`. A clone that fits may move even if not all
    /// clones do.
    pub(super) fn take_for_clone(&mut self, need: Need, kept: Need) -> Result<(), Lacks> {
        let lacks = self.lacks_beside(self.taken, need);
        if !lacks.is_nothing() {
            return Err(lacks);
        }
        self.kept.promises -= kept.promises;
        self.kept.space -= kept.space;
        self.take(need);
        Ok(())
    }

    pub(super) fn lacks(&self, need: Need) -> Lacks {
        self.lacks_beside(self.taken + self.kept, need)
    }

    fn lacks_beside(&self, others: Need, need: Need) -> Lacks {
        let all = others + need;
        let Need { promises, space } = self.left;
        Lacks {
            store: self.store,
            promises: all.promises.saturating_sub(promises).min(need.promises),
            space: all.space.saturating_sub(space).min(need.space),
        }
    }

    pub(super) fn has(&self, need: Need) -> bool {
        self.lacks(need).is_nothing()
    }

    /// Returns the space that can still be provisioned, in hundredths of a percent of the store's size.
    pub(super) fn share_left(&self) -> u64 {
        let others = self.taken + self.kept;
        let left = self.left.promises.saturating_sub(others.promises);
        let share = u128::from(left) * 10_000 / u128::from(self.size_bytes.max(1));
        u64::try_from(share).unwrap_or(u64::MAX)
    }
}

/// The additional capacity that a store would need to take a replica, in bytes.
#[derive(Debug)]
pub(super) struct Lacks {
    store: StoreId,
    promises: u64,
    space: u64,
}

impl Lacks {
    const fn is_nothing(&self) -> bool {
        self.promises == 0 && self.space == 0
    }

    fn told(&self, state: &State) -> String {
        let store = state.store_name(self.store);
        match (self.space, self.promises) {
            (0, 0) => format!("; {store} recently ran out of space for it"),
            (0, bytes) => format!(
                "; {store} would exceed its overcommit limit by {}",
                in_units(bytes)
            ),
            (bytes, _) => format!("; {store} lacks {} of space", in_units(bytes)),
        }
    }
}

/// Returns the refusal for a clone that does not fit on its parent's store, which is its only possible target.
pub(super) fn no_room_beside(state: &State, clone: &Volume, lacks: &Lacks) -> Refusal {
    Refusal::new(
        RefusalCode::NoRoom,
        format!(
            "volume {} is a clone and must follow its parent{}",
            clone.name,
            lacks.told(state)
        ),
        "delete volumes or snapshots there, or raise the overcommit limit (`ubsctl cluster limits`) if there is \
         enough free space",
    )
}

/// Returns the refusal for a replacement or additional replica that no store can take. `full` lists the stores that
/// lack only capacity.
pub(super) fn no_place(
    state: &State,
    id: VolumeId,
    leaves: Option<StoreId>,
    own: Need,
    all: Need,
    full: &[Lacks],
) -> Refusal {
    const NAMED_MAX: usize = 4;
    let what = match leaves {
        None => "hold another replica".to_owned(),
        Some(from) => format!("replace {}", state.store_name(from)),
    };
    let named = full.iter().take(NAMED_MAX).map(|store| store.told(state));
    let named: String = named.collect();
    let others = match full.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        others => format!(", and {others} other stores lack capacity"),
    };
    let clones = if own == all { "" } else { " with its clones" };
    Refusal::new(
        RefusalCode::NoRoom,
        format!(
            "volume {}: no store can {what}: it needs {} of free space{clones} and {} of provisioned space, in a \
             failure domain that has no other replica of it{named}{others}",
            state.volume_name(id),
            in_units(all.space),
            in_units(all.promises),
        ),
        if full.is_empty() { NO_DOMAIN } else { REMEDY },
    )
}
