//! Chooses the command that asks a host to attach a volume.

use control_state::{Command, HostId, VmRequest, VolumeChange};
use shardmap::device::Via;
use shardmap::units::VolumeId;

#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// Without it, a volume that is already attached keeps its front end.
    pub via: Option<Via>,
    /// The volume is the disk of a virtual machine.
    pub vm: bool,
    /// The host is the target of a live migration.
    pub migrate: bool,
}

impl Request {
    pub fn command(self, volume: VolumeId, host: HostId) -> Command {
        let change = match self.via {
            via if self.vm || self.migrate => VolumeChange::AttachForVm(VmRequest {
                via: via.unwrap_or(Via::Auto),
                migrate: self.migrate,
                ..VmRequest::new(host)
            }),
            Some(via) => VolumeChange::AttachVia { host, via },
            None => return Command::SetDesiredAttachment { volume, host },
        };
        Command::ChangeVolume { volume, change }
    }
}
