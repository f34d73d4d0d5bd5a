//! Scripted fault sequences. Some hazards need several faults in a row at the right moments, which random injection
//! almost never produces.
//!
//! * *Abandoned reconciliation source* (`AbandonedChoice`): a member misses a write, the client dies, and the next
//!   client reconciles. Copies from its first source are delayed in the target's disk while that source is lost and
//!   returns.
//! * *Zeroing that only a blank store has* (`ZeroToBlank`): a zeroing is issued after the sources' write-intent bits
//!   were read and before the resilver ends. The sources do not apply it, and then they and the client are lost.
//! * *New member left alone* (`NewcomerAlone`): a store joins, and all older members are lost before they are stamped.
//!   Then the new member is lost, and metad is restored from a backup that is older than the join.
//! * *Block lost everywhere* (`LostBlock`): the next write of a block fails on every disk that has it. Stores that are
//!   out of sync, or are removed because of the failure, must rejoin without the block.
//! * *Stranded write* (`StrandedWrite`): the first write after the write-intent bits were cleared reaches only one
//!   store, and then the client and all stores are lost. That store returns after the others have continued without it.

use crate::disks::Bay;
use crate::faults::Prey;
use crate::metad::replicas_of;
use crate::plan::index;
use crate::rare::Rare;
use crate::sim::{Party, Sim, Task};
use crate::workload::Kind;
use reactor::Errno;
use reactor::sim::{Fault, FaultKind, Prng};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, Generation, Lba, Nsid, StoreId};
use std::collections::BTreeSet;
use volume::TraceEvent;

