//! Scripts in which a rollback and a flatten meet blocks that are corrupt on every replica. The operation must end, and
//! exactly those blocks must fail their reads until they are written.

use super::SETTLED_S;
use super::load::{MS, WRITE};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::corruption::Area;
use crate::sim::in_flight::Kind;
use crate::sim::metad::{VOLUME, replicas_of};
use crate::sim::workload::runs_of;
use crate::stamp::HEAD;
use control_state::{Command, Origin, VolumeChange};
use shardmap::units::{EXTENT_BLOCKS, Generation, VolumeId};

/// The number of extents with data. Each gets one block without a good copy.
const EXTENTS: u64 = 40;
const BLOCKS: u64 = EXTENTS * EXTENT_BLOCKS as u64;
/// The virtual seconds within which the operation must end: six minutes of retries, and one for everything else.
const END_S: u64 = 420;

impl Sim {
    pub(super) fn check_rollback_with_loss(&mut self) -> Option<()> {
        let snapshot = self.fill_snapshot()?;
        self.fill(0..BLOCKS)?;
        self.detach_for(10_000 * MS);
        self.wait_until("the volume is detached", |sim| {
            sim.main_volume().attachment.is_none()
        })?;
        self.roll_back(snapshot);
        let lost = self.corrupt_snapshot(snapshot);
        self.wait_for(END_S, "the rollback ends", |sim| {
            sim.main_volume().rollback.is_none()
        });
        self.require_at_least(
            "events about the loss",
            self.rare.of(Rare::RollbackLostBlocks),
            1,
        )?;
        // Each replica reports the blocks in the snapshot, and also those in the head, which nothing has read yet.
        let replicas = u64::from(self.main_volume().map.replicas());
        let findings = self.count_findings();
        self.require_at_least("known bad blocks", findings, 2 * EXTENTS * replicas)?;
        self.restart_without(snapshot)?;
        self.require_lost(VOLUME, &lost)?;
        let host = self.wait_for_holder()?;
        for block in &lost {
            self.must_start(host, Kind::Read, (*block, block + 1))?;
            self.wait_until("the read ends", |sim| sim.hosts[host].ops.is_empty())?;
        }
        let errors = std::mem::take(&mut self.failed_requests);
        self.require_at_least("failed reads", errors, EXTENTS)?;
        self.change_blocks(WRITE, &lost)?;
        self.read_everything();
        self.require_no_errors()
    }

    pub(super) fn check_flatten_with_loss(&mut self) -> Option<()> {
        let generation = self.fill_snapshot()?;
        self.fill(0..BLOCKS)?;
        self.create_clone(Origin {
            volume: VOLUME,
            generation,
        });
        self.wait_until("the clone is replicated", Self::clones_are_replicated)?;
        let clone = self.metad.state.volumes.keys().find(|id| **id != VOLUME);
        let volume = *clone.expect("the clone was created");
        let lost = self.corrupt_snapshot(generation);
        let change = VolumeChange::Flatten;
        self.execute_or_fail(Command::ChangeVolume { volume, change });
        if self.fault_prng.chance(1, 2) {
            self.require_no_loss_during_outage(volume)?;
        }
        self.wait_for(END_S, "the flatten ends", |sim| {
            sim.metad.state.volumes[&volume].clone_of.is_none()
        })
        .then_some(())?;
        self.restart_without(generation)?;
        self.require_lost(volume, &lost)?;
        // Each read covers at least one whole extent.
        let reads = runs_of(&Vec::from_iter(0..BLOCKS)).len() as u64;
        let errors = self.read_and_write_clone(volume, &[])?;
        self.require_at_least("failed reads", errors, reads)?;
        self.read_and_write_clone(volume, &lost)?;
        let errors = self.read_and_write_clone(volume, &[])?;
        self.require_at_most("failed reads after the writes", errors, 0)
    }

    fn count_findings(&self) -> u64 {
        let apps = self.servers.iter().flat_map(|server| server.apps());
        apps.filter_map(|app| Some(app.borrow().healing()?.counters().found))
            .sum()
    }

    fn fill_snapshot(&mut self) -> Option<Generation> {
        self.fill(0..BLOCKS)?;
        let generation = self.main_volume().head;
        self.create_snapshot();
        self.wait_until_in_sync()?;
        self.run_for(SETTLED_S);
        Some(generation)
    }

    /// Corrupts a block of each extent on all replicas, and its neighbour on all but one. Returns the former.
    fn corrupt_snapshot(&mut self, generation: Generation) -> Vec<u64> {
        let mut lost = Vec::new();
        for first in (0..BLOCKS).step_by(EXTENT_BLOCKS as usize) {
            let block = first + self.fault_prng.below(EXTENT_BLOCKS.into());
            let intact = self.choose(&self.disks_in_sync());
            for (block, intact) in [(block, None), (block ^ 1, Some(intact))] {
                let slices = replicas_of(self.main_volume(), block);
                let copies = slices.filter_map(|slice| self.copy_of(slice, block, generation));
                for copy in Vec::from_iter(copies.filter(|copy| Some(copy.bay) != intact)) {
                    self.corrupt_page(copy.bay, Area::Data, copy.offset_bytes);
                }
            }
            lost.push(block);
        }
        lost
    }

    /// Checks that no store records a block as lost while a store that may have it is offline.
    fn require_no_loss_during_outage(&mut self, id: VolumeId) -> Option<()> {
        let bay = self.choose(&self.disks_in_sync());
        self.log_fault(format_args!("server {bay}: kill -9"));
        self.crash_server(bay.server);
        self.run_for(END_S);
        self.require_lost(id, &[])?;
        self.boot_all_servers()
    }

    /// Deletes the corrupt snapshot, and cuts all power.
    fn restart_without(&mut self, snapshot: Generation) -> Option<()> {
        self.wait_until_in_sync()?;
        self.delete_snapshot(snapshot);
        self.run_for(SETTLED_S);
        self.cut_all_power();
        self.boot_all_servers()?;
        self.boot_host(0);
        self.run_for(SETTLED_S);
        self.wait_until_in_sync()
    }

    /// Checks that each replica has recorded exactly these blocks of the head as lost.
    fn require_lost(&mut self, id: VolumeId, lost: &[u64]) -> Option<()> {
        let is_wrong = |block: &u64| {
            let mut slices = replicas_of(&self.metad.state.volumes[&id], *block);
            slices.any(|(store, nsid)| {
                self.has_failed(store, nsid, *block, HEAD) != lost.contains(block)
            })
        };
        let wrong = (0..BLOCKS).filter(is_wrong).count() as u64;
        self.require_at_most("blocks with a wrong record of their loss", wrong, 0)
    }

    /// Reads a whole clone, and then writes some blocks. Returns the number of failed reads.
    fn read_and_write_clone(&mut self, id: VolumeId, blocks: &[u64]) -> Option<u64> {
        let (errors, detaches) = (
            self.rare.of(Rare::ReadWithoutGoodCopy),
            self.visits().clean_detaches,
        );
        let is_attached = self.attach_clone(id, 0);
        self.require_at_least("attached clones", is_attached.into(), 1)?;
        self.visits().write_blocks(blocks);
        self.wait_until("the clone is detached", |sim| {
            let visits = sim.clones.visits.as_ref();
            visits.is_some_and(|it| it.clean_detaches > detaches && it.attached().is_none())
        })?;
        Some(self.rare.of(Rare::ReadWithoutGoodCopy) - errors)
    }
}
