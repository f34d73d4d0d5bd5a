//! The host's setup sequence, from a new socket to a ready association, one command at a time.

use super::slots::Purpose;
use super::{
    ADMIN_SQSIZE, AssociationInfo, Command, Effect, FatalError, Host, IO_BYTES_MAX, MAXH2CDATA_MIN,
    Outbox, Payload, Phase, Queue, QueueId, READY_POLL_NS, Transfer, UnsuitableController,
};
use crate::proto::fabrics::{
    CATTR_NO_FLOW_CONTROL, CC_ENABLE, CNTLID_DYNAMIC, CONNECT_DATA_BYTES, CSTS_FATAL, CSTS_READY,
    ConnectCommand, ConnectData, PropertyCommand, property,
};
use crate::proto::identify::{
    EVENT_NAMESPACE_CHANGED, IDENTIFY_BYTES, IdentifyController, ONCS_DATASET_MANAGEMENT,
    ONCS_WRITE_ZEROES, cns,
};
use crate::proto::pdu::{Digests, Framing, Header, IcReq, IcResp, PDA_MAX};
use crate::proto::sqe::{Sqe, admin};
use zerocopy::FromBytes;

/// Set Features: number of queues.
const FEATURE_QUEUES: u32 = 0x07;
/// Set Features: asynchronous event configuration.
const FEATURE_EVENTS: u32 = 0x0b;
/// CAP: NVM command set.
const CAP_NVM: u64 = 1 << 37;
/// CAP: MPSMIN, log2 of the smallest page in 4 KiB.
const CAP_MPSMIN: u64 = 0xf << 48;
/// CTRATT: any command counts as a keep-alive.
const CTRATT_TRAFFIC_KEEPS_ALIVE: u32 = 1 << 6;
/// Identify: VWC present.
const VWC_PRESENT: u8 = 1;
/// SGLS: byte or dword alignment.
const SGLS_SUPPORTED: u32 = 3;

impl Host {
    pub(super) fn start(&mut self, now_ns: u64, out: &mut Outbox) {
        assert_eq!(self.phase, Phase::Idle, "host: started twice");
        self.started_ns = now_ns;
        self.last_alive_ns = now_ns;
        self.open(QueueId::Admin, out);
        self.arm_before(self.connect_due_ns(), out);
    }

    fn open(&mut self, queue: QueueId, out: &mut Outbox) {
        if queue == QueueId::Io {
            self.prepare_io_queue();
        }
        self.phase = Phase::Opening(queue);
        out.push(Effect::Open { queue });
    }

    fn requested_digests(&self) -> Digests {
        self.config.digests.choose(self.info.protection)
    }

    pub(super) fn send_icreq(&mut self, queue: QueueId, out: &mut Outbox) {
        if !queue.is_extra() {
            assert_eq!(
                self.phase,
                Phase::Opening(queue),
                "host: a socket was opened without a request"
            );
            self.phase = Phase::Initializing(queue);
        }
        let header = Header::IcReq(IcReq::new(self.requested_digests()));
        out.push(Effect::Send {
            queue,
            header,
            payload: Payload::None,
        });
    }

    pub(super) fn on_icresp(
        &mut self,
        now_ns: u64,
        queue_id: QueueId,
        resp: &IcResp,
        out: &mut Outbox,
    ) {
        let maxh2cdata = resp.maxh2cdata.get();
        if resp.pfv.get() != 0 {
            return self.violation(queue_id, FatalError::field(8), out);
        }
        if resp.cpda > PDA_MAX {
            return self.violation(queue_id, FatalError::field(10), out);
        }
        if maxh2cdata < MAXH2CDATA_MIN || !maxh2cdata.is_multiple_of(4) {
            return self.violation(queue_id, FatalError::field(12), out);
        }
        let digests = Digests::from_wire(resp.dgst);
        if digests != self.requested_digests() {
            return self.end_association(UnsuitableController::Digests(digests).into(), None, out);
        }
        let queue = self.queue(queue_id);
        queue.initialized = true;
        queue.maxh2cdata_bytes = maxh2cdata;
        queue.transmit = Framing {
            digests,
            pda: resp.cpda,
        };
        queue.receive = Framing { digests, pda: 0 };
        self.connect(now_ns, queue_id, out);
    }

