//! The controller's admin commands: Identify, log pages and asynchronous events, and the dispatch
//! of all commands that need no backend.

use super::super::fabrics::{
    DISCOVERY_NQN, FCTYPE_CONNECT, FCTYPE_PROPERTY_GET, FCTYPE_PROPERTY_SET, fctype,
};
use super::super::identify::{
    ControllerInfo, EVENT_NAMESPACE_CHANGED, IDENTIFY_BYTES, IdentifyController, cns, nvm_limits,
};
use super::super::log::{self, LogRequest, lid};
use super::super::sqe::{Direction, NSID_ALL, Sqe, admin};
use super::super::status::Status;
use super::super::vendor;
use super::association::StopNotice;
use super::commands::Data;
use super::slots::{Dispatch, Waiting};
use super::{BackendOp, Core, Effect, IdentifyQuery, Outgoing, Response, Stage, limits};
use slice::wire::{DATA_BYTES_MAX, PROTOCOL_VERSION};
use zerocopy::IntoBytes;

/// Event result: notice (2), namespace attribute changed (00h), log page 04h.
const NAMESPACE_NOTICE: u64 = 0x02 | (lid::CHANGED_NAMESPACES as u64) << 16;
/// The result of Abort that means "the command was not aborted".
const NOT_ABORTED: u64 = 1;
/// GENCTR of the discovery log page. It is constant, because the records never change while the
/// target runs.
const DISCOVERY_GENERATION: u64 = 1;

impl Core {
    /// Notifies every subscribed host that namespaces were added, removed or resized.
    pub fn on_namespaces_changed(&mut self, out: &mut Vec<Effect>) {
        for index in 0..self.associations.len() {
            let Some(this) = self.associations[index].as_mut() else {
                continue;
            };
            if !this.discovery {
                this.namespaces_changed = true;
                this.event_sent = false;
                self.notify_host(index, out);
            }
        }
    }

    /// Completes an event request of the host, if it has one outstanding and an event is due.
    pub(super) fn notify_host(&mut self, association: usize, out: &mut Vec<Effect>) {
        let this = self.association_mut(association);
        let wanted = this.event_config & EVENT_NAMESPACE_CHANGED != 0;
        if this.event_requests.is_empty() {
            return;
        }
        let notice = if this.stop_notice == Some(StopNotice::Due) {
            this.stop_notice = Some(StopNotice::Sent);
            vendor::STOP_NOTICE
        } else if this.namespaces_changed && !this.event_sent && wanted {
            this.event_sent = true;
            NAMESPACE_NOTICE
        } else {
            return;
        };
        let slot = this.event_requests.remove(0);
        let admin = this.admin;
        self.complete(admin, slot, Response::result(notice), out);
    }

    pub(super) fn validate_admin(
        &self,
        association: usize,
        sqe: &Sqe,
    ) -> Result<(Dispatch, Data), Status> {
        let this = self.association(association);
        if sqe.opcode == admin::FABRICS {
            return match fctype(sqe) {
                FCTYPE_PROPERTY_GET | FCTYPE_PROPERTY_SET => Ok((Dispatch::Local, Data::None)),
                FCTYPE_CONNECT => Err(Status::COMMAND_SEQUENCE),
                _ => Err(Status::INVALID_OPCODE),
            };
        }
        if !this.is_ready() && sqe.opcode != admin::KEEP_ALIVE {
            return Err(Status::COMMAND_SEQUENCE);
        }
        match sqe.opcode {
            admin::IDENTIFY => Ok((validate_identify(sqe, this.discovery)?, Data::Out)),
            admin::GET_LOG_PAGE => Ok((Dispatch::Local, Data::Out)),
            admin::GET_FEATURES if sqe.sgl.length.get() > 0 => Ok((Dispatch::Local, Data::Out)),
            // No feature of discovery has data, and a peer that is not admitted must not get buffers for it.
            admin::SET_FEATURES if sqe.sgl.length.get() > 0 && this.discovery => {
                Err(Status::INVALID_FIELD)
            }
            admin::SET_FEATURES if sqe.sgl.length.get() > 0 => Ok((Dispatch::Local, Data::In)),
            admin::GET_FEATURES
            | admin::SET_FEATURES
            | admin::ASYNC_EVENT
            | admin::KEEP_ALIVE
            | admin::ABORT => Ok((Dispatch::Local, Data::None)),
            admin::VENDOR_FIRST.. if !this.discovery => validate_vendor(sqe),
            _ => Err(Status::INVALID_OPCODE),
        }
    }

