//! Defines who chooses the stride of a volume, the plan of a widening, and its effect on the probability of loss.

use crate::limits::STRIDE_WIDEST;
use crate::model::Destination;
use serde::{Deserialize, Serialize};
use shardmap::level::Level;
use std::collections::BTreeSet;
use std::fmt;
use ubs_capnp::Wire;

/// Who chooses the stride of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StrideMode {
    /// The operator has given a number, or the volume is older than level 15.
    #[default]
    Chosen,
    /// metad widens the stride when the data needs that.
    Auto,
    /// Like [`Self::Auto`], and the volume or its family has outgrown its stores. The leader plans the widening.
    WideningDue,
}

impl StrideMode {
    /// The level from which a stride can be automatic.
    pub const AUTO_SINCE: Level = Level(15);

    /// Returns the mode of a volume for which this stride was requested. Only a number fixes the stride.
    pub(crate) fn of_request(level: Level, stride: Option<u16>) -> Self {
        match stride {
            None | Some(STRIDE_WIDEST) if level >= Self::AUTO_SINCE => Self::Auto,
            None | Some(_) => Self::Chosen,
        }
    }

    /// Returns the mode of a new clone. Only the first volume of a family is marked for a widening.
    pub(crate) const fn of_clone(self) -> Self {
        match self {
            Self::Chosen => Self::Chosen,
            Self::Auto | Self::WideningDue => Self::Auto,
        }
    }

    pub const fn is_auto(self) -> bool {
        !matches!(self, Self::Chosen)
    }
}

/// The leader's plan to spread a volume and its clones over more stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct Widening {
    pub stride: u16,
    /// The old replicas leave one at a time, because the stores have no space for a second copy. See
    /// [`VolumeMap::strides_apart`](shardmap::map::VolumeMap::strides_apart).
    pub strides_apart: bool,
    /// The store of each new shard group, in the order in which they are filled.
    pub destinations: Vec<Destination>,
    /// The same after the moves that even out the stores, for the event. Empty if it does not differ.
    pub goal: Vec<Destination>,
}

/// How far a volume is spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Spread {
    pub(crate) stride: u16,
    pub(crate) stores: usize,
    /// The distinct combinations of failure domains that hold all replicas of some shard.
    pub(crate) copysets: usize,
}

/// What a widening changes, for its event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WideningEffect {
    pub(crate) before: Spread,
    pub(crate) after: Spread,
    pub(crate) replicas: u8,
    /// The number of failure domains in the volume's pool.
    pub(crate) domains: usize,
}

impl Spread {
    /// Describes a placement by the stores of each shard, each with its failure domain.
    pub(crate) fn of<S: Ord + Copy>(stride: u16, shards: &[Vec<(S, String)>]) -> Self {
        let stores: BTreeSet<S> = shards.iter().flatten().map(|(store, _)| *store).collect();
        let copysets: BTreeSet<BTreeSet<&String>> = shards
            .iter()
            .map(|replicas| replicas.iter().map(|(_, domain)| domain).collect())
            .collect();
        Self {
            stride,
            stores: stores.len(),
            copysets: copysets.len(),
        }
    }
}

impl WideningEffect {
    /// Returns the probability that the loss of as many random failure domains as there are replicas loses a shard.
    fn loss_probability(&self, spread: Spread) -> String {
        let (domains, lost) = (self.domains as u128, u128::from(self.replicas));
        let combinations = (0..lost).fold(1, |product, i| {
            product * domains.saturating_sub(i) / (i + 1)
        });
        let hundredths = (spread.copysets as u128 * 10_000).div_ceil(combinations.max(1));
        match hundredths.min(10_000) {
            whole if whole % 100 == 0 => format!("{} %", whole / 100),
            parts => format!("{}.{:02} %", parts / 100, parts % 100),
        }
    }
}

impl fmt::Display for WideningEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { before, after, .. } = *self;
        write!(
            f,
            "is spread over {} stores instead of {} (stride {} instead of {}); the probability that it loses data if {} \
             of the {} failure domains fail for good ",
            after.stores, before.stores, after.stride, before.stride, self.replicas, self.domains
        )?;
        match [before, after].map(|spread| self.loss_probability(spread)) {
            [before, after] if before == after => write!(f, "stays at {after}"),
            [before, after] => write!(f, "changes from {before} to {after}"),
        }
    }
}
