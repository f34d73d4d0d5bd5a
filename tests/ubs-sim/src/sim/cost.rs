//! Runs the cost seeds, which check what a fault costs in bytes, in time and in guessed blocks.
//!
//! Random faults would make any bound meaningless, so each seed injects one kind of fault into a healthy cluster. All
//! measurements come from the simulated disks and the application, not from the counters of the code under test.

mod copied_bytes;
mod copy_log;
mod crash_scripts;
pub(crate) mod degraded_creation;
mod full_stores;
mod load;
mod lost_blocks;
mod lost_checksums;
mod member_crashes;
mod pauses;
mod recovery;
mod resilver_time;
mod slow_disks;
mod stalled_moves;

use crate::cost_plan::Scenario;
use crate::plan::index;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use control_state::DurableChecksums;

/// The virtual seconds after which a step counts as stuck.
const TIMEOUT_S: u64 = 300;
/// The virtual seconds after which a write must be settled.
const SETTLED_S: u64 = 3;

impl Sim {
    pub(crate) fn run_cost_seed(&mut self, scenario: Scenario) {
        if self.run_scenario(scenario).is_some() {
            self.read_everything();
            self.check_replicas_equal();
        }
    }

    /// Runs a scenario. Like all of its steps, this returns `None` once there is a finding.
    fn run_scenario(&mut self, scenario: Scenario) -> Option<()> {
        // The bounds and the hazards of the scenarios are those of volumes without durable checksums.
        let volume = self.main_volume();
        if volume.durable_checksums.is_enabled(volume.map.replicas()) {
            self.set_durable_checksums(self.volume, DurableChecksums::Off);
        }
        self.wait_until_in_sync()?;
        match scenario {
            Scenario::CopiedBytes(attachment) => self.check_copied_bytes(attachment),
            Scenario::LightLoad => self.check_resilver_under_light_load(),
            Scenario::SaturatingLoad => self.check_resilver_under_saturating_load(),
            Scenario::SlowDisk => self.check_slow_disk(),
            Scenario::PlannedStop => self.check_planned_stops(),
            Scenario::FrozenServer => self.check_frozen_servers(),
            Scenario::UniformOverload => self.check_uniform_overload(),
            Scenario::HostCrash { .. } => self.check_host_crash(),
            Scenario::OutageUnderLoad(attachment) => self.check_outage_under_load(attachment),
            Scenario::RequestsDuringRecovery => self.check_requests_during_recovery(),
            Scenario::SteadyOverwrites => self.check_steady_overwrites(),
            Scenario::Crash(script) => self.run_crash_script(script),
            Scenario::RollbackWithLoss => self.check_rollback_with_loss(),
            Scenario::FlattenWithLoss => self.check_flatten_with_loss(),
            Scenario::MoveWithLostChecksums => self.check_move_with_lost_checksums(),
            Scenario::FullStores(fault) => self.check_full_stores(fault),
            Scenario::StalledMoves => self.check_repair_beside_stalled_moves(),
        }
    }

    fn run_for_up_to(&mut self, most_ns: u64) {
        let until_ns = self.world.now_ns() + self.fault_prng.below(most_ns);
        self.run_until_ns(until_ns, |_| false);
    }

    fn cut_all_power(&mut self) {
        self.log_fault(format_args!("all servers and host 0: power cut"));
        (0..self.servers.len()).for_each(|server| self.cut_server(server));
        self.crash_host(0, true);
    }

    fn boot_all_servers(&mut self) -> Option<()> {
        (0..self.servers.len()).for_each(|server| self.boot_server(server));
        self.wait_until("the stores are open", Self::no_slice_is_incomplete)
    }

    fn wait_until(&mut self, what: &str, done: impl FnMut(&Self) -> bool) -> Option<()> {
        self.wait_for(TIMEOUT_S, what, done).then_some(())
    }

    fn wait_until_in_sync(&mut self) -> Option<()> {
        self.wait_until("all replicas are in sync", Self::all_members_are_in_sync)
    }

    /// Logs a measurement, and reports a violation if it is above the limit.
    fn require_at_most(&mut self, what: &str, measured: u64, limit: u64) -> Option<()> {
        let text = format!("{what}: {measured}, and the maximum is {limit}");
        self.require(measured <= limit, text)
    }

    /// Logs a measurement, and reports a violation if it is below the limit.
    fn require_at_least(&mut self, what: &str, measured: u64, limit: u64) -> Option<()> {
        let text = format!("{what}: {measured}, and the minimum is {limit}");
        self.require(measured >= limit, text)
    }

    fn require(&mut self, holds: bool, text: String) -> Option<()> {
        self.log(format_args!("COST {text}"));
        if !holds {
            self.fail(text);
        }
        self.finding.is_none().then_some(())
    }

    /// Returns the disks whose replicas are in sync according to metad.
    fn disks_in_sync(&self) -> Vec<Bay> {
        let isr = self.main_volume().isr.iter();
        isr.map(|store| self.bay_of(*store)).collect()
    }

    fn is_in_sync(&self, bay: Bay) -> bool {
        self.disks_in_sync().contains(&bay)
    }

    fn choose<T: Copy>(&mut self, among: &[T]) -> T {
        among[index(&mut self.fault_prng, among.len())]
    }
}
