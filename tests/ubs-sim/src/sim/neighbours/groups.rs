//! Simulates group snapshots of several of the additional volumes (*neighbours*), which may be attached to any hosts,
//! and checks that the snapshots are crash-consistent.
//!
//! While a group is taken, a chain of dependent writes runs: each goes to one volume as soon as the previous one, on
//! another volume, is acknowledged. An inconsistent group would contain a write without its predecessor.

use super::Neighbours;
use super::state::BLOCKS;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::metad::Refused;
use crate::sim::snapshots::{ADDRESSES_PER_VOLUME, Snapshot, check_crash_consistent};
use crate::sim::task::Task;
use crate::write_log::WriteLog;
use control_state::{Command, Origin, RefusalCode, Reply};
use reactor::sim::Prng;
use shardmap::units::{Epoch, Generation, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// A salt that gives group snapshots a random stream of their own.
const GROUP_SALT: u64 = 0x6772_6f75_7073_0000;
/// The maximum number of groups at a time. `PARTS` is the range for the number of volumes in one.
const GROUPS_MAX: usize = 3;
const PARTS: (u64, u64) = (2, 5);
/// The pause between two actions on groups. `SOON_NS` is the delay from the first dependent write to the snapshot.
const PAUSE_NS: (u64, u64) = (2_000_000_000, 30_000_000_000);
const SOON_NS: (u64, u64) = (0, 5_000_000);
/// The number of dependent writes in a chain.
const LINKS: u32 = 120;

/// One attachment of a volume: when it began to serve, and whether it ended cleanly.
#[derive(Clone, Copy, Debug)]
struct Era {
    epoch: Epoch,
    began: u64,
    clean: bool,
}

#[derive(Debug)]
struct Part {
    generation: Generation,
    /// The epoch of the volume's holder when the snapshot was taken.
    holder: Option<Epoch>,
    snapshot: Snapshot,
}

#[derive(Debug)]
struct Group {
    parts: BTreeMap<VolumeId, Part>,
    is_complete: bool,
}

/// The simulated user who takes group snapshots, and the existing groups.
#[derive(Debug)]
pub(super) struct Groups {
    prng: Prng,
    created: u64,
    all: BTreeMap<String, Group>,
    /// All writes to neighbours, on one clock. Each volume's blocks have their own range of addresses in it.
    log: WriteLog,
    now: u64,
    eras: BTreeMap<VolumeId, Era>,
    /// The volumes of the next group, until it is taken.
    next: BTreeSet<VolumeId>,
    /// The volumes that the dependent writes go to. `links` counts the remaining writes.
    chained: BTreeSet<VolumeId>,
    links: u32,
}

/// Returns the address in the log of a neighbour's first block.
pub(super) fn first_address(volume: VolumeId) -> u64 {
    let number = volume.0[8..].try_into().expect("eight bytes");
    ADDRESSES_PER_VOLUME * (1 + u64::from_be_bytes(number))
}

impl Groups {
    /// Enables groups in three of four clusters with neighbours.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ GROUP_SALT);
        prng.chance(3, 4).then(|| Self {
            prng,
            created: 0,
            all: BTreeMap::new(),
            log: WriteLog::default(),
            now: 0,
            eras: BTreeMap::new(),
            next: BTreeSet::new(),
            chained: BTreeSet::new(),
            links: 0,
        })
    }

    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Records the start of a write or a zeroing. A write has only one run of blocks.
    pub(super) fn issued(&mut self, volume: VolumeId, id: u64, value: u64, runs: &[(u64, u64)]) {
        let (first, now) = (first_address(volume), self.tick());
        let data = (value != 0).then_some(value);
        for (start, end) in runs {
            let addresses = (first + start, first + end);
            self.log.issued(id, data, addresses, now);
        }
    }

    /// Records that a request was acknowledged.
    pub(super) fn completed(&mut self, id: u64) {
        let now = self.tick();
        self.log.completed(id, now);
    }

    /// Records that a host starts serving the volume.
    pub(super) fn on_serving(&mut self, volume: VolumeId, epoch: Epoch) {
        let began = self.tick();
        let era = Era {
            epoch,
            began,
            clean: false,
        };
        self.eras.insert(volume, era);
    }

    /// Records a clean detach, which loses nothing.
    pub(super) fn on_clean_detach(&mut self, volume: VolumeId) {
        if let Some(era) = self.eras.get_mut(&volume) {
            era.clean = true;
        }
    }

    /// Records that the volume's client has died or failed, so that unflushed writes may be lost.
    pub(super) fn on_client_lost(&mut self, volume: VolumeId) {
        self.eras.remove(&volume);
    }

    /// Forgets a deleted volume and its parts of groups.
    pub(super) fn forget(&mut self, volume: VolumeId) {
        self.on_client_lost(volume);
        let groups = self.all.values_mut();
        groups.for_each(|group| drop(group.parts.remove(&volume)));
    }
}

