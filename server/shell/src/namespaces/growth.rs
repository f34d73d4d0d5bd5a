//! Handles the vendor-specific NVMe command that grows a store while it is in use. Unlike other commands, it addresses
//! a whole store and not one of its namespaces (slices).

use super::pending::{CommandHeader, Pending};
use super::{AppEvent, Slices};
use crate::nvme_status::status_of_malformed;
use nvmf::proto::status::Status;
use nvmf::target::{AssociationId, CommandId};
use reactor::Driver;
use storaged_core::StoreUpdate;
use storaged_core::access::Operation;
use store::{Growth, LocalOp, LocalResponse, Response, StoreFault, StoreOp, StoreReply};

impl Slices {
    pub(super) fn begin_growth(
        &mut self,
        io: &mut dyn Driver,
        id: CommandId,
        association: AssociationId,
        cdws: [u32; 6],
        reply_bytes_max: u32,
    ) -> Result<(), Status> {
        let uuid = slice::growth::decode_request(cdws).map_err(status_of_malformed)?;
        self.authorize(association, 0, Operation::GrowStore)?;
        let store_index = self
            .stores()
            .find(|(_, store)| *store.uuid().as_bytes() == uuid);
        let (store_index, _) = store_index.ok_or(Status::STORE_FAULTED)?;
        let header = CommandHeader {
            id,
            association,
            nsid: 0,
            store_index,
        };
        let pending = Pending {
            id,
            vendor: Some(reply_bytes_max),
            deallocation: None,
            completes: None,
            stamp: None,
            opens_or_stamps: None,
            reads: None,
            loses: None,
            inspects: None,
            ahead_of_store: false,
        };
        self.begin(io, &header, StoreOp::Local(LocalOp::Grow), pending);
        Ok(())
    }

    /// Publishes the new size for the reports to metad, and notifies the application.
    pub(super) fn on_grown(&self, store_index: usize, growth: Growth) -> AppEvent {
        self.publish(store_index);
        AppEvent::Store(store_index, StoreUpdate::Grown(growth))
    }
}

pub(super) fn growth_of(result: &Result<StoreReply, StoreFault>) -> Option<Growth> {
    if let Ok(StoreReply::Response(Response::Local(LocalResponse::Grown(growth)))) = result {
        return Some(*growth);
    }
    None
}
