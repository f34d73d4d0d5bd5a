//! Groups the slices that the running stores report by volume, and compares them with metad's records.

use crate::hold::{Consent, Hold};
use crate::inventory::Slice;
use crate::survey::Found;
use control_state::limits::NSIDS_SKIPPED;
use control_state::{SecurityMode, State, Volume};
use shardmap::units::{Nsid, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// What the running stores hold of the volumes that are unverified or unknown.
#[derive(Debug)]
pub struct Holdings<'a> {
    pub(crate) state: &'a State,
    volumes: BTreeMap<VolumeId, Vec<Found<'a>>>,
    owners: BTreeMap<(StoreId, Nsid), VolumeId>,
    /// For each slice that a reported slice reads from, the volume of one such clone.
    readers: BTreeMap<(StoreId, Nsid), VolumeId>,
    reported: BTreeSet<StoreId>,
    /// The stores that have sent no inventory and were not declared lost.
    pub silent: BTreeSet<StoreId>,
}

impl<'a> Holdings<'a> {
    /// Takes the complete and valid inventories of stores of `state`. Slices that are being removed do not count.
    pub fn new(
        state: &'a State,
        inventories: impl IntoIterator<Item = (StoreId, Vec<&'a Slice>)>,
    ) -> Self {
        let mut it = Self {
            state,
            volumes: BTreeMap::new(),
            owners: BTreeMap::new(),
            readers: BTreeMap::new(),
            reported: BTreeSet::new(),
            silent: BTreeSet::new(),
        };
        for (store, slices) in inventories {
            it.reported.insert(store);
            slices
                .into_iter()
                .for_each(|slice| it.insert(Found { store, slice }));
        }
        let is_silent =
            |id: &StoreId| !it.reported.contains(id) && !state.recovery().lost_stores.contains(id);
        it.silent = state.stores.keys().copied().filter(is_silent).collect();
        it
    }

    fn insert(&mut self, found: Found<'a>) {
        let (Found { store, slice }, id) = (found, VolumeId(found.slice.volume.into_bytes()));
        let is_dropped = self.is_recorded(found) && self.state.slices[&slice.nsid].dropped;
        if !is_dropped && !self.state.recovery().is_discarded(store, slice.nsid) {
            self.volumes.entry(id).or_default().push(found);
            self.owners.insert((store, slice.nsid), id);
            self.readers
                .extend(slice.parent.map(|parent| ((store, parent.nsid), id)));
        }
    }

    /// Iterates over the volumes that have a reported slice.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.volumes.keys().copied()
    }

    /// Iterates over the reported slices of a volume that metad has no record of.
    pub fn leftovers(&self, id: VolumeId) -> impl Iterator<Item = (StoreId, &'a Slice)> {
        let unknown = self
            .slices_of(id)
            .iter()
            .filter(|found| !self.is_recorded(**found));
        unknown.map(|found| (found.store, found.slice))
    }

    /// Returns a clone that reads from this slice.
    pub fn reader_of(&self, store: StoreId, nsid: Nsid) -> Option<VolumeId> {
        self.readers.get(&(store, nsid)).copied()
    }

    /// Returns how far the NSID counter must be raised, after an earlier restore from the same backup. An NSID that no
    /// lineage can have reached is ignored, so that a false report cannot use up the rest.
    pub fn nsids_to_skip(&self) -> Option<Nsid> {
        self.state.recovery().backup_last_nsid?;
        let reach = self.state.highest_plausible_nsid().0;
        let highest = self
            .owners
            .keys()
            .map(|(_, nsid)| nsid.0)
            .filter(|nsid| *nsid <= reach)
            .max()?;
        (highest > self.state.last_ids.nsid).then(|| Nsid(highest + NSIDS_SKIPPED))
    }

    /// Returns the recorded slices that have the NSID of another volume's leftover.
    pub fn colliding_nsids(&self) -> BTreeSet<Nsid> {
        let colliding = self.owners.iter().filter_map(|((_, nsid), owner)| {
            (self.state.slices.get(nsid)?.volume != *owner).then_some(*nsid)
        });
        colliding.collect()
    }

