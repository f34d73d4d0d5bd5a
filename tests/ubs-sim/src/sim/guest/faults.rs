//! Injects faults at the steps of a migration, in addition to the random faults of every seed.

use super::state::Step;
use crate::plan::index;
use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::task::{FaultEnd, GuestFault, Party, Task};

const STEPS: [Step; 9] = [
    Step::StandingBy,
    Step::Asking,
    Step::Draining,
    Step::Released,
    Step::SwitchedOver,
    Step::Granted,
    Step::Attached,
    Step::Written,
    Step::Leaving,
];
const FAULTS: [GuestFault; 10] = [
    GuestFault::Crash {
        on_peer: false,
        loses_power: false,
    },
    GuestFault::Crash {
        on_peer: false,
        loses_power: true,
    },
    GuestFault::Crash {
        on_peer: true,
        loses_power: false,
    },
    GuestFault::Crash {
        on_peer: true,
        loses_power: true,
    },
    GuestFault::Suspend,
    GuestFault::ChangeLeader,
    GuestFault::StopMetad,
    GuestFault::RestoreMetad,
    GuestFault::CutServers,
    GuestFault::FailRecord,
];
/// The faults that need the flush of a release, the deletion of the "released" record, and the single use of `equal`.
const HAZARDS: [(Step, GuestFault); 3] = [
    (Step::Released, GuestFault::CutServers),
    (Step::Written, GuestFault::CrashWithServers),
    (Step::Written, GuestFault::BeginUnequalWrite),
];
/// The longest delays between a step and its fault. The first is shorter than any message to metad.
const DELAYS_NS: [u64; 4] = [100_000, 100_000, 2_000_000, 10_000_000];
const OUTAGES_NS: [u64; 3] = [50_000_000, 1_000_000_000, 12_000_000_000];
/// The time in which a write usually reaches the disk of a connected server.
const WRITE_NS: u64 = 5_000_000;

impl Sim {
    /// Makes a fault wait for a step. It replaces one whose step has not come.
    pub(super) fn plan_guest_fault(&mut self) {
        let guest = self.guest_mut();
        let prng = &mut guest.prng;
        guest.waiting_fault = Some(if prng.chance(2, 5) {
            HAZARDS[index(prng, HAZARDS.len())]
        } else {
            (
                STEPS[index(prng, STEPS.len())],
                FAULTS[index(prng, FAULTS.len())],
            )
        });
    }

    pub(super) fn on_guest_step(&mut self, host: usize, step: Step) {
        if let Some((_, fault)) = self
            .guest_mut()
            .waiting_fault
            .take_if(|(at, _)| *at == step)
        {
            self.schedule_within_any(&DELAYS_NS, Task::GuestFault(host, fault));
        }
    }

    fn schedule_within_any(&mut self, limits_ns: &[u64], task: Task) {
        let prng = &mut self.guest_mut().prng;
        let limit_ns = limits_ns[index(prng, limits_ns.len())];
        let after_ns = prng.below(limit_ns);
        self.schedule(after_ns, task);
    }

    pub(crate) fn inject_guest_fault(&mut self, host: usize, fault: GuestFault) {
        if self.faults_ended {
            return;
        }
        self.log_fault(format_args!("guest on host {host}: {fault:?}"));
        let guest = self.guest_mut();
        guest.reading_bursts = guest.reading_bursts.max(2);
        let peer = [guest.source, guest.target]
            .into_iter()
            .flatten()
            .find(|other| *other != host);
        match fault {
            GuestFault::Crash {
                on_peer,
                loses_power,
            } => {
                self.restart_hypervisor(peer.filter(|_| on_peer).unwrap_or(host), loses_power);
            }
            GuestFault::Suspend => {
                self.suspend_host(host);
                self.schedule_within_any(&OUTAGES_NS, Task::EndFault(FaultEnd::Suspension(host)));
            }
            GuestFault::ChangeLeader => self.change_leader(),
            GuestFault::StopMetad => {
                self.metad.up = false;
                self.schedule_within_any(&OUTAGES_NS, Task::EndFault(FaultEnd::Metad));
            }
            GuestFault::RestoreMetad => self.on_restore(),
            GuestFault::CutServers => self.cut_stores((0..self.servers.len()).collect(), false, 1),
            GuestFault::CrashWithServers => {
                self.restart_hypervisor(host, false);
                self.cut_stores((0..self.servers.len()).collect(), false, 1);
            }
            GuestFault::FailRecord => {
                let count = self.guest_mut().prng.within(1, 3);
                self.hosts[host].guest_device.borrow_mut().record_faults = count;
            }
            GuestFault::BeginUnequalWrite => self.begin_unequal_write(host),
            GuestFault::EndUnequalWrite(server) => {
                let machine = self.servers.len() + host;
                for (a, b) in self.between(server, machine) {
                    self.world.reset_between(a, b);
                }
                self.restart_hypervisor(host, true);
                self.end_fault(FaultEnd::Partition(server, machine));
            }
        }
    }

    pub(crate) fn end_guest_faults(&mut self) {
        for host in &self.hosts {
            host.guest_device.borrow_mut().record_faults = 0;
        }
    }

    fn restart_hypervisor(&mut self, host: usize, loses_power: bool) {
        self.crash_host(host, loses_power);
        self.schedule_within_any(&OUTAGES_NS, Task::Boot(Party::Host(host)));
    }

    /// Makes the replicas differ, although no store restarts and the membership stays the same.
    fn begin_unequal_write(&mut self, host: usize) {
        if !self.can_issue_guest_io(host) {
            return;
        }
        let members: Vec<_> = self.guest_disk().isr.iter().copied().collect();
        let store = members[index(&mut self.guest_mut().prng, members.len())];
        let server = self.bay_of(store).server;
        for (a, b) in self.between(server, self.servers.len() + host) {
            self.world.partition(a, b);
        }
        for area in self.guest_areas(host) {
            self.start_guest_io(host, Kind::Write { fua: false }, area);
        }
        self.schedule(
            WRITE_NS,
            Task::GuestFault(host, GuestFault::EndUnequalWrite(server)),
        );
    }
}
