//! Serves attached volumes as `/dev/nbdN`, on a host without ublk. Each device is the only client of an export on an NBD
//! server that has no listener. A restarted clientd takes the devices over by the same rules as ublk devices.

mod jobs;
mod registry;

pub(crate) use registry::Registry;

use crate::nbd_pieces::{self, BLOCK};
use crate::owners::{OWNER_NBD_DEVICE_IO, OWNER_NBD_DEVICE_JOBS};
use crate::read_ahead;
use host::{DeviceDescription, DeviceEvent, FrontEnd, Gate};
use jobs::{Job, JobResult, Jobs};
use nbd::kernel::{Action, Device, Event, Lifecycle, Report};
use nbd::{Demand, ExportId, ExportSpec, Fault, Piece, PieceId, Server, Transport};
use reactor::{Completion, Driver, SetupError, TimerId, Token};
use shardmap::grant::AttachGrant;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use volume::TrustedReplicas;
use volume::VolumeEvent;

/// The token of the jobs' doorbell, and of the pauses between connections.
const JOBS_TOKEN: Token = Token::of(OWNER_NBD_DEVICE_JOBS);

/// What is known about a volume's device before it is created or taken over.
#[derive(Debug)]
struct Reserved {
    identifier: String,
    description: DeviceDescription,
    /// The device that an earlier clientd left, with its size in bytes.
    leftover: Option<(Device, u64)>,
}

#[derive(Debug)]
struct Disk {
    identifier: String,
    spec: ExportSpec,
    export: ExportId,
    /// `None` until the kernel has created it.
    device: Option<Device>,
    lifecycle: Lifecycle,
    is_takeover: bool,
}

impl Disk {
    fn device(&self) -> Device {
        self.device.clone().expect("it has been connected")
    }

    fn connect_job(&self) -> Job {
        let (identifier, spec) = (self.identifier.clone(), self.spec.clone());
        self.device
            .clone()
            .map_or(Job::Create { identifier, spec }, Job::Reconnect)
    }
}

#[derive(Debug, Default)]
struct Table {
    disks: BTreeMap<VolumeId, Disk>,
    volumes: BTreeMap<ExportId, VolumeId>,
    /// The volumes whose lifecycle may have an action due.
    changed: BTreeSet<VolumeId>,
}

impl Table {
    fn disk(&mut self, volume: VolumeId) -> &mut Disk {
        self.disks
            .get_mut(&volume)
            .expect("a disk outlives its jobs and requests")
    }

    /// Returns a lifecycle for a change. Its next action starts at the end of the reactor iteration.
    fn lifecycle(&mut self, volume: VolumeId) -> &mut Lifecycle {
        self.changed.insert(volume);
        &mut self.disk(volume).lifecycle
    }
}

#[derive(Debug)]
pub(crate) struct NbdDevices {
    pub(crate) registry: Registry,
    server: Server,
    devices_max: usize,
    read_ahead_bytes: u64,
    reserved: BTreeMap<VolumeId, Reserved>,
    table: Table,
    jobs: Jobs,
    pauses: BTreeMap<TimerId, VolumeId>,
    device_events: Vec<DeviceEvent>,
}

impl NbdDevices {
    pub(crate) fn new(
        io: &mut dyn Driver,
        registry: Registry,
        volumes_max: u32,
        read_ahead_bytes: u64,
    ) -> Result<Self, SetupError> {
        Ok(Self {
            registry,
            server: Server::for_exports(OWNER_NBD_DEVICE_IO, volumes_max)?,
            devices_max: volumes_max as usize + nbd::limits::ARENA_CONNECTIONS_MAX,
            read_ahead_bytes,
            reserved: BTreeMap::new(),
            table: Table::default(),
            jobs: Jobs::new(io.doorbell(JOBS_TOKEN)?),
            pauses: BTreeMap::new(),
            device_events: Vec::new(),
        })
    }

    pub(crate) const fn has_events(&self) -> bool {
        !self.device_events.is_empty()
    }

    fn on_job_result(&mut self, io: &mut dyn Driver, volume: VolumeId, result: JobResult) {
        let event = match result {
            JobResult::Event(event) => event,
            JobResult::Connection(device, socket) => {
                let disk = self.table.disk(volume);
                disk.device = Some(device);
                match self.server.serve_kernel(io, disk.export, socket) {
                    Ok(()) => Event::Connected,
                    Err(reason) => {
                        tracing::warn!(%volume, why = reason, "cannot serve the device yet; its IO waits");
                        Event::Closed
                    }
                }
            }
        };
        if let Some(report) = self.table.lifecycle(volume).on_event(event) {
            self.report(io, volume, report);
        }
    }

