//! Routes each attached volume to the front end that presents it to applications: ublk or the kernel's NBD client for a
//! block device, or the NBD server for an export.

use crate::cluster_level::ClusterLevel;
use crate::device_numbers::DeviceNumbers;
use crate::device_table::DeviceTable;
use crate::error::Error;
use crate::nbd_devices::{NbdDevices, Registry};
use crate::nbd_front_end::{Listeners, NbdFrontEnd, NbdShared};
use crate::owners::{OWNER_NBD, OWNER_UBLK};
use crate::settings::Settings;
use crate::takeover_state::TakeoverStore;
use crate::ublk_front_end::UblkFrontEnd;
use crate::udev::Udev;
use host::capacity::UBLK_REQUESTS_MAX;
use host::{
    DeviceDescription, DeviceEvent, FrontEnd, FrontEndKind, FrontEndPolicy, Gate, KernelDevices,
};
use reactor::{Completion, Driver};
use shardmap::device::SectorSize;
use shardmap::grant::AttachGrant;
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use uuid::Uuid;
use volume::TrustedReplicas;
use volume::VolumeEvent;

/// Returns the maximum number of operations that the front ends have in flight on one reactor. Any reactor may have all
/// devices of the host. It has one NBD server for exports and one for devices. A request of a ublk device needs up to
/// two operations: a command, and the copy of a piece of any request.
pub const fn ops_max(uses_ublk: bool) -> u32 {
    let ublk_requests = if uses_ublk { UBLK_REQUESTS_MAX } else { 0 };
    2 * ublk_requests + 2 * nbd::limits::OPS_MAX
}

/// The settings and the state that the front ends of all reactors share.
#[derive(Clone, Debug)]
pub struct SharedState {
    settings: Settings,
    host: Uuid,
    policy: FrontEndPolicy,
    level: ClusterLevel,
    devices: DeviceTable,
    nbd: NbdShared,
    nbd_devices: Registry,
}

impl SharedState {
    /// Loads the export records of an earlier clientd, and opens the listening sockets.
    pub fn open(
        settings: Settings,
        host: Uuid,
        policy: FrontEndPolicy,
        numbers: DeviceNumbers,
    ) -> Result<(Self, Listeners), Error> {
        let (nbd, listeners) = NbdShared::open(&settings)?;
        let nbd_devices = Registry::open(&settings.runtime_dir, host)?;
        if let Err(error) = nbd_devices.find_inherited() {
            tracing::warn!(%error, "cannot list the NBD devices; each attach searches for its own");
        }
        let shared = Self {
            settings,
            host,
            policy,
            level: ClusterLevel::default(),
            devices: DeviceTable::new(numbers),
            nbd,
            nbd_devices,
        };
        Ok((shared, listeners))
    }

    /// Sets the cluster's level, which determines the request size of new ublk devices and the URIs of new exports.
    pub fn set_level(&self, level: Level) {
        self.level.set(level);
    }

    /// Deletes the export records of the volumes that are neither wanted on this host nor exported.
    pub fn forget_unwanted(&self, wanted: &BTreeSet<VolumeId>) {
        self.nbd.forget_unwanted(wanted);
    }
}

/// The front ends of one reactor.
#[derive(Debug)]
pub struct FrontEnds {
    ublk: UblkFrontEnd,
    nbd: NbdFrontEnd,
    nbd_devices: NbdDevices,
    policy: FrontEndPolicy,
    /// The front end at which each volume is reserved.
    kinds: BTreeMap<VolumeId, FrontEndKind>,
}

impl FrontEnds {
    /// Creates the front ends of one reactor. The reactor that gets the listeners accepts all NBD connections.
    pub fn new(
        io: &mut dyn Driver,
        shared: SharedState,
        listeners: Option<Listeners>,
    ) -> Result<Self, Error> {
        let (runtime_dir, volumes_max) =
            (&shared.settings.runtime_dir, shared.settings.volumes_max);
        let read_ahead_bytes = shared.settings.read_ahead_bytes;
        Ok(Self {
            ublk: UblkFrontEnd::new(
                OWNER_UBLK,
                shared.host,
                &shared.settings,
                shared.level.clone(),
                shared.devices,
                Udev::new(runtime_dir),
                TakeoverStore::new(runtime_dir),
            ),
            nbd: NbdFrontEnd::new(io, shared.nbd, shared.level, listeners, volumes_max)?,
            nbd_devices: NbdDevices::new(io, shared.nbd_devices, volumes_max, read_ahead_bytes)?,
            policy: shared.policy,
            kinds: BTreeMap::new(),
        })
    }

    /// Sets the volumes that are wanted on this host. The exports of other volumes accept no new clients.
    pub fn set_wanted(&mut self, wanted: &BTreeSet<VolumeId>) {
        self.nbd.set_wanted(wanted);
    }