    pub(super) fn execute_locally(
        &mut self,
        connection: u32,
        slot: u16,
        sqe: &Sqe,
        out: &mut Vec<Effect>,
    ) {
        let Stage::Live { association, qid } = self.connection(connection).stage else {
            unreachable!("an unconnected queue accepts only Connect");
        };
        if qid != 0 {
            // The only IO command answered here is a Dataset Management hint.
            return self.complete(connection, slot, Response::result(0), out);
        }
        if sqe.opcode == admin::ASYNC_EVENT {
            return self.on_event_request(association, connection, slot, out);
        }
        let outcome = self.execute_admin(association, connection, sqe, out);
        let (status, result, data) = match outcome {
            Ok((result, data)) => (Status::SUCCESS, result, data),
            Err(status) => (status, 0, None),
        };
        let data = data.map_or(Outgoing::None, |mut bytes| {
            bytes.truncate(sqe.sgl.length.get() as usize);
            Outgoing::Bytes(bytes)
        });
        self.complete(
            connection,
            slot,
            Response {
                status,
                result,
                data,
            },
            out,
        );
    }

    fn execute_admin(
        &mut self,
        association: usize,
        connection: u32,
        sqe: &Sqe,
        out: &mut Vec<Effect>,
    ) -> Result<(u64, Option<Vec<u8>>), Status> {
        match sqe.opcode {
            admin::FABRICS if fctype(sqe) == FCTYPE_PROPERTY_GET => self
                .property_get(association, sqe)
                .map(|value| (value, None)),
            admin::FABRICS => self
                .property_set(association, sqe, out)
                .map(|value| (value, None)),
            admin::IDENTIFY => Ok((0, Some(self.identify(association, sqe)))),
            admin::GET_LOG_PAGE => self
                .log_page(association, connection, sqe)
                .map(|page| (0, Some(page))),
            admin::SET_FEATURES => {
                let result = self.set_feature(association, sqe)?;
                self.notify_host(association, out);
                Ok((result, None))
            }
            admin::GET_FEATURES => self.get_feature(association, sqe),
            admin::ABORT => Ok((NOT_ABORTED, None)),
            admin::KEEP_ALIVE => Ok((0, None)),
            _ => unreachable!("the opcode was validated"),
        }
    }

    fn on_event_request(
        &mut self,
        association: usize,
        connection: u32,
        slot: u16,
        out: &mut Vec<Effect>,
    ) {
        let this = self.association_mut(association);
        this.stop_notice
            .take_if(|notice| *notice == StopNotice::Sent);
        let requests = &mut this.event_requests;
        if requests.len() >= limits::EVENT_REQUESTS_MAX {
            let status = Status::AER_LIMIT_EXCEEDED;
            return self.complete(connection, slot, status.into(), out);
        }
        requests.push(slot);
        self.connection_mut(connection)
            .slots
            .set_waiting(slot, Waiting::Event);
        self.notify_host(association, out);
    }

