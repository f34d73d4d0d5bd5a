//! Simulates *neighbours*: additional volumes next to the main volume. Hosts then attach several volumes at once over
//! the same connections, and must manage each independently.
//!
//! Each neighbour has its own oracle. Its requests end with its clientd; only the main volume's device is taken over.

mod clones;
mod failed_devices;
mod groups;
mod instant_restore;
mod lifecycle;
mod mixed;
mod sectors;
mod sparse;
mod state;

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::host_control::SOON_NS;
use crate::sim::in_flight::{Kind, Target};
use crate::sim::sector_requests::SECTORS;
use crate::sim::task::Task;
use crate::sim::workload::runs_of;
use clones::NeighbourClones;
use control_state::{Command, HostId};
use groups::Groups;
use instant_restore::InstantRestores;
use mixed::Mixed;
use reactor::sim::Prng;
use sectors::SECTOR_SEED;
use shardmap::grant::AttachGrant;
use shardmap::units::{Generation, VolumeId};
use sparse::Sparse;
use state::{BLOCKS, Neighbour, Served};
use std::collections::BTreeMap;
use ubs_verify::Oracle;
use volume::{FailReason, HostBuffer, HostFault, VolumeEvent};

/// A salt that gives neighbours a random stream of their own.
const NEIGHBOUR_SALT: u64 = 0x6e65_6967_6862_0000;
/// The seeds, modulo 16, that have a few neighbours.
const NEIGHBOUR_SEEDS: [u64; 3] = [1, 3, 11];
const FEW: (u64, u64) = (1, 3);
/// The seeds, modulo 16, that have a crowd of neighbours, most of which are on one host.
const CROWD_SEED: u64 = 9;
const CROWD: u64 = 15;
/// The number of volumes on one host that counts as the rare path `ManyVolumes`.
const CROWDED: usize = 10;
/// Half of the clean detaches are followed by a new attach within this time.
const REATTACH_NS: u64 = 50_000_000;
/// The pause between two actions on neighbours.
const PAUSE_NS: (u64, u64) = (10_000_000, 400_000_000);
/// One action in this many grows a neighbour, and as many delete one.
const CHANGE_ONE_IN: u64 = 300;
/// The maximum number of outstanding requests of a neighbour.
const DEPTH: usize = 3;
/// The virtual seconds within which a neighbour must be fully replicated after the main volume is. storaged's backoff
/// after a failure is up to 300 s.
const REPLICATED_S: u64 = 700;

#[derive(Debug)]
pub(crate) struct Neighbours {
    prng: Prng,
    /// The number of neighbours that exist at a time.
    count: u64,
    created: u64,
    all: BTreeMap<VolumeId, Neighbour>,
    /// The neighbours that a restored metad has not adopted yet.
    forgotten: BTreeMap<VolumeId, Neighbour>,
    /// Present in runs with group snapshots.
    groups: Option<Groups>,
    /// Present in runs that clone neighbours.
    clones: Option<NeighbourClones>,
    /// Present in runs whose neighbours are far larger than their stores.
    sparse: Option<Sparse>,
    /// Present in runs whose neighbours start as instant restores.
    instant_restores: Option<InstantRestores>,
    /// The neighbours have 512-byte sectors, and their requests and oracles count sectors instead of blocks.
    in_sectors: bool,
    /// Present in runs whose neighbours differ in replicas and failure domains.
    mixed: Option<Mixed>,
}