impl Neighbours {
    fn groups_mut(&mut self) -> &mut Groups {
        self.groups.as_mut().expect("there are groups")
    }

    /// Returns the snapshots that can be cloned, with the names of their groups.
    pub(super) fn complete_parts(&self) -> Vec<(String, Origin)> {
        let groups = self.groups.iter().flat_map(|groups| &groups.all);
        let complete = groups.filter(|(_, group)| group.is_complete);
        let parts = complete.flat_map(|(name, group)| {
            group.parts.iter().map(|(volume, part)| {
                let (volume, generation) = (*volume, part.generation);
                (name.clone(), Origin { volume, generation })
            })
        });
        parts.collect()
    }

    /// Records that a new volume starts with data at these addresses.
    pub(super) fn add_initial_data(&mut self, addresses: impl Iterator<Item = u64>) {
        let log = &mut self.groups_mut().log;
        addresses.for_each(|address| log.add_initial_data(address));
    }
}

impl Sim {
    /// Returns whether this run takes group snapshots. Runs with reverted disks do not, because such a disk may have
    /// old snapshots and an old head that are not detected yet.
    fn has_groups(&self) -> bool {
        self.neighbours.groups.is_some() && self.has_neighbours() && self.reverts.is_none()
    }

    pub(crate) fn schedule_groups(&mut self) {
        if self.has_groups() && !self.faults_ended {
            let prng = &mut self.neighbours.groups_mut().prng;
            let pause_ns = prng.within(PAUSE_NS.0, PAUSE_NS.1);
            self.schedule(pause_ns, Task::Groups);
        }
    }

    pub(crate) fn on_groups_time(&mut self) {
        let groups = self.neighbours.groups_mut();
        let next = std::mem::take(&mut groups.next);
        if self.faults_ended || !self.metad.up {
            return self.schedule_groups();
        }
        if !next.is_empty() {
            self.create_group(&next);
            return self.schedule_groups();
        }
        self.clone_a_part();
        let groups = self.neighbours.groups_mut();
        let full = groups.all.len() >= GROUPS_MAX;
        if !groups.all.is_empty() && (full || groups.prng.chance(1, 3)) {
            let nth = index(&mut groups.prng, groups.all.len());
            let name = groups.all.keys().nth(nth).expect("the index is in range");
            let name = name.clone();
            self.delete_group(&name);
            return self.schedule_groups();
        }
        self.prepare_group();
    }

    /// Starts a chain of dependent writes on some volumes, and schedules their group snapshot.
    fn prepare_group(&mut self) {
        let mut ids = self.neighbour_ids();
        let groups = self.neighbours.groups_mut();
        let parts = groups.prng.within(PARTS.0, PARTS.1);
        while ids.len() as u64 > parts {
            ids.swap_remove(index(&mut groups.prng, ids.len()));
        }
        if ids.len() < 2 {
            return self.schedule_groups();
        }
        groups.next = ids.iter().copied().collect();
        (groups.chained, groups.links) = (groups.next.clone(), LINKS);
        let soon_ns = groups.prng.within(SOON_NS.0, SOON_NS.1);
        self.write_next(ids[0]);
        self.schedule(soon_ns, Task::Groups);
    }

    /// Continues the chain after an acknowledged write, by writing to another volume.
    pub(super) fn write_next(&mut self, volume: VolumeId) {
        let Some(groups) = &mut self.neighbours.groups else {
            return;
        };
        if groups.links == 0 || !groups.chained.contains(&volume) {
            return;
        }
        groups.links -= 1;
        let others = groups.chained.iter().copied().filter(|id| *id != volume);
        let mut others: Vec<VolumeId> = others.collect();
        let nth = index(&mut groups.prng, others.len());
        others.rotate_left(nth);
        let block = groups.prng.below(BLOCKS.0);
        let serves = |id: &VolumeId| {
            let served = self.neighbours.all.get(id)?.served?;
            let stopped = self.is_host_suspended(served.host);
            (!stopped).then_some((*id, served))
        };
        if let Some((id, served)) = others.iter().find_map(serves) {
            let write = Kind::Write { fua: false };
            self.start_neighbour_io(id, served, write, (block, block + 1));
        }
    }

