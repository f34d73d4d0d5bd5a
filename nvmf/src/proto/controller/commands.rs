//! The controller's command path: checks the order of incoming PDUs, handles command capsules and
//! write data, and sends completions.

use super::super::cqe::Cqe;
use super::super::pdu::{
    C2hData, FatalError, Fes, Framing, H2cData, Header, IcReq, IcResp, PduLayout,
};
use super::super::pdu::{Digests, PDA_MAX, R2t};
use super::super::receive::Progress;
use super::super::sqe::{SglFault, Sqe, Transfer};
use super::super::status::Status;
use super::authentication::{is_authentication, validate_authentication};
use super::slots::{Dispatch, Slot, Waiting};
use super::{
    BufferUse, CloseReason, Core, Effect, Outgoing, PayloadTarget, Response, SEQUENCE, Stage,
    limits,
};
use zerocopy::FromZeros;

/// The direction of a command's data, as its opcode and fields require.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Data {
    None,
    /// From the host.
    In,
    /// To the host.
    Out,
}

impl Core {
    pub(super) fn on_header(&mut self, connection: u32, bytes: &[u8], out: &mut Vec<Effect>) {
        let this = self.connection_mut(connection);
        let handled = match this.receiver.header(bytes) {
            Ok(None) => Ok(()),
            Ok(Some((header, layout))) => {
                this.payload_target = PayloadTarget::Discard;
                self.on_pdu(connection, &header, &layout, out)
            }
            Err(fatal) => Err(fatal),
        };
        if let Err(fatal) = handled {
            self.fail(connection, fatal, out);
        }
    }

    fn on_pdu(
        &mut self,
        connection: u32,
        header: &Header,
        layout: &PduLayout,
        out: &mut Vec<Effect>,
    ) -> Result<(), FatalError> {
        let stage = self.connection(connection).stage;
        match (header, stage) {
            (Header::H2cTermReq(_), _) => {
                // A terminate request gets no reply, and the header that it quotes is ignored.
                let reason = CloseReason::PeerTerminated;
                self.detach_connection(connection, reason, out);
                out.push(Effect::Close {
                    connection,
                    reset: false,
                    reason,
                });
                Ok(())
            }
            (Header::IcReq(request), Stage::AwaitingIcReq) => {
                self.on_icreq(connection, request, out)
            }
            (_, Stage::AwaitingIcReq) | (Header::IcReq(_), _) => Err(SEQUENCE),
            (Header::CapsuleCmd(sqe), _) => self.on_capsule(connection, sqe, layout, out),
            (Header::H2cData { data, last }, _) => self.on_data(connection, data, *last, layout),
            (
                Header::IcResp(_)
                | Header::C2hTermReq(_)
                | Header::CapsuleResp(_)
                | Header::C2hData { .. }
                | Header::R2t(_),
                _,
            ) => unreachable!("the receiver takes a host's PDUs only"),
        }
    }

    fn on_icreq(
        &mut self,
        connection: u32,
        request: &IcReq,
        out: &mut Vec<Effect>,
    ) -> Result<(), FatalError> {
        if request.pfv.get() != 0 {
            return Err(FatalError::field(8));
        }
        if request.hpda > PDA_MAX {
            return Err(FatalError::field(10));
        }
        let digests = Digests::from_wire(request.dgst);
        let this = self.connection_mut(connection);
        this.stage = Stage::AwaitingConnect;
        this.receiver.set_framing(Framing { digests, pda: 0 });
        this.framing = Framing {
            digests,
            pda: request.hpda,
        };
        let pdu = Header::IcResp(IcResp::new(digests, limits::TRANSFER_BYTES_MAX));
        out.push(Effect::Send {
            connection,
            pdu,
            data: Outgoing::None,
        });
        Ok(())
    }