impl Neighbours {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut prng = Prng::new(seed ^ NEIGHBOUR_SALT);
        let in_sectors = seed % 16 == SECTOR_SEED;
        let count = match seed % 16 {
            CROWD_SEED => CROWD,
            few if NEIGHBOUR_SEEDS.contains(&few) || in_sectors => prng.within(FEW.0, FEW.1),
            _ => 0,
        };
        let in_blocks = count > 0 && !in_sectors;
        let groups = Groups::draw(seed).filter(|_| in_blocks);
        // A group snapshot needs at least two volumes.
        let count = if groups.is_some() {
            count.max(2)
        } else {
            count
        };
        Self {
            prng,
            count,
            created: 0,
            all: BTreeMap::new(),
            forgotten: BTreeMap::new(),
            clones: NeighbourClones::draw(seed).filter(|_| groups.is_some()),
            instant_restores: InstantRestores::draw(seed).filter(|_| in_blocks && groups.is_none()),
            groups,
            sparse: Sparse::draw(seed).filter(|_| in_blocks),
            in_sectors,
            mixed: None,
        }
    }

    /// Returns the state of a run without neighbours.
    pub(crate) fn none() -> Self {
        Self::draw(0)
    }

    /// Returns the minimum number of hosts. Group snapshots should span volumes on several hosts.
    pub(crate) fn hosts_needed(&self) -> usize {
        if self.groups.is_some() { 2 } else { 1 }
    }

    pub(crate) const fn are_a_crowd(&self) -> bool {
        self.count == CROWD
    }

    /// Stops using a volume that a restored metad does not know. Its model is kept if it `returns`.
    pub(crate) fn forget(&mut self, id: VolumeId, returns: bool) {
        let model = self.all.remove(&id);
        if let Some(mut model) = model.filter(|_| returns) {
            model.served = None;
            model.ops.clear();
            self.forgotten.insert(id, model);
        }
    }

    pub(crate) fn forgotten(&self) -> impl Iterator<Item = VolumeId> {
        self.forgotten.keys().copied()
    }

    pub(crate) fn on_adopted(&mut self, id: VolumeId) {
        self.all.extend(self.forgotten.remove_entry(&id));
    }

    fn are_too_few(&self) -> bool {
        ((self.all.len() + self.forgotten.len()) as u64) < self.count
    }

    pub(crate) fn has(&self, volume: VolumeId) -> bool {
        self.all.contains_key(&volume)
    }

    pub(crate) fn is_served(&self, volume: VolumeId) -> bool {
        self.all[&volume].served.is_some()
    }

    pub(crate) fn oracle_of(&mut self, volume: VolumeId) -> &mut Oracle {
        &mut self
            .all
            .get_mut(&volume)
            .expect("the neighbour exists")
            .oracle
    }

    pub(crate) const fn units_per_block(&self) -> u64 {
        if self.in_sectors { SECTORS } else { 1 }
    }

    /// Returns the blocks that were ever used, if the volume is a neighbour.
    pub(crate) fn touched_blocks(&self, id: VolumeId) -> Option<Vec<u64>> {
        let touched = self.all.get(&id)?.oracle.touched().into_iter();
        let mut blocks: Vec<u64> = touched.map(|at| at / self.units_per_block()).collect();
        blocks.dedup();
        Some(blocks)
    }

    fn any(&mut self) -> VolumeId {
        let nth = index(&mut self.prng, self.all.len());
        *self.all.keys().nth(nth).expect("the index is in range")
    }
}

impl Sim {
    pub(crate) fn has_neighbours(&self) -> bool {
        self.neighbours.count > 0 && self.recorder.is_none()
    }

    pub(crate) fn create_neighbours(&mut self) {
        if self.backups.is_some() {
            // The oracle for groups does not follow the snapshots that a restore of metad renames or brings back.
            (self.neighbours.groups, self.neighbours.clones) = (None, None);
        }
        if self.has_neighbours() {
            (0..self.neighbours.count).for_each(|_| self.create_neighbour());
        }
    }

    fn neighbour_ids(&self) -> Vec<VolumeId> {
        self.neighbours.all.keys().copied().collect()
    }

    fn neighbour(&mut self, id: VolumeId) -> &mut Neighbour {
        self.neighbours
            .all
            .get_mut(&id)
            .expect("the neighbour exists")
    }

    pub(crate) fn schedule_neighbours(&mut self) {
        if self.has_neighbours() && !self.faults_ended {
            let pause_ns = self.neighbours.prng.within(PAUSE_NS.0, PAUSE_NS.1);
            self.schedule(pause_ns, Task::Neighbours);
        }
    }

    /// Runs one action on a random neighbour: IO, a growth, a deletion, an attach or a detach.
    pub(crate) fn on_neighbours_time(&mut self) {
        if self.metad.up && self.neighbours.are_too_few() {
            self.create_neighbour();
        }
        if self.neighbours.all.is_empty() {
            return self.schedule_neighbours();
        }
        let id = self.neighbours.any();
        self.maybe_change_replicas(id);
        let wanted = self.metad.state.volumes[&id].desired.is_some();
        let odds = if wanted { 40 } else { 4 };
        let prng = &mut self.neighbours.prng;
        let (grows, ends, moves) = (
            prng.chance(1, CHANGE_ONE_IN),
            prng.chance(1, CHANGE_ONE_IN),
            prng.chance(1, odds),
        );
        if !(grows || ends || moves) {
            self.work_with_neighbour(id);
        } else if !self.metad.up || self.is_abandoned(id) {
            // The operator waits.
        } else if grows {
            self.grow_neighbour(id);
        } else if ends && self.reverts.is_none() && !self.must_not_be_deleted(id) {
            // Not with reverted disks: such a disk would keep the deleted slice, because slices that metad does not
            // know are never removed.
            self.replace_neighbour(id);
        } else {
            self.move_neighbour(id);
        }
        self.schedule_neighbours();
    }

