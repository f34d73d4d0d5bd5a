//! Fault injection: chooses the faults, times them to hit critical moments, and ends them again.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::task::{CriticalMoment, FaultEnd, Party, Task};
use control_state::{Command, Volume};
use reactor::Errno;
use reactor::sim::{Fault, FaultKind, NodeId};
use shardmap::units::ReplicaId;
use std::collections::BTreeSet;
use volume::StoreState;

const SECOND_NS: u64 = 1_000_000_000;
const NET_NS: (u64, u64) = (20_000, 200_000);

type InjectFn = fn(&mut Sim);

/// The kinds of fault, with their weights.
const KINDS: &[(u64, InjectFn)] = &[
    (16, Sim::kill_a_store),
    (7, Sim::cut_a_store),
    (3, Sim::cut_all_stores),
    (3, Sim::cut_some_stores),
    (5, Sim::stop_a_store),
    (6, Sim::kill_a_client),
    (6, Sim::supersede_client),
    (3, Sim::pause_a_client),
    (5, Sim::move_the_volume),
    (8, Sim::detach_for_a_while),
    (9, Sim::reset_connections),
    (8, Sim::partition),
    (4, Sim::delay_packets),
    (5, Sim::slow_disk),
    (4, Sim::stuck_disk),
    (8, Sim::delay_ops),
    (4, Sim::read_errors),
    (4, Sim::write_errors),
    (1, Sim::flush_error),
    (5, Sim::metad_down),
    (4, Sim::change_leader),
    (4, Sim::lose_replies),
    (4, Sim::cut_from_metad),
    (4, Sim::wipe_a_store),
];

impl Sim {
    /// Runs the period of faults, during which the plan may make one disk slow.
    pub(crate) fn run_faults_for(&mut self, seconds: u64) {
        let Some(late) = self.plan.late_disk else {
            return self.run_for(seconds);
        };
        self.run_for(late.from_s);
        let slots: Vec<_> = self.main_volume().map.slots().collect();
        let (_, store) = slots[late.nth % slots.len()];
        self.make_disk_late(self.bay_of(store), late.late_ms);
        self.rare.note(Rare::LateDisk);
        self.run_for(seconds - late.from_s);
    }

    /// Adds latency to every operation of a disk. Neither time nor a restart cures it.
    pub(crate) fn make_disk_late(&mut self, bay: Bay, late_ms: u64) {
        self.log_fault(format_args!("server {bay}: disk stays {late_ms} ms late"));
        self.medium_mut(bay).set_extra_latency(late_ms * 1_000_000);
    }

    /// Injects a fault, now or at the next critical moment, and schedules the next one.
    pub(crate) fn on_fault(&mut self) {
        if self.faults_ended {
            return;
        }
        match self.fault_prng.below(8) {
            0..=2 => self.inject_any(),
            3 | 4 => self.inject_at(CriticalMoment::Write),
            5 => self.inject_at(CriticalMoment::Change),
            6 => self.inject_at(CriticalMoment::Clean),
            _ => self.inject_at(CriticalMoment::Attach),
        }
        // Faults often come in bursts.
        let mean_ns = self.plan.fault_every_ms * 1_000_000;
        let pause = if self.fault_prng.chance(1, 3) {
            self.fault_prng.within(0, mean_ns / 10)
        } else {
            self.fault_prng.within(mean_ns / 10, mean_ns * 2)
        };
        self.schedule(pause, Task::Fault);
    }

    /// Makes a fault wait for a critical moment. If one is waiting for that moment already, injects the fault now.
    fn inject_at(&mut self, moment: CriticalMoment) {
        if !self.waiting_faults.insert(moment) {
            self.inject_any();
        }
    }

