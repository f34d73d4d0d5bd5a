//! Follows the volumes and replicas that were created after the backup of metad. The real leader adopts them, and the
//! operator confirms an adoption if asked, and deletes the remaining leftovers.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use control_api::LeftoverState;
use control_state::{Command, Phase, RecoveryChange, Reply, State, Volume, VolumeChange};
use shardmap::units::VolumeId;
use std::collections::BTreeSet;

impl Sim {
    fn forgotten_volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.clones.forgotten().chain(self.neighbours.forgotten())
    }

    /// Returns whether a volume that is in use waits for its adoption.
    pub(crate) fn has_forgotten_volumes(&self) -> bool {
        self.forgotten_volumes().next().is_some()
    }

    /// Returns whether the manual promises an adoption without `--accept-stale`: all members are intact and stamped, and
    /// no shard depends on a slice whose backup metad would not know.
    pub(super) fn can_be_adopted(&self, volume: &Volume, backup: &State) -> bool {
        let mut usable = BTreeSet::new();
        for (_, store, nsid) in volume
            .slices_by_slot()
            .filter(|(_, store, _)| volume.isr.contains(store))
        {
            let slice = self
                .with_store(store.real_id(), |it| it.slice(nsid))
                .flatten();
            let Some(slice) = slice.filter(|s| !s.incomplete && s.stamp.seq == volume.seq) else {
                return false;
            };
            if backup.slices.contains_key(&nsid) || !slice.spec.s3 && !slice.spec.restoring {
                usable.insert(store);
            }
        }
        let (map, is_reverted) = (&volume.map, |store: &_| {
            self.disk(self.bay_of(*store)).is_reverted
        });
        volume.verified
            && volume.phase != Phase::Creating
            && !volume.isr.iter().any(is_reverted)
            && map
                .period()
                .all(|shard| map.stores_of(shard).any(|store| usable.contains(&store)))
    }

    /// Sets aside the volumes that the backup lacks. The operator abandons those whose adoption is not promised.
    pub(super) fn forget_newer_volumes(&mut self, backup: &State) {
        let newer = self
            .metad
            .state
            .volumes
            .iter()
            .filter(|(id, _)| !backup.volumes.contains_key(id));
        let newer: Vec<_> = newer
            .map(|(id, v)| {
                (
                    *id,
                    v.origin.is_none() && v.phase == Phase::Ready && self.can_be_adopted(v, backup),
                )
            })
            .collect();
        for (id, returns) in newer {
            self.clones.forget(id, returns);
            self.neighbours.forget(id, returns);
        }
        self.backups().may_have_leftovers = true;
    }

    /// If the command is an adoption, checks that it counts no stale slice as in sync, and returns its volume.
    pub(crate) fn check_adoption(&mut self, command: &Command) -> Option<VolumeId> {
        let Command::Recovery(RecoveryChange::Adopt(adoption)) = command else {
            return None;
        };
        let id = adoption.volume;
        let is_new = adoption.recorded_seq.0 == 0;
        self.rare.note(if is_new {
            Rare::VolumeAdopted
        } else {
            Rare::ReplicaAdopted
        });
        let is_wanted = self.is_in_use(id) || self.forgotten_volumes().any(|other| other == id);
        if is_wanted && !adoption.may_be_stale {
            let before = &self.backups().before[&id];
            let was_member = |nsid| {
                before
                    .slices_by_slot()
                    .any(|(_, s, n)| n == nsid && before.isr.contains(&s))
            };
            if let Some(stale) = adoption
                .slices
                .iter()
                .find(|s| s.in_sync && !was_member(s.nsid))
            {
                self.fail(format!("volume {id} adopts the stale slice {}", stale.nsid));
            }
        }
        Some(id)
    }

    /// Uses an adopted volume again, or deletes it if it was deleted or abandoned.
    pub(crate) fn on_adopted(&mut self, volume: VolumeId) {
        self.clones.on_adopted(volume);
        self.neighbours.on_adopted(volume);
        if !self.is_in_use(volume) {
            return self.delete_permanently(volume);
        }
        let sector_size = self.backups().before[&volume].sector_size;
        if self.metad.state.volumes[&volume].sector_size != sector_size {
            let change = VolumeChange::SectorSize(sector_size);
            self.execute_or_fail(Command::ChangeVolume { volume, change });
        }
    }

    /// Returns whether the snapshot or a slice that a clone reads from was deleted while metad did not know the clone.
    fn has_lost_its_parent(&self, id: VolumeId) -> bool {
        let before = &self.backups.as_ref().expect("metad was restored").before;
        before[&id].clone_of.is_some_and(|origin| {
            let (then, now) = (
                &before[&origin.volume],
                &self.metad.state.volumes[&origin.volume],
            );
            let has_moved = then.slices.iter().any(|nsid| !now.slices.contains(nsid));
            now.verified
                && (has_moved || !now.generations().snapshots.contains_key(&origin.generation))
        })
    }

    /// Follows the leader's advice for a volume whose slices are all recorded, and one of which has missed two stamps.
    /// The oracle still requires every write.
    fn accept_lagging_members(&mut self) {
        for (volume, before) in self.backups().before.clone() {
            let is_recorded = before
                .slices
                .iter()
                .all(|nsid| self.metad.state.slices.contains_key(nsid));
            let blockers = self.volume_view(volume).and_then(|view| view.unverified);
            if is_recorded && blockers.is_some_and(|it| it.adoption.contains("--accept-stale")) {
                let reply = self.execute(Command::Recovery(RecoveryChange::AdoptLeftovers {
                    volume,
                    accept_stale: true,
                }));
                self.log(format_args!(
                    "operator: accepts a lagging member of {volume}: {reply:?}"
                ));
            }
        }
    }

    pub(super) fn handle_leftovers(&mut self) {
        self.accept_lagging_members();
        let leftovers = self.leader_view().leftovers(None);
        self.backups().may_have_leftovers =
            !leftovers.list.is_empty() || !leftovers.silent.is_empty();
        for view in leftovers.list {
            let volume = view.volume;
            let is_forgotten = self.forgotten_volumes().any(|other| other == volume);
            let is_wanted =
                view.state == LeftoverState::Blocked && (is_forgotten || self.is_in_use(volume));
            let change = match view.state {
                LeftoverState::Waiting | LeftoverState::Deleting => continue,
                LeftoverState::Blocked if is_wanted => RecoveryChange::AdoptLeftovers {
                    volume,
                    accept_stale: false,
                },
                LeftoverState::Blocked | LeftoverState::Unused => RecoveryChange::DeleteLeftovers {
                    volume,
                    store: None,
                },
            };
            let reply = self.execute(Command::Recovery(change.clone()));
            self.log(format_args!(
                "operator: {change:?} ({}): {reply:?}",
                view.note
            ));
            self.rare.add(
                Rare::LeftoversDeleted,
                (!is_wanted && reply == Reply::Done).into(),
            );
            if reply != Reply::Done && is_forgotten && self.has_lost_its_parent(volume) {
                self.clones.forget(volume, false);
            }
        }
    }
}
