//! Encodes responses as an NVMe result value plus data, and decodes them.

use super::field::{Field, header, take_header};
use super::{Malformed, PROTOCOL_VERSION, chunks};
use crate::{Command, Presence, Response, RollbackCost, SliceSpace, SliceStatus, StoreSpace};
use roaring::RoaringBitmap;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{Generation, Incarnation, RegionIndex, WriteTick};

/// The bit in the result of a write that reports it as durable. Release 0.2 and earlier neither set nor read it.
const WRITE_DURABLE: u64 = 1;

impl<L> Response<Presence, L> {
    pub fn encode(&self) -> (u64, Vec<u8>) {
        match self {
            Self::Done | Self::Copied { .. } | Self::Local(_) => (0, Vec::new()),
            Self::Durable => (WRITE_DURABLE, Vec::new()),
            Self::Opened(Incarnation(result))
            | Self::Tick(WriteTick(result))
            | Self::MarksLeft(result) => (*result, Vec::new()),
            Self::Status(status) => (status.open_id_proof, bytes(status)),
            Self::History(history) => (0, bytes(&**history)),
            Self::Marks(regions, next) => (encode_next(*next), bytes(regions)),
            Self::Presence(found) => {
                let mut data = bytes(&found.blocks);
                if !found.zeroed.is_empty() {
                    found.zeroed.put(&mut data);
                }
                (encode_next(found.next), data)
            }
            Self::Hashes(hashes) => (0, hashes.iter().flat_map(|h| h.to_le_bytes()).collect()),
            Self::Inspected(blocks) => (0, blocks.iter().flat_map(bytes).collect()),
            Self::Unflushed(blocks) => (0, bytes(blocks)),
            Self::Generations(generations) => (0, bytes(generations)),
            Self::Space(space) => (space.next.unwrap_or(0), bytes(space)),
            Self::Cost(cost) => (cost.next.unwrap_or(0), bytes(cost)),
        }
    }
}

impl<R, W, L> Command<R, W, L> {
    /// Decodes the response to this command. The data may be followed by padding.
    #[allow(
        clippy::wildcard_enum_match_arm,
        reason = "the response to most commands is only success"
    )]
    pub fn decode_response<P: From<Presence>, M>(
        &self,
        result: u64,
        mut data: &[u8],
    ) -> Result<Response<P, M>, Malformed> {
        let data = &mut data;
        Ok(match self {
            Self::Write { .. } if result & WRITE_DURABLE != 0 => Response::Durable,
            Self::OpenSlice { .. } => Response::Opened(Incarnation(result)),
            Self::Tick => Response::Tick(WriteTick(result)),
            Self::ClearMarks { .. } => Response::MarksLeft(result),
            Self::SliceState => Response::Status(SliceStatus {
                open_id_proof: result,
                ..Field::take(data)?
            }),
            Self::ReadHistory { .. } => Response::History(Box::new(Field::take(data)?)),
            Self::ReadMarks { .. } => Response::Marks(Field::take(data)?, region(result)?),
            Self::ReadPresence { from, .. } | Self::ReadWritten { from, .. } => {
                Response::Presence(presence(*from, result, data)?.into())
            }
            Self::Hash(range, _) => {
                let hashes = (0..chunks(*range)).map(|_| Field::take(data));
                Response::Hashes(hashes.collect::<Result<_, _>>()?)
            }
            Self::Inspect(range, _) => {
                let blocks = (0..range.blocks().0).map(|_| Field::take(data));
                Response::Inspected(blocks.collect::<Result<_, _>>()?)
            }
            Self::ReadUnflushed => Response::Unflushed(Field::take(data)?),
            Self::ReadGenerations => Response::Generations(Field::take(data)?),
            Self::ReadSpace { .. } => Response::Space(SliceSpace {
                next: (result != 0).then_some(result),
                ..Field::take(data)?
            }),
            Self::ReadCost { .. } => Response::Cost(RollbackCost {
                next: (result != 0).then_some(result),
                ..Field::take(data)?
            }),
            _ => Response::Done,
        })
    }
}

/// Decodes the blocks, and the zeroed blocks unless padding follows. A bitmap never begins with a zero byte.
fn presence(from: RegionIndex, result: u64, data: &mut &[u8]) -> Result<Presence, Malformed> {
    let blocks = RoaringBitmap::take(data)?;
    let zeroed = match data.first() {
        None | Some(0) => RoaringBitmap::new(),
        Some(_) => Field::take(data)?,
    };
    if !zeroed.is_subset(&blocks) {
        return Err(Malformed::Field);
    }
    Ok(Presence {
        from,
        blocks,
        zeroed,
        next: region(result)?,
    })
}

fn bytes(field: &impl Field) -> Vec<u8> {
    let mut data = Vec::new();
    field.put(&mut data);
    data
}

/// Encodes the region at which to continue as its index plus one. Zero means that nothing follows.
fn encode_next(next: Option<RegionIndex>) -> u64 {
    next.map_or(0, |region| u64::from(region.0) + 1)
}

fn region(encoded: u64) -> Result<Option<RegionIndex>, Malformed> {
    let next = encoded.checked_sub(1).map(u32::try_from).transpose();
    Ok(next.map_err(|_| Malformed::Field)?.map(RegionIndex))
}

impl Field for RoaringBitmap {
    fn put(&self, to: &mut Vec<u8>) {
        self.serialize_into(to)
            .expect("writing to a vector cannot fail");
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        Self::deserialize_from(from).map_err(|_| Malformed::Field)
    }
}