    /// Announces a critical moment, which may trigger a waiting fault.
    pub(crate) fn on_moment(&mut self, moment: CriticalMoment) {
        self.notify_user(moment);
        self.notify_script(moment);
        let odds = match moment {
            CriticalMoment::Write => 8,
            CriticalMoment::Change => 3,
            CriticalMoment::Clean | CriticalMoment::Attach | CriticalMoment::Reconcile => 1,
        };
        if self.waiting_faults.contains(&moment) && self.fault_prng.chance(1, odds) {
            self.waiting_faults.remove(&moment);
            let most_ns = match moment {
                CriticalMoment::Reconcile => 800_000_000,
                CriticalMoment::Attach => 100_000,
                CriticalMoment::Write | CriticalMoment::Change | CriticalMoment::Clean => {
                    [100_000, 1_000_000, 30_000_000][index(&mut self.fault_prng, 3)]
                }
            };
            let pause = self.fault_prng.within(0, most_ns);
            self.schedule(pause, Task::TimedFault(moment));
        }
    }

    /// Injects a fault that was waiting for this moment, preferring those that would do the most harm now.
    pub(crate) fn on_timed_fault(&mut self, moment: CriticalMoment) {
        if self.faults_ended {
            return;
        }
        let likely = self.fault_prng.chance(2, 3);
        match moment {
            // A slow cleaning pass leaves the writes made during it in the caches when it ends.
            CriticalMoment::Clean if !likely => {
                self.delay_all_ops(8);
                self.waiting_faults.insert(CriticalMoment::Clean);
            }
            // The servers return quickly, so no store is removed and any differences persist.
            CriticalMoment::Clean => {
                let servers = self.some_servers();
                self.cut_stores(servers, true, 1);
            }
            CriticalMoment::Write if !likely => {
                let servers = self.some_servers();
                self.cut_stores(servers, true, 1);
                self.waiting_faults.insert(CriticalMoment::Attach);
            }
            CriticalMoment::Attach if likely => {
                self.delay_all_ops(3);
                self.waiting_faults.insert(CriticalMoment::Reconcile);
            }
            CriticalMoment::Reconcile => {
                self.reset_a_member();
                if likely {
                    let pause = self.fault_prng.within(0, 500_000_000);
                    self.schedule(pause, Task::TimedFault(CriticalMoment::Reconcile));
                }
            }
            CriticalMoment::Change if !likely => self.detach_for_a_while(),
            CriticalMoment::Write | CriticalMoment::Change | CriticalMoment::Attach => {
                self.inject_any()
            }
        }
    }

    /// Injects a random fault.
    fn inject_any(&mut self) {
        let total = KINDS.iter().map(|(weight, _)| weight).sum();
        let mut roll = self.fault_prng.below(total);
        for (weight, inject) in KINDS {
            if roll < *weight {
                return inject(self);
            }
            roll -= weight;
        }
    }

    pub(crate) fn log_fault(&mut self, what: std::fmt::Arguments<'_>) {
        self.faults_count += 1;
        self.log(format_args!("FAULT {what}"));
    }

    fn any_server(&mut self) -> usize {
        index(&mut self.fault_prng, self.servers.len())
    }

    fn any_disk(&mut self) -> Bay {
        let server = self.any_server();
        self.any_bay_of(server)
    }

    /// Draws a duration of at most `most_s` seconds, usually a much shorter one.
    fn duration_ns(&mut self, most_s: u64) -> u64 {
        let most_ns = most_s * SECOND_NS;
        match self.fault_prng.below(3) {
            0 => self.fault_prng.within(1_000_000, most_ns / 50),
            1 => self.fault_prng.within(1_000_000, most_ns / 5),
            _ => self.fault_prng.within(1_000_000, most_ns),
        }
    }

    fn end_fault_later(&mut self, most_s: u64, end: FaultEnd) {
        let after = self.duration_ns(most_s);
        self.schedule(after, Task::EndFault(end));
    }

    fn kill_a_store(&mut self) {
        let index = self.any_server();
        if self.servers[index].is_up() {
            self.log_fault(format_args!("server {index}: kill -9"));
            self.rare.note(Rare::StoreKilled);
            self.crash_server(index);
            let after = self.duration_ns(20);
            self.schedule(after, Task::Boot(Party::Server(index)));
        }
    }

