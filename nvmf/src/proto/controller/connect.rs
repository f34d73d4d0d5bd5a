//! The Fabrics Connect command: validates the host and its parameters, then creates an association
//! or adds an IO queue to one. If the host must authenticate, the second step waits for that.

use super::super::chap::Transaction;
use super::super::cqe::{Cqe, SQHD_NO_FLOW_CONTROL};
use super::super::fabrics::{
    CATTR_NO_FLOW_CONTROL, CNTLID_DYNAMIC, CONNECT_AUTH_REQUIRED, CONNECT_DATA_BYTES,
    ConnectCommand, ConnectData, FCTYPE_CONNECT, fctype, invalid_parameter, nqn,
};
use super::super::sqe::{Sqe, admin};
use super::super::status::Status;
use super::association::{Association, Authentication, ConnectRequest};
use super::commands::Data;
use super::slots::Dispatch;
use super::{
    Admission, AssociationId, CloseReason, Core, Effect, HostProof, Response, Stage, limits,
};
use reactor::PeerIdentity;
use slice::wire::OWN_NQN_PREFIX;
use std::collections::BTreeMap;
use zerocopy::FromBytes;

/// The status and result dwords of a rejected Connect.
type ConnectError = (Status, u64);

/// The rejection of a host. It is retryable, because the host may be admitted later.
const INVALID_HOST: ConnectError = (Status::CONNECT_INVALID_HOST.retryable(), 0);
/// The rejection at a limit of the target. It is retryable.
const BUSY: ConnectError = (Status::CONNECT_CONTROLLER_BUSY, 0);

/// Builds the rejection for an invalid parameter at this offset of the command.
fn in_command(offset: u16) -> ConnectError {
    (
        Status::CONNECT_INVALID_PARAMETERS,
        invalid_parameter(offset, false),
    )
}

/// Builds the rejection for an invalid parameter at this offset of the data. It is retryable,
/// because a name may become known later and a host stops reconnecting after a non-retryable
/// status.
fn in_data(offset: u16) -> ConnectError {
    (
        Status::CONNECT_INVALID_PARAMETERS.retryable(),
        invalid_parameter(offset, true),
    )
}

impl Core {
    /// Validates a command on an unconnected queue, where only Connect is allowed.
    pub(super) fn validate_unconnected(sqe: &Sqe) -> Result<(Dispatch, Data), Status> {
        if sqe.opcode != admin::FABRICS || fctype(sqe) != FCTYPE_CONNECT {
            return Err(Status::INVALID_OPCODE);
        }
        if sqe.sgl.length.get() != CONNECT_DATA_BYTES {
            return Err(Status::SGL_LENGTH_INVALID);
        }
        Ok((Dispatch::Connect, Data::In))
    }

    pub(super) fn on_connect_data(
        &mut self,
        connection: u32,
        slot: u16,
        data: &[u8],
        peer: Option<PeerIdentity>,
        admission: &Admission,
        out: &mut Vec<Effect>,
    ) {
        let this = self.connection(connection);
        if this.stage != Stage::AwaitingConnect {
            // Two Connects were in flight, and the other one succeeded first.
            let status = Status::COMMAND_SEQUENCE;
            return self.complete(connection, slot, status.into(), out);
        }
        let sqe = this.slots.get(slot).expect("a slot in use").sqe;
        let command = ConnectCommand::of(&sqe);
        let data = ConnectData::read_from_bytes(data).expect("the length was checked");
        let accepted = self.check_connect(command, &data, peer, admission);
        match accepted.and_then(|request| self.accept_connect(connection, request, out)) {
            Ok(result) => self.complete_connect(connection, slot, &command, result, out),
            Err((status, result)) => {
                let response = Response {
                    result,
                    ..status.into()
                };
                self.complete(connection, slot, response, out);
            }
        }
    }