impl Field for SliceStatus {
    fn put(&self, to: &mut Vec<u8>) {
        let flags = u16::from(self.clean)
            | u16::from(self.incomplete) << 1
            | u16::from(self.has_parent == Some(true)) << 2
            | u16::from(self.has_parent.is_some()) << 3
            | u16::from(self.tracks_blocks) << 4
            | u16::from(self.reports_history) << 12
            | u16::from(self.durable_checksums) << 13
            | u16::from(self.unchecked) << 5
            | u16::from(self.space >= StoreSpace::Low) << 6
            | u16::from(self.space == StoreSpace::Full) << 7;
        header(flags, 0).put(to);
        self.incarnation.put(to);
        self.lost_at.put(to);
        self.epoch.put(to);
        self.stamp_seq.put(to);
        self.stamp_isr.put(to);
        self.stamp_members.put(to);
        self.head.put(to);
        self.mark_count.put(to);
        self.tick.put(to);
        self.snapshot_count.put(to);
        self.open_id.put(to);
        self.size_blocks.put(to);
        self.offloaded.put(to);
        self.crash_peers.put(to);
        self.unfinished.put(to);
        self.earlier_peers.put(to);
        [0; 4].put(to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        let (_, flags, _) = take_header(from)?;
        let status = Self {
            clean: flags & 1 != 0,
            incomplete: flags & 2 != 0,
            has_parent: (flags & 8 != 0).then_some(flags & 4 != 0),
            incarnation: Field::take(from)?,
            lost_at: Field::take(from)?,
            epoch: Field::take(from)?,
            stamp_seq: Field::take(from)?,
            stamp_isr: Field::take(from)?,
            stamp_members: Field::take(from)?,
            head: Field::take(from)?,
            mark_count: Field::take(from)?,
            tick: Field::take(from)?,
            snapshot_count: Field::take(from)?,
            open_id: Field::take(from)?,
            open_id_proof: 0, // it is in the result, not in the data
            size_blocks: Field::take(from)?,
            offloaded: Field::take(from)?,
            tracks_blocks: flags & 16 != 0,
            reports_history: flags & 1 << 12 != 0,
            durable_checksums: flags & 1 << 13 != 0,
            unchecked: flags & 32 != 0,
            crash_peers: Field::take(from)?,
            unfinished: Field::take(from)?,
            earlier_peers: Field::take(from)?,
            space: match flags >> 6 & 3 {
                0 => StoreSpace::Ample,
                1 => StoreSpace::Low,
                _ => StoreSpace::Full,
            },
        };
        <[u8; 4]>::take(from)?;
        Ok(status)
    }
}

/// Encodes the snapshots in ascending order and then the head, each as a generation number and a pending flag. No
/// generation is zero, so a zero marks the start of the padding.
impl Field for VolumeGenerations {
    fn put(&self, to: &mut Vec<u8>) {
        for (snapshot, state) in &self.snapshots {
            snapshot.put(to);
            (*state == SnapshotState::Pending).put(to);
        }
        self.head.put(to);
        false.put(to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        let mut all = Vec::new();
        while let Ok(generation @ Generation(1..)) = Field::take(from) {
            let state = match u32::take(from)? & 1 {
                0 => SnapshotState::Complete,
                _ => SnapshotState::Pending,
            };
            all.push((generation, state));
        }
        let (head, _) = all.pop().ok_or(Malformed::Length)?;
        let ascending = all
            .iter()
            .chain([&(head, SnapshotState::Complete)])
            .is_sorted_by(|a, b| a.0 < b.0);
        let snapshots = all.into_iter().collect();
        let hold = false;
        ascending
            .then_some(Self {
                head,
                snapshots,
                hold,
            })
            .ok_or(Malformed::Field)
    }
}

/// The encoding omits `next`, which is sent as the NVMe result value.
impl Field for SliceSpace {
    fn put(&self, to: &mut Vec<u8>) {
        let count = u32::try_from(self.exclusive.len()).expect("at most one per snapshot");
        header(self.written_bytes.is_some().into(), count).put(to);
        self.live_bytes.put(to);
        self.snapshots_bytes.put(to);
        self.reclaimable_bytes.put(to);
        for (snapshot, bytes) in &self.exclusive {
            u64::from(snapshot.0).put(to);
            bytes.put(to);
        }
        if let Some(bytes) = self.written_bytes {
            bytes.put(to);
        }
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        let (version, flags, count) = take_header(from)?;
        if version != PROTOCOL_VERSION {
            return Err(Malformed::Version);
        }
        let mut space = Self {
            live_bytes: Field::take(from)?,
            snapshots_bytes: Field::take(from)?,
            reclaimable_bytes: Field::take(from)?,
            ..Self::default()
        };
        for _ in 0..count {
            let (snapshot, _) = (Field::take(from)?, u32::take(from)?);
            space.exclusive.push((snapshot, Field::take(from)?));
        }
        if flags & 1 != 0 {
            space.written_bytes = Some(Field::take(from)?);
        }
        Ok(space)
    }
}

/// The encoding omits `next`, which is sent as the NVMe result value.
impl Field for RollbackCost {
    fn put(&self, to: &mut Vec<u8>) {
        header(0, 0).put(to);
        self.needed_bytes.put(to);
        self.needed_pages.put(to);
        self.free_bytes.put(to);
        self.free_pages.put(to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        let (version, ..) = take_header(from)?;
        if version != PROTOCOL_VERSION {
            return Err(Malformed::Version);
        }
        Ok(Self {
            needed_bytes: Field::take(from)?,
            needed_pages: Field::take(from)?,
            free_bytes: Field::take(from)?,
            free_pages: Field::take(from)?,
            next: None,
        })
    }
}