    /// Starts the actions that are due for a volume.
    fn advance(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        while let Some(disk) = self.table.disks.get_mut(&volume)
            && let Some(action) = disk.lifecycle.next_action()
        {
            let start = |job| self.jobs.start(volume, job);
            match action {
                Action::Connect => start(disk.connect_job()),
                Action::Configure => start(Job::Configure {
                    device: disk.device(),
                    is_new: !disk.is_takeover,
                }),
                Action::Resize { size_bytes } => start(Job::Resize {
                    device: disk.device(),
                    size_bytes,
                }),
                Action::Stop => start(Job::Stop(disk.device())),
                Action::Pause { ms } => {
                    let timer = io.arm(JOBS_TOKEN, io.now_ns() + ms * 1_000_000);
                    self.pauses.insert(timer, volume);
                }
                Action::Report(report) => self.report(io, volume, report),
            }
        }
    }

    fn report(&mut self, io: &dyn Driver, volume: VolumeId, report: Report) {
        if matches!(report, Report::Gone | Report::Failed(_)) {
            self.remove(io, volume);
        }
        self.device_events.push(match report {
            Report::Live => {
                let disk = self.table.disk(volume);
                let path = disk.device().path();
                // This follows the queue settings, a change of which resets the read-ahead.
                if !disk.is_takeover {
                    read_ahead::set(&path, self.read_ahead_bytes);
                }
                DeviceEvent::Live(volume, path.display().to_string())
            }
            Report::Grown => {
                // Some kernels reset the read-ahead together with the size.
                let path = self.table.disk(volume).device().path();
                read_ahead::set(&path, self.read_ahead_bytes);
                DeviceEvent::Grown(volume)
            }
            Report::NotGrown(reason) => DeviceEvent::NotGrown(volume, reason),
            Report::StopRefused(reason) => DeviceEvent::StopRefused(volume, reason),
            Report::Gone => DeviceEvent::Gone(volume),
            Report::Failed(reason) => DeviceEvent::Failed(volume, reason),
        });
    }

    fn remove(&mut self, io: &dyn Driver, volume: VolumeId) {
        let disk = self.table.disks.remove(&volume).expect("it has reported");
        self.table.volumes.remove(&disk.export);
        self.registry.udev.forget(&disk.identifier);
        let removed = self.server.remove_export(io, disk.export);
        removed.expect("its connection has ended");
        self.server.take_removed();
    }

    fn find_leftover(
        &self,
        wanted: &DeviceDescription,
    ) -> Result<Option<(Device, u64)>, nbd::kernel::Error> {
        let leftover = self.registry.leftover(wanted)?;
        self.registry
            .remove_in_background(wanted.volume, leftover.as_ref());
        let with_size = |device: Device| device.size_bytes().map(|bytes| (device, bytes));
        leftover.map(with_size).transpose()
    }
}

/// The storage back end of the NBD server, which sends its requests to the volumes.
struct Backend<'a> {
    table: &'a mut Table,
    gate: &'a mut Gate,
}

impl nbd::Backend for Backend<'_> {
    fn may_start(
        &mut self,
        io: &mut dyn Driver,
        export: ExportId,
        connection: u32,
        demand: Demand,
    ) -> bool {
        let volumes = &self.table.volumes;
        self.gate.admits_all()
            || nbd_pieces::admit(io, self.gate, volumes[&export], connection, demand)
    }

    fn on_closed(&mut self, export: ExportId, connection: u32) {
        let volume = self.table.volumes[&export];
        self.gate.withdraw(volume, connection.into());
    }

    fn submit(
        &mut self,
        io: &mut dyn Driver,
        export: ExportId,
        id: PieceId,
        piece: Piece,
    ) -> Result<(), Fault> {
        let volume = self.table.volumes[&export];
        nbd_pieces::submit(io, self.gate, volume, id.0, piece)
    }

    fn cancel(&mut self, io: &mut dyn Driver, export: ExportId, id: PieceId) {
        self.gate.cancel_wait(io, self.table.volumes[&export], id.0);
    }

    fn admit(&mut self, _: ExportId, _: Option<u32>) -> Result<(), String> {
        unreachable!("the server has no listener")
    }

    fn on_unused(&mut self, export: ExportId) {
        let volume = self.table.volumes[&export];
        self.table.lifecycle(volume).on_event(Event::Closed);
    }
}

impl FrontEnd for NbdDevices {
    type Observed = Infallible;

    fn reserve(&mut self, device: &DeviceDescription) -> Result<(), String> {
        let volume = device.volume;
        if self.reserved.len() + self.table.disks.len() >= self.devices_max {
            return Err(format!(
                "each reactor of this host serves at most {} NBD devices; detach a volume, or raise volumes_max in \
                 clientd.toml",
                self.devices_max
            ));
        }
        let leftover = self.find_leftover(device).map_err(|e| e.to_string())?;
        let reserved = Reserved {
            identifier: match &leftover {
                Some((found, _)) => found.identifier.clone(),
                None => self.registry.identifier(volume, device.epoch),
            },
            description: device.clone(),
            leftover,
        };
        self.reserved.insert(volume, reserved);
        Ok(())
    }

