//! Offline resilver: a storaged attaches a detached volume to repair it (ADR 0006). The schema and the event
//! kinds call this "maintenance", which is unrelated to the maintenance mode of a server.
//!
//! A volume needs one if a replica is stale, a snapshot is pending or a rollback is in progress. It also needs one if a
//! store has lost its slice, because only a holder that opens the stores can remove that store from the in-sync set. An
//! unverified volume needs one because only its stores know the in-sync set and the snapshots.
//!
//! [`Step::review`] derives the need and the server from the volume, after every command that may have changed it. The
//! server gets an epoch only when it asks for one. A request to attach the volume to a host ends the offline resilver
//! at once.

use super::super::command::{Change, Reply};
use super::super::indexes::{SliceKey, VolumeKey};
use super::super::model::OfflineResilver;
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use crate::query::{needed_offline_resilver, offline_resilver_of, resilver_candidates};
use crate::wording::text;
use shardmap::units::{Nsid, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

impl Step<'_> {
    /// Marks a volume as changed, so that [`Self::review_touched`] examines it.
    pub(super) fn touch(&mut self, id: VolumeId) {
        self.touched.insert(id);
    }

    /// Returns the volumes with a slice on the store, and their views.
    pub(super) fn volumes_on(&self, store: StoreId) -> BTreeSet<VolumeId> {
        let slices = self.state.slices.by_key(SliceKey::Store(store));
        let mut volumes: BTreeSet<VolumeId> = slices.map(|(_, s)| s.volume).collect();
        let from = |volume: &VolumeId| self.state.volumes.by_key(VolumeKey::Origin(*volume));
        let shown = volumes.iter().flat_map(from);
        let views = shown.filter(|(_, v)| v.origin.is_some());
        let views: Vec<VolumeId> = views.map(|(id, _)| *id).collect();
        volumes.extend(views);
        volumes
    }

    pub(super) fn review_touched(&mut self) {
        while let Some(id) = self.touched.pop_first() {
            self.review_holds(id);
            self.reset_via(id);
            self.review_vm(id);
            self.inherit_divergence(id);
            self.finish_flatten(id);
            self.end_retired(id);
            self.resume_removals(id);
            self.end_moves(id);
            self.end_s3_removal(id);
            self.end_pool_change(id);
            self.recreate_divergent_replicas(id);
            if self.can_grow_degraded(id) {
                self.finish_growth(id);
            }
            self.review(id);
        }
    }

    fn review(&mut self, id: VolumeId) {
        let Some(volume) = self.state.volumes.get(&id) else {
            return;
        };
        let before = volume.offline_resilver;
        let now = offline_resilver_of(self.state, self.desired_index(), (id, volume));
        if before != now {
            self.set_offline_resilver(id, now);
        }
    }

    pub(super) fn set_offline_resilver(&mut self, id: VolumeId, to: Option<OfflineResilver>) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let before = std::mem::replace(&mut volume.offline_resilver, to);
        let running = before.and_then(|m| m.epoch);
        if running.is_some() && to.and_then(|m| m.epoch) != running {
            self.on_holder_lost(id);
            self.end_ticket(id);
        }
        for concerned in [before, to].into_iter().flatten() {
            self.wake_server(concerned.server);
        }
    }

    /// Retries the offline resilvers of a store's volumes. They may succeed now that the store is back.
    pub(super) fn retry_offline_resilvers_on(&mut self, store: StoreId) {
        for id in self.volumes_on(store) {
            self.retry_offline_resilver(id);
        }
    }

    /// Tells the assigned storaged, if there is one, to retry the volume's offline resilver at once.
    pub(super) fn retry_offline_resilver(&mut self, id: VolumeId) {
        let waiting = self.state.volumes.get(&id).and_then(|v| v.offline_resilver);
        if let Some(waiting) = waiting {
            let due_index = self.desired_index();
            let again = OfflineResilver {
                due_index,
                ..waiting
            };
            self.set_offline_resilver(id, Some(again));
        }
        self.touch(id);
    }

    /// Handles a storaged's report that it had to create a slice again, by scheduling an offline resilver. A host that
    /// has the volume, or attaches it, detects the blank slice itself.
    pub(super) fn report_blank_slice(
        &mut self,
        store: StoreId,
        nsid: Nsid,
    ) -> Result<Reply, Refusal> {
        let slice = self
            .state
            .slices
            .get(&nsid)
            .filter(|s| s.store.real_id() == store);
        let Some(slice) = slice else {
            return Err(Refusal::not_found("slice", format!("{nsid} on {store}")));
        };
        let (id, due_index) = (slice.volume, self.desired_index());
        let volume = &self.state.volumes[&id];
        let seen = |m: OfflineResilver| m.epoch.is_some() || m.blank;
        let counts = slice.confirmed && volume.isr.contains(&slice.store);
        let is_new = counts && !volume.offline_resilver.is_some_and(seen);
        let is_reported = volume.reverted_stores.contains(&slice.store);
        let wanted = needed_offline_resilver(self.state, due_index, (id, volume), true);
        if let Some(wanted) = wanted.filter(|_| is_new) {
            if !is_reported {
                self.emit(Change::SliceBlank(id, store));
            }
            self.set_offline_resilver(
                id,
                Some(OfflineResilver {
                    due_index,
                    ..wanted
                }),
            );
        }
        Ok(Reply::Done)
    }

    /// Makes a storaged open the volume's stores again, if the volume is detached.
    pub(super) fn recheck_stores(&mut self, id: VolumeId) {
        let due_index = self.desired_index();
        let volume = &self.state.volumes[&id];
        if let Some(wanted) = needed_offline_resilver(self.state, due_index, (id, volume), true) {
            let again = OfflineResilver {
                due_index,
                ..wanted
            };
            self.set_offline_resilver(id, Some(again));
        }
    }

    /// Has a storaged reconcile the volume, unless a host has requested it since the leader decided.
    pub(super) fn check_after_crash(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        if self.volume(id)?.offline_resilver.is_none() {
            self.recheck_stores(id);
        }
        Ok(Reply::Done)
    }

    /// Grants the volume to the assigned storaged for an offline resilver, under a new epoch.
    pub(super) fn begin_offline_resilver(
        &mut self,
        id: VolumeId,
        server: ServerId,
        without: BTreeSet<StoreId>,
    ) -> Result<Reply, Refusal> {
        let lineage = self.state.lineage();
        let volume = self.volume(id)?;
        let asked = volume.offline_resilver.filter(|m| m.server == server);
        let Some(offline_resilver) = asked else {
            let name = volume.name.clone();
            return Err(Refusal::new(
                RefusalCode::NotDesired,
                text!(
                    "the offline resilver of volume {name} is not assigned to {server}",
                    name,
                    server = self.state.server_name(server)
                ),
                text!("wait for the next change of this server's desired state"),
            ));
        };
        let epoch = volume.next_epoch(lineage);
        volume.epoch = epoch;
        volume.offline_resilver = Some(OfflineResilver {
            epoch: Some(epoch),
            ..offline_resilver
        });
        self.emit(Change::OfflineResilverBegan(id, server, epoch));
        if self.is_secured() {
            self.wake_server(server);
            self.on_access_changed(id);
        }
        self.on_new_holder(id, epoch);
        self.cancel_needed_removals(id);
        let mut grant = self.grant(id);
        // After a restore of metad, only the stores know the in-sync set. An offline store may be the last one that is
        // in sync.
        if grant.verified {
            let ours = grant.isr.iter().filter(|s| without.contains(&s.real_id()));
            grant.declared_lost.extend(ours.copied());
        }
        Ok(Reply::Granted(Box::new(grant)))
    }

    /// Assigns the offline resilver to another server. The epoch that the new server requests fences the previous one.
    /// For a growing volume it starts a new attempt in any case, which can remove offline stores (rule V18).
    pub(super) fn assign_offline_resilver(
        &mut self,
        id: VolumeId,
        server: ServerId,
    ) -> Result<Reply, Refusal> {
        let due_index = self.desired_index();
        let Some(volume) = self.state.volumes.get(&id) else {
            return Err(Refusal::not_found("volume", id));
        };
        let before = match self.can_grow_degraded(id) {
            true => needed_offline_resilver(self.state, due_index, (id, volume), true),
            false => volume.offline_resilver.filter(|m| m.server != server),
        };
        let Some(before) = before else {
            return Ok(Reply::Done);
        };
        if !resilver_candidates(self.state, volume).contains(&server) {
            return Err(Refusal::invalid(
                format!(
                    "{} has no in-sync store of volume {}",
                    self.state.server_name(server),
                    volume.name
                ),
                "name a server of one of its in-sync stores",
            ));
        }
        let to = OfflineResilver {
            server,
            epoch: None,
            due_index,
            blank: before.blank,
        };
        self.set_offline_resilver(id, Some(to));
        if before.epoch.is_some() {
            self.emit(Change::OfflineResilverEnded(id, before.server));
        }
        self.touch(id);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod test;
