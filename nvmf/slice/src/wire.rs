//! Encodes the commands that clients send to a slice (a store's part of a volume) as NVMe vendor commands, and decodes
//! them.
//!
//! The table below is the only list of opcodes, and both the encoder and the decoder are generated from it.
//! `docs/internals/protocol.md` describes the same bytes.

mod field;
mod history;
mod recovery;
mod responses;
#[cfg(test)]
mod test;

use crate::Command;
use crate::recovery::{BLOCK_REPORT_BYTES, UNFLUSHED_RUNS_MAX};
pub(crate) use field::{Field, Reader, Writer, header, take_header};
use shardmap::units::{BLOCK_BYTES, BlockRange, EXTENT_BLOCKS, OpenId, VolumeId};

/// The protocol version of this release.
pub const PROTOCOL_VERSION: u16 = 2;

/// The NQN prefix of the cluster's own programs. Any other host is a standard host.
pub const OWN_NQN_PREFIX: &str = "nqn.2026-01.io.ublkstor:";

/// The maximum data transfer of a vendor command, in bytes.
pub const DATA_BYTES_MAX: u32 = 64 * 1024;

/// The maximum number of generations that a store holds for one slice: the snapshots and the head.
const GENERATIONS_MAX: u32 = 1025;

/// A vendor command, as NVMe carries it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The opcode. Bits 1:0 give the direction of the data transfer.
    pub opcode: u8,
    /// Command dwords 10 to 15; the first begins with [`PROTOCOL_VERSION`].
    pub cdw10_15: [u32; 6],
    /// The data that is sent to the store.
    pub data: Option<Vec<u8>>,
    /// The maximum length of the store's response. A shorter response is padded with zeroes.
    pub reply_len_bytes: u32,
}

/// The reason why a received message cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("protocol version is not {PROTOCOL_VERSION}")]
    Version,
    #[error("unknown opcode")]
    Opcode,
    #[error("a field has an invalid value")]
    Field,
    #[error("the data is too short")]
    Length,
}