    fn cut_a_store(&mut self) {
        let index = self.any_server();
        self.log_fault(format_args!("server {index}: power cut"));
        self.rare.note(Rare::PowerLost);
        self.cut_server(index);
        let after = self.duration_ns(30);
        self.schedule(after, Task::Boot(Party::Server(index)));
    }

    fn cut_all_stores(&mut self) {
        self.rare.note(Rare::PowerLostEverywhere);
        let hosts_too = self.fault_prng.chance(1, 2);
        if hosts_too && self.plan.shared_power {
            return self.cut_everything();
        }
        self.cut_stores((0..self.servers.len()).collect(), hosts_too, 20);
    }

    /// Cuts the power of all machines. They all restart at about the same time, and metad last.
    fn cut_everything(&mut self) {
        self.rare.note(Rare::PoweredOnTogether);
        self.metad.up = false;
        self.cut_stores((0..self.servers.len()).collect(), true, 1);
        let last = self.fault_prng.within(SECOND_NS, 30 * SECOND_NS);
        self.schedule(last, Task::EndFault(FaultEnd::Metad));
    }

    /// Cuts the power of a random subset of the servers, as a blown fuse would.
    fn cut_some_stores(&mut self) {
        let hosts_too = self.fault_prng.chance(1, 2);
        let servers = self.some_servers();
        self.cut_stores(servers, hosts_too, 20);
    }

    fn some_servers(&mut self) -> Vec<usize> {
        let all = 0..self.servers.len();
        all.filter(|_| self.fault_prng.chance(1, 2)).collect()
    }

    pub(crate) fn cut_stores(&mut self, servers: Vec<usize>, hosts_too: bool, most_s: u64) {
        self.log_fault(format_args!(
            "servers {servers:?}: power cut, hosts too {hosts_too}"
        ));
        for index in servers {
            self.cut_server(index);
            let after = self.duration_ns(most_s);
            self.schedule(after, Task::Boot(Party::Server(index)));
        }
        if !hosts_too {
            return;
        }
        for index in 0..self.hosts.len() {
            self.crash_host(index, true);
            let after = self.duration_ns(most_s);
            self.schedule(after, Task::Boot(Party::Host(index)));
        }
    }

    fn stop_a_store(&mut self) {
        let index = self.any_server();
        let server = &self.servers[index];
        if server.listening && !server.stopping {
            self.log_fault(format_args!("server {index}: clean stop requested"));
            self.stop_server(index);
            let after = self.duration_ns(10);
            self.schedule(after, Task::Boot(Party::Server(index)));
        }
    }

    pub(crate) fn current_client(&self) -> Option<usize> {
        let era = self.oracle.era();
        self.hosts.iter().position(|h| h.serving == Some(era))
    }

    fn kill_a_client(&mut self) {
        let index = match self.current_client() {
            Some(index) if self.fault_prng.chance(3, 4) => index,
            _ => index(&mut self.fault_prng, self.hosts.len()),
        };
        if self.hosts[index].is_up() {
            let power = self.fault_prng.chance(1, 3);
            if !power && self.is_stop_planned(index) {
                return self.stop_host(index);
            }
            self.log_fault(format_args!("host {index}: killed, power {power}"));
            self.crash_host(index, power);
            let after = self.duration_ns(10);
            self.schedule(after, Task::Boot(Party::Host(index)));
        }
    }

