//! Checks that the simulated cluster recovers from the permanent loss of servers and hosts, once the temporary faults
//! have ended:
//!
//! 1. Without an operator, every volume becomes ready and fully replicated, except those for which the manual
//!    prescribes a command. The leader reports volumes that have lost data as unavailable.
//! 2. After these commands, every volume that still has its data becomes fully replicated and is reported as healthy,
//!    or as degraded if it has known corrupt blocks.
//! 3. The operator can delete the other volumes and remove the lost stores, servers and hosts.
//!
//! New machines with new identities then take the place of the lost ones, and the checks of every seed read all data.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::failure_domains::domain_of;
use crate::sim::metad::VOLUME;
use crate::sim::task::FaultEnd;
use control_api::MoveView;
use control_health::assessment::Health;
use control_state::{Command, Phase, Reply, Volume, fsck};
use shardmap::units::{StoreId, VolumeId};
use slice::members::Position;
use std::collections::BTreeSet;
use uuid::Uuid;
use volume::StoreState;

/// The checks go through all volumes, so they run at this interval instead of after every event.
const POLL_S: u64 = 5;
/// Time for the repairs. A storaged pauses for up to 300 s after a failure, and a clone waits for its parent.
const REPAIR_S: u64 = 900;
/// The leader waits four times longer if several servers are offline, and twice that if they keep restarting.
const WAIT_FACTOR: u64 = 8;
/// Within this time a new leader knows which servers are offline, and has a report from all others.
const REPORTS_S: u64 = 45;
/// The longest pause of a storaged that could not yet heal a block.
const HEAL_BACKOFF_S: u64 = 300;
/// Added to the identity of a lost machine or disk to make that of its replacement.
const NEW_IDENTITY: u128 = 1 << 64;

impl Sim {
    pub(crate) fn check_recovery_from_losses(&mut self) {
        if self.losses.is_none() || self.finding.is_some() {
            return;
        }
        self.wait_for_operator();
        if self.losses().prng.chance(1, 2) {
            self.change_leader_after_loss();
        }
        self.check_replicated("without an operator", Self::needs_operator);
        self.check_reported_health(|sim, id| sim.is_destroyed(id).then_some(Health::Unavailable));
        self.release_blocked_volumes();
        self.check_replicated("after the forced detaches", |sim, id| {
            sim.is_destroyed(id) || sim.awaits_older_member(id)
        });
        self.check_reported_health(|sim, id| match sim.is_destroyed(id) {
            true => Some(Health::Unavailable),
            false if sim.needs_operator(id) => None,
            false if sim.has_reportable_corruption(id) => Some(Health::Degraded),
            false => Some(Health::Healthy),
        });
        self.losses().flap_every_s = None;
        self.delete_destroyed_volumes();
        self.remove_lost_machines();
        self.install_new_machines();
    }

    /// Waits for the operator's commands. A detach waits for the volume's writes, and below the minimum of in-sync
    /// replicas those wait for a resilver, which may first need a replacement for the lost store.
    pub(crate) fn wait_for_operator(&mut self) {
        let what = "the operator's commands are done";
        let is_done = |sim: &Self| sim.operator.todo.is_empty();
        if self.writes_await_resilver() {
            let seconds = self.repair_limit_s();
            self.wait_for(seconds, what, is_done);
        } else {
            self.wait_briefly(what, is_done);
        }
    }

    /// Returns whether a shard of the main volume has fewer in-sync replicas on the remaining servers than a write needs.
    fn writes_await_resilver(&self) -> bool {
        let volume = self.main_volume();
        volume.map.period().any(|shard| {
            let stores = volume.map.stores_of(shard);
            let in_sync = stores.filter(|store| volume.isr.contains(store));
            let remaining = in_sync.filter(|store| !self.is_on_lost_server(*store));
            remaining.count() < usize::from(volume.min_in_sync)
        })
    }