    /// Performs the checks that reveal nothing about the existing associations.
    fn check_connect(
        &self,
        command: ConnectCommand,
        data: &ConnectData,
        peer: Option<PeerIdentity>,
        admission: &Admission,
    ) -> Result<ConnectRequest, ConnectError> {
        if command.recfmt.get() != 0 {
            return Err((Status::CONNECT_INCOMPATIBLE_FORMAT, 0));
        }
        if !(1..limits::QUEUE_DEPTH_MAX).contains(&command.sqsize.get()) {
            return Err(in_command(44));
        }
        let subnqn = nqn(&data.subnqn).ok_or(in_data(256))?;
        let hostnqn = nqn(&data.hostnqn).ok_or(in_data(512))?;
        let discovery = self.is_discovery_name(subnqn);
        if !discovery && subnqn != self.identity.subnqn {
            return Err(in_data(256));
        }
        let has_secrets = !admission.secrets().is_empty();
        let host_allowed = has_secrets || *admission == Admission::Admit;
        if !discovery && !host_allowed {
            return Err(INVALID_HOST);
        }
        if command.qid.get() == 0 && data.cntlid.get() != CNTLID_DYNAMIC {
            return Err(in_data(16));
        }
        if command.qid.get() == 0 && command.kato_ms.get() > limits::KATO_MS_MAX {
            return Err(in_command(48));
        }
        let proof = if has_secrets && !discovery {
            HostProof::Secret
        } else {
            peer.map_or(HostProof::None, HostProof::Certificate)
        };
        Ok(ConnectRequest {
            command,
            discovery,
            host_nqn: hostnqn.to_owned(),
            host_allowed,
            host_id: data.hostid,
            cntlid: data.cntlid.get(),
            peer,
            proof,
        })
    }

    /// Creates the queue, or begins to wait for the host's authentication. Returns the result dwords of Connect.
    fn accept_connect(
        &mut self,
        connection: u32,
        mut request: ConnectRequest,
        out: &mut Vec<Effect>,
    ) -> Result<u64, ConnectError> {
        if request.command.qid.get() == 0 {
            request.cntlid = self.allocate_cntlid();
        }
        let result = u64::from(request.cntlid);
        if request.proof != HostProof::Secret {
            return self
                .create_queue(connection, &request, out)
                .map(|()| result);
        }
        let this = self.connection_mut(connection);
        this.stage = Stage::Authenticating;
        this.authentication = Some(Box::new(Authentication {
            request,
            transaction: Transaction::default(),
            secret: None,
            has_failed: false,
        }));
        Ok(result | CONNECT_AUTH_REQUIRED)
    }

    /// Makes the connection the admin queue of a new association, or an IO queue of an existing one.
    pub(super) fn create_queue(
        &mut self,
        connection: u32,
        request: &ConnectRequest,
        out: &mut Vec<Effect>,
    ) -> Result<(), ConnectError> {
        let qid = request.command.qid.get();
        let association = if qid == 0 {
            let queues = self.reserve_association(connection, request, out);
            if queues.is_err() && !request.discovery {
                let host_nqn = request.host_nqn.clone();
                out.push(Effect::TargetFull {
                    connection,
                    host_nqn,
                });
            }
            self.begin_association(connection, request, queues?, out)
        } else {
            let index = self.check_io_queue(request)?;
            let joined = self.association_mut(index);
            assert!(joined.queues.insert(qid, connection).is_none());
            let in_capsule_bytes_max = joined.in_capsule_bytes_max;
            self.connection_mut(connection).in_capsule_bytes_max = in_capsule_bytes_max;
            index
        };
        self.deadlines_changed = true;
        let this = self.connection_mut(connection);
        this.stage = Stage::Live { association, qid };
        let queue_depth = request.command.sqsize.get() + 1;
        this.slots.grow(queue_depth * limits::SLOTS_PER_ENTRY);
        this.deadline_ns = None;
        if !request.discovery
            && let Some(extra) = self.extra_queue_to_evict()
        {
            self.detach_and_reset(extra, CloseReason::Evicted, out);
        }
        Ok(())
    }

    /// Finds capacity for a new association, and returns the number of IO queues that it may have.
    fn reserve_association(
        &mut self,
        connection: u32,
        request: &ConnectRequest,
        out: &mut Vec<Effect>,
    ) -> Result<u16, ConnectError> {
        if let Some(other) = self.check_capacity(request)? {
            self.detach_and_reset(other, CloseReason::Evicted, out);
        }
        if request.discovery {
            return Ok(0);
        }
        self.queues_available(&request.host_nqn, connection)
            .ok_or(BUSY)
    }

    /// Checks the limit on the associations of one subsystem. At the limit, a known host replaces the oldest discovery
    /// association of an unknown host, so that unknown hosts cannot deny it the discovery log. Returns the connection
    /// of the association that must end, if any.
    fn check_capacity(&self, request: &ConnectRequest) -> Result<Option<u32>, ConnectError> {
        let existing = || {
            self.associations
                .iter()
                .flatten()
                .filter(|a| a.discovery == request.discovery)
        };
        let count_max = if request.discovery {
            limits::DISCOVERY_ASSOCIATIONS_MAX
        } else {
            limits::ASSOCIATIONS_MAX + self.further_associations
        };
        if existing().count() < count_max {
            return Ok(None);
        }
        let oldest = existing()
            .filter(|a| request.host_allowed && !a.host_allowed)
            .min_by_key(|a| a.id);
        Ok(Some(oldest.ok_or(BUSY)?.admin))
    }

