//! Applies the commands with which an orchestrator such as Kubernetes attaches (*publishes*) a volume. Records the host
//! that it requested, and whether the volume is still empty and may be formatted.
//!
//! A volume is [`Content::Empty`] until a host may have written to it. That is recorded before the first write, so a
//! file system is never created over existing data, even if that data looks unreadable.

use super::super::command::{Change, Reply};
use super::super::model::{Content, HostId, Snapshot};
use super::super::refusal::Refusal;
use super::Step;
use crate::wording::text;
use shardmap::level::Level;
use shardmap::units::{Epoch, VolumeId};

impl Step<'_> {
    pub(super) fn publish(&mut self, id: VolumeId, host: HostId) -> Result<Reply, Refusal> {
        let reply = self.set_desired(id, host)?;
        self.record_requester(id, host, true)?;
        Ok(reply)
    }

    /// Records whether an orchestrator or the operator has requested an attachment. After the operator's request the
    /// volume may be written to, so it may no longer be formatted.
    pub(super) fn record_requester(
        &mut self,
        id: VolumeId,
        host: HostId,
        publish: bool,
    ) -> Result<(), Refusal> {
        let volume = self.volume(id)?;
        if !publish {
            mark_as_written(&mut volume.content);
            return Ok(());
        }
        volume.published = Some(host);
        if let Some(member) = volume.pair.as_mut().and_then(|pair| pair.member_mut(host)) {
            member.published = true;
        }
        Ok(())
    }

    /// Withdraws a request to attach the volume. A late retry for a previous host does not affect the current one.
    pub(super) fn release(
        &mut self,
        id: VolumeId,
        host: Option<HostId>,
        force: bool,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let from = |other: HostId| host.is_none_or(|host| host == other);
        volume.published = volume.published.filter(|other| !from(*other));
        for host in volume.hosts().filter(|other| from(*other)) {
            let volume = self.volume(id)?;
            if volume.pair.is_some() {
                self.release_from_pair(id, host, force)?;
            } else if force && volume.may_have_device(host) {
                self.force_detach(id)?;
            } else {
                self.clear_desired(id)?;
            }
        }
        if let Some(host) = host.filter(|_| force && self.state.level() >= Level(15)) {
            self.forbid_reclaim(id, host);
        }
        Ok(Reply::Done)
    }

    pub(super) fn record_content(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        content: Content,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.attachment.is_none_or(|held| held.epoch != epoch) {
            let epoch = volume.epoch;
            return Ok(Reply::Fenced { epoch });
        }
        if content == Content::Empty {
            return Err(Refusal::invalid(
                text!(
                    "volume {name} is attached, so its host may have written to it",
                    name = volume.name
                ),
                text!("specify what it contains"),
            ));
        }
        volume.content = content;
        self.wake_holders(id);
        Ok(Reply::Done)
    }

    /// Requests an attachment for the operator.
    pub(super) fn attach_for_operator(
        &mut self,
        id: VolumeId,
        host: HostId,
    ) -> Result<Reply, Refusal> {
        let reply = self.set_desired(id, host)?;
        self.record_requester(id, host, false)?;
        Ok(reply)
    }

    /// Resets the published host and the permission to format after a restore of metad, because writes and requests
    /// since the backup are unknown.
    pub(super) fn reset_published(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        mark_as_written(&mut volume.content);
        let snapshots = volume
            .snapshots
            .values_mut()
            .chain(volume.retained.values_mut());
        snapshots.for_each(|Snapshot { content, .. }| mark_as_written(content));
        if volume.published.take().is_some() && volume.desired.take().is_some() {
            self.emit(Change::DesiredAttachment(id, None));
        }
    }
}

fn mark_as_written(content: &mut Content) {
    if *content == Content::Empty {
        *content = Content::Unknown;
    }
}

#[cfg(test)]
mod test;