    /// Returns the time within which the leader must have replaced the lost stores and refilled their replicas.
    fn repair_limit_s(&self) -> u64 {
        let copies_s = self.plan.resilver_s() * (1 + self.snapshot_count());
        let replace_after_s = self.losses.as_ref().map_or(0, |it| it.replace_after_s);
        WAIT_FACTOR * replace_after_s + REPAIR_S + copies_s
    }

    fn live_volume_ids(&self) -> Vec<VolumeId> {
        let volumes = self.metad.state.volumes.iter();
        let live = volumes.filter(|(_, volume)| !volume.is_deleted());
        live.map(|(id, _)| *id).collect()
    }

    /// Returns whether a one-replica volume has lost data. Any other volume that has lost data fails the check for full
    /// replication.
    fn is_destroyed(&self, id: VolumeId) -> bool {
        let volume = &self.metad.state.volumes[&id];
        volume.map.replicas() == 1 && self.has_lost_data(volume)
    }

    /// Returns whether a volume cannot recover without an operator. Clones of the main volume move only together with
    /// it.
    fn needs_operator(&self, id: VolumeId) -> bool {
        let volume = &self.metad.state.volumes[&id];
        self.is_destroyed(id)
            || self.is_on_lost_host(volume)
            || self.has_failed_device(id)
            || self.awaits_lost_server(id)
            || self.awaits_older_member(id)
            || self.awaits_attach(id)
            || volume.clone_of.is_some() && self.needs_operator(VOLUME)
    }

    /// Returns whether `ubsctl moves` advises a detach, which cancels the removal of a needed replica (rule V10).
    fn awaits_attach(&self, id: VolumeId) -> bool {
        let volume = &self.metad.state.volumes[&id];
        let advice = format!("run `ubsctl volume detach {}`", volume.name);
        let advises = |it: &MoveView| it.volume == id && it.note.contains(&advice);
        !volume.leaving.is_empty() && self.plan_of_moves().iter().any(advises)
    }

    fn has_failed_device(&self, id: VolumeId) -> bool {
        let mut reports = self.hosts.iter().flat_map(|host| host.control.reports());
        reports.any(|r| r.volume == id && r.health == control_api::VolumeHealth::Failed)
    }

    /// Returns whether a host has unflushed writes that only a lost server may still have. Only a forced detach may
    /// discard them.
    fn awaits_lost_server(&self, id: VolumeId) -> bool {
        self.hosts
            .iter()
            .filter_map(|host| host.status(id))
            .any(|status| {
                let mut stores = status.stores.values();
                status.isr.iter().any(|s| self.is_on_lost_server(*s))
                    && stores.any(|store| store.state == StoreState::Suspect)
            })
    }

    /// Returns whether all members that could vouch for the last join are on lost servers (rule T5).
    fn awaits_older_member(&self, id: VolumeId) -> bool {
        let volume = &self.metad.state.volumes[&id];
        let slices = volume.slices_by_slot();
        let (lost, remaining): (Vec<_>, Vec<_>) = slices
            .filter(|(_, store, _)| volume.isr.contains(store))
            .partition(|(_, store, _)| self.is_on_lost_server(*store));
        !lost.is_empty()
            && !remaining.is_empty()
            && remaining.into_iter().all(|(slot, store, nsid)| {
                let slice = self.with_store(store.real_id(), |it| it.slice(nsid));
                slice.flatten().is_some_and(|it| {
                    let is_named =
                        it.stamp.isr.is_empty() || it.stamp.isr.has(Position::new(slot.into()));
                    !is_named && it.stamp.seq < volume.seq
                })
            })
    }

    /// Detaches the volumes that wait for an older member, and declares that member lost.
    fn declare_older_members_lost(&mut self) {
        let mut waiting = self.live_volume_ids();
        waiting.retain(|id| self.awaits_older_member(*id));
        if waiting.is_empty() {
            return;
        }
        let mut stores = BTreeSet::new();
        for volume in waiting {
            self.execute_prescribed(Command::ForceDetach { volume });
            let members = self.metad.state.volumes[&volume].isr.iter();
            let lost = members.filter(|store| self.is_on_lost_server(**store));
            stores.extend(lost.map(|store| store.real_id()));
        }
        for store in stores {
            self.execute_prescribed(Command::DeclareStoreLost { store });
        }
        self.check_replicated("after the older member was declared lost", |_, _| false);
    }