const MS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Script {
    AbandonedChoice,
    ZeroToBlank,
    NewcomerAlone,
    LostBlock,
    StrandedWrite,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Scene {
    #[default]
    Idle,
    /// Writes to this disk are delayed. Its server's power and the client are lost next.
    Missing(Bay),
    /// The script waits for the next client.
    Awaited,
    /// The client is reconciling, and copies to this disk are delayed in it.
    Compared(Bay),
    /// Hosts issue no IO until all write-intent bits are cleared.
    Hushed,
    Blank(Bay),
    /// This blank store is being resilvered, and zeroings are issued.
    Zeroing(Bay),
    /// This store has just joined, and the older members are offline.
    Alone(Bay),
    /// The write-intent bits have just been cleared.
    Cleaned,
    /// Only this disk applies the writes that are issued now.
    Stranding(Bay),
    /// The script waits for this store to return. Hosts issue no IO, so that nothing else marks its region.
    Stranded(Bay),
    /// The store is in sync again. Once all write-intent bits are cleared, the replicas must be equal.
    Returned,
}

#[derive(Debug)]
pub(crate) struct Scripts {
    chance: Prng,
    script: Option<Script>,
    scene: Scene,
    /// The earliest start of the next script, which is also the timeout of the current step.
    next_ns: u64,
    /// The next client reads everything.
    pub(crate) look_at_all: bool,
}

impl Scripts {
    pub(crate) fn draw(mut chance: Prng) -> Self {
        let all = [
            None,
            Some(Script::AbandonedChoice),
            Some(Script::ZeroToBlank),
        ];
        let script = all[index(&mut chance, all.len())];
        let newcomer = script.is_none() && chance.chance(1, 2);
        let script = script.or(newcomer.then_some(Script::NewcomerAlone));
        let loses = script.is_none() && chance.chance(1, 2);
        let script = script.or(loses.then_some(Script::LostBlock));
        let strands = script.is_none() && chance.chance(2, 3);
        let script = script.or(strands.then_some(Script::StrandedWrite));
        Self {
            chance,
            script,
            scene: Scene::Idle,
            next_ns: 5_000 * MS,
            look_at_all: false,
        }
    }

    /// Returns whether this run's script restores metad.
    pub(crate) fn restores(&self) -> bool {
        self.script == Some(Script::NewcomerAlone)
    }
}

impl Sim {
    /// Returns whether the script requires hosts to issue no IO now.
    pub(crate) fn is_quiet(&mut self) -> bool {
        let quiet = matches!(
            self.scripts.scene,
            Scene::Hushed
                | Scene::Blank(_)
                | Scene::Zeroing(..)
                | Scene::Stranded(_)
                | Scene::Returned
        );
        if quiet && self.world.now_ns() >= self.scripts.next_ns {
            self.end_script(); // the awaited event did not occur
            return false;
        }
        quiet
    }

    fn script_after(&mut self, ms: (u64, u64)) {
        let pause = self.scripts.chance.within(ms.0 * MS, ms.1 * MS);
        self.schedule(pause, Task::Script(self.scripts.scene_number()));
    }

    /// Announces a critical moment, at which a script may begin.
    pub(crate) fn script_sees(&mut self, prey: Prey) {
        let now = self.world.now_ns();
        if !self.calm && prey == Prey::Write && self.scripts.scene == Scene::Cleaned {
            return self.strand_a_write();
        }
        if self.calm || now < self.scripts.next_ns {
            return;
        }
        if self.scripts.scene != Scene::Idle {
            self.end_script();
        }
        match (self.scripts.script, prey) {
            (Some(Script::AbandonedChoice), Prey::Write) if self.scripts.chance.chance(1, 20) => {
                self.miss_a_write();
            }
            (Some(Script::LostBlock), Prey::Write) if self.scripts.chance.chance(1, 4) => {
                self.lose_a_block();
            }
            (Some(Script::ZeroToBlank), Prey::Clean) => self.begin_scene(Scene::Hushed),
            (Some(Script::StrandedWrite), Prey::Clean) => self.begin_scene(Scene::Cleaned),
            (Some(_) | None, _) => {}
        }
    }

    fn begin_scene(&mut self, scene: Scene) {
        self.scripts.scene = scene;
        self.scripts.next_ns = self.world.now_ns() + 10_000 * MS;
        self.say(format_args!("script: {scene:?}"));
    }

    /// Continues the script, unless the step that scheduled this task has ended.
    pub(crate) fn on_script(&mut self, of: u64) {
        if self.calm || of != self.scripts.scene_number() {
            return;
        }
        match self.scripts.scene {
            Scene::Idle
            | Scene::Awaited
            | Scene::Hushed
            | Scene::Blank(_)
            | Scene::Cleaned
            | Scene::Stranded(_)
            | Scene::Returned => {}
            Scene::Stranding(server) => self.lose_all_with_the_stranded(server),
            Scene::Missing(server) => self.lose_what_was_missed(server),
            Scene::Compared(target) => self.lose_the_source(target),
            Scene::Zeroing(_) => self.send_a_zero(),
            Scene::Alone(newcomer) => self.forget_the_newcomer(newcomer),
        }
    }

    /// Returns the bays of the volume's in-sync stores, in ascending order of the stores.
    fn members(&self) -> Vec<Bay> {
        let isr = self.recorded().isr.iter();
        isr.map(|store| self.bay_of(*store)).collect()
    }

    /// Ends the script, and removes the delays that it put on disks.
    pub(crate) fn end_script(&mut self) {
        for bay in self.bays() {
            let (node, path) = self.device(bay);
            self.world.set_slow_writes(node, path, None);
            if self.scripts.scene != Scene::Idle {
                self.world.set_disk_delay(node, path, None);
            }
        }
        if self.scripts.scene != Scene::Idle {
            self.begin_scene(Scene::Idle);
        }
    }

    /// Makes the next write of one block fail on every in-sync disk.
    fn lose_a_block(&mut self) {
        let touched: Vec<u64> = self.log.touched().collect();
        if touched.is_empty() {
            return;
        }
        self.begin_scene(Scene::Idle);
        self.faults_count += 1;
        let block = touched[index(&mut self.scripts.chance, touched.len())];
        let volume = self.recorded().clone();
        for (store, nsid) in replicas_of(&volume, block) {
            let place = self.with_store(store, |it| it.place_of(nsid, Lba(block), Generation(0)));
            let Some(Ok(Some(offset))) = place.filter(|_| volume.isr.contains(&store)) else {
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
        let bay = members[index(&mut self.scripts.chance, members.len())];
        self.faults_count += 1;
        self.begin_scene(Scene::Missing(bay));
        let (node, path) = self.device(bay);
        let slow_ns = (2_000 * MS, 5_000 * MS);
        self.world.set_slow_writes(node, path, Some(slow_ns));
        self.script_after((1, 30));
    }

    fn lose_what_was_missed(&mut self, bay: Bay) {
        self.faults_count += 1;
        let (node, path) = self.device(bay);
        self.world.set_slow_writes(node, path, None);
        self.begin_scene(Scene::Awaited);
        self.cut_server(bay.server);
        self.restart_server(bay.server, (10 * MS, 100 * MS));
        for host in 0..self.hosts.len() {
            if self.hosts[host].serving.is_some() {
                self.crash_host(host, false);
                let after = self.scripts.chance.within(100 * MS, 300 * MS);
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
        let lonely = members[index(&mut self.scripts.chance, members.len())];
        self.faults_count += 1;
        self.begin_scene(Scene::Stranding(lonely));
        for other in members.into_iter().filter(|other| *other != lonely) {
            let slow_ns = (2_000 * MS, 5_000 * MS);
            let (node, path) = self.device(other);
            self.world.set_slow_writes(node, path, Some(slow_ns));
        }
        self.script_after((3, 30));
    }

    fn lose_all_with_the_stranded(&mut self, lonely: Bay) {
        self.end_script();
        self.lose_all_but(lonely.server, (10 * MS, 100 * MS));
        self.crash_server(lonely.server);
        self.restart_server(lonely.server, (4_000 * MS, 6_000 * MS));
        self.begin_scene(Scene::Stranded(lonely));
    }

    /// Delays the copies to one member, while a client reconciles.
    fn wait_in_the_disk(&mut self) {
        let members = self.members();
        if members.len() < 2 {
            return self.end_script();
        }
        let target = members[index(&mut self.scripts.chance, members.len())];
        self.faults_count += 1;
        self.begin_scene(Scene::Compared(target));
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
        self.rare.note(Rare::ChoiceAbandoned);
        for member in self.members() {
            if member != target {
                self.faults_count += 1;
                let (node, path) = self.device(member);
                self.world.reset_between(self.hosts[host].node, node);
                // This disk now answers later than the target.
                let later_ns = (5 * MS, 20 * MS);
                self.world.set_disk_delay(node, path, Some(later_ns));
                let after = self.scripts.chance.within(200 * MS, 400 * MS);
                self.schedule(after, Task::Ease(crate::faults::Ease::Disk(member)));
            }
        }
    }

    fn lose_a_disk_in_quiet(&mut self) {
        let members = self.members();
        if self.has_marks()
            || members.len() < 2
            || members.len() < self.recorded().map.seats().count()
        {
            return;
        }
        let bay = members[index(&mut self.scripts.chance, members.len())];
        if self.wipe(bay, (10 * MS, 100 * MS)) {
            self.begin_scene(Scene::Blank(bay));
        }
    }

    /// Returns whether any store of the volume has a write-intent bit set, or cannot be inspected.
    fn has_marks(&self) -> bool {
        let volume = self.recorded();
        let marks = |(_, store, nsid): (u16, StoreId, Nsid)| {
            let slice = self.with_store(store, |it| it.slice(nsid))??;
            Some(slice.mark_count)
        };
        volume.parts().any(|part| marks(part) != Some(0))
    }

    /// Issues zeroings while the sources' write-intent bits are being read. A zeroing after the reply is not among
    /// those bits, and one before the block's copy need not be copied.
    fn zero_it(&mut self, bay: Bay) {
        self.begin_scene(Scene::Zeroing(bay));
        for member in self.members() {
            let slow_ns = (500 * MS, 2_000 * MS);
            let (node, path) = self.device(member);
            self.world.set_slow_writes(node, path, Some(slow_ns));
        }
        for _ in 0..3 {
            let pause = self.scripts.chance.within(MS / 8, MS / 2);
            self.schedule(pause, Task::Script(self.scripts.scene_number()));
        }
    }

    fn send_a_zero(&mut self) {
        let touched = self.log.touched();
        let touched: Vec<u64> = touched.filter(|block| self.holds_data(*block)).collect();
        let (Some(host), false) = (self.holder(), touched.is_empty()) else {
            return;
        };
        let block = touched[index(&mut self.scripts.chance, touched.len())];
        let extent = u64::from(EXTENT_BLOCKS);
        let start = block / extent * extent;
        let end = (start + extent).min(self.plan.size_blocks());
        let era = self.oracle.era();
        self.start(host, era, Kind::Zero { fua: false }, (start, end));
    }

    /// Returns whether any in-sync member has data in this block.
    fn holds_data(&self, block: u64) -> bool {
        let volume = self.recorded();
        volume.parts().any(|(_, store, nsid)| {
            let member = volume.isr.contains(&store);
            let place = self.with_store(store, |it| it.place_of(nsid, Lba(block), Generation(0)));
            member && matches!(place, Some(Ok(Some(_))))
        })
    }

    /// Handles a join that metad has recorded. A script may now crash the client and the other members, which alone
    /// could report what happened.
    pub(crate) fn script_sees_set(&mut self, joined: &[StoreId]) {
        let [store] = joined else {
            return;
        };
        let joined = self.bay_of(*store);
        match self.scripts.scene {
            Scene::Zeroing(bay) if bay == joined => {
                self.rare.note(Rare::ZeroedWhileJoining);
                self.end_script();
                self.scripts.look_at_all = true;
                self.lose_all_but(joined.server, (10 * MS, 100 * MS));
            }
            Scene::Stranded(bay) if bay == joined => {
                self.rare.note(Rare::Stranded);
                self.begin_scene(Scene::Returned);
            }
            Scene::Idle => self.leave_alone(*store),
            Scene::Missing(_)
            | Scene::Awaited
            | Scene::Compared(_)
            | Scene::Hushed
            | Scene::Blank(_)
            | Scene::Zeroing(_)
            | Scene::Alone(_)
            | Scene::Cleaned
            | Scene::Stranding(_)
            | Scene::Stranded(_)
            | Scene::Returned => {}
        }
    }

    fn newcomer_is_due(&self) -> bool {
        let idle = !self.calm && self.scripts.scene == Scene::Idle;
        idle && self.scripts.restores() && self.world.now_ns() >= self.scripts.next_ns
    }

    /// Leaves a newly joined store as the only member for some seconds, before any older member knows of it.
    fn leave_alone(&mut self, newcomer: StoreId) {
        if self.newcomer_is_due() && self.backup_lacks(newcomer) {
            let bay = self.bay_of(newcomer);
            self.rare.note(Rare::LeftAlone);
            self.begin_scene(Scene::Alone(bay));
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

    fn forget_the_newcomer(&mut self, newcomer: Bay) {
        self.end_script();
        self.faults_count += 1;
        self.cut_server(newcomer.server);
        self.restart_server(newcomer.server, (12_000 * MS, 20_000 * MS));
        self.on_restore();
    }

    /// Handles a client's trace event, before the rest of the simulation reacts to it.
    pub(crate) fn script_sees_event(&mut self, what: TraceEvent) {
        if self.calm {
            return;
        }
        match (self.scripts.scene, what) {
            (Scene::Idle, TraceEvent::StartRs { .. }) if self.newcomer_is_due() => self.back_up(),
            (Scene::Awaited, TraceEvent::Establish { regions: 1.. }) => self.wait_in_the_disk(),
            (_, TraceEvent::Establish { .. }) if self.scripts.look_at_all => {
                self.prove_unmarked_equal();
            }
            (Scene::Hushed, TraceEvent::Stable) => self.lose_a_disk_in_quiet(),
            (Scene::Returned, TraceEvent::Stable) => self.prove_unmarked_equal(),
            (Scene::Blank(bay), TraceEvent::StartRs { store }) if self.bay_of(store) == bay => {
                self.zero_it(bay);
            }
            (_, _) => {}
        }
    }
}

impl Scripts {
    /// Returns a number that identifies the current step, so that tasks scheduled for an earlier one are ignored.
    const fn scene_number(&self) -> u64 {
        let scene = match self.scene {
            Scene::Idle => 0,
            Scene::Missing(_) => 1,
            Scene::Awaited => 2,
            Scene::Compared(_) => 3,
            Scene::Blank(_) => 4,
            Scene::Zeroing(..) => 5,
            Scene::Hushed => 6,
            Scene::Alone(_) => 7,
            Scene::Cleaned => 8,
            Scene::Stranding(_) => 9,
            Scene::Stranded(_) => 10,
            Scene::Returned => 11,
        };
        self.next_ns << 4 | scene
    }
}
