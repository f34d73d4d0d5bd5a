//! Instant restore: a volume that can be used while it is being restored from a backup.
//!
//! The backup's data becomes the volume's first snapshot. All other components treat that snapshot as complete from the
//! start, while the storageds fetch its blocks.
//!
//! ```text
//! RestoreVolume:  snapshot 1 + head 2, on stores that have no data yet ──► Creating, then Ready like any volume
//! SliceArrived:   a store has fetched everything; after the last one, the snapshot is deleted and the backup is unused
//! ```

use super::super::command::{Change, NewVolume, Reply, VolumeEvent};
use super::super::limits;
use super::super::model::{Content, InstantRestore, Slice, Snapshot, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::super::schedule::SnapshotOwner;
use super::Step;
use crate::wording::text;
use shardmap::generations::{FIRST_GENERATION, SnapshotState};
use shardmap::level::Level;
use shardmap::units::{Generation, Nsid, StoreId, VolumeId};

/// The name of the first snapshot.
const NAME: &str = "restoring";

/// Returns the refusal to add an S3 replica during an instant restore.
pub(super) fn still_restoring(name: &str) -> Refusal {
    Refusal::new(
        RefusalCode::StillUsed,
        format!("volume {name} cannot get an S3 replica while it is being restored from a backup"),
        format!(
            "add it when the restore is complete (`ubsctl volume set {name} --s3-replica BUCKET`)"
        ),
    )
}

impl Step<'_> {
    pub(super) fn restore_volume(
        &mut self,
        new: NewVolume,
        backup: String,
    ) -> Result<Reply, Refusal> {
        if !(1..=limits::BACKUP_BYTES_MAX).contains(&backup.len()) {
            return Err(Refusal::invalid(
                text!(
                    "the backup location has {bytes} bytes",
                    bytes = backup.len()
                ),
                format!("use 1 to {}", limits::BACKUP_BYTES_MAX),
            ));
        }
        if new.open_access {
            return Err(Refusal::invalid(
                text!(
                    "volume {name} cannot be restored with open access",
                    name = new.name
                ),
                text!("restore it without open access, and attach it with clientd"),
            ));
        }
        if !new.s3_replica.is_empty() {
            return Err(still_restoring(&new.name));
        }
        if new.allow_degraded {
            return Err(Refusal::invalid(
                format!(
                    "the instant restore of volume {} cannot start degraded",
                    new.name
                ),
                "restore it with fewer --replicas, and add the others later",
            ));
        }
        self.check_snapshot(NAME, 1)?;
        let id = new.id;
        let made = self.create_volume(new)?;
        let records_size = self.state.level() >= Level(14);
        let created_unix_ms = self.at_unix_ms;
        let volume = self.state.volumes.get_mut(&id).expect("just made");
        let snapshot = Snapshot {
            name: NAME.to_owned(),
            created_unix_ms,
            state: SnapshotState::Complete,
            part: None,
            aborted: false,
            content: Content::Unknown,
            sector_size: volume.sector_size,
            owner: SnapshotOwner::User,
            size_blocks: if records_size {
                volume.map.size_blocks
            } else {
                0
            },
        };
        volume.snapshots.insert(FIRST_GENERATION, snapshot);
        volume.head = Generation(FIRST_GENERATION.0 + 1);
        volume.content = Content::Unknown;
        let stores = volume.isr.clone();
        volume.instant_restore = Some(InstantRestore { backup, stores });
        Ok(made)
    }

    pub(super) fn slice_restored(&mut self, store: StoreId, nsid: Nsid) -> Result<Reply, Refusal> {
        // A volume that was placed again may use an alias for the store, whereas the storaged reports the real ID.
        let by_disk = self.state.level() >= Level(13);
        let is_there =
            |s: &&Slice| s.store == store.first_replica() || by_disk && s.store.real_id() == store;
        let slice = self.state.slices.get(&nsid).filter(is_there);
        let slice =
            slice.ok_or_else(|| Refusal::not_found("slice", format!("{nsid} on {store}")))?;
        let (id, store) = (slice.volume, slice.store);
        let volume = self
            .state
            .volumes
            .get_mut(&id)
            .expect("a slice has a volume");
        let Some(instant_restore) = &mut volume.instant_restore else {
            return Ok(Reply::Done);
        };
        instant_restore.stores.remove(&store);
        self.finish_instant_restore(id);
        Ok(Reply::Done)
    }

    /// Ends the instant restore and deletes its snapshot once no store has data left to fetch. Stores that the volume
    /// has left are not awaited, because they will never report.
    pub(super) fn finish_instant_restore(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let Some(instant_restore) = &mut volume.instant_restore else {
            return;
        };
        let map = &volume.map;
        instant_restore
            .stores
            .retain(|store| map.slot_of(*store).is_some());
        if instant_restore.stores.is_empty() {
            volume.instant_restore = None;
            self.emit(Change::VolumeChanged(
                id,
                VolumeEvent::InstantRestoreCompleted,
            ));
            // If the deletion is refused because the snapshot is in use, it stays as an ordinary snapshot.
            drop(self.delete_snapshot(id, FIRST_GENERATION, false));
        }
    }
}

