//! The test oracle: invariants of the bucket that are checked after every job.
//!
//! Every backup that was committed and not deleted on request reads back exactly, unless the bucket lost one of its
//! objects afterwards. No job deletes an object that an existing backup needs, a foreign object, or a user's snapshot.

use super::world::{Damage, World};
use crate::format::{Job, Object, read_backup};
use std::collections::{BTreeMap, BTreeSet};

struct Backup {
    /// The names of its objects, including those that it shares.
    needs: BTreeSet<String>,
    /// Whether the test has damaged one of these objects since the commit.
    damaged: bool,
}

/// Which backups a job was asked to delete.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Nothing,
    AllButNewest(u32),
    One(Job),
}

#[derive(Default)]
pub(super) struct Oracle {
    backups: BTreeMap<Job, Backup>,
    /// The objects that the test has deleted to simulate data loss in the bucket.
    lost: BTreeSet<String>,
    /// The existing records that the test has truncated or archived.
    unreadable_records: BTreeSet<String>,
    pub(super) foreign_objects: BTreeSet<String>,
    pub(super) user_snapshots: BTreeSet<String>,
}

impl Oracle {
    pub(super) fn note_damage(&mut self, name: &str, damage: Damage) {
        if damage == Damage::Delete {
            self.lost.insert(name.to_owned());
        } else if name.ends_with("/claim") {
            // Only the existence of a claim matters.
            return;
        } else if name.ends_with("/point") {
            self.unreadable_records.insert(name.to_owned());
        }
        for backup in self.backups.values_mut() {
            backup.damaged |= backup.needs.contains(name);
        }
    }

    /// Includes a backup that has lost its claim, because a sweep still needs its record.
    pub(super) fn has_damaged_backup(&self) -> bool {
        let is_lost = |record: &String| self.lost.contains(&record.replace("/point", "/claim"));
        self.backups.values().any(|backup| backup.damaged)
            || self.unreadable_records.iter().any(is_lost)
    }

    pub(super) fn check(&mut self, world: &World, request: Request) -> Result<(), String> {
        let existing = world.backups();
        for job in &existing {
            if !self.backups.contains_key(job) {
                world.verify(*job)?;
                let (needs, damaged) = (needs(world, *job), false);
                self.backups.insert(*job, Backup { needs, damaged });
            }
        }
        self.check_deletions(&existing, request)?;
        self.backups.retain(|job, _| existing.contains(job));
        let objects = world.memory.objects();
        self.unreadable_records
            .retain(|name| objects.contains_key(name));
        let is_gone = |name: &&String| !objects.contains_key(*name) && !self.lost.contains(*name);
        for (job, backup) in &self.backups {
            if let Some(name) = backup.needs.iter().find(is_gone) {
                return Err(format!("a job deleted {name}, which backup {job} needs"));
            }
        }
        if let Some(name) = self.foreign_objects.iter().find(is_gone) {
            return Err(format!("a job deleted the foreign object {name}"));
        }
        let snapshots = world.cluster.state().snapshot_names();
        if let Some(name) = self
            .user_snapshots
            .iter()
            .find(|name| !snapshots.contains(name))
        {
            return Err(format!("a job deleted the user's snapshot {name}"));
        }
        let is_plain = |(name, object): &(&String, &bytes::Bytes)| {
            let is_pack = matches!(world.prefix().parse(name), Some((_, Object::Pack(_))));
            is_pack && object.get(32..64) == Some(&[0; 32])
        };
        match objects.iter().find(is_plain) {
            Some((name, _)) if world.repository.cipher.has_key() => {
                Err(format!("{name} is not encrypted"))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn check_deletions(&self, existing: &[Job], request: Request) -> Result<(), String> {
        let deleted = self.backups.iter();
        for (job, _) in deleted.filter(|(job, backup)| !backup.damaged && !existing.contains(job)) {
            let newer: Vec<&Job> = existing.iter().filter(|other| *other > job).collect();
            let was_requested = match request {
                Request::Nothing => false,
                Request::One(wanted) => wanted == *job,
                Request::AllButNewest(keep) => {
                    newer.len() >= keep as usize && !self.backups[newer[newer.len() - 1]].damaged
                }
            };
            if !was_requested {
                return Err(format!("the good backup {job} was deleted for {request:?}"));
            }
        }
        Ok(())
    }
}

fn needs(world: &World, job: Job) -> BTreeSet<String> {
    let (prefix, cipher) = (world.prefix(), &world.repository.cipher);
    let found = world.inspect(async |bucket| read_backup(bucket, &prefix, job, cipher).await);
    let record = found.unwrap().unwrap().record.unwrap();
    let mut needs =
        BTreeSet::from([Object::Claim, Object::Record].map(|own| prefix.name(job, own)));
    for map in record.layers.iter().flat_map(|layer| &layer.maps) {
        needs.insert(prefix.name(map.job, Object::Map(map.number)));
        for run in &map.packs {
            let packs = run.first..run.first + run.count;
            needs.extend(packs.map(|number| prefix.name(run.job, Object::Pack(number))));
        }
    }
    needs
}
