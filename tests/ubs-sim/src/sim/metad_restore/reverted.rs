//! Simulates a metad that starts from old copies of its data directories without `--recover`. It must stop serving
//! (ADR 0038), and `--recover` must then bring back the later writes and snapshots.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::Party;

/// The time in which every registered server has reconnected.
const DETECTION_S: u64 = 2;

impl Sim {
    pub(crate) fn check_reverted_metad(&mut self) -> Option<()> {
        self.backups.as_ref()?;
        self.await_step(
            "the clones are fully replicated",
            Self::clones_are_replicated,
        )?;
        self.back_up();
        let backup = self.backups().latest.take().expect("just made");
        self.detach_and_wait()?;
        self.attach_and_read()?;
        let snapshot = self.snapshot_and_wait()?;
        self.write_sample()?;
        self.run_for(1); // the servers receive their desired state
        self.log_fault(format_args!("metad is reverted to an old copy"));
        self.revert_metad(backup);
        self.metad.is_reverted = true;
        self.begin_term();
        (0..self.servers.len()).for_each(|server| self.send_desired_soon(Party::Server(server)));
        // A server that has just restarted reports nothing while the leader considers its previous process alive.
        self.await_step("a server of the volume is registered", |sim| {
            let mut servers = sim
                .main_volume()
                .isr
                .iter()
                .map(|it| sim.bay_of(*it).server);
            !sim.metad.up || servers.any(|server| sim.servers[server].is_registered())
        })?;
        let has_stopped = self.run_to(DETECTION_S, |sim| !sim.metad.up);
        self.require_that(has_stopped, "a reverted metad stops serving")?;

        self.log(format_args!("operator: metad --recover"));
        (self.metad.is_reverted, self.metad.up) = (false, true);
        self.begin_lineage();
        self.check_restore_is_complete();
        self.check_becomes_healthy("the volume is healthy after the recovery of metad");
        let is_found = self.main_volume().snapshots.contains_key(&snapshot);
        self.rare.note(Rare::MetadReverted);
        self.require_that(is_found, "the recovered metad finds the newer snapshot")
    }
}
