//! Collects the pages of the stores' inventories from the health reports (rule T19).

use control_api::{Report, Reporter, StoreHealth};
use control_rebuild::{Hold, Holdings};
use control_state::inventory::{InventoryPage, Slice};
use control_state::{FoundMembers, InventoryCheck, State, Volume};
use shardmap::units::{MembershipSeq, Nsid, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The inventory of one store. A page is `None` until it has arrived.
type Pages = Vec<Option<Vec<Slice>>>;

#[derive(Debug, Default)]
pub(crate) struct Inventories {
    /// The stores that had an inventory in the last report of each server. A restored metad may register a store with
    /// that server only later, and the report is not repeated then. [`Self::slices`] therefore checks the owner.
    servers: BTreeMap<ServerId, BTreeMap<(StoreId, Uuid), Pages>>,
    pub(crate) status: AdoptionStatus,
    /// The volumes whose last verification the leader has rejected, each with the store of the unproved member.
    pub(crate) rejected: BTreeMap<VolumeId, StoreId>,
}

/// What the last planning has found, for the listings.
#[derive(Debug, Default)]
pub(crate) struct AdoptionStatus {
    /// The recorded volumes that are held back, each with the state that its record had at the time.
    holds: BTreeMap<VolumeId, (Hold, PlannedRecord)>,
    /// The held volumes whose slices have changed since the planning.
    outdated: BTreeSet<VolumeId>,
    /// See [`Holdings::absent_members`].
    pub(crate) absent: BTreeSet<Nsid>,
    /// See [`control_rebuild::members_beside_held`].
    pub(crate) found: BTreeMap<VolumeId, FoundMembers>,
    /// The volumes that may still adopt leftovers on each store.
    pub(crate) pending: BTreeMap<StoreId, BTreeSet<VolumeId>>,
}

/// The parts of a volume's record that an adoption or a decision of the operator changes.
#[derive(Debug, PartialEq, Eq)]
struct PlannedRecord(InventoryCheck, MembershipSeq);

impl PlannedRecord {
    fn of(volume: &Volume) -> Self {
        Self(volume.inventory_check.clone(), volume.seq)
    }
}

impl AdoptionStatus {
    pub(crate) fn hold_back(&mut self, id: VolumeId, record: &Volume, hold: Hold) {
        self.holds.insert(id, (hold, PlannedRecord::of(record)));
    }

    /// Counts the recorded volumes about which the operator must decide.
    pub(crate) fn blocked(&self) -> usize {
        self.holds
            .values()
            .filter(|(hold, _)| !hold.is_wait())
            .count()
    }

    /// Returns why a volume is held back, unless its slices have changed or the operator has decided about it since the
    /// planning.
    pub(crate) fn hold(&self, state: &State, id: VolumeId) -> Option<&Hold> {
        let (hold, planned) = self.holds.get(&id)?;
        let is_undecided = PlannedRecord::of(state.volumes.get(&id)?) == *planned;
        (is_undecided && !self.outdated.contains(&id)).then_some(hold)
    }

    /// Notes the held volumes whose slices differ between two versions of a page.
    fn note_changes(&mut self, before: &[Slice], after: &[Slice]) {
        for (page, other) in [(before, after), (after, before)] {
            for slice in page {
                let id = VolumeId(slice.volume.into_bytes());
                if self.holds.contains_key(&id) && !other.contains(slice) {
                    self.outdated.insert(id);
                }
            }
        }
    }
}

impl Inventories {
    /// Takes the pages out of a report, and forgets the server's other stores. Returns whether a page is new.
    pub(crate) fn take_from(&mut self, state: &State, report: &mut Report) -> bool {
        let Some(contents) = &mut report.contents else {
            return false;
        };
        let Reporter::Server(server) = report.from else {
            contents.stores.iter_mut().for_each(|s| s.inventory = None);
            return false;
        };
        let stores = self.servers.entry(server).or_default();
        let (mut before, mut has_changed) = (std::mem::take(stores), false);
        for reported in &mut contents.stores {
            let (id, page) = (reported.store, reported.inventory.take());
            if reported.health != StoreHealth::Online {
                continue;
            }
            // After a restore, a storaged may still use the IDs and the desired state of the lost lineage.
            let is_current = |page: &InventoryPage| {
                page.lineage == u64::from(state.lineage()) && page.is_valid()
            };
            if let Some(page) = page.filter(is_current) {
                let key = (id, page.store);
                let mut pages = before.remove(&key).unwrap_or_default();
                has_changed |= insert(&mut pages, page, &mut self.status);
                stores.insert(key, pages);
            } else if state.lineage() == 1
                && reported.unknown_slices == 0
                && let Some(store) = state.stores.get(&id)
            {
                stores.insert((id, store.uuid), Vec::new());
            }
        }
        has_changed
    }

    /// Iterates over the slices of a store, if all pages of its inventory have arrived from its server.
    pub(crate) fn slices(
        &self,
        state: &State,
        id: StoreId,
    ) -> Option<impl Iterator<Item = &Slice>> {
        let pages = self.pages(state, id)?;
        pages
            .iter()
            .all(Option::is_some)
            .then(|| pages.iter().flatten().flatten())
    }

    fn pages(&self, state: &State, id: StoreId) -> Option<&Pages> {
        let store = state.stores.get(&id)?;
        self.servers.get(&store.server)?.get(&(id, store.uuid))
    }

    /// Returns the time within which a storaged reads every page of a store again, with a margin of one page.
    pub(crate) fn refresh_ms(&self, state: &State, id: StoreId) -> u64 {
        let pages = self.pages(state, id).map_or(0, Vec::len);
        (pages as u64 + 1) * InventoryPage::REFRESH_MS
    }

    /// Returns the complete inventories of the servers that are online. Those of the others are only kept because a
    /// server that reconnects sends a heartbeat, and not its report.
    pub(crate) fn holdings<'a>(
        &'a self,
        state: &'a State,
        is_online: impl Fn(ServerId) -> bool,
    ) -> Holdings<'a> {
        let current = state.stores.iter().filter_map(|(id, store)| {
            let slices = self.slices(state, *id)?;
            is_online(store.server).then(|| (*id, Vec::from_iter(slices)))
        });
        Holdings::new(state, current)
    }
}

/// Returns whether the page differs from the one that it replaces.
fn insert(pages: &mut Pages, page: InventoryPage, status: &mut AdoptionStatus) -> bool {
    if pages.len() != usize::from(page.pages) {
        *pages = vec![None; page.pages.into()];
    }
    let known = &mut pages[usize::from(page.page)];
    if known.as_ref() == Some(&page.slices) {
        return false;
    }
    status.note_changes(known.as_deref().unwrap_or_default(), &page.slices);
    *known = Some(page.slices);
    true
}
