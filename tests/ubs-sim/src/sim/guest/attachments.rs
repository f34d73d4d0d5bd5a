//! Follows the attachments of the guest's disk, and checks each switchover and each failure of a device.
//!
//! A switchover and a takeover continue the oracle's era, so they must keep every acknowledged write. A new era begins
//! only after a holder was lost without a flush.

use super::device::{GUEST_DISK, GuestDevice, RECORD_ERROR};
use super::state::{Attach, Step};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::replicas_of;
use crate::stamp::HEAD;
use host::{GiveWay, LastGrant, Request, VolumeEvent as HostEvent};
use shardmap::grant::Equal;
use shardmap::units::{Nsid, ReplicaId};
use volume::{FailReason, TraceEvent, VolumeEvent};

/// The guest only reads for up to this many bursts after a holder was lost, which usually spans a switchover.
const READING_BURSTS_MAX: u64 = 16;

impl Sim {
    /// Returns whether a host has the device open, and neither force nor a restore of metad has ended its assignment.
    pub(super) fn relies_on_device(&self, host: usize) -> bool {
        let process = self.guest().process(host);
        process.is_some_and(|it| !it.is_abandoned && it.lineage == self.metad.state.lineage())
    }

    /// Returns whether a host holds the volume for a running guest, which not even a restore of metad may fence. That
    /// is not promised for an attach that finished only after the restore.
    pub(super) fn must_not_be_fenced(&self, host: usize) -> bool {
        let guest = self.guest();
        let process = guest.process(host).filter(|_| guest.holder == Some(host));
        process.is_some_and(|it| !it.is_abandoned && it.lineage == guest.newest.lineage)
    }

    /// Observes a request of the host's state machine before the reactor gets it.
    pub(crate) fn on_guest_request(&mut self, host: usize, request: &Request) {
        let now_ns = self.world.now_ns();
        let device = self.hosts[host].guest_device.clone();
        let guest = self.guest_mut();
        if let Request::AttachForVm(grant, assignment) | Request::Resume(grant, assignment) =
            request
        {
            guest.hosts[host].assignment = Some(*assignment);
            device.borrow_mut().last_grant = LastGrant::of(grant, true);
            if guest.holder != Some(host) && !device.borrow().lacks_record() {
                guest.hosts[host].granted_ns = now_ns;
            }
            self.log(format_args!(
                "guest on host {host}: granted {:?} with {:?}",
                grant.epoch, grant.equal
            ));
            self.rare
                .add(Rare::EqualGranted, grant.equal.is_some().into());
            self.on_guest_step(host, Step::Granted);
        } else if let Request::Ticket(ticket) = request {
            if let Some(last) = &mut device.borrow_mut().last_grant {
                last.ticket.clone_from(ticket);
            }
        } else if let Request::StandBy(device) = request {
            guest.hosts[host].assignment = device.assignment;
            self.on_guest_step(host, Step::StandingBy);
        } else if matches!(request, Request::GiveWay(GiveWay::Soon)) {
            // The release then meets partial writes in flight, and unflushed data.
            if self.guest_chance(2) {
                self.issue_guest_burst(host, true);
            }
            self.on_guest_step(host, Step::Draining);
        } else if matches!(request, Request::Detach) {
            self.on_guest_step(host, Step::Leaving);
        }
    }

    /// Observes an event before the host's state machine gets it.
    pub(crate) fn on_guest_notice(&mut self, host: usize, event: &HostEvent) {
        if !matches!(event, HostEvent::Status { .. }) {
            self.log(format_args!("guest on host {host}: {event:?}"));
        }
        if matches!(event, HostEvent::Detached | HostEvent::Failed(_)) {
            self.hosts[host].guest_device.borrow_mut().last_grant = None;
        }
        if let HostEvent::Failed(reason) | HostEvent::DeviceLost(reason) = event {
            self.on_guest_device_failed(host, reason);
        } else if matches!(event, HostEvent::Live(_)) && self.guest().process(host).is_some() {
            let is_holder = self.guest().holder == Some(host);
            self.note_guest_takeover(host, is_holder);
            self.rare.note(if is_holder {
                Rare::HolderRestarted
            } else {
                Rare::StandbyRestarted
            });
            self.send_guest_requests(host);
        } else if matches!(event, HostEvent::DetachRefused(_)) {
            self.rare.note(Rare::GuestKeptDevice);
        } else if matches!(event, HostEvent::NotResumed(_)) {
            self.rare.note(Rare::NotResumed);
        } else if matches!(event, HostEvent::Interrupted(_)) {
            self.rare.note(Rare::GuestInterrupted);
            self.note_guest_takeover(host, true);
        } else if matches!(event, HostEvent::Detached) {
            self.guest_mut().end_hold(host); // an interrupted attachment ends without a flush
        } else if matches!(event, HostEvent::NotRecorded(_)) {
            self.rare.note(Rare::ReleaseNotRecorded);
        }
    }

