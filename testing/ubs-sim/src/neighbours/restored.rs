//! Simulates instant restores: neighbours that are used while they are restored from a backup.
//!
//! The oracle treats the backup's contents as earlier flushed writes. Each server periodically receives parts of the
//! backup in random order, including parts that it already has, and starts over after a crash.

use crate::plan::index;
use crate::run::runs_of;
use crate::sim::{Party, Sim, Task};
use crate::stamp;
use bytes::Bytes;
use control_state::{Command, NewVolume};
use reactor::sim::Prng;
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba, VolumeId};
use std::collections::BTreeMap;
use storaged_core::Bringing;
use storaged_shell::{Brought, Order, Part, Told};
use ubs_verify::Oracle;

/// A salt that gives instant restores a random stream of their own.
const RESTORED_SEED: u64 = 0x7265_7374_6f72_0000;
/// The pause between two deliveries to a server.
const PAUSE_NS: (u64, u64) = (5_000_000, 2_000_000_000);

/// The contents of the backups: for each block, the ID of the write that is supposed to have produced it.
#[derive(Debug)]
pub(super) struct Restored {
    prng: Prng,
    backups: BTreeMap<VolumeId, BTreeMap<u64, u64>>,
}

impl Restored {
    /// Enables instant restores in half of the clusters whose neighbours get no snapshots.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ RESTORED_SEED);
        let backups = BTreeMap::new();
        prng.chance(1, 2).then_some(Self { prng, backups })
    }
}

impl Sim {
    /// Returns the command that creates a neighbour, and an oracle with its initial contents.
    pub(super) fn begin_with(&mut self, new: NewVolume) -> (Command, Oracle) {
        let mut oracle = Oracle::default();
        let Some(restored) = &mut self.neighbours.restored else {
            return (Command::CreateVolume(new), oracle);
        };
        let size = new.size_bytes / u64::from(BLOCK_BYTES);
        let (first, last) = super::BLOCKS;
        let mut backup = BTreeMap::new();
        for block in (0..first).chain(size - last..size) {
            if restored.prng.chance(2, 3) {
                let (value, issued) = (self.next_op, oracle.stamp());
                self.next_op += 1;
                oracle.write_issued(block, value, issued);
                let now = oracle.stamp();
                oracle.write_completed(block, issued, now, true);
                backup.insert(block, value);
            }
        }
        restored.backups.insert(new.id, backup);
        let backup = format!("{}", new.id);
        (Command::RestoreVolume { new, backup }, oracle)
    }

    pub(crate) fn begin_to_bring(&mut self, index: usize, bringing: Bringing) {
        let server = &mut self.servers[index];
        let is_first = server.bringing.is_empty();
        server.bringing.insert(bringing.slice.nsid, bringing);
        if is_first {
            self.bring_later(index);
        }
    }

    fn bring_later(&mut self, index: usize) {
        let life = self.servers[index].life;
        let restored = self
            .neighbours
            .restored
            .as_mut()
            .expect("this seed has instant restores");
        let pause_ns = restored.prng.within(PAUSE_NS.0, PAUSE_NS.1);
        let pause_ns = if self.calm { PAUSE_NS.0 } else { pause_ns };
        self.schedule(pause_ns, Task::Bring(Party::Server(index), life));
    }

    pub(crate) fn on_bring_time(&mut self, index: usize) {
        let slices = &self.metad.state.slices;
        let server = &mut self.servers[index];
        server.bringing.retain(|nsid, _| slices.contains_key(nsid));
        let all: Vec<Bringing> = server.bringing.values().cloned().collect();
        for bringing in all {
            self.bring_some(index, &bringing);
        }
        if !self.servers[index].bringing.is_empty() {
            self.bring_later(index);
        }
    }

    /// Declares the backup's contents, writes one random block, and tries to finish the restore. The store refuses to
    /// finish while blocks are missing.
    fn bring_some(&mut self, index: usize, bringing: &Bringing) {
        let restored = self
            .neighbours
            .restored
            .as_mut()
            .expect("this seed has instant restores");
        let backup = &restored.backups[&bringing.slice.volume];
        let (shape, position) = (bringing.slice.shape, bringing.slice.position);
        let ours = |block: &u64| shape.holds(position, shape.shard_of(Lba(*block)));
        let ours: Vec<u64> = backup.keys().copied().filter(ours).collect();
        let mut blocks = BlockSet::new();
        let range = |start, end: u64| {
            let count = u32::try_from(end - start).expect("few");
            BlockRange::new(Lba(start), Blocks(count)).expect("not empty")
        };
        let runs = runs_of(&ours);
        runs.iter()
            .for_each(|(start, end)| blocks.insert(range(*start, *end)));
        let all = Lba(0)..Lba(u64::MAX);
        let mut parts = vec![Part::Expect { range: all, blocks }];
        if !ours.is_empty() {
            let block = ours[index_of(&mut restored.prng, &ours)];
            let mut data = vec![0; BLOCK_BYTES as usize];
            stamp::fill(&mut data, block, backup[&block], Generation(0));
            parts.push(Part::Blocks {
                range: range(block, block + 1),
                data: Bytes::from(data),
            });
        }
        parts.push(Part::End);
        for part in parts {
            let brought = Brought {
                store_index: bringing.store_index,
                nsid: bringing.slice.nsid,
                part,
                told: Told(Box::new(|_| {})), // repeated until the restore is complete
            };
            self.order(index, Order::Bring(brought));
        }
    }
}

fn index_of(prng: &mut Prng, of: &[u64]) -> usize {
    index(prng, of.len())
}
