//! Serves attached volumes as NBD exports. The requests of NBD clients go to the *gate*, the layer that converts
//! requests in sectors to the volume's 4 KiB blocks.

mod export_names;
mod listeners;
mod process;
mod records;

pub use listeners::Listeners;

use crate::cluster_level::ClusterLevel;
use crate::error::{Error, cannot};
use crate::nbd_pieces::{self, BLOCK};
use crate::owners::OWNER_NBD;
use crate::settings::Settings;
use host::{DeviceDescription, DeviceEvent, DeviceOp, ExportClient, FrontEnd, Gate};
use listeners::Addresses;
use nbd::{Demand, ExportId, ExportSpec, Fault, Piece, PieceId, Server, SharedExports, Transport};
use process::{Process, command_of};
use reactor::{Completion, Driver, Token};
use records::Records;
use shardmap::device::{SectorSize, Via};
use shardmap::grant::AttachGrant;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use volume::TrustedReplicas;
use volume::{HostFault, VolumeEvent};

/// The request id of the flush that follows the last client. No piece has it.
const OWN_FLUSH: u64 = 1 << 63;
/// The maximum number of clients that a refused detach names. The message must fit in a report to metad.
const CLIENTS_NAMED_MAX: usize = 4;
/// The interval at which clientd checks whether a client that has not reconnected still runs.
const CLIENT_CHECK_NS: u64 = 10_000_000_000;
/// The token of that timer. The server never uses its value.
const CLIENT_CHECK: Token = Token {
    owner: OWNER_NBD,
    index: 0,
    value: u64::MAX,
};

/// Whether a client may rely on writes that are not flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Usage {
    Unused,
    Used,
    /// The last client has left; a flush is due.
    Left,
    /// A flush that started after the last disconnect is in progress.
    Flushing,
}

#[derive(Debug)]
struct Export {
    /// The volume's name when it was attached.
    volume_name: String,
    spec: ExportSpec,
    uri: String,
    /// Set while the server offers the export.
    id: Option<ExportId>,
    usage: Usage,
    has_flush_in_flight: bool,
    has_failed: bool,
    /// False once the operator has asked for a detach, or has forced one.
    is_wanted: bool,
    /// The disk of a virtual machine has only one writing process, and no client of an earlier attachment.
    is_vm: bool,
    /// The clients that were last reported.
    clients: Vec<ExportClient>,
}

impl Export {
    fn new(volume_name: String, spec: ExportSpec, uri: String, is_vm: bool) -> Self {
        Self {
            volume_name,
            spec,
            uri,
            id: None,
            usage: Usage::Unused,
            has_flush_in_flight: false,
            has_failed: false,
            is_wanted: true,
            is_vm,
            clients: Vec::new(),
        }
    }
}

/// The records of all exports of the host, which the reactors share.
#[derive(Clone, Debug)]
struct SharedRecords(Arc<Mutex<Records>>);

impl SharedRecords {
    fn lock(&self) -> MutexGuard<'_, Records> {
        self.0.lock().expect("a panic aborts the process")
    }
}

/// The state that the NBD front ends of all reactors share.
#[derive(Clone, Debug)]
pub(crate) struct NbdShared {
    addresses: Addresses,
    exports: SharedExports,
    records: SharedRecords,
}

impl NbdShared {
    /// Loads the records of an earlier clientd, and opens the listening sockets.
    pub(crate) fn open(settings: &Settings) -> Result<(Self, Listeners), Error> {
        let records = load_records(&settings.runtime_dir)?;
        let (addresses, listeners) = Addresses::listen(settings)?;
        let shared = Self {
            addresses,
            exports: SharedExports::default(),
            records: SharedRecords(Arc::new(Mutex::new(records))),
        };
        Ok((shared, listeners))
    }

    /// Deletes the records of the volumes that are neither wanted on this host nor exported.
    pub(crate) fn forget_unwanted(&self, wanted: &BTreeSet<VolumeId>) {
        self.records.lock().forget_unwanted(wanted);
    }
}

