//! The NVMe/TCP controller state machine: all connections and associations of one target, without
//! IO.
//!
//! [`Core`] tracks which PDU may come next on each connection, which command occupies each slot,
//! which host is connected to each controller, and the timeouts. It guarantees that:
//!
//! * a protocol violation ends only that connection, or its association if it was the admin queue;
//! * every command is answered exactly once, as long as its connection stays open.
//!
//! The caller supplies what [`Core::need`] asks for, performs the effects in order, and holds the
//! payload buffer of each command slot. The caller drops the replies to commands whose connection
//! has closed.
//!
//! ```text
//! AwaitingIcReq ─► AwaitingConnect ─► [Authenticating] ─► Live (admin or IO queue)
//!       └─────────────────┴──────────────────┴─────────────┴──► Closing ─► (closed)
//! ```
//!
//! Sources: NVMe/TCP transport §3, NVMe over Fabrics (Base 2.x) §3.1 and §6.

use super::fabrics::DISCOVERY_NQN;
use super::pdu::{Digests, FatalError, Fes, Framing, Role, term_req};
use super::receive::{Receiver, Wanted};
use std::net::SocketAddr;
use std::ops::RangeInclusive;

mod admin;
mod admission;
mod association;
mod authentication;
mod commands;
mod connect;
mod event;
mod features;
pub mod limits;
mod nvm;
mod properties;
mod queue_budget;
mod slots;
mod stop_notice;
mod timing;

pub use admission::{Admission, HostProof};
pub use event::{
    AdmittedQueue, AssociationId, BackendOp, BufferUse, CloseReason, Effect, Event, IdentifyQuery,
    Need, Outgoing, Response,
};

use association::{Association, Authentication};
use slots::{Dispatch, Slots};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub subnqn: String,
    /// Serial number, at most 20 characters.
    pub serial: String,
    /// Firmware revision, at most 8 characters.
    pub firmware: String,
}

/// The destination of the payload that is being received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PayloadTarget {
    Discard,
    Slot {
        slot: u16,
        start_bytes: u32,
        len_bytes: u32,
        ready: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    AwaitingIcReq,
    AwaitingConnect,
    /// Connect has succeeded, but the queue is created only when the host has authenticated.
    Authenticating,
    Live {
        association: usize,
        qid: u16,
    },
    Closing,
}

#[derive(Debug)]
struct Connection {
    stage: Stage,
    local: SocketAddr,
    receiver: Receiver,
    /// The digests and alignment of outgoing PDUs.
    framing: Framing,
    payload_target: PayloadTarget,
    slots: Slots,
    in_capsule_bytes_max: u32,
    /// The number of queue entries. SQHD counts modulo this.
    queue_depth: u16,
    sqhd: u16,
    flow_control: bool,
    /// The deadline for the connection's setup or close, while one is in progress.
    deadline_ns: Option<u64>,
    /// Present from the Connect of a host that must authenticate.
    authentication: Option<Box<Authentication>>,
}

#[derive(Debug)]
pub struct Core {
    identity: Identity,
    connections: Vec<Option<Connection>>,
    associations: Vec<Option<Association>>,
    cntlids: RangeInclusive<u16>,
    cntlid_next: u16,
    other_ports: Vec<u16>,
    large_capsules: bool,
    /// The associations of the cluster's own programs that are allowed beyond the limits.
    further_associations: usize,
    /// The number of commands that the IO queues of an association may hold together, if some of them are extra.
    extra_depth_max: u32,
    associations_begun: u64,
    /// The sequence number of the most recent challenge, or zero.
    challenge_sequence: u32,
    /// The time of the current event.
    now_ns: u64,
    /// Whether a deadline was added, removed or changed, other than by traffic extending a
    /// keep-alive deadline.
    deadlines_changed: bool,
    /// When an announced stop no longer waits for the hosts. `None` before the announcement and after that time.
    stop_deadline_ns: Option<u64>,
}

