//! Tracks the S3 slices of a reactor, and submits their offloads at the request of the control thread.

use super::{AppEvent, OFFLOAD_BIT, Slices};
use reactor::Driver;
use shardmap::units::{BLOCK_BYTES, Generation, Nsid};
use std::collections::BTreeMap;
use storaged_core::SliceUpdate;
use storaged_core::offload::S3SliceUsage;
use store::{LocalOp, Offloaded, SliceState, StoreFault, StoreReply};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OffloadCounters {
    pub offloads: u64,
    pub refused: u64,
}

impl Slices {
    /// Records whether a slice is an S3 slice, according to its store.
    pub(super) fn note_s3(&mut self, nsid: Nsid, slice: Option<&SliceState>) {
        if slice.is_some_and(|slice| slice.spec.s3) {
            self.s3_slices.insert(nsid.0);
        } else {
            self.s3_slices.remove(&nsid.0);
        }
    }

    pub(crate) fn offload(
        &mut self,
        io: &mut dyn Driver,
        store_index: usize,
        nsid: Nsid,
        offloaded: Offloaded,
        snapshots: Vec<Generation>,
    ) {
        let op = LocalOp::Offload {
            offloaded,
            snapshots,
        };
        self.submit_local(io, store_index, OFFLOAD_BIT | u64::from(nsid.0), nsid, op);
    }

    pub(super) fn on_offload_reply(
        &mut self,
        id: u64,
        result: Result<StoreReply, StoreFault>,
    ) -> AppEvent {
        let nsid = Nsid(u32::try_from(id & !OFFLOAD_BIT).expect("the ID holds an NSID"));
        if result.is_ok() {
            self.offload_counters.offloads += 1;
            // The previous offloaded snapshot may be dropped now.
            self.gc.completed(nsid);
        } else {
            self.offload_counters.refused += 1;
        }
        let result = result.map(drop).map_err(|fault| fault.to_string());
        AppEvent::Slice(nsid, SliceUpdate::Offloaded(result))
    }

    /// Returns the local data of each S3 slice on the store with this index.
    pub fn s3_usage(&self, store_index: usize) -> BTreeMap<Nsid, S3SliceUsage> {
        let is_here = |nsid: &&u32| self.store_of_slice.get(nsid) == Some(&store_index);
        let slices = self.s3_slices.iter().filter(is_here);
        let usage = slices.filter_map(|nsid| self.slice(*nsid)).map(|slice| {
            let usage = S3SliceUsage {
                local_bytes: slice.used_blocks * u64::from(BLOCK_BYTES),
                changed: slice.changed,
            };
            (slice.spec.nsid, usage)
        });
        usage.collect()
    }

    pub const fn offload_counters(&self) -> OffloadCounters {
        self.offload_counters
    }
}
