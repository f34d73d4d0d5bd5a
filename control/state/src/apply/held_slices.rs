//! Records the held slices of reverted stores, and carries out the decisions on them (rules B20 to B26).

use super::Step;
use crate::command::{Change, Reply, Subject};
use crate::held::{FoundMembers, HOLDS_SINCE, HeldReport, HoldState, SliceHold};
use crate::indexes::SliceKey;
use crate::model::{Phase, Volume};
use crate::query::held_slices::Decision;
use crate::refusal::{Refusal, RefusalCode};
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// One report can record a membership, leave out members before and after it keeps some, and then get its answer.
const STEPS_MAX: usize = 5;

impl Step<'_> {
    /// Records that a reverted store is about to hold all its slices.
    pub(super) fn hold_slices(&mut self, store: StoreId) -> Result<Reply, Refusal> {
        if !self.state.stores.contains_key(&store) {
            return Err(Refusal::not_found("store", store));
        }
        let here = self.state.slices.by_key(SliceKey::Store(store));
        let here = here.filter(|(nsid, s)| {
            let may_exist =
                s.confirmed || self.has_missed_growth(**nsid) || self.is_outdated(s.volume);
            may_exist && !s.dropped && self.state.volumes[&s.volume].phase != Phase::Deleting
        });
        for (id, replica) in Vec::from_iter(here.map(|(_, s)| (s.volume, s.store))) {
            self.begin_hold(id, replica);
        }
        Ok(Reply::Done)
    }

    fn held_volume(&mut self, id: VolumeId) -> &mut Volume {
        self.volume(id).expect("it has a slice")
    }

    fn begin_hold(&mut self, id: VolumeId, replica: ReplicaId) {
        let holds = &mut self.held_volume(id).holds;
        // The operator has not accepted the loss that this revert adds.
        holds
            .values_mut()
            .filter(|it| it.is_undecided())
            .for_each(|it| it.accepted = false);
        holds.insert(replica, SliceHold::default());
        self.review_holds(id);
        self.wake_stores(id);
    }

    /// Keeps held members from counting as copies, also if their volume was just verified.
    pub(super) fn review_holds(&mut self, id: VolumeId) {
        if self
            .state
            .volumes
            .get(&id)
            .is_none_or(|it| it.holds.is_empty())
        {
            return;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let map = &volume.map;
        volume
            .holds
            .retain(|replica, _| map.slot_of(*replica).is_some());
        if volume.awaits_verification() {
            return;
        }
        let new = &volume.held_members() - &volume.reverted_stores;
        volume.reverted_stores.extend(&new);
        for replica in new {
            self.announce_blank(id, replica.real_id());
        }
    }

    /// Answers a storaged's report. `Kept` lists the slice unless it must be discarded, and `Done` means that it waits.
    pub(super) fn decide_held_slice(&mut self, report: &HeldReport) -> Reply {
        let (id, discard) = (report.volume, Reply::Kept(BTreeSet::new()));
        let Some(replica) = self.state.held_replica(report) else {
            return match self.state.may_discard_unused(report) {
                true => discard,
                false => Reply::Done,
            };
        };
        let volume = &self.state.volumes[&id];
        if !report.is_flagged && !volume.is_held(replica) {
            return discard; // the report followed an outdated list, and its store has nothing to discard
        }
        let is_recorded = volume.is_held(replica)
            || volume.has_current_hold(replica) && volume.isr.contains(&replica);
        if !is_recorded {
            self.begin_hold(id, replica);
        }
        let Some(image) = report.image else {
            self.end_hold(id, replica);
            return discard;
        };
        let hold = self.hold(id, replica);
        hold.image = image;
        if hold.state == HoldState::Report {
            hold.state = HoldState::OtherSlices;
        }
        let reply = (0..STEPS_MAX).find_map(|_| self.take_step(report, replica));
        reply.unwrap_or(Reply::Done)
    }

    fn hold(&mut self, id: VolumeId, replica: ReplicaId) -> &mut SliceHold {
        self.held_volume(id)
            .holds
            .get_mut(&replica)
            .expect("it is held")
    }

    /// Carries out the next decision. Returns the reply unless another decision follows.
    fn take_step(&mut self, report: &HeldReport, replica: ReplicaId) -> Option<Reply> {
        let id = report.volume;
        match self.state.decide_held(report, replica) {
            Decision::Record(members) => self.record_members(id, members, report.found.as_ref()?),
            Decision::LeaveOut(members) => self.leave_out(id, &members),
            Decision::Keep(members) => self.keep_images(id, &members),
            Decision::Recreate => {
                self.mark_divergent(id, vec![replica]);
            }
            Decision::Wait(state) => {
                self.hold(id, replica).state = state;
                return Some(Reply::Done);
            }
            Decision::Serve => {
                self.retry_offline_resilver(id);
                return Some(Reply::Kept([report.nsid].into()));
            }
            Decision::Discard => {
                self.end_hold(id, replica);
                return Some(Reply::Kept(BTreeSet::new()));
            }
        }
        None
    }

    /// Forgets a slice that has no data any more. It stays among the reverted stores until it leaves the in-sync set.
    fn end_hold(&mut self, id: VolumeId, replica: ReplicaId) {
        self.held_volume(id).holds.remove(&replica);
        self.wake_stores(id);
        self.retry_offline_resilver(id);
    }

    fn record_members(&mut self, id: VolumeId, members: BTreeSet<ReplicaId>, found: &FoundMembers) {
        let volume = self.held_volume(id);
        volume.joining = &volume.joining - &members;
        volume.divergent = &volume.divergent - &members;
        volume.reverted_stores.clear();
        (volume.seq, volume.isr) = (found.seq, members);
        self.confirm_in_sync_slices(id);
        self.adopt_size(id, found.size_blocks);
        self.wake_stores(id);
        self.wake_holders(id);
        self.retry_offline_resilver(id);
    }

    fn leave_out(&mut self, id: VolumeId, members: &BTreeSet<ReplicaId>) {
        let volume = self.held_volume(id);
        volume.isr = &volume.isr - members;
        volume.reverted_stores = &volume.reverted_stores - members;
        volume.seq.0 = volume.seq.0.saturating_add(1); // the first holder must prefer this set to the stamps
        // A reverted store may have passed snapshots to these replicas that the members never began (rule T17).
        let others = volume
            .out_of_sync()
            .filter(|it| !volume.is_held(*it))
            .collect();
        self.mark_divergent(id, others);
        let what = "was reverted to an old image while metad was restored; the volume continues on its other \
                    replicas, and lacks any writes that only this store had";
        self.note_held(id, members, what);
    }

    fn keep_images(&mut self, id: VolumeId, members: &BTreeSet<ReplicaId>) {
        for member in members {
            self.hold(id, *member).state = HoldState::Kept;
            self.held_volume(id).reverted_stores.remove(member);
            self.note_unverified_revert(id, member.real_id());
        }
        self.note_reverted(id);
        self.rewind_guesses(id, None);
        let what = "was reverted to an old image and has the last copy of some data; the writes since that image are lost";
        self.note_held(id, members, what);
    }

    fn note_held(&mut self, id: VolumeId, members: &BTreeSet<ReplicaId>, what: &str) {
        for member in members {
            let (name, store) = (
                self.state.volume_name(id),
                self.state.store_name(member.real_id()),
            );
            let text = format!("volume {name}: {store} {what}");
            self.emit(Change::Noted(Subject::Volume(id), text));
        }
        self.wake_stores(id);
        self.wake_holders(id);
        self.retry_offline_resilver(id);
    }

    /// Flags a volume that was just verified if a kept image lacks one of its snapshots (rule B7). If the lost lineage
    /// kept that image, only the holder's findings show it. The new version ends the attach, whose holder would complete
    /// that snapshot with the old data.
    pub(super) fn check_kept_images(&mut self, id: VolumeId, is_found_lacking: bool) {
        let is_found_lacking = is_found_lacking && self.state.level() >= HOLDS_SINCE;
        let volume = self.state.volumes.get_mut(&id).expect("just verified");
        let head = volume.generations().pending().unwrap_or(volume.head);
        let mut kept = volume.holds.iter().filter(|(replica, hold)| {
            !hold.is_undecided() && volume.reverted_since_restore.contains(&replica.real_id())
        });
        if is_found_lacking || kept.any(|(_, hold)| hold.image.head < head) {
            volume.reverted = true;
            volume.seq.0 = volume.seq.0.saturating_add(1);
        }
    }

    /// Records the operator's consent (rule B24). The next report of a held slice applies it.
    pub(super) fn keep_held(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume
            .holds
            .values()
            .all(|it| it.state != HoldState::Operator)
        {
            let name = &volume.name;
            return Err(Refusal::new(
                RefusalCode::NotReady,
                format!("no reverted replica of volume {name} waits for the operator"),
                format!("see `ubsctl volume explain {name}`"),
            ));
        }
        volume.holds.values_mut().for_each(|it| it.accepted = true);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod test;