    /// Records whether the next attachment of the guest's device continues one that ended without a flush.
    fn note_guest_takeover(&mut self, host: usize, is_takeover: bool) {
        let origins = &mut self.hosts[host].origins;
        origins.entry(GUEST_DISK).or_default().is_takeover = is_takeover;
    }

    pub(crate) fn on_guest_event(&mut self, host: usize, event: VolumeEvent) {
        match event {
            VolumeEvent::HostDone {
                id, result, buffer, ..
            } => self.on_guest_done(host, id, result, &buffer),
            VolumeEvent::Attached { .. } => self.on_guest_attached(host),
            VolumeEvent::Released { equal, .. } => {
                self.note_guest_takeover(host, false);
                if let Some(equal) = equal.filter(|_| self.guest().holder == Some(host)) {
                    self.check_reported_equal(host, &equal);
                }
                self.on_guest_flushed(host);
                self.on_guest_step(host, Step::Released);
            }
            VolumeEvent::Detached { .. } => self.on_guest_flushed(host),
            VolumeEvent::Failed { reason, .. } => {
                if reason == FailReason::DataLost {
                    self.check_data_was_lost(host, GUEST_DISK);
                } else if self.must_not_be_fenced(host) {
                    self.fail(format!(
                        "the guest on host {host} loses its disk without a forced detach: {reason}"
                    ));
                }
            }
            VolumeEvent::Transition { what, .. } => {
                if let TraceEvent::Planned { is_resumed, .. } = what {
                    self.rare.add(Rare::ResilverResumed, is_resumed.into());
                }
                self.log(format_args!("guest on host {host}: {what:?}"))
            }
            VolumeEvent::AttachFailed { .. }
            | VolumeEvent::AskMetad(_)
            | VolumeEvent::SaveTakeoverState { .. }
            | VolumeEvent::Snapshot(_)
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Reachability { .. }
            | VolumeEvent::WaitsForSpace { .. }
            | VolumeEvent::Resilvered { .. } => {}
        }
    }

    fn on_guest_attached(&mut self, host: usize) {
        let Some(epoch) = self.hosts[host].control.attached(GUEST_DISK) else {
            return self.fail(format!(
                "host {host} has attached the guest's disk without an epoch"
            ));
        };
        if epoch < self.guest().newest.epoch {
            return; // the host is superseded already
        }
        let previous = self.guest().holder;
        if let Some(other) =
            previous.filter(|other| *other != host && self.must_not_be_fenced(*other))
        {
            return self.fail(format!(
                "host {host} serves the guest's disk, which host {other} has not released"
            ));
        }
        let (at_ns, lineage) = (self.world.now_ns(), self.metad.state.lineage());
        let is_current = epoch.lineage() == u64::from(lineage);
        let guest = self.guest.as_mut().expect("this seed has a guest");
        if previous != Some(host) && !guest.is_flushed {
            guest.oracle.begin_era();
            guest.reading_bursts = guest.prng.below(READING_BURSTS_MAX);
            self.rare
                .add(Rare::ResumedAfterLoss, guest.process(host).is_some().into());
        }
        (guest.holder, guest.is_flushed) = (Some(host), false);
        guest.newest = Attach {
            epoch,
            at_ns,
            tick: guest.oracle.tick(),
            lineage,
        };
        if let Some(process) = guest.hosts[host].process.as_mut().filter(|_| is_current)
            && std::mem::replace(&mut process.lineage, lineage) != lineage
        {
            self.rare.note(Rare::GuestReclaimed);
        }
        if previous != Some(host) {
            self.begin_guest_requests(host);
        }
        self.on_guest_step(host, Step::Attached);
    }

    /// Handles a release or a detach, after which every write that the holder has acknowledged must be durable.
    fn on_guest_flushed(&mut self, host: usize) {
        let guest = self.guest_mut();
        if !guest.end_hold(host) {
            return;
        }
        // The remaining writes must have no effect until this host attaches again.
        let now = guest.oracle.tick();
        let waiting = guest.hosts[host]
            .process
            .iter()
            .flat_map(|process| &process.ops);
        for (_, op) in waiting.filter(|(id, op)| op.written_value(**id).is_some()) {
            for sector in op.start..op.end {
                guest.oracle.write_failed(sector, op.issued, now);
            }
        }
        guest.oracle.end_era();
        guest.is_flushed = true;
    }

