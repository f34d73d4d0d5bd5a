//! The host's outgoing commands: admission, SGL descriptors, and the data sent in response to R2T.

use super::slots::Purpose;
use super::{
    Command, Effect, FatalError, Host, IO_BYTES_MAX, InFlight, Outbox, Payload, Phase, QueueId,
    Transfer,
};
use crate::proto::pdu::{Fes, H2cData, Header, R2t};
use crate::proto::sqe::{Sgl, Sqe};
use zerocopy::FromZeros;

impl Host {
    /// Starts a command for the caller and returns its slot index. Returns `None` if the queue is
    /// full or the association is not ready.
    ///
    /// Panics if the data is longer than [`IO_BYTES_MAX`].
    pub fn admit(&mut self, now_ns: u64, command: Command, out: &mut Outbox) -> Option<u16> {
        if !self.has_capacity(command.queue) {
            return None;
        }
        if command.queue == QueueId::Admin {
            self.admin_commands += 1;
        }
        self.queue(command.queue).used_ns = now_ns;
        let deadline_ns = now_ns.saturating_add(if command.queue.is_io() {
            self.config.io_deadline_ns
        } else {
            self.config.admin_deadline_ns
        });
        Some(self.issue(now_ns, Purpose::User, command, deadline_ns, out))
    }

    pub(super) fn issue(
        &mut self,
        now_ns: u64,
        purpose: Purpose,
        command: Command,
        deadline_ns: u64,
        out: &mut Outbox,
    ) -> u16 {
        let Command {
            queue: queue_id,
            mut sqe,
            transfer,
        } = command;
        let queue = &mut self.queues[queue_id.index()];
        let (sgl, in_capsule_bytes) = descriptor(transfer, queue.in_capsule_bytes);
        let (index, cid) = queue.slots.insert(InFlight {
            purpose,
            opcode: sqe.opcode,
            nsid: sqe.nsid.get(),
            transfer,
            in_capsule: in_capsule_bytes > 0,
            transferred_bytes: 0,
            last_seen: false,
            corrupt: false,
            deadline_ns,
        });
        sqe.cid = cid.into();
        sqe.sgl = sgl;
        let payload = match in_capsule_bytes {
            0 => Payload::None,
            len_bytes => Payload::Command {
                index,
                start_bytes: 0,
                len_bytes,
            },
        };
        out.push(Effect::Send {
            queue: queue_id,
            header: Header::CapsuleCmd(sqe),
            payload,
        });
        // An IO command counts as traffic only when it completes. See `on_io_completed`.
        if self.traffic_keeps_alive && queue_id == QueueId::Admin || self.phase != Phase::Ready {
            self.last_alive_ns = now_ns;
        }
        self.arm_before(deadline_ns, out);
        index
    }

    /// Issues an internal admin command that either has no data or reads `reply_bytes`.
    pub(super) fn issue_internal(
        &mut self,
        now_ns: u64,
        purpose: Purpose,
        sqe: Sqe,
        reply_bytes: u32,
        out: &mut Outbox,
    ) {
        let transfer = match reply_bytes {
            0 => Transfer::Nothing,
            len_bytes => Transfer::ToHost {
                len_bytes,
                exact: true,
            },
        };
        let deadline_ns = match purpose {
            // This completes only when an event occurs, so it has no timeout.
            Purpose::AsyncEvent => u64::MAX,
            Purpose::User | Purpose::Setup | Purpose::KeepAlive | Purpose::ChangedLog => {
                now_ns.saturating_add(self.config.admin_deadline_ns)
            }
        };
        let command = Command {
            queue: QueueId::Admin,
            sqe,
            transfer,
        };
        self.issue(now_ns, purpose, command, deadline_ns, out);
    }

    /// Handles an R2T by sending all the requested data, in PDUs of at most MAXH2CDATA.
    pub(super) fn on_r2t(&mut self, queue_id: QueueId, r2t: &R2t, out: &mut Outbox) {
        let queue = &mut self.queues[queue_id.index()];
        let Some(index) = queue.slots.find(r2t.cccid.get()) else {
            return self.violation(queue_id, FatalError::field(8), out);
        };
        let command = queue.slots.get(index);
        let Transfer::ToController { len_bytes } = command.transfer else {
            return self.violation(queue_id, FatalError::plain(Fes::SequenceError), out);
        };
        let (start, wanted) = (r2t.r2to.get(), r2t.r2tl.get());
        if command.in_capsule {
            return self.violation(queue_id, FatalError::plain(Fes::SequenceError), out);
        }
        // R2Ts must be sequential, must not overlap, and must stay within the command's data.
        let fits = start == command.transferred_bytes && wanted > 0 && wanted <= len_bytes - start;
        if !fits {
            return self.violation(queue_id, FatalError::plain(Fes::DataOutOfRange), out);
        }
        command.transferred_bytes += wanted;
        let (mut at, end) = (start, start + wanted);
        while at < end {
            let datal = queue.maxh2cdata_bytes.min(end - at);
            let data = H2cData {
                cccid: r2t.cccid,
                ttag: r2t.ttag,
                datao: at.into(),
                datal: datal.into(),
                ..H2cData::new_zeroed()
            };
            let header = Header::H2cData {
                data,
                last: at + datal == end,
            };
            let payload = Payload::Command {
                index,
                start_bytes: at,
                len_bytes: datal,
            };
            out.push(Effect::Send {
                queue: queue_id,
                header,
                payload,
            });
            at += datal;
        }
    }
}

/// Returns the SGL descriptor for a command's data, and the number of bytes to send in the capsule.
fn descriptor(transfer: Transfer, in_capsule_bytes_max: u32) -> (Sgl, u32) {
    match transfer {
        Transfer::Nothing => (Sgl::transport(0), 0),
        Transfer::ToHost { len_bytes, .. } => {
            assert!(len_bytes <= IO_BYTES_MAX);
            (Sgl::transport(len_bytes), 0)
        }
        Transfer::ToController { len_bytes } => {
            assert!(len_bytes > 0 && len_bytes <= IO_BYTES_MAX);
            if len_bytes <= in_capsule_bytes_max {
                (Sgl::in_capsule(len_bytes), len_bytes)
            } else {
                (Sgl::transport(len_bytes), 0)
            }
        }
    }
}
