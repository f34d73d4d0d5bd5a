//! Decides when the stores describe their slices to metad (rule T19). Only *unsettled* slices are described: those that
//! metad does not know, and those of unverified volumes. A server without any reads nothing and sets no timer.

use crate::desired_slices::DesiredSlices;
use crate::event::{Effect, Request};
use control_state::inventory::{InventoryPage, Parent, Slice, Stamp};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Moment, VolumeId};
use slice::Members;
use std::collections::{BTreeMap, BTreeSet};
use store::SliceState;
use uuid::Uuid;

#[derive(Debug, Default)]
pub(crate) struct InventoryReports {
    /// The open stores that have passed the checks for a reverted disk, by index.
    trusted: BTreeMap<usize, Uuid>,
    pages: BTreeMap<usize, InventoryPage>,
    /// The number of pages that a store needs because of its snapshots, which only a read reveals.
    pages_min: BTreeMap<usize, u16>,
    /// The lineage of the last desired state.
    lineage: Option<u64>,
    is_outdated: bool,
    refresh_at: Option<Moment>,
    refreshes: u16,
}

impl InventoryReports {
    pub(crate) fn on_trusted(&mut self, store_index: usize, store: Uuid) {
        self.trusted.insert(store_index, store);
        self.is_outdated = true;
    }

    pub(crate) fn on_store_closed(&mut self, store_index: usize) {
        self.trusted.remove(&store_index);
        self.pages_min.remove(&store_index);
        self.pages.remove(&store_index);
    }

    pub(crate) fn on_desired(&mut self, lineage: u64) {
        (self.lineage, self.is_outdated) = (Some(lineage), true);
    }

    pub(crate) fn on_read(&mut self, now: Moment, store_index: usize, page: InventoryPage) {
        if self.trusted.get(&store_index) == Some(&page.store) {
            if page.must_be_split(self.trusted.len()) {
                self.pages_min.insert(store_index, page.pages * 2);
                self.pages.remove(&store_index);
                self.is_outdated = true;
            } else {
                self.pages.insert(store_index, page);
            }
            self.refresh_later(now);
        }
    }

    pub(crate) fn refresh_later(&mut self, now: Moment) {
        if !self.trusted.is_empty() {
            self.refresh_at
                .get_or_insert(now.plus_ms(InventoryPage::REFRESH_MS));
        }
    }

    pub(crate) const fn next_due(&self) -> Option<Moment> {
        self.refresh_at
    }

    pub(crate) fn page(&self, store_index: usize) -> Option<&InventoryPage> {
        self.pages.get(&store_index)
    }

    pub(crate) fn advance(&mut self, now: Moment, slices: &DesiredSlices, out: &mut Vec<Effect>) {
        if self.refresh_at.take_if(|at| *at <= now).is_some() {
            (self.refreshes, self.is_outdated) = (self.refreshes.wrapping_add(1), true);
        }
        let Some(lineage) = self
            .lineage
            .filter(|_| std::mem::take(&mut self.is_outdated))
        else {
            return;
        };
        for (&store_index, &store) in &self.trusted {
            let mut unsettled = slices.unsettled(store_index);
            if unsettled.is_empty() {
                self.pages_min.remove(&store_index);
            }
            let pages_min = self.pages_min.get(&store_index).copied().unwrap_or(1);
            let pages = InventoryPage::count(unsettled.len(), self.trusted.len()).max(pages_min);
            let page = InventoryPage {
                store,
                lineage,
                page: self.refreshes % pages,
                pages,
                slices: Vec::new(),
            };
            if !unsettled.is_empty() {
                unsettled.retain(|(_, volume)| page_of(*volume, pages) == page.page);
                let nsids = unsettled.into_iter().map(|(nsid, _)| nsid).collect();
                out.push(Effect::Request(Request::ReadInventory {
                    store_index,
                    nsids,
                    page,
                }));
            } else if lineage > 1 {
                self.pages.insert(store_index, page);
            } else {
                self.pages.remove(&store_index);
            }
        }
    }
}

fn page_of(volume: VolumeId, pages: u16) -> u16 {
    volume.0.into_iter().map(u16::from).sum::<u16>() % pages
}

/// Returns the entry of an inventory for one slice. [`SliceBackups`](crate::SliceBackups) adds its backup.
pub fn describe_slice(state: &SliceState, generations: &VolumeGenerations) -> Slice {
    let slots = |members: Members| (0..64).filter(|slot| members.0 >> slot & 1 == 1).collect();
    let complete: BTreeSet<_> = generations.complete().collect();
    let all: BTreeSet<_> = generations.snapshots.keys().copied().collect();
    let spec = state.spec;
    Slice {
        nsid: spec.nsid,
        volume: Uuid::from_bytes(spec.volume.0),
        size_blocks: spec.size_blocks,
        shape: spec.shape,
        slot: spec.position,
        open_access: spec.open_access,
        parent: spec.parent.map(|parent| Parent {
            nsid: parent.nsid,
            generation: parent.generation,
        }),
        restoring: spec.restoring,
        s3: spec.s3,
        backup: None,
        incomplete: state.incomplete,
        held: state.held,
        epoch: state.epoch,
        stamp: Stamp {
            seq: state.stamp.seq,
            in_sync: slots(state.stamp.isr),
            members: slots(state.stamp.members),
            unfinished: state.stamp.unfinished,
        },
        head: generations.head,
        pending_snapshots: &all - &complete,
        snapshots: complete,
    }
}
