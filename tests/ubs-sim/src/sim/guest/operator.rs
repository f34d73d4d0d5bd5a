//! Simulates the operator and the hypervisors, which start, migrate and stop the guest.
//!
//! Each round may change where the guest should run, and then sends the commands that are still needed. A refused
//! command is therefore repeated.

use super::device::GUEST_DISK;
use super::state::Process;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::Task;
use control_state::{Command, HostId, NewVolume, Reply, VmRequest, VolumeChange};
use host::VolumeEvent;
use shardmap::device::SectorSize;

/// The pause between two rounds.
const PAUSE_NS: (u64, u64) = (1_000_000, 400_000_000);
/// The disk grows by this much, at most `GROWTHS_MAX` times.
const GROWTH_BYTES: u64 = 3 * 4096;
const GROWTHS_MAX: u64 = 4;
const SNAPSHOT_PREFIX: &str = "guest-";

/// What metad has recorded for a host that has the disk.
#[derive(Clone, Copy, Debug)]
struct Assignment {
    number: u64,
    is_leaving: bool,
}

impl Sim {
    /// Creates the disk with the options of the main volume, if the seed has a guest.
    pub(crate) fn create_guest_disk(&mut self) {
        if self.guest.is_none() {
            return;
        }
        let sector_size = if self.guest_chance(4) {
            SectorSize::Bytes4096
        } else {
            SectorSize::Bytes512
        };
        let new = NewVolume {
            id: GUEST_DISK,
            name: "guest".into(),
            size_bytes: 2 * self.plan.shard_bytes,
            sector_size,
            s3_replica: self.bucket_name().unwrap_or_default().into(),
            ..self.new_volume()
        };
        let new = self.in_any_pool(new);
        let reply = self.metad.init(Command::CreateVolume(new));
        if reply != Reply::Volume(GUEST_DISK) {
            self.fail(format!("cannot create the guest's disk: {reply:?}"));
        }
    }

    /// Runs one round and schedules the next, for as long as the guest has a disk.
    pub(crate) fn operate_guest(&mut self) {
        if !self.is_guest_disk(GUEST_DISK) {
            return;
        }
        if !self.faults_ended {
            self.choose_guest_hosts();
            self.disturb_guest();
        }
        for host in 0..self.hosts.len() {
            if self.host_is_lost(host) {
                self.remove_guest_device(host);
                self.guest_mut().dismiss(host);
            }
            self.converge_assignment(host);
            self.converge_process(host);
            self.send_guest_requests(host);
            if self.guest_chance(4) {
                // A target mostly probes the disk.
                let may_write = self.guest().target != Some(host) || self.guest_chance(4);
                self.issue_guest_burst(host, may_write);
            }
        }
        let pause_ns = self.guest_mut().prng.within(PAUSE_NS.0, PAUSE_NS.1);
        self.schedule(pause_ns, Task::Guest);
    }

    /// Returns the ID that metad has for a host, even while its clientd is down.
    fn registered_id(&self, host: usize) -> Option<HostId> {
        let mut hosts = self.metad.state.hosts.iter();
        hosts
            .find(|(_, it)| it.uuid == self.hosts[host].uuid)
            .map(|(id, _)| *id)
    }

    fn assignment_of(&self, host: usize) -> Option<Assignment> {
        let (id, volume) = (self.registered_id(host)?, self.guest_disk());
        let (number, is_leaving) = match &volume.pair {
            Some(pair) if pair.standby.host == id => {
                (pair.standby_assignment, pair.standby.leaving)
            }
            Some(pair) => (volume.assignment, pair.holder.leaving),
            None => (volume.assignment, volume.desired.is_none()),
        };
        volume
            .hosts()
            .any(|other| other == id)
            .then_some(Assignment { number, is_leaving })
    }

    /// Sometimes starts or stops the guest, or begins, completes or cancels a migration.
    fn choose_guest_hosts(&mut self) {
        let count = self.hosts.len();
        let host = index(&mut self.guest_mut().prng, count);
        let is_free = self.assignment_of(host).is_none() && self.guest().process(host).is_none();
        let guest = self.guest.as_mut().expect("this seed has a guest");
        match (guest.source, guest.target, guest.prng.below(400)) {
            (None, ..) if is_free => guest.source = Some(host),
            (Some(source), _, 0) => guest.dismiss(source),
            (Some(source), None, 1..100) if is_free && source != host => guest.target = Some(host),
            (Some(source), Some(target), 1..24) if guest.process(target).is_some() => {
                guest.dismiss(source);
                self.rare.note(Rare::GuestMigrated);
            }
            (Some(_), Some(target), 24..32) => guest.dismiss(target),
            _ => {}
        }
    }

    /// Sometimes plans a fault, or sends a command that a running migration must withstand.
    fn disturb_guest(&mut self) {
        let count = self.hosts.len();
        let prng = &mut self.guest_mut().prng;
        let (host, roll) = (index(prng, count), prng.below(400));
        let is_silent = !self.hosts[host].is_up() || self.is_host_suspended(host);
        match roll {
            0..8 => self.plan_guest_fault(),
            _ if !self.metad.up => {}
            8 => self.force_guest_from(host),
            9..40 if is_silent => self.force_guest_from(host),
            40..44 => self.detach_guest_from(host),
            44..48 => self.toggle_guest_snapshot(),
            48 => self.grow_guest_disk(),
            49..70 => self.check_second_start_is_refused(host),
            _ => {}
        }
    }