    /// Builds the Identify data that needs no backend.
    fn identify(&self, association: usize, sqe: &Sqe) -> Vec<u8> {
        let this = self.association(association);
        match sqe.cdw(10).to_le_bytes()[0] {
            cns::CONTROLLER => {}
            cns::CONTROLLER_OF_SET => return nvm_limits(limits::DEALLOCATE_BLOCKS_MAX),
            // The command set's namespace data (CNS 05h) is all zero.
            _ => return vec![0; IDENTIFY_BYTES as usize],
        }
        let subnqn = if this.discovery {
            DISCOVERY_NQN
        } else {
            &self.identity.subnqn
        };
        let info = ControllerInfo {
            cntlid: this.cntlid,
            discovery: this.discovery,
            subnqn,
            serial: &self.identity.serial,
            firmware: &self.identity.firmware,
            mdts: limits::MDTS,
            in_capsule_bytes: this.in_capsule_bytes_max,
            queue_depth: limits::QUEUE_DEPTH_MAX,
            namespaces_max: limits::NAMESPACES_MAX,
        };
        IdentifyController::new(&info).as_bytes().to_vec()
    }

    fn log_page(
        &mut self,
        association: usize,
        connection: u32,
        sqe: &Sqe,
    ) -> Result<Vec<u8>, Status> {
        let request = LogRequest::of(sqe);
        let local = self.connection(connection).local;
        let discovery = self.association(association).discovery;
        let page = match request.lid {
            lid::ERROR => log::errors(),
            lid::HEALTH => log::health(),
            lid::FIRMWARE => log::firmware(&self.identity.firmware),
            lid::CHANGED_NAMESPACES if !discovery => {
                let this = self.association_mut(association);
                let changed = this.namespaces_changed;
                if !request.retain_event {
                    (this.namespaces_changed, this.event_sent) = (false, false);
                }
                // Report all namespaces as changed and let the host rescan, because the target does
                // not know how old the host's list is.
                let all = if changed { vec![NSID_ALL] } else { Vec::new() };
                log::changed_namespaces(all.into_iter())
            }
            lid::EFFECTS if !discovery => log::effects(),
            lid::DISCOVERY if discovery => {
                let subnqn = &self.identity.subnqn;
                log::discovery(DISCOVERY_GENERATION, subnqn, local, &self.other_ports)
            }
            _ => return Err(Status::INVALID_LOG_PAGE),
        };
        request
            .extract(&page, sqe.sgl.length.get())
            .ok_or(Status::INVALID_FIELD)
    }
}

fn validate_identify(sqe: &Sqe, discovery: bool) -> Result<Dispatch, Status> {
    let nsid = sqe.nsid.get();
    let command_set = sqe.cdw(11) >> 24;
    let namespace = |query| match nsid {
        0 | NSID_ALL => Err(Status::INVALID_NAMESPACE),
        _ => Ok(Dispatch::Identify(query)),
    };
    match sqe.cdw(10).to_le_bytes()[0] {
        cns::CONTROLLER => Ok(Dispatch::Local),
        _ if discovery => Err(Status::INVALID_FIELD),
        cns::CONTROLLER_OF_SET | cns::NAMESPACE_OF_SET if command_set == 0 => Ok(Dispatch::Local),
        cns::ACTIVE_LIST if nsid >= NSID_ALL - 1 => Err(Status::INVALID_NAMESPACE),
        cns::ACTIVE_LIST => Ok(Dispatch::Identify(IdentifyQuery::List { above: nsid })),
        cns::NAMESPACE => namespace(IdentifyQuery::Namespace),
        cns::DESCRIPTORS => namespace(IdentifyQuery::Descriptors),
        _ => Err(Status::INVALID_FIELD),
    }
}

fn validate_vendor(sqe: &Sqe) -> Result<(Dispatch, Data), Status> {
    let data = match vendor::direction(sqe.opcode).ok_or(Status::INVALID_OPCODE)? {
        Direction::None => Data::None,
        Direction::ToController => Data::In,
        Direction::ToHost => Data::Out,
        Direction::Both => return Err(Status::INVALID_OPCODE),
    };
    if sqe.cdw(10) & 0xffff != u32::from(PROTOCOL_VERSION) {
        return Err(Status::PROTOCOL_VERSION);
    }
    if sqe.sgl.length.get() > DATA_BYTES_MAX {
        return Err(Status::INVALID_FIELD);
    }
    Ok((Dispatch::Backend(BackendOp::Vendor), data))
}
