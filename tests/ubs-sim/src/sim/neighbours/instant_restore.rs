//! Simulates instant restores: hosts use additional volumes (*neighbours*) while these are being restored from a
//! backup.
//!
//! The oracle treats the backup's contents as earlier flushed writes. Each server periodically receives parts of the
//! backup in random order, including parts that it already has, and starts over after a crash.

use crate::plan::index;
use crate::sim::Sim;
use crate::sim::task::{Party, Task};
use crate::sim::workload::runs_of;
use crate::stamp;
use bytes::Bytes;
use control_state::{Command, NewVolume};
use reactor::sim::Prng;
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba, VolumeId};
use std::collections::BTreeMap;
use storaged_core::SliceRestore;
use storaged_shell::{ReactorRequest, RestoreCallback, RestoreRequest, RestoreStep};
use ubs_verify::Oracle;

/// A salt that gives instant restores a random stream of their own.
const RESTORE_SALT: u64 = 0x7265_7374_6f72_0000;
/// The pause between two deliveries to a server.
const PAUSE_NS: (u64, u64) = (5_000_000, 2_000_000_000);

/// The contents of the backups: for each block, the ID of the write that is supposed to have produced it.
#[derive(Debug)]
pub(super) struct InstantRestores {
    prng: Prng,
    backups: BTreeMap<VolumeId, BTreeMap<u64, u64>>,
}

impl InstantRestores {
    /// Enables instant restores in half of the clusters whose neighbours get no snapshots.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ RESTORE_SALT);
        let backups = BTreeMap::new();
        prng.chance(1, 2).then_some(Self { prng, backups })
    }
}

impl Sim {
    /// Returns the command that creates a neighbour, and an oracle with its initial contents.
    pub(super) fn create_command(&mut self, new: NewVolume) -> (Command, Oracle) {
        let mut oracle = Oracle::default();
        let Some(restored) = &mut self.neighbours.instant_restores else {
            return (Command::CreateVolume(new), oracle);
        };
        let size = new.size_bytes / u64::from(BLOCK_BYTES);
        let (first, last) = super::state::BLOCKS;
        let mut backup = BTreeMap::new();
        for block in (0..first).chain(size - last..size) {
            if restored.prng.chance(2, 3) {
                let (value, issued) = (self.next_op, oracle.tick());
                self.next_op += 1;
                oracle.write_issued(block, value, issued);
                let now = oracle.tick();
                oracle.write_completed(block, issued, now, true);
                backup.insert(block, value);
            }
        }
        restored.backups.insert(new.id, backup);
        let backup = format!("{}", new.id);
        (Command::RestoreVolume { new, backup }, oracle)
    }

    pub(crate) fn start_instant_restore(&mut self, index: usize, restoring: SliceRestore) {
        let server = &mut self.servers[index];
        let is_first = server.restoring.is_empty();
        server.restoring.insert(restoring.slice.nsid, restoring);
        if is_first {
            self.schedule_restore_data(index);
        }
    }

    fn schedule_restore_data(&mut self, index: usize) {
        let boot_id = self.servers[index].boot_id;
        let restored = self
            .neighbours
            .instant_restores
            .as_mut()
            .expect("this seed has instant restores");
        let pause_ns = restored.prng.within(PAUSE_NS.0, PAUSE_NS.1);
        let pause_ns = if self.faults_ended {
            PAUSE_NS.0
        } else {
            pause_ns
        };
        self.schedule(pause_ns, Task::RestoreData(Party::Server(index), boot_id));
    }

    pub(crate) fn on_restore_data_due(&mut self, index: usize) {
        let slices = &self.metad.state.slices;
        let server = &mut self.servers[index];
        server.restoring.retain(|nsid, _| slices.contains_key(nsid));
        let all: Vec<SliceRestore> = server.restoring.values().cloned().collect();
        for restoring in all {
            self.restore_some(index, &restoring);
        }
        if !self.servers[index].restoring.is_empty() {
            self.schedule_restore_data(index);
        }
    }

    /// Declares the backup's contents, writes one random block, and tries to finish the restore. The store refuses to
    /// finish while blocks are missing.
    fn restore_some(&mut self, index: usize, restoring: &SliceRestore) {
        let restored = self
            .neighbours
            .instant_restores
            .as_mut()
            .expect("this seed has instant restores");
        let backup = &restored.backups[&restoring.slice.volume];
        let (shape, position) = (restoring.slice.shape, restoring.slice.position);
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
        let mut parts = vec![RestoreStep::Declare { range: all, blocks }];
        if !ours.is_empty() {
            let block = ours[index_of(&mut restored.prng, &ours)];
            let mut data = vec![0; BLOCK_BYTES as usize];
            stamp::fill(&mut data, block, backup[&block], Generation(0));
            parts.push(RestoreStep::Write {
                range: range(block, block + 1),
                data: Bytes::from(data),
            });
        }
        parts.push(RestoreStep::Finish);
        for part in parts {
            let request = RestoreRequest {
                store_index: restoring.store_index,
                nsid: restoring.slice.nsid,
                step: part,
                callback: RestoreCallback(Box::new(|_| {})), // repeated until the restore is complete
            };
            self.send_to_reactors(index, ReactorRequest::Restore(request));
        }
    }
}

fn index_of(prng: &mut Prng, of: &[u64]) -> usize {
    index(prng, of.len())
}