impl Core {
    /// Creates a target with no connections.
    pub fn new(identity: Identity) -> Self {
        Self::with_cntlids(identity, 1..=limits::CNTLID_MAX)
    }

    /// Creates a target that assigns controller IDs from `cntlids`. Targets of the same subsystem
    /// must use disjoint ranges.
    pub fn with_cntlids(identity: Identity, cntlids: RangeInclusive<u16>) -> Self {
        assert!(
            cntlids.len() > limits::CONNECTIONS_MAX,
            "each connection may need a controller ID"
        );
        Self {
            identity,
            connections: Vec::new(),
            associations: Vec::new(),
            cntlid_next: *cntlids.start(),
            cntlids,
            other_ports: Vec::new(),
            large_capsules: false,
            further_associations: 0,
            extra_depth_max: 0,
            associations_begun: 0,
            challenge_sequence: 0,
            now_ns: 0,
            deadlines_changed: false,
            stop_deadline_ns: None,
        }
    }

    /// Sets the other ports at which this subsystem serves namespaces. The discovery log reports
    /// them to standard hosts.
    #[must_use]
    pub fn with_other_ports(mut self, ports: Vec<u16>) -> Self {
        self.other_ports = ports;
        self
    }

    /// Sets whether the cluster's own programs may send writes of any size in the capsule. Otherwise
    /// they have the limit of standard hosts. Existing associations keep their limit.
    pub const fn set_large_capsules(&mut self, large_capsules: bool) {
        self.large_capsules = large_capsules;
    }

    pub fn step(&mut self, now_ns: u64, connection: u32, event: Event<'_>, out: &mut Vec<Effect>) {
        self.now_ns = now_ns;
        if let Event::Opened { local } = event {
            return self.on_opened(connection, local);
        }
        if let Event::Closed = event {
            self.detach_connection(connection, CloseReason::PeerClosed, out);
            self.connections[connection as usize] = None;
            self.deadlines_changed = true;
            return;
        }
        if self.connection(connection).stage == Stage::Closing {
            return;
        }
        match event {
            Event::Opened { .. } | Event::Closed => unreachable!("handled above"),
            Event::Header(bytes) => self.on_header(connection, bytes, out),
            Event::Payload { len_bytes } => self.on_payload(connection, len_bytes, out),
            Event::Digest { matches } => self.on_digest(connection, matches, out),
            Event::BufferReady { slot } => self.on_buffer_ready(connection, slot, out),
            Event::ConnectData {
                slot,
                data,
                peer,
                admission,
            } => {
                self.on_connect_data(connection, slot, data, peer, &admission, out);
            }
            Event::AuthData {
                slot,
                data,
                admission,
                random,
            } => self.on_auth_data(connection, slot, data, &admission, random, out),
            Event::Replied { slot, response } => {
                self.on_replied(connection, slot, response, out);
            }
            Event::PeerClosed => {
                self.detach_connection(connection, CloseReason::PeerClosed, out);
                out.push(Effect::Close {
                    connection,
                    reset: false,
                    reason: CloseReason::PeerClosed,
                });
            }
        }
    }

    /// Returns what the connection must receive next.
    pub fn need(&self, connection: u32) -> Need {
        let this = self.connection(connection);
        if this.stage == Stage::Closing {
            return Need::Nothing;
        }
        match (this.receiver.wanted(), this.payload_target) {
            (Wanted::Header { len_bytes }, _) => Need::Header { len_bytes },
            (Wanted::Payload { .. }, PayloadTarget::Slot { ready: false, .. }) => Need::Buffer,
            (
                Wanted::Payload { left_bytes },
                PayloadTarget::Slot {
                    slot,
                    start_bytes,
                    len_bytes,
                    ..
                },
            ) => Need::Payload {
                slot: Some(slot),
                offset_bytes: start_bytes + (len_bytes - left_bytes),
                len_bytes: left_bytes,
            },
            (Wanted::Payload { left_bytes }, PayloadTarget::Discard) => Need::Payload {
                slot: None,
                offset_bytes: 0,
                len_bytes: left_bytes,
            },
            (
                Wanted::Digest,
                PayloadTarget::Slot {
                    slot,
                    start_bytes,
                    len_bytes,
                    ..
                },
            ) => Need::Digest {
                slot: Some(slot),
                offset_bytes: start_bytes,
                len_bytes,
            },
            (Wanted::Digest, PayloadTarget::Discard) => Need::Digest {
                slot: None,
                offset_bytes: 0,
                len_bytes: 0,
            },
        }
    }

