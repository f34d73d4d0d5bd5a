//! Checks the commands for the disks of virtual machines against the health reports, and describes a pair of hosts.

use crate::LeaderView;
use control_api::{Liveness, PairView, Reporter, VolumeHealth};
use control_state::{HostId, PairHost, Refusal, RefusalCode, VmRequest, Volume, VolumeChange};
use shardmap::units::{Epoch, Nsid, ReplicaId, StoreId, VolumeId};

impl LeaderView<'_> {
    pub(crate) fn check_vm_change(
        &self,
        id: VolumeId,
        change: &VolumeChange,
    ) -> Result<(), Refusal> {
        let Some(volume) = self.state.volumes.get(&id) else {
            return Ok(()); // refused by the state machine
        };
        if let VolumeChange::AttachForVm(request) = change
            && volume.hosts().all(|host| host != request.host)
        {
            self.check_no_unrecorded_guest(id, volume, request.host)?;
            self.check_target(volume, request)?;
        }
        if let VolumeChange::Reclaim { host, epoch, .. } = change
            && volume.is_reclaimable_by(*host)
        {
            self.check_reclaim(id, volume, *epoch)?;
            self.check_no_other_holder(id, volume, *host)?;
        }
        Ok(())
    }

    pub(crate) fn add_vm_observations(&self, id: VolumeId, change: &mut VolumeChange) {
        let volume = self.state.volumes.get(&id);
        if let VolumeChange::AttachForVm(request) = change {
            let stores = volume
                .iter()
                .flat_map(|v| v.map.slots())
                .map(|(_, store)| store);
            let offline = stores.filter(|store| !self.is_available(*store));
            request.offline = offline.map(ReplicaId::real_id).collect();
        }
        if let VolumeChange::SwitchOver { stay, .. } = change {
            *stay = volume
                .and_then(Volume::standby)
                .is_some_and(|host| self.is_host_suspect(host));
        }
    }

    /// A host that a new leader has not heard from becomes suspect only when its report is overdue.
    fn is_host_suspect(&self, host: HostId) -> bool {
        let host = Reporter::Host(host);
        self.health.liveness(self.now, host) >= Liveness::Suspect
            || self.health.is_silent(self.now, host)
    }

    fn check_target(&self, volume: &Volume, request: &VmRequest) -> Result<(), Refusal> {
        let begins_pair = request.migrate && volume.vm && volume.pair.is_none();
        if !begins_pair || !self.is_host_suspect(request.host) {
            return Ok(());
        }
        let (name, target) = (&volume.name, self.state.host_name(request.host));
        Err(Refusal::new(
            RefusalCode::AttachedElsewhere,
            format!("volume {name} cannot migrate to {target}, which is offline"),
            format!("make sure that clientd is running on {target}"),
        ))
    }

    /// Refuses an attachment that could fence a guest whose attachment a restore of metad has ended.
    fn check_no_unrecorded_guest(
        &self,
        id: VolumeId,
        volume: &Volume,
        host: HostId,
    ) -> Result<(), Refusal> {
        let may_hold = |other: &HostId| {
            let report = self.health.volume(Reporter::Host(*other), id);
            *other != host && report.is_none_or(|report| !report.standby)
        };
        let Some(user) = self.possible_users(id, volume).find(may_hold) else {
            return Ok(());
        };
        let (name, user) = (&volume.name, self.state.host_name(user));
        Err(Refusal::new(
            RefusalCode::StillUsed,
            format!("metad was restored, and a guest on {user} may still be using volume {name}"),
            format!(
                "wait until the volume is verified (`ubsctl volume explain {name}`); if {user} is permanently lost, \
                 run `ubsctl host rm {user}`"
            ),
        ))
    }

    /// Refuses a host unless the inventories show that no holder has followed its epoch. Also refuses it while the
    /// verification would wait for a store, because the guest can continue under the old epoch meanwhile.
    fn check_reclaim(&self, id: VolumeId, volume: &Volume, epoch: Epoch) -> Result<(), Refusal> {
        let name = &volume.name;
        let inventory = |store: StoreId| self.health.inventories.slices(self.state, store);
        let slices = self
            .state
            .stores
            .keys()
            .filter_map(|store| inventory(*store))
            .flatten();
        let epochs = slices
            .filter(|slice| slice.volume.into_bytes() == id.0)
            .map(|slice| slice.epoch);
        let newest = epochs.max();
        if let Some(newest) = newest.filter(|newest| *newest > epoch) {
            return Err(Refusal::new(
                RefusalCode::NotDesired,
                format!("another holder has opened volume {name} under {newest}, after {epoch}"),
                "stop the applications that use its device",
            ));
        }
        let approval = volume.inventory_check.approval();
        let is_awaited = |(_, store, nsid): (u16, ReplicaId, Nsid)| {
            let is_member =
                volume.isr.contains(&store) || approval.is_some_and(|a| a.members.contains(&nsid));
            let is_lost = volume
                .declared_lost
                .iter()
                .any(|lost| lost.real_id() == store.real_id());
            let has_reported = self.is_available(store) && inventory(store.real_id()).is_some();
            is_member && !is_lost && !has_reported
        };
        let is_held_back =
            volume.awaits_inventory() || approval.is_some_and(|a| a.members.is_empty());
        if newest.is_none() || is_held_back || volume.slices_by_slot().any(is_awaited) {
            return Err(Refusal::new(
                RefusalCode::NotReady,
                format!("metad was restored, and has not found all replicas of volume {name} yet"),
                format!("`ubsctl volume explain {name}` says what it waits for"),
            ));
        }
        Ok(())
    }

    /// Defers the reclaim of a released device while another host reports an attachment. That host may have opened the
    /// stores after their inventories, and the new epoch would fence its guest.
    fn check_no_other_holder(
        &self,
        id: VolumeId,
        volume: &Volume,
        host: HostId,
    ) -> Result<(), Refusal> {
        let holds = |host: HostId| {
            let report = self.health.volume(Reporter::Host(host), id);
            report.is_some_and(|report| !report.standby && report.health != VolumeHealth::Failed)
        };
        let Some(other) = self
            .possible_users(id, volume)
            .find(|other| holds(*other) && !holds(host))
        else {
            return Ok(());
        };
        let (name, other) = (&volume.name, self.state.host_name(other));
        Err(Refusal::new(
            RefusalCode::NotReady,
            format!("metad was restored, and {other} still has volume {name} attached"),
            format!("stop the programs that use it on {other}, unless its guest runs there"),
        ))
    }

    pub(crate) fn pair_view(&self, id: VolumeId, volume: &Volume) -> Option<PairView> {
        let pair = volume.pair.as_ref()?;
        let name = |member: PairHost| self.state.host_name(member.host);
        let standby = Reporter::Host(pair.standby.host);
        Some(PairView {
            source: self.state.host_name(pair.source),
            target: self.state.host_name(pair.target()),
            standby: name(pair.standby),
            leaving: pair.members().filter(|m| m.leaving).map(name).collect(),
            published_on: pair.members().filter(|m| m.published).map(name).collect(),
            requested: pair.requested,
            since_unix_ms: pair.since_unix_ms,
            switchovers: pair.switchovers,
            standby_liveness: self.health.liveness(self.now, standby),
            standby_report: self.health.volume(standby, id).cloned(),
        })
    }
}

#[cfg(test)]
mod test;
