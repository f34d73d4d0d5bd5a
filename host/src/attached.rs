//! The volumes that are attached on a host. Each one connects a replication client to a device of the front end.
//!
//! ```text
//! Attaching ──sessions open──► Device ──detach──► Leaving ──device removed──► Detaching ──► detached
//! ```
//!
//! A device that is still in use returns to `Device`. A device that is lost, or was never created, goes on to
//! `Detaching`.

use crate::core::{Request, VolumeEvent as HostEvent};
use crate::front::{DeviceNews, FrontEnd};
use crate::gate::Gate;
use reactor::{Completion, Driver};
use shardmap::generations::SnapshotNews;
use shardmap::grant::{AttachGrant as Granted, MembershipRequest};
use shardmap::units::{StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use volume::{
    AttachFault, AttachGrant, MetadAnswer, Progress, Resilvered, StoreState, TraceEvent,
    VolumeEvent, VolumeOptions, Volumes, VolumesConfig, explain_attach,
};

/// The stage of a volume's attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Attaching,
    /// The device is being created or serves IO.
    Device,
    /// The device is being removed. The volume is detached afterwards.
    Leaving,
    /// The device is gone, and the volume is closing its sessions.
    Detaching,
}

#[derive(Debug)]
struct Attached {
    stage: Stage,
    size_blocks: u64,
    is_live: bool,
}

/// A message from the data path to the control thread.
#[derive(Debug)]
pub enum Notice<S = Infallible> {
    /// An event of a volume, for the host's state machine.
    Volume(VolumeId, HostEvent),
    /// Ask metad for a new in-sync set. The answer goes to [`AttachedVolumes::on_metad`].
    Membership(MembershipRequest),
    /// The progress of a snapshot, which metad must record under this epoch.
    Snapshot(SnapshotNews),
    Progress(VolumeId, Progress),
    /// The volume's resilver was aborted. It restarts as soon as possible.
    ResilverDropped(VolumeId),
    Resilvered(VolumeId, Resilvered),
    /// A value that [`FrontEnd::on_event`] has returned. It precedes the notices that the same event causes.
    Seen(S),
}

#[derive(Debug)]
pub struct AttachedVolumes<F: FrontEnd> {
    gate: Gate,
    options: VolumeOptions,
    front: F,
    attached: BTreeMap<VolumeId, Attached>,
    events: Vec<VolumeEvent>,
    notices: Vec<Notice<F::Seen>>,
}

impl<F: FrontEnd> AttachedVolumes<F> {
    pub fn new(config: VolumesConfig, options: VolumeOptions, front: F) -> Self {
        Self {
            gate: Gate::new(Volumes::new(config)),
            options,
            front,
            attached: BTreeMap::new(),
            events: Vec::new(),
            notices: Vec::new(),
        }
    }

    pub const fn volumes(&self) -> &Volumes {
        self.gate.volumes()
    }

    pub const fn volumes_mut(&mut self) -> &mut Volumes {
        self.gate.volumes_mut()
    }

    pub const fn gate_mut(&mut self) -> &mut Gate {
        &mut self.gate
    }

    pub const fn front_mut(&mut self) -> &mut F {
        &mut self.front
    }

    /// Carries out a request of the host's state machine.
    pub fn request(&mut self, io: &mut dyn Driver, volume: VolumeId, request: Request) {
        match request {
            Request::Attach(granted) => self.attach(io, *granted),
            Request::Detach => self.detach(io, volume),
            Request::Generations(generations) => {
                // The update is ignored if the volume was detached meanwhile.
                self.volumes_mut().set_generations(io, volume, generations);
            }
            Request::Grow(size_blocks) => self.grow(io, volume, size_blocks),
            Request::Slices(slices) => {
                self.volumes_mut().set_slices(io, volume, slices);
            }
        }
        self.settle(io);
    }

    /// Passes on metad's answer to [`Notice::Membership`].
    pub fn on_metad(&mut self, io: &mut dyn Driver, answer: MetadAnswer) {
        self.volumes_mut().on_metad(io, answer);
    }