    /// Returns the framing of outgoing PDUs on this connection.
    pub fn framing(&self, connection: u32) -> Framing {
        self.connection(connection).framing
    }

    /// Returns whether the connection still accepts replies. The caller drops them otherwise.
    pub fn is_open(&self, connection: u32) -> bool {
        self.connections
            .get(connection as usize)
            .and_then(Option::as_ref)
            .is_some_and(|this| this.stage != Stage::Closing)
    }

    /// Returns whether the host has yet to send data that an R2T requested.
    pub fn expects_data(&self, connection: u32) -> bool {
        self.connection(connection).slots.awaiting_data() > 0
    }

    pub fn host_nqn(&self, association: AssociationId) -> Option<&str> {
        let found = self
            .associations
            .iter()
            .flatten()
            .find(|a| a.id == association)?;
        Some(&found.host_nqn)
    }

    pub fn host_of(&self, connection: u32) -> Option<&str> {
        match self.connection(connection).stage {
            Stage::Live { association, .. } => Some(&self.association(association).host_nqn),
            Stage::AwaitingIcReq
            | Stage::AwaitingConnect
            | Stage::Authenticating
            | Stage::Closing => None,
        }
    }

    /// Returns a command's transfer length from its SGL, or zero if the slot is unused.
    pub fn data_bytes(&self, connection: u32, slot: u16) -> u32 {
        self.connection(connection)
            .slots
            .get(slot)
            .map_or(0, |entry| entry.len_bytes)
    }

    /// Returns whether the command in this slot is a Read.
    pub fn is_read(&self, connection: u32, slot: u16) -> bool {
        let entry = self.connection(connection).slots.get(slot);
        entry.is_some_and(|entry| entry.dispatch == Dispatch::Backend(BackendOp::Read))
    }

    /// Returns the queue of a connection, or `None` before it is admitted, for discovery, and while it is closing.
    pub fn admitted_queue(&self, connection: u32) -> Option<AdmittedQueue> {
        let Stage::Live { association, qid } = self.connection(connection).stage else {
            return None;
        };
        let found = self.association(association);
        (!found.discovery).then_some(AdmittedQueue {
            association: found.id,
            qid,
        })
    }

    /// Closes a connection with a TCP reset, and ends its association if it is the admin queue.
    pub fn abort(
        &mut self,
        now_ns: u64,
        connection: u32,
        reason: CloseReason,
        out: &mut Vec<Effect>,
    ) {
        self.now_ns = now_ns;
        self.detach_and_reset(connection, reason, out);
    }

    pub fn association_count(&self) -> usize {
        self.associations.iter().flatten().count()
    }

    fn on_opened(&mut self, connection: u32, local: SocketAddr) {
        self.deadlines_changed = true;
        let index = connection as usize;
        assert!(index < self.connections_max());
        if self.connections.len() <= index {
            self.connections.resize_with(index + 1, || None);
        }
        let fresh = Connection {
            stage: Stage::AwaitingIcReq,
            local,
            receiver: Receiver::new(Role::Host, limits::TRANSFER_BYTES_MAX),
            framing: Framing {
                digests: Digests::default(),
                pda: 0,
            },
            payload_target: PayloadTarget::Discard,
            slots: Slots::new(limits::SLOTS_BEFORE_CONNECT),
            in_capsule_bytes_max: limits::ADMIN_IN_CAPSULE_BYTES_MAX,
            queue_depth: 1,
            sqhd: 0,
            flow_control: true,
            deadline_ns: Some(self.now_ns + limits::SETUP_NS_MAX),
            authentication: None,
        };
        assert!(
            self.connections[index].replace(fresh).is_none(),
            "connection number in use"
        );
    }

