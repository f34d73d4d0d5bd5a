//! Compacts an incremental backup: merges its *layers* (the block maps of a full backup and of each later increment)
//! into one. Blocks whose data objects (*packs*) are lost or mostly obsolete are read from the snapshot and uploaded
//! again, so that the backup no longer needs those packs.
//!
//! It makes two passes over the maps. The first measures how much of each pack is live, and the second writes the
//! layer.

use super::inventory::{Inventory, LostObject};
use super::map::{Entry, Piece};
use super::read::BackupReader;
use super::record::Usage;
use super::source::{BackupSource, read_blocks};
use super::unreadable::UnreadablePolicy;
use super::{BackupError, BackupWriter, Job, Object};
use crate::snapshot_reader::READS_MAX;
use bucket::Bucket;
use bucket::frame::{HEADER_BYTES, TRAILER_BYTES};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use shardmap::units::EXTENT_BLOCKS;
use std::collections::BTreeMap;
use std::pin::pin;

/// The resolution with which packs are ranked by their live fraction.
const RANKS: u64 = 1000;

/// How a backup trades uploads against space in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionPolicy {
    /// A backup is compacted when its garbage may exceed this percentage of its live data.
    garbage_percent_max: u64,
    /// Compaction reduces the garbage to this percentage.
    garbage_percent_target: u64,
    /// An extent that is spread over more frames is sent again as one.
    pieces_max: usize,
}

impl CompactionPolicy {
    pub const ORDINARY: Self = Self {
        garbage_percent_max: 40,
        garbage_percent_target: 20,
        pieces_max: 4,
    };
    /// Backups that are minutes apart send each small write on its own. The ordinary policy would send the data
    /// around those writes again several times.
    pub const S3_REPLICA: Self = Self {
        garbage_percent_max: 75,
        garbage_percent_target: 60,
        pieces_max: EXTENT_BLOCKS as usize,
    };
}

impl Usage {
    pub(super) fn needs_compaction(self, policy: CompactionPolicy) -> bool {
        let live_bytes_min = self.pack_bytes.saturating_sub(self.garbage_bytes_max);
        self.garbage_bytes_max.saturating_mul(100) > live_bytes_min * policy.garbage_percent_max
    }
}

/// A pack that has live data.
#[derive(Clone, Copy, Debug)]
struct PackUsage {
    bytes: u64,
    live_bytes: u64,
}

impl PackUsage {
    fn garbage_bytes(self) -> u64 {
        let used = self.live_bytes + (HEADER_BYTES + TRAILER_BYTES) as u64;
        self.bytes.saturating_sub(used)
    }

    /// Ranks the pack by its live fraction, from 0 for a pack without live data to `RANKS` for one without garbage.
    fn rank(self) -> u64 {
        (self.bytes - self.garbage_bytes()) * RANKS / self.bytes.max(1)
    }
}

/// Returns the lowest rank of the packs to keep. The sparsest packs are dropped until the garbage is within the target.
fn lowest_rank(
    packs: impl Iterator<Item = PackUsage>,
    resent_bytes: u64,
    policy: CompactionPolicy,
) -> u64 {
    let mut garbage_by_rank: BTreeMap<u64, u64> = BTreeMap::new();
    let mut live_bytes = resent_bytes;
    for pack in packs {
        *garbage_by_rank.entry(pack.rank()).or_default() += pack.garbage_bytes();
        live_bytes += pack.live_bytes;
    }
    let mut garbage_bytes = 0;
    for (rank, bytes) in garbage_by_rank.into_iter().rev() {
        garbage_bytes += bytes;
        if garbage_bytes * 100 > live_bytes * policy.garbage_percent_target {
            return rank + 1;
        }
    }
    0
}

/// The result of the first pass.
pub(super) struct CompactionPlan {
    policy: CompactionPolicy,
    inventory: Inventory,
    /// The live bytes of each object, in the order of the inventory.
    live_bytes: BTreeMap<Job, Vec<u32>>,
    /// The live bytes that are sent again regardless of the rank of their packs.
    resent_bytes: u64,
    lowest_rank: u64,
    /// The first lost pack that had live data.
    pub(super) loss: Option<LostObject>,
}

impl CompactionPlan {
    /// Runs the first pass, which reads all maps of a backup.
    pub(super) async fn scan<B: Bucket>(
        reader: &BackupReader<'_, B>,
        inventory: Inventory,
        policy: CompactionPolicy,
    ) -> Result<Self, BackupError> {
        let jobs = inventory.objects.iter();
        let mut plan = Self {
            live_bytes: jobs.map(|(job, all)| (*job, vec![0; all.len()])).collect(),
            inventory,
            policy,
            resent_bytes: 0,
            lowest_rank: 0,
            loss: None,
        };
        let mut groups = pin!(reader.live_pieces());
        while let Some(group) = groups.try_next().await? {
            for pieces in extents(&group) {
                let is_scattered = pieces.len() > policy.pieces_max;
                for piece in pieces {
                    plan.count(piece, is_scattered);
                }
            }
        }
        plan.lowest_rank = lowest_rank(plan.packs(), plan.resent_bytes, policy);
        Ok(plan)
    }

