//! The Fabrics Connect command: validates the host and its parameters, then creates an association
//! or adds an IO queue to one.

use super::super::cqe::{Cqe, SQHD_NO_FLOW_CONTROL};
use super::super::fabrics::{
    CATTR_NO_FLOW_CONTROL, CNTLID_DYNAMIC, CONNECT_DATA_BYTES, ConnectCommand, ConnectData,
    FCTYPE_CONNECT, fctype, invalid_parameter, nqn,
};
use super::super::sqe::{Sqe, admin};
use super::super::status::Status;
use super::association::Association;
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

/// The kind of queue that a valid Connect creates.
enum QueueKind {
    Admin {
        discovery: bool,
        /// The connection of a discovery association that must end, because the limit is reached.
        replaces: Option<u32>,
    },
    Io {
        association: usize,
    },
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
        let host_allowed = *admission == Admission::Admit;
        let this = self.connection(connection);
        if this.stage != Stage::AwaitingConnect {
            // Two Connects were in flight, and the other one succeeded first.
            let status = Status::COMMAND_SEQUENCE;
            return self.complete(connection, slot, status.into(), out);
        }
        let sqe = this.slots.get(slot).expect("a slot in use").sqe;
        let command = ConnectCommand::of(&sqe);
        let data = ConnectData::read_from_bytes(data).expect("the length was checked");
        match self.check_connect(&command, &data, peer, host_allowed) {
            Ok(kind) => {
                let association = match kind {
                    QueueKind::Admin {
                        discovery,
                        replaces,
                    } => {
                        if let Some(other) = replaces {
                            self.detach_and_reset(other, CloseReason::Evicted, out);
                        }
                        self.begin_association(
                            connection,
                            &command,
                            &data,
                            discovery,
                            peer,
                            host_allowed,
                            out,
                        )
                    }
                    QueueKind::Io { association } => {
                        let queues = &mut self.association_mut(association).queues;
                        assert!(queues.insert(command.qid.get(), connection).is_none());
                        association
                    }
                };
                self.activate_queue(connection, slot, &command, association, out);
            }
            Err((status, result)) => {
                let response = Response {
                    result,
                    ..status.into()
                };
                self.complete(connection, slot, response, out);
            }
        }
    }

    fn check_connect(
        &self,
        command: &ConnectCommand,
        data: &ConnectData,
        peer: Option<PeerIdentity>,
        host_allowed: bool,
    ) -> Result<QueueKind, ConnectError> {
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
        if !discovery && !host_allowed {
            return Err((Status::CONNECT_INVALID_HOST.retryable(), 0));
        }
        if command.qid.get() != 0 {
            return self.check_io_queue(command, data, hostnqn, peer, discovery);
        }
        if data.cntlid.get() != CNTLID_DYNAMIC {
            return Err(in_data(16));
        }
        if command.kato_ms.get() > limits::KATO_MS_MAX {
            return Err(in_command(48));
        }
        self.check_capacity(discovery, host_allowed)
    }

    /// Checks the limit on the associations of one subsystem. At the limit, an admitted host replaces the oldest
    /// discovery association of an unknown host, so that unknown hosts cannot deny it the discovery log.
    fn check_capacity(
        &self,
        discovery: bool,
        host_allowed: bool,
    ) -> Result<QueueKind, ConnectError> {
        let existing = || {
            self.associations
                .iter()
                .flatten()
                .filter(|a| a.discovery == discovery)
        };
        let count_max = if discovery {
            limits::DISCOVERY_ASSOCIATIONS_MAX
        } else {
            limits::ASSOCIATIONS_MAX
        };
        let mut replaces = None;
        if existing().count() >= count_max {
            let oldest = existing()
                .filter(|a| host_allowed && !a.host_allowed)
                .min_by_key(|a| a.id);
            replaces = Some(oldest.ok_or((Status::CONNECT_CONTROLLER_BUSY, 0))?.admin);
        }
        Ok(QueueKind::Admin {
            discovery,
            replaces,
        })
    }

    fn check_io_queue(
        &self,
        command: &ConnectCommand,
        data: &ConnectData,
        hostnqn: &str,
        peer: Option<PeerIdentity>,
        discovery: bool,
    ) -> Result<QueueKind, ConnectError> {
        let known = |a: &Option<Association>| {
            a.as_ref()
                .is_some_and(|a| a.cntlid == data.cntlid.get() && a.discovery == discovery)
        };
        let index = self
            .associations
            .iter()
            .position(known)
            .ok_or(in_data(16))?;
        let association = self.association(index);
        if association.host_nqn != hostnqn {
            return Err(in_data(512));
        }
        if association.peer != peer {
            return Err((Status::CONNECT_INVALID_HOST.retryable(), 0));
        }
        if association.host_id != data.hostid {
            return Err(in_data(0));
        }
        if discovery || command.qid.get() > association.queues_granted {
            return Err(in_command(42));
        }
        if !association.is_ready() || association.queues.contains_key(&command.qid.get()) {
            return Err((Status::COMMAND_SEQUENCE, 0));
        }
        Ok(QueueKind::Io { association: index })
    }

    fn begin_association(
        &mut self,
        connection: u32,
        command: &ConnectCommand,
        data: &ConnectData,
        discovery: bool,
        peer: Option<PeerIdentity>,
        host_allowed: bool,
        out: &mut Vec<Effect>,
    ) -> usize {
        let cntlid = self.allocate_cntlid();
        self.associations_begun += 1;
        let id = AssociationId(self.associations_begun << 16 | u64::from(cntlid));
        let host_nqn = nqn(&data.hostnqn).expect("checked");
        let in_capsule_bytes_max = if self.large_capsules && host_nqn.starts_with(OWN_NQN_PREFIX) {
            limits::OWN_IN_CAPSULE_BYTES_MAX
        } else {
            limits::IN_CAPSULE_BYTES_MAX
        };
        let association = Association {
            id,
            cntlid,
            discovery,
            host_nqn: host_nqn.to_owned(),
            host_allowed,
            peer,
            host_id: data.hostid,
            in_capsule_bytes_max,
            admin: connection,
            queues: BTreeMap::new(),
            queues_granted: limits::IO_QUEUES_MAX,
            cc: 0,
            csts: 0,
            kato_ms: command.kato_ms.get(),
            last_command_ns: self.now_ns,
            event_config: 0,
            event_requests: Vec::new(),
            namespaces_changed: false,
            event_sent: false,
        };
        if !discovery {
            let proof = peer.map_or(HostProof::None, HostProof::Certificate);
            out.push(Effect::AssociationStarted {
                association: id,
                proof,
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
    /// immediately.
    fn allocate_cntlid(&mut self) -> u16 {
        loop {
            let cntlid = self.cntlid_next;
            self.cntlid_next = if cntlid == *self.cntlids.end() {
                *self.cntlids.start()
            } else {
                cntlid + 1
            };
            if self
                .associations
                .iter()
                .flatten()
                .all(|a| a.cntlid != cntlid)
            {
                return cntlid;
            }
        }
    }

    fn activate_queue(
        &mut self,
        connection: u32,
        slot: u16,
        command: &ConnectCommand,
        association: usize,
        out: &mut Vec<Effect>,
    ) {
        let cntlid = self.association(association).cntlid;
        let in_capsule_bytes_max = self.association(association).in_capsule_bytes_max;
        self.deadlines_changed = true;
        let this = self.connection_mut(connection);
        let qid = command.qid.get();
        this.stage = Stage::Live { association, qid };
        this.queue_depth = command.sqsize.get() + 1;
        this.slots.grow(this.queue_depth * limits::SLOTS_PER_ENTRY);
        this.flow_control = command.cattr & CATTR_NO_FLOW_CONTROL == 0;
        this.sqhd = 1;
        this.deadline_ns = None;
        if qid != 0 {
            this.in_capsule_bytes_max = in_capsule_bytes_max;
        }
        let sqhd = if this.flow_control {
            this.sqhd
        } else {
            SQHD_NO_FLOW_CONTROL
        };
        this.slots.remove(slot);
        let cqe = Cqe::new(command.cid.get(), sqhd, Status::SUCCESS, u64::from(cntlid));
        self.send_completion(connection, cqe, out);
    }
}