    fn create_group(&mut self, volumes: &BTreeSet<VolumeId>) {
        // One of the volumes may just have been deleted.
        if volumes.iter().any(|id| !self.neighbours.has(*id)) {
            return;
        }
        let parts = volumes.iter().map(|id| (*id, self.part_of(*id)));
        let parts: BTreeMap<_, _> = parts.collect();
        let groups = self.neighbours.groups_mut();
        groups.created += 1;
        let name = format!("g{}", groups.created);
        let reply = self.execute(Command::CreateSnapshot {
            volumes: volumes.clone(),
            name: name.clone(),
        });
        if reply == Reply::Done {
            self.rare.note(Rare::GroupCreated);
            let is_complete = false;
            let group = Group { parts, is_complete };
            self.neighbours.groups_mut().all.insert(name, group);
        } else if reply.is_refused(&[RefusalCode::NotReady]) {
            // One of the volumes is still being created, or has a pending snapshot.
            self.log(format_args!("group snapshot refused: {reply:?}"));
        } else {
            self.fail(format!(
                "cannot take a group snapshot of {volumes:?}: {reply:?}"
            ));
        }
    }

    /// Returns the model of a volume's part, with the contents that it may have if the snapshot is taken now.
    fn part_of(&mut self, volume: VolumeId) -> Part {
        let record = &self.metad.state.volumes[&volume];
        let (generation, held) = (record.head, record.attachment);
        let oracle = &mut self.neighbour(volume).oracle;
        let (may, era) = (oracle.snapshot_candidates(), oracle.era());
        let created = self.neighbours.groups_mut().tick();
        Part {
            generation,
            holder: held.map(|held| held.epoch),
            snapshot: Snapshot::new(first_address(volume), may, created, era),
        }
    }

    /// Handles a group that metad has aborted. An aborted group must never have been visible as complete.
    pub(crate) fn on_group_aborted(&mut self, name: &str) {
        let Some(groups) = &mut self.neighbours.groups else {
            return;
        };
        // The abort is reported once for each volume.
        let Some(group) = groups.all.remove(name) else {
            return;
        };
        self.rare.note(Rare::GroupAborted);
        if group.is_complete {
            self.fail(format!("{name} was aborted after it was complete"));
        }
    }

    /// Checks a group whose parts metad has all recorded as complete, in one commit.
    pub(crate) fn on_group_complete(&mut self, name: &str) {
        if self.backups.is_some() {
            return; // `metad_restore/lost_commands.rs` begins and checks these
        }
        let groups = self.neighbours.groups_mut();
        let Some(mut group) = groups.all.remove(name) else {
            return self.fail(format!(
                "{name} is complete although it was aborted or deleted"
            ));
        };
        if !group.is_complete {
            group.is_complete = true;
            self.note_reactors_of_group(&Vec::from_iter(group.parts.keys().copied()));
            self.check_group_is_consistent(name, &mut group);
        }
        let groups = self.neighbours.groups_mut();
        groups.all.insert(name.to_owned(), group);
    }

    /// Checks that a group is crash-consistent: it must contain every write that completed before any of its writes
    /// began.
    fn check_group_is_consistent(&mut self, name: &str, group: &mut Group) {
        let now = self.neighbours.groups_mut().tick();
        let mut since = BTreeMap::new();
        for (volume, part) in &mut group.parts {
            let (one_client, kept) = self.client_continuity(*volume, part);
            part.snapshot.completed = Some((now, one_client));
            since.insert(first_address(*volume), kept);
        }
        self.rare.note(Rare::GroupComplete);
        let used = group.parts.values().filter_map(|part| part.holder);
        let of_hosts = u64::from(used.count() > 1);
        self.rare.add(Rare::GroupInUse, of_hosts);
        self.check_group(name, group, "when it is complete");
        let shown = group.parts.values().flat_map(|part| &part.snapshot.image);
        let image = shown.map(|(address, value)| (*address, *value)).collect();
        let since = |address: u64| since[&(address / ADDRESSES_PER_VOLUME * ADDRESSES_PER_VOLUME)];
        if let Err(reason) =
            check_crash_consistent(&image, since, &self.neighbours.groups_mut().log)
        {
            self.fail(format!("{name} is not crash-consistent: {reason}"));
        }
    }

