//! Scripts for the hazards of checksums and crash recovery. Each knows how many guesses and errors its faults justify.
//!
//! The numbered rules are in `docs/internals/replication-integrity.md`.

use super::SETTLED_S;
use super::load::{MS, WRITE};
use crate::cost_plan::{CrashScript, WORKING_SET_BLOCKS};
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::corruption::{Area, BlockCopy};
use crate::sim::in_flight::Kind;
use crate::sim::metad::replicas_of;
use crate::sim::task::Party;
use crate::stamp::HEAD;
use control_state::DurableChecksums;

/// What happens to the client when all servers lose power.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientOutcome {
    Crashes,
    Survives,
    /// It survives, and another client follows it while only one server is back.
    IsReplaced,
}

impl Sim {
    pub(super) fn run_crash_script(&mut self, script: CrashScript) -> Option<()> {
        self.fill_working_set()?;
        self.fill_working_set()?;
        self.run_for(SETTLED_S);
        let block = self.fault_prng.below(WORKING_SET_BLOCKS - 8);
        let bay = self.choose(&self.disks_in_sync());
        match script {
            CrashScript::SecondCrash => {
                self.crash_during_recovery(block)?;
                self.crash_with_durable_checksums(block)
            }
            CrashScript::PendingSnapshot => self.crash_with_pending_snapshot(block),
            CrashScript::BootOneByOne => {
                for outcome in [ClientOutcome::IsReplaced, ClientOutcome::Crashes] {
                    self.boot_one_by_one(bay, block, outcome)?;
                    self.require_recovery(0)?;
                    self.run_for(SETTLED_S);
                }
                self.boot_minutes_apart(bay, block)?;
                self.boot_beside_unproven_peers(bay, block)
            }
            CrashScript::StaleReplica => self.crash_beside_stale_replicas(bay, block),
            CrashScript::NewestRecord => self.corrupt_newest_records(),
            CrashScript::OneReplica => {
                self.crash_only_replica(bay, block)?;
                self.crash_with_durable_checksums(block)
            }
            CrashScript::StrayWrite { store_crashes } => {
                self.write_to_one_member(bay, block, store_crashes)
            }
            CrashScript::AfterJoin => self.crash_around_join(bay, block),
            CrashScript::LostSource { .. } => {
                self.lose_each_source(block)?;
                let mut members = self.disks_in_sync().into_iter();
                members.try_for_each(|member| self.read_beside_suspect_member(member))
            }
        }
    }

    /// Rule Q1: each block is intact on only one member, and the power fails repeatedly.
    fn crash_during_recovery(&mut self, first: u64) -> Option<()> {
        self.corrupt_all_but_one_copy(first);
        for _ in 0..self.fault_prng.within(2, 4) {
            self.cut_all_power();
            self.boot_all_servers()?;
            self.boot_host(0);
            self.wait_for_holder()?;
            self.run_for_up_to(5 * MS);
        }
        self.require_recovery(0)
    }

    /// The stores have begun a snapshot, but metad has not recorded it as complete.
    fn crash_with_pending_snapshot(&mut self, first: u64) -> Option<()> {
        self.corrupt_all_but_one_copy(first);
        self.change_blocks(WRITE, &[first + 7])?;
        self.flush()?;
        self.create_snapshot();
        self.wait_until("the host has heard of the snapshot", |sim| {
            !sim.hosts[0].update_due
        })?;
        let has_begun = |sim: &Self| {
            let mut slices = replicas_of(sim.main_volume(), first);
            slices.all(|(store, nsid)| {
                sim.generations_of(store, nsid)
                    .is_some_and(|it| !it.snapshots.is_empty())
            })
        };
        let began =
            (0..10_000).any(|_| self.run_until_ns(self.world.now_ns() + MS / 50, has_begun));
        self.run_for_up_to(MS / 4);
        let is_pending = began && self.main_volume().pending_snapshot().is_some();
        self.require_at_least("pending snapshots", is_pending.into(), 1)?;
        self.cut_all_power();
        self.boot_all_servers()?;
        self.boot_host(0);
        self.wait_until_in_sync()?;
        // A store that has completed the snapshot takes no write to it, so its server must heal it.
        self.check_corruption_is_healed(self.volume);
        self.require_recovery(0)?;
        self.check_snapshots("after the crash");
        Some(())
    }

    /// Rule Q4: the corrupt block is the last write, so no copy is proven. Two peers outvote it, but one cannot.
    fn boot_beside_unproven_peers(&mut self, first: Bay, block: u64) -> Option<()> {
        let has_one_peer = self.other_members(first).len() == 1;
        self.boot_one_by_one(first, block, ClientOutcome::Survives)?;
        self.wait_until_in_sync()?;
        self.wait_until("the read ends", |sim| sim.hosts[0].ops.is_empty())?;
        // The peer's checksum can ride with an unrelated record (rule J1), and then there is no guess.
        if has_one_peer && self.guesses.count > 0 {
            self.wait_until("metad lists exactly the guessed block", |sim| {
                let ranges = sim.main_volume().guesses.ranges.iter();
                ranges.map(|it| (it.start, it.blocks)).eq([(block, 1)])
            })?;
            self.overwrite_only_guess(block)?;
        }
        self.require_recovery(has_one_peer.into())
    }

