//! Applies metad's decisions on the held slices of a reverted store.

use super::{AppEvent, RELEASE_BIT, Slices};
use reactor::Driver;
use shardmap::units::Nsid;
use storaged_core::SliceUpdate;
use store::{LocalOp, StoreFault, StoreReply};

impl Slices {
    pub(crate) fn release(&mut self, io: &mut dyn Driver, index: usize, nsid: Nsid, keep: bool) {
        self.note_removal_parent(nsid);
        let id = RELEASE_BIT | u64::from(nsid.0);
        self.submit_local(io, index, id, nsid, LocalOp::Release { keep });
    }

    pub(super) fn on_release_reply(
        &mut self,
        store_index: usize,
        id: u64,
        result: Result<StoreReply, StoreFault>,
    ) -> AppEvent {
        let result = result.map(drop).map_err(|fault| fault.to_string());
        let nsid = Nsid(u32::try_from(id & !RELEASE_BIT).expect("the ID holds an NSID"));
        let parent = self.removal_parents.remove(&nsid);
        if let Some(store) = self.stores[store_index].as_ref().filter(|_| result.is_ok()) {
            let slice = store.slice(nsid);
            tracing::info!(%nsid, kept = slice.is_some_and(|it| !it.incomplete), "metad has decided on a held slice");
            if slice.is_some() {
                self.note_restoring(nsid, slice.as_ref());
                self.gc.completed(nsid);
            } else if self.store_of_slice.get(&nsid.0) == Some(&store_index) {
                self.forget_slice(store_index, nsid, parent);
            }
            self.recovery_reports.may_be_checked = true;
            self.publish(store_index);
        }
        AppEvent::Slice(
            nsid,
            SliceUpdate::Released {
                store_index,
                result,
            },
        )
    }
}
