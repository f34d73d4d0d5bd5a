//! Stores come into service and leave it; who knows of a life that a store has never had is not served.

use super::{Notable, Slices};
use reactor::Driver;
use server::{Fault, StoreNews};
use shardmap::units::Life;
use std::path::Path;
use store::{Kinship, OpenFault, ScrubPace, SliceState, Store, StoreEvent, StoreFault, Witness};
use uuid::Uuid;

/// A device that has had something to do for so long and has ended nothing is not given more: what waits there
/// keeps buffers that the other stores need. Its clients have gone on without it by then.
const SILENT_NS_MAX: u64 = 10_000_000_000;

impl Slices {
    /// Begins to open a store that is out of service; [`StoreNews::Opened`] or [`StoreNews::Failed`] follows.
    pub(crate) fn open(
        &mut self,
        io: &mut dyn Driver,
        (room, index): (u8, usize),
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

    /// Stops a store in order, if it is open; [`StoreNews::Stopped`] follows.
    pub(crate) fn close(&mut self, io: &mut dyn Driver, index: usize) {
        let mut events = std::mem::take(&mut self.scratch);
        if let Some(store) = &mut self.stores[index] {
            store.stop(io, &mut events);
        }
        self.keep(index, events);
    }

    /// Stops every store in order; each answers with [`StoreNews::Stopped`].
    pub(crate) fn stop(&mut self, io: &mut dyn Driver) {
        (0..self.stores.len()).for_each(|index| self.close(io, index));
    }

    /// Whether no store is open but such as are poisoned: their devices may never answer.
    pub(crate) fn is_closed(&self) -> bool {
        self.stores().all(|(_, store)| store.is_poisoned())
    }

    /// The life of a store that can account for one that somebody was told of; otherwise [`StoreNews::Doubted`] follows,
    /// if it is open.
    pub(crate) fn recall(&mut self, index: usize, life: Life) -> Option<Life> {
        let store = self.stores[index].as_ref().filter(|s| s.is_serving())?;
        if store.kinship(life) == Kinship::Unknown {
            let doubted = Notable::Store(index, StoreNews::Doubted(life));
            self.notables.push_back(doubted);
            return None;
        }
        Some(store.life())
    }

    /// Whether commands may be given to a store.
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

    /// A store is out of service; its last life.
    pub(super) fn leave(&mut self, index: usize) -> Life {
        let store = self.stores[index].take().expect("it was open");
        let shown = store.slices().filter(|s| s.spec.open_access);
        self.away.extend(shown.map(|s| (s.spec.nsid.0, s)));
        self.arriving.look_again();
        store.life()
    }

    /// A store serves these slices, and none that another one had in its place.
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
            // What could not be let go while it was away.
            self.tidy.completed(slice.spec.nsid);
        }
    }

    /// Stores that open are scrubbed at that pace.
    pub(crate) const fn scrub_at(&mut self, pace: Option<ScrubPace>) {
        self.pace = pace;
    }

    /// The store has opened.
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
