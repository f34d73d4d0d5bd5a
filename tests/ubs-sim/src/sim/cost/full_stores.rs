//! Scripts in which a thin volume outgrows its unequal stores, and only discards free space. Every request must end,
//! lack of space must cost no shard its second copy, and a write that has failed must not land later.

use super::load::{MS, WRITE};
use crate::cost_plan::FillFault;
use crate::plan::index;
use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::metad::{VOLUME, replicas_of};
use control_health::assessment::Health;
use shardmap::units::{EXTENT_BLOCKS, Generation};
use slice::StoreSpace;

/// The number of writes in flight. Each takes a new extent.
const DEPTH: usize = 16;
/// The virtual seconds within which the health must show that writes wait.
const REPORTED_S: u64 = 10;

impl Sim {
    pub(super) fn check_full_stores(&mut self, fault: FillFault) -> Option<()> {
        let mut blocks = self.one_block_of_each_extent();
        let written = self.fill_stores(&blocks, fault)?;
        blocks.truncate(written);
        blocks.retain(|block| !self.without_space.values().any(|other| other == block));
        blocks.sort_unstable();
        let failed = std::mem::take(&mut self.failed_requests);
        let refused = self.without_space.len() as u64;
        self.require_at_most("failed requests", failed, refused)?;

        self.read_everything();
        if fault != FillFault::PowerCut {
            self.change_blocks(WRITE, &blocks[..DEPTH])?; // they are allocated, so this needs no space
        }
        // A resilver that goes by address would run out of space before it reaches these discards.
        self.change_blocks(Kind::Discard, &blocks[blocks.len() / 4..])?;
        self.flush()?;
        self.wait_until_in_sync()?;
        self.wait_until("the volume is healthy", |sim| {
            sim.reported_health(VOLUME) == Some(Health::Healthy)
        })?;
        if fault == FillFault::None {
            self.require_failed_writes_absent()?;
        }
        let mut refused = Vec::from_iter(self.without_space.values().copied());
        refused.sort_unstable();
        self.change_blocks(WRITE, &refused)
    }

    /// Draws a block of each extent, in random order.
    fn one_block_of_each_extent(&mut self) -> Vec<u64> {
        let mut blocks = Vec::new();
        for start in (0..self.plan.size_blocks()).step_by(EXTENT_BLOCKS as usize) {
            let at = index(&mut self.load_prng, blocks.len() + 1);
            blocks.insert(at, start + self.load_prng.below(EXTENT_BLOCKS.into()));
        }
        blocks
    }

    /// Writes these blocks until a write fails, or the large store has all. Returns how many were tried.
    fn fill_stores(&mut self, blocks: &[u64], mut fault: FillFault) -> Option<usize> {
        let (mut tried, is_outage_script) = (0, fault == FillFault::Outages);
        // A power cut can undo so many allocations that the remaining blocks fit.
        for batch in blocks.chunks(DEPTH).chain(blocks.chunks(DEPTH)) {
            let host = self.wait_for_holder()?;
            for block in batch {
                self.must_start(host, WRITE, (*block, block + 1))?;
            }
            tried += batch.len();
            let has_ended = |sim: &Self| sim.hosts[host].ops.is_empty();
            if fault == FillFault::Outages && self.fault_prng.chance(1, 16) {
                self.restart_a_server()?;
            }
            self.wait_until("the writes end or find a full store", |sim| {
                has_ended(sim) || sim.has_full_member(host)
            })?;
            if fault == FillFault::PowerCut && !has_ended(self) {
                fault = FillFault::Outages;
                self.run_for_up_to(2 * MS);
                self.cut_all_power();
                self.boot_all_servers()?;
                self.move_volume_to(1, true);
                continue;
            }
            self.require_wait_is_visible_and_bounded(host)?;
            if fault == FillFault::None {
                self.require_two_copies()?;
            }
            if !self.without_space.is_empty() {
                return Some(tried);
            }
        }
        if is_outage_script && self.small_stores_cannot_rejoin() {
            return Some(tried);
        }
        self.fail("the whole volume fits into its stores".into());
        None
    }

    /// Returns whether the small stores have replicas, all of which are out of sync and lack the space for a resilver.
    fn small_stores_cannot_rejoin(&self) -> bool {
        let volume = self.main_volume();
        let stores = volume.map.slots().map(|(_, store)| store);
        let mut small = stores
            .filter(|store| self.bay_of(*store).server != 0)
            .peekable();
        small.peek().is_some()
            && small.all(|store| {
                let space = self.with_store(store.real_id(), |it| it.usage().space);
                !volume.isr.contains(&store)
                    && space.is_some_and(|space| space != StoreSpace::Ample)
            })
    }

    fn restart_a_server(&mut self) -> Option<()> {
        self.run_for_up_to(2 * MS);
        let server = self.choose(&self.disks_in_sync()).server;
        self.log_fault(format_args!("server {server}: clean stop requested"));
        self.stop_server(server);
        self.wait_until("the server has stopped", |s| !s.servers[server].is_up())?;
        self.run_for_up_to(2_000 * MS);
        self.boot_server(server);
        self.wait_until("the stores are open", Self::no_slice_is_incomplete)
    }

    fn has_full_member(&self, host: usize) -> bool {
        let status = self.status_of(host);
        status.is_some_and(|status| status.stores.values().any(|store| store.full))
    }

    fn require_wait_is_visible_and_bounded(&mut self, host: usize) -> Option<()> {
        let has_ended = |sim: &Self| sim.hosts[host].ops.is_empty();
        self.wait_for(REPORTED_S, "the volume is reported as unavailable", |sim| {
            has_ended(sim) || sim.reported_health(VOLUME) == Some(Health::Unavailable)
        });
        // A write can wait for one store that is then removed, and for another until its deadline.
        let seconds = self.plan.options.space_wait_ms / 1_000 + 1;
        self.wait_for(seconds, "the waiting writes end", has_ended)
            .then_some(())
    }

    fn require_two_copies(&mut self) -> Option<()> {
        let volume = self.main_volume();
        let copies = volume.map.existing_period().map(|shard| {
            let stores = volume.map.stores_of(shard);
            stores.filter(|store| volume.isr.contains(store)).count() as u64
        });
        self.require_at_least("copies in sync", copies.min().unwrap_or(0), 2)
    }

    fn require_failed_writes_absent(&mut self) -> Option<()> {
        let has_landed = |(id, block): &(&u64, &u64)| {
            let mut slices = replicas_of(self.main_volume(), **block);
            slices.any(|(store, nsid)| {
                self.peek(store, nsid, **block, Generation(0)) == Ok(Some(**id))
            })
        };
        let landed = self.without_space.iter().filter(has_landed).count() as u64;
        self.require_at_most("failed writes that have landed", landed, 0)
    }
}
