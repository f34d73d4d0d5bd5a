//! Converts the stores' answers into replies of the NVMe target.

use super::Slices;
use super::pending::Pending;
use crate::nvme_status::status_of;
use nvmf::proto::status::Status;
use nvmf::target::{CommandId, Reply, ReplyData};
use slice::growth;
use store::{LocalResponse, Response, StoreFault, StoreReply};

impl Slices {
    pub(super) fn on_answer(
        &mut self,
        pending: Pending,
        mut result: Result<StoreReply, StoreFault>,
    ) {
        if let Ok(StoreReply::Response(Response::Status(open_status))) = &mut result {
            open_status.incomplete |= pending.ahead_of_store;
        }
        if let Some(nsid) = pending.completes.filter(|_| result.is_ok()) {
            self.gc.completed(nsid);
            if self.awaited_parents.remove(&nsid) {
                self.changed.insert(nsid);
            }
        }
        if let Some(at) = pending.loses.as_deref().filter(|_| result.is_ok()) {
            self.note_lost(*at);
        }
        self.recovery_reports.may_be_checked |= pending.vendor.is_some();
        let status = match &result {
            Ok(_) => Status::SUCCESS,
            Err(fault) => {
                self.note_corrupt(&pending, fault);
                status_of(fault)
            }
        };
        if let Some(deallocation) = pending.deallocation {
            return self.on_deallocation_part(deallocation, status);
        }
        let told = match (result, pending.vendor) {
            (Ok(StoreReply::Read(buf)), None) => Ok((0, ReplyData::Buf(buf.freeze()))),
            (Ok(reply @ StoreReply::Response(Response::Durable)), None) => {
                fitting(encoded(reply), 0)
            }
            (Ok(reply), Some(bytes_max)) => match (reply, pending.inspects) {
                (StoreReply::Response(Response::Inspected(contents)), Some(range)) => {
                    self.note_inspected(*range, &contents);
                    let report = self
                        .replica_report(*range, contents)
                        .ok_or(Status::INVALID_NAMESPACE);
                    report.and_then(|report| fitting((0, report.encode()), bytes_max))
                }
                (reply, _) => fitting(encoded(reply), bytes_max),
            },
            (Err(StoreFault::Growth(fault)), Some(bytes_max)) => {
                fitting((0, growth::encode_response(&Err(fault))), bytes_max)
            }
            (Ok(_) | Err(_), _) => Err(status),
        };
        self.replies.push(match told {
            Ok((result, data)) => Reply {
                id: pending.id,
                status: Status::SUCCESS,
                result,
                data,
            },
            Err(status) => status_reply(pending.id, status),
        });
    }
}

/// Builds a reply without data, for an error or for plain success.
pub(super) fn status_reply(id: CommandId, status: Status) -> Reply {
    Reply {
        id,
        status,
        result: 0,
        data: ReplyData::None,
    }
}

/// Encodes the result and the data of the reply to a vendor command.
fn encoded(reply: StoreReply) -> (u64, Vec<u8>) {
    match reply {
        StoreReply::Read(block) => (0, block.bytes().to_vec()),
        StoreReply::PartialRead { .. } => {
            unreachable!("a partial read is completed from the backup first")
        }
        StoreReply::Response(Response::Local(LocalResponse::Grown(grown))) => {
            (0, growth::encode_response(&Ok(grown)))
        }
        StoreReply::Response(answer) => answer.encode(),
    }
}

/// Wraps the reply data, or fails if it exceeds the host's buffer.
fn fitting((result, data): (u64, Vec<u8>), bytes_max: u32) -> Result<(u64, ReplyData), Status> {
    if data.len() > bytes_max as usize {
        return Err(Status::SGL_LENGTH_INVALID);
    }
    let data = if data.is_empty() {
        ReplyData::None
    } else {
        ReplyData::Bytes(data)
    };
    Ok((result, data))
}