    /// Rule Q7: a write to another block leaves the list as it is, and a write to the guessed one empties it.
    fn overwrite_only_guess(&mut self, block: u64) -> Option<()> {
        let listed = |sim: &Self| sim.main_volume().guesses.ranges.len() as u64;
        self.run_for(SETTLED_S);
        self.fill(block + 1..block + 2)?;
        self.run_for(SETTLED_S);
        self.require_at_least("listed guesses", listed(self), 1)?;
        self.change_blocks(WRITE, &[block])?;
        self.wait_until("the guess has left the list", |sim| listed(sim) == 0)
    }

    /// Rules I8 and Q6: the last write is corrupt on the first server, which crashes again. The second joins it long
    /// before the third boots.
    fn boot_minutes_apart(&mut self, first: Bay, block: u64) -> Option<()> {
        let [second, _] = self.other_members(first)[..] else {
            return Some(());
        };
        let copy = self.copy_on(first, block);
        self.fill(block..block + 1)?;
        self.cut_all_power();
        self.corrupt_page(first, Area::Data, copy.offset_bytes);
        for crashes_again in [true, false] {
            self.boot_server(first.server);
            self.boot_host(0);
            self.run_requests(Kind::Read, &[(block + 2, block + 3)])?;
            self.run_for(20);
            if crashes_again {
                self.cut_all_power();
            }
        }
        self.boot_server(second.server);
        self.run_for(60);
        self.wait_until("the second store has joined", |sim| sim.is_in_sync(second))?;
        self.boot_all_servers()?;
        self.require_recovery(0)?;
        self.run_for(SETTLED_S);
        Some(())
    }

    /// Rules I5 and Q3: the first server to boot has a corrupt block, which the application reads.
    fn boot_one_by_one(&mut self, first: Bay, block: u64, outcome: ClientOutcome) -> Option<()> {
        let copy = self.copy_on(first, block);
        let is_long_outage = self.fault_prng.chance(1, 3);
        // A surviving client votes only on unsettled blocks. A new one votes on their whole regions.
        let written = if outcome == ClientOutcome::Survives {
            block
        } else {
            block ^ 1
        };
        let unaffected = [(block + 2, block + 3)];
        self.fill(written..written + 1)?;
        if outcome == ClientOutcome::Crashes {
            self.cut_all_power();
        } else {
            self.log_fault(format_args!("all servers: power cut"));
            (0..self.servers.len()).for_each(|server| self.cut_server(server));
        }
        self.corrupt_page(first, Area::Data, copy.offset_bytes);
        self.boot_server(first.server);
        if outcome == ClientOutcome::IsReplaced {
            self.wait_until("one member is left", |sim| sim.disks_in_sync() == [first])?;
            self.run_requests(Kind::Read, &unaffected)?;
            let loses_power = self.fault_prng.chance(1, 2);
            self.log_fault(format_args!("host 0: crash, power cut {loses_power}"));
            self.crash_host(0, loses_power);
        }
        self.boot_host(0);
        self.run_requests(Kind::Read, &unaffected)?;
        // Unless a request needs the block, the client must wait for any length of time.
        if is_long_outage {
            self.run_for(200);
        } else {
            self.must_start(0, Kind::Read, (block, block + 1))?;
        }
        for server in 0..self.servers.len() {
            self.run_for_up_to(10_000 * MS);
            self.boot_server(server);
        }
        Some(())
    }

    /// Rule I2: a flushed write is doubtful, and the stale replicas match its old checksum.
    fn crash_beside_stale_replicas(&mut self, last: Bay, block: u64) -> Option<()> {
        for other in self.other_members(last) {
            self.log_fault(format_args!("server {other}: kill -9"));
            self.crash_server(other.server);
        }
        self.fill(block + 1..block + 2)?;
        self.run_for(SETTLED_S);
        self.fill(block..block + 1)?;
        self.cut_all_power();
        self.boot_all_servers()?;
        self.run_for(60); // the scrub finds the mismatch
        self.boot_host(0);
        self.require_recovery(1)
    }

    /// Rule J4: the newest record of each store maps flushed data, and its first copy has a bad sector.
    fn corrupt_newest_records(&mut self) -> Option<()> {
        self.fill(WORKING_SET_BLOCKS..WORKING_SET_BLOCKS + 4)?;
        self.cut_all_power();
        for bay in self.disks_in_sync() {
            let page = self.newest_pages(bay, Area::Journal)[0];
            self.corrupt_page(bay, Area::Journal, page);
        }
        self.boot_all_servers()?;
        self.boot_host(0);
        self.require_recovery(0)
    }

