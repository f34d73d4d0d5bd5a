//! Follows the volumes and replicas that were created after the backup of metad. The real leader adopts them, and the
//! operator confirms an adoption if asked, and deletes the remaining leftovers.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use control_api::LeftoverState;
use control_state::{
    Command, Phase, RecoveryChange, RefusalCode, Reply, State, Volume, VolumeChange,
};
use shardmap::units::VolumeId;

impl Sim {
    /// Returns whether metad has kept leftovers because they may have the newest data of a volume in the trash.
    fn is_deleted_but_unverified(&self, volume: VolumeId, reply: &Reply) -> bool {
        let record = self.metad.state.volumes.get(&volume);
        matches!(reply, Reply::Refused(refusal) if refusal.code == RefusalCode::LastReplica)
            && record.is_some_and(|it| it.trash.is_some() && !it.verified)
    }

    fn forgotten_volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.clones.forgotten().chain(self.neighbours.forgotten())
    }

    /// Returns whether a volume that is in use waits for its adoption.
    pub(crate) fn has_forgotten_volumes(&self) -> bool {
        self.forgotten_volumes().next().is_some()
    }

    /// Logs the leftovers, and the volumes that are unverified or wait for their adoption.
    pub(crate) fn log_unrecovered_volumes(&mut self) {
        let leftovers = self.leader_view().leftovers(None);
        let mut ids: Vec<_> = self.forgotten_volumes().collect();
        self.log(format_args!(
            "the leader lists {leftovers:?}, and lacks {ids:?}"
        ));
        let unverified = self.metad.state.volumes.iter().filter(|(_, v)| !v.verified);
        ids.extend(unverified.map(|(id, _)| *id));
        for id in ids {
            if self.metad.state.volumes.contains_key(&id) {
                self.log_volume_state(id);
            }
            let before = self
                .backups
                .as_ref()
                .and_then(|it| it.before.get(&id))
                .cloned();
            self.log(format_args!("before the restore, {id} was {before:?}"));
            for store in self.metad.state.stores.keys().copied().collect::<Vec<_>>() {
                let slices: Option<Vec<_>> = self.with_store(store, |it| {
                    it.slices().filter(|s| s.spec.volume == id).collect()
                });
                self.log(format_args!("{store} holds {slices:?}"));
            }
        }
    }

    /// Counts the open members that have the stamp of the record.
    pub(super) fn count_stamped(&self, volume: &Volume) -> usize {
        let members = volume
            .slices_by_slot()
            .filter(|(_, store, _)| volume.isr.contains(store));
        let slices = members.filter_map(|(_, store, nsid)| {
            self.with_store(store.real_id(), |it| it.slice(nsid))?
        });
        slices.filter(|slice| slice.stamp.seq == volume.seq).count()
    }

    /// Returns whether the manual promises an adoption: all members are intact.
    pub(super) fn can_be_adopted(&self, volume: &Volume) -> bool {
        let mut members = volume
            .slices_by_slot()
            .filter(|(_, store, _)| volume.isr.contains(store));
        let are_intact = members.all(|(_, store, nsid)| {
            let slice = self.with_store(store.real_id(), |it| it.slice(nsid));
            slice.flatten().is_some_and(|s| !s.incomplete && !s.held)
        });
        let (map, is_reverted) = (&volume.map, |store: &_| {
            self.disk(self.bay_of(*store)).is_reverted
        });
        are_intact
            && volume.verified
            && !volume.isr.iter().any(is_reverted)
            && map.period().all(|shard| {
                map.stores_of(shard)
                    .any(|store| volume.isr.contains(&store))
            })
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
                    v.origin.is_none()
                        && v.phase != Phase::Deleting
                        && self.can_be_adopted(self.last_verified(*id, v)),
                )
            })
            .collect();
        for (id, returns) in newer {
            self.clones.forget(id, returns);
            self.neighbours.forget(id, returns);
        }
    }

    /// Returns the record of a volume, or its record from before a restore of metad while it is unverified.
    pub(crate) fn last_verified_record(&self, id: VolumeId) -> Option<&Volume> {
        let record = self.metad.state.volumes.get(&id)?;
        let before = self.backups.as_ref().and_then(|it| it.before.get(&id));
        Some(
            before
                .filter(|_| record.awaits_verification())
                .unwrap_or(record),
        )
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
        // The members of an older stamp have every write until the next stamp reaches a store.
        if is_wanted
            && (self.backups().stamped_members[&id] > 0 || !is_new && !adoption.may_be_stale)
        {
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

    /// Follows a refusal that advises `--accept-stale` for a new volume. One whose members all had the stamp must be
    /// adopted without that option.
    fn accept_unstamped(&mut self, volume: VolumeId, reply: &Reply) {
        let backups = self.backups();
        let was_stamped = backups.stamped_members[&volume] == backups.before[&volume].isr.len();
        if !was_stamped
            && matches!(reply, Reply::Refused(refusal) if refusal.to_string().contains("--accept-stale"))
        {
            self.accept_stale(volume);
        }
    }

    /// Runs `ubsctl store adopt --accept-stale`, which must succeed because the leader has just advised it.
    fn accept_stale(&mut self, volume: VolumeId) {
        self.log(format_args!(
            "operator: adopts {volume} with --accept-stale"
        ));
        self.rare.note(Rare::StaleAccepted);
        self.execute_or_fail(Command::Recovery(RecoveryChange::AdoptLeftovers {
            volume,
            accept_stale: true,
        }));
    }

    /// Follows the leader's advice for a volume whose slices are all recorded, and one of which has missed two stamps.
    /// The oracle still requires every write.
    fn accept_lagging_members(&mut self) {
        // The advice is from the leader's last round, and begins with starting all servers.
        if !self.leader_view().leftovers(None).silent.is_empty() {
            return;
        }
        for (volume, before) in self.backups().before.clone() {
            let is_recorded = before
                .slices
                .iter()
                .all(|nsid| self.metad.state.slices.contains_key(nsid));
            let blockers = self.volume_view(volume).and_then(|view| view.unverified);
            let advice = blockers.map(|it| it.adoption).unwrap_or_default();
            if is_recorded && advice.contains("--accept-stale") {
                self.log(format_args!("operator: reads about {volume}: {advice}"));
                self.accept_stale(volume);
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
                is_forgotten || view.state == LeftoverState::Blocked && self.is_in_use(volume);
            let change = match view.state {
                LeftoverState::Waiting | LeftoverState::Deleting => continue,
                LeftoverState::Blocked | LeftoverState::Unused if is_wanted => {
                    RecoveryChange::AdoptLeftovers {
                        volume,
                        accept_stale: false,
                    }
                }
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
            if is_forgotten {
                self.accept_unstamped(volume, &reply);
            } else if !is_wanted && self.is_deleted_but_unverified(volume, &reply) {
                self.delete_permanently(volume); // as the refusal advises
            }
        }
    }
}
