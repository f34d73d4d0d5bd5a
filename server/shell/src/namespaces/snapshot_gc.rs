//! Frees the space of deleted snapshots: submits the store requests that drop their data (*generations*) once metad no
//! longer lists them.

use super::{GC_BIT, Slices};
use reactor::Driver;
use shardmap::generations::VolumeGenerations;
use shardmap::units::Nsid;
use storaged_core::snapshot_gc::{DropCounters, GcRequest};
use store::{LocalOp, Response, StoreFault, StoreOp, StoreReply};

/// The maximum number of garbage collection requests in flight. A store accepts a limited number of commands
/// and must also serve its hosts.
const GC_IN_FLIGHT_MAX: usize = 64;

impl Slices {
    /// Sets the generations that metad lists for a slice. All others before the head are dropped.
    pub(crate) fn keep_generations(&mut self, nsid: Nsid, generations: VolumeGenerations) {
        self.gc.set_desired(nsid, generations);
    }

    /// Submits the requests that list and drop deleted generations. Returns true if it submitted any.
    pub(crate) fn collect_snapshots(&mut self, io: &mut dyn Driver) -> bool {
        let mut any = false;
        while self.gc_in_flight < GC_IN_FLIGHT_MAX
            && let Some(request) = self.gc.next_request()
        {
            let (nsid, op, bit) = match request {
                GcRequest::List(nsid) => (nsid, StoreOp::ReadGenerations, 0),
                GcRequest::Drop(nsid, generation) => {
                    tracing::info!(%nsid, %generation, "dropping a deleted generation");
                    let drop = LocalOp::DropGeneration(generation);
                    (nsid, StoreOp::Local(drop), 1)
                }
            };
            // A slice that is not created yet, or was removed, has no generations.
            let Some(index) = self.store_of_slice.get(&nsid.0).copied() else {
                continue;
            };
            let id = GC_BIT | u64::from(nsid.0) << 1 | bit;
            self.gc_in_flight += 1;
            self.submit_control(io, index, id, nsid, op);
            any = true;
        }
        any
    }

    /// Returns the counts of dropped generations and refused drops since the start.
    pub fn drop_counters(&self) -> DropCounters {
        self.gc.counters
    }

    pub(super) fn on_gc_reply(&mut self, id: u64, result: Result<StoreReply, StoreFault>) {
        let nsid = u32::try_from((id & !GC_BIT) >> 1)
            .expect("the ID of a garbage collection request holds an NSID");
        let drop = id & 1 == 1;
        self.gc_in_flight -= 1;
        match result {
            Ok(StoreReply::Response(Response::Generations(has))) => {
                let offloaded = self.slice(nsid).and_then(|slice| slice.offloaded);
                self.gc
                    .on_listed(Nsid(nsid), &has, offloaded.map(|o| o.generation));
            }
            Ok(_) => self.gc.dropped(),
            Err(fault) if drop => {
                self.gc.refused();
                let (nsid, reason) = (Nsid(nsid), fault.to_string());
                tracing::warn!(%nsid, why = reason, "cannot drop a deleted generation yet");
            }
            Err(StoreFault::Held { .. }) => {} // its release repeats the listing
            Err(fault) => tracing::warn!(nsid, %fault, "cannot list the generations of a slice"),
        }
    }
}