    fn connect(&mut self, now_ns: u64, queue: QueueId, out: &mut Outbox) {
        let deadline_ns = if queue.is_extra() {
            // Its timeout closes only the queue. See `close_due_ns`.
            u64::MAX
        } else {
            self.phase = Phase::Connecting(queue);
            now_ns.saturating_add(self.config.admin_deadline_ns)
        };
        let (sqsize, kato_ms, cntlid) = if queue.is_io() {
            (self.info.queue_depth, 0, self.info.cntlid)
        } else {
            (ADMIN_SQSIZE, self.config.kato_ms, CNTLID_DYNAMIC)
        };
        let config = &self.config;
        let data = ConnectData::new(
            config.host_id,
            cntlid,
            &config.subsystem_nqn,
            &config.host_nqn,
        );
        let sqe = ConnectCommand::new(0, queue.qid(), sqsize, CATTR_NO_FLOW_CONTROL, kato_ms);
        // Fabrics commands may carry 8 KiB in the capsule on any queue, regardless of IOCCSZ.
        let state = self.queue(queue);
        let in_capsule_bytes = std::mem::replace(&mut state.in_capsule_bytes, CONNECT_DATA_BYTES);
        let transfer = Transfer::ToController {
            len_bytes: CONNECT_DATA_BYTES,
        };
        let command = Command {
            queue,
            sqe: sqe.to_sqe(),
            transfer,
        };
        let before = out.len();
        self.issue(now_ns, Purpose::Setup, command, deadline_ns, out);
        self.queue(queue).in_capsule_bytes = in_capsule_bytes;
        let Effect::Send { payload, .. } = &mut out[before] else {
            unreachable!("a command begins with its capsule");
        };
        *payload = Payload::Connect(Box::new(data));
    }

    pub(super) fn on_setup_done(&mut self, now_ns: u64, result: u64, out: &mut Outbox) {
        let [r0, r1, r2, r3, ..] = result.to_le_bytes();
        let low = u32::from_le_bytes([r0, r1, r2, r3]);
        if self.phase == Phase::SettingQueues {
            let (submission, completion) =
                (u16::from_le_bytes([r0, r1]), u16::from_le_bytes([r2, r3]));
            self.extra_queues_granted = submission.min(completion).into();
        }
        match self.phase {
            Phase::Connecting(QueueId::Admin) => {
                self.info.cntlid = u16::from_le_bytes([r0, r1]);
                self.phase = Phase::ReadingCapabilities;
                let sqe = PropertyCommand::get(0, property::CAP, true).to_sqe();
                self.issue_internal(now_ns, Purpose::Setup, sqe, 0, out);
            }
            Phase::Connecting(_) => self.on_ready(now_ns, out),
            Phase::ReadingCapabilities => self.on_capabilities(now_ns, result, out),
            Phase::Enabling => {
                self.phase = Phase::AwaitingReady;
                self.poll_status(now_ns, out);
            }
            Phase::AwaitingReady => self.on_status(now_ns, low, out),
            Phase::Identifying => {
                self.phase = Phase::SettingQueues;
                // NSQR and NCQR are zero-based: one of each. A controller that can spare more grants more.
                self.set_feature(now_ns, FEATURE_QUEUES, 0, out);
            }
            Phase::SettingQueues if self.info.namespace_change_events => {
                self.phase = Phase::SettingEvents;
                self.set_feature(now_ns, FEATURE_EVENTS, EVENT_NAMESPACE_CHANGED, out);
            }
            Phase::SettingQueues | Phase::SettingEvents => self.open(QueueId::Io, out),
            Phase::Idle
            | Phase::Opening(_)
            | Phase::Initializing(_)
            | Phase::Ready
            | Phase::Lost => {
                unreachable!(
                    "host: no set-up command is in flight while {:?}",
                    self.phase
                )
            }
        }
    }

    fn set_feature(&mut self, now_ns: u64, feature: u32, value: u32, out: &mut Outbox) {
        let sqe = Sqe::new(admin::SET_FEATURES, 0, 0).with_cdws([feature, value, 0, 0, 0, 0]);
        self.issue_internal(now_ns, Purpose::Setup, sqe, 0, out);
    }

    fn on_capabilities(&mut self, now_ns: u64, cap: u64, out: &mut Outbox) {
        if cap & CAP_NVM == 0 || cap & CAP_MPSMIN != 0 {
            return self.end_association(UnsuitableController::Capabilities(cap).into(), None, out);
        }
        let [mqes_low, mqes_high, ..] = cap.to_le_bytes();
        let mqes = u16::from_le_bytes([mqes_low, mqes_high]);
        if mqes == 0 {
            return self.end_association(UnsuitableController::QueueDepth(1).into(), None, out);
        }
        // A queue of SQSIZE + 1 entries holds SQSIZE commands.
        self.info.queue_depth = self.info.queue_depth.min(mqes);
        self.phase = Phase::Enabling;
        let sqe = PropertyCommand::set(0, property::CC, CC_ENABLE).to_sqe();
        self.issue_internal(now_ns, Purpose::Setup, sqe, 0, out);
    }

    pub(super) fn poll_status(&mut self, now_ns: u64, out: &mut Outbox) {
        self.poll_at_ns = u64::MAX;
        let sqe = PropertyCommand::get(0, property::CSTS, false).to_sqe();
        self.issue_internal(now_ns, Purpose::Setup, sqe, 0, out);
    }