/// The volumes that this reactor exports, or is about to.
#[derive(Debug)]
struct Table {
    exports: BTreeMap<VolumeId, Export>,
    volumes: BTreeMap<ExportId, VolumeId>,
    /// The exports whose clients may have changed since they were reported.
    changed: BTreeSet<ExportId>,
    /// Whether any export may be in [`Usage::Left`].
    has_left: bool,
    records: SharedRecords,
}

#[derive(Debug)]
pub(crate) struct NbdFrontEnd {
    server: Server,
    addresses: Addresses,
    level: ClusterLevel,
    table: Table,
    is_client_check_armed: bool,
    device_events: Vec<DeviceEvent>,
}

impl NbdFrontEnd {
    pub(crate) const fn has_events(&self) -> bool {
        !self.device_events.is_empty() || self.server.has_removed()
    }

    /// Creates the front end of one reactor, without exports. The reactor that gets the listeners accepts all
    /// connections, and hands each over to the reactor of its export.
    pub(crate) fn new(
        io: &mut dyn Driver,
        shared: NbdShared,
        level: ClusterLevel,
        listeners: Option<Listeners>,
        volumes_max: u32,
    ) -> Result<Self, Error> {
        let mut server = Server::for_exports(OWNER_NBD, volumes_max)?;
        server.share_exports(io, shared.exports)?;
        if let Some(listeners) = listeners {
            listeners.accept_on(io, &mut server)?;
        }
        Ok(Self {
            addresses: shared.addresses,
            level,
            server,
            table: Table {
                exports: BTreeMap::new(),
                volumes: BTreeMap::new(),
                changed: BTreeSet::new(),
                has_left: false,
                records: shared.records,
            },
            is_client_check_armed: false,
            device_events: Vec::new(),
        })
    }

    /// Sets the volumes that are wanted on this host. Other exports accept no new clients.
    pub(crate) fn set_wanted(&mut self, wanted: &BTreeSet<VolumeId>) {
        for (volume, export) in &mut self.table.exports {
            export.is_wanted = wanted.contains(volume);
        }
    }

    /// Returns the processes that have lost their connection to an export, and may reconnect.
    fn absent_clients(&self, id: ExportId) -> Vec<u32> {
        let connected = self.server.clients(id);
        let mut pids = self.table.records.lock().clients(self.table.volumes[&id]);
        pids.retain(|pid| connected.iter().all(|client| client.pid != Some(*pid)));
        pids
    }

    fn report_clients(&mut self, io: &mut dyn Driver, id: ExportId) {
        let Some(&volume) = self.table.volumes.get(&id) else {
            return;
        };
        let absent = self.absent_clients(id);
        if !absent.is_empty() && !std::mem::replace(&mut self.is_client_check_armed, true) {
            io.arm(CLIENT_CHECK, io.now_ns() + CLIENT_CHECK_NS);
        }
        let connected = self
            .server
            .clients(id)
            .into_iter()
            .map(|client| ExportClient {
                pid: client.pid.unwrap_or(0),
                name: client.pid.and_then(command_of).unwrap_or(client.name),
                size_bytes: client.size_bytes,
                connected: true,
            });
        let absent = absent.into_iter().map(|pid| ExportClient {
            pid,
            name: command_of(pid).unwrap_or_default(),
            size_bytes: 0,
            connected: false,
        });
        let mut clients: Vec<ExportClient> = connected.chain(absent).collect();
        clients.sort_by_key(|client| client.pid);
        clients.dedup();
        clients.truncate(ExportClient::REPORTED_MAX);
        let export = self.table.get_mut(volume);
        if export.clients != clients {
            export.clients.clone_from(&clients);
            self.device_events
                .push(DeviceEvent::Clients(volume, clients));
        }
    }
}

impl Table {
    fn get_mut(&mut self, volume: VolumeId) -> &mut Export {
        self.exports.get_mut(&volume).expect("it was reserved")
    }