    /// Returns why a volume is not fully replicated on the remaining servers, if it is not.
    fn replication_defect(&self, volume: &Volume) -> Option<String> {
        let state = &self.metad.state;
        let mut stores = volume.map.slots().map(|(_, store)| store);
        if volume.phase != Phase::Ready {
            return Some(format!("its phase is {:?}", volume.phase));
        }
        if let Some(store) = stores.find(|store| self.is_on_lost_server(*store)) {
            return Some(format!("it still uses {store}, which is lost"));
        }
        if let Some(store) = volume.out_of_sync().chain(volume.leaving.clone()).next() {
            return Some(format!("{store} is out of sync or leaving"));
        }
        if volume.growing_to.is_some() {
            return Some("it is still growing".into());
        }
        let rule = self.requested_domain(volume);
        let short = volume.map.period().find(|shard| {
            let stores = volume.map.stores_of(*shard);
            let domains: BTreeSet<_> = stores.filter_map(|s| domain_of(state, &rule, s)).collect();
            domains.len() < usize::from(volume.map.replicas())
        });
        short.map(|shard| format!("{shard} is in too few failure domains ({rule})"))
    }

    /// Checks that all volumes become fully replicated, unless they are exempt. A failure counts as a violated
    /// guarantee, not as a delay, because the next loss would destroy the volume.
    fn check_replicated(&mut self, when: &str, is_exempt: fn(&Self, VolumeId) -> bool) {
        let first_defect = |sim: &Self| {
            let mut ids = sim.live_volume_ids().into_iter();
            ids.find_map(|id| {
                let defect = sim.replication_defect(&sim.metad.state.volumes[&id])?;
                (!is_exempt(sim, id)).then_some((id, defect))
            })
        };
        let seconds = self.repair_limit_s();
        for _ in 0..seconds / POLL_S {
            if self.finding.is_some() || first_defect(self).is_none() {
                return;
            }
            self.run_for(POLL_S);
        }
        if let Some((id, defect)) = first_defect(self) {
            self.log_volume_state(id);
            let name = self.metad.state.volume_name(id);
            self.fail(format!(
                "volume {name} is not fully replicated {when}, after {seconds} s: {defect}"
            ));
        }
    }

    /// Checks that the leader eventually reports the expected health of every volume for which there is an expectation.
    fn check_reported_health(&mut self, expected: fn(&Self, VolumeId) -> Option<Health>) {
        let first_wrong = |sim: &Self| {
            sim.live_volume_ids().into_iter().find_map(|id| {
                let (expected, reported) = (expected(sim, id)?, sim.reported_health(id));
                (reported != Some(expected)).then_some((id, expected, reported))
            })
        };
        // The time for the reports counts from the end of the last repair.
        let mut quiet_s = 0;
        for _ in 0..(REPORTS_S + HEAL_BACKOFF_S) / POLL_S {
            let Some((id, ..)) = first_wrong(self).filter(|_| self.finding.is_none()) else {
                return;
            };
            if self.storaged_reports_corruption(id) {
                quiet_s = 0;
            } else if quiet_s >= REPORTS_S {
                break;
            }
            self.run_for(POLL_S);
            quiet_s += POLL_S;
        }
        if let Some((id, expected, reported)) = first_wrong(self) {
            self.log_volume_state(id);
            let name = self.metad.state.volume_name(id);
            self.fail(format!(
                "volume {name} is {expected:?}, and the leader reports {reported:?}"
            ));
        }
    }

    /// Sends a command that the manual prescribes, and that must therefore succeed.
    fn execute_prescribed(&mut self, command: Command) {
        if self.finding.is_some() {
            return;
        }
        let reply = self.execute(command.clone());
        if reply != Reply::Done {
            self.fail(format!("{command:?} is answered with {reply:?}"));
        }
    }

