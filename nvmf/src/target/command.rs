//! The interface between the target and its storage backend: the `Namespaces` trait, commands and
//! replies.

use crate::proto::controller::{Admission, AssociationId, BackendOp, HostProof};
use crate::proto::identify::NamespaceInfo;
use crate::proto::sqe::{CDW12_DEALLOCATE, CDW12_FUA, Direction, DsmRange, Sqe};
use crate::proto::status::Status;
use reactor::{Buf, BufMut, Driver, PeerIdentity};
use zerocopy::FromBytes;

pub trait Namespaces {
    /// Decides whether a host may connect a queue. `peer` is the identity that it proved in the TLS handshake, if any.
    /// The target asks again for each message of DH-HMAC-CHAP. Discovery is open whatever the answer.
    /// By default, any host may connect.
    fn admission(&self, host_nqn: &str, peer: Option<PeerIdentity>) -> Admission {
        let _ = (host_nqn, peer);
        Admission::Admit
    }

    /// Returns unpredictable bytes for a DH-HMAC-CHAP challenge. A simulated backend overrides this to stay
    /// deterministic.
    fn chap_challenge(&mut self) -> [u8; 32] {
        let random = ring::rand::generate(&ring::rand::SystemRandom::new());
        random.expect("the kernel provides random numbers").expose()
    }

    /// Returns the active NSIDs for this host, in ascending order.
    fn list(&self, host_nqn: &str) -> Vec<u32>;

    /// Returns a namespace's properties, or `None` if it does not exist.
    fn identify(&self, nsid: u32) -> Option<NamespaceInfo>;

    /// Starts a command, which the backend must answer exactly once with `Target::reply`. The
    /// target has checked that the block range does not overflow and matches the data's length. The
    /// backend must check that the range lies within an existing namespace.
    fn admit(&mut self, io: &mut dyn Driver, command: Command);

    /// Reports a new association with the IO subsystem, once its host is admitted. The default does nothing.
    fn on_association(&mut self, association: AssociationId, host_nqn: &str, proof: HostProof) {
        let _ = (association, host_nqn, proof);
    }

    /// Reports that an association has ended, which closes its sessions. The backend must still
    /// answer its outstanding commands, and the target drops those replies.
    fn on_association_ended(&mut self, io: &mut dyn Driver, association: AssociationId);
}

/// Identifies a command from [`Namespaces::admit`] until its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId {
    pub(super) connection: u32,
    pub(super) generation: u32,
    pub(super) slot: u16,
}

/// A command for the backend.
#[derive(Debug)]
pub struct Command {
    /// The reply must carry this ID.
    pub id: CommandId,
    pub association: AssociationId,
    /// The namespace. It is never 0 or FFFFFFFFh (all) in an IO command; in a vendor command it is
    /// not checked.
    pub nsid: u32,
    pub kind: CommandKind,
}

/// The operation of a command. Ranges are in blocks of 4 KiB.
#[derive(Debug)]
pub enum CommandKind {
    /// Read into the buffer, and reply with it.
    Read {
        slba: u64,
        blocks: u32,
        /// Exactly as long as the range.
        into: BufMut,
        /// CDW14: generation, 0 for the head (what standard hosts send).
        tag: u32,
    },
    Write {
        slba: u64,
        blocks: u32,
        fua: bool,
        /// Exactly as long as the range.
        data: Buf,
        /// CDW13: generation, 0 for the head (what standard hosts send).
        tag: u32,
    },
    Flush,
    WriteZeroes {
        slba: u64,
        blocks: u32,
        deallocate: bool,
        fua: bool,
        /// CDW13: as for a write.
        tag: u32,
    },
    Deallocate {
        /// The first block and block count of each range. Ranges are not validated: they may be
        /// empty or overflow.
        ranges: Vec<(u64, u32)>,
    },
    /// A vendor admin command, see `proto::vendor`.
    Vendor {
        opcode: u8,
        cdw10_15: [u32; 6],
        data: Option<Vec<u8>>,
        /// The maximum length of the reply's data. A shorter reply is padded with zeroes.
        reply_len_bytes: u32,
    },
}

#[derive(Debug)]
pub struct Reply {
    pub id: CommandId,
    pub status: Status,
    /// Completion dwords 0 and 1; zero for reads and writes.
    pub result: u64,
    /// Data for the host, if the status is success.
    pub data: ReplyData,
}

#[derive(Debug)]
pub enum ReplyData {
    None,
    Buf(Buf),
    Bytes(Vec<u8>),
}

/// Converts an admitted NVMe command and its buffer into a command for the backend.
pub(super) fn kind_of(
    work: BackendOp,
    sqe: &Sqe,
    buffer: Option<BufMut>,
    len_bytes: u32,
) -> CommandKind {
    let (slba, blocks) = (sqe.slba(), sqe.blocks());
    let fua = sqe.cdw(12) & CDW12_FUA != 0;
    let has_buffer = "the protocol took a buffer for it";
    match work {
        BackendOp::Read => CommandKind::Read {
            slba,
            blocks,
            into: buffer.expect(has_buffer),
            tag: sqe.cdw(14),
        },
        BackendOp::Write => {
            let data = buffer.expect(has_buffer).freeze();
            CommandKind::Write {
                slba,
                blocks,
                fua,
                data,
                tag: sqe.cdw(13),
            }
        }
        BackendOp::Flush => CommandKind::Flush,
        BackendOp::WriteZeroes => {
            let deallocate = sqe.cdw(12) & CDW12_DEALLOCATE != 0;
            CommandKind::WriteZeroes {
                slba,
                blocks,
                deallocate,
                fua,
                tag: sqe.cdw(13),
            }
        }
        BackendOp::Deallocate => {
            let count = usize::try_from(sqe.cdw(10) & 0xff).expect("eight bits") + 1;
            let data = buffer.expect(has_buffer);
            let ranges = data
                .bytes()
                .as_chunks::<{ size_of::<DsmRange>() }>()
                .0
                .iter()
                .take(count)
                .map(|raw| {
                    let range = DsmRange::read_from_bytes(raw).expect("sixteen bytes");
                    (range.slba.get(), range.blocks.get())
                });
            CommandKind::Deallocate {
                ranges: ranges.collect(),
            }
        }
        BackendOp::Vendor => {
            let to_host = Direction::of_opcode(sqe.opcode) == Direction::ToHost;
            CommandKind::Vendor {
                opcode: sqe.opcode,
                cdw10_15: sqe.cdws(),
                data: buffer.map(|data| data.bytes().to_vec()),
                reply_len_bytes: if to_host { len_bytes } else { 0 },
            }
        }
    }
}
