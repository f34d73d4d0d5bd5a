//! Checks a requested stride: the number of stores that each replica set of a volume is spread over.

use super::family;
use crate::command::Replication;
use crate::limits::{STRIDE_WIDEST, WIDEST_STRIDE_MAX};
use crate::model::{State, Volume};
use crate::query::domain_of;
use crate::refusal::{Refusal, RefusalCode};
use crate::wording::text;
use shardmap::level::Level;
use shardmap::map::SLOTS_MAX;
use shardmap::placement::STRIDE_MAX;
use shardmap::units::StoreId;
use std::collections::BTreeSet;

/// The number of strides that a volume can have at once: the old one and the new one.
const CONCURRENT_STRIDES_MAX: usize = 2;

impl Volume {
    /// Returns the strides of the volume's replica sets. There are two while the stride is changing.
    pub(crate) fn strides(&self) -> BTreeSet<u16> {
        let replica_sets = self
            .map
            .full_slots()
            .map(|(slot, _)| self.map.group_of_slot(slot).replica_set);
        replica_sets
            .map(|replica_set| self.map.shape.of_replica_set(replica_set).stride)
            .collect()
    }

    /// Returns whether the volume has a full replica whose stride is not the requested one.
    pub fn is_changing_stride(&self) -> bool {
        let mut slots = self.map.full_slots();
        slots.any(|(slot, _)| !self.is_wide_enough(self.map.group_of_slot(slot)))
    }
}

impl Replication {
    /// Returns the request with a number in place of [`STRIDE_WIDEST`]. That never narrows the volume.
    pub(crate) fn resolved(&self, state: &State) -> Self {
        let mut resolved = self.clone();
        if self.stride == STRIDE_WIDEST
            && state.level() >= Level(14)
            && let Some(volume) = state.volumes.get(&self.volume)
        {
            let (now, stores) = (volume.map.stride(), count_stores(state, volume, self));
            let widest = (now..=WIDEST_STRIDE_MAX).rfind(|stride| {
                stride.is_multiple_of(volume.map.shape.stride)
                    && usize::from(*stride) <= stores
                    && short_of_slots(state, self, *stride).is_none()
            });
            resolved.stride = widest.unwrap_or(now);
        }
        resolved
    }
}

/// Counts the stores that the volume can be spread over.
fn count_stores(state: &State, volume: &Volume, replication: &Replication) -> usize {
    let has_domain = |id: &StoreId| domain_of(state, &replication.domain, *id).is_some();
    state
        .remaining_stores(&volume.pool)
        .filter(has_domain)
        .count()
}

/// Refuses an impossible stride, and suggests one that works.
pub(super) fn check(state: &State, replication: &Replication) -> Result<(), Refusal> {
    let volume = &state.volumes[&replication.volume];
    let (name, first) = (&volume.name, volume.map.shape.stride);
    let stride = replication.stride_of(volume);
    let is_new = stride != volume.map.stride();
    if !is_new && replication.replicas <= volume.map.replicas() {
        return Ok(());
    }
    let stores = count_stores(state, volume, replication);
    let most = u16::try_from(stores).unwrap_or(u16::MAX).min(STRIDE_MAX);
    let (code, sentence) = if is_new && !stride.is_multiple_of(first) {
        let sentence = text!(
            "volume {name} was created on {first} stores, and {stride} is not a multiple of that",
            name,
            first,
            stride
        );
        (RefusalCode::Invalid, sentence)
    } else if is_new && stride > most.max(first) && !volume.strides().contains(&stride) {
        let sentence = text!(
            "volume {name}: --stride {stride} is too large: there are {stores} stores, and the maximum is {max}",
            name = format!("{name}{}", state.pool_clause(&volume.pool)),
            stride,
            stores,
            max = STRIDE_MAX
        );
        (RefusalCode::TooFewServers, sentence)
    } else if is_new && let Some((from, to)) = change_in_progress(volume, stride) {
        return Err(Refusal::new(
            RefusalCode::NotReady,
            text!(
                "volume {name} is currently changing from {from} stores to {to}",
                name,
                from,
                to
            ),
            text!(
                "wait until that completes (`ubsctl moves`), or revert it with --stride {from}",
                from
            ),
        ));
    } else if let Some((narrow, replicas)) = short_of_slots(state, replication, stride) {
        let of = &narrow.name;
        let sentence = text!(
            "volume {name} with {replicas} replicas, each on {stride} stores, would have no replica slot left for a \
             replacement store: there are {max} slots, and {taken} are taken",
            name = of,
            replicas,
            stride,
            max = SLOTS_MAX,
            taken = narrow.map.slots().count()
        );
        (RefusalCode::Limit, sentence)
    } else {
        return Ok(());
    };
    let remedy = remedy(state, replication, first, most);
    Err(Refusal::new(code, sentence, remedy))
}

