//! Applies the commands for the disaster recovery of metad. Begins a new history of the cluster (*lineage*), and
//! verifies each volume's restored *membership*, its versioned set of in-sync stores, against the stores.
//!
//! A metadata backup may be out of date. Its in-sync sets may name stores that were removed later and lack acknowledged
//! writes. Every membership was saved on all of its stores before any write was acknowledged under it, so the stores
//! are authoritative (rule T2). They also know the volume's size and its snapshots, but not the snapshots' names.
//!
//! Any command after the backup may have been lost, so the restored state alone is never a reason to delete data.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

mod dependents;
mod protect;
mod size;

use super::super::command::{Change, Envelope, Reply, SnapshotEvent};
use super::super::limits::NSIDS_SKIPPED;
use super::super::model::{
    Content, DISCOVERED_SNAPSHOT_PREFIX, InventoryCheck, Origin, Snapshot, State, Volume,
};
use super::super::refusal::{Refusal, RefusalCode};
use super::super::schedule::SnapshotOwner;
use super::super::table::Table;
use super::attach::check_members;
use super::{Step, apply};
use crate::query::shard_without;
use shardmap::canary::{Mechanism, enabled};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::grant::StoreFindings;
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, MembershipSeq, Nsid, ReplicaId, VolumeId};
use std::collections::BTreeSet;

/// Applies `BeginLineage` to a state that was read from a backup, and that becomes the snapshot of a new log.
///
/// The behaviour of the command is frozen below level 13. No member replays this step, so it can protect the data of
/// such a cluster as well; the result is a state that those levels allow.
pub fn apply_restore(state: &mut State, index: u64, begin: Envelope) -> (Reply, Vec<Change>) {
    if state.level() < Level(13) {
        protect::from_deletion(state, begin.at_unix_ms);
    }
    if state.level() >= Level(14) {
        await_inventories(state);
    }
    apply(state, index, begin)
}

/// Holds back every volume that may have moved, until the leader has compared it with the stores (rule T18).
fn await_inventories(state: &mut State) {
    let recovery = &mut state.cluster.as_mut().expect("it has a level").recovery;
    recovery.backup_last_nsid = Some(Nsid(state.last_ids.nsid));
    recovery.lost_stores.clear();
    recovery.deleted_volumes.clear();
    for volume in state.volumes.values_mut().filter(|v| v.origin.is_none()) {
        volume.inventory_check = match volume.open_access {
            true => InventoryCheck::Done,
            false => InventoryCheck::Awaited,
        };
    }
}

/// Returns whether the inventories support the membership that a holder has found. The holder knows a slice only by its
/// slot, so it cannot tell a member from a former occupant that has opened late (rule T23).
fn is_approved(volume: &Volume, seq: MembershipSeq, isr: &BTreeSet<ReplicaId>) -> bool {
    let approval = volume
        .inventory_check
        .approval()
        .filter(|_| enabled(Mechanism::Stamps));
    approval.is_none_or(|approval| {
        let mut members = volume
            .slices_by_slot()
            .filter(|(_, store, _)| isr.contains(store));
        seq <= approval.seq && members.all(|(.., nsid)| approval.members.contains(&nsid))
    })
}

/// Refuses findings that the volume cannot have. Returns the generations that it gets.
fn check_findings(
    volume: &Volume,
    found: &StoreFindings,
    isr: &BTreeSet<ReplicaId>,
) -> Result<VolumeGenerations, Refusal> {
    check_members(volume, isr)?;
    if let Some(shard) = shard_without(&volume.map, isr) {
        return Err(Refusal::new(
            RefusalCode::LastReplica,
            format!("volume {}: {shard} has no replica in that set", volume.name),
            "a membership covers every shard",
        ));
    }
    let (seq, found_seq) = (volume.seq, found.seq);
    if found_seq < seq {
        return Err(Refusal::invalid(
            format!("{found_seq} is older than the recorded {seq}"),
            "the recorded membership is one of those found",
        ));
    }
    let generations = volume.generations().merge_found(&found.generations);
    if !generations.is_valid() {
        return Err(Refusal::invalid(
            format!("volume {} cannot have {generations:?}", volume.name),
            "restore metad from a newer backup",
        ));
    }
    if found.size_blocks > 0 {
        size::check(&volume.name, found.size_blocks)?;
    }
    Ok(generations)
}

/// Returns whether the members have not reached a snapshot that the record lists as complete. Only a revert explains that.
fn lacks_complete_snapshot(volume: &Volume, found: &VolumeGenerations) -> bool {
    let reached = found.pending().unwrap_or(found.head);
    let newest = volume.generations().complete().next_back();
    newest.is_some_and(|snapshot| snapshot >= reached)
}

