//! Checks that the recovery from a crash costs what was in flight, and that preparing for it costs almost nothing.

use super::load::{Load, MS, WRITE};
use crate::cost_plan::Attachment;
use crate::sim::Sim;
use crate::sim::host::OWNER_VOLUMES;
use crate::sim::in_flight::Kind;
use reactor::sim::DiskCounters;
use shardmap::units::BLOCK_BYTES;
use storaged_shell::OWNER_TARGET;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// 200 writes per second.
const WRITES: Load = Load {
    kinds: &[WRITE],
    blocks: 1,
    depth: 32,
    interval_ms: 5,
};
/// The blocks that `WRITES` writes in three seconds.
const RECENT_BLOCKS: u64 = 3_000 / WRITES.interval_ms;
/// The duration of the load before a crash. It is much longer than the part that recovery may depend on.
const LOAD_S: u64 = 10;
/// A disk of this bandwidth reads a region in 250 ms.
const DISK_BYTES_PER_S: u64 = 16 << 20;
const DISK_LATENCY_MS: u64 = 5;

impl Sim {
    pub(super) fn check_host_crash(&mut self) -> Option<()> {
        self.load_until_a_crash()?;
        let before = self.disk_counters();
        self.log_fault(format_args!("host 0: power cut"));
        self.crash_host(0, true);
        self.move_volume_to(1, true);
        self.wait_until_in_sync()?;
        self.run_for(5);
        let read_bytes = self.largest_increase(&before, |it| it.read_bytes);
        self.require_at_most(
            "bytes read per replica",
            read_bytes,
            RECENT_BLOCKS * BLOCK + (16 << 20),
        )
    }

    /// Checks the bytes that are copied after a server has failed under load.
    pub(super) fn check_outage_under_load(&mut self, attachment: Attachment) -> Option<()> {
        self.load_until_a_crash()?;
        let target = self.choose(&self.disks_in_sync());
        self.begin_outage(target, attachment)?;
        self.flush()?;
        let first_missed = self.next_op;
        let seconds = self.choose(&[1, 6]);
        self.run_load(WRITES, seconds)?;
        let missed = self.next_op - first_missed;
        self.change_attachment(attachment)?;
        let copies = self.boot_and_log_copies(target);
        self.wait_until_in_sync()?;
        self.require_at_most(
            "blocks copied",
            copies.blocks(),
            missed * 11 / 10 + RECENT_BLOCKS,
        )
    }

    /// Checks that no request waits for a region after the host and all servers have lost power.
    pub(super) fn check_requests_during_recovery(&mut self) -> Option<()> {
        self.load_until_a_crash()?;
        self.cut_all_power();
        self.boot_all_servers()?;
        for bay in self.bays() {
            self.medium_mut(bay).set_bandwidth(Some(DISK_BYTES_PER_S));
        }
        self.boot_host(0);
        let load = Load {
            kinds: &[Kind::Read, WRITE],
            ..WRITES
        };
        let longest_us = self.run_load(load, 1)?.percentile_us(100);
        self.require_at_most(
            "longest request in µs during the recovery",
            longest_us,
            100_000,
        )?;
        let is_running = !self.all_members_are_in_sync();
        self.require_at_least("recoveries that outlasted the load", is_running.into(), 1)?;
        self.wait_until_in_sync()
    }

    /// Checks what the journal of checksums adds to 1000 overwrites per second.
    pub(super) fn check_steady_overwrites(&mut self) -> Option<()> {
        self.fill_working_set()?;
        let load = Load {
            interval_ms: 1,
            ..WRITES
        };
        self.run_load(load, 2)?;
        for bay in self.bays() {
            self.medium_mut(bay).set_extra_latency(DISK_LATENCY_MS * MS);
        }
        let (before, first) = (self.disk_counters(), self.next_op);
        let longest_us = self.run_load(load, LOAD_S)?.percentile_us(100);
        // A write that waits for a second operation of the disk exceeds this.
        self.require_at_most(
            "longest overwrite in µs",
            longest_us,
            2_000 * DISK_LATENCY_MS,
        )?;
        let limit = (self.next_op - first) * BLOCK * 105 / 100;
        let written_bytes = self.largest_increase(&before, |it| it.written_bytes);
        self.require_at_most("bytes written per replica", written_bytes, limit)?;
        let syncs = self.largest_increase(&before, |it| it.syncs);
        // The host flushes its retained writes after every few MiB, and at least every other second.
        let background = 3 * u64::from(self.plan.options.resend_bytes_max > 0);
        // Each second, the open ID advances in three copies. A Settle takes two more, and the write-intent bits the rest.
        self.require_at_most(
            "flushes and durable writes per replica",
            syncs,
            (3 + 3 + background) * LOAD_S,
        )?;
        self.check_idle_volume_sleeps()
    }

    fn check_idle_volume_sleeps(&mut self) -> Option<()> {
        self.wait_until("the write-intent bits are cleared", |sim| !sim.has_marks())?;
        self.run_for(30);
        let before = self.disk_counters();
        // Only the connections may have timers, for their keep-alives.
        let nodes = self.servers.iter().flat_map(|server| server.nodes());
        let of_servers = nodes
            .flat_map(|node| self.world.timers(node))
            .filter(|it| it.owner != OWNER_TARGET);
        let of_host = self.world.timers(self.hosts[0].node_of(self.volume));
        let timers: Vec<_> = of_servers
            .chain(of_host.into_iter().filter(|it| it.owner == OWNER_VOLUMES))
            .collect();
        self.require(
            timers.is_empty(),
            format!("timers of the idle volume and its stores: {timers:?}"),
        )?;
        self.run_for(600);
        let used = self.largest_increase(&before, |it| it.read_bytes + it.written_bytes + it.syncs);
        self.require_at_most("bytes and flushes of an idle disk", used, 0)
    }

    /// Fills the working set and overwrites parts of it. Returns with writes in flight.
    fn load_until_a_crash(&mut self) -> Option<()> {
        self.fill_working_set()?;
        self.run_load(WRITES, LOAD_S)?;
        for _ in 0..8 {
            let block = self.any_block_of_working_set(1);
            self.must_start(0, WRITE, (block, block + 1))?;
        }
        self.run_for_up_to(MS / 2);
        Some(())
    }

    fn disk_counters(&self) -> Vec<DiskCounters> {
        let bays = self.bays().into_iter();
        bays.map(|bay| self.medium(bay).counters()).collect()
    }

    fn largest_increase(&self, before: &[DiskCounters], counter: fn(&DiskCounters) -> u64) -> u64 {
        let pairs = self.disk_counters().into_iter().zip(before);
        pairs
            .map(|(now, before)| counter(&now) - counter(before))
            .max()
            .expect("there are disks")
    }
}