/// Returns the remedy for a refused stride. Valid strides are the multiples of `first` up to `most`.
fn remedy(state: &State, replication: &Replication, first: u16, most: u16) -> String {
    let strides = (first..=most.max(first)).step_by(first.into());
    let mut works = strides.filter(|stride| short_of_slots(state, replication, *stride).is_none());
    match works.next_back() {
        Some(largest) => {
            let more = largest + first;
            let is_lacking = more > most && more <= STRIDE_MAX;
            let can_have = is_lacking && short_of_slots(state, replication, more).is_none();
            suggest_stride(first, largest, can_have.then_some(more))
        }
        None => "ask for fewer --replicas, or copy it to a volume with a smaller --stride".into(),
    }
}

/// Suggests the largest stride that works. `more` is a stride that would work with more stores.
fn suggest_stride(first: u16, largest: u16, more: Option<u16>) -> String {
    let smaller = match largest > first {
        true => format!(", or a smaller multiple of {first}"),
        false => String::new(),
    };
    let add = more.map_or_else(String::new, |more| {
        format!("; for --stride {more} add stores until there are {more}")
    });
    format!("use --stride {largest}{smaller}{add}")
}

/// Returns the old and the new stride of a change in progress, if `stride` would be a third one.
fn change_in_progress(volume: &Volume, stride: u16) -> Option<(u16, u16)> {
    let (all, now) = (volume.strides(), volume.map.stride());
    let other = all.iter().find(|other| **other != now)?;
    (all.len() >= CONCURRENT_STRIDES_MAX && !all.contains(&stride)).then_some((*other, now))
}

/// Returns the volume or one of its clones, with its replica count, if it has too few replica slots for this stride.
fn short_of_slots<'s>(
    state: &'s State,
    replication: &Replication,
    stride: u16,
) -> Option<(&'s Volume, u8)> {
    let family = family(state, replication.volume).into_iter();
    let mut family = family.map(|id| {
        let volume = &state.volumes[&id];
        let replicas = match id == replication.volume {
            true => replication.replicas,
            false => volume.map.replicas(),
        };
        (volume, replicas)
    });
    family.find(|(volume, replicas)| !has_enough_slots(volume, *replicas, stride))
}

/// Returns whether the volume has enough replica slots. Each replica set needs a slot at every position, replicas of
/// another stride keep their slots until the end, and one slot must stay free for a replacement.
pub(crate) fn has_enough_slots(volume: &Volume, replicas: u8, stride: u16) -> bool {
    let map = &volume.map;
    let replica_sets = match stride == map.shape.stride {
        true => 1 + replicas.saturating_sub(map.shape.replicas),
        false => replicas,
    };
    let is_other = |slot| {
        map.shape
            .of_replica_set(map.group_of_slot(slot).replica_set)
            .stride
            != stride
    };
    (0..stride).all(|position| {
        let slots = (position..SLOTS_MAX).step_by(stride.into()).count();
        let others = map
            .slots()
            .filter(|(slot, _)| slot % stride == position && is_other(*slot));
        usize::from(replica_sets) + others.count() < slots
    })
}