    fn is_orphaned(&self, volume: VolumeId) -> bool {
        self.reserved[&volume].leftover.is_some()
    }

    fn trusted_stores(&mut self, granted: &AttachGrant) -> Result<Option<TrustedReplicas>, String> {
        let is_orphaned = self.is_orphaned(granted.volume);
        Ok(self.registry.takeover.trusted_stores(granted, is_orphaned))
    }

    fn released(&self, volume: VolumeId) -> Option<u64> {
        self.registry.takeover.released(volume)
    }

    fn set_released(&mut self, volume: VolumeId, assignment: Option<u64>) -> Result<(), String> {
        self.registry.takeover.set_released(volume, assignment)
    }

    fn open(
        &mut self,
        _: &mut dyn Driver,
        volume: VolumeId,
        size_blocks: u64,
    ) -> Result<(), String> {
        let reserved = self.reserved.remove(&volume).expect("it was reserved");
        self.registry.on_open(volume);
        let Reserved {
            identifier,
            description,
            leftover,
        } = reserved;
        let mut spec =
            nbd_pieces::export_spec(&description, description.name.clone(), Transport::Unix);
        spec.size_bytes = size_blocks * BLOCK;
        let (device, device_bytes) = leftover.unzip();
        match &device {
            Some(device) => {
                tracing::info!(%volume, device = device.number, "taking over the device of an earlier clientd");
            }
            None => self.registry.udev.describe(&identifier, &description),
        }
        let disk = Disk {
            export: self.server.add_export(spec.clone()),
            lifecycle: Lifecycle::new(device_bytes.unwrap_or(spec.size_bytes)),
            identifier,
            spec,
            is_takeover: device.is_some(),
            device,
        };
        self.table.volumes.insert(disk.export, volume);
        self.table.disks.insert(volume, disk);
        self.table.changed.insert(volume);
        Ok(())
    }

    fn grow(&mut self, volume: VolumeId, size_blocks: u64) -> Result<(), String> {
        let disk = self.table.disks.get(&volume).ok_or("there is no device")?;
        self.server.grow(disk.export, size_blocks * BLOCK);
        self.table.lifecycle(volume).grow(size_blocks * BLOCK);
        Ok(())
    }

    fn stop(&mut self, _: &mut dyn Driver, _: &mut Gate, volume: VolumeId) -> bool {
        let has_device = self.table.disks.contains_key(&volume);
        if has_device {
            self.table.lifecycle(volume).stop();
        }
        has_device
    }

    fn forbid_takeover(&mut self, volume: VolumeId) {
        self.registry.takeover.forget(volume);
    }

    fn release(&mut self, volume: VolumeId, keep_device: bool) {
        self.reserved.remove(&volume);
        if !keep_device {
            self.registry.remove_in_background(volume, None);
        }
    }

    fn on_event(&mut self, _: &mut dyn Driver, event: VolumeEvent) -> Option<Infallible> {
        if let VolumeEvent::HostDone {
            id, result, buffer, ..
        } = event
        {
            nbd_pieces::complete(&mut self.server, PieceId(id), result, buffer);
        } else if let VolumeEvent::WaitsForSpace { id, .. } = event {
            self.server.on_waiting(PieceId(id));
        } else if let VolumeEvent::SaveTakeoverState {
            volume,
            epoch,
            stores,
        } = event
            && let Err(error) = self.registry.takeover.save(volume, epoch, &stores)
        {
            tracing::error!(%volume, %error, "cannot save the takeover state; the device may fail if clientd restarts");
        }
        None
    }

    fn on_completion(&mut self, io: &mut dyn Driver, _: &mut Gate, completion: Completion) {
        if completion.token != JOBS_TOKEN {
            self.server.on_completion(io, completion);
        } else if let reactor::Event::Timer(timer) = completion.event {
            let volume = self.pauses.remove(&timer).expect("it was armed");
            self.table.lifecycle(volume).on_event(Event::PauseEnded);
        } else {
            while let Some((volume, result)) = self.jobs.next_result() {
                self.on_job_result(io, volume, result);
            }
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        let table = &mut self.table;
        self.server
            .on_iteration_end(io, &mut Backend { table, gate });
        while let Some(volume) = self.table.changed.pop_first() {
            self.advance(io, volume);
        }
    }

    fn take_events(&mut self) -> Vec<DeviceEvent> {
        std::mem::take(&mut self.device_events)
    }
}
