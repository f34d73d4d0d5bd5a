//! Holds the simulator's state for the guest: where it should run, its processes, and the expected data of its disk.

use super::device::GUEST_DISK;
use crate::plan::is_pair_seed;
use crate::sim::Sim;
use crate::sim::in_flight::InFlight;
use crate::sim::sector_requests::SECTORS;
use crate::sim::task::GuestFault;
use control_state::Volume;
use reactor::sim::Prng;
use shardmap::units::{Epoch, VolumeId};
use std::collections::BTreeMap;
use ubs_verify::Oracle;

/// A salt that gives the guest a random stream of its own.
const GUEST_SALT: u64 = 0x6775_6573_7400_0000;

/// A step of a migration that a fault can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    StandingBy,
    Asking,
    Draining,
    Released,
    SwitchedOver,
    Granted,
    Attached,
    Written,
    Leaving,
}

/// The hypervisor's process on one host, for as long as it has the device open.
#[derive(Debug, Default)]
pub(super) struct Process {
    /// The outstanding requests. Their ranges count sectors.
    pub(super) ops: BTreeMap<u64, InFlight>,
    /// Those that the running clientd has not submitted, and whether its gate has admitted them.
    pub(super) unsent: BTreeMap<u64, bool>,
    /// The last lineage of metad in which the host had the volume.
    pub(super) lineage: u16,
    /// The host was removed by force, or its device has failed for a valid reason.
    pub(super) is_abandoned: bool,
    /// The process issues no more requests, and exits after the last one.
    pub(super) is_exiting: bool,
}

#[derive(Debug, Default)]
pub(super) struct Hypervisor {
    pub(super) process: Option<Process>,
    /// The assignment number that the reactor got last.
    pub(super) assignment: Option<u64>,
    /// When the host began the attach since which it may have unflushed writes.
    pub(super) granted_ns: u64,
}

/// The start of the newest attachment that has served the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attach {
    pub(super) epoch: Epoch,
    pub(super) at_ns: u64,
    /// The time on the oracle's clock.
    pub(super) tick: u64,
    /// The lineage that metad had then.
    pub(super) lineage: u16,
}

#[derive(Debug)]
pub(crate) struct Guest {
    pub(super) prng: Prng,
    pub(super) oracle: Oracle,
    pub(super) hosts: Vec<Hypervisor>,
    /// The host on which the guest should run.
    pub(super) source: Option<usize>,
    pub(super) target: Option<usize>,
    /// The host whose device may rely on unflushed writes. The oracle follows only its requests.
    pub(super) holder: Option<usize>,
    pub(super) newest: Attach,
    /// The newest attachment has ended with a release or a clean detach.
    pub(super) is_flushed: bool,
    /// The number of bursts that only read, so that no write hides the damage of a fault.
    pub(super) reading_bursts: u64,
    pub(super) waiting_fault: Option<(Step, GuestFault)>,
    pub(super) is_deleted: bool,
}

impl Guest {
    pub(crate) fn draw(seed: u64, hosts: usize) -> Option<Self> {
        is_pair_seed(seed).then(|| Self {
            prng: Prng::new(seed ^ GUEST_SALT),
            oracle: Oracle::with_reordered_reads(),
            hosts: (0..hosts).map(|_| Hypervisor::default()).collect(),
            source: None,
            target: None,
            holder: None,
            newest: Attach {
                epoch: Epoch(0),
                at_ns: 0,
                tick: 0,
                lineage: 0,
            },
            is_flushed: true,
            reading_bursts: 0,
            waiting_fault: None,
            is_deleted: false,
        })
    }

    pub(crate) const fn oracle(&mut self) -> &mut Oracle {
        &mut self.oracle
    }

    pub(super) fn wants(&self, host: usize) -> bool {
        [self.source, self.target].contains(&Some(host))
    }

    /// Stops wanting the guest on a host. This completes a migration from that host, and cancels one to it.
    pub(super) fn dismiss(&mut self, host: usize) {
        self.target.take_if(|target| *target == host);
        if self.source == Some(host) {
            self.source = self.target.take();
        }
    }

    /// Like `dismiss`, and allows the host's device to fail.
    pub(super) fn abandon(&mut self, host: usize) {
        self.dismiss(host);
        if let Some(process) = &mut self.hosts[host].process {
            process.is_abandoned = true;
        }
    }

    /// Returns whether the host was the holder.
    pub(super) fn end_hold(&mut self, host: usize) -> bool {
        self.holder.take_if(|holder| *holder == host).is_some()
    }

    pub(super) fn process(&self, host: usize) -> Option<&Process> {
        self.hosts[host].process.as_ref()
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.hosts.iter().filter_map(|host| host.process.as_ref())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.processes().all(|process| process.ops.is_empty())
    }
}

impl Sim {
    pub(super) fn guest(&self) -> &Guest {
        self.guest.as_ref().expect("this seed has a guest")
    }

    pub(super) fn guest_mut(&mut self) -> &mut Guest {
        self.guest.as_mut().expect("this seed has a guest")
    }

    pub(super) fn guest_chance(&mut self, one_in: u64) -> bool {
        self.guest_mut().prng.chance(1, one_in)
    }

    pub(super) fn guest_disk(&self) -> &Volume {
        &self.metad.state.volumes[&GUEST_DISK]
    }

    /// Returns whether a volume is the guest's disk, and the operator has not deleted it.
    pub(crate) fn is_guest_disk(&self, id: VolumeId) -> bool {
        id == GUEST_DISK && self.guest.as_ref().is_some_and(|guest| !guest.is_deleted)
    }

    /// Returns the blocks that the guest has ever used.
    pub(crate) fn guest_blocks(&self) -> Vec<u64> {
        let sectors = self.guest().oracle.touched().into_iter();
        let mut blocks: Vec<u64> = sectors.map(|sector| sector / SECTORS).collect();
        blocks.dedup();
        blocks
    }
}