    /// Returns whether one client has held the volume since its part was begun, and the time since which no
    /// acknowledged write can be lost. After a client's death, any may be.
    fn client_continuity(&self, volume: VolumeId, part: &Part) -> (bool, u64) {
        let attachment = self.metad.state.volumes[&volume].attachment;
        let holder = attachment.map(|held| held.epoch);
        let groups = self.neighbours.groups.as_ref();
        let era = groups.and_then(|groups| groups.eras.get(&volume));
        let Some(era) = era else {
            return (false, u64::MAX);
        };
        let serves = Some(era.epoch) == holder && holder == part.holder;
        let one_client = serves && part.snapshot.era == self.neighbours.all[&volume].oracle.era();
        let is_kept = one_client || era.clean;
        (one_client, if is_kept { era.began } else { u64::MAX })
    }

    /// Checks that every part is unchanged on every in-sync store.
    fn check_group(&mut self, name: &str, group: &mut Group, when: &str) {
        for (volume, part) in &mut group.parts {
            if let Err(reason) = self.verify_part(*volume, part) {
                self.fail(format!("{name} of {volume} {when}: {reason}"));
            }
        }
    }

    fn verify_part(&self, volume: VolumeId, part: &mut Part) -> Result<(), String> {
        let record = &self.metad.state.volumes[&volume];
        if !record.snapshots.contains_key(&part.generation) {
            return Err("metad does not have it".into());
        }
        let groups = self.neighbours.groups.as_ref().expect("there are groups");
        self.verify_snapshot(record, part.generation, &mut part.snapshot, &groups.log)
    }

    /// Returns the contents of a volume's part of a complete group, by block, or `None` if they cannot all be read now.
    pub(super) fn image_of_part(
        &mut self,
        name: &str,
        volume: VolumeId,
    ) -> Option<BTreeMap<u64, u64>> {
        let groups = self.neighbours.groups_mut();
        let mut part = groups.all.get_mut(name)?.parts.remove(&volume)?;
        let checked = self.verify_part(volume, &mut part);
        let first = first_address(volume);
        let groups = self.neighbours.groups_mut();
        let is_readable = {
            let mut touched = groups.log.touched_in(first..first + ADDRESSES_PER_VOLUME);
            touched.all(|address| part.snapshot.image.contains_key(&address))
        };
        let image = part.snapshot.image.iter();
        let image = image.map(|(address, value)| (address - first, *value));
        let image = is_readable.then(|| image.collect());
        let group = groups.all.get_mut(name).expect("checked above");
        group.parts.insert(volume, part);
        if let Err(reason) = checked {
            self.fail(format!("{name} of {volume} when it is cloned: {reason}"));
            return None;
        }
        image
    }

    /// Deletes a group. One that is still pending is aborted.
    fn delete_group(&mut self, name: &str) {
        let groups = self.neighbours.groups_mut();
        let mut group = groups.all.remove(name).expect("the group exists");
        if group.is_complete {
            self.check_group(name, &mut group, "when it is deleted");
        }
        for (volume, part) in group.parts {
            self.delete_part(volume, part.generation);
            if !group.is_complete {
                return;
            }
        }
    }

    fn delete_part(&mut self, volume: VolumeId, generation: Generation) {
        let reply = self.execute(Command::DeleteSnapshot { volume, generation });
        if reply != Reply::Done {
            self.fail(format!("cannot delete {generation} of {volume}: {reply:?}"));
        }
    }

    /// Runs the final check of a neighbour's snapshots: every store must have exactly those, with unchanged contents.
    /// Then deletes them.
    pub(super) fn check_parts_of(&mut self, volume: VolumeId) {
        if !self.has_groups() || self.finding.is_some() {
            return;
        }
        let equal = |sim: &Self| sim.generations_are_equal(&sim.metad.state.volumes[&volume]);
        self.wait_briefly("every store has the snapshots of a neighbour", equal);
        let mut all = std::mem::take(&mut self.neighbours.groups_mut().all);
        for (name, group) in &mut all {
            if let Some(mut part) = group.parts.remove(&volume) {
                if let Err(reason) = self.verify_part(volume, &mut part) {
                    self.fail(format!("{name} of {volume} at the end: {reason}"));
                }
                self.delete_part(volume, part.generation);
            }
        }
        self.neighbours.groups_mut().all = all;
        let left = &self.metad.state.volumes[&volume].snapshots;
        if !left.is_empty() {
            let left = format!("{left:?}");
            self.fail(format!(
                "{volume} has snapshots that the user never created: {left}"
            ));
        }
        self.wait_briefly(
            "every store has dropped the snapshots of a neighbour",
            equal,
        );
    }
}
