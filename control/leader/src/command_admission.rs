//! Checks a client's command against the leader's health reports, and completes it, before it is proposed to Raft.
//!
//! The state machine must be deterministic, so it cannot read health reports. The leader writes what it has observed
//! into the command instead.

use crate::events::daemon_name;
use crate::maintenance_mode::UNREADABLE_MAX;
use crate::{Leader, LeaderView};
use control_api::{Liveness, Reporter, StoreHealth};
use control_state::{
    ClientId, Command, HOLDS_SINCE, HostId, NewStore, Refusal, RefusalCode, State, VolumeChange,
};
use shardmap::level::Level;
use shardmap::units::{Moment, StoreId, VolumeId};

impl Leader {
    /// Refuses a command that conflicts with the health reports, or completes it. It may replace the command.
    pub fn admit(
        &mut self,
        state: &State,
        now: Moment,
        client: ClientId,
        command: &mut Command,
    ) -> Result<(), Refusal> {
        if let Some(daemon) = registered_by(state, command) {
            self.admit_process(state, now, daemon, client)?;
        }
        if let Command::RegisterStore(new) = command
            && let Err((store, refusal)) = self.view(state, now).check_register_store(new)
        {
            let event = self.health.on_copy(now, store, new.server);
            self.events.extend(event);
            return Err(refusal);
        }
        if let Command::ReportReverted { store } = command {
            self.health.on_reverted(now, *store);
            if state.level() < HOLDS_SINCE {
                self.health.waiting_reverted.insert(*store);
                self.view(state, now).check_report_reverted(*store)?;
            }
        }
        self.view(state, now).check_level_is_restored(command)?;
        if let Command::ReportReverted { store } | Command::RecordOpenId { store, .. } = command {
            self.health.waiting_reverted.remove(store);
        }
        if let Command::ChangeVolume {
            change: VolumeChange::DeclareLost(_),
            ..
        } = command
        {
            self.schedule.adopt_soon(now); // the verification needs an approval
        }
        self.admit_verification(state, now, command)?;
        self.admit_reclaim(state, now, command)?;
        if let Command::ChangeVolume {
            change: VolumeChange::Retire,
            ..
        } = command
        {
            self.schedule.count_trash_soon(now);
        }
        self.expiry_guard.admit(state, now, command)?;
        let view = self.view(state, now);
        view.check(command)?;
        if let Command::Recovery(change) = command {
            view.resolve_leftovers(change)?;
        }
        view.add_observations(command);
        if let Command::DecideHeldSlice(report) = command {
            view.check_held_slice(report)?;
            if state
                .volumes
                .get(&report.volume)
                .is_some_and(|it| !it.verified)
            {
                self.schedule.adopt_soon(now); // a changed membership needs a new approval
            }
        }
        let health = &self.health;
        self.recent_snapshots
            .admit(LeaderView { state, health, now }, command)
    }

    /// Refuses a process while another process with the same identity is alive.
    pub(crate) fn admit_process(
        &mut self,
        state: &State,
        now: Moment,
        daemon: Reporter,
        client: ClientId,
    ) -> Result<(), Refusal> {
        let Err((silent_ms, event)) = self.health.admit(now, daemon, client) else {
            return Ok(());
        };
        self.events.extend(event);
        let (_, name) = daemon_name(state, daemon);
        Err(Refusal::new(
            RefusalCode::StillUsed,
            format!(
                "{name} is already running as another process, which last reported {silent_ms} ms ago"
            ),
            "if one of the two machines is a copy of the other, stop the daemon on the copy, empty its data_dir and \
             give it a different name; if the other process has just exited, wait",
        ))
    }
}

/// Returns the daemon that a command registers, if the cluster knows it already.
fn registered_by(state: &State, command: &Command) -> Option<Reporter> {
    if let Command::RegisterHost(new) = command {
        let mut hosts = state.hosts.iter();
        return hosts.find_map(|(id, h)| (h.uuid == new.uuid).then_some(Reporter::Host(*id)));
    }
    let Command::RegisterServer(new) = command else {
        return None;
    };
    let mut servers = state.servers.iter();
    servers.find_map(|(id, s)| (s.uuid == new.uuid).then_some(Reporter::Server(*id)))
}

