//! Checks how a resilver and the application share disks of limited bandwidth. Each seed resilvers the same blocks
//! twice: while the host is idle, and under load.

use super::copy_log::CopyLog;
use super::load::{Load, MS, Samples, WRITE};
use crate::cost_plan::WORKING_SET_BLOCKS;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::in_flight::Kind;
use shardmap::units::BLOCK_BYTES;
use std::ops::Range;

/// The bandwidth of the disks. It is low, so that a resilver of little data lasts for seconds.
const DISK_BYTES_PER_S: (u64, u64) = (12 << 20, 24 << 20);
const STALL_MS_MAX: u64 = 1_000;
/// The time from the start of a server until its first copy, which includes the client's backoff.
const START_S_MAX: u64 = 12;
/// A resilver under load is measured for at most this long. One that keeps its minimum rate ends earlier.
const LOAD_S_MAX: u64 = 30;

/// 500 reads per second.
const LIGHT: Load = Load {
    kinds: &[Kind::Read],
    blocks: 1,
    depth: 64,
    interval_ms: 2,
};

/// A resilver that has begun, or is about to.
struct Resilver {
    target: Bay,
    booted_ns: u64,
    copies: CopyLog,
}

/// A finished resilver, from its first copy until metad has recorded the join.
struct Measured {
    period_ns: Range<u64>,
    bytes_per_s: u64,
}

impl Sim {
    pub(super) fn check_resilver_under_light_load(&mut self) -> Option<()> {
        let idle = self.measure_idle_resilver()?;
        let target = self.miss_writes()?;
        let resilver = self.begin_resilver(target);
        // In half of the seeds, the application wakes up in the middle of the resilver.
        let head_start = self.choose(&[0, self.missed_blocks() / 3]);
        let has_head_start = |_: &Self| resilver.copies.blocks() >= head_start;
        self.wait_until("the resilver is under way", has_head_start)?;
        self.finish_under_load(&resilver, LIGHT, &idle, 40)?;
        Some(())
    }

    pub(super) fn check_resilver_under_saturating_load(&mut self) -> Option<()> {
        let idle = self.measure_idle_resilver()?;
        let load = Load {
            kinds: self.choose(&[&[Kind::Read][..], &[WRITE], &[Kind::Read, WRITE]]),
            blocks: 8,
            depth: self.choose(&[8, 32]),
            interval_ms: 0,
        };
        let target = self.miss_writes()?;
        let began_ns = self.world.now_ns();
        let before = self.run_load(load, 1)?;
        let normal_iops = before.iops_during(&(began_ns..began_ns + 1_000 * MS));
        // Copies run for 30 % of the time, or 50 % if one copy is left, and must get half of the disks meanwhile.
        let is_last_copy = self.plan.replicas == 2;
        let (resilver_percent, host_percent) = if is_last_copy { (25, 40) } else { (15, 60) };
        let resilver = self.begin_resilver(target);
        let (loaded, during) = self.finish_under_load(&resilver, load, &idle, resilver_percent)?;
        let percent = during.iops_during(&loaded.period_ns) * 100 / normal_iops;
        self.require_at_least("IOPS during the resilver, in %", percent, host_percent)
    }

    /// Limits the bandwidth of the disks, and checks that a resilver uses it while the host is idle.
    fn measure_idle_resilver(&mut self) -> Option<Measured> {
        let bandwidth = self
            .fault_prng
            .within(DISK_BYTES_PER_S.0, DISK_BYTES_PER_S.1);
        for bay in self.bays() {
            self.medium_mut(bay).set_bandwidth(Some(bandwidth));
        }
        self.fill_working_set()?;
        let target = self.miss_writes()?;
        let resilver = self.begin_resilver(target);
        self.wait_until_in_sync()?;
        let idle = self.measure_resilver(&resilver, self.world.now_ns())?;
        let percent = idle.bytes_per_s * 100 / bandwidth;
        self.require_at_least("idle resilver rate, in % of the disk's", percent, 70)?;
        // The next fault must not strike before the join is stamped, because the new member counts only then (rule T4).
        self.run_for(1);
        Some(idle)
    }

    fn missed_blocks(&self) -> u64 {
        self.plan.size_blocks() - WORKING_SET_BLOCKS
    }

    /// Kills a server, and then writes all blocks that the load does not use. Returns the server's disk.
    fn miss_writes(&mut self) -> Option<Bay> {
        let target = self.choose(&self.disks_in_sync());
        self.log_fault(format_args!("server {target}: kill -9"));
        self.crash_server(target.server);
        self.fill(WORKING_SET_BLOCKS..self.plan.size_blocks())?;
        Some(target)
    }

    fn begin_resilver(&mut self, target: Bay) -> Resilver {
        Resilver {
            target,
            booted_ns: self.world.now_ns(),
            copies: self.boot_and_log_copies(target),
        }
    }

    /// Runs a load until the resilver ends, and checks that the resilver kept `percent_min` of its idle rate.
    fn finish_under_load(
        &mut self,
        resilver: &Resilver,
        load: Load,
        idle: &Measured,
        percent_min: u64,
    ) -> Option<(Measured, Samples)> {
        self.log(format_args!("application: {load:?}"));
        let mut ended_ns = 0;
        let samples = self.run_load_until(load, LOAD_S_MAX, |sim| {
            ended_ns = sim.world.now_ns();
            sim.is_in_sync(resilver.target)
        })?;
        let loaded = self.measure_resilver(resilver, ended_ns)?;
        let percent = loaded.bytes_per_s * 100 / idle.bytes_per_s;
        self.require_at_least("resilver rate, in % of the idle rate", percent, percent_min)?;
        self.wait_until_in_sync()?;
        Some((loaded, samples))
    }

    /// Checks that the resilver started soon and never stalled, and computes its rate.
    fn measure_resilver(&mut self, resilver: &Resilver, ended_ns: u64) -> Option<Measured> {
        let mut times_ns = resilver.copies.times_ns();
        times_ns.retain(|at_ns| *at_ns < ended_ns);
        // Copying more than was missed must not raise the rate.
        let bytes = self.missed_blocks().min(times_ns.len() as u64) * u64::from(BLOCK_BYTES);
        times_ns.push(ended_ns);
        let waited_ms = (times_ns[0] - resilver.booted_ns) / MS;
        self.require_at_most("ms until the first copy", waited_ms, START_S_MAX * 1_000)?;
        let stall_ns = times_ns.windows(2).map(|pair| pair[1] - pair[0]).max();
        let stall_ms = stall_ns.unwrap_or(0).div_ceil(MS);
        self.require_at_most(
            "longest stall of the resilver in ms",
            stall_ms,
            STALL_MS_MAX,
        )?;
        Some(Measured {
            period_ns: times_ns[0]..ended_ns,
            bytes_per_s: bytes * 1_000 * MS / (ended_ns - times_ns[0]).max(1),
        })
    }
}