    /// Suspends the client or cuts it off from metad, and forces its volume onto another host. The old client resumes
    /// later.
    fn supersede_client(&mut self) {
        let Some(old_holder) = self.current_client() else {
            return;
        };
        if self.hosts.len() < 2 || self.is_host_suspended(old_holder) {
            return;
        }
        let successor =
            (old_holder + 1 + index(&mut self.fault_prng, self.hosts.len() - 1)) % self.hosts.len();
        let partitioned = self.fault_prng.chance(1, 3);
        self.log_fault(format_args!(
            "host {old_holder}: superseded by host {successor}, cut off from metad instead of stopped {partitioned}"
        ));
        if partitioned {
            self.metad.unreachable_from.insert(Party::Host(old_holder));
            self.end_fault_later(40, FaultEnd::MetadPartition(Party::Host(old_holder)));
        } else {
            self.suspend_host(old_holder);
            self.end_fault_later(40, FaultEnd::Suspension(old_holder));
        }
        self.move_volume_to(successor, true);
    }

    fn pause_a_client(&mut self) {
        let Some(index) = self.current_client() else {
            return;
        };
        self.log_fault(format_args!("host {index}: suspended"));
        self.suspend_host(index);
        self.end_fault_later(20, FaultEnd::Suspension(index));
    }

    fn move_the_volume(&mut self) {
        let to = index(&mut self.fault_prng, self.hosts.len());
        self.log_fault(format_args!("the volume moves to host {to}"));
        self.move_volume_to(to, false);
    }

    /// Leaves the volume detached for a while: after a clean detach, a forced detach, or the death of its client.
    fn detach_for_a_while(&mut self) {
        if !self.operator.todo.is_empty() || self.main_volume().desired.is_none() {
            return;
        }
        let how = self.fault_prng.below(3);
        self.log_fault(format_args!(
            "the volume is detached for a while, variant {how}"
        ));
        let volume = crate::sim::metad::VOLUME;
        let command = match how {
            0 => Command::ClearDesiredAttachment { volume },
            _ => Command::ForceDetach { volume },
        };
        if let Some(client) = self.current_client().filter(|_| how == 1) {
            self.crash_host(client, false);
            let after = self.duration_ns(10);
            self.schedule(after, Task::Boot(Party::Host(client)));
        }
        self.operator.todo.push_back(command);
        self.operator.idle = true;
        self.operate();
        self.end_fault_later(90, FaultEnd::Detached);
    }

    /// Has the operator detach the volume cleanly, and request it again after `idle_ns`.
    pub(crate) fn detach_for(&mut self, idle_ns: u64) {
        let volume = crate::sim::metad::VOLUME;
        let detach = Command::ClearDesiredAttachment { volume };
        self.operator.todo.push_back(detach);
        self.operator.idle = true;
        self.operate();
        self.schedule(idle_ns, Task::EndFault(FaultEnd::Detached));
    }

    /// Ends the detached period by requesting the volume on a random host.
    fn request_attach(&mut self) {
        if !std::mem::take(&mut self.operator.idle) {
            return;
        }
        let host = index(&mut self.fault_prng, self.hosts.len());
        let Some(id) = self.hosts[host].id else {
            self.operator.idle = true;
            return self.schedule(SECOND_NS / 2, Task::EndFault(FaultEnd::Detached));
        };
        let volume = crate::sim::metad::VOLUME;
        let command = Command::SetDesiredAttachment { volume, host: id };
        self.operator.todo.push_back(command);
        self.operator.target_host = host;
        self.operate();
    }

    /// Returns the number of machines: the servers, the hosts, the host of the clones, and the backup machine.
    fn machine_count(&self) -> usize {
        self.servers.len() + self.hosts.len() + 2
    }

    /// Returns the simulated nodes of a machine, or none if this seed lacks it.
    pub(crate) fn nodes_of(&self, machine: usize) -> Vec<NodeId> {
        match machine.checked_sub(self.servers.len()) {
            None => self.servers[machine].nodes().collect(),
            Some(host) if host < self.hosts.len() => self.hosts[host].nodes.to_vec(),
            Some(host) if host == self.hosts.len() => {
                Vec::from_iter(self.clones.visits.as_ref().map(|it| it.node))
            }
            Some(_) => Vec::from_iter(self.backup_node()),
        }
    }

