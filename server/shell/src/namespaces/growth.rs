//! Grows a store online. The vendor command for this addresses a store, not a slice.

use super::pending::{Head, Pending};
use super::{Notable, Slices};
use crate::nvme_status::status_of_malformed;
use control_state::READER_HOST_NQN_PREFIX;
use nvmf::proto::status::Status;
use nvmf::target::{AssociationId, CommandId};
use reactor::Driver;
use storaged_core::StoreNews;
use store::{Answer, Growth, LocalAnswer, LocalOp, StoreFault, StoreOp, StoreReply};

impl Slices {
    pub(super) fn begin_growth(
        &mut self,
        io: &mut dyn Driver,
        id: CommandId,
        association: AssociationId,
        cdws: [u32; 6],
        reply_bytes_max: u32,
    ) -> Result<(), Status> {
        let uuid = slice::growth::asked(cdws).map_err(status_of_malformed)?;
        if !self.is_of(association, READER_HOST_NQN_PREFIX) {
            return Err(Status::NOT_OPEN);
        }
        let home = self
            .stores()
            .find(|(_, store)| *store.uuid().as_bytes() == uuid);
        let (home, _) = home.ok_or(Status::STORE_FAULTED)?;
        let head = Head {
            id,
            association,
            nsid: 0,
            home,
        };
        let pending = Pending {
            id,
            vendor: Some(reply_bytes_max),
            group: None,
            completes: None,
            reads: None,
            estranged: false,
        };
        self.begin(io, &head, StoreOp::Local(LocalOp::Grow), pending);
        Ok(())
    }

    /// Publishes the new size for the reports to metad, and notifies the application.
    pub(super) fn on_grown(&self, store_index: usize, growth: Growth) -> Notable {
        self.publish(store_index);
        Notable::Store(store_index, StoreNews::Grown(growth))
    }
}

pub(super) fn growth_of(result: &Result<StoreReply, StoreFault>) -> Option<Growth> {
    if let Ok(StoreReply::Said(Answer::Local(LocalAnswer::Grown(growth)))) = result {
        return Some(*growth);
    }
    None
}