    /// Rules P3 and I4: the last write is a guess, and a corrupt block stays an error through both kinds of crash.
    fn crash_only_replica(&mut self, bay: Bay, block: u64) -> Option<()> {
        let (corrupt, written) = ((block, block + 1), (block + 1, block + 2));
        self.corrupt_page(bay, Area::Data, self.copy_on(bay, block).offset_bytes);
        self.fill(written.0..written.1)?;
        self.log_fault(format_args!("server {bay}: power cut"));
        self.cut_server(bay.server);
        self.boot_server(bay.server);
        for _ in 0..2 {
            self.run_requests(Kind::Read, &[written])?;
            self.run_for(SETTLED_S);
            self.must_start(0, Kind::Read, corrupt)?;
            self.wait_until("the read ends", |sim| sim.hosts[0].ops.is_empty())?;
            let errors = std::mem::take(&mut self.failed_requests);
            self.require_at_least("failed reads of the corrupt block", errors, 1)?;
            self.fill(block + 2..block + 3)?; // the region stays marked
            self.run_for(SETTLED_S);
            self.cut_all_power();
            self.boot_all_servers()?;
            self.boot_host(0);
        }
        let is_recorded = self.has_recorded_guess(self.copy_on(bay, written.0));
        self.require_at_least("guesses on record after two crashes", is_recorded.into(), 1)?;
        self.fill(corrupt.0..corrupt.1)?;
        self.require_recovery(1)
    }

    /// Rules J5 and J6: the power fails after flushed and unflushed overwrites, and again during the recovery.
    fn crash_with_durable_checksums(&mut self, first: u64) -> Option<()> {
        self.set_durable_checksums(self.volume, DurableChecksums::On);
        for bay in self.bays() {
            self.medium_mut(bay).set_sector_bytes(4096);
        }
        let guesses = self.guesses.count;
        for _ in 0..3 {
            self.fill(first..first + 8)?;
            self.run_for(SETTLED_S);
        }
        // Like `ubsctl volume set --wait`. A server that has just rebooted may not be registered yet.
        self.wait_until("the stores have durable checksums", |sim| {
            let mut copies = sim.copies_of(first);
            copies.all(|copy| sim.has_durable_checksums(copy))
        })?;
        for _ in 0..3 {
            self.fill(first..first + 4)?;
            self.change_blocks(WRITE, &[first + 3, first + 4, first + 5])?;
            self.must_start(0, WRITE, (first + 5, first + 8))?;
            for _ in 0..2 {
                self.run_for_up_to(2 * MS);
                self.cut_all_power();
                self.boot_all_servers()?;
                self.boot_host(0);
                self.wait_for_holder()?;
            }
            self.require_recovery(guesses)?;
        }
        Some(())
    }

    /// Rules P1 and P2: a write reaches only one member, and its host dies seconds later.
    fn write_to_one_member(&mut self, bay: Bay, block: u64, store_crashes: bool) -> Option<()> {
        self.log_fault(format_args!("host 0 reaches only server {bay}"));
        self.metad.unreachable_from.insert(Party::Host(0));
        for other in self.other_members(bay) {
            let (node, _) = self.device(other);
            self.world
                .partition(self.hosts[0].node_of(self.volume), node);
        }
        self.must_start(0, WRITE, (block, block + 1))?;
        self.run_for(SETTLED_S + 1);
        self.log_fault(format_args!(
            "host 0: power cut, server {bay} too {store_crashes}"
        ));
        self.crash_host(0, true);
        if store_crashes {
            self.cut_server(bay.server);
            // Without intact peers, only the store itself can tell which blocks to compare (rule Z9).
            if self.fault_prng.chance(1, 2) {
                self.cut_all_power();
            }
            self.boot_all_servers()?;
        }
        self.move_volume_to(1, true);
        self.require_recovery(0)
    }

    /// Corrupts one block for each member, on all the other members.
    fn corrupt_all_but_one_copy(&mut self, first: u64) {
        for (block, intact) in (first..).zip(self.disks_in_sync()) {
            for bay in self.other_members(intact) {
                self.corrupt_page(bay, Area::Data, self.copy_on(bay, block).offset_bytes);
            }
        }
    }

    /// Checks that the volume recovers, that it is readable, and that no copy is damaged any more.
    pub(super) fn require_recovery(&mut self, guesses_max: u64) -> Option<()> {
        self.wait_until_in_sync()?;
        self.read_everything();
        self.require_no_errors()?;
        self.require_at_most("guesses", self.guesses.count, guesses_max)?;
        let copies = (0..WORKING_SET_BLOCKS).flat_map(|block| self.copies_of(block));
        let damaged = copies.filter(|copy| self.is_damaged(*copy)).count();
        self.require_at_most("damaged copies", damaged as u64, 0)
    }

    pub(super) fn other_members(&self, bay: Bay) -> Vec<Bay> {
        let members = self.disks_in_sync().into_iter();
        members.filter(|other| *other != bay).collect()
    }

    fn copies_of(&self, block: u64) -> impl Iterator<Item = BlockCopy> {
        replicas_of(self.main_volume(), block)
            .filter_map(move |slice| self.copy_of(slice, block, HEAD))
    }

    fn copy_on(&self, bay: Bay, block: u64) -> BlockCopy {
        let copy = self.copies_of(block).find(|copy| copy.bay == bay);
        copy.expect("the block was written")
    }
}