    /// Returns every pair of nodes between two machines.
    pub(crate) fn between(&self, a: usize, b: usize) -> Vec<(NodeId, NodeId)> {
        let (ours, theirs) = (self.nodes_of(a), self.nodes_of(b));
        let to_all = |node: NodeId| theirs.iter().map(move |other| (node, *other));
        ours.into_iter().flat_map(to_all).collect()
    }

    /// Picks a server and any other machine, usually the holder of the main volume.
    pub(crate) fn any_pair(&mut self) -> (usize, usize) {
        let server = self.any_server();
        if self.fault_prng.chance(1, 4) {
            let mut others = Vec::from_iter(0..self.machine_count());
            others.retain(|other| *other != server && !self.nodes_of(*other).is_empty());
            return (server, others[index(&mut self.fault_prng, others.len())]);
        }
        let resilverer = self.resilvering_server().filter(|other| *other != server);
        if let Some(other) = resilverer
            && self.fault_prng.chance(3, 4)
        {
            return (server, other);
        }
        let host = match self.current_client() {
            Some(host) if self.fault_prng.chance(3, 4) => host,
            _ => index(&mut self.fault_prng, self.hosts.len()),
        };
        (server, self.servers.len() + host)
    }

    fn reset_connections(&mut self) {
        let (a, b) = self.any_pair();
        self.log_fault(format_args!(
            "connections between nodes {a} and {b} are reset"
        ));
        for (a, b) in self.between(a, b) {
            self.world.reset_between(a, b);
        }
    }

    /// Resets the client's connections to one member, which may be the source of a copy.
    fn reset_a_member(&mut self) {
        let client = self
            .current_client()
            .map(|host| self.hosts[host].node_of(self.volume));
        // An offline resilver runs on the first reactor.
        let resilverer = self
            .resilvering_server()
            .map(|server| self.nodes_of(server)[0]);
        let Some(client) = resilverer.or(client) else {
            return;
        };
        let members: Vec<ReplicaId> = self.main_volume().isr.iter().copied().collect();
        let store = members[index(&mut self.fault_prng, members.len())];
        let bay = self.bay_of(store);
        let server = bay.server;
        self.log_fault(format_args!(
            "connections between the client and server {server} are reset"
        ));
        let (node, _) = self.device(bay);
        self.world.reset_between(client, node);
    }

    fn partition(&mut self) {
        let (a, b) = self.any_pair();
        let direction = self.fault_prng.below(3);
        self.log_fault(format_args!(
            "nodes {a} and {b} are partitioned, direction {direction}"
        ));
        for (a, b) in self.between(a, b) {
            match direction {
                0 => self.world.partition(a, b),
                1 => self.world.partition_one_way(a, b),
                _ => self.world.partition_one_way(b, a),
            }
        }
        self.end_fault_later(30, FaultEnd::Partition(a, b));
    }

    fn delay_packets(&mut self) {
        let most = [2_000_000, 20_000_000, 300_000_000][index(&mut self.fault_prng, 3)];
        self.log_fault(format_args!("packets take up to {} ms", most / 1_000_000));
        self.world.set_net_delay((20_000, most));
        self.end_fault_later(8, FaultEnd::Net);
    }

    fn slow_disk(&mut self) {
        let bay = self.any_disk();
        let most = self.fault_prng.within(1_000_000, 60_000_000);
        self.log_fault(format_args!(
            "server {bay}: disk takes up to {} ms",
            most / 1_000_000
        ));
        let (node, path) = self.device(bay);
        self.world.set_disk_delay(node, path, Some((100_000, most)));
        self.end_fault_later(15, FaultEnd::SlowDisk(bay));
    }

    fn stuck_disk(&mut self) {
        let bay = self.any_disk();
        self.log_fault(format_args!("server {bay}: disk is stuck"));
        let (node, path) = self.device(bay);
        self.world.set_stuck(node, path, true);
        self.end_fault_later(20, FaultEnd::StuckDisk(bay));
    }