    /// Records a new client of an export, or refuses it.
    fn admit(&mut self, id: ExportId, pid: Option<u32>) -> Result<(), String> {
        let volume = self.volumes[&id];
        let export = self.exports.get_mut(&volume).expect("it is offered");
        let mut records = self.records.lock();
        let name = &export.volume_name;
        let is_new = pid.is_none_or(|pid| !records.clients(volume).contains(&pid));
        if is_new && !export.is_wanted {
            return Err(format!(
                "volume {name} is being detached from this host, and accepts no new clients"
            ));
        }
        if export.has_failed {
            return Err(format!(
                "volume {name} has failed on this host; `ubsctl volume explain {name}` says why; detach it and \
                 attach it again"
            ));
        }
        let process = pid.map_or(Ok(None), Process::find);
        let process = process
            .map_err(|error| format!("clientd cannot identify the client in /proc: {error}"))?;
        if let Some(process) = process {
            let added = records.add_client(volume, process);
            added.inspect_err(
                |reason| tracing::warn!(%volume, why = %reason, "refusing an NBD client"),
            )?;
        } else if export.is_vm && export.spec.transport == Transport::Unix {
            tracing::warn!(%volume, "refusing an NBD client whose process is not visible in /proc");
            return Err(format!(
                "volume {name} is attached with --vm, and clientd cannot see the client's process in /proc; run \
                 clientd in the host's PID namespace, or attach the volume with --via nbd-tcp"
            ));
        }
        self.changed.insert(id);
        // Writes over TCP are durable before they are acknowledged, and a view has none.
        if export.spec.transport == Transport::Unix && !export.spec.read_only {
            records.set_in_use(volume, true)?;
            export.usage = Usage::Used;
        }
        Ok(())
    }

    /// Flushes the exports whose last client has left.
    fn flush_unused(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        if !std::mem::take(&mut self.has_left) {
            debug_assert!(self.exports.values().all(|it| it.usage != Usage::Left));
            return;
        }
        for (volume, export) in &mut self.exports {
            if export.usage == Usage::Left && !export.has_flush_in_flight {
                export.usage = Usage::Flushing;
                // If the volume is gone the record stays in use, which is safe.
                export.has_flush_in_flight =
                    gate.submit(io, *volume, OWN_FLUSH, DeviceOp::Flush).is_ok();
            }
            self.has_left |= export.usage == Usage::Left;
        }
    }

    fn on_flushed(&mut self, volume: VolumeId, result: Result<(), HostFault>) {
        let export = self.get_mut(volume);
        export.has_flush_in_flight = false;
        if export.usage == Usage::Flushing && result.is_ok() {
            export.usage = Usage::Unused;
            let recorded = self.records.lock().set_in_use(volume, false);
            match recorded {
                Ok(()) => tracing::info!(%volume, "flushed after the last NBD client left"),
                Err(reason) => {
                    tracing::error!(%volume, why = reason, "the export is still recorded as in use")
                }
            }
        }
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
        self.table.changed.insert(export);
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

    fn admit(&mut self, id: ExportId, pid: Option<u32>) -> Result<(), String> {
        self.table.admit(id, pid)
    }

    fn owners(&self, export: ExportId, pid: Option<u32>) -> Vec<u32> {
        let volume = self.table.volumes[&export];
        if !self.table.exports[&volume].is_vm {
            return Vec::new();
        }
        let clients = self.table.records.lock().clients(volume);
        clients
            .into_iter()
            .take_while(|older| Some(*older) != pid)
            .collect()
    }

    fn on_process_left(&mut self, export: ExportId, pid: u32) {
        let volume = self.table.volumes[&export];
        if let Err(reason) = self.table.records.lock().remove_client(volume, pid) {
            tracing::error!(%volume, pid, why = reason, "the process counts as a client until it exits");
        }
    }

    fn on_unused(&mut self, export: ExportId) {
        let export = self.table.get_mut(self.table.volumes[&export]);
        if export.usage == Usage::Used {
            export.usage = Usage::Left;
            self.table.has_left = true;
        }
    }
}

impl FrontEnd for NbdFrontEnd {
    type Observed = Infallible;

