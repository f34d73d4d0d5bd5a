//! Generates the guest's requests, submits them to the real gate of a host, and checks their results.

use super::device::GUEST_DISK;
use super::state::Step;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::host::Client;
use crate::sim::in_flight::{InFlight, Kind, Target};
use crate::sim::inbox::InboxEvent;
use crate::sim::sector_requests::SECTORS;
use host::Cost;
use shardmap::device::SectorSize;
use volume::{HostBuffer, HostFault};

/// The number of sectors in each of the three areas that the guest uses.
const AREA: u64 = 6 * SECTORS;
/// The maximum number of requests in a burst. No burst begins while this many are outstanding.
const BURST_MAX: usize = 6;
/// The payload of one write in this many arrives some time after its admission, as it can with NBD.
const LATE_PAYLOAD_PERIOD: u64 = 5;

impl Sim {
    /// Returns the ranges of sectors at the start of a host's device, where two shards meet, and at its end.
    pub(super) fn guest_areas(&self, host: usize) -> [(u64, u64); 3] {
        let size = self.hosts[host].guest_device.borrow().size_blocks * SECTORS;
        [0, self.plan.shard_bytes / 512 - AREA / 2, size - AREA].map(|start| (start, start + AREA))
    }

    pub(super) fn can_issue_guest_io(&self, host: usize) -> bool {
        let process = self.guest().process(host);
        !self.faults_ended && process.is_some_and(|it| !it.is_exiting && it.ops.len() < BURST_MAX)
    }

    /// Issues a burst of requests, if the guest has a process on this host.
    pub(super) fn issue_guest_burst(&mut self, host: usize, may_write: bool) {
        if !self.can_issue_guest_io(host) {
            return;
        }
        let areas = self.guest_areas(host);
        let unit = if self.guest_disk().sector_size == SectorSize::Bytes512 {
            1
        } else {
            SECTORS
        };
        let guest = self.guest_mut();
        if !may_write || guest.reading_bursts > 0 {
            guest.reading_bursts = guest.reading_bursts.saturating_sub(1);
            for area in areas {
                self.start_guest_io(host, Kind::Read, area);
            }
            return;
        }
        let (first, limit) = areas[index(&mut guest.prng, areas.len())];
        for _ in 0..=index(&mut guest.prng, BURST_MAX) {
            let prng = &mut self.guest_mut().prng;
            let start = first + prng.below(AREA / unit) * unit;
            let most = if prng.chance(1, 3) { 3 * SECTORS } else { 2 };
            let range = (
                start,
                (start + prng.within(1, most).next_multiple_of(unit)).min(limit),
            );
            let (kind, range) = match prng.below(16) {
                0 => (Kind::Flush, (0, 0)),
                1..6 => (Kind::Read, range),
                6 => (Kind::Zero { fua: false }, range),
                7 => (Kind::Write { fua: true }, range),
                _ => (Kind::Write { fua: false }, range),
            };
            self.start_guest_io(host, kind, range);
        }
    }

    pub(super) fn start_guest_io(&mut self, host: usize, kind: Kind, range: (u64, u64)) {
        let (id, op) = self.new_request(GUEST_DISK, self.guest().oracle.era(), kind, range);
        if self.guest().holder == Some(host) {
            self.begin_request(GUEST_DISK, id, &op);
        }
        let process = self.guest_mut().hosts[host].process.as_mut();
        let process = process.expect("the device is open");
        process.ops.insert(id, op);
        process.unsent.insert(id, false);
        self.send_guest_requests(host);
    }

    /// Tells the oracle that the waiting requests of a new holder can take effect from now on.
    pub(super) fn begin_guest_requests(&mut self, host: usize) {
        let guest = self.guest_mut();
        let ops = guest.hosts[host]
            .process
            .iter_mut()
            .flat_map(|it| &mut it.ops);
        let ops = Vec::from_iter(ops.map(|(id, op)| {
            op.issued = guest.oracle.tick();
            (*id, *op)
        }));
        for (id, op) in ops {
            self.begin_request(GUEST_DISK, id, &op);
        }
    }

