//! Groups the slices that the running stores report by volume, and compares them with metad's records.

use crate::hold::{Consent, Hold};
use crate::inventory::Slice;
use crate::survey::Found;
use control_state::limits::NSIDS_SKIPPED;
use control_state::{SecurityMode, State};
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
        let reach = (2 * NSIDS_SKIPPED).saturating_mul(self.state.lineage().into());
        let reach = self
            .state
            .recovery()
            .backup_last_nsid?
            .0
            .saturating_add(reach);
        let highest = self
            .owners
            .keys()
            .map(|(_, nsid)| nsid.0)
            .filter(|nsid| *nsid <= reach)
            .max()?;
        (highest > self.state.last_ids.nsid).then(|| Nsid(highest + NSIDS_SKIPPED))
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
        is_settled.then_some(()).ok_or(Hold::Parent(id))
    }
}
