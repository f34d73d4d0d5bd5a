//! Applies the commands with which the two hosts of a live migration exchange their roles, and leave their pair.
//!
//! The standby gets the volume only when the holder has ended its own attachment, or was removed by force. The volume
//! has a desired host throughout, so no offline resilver or rollback begins between two holders.

use super::Step;
use crate::command::{Change, PairEvent, Reply};
use crate::model::{HostId, Pair};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::grant::Equal;
use shardmap::units::{Epoch, VolumeId};

impl Step<'_> {
    /// Refuses a command that needs a volume with at most one host. `verb` is the ubsctl verb in the remedy.
    pub(super) fn check_no_pair(
        &self,
        id: VolumeId,
        code: RefusalCode,
        verb: &str,
    ) -> Result<(), Refusal> {
        let Some(pair) = self.state.volumes.get(&id).and_then(|v| v.pair.as_ref()) else {
            return Ok(());
        };
        let name = self.state.volume_name(id);
        let [source, target] = [pair.source, pair.target()].map(|host| self.state.host_name(host));
        Err(Refusal::new(
            code,
            format!("volume {name} is migrating from {source} to {target}"),
            format!(
                "run `ubsctl volume {verb} {name} --from HOST` for the host that does not run the guest"
            ),
        ))
    }

    pub(super) fn request_switchover(
        &mut self,
        id: VolumeId,
        host: HostId,
        assignment: u64,
    ) -> Result<Reply, Refusal> {
        if let Some(pair) = &mut self.volume(id)?.pair
            && (pair.standby.host, pair.standby_assignment) == (host, assignment)
        {
            pair.requested = true;
            self.wake_holders(id);
        }
        Ok(Reply::Done)
    }

    pub(super) fn switch_over(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        equal: Option<Equal>,
        stay: bool,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.epoch != epoch {
            let epoch = volume.epoch;
            return Ok(Reply::Fenced { epoch });
        }
        // While the detach of a sole host is pending, only the attachment keeps the volume in use.
        let may_release = volume.vm && volume.desired.is_some();
        let Some(held) = volume.attachment.take_if(|_| may_release) else {
            return Ok(Reply::Done);
        };
        (volume.released, volume.equal) = (true, equal);
        let is_wanted = volume.pair.as_mut().is_some_and(|pair| {
            let returns_to_source = pair.standby.host == pair.source && !pair.standby.leaving;
            std::mem::take(&mut pair.requested) || returns_to_source
        });
        if volume.pair.as_ref().is_none_or(Pair::logs_release) {
            self.emit(Change::Detached(id, held.host));
        }
        self.on_detached(id, held.host);
        if is_wanted && !stay {
            self.exchange_roles(id);
        }
        Ok(Reply::Done)
    }

    /// Makes the standby the desired host of a volume that has no attachment.
    fn exchange_roles(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let pair = volume.pair.as_mut().expect("checked by the caller");
        std::mem::swap(&mut pair.holder, &mut pair.standby);
        std::mem::swap(&mut volume.assignment, &mut pair.standby_assignment);
        pair.requested = false;
        pair.switchovers += 1;
        (volume.desired, volume.released) = (Some(pair.holder.host), true);
        self.wake_holders(id);
    }

    /// Gives the standby the volume after the holder has detached it.
    pub(super) fn on_holder_device_removed(&mut self, id: VolumeId) -> Result<(), Refusal> {
        match self.volume(id)?.pair.as_ref().map(|pair| pair.holder) {
            Some(holder) if holder.leaving => self.end_pair(id, holder.host)?,
            Some(_) => self.exchange_roles(id),
            None => {}
        }
        Ok(())
    }

    pub(super) fn leave_pair(
        &mut self,
        id: VolumeId,
        host: HostId,
        assignment: u64,
    ) -> Result<Reply, Refusal> {
        let volume = &*self.volume(id)?;
        let may_leave = |pair: &Pair| {
            let is_current = match pair.standby.host == host {
                true => assignment == pair.standby_assignment,
                false => assignment == volume.assignment && volume.attachment.is_none(),
            };
            is_current && pair.member(host).is_some_and(|member| member.leaving)
        };
        if volume.pair.as_ref().is_some_and(may_leave) {
            self.end_pair(id, host)?;
        }
        Ok(Reply::Done)
    }

    /// Asks a host of the pair to leave, or removes it by force.
    pub(super) fn release_from_pair(
        &mut self,
        id: VolumeId,
        host: HostId,
        force: bool,
    ) -> Result<(), Refusal> {
        let volume = self.volume(id)?;
        let pair = volume.pair.as_mut().expect("checked by the caller");
        let member = pair.member_mut(host).expect("checked by the caller");
        member.published = false;
        let was_leaving = std::mem::replace(&mut member.leaving, true);
        volume.published = pair.members().find(|m| m.published).map(|m| m.host);
        if force {
            match volume.attachment.is_some_and(|held| held.host == host) {
                true => self.fence_holder(id),
                false => self.emit(Change::ForceDetached(id, host)),
            }
            return self.end_pair(id, host);
        }
        if !was_leaving {
            self.emit(Change::Pair(id, host, PairEvent::Leaving));
            self.wake_host(host);
        }
        Ok(())
    }

    /// Removes a host that has no attachment. The other host keeps its assignment number, and its pending detach.
    fn end_pair(&mut self, id: VolumeId, host: HostId) -> Result<(), Refusal> {
        if self.volume(id)?.standby() != Some(host) {
            self.exchange_roles(id);
        }
        self.wake_holders(id);
        let remaining = self
            .volume(id)?
            .pair
            .take()
            .expect("checked by the caller")
            .holder;
        self.emit(Change::Pair(id, remaining.host, PairEvent::Remains));
        if remaining.leaving {
            self.clear_desired(id)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod test;
