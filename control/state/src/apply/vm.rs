//! Applies the requests that give a host the disk of a virtual machine: at the guest's start, and for a live migration.
//! They exist from cluster level 14 on.

use super::Step;
use super::attach::check_grantable;
use super::checks::not_verified;
use crate::command::{Change, PairEvent, Reply, VmRequest};
use crate::model::{Content, HostId, Pair, PairHost, State, Volume};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::device::Via;
use shardmap::units::VolumeId;

impl Step<'_> {
    pub(super) fn attach_for_vm(
        &mut self,
        id: VolumeId,
        request: VmRequest,
    ) -> Result<Reply, Refusal> {
        let VmRequest {
            host,
            via,
            migrate,
            publish,
            ..
        } = request;
        self.check_attachable(id, host)?;
        let volume = &self.state.volumes[&id];
        if migrate {
            check_migratable(volume, via)?;
        }
        let (user, is_paired) = (volume.user(), volume.pair.is_some());
        if let Some(user) = user.filter(|user| migrate || *user == host) {
            check_is_vm(self.state, volume, user, host)?;
        }
        if via != Via::Auto {
            self.check_same_via(id, user.filter(|_| migrate).unwrap_or(host), via)?;
        }
        match user {
            None => self.assign_vm(id, host, via)?,
            Some(_) if migrate && is_paired => self.repeat_migration(id, request)?,
            Some(source) if migrate && source != host => self.begin_pair(id, source, request)?,
            Some(_) => {
                self.set_desired(id, host)?;
            }
        }
        self.record_requester(id, host, publish)?;
        Ok(Reply::Done)
    }

    /// Gives a host a volume that no host uses.
    pub(super) fn assign_vm(
        &mut self,
        id: VolumeId,
        host: HostId,
        via: Via,
    ) -> Result<(), Refusal> {
        self.set_desired(id, host)?;
        let assignment = self.desired_index();
        let volume = self.volume(id)?;
        (volume.vm, volume.via, volume.assignment) = (true, via, assignment);
        Ok(())
    }

    fn begin_pair(
        &mut self,
        id: VolumeId,
        source: HostId,
        request: VmRequest,
    ) -> Result<(), Refusal> {
        let volume = &self.state.volumes[&id];
        check_grantable(volume)?;
        if !volume.verified {
            return Err(not_verified(self.state, volume));
        }
        if request.publish && volume.content == Content::Empty {
            let (name, source) = (&volume.name, self.state.host_name(source));
            return Err(Refusal::new(
                RefusalCode::NotReady,
                format!("{source} has not recorded the content of volume {name} yet"),
                format!("wait until the volume is staged on {source}"),
            ));
        }
        let pair = Pair {
            holder: PairHost {
                host: source,
                leaving: volume.desired.is_none(),
                published: volume.published == Some(source),
            },
            standby: PairHost {
                host: request.host,
                leaving: false,
                published: false,
            },
            source,
            standby_assignment: self.desired_index(),
            requested: false,
            offline: request.offline,
            since_unix_ms: self.at_unix_ms,
            switchovers: 0,
        };
        let volume = self.volume(id)?;
        (volume.desired, volume.pair) = (Some(source), Some(pair));
        self.emit(Change::Pair(id, request.host, PairEvent::Joined));
        self.wake_holders(id);
        Ok(())
    }

    /// Cancels the pending detach of a host in the pair, and refuses any other host.
    fn repeat_migration(&mut self, id: VolumeId, request: VmRequest) -> Result<(), Refusal> {
        let pair = self.volume(id)?.pair.as_mut().expect("just read");
        let Some(member) = pair.member_mut(request.host) else {
            return self.check_no_pair(id, RefusalCode::AttachedElsewhere, "detach");
        };
        let was_leaving = std::mem::take(&mut member.leaving);
        pair.offline = request.offline;
        if was_leaving {
            self.emit(Change::DesiredAttachment(id, Some(request.host)));
            self.wake_host(request.host);
        }
        Ok(())
    }

    /// Invalidates the devices of a guest's disk whose last copy was reverted (rule B6). A released device has no session
    /// in which it could notice that. Each host keeps its request, and replaces its device once that is closed.
    pub(super) fn end_assignments(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        if !volume.vm || !volume.verified {
            return;
        }
        self.touch(id);
        self.fence_holder(id);
        let assignment = self.desired_index();
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        (volume.assignment, volume.equal) = (assignment, None);
        if let Some(pair) = &mut volume.pair {
            (pair.standby_assignment, pair.requested) = (assignment, false);
        }
        self.wake_holders(id);
    }

    /// Withdraws the requests for a guest's disk after a restore of metad. The guest may have moved since the backup,
    /// and its former host would fence it. A view keeps its request, because its host fences no other.
    pub(super) fn reset_vm(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        (volume.pair, volume.equal, volume.released) = (None, None, false);
        volume.force_detached.clear();
        if volume.vm && volume.origin.is_none() && volume.desired.take().is_some() {
            self.emit(Change::DesiredAttachment(id, None));
        }
    }

    /// Resets a volume that its last host has left. Wakes the standby, which learns the in-sync set only from metad.
    pub(super) fn review_vm(&mut self, id: VolumeId) {
        let Some(volume) = self.state.volumes.get(&id).filter(|v| v.vm) else {
            return;
        };
        if let Some(standby) = volume.standby() {
            self.wake_host(standby);
        } else if volume.user().is_none() {
            let volume = self.state.volumes.get_mut(&id).expect("just read");
            (volume.vm, volume.assignment) = (false, 0);
            (volume.released, volume.equal) = (false, None);
        }
    }
}

fn check_migratable(volume: &Volume, via: Via) -> Result<(), Refusal> {
    let (reason, remedy) = if volume.origin.is_some() {
        ("it is a view", "create one view for each host")
    } else if [via, volume.via].contains(&Via::NbdTcp) {
        (
            "its front end is nbd-tcp",
            "connect both hosts to one export, or attach it with --via ublk or --via nbd",
        )
    } else {
        return Ok(());
    };
    let sentence = format!("volume {} cannot migrate, because {reason}", volume.name);
    Err(Refusal::new(RefusalCode::StillUsed, sentence, remedy))
}

/// Refuses a request for `host` if `user` has the volume as an ordinary device, which may be mounted.
fn check_is_vm(state: &State, volume: &Volume, user: HostId, host: HostId) -> Result<(), Refusal> {
    if volume.vm {
        return Ok(());
    }
    let code = match user == host {
        true => RefusalCode::StillAttached,
        false => RefusalCode::AttachedElsewhere,
    };
    let (name, user) = (&volume.name, state.host_name(user));
    Err(Refusal::new(
        code,
        format!("volume {name} is attached on {user} without --vm"),
        format!("run `ubsctl volume detach {name} --wait`, and attach it again with --vm"),
    ))
}
