//! Opens and closes stores on the reactor, and detects devices that have stopped responding and disks that were
//! reverted.

use super::{Notable, Slices};
use reactor::Driver;
use shardmap::units::Life;
use std::path::Path;
use storaged_core::{Fault, StoreNews};
use store::{Kinship, OpenFault, ScrubPace, SliceState, Store, StoreEvent, StoreFault, Witness};
use uuid::Uuid;

/// A device that has had IO outstanding for this long without a completion gets no more requests, because they would
/// hold buffers that the other stores need. By then its clients have continued without it.
const SILENT_NS_MAX: u64 = 10_000_000_000;

impl Slices {
    /// Starts opening a closed store. [`StoreNews::Opened`] or [`StoreNews::Failed`] follows.
    pub(crate) fn open(
        &mut self,
        io: &mut dyn Driver,
        room: u8,
        index: usize,
        path: &Path,
        whose: (Uuid, Witness),
    ) {
        assert!(self.stores[index].is_none(), "store {index} is open");
        let place = u32::try_from(index).expect("a handful of stores");
        let mut events = std::mem::take(&mut self.scratch);
        match Store::open_known(io, (room, place), path, whose, &mut events) {
            Ok(mut store) => {
                if !self.trim_files {
                    store.keep_file_blocks();
                }
                self.stores[index] = Some(store);
            }
            Err(fault) => events.push(StoreEvent::OpenFailed(fault)),
        }
        self.keep(index, events);
    }

    /// Stops a store cleanly, if it is open. [`StoreNews::Stopped`] follows.
    pub(crate) fn close(&mut self, io: &mut dyn Driver, index: usize) {
        let mut events = std::mem::take(&mut self.scratch);
        if let Some(store) = &mut self.stores[index] {
            store.stop(io, &mut events);
        }
        self.keep(index, events);
    }

    /// Stops all stores cleanly. Each reports [`StoreNews::Stopped`].
    pub(crate) fn stop(&mut self, io: &mut dyn Driver) {
        (0..self.stores.len()).for_each(|index| self.close(io, index));
    }

    /// Returns whether all stores are closed. Poisoned stores are ignored, because their devices may never respond.
    pub(crate) fn is_closed(&self) -> bool {
        self.stores().all(|(_, store)| store.is_poisoned())
    }

    /// Returns the store's current open ID, if the store recognises `life`. If it is in service and does not,
    /// [`StoreNews::Doubted`] follows.
    pub(crate) fn recall(&mut self, index: usize, life: Life) -> Option<Life> {
        let store = self.stores[index].as_ref().filter(|s| s.is_serving())?;
        if store.kinship(life) == Kinship::Unknown {
            let doubted = Notable::Store(index, StoreNews::Doubted(life));
            self.notables.push_back(doubted);
            return None;
        }
        Some(store.life())
    }

    /// Returns whether a store can accept commands. Reports a device that has stopped responding.
    pub(super) fn serves(&mut self, index: usize, now_ns: u64) -> bool {
        let Some(store) = self.stores[index].as_ref().filter(|s| s.is_serving()) else {
            return false;
        };
        let silent = store.silent_ns(now_ns) > SILENT_NS_MAX;
        if silent && self.silent.insert(index) {
            let silent = Notable::Store(index, StoreNews::Silent(true));
            self.notables.push_back(silent);
        }
        !silent
    }

    /// Removes a store that has closed, and returns its last open ID.
    pub(super) fn leave(&mut self, index: usize) -> Life {
        let store = self.stores[index].take().expect("it was open");
        let shown = store.slices().filter(|s| s.spec.open_access);
        self.away.extend(shown.map(|s| (s.spec.nsid.0, s)));
        self.arriving.look_again();
        store.life()
    }

    /// Registers the slices of a store that has opened, replacing those that were known at its index before.
    pub(super) fn come_back(&mut self, index: usize, slices: &[SliceState]) {
        let gone = self.homes.extract_if(.., |_, home| *home == index);
        for (nsid, _) in gone {
            self.away.remove(&nsid);
        }
        for slice in slices {
            self.homes.insert(slice.spec.nsid.0, index);
            if slice.spec.open_access {
                self.standard.insert(slice.spec.nsid.0);
            }
            self.note_arriving(slice.spec.nsid, Some(slice));
            // Retry the generations that could not be dropped while the store was offline.
            self.tidy.completed(slice.spec.nsid);
        }
    }

    /// Sets the scrub pace for stores that open from now on.
    pub(crate) const fn scrub_at(&mut self, pace: Option<ScrubPace>) {
        self.pace = pace;
    }

    /// Starts the scrub of a store that has opened.
    pub(crate) fn scrub(&mut self, io: &mut dyn Driver, index: usize) {
        if let (Some(store), Some(pace)) = (&mut self.stores[index], self.pace) {
            store.scrub(io, pace);
        }
    }
}

pub(super) const fn kind_of(fault: &StoreFault) -> Fault {
    if let StoreFault::Open(OpenFault::Setup { .. }) = fault {
        Fault::Absent
    } else if let StoreFault::Open(OpenFault::SetBack { .. }) = fault {
        Fault::SetBack
    } else {
        Fault::Medium
    }
}
