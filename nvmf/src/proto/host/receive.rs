//! The host's handling of PDUs from the controller. Each header is checked against what the
//! protocol allows in the current state.

use super::slots::{InFlight, Purpose};
use super::{
    Effect, FatalError, Host, LostReason, Outbox, Outcome, Phase, QueueId, Receiving, SlotId,
    Transfer,
};
use crate::proto::cqe::Cqe;
use crate::proto::log::{LogRequest, lid};
use crate::proto::pdu::{C2hData, Fes, Header, PduLayout};
use crate::proto::sqe::{NSID_ALL, Sqe, admin};
use crate::proto::status::Status;
use crate::proto::vendor::STOP_NOTICE;

/// Length of the log page that lists changed namespaces; reading it re-arms its event.
const CHANGED_LOG_BYTES: u32 = 4096;
/// Event type (result 2:0) and information (15:8) of "namespace attribute changed".
const EVENT_NAMESPACE_CHANGED: (u8, u8) = (2, 0);

impl Host {
    pub(super) fn on_header(
        &mut self,
        now_ns: u64,
        queue: QueueId,
        layout: &PduLayout,
        bytes: &[u8],
        out: &mut Outbox,
    ) {
        let state = self.queue(queue);
        assert!(
            state.receiving.is_none(),
            "host: header while data is awaited"
        );
        let header = match Header::decode(state.receive, layout, bytes) {
            Ok(header) => header,
            Err(fatal) => return self.violation(queue, fatal, out),
        };
        let sequence = FatalError::plain(Fes::SequenceError);
        let initialized = state.initialized;
        let is_in_setup = queue.is_extra() || self.phase == Phase::Initializing(queue);
        match header {
            Header::C2hTermReq(term) => {
                let (fes, fei) = (term.fes.get(), term.fei.get());
                self.end_association(LostReason::PeerTerminated { fes, fei }, None, out);
            }
            Header::IcResp(resp) if !initialized && is_in_setup => {
                self.on_icresp(now_ns, queue, &resp, out);
            }
            _ if !initialized => self.violation(queue, sequence, out),
            Header::CapsuleResp(cqe) => self.on_response(now_ns, queue, &cqe, out),
            Header::C2hData {
                data,
                last,
                success,
            } => {
                self.on_c2h_data(queue, layout, &data, last, success, out);
            }
            Header::R2t(r2t) => self.on_r2t(queue, &r2t, out),
            Header::IcResp(_) => self.violation(queue, sequence, out),
            Header::IcReq(_)
            | Header::H2cTermReq(_)
            | Header::CapsuleCmd(_)
            | Header::H2cData { .. } => self.violation(queue, FatalError::field(0), out),
        }
    }

    fn on_c2h_data(
        &mut self,
        queue_id: QueueId,
        layout: &PduLayout,
        data: &C2hData,
        last: bool,
        success: bool,
        out: &mut Outbox,
    ) {
        let queue = self.queue(queue_id);
        let Some(index) = queue.slots.find(data.cccid.get()) else {
            return self.violation(queue_id, FatalError::field(8), out);
        };
        let command = queue.slots.get(index);
        let Transfer::ToHost { len_bytes, exact } = command.transfer else {
            return self.violation(queue_id, FatalError::plain(Fes::SequenceError), out);
        };
        if command.last_seen {
            return self.violation(queue_id, FatalError::plain(Fes::SequenceError), out);
        }
        if success && !last {
            return self.violation(queue_id, FatalError::field(1), out);
        }
        let (start, datal) = (data.datao.get(), data.datal.get());
        if datal == 0 || datal != layout.data_bytes {
            return self.violation(queue_id, FatalError::field(16), out);
        }
        // Data must be sequential, without gaps, and within the requested length.
        if start != command.transferred_bytes || datal > len_bytes - start {
            return self.violation(queue_id, FatalError::plain(Fes::DataOutOfRange), out);
        }
        if success && exact && start + datal != len_bytes {
            return self.violation(queue_id, FatalError::plain(Fes::DataOutOfRange), out);
        }
        command.last_seen = last;
        queue.receiving = Some(Receiving {
            index,
            len_bytes: datal,
            success,
        });
        out.push(Effect::Receive {
            slot: SlotId {
                queue: queue_id,
                index,
            },
            start_bytes: start,
            len_bytes: datal,
            digest: layout.data_digest,
        });
    }