    pub fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.gate.on_completion(io, completion, &mut self.events);
        self.settle(io);
    }

    pub fn on_device_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.front.on_completion(io, &mut self.gate, completion);
        self.settle(io);
    }

    /// Ends a reactor iteration, after all of its completions were handled.
    pub fn on_turn_end(&mut self, io: &mut dyn Driver) {
        // Events of the volumes may cause more commands, and none may be left unsent.
        loop {
            self.front.on_turn_end(io, &mut self.gate);
            self.settle(io);
            self.gate.on_turn_end(io, &mut self.events);
            if self.events.is_empty() {
                return;
            }
            self.settle(io);
        }
    }

    /// Removes and returns the pending notices, in order.
    pub fn take_notices(&mut self) -> Vec<Notice<F::Seen>> {
        std::mem::take(&mut self.notices)
    }

    fn tell(&mut self, volume: VolumeId, event: HostEvent) {
        self.notices.push(Notice::Volume(volume, event));
    }

    fn attach(&mut self, io: &mut dyn Driver, granted: Granted) {
        let (volume, sector_size) = (granted.volume, granted.sector_size);
        assert!(
            !self.attached.contains_key(&volume),
            "{volume} is already attached"
        );
        let reserved = self.front.reserve(&granted);
        let mut grant = AttachGrant::new(granted, self.options);
        let begun = reserved.and_then(|survived| {
            grant.survived = survived;
            self.gate.attach(io, &grant, sector_size)
        });
        if let Err(why) = begun {
            self.front.release(volume, true);
            return self.tell(volume, HostEvent::AttachFailed(why));
        }
        let attached = Attached {
            stage: Stage::Attaching,
            size_blocks: grant.map.size_blocks,
            is_live: false,
        };
        self.attached.insert(volume, attached);
    }

    fn detach(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        let Some(attached) = self.attached.get_mut(&volume) else {
            return; // its final event is already on its way to the control thread
        };
        attached.stage = Stage::Leaving;
        if !self.front.stop(io, &mut self.gate, volume) {
            attached.stage = Stage::Detaching;
            self.volumes_mut().detach(io, volume);
        }
    }

    /// Grows a volume and its device. A device that does not exist yet is created with the new size. One that is not
    /// live yet is grown when it becomes live.
    fn grow(&mut self, io: &mut dyn Driver, volume: VolumeId, size_blocks: u64) {
        let Some(attached) = self.attached.get_mut(&volume) else {
            return;
        };
        if !self.gate.volumes_mut().grow(io, volume, size_blocks) {
            return;
        }
        attached.size_blocks = attached.size_blocks.max(size_blocks);
        if attached.stage == Stage::Device && attached.is_live {
            self.grow_device(volume, size_blocks);
        }
    }

    fn grow_device(&mut self, volume: VolumeId, size_blocks: u64) {
        if let Err(why) = self.front.grow(volume, size_blocks) {
            self.tell(volume, HostEvent::NotGrown(why));
        }
    }

    /// Handles all pending events, including those that they cause, in the order in which they occurred.
    fn settle(&mut self, io: &mut dyn Driver) {
        self.see_devices(io);
        while !self.events.is_empty() {
            for event in std::mem::take(&mut self.events) {
                if let VolumeEvent::AskMetad(ask) = event {
                    self.notices.push(Notice::Membership(ask));
                } else {
                    self.on_event(io, event);
                }
                self.see_devices(io);
            }
        }
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) {
        let before = self.notices.len();
        self.follow(io, &event);
        if let Some(seen) = self.front.on_event(io, event) {
            // Put it before the notices that the event has caused.
            self.notices.insert(before, Notice::Seen(seen));
        }
    }

    /// Updates the attachment and queues notices for an event. The front end handles the completions of IO requests.
    fn follow(&mut self, io: &mut dyn Driver, event: &VolumeEvent) {
        match event {
            VolumeEvent::HostDone { .. } | VolumeEvent::Remember { .. } => {}
            VolumeEvent::AskMetad(_) => unreachable!("passed on as a notice"),
            VolumeEvent::Attached { volume } => self.make_device(io, *volume),
            VolumeEvent::AttachFailed {
                volume,
                why,
                stores_needed,
            } => self.attach_failed(*volume, *why, stores_needed),
            VolumeEvent::Detached { volume } => {
                self.attached.remove(volume);
                self.front.release(*volume, false);
                self.tell(*volume, HostEvent::Detached);
            }
            VolumeEvent::Failed { volume, why } => {
                tracing::error!(%volume, why = %why, "the device returns IO errors from now on");
                self.front.distrust(*volume); // no later process may take the device over
                self.tell(*volume, HostEvent::Failed(why.to_string()));
            }
            VolumeEvent::Transition { volume, what } => {
                if matches!(
                    what,
                    TraceEvent::DropRs { .. } | TraceEvent::DropCatchUp { .. }
                ) {
                    self.notices.push(Notice::ResilverDropped(*volume));
                }
                self.tell_status(*volume);
            }
            VolumeEvent::Progress { volume, progress } => {
                self.notices.push(Notice::Progress(*volume, *progress));
            }
            VolumeEvent::Resilvered { volume, record } => {
                tracing::info!(%volume, store = %record.store, missed = record.bytes_missed,
                    moved = record.bytes_moved, ms = record.duration_ms, "resilvered");
                self.notices.push(Notice::Resilvered(*volume, *record));
            }
            VolumeEvent::Snapshot(news) => self.notices.push(Notice::Snapshot(*news)),
        }
    }

    fn attach_failed(
        &mut self,
        volume: VolumeId,
        why: AttachFault,
        stores_needed: &BTreeSet<StoreId>,
    ) {
        self.attached.remove(&volume);
        let is_lost = why == AttachFault::DataLost;
        let why = explain_attach(volume, why, stores_needed);
        let event = if is_lost {
            tracing::error!(
                %volume,
                why = why,
                "the device of the previous process cannot be taken over and must fail"
            );
            self.front.distrust(volume);
            HostEvent::DeviceLost(why)
        } else {
            HostEvent::AttachFailed(why)
        };
        self.front.release(volume, true);
        self.tell(volume, event);
    }

    fn make_device(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        let Some(attached) = self.attached.get_mut(&volume) else {
            return;
        };
        if attached.stage != Stage::Attaching {
            return;
        }
        attached.stage = Stage::Device;
        let made = self.front.open(io, volume, attached.size_blocks);
        if let Err(why) = made {
            self.has_no_device(io, volume, why);
        }
    }

    fn has_no_device(&mut self, io: &mut dyn Driver, volume: VolumeId, why: String) {
        tracing::error!(%volume, why = why, "the volume has no device");
        self.tell(volume, HostEvent::NoDevice(why));
        self.leave(io, volume);
    }

    /// Detaches a volume whose device is gone.
    fn leave(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if let Some(attached) = self.attached.get_mut(&volume) {
            attached.stage = Stage::Detaching;
            self.volumes_mut().detach(io, volume);
        }
    }

    fn see_devices(&mut self, io: &mut dyn Driver) {
        for news in self.front.take_news() {
            self.on_device(io, news);
        }
    }

    fn on_device(&mut self, io: &mut dyn Driver, news: DeviceNews) {
        match news {
            DeviceNews::Live(volume, device) => {
                tracing::info!(%volume, device, "live");
                self.tell(volume, HostEvent::Live(device));
                self.tell_status(volume);
                // The volume may have grown while the device was being created, or while no process served it.
                if let Some(attached) = self.attached.get_mut(&volume) {
                    attached.is_live = true;
                    let size_blocks = attached.size_blocks;
                    self.grow_device(volume, size_blocks);
                }
            }
            DeviceNews::StopRefused(volume, why) => {
                self.tell(volume, HostEvent::DetachRefused(why));
                // The volume may have grown meanwhile.
                if let Some(attached) = self.attached.get_mut(&volume) {
                    attached.stage = Stage::Device;
                    let size_blocks = attached.size_blocks;
                    self.grow_device(volume, size_blocks);
                }
            }
            DeviceNews::Gone(volume) => self.leave(io, volume),
            DeviceNews::Grown(volume) => self.tell_status(volume),
            DeviceNews::NotGrown(volume, why) => self.tell(volume, HostEvent::NotGrown(why)),
            DeviceNews::Failed(volume, why) => self.has_no_device(io, volume, why),
        }
    }

    fn tell_status(&mut self, volume: VolumeId) {
        let Some(status) = self.volumes().status(volume) else {
            return;
        };
        let stores = status.stores.iter();
        let out = stores.filter(|(_, store)| store.state != StoreState::InSync);
        let event = HostEvent::Status {
            serving: status.serving,
            out_of_sync: out.map(|(id, _)| *id).collect(),
            to_compare: status.regions_to_reconcile,
        };
        self.tell(volume, event);
    }
}

#[cfg(test)]
mod test;