    /// Returns the index of a piece's pack in the inventory and the pack's size, or why the piece cannot be read.
    fn locate(&self, piece: &Piece) -> Result<(usize, u32), super::LossKind> {
        let end = u64::from(piece.frame.offset + piece.frame.length) + TRAILER_BYTES as u64;
        self.inventory
            .find(piece.job, Object::Pack(piece.pack), end)
    }

    fn count(&mut self, piece: &Piece, is_scattered: bool) {
        let share = u64::from(piece.frame.length) * u64::from(piece.blocks.count_ones())
            / u64::from(piece.frame.blocks.count_ones());
        match self.locate(piece) {
            Ok(_) if is_scattered => self.resent_bytes += share,
            Ok((index, _)) => {
                let all = self
                    .live_bytes
                    .get_mut(&piece.job)
                    .expect("the job is in the inventory");
                all[index] = all[index].saturating_add(u32::try_from(share).unwrap_or(u32::MAX));
            }
            Err(kind) => {
                self.resent_bytes += share;
                let loss = || {
                    self.inventory
                        .loss(piece.job, Object::Pack(piece.pack), kind)
                };
                self.loss.get_or_insert_with(loss);
            }
        }
    }

    fn packs(&self) -> impl Iterator<Item = PackUsage> {
        let listed = self.inventory.objects.values().flatten();
        let all = listed.zip(self.live_bytes.values().flatten());
        let used = all.filter(|(_, live_bytes)| **live_bytes > 0);
        used.map(|(listed, live_bytes)| PackUsage {
            bytes: listed.bytes.into(),
            live_bytes: (*live_bytes).into(),
        })
    }

    /// Returns whether the new layer refers to this piece instead of sending its blocks again.
    fn keeps(&self, piece: &Piece) -> bool {
        self.locate(piece).is_ok_and(|(index, bytes)| {
            let pack = PackUsage {
                bytes: bytes.into(),
                live_bytes: self.live_bytes[&piece.job][index].into(),
            };
            pack.rank() >= self.lowest_rank
        })
    }

    /// Returns the usage of the packs that are kept.
    fn usage(&self) -> Usage {
        let kept = self.packs().filter(|pack| pack.rank() >= self.lowest_rank);
        kept.fold(Usage::default(), |sum, pack| Usage {
            pack_bytes: sum.pack_bytes + pack.bytes,
            garbage_bytes_max: sum.garbage_bytes_max + pack.garbage_bytes(),
        })
    }

    /// Runs the second pass, which writes the merged layer. If it fails on a corrupt map, the writer is left with an
    /// incomplete layer and no others.
    pub(super) async fn rewrite<B: Bucket, S: BackupSource>(
        &self,
        reader: &BackupReader<'_, impl Bucket>,
        writer: &mut BackupWriter<'_, B>,
        source: &S,
        unreadable: &UnreadablePolicy,
        progress: &dyn Fn(u64, u64),
    ) -> Result<Result<(), BackupError>, S::Error> {
        writer.replace_layers(self.usage());
        let mut groups = pin!(reader.live_pieces());
        while let Some(group) = writer.uploads.during(groups.next()).await? {
            let pieces = match group {
                Ok(pieces) => pieces,
                Err(unreadable) => return Ok(Err(unreadable)),
            };
            let steps = stream::iter(extents(&pieces)).map(|pieces| async move {
                let extent = pieces[0].frame.extent;
                let is_kept =
                    |piece: &&Piece| pieces.len() <= self.policy.pieces_max && self.keeps(piece);
                let (kept, resent): (Vec<&Piece>, Vec<&Piece>) = pieces.iter().partition(is_kept);
                let blocks = resent.iter().fold(0, |all, piece| all | piece.blocks);
                let data = read_blocks(source, unreadable, extent, blocks).await?;
                Ok::<_, S::Error>((extent, kept, blocks, data))
            });
            let mut steps = pin!(steps.buffered(READS_MAX));
            while let Some((extent, kept, blocks, data)) =
                writer.uploads.during(steps.try_next()).await??
            {
                for piece in kept {
                    let (zero, piece) = (0, Some(*piece));
                    writer
                        .push(&Entry {
                            extent,
                            zero,
                            piece,
                        })
                        .await?;
                }
                writer.add(extent, blocks, &data).await?;
                progress(extent * u64::from(EXTENT_BLOCKS), writer.sent_bytes());
            }
        }
        Ok(Ok(()))
    }
}

fn extents(pieces: &[Piece]) -> impl Iterator<Item = &[Piece]> {
    pieces.chunk_by(|a, b| a.frame.extent == b.frame.extent)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_the_sparsest_packs_are_dropped() {
        let pack = |percent: u64| PackUsage {
            bytes: 1_000_000,
            live_bytes: percent * 10_000,
        };
        let kept = |percents: &[u64]| {
            let lowest = lowest_rank(
                percents.iter().copied().map(pack),
                0,
                CompactionPolicy::ORDINARY,
            );
            let kept = percents.iter().copied();
            Vec::from_iter(kept.filter(|percent| pack(*percent).rank() >= lowest))
        };
        assert_eq!(kept(&[99, 99, 99, 60]), [99, 99, 99, 60]);
        assert_eq!(kept(&[99, 10, 70, 40]), [99, 70]);
        assert_eq!(kept(&[50, 50, 50]), [0_u64; 0]);
    }
}
