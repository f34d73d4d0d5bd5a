//! Scripted fault sequences. Some hazards need several faults in a row at the right moments, which random injection
//! almost never produces.
//!
//! * *Abandoned reconciliation source* (`AbandonedSource`): a member misses a write, the client dies, and the next
//!   client reconciles. Copies from its first source are delayed in the target's disk while that source is lost and
//!   returns.
//! * *Zeroing that only a blank store has* (`ZeroToBlank`): a zeroing is issued after the sources' write-intent bits
//!   were read and before the resilver ends. The sources do not apply it, and then they and the client are lost.
//! * *New member left alone* (`NewMemberAlone`): a store joins, and all older members are lost before they are stamped.
//!   Then the new member is lost, and metad is restored from a backup that is older than the join.
//! * *Block lost everywhere* (`LostBlock`): the next write of a block fails on every disk that has it. Stores that are
//!   out of sync, or are removed because of the failure, must rejoin without the block.
//! * *Stranded write* (`StrandedWrite`): the first write after the write-intent bits were cleared reaches only one
//!   store, and then the client and all stores are lost. That store returns after the others have continued without it.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::in_flight::Kind;
use crate::sim::metad::replicas_of;
use crate::sim::task::{CriticalMoment, Party, Task};
use reactor::Errno;
use reactor::sim::{Fault, FaultKind, Prng};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, Generation, Lba, Nsid, ReplicaId};
use std::collections::BTreeSet;
use volume::TraceEvent;