    fn has_lost_cache_since(&self, store: ReplicaId, since_ns: u64) -> bool {
        self.disk(self.bay_of(store))
            .lost_at_ns
            .is_some_and(|at| at >= since_ns)
    }

    /// Returns whether a resume point says that a store has this block of the head (rule S11).
    fn is_below_resume_point(&self, equal: &Equal, store: ReplicaId, block: u64) -> bool {
        equal.resume_point.is_some_and(|point| {
            point.store == store
                && point.snapshot.is_none()
                && block < point.next.0
                && self.with_store(store.real_id(), |it| it.open_id().continues(point.open_id))
                    == Some(true)
        })
    }

    /// Compares the intact copies on the disks of the stores that a holder reports as equal.
    fn check_reported_equal(&mut self, host: usize, equal: &Equal) {
        let (volume, attach) = (self.guest_disk(), self.guest().newest);
        if volume.epoch != attach.epoch {
            return; // another holder may be writing, and metad ignores the report
        }
        if equal.seq.0 == 0 {
            return; // the report only passes on open IDs
        }
        let differs = |block: &u64| {
            let is_covered = |&(store, nsid): &(ReplicaId, Nsid)| {
                (equal.open_ids.contains_key(&store)
                    || self.is_below_resume_point(equal, store, *block))
                    && !self.has_lost_cache_since(store, attach.at_ns)
                    && !self.has_failed(store, nsid, *block, HEAD)
            };
            let slices = replicas_of(volume, *block).filter(is_covered);
            // A store may have closed since its flush.
            let copies = slices.filter_map(|slice| self.peek_bytes(slice, *block, HEAD).ok()?);
            let mut copies = copies.filter(|bytes| !self.guesses.has_block(*block, bytes));
            copies
                .next()
                .is_some_and(|first| copies.any(|other| other != first))
        };
        if let Some(block) = self.guest_blocks().into_iter().find(differs) {
            self.fail(format!("host {host} reports the replicas of the guest's disk as equal, but block {block} differs"));
        }
    }

    /// Checks that a device in use fails only if it had unflushed writes while a member lost its cache, or if its
    /// "released" record cannot be deleted.
    fn on_guest_device_failed(&mut self, host: usize, reason: &str) {
        let is_needed = self.relies_on_device(host) || self.must_not_be_fenced(host);
        let was_holder = self.guest_mut().end_hold(host)
            || self.hosts[host].guest_device.borrow().lacks_record();
        let since_ns = self.guest().hosts[host].granted_ns;
        let has_lost = self
            .guest_disk()
            .isr
            .iter()
            .any(|store| self.has_lost_cache_since(*store, since_ns));
        if is_needed && !(was_holder && has_lost) && reason != RECORD_ERROR {
            self.fail(format!(
                "the guest's device on host {host} fails, although no write can be lost: {reason}"
            ));
        }
        self.guest_mut().abandon(host);
    }

    /// Removes the device that an earlier clientd has left.
    pub(crate) fn clear_guest_device(&mut self, host: usize) {
        if self.relies_on_device(host) {
            self.fail(format!("host {host} removes the device of a running guest"));
        }
        self.remove_guest_device(host);
    }

    pub(super) fn remove_guest_device(&mut self, host: usize) {
        *self.hosts[host].guest_device.borrow_mut() = GuestDevice::default();
        self.note_guest_takeover(host, false);
        let guest = self.guest_mut();
        guest.hosts[host].process = None;
        guest.end_hold(host);
    }

    /// Handles the end of a clientd. Unless the host loses power, the kernel keeps the requests for the next one.
    pub(crate) fn interrupt_guest_on(&mut self, host: usize, loses_power: bool) {
        let Some(guest) = &mut self.guest else {
            return;
        };
        if loses_power {
            return self.remove_guest_device(host);
        }
        let mut device = self.hosts[host].guest_device.borrow_mut();
        device.is_served = false;
        if !device.exists {
            guest.end_hold(host);
        }
        if let Some(process) = &mut guest.hosts[host].process {
            process.unsent = process.ops.keys().map(|id| (*id, false)).collect();
        }
        drop(device);
        if guest.holder == Some(host) {
            self.note_guest_takeover(host, true); // even if the guest closes the device before that
        }
    }
}