    fn on_capsule(
        &mut self,
        connection: u32,
        sqe: &Sqe,
        layout: &PduLayout,
        out: &mut Vec<Effect>,
    ) -> Result<(), FatalError> {
        let this = self.connection_mut(connection);
        if layout.data_bytes > this.in_capsule_bytes_max {
            return Err(FatalError::plain(Fes::LimitExceeded));
        }
        let stage = this.stage;
        this.sqhd = (this.sqhd + 1) % this.queue_depth;
        let slot = this
            .slots
            .insert(Slot {
                waiting: Waiting::Reply,
                dispatch: Dispatch::Local,
                sqe: *sqe,
                len_bytes: sqe.sgl.length.get(),
                received_bytes: 0,
                corrupt: false,
            })
            .ok_or(SEQUENCE)?;
        if let Stage::Live { association, .. } = stage {
            let now_ns = self.now_ns;
            self.association_mut(association).last_command_ns = now_ns;
        }
        let validated = self.validate(connection, sqe).and_then(|(dispatch, data)| {
            check_transfer(sqe, data, layout.data_bytes)?;
            Ok((dispatch, data))
        });
        match validated {
            Ok((dispatch, data)) => {
                let this = self.connection_mut(connection);
                this.slots.get_mut(slot).expect("just inserted").dispatch = dispatch;
                self.begin(connection, slot, data, layout.data_bytes, out);
            }
            Err(status) => self.complete(connection, slot, status.into(), out),
        }
        Ok(())
    }

    /// Validates a command before any data is transferred. Returns how to execute it, or its error
    /// status.
    fn validate(&self, connection: u32, sqe: &Sqe) -> Result<(Dispatch, Data), Status> {
        if sqe.fuse() != 0 || !sqe.uses_sgl() {
            return Err(Status::INVALID_FIELD);
        }
        let this = self.connection(connection);
        if this.authentication.is_some() && is_authentication(sqe) {
            return validate_authentication(sqe);
        }
        match this.stage {
            Stage::Live {
                association,
                qid: 0,
            } => self.validate_admin(association, sqe),
            Stage::Live { association, .. } => self.validate_io(association, sqe),
            Stage::AwaitingConnect => Self::validate_unconnected(sqe),
            Stage::Authenticating => Err(Status::AUTHENTICATION_REQUIRED),
            Stage::AwaitingIcReq | Stage::Closing => unreachable!("no capsules in {connection}"),
        }
    }

    /// Requests a buffer if the command needs one, and otherwise executes it.
    fn begin(
        &mut self,
        connection: u32,
        slot: u16,
        data: Data,
        capsule_bytes: u32,
        out: &mut Vec<Effect>,
    ) {
        let this = self.connection_mut(connection);
        let entry = this.slots.get(slot).expect("a slot in use");
        let (dispatch, len_bytes) = (entry.dispatch, entry.len_bytes);
        let purpose = match (data, dispatch) {
            (Data::In, _) if capsule_bytes > 0 => BufferUse::InCapsule,
            (Data::In, _) => BufferUse::R2t,
            (_, Dispatch::Backend(super::BackendOp::Read)) => BufferUse::Read,
            (Data::Out | Data::None, _) => return self.execute(connection, slot, out),
        };
        this.slots.set_waiting(slot, Waiting::Buffer);
        if purpose == BufferUse::InCapsule {
            this.payload_target = PayloadTarget::Slot {
                slot,
                start_bytes: 0,
                len_bytes,
                ready: false,
            };
        }
        out.push(Effect::TakeBuffer {
            connection,
            slot,
            len_bytes,
            purpose,
        });
    }

    pub(super) fn on_buffer_ready(&mut self, connection: u32, slot: u16, out: &mut Vec<Effect>) {
        let this = self.connection_mut(connection);
        let entry = *this
            .slots
            .get(slot)
            .expect("buffers are taken for slots in use");
        assert_eq!(entry.waiting, Waiting::Buffer);
        if let PayloadTarget::Slot {
            slot: payload_target,
            ready,
            ..
        } = &mut this.payload_target
            && *payload_target == slot
            && !*ready
        {
            *ready = true;
            this.slots.set_waiting(slot, Waiting::Capsule);
            return;
        }
        if entry.dispatch == Dispatch::Backend(super::BackendOp::Read) {
            return self.execute(connection, slot, out);
        }
        this.slots.set_waiting(slot, Waiting::Data);
        let pdu = Header::R2t(R2t {
            cccid: entry.sqe.cid,
            ttag: slot.into(),
            r2tl: entry.len_bytes.into(),
            ..R2t::new_zeroed()
        });
        out.push(Effect::Send {
            connection,
            pdu,
            data: Outgoing::None,
        });
    }

