//! Checks the guest and its disk when the faults have ended.

use super::device::GUEST_DISK;
use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::sector_requests::SECTORS;
use crate::sim::workload::runs_of;
use crate::stamp::HEAD;
use control_state::Command;

/// The virtual seconds within which the disk must recover. storaged's backoff after a failure is up to 300 s.
const RECOVERY_S: u64 = 700;

impl Sim {
    /// Checks that the waiting requests end on both hosts, and that both can then detach the disk without force.
    pub(crate) fn check_guest_stops(&mut self) {
        if self.guest.is_some() {
            self.wait_for_guest("the guest's requests end", |sim| sim.guest().is_idle());
            self.stop_guest();
            self.rewrite_lost_guest_blocks();
        }
    }

    /// Starts the guest to overwrite the blocks without a good copy, which make every backup of its disk fail.
    fn rewrite_lost_guest_blocks(&mut self) {
        if self.s3.is_none() || self.finding.is_some() {
            return;
        }
        let mut lost = self.guest_blocks();
        lost.retain(|block| self.has_no_good_copy(self.guest_disk(), *block, HEAD));
        if lost.is_empty() {
            return;
        }
        self.guest_mut().source = Some(0);
        self.wait_for_guest("the guest starts", |sim| sim.guest().process(0).is_some());
        self.run_guest_io(0, Kind::Write { fua: false }, &lost);
        self.stop_guest();
    }

    fn stop_guest(&mut self) {
        let guest = self.guest_mut();
        (guest.source, guest.target) = (None, None);
        self.wait_for_guest("no host has the guest's disk", |sim| {
            let are_clean = sim.hosts.iter().enumerate().all(|(index, host)| {
                let device = host.guest_device.borrow();
                let has_disk = host.control.reactor_of(GUEST_DISK).is_some()
                    || device.exists
                    || device.released.is_some() && !device.is_record_stale;
                sim.host_is_lost(index) || host.is_up() && host.id.is_some() && !has_disk
            });
            are_clean && sim.guest_disk().hosts().next().is_none()
        });
    }

    /// Runs until `done` holds, and returns false after a finding. The operator helps only if the disk still waits for
    /// a server that is permanently lost.
    fn wait_for_guest(&mut self, what: &str, done: fn(&Self) -> bool) -> bool {
        if self.run_to(RECOVERY_S + self.plan.resilver_s(), done) || self.finding.is_some() {
            return self.finding.is_none();
        }
        self.log_volume_state(GUEST_DISK);
        let hosts = format!("{:?}", self.guest().hosts);
        self.log(format_args!("the guest has {hosts}"));
        if self
            .guest_disk()
            .isr
            .iter()
            .any(|store| self.is_on_lost_server(*store))
        {
            for host in 0..self.hosts.len() {
                self.force_guest_from(host);
            }
        }
        self.wait_for(RECOVERY_S, what, done)
    }

    /// Migrates the guest once more, reads all its data on both hosts, compares the replicas, and deletes the disk.
    pub(crate) fn check_guest_disk(&mut self) {
        let Some(guest) = &mut self.guest else {
            return;
        };
        (guest.source, guest.target) = (Some(0), Some(1));
        if !self.wait_for_guest("two hosts have the guest's device", |sim| {
            sim.guest().processes().count() == 2
        }) {
            return;
        }
        self.wait_for_guest("the guest's disk is fully replicated", |sim| {
            let volume = sim.guest_disk();
            volume.out_of_sync().next().is_none() && volume.pending_snapshot().is_none()
        });
        let blocks = self.guest_blocks();
        // The blocks whose writes failed may be unreadable until they are written.
        let failed = self.failed_of(self.guest_disk(), &blocks, HEAD);
        self.run_guest_io(0, Kind::Write { fua: false }, &failed);
        self.run_guest_io(1, Kind::Read, &blocks);
        self.run_guest_io(0, Kind::Read, &blocks);
        self.check_corruption_is_healed(GUEST_DISK);
        self.stop_guest();
        if self.finding.is_some() {
            return;
        }
        let record = self.guest_disk().clone();
        self.check_equal_bytes(&record, &blocks);
        self.guest_mut().is_deleted = true;
        self.execute_or_fail(Command::DeleteVolume {
            volume: GUEST_DISK,
            with_snapshots: true,
        });
        self.wait_briefly("the guest's disk is deleted", |sim| {
            !sim.metad.state.volumes.contains_key(&GUEST_DISK)
        });
    }

    fn run_guest_io(&mut self, host: usize, kind: Kind, blocks: &[u64]) {
        if self.finding.is_some() {
            return;
        }
        if !self.relies_on_device(host) {
            return self.fail(format!(
                "the guest has lost its device on host {host} without a fault"
            ));
        }
        for (start, end) in runs_of(blocks) {
            self.start_guest_io(host, kind, (start * SECTORS, end * SECTORS));
        }
        self.wait_briefly("the guest's disk is written and read", |sim| {
            sim.guest().is_idle()
        });
    }
}