    /// Simulates a device that retries internally: some operations take very long, and later ones overtake them.
    fn delay_ops(&mut self) {
        let bay = self.any_disk();
        let one_in = [2, 8, 40][index(&mut self.fault_prng, 3)];
        let most = self.fault_prng.within(20, 8_000);
        self.delay_ops_of(bay, one_in, most, 20);
    }

    fn delay_all_ops(&mut self, one_in: u64) {
        for bay in self.bays() {
            let most = self.fault_prng.within(20, 2_000);
            self.delay_ops_of(bay, one_in, most, 5);
        }
    }

    fn delay_ops_of(&mut self, bay: Bay, one_in: u64, most: u64, duration_s: u64) {
        self.log_fault(format_args!(
            "server {bay}: one op of its disk in {one_in} takes up to {most} ms"
        ));
        let (node, path) = self.device(bay);
        let held = (1_000_000, most * 1_000_000);
        self.world
            .set_disk_latency_outliers(node, path, Some((one_in, held)));
        self.end_fault_later(duration_s, FaultEnd::DelayedOps(bay));
    }

    fn disk_errors(&mut self, kind: FaultKind, times: u32) {
        let bay = self.any_disk();
        self.log_fault(format_args!("server {bay}: {times} {kind:?} errors"));
        let fault = Fault {
            kind,
            range_bytes: 0..self.medium(bay).size_bytes(),
            errno: Errno::IO,
            times,
        };
        self.medium_mut(bay).inject(fault);
    }

    fn read_errors(&mut self) {
        let times = self.fault_prng.within(1, 6);
        self.disk_errors(FaultKind::Read, u32::try_from(times).expect("small"));
    }

    fn write_errors(&mut self) {
        let times = self.fault_prng.within(1, 3);
        self.disk_errors(FaultKind::Write, u32::try_from(times).expect("small"));
    }

    fn flush_error(&mut self) {
        self.disk_errors(FaultKind::Flush, 1);
    }

    fn metad_down(&mut self) {
        self.log_fault(format_args!("metad is down"));
        self.metad.up = false;
        self.end_fault_later(30, FaultEnd::Metad);
    }

    fn lose_replies(&mut self) {
        self.log_fault(format_args!("metad's replies are lost"));
        self.metad.lossy = true;
        self.end_fault_later(30, FaultEnd::LostReplies);
    }

    fn cut_from_metad(&mut self) {
        let party = match self.current_client() {
            Some(host) if self.fault_prng.chance(1, 2) => Party::Host(host),
            _ if self.fault_prng.chance(1, 4) => {
                Party::Host(index(&mut self.fault_prng, self.hosts.len()))
            }
            _ => Party::Server(self.any_server()),
        };
        self.log_fault(format_args!("{party:?} is cut off from metad"));
        self.metad.unreachable_from.insert(party);
        self.end_fault_later(20, FaultEnd::MetadPartition(party));
    }

    /// Replaces the disk of one store with a blank one that has the same identity.
    ///
    /// This is done only while the disks of all other in-sync stores are intact, because only that case is guaranteed.
    /// A store counts as removed as soon as metad is asked to remove it.
    fn wipe_a_store(&mut self) {
        let slots = self.main_volume().map.slots();
        let all: Vec<Bay> = slots.map(|(_, store)| self.bay_of(store)).collect();
        let bay = all[index(&mut self.fault_prng, all.len())];
        let after = self.duration_ns(10);
        if self.wipe(bay, (after, after)) && self.fault_prng.chance(1, 3) {
            self.crash_another_server(bay.server, &all);
        }
    }