    /// Handles H2CData, which must continue exactly the transfer that an R2T requested.
    fn on_data(
        &mut self,
        connection: u32,
        data: &H2cData,
        last: bool,
        layout: &PduLayout,
    ) -> Result<(), FatalError> {
        let this = self.connection_mut(connection);
        let slot = data.ttag.get();
        let entry = this
            .slots
            .get(slot)
            .filter(|s| s.waiting == Waiting::Data)
            .ok_or(SEQUENCE)?;
        if data.cccid != entry.sqe.cid {
            return Err(FatalError::field(8));
        }
        let (start_bytes, len_bytes) = (data.datao.get(), data.datal.get());
        if len_bytes == 0 || len_bytes != layout.data_bytes {
            return Err(FatalError::field(16));
        }
        let left_bytes = entry.len_bytes - entry.received_bytes;
        if start_bytes != entry.received_bytes || len_bytes > left_bytes {
            return Err(FatalError::plain(Fes::DataOutOfRange));
        }
        if last != (len_bytes == left_bytes) {
            return Err(FatalError::field(1));
        }
        this.payload_target = PayloadTarget::Slot {
            slot,
            start_bytes,
            len_bytes,
            ready: true,
        };
        Ok(())
    }

    pub(super) fn on_payload(&mut self, connection: u32, len_bytes: u32, out: &mut Vec<Effect>) {
        let this = self.connection_mut(connection);
        match this.receiver.payload(len_bytes) {
            Progress::More | Progress::DigestFollows => {}
            Progress::Complete => self.on_payload_complete(connection, true, out),
        }
    }

    pub(super) fn on_digest(&mut self, connection: u32, matches: bool, out: &mut Vec<Effect>) {
        self.connection_mut(connection).receiver.digest_done();
        self.on_payload_complete(connection, matches, out);
    }

    /// Handles the end of a PDU's data, and executes the command once all its data has arrived.
    fn on_payload_complete(&mut self, connection: u32, intact: bool, out: &mut Vec<Effect>) {
        let this = self.connection_mut(connection);
        let payload_target = std::mem::replace(&mut this.payload_target, PayloadTarget::Discard);
        let PayloadTarget::Slot {
            slot, len_bytes, ..
        } = payload_target
        else {
            return;
        };
        let entry = this
            .slots
            .get_mut(slot)
            .expect("data is received only for slots in use");
        entry.received_bytes += len_bytes;
        entry.corrupt |= !intact;
        assert!(entry.received_bytes <= entry.len_bytes);
        if entry.received_bytes < entry.len_bytes {
            return;
        }
        if entry.corrupt {
            out.push(Effect::ReleaseBuffer { connection, slot });
            let status = Status::TRANSIENT_TRANSPORT;
            return self.complete(connection, slot, status.into(), out);
        }
        self.execute(connection, slot, out);
    }

    /// Executes a command that has all its data and buffers.
    fn execute(&mut self, connection: u32, slot: u16, out: &mut Vec<Effect>) {
        let this = self.connection_mut(connection);
        this.slots.set_waiting(slot, Waiting::Reply);
        let stage = this.stage;
        let entry = *this.slots.get(slot).expect("a slot in use");
        let association = match stage {
            Stage::Live { association, .. } => Some(self.association(association).id),
            Stage::AwaitingIcReq
            | Stage::AwaitingConnect
            | Stage::Authenticating
            | Stage::Closing => None,
        };
        match entry.dispatch {
            Dispatch::Connect => out.push(Effect::ReadConnectData { connection, slot }),
            Dispatch::AuthSend => out.push(Effect::ReadAuthData { connection, slot }),
            Dispatch::AuthReceive => self.on_auth_receive(connection, slot, out),
            Dispatch::Backend(op) => out.push(Effect::Admit {
                connection,
                slot,
                association: association.expect("backend commands need an association"),
                op,
                sqe: entry.sqe,
                len_bytes: entry.len_bytes,
            }),
            Dispatch::Identify(query) => out.push(Effect::Identify {
                connection,
                slot,
                query,
                nsid: entry.sqe.nsid.get(),
                len_bytes_max: entry.len_bytes,
            }),
            Dispatch::Local => {
                if entry.received_bytes > 0 {
                    out.push(Effect::ReleaseBuffer { connection, slot });
                }
                self.execute_locally(connection, slot, &entry.sqe, out);
            }
        }
    }