    fn of(&mut self, volume: VolumeId) -> &mut dyn FrontEnd<Observed = Infallible> {
        match self.kinds.get(&volume) {
            Some(FrontEndKind::NbdExport) => &mut self.nbd,
            Some(FrontEndKind::NbdDevice) => &mut self.nbd_devices,
            Some(FrontEndKind::Ublk) | None => &mut self.ublk,
        }
    }

    fn of_ref(&self, volume: VolumeId) -> &dyn FrontEnd<Observed = Infallible> {
        match self.kinds.get(&volume) {
            Some(FrontEndKind::NbdExport) => &self.nbd,
            Some(FrontEndKind::NbdDevice) => &self.nbd_devices,
            Some(FrontEndKind::Ublk) | None => &self.ublk,
        }
    }

    fn examine_kernel(&self, device: &DeviceDescription) -> Result<KernelDevices, String> {
        let leftover = self.nbd_devices.registry.leftover(device);
        Ok(KernelDevices {
            has_nbd_leftover: leftover.map_err(|error| error.to_string())?.is_some(),
            has_ublk: self.ublk.is_available_for(device.volume),
        })
    }
}

impl FrontEnd for FrontEnds {
    type Observed = Infallible;

    fn reserve(&mut self, device: &DeviceDescription) -> Result<(), String> {
        let volume = device.volume;
        let kind = self
            .policy
            .choose(device.via, || self.examine_kernel(device))?;
        // A change of the configuration can move an attachment to another front end. Clients of the previous one then
        // have stale state, and must never be served again as if nothing had happened.
        if kind != FrontEndKind::Ublk {
            self.ublk.set_released(volume, None)?;
            self.ublk.forbid_takeover_of_leftover(volume);
        }
        if kind != FrontEndKind::NbdExport {
            self.nbd.set_released(volume, None)?;
            self.nbd.forbid_takeover(volume);
        }
        if kind != FrontEndKind::NbdDevice {
            self.nbd_devices.set_released(volume, None)?;
            self.nbd_devices.registry.remove_in_background(volume, None);
        }
        self.kinds.insert(volume, kind);
        self.of(volume).reserve(device)
    }

    fn is_orphaned(&self, volume: VolumeId) -> bool {
        self.of_ref(volume).is_orphaned(volume)
    }

    fn trusted_stores(&mut self, granted: &AttachGrant) -> Result<Option<TrustedReplicas>, String> {
        self.of(granted.volume).trusted_stores(granted)
    }

    fn released(&self, volume: VolumeId) -> Option<u64> {
        self.of_ref(volume).released(volume)
    }

    fn set_released(&mut self, volume: VolumeId, assignment: Option<u64>) -> Result<(), String> {
        self.of(volume).set_released(volume, assignment)
    }

    fn request_unit(&self, device: &DeviceDescription) -> SectorSize {
        self.of_ref(device.volume).request_unit(device)
    }

    fn open(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        size_blocks: u64,
    ) -> Result<(), String> {
        self.of(volume).open(io, volume, size_blocks)
    }

    fn grow(&mut self, volume: VolumeId, size_blocks: u64) -> Result<(), String> {
        self.of(volume).grow(volume, size_blocks)
    }

    fn stop(&mut self, io: &mut dyn Driver, gate: &mut Gate, volume: VolumeId) -> bool {
        self.of(volume).stop(io, gate, volume)
    }

    fn forbid_takeover(&mut self, volume: VolumeId) {
        self.of(volume).forbid_takeover(volume);
    }

    fn release(&mut self, volume: VolumeId, keep_device: bool) {
        self.of(volume).release(volume, keep_device);
        self.kinds.remove(&volume);
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) -> Option<Infallible> {
        // No front end has a use for other events.
        let (VolumeEvent::HostDone { volume, .. }
        | VolumeEvent::WaitsForSpace { volume, .. }
        | VolumeEvent::SaveTakeoverState { volume, .. }) = event
        else {
            return None;
        };
        self.of(volume).on_event(io, event)
    }

    fn on_completion(&mut self, io: &mut dyn Driver, gate: &mut Gate, completion: Completion) {
        match completion.token.owner {
            OWNER_UBLK => self.ublk.on_completion(io, gate, completion),
            OWNER_NBD => self.nbd.on_completion(io, gate, completion),
            _ => self.nbd_devices.on_completion(io, gate, completion),
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        self.ublk.on_iteration_end(io, gate);
        self.nbd.on_iteration_end(io, gate);
        self.nbd_devices.on_iteration_end(io, gate);
    }

    fn take_events(&mut self) -> Vec<DeviceEvent> {
        if !(self.ublk.has_events() || self.nbd.has_events() || self.nbd_devices.has_events()) {
            return Vec::new();
        }
        let mut device_events = self.ublk.take_events();
        device_events.append(&mut self.nbd.take_events());
        device_events.append(&mut self.nbd_devices.take_events());
        device_events
    }
}
