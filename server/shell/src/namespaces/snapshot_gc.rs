//! Drops the generations of deleted snapshots from the stores.

use super::{Slices, TIDY_BIT};
use reactor::Driver;
use shardmap::generations::VolumeGenerations;
use shardmap::units::Nsid;
use storaged_core::snapshot_gc::{Ask, DropCounters};
use store::{Answer, LocalOp, StoreFault, StoreOp, StoreReply};

/// The maximum number of garbage collection requests in flight. A store accepts a limited number of commands
/// and must also serve its hosts.
const TIDY_MAX: usize = 64;

impl Slices {
    /// Sets the generations that metad lists for a slice. All others before the head are dropped.
    pub(crate) fn keep_generations(&mut self, nsid: Nsid, generations: VolumeGenerations) {
        self.tidy.want(nsid, generations);
    }

    /// Submits the requests that list and drop deleted generations. Returns true if it submitted any.
    pub(crate) fn tidy(&mut self, io: &mut dyn Driver) -> bool {
        let mut any = false;
        while self.tidying < TIDY_MAX
            && let Some(ask) = self.tidy.next_request()
        {
            let (nsid, op, bit) = match ask {
                Ask::Read(nsid) => (nsid, StoreOp::ReadGenerations, 0),
                Ask::Drop(nsid, generation) => {
                    tracing::info!(%nsid, %generation, "dropping a deleted generation");
                    let drop = LocalOp::DropGeneration(generation);
                    (nsid, StoreOp::Local(drop), 1)
                }
            };
            // A slice that is not created yet, or was removed, has no generations.
            let Some(index) = self.homes.get(&nsid.0).copied() else {
                continue;
            };
            let id = TIDY_BIT | u64::from(nsid.0) << 1 | bit;
            self.tidying += 1;
            self.submit_control(io, index, id, nsid, op);
            any = true;
        }
        any
    }

    /// Returns the counts of dropped generations and refused drops since the start.
    pub fn drop_counters(&self) -> DropCounters {
        self.tidy.counters
    }

    pub(super) fn on_tidied(&mut self, id: u64, result: Result<StoreReply, StoreFault>) {
        let nsid = u32::try_from((id & !TIDY_BIT) >> 1)
            .expect("the ID of a garbage collection request holds an NSID");
        let drop = id & 1 == 1;
        self.tidying -= 1;
        match result {
            Ok(StoreReply::Said(Answer::Generations(has))) => self.tidy.found(Nsid(nsid), &has),
            Ok(_) => self.tidy.dropped(),
            Err(fault) if drop => {
                self.tidy.refused();
                let (nsid, why) = (Nsid(nsid), fault.to_string());
                tracing::warn!(%nsid, why = why, "cannot drop a deleted generation yet");
            }
            Err(fault) => tracing::warn!(nsid, %fault, "cannot list the generations of a slice"),
        }
    }
}