/// Refuses to delete the snapshot that an instant restore is filling.
pub(super) fn check_not_restoring(volume: &Volume, generation: Generation) -> Result<(), Refusal> {
    if volume.instant_restore.is_none() || generation != FIRST_GENERATION {
        return Ok(());
    }
    let name = &volume.name;
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!("volume {name} is still being restored, and needs its snapshot {NAME}"),
        text!(
            "the snapshot is deleted automatically when the restore completes (`ubsctl resilver ls --watch`)"
        ),
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::desired_state::slices_of_server;
    use crate::test::{TestCluster, VOL, server, store, volume};
    use crate::{Command, VolumeChange};
    use shardmap::units::{ReplicaId, ServerId};

    fn restoring() -> (TestCluster, Vec<(Nsid, StoreId)>) {
        let mut it = TestCluster::with_servers(3);
        it.run(Command::RestoreVolume {
            new: volume("v"),
            backup: "site/12".into(),
        });
        let slices = it.state.slices.iter();
        let slices: Vec<_> = slices
            .map(|(nsid, slice)| (*nsid, slice.store.real_id()))
            .collect();
        slices.iter().for_each(|(nsid, _)| it.confirm(*nsid));
        (it, slices)
    }

    fn restored((nsid, store): (Nsid, StoreId)) -> Command {
        Command::SliceRestored { store, nsid }
    }

    #[test]
    fn a_volume_can_be_used_while_it_is_restored_and_is_like_any_other_afterwards() {
        let (mut it, slices) = restoring();
        let grant = it.attach(1);
        assert_eq!(grant.generations.head, Generation(2));
        assert_eq!(grant.generations.pending(), None);
        let wanted = |it: &TestCluster| {
            let servers = (1..=3).flat_map(|s| slices_of_server(&it.state, ServerId(s)));
            servers.filter(|slice| slice.backup == "site/12").count()
        };
        assert_eq!(wanted(&it), 3);
        let delete = Command::DeleteSnapshot {
            volume: VOL,
            generation: FIRST_GENERATION,
        };
        assert_eq!(it.refused(delete), RefusalCode::StillUsed);
        it.run(restored(slices[0]));
        it.run(restored(slices[0]));
        assert_eq!(wanted(&it), 2);
        it.run(restored(slices[2]));
        assert!(it.state.volumes[&VOL].instant_restore.is_some());
        it.run(restored(slices[1]));
        let volume = &it.state.volumes[&VOL];
        assert_eq!(
            (&volume.instant_restore, volume.snapshots.len()),
            (&None, 0)
        );
        it.run(restored(slices[1]));
    }

    /// Its server is dead, and the replacement is resilvered from the stores that have finished.
    #[test]
    fn a_store_that_the_volume_leaves_is_not_waited_for() {
        let (mut it, slices) = restoring();
        it.run(server(4));
        it.run(store(4, 4));
        it.run(restored(slices[0]));
        it.run(restored(slices[2]));
        let (from, to) = (slices[1].1.first_replica(), ReplicaId(4));
        let change = VolumeChange::Move { from, to };
        let volume = VOL;
        it.run(Command::ChangeVolume { volume, change });
        it.run_offline_resilver(VOL, |isr| isr.remove(&from));
        assert!(
            it.state.volumes[&VOL].instant_restore.is_some(),
            "it may be back"
        );
        it.run_offline_resilver(VOL, |isr| isr.insert(to));
        let volume = &it.state.volumes[&VOL];
        assert_eq!(volume.map.slot_of(from), None);
        assert_eq!(
            (&volume.instant_restore, volume.snapshots.len()),
            (&None, 0)
        );
    }

    #[test]
    fn a_snapshot_that_was_cloned_during_the_restore_is_retained() {
        let (mut it, slices) = restoring();
        it.run(Command::CreateClone {
            id: VolumeId([8; 16]),
            name: "w".into(),
            origin: crate::Origin {
                volume: VOL,
                generation: FIRST_GENERATION,
            },
            avoid: [].into(),
        });
        slices.into_iter().for_each(|slice| {
            it.run(restored(slice));
        });
        assert_eq!(it.state.volumes[&VOL].retained.len(), 1);
    }
}
