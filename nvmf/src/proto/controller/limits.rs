//! The limits and timeouts of the NVMe/TCP controller.

/// The maximum number of concurrent connections, besides those of [`FURTHER_ASSOCIATIONS`]. Each holds a staging slot
/// and a header slot.
pub const CONNECTIONS_MAX: usize = 512;
/// The connections that standard hosts must leave to the cluster's own programs, which need two per association.
pub const OWN_CONNECTIONS_RESERVED: usize = 128;
/// The maximum number of concurrent associations with the IO subsystem. A clientd has one per reactor, and a standard
/// host has one per subsystem.
pub const ASSOCIATIONS_MAX: usize = 256;
/// The associations of the cluster's own programs by which storaged raises the three limits above. Hosts rely on them
/// from level 15.
pub const FURTHER_ASSOCIATIONS: usize = 1024;
/// The maximum number of concurrent associations with the discovery subsystem, which any peer may create.
pub const DISCOVERY_ASSOCIATIONS_MAX: usize = 32;
/// The highest valid controller ID. Higher values have special meanings.
pub const CNTLID_MAX: u16 = 0xffef;
/// The maximum number of IO queues per association. Hosts want one per CPU core, up to this cap.
pub const IO_QUEUES_MAX: u16 = 16;
/// The IO queues that the cluster's own programs are granted when they ask for one. Those after the first are *extra*.
pub const OWN_IO_QUEUES: u16 = 4;
/// The maximum number of extra queues of all hosts. Their commands count against the limit of each store, and can
/// hold three eighths of the default number of 4 KiB buffers.
pub const EXTRA_QUEUES_MAX: usize = 12;
/// An extra queue is refused while the associations have this many connections.
pub const EXTRA_REFUSAL_CONNECTIONS: usize = CONNECTIONS_MAX / 2;
/// While they have this many, each new queue evicts an extra one.
pub const EXTRA_EVICTION_CONNECTIONS: usize = CONNECTIONS_MAX / 4 * 3;
/// The maximum number of entries in a queue (MQES is one less).
pub const QUEUE_DEPTH_MAX: u16 = 128;
/// Command slots per queue entry. A host may reuse a cid before the send of its completion has
/// finished.
pub const SLOTS_PER_ENTRY: u16 = 2;
/// Command slots of a connection before it is admitted: one for Connect and one for a premature command.
pub const SLOTS_BEFORE_CONNECT: u16 = 2;
/// Largest transfer, log2 of 4 KiB pages (MDTS).
pub const MDTS: u8 = 5;
/// Largest transfer, in bytes; also MAXH2CDATA, so that one R2T can be answered by one PDU.
pub const TRANSFER_BYTES_MAX: u32 = 4096 << MDTS;
/// Longest range of a deallocation, in blocks (DMRSL).
pub const DEALLOCATE_BLOCKS_MAX: u32 = 1 << 18;
/// In-capsule data of IO commands from standard hosts, in bytes.
pub const IN_CAPSULE_BYTES_MAX: u32 = 16 * 1024;
/// In-capsule data of IO commands from the cluster's own programs, in bytes. None of their writes
/// needs an R2T.
pub const OWN_IN_CAPSULE_BYTES_MAX: u32 = TRANSFER_BYTES_MAX;
/// In-capsule data of admin and fabrics commands, in bytes (fixed by NVMe-oF).
pub const ADMIN_IN_CAPSULE_BYTES_MAX: u32 = 8 * 1024;
/// The data of an Authentication Send or Receive, in bytes. Linux receives into a buffer of this size.
pub const AUTH_BYTES_MAX: u32 = 4096;
/// How long a target that has announced its stop waits for its hosts. They need one commit in metad per volume.
pub const STOP_NOTICE_NS_MAX: u64 = 2_000_000_000;
/// The maximum number of outstanding asynchronous event requests per association (AERL is one
/// less).
pub const EVENT_REQUESTS_MAX: usize = 4;
/// The maximum number of namespaces that a controller advertises (MNAN).
pub const NAMESPACES_MAX: u32 = 65_536;
/// How long a new connection may take for the TLS handshake, Connect and authentication. It equals the time that
/// hosts wait for ICResp.
pub const SETUP_NS_MAX: u64 = 10_000_000_000;
/// How long a peer may take to close after our terminate request.
pub const TERMINATE_NS_MAX: u64 = 5_000_000_000;
/// The grace period added to KATO before a silent association is closed. Hosts send a Keep Alive
/// every KATO/2, but are sometimes late.
pub const KEEP_ALIVE_GRACE_MS: u64 = 2_000;
/// The longest KATO allowed. Set Features caps a larger value, and Connect rejects it.
pub const KATO_MS_MAX: u32 = 600_000;

const _: () = assert!(IN_CAPSULE_BYTES_MAX >= ADMIN_IN_CAPSULE_BYTES_MAX);
const _: () = assert!(IN_CAPSULE_BYTES_MAX <= TRANSFER_BYTES_MAX);
const _: () = assert!(IN_CAPSULE_BYTES_MAX.is_multiple_of(16));
const _: () = assert!(ASSOCIATIONS_MAX <= CONNECTIONS_MAX);
const _: () = assert!(QUEUE_DEPTH_MAX as u32 * SLOTS_PER_ENTRY as u32 <= u16::MAX as u32);