    fn connection(&self, connection: u32) -> &Connection {
        self.connections[connection as usize]
            .as_ref()
            .expect("an open connection")
    }

    fn connection_mut(&mut self, connection: u32) -> &mut Connection {
        self.connections[connection as usize]
            .as_mut()
            .expect("an open connection")
    }

    fn association(&self, index: usize) -> &Association {
        self.associations[index]
            .as_ref()
            .expect("an association that exists")
    }

    fn association_mut(&mut self, index: usize) -> &mut Association {
        self.associations[index]
            .as_mut()
            .expect("an association that exists")
    }

    /// Handles a protocol violation: sends a terminate request and ends the connection.
    fn fail(&mut self, connection: u32, fatal: FatalError, out: &mut Vec<Effect>) {
        let bytes = term_req(
            Role::Controller,
            fatal,
            self.connection(connection).receiver.quote(),
        );
        self.detach_connection(connection, CloseReason::ProtocolViolation, out);
        out.push(Effect::Terminate {
            connection,
            bytes,
            fatal,
        });
    }

    /// Removes the connection from its association. If it is the admin queue, ends the association.
    fn detach_connection(&mut self, connection: u32, reason: CloseReason, out: &mut Vec<Effect>) {
        let deadline_ns = self.now_ns + limits::TERMINATE_NS_MAX;
        self.deadlines_changed = true;
        let this = self.connection_mut(connection);
        let stage = std::mem::replace(&mut this.stage, Stage::Closing);
        if stage == Stage::Closing {
            return;
        }
        this.deadline_ns = Some(deadline_ns);
        let Stage::Live { association, qid } = stage else {
            return;
        };
        if qid == 0 {
            self.end_association(association, reason, out);
        } else {
            let removed = self.association_mut(association).queues.remove(&qid);
            assert_eq!(removed, Some(connection));
        }
    }

    fn end_association(&mut self, index: usize, reason: CloseReason, out: &mut Vec<Effect>) {
        let gone = self.associations[index]
            .take()
            .expect("an association that exists");
        for connection in gone.queues.into_values() {
            self.reset_connection(connection, CloseReason::AssociationEnded, out);
        }
        if !gone.discovery {
            out.push(Effect::AssociationEnded {
                association: gone.id,
                host_nqn: gone.host_nqn,
                reason,
            });
        }
    }

    /// Closes a connection that no longer belongs to an association.
    fn reset_connection(&mut self, connection: u32, reason: CloseReason, out: &mut Vec<Effect>) {
        let deadline_ns = self.now_ns + limits::TERMINATE_NS_MAX;
        self.deadlines_changed = true;
        let this = self.connection_mut(connection);
        if this.stage != Stage::Closing {
            this.stage = Stage::Closing;
            this.deadline_ns = Some(deadline_ns);
            out.push(Effect::Close {
                connection,
                reset: true,
                reason,
            });
        }
    }

    fn is_discovery_name(&self, name: &str) -> bool {
        name == DISCOVERY_NQN
    }
}

/// The error for a PDU that arrives out of sequence.
const SEQUENCE: FatalError = FatalError::plain(Fes::SequenceError);

#[cfg(test)]
#[allow(
    clippy::too_many_lines,
    clippy::wildcard_enum_match_arm,
    reason = "tables of cases, and matches that take one variant and refuse the rest"
)]
mod test;