    /// Passes the requests that wait in the kernel to clientd, as far as it runs, admits them and has buffers.
    pub(crate) fn send_guest_requests(&mut self, host: usize) {
        if !self.hosts[host].guest_device.borrow().is_served || self.is_host_suspended(host) {
            return;
        }
        let Some(process) = self.guest().process(host) else {
            return;
        };
        let unsent = process.unsent.iter().rev();
        let unsent: Vec<_> = unsent
            .map(|(id, is_admitted)| (*id, process.ops[id], *is_admitted))
            .collect();
        for (id, op, is_admitted) in unsent {
            let is_late =
                matches!(op.kind, Kind::Write { .. }) && id.is_multiple_of(LATE_PAYLOAD_PERIOD);
            if is_admitted || self.admit_guest_request(host, id, &op) && !is_late {
                self.submit_guest_request(host, id, &op);
            }
        }
    }

    fn admit_guest_request(&mut self, host: usize, id: u64, op: &InFlight) -> bool {
        let cost = match op.kind {
            Kind::Flush => Cost::Free,
            Kind::Zero { .. } | Kind::Discard => Cost::Discard,
            Kind::Read | Kind::Write { .. } => {
                Cost::Transfer(u32::try_from(op.end - op.start).expect("small") * 512)
            }
        };
        let inbox = self.inbox.clone();
        let answer = self.on_reactor_of(host, GUEST_DISK, |io, client| {
            let is_admitted = client.gate_mut().admit(io, GUEST_DISK, 0, cost);
            if !is_admitted {
                client.wake_guest =
                    Some(Box::new(move || inbox.put(InboxEvent::GuestResumed(host))));
            }
            is_admitted
        });
        self.rare
            .add(Rare::GuestNotAdmitted, (answer == Some(false)).into());
        let is_admitted = answer == Some(true);
        let process = self.guest_mut().hosts[host].process.as_mut();
        process
            .expect("it has a request")
            .unsent
            .insert(id, is_admitted);
        is_admitted
    }

    fn submit_guest_request(&mut self, host: usize, id: u64, op: &InFlight) {
        let is_paused = |_: &mut dyn reactor::Driver, client: &mut Client| {
            client.gate_mut().is_paused(GUEST_DISK)
        };
        let is_held = self.on_reactor_of(host, GUEST_DISK, is_paused) == Some(true);
        let Some(result) = self.submit(Target::on_host(GUEST_DISK, host), id, op) else {
            return;
        };
        let is_write = matches!(op.kind, Kind::Write { .. });
        self.rare
            .add(Rare::GuestWriteHeld, (is_held && is_write).into());
        let process = self.guest_mut().hosts[host].process.as_mut();
        process.expect("it has a request").unsent.remove(&id);
        if result.is_err() {
            self.on_guest_done(host, id, result, &HostBuffer::None);
        }
    }

    pub(super) fn on_guest_done(
        &mut self,
        host: usize,
        id: u64,
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) {
        let process = self.guest_mut().hosts[host].process.as_mut();
        let Some(op) = process.and_then(|process| process.ops.remove(&id)) else {
            return self.fail(format!("guest on host {host}: #{id} completed twice"));
        };
        let target = Target::on_host(GUEST_DISK, host);
        if self.guest().holder == Some(host) {
            if op.kind == (Kind::Write { fua: false }) && result.is_ok() {
                self.on_guest_step(host, Step::Written);
            }
            self.complete_request(target, (id, &op), result, buffer);
            return;
        }
        self.check_result(target, (id, &op), result, false);
        if result.is_ok()
            && let Err(reason) = self.check_request_without_volume(host, &op)
        {
            self.fail(format!(
                "guest on host {host}: #{id} {:?}: {reason}",
                op.kind
            ));
        }
    }

    /// Checks a request that has succeeded on a standby, a superseded host or a failed device.
    fn check_request_without_volume(&self, host: usize, op: &InFlight) -> Result<(), String> {
        let newest = self.guest().newest;
        let is_superseded = self.hosts[host].control.attached(GUEST_DISK) != Some(newest.epoch);
        let is_late_write =
            is_superseded && matches!(op.kind, Kind::Write { .. }) && op.issued > newest.tick;
        if is_late_write || op.kind != Kind::Flush && self.relies_on_device(host) {
            return Err("it succeeds although the host does not hold the volume".into());
        }
        Ok(())
    }
}