const MS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Script {
    AbandonedSource,
    ZeroToBlank,
    NewMemberAlone,
    LostBlock,
    StrandedWrite,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ScriptStep {
    #[default]
    Idle,
    /// Writes to this disk are delayed. Its server's power and the client are lost next.
    MissingWrite(Bay),
    /// The script waits for the next client.
    AwaitingClient,
    /// The client is reconciling, and copies to this disk are delayed in it.
    Reconciling(Bay),
    /// Hosts issue no IO until all write-intent bits are cleared.
    Quiet,
    Blank(Bay),
    /// This blank store is being resilvered, and zeroings are issued.
    Zeroing(Bay),
    /// This store has just joined, and the older members are offline.
    Alone(Bay),
    /// The write-intent bits have just been cleared.
    MarksCleared,
    /// Only this disk applies the writes that are issued now.
    Stranding(Bay),
    /// The script waits for this store to return. Hosts issue no IO, so that nothing else marks its region.
    Stranded(Bay),
    /// The store is in sync again. Once all write-intent bits are cleared, the replicas must be equal.
    Returned,
}

#[derive(Debug)]
pub(crate) struct Scripts {
    prng: Prng,
    script: Option<Script>,
    step: ScriptStep,
    /// The earliest start of the next script, which is also the timeout of the current step.
    next_ns: u64,
    /// The next client reads everything.
    pub(crate) read_all: bool,
}

impl Scripts {
    pub(crate) fn draw(mut prng: Prng) -> Self {
        let all = [
            None,
            Some(Script::AbandonedSource),
            Some(Script::ZeroToBlank),
        ];
        let script = all[index(&mut prng, all.len())];
        let new_member = script.is_none() && prng.chance(1, 2);
        let script = script.or(new_member.then_some(Script::NewMemberAlone));
        let loses = script.is_none() && prng.chance(1, 2);
        let script = script.or(loses.then_some(Script::LostBlock));
        let strands = script.is_none() && prng.chance(2, 3);
        let script = script.or(strands.then_some(Script::StrandedWrite));
        Self {
            prng,
            script,
            step: ScriptStep::Idle,
            next_ns: 5_000 * MS,
            read_all: false,
        }
    }

    /// Returns whether this run's script restores metad.
    pub(crate) fn restores(&self) -> bool {
        self.script == Some(Script::NewMemberAlone)
    }
}

impl Sim {
    /// Returns whether the script requires hosts to issue no IO now.
    pub(crate) fn is_quiet(&mut self) -> bool {
        let quiet = matches!(
            self.scripts.step,
            ScriptStep::Quiet
                | ScriptStep::Blank(_)
                | ScriptStep::Zeroing(..)
                | ScriptStep::Stranded(_)
                | ScriptStep::Returned
        );
        if quiet && self.world.now_ns() >= self.scripts.next_ns {
            self.end_script(); // the awaited event did not occur
            return false;
        }
        quiet
    }

    fn script_after(&mut self, ms: (u64, u64)) {
        let pause = self.scripts.prng.within(ms.0 * MS, ms.1 * MS);
        self.schedule(pause, Task::Script(self.scripts.step_number()));
    }

    /// Announces a critical moment, at which a script may begin.
    pub(crate) fn notify_script(&mut self, moment: CriticalMoment) {
        let now = self.world.now_ns();
        if !self.faults_ended
            && moment == CriticalMoment::Write
            && self.scripts.step == ScriptStep::MarksCleared
        {
            return self.strand_a_write();
        }
        if self.faults_ended || now < self.scripts.next_ns {
            return;
        }
        if self.scripts.step != ScriptStep::Idle {
            self.end_script();
        }
        match (self.scripts.script, moment) {
            (Some(Script::AbandonedSource), CriticalMoment::Write)
                if self.scripts.prng.chance(1, 20) =>
            {
                self.miss_a_write();
            }
            (Some(Script::LostBlock), CriticalMoment::Write) if self.scripts.prng.chance(1, 4) => {
                self.lose_a_block();
            }
            (Some(Script::ZeroToBlank), CriticalMoment::Clean) => {
                self.begin_step(ScriptStep::Quiet)
            }
            (Some(Script::StrandedWrite), CriticalMoment::Clean) => {
                self.begin_step(ScriptStep::MarksCleared)
            }
            (Some(_) | None, _) => {}
        }
    }

    fn begin_step(&mut self, step: ScriptStep) {
        self.scripts.step = step;
        self.scripts.next_ns = self.world.now_ns() + 10_000 * MS;
        self.log(format_args!("script: {step:?}"));
    }

    /// Continues the script, unless the step that scheduled this task has ended.
    pub(crate) fn on_script(&mut self, of: u64) {
        if self.faults_ended || of != self.scripts.step_number() {
            return;
        }
        match self.scripts.step {
            ScriptStep::Idle
            | ScriptStep::AwaitingClient
            | ScriptStep::Quiet
            | ScriptStep::Blank(_)
            | ScriptStep::MarksCleared
            | ScriptStep::Stranded(_)
            | ScriptStep::Returned => {}
            ScriptStep::Stranding(server) => self.lose_all_after_stranding(server),
            ScriptStep::MissingWrite(server) => self.lose_missed_write(server),
            ScriptStep::Reconciling(target) => self.lose_the_source(target),
            ScriptStep::Zeroing(_) => self.send_a_zero(),
            ScriptStep::Alone(new_member) => self.lose_new_member_and_restore(new_member),
        }
    }

    /// Returns the bays of the volume's in-sync stores, in ascending order of the stores.
    fn members(&self) -> Vec<Bay> {
        let isr = self.main_volume().isr.iter();
        isr.map(|store| self.bay_of(*store)).collect()
    }

    /// Ends the script, and removes the delays that it put on disks.
    pub(crate) fn end_script(&mut self) {
        for bay in self.bays() {
            let (node, path) = self.device(bay);
            self.world.set_slow_writes(node, path, None);
            if self.scripts.step != ScriptStep::Idle {
                self.world.set_disk_delay(node, path, None);
            }
        }
        if self.scripts.step != ScriptStep::Idle {
            self.begin_step(ScriptStep::Idle);
        }
    }

    /// Makes the next write of one block fail on every in-sync disk.
    fn lose_a_block(&mut self) {
        let touched: Vec<u64> = self.write_log.touched().collect();
        if touched.is_empty() {
            return;
        }
        self.begin_step(ScriptStep::Idle);
        self.faults_count += 1;
        let block = touched[index(&mut self.scripts.prng, touched.len())];
        let volume = self.main_volume().clone();
        for (store, nsid) in replicas_of(&volume, block) {
            let location = self.with_store(store.real_id(), |it| {
                it.device_offset(nsid, Lba(block), Generation(0))
            });
            let Some(Ok(Some(offset))) = location.filter(|_| volume.isr.contains(&store)) else {
                continue;
            };
            let fault = Fault {
                kind: FaultKind::Write,
                range_bytes: offset..offset + u64::from(BLOCK_BYTES),
                errno: Errno::IO,
                times: 1,
            };
            self.medium_mut(self.bay_of(store)).inject(fault);
        }
    }

    fn miss_a_write(&mut self) {
        let members = self.members();
        if members.len() < 2 {
            return;
        }
        let bay = members[index(&mut self.scripts.prng, members.len())];
        self.faults_count += 1;
        self.begin_step(ScriptStep::MissingWrite(bay));
        let (node, path) = self.device(bay);
        let slow_ns = (2_000 * MS, 5_000 * MS);
        self.world.set_slow_writes(node, path, Some(slow_ns));
        self.script_after((1, 30));
    }

    fn lose_missed_write(&mut self, bay: Bay) {
        self.faults_count += 1;
        let (node, path) = self.device(bay);
        self.world.set_slow_writes(node, path, None);
        self.begin_step(ScriptStep::AwaitingClient);
        self.cut_server(bay.server);
        self.restart_server(bay.server, (10 * MS, 100 * MS));
        for host in 0..self.hosts.len() {
            if self.hosts[host].serving.is_some() {
                self.crash_host(host, false);
                let after = self.scripts.prng.within(100 * MS, 300 * MS);
                self.schedule(after, Task::Boot(Party::Host(host)));
            }
        }
    }

    /// Delays the writes on the disks of all members but one.
    fn strand_a_write(&mut self) {
        let members = self.members();
        if members.len() < 2 {
            return self.end_script();
        }
        let stranded = members[index(&mut self.scripts.prng, members.len())];
        self.faults_count += 1;
        self.begin_step(ScriptStep::Stranding(stranded));
        for other in members.into_iter().filter(|other| *other != stranded) {
            let slow_ns = (2_000 * MS, 5_000 * MS);
            let (node, path) = self.device(other);
            self.world.set_slow_writes(node, path, Some(slow_ns));
        }
        self.script_after((3, 30));
    }

    fn lose_all_after_stranding(&mut self, stranded: Bay) {
        self.end_script();
        self.lose_all_but(stranded.server, (10 * MS, 100 * MS));
        self.crash_server(stranded.server);
        self.restart_server(stranded.server, (4_000 * MS, 6_000 * MS));
        self.begin_step(ScriptStep::Stranded(stranded));
    }

    /// Delays the copies to one member, while a client reconciles.
    fn delay_copies(&mut self) {
        let members = self.members();
        if members.len() < 2 {
            return self.end_script();
        }
        let target = members[index(&mut self.scripts.prng, members.len())];
        self.faults_count += 1;
        self.begin_step(ScriptStep::Reconciling(target));
        let (node, path) = self.device(target);
        // This disk answers last, so another store becomes the source.
        let later_ns = (MS, 3 * MS);
        self.world.set_disk_delay(node, path, Some(later_ns));
        let slow_ns = (300 * MS, 900 * MS);
        self.world.set_slow_writes(node, path, Some(slow_ns));
        self.script_after((10, 150));
    }

    fn lose_the_source(&mut self, target: Bay) {
        let Some(host) = self.holder() else {
            return self.end_script();
        };
        self.end_script();
        self.rare.note(Rare::SourceAbandoned);
        for member in self.members() {
            if member != target {
                self.faults_count += 1;
                let (node, path) = self.device(member);
                let client = self.hosts[host].node_of(self.volume);
                self.world.reset_between(client, node);
                // This disk now answers later than the target.
                let later_ns = (5 * MS, 20 * MS);
                self.world.set_disk_delay(node, path, Some(later_ns));
                let after = self.scripts.prng.within(200 * MS, 400 * MS);
                self.schedule(
                    after,
                    Task::EndFault(crate::sim::task::FaultEnd::SlowDisk(member)),
                );
            }
        }
    }

    fn wipe_while_quiet(&mut self) {
        let members = self.members();
        if self.has_marks()
            || members.len() < 2
            || members.len() < self.main_volume().map.slots().count()
        {
            return;
        }
        let bay = members[index(&mut self.scripts.prng, members.len())];
        if self.wipe(bay, (10 * MS, 100 * MS)) {
            self.begin_step(ScriptStep::Blank(bay));
        }
    }

    /// Returns whether any store of the volume has a write-intent bit set, or cannot be inspected.
    pub(crate) fn has_marks(&self) -> bool {
        let volume = self.main_volume();
        let marks = |(_, store, nsid): (u16, ReplicaId, Nsid)| {
            let slice = self.with_store(store.real_id(), |it| it.slice(nsid))??;
            Some(slice.mark_count)
        };
        volume.slices_by_slot().any(|part| marks(part) != Some(0))
    }

    /// Issues zeroings while the sources' write-intent bits are being read. A zeroing after the reply is not among
    /// those bits, and one before the block's copy need not be copied.
    fn start_zeroing(&mut self, bay: Bay) {
        self.begin_step(ScriptStep::Zeroing(bay));
        for member in self.members() {
            let slow_ns = (500 * MS, 2_000 * MS);
            let (node, path) = self.device(member);
            self.world.set_slow_writes(node, path, Some(slow_ns));
        }
        for _ in 0..3 {
            let pause = self.scripts.prng.within(MS / 8, MS / 2);
            self.schedule(pause, Task::Script(self.scripts.step_number()));
        }
    }

    fn send_a_zero(&mut self) {
        let touched = self.write_log.touched();
        let touched: Vec<u64> = touched.filter(|block| self.holds_data(*block)).collect();
        let (Some(host), false) = (self.holder(), touched.is_empty()) else {
            return;
        };
        let block = touched[index(&mut self.scripts.prng, touched.len())];
        let extent = u64::from(EXTENT_BLOCKS);
        let start = block / extent * extent;
        let end = (start + extent).min(self.plan.size_blocks());
        let era = self.oracle.era();
        self.start_io(host, era, Kind::Zero { fua: false }, (start, end));
    }

    /// Returns whether any in-sync member has data in this block.
    fn holds_data(&self, block: u64) -> bool {
        let volume = self.main_volume();
        volume.slices_by_slot().any(|(_, store, nsid)| {
            let member = volume.isr.contains(&store);
            let location = self.with_store(store.real_id(), |it| {
                it.device_offset(nsid, Lba(block), Generation(0))
            });
            member && matches!(location, Some(Ok(Some(_))))
        })
    }

    /// Handles a join that metad has recorded. A script may now crash the client and the other members, which alone
    /// could report what happened.
    pub(crate) fn script_on_join(&mut self, joined: &[ReplicaId]) {
        let [store] = joined else {
            return;
        };
        let joined = self.bay_of(*store);
        match self.scripts.step {
            ScriptStep::Zeroing(bay) if bay == joined => {
                self.rare.note(Rare::ZeroedWhileJoining);
                self.end_script();
                self.scripts.read_all = true;
                self.lose_all_but(joined.server, (10 * MS, 100 * MS));
            }
            ScriptStep::Stranded(bay) if bay == joined => {
                self.rare.note(Rare::Stranded);
                self.begin_step(ScriptStep::Returned);
            }
            ScriptStep::Idle => self.leave_alone(*store),
            ScriptStep::MissingWrite(_)
            | ScriptStep::AwaitingClient
            | ScriptStep::Reconciling(_)
            | ScriptStep::Quiet
            | ScriptStep::Blank(_)
            | ScriptStep::Zeroing(_)
            | ScriptStep::Alone(_)
            | ScriptStep::MarksCleared
            | ScriptStep::Stranding(_)
            | ScriptStep::Stranded(_)
            | ScriptStep::Returned => {}
        }
    }

    fn new_member_script_is_due(&self) -> bool {
        let idle = !self.faults_ended && self.scripts.step == ScriptStep::Idle;
        idle && self.scripts.restores() && self.world.now_ns() >= self.scripts.next_ns
    }

    /// Leaves a newly joined store as the only member for some seconds, before any older member knows of it.
    fn leave_alone(&mut self, new_member: ReplicaId) {
        if self.new_member_script_is_due() && self.backup_lacks(new_member) {
            let bay = self.bay_of(new_member);
            self.rare.note(Rare::LeftAlone);
            self.begin_step(ScriptStep::Alone(bay));
            self.lose_all_but(bay.server, (9_000 * MS, 11_000 * MS));
            self.script_after((5_000, 7_000));
        }
    }

    /// Cuts the power of the client, and of all members except `server`. Those members return after a time within `ns`.
    fn lose_all_but(&mut self, server: usize, ns: (u64, u64)) {
        self.faults_count += 1;
        for host in 0..self.hosts.len() {
            if self.hosts[host].serving.is_some() {
                self.crash_host(host, true);
                self.schedule(300 * MS, Task::Boot(Party::Host(host)));
            }
        }
        let mut lost = BTreeSet::from([server]);
        for other in self.members().into_iter().map(|bay| bay.server) {
            if lost.insert(other) {
                self.cut_server(other);
                self.restart_server(other, ns);
            }
        }
    }

    fn lose_new_member_and_restore(&mut self, new_member: Bay) {
        self.end_script();
        self.faults_count += 1;
        self.cut_server(new_member.server);
        self.restart_server(new_member.server, (12_000 * MS, 20_000 * MS));
        self.on_restore();
    }

    /// Handles a client's trace event, before the rest of the simulation reacts to it.
    pub(crate) fn script_on_event(&mut self, what: TraceEvent) {
        if self.faults_ended {
            return;
        }
        match (self.scripts.step, what) {
            (ScriptStep::Idle, TraceEvent::StartRs { .. }) if self.new_member_script_is_due() => {
                self.back_up()
            }
            (ScriptStep::AwaitingClient, TraceEvent::Establish { regions: 1.. }) => {
                self.delay_copies()
            }
            (_, TraceEvent::Establish { .. }) if self.scripts.read_all => {
                self.check_unmarked_equal();
            }
            (ScriptStep::Quiet, TraceEvent::Stable) => self.wipe_while_quiet(),
            (ScriptStep::Returned, TraceEvent::Stable) => self.check_unmarked_equal(),
            (ScriptStep::Blank(bay), TraceEvent::StartRs { store })
                if self.bay_of(store) == bay =>
            {
                self.start_zeroing(bay);
            }
            (_, _) => {}
        }
    }
}

impl Scripts {
    /// Returns a number that identifies the current step, so that tasks scheduled for an earlier one are ignored.
    const fn step_number(&self) -> u64 {
        let step = match self.step {
            ScriptStep::Idle => 0,
            ScriptStep::MissingWrite(_) => 1,
            ScriptStep::AwaitingClient => 2,
            ScriptStep::Reconciling(_) => 3,
            ScriptStep::Blank(_) => 4,
            ScriptStep::Zeroing(..) => 5,
            ScriptStep::Quiet => 6,
            ScriptStep::Alone(_) => 7,
            ScriptStep::MarksCleared => 8,
            ScriptStep::Stranding(_) => 9,
            ScriptStep::Stranded(_) => 10,
            ScriptStep::Returned => 11,
        };
        self.next_ns << 4 | step
    }
}
