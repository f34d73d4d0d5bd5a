//! Scripts in which a member crashes while it joins, is the source of a copy, or has unflushed writes.

use super::SETTLED_S;
use super::load::{MS, WRITE};
use crate::cost_plan::WORKING_SET_BLOCKS;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::in_flight::Kind;
use crate::sim::metad::replicas_of;
use crate::sim::task::{FaultEnd, Party};
use crate::stamp::HEAD;

impl Sim {
    pub(super) fn crash_around_join(&mut self, bay: Bay, block: u64) -> Option<()> {
        self.crash_after_join(bay, block)?;
        let mut early = 0;
        for _ in 0..3 {
            early += u64::from(self.crash_before_join(bay)?);
        }
        self.require_at_least("power cuts before the join", early, 1)
    }

    /// The power fails just after a store has joined, and that store returns alone.
    fn crash_after_join(&mut self, bay: Bay, block: u64) -> Option<()> {
        self.log_fault(format_args!("server {bay}: kill -9"));
        self.crash_server(bay.server);
        self.fill(block..block + 8)?;
        self.fill(WORKING_SET_BLOCKS..WORKING_SET_BLOCKS + 8)?;
        self.run_for(SETTLED_S);
        self.boot_server(bay.server);
        self.wait_until("the store has joined", |sim| sim.is_in_sync(bay))?;
        // The store may serve alone only once it has the new stamp (rule T4).
        self.run_until_ns(self.world.now_ns() + 30 * MS, |_| false);
        self.cut_all_power();
        self.boot_server(bay.server);
        self.boot_host(0);
        self.wait_for_holder()?;
        for start in [block, WORKING_SET_BLOCKS] {
            self.must_start(0, Kind::Read, (start, start + 8))?;
        }
        self.run_for(10);
        self.boot_all_servers()?;
        self.wait_until("the reads end", |sim| sim.hosts[0].ops.is_empty())?;
        self.require_recovery(0)
    }

    /// The target of a resilver loses power after it has acknowledged copies, and before it has flushed them. Returns
    /// whether it had not joined yet.
    fn crash_before_join(&mut self, target: Bay) -> Option<bool> {
        self.log_fault(format_args!("server {target}: kill -9"));
        self.crash_server(target.server);
        self.fill_working_set()?;
        self.run_for(SETTLED_S);
        self.boot_server(target.server);
        let has_copy = |sim: &Self| {
            let slices = replicas_of(sim.main_volume(), 0);
            let ids = Vec::from_iter(slices.map(|(store, nsid)| sim.peek(store, nsid, 0, HEAD)));
            ids.iter().all(|id| id.is_ok() && *id == ids[0])
        };
        let began =
            (0..300_000).any(|_| self.run_until_ns(self.world.now_ns() + MS / 10, has_copy));
        self.require_at_least("resilvers that have begun", began.into(), 1)?;
        self.run_for_up_to(MS);
        let is_early = !self.is_in_sync(target);
        self.log_fault(format_args!("server {target}: power cut"));
        self.cut_server(target.server);
        self.boot_all_servers()?;
        self.run_for(SETTLED_S);
        self.require_recovery(0)?;
        self.check_replicas_equal();
        self.finding.is_none().then_some(is_early)
    }

    pub(super) fn lose_each_source(&mut self, first: u64) -> Option<()> {
        let mut block = first;
        for target in self.disks_in_sync() {
            for source in self.other_members(target) {
                for target_crashes in [true, false] {
                    self.miss_write(target, block, target_crashes)?;
                    self.lose_source(source, target)?;
                    block = first + (block + 1 - first) % 8;
                }
            }
        }
        self.require_recovery(0)
    }

    /// The host loses power during a write that misses one member. A member that has crashed is no source of a vote.
    fn miss_write(&mut self, target: Bay, block: u64, target_crashes: bool) -> Option<()> {
        let (host, (node, _)) = (self.hosts[0].node_of(self.volume), self.device(target));
        // While the copy waits for its write-intent bit, the target still offers the old block as a source.
        self.wait_until("the write-intent bits are cleared", |sim| !sim.has_marks())?;
        self.log_fault(format_args!(
            "host 0: power cut during a write that misses server {target}, which crashes {target_crashes}"
        ));
        self.world.partition(host, node);
        if target_crashes {
            self.crash_server(target.server);
        }
        self.must_start(0, Kind::Write { fua: true }, (block, block + 1))?;
        self.run_until_ns(self.world.now_ns() + 10 * MS, |_| false);
        self.crash_host(0, true);
        if !target_crashes || self.fault_prng.chance(1, 2) {
            self.run_for(60); // the store closes the connection, or the write would arrive late
        }
        self.world.heal_partition(host, node);
        self.boot_all_servers()
    }

    /// A member has missed a write. While its disk delays the copy, another member dies, and the vote is repeated.
    fn lose_source(&mut self, source: Bay, target: Bay) -> Option<()> {
        let (node, path) = self.device(target);
        self.boot_host(0);
        self.wait_for_holder()?;
        self.world
            .set_slow_writes(node, path, Some((400 * MS, 1_200 * MS)));
        self.run_until_ns(self.world.now_ns() + 50 * MS, |_| false);
        self.log_fault(format_args!("server {source}: kill -9"));
        self.crash_server(source.server);
        self.run_for(SETTLED_S);
        self.world.set_slow_writes(node, path, None);
        self.boot_all_servers()?;
        self.wait_until_in_sync()?;
        self.run_for(SETTLED_S);
        self.check_replicas_equal();
        self.finding.is_none().then_some(())
    }

    /// A member loses acknowledged writes with its cache, and the host then reaches neither metad nor another member.
    pub(super) fn read_beside_suspect_member(&mut self, bay: Bay) -> Option<()> {
        let host = self.hosts[0].node_of(self.volume);
        let others = self.other_members(bay).into_iter();
        let others = Vec::from_iter(others.map(|other| self.device(other).0));
        self.change_blocks(WRITE, &Vec::from_iter(0..32))?;
        self.log_fault(format_args!(
            "host 0 reaches only server {bay}, which loses power"
        ));
        self.metad.unreachable_from.insert(Party::Host(0));
        for other in &others {
            self.world.partition(host, *other);
        }
        self.cut_server(bay.server);
        self.boot_all_servers()?;
        self.must_start(0, Kind::Read, (0, 32))?;
        self.run_for(60);
        for other in others {
            self.world.heal_partition(host, other);
        }
        self.end_fault(FaultEnd::MetadPartition(Party::Host(0)));
        self.wait_until("the read ends", |sim| sim.hosts[0].ops.is_empty())?;
        self.run_for(SETTLED_S);
        self.require_recovery(0)
    }
}
