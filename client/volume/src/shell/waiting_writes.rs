//! Holds the writes that wait for space, as each volume's [`SpaceQueue`](crate::core::SpaceQueue) decides.
//!
//! The data of a waiting write moves to the heap, because all volumes of a reactor share the arena. The limit on a
//! volume's outstanding requests bounds that memory.

use super::Volumes;
use super::volume_state::{CallBuffer, VolumeState};
use crate::api::VolumeEvent;
use crate::core::{Event, HostFault, HostOpKind, OpId, Timer};
use reactor::{Arena, Driver};
use shardmap::units::{Moment, VolumeId};

impl CallBuffer {
    fn move_to_heap(&mut self) {
        if let Self::Write(data) = self {
            *self = Self::Waiting(data.bytes().into());
        }
    }

    /// Returns false if the arena has no free buffer.
    fn move_to_arena(&mut self, arena: &Arena) -> bool {
        if let Self::Waiting(data) = self {
            let len_bytes = u32::try_from(data.len()).expect("it came from the arena");
            let Some(mut buffer) = arena.take_unreserved(len_bytes) else {
                return false;
            };
            buffer.bytes_mut().copy_from_slice(data);
            *self = Self::Write(buffer.freeze());
        }
        true
    }
}

impl Volumes {
    /// Ends the wait of a request that [`VolumeEvent::WaitsForSpace`] has named. It fails with [`HostFault::NoSpace`],
    /// unless a retry is in flight and succeeds. Any other request is left alone.
    pub fn cancel_wait(&mut self, io: &dyn Driver, volume: VolumeId, id: u64) {
        let Some(&slot) = self.by_id.get(&volume) else {
            return;
        };
        let entry = self.entry_in(slot);
        let found = entry.calls.iter().find(|(_, call)| call.id == id);
        let op = found.map(|(op, _)| *op);
        let cancelled = op.filter(|op| entry.space_queue.cancel(*op));
        self.fail_waiting(io, slot, cancelled);
    }

    /// Completes a request that the core has ended, unless it waits for space.
    pub(super) fn on_request_ended(
        &mut self,
        io: &mut dyn Driver,
        slot: u32,
        op: OpId,
        result: Result<(), HostFault>,
    ) {
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("the volume exists");
        let (now, was_armed) = (Moment(io.now_ns()), entry.space_queue.due().is_some());
        if result != Err(HostFault::NoSpace) {
            entry.space_queue.on_ended(op);
        } else if !matches!(entry.calls[&op].what, HostOpKind::MarkLost(_))
            && entry.space_queue.on_refused(op, now)
        {
            let call = entry.calls.get_mut(&op).expect("just seen");
            call.buffer.move_to_heap();
            let (volume, id) = (entry.volume, call.id);
            self.events.push(VolumeEvent::WaitsForSpace { volume, id });
            self.short_of_space.insert(slot);
            if !was_armed {
                self.arm_retry(io, slot);
            }
            return;
        }
        entry.complete(op, result, now, &mut self.events);
    }

    pub(super) fn on_retry_timer(&mut self, io: &mut dyn Driver, slot: u32) {
        let entry = self.entry_in(slot);
        let late = entry.space_queue.on_timer(Moment(io.now_ns()));
        if !late.is_empty() {
            tracing::error!(volume = %entry.volume, writes = late.len(),
                "writes fail with ENOSPC after waiting for space; see `ubsctl volume explain`");
        }
        self.fail_waiting(io, slot, late);
        self.arm_retry(io, slot);
    }

    /// Submits the waiting writes whose retry is due, as far as buffers are free.
    pub(super) fn retry_waiting_writes(&mut self, io: &mut dyn Driver) {
        if self.short_of_space.is_empty() {
            return;
        }
        for slot in std::mem::take(&mut self.short_of_space) {
            while let Some(entry) = self.slots[slot as usize].entry.as_mut()
                && let Some(op) = entry.space_queue.next_retry()
                && let call = entry.calls.get_mut(&op).expect("it waits")
                && call.buffer.move_to_arena(io.arena())
            {
                let what = call.what;
                entry.space_queue.on_retried();
                self.step(io, slot, Event::Host { op, what });
            }
            let entry = self.slots[slot as usize].entry.as_ref();
            if entry.is_some_and(|entry| !entry.space_queue.is_empty()) {
                self.short_of_space.insert(slot);
            }
        }
    }

    /// Fails the waiting writes of a volume that is being released, and lets no other write wait.
    pub(super) fn close_space_queue(&mut self, io: &dyn Driver, slot: u32) {
        let waiting = self.entry_in(slot).space_queue.close();
        self.fail_waiting(io, slot, waiting);
    }

    fn fail_waiting(&mut self, io: &dyn Driver, slot: u32, ops: impl IntoIterator<Item = OpId>) {
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("the volume exists");
        for op in ops {
            let now = Moment(io.now_ns());
            entry.complete(op, Err(HostFault::NoSpace), now, &mut self.events);
        }
    }

    fn arm_retry(&mut self, io: &mut dyn Driver, slot: u32) {
        if let Some(at) = self.entry_in(slot).space_queue.due() {
            self.arm(io, slot, Timer::SpaceRetry, at);
        }
    }

    pub(super) fn entry_in(&mut self, slot: u32) -> &mut VolumeState {
        let entry = self.slots[slot as usize].entry.as_mut();
        entry.expect("the volume exists")
    }
}