    fn reserve(&mut self, device: &DeviceDescription) -> Result<(), String> {
        let transport = if device.via == Via::NbdTcp {
            Transport::Tcp
        } else {
            Transport::Unix
        };
        let mut records = self.table.records.lock();
        let name = records.claim_name(device.volume, &device.name)?;
        let (spec, in_uri) = export_names::describe(device, &name, transport, self.level.get());
        let uri = self.addresses.uri(transport, &in_uri)?;
        let export = Export::new(name, spec, uri, device.is_vm());
        records.hold(device.volume);
        self.table.exports.insert(device.volume, export);
        Ok(())
    }

    fn is_orphaned(&self, volume: VolumeId) -> bool {
        self.table.records.lock().is_orphaned(volume)
    }

    fn trusted_stores(&mut self, granted: &AttachGrant) -> Result<Option<TrustedReplicas>, String> {
        if granted.view.is_some() {
            return Ok(None); // a view is immutable, so its clients can always continue
        }
        let mut records = self.table.records.lock();
        records.trusted_stores(granted.volume, &granted.name, granted.held_since)
    }

    fn released(&self, volume: VolumeId) -> Option<u64> {
        self.table.records.lock().trusted.released(volume)
    }

    fn set_released(&mut self, volume: VolumeId, assignment: Option<u64>) -> Result<(), String> {
        self.table
            .records
            .lock()
            .trusted
            .set_released(volume, assignment)
    }

    /// The server accepts requests of [`nbd::limits::ALIGNMENT_BYTES`], whatever the volume's sector size.
    fn request_unit(&self, _: &DeviceDescription) -> SectorSize {
        SectorSize::Bytes512
    }

    fn open(
        &mut self,
        _: &mut dyn Driver,
        volume: VolumeId,
        size_blocks: u64,
    ) -> Result<(), String> {
        self.table.records.lock().open(volume)?;
        let export = self.table.get_mut(volume);
        export.spec.size_bytes = size_blocks * BLOCK;
        let id = self.server.add_export(export.spec.clone());
        export.id = Some(id);
        let uri = export.uri.clone();
        // A client of the previous clientd may never return. By rule K2 this flush covers its writes.
        if self.table.records.lock().is_in_use(volume) {
            self.table.get_mut(volume).usage = Usage::Left;
            self.table.has_left = true;
        }
        self.device_events.push(DeviceEvent::Live(volume, uri));
        self.table.volumes.insert(id, volume);
        self.table.changed.insert(id);
        Ok(())
    }

    fn grow(&mut self, volume: VolumeId, size_blocks: u64) -> Result<(), String> {
        let export = self.table.get_mut(volume);
        let id = export.id.ok_or("the volume is not exported")?;
        if size_blocks * BLOCK > export.spec.size_bytes {
            export.spec.size_bytes = size_blocks * BLOCK;
            self.server.grow(id, export.spec.size_bytes);
            self.device_events.push(DeviceEvent::Grown(volume));
        }
        Ok(())
    }

    fn stop(&mut self, io: &mut dyn Driver, _: &mut Gate, volume: VolumeId) -> bool {
        let Some(id) = self.table.get_mut(volume).id else {
            return false;
        };
        if let Some(pid) = self.absent_clients(id).first() {
            let reason = format!(
                "the NBD export is in use by process {pid}, which has lost its connection and may reconnect; stop \
                 that process first"
            );
            self.device_events
                .push(DeviceEvent::StopRefused(volume, reason));
        } else if let Err(mut clients) = self.server.remove_export(io, id) {
            if clients.len() > CLIENTS_NAMED_MAX {
                clients.splice(CLIENTS_NAMED_MAX.., ["others".to_owned()]);
            }
            let reason = format!(
                "the NBD export is in use by {}; disconnect first",
                clients.join(", ")
            );
            self.device_events
                .push(DeviceEvent::StopRefused(volume, reason));
        }
        true
    }