/// Generates the opcodes and the codec from a table. Each row has the opcode, its name, the location of the fields, the
/// command with its fields in wire order and, after an arrow, the maximum response length in bytes. The location is
/// `words` (CDW11 onwards), `record` (data after a header with the version) or `bytes` (plain data).
macro_rules! commands {
    (
        $($(#[$doc:meta])* $opcode:literal $name:ident $place:ident
            $command:ident $(($($item:ident),+))? $({$($field:ident),+})? $(-> $answer:expr)?;)+
        others: $($(#[$other_doc:meta])* $other_opcode:literal $other:ident;)+
    ) => {
        pub mod opcode {
            $($(#[$doc])* pub const $name: u8 = $opcode;)+
            $($(#[$other_doc])* pub const $other: u8 = $other_opcode;)+
            pub const ALL: &[(u8, &str)] = &[
                $(($opcode, stringify!($name)),)+ $(($other_opcode, stringify!($other)),)+
            ];
        }

        impl<R, W, L> Command<R, W, L> {
            /// Encodes the command as a vendor command. Returns `None` for standard NVMe commands and local commands.
            /// An OpenSlice must be completed with [`Opener::add_to`].
            pub fn frame(&self) -> Option<Frame> {
                let mut out = Writer::default();
                let (opcode, answer_bytes) = match self {
                    $(Self::$command $(($($item),+))? $({$($field),+})? => {
                        let _to = out.$place();
                        $($($item.put(_to);)+)?
                        $($($field.put(_to);)+)?
                        (opcode::$name, 0 $(+ $answer)?)
                    })+
                    Self::Read { .. } | Self::Write { .. } | Self::Zero { .. } | Self::Flush | Self::Local(_) => {
                        return None;
                    }
                };
                Some(out.finish(opcode, answer_bytes))
            }

            /// Converts the buffers and the local command to other types.
            pub fn map<S, X, M>(
                self,
                read: impl FnOnce(R) -> S,
                write: impl FnOnce(W) -> X,
                local: impl FnOnce(L) -> M,
            ) -> Command<S, X, M> {
                match self {
                    Self::Read { range, into, generation } => {
                        Command::Read { range, into: read(into), generation }
                    }
                    Self::Write { range, from, fua, generation } => {
                        Command::Write { range, from: write(from), fua, generation }
                    }
                    Self::Zero { range, deallocate, fua, generation } => {
                        Command::Zero { range, deallocate, fua, generation }
                    }
                    Self::Flush => Command::Flush,
                    Self::Local(own) => Command::Local(local(own)),
                    $(Self::$command $(($($item),+))? $({$($field),+})? => {
                        Command::$command $(($($item),+))? $({$($field),+})?
                    })+
                }
            }

            /// Decodes the output of [`Self::frame`].
            pub fn read(opcode: u8, cdw10_15: [u32; 6], data: &[u8]) -> Result<Self, Malformed> {
                let from = Reader::new(opcode, cdw10_15, data)?;
                match from.opcode {
                    $(opcode::$name => {
                        let mut _from = from.$place()?;
                        $($(let $item = Field::take(&mut _from)?;)+)?
                        $($(let $field = Field::take(&mut _from)?;)+)?
                        Ok(Self::$command $(($($item),+))? $({$($field),+})?)
                    })+
                    _ => Err(Malformed::Opcode),
                }
            }
        }
    };
}

commands! {
    /// Begins a session. Result: the store's incarnation.
    0xc1 OPEN_SLICE record OpenSlice { epoch };
    /// Reads the status of the slice. Result: the proof of the open ID.
    0xc2 SLICE_STATE words SliceState -> 128;
    /// Ends this association's session.
    0xc4 CLOSE_SLICE words CloseSlice;
    /// Persists a membership before it responds.
    0xc5 STAMP_SLICE record Stamp(stamp);
    /// Reads the write-intent bits, starting at a region.
    0xc6 READ_MARKS words ReadMarks { from } -> DATA_BYTES_MAX;
    /// Advances the logical clock. Result: the tick.
    0xc8 TICK words Tick;
    /// Sets write-intent bits, durably before it responds.
    0xc9 ADD_MARKS bytes AddMarks(regions);
    /// Reads which blocks have been written or zeroed.
    0xca READ_PRESENCE words ReadPresence { from, regions, after, upto, with_parents } -> DATA_BYTES_MAX;
    /// Clears the write-intent bits of idle regions. Result: the number of bits that remain.
    0xcc STABLE words ClearMarks { tick, idle_ticks, keep_max };
    /// Persists a membership and clears the `incomplete` flag before it responds.
    0xcd COMPLETE_SLICE record CompleteSlice(stamp);
    /// Computes one digest per 64 KiB.
    0xce HASH_RANGE words Hash(range, generation) -> chunks(*range) * 8;
    /// Records that the slice must be resilvered, durably before it responds.
    0xd0 SET_INCOMPLETE words SetIncomplete;
    /// Reads the snapshots and the head.
    0xd2 READ_GENERATIONS words ReadGenerations -> GENERATIONS_MAX * 8;
    /// Begins a new head generation, durably before it responds.
    0xd4 BEGIN_GENERATION words BeginGeneration(head);
    /// Stops a snapshot from accepting writes, durably before it responds.
    0xd8 COMPLETE_GENERATION words CompleteGeneration(snapshot);
    /// Reads one block, for another server that is healing its replica.
    0xda READ_REPLICA words ReadReplica(lba, generation) -> BLOCK_BYTES;
    /// Records one block as lost, like NVMe's Write Uncorrectable.
    0xdc LOSE_BLOCK words MarkLost(lba, generation);
    /// Reads the space usage. Result: the extent at which to continue.
    0xde READ_SPACE words ReadSpace { from } -> DATA_BYTES_MAX;
    /// Reads the space that a rollback needs. Result: the extent at which to continue.
    0xe6 READ_COST words ReadCost { from, to } -> 40;
    /// Settles the writes before the previous Settle.
    0xe8 SETTLE words Settle { all_in_sync };
    /// Sets the checksums of doubtful blocks, durably before it responds.
    0xe9 CONFIRM record Confirm(generation, blocks);
    /// Reports the state and the digest of each block.
    0xea INSPECT words Inspect(range, generation) -> range.blocks().0.saturating_mul(BLOCK_REPORT_BYTES);
    /// Reads the recent or the changed blocks, starting at a region.
    0xee READ_WRITTEN words ReadWritten { from, set } -> DATA_BYTES_MAX;
    /// Sets the blocks that the crash peers may have lost.
    0xf5 SET_UNFLUSHED record SetUnflushed(blocks);
    /// Reads the blocks that the crash peers may have lost.
    0xf6 READ_UNFLUSHED words ReadUnflushed -> 4 + UNFLUSHED_RUNS_MAX * 16;
    /// Leaves the open IDs of the volume's other stores on the slice.
    0xf9 SET_PEER_OPEN_IDS record SetPeerOpenIds(peers);
    /// Reads the newest open ID and the slice's count of writes.
    0xfa READ_HISTORY words ReadHistory { with_lists, is_urgent } -> history::history_bytes(*with_lists);
    others:
    /// Like [`READ_PRESENCE`], but includes the blocks that a clone inherits from its parents.
    0xd6 READ_SHOWN;
    /// Presents a ticket for a slice: see [`show_ticket`](crate::show_ticket).
    0xd1 SHOW_TICKET;
    /// Grows a store, and addresses no slice: see [`growth`](crate::growth).
    0xe2 GROW_STORE;
    /// Describes blocks to another server that is healing its replica: see [`inspect_replica`](crate::inspect_replica).
    0xf2 INSPECT_REPLICA;
}

fn chunks(range: BlockRange) -> u32 {
    let chunks = range.split_at_multiples(EXTENT_BLOCKS).count();
    u32::try_from(chunks).expect("fewer than blocks")
}

/// Information about the client that opens a slice. It follows the epoch in the data of an OpenSlice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opener {
    /// The volume to which the slice must belong.
    pub volume: VolumeId,
    /// Reserved, and ignored by storaged. A client presents its ticket with [`show_ticket`](crate::show_ticket).
    pub ticket: [u8; 32],
    /// The store's known open IDs. Older clients do not send them.
    pub known: Option<KnownOpenIds>,
}

/// Open IDs that the store must have in its history. If it lacks one, it was reverted to an older image. Zero means
/// that none is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownOpenIds {
    /// The last open ID that the store reported to the client while the client had the slice open.
    pub from_store: OpenId,
    /// The last open ID that was reported to metad.
    pub from_metad: OpenId,
    /// The proof that came with `from_store`. Release 0.3 and earlier neither send nor read it.
    pub proof: u64,
}

impl Opener {
    /// Appends these fields to an OpenSlice frame.
    pub fn add_to(&self, open: &mut Frame) {
        let data = open.data.get_or_insert_default();
        self.volume.put(data);
        self.ticket.put(data);
        if let Some(known) = self.known {
            known.from_store.put(data);
            known.from_metad.put(data);
            known.proof.put(data);
        }
    }

    /// Decodes these fields from the data of an OpenSlice.
    pub fn read(open: &[u8]) -> Result<Self, Malformed> {
        let from = &mut open.get(16..).ok_or(Malformed::Length)?;
        let (volume, ticket) = (Field::take(from)?, Field::take(from)?);
        let known = Field::take(from).and_then(|from_store| {
            let from_metad = Field::take(from)?;
            Ok(KnownOpenIds {
                from_store,
                from_metad,
                proof: Field::take(from).unwrap_or(0),
            })
        });
        Ok(Self {
            volume,
            ticket,
            known: known.ok(),
        })
    }
}