    /// Returns the slices that an unverified volume records as in sync, and that their stores report as missing or
    /// incomplete.
    pub fn absent_members(&self, id: VolumeId, record: &Volume) -> Vec<Nsid> {
        let absent = record.slices_by_slot().filter(|(_, store, nsid)| {
            let mut intact = self
                .slices_of(id)
                .iter()
                .filter(|found| !found.slice.incomplete);
            record.isr.contains(store)
                && self.reported.contains(&store.real_id())
                && !intact.any(|found| (found.store, found.slice.nsid) == (store.real_id(), *nsid))
        });
        absent.map(|(.., nsid)| nsid).collect()
    }

    /// Returns the stores that have or had a slice in these slots. Stamps name no stores, so for a slot that is neither
    /// reported nor recorded, these are all stores without an inventory.
    pub(crate) fn stores_of_slots(&self, id: VolumeId, slots: &BTreeSet<u16>) -> BTreeSet<StoreId> {
        let recorded = self
            .state
            .volumes
            .get(&id)
            .into_iter()
            .flat_map(|v| v.map.slots());
        let mut known: Vec<_> = recorded
            .map(|(slot, store)| (slot, store.real_id()))
            .collect();
        known.extend(
            self.slices_of(id)
                .iter()
                .map(|found| (found.slice.slot, found.store)),
        );
        known.retain(|(slot, _)| slots.contains(slot));
        let has_unknown = slots
            .iter()
            .any(|slot| known.iter().all(|(other, _)| other != slot));
        let unreported = self
            .state
            .stores
            .keys()
            .copied()
            .filter(|store| has_unknown && !self.reported.contains(store));
        known
            .into_iter()
            .map(|(_, store)| store)
            .chain(unreported)
            .collect()
    }

    pub(crate) fn slices_of(&self, id: VolumeId) -> &[Found<'a>] {
        self.volumes.get(&id).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn is_recorded(&self, Found { store, slice }: Found<'_>) -> bool {
        let record = self.state.slices.get(&slice.nsid);
        record
            .is_some_and(|s| s.store.real_id() == store && s.volume.0 == slice.volume.into_bytes())
    }

    /// Returns whether a store has reported that it lacks this slice.
    pub(crate) fn lacks(&self, store: StoreId, nsid: Nsid) -> bool {
        self.reported.contains(&store) && !self.owners.contains_key(&(store, nsid))
    }

    /// Returns whether some store has sent no inventory, even one that was declared lost.
    pub(crate) fn has_gaps(&self) -> bool {
        self.reported.len() < self.state.stores.len()
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.state.security().mode != SecurityMode::Off
    }

    /// Returns whether a slice was created after the backup, and not by this lineage.
    pub(crate) fn is_of_lost_history(&self, slice: &Slice) -> bool {
        self.state.recovery().backup_last_nsid.is_some_and(|last| {
            let was_skipped = slice.nsid.0 <= last.0.saturating_add(NSIDS_SKIPPED);
            slice.nsid > last
                && slice.epoch.lineage() < self.state.lineage().into()
                && (was_skipped || slice.epoch.0 > 0)
        })
    }

    pub(crate) fn await_all_stores(&self, consent: Consent) -> Result<(), Hold> {
        let silent = self
            .silent
            .first()
            .filter(|_| consent < Consent::AcceptStale);
        silent.map_or(Ok(()), |store| Err(Hold::Silent(*store)))
    }

    /// Waits for a parent that may still adopt the slice, or find the snapshot, that a clone's slice reads from.
    pub(crate) fn await_parent(&self, Found { store, slice }: Found<'_>) -> Result<(), Hold> {
        let Some((below, id)) = slice
            .parent
            .and_then(|p| Some((p, *self.owners.get(&(store, p.nsid))?)))
        else {
            return Ok(());
        };
        let is_settled = self.state.volumes.get(&id).is_some_and(|parent| {
            let has_snapshot = parent
                .generations()
                .complete()
                .any(|g| g == below.generation);
            parent.verified
                || self.state.should_remove_slices(id)
                || !parent.awaits_inventory() && parent.slices.contains(&below.nsid) && has_snapshot
        });
        let clone = VolumeId(slice.volume.into_bytes());
        is_settled.then_some(()).ok_or(Hold::Parent {
            parent: id,
            is_required: self.state.volumes.contains_key(&clone),
        })
    }
}
