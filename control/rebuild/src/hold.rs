//! The reasons why a restored metad does not adopt a volume now, and what the operator can allow.

use crate::report::{Doubt, Obstacle};
use control_state::{State, list_names};
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeSet;

/// What the operator has allowed. Each value includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consent {
    /// The leader acts by itself.
    None,
    Adopt,
    AcceptStale,
}

impl Consent {
    pub(crate) fn confirm(self, is_needed: bool, reason: &'static str) -> Result<(), Hold> {
        match is_needed && self < Self::Adopt {
            true => Err(Hold::Unconfirmed(reason)),
            false => Ok(()),
        }
    }
}

pub(crate) const UNTRUSTED: &str = "only stores that metad has not recorded for the volume confirm its slices, and a server could claim them falsely";
pub(crate) const NOT_ALL_USABLE: &str = "an in-sync slice missed the last stamp or attach, or reads from a backup or parent that metad does not know";
pub(crate) const WITHOUT_PARENT: &str = "it is a clone whose snapshot was deleted, has moved or is not adopted, so its stores must flatten it, which needs free space";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hold {
    /// This store, and possibly others, have sent no inventory.
    Silent(StoreId),
    /// The parent of a clone must be adopted or verified first. Only a clone without a record can do without it.
    Parent {
        parent: VolumeId,
        is_required: bool,
    },
    /// The volume is recorded, and no store has it.
    Missing,
    /// The adoption needs [`Consent::Adopt`], for this reason.
    Unconfirmed(&'static str),
    /// The adoption needs [`Consent::AcceptStale`].
    MayBeStale(Doubt),
    /// The same, because in-sync replicas are missing or outdated. They are or were on some of these stores.
    MembersLost(BTreeSet<StoreId>),
    /// A shard has no slice, and the other slices were never attached.
    NeverCreated {
        is_recorded: bool,
    },
    /// Several slices claim this replica slot.
    Ambiguous(u16),
    Impossible(Obstacle),
}

impl From<Obstacle> for Hold {
    fn from(obstacle: Obstacle) -> Self {
        if let Obstacle::MayBeStale(doubt) = obstacle {
            return Self::MayBeStale(doubt);
        }
        Self::Impossible(obstacle)
    }
}

impl Hold {
    /// Returns whether the hold can end without a decision of the operator about this volume.
    pub const fn is_wait(&self) -> bool {
        matches!(self, Self::Silent(_) | Self::Parent { .. })
    }

    /// Returns whether no consent of the operator leads to an adoption.
    pub const fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Missing | Self::NeverCreated { .. } | Self::Impossible(_)
        )
    }

    pub fn cause(&self, state: &State) -> String {
        match self {
            Self::Silent(store) => {
                format!("{} has not reported its slices", state.store_name(*store))
            }
            Self::Parent { parent, .. } => {
                format!("its parent {parent} must be adopted and verified first")
            }
            Self::Missing => "the volume is missing, because no store has a slice of it".into(),
            Self::Unconfirmed(reason) => (*reason).into(),
            Self::MayBeStale(doubt) => doubt.to_string(),
            Self::MembersLost(stores) => {
                let names: Vec<_> = stores
                    .iter()
                    .map(|store| state.store_name(*store))
                    .collect();
                let location = match names.is_empty() {
                    true => "for a store that was erased or has not registered".to_owned(),
                    false => list_names(&names),
                };
                format!(
                    "an in-sync replica is missing or outdated, and may have had newer data (check {location})"
                )
            }
            Self::NeverCreated { .. } => {
                "some of its slices do not exist, and the others were never attached".into()
            }
            Self::Ambiguous(slot) => format!("several slices claim replica slot {slot}"),
            // The rest of the text is the remedy during a rebuild.
            Self::Impossible(obstacle) => obstacle.to_string().split(';').take(1).collect(),
        }
    }

    pub fn remedy(&self, id: VolumeId) -> String {
        match self {
            Self::Silent(store) => {
                format!("start its storaged, or, if {store} is permanently lost, run `ubsctl store give-up {store}`")
            }
            Self::Parent { is_required: true, .. } => "see `ubsctl store leftovers` and `ubsctl doctor`".into(),
            Self::Parent { .. } => format!(
                "see `ubsctl store leftovers` and `ubsctl doctor`, or, if the parent cannot be recovered, run `ubsctl \
                 store adopt {id} --accept-stale`"
            ),
            Self::NeverCreated { is_recorded } => {
                let delete = match is_recorded {
                    true => format!("volume delete {id} --now --with-snapshots"),
                    false => format!("store delete-leftovers {id}"),
                };
                format!(
                    "start all servers, or, if none is missing, run `ubsctl {delete} --yes` and create the volume again, \
                     because these slices have no writes"
                )
            }
            Self::Missing => format!(
                "start the servers that were added after the metadata backup, or, if the volume was deleted since or was \
                 still being created, run `ubsctl volume delete {id} --now --with-snapshots --yes`"
            ),
            Self::Unconfirmed(_) => format!(
                "check the stores in `ubsctl store leftovers`, stop using the volume on all hosts, and run `ubsctl \
                 store adopt {id}`"
            ),
            Self::MayBeStale(_) | Self::MembersLost(_) => format!(
                "start all servers, or, if the missing replicas will not return, run `ubsctl store adopt {id} --accept-stale`"
            ),
            Self::Ambiguous(_) => {
                format!("delete the wrong one with `ubsctl store delete-leftovers {id} --store STORE`")
            }
            Self::Impossible(_) => {
                "start all servers, restore the volume from a backup, or copy its data with `ubs-rescue export`".into()
            }
        }
    }
}
