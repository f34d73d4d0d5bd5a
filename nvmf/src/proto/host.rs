//! The NVMe/TCP host state machine for one association, with an admin queue and one to four IO
//! queues. It performs no IO.
//!
//! [`Host`] tracks which command is in flight under each cid, what the controller may send next,
//! and the timeouts. It holds no payload. The shell keeps the data, and [`Effect::Send`] and
//! [`Effect::Receive`] tell it which bytes of which command to transfer.
//!
//! Every admitted command ends in exactly one [`Effect::Complete`], unless [`Effect::Lost`] comes
//! first. In that case, the shell closes all connections and returns the outstanding commands. No
//! effect follows `Lost`.
//!
//! ```text
//! Idle ─► Opening ─► Initializing ─► Connecting ─► ReadingCapabilities ─► Enabling ─► AwaitingReady
//!            ▲        (admin, then again for the IO queue)                                  │
//!            └── SettingEvents ◄── SettingQueues ◄── Identifying ◄──────────────────────────┘
//! Connecting (IO) ─► Ready;   every state ─► Lost
//! ```
//!
//! Sources: NVMe/TCP transport §3, NVMe over Fabrics (Base 2.x) §3.1 and §6.

use super::fabrics::ConnectData;
use super::pdu::{CommonHeader, Digests, FatalError, Framing, Header, PduLayout, Role};
use super::sqe::Sqe;
use super::status::Status;

mod commands;
mod digests;
mod extra_queues;
mod receive;
mod setup;
mod slots;
mod timing;

pub use digests::DigestSettings;
use slots::{InFlight, Slots};

/// The largest read or write, in bytes (MDTS 5). A target with a lower limit is rejected.
pub const IO_BYTES_MAX: u32 = 128 * 1024;
/// The maximum number of commands in flight on an IO queue. The cid has eight bits for the slot.
pub const QUEUE_DEPTH_MAX: u16 = 256;
/// The SQSIZE requested for the admin queue, zero-based. It is the value that hosts conventionally
/// use.
pub const ADMIN_SQSIZE: u16 = 31;
/// The maximum number of the caller's commands in flight on the admin queue.
pub const ADMIN_COMMANDS_MAX: u16 = 16;
/// The number of admin slots: the caller's, plus one each for setup, Keep Alive, the event request
/// and the changed-namespaces log.
const ADMIN_SLOTS: u16 = ADMIN_COMMANDS_MAX + 4;
/// Admin commands may carry this much in the capsule, whatever IOCCSZ says (NVMe-oF §2.1).
pub const ADMIN_IN_CAPSULE_BYTES: u32 = 8192;
pub const ADMIN_BYTES_MAX: u32 = 64 * 1024;
/// The smallest MAXH2CDATA that a controller may advertise.
pub const MAXH2CDATA_MIN: u32 = 4096;
/// The interval at which CSTS is polled until the controller is ready, in nanoseconds.
const READY_POLL_NS: u64 = 10_000_000;
/// The maximum number of effects of one event. The worst case is an R2T for the largest IO at the
/// smallest MAXH2CDATA, plus a timer.
pub const EFFECTS_PER_EVENT_MAX: usize = (IO_BYTES_MAX / MAXH2CDATA_MIN) as usize + 2;

const _: () = assert!(ADMIN_SLOTS <= ADMIN_SQSIZE);
const _: () = assert!(ADMIN_BYTES_MAX <= IO_BYTES_MAX);

/// One of the connections of an association.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QueueId {
    /// Queue 0.
    Admin,
    /// Queue 1.
    Io,
    /// Queues 2 to 4 are the extra IO queues, which are open only under load.
    Io2,
    Io3,
    Io4,
}

impl QueueId {
    /// All queues, in order of their IDs.
    pub const ALL: [Self; 5] = [Self::Admin, Self::Io, Self::Io2, Self::Io3, Self::Io4];
    pub const IO: [Self; 4] = [Self::Io, Self::Io2, Self::Io3, Self::Io4];
    const EXTRA: [Self; 3] = [Self::Io2, Self::Io3, Self::Io4];

    pub const fn is_io(self) -> bool {
        !matches!(self, Self::Admin)
    }

    pub const fn is_extra(self) -> bool {
        !matches!(self, Self::Admin | Self::Io)
    }