    pub(super) fn on_replied(
        &mut self,
        connection: u32,
        slot: u16,
        response: Response,
        out: &mut Vec<Effect>,
    ) {
        let entry = self
            .connection(connection)
            .slots
            .get(slot)
            .expect("replies to slots in use");
        assert_eq!(entry.waiting, Waiting::Reply, "a command is answered once");
        assert!(
            response.data.len_bytes() <= entry.len_bytes,
            "more data than the host requested"
        );
        let short = entry.dispatch == Dispatch::Backend(super::BackendOp::Read)
            && response.status.is_success()
            && response.data.len_bytes() != entry.len_bytes;
        if short {
            out.push(Effect::ReleaseBuffer { connection, slot });
            // A short read is a bug in the backend. Fail the command instead of returning partial
            // data.
            let status = Status::INTERNAL_ERROR;
            return self.complete(connection, slot, status.into(), out);
        }
        self.complete(connection, slot, response, out);
    }

    /// Sends data and completion, and frees the slot.
    pub(super) fn complete(
        &mut self,
        connection: u32,
        slot: u16,
        response: Response,
        out: &mut Vec<Effect>,
    ) {
        let Response {
            status,
            result,
            data,
        } = response;
        let this = self.connection_mut(connection);
        let entry = this.slots.remove(slot);
        let len_bytes = data.len_bytes();
        if status.is_success() && len_bytes > 0 {
            let success = !this.flow_control && result == 0;
            let fields = C2hData {
                cccid: entry.sqe.cid,
                datal: len_bytes.into(),
                ..C2hData::new_zeroed()
            };
            let pdu = Header::C2hData {
                data: fields,
                last: true,
                success,
            };
            out.push(Effect::Send {
                connection,
                pdu,
                data,
            });
            if success {
                return;
            }
        }
        let sqhd = if this.flow_control { this.sqhd } else { 0 };
        let cqe = Cqe::new(entry.sqe.cid.get(), sqhd, status, result);
        self.send_completion(connection, cqe, out);
    }

    pub(super) fn send_completion(&self, connection: u32, cqe: Cqe, out: &mut Vec<Effect>) {
        let pdu = Header::CapsuleResp(cqe);
        out.push(Effect::Send {
            connection,
            pdu,
            data: Outgoing::None,
        });
    }
}

/// Checks the data descriptor against the command's direction and what came in the capsule.
fn check_transfer(sqe: &Sqe, data: Data, capsule_bytes: u32) -> Result<(), Status> {
    if data == Data::None && sqe.sgl.length.get() == 0 {
        return if capsule_bytes == 0 {
            Ok(())
        } else {
            Err(Status::SGL_LENGTH_INVALID)
        };
    }
    let transfer = sqe.sgl.transfer().map_err(|fault| match fault {
        SglFault::Type => Status::SGL_TYPE_INVALID,
        SglFault::Offset => Status::SGL_OFFSET_INVALID,
    })?;
    match (data, transfer) {
        (Data::None, _) => Err(Status::SGL_LENGTH_INVALID),
        (Data::Out, Transfer::InCapsule { .. }) => Err(Status::INVALID_FIELD),
        (_, Transfer::InCapsule { len_bytes }) if len_bytes != capsule_bytes => {
            Err(Status::SGL_LENGTH_INVALID)
        }
        (_, Transfer::InCapsule { len_bytes: 0 } | Transfer::Transport { len_bytes: 0 }) => {
            Err(Status::SGL_LENGTH_INVALID)
        }
        (_, Transfer::Transport { .. }) if capsule_bytes > 0 => Err(Status::SGL_LENGTH_INVALID),
        (_, Transfer::InCapsule { len_bytes } | Transfer::Transport { len_bytes })
            if len_bytes > limits::TRANSFER_BYTES_MAX =>
        {
            Err(Status::INVALID_FIELD)
        }
        (Data::In | Data::Out, _) => Ok(()),
    }
}
