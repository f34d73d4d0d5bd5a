//! Opens views. A *view* gives read-only access to a snapshot, independently of the client that has the volume
//! attached.

use super::volume_state::{Core, VolumeState};
use super::{GrantFault, Volumes};
use crate::api::{StoreStatus, ViewGrant, VolumeStatus};
use crate::core::{Event, Position, View};
use reactor::Driver;
use shardmap::generations::VolumeGenerations;
use shardmap::units::MembershipSeq;

impl Volumes {
    /// Starts to open a view. The result is [`VolumeEvent::Attached`](crate::VolumeEvent::Attached) or
    /// [`VolumeEvent::AttachFailed`](crate::VolumeEvent::AttachFailed). These events and the view's requests use the
    /// view's own ID. [`Volumes::detach`] closes the view. If this call returns an error, nothing was started.
    pub fn open_view(&mut self, io: &mut dyn Driver, grant: &ViewGrant) -> Result<(), GrantFault> {
        let (id, map) = (grant.id, &grant.map);
        self.check_map(id, map, &grant.slices)?;
        let paths = self.paths_of(map, &grant.slices);
        let mut core = View::new(map.clone(), grant.generation, grant.attach_wait_ms);
        for (slot, store) in map.slots() {
            let slice = grant.slices.get(&store);
            if slice.is_some_and(|slice| slice.address.port() == 0) {
                core.mark_without_address(Position::new(usize::from(slot)));
            }
        }
        let slot = self.free_slot();
        let entry = VolumeState::of_view(grant, Core::View(Box::new(core)), paths);
        self.slots[slot as usize].entry = Some(Box::new(entry));
        self.by_id.insert(id, slot);
        tracing::info!(view = %id, generation = grant.generation.0, "opening a view");
        self.step(io, slot, Event::Start);
        Ok(())
    }

    pub(super) fn view_status(entry: &VolumeState, core: &View) -> VolumeStatus {
        let replica_slots = entry.map.slots();
        let stores =
            replica_slots.map(|(replica_slot, _)| Position::new(usize::from(replica_slot)));
        let stores = stores.map(|at| {
            let (state, outstanding) = core.store_state(at);
            let status = StoreStatus {
                state,
                incarnation: None,
                dirty_blocks: 0,
                outstanding,
                slow: false,
                removal_requested: false,
                full: false,
            };
            (entry.store(at), status)
        });
        VolumeStatus {
            epoch: entry.epoch,
            seq: MembershipSeq(0),
            isr: entry.stores(core.ready()),
            generations: VolumeGenerations::default(),
            serving: core.is_serving(),
            regions_to_reconcile: 0,
            resilver_steps: 0,
            failed_attempts: 0,
            leaving_stores: 0,
            stores: stores.collect(),
            counters: entry.counters,
            waiting_writes: 0,
        }
    }
}