/// Returns the reply to a holder that has asked to record `isr` under the version `seq`. `Stale` ends its attach.
fn verification_reply(volume: &Volume, seq: MembershipSeq, isr: &BTreeSet<ReplicaId>) -> Reply {
    if volume.verified && volume.seq == seq && volume.isr == *isr {
        return Reply::IsrSet(seq);
    }
    Reply::Stale {
        seq: volume.seq,
        isr: volume.isr.clone(),
    }
}

/// Returns an unused name for a snapshot whose original name or purpose is not known.
fn restored_name(volume: &Volume, generation: Generation) -> String {
    let mut names = (0..).map(|n| match n {
        0 => format!("{DISCOVERED_SNAPSHOT_PREFIX}{}", generation.0),
        n => format!("{DISCOVERED_SNAPSHOT_PREFIX}{}-{n}", generation.0),
    });
    let name = names.find(|name| volume.snapshot_named(name).is_none());
    name.expect("fewer snapshots than numbers")
}

impl Step<'_> {
    /// Returns whether the stores may know more about the volume than its record says. Always false below level 13,
    /// where the commands that ask this keep their old behaviour.
    pub(super) fn is_outdated(&self, id: VolumeId) -> bool {
        let volume = self.state.volumes.get(&id);
        self.state.level() >= Level(13) && volume.is_some_and(Volume::awaits_verification)
    }

    /// Refuses to assume that a volume has no snapshots before its stores have confirmed it.
    pub(super) fn knows_all_snapshots(&self, id: VolumeId) -> Result<(), Refusal> {
        if !self.is_outdated(id) {
            return Ok(());
        }
        let name = self.state.volume_name(id);
        Err(Refusal::new(
            RefusalCode::NotReady,
            format!(
                "volume {name} has not been verified since metad was restored, and may have snapshots that would be \
                 deleted with it"
            ),
            format!(
                "wait until it is verified, or run `ubsctl volume delete {name} --with-snapshots`"
            ),
        ))
    }

    pub(super) fn begin_lineage(&mut self, lineage: u16) -> Result<Reply, Refusal> {
        let cluster = self.state.cluster.as_mut().expect("checked by dispatch");
        let floor = Epoch::new(lineage, 0).filter(|_| lineage > cluster.lineage);
        let Some(floor) = floor else {
            let ours = cluster.lineage;
            return Err(Refusal::invalid(
                format!("lineage {lineage} does not follow lineage {ours}"),
                format!("begin lineage {} or a later one", u32::from(ours) + 1),
            ));
        };
        cluster.lineage = lineage;
        // One member is left, and the configuration files say which members join it. No incarnation of the lost lineage
        // returns.
        cluster.members.clear();
        cluster.security.revocations_recovered_from.clear();
        if cluster.level >= Level(13) {
            cluster.restored_unix_ms = self.at_unix_ms;
            protect::from_deletion(self.state, self.at_unix_ms);
        }
        for volume in self.state.volumes.values_mut() {
            volume.epoch = volume.epoch.max(floor);
            volume.attachment = None;
            volume.offline_resilver = None;
            volume.unfenced = true; // its holder in the lost lineage may still write
            volume.reads.lowest = 0; // and its views may still be read
            volume.reverted_since_restore.clear();
            // The stores report the slices that they still hold.
            let held = &volume.held_members() - &volume.divergent;
            volume.reverted_stores.retain(|it| !held.contains(it));
            volume.holds.retain(|_, hold| !hold.is_undecided());
            // A view has no membership to verify.
            volume.verified = volume.origin.is_some();
        }
        let volumes: Vec<_> = self.state.volumes.keys().copied().collect();
        for volume in volumes {
            self.abort_rollback(volume);
            self.rewind_guesses(volume, None); // the lost lineage may have rolled it back
            self.reset_published(volume);
            self.reset_vm(volume);
            self.touch(volume);
        }
        // Stores may hold slices that were created after the backup, so skip their NSIDs.
        self.state.last_ids.nsid = self.state.last_ids.nsid.saturating_add(NSIDS_SKIPPED);
        // The remembered replies belong to the lost lineage, which may have reused their IDs and numbers after the
        // backup.
        self.state.clients = Table::default();
        let hosts: Vec<_> = self.state.hosts.keys().copied().collect();
        hosts.into_iter().for_each(|host| self.wake_host(host));
        // Make the storageds register again, because the restored records of servers and stores may be out of date.
        let servers: Vec<_> = self.state.servers.keys().copied().collect();
        servers
            .into_iter()
            .for_each(|server| self.wake_server(server));
        self.emit(Change::LineageBegan(lineage));
        let groups: Vec<_> = self.state.groups.keys().copied().collect();
        groups.into_iter().for_each(|group| self.abort_group(group));
        Ok(Reply::Done)
    }

    /// Records the newest membership that the stores know, under a new version.
    pub(super) fn verify_membership(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        seq: MembershipSeq,
        found: StoreFindings,
        isr: BTreeSet<ReplicaId>,
    ) -> Result<Reply, Refusal> {
        if let Some(fenced) = self.fence_if_deleted(id, epoch) {
            return Ok(fenced);
        }
        let found_seq = found.seq;
        let lineage = self.state.lineage();
        let volume = self.volume(id)?;
        if !volume.is_held_under(epoch) {
            let epoch = volume.epoch;
            return Ok(Reply::Fenced { epoch });
        }
        // Exceed every stamp of an earlier lineage, including stamps on stores that did not respond.
        let new_seq = MembershipSeq(found_seq.0.saturating_add(1).max(u64::from(lineage) << 48));
        if volume.verified || volume.seq != seq || !is_approved(volume, found_seq, &isr) {
            return Ok(verification_reply(volume, new_seq, &isr));
        }
        let generations = check_findings(volume, &found, &isr)?;
        if volume.inventory_check.needs_approval() {
            volume.inventory_check = InventoryCheck::Done;
        }
        volume.seq = new_seq;
        volume.isr.clone_from(&isr);
        volume.verified = true;
        volume.reverted_stores.clear();
        let declared_lost = std::mem::take(&mut volume.declared_lost);
        volume.joining = &volume.joining - &volume.isr;
        // A replica that was divergent in the backup can be in this set only if it was recreated afterwards.
        volume.divergent = &volume.divergent - &volume.isr;
        let lacks_snapshot = lacks_complete_snapshot(volume, &found.generations);
        self.adopt_generations(id, &generations);
        self.confirm_in_sync_slices(id);
        self.adopt_size(id, found.size_blocks);
        self.remove_reverted_members(id); // the adopted size decides which shards exist
        self.check_kept_images(id, lacks_snapshot);
        self.adopt_unfinished(id, found.unfinished);
        self.end_reads_of_lost_lineages(id);
        let volume = &self.state.volumes[&id];
        let reply = verification_reply(volume, new_seq, &isr);
        let isr = volume.isr.iter().copied().collect();
        self.wake_stores(id);
        self.finish_growth(id);
        self.emit(Change::MembershipVerified {
            volume: id,
            seq: new_seq,
            isr,
        });
        self.find_divergent_replicas(id, !declared_lost.is_empty());
        Ok(self.fence_if_reverted(id).unwrap_or(reply))
    }
}

