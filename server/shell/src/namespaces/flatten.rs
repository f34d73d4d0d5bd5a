//! Submits the steps that flatten a clone's slice, at the request of the control thread.

use super::{AppEvent, FLATTEN_BIT, Slices};
use reactor::Driver;
use shardmap::units::{Moment, Nsid};
use storaged_core::SliceUpdate;
use storaged_core::heal::Healing;
use store::{LocalOp, LocalResponse, Response, StoreFault, StoreReply};

impl Slices {
    pub(crate) fn flatten(
        &mut self,
        io: &mut dyn Driver,
        store_index: usize,
        nsid: Nsid,
        healing: Option<&Healing>,
    ) {
        if let Some(parent) = self.slice(nsid.0).and_then(|slice| slice.spec.parent) {
            self.flatten_parents.insert(nsid, parent.nsid);
        }
        let id = FLATTEN_BIT | u64::from(nsid.0);
        let now = Moment(io.now_ns());
        let irreparable =
            healing.map_or_else(Vec::new, |it| it.irreparable_blocks(now, store_index));
        self.submit_local(io, store_index, id, nsid, LocalOp::Flatten { irreparable });
    }

    pub(super) fn on_flatten_reply(
        &mut self,
        store_index: usize,
        id: u64,
        result: Result<StoreReply, StoreFault>,
    ) -> AppEvent {
        let nsid = Nsid(u32::try_from(id & !FLATTEN_BIT).expect("the ID holds an NSID"));
        let parent = self.flatten_parents.remove(&nsid);
        let result = result.map(|reply| {
            let StoreReply::Response(Response::Local(LocalResponse::Flattened(progress))) = reply
            else {
                unreachable!("a step of a flatten is answered with its progress")
            };
            progress
        });
        if let Some(parent) = parent.filter(|_| result.as_ref().is_ok_and(|p| p.is_complete)) {
            tracing::info!(%nsid, %parent, "the slice no longer depends on its parent");
            // The store may have refused to drop the parent's snapshot.
            self.gc.completed(parent);
        }
        self.publish(store_index);
        let result = result.map_err(|fault| fault.to_string());
        AppEvent::Slice(nsid, SliceUpdate::Flattened(result))
    }
}