    pub const fn qid(self) -> u16 {
        self as u16
    }

    pub const fn index(self) -> usize {
        self as usize
    }
}

/// The configuration of an association.
#[derive(Clone, Debug)]
pub struct HostConfig {
    pub host_nqn: String,
    pub host_id: [u8; 16],
    pub subsystem_nqn: String,
    /// Keep-alive timeout in milliseconds; zero for none.
    pub kato_ms: u32,
    /// The maximum number of commands on each IO queue, `2..=QUEUE_DEPTH_MAX`. The target may allow
    /// fewer.
    pub queue_depth: u16,
    /// Digests to ask for. The target must agree.
    pub digests: DigestSettings,
    /// The timeout of an IO command. Exceeding it ends the association.
    pub io_deadline_ns: u64,
    /// The timeout of an admin command, including Keep Alive. Exceeding it ends the association.
    pub admin_deadline_ns: u64,
    /// The time allowed from [`Event::Start`] to [`Effect::Ready`].
    pub connect_timeout_ns: u64,
    /// Whether the notice of a stop is reported as [`Effect::Stopping`]. Otherwise it is acknowledged at once.
    pub reports_stop: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    Nothing,
    ToController {
        len_bytes: u32,
    },
    ToHost {
        /// The maximum number of bytes that the controller may send.
        len_bytes: u32,
        /// Whether a shorter successful transfer is a protocol violation (reads) or is valid
        /// (vendor commands).
        exact: bool,
    },
}

/// A command to be admitted. The core sets cid and data descriptor.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    pub queue: QueueId,
    /// Opcode, NSID, command dwords.
    pub sqe: Sqe,
    pub transfer: Transfer,
}

/// Identifies a command in flight, from admission to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotId {
    pub queue: QueueId,
    pub index: u16,
}

#[derive(Debug)]
pub enum Event<'a> {
    Start,
    /// The connection that [`Effect::Open`] asked for is established.
    Opened {
        queue: QueueId,
    },
    /// A whole header arrived, digest and padding included; `layout` is from [`Host::check_header`].
    Header {
        queue: QueueId,
        /// The result of `check_header`.
        layout: PduLayout,
        /// `extent.header_bytes` bytes.
        bytes: &'a [u8],
    },
    /// The data of the last [`Effect::Receive`] of this queue arrived.
    DataReceived {
        queue: QueueId,
        /// False if there was a digest and it was wrong.
        intact: bool,
        /// All data of this command so far. It is read only on the admin queue.
        data: &'a [u8],
    },
    /// [`Host::check_header`] rejected the received header as a protocol violation.
    ProtocolViolation {
        queue: QueueId,
        fatal: FatalError,
    },
    /// A connection was lost, or the caller aborts the association.
    Disconnected(LostReason),
    /// The caller is ready for the stop that [`Effect::Stopping`] has reported.
    AcknowledgeStop,
    /// The caller has commands that wait for a slot. Opens [`Host::next_extra_queue`], if there is one.
    AddQueue,
    /// The timer of the last [`Effect::Arm`] has fired.
    Timer,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    None,
    /// A part of the data of the command in this slot (same queue).
    Command {
        index: u16,
        start_bytes: u32,
        len_bytes: u32,
    },
    Connect(Box<ConnectData>),
}