    /// Sends a command that concerns a host, and returns whether it has succeeded.
    fn change_guest_disk(
        &mut self,
        host: usize,
        change: impl FnOnce(HostId) -> VolumeChange,
    ) -> bool {
        let Some(change) = self
            .registered_id(host)
            .filter(|_| self.metad.up)
            .map(change)
        else {
            return false;
        };
        let reply = self.execute(Command::ChangeVolume {
            volume: GUEST_DISK,
            change: change.clone(),
        });
        self.log(format_args!(
            "guest on host {host}: the operator sends {change:?}: {reply:?}"
        ));
        reply == Reply::Done
    }

    fn attach_guest_on(&mut self, host: usize, migrate: bool) -> bool {
        self.change_guest_disk(host, |id| {
            VolumeChange::AttachForVm(VmRequest {
                migrate,
                ..VmRequest::new(id)
            })
        })
    }

    fn detach_guest_from(&mut self, host: usize) {
        self.change_guest_disk(host, |id| VolumeChange::Release {
            host: Some(id),
            force: false,
        });
    }

    pub(super) fn force_guest_from(&mut self, host: usize) {
        let is_paired = self.guest_disk().pair.is_some();
        if self.assignment_of(host).is_some()
            && self.change_guest_disk(host, VolumeChange::ForceRelease)
        {
            self.rare.add(Rare::ForcedFromPair, is_paired.into());
            self.guest_mut().abandon(host);
        }
    }

    fn check_second_start_is_refused(&mut self, host: usize) {
        let is_running = |other: &usize| {
            self.must_not_be_fenced(*other) && self.hosts[*other].guest_device.borrow().is_served
        };
        let holder = self.guest().holder.filter(is_running);
        if let Some(holder) = holder.filter(|holder| *holder != host)
            && self.assignment_of(host).is_none()
            && self.attach_guest_on(host, false)
        {
            self.fail(format!(
                "metad lets the guest start on host {host} while it runs on host {holder}"
            ));
        }
    }

    fn toggle_guest_snapshot(&mut self) {
        let ours = self
            .guest_disk()
            .snapshots
            .iter()
            .find(|(_, it)| it.name.starts_with(SNAPSHOT_PREFIX));
        let command = match ours {
            Some((generation, _)) => Command::DeleteSnapshot {
                volume: GUEST_DISK,
                generation: *generation,
            },
            None => Command::CreateSnapshot {
                volumes: [GUEST_DISK].into(),
                name: format!("{SNAPSHOT_PREFIX}{}", self.world.now_ns()),
            },
        };
        let reply = self.execute(command);
        self.log(format_args!(
            "operator: creates or deletes a snapshot of the guest: {reply:?}"
        ));
    }

    fn grow_guest_disk(&mut self) {
        let size_bytes = self.guest_disk().map.size_blocks * 4096 + GROWTH_BYTES;
        if size_bytes <= 2 * self.plan.shard_bytes + GROWTHS_MAX * GROWTH_BYTES {
            let reply = self.execute(Command::GrowVolume {
                volume: GUEST_DISK,
                size_bytes,
            });
            self.log(format_args!("operator: grows the guest's disk: {reply:?}"));
        }
    }

    fn converge_assignment(&mut self, host: usize) {
        let (guest, assignment) = (self.guest(), self.assignment_of(host));
        let is_target = guest.target == Some(host);
        // After a restore of metad, a host with a process must reclaim the disk by itself.
        let may_begin = if is_target {
            guest.process(host).is_none()
                && guest
                    .source
                    .is_some_and(|source| self.assignment_of(source).is_some())
        } else {
            guest.processes().all(|process| process.is_abandoned)
        };
        match (guest.wants(host), assignment.map(|it| it.is_leaving)) {
            _ if self.host_is_lost(host) => self.force_guest_from(host),
            (false, Some(false)) => self.detach_guest_from(host),
            (true, None) if may_begin => _ = self.attach_guest_on(host, is_target),
            (true, Some(true)) => self.maybe_cancel_detach(host),
            _ => {}
        }
    }

    fn maybe_cancel_detach(&mut self, host: usize) {
        if self.guest_chance(24) {
            self.attach_guest_on(host, true);
        }
    }

    /// Opens the device of a host once it is ready, or closes it some time after the guest has left.
    fn converge_process(&mut self, host: usize) {
        let number = self
            .assignment_of(host)
            .filter(|it| !it.is_leaving)
            .map(|it| it.number);
        let (is_wanted, may_exit) = (self.guest().wants(host), self.guest_chance(4));
        let (lineage, device) = (
            self.metad.state.lineage(),
            self.hosts[host].guest_device.clone(),
        );
        let hypervisor = &mut self.guest_mut().hosts[host];
        let Some(process) = &mut hypervisor.process else {
            let mut device = device.borrow_mut();
            let is_assigned = number.is_some() && number == hypervisor.assignment;
            if is_wanted && is_assigned && device.is_served && !device.has_failed {
                hypervisor.process = Some(Process {
                    lineage,
                    ..Process::default()
                });
                device.is_open = true;
                self.log(format_args!("guest on host {host}: opens the device"));
            }
            return;
        };
        process.is_exiting |= !is_wanted && may_exit;
        if !process.is_exiting || !process.ops.is_empty() {
            return;
        }
        hypervisor.process = None;
        device.borrow_mut().is_open = false;
        self.log(format_args!("guest on host {host}: closes the device"));
        let is_running = self.hosts[host].is_up() && !self.is_host_suspended(host);
        if is_running && self.hosts[host].control.keeps_leftover(GUEST_DISK) {
            self.step_host_volume(host, GUEST_DISK, VolumeEvent::InUse(false));
        }
    }
}