    /// Returns the index of the association that an IO queue may join.
    fn check_io_queue(&self, request: &ConnectRequest) -> Result<usize, ConnectError> {
        let known = |a: &Option<Association>| {
            a.as_ref()
                .is_some_and(|a| a.cntlid == request.cntlid && a.discovery == request.discovery)
        };
        let index = self
            .associations
            .iter()
            .position(known)
            .ok_or(in_data(16))?;
        let association = self.association(index);
        if association.host_nqn != request.host_nqn {
            return Err(in_data(512));
        }
        if (association.peer, association.proof) != (request.peer, request.proof) {
            return Err(INVALID_HOST);
        }
        if association.host_id != request.host_id {
            return Err(in_data(0));
        }
        let qid = request.command.qid.get();
        if request.discovery || qid > association.queues_granted {
            return Err(in_command(42));
        }
        if !association.is_ready() || association.queues.contains_key(&qid) {
            return Err((Status::COMMAND_SEQUENCE, 0));
        }
        let depth = request.command.sqsize.get();
        if association.has_extra_grant && qid > 1 && !self.admits_extra_queue(qid, depth) {
            return Err(BUSY);
        }
        Ok(index)
    }

    fn begin_association(
        &mut self,
        connection: u32,
        request: &ConnectRequest,
        queues_granted: u16,
        out: &mut Vec<Effect>,
    ) -> usize {
        self.associations_begun += 1;
        let id = AssociationId(self.associations_begun << 16 | u64::from(request.cntlid));
        let is_own_program = request.host_nqn.starts_with(OWN_NQN_PREFIX);
        let in_capsule_bytes_max = if self.large_capsules && is_own_program {
            limits::OWN_IN_CAPSULE_BYTES_MAX
        } else {
            limits::IN_CAPSULE_BYTES_MAX
        };
        let association = Association {
            id,
            cntlid: request.cntlid,
            discovery: request.discovery,
            host_nqn: request.host_nqn.clone(),
            host_allowed: request.host_allowed,
            peer: request.peer,
            proof: request.proof,
            host_id: request.host_id,
            in_capsule_bytes_max,
            admin: connection,
            queues: BTreeMap::new(),
            queues_granted,
            has_extra_grant: false,
            cc: 0,
            csts: 0,
            kato_ms: request.command.kato_ms.get(),
            last_command_ns: self.now_ns,
            event_config: 0,
            event_requests: Vec::new(),
            namespaces_changed: false,
            event_sent: false,
            stop_notice: None,
        };
        if !request.discovery {
            out.push(Effect::AssociationStarted {
                association: id,
                proof: request.proof,
            });
        }
        if let Some(index) = self.associations.iter().position(Option::is_none) {
            self.associations[index] = Some(association);
            return index;
        }
        self.associations.push(Some(association));
        self.associations.len() - 1
    }

    /// Allocates a controller ID round-robin, so that an ID that was just released is not reused
    /// immediately. The IDs of queues that are authenticating are reserved.
    fn allocate_cntlid(&mut self) -> u16 {
        loop {
            let cntlid = self.cntlid_next;
            self.cntlid_next = if cntlid == *self.cntlids.end() {
                *self.cntlids.start()
            } else {
                cntlid + 1
            };
            let reserved = (self.connections.iter().flatten())
                .filter(|this| this.stage == Stage::Authenticating)
                .filter_map(|this| Some(this.authentication.as_ref()?.request.cntlid));
            let in_use = self.associations.iter().flatten().map(|a| a.cntlid);
            if in_use.chain(reserved).all(|other| other != cntlid) {
                return cntlid;
            }
        }
    }

    /// Applies the queue's parameters, and sends the completion of a successful Connect.
    fn complete_connect(
        &mut self,
        connection: u32,
        slot: u16,
        command: &ConnectCommand,
        result: u64,
        out: &mut Vec<Effect>,
    ) {
        let this = self.connection_mut(connection);
        this.queue_depth = command.sqsize.get() + 1;
        this.flow_control = command.cattr & CATTR_NO_FLOW_CONTROL == 0;
        this.sqhd = 1;
        let sqhd = if this.flow_control {
            this.sqhd
        } else {
            SQHD_NO_FLOW_CONTROL
        };
        this.slots.remove(slot);
        let cqe = Cqe::new(command.cid.get(), sqhd, Status::SUCCESS, result);
        self.send_completion(connection, cqe, out);
    }
}
