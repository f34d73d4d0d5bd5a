//! Routes the events of the stores. A reply goes to the sender of its request, which the request ID identifies.

use super::growth::growth_of;
use super::heal::CorruptBlock;
use super::store_lifecycle::kind_of;
use super::{
    AppEvent, CONTROL_BIT, DISCONNECT_BIT, FLATTEN_BIT, GC_BIT, HEAL_BIT, OFFLOAD_BIT, RELEASE_BIT,
    RESERVE_BIT, RESTORE_BIT, Slices,
};
use reactor::Driver;
use storaged_core::heal::FoundBy;
use storaged_core::{SliceUpdate, StoreUpdate};
use store::{Response, StoreEvent, StoreFault, StoreReply};

impl Slices {
    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Handles store events until one concerns the application, and returns it. Returns `None` when none are left.
    pub(crate) fn next_app_event(&mut self, io: &dyn Driver) -> Option<AppEvent> {
        loop {
            if let Some(changed) = self.changed.pop_first() {
                return Some(AppEvent::Slice(changed, SliceUpdate::Changed));
            }
            if let Some(app_event) = self.app_events.pop_front() {
                return Some(app_event);
            }
            let (index, event) = self.events.pop_front()?;
            self.event_count += 1;
            if let Some(app_event) = self.on_event(io, index, event) {
                return Some(app_event);
            }
        }
    }

    fn on_event(&mut self, io: &dyn Driver, index: usize, event: StoreEvent) -> Option<AppEvent> {
        match event {
            StoreEvent::Opened(open_status) => {
                self.on_opened(index, &open_status);
                self.publish(index);
                Some(AppEvent::Store(index, StoreUpdate::Opened(open_status)))
            }
            StoreEvent::OpenIdAdvanced(id) => {
                Some(AppEvent::Store(index, StoreUpdate::OpenIdAdvanced(id)))
            }
            StoreEvent::OpenFailed(fault) => {
                self.stores[index] = None;
                let update = StoreUpdate::Failed(kind_of(&fault), fault.to_string());
                Some(AppEvent::Store(index, update))
            }
            StoreEvent::Corrupt { blocks } => {
                let found = blocks.into_iter().map(|rot| CorruptBlock {
                    store_index: index,
                    rot,
                    by: FoundBy::Scrub,
                });
                self.corrupt_blocks.extend(found);
                None
            }
            StoreEvent::NoChecksum { blocks } => {
                let first = blocks.first().map(|block| (index, *block));
                self.blocks_without_checksum.extend(first); // they all lie in one extent
                None
            }
            StoreEvent::Poisoned(fault) => {
                let update = StoreUpdate::Poisoned(fault.to_string());
                Some(AppEvent::Store(index, update))
            }
            StoreEvent::Released => {
                self.on_closed(index);
                Some(AppEvent::Store(index, StoreUpdate::Released))
            }
            StoreEvent::Stopped => {
                let open_id = self.on_closed(index);
                Some(AppEvent::Store(index, StoreUpdate::Stopped(open_id)))
            }
            StoreEvent::Reply { id, result } => self.on_reply(io, index, id, result),
        }
    }

    fn on_reply(
        &mut self,
        io: &dyn Driver,
        index: usize,
        id: u64,
        result: Result<StoreReply, StoreFault>,
    ) -> Option<AppEvent> {
        match result {
            _ if id & RELEASE_BIT != 0 => Some(self.on_release_reply(index, id, result)),
            _ if id & DISCONNECT_BIT != 0 => None,
            _ if id & GC_BIT != 0 => {
                self.on_gc_reply(id, result);
                None
            }
            Err(StoreFault::ParentNotComplete { nsid, parent }) if id & CONTROL_BIT != 0 => {
                self.awaited_parents.insert(parent.nsid);
                Some(AppEvent::Slice(nsid, SliceUpdate::CloneWaits))
            }
            _ if id & HEAL_BIT != 0 => {
                self.on_heal_answer(result);
                None
            }
            _ if id & RESTORE_BIT != 0 => self.on_restore_reply(id, result),
            _ if id & FLATTEN_BIT != 0 => Some(self.on_flatten_reply(index, id, result)),
            _ if id & OFFLOAD_BIT != 0 => Some(self.on_offload_reply(id, result)),
            _ if id & RESERVE_BIT != 0 => {
                Some(self.on_reserve_reply(index, id, result.err().map(|f| f.to_string())))
            }
            _ if id & CONTROL_BIT != 0 => {
                Some(self.on_slice_done(index, id, result.err().map(|f| f.to_string())))
            }
            _ => self.on_host_reply(io, index, id, result),
        }
    }

    fn on_host_reply(
        &mut self,
        io: &dyn Driver,
        index: usize,
        id: u64,
        mut result: Result<StoreReply, StoreFault>,
    ) -> Option<AppEvent> {
        if let Ok(StoreReply::Response(Response::Status(status))) = &mut result {
            let proof = self.open_id_proofs.proof(index, status.open_id);
            status.open_id_proof = proof.unwrap_or(0);
        } else if let Ok(StoreReply::Response(Response::History(history))) = &mut result {
            let proof = self.open_id_proofs.proof(index, history.current.open_id);
            history.current.proof = proof.unwrap_or(0);
        }
        let pending = self.pending.remove(&id);
        let pending = pending.expect("a store answers each request once");
        if let Some(slice) = pending.opens_or_stamps.and_then(|nsid| self.slice(nsid.0)) {
            self.store_stats[index]
                .recent_counters()
                .on_opened_or_stamped(&slice);
        }
        if let Some((nsid, seq)) = pending.stamp.filter(|_| result.is_ok()) {
            let update = SliceUpdate::Stamped {
                store_index: index,
                seq,
            };
            self.app_events.push_back(AppEvent::Slice(nsid, update));
        }
        let growth = growth_of(&result);
        let trace = self.trace.as_mut();
        let generation = pending.reads.map(|(_, generation)| generation);
        let executed = trace.and_then(|trace| trace.end(id, generation, result.as_ref().err()));
        self.answer_or_read_through(io, index, id, pending, result);
        let grown = growth.map(|growth| self.on_grown(index, growth));
        grown.or(executed.map(AppEvent::Executed))
    }
}