impl LeaderView<'_> {
    pub(crate) fn check(&self, command: &Command) -> Result<(), Refusal> {
        if let Command::BeginOfflineResilver { volume, .. } = command {
            self.check_offline_resilver(*volume)?;
        }
        if let Command::ChangeVolume {
            change: VolumeChange::SliceReverted(nsid),
            ..
        } = command
        {
            self.check_slice_reverted(*nsid)?;
        }
        if let Command::ChangeVolume {
            volume,
            change: VolumeChange::Release { host, force: true },
        } = command
        {
            self.check_forced_release(*volume, *host)?;
        }
        if let Command::SetMaintenanceMode {
            server,
            until_unix_ms: 1..,
            ..
        } = command
        {
            self.check_no_pending_adoption(*server)?;
            self.check_no_needed_blocks(*server)?;
        }
        if let Command::ChangeVolume { volume, change } = command {
            self.check_vm_change(*volume, change)?;
        }
        self.check_host_capacity(command)?;
        self.check_reservation(command)
    }

    /// Writes the leader's observations into a command. A dry run calls this too.
    pub fn add_observations(&self, command: &mut Command) {
        if let Command::ChangeVolume { volume, change } = command {
            self.add_vm_observations(*volume, change);
        }
        if let Command::BeginOfflineResilver {
            volume, without, ..
        } = command
        {
            *without = self.stores_not_awaited(*volume);
        }
        if let Command::DeleteSnapshot { volume, generation } = *command
            && let Some(other) = self.instead_of_deletion(volume, generation)
        {
            *command = other;
        }
        if let Command::ReportReverted { store }
        | Command::ReportRevertedWithGateways { store, .. } = *command
        {
            *command = match self.state.level() >= HOLDS_SINCE {
                true => Command::HoldSlices { store },
                false => self.report_with_reverted_gateways(store),
            };
        }
        if let Command::DecideHeldSlice(report) = command {
            self.observe_held_slice(report);
        }
        if let Command::SetMaintenanceMode {
            server,
            silent,
            unreadable,
            ..
        } = command
        {
            (*silent, *unreadable) = self.unavailable_peers(*server, UNREADABLE_MAX);
        }
        if let Command::CreateVolume(new) | Command::RestoreVolume { new, .. } = command {
            *new = self.with_store_health(new);
            // `check` reports the refusal.
            if let Ok(avoid) = self.stores_to_avoid_for(new) {
                new.avoid = avoid;
            }
        }
        if let Command::CreateClone { avoid, .. } = command
            && self.state.level() >= Level(12)
        {
            *avoid = self.silent_stores().collect();
        }
    }

    /// Refuses a store that another server serves, as happens when a disk was copied. The error names the store.
    fn check_register_store(&self, new: &NewStore) -> Result<(), (StoreId, Refusal)> {
        let mut stores = self.state.stores.iter();
        let Some((id, known)) = stores.find(|(_, s)| s.uuid == new.uuid) else {
            return Ok(());
        };
        let reported = self.health.reported_store(known.server, *id);
        let served = reported.is_some_and(|r| r.health != StoreHealth::Faulted);
        let alive = self.server_liveness(known.server) == Liveness::Online;
        if known.server == new.server || !served || !alive {
            return Ok(());
        }
        let server = self.state.server_name(known.server);
        let refusal = Refusal::new(
            RefusalCode::StillUsed,
            format!("{id} is served by {server}"),
            format!(
                "if this is a copy of its disk, prepare it again (`ubsctl store prepare --wipe`); if the disk was \
                 moved, restart storaged on {server}"
            ),
        );
        Err((*id, refusal))
    }

    /// Refuses to take a volume from a host that still reports, because its applications may be writing.
    fn check_forced_release(&self, id: VolumeId, from: Option<HostId>) -> Result<(), Refusal> {
        let Some(volume) = self.state.volumes.get(&id) else {
            return Ok(());
        };
        let is_active = |host: &HostId| {
            from.is_none_or(|from| from == *host)
                && volume.may_have_device(*host)
                && !self.health.is_silent(self.now, Reporter::Host(*host))
        };
        let claimant = || from.filter(|host| self.is_reclaiming(id, volume, *host));
        let Some(holder) = volume.hosts().find(is_active).or_else(claimant) else {
            return Ok(());
        };
        let (host, name) = (self.state.host_name(holder), self.state.volume_name(id));
        let arguments = volume.detach_arguments(&host);
        Err(Refusal::new(
            RefusalCode::StillUsed,
            format!("volume {name} is attached on {host}, which is still reporting to metad"),
            format!(
                "stop the applications that use the volume there; if that is impossible, run `ubsctl volume \
                 force-detach {arguments}`"
            ),
        ))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::view;
    use crate::health_reports::HealthReports;
    use control_state::fixtures::{TestCluster, VOL};

    #[test]
    fn a_forced_release_needs_a_host_that_has_stopped_reporting() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.attach(1);
        let health = HealthReports::new(10, 30);
        let (held, other) = (Some(HostId(1)), Some(HostId(2)));
        for from in [None, held] {
            let refused = view(&it.state, &health, 9).check_forced_release(VOL, from);
            assert_eq!(refused.unwrap_err().code, RefusalCode::StillUsed);
            assert_eq!(
                view(&it.state, &health, 10).check_forced_release(VOL, from),
                Ok(())
            );
        }
        assert_eq!(
            view(&it.state, &health, 9).check_forced_release(VOL, other),
            Ok(())
        );
    }
}