    fn on_status(&mut self, now_ns: u64, csts: u32, out: &mut Outbox) {
        if csts & CSTS_FATAL != 0 {
            return self.end_association(UnsuitableController::Fatal(csts).into(), None, out);
        }
        if csts & CSTS_READY == 0 {
            self.poll_at_ns = now_ns.saturating_add(READY_POLL_NS);
            return self.arm_before(self.poll_at_ns, out);
        }
        self.phase = Phase::Identifying;
        let cdw10 = u32::from(cns::CONTROLLER);
        let sqe = Sqe::new(admin::IDENTIFY, 0, 0).with_cdws([cdw10, 0, 0, 0, 0, 0]);
        self.issue_internal(now_ns, Purpose::Setup, sqe, IDENTIFY_BYTES, out);
    }

    /// Validates the Identify Controller data once it is complete, and records the controller's
    /// capabilities.
    pub(super) fn on_identify(&mut self, data: &[u8]) -> Result<(), UnsuitableController> {
        if data.len() < IDENTIFY_BYTES as usize {
            return Ok(()); // more data follows, or the short completion is rejected
        }
        let identify = IdentifyController::ref_from_bytes(data)
            .map_err(|_| UnsuitableController::Identify(data.len()))?;
        self.check_identify(identify)?;
        let mdts_bytes = transfer_bytes_max(identify.mdts);
        if mdts_bytes < IO_BYTES_MAX {
            return Err(UnsuitableController::TransferSize(mdts_bytes));
        }
        let maxcmd = match identify.maxcmd.get() {
            0 => self.info.queue_depth,
            maxcmd => maxcmd,
        };
        let ioccsz_bytes = identify.ioccsz.get().saturating_mul(16);
        let oncs = identify.oncs.get();
        let offers_events = identify.oaes.get() & EVENT_NAMESPACE_CHANGED != 0;
        self.traffic_keeps_alive = identify.ctratt.get() & CTRATT_TRAFFIC_KEEPS_ALIVE != 0;
        self.info = AssociationInfo {
            queue_depth: self.info.queue_depth.min(maxcmd),
            in_capsule_bytes: (ioccsz_bytes - 64).min(IO_BYTES_MAX),
            transfer_bytes_max: mdts_bytes,
            write_cache: identify.vwc & VWC_PRESENT != 0,
            write_zeroes: oncs & ONCS_WRITE_ZEROES != 0,
            dataset_management: oncs & ONCS_DATASET_MANAGEMENT != 0,
            namespace_change_events: offers_events,
            ..self.info
        };
        Ok(())
    }

    fn check_identify(&self, identify: &IdentifyController) -> Result<(), UnsuitableController> {
        let (connect, reported) = (self.info.cntlid, identify.cntlid.get());
        if connect != reported {
            return Err(UnsuitableController::ControllerId {
                connect,
                identify: reported,
            });
        }
        if identify.cntrltype > 1 {
            return Err(UnsuitableController::ControllerType(identify.cntrltype));
        }
        if identify.kas.get() == 0 && self.config.kato_ms != 0 {
            return Err(UnsuitableController::KeepAlive);
        }
        let (command, response) = (identify.ioccsz.get(), identify.iorcsz.get());
        if command < 4 || response < 1 {
            return Err(UnsuitableController::Capsules { command, response });
        }
        if identify.icdoff.get() != 0 {
            return Err(UnsuitableController::DataOffset(identify.icdoff.get()));
        }
        if identify.sgls.get() & SGLS_SUPPORTED == 0 {
            return Err(UnsuitableController::Sgls(identify.sgls.get()));
        }
        if identify.maxcmd.get() == 1 {
            return Err(UnsuitableController::QueueDepth(1));
        }
        Ok(())
    }

    fn on_ready(&mut self, now_ns: u64, out: &mut Outbox) {
        assert_eq!(self.in_flight(QueueId::Io), 0);
        self.phase = Phase::Ready;
        self.last_alive_ns = now_ns;
        out.push(Effect::Ready(self.info));
        if self.info.namespace_change_events {
            self.request_async_event(now_ns, out);
        }
        self.rearm(out);
    }

    /// Sizes the IO queue, before its Connect.
    fn prepare_io_queue(&mut self) {
        let info = &self.info;
        self.queues[1] = Queue::new(info.queue_depth, info.in_capsule_bytes);
    }
}

/// Converts MDTS to bytes: 2^mdts pages of 4 KiB, where zero means no limit.
fn transfer_bytes_max(mdts: u8) -> u32 {
    match mdts {
        0 => u32::MAX,
        mdts => 1u32.checked_shl(u32::from(mdts) + 12).unwrap_or(u32::MAX),
    }
}
