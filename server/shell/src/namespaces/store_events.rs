//! Routes the events of the stores. A reply goes to the sender of its request, which the request ID identifies.

use super::growth::growth_of;
use super::heal::Found;
use super::store_lifecycle::kind_of;
use super::{BRING_BIT, CONTROL_BIT, FAREWELL_BIT, HEAL_BIT, Notable, Slices, TIDY_BIT};
use storaged_core::heal::Finder;
use storaged_core::{SliceNews, StoreNews};
use store::{StoreEvent, StoreFault};

impl Slices {
    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Handles store events until one concerns the application, and returns it. Returns `None` when none are left.
    pub(crate) fn next_notable(&mut self) -> Option<Notable> {
        loop {
            if let Some(changed) = self.changed.pop_first() {
                return Some(Notable::Slice(changed, SliceNews::Changed));
            }
            if let Some(notable) = self.notables.pop_front() {
                return Some(notable);
            }
            let (index, event) = self.events.pop_front()?;
            if let Some(notable) = self.on_event(index, event) {
                return Some(notable);
            }
        }
    }

    fn on_event(&mut self, index: usize, event: StoreEvent) -> Option<Notable> {
        match event {
            StoreEvent::Opened(facts) => {
                self.come_back(index, &facts.slices);
                self.publish(index);
                Some(Notable::Store(index, StoreNews::Opened(facts)))
            }
            StoreEvent::OpenFailed(fault) => {
                self.stores[index] = None;
                let news = StoreNews::Failed(kind_of(&fault), fault.to_string());
                Some(Notable::Store(index, news))
            }
            StoreEvent::Rotten { blocks } => {
                let found = blocks.into_iter().map(|rot| Found {
                    store_index: index,
                    rot,
                    by: Finder::Scrub,
                });
                self.found.extend(found);
                None
            }
            StoreEvent::Poisoned(fault) => {
                let news = StoreNews::Poisoned(fault.to_string());
                Some(Notable::Store(index, news))
            }
            StoreEvent::Released => {
                self.leave(index);
                Some(Notable::Store(index, StoreNews::Released))
            }
            StoreEvent::Stopped => {
                let life = self.leave(index);
                Some(Notable::Store(index, StoreNews::Stopped(life)))
            }
            StoreEvent::Reply { id, .. } if id & FAREWELL_BIT != 0 => None,
            StoreEvent::Reply { id, result } if id & TIDY_BIT != 0 => {
                self.on_tidied(id, result);
                None
            }
            StoreEvent::Reply {
                id,
                result: Err(StoreFault::ParentNotComplete { nsid, parent }),
            } if id & CONTROL_BIT != 0 => {
                self.awaited.insert(parent.nsid);
                Some(Notable::Slice(nsid, SliceNews::CloneWaits))
            }
            StoreEvent::Reply { id, result } if id & HEAL_BIT != 0 => {
                self.on_heal_answer(id & 1 == 1, result);
                None
            }
            StoreEvent::Reply { id, result } if id & BRING_BIT != 0 => self.on_brought(id, result),
            StoreEvent::Reply { id, result } if id & CONTROL_BIT != 0 => {
                Some(self.on_slice_done(index, id, result.err().map(|f| f.to_string())))
            }
            StoreEvent::Reply { id, result } => {
                let pending = self
                    .pending
                    .remove(&id)
                    .expect("a store answers each request once");
                let growth = growth_of(&result);
                let watch = self.watch.as_mut();
                let performed = watch.and_then(|watch| watch.end(id, result.is_ok()));
                self.on_answer(pending, result);
                let grown = growth.map(|growth| self.on_grown(index, growth));
                grown.or(performed.map(Notable::Performed))
            }
        }
    }
}