    /// Detaches the volumes that cannot continue on their hosts.
    fn release_blocked_volumes(&mut self) {
        for id in self.live_volume_ids() {
            let on_lost_host = self.is_on_lost_host(&self.metad.state.volumes[&id]);
            self.rare
                .add(Rare::DetachedFromLostHost, on_lost_host.into());
            if on_lost_host || self.awaits_lost_server(id) {
                self.execute_prescribed(Command::ForceDetach { volume: id });
            } else if self.has_failed_device(id) || self.awaits_attach(id) {
                self.execute_prescribed(Command::ClearDesiredAttachment { volume: id });
            }
        }
        self.check_ended_attachments_detach();
    }

    /// Deletes the volumes that have lost data.
    fn delete_destroyed_volumes(&mut self) {
        let mut destroyed = self.live_volume_ids();
        destroyed.retain(|id| self.is_destroyed(*id));
        for volume in destroyed {
            self.rare.note(Rare::OnlyReplicaLost);
            self.execute_prescribed(Command::ForceDetach { volume });
            self.execute_prescribed(Command::DeleteVolume {
                volume,
                with_snapshots: false,
            });
            self.forget_neighbour(volume);
        }
        self.check_ended_attachments_detach();
    }

    /// Runs `ubsctl store rm`, `server rm` and `host rm` for the lost machines.
    fn remove_lost_machines(&mut self) {
        // A volume does not expire while the only store of some of its data is offline (rule T25).
        let volumes = self.metad.state.volumes.iter();
        let destroyed = volumes.filter(|(id, v)| {
            v.trash.is_some() && v.phase != Phase::Deleting && self.is_destroyed(**id)
        });
        for volume in destroyed.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.execute_prescribed(Command::DeleteVolume {
                volume,
                with_snapshots: true,
            });
        }
        self.wait_briefly("the volumes in the trash expire", |sim| {
            let mut volumes = sim.metad.state.volumes.values();
            volumes.all(|volume| volume.trash.is_none() || volume.phase == Phase::Deleting)
        });
        self.declare_older_members_lost();
        for index in self.losses().lost_servers.clone() {
            let disks = self.servers[index].disks.iter();
            let stores: Vec<StoreId> = disks.filter_map(|disk| disk.store).collect();
            for store in stores {
                self.execute_prescribed(Command::RemoveStore { store });
            }
            let server = self.servers[index].id.expect("it was registered");
            self.execute_prescribed(Command::RemoveServer { server });
        }
        for index in self.losses().lost_hosts.clone() {
            let mut hosts = self.metad.state.hosts.iter();
            let known = hosts.find(|(_, host)| host.uuid == self.hosts[index].uuid);
            let host = *known.expect("it was registered").0;
            self.execute_prescribed(Command::RemoveHost { host });
        }
        if let Some(finding) = fsck(&self.metad.state).first() {
            self.fail(format!("fsck after the removals: {}", finding.sentence));
        }
    }

    fn install_new_machines(&mut self) {
        if self.finding.is_some() {
            return;
        }
        let renewed = |uuid: Uuid| Uuid::from_u128(uuid.as_u128() + NEW_IDENTITY);
        for index in std::mem::take(&mut self.losses().lost_servers) {
            for bay in self.bays_of(index) {
                let disk = self.disk_mut(bay);
                (disk.uuid, disk.store) = (renewed(disk.uuid), None);
                self.give_blank_store(bay);
            }
            let server = &mut self.servers[index];
            (server.uuid, server.id) = (renewed(server.uuid), None);
            server.saved_state = storaged_core::SavedState::default();
            self.boot_server(index);
        }
        for index in std::mem::take(&mut self.losses().lost_hosts) {
            self.hosts[index].uuid = renewed(self.hosts[index].uuid);
            self.boot_host(index);
        }
        self.wait_briefly("the new machines are registered", Self::all_are_registered);
        if self.main_volume().desired.is_none() {
            self.operator.idle = true;
            self.end_fault(FaultEnd::Detached);
        }
    }
}