    /// Crashes another server of the volume, which keeps its disk. The loss of the first disk is still undetected at
    /// that point, because its connections appear to be alive.
    fn crash_another_server(&mut self, lost: usize, all: &[Bay]) {
        let servers = all.iter().map(|bay| bay.server);
        let others: Vec<usize> = servers.filter(|server| *server != lost).collect();
        if others.is_empty() {
            return;
        }
        let other = others[index(&mut self.fault_prng, others.len())];
        if self.servers[other].is_up() {
            self.log_fault(format_args!(
                "server {other}: kill -9 before the disk loss is detected"
            ));
            self.rare.note(Rare::StoreKilled);
            self.crash_server(other);
            let after = self.duration_ns(20);
            self.schedule(after, Task::Boot(Party::Server(other)));
        }
    }

    /// Returns whether the disk of one store may be lost now.
    pub(crate) fn may_lose_a_disk(&self) -> bool {
        let volume = self.main_volume();
        let is_complete = volume.out_of_sync().next().is_none()
            && self.no_slice_is_incomplete()
            && !self.membership_is_changing();
        let mut volumes = self.metad.state.volumes.values();
        // Until the membership is verified, it is unknown which stores are in sync.
        volumes.all(has_two_replicas)
            && self.losses.is_none()
            && volume.verified
            && is_complete
            && self.clones_are_replicated()
            && !self.has_failed_disks()
            && self.wiped_at_seq.is_none_or(|at| volume.seq > at)
            && has_two_replicas(&self.without_suspects())
    }

    /// Returns the volume without the stores that any client suspects of having lost writes, because their data does
    /// not count.
    fn without_suspects(&self) -> Volume {
        let mut volume = self.main_volume().clone();
        for status in (0..self.hosts.len()).filter_map(|host| self.status_of(host)) {
            let stores = status.stores.iter();
            let suspects = stores.filter(|(_, store)| store.state == StoreState::Suspect);
            suspects.for_each(|(store, _)| _ = volume.isr.remove(store));
        }
        volume
    }

    /// Replaces the disk in this bay with a blank one. Returns false if no disk may be lost now.
    pub(crate) fn wipe(&mut self, bay: Bay, back_ns: (u64, u64)) -> bool {
        if !self.may_lose_a_disk() {
            return false;
        }
        let seq = self.main_volume().seq;
        self.log_fault(format_args!(
            "server {bay}: its disk is lost and replaced by a blank one"
        ));
        self.rare.note(Rare::StoreWiped);
        // The in-sync set must change before the next loss, because this store has to leave and rejoin.
        self.wiped_at_seq = Some(seq);
        self.cut_server(bay.server);
        self.give_blank_store(bay);
        self.forget_image(bay);
        self.record_loss(bay);
        self.restart_server(bay.server, back_ns);
        true
    }

    /// Returns whether every slice of the volume exists and is complete. This is false while a store is offline.
    pub(crate) fn no_slice_is_incomplete(&self) -> bool {
        let volume = self.main_volume();
        let mut parts = volume.slices_by_slot();
        parts.all(|(_, store, nsid)| self.slice_is_incomplete(store, nsid) == Some(false))
    }

    /// Returns whether a store reports its slice as incomplete.
    pub(crate) fn is_incomplete(&self, store: ReplicaId, nsid: shardmap::units::Nsid) -> bool {
        self.slice_is_incomplete(store, nsid) == Some(true)
    }

    /// Returns whether a slice is incomplete or held, or `None` if it is missing or its store is offline.
    pub(crate) fn slice_is_incomplete(
        &self,
        store: ReplicaId,
        nsid: shardmap::units::Nsid,
    ) -> Option<bool> {
        let slice = self.with_store(store.real_id(), |s| s.slice(nsid))??;
        Some(slice.incomplete || slice.held)
    }