impl Payload {
    pub fn len_bytes(&self) -> u32 {
        match self {
            Self::None => 0,
            Self::Command { len_bytes, .. } => *len_bytes,
            Self::Connect(_) => super::fabrics::CONNECT_DATA_BYTES,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Connect a socket for this queue; answer with [`Event::Opened`] or [`Event::Disconnected`].
    Open { queue: QueueId },
    /// Close the connection of an extra queue, and deliver no more PDUs from it. It has no commands of the caller.
    Close {
        queue: QueueId,
        /// Why its setup failed, if it did.
        failure: Option<LostReason>,
    },
    /// Send a PDU, after all earlier ones of this queue.
    Send {
        queue: QueueId,
        /// Its header, to be framed with [`Host::framing`].
        header: Header,
        payload: Payload,
    },
    /// The next bytes of this queue are data of a command; answer with [`Event::DataReceived`].
    Receive {
        slot: SlotId,
        start_bytes: u32,
        /// The number of data bytes, excluding the digest.
        len_bytes: u32,
        /// Whether four bytes of digest follow.
        digest: bool,
    },
    /// A command of the caller has completed.
    Complete { slot: SlotId, outcome: Outcome },
    /// Set-up is complete: commands are admitted from now on.
    Ready(AssociationInfo),
    /// Namespaces were added, removed or changed.
    NamespacesChanged,
    /// The controller is about to stop; answer once with [`Event::AcknowledgeStop`].
    Stopping,
    /// Arm the timer, replacing the previous one.
    Arm { at_ns: u64 },
    /// The association has ended. Send a terminate request if possible, close all connections, and
    /// return all outstanding commands. No effect follows.
    Lost {
        reason: LostReason,
        /// The connection on which the controller violated the protocol, and the error.
        terminate: Option<(QueueId, FatalError)>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The controller's status. Success with a wrong data digest becomes
    /// [`Status::TRANSIENT_TRANSPORT`].
    pub status: Status,
    /// Result dwords.
    pub result: u64,
    pub received_bytes: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AssociationInfo {
    pub cntlid: u16,
    /// The maximum number of commands in flight on each IO queue.
    pub queue_depth: u16,
    /// Writes up to this many bytes go in the capsule.
    pub in_capsule_bytes: u32,
    pub transfer_bytes_max: u32,
    /// Whether completed writes need a flush or FUA to be durable.
    pub write_cache: bool,
    pub write_zeroes: bool,
    pub dataset_management: bool,
    pub namespace_change_events: bool,
    pub protection: Protection,
}

/// How the connections of an association are protected. If they differ, this describes the weaker one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// Neither end has proved its identity.
    #[default]
    Plaintext,
    /// Both ends have proved their identities in a TLS handshake, and continue without encryption.
    Clear,
    Encrypted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LostReason {
    #[error("aborted by the caller")]
    Aborted,
    #[error("connect of the {queue:?} queue failed with errno {errno}")]
    OpenFailed { queue: QueueId, errno: i32 },
    /// The log of the TLS layer has the cause and the remedy.
    #[error("the TLS handshake of the {queue:?} queue failed with errno {errno}")]
    HandshakeFailed { queue: QueueId, errno: i32 },
    #[error("connection of the {queue:?} queue failed with errno {errno}")]
    Socket { queue: QueueId, errno: i32 },
    #[error("the controller closed the connection of the {queue:?} queue")]
    PeerClosed { queue: QueueId },
    #[error("the controller terminated the connection: status {fes}, information {fei:#x}")]
    PeerTerminated { fes: u16, fei: u32 },
    #[error("the controller violated the protocol on the {queue:?} queue: {fatal}")]
    ProtocolViolation { queue: QueueId, fatal: FatalError },
    /// A data digest was wrong and the stream cannot be trusted without header digests.
    #[error("wrong data digest on the {queue:?} queue")]
    DataDigest { queue: QueueId },
    /// The controller rejected a setup command.
    #[error("the controller rejected a setup command in phase {phase:?}: {status}")]
    Refused {
        phase: Phase,
        /// The command's status. DNR says whether a retry can help.
        status: Status,
    },
    #[error("unsuitable controller: {0}")]
    UnsuitableController(#[from] UnsuitableController),
    #[error("connection setup timed out in phase {phase:?}")]
    ConnectTimeout { phase: Phase },
    #[error(
        "timeout: no response to opcode {opcode:#04x} for namespace {nsid} on the {queue:?} queue"
    )]
    Deadline {
        queue: QueueId,
        /// The opcode of the command that is most overdue.
        opcode: u8,
        nsid: u32,
    },
    #[error("no buffers for the connection of the {queue:?} queue")]
    NoBuffers { queue: QueueId },
    #[error("the controller answers commands on the {queue:?} queue without reading them")]
    UnreadCommands { queue: QueueId },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsuitableController {
    #[error("the negotiated digests are {0:?}")]
    Digests(Digests),
    #[error("controller id {identify} in Identify, {connect} in Connect")]
    ControllerId { connect: u16, identify: u16 },
    #[error("controller type {0}")]
    ControllerType(u8),
    #[error("capsule sizes of {command} and {response} 16-byte units")]
    Capsules { command: u32, response: u32 },
    #[error("in-capsule data offset {0}")]
    DataOffset(u16),
    #[error("no SGL support ({0:#x})")]
    Sgls(u32),
    #[error("no keep-alive support")]
    KeepAlive,
    #[error("largest transfer is {0} bytes")]
    TransferSize(u32),
    #[error("capabilities {0:#x} lack the NVM command set or 4 KiB pages")]
    Capabilities(u64),
    #[error("queues of {0} entries")]
    QueueDepth(u32),
    #[error("controller status {0:#x}")]
    Fatal(u32),
    #[error("Identify delivered {0} bytes")]
    Identify(usize),
}

/// The phase of an association's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Idle,
    Opening(QueueId),
    /// Waiting for the response to ICReq.
    Initializing(QueueId),
    /// Waiting for the response to Connect.
    Connecting(QueueId),
    /// Waiting for the value of CAP.
    ReadingCapabilities,
    /// CC.EN is being set.
    Enabling,
    /// Polling for CSTS.RDY.
    AwaitingReady,
    /// Waiting for the Identify Controller data.
    Identifying,
    /// The number of queues is being set.
    SettingQueues,
    /// Asynchronous events are being configured.
    SettingEvents,
    Ready,
    Lost,
}

pub type Outbox = Vec<Effect>;

/// Whether a queue of a ready association is usable. The admin queue and the first IO queue are always open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueState {
    Closed,
    Connecting,
    /// Connect has succeeded, and a Keep Alive is in flight on the admin queue. A restarted server may have given the
    /// controller ID to another association of this host, under whose sessions the queue would then write.
    Confirming,
    Open,
    /// The queue accepts no commands, and closes when it is empty.
    Draining,
}

/// The state of one queue.
#[derive(Debug)]
struct Queue {
    state: QueueState,
    /// When its setup began or ended, or when it was last given a command of the caller.
    used_ns: u64,
    initialized: bool,
    slots: Slots,
    transmit: Framing,
    /// The framing of incoming PDUs. HPDA is zero.
    receive: Framing,
    maxh2cdata_bytes: u32,
    in_capsule_bytes: u32,
    receiving: Option<Receiving>,
}

/// The C2HData PDU whose payload is being received.
#[derive(Clone, Copy, Debug)]
struct Receiving {
    index: u16,
    len_bytes: u32,
    success: bool,
}

impl Queue {
    fn new(depth: u16, in_capsule_bytes: u32) -> Self {
        Self {
            state: QueueState::Open,
            used_ns: 0,
            initialized: false,
            slots: Slots::new(depth),
            transmit: Framing::default(),
            receive: Framing::default(),
            maxh2cdata_bytes: MAXH2CDATA_MIN,
            in_capsule_bytes,
            receiving: None,
        }
    }

    fn closed() -> Self {
        Self {
            state: QueueState::Closed,
            ..Self::new(1, 0)
        }
    }
}

#[derive(Debug)]
pub struct Host {
    config: HostConfig,
    phase: Phase,
    queues: [Queue; QueueId::ALL.len()],
    extra_queues_granted: usize,
    /// The earliest time for opening an extra queue.
    add_queue_at_ns: u64,
    info: AssociationInfo,
    /// Whether any command resets the controller's keep-alive timer (traffic-based keep-alive).
    traffic_keeps_alive: bool,
    admin_commands: u16,
    started_ns: u64,
    last_alive_ns: u64,
    poll_at_ns: u64,
    armed_ns: u64,
}

impl Host {
    /// Creates a state machine in the `Idle` phase.
    ///
    /// Panics if the queue depth is outside `2..=QUEUE_DEPTH_MAX`.
    pub fn new(config: HostConfig) -> Self {
        assert!((2..=QUEUE_DEPTH_MAX).contains(&config.queue_depth));
        let info = AssociationInfo {
            queue_depth: config.queue_depth,
            transfer_bytes_max: IO_BYTES_MAX,
            write_cache: true,
            ..AssociationInfo::default()
        };
        Self {
            phase: Phase::Idle,
            queues: [
                Queue::new(ADMIN_SLOTS, ADMIN_IN_CAPSULE_BYTES),
                Queue::new(1, 0),
                Queue::closed(),
                Queue::closed(),
                Queue::closed(),
            ],
            extra_queues_granted: 0,
            add_queue_at_ns: 0,
            info,
            traffic_keeps_alive: false,
            admin_commands: 0,
            started_ns: 0,
            last_alive_ns: 0,
            poll_at_ns: u64::MAX,
            armed_ns: u64::MAX,
            config,
        }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Records the result of the shell's TLS handshakes, for [`AssociationInfo`] and the choice of digests.
    pub const fn set_protection(&mut self, protection: Protection) {
        self.info.protection = protection;
    }

    /// Returns the controller's capabilities, or `None` unless the association is ready.
    pub fn info(&self) -> Option<&AssociationInfo> {
        (self.phase == Phase::Ready).then_some(&self.info)
    }

    /// Returns the framing of outgoing PDUs on this queue.
    pub fn framing(&self, queue: QueueId) -> Framing {
        self.queues[queue.index()].transmit
    }

    /// Returns whether [`Host::admit`] would accept a command for this queue.
    pub fn has_capacity(&self, queue: QueueId) -> bool {
        self.free_slots(queue) > 0
    }

    /// Returns how many commands [`Host::admit`] would accept for this queue now.
    pub fn free_slots(&self, queue: QueueId) -> usize {
        let this = &self.queues[queue.index()];
        if self.phase != Phase::Ready || this.state != QueueState::Open {
            0
        } else if queue.is_io() {
            this.slots.free_slots()
        } else {
            usize::from(ADMIN_COMMANDS_MAX - self.admin_commands)
        }
    }

    /// Returns the maximum length of in-capsule data on this queue. The controller requests longer
    /// data by R2T.
    pub fn in_capsule_bytes(&self, queue: QueueId) -> u32 {
        self.queues[queue.index()].in_capsule_bytes
    }

    /// Returns the number of commands in flight on this queue, including the state machine's own.
    pub fn in_flight(&self, queue: QueueId) -> usize {
        self.queues[queue.index()].slots.in_flight()
    }

    /// Checks the common header of the next PDU and returns the PDU's layout. The caller must
    /// report a `FatalError` with [`Event::ProtocolViolation`].
    pub fn check_header(
        &self,
        queue: QueueId,
        common: &CommonHeader,
    ) -> Result<PduLayout, FatalError> {
        self.queues[queue.index()]
            .receive
            .check(common, Role::Controller, IO_BYTES_MAX)
    }

    /// Handles one event and appends its effects to `out`. It is deterministic and handles any
    /// input from the controller.
    pub fn step(&mut self, now_ns: u64, event: Event<'_>, out: &mut Outbox) {
        if self.phase == Phase::Lost {
            return;
        }
        let before = out.len();
        match event {
            Event::Start => self.start(now_ns, out),
            Event::Opened { queue } => self.send_icreq(queue, out),
            Event::Header {
                queue,
                layout,
                bytes,
            } => {
                self.on_header(now_ns, queue, &layout, bytes, out);
            }
            Event::DataReceived {
                queue,
                intact,
                data,
            } => {
                self.on_data(now_ns, queue, intact, data, out);
            }
            Event::ProtocolViolation { queue, fatal } => self.violation(queue, fatal, out),
            Event::Disconnected(reason) => self.on_disconnected(now_ns, reason, out),
            Event::AddQueue => self.add_queue(now_ns, out),
            Event::AcknowledgeStop => self.request_async_event(now_ns, out),
            Event::Timer => self.on_timer(now_ns, out),
        }
        assert!(
            out.len() - before <= EFFECTS_PER_EVENT_MAX,
            "host: unbounded effects"
        );
        assert!(self.admin_commands <= ADMIN_COMMANDS_MAX);
    }

    fn queue(&mut self, queue: QueueId) -> &mut Queue {
        &mut self.queues[queue.index()]
    }

    fn end_association(
        &mut self,
        reason: LostReason,
        terminate: Option<(QueueId, FatalError)>,
        out: &mut Outbox,
    ) {
        assert_ne!(self.phase, Phase::Lost, "host: lost twice");
        self.phase = Phase::Lost;
        out.push(Effect::Lost { reason, terminate });
    }

    fn violation(&mut self, queue: QueueId, fatal: FatalError, out: &mut Outbox) {
        self.end_association(
            LostReason::ProtocolViolation { queue, fatal },
            Some((queue, fatal)),
            out,
        );
    }
}

#[cfg(test)]
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "tests look for single effects among many"
)]
mod test;