    pub(super) fn on_data(
        &mut self,
        now_ns: u64,
        queue_id: QueueId,
        intact: bool,
        data: &[u8],
        out: &mut Outbox,
    ) {
        let queue = self.queue(queue_id);
        let Receiving {
            index,
            len_bytes,
            success,
        } = queue
            .receiving
            .take()
            .expect("host: data that was not asked for");
        if !intact && !queue.receive.digests.header {
            // Without a header digest the length may be corrupt too, so the stream position is
            // unreliable.
            return self.end_association(LostReason::DataDigest { queue: queue_id }, None, out);
        }
        let command = queue.slots.get(index);
        command.transferred_bytes += len_bytes;
        command.corrupt |= !intact;
        let purpose = command.purpose;
        if intact && purpose == Purpose::Setup && self.phase == Phase::Identifying {
            match self.on_identify(data) {
                Ok(()) => {}
                Err(unsuitable) => return self.end_association(unsuitable.into(), None, out),
            }
        }
        if success {
            self.finish(
                now_ns,
                SlotId {
                    queue: queue_id,
                    index,
                },
                Status::SUCCESS,
                0,
                out,
            );
        }
    }

    fn on_response(&mut self, now_ns: u64, queue_id: QueueId, cqe: &Cqe, out: &mut Outbox) {
        let queue = self.queue(queue_id);
        // Byte 20 of the PDU is the completion's cid.
        let Some(index) = queue.slots.find(cqe.cid.get()) else {
            return self.violation(queue_id, FatalError::field(20), out);
        };
        let command = *queue.slots.get(index);
        let status = cqe.status();
        if status.is_success() && !is_transfer_complete(&command) {
            return self.violation(queue_id, FatalError::plain(Fes::DataOutOfRange), out);
        }
        let slot = SlotId {
            queue: queue_id,
            index,
        };
        self.finish(now_ns, slot, status, cqe.result.get(), out);
    }

    fn finish(&mut self, now_ns: u64, slot: SlotId, status: Status, result: u64, out: &mut Outbox) {
        let command = self.queue(slot.queue).slots.remove(slot.index);
        let is_corrupt = command.corrupt && status.is_success();
        let status = if is_corrupt {
            Status::TRANSIENT_TRANSPORT
        } else {
            status
        };
        match command.purpose {
            Purpose::User => {
                let received_bytes = match command.transfer {
                    Transfer::ToHost { .. } => command.transferred_bytes,
                    Transfer::Nothing | Transfer::ToController { .. } => 0,
                };
                let outcome = Outcome {
                    status,
                    result,
                    received_bytes,
                };
                out.push(Effect::Complete { slot, outcome });
                if slot.queue.is_io() {
                    self.on_io_completed(now_ns, command.deadline_ns, out);
                } else {
                    self.admin_commands -= 1;
                }
            }
            Purpose::Setup if self.phase == Phase::Ready => {
                self.on_extra_setup_done(now_ns, status, out);
            }
            Purpose::Setup if status.is_success() => self.on_setup_done(now_ns, result, out),
            Purpose::Setup => {
                self.end_association(
                    LostReason::Refused {
                        phase: self.phase,
                        status,
                    },
                    None,
                    out,
                );
            }
            // Any status shows that the controller is alive. Re-arm the timer for the next Keep
            // Alive.
            Purpose::KeepAlive => self.rearm(out),
            Purpose::AsyncEvent => self.on_async_event(now_ns, status, result, out),
            Purpose::ChangedLog => {
                out.push(Effect::NamespacesChanged);
                self.request_async_event(now_ns, out);
            }
        }
    }

    pub(super) fn request_async_event(&mut self, now_ns: u64, out: &mut Outbox) {
        let sqe = Sqe::new(admin::ASYNC_EVENT, 0, 0);
        self.issue_internal(now_ns, Purpose::AsyncEvent, sqe, 0, out);
    }

    fn on_async_event(&mut self, now_ns: u64, status: Status, result: u64, out: &mut Outbox) {
        if !status.is_success() {
            // The request was rejected or aborted. Resubmitting it immediately would loop.
            return;
        }
        let [kind, information, ..] = result.to_le_bytes();
        if (kind & 7, information) == EVENT_NAMESPACE_CHANGED {
            let request = LogRequest {
                lid: lid::CHANGED_NAMESPACES,
                retain_event: false,
                offset_bytes: 0,
                len_bytes: CHANGED_LOG_BYTES.into(),
            };
            let sqe = request.to_sqe(0, NSID_ALL);
            self.issue_internal(now_ns, Purpose::ChangedLog, sqe, CHANGED_LOG_BYTES, out);
        } else if result == STOP_NOTICE && self.config.reports_stop {
            out.push(Effect::Stopping);
        } else {
            self.request_async_event(now_ns, out);
        }
    }
}

/// Returns whether the command has transferred all the data that a success requires.
fn is_transfer_complete(command: &InFlight) -> bool {
    match command.transfer {
        Transfer::Nothing => true,
        Transfer::ToHost { len_bytes, exact } => !exact || command.transferred_bytes == len_bytes,
        Transfer::ToController { len_bytes } => {
            command.in_capsule || command.transferred_bytes == len_bytes
        }
    }
}