    pub(crate) fn end_fault(&mut self, end: FaultEnd) {
        self.log(format_args!("fault ends: {end:?}"));
        match end {
            FaultEnd::Net => self.world.set_net_delay(NET_NS),
            FaultEnd::Partition(a, b) => {
                for (a, b) in self.between(a, b) {
                    self.world.heal_partition(a, b);
                }
            }
            FaultEnd::SlowDisk(bay) => {
                let (node, path) = self.device(bay);
                self.world.set_disk_delay(node, path, None);
            }
            FaultEnd::StuckDisk(bay) => {
                let (node, path) = self.device(bay);
                self.world.set_stuck(node, path, false);
            }
            FaultEnd::DelayedOps(bay) => {
                let (node, path) = self.device(bay);
                self.world.set_disk_latency_outliers(node, path, None);
            }
            FaultEnd::DiskFailure(bay) => self.end_unnoticed_failure(bay),
            FaultEnd::Suspension(index) => self.resume_host(index),
            FaultEnd::Metad => self.end_metad_outage(),
            FaultEnd::LostReplies => self.metad.lossy = false,
            FaultEnd::MetadPartition(party) => {
                self.metad.unreachable_from.remove(&party);
            }
            FaultEnd::Detached => self.request_attach(),
        }
    }

    pub(crate) fn end_all_faults(&mut self) {
        self.faults_ended = true;
        self.corruption.ended_ns = self.world.now_ns();
        self.log(format_args!("all faults end"));
        self.end_script();
        let payloads = self.world.stop_corrupting_payloads();
        self.rare.add(Rare::PayloadCorrupted, payloads);
        self.end_s3_faults();
        self.end_security_faults();
        self.end_guest_faults();
        for end in [FaultEnd::Net, FaultEnd::Metad, FaultEnd::LostReplies] {
            self.end_fault(end);
        }
        self.metad.unreachable_from.clear();
        for server in 0..self.servers.len() {
            for other in 0..self.machine_count() {
                self.end_fault(FaultEnd::Partition(server, other));
            }
            for bay in self.bays_of(server) {
                self.end_fault(FaultEnd::SlowDisk(bay));
                self.end_fault(FaultEnd::StuckDisk(bay));
                self.end_fault(FaultEnd::DelayedOps(bay));
                self.recover_disk(bay);
                self.medium_mut(bay).set_extra_latency(0);
                self.medium_mut(bay).clear_faults();
            }
            self.schedule(0, Task::Boot(Party::Server(server)));
        }
        for host in 0..self.hosts.len() {
            self.resume_host(host);
            self.schedule(0, Task::Boot(Party::Host(host)));
        }
        self.end_fault(FaultEnd::Detached);
    }

    /// Has the operator move the volume to a host, after a clean or a forced detach.
    pub(crate) fn move_volume_to(&mut self, host: usize, force: bool) {
        if !self.operator.todo.is_empty() {
            return;
        }
        let Some(id) = self.hosts[host].id else {
            return;
        };
        let volume = crate::sim::metad::VOLUME;
        let first = if force {
            Command::ForceDetach { volume }
        } else {
            Command::ClearDesiredAttachment { volume }
        };
        self.operator.todo.push_back(first);
        self.operator
            .todo
            .push_back(Command::SetDesiredAttachment { volume, host: id });
        (self.operator.target_host, self.operator.idle) = (host, false);
        self.operate();
    }

    /// Detaches and reattaches a failed device.
    pub(crate) fn on_reattach(&mut self, host: usize) {
        let it = &self.hosts[host];
        if !it.failed || it.attached().is_none() || it.detaching_since_ns.is_some() {
            return;
        }
        if it.id == self.main_volume().desired {
            self.move_volume_to(host, false);
        }
        // Repeat until the device is gone, because the operator may be busy or the host may not have been notified.
        let boot_id = self.hosts[host].boot_id;
        self.schedule(3 * SECOND_NS, Task::Reattach(Party::Host(host), boot_id));
    }
}

/// Returns whether each shard is in sync on at least two disks. A clone may have fewer replicas than its parent.
fn has_two_replicas(volume: &Volume) -> bool {
    let mut shards = volume.map.period();
    shards.all(|shard| {
        let stores = volume.map.stores_of(shard);
        let members = stores.filter(|store| volume.isr.contains(store));
        members
            .map(ReplicaId::real_id)
            .collect::<BTreeSet<_>>()
            .len()
            > 1
    })
}