impl Step<'_> {
    /// Adopts the generations found on the stores. Snapshots that were created after the backup get a name, and those
    /// that were deleted are removed. Below level 13, a snapshot with clones stays.
    fn adopt_generations(&mut self, id: VolumeId, generations: &VolumeGenerations) {
        let volume = self.state.volumes.get_mut(&id).expect("just verified");
        volume.head = generations.head;
        if self.state.level() >= Level(13) {
            self.drop_deleted_snapshots(id, generations);
        }
        let volume = &self.state.volumes[&id];
        let known: Vec<_> = volume.snapshots.keys().copied().collect();
        for (generation, state) in &generations.snapshots {
            self.adopt_snapshot(id, *generation, *state);
        }
        for generation in known {
            let shown = self.state.clones_of(id, Some(generation)).next().is_some();
            if !generations.snapshots.contains_key(&generation) && !shown {
                self.drop_snapshot(id, generation);
            }
        }
        // Drop a retained snapshot only if the stores have dropped it, because the holder assumes that the others still
        // exist.
        let kept = self.state.volumes[&id].retained.keys().copied();
        let dropped = kept.filter(|kept| !generations.snapshots.contains_key(kept));
        for generation in dropped.collect::<Vec<_>>() {
            self.release_snapshot(
                Origin {
                    volume: id,
                    generation,
                },
                SnapshotEvent::ReleasedByResilver,
            );
        }
        self.on_generations_changed(id);
    }

    fn adopt_snapshot(&mut self, id: VolumeId, generation: Generation, state: SnapshotState) {
        let created_unix_ms = self.at_unix_ms; // the time of discovery: stores have no clocks
        let volume = self.state.volumes.get_mut(&id).expect("just verified");
        if volume.retained.contains_key(&generation) {
            return;
        }
        let Some(known) = volume.snapshots.get(&generation) else {
            let name = restored_name(volume, generation);
            let snapshot = Snapshot {
                name: name.clone(),
                created_unix_ms,
                state,
                part: None,
                aborted: false,
                content: Content::Unknown,
                sector_size: volume.sector_size,
                owner: SnapshotOwner::User,
                size_blocks: 0,
            };
            volume.snapshots.insert(generation, snapshot);
            return self.emit(Change::Snapshot(id, name, SnapshotEvent::Found));
        };
        if known.state == SnapshotState::Complete || state == SnapshotState::Pending {
            return;
        }
        if known.aborted {
            self.drop_snapshot(id, generation);
        } else {
            self.set_complete(id, generation);
        }
    }
}

#[cfg(test)]
mod test;
