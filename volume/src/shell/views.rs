//! Opens views, which read a snapshot independently of the client that has the volume attached.

use super::hosted::{Hosted, Machine};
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
        let core = View::new(map.clone(), grant.generation, grant.attach_wait_ms);
        let slot = self.free_slot();
        let hosted = Hosted::of_view(grant, Machine::View(Box::new(core)), paths);
        self.slots[slot as usize].hosted = Some(Box::new(hosted));
        self.by_id.insert(id, slot);
        tracing::info!(view = %id, generation = grant.generation.0, "opening a view");
        self.step(io, slot, Event::Start);
        Ok(())
    }

    pub(super) fn view_status(hosted: &Hosted, core: &View) -> VolumeStatus {
        let seats = hosted.map.seats();
        let stores = seats.map(|(seat, _)| Position::new(usize::from(seat)));
        let stores = stores.map(|at| {
            let (state, outstanding) = core.store_state(at);
            let status = StoreStatus {
                state,
                incarnation: None,
                dirty_blocks: 0,
                outstanding,
            };
            (hosted.store(at), status)
        });
        VolumeStatus {
            epoch: hosted.epoch,
            seq: MembershipSeq(0),
            isr: hosted.stores(core.ready()),
            generations: VolumeGenerations::default(),
            serving: core.is_serving(),
            regions_to_reconcile: 0,
            moves: 0,
            vain_attempts: 0,
            leavers: 0,
            stores: stores.collect(),
            counters: hosted.counters,
        }
    }
}
