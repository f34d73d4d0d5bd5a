//! Checks a requested stride: the number of stores that each replica set of a volume is spread over.

use super::family;
use crate::command::Copies;
use crate::model::{Standing, State, Volume};
use crate::query::domain_of;
use crate::refusal::{Refusal, RefusalCode};
use crate::wording::text;
use shardmap::map::SEATS_MAX;
use shardmap::placement::STRIDE_MAX;
use std::collections::BTreeSet;

/// The number of strides that a volume can have at once: the old one and the new one.
const AT_A_TIME: usize = 2;

impl Volume {
    /// Returns the strides of the volume's replica sets. There are two while the stride is changing.
    pub(crate) fn strides(&self) -> BTreeSet<u16> {
        let layers = self
            .map
            .seats()
            .map(|(seat, _)| self.map.place_of(seat).layer);
        layers
            .map(|layer| self.map.shape.of_layer(layer).stride)
            .collect()
    }
}

/// Refuses an impossible stride, and suggests one that works.
pub(super) fn check(state: &State, copies: &Copies) -> Result<(), Refusal> {
    let volume = &state.volumes[&copies.volume];
    let (name, first) = (&volume.name, volume.map.shape.stride);
    let stride = copies.stride_of(volume);
    let is_new = stride != volume.map.stride();
    if !is_new && copies.replicas <= volume.map.replicas() {
        return Ok(());
    }
    let stores = state.stores.iter();
    let stores = stores.filter(|(id, store)| {
        state.standing_of(store) != Standing::Draining
            && domain_of(state, &copies.domain, **id).is_some()
    });
    let stores = stores.count();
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
            name,
            stride,
            stores,
            max = STRIDE_MAX
        );
        (RefusalCode::TooFewServers, sentence)
    } else if is_new && let Some((from, to)) = changes_already(volume, stride) {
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
    } else if let Some((narrow, replicas)) = without_seats(state, copies, stride) {
        let of = &narrow.name;
        let sentence = text!(
            "volume {name} with {replicas} replicas, each on {stride} stores, would have no replica slot left for a \
             replacement store: there are {max} slots, and {taken} are taken",
            name = of,
            replicas,
            stride,
            max = SEATS_MAX,
            taken = narrow.map.seats().count()
        );
        (RefusalCode::Limit, sentence)
    } else {
        return Ok(());
    };
    let remedy = remedy(state, copies, first, most);
    Err(Refusal::new(code, sentence, remedy))
}

/// Returns the remedy for a refused stride. Valid strides are the multiples of `first` up to `most`.
fn remedy(state: &State, copies: &Copies, first: u16, most: u16) -> String {
    let strides = (first..=most.max(first)).step_by(first.into());
    let mut works = strides.filter(|stride| without_seats(state, copies, *stride).is_none());
    match works.next_back() {
        Some(largest) => {
            let more = largest + first;
            let is_lacking = more > most && more <= STRIDE_MAX;
            let can_have = is_lacking && without_seats(state, copies, more).is_none();
            what_works(first, largest, can_have.then_some(more))
        }
        None => "ask for fewer --replicas, or copy it to a volume with a smaller --stride".into(),
    }
}

/// Suggests the largest stride that works. `more` is a stride that would work with more stores.
fn what_works(first: u16, largest: u16, more: Option<u16>) -> String {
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
fn changes_already(volume: &Volume, stride: u16) -> Option<(u16, u16)> {
    let (all, now) = (volume.strides(), volume.map.stride());
    let other = all.iter().find(|other| **other != now)?;
    (all.len() >= AT_A_TIME && !all.contains(&stride)).then_some((*other, now))
}

/// Returns the volume or one of its clones, with its replica count, if it has too few replica slots for this stride.
fn without_seats<'s>(state: &'s State, copies: &Copies, stride: u16) -> Option<(&'s Volume, u8)> {
    let family = family(state, copies.volume).into_iter();
    let mut family = family.map(|id| {
        let volume = &state.volumes[&id];
        let replicas = match id == copies.volume {
            true => copies.replicas,
            false => volume.map.replicas(),
        };
        (volume, replicas)
    });
    family.find(|(volume, replicas)| !has_seats(volume, *replicas, stride))
}

/// Returns whether the volume has enough replica slots. Each replica set needs a slot at every position, replicas of
/// another stride keep their slots until the end, and one slot must stay free for a replacement.
fn has_seats(volume: &Volume, replicas: u8, stride: u16) -> bool {
    let map = &volume.map;
    let layers = match stride == map.shape.stride {
        true => 1 + replicas.saturating_sub(map.shape.replicas),
        false => replicas,
    };
    let is_other = |seat| map.shape.of_layer(map.place_of(seat).layer).stride != stride;
    (0..stride).all(|position| {
        let seats = (position..SEATS_MAX).step_by(stride.into()).count();
        let others = map
            .seats()
            .filter(|(seat, _)| seat % stride == position && is_other(*seat));
        usize::from(layers) + others.count() < seats
    })
}