    fn move_neighbour(&mut self, volume: VolumeId) {
        let together = self.neighbours.are_a_crowd();
        let prng = &mut self.neighbours.prng;
        let (force, strays) = (prng.chance(1, 4), prng.chance(1, 8));
        let host = index(prng, self.hosts.len());
        let host = if together && !strays { 0 } else { host };
        let record = &self.metad.state.volumes[&volume];
        let command = match (record.desired, self.hosts[host].id) {
            (Some(_), _) if force => Command::ForceDetach { volume },
            (Some(_), _) => Command::ClearDesiredAttachment { volume },
            (None, Some(host)) => Command::SetDesiredAttachment { volume, host },
            (None, None) => return,
        };
        let reply = self.execute(command); // refused as long as another host has it
        self.log(format_args!("operator: a neighbour moves: {reply:?}"));
    }

    /// Handles a detach that metad has recorded. If the volume is a neighbour, the same host may request it again at
    /// once.
    pub(crate) fn on_neighbour_detached(&mut self, volume: VolumeId, host: HostId) {
        let now_ns = self.world.now_ns();
        let Some(neighbour) = self.neighbours.all.get_mut(&volume) else {
            return;
        };
        neighbour.detached_at_ns = Some(now_ns);
        let prng = &mut self.neighbours.prng;
        if !self.faults_ended && prng.chance(1, 2) {
            let soon = prng.within(0, REATTACH_NS);
            let again = Command::SetDesiredAttachment { volume, host };
            self.schedule(soon, Task::ReattachNeighbour(Box::new(again)));
        }
    }

    /// Requests the attachment again. Another host may have been requested first, or metad may be offline.
    pub(crate) fn reattach_neighbour(&mut self, command: Command) {
        if self.metad.up && !self.faults_ended {
            self.execute(command);
        }
    }

    fn work_with_neighbour(&mut self, id: VolumeId) {
        let neighbour = self.neighbour(id);
        let Some(served) = neighbour.served else {
            return;
        };
        if neighbour.ops.len() >= DEPTH || self.is_host_suspended(served.host) {
            return;
        }
        if let Some(range) = self.neighbour(id).to_read.pop() {
            return self.start_neighbour_io(id, served, Kind::Read, range);
        }
        if self.neighbours.in_sectors {
            return self.work_in_sectors(id, served);
        }
        let size = self.neighbour(id).size_blocks;
        let prng = &mut self.neighbours.prng;
        let start = if prng.chance(1, 3) {
            size - 1 - prng.below(BLOCKS.1)
        } else {
            prng.below(BLOCKS.0)
        };
        let end = (start + prng.within(1, 4)).min(size);
        let (kind, range) = match prng.below(10) {
            0 => (Kind::Flush, (0, 0)),
            1..4 => (Kind::Read, (start, end)),
            4 => (Kind::Zero { fua: false }, (start, end)),
            5 => (Kind::Write { fua: true }, (start, end)),
            _ => (Kind::Write { fua: false }, (start, end)),
        };
        let (kind, range) = self.spread(id, (kind, range));
        self.start_neighbour_io(id, served, kind, range);
    }

    fn start_neighbour_io(
        &mut self,
        volume: VolumeId,
        served: Served,
        kind: Kind,
        range: (u64, u64),
    ) {
        let (id, mut op) = self.new_request(volume, served.era, kind, range);
        let mut others = self.neighbour(volume).ops.values();
        if others.any(|other| op.is_large() || other.is_large()) {
            return;
        }
        let in_sectors = self.neighbours.in_sectors;
        op.asks_for_holes = in_sectors && !self.faults_ended && self.neighbours.prng.chance(1, 4);
        if self.submit(Target::on_host(volume, served.host), id, &op) != Some(Ok(())) {
            return;
        }
        self.neighbour(volume).ops.insert(id, op);
        if let Some((runs, value)) = self.begin_request(volume, id, &op) {
            let is_partial = !op.start.is_multiple_of(SECTORS) || !op.end.is_multiple_of(SECTORS);
            self.rare
                .add(Rare::PartialWrite, (in_sectors && is_partial).into());
            if let Some(groups) = &mut self.neighbours.groups {
                groups.issued(volume, id, value, &runs);
            }
        }
    }

