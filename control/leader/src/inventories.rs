//! Collects the pages of the stores' inventories from the health reports (rule T19).

use control_api::{Report, Reporter, StoreHealth};
use control_rebuild::{Hold, Holdings};
use control_state::State;
use control_state::inventory::{InventoryPage, Slice};
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Inventories {
    /// The pages of each store. A page is `None` until it has arrived.
    stores: BTreeMap<StoreId, Vec<Option<Vec<Slice>>>>,
    /// The recorded volumes that the last planning has held back.
    pub(crate) holds: BTreeMap<VolumeId, Hold>,
}

impl Inventories {
    /// Takes the pages out of a report. Returns whether one of them is new.
    pub(crate) fn take_from(&mut self, state: &State, report: &mut Report) -> bool {
        let mut has_changed = false;
        for reported in report.contents.iter_mut().flat_map(|c| &mut c.stores) {
            let (id, page) = (reported.store, reported.inventory.take());
            let Some(store) = state
                .stores
                .get(&id)
                .filter(|s| Reporter::Server(s.server) == report.from)
            else {
                continue;
            };
            // After a restore, a storaged may still use the IDs and the desired state of the lost lineage.
            let is_current = |page: &InventoryPage| {
                page.store == store.uuid
                    && page.lineage == u64::from(state.lineage())
                    && page.is_valid()
            };
            if let Some(page) = page.filter(is_current) {
                has_changed |= self.insert(id, page);
            } else if state.lineage() == 1
                && reported.health == StoreHealth::Online
                && reported.unknown_slices == 0
            {
                self.stores.insert(id, Vec::new());
            } else {
                self.stores.remove(&id);
            }
        }
        has_changed
    }

    fn insert(&mut self, store: StoreId, page: InventoryPage) -> bool {
        let pages = self.stores.entry(store).or_default();
        if pages.len() != usize::from(page.pages) {
            *pages = vec![None; page.pages.into()];
        }
        let known = &mut pages[usize::from(page.page)];
        known.replace(page.slices) != *known
    }

    /// Counts the recorded volumes about which the operator must decide.
    pub(crate) fn blocked(&self) -> usize {
        self.holds.values().filter(|hold| !hold.is_wait()).count()
    }

    pub(crate) fn holdings<'a>(&'a self, state: &'a State) -> Holdings<'a> {
        let stores = self.stores.iter();
        let complete = stores.filter(|(id, pages)| {
            state.stores.contains_key(id) && pages.iter().all(Option::is_some)
        });
        Holdings::new(
            state,
            complete.map(|(id, pages)| (*id, pages.iter().flatten().flatten().collect())),
        )
    }
}
