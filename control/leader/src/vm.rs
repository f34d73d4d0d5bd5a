//! Checks the commands for the disks of virtual machines against the health reports, and describes a pair of hosts.

use crate::LeaderView;
use control_api::{Liveness, PairView, Reporter};
use control_state::{HostId, PairHost, Refusal, RefusalCode, VmRequest, Volume, VolumeChange};
use shardmap::units::{ReplicaId, VolumeId};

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