    /// Handles the grant of a neighbour, just before its host attaches it.
    pub(crate) fn on_neighbour_granted(&mut self, host: usize, grant: &AttachGrant) {
        let (volume, epoch) = (grant.volume, grant.epoch);
        self.log(format_args!(
            "host {host}: granted {volume} under {epoch:?}"
        ));
        let now_ns = self.world.now_ns();
        self.hosts[host].origins.entry(volume).or_default().since_ns = now_ns;
        let soon = |at_ns: u64| now_ns < at_ns + SOON_NS;
        if let Some(neighbour) = self.neighbours.all.get_mut(&volume) {
            neighbour.size_blocks = grant.map.size_blocks;
            if neighbour.detached_at_ns.is_some_and(soon) {
                self.rare.note(Rare::NeighbourReattachedSoon);
            }
        }
    }

    /// Records that a neighbour's host has learned of its growth.
    pub(crate) fn on_neighbour_grown(&mut self, volume: VolumeId, size_blocks: u64) {
        if let Some(neighbour) = self.neighbours.all.get_mut(&volume) {
            neighbour.size_blocks = size_blocks;
        }
    }

    /// Handles a host's event for a neighbour, which may have been deleted by now.
    pub(crate) fn on_neighbour_event(&mut self, host: usize, id: VolumeId, event: VolumeEvent) {
        match event {
            VolumeEvent::HostDone {
                id: op,
                result,
                buffer,
                ..
            } => self.on_neighbour_done(Target::on_host(id, host), op, result, &buffer),
            VolumeEvent::Detached { .. } => {
                if let Some(neighbour) = self.neighbours.all.get_mut(&id)
                    && let Some(served) = neighbour.served.take_if(|served| served.host == host)
                    && served.era == neighbour.oracle.era()
                {
                    neighbour.oracle.end_era();
                    if let Some(groups) = &mut self.neighbours.groups {
                        groups.on_clean_detach(id);
                    }
                }
            }
            VolumeEvent::Failed { reason, .. } => {
                if reason == FailReason::DataLost {
                    self.check_data_was_lost(host, id);
                }
                if let Some(neighbour) = self.neighbours.all.get_mut(&id)
                    && let Some(_) = neighbour.served.take_if(|served| served.host == host)
                    && let Some(groups) = &mut self.neighbours.groups
                {
                    groups.on_client_lost(id);
                }
            }
            VolumeEvent::Attached { .. }
            | VolumeEvent::AttachFailed { .. }
            | VolumeEvent::AskMetad(_)
            | VolumeEvent::SaveTakeoverState { .. }
            | VolumeEvent::Snapshot(_)
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Released { .. }
            | VolumeEvent::Reachability { .. }
            | VolumeEvent::WaitsForSpace { .. }
            | VolumeEvent::Resilvered { .. }
            | VolumeEvent::Transition { .. } => {}
        }
    }

    pub(crate) fn on_neighbour_live(&mut self, host: usize, id: VolumeId) {
        let here = |n: &&Neighbour| n.served.is_some_and(|served| served.host == host);
        let others = self.neighbours.all.values().filter(here).count();
        if others > 0 || self.hosts[host].serving.is_some() {
            self.rare.note(Rare::SeveralVolumes);
        }
        if others + 1 >= CROWDED {
            self.rare.note(Rare::ManyVolumes);
        }
        if let Some(neighbour) = self.neighbours.all.get_mut(&id) {
            let era = neighbour.oracle.begin_era();
            neighbour.served = Some(Served { host, era });
            neighbour.ops.clear();
            neighbour.to_read = runs_of(&neighbour.oracle.touched());
            let epoch = self.hosts[host].control.attached(id);
            if let Some((groups, epoch)) = self.neighbours.groups.as_mut().zip(epoch) {
                groups.on_serving(id, epoch);
            }
        }
    }

    fn on_neighbour_done(
        &mut self,
        target: Target,
        id: u64,
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) {
        let volume = target.volume;
        let Some(neighbour) = self.neighbours.all.get_mut(&volume) else {
            return;
        };
        // The requests of a superseded attachment are no longer tracked.
        let Some(op) = neighbour.ops.remove(&id) else {
            return;
        };
        self.complete_request(target, (id, &op), result, buffer);
        if result.is_ok() && op.written_value(id).is_some() {
            if let Some(groups) = &mut self.neighbours.groups {
                groups.completed(id);
            }
            self.write_next(volume);
        }
    }