    fn forbid_takeover(&mut self, volume: VolumeId) {
        self.table.records.lock().forbid_takeover(volume);
        if let Some(export) = self.table.exports.get_mut(&volume) {
            export.has_failed = true;
        }
    }

    fn release(&mut self, volume: VolumeId, keep_device: bool) {
        self.table.exports.remove(&volume);
        self.table.records.lock().release(volume, keep_device);
    }

    fn on_event(&mut self, _: &mut dyn Driver, event: VolumeEvent) -> Option<Infallible> {
        if let VolumeEvent::SaveTakeoverState {
            volume,
            epoch,
            stores,
        } = &event
        {
            self.table.records.lock().trust(*volume, *epoch, stores);
        } else if let VolumeEvent::WaitsForSpace { id, .. } = event {
            self.server.on_waiting(PieceId(id));
        } else if let VolumeEvent::HostDone {
            volume,
            id,
            result,
            buffer,
        } = event
        {
            match id {
                OWN_FLUSH => self.table.on_flushed(volume, result),
                _ => nbd_pieces::complete(&mut self.server, PieceId(id), result, buffer),
            }
        }
        None
    }

    fn on_completion(&mut self, io: &mut dyn Driver, _: &mut Gate, completion: Completion) {
        if completion.token == CLIENT_CHECK {
            self.is_client_check_armed = false;
            self.table.changed.extend(self.table.volumes.keys());
        } else {
            self.server.on_completion(io, completion);
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        let table = &mut self.table;
        self.server
            .on_iteration_end(io, &mut Backend { table, gate });
        self.table.flush_unused(io, gate);
        while let Some(id) = self.table.changed.pop_first() {
            self.report_clients(io, id);
        }
    }

    fn take_events(&mut self) -> Vec<DeviceEvent> {
        for id in self.server.take_removed() {
            let volume = self.table.volumes.remove(&id).expect("it was offered");
            self.table.get_mut(volume).id = None;
            self.device_events.push(DeviceEvent::Gone(volume));
        }
        std::mem::take(&mut self.device_events)
    }
}

pub(crate) fn load_records(dir: &Path) -> Result<Records, Error> {
    Records::load(dir, boot_id()?).map_err(cannot("read", dir.join("nbd")))
}

fn boot_id() -> Result<String, Error> {
    const PATH: &str = "/proc/sys/kernel/random/boot_id";
    let id = std::fs::read_to_string(PATH).map_err(cannot("read", PATH))?;
    Ok(id.trim().to_owned())
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::level::Level;

    fn admit(
        transport: Transport,
        assignment: Option<u64>,
        pid: Option<u32>,
    ) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let records = load_records(dir.path()).unwrap();
        let device = export_names::test::device(assignment);
        let (spec, _) = export_names::describe(&device, "a", transport, Level::NEWEST);
        let id = Server::new(OWNER_NBD).add_export(spec.clone());
        let export = Export::new("a".to_owned(), spec, String::new(), assignment.is_some());
        let mut table = Table {
            exports: [(device.volume, export)].into(),
            volumes: [(id, device.volume)].into(),
            changed: BTreeSet::new(),
            has_left: false,
            records: SharedRecords(Arc::new(Mutex::new(records))),
        };
        table.admit(id, pid)
    }

    #[test]
    fn only_a_guests_disk_on_the_unix_socket_refuses_an_invisible_process() {
        for pid in [None, Some(u32::MAX)] {
            let refusal = admit(Transport::Unix, Some(7), pid).unwrap_err();
            assert!(refusal.contains("PID namespace"), "{refusal}");
            admit(Transport::Unix, None, pid).unwrap();
        }
        admit(Transport::Unix, Some(7), Some(std::process::id())).unwrap();
        admit(Transport::Tcp, Some(7), None).unwrap();
    }
}