    /// Ends the neighbours' attachments and requests on a host whose clientd has died.
    pub(crate) fn end_neighbours_on(&mut self, host: usize) {
        for (id, neighbour) in &mut self.neighbours.all {
            let lost = neighbour.served.take_if(|served| served.host == host);
            if lost.is_some() {
                neighbour.ops.clear();
                if let Some(groups) = &mut self.neighbours.groups {
                    groups.on_client_lost(*id);
                }
            }
        }
    }

    /// Runs the final check of the neighbours: each must serve, hold the right data and be equal on all replicas. Then
    /// deletes them.
    pub(crate) fn check_neighbours(&mut self) {
        if !self.has_neighbours() {
            return;
        }
        let mut ids = self.neighbour_ids();
        if self.neighbours.clones.is_some() {
            ids.reverse(); // clones come after their parents
        }
        // A volume whose device has failed is not resilvered until it is detached, and neither are its clones.
        for volume in ids.iter().copied() {
            self.execute(Command::ClearDesiredAttachment { volume });
        }
        self.wait_for(REPLICATED_S, "the neighbours are detached", |sim| {
            ids.iter()
                .all(|id| sim.metad.state.volumes[id].attachment.is_none())
        });
        for id in ids {
            self.check_neighbour(id);
        }
    }

    fn check_neighbour(&mut self, volume: VolumeId) {
        if self.finding.is_some() {
            return;
        }
        let host = self.hosts[0].id.expect("all hosts are registered");
        self.execute(Command::SetDesiredAttachment { volume, host });
        let seconds = REPLICATED_S + self.plan.resilver_s();
        self.wait_for(
            seconds,
            "a neighbour serves IO and is fully replicated",
            |sim| {
                let record = &sim.metad.state.volumes[&volume];
                let epoch = record.attachment.map(|held| held.epoch);
                let status = sim.hosts[0].status(volume);
                let served = sim.neighbours.all[&volume].served.is_some()
                    && status.is_some_and(|status| status.serving);
                let same = epoch.is_some() && epoch == sim.hosts[0].control.attached(volume);
                let pending = record.pending_snapshot().is_some();
                let is_complete = !pending && record.instant_restore.is_none();
                served && same && is_complete && record.out_of_sync().next().is_none()
            },
        );
        let Some(served) = self.neighbour(volume).served else {
            return;
        };
        let touched = self.neighbour(volume).oracle.touched();
        // Rewrite the blocks whose writes failed, because they may be unreadable until then.
        let record = &self.metad.state.volumes[&volume];
        let unit = self.neighbours.units_per_block();
        let blocks = self
            .neighbours
            .touched_blocks(volume)
            .expect("the neighbour exists");
        let failed = runs_of(&self.failed_of(record, &blocks, Generation(0)));
        let writes = failed
            .into_iter()
            .map(|(start, end)| (Kind::Write { fua: false }, (start * unit, end * unit)));
        let reads = runs_of(&touched).into_iter().map(|run| (Kind::Read, run));
        for (kind, run) in writes.chain(reads) {
            self.start_neighbour_io(volume, served, kind, run);
            self.wait_briefly("a neighbour is written and read", |s| {
                s.neighbours.all[&volume].ops.is_empty()
            });
        }
        self.check_corruption_is_healed(volume);
        self.check_detached_neighbour(volume, blocks);
    }

    /// Detaches a neighbour, compares these blocks on all replicas, and deletes it.
    fn check_detached_neighbour(&mut self, volume: VolumeId, blocks: Vec<u64>) {
        self.execute(Command::ClearDesiredAttachment { volume });
        self.wait_briefly("a neighbour is detached", |sim| {
            sim.metad.state.volumes[&volume].attachment.is_none()
        });
        if self.finding.is_some() {
            return;
        }
        let record = self.metad.state.volumes[&volume].clone();
        if self.neighbours.in_sectors {
            self.check_equal_bytes(&record, &blocks);
        } else {
            self.check_equal(&record, blocks);
        }
        self.check_parts_of(volume);
        let with_snapshots = self.backups.is_some(); // a restore may have added some
        self.execute(Command::DeleteVolume {
            volume,
            with_snapshots,
        });
        self.wait_briefly("a neighbour is deleted", |sim| {
            !sim.metad.state.volumes.contains_key(&volume)
        });
    }
}
