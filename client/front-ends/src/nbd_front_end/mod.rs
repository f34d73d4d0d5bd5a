//! Serves attached volumes as NBD exports. The requests of NBD clients go to the *gate*, the layer that converts
//! requests in sectors to the volume's 4 KiB blocks.

mod listeners;
mod records;

pub use listeners::Listeners;

use crate::error::{Error, cannot};
use crate::nbd_pieces::{self, BLOCK};
use crate::settings::Settings;
use host::{DeviceEvent, DeviceOp, FrontEnd, Gate};
use listeners::Addresses;
use nbd::{Demand, ExportId, ExportSpec, Fault, Piece, PieceId, Server, SharedExports, Transport};
use reactor::{Completion, Driver};
use records::Records;
use shardmap::device::{SectorSize, Via};
use shardmap::grant::AttachGrant;
use shardmap::units::{Incarnation, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use volume::{HostFault, VolumeEvent};

/// The request id of the flush that follows the last client. No piece has it.
const OWN_FLUSH: u64 = 1 << 63;
/// The maximum number of clients that a refused detach names. The message must fit in a report to metad.
const CLIENTS_NAMED_MAX: usize = 4;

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
    spec: ExportSpec,
    uri: String,
    /// Set while the server offers the export.
    id: Option<ExportId>,
    usage: Usage,
    has_flush_in_flight: bool,
    has_failed: bool,
    /// False once the operator has asked for a detach, or has forced one.
    is_wanted: bool,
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
        let dir = &settings.runtime_dir;
        let records = Records::load(dir, boot_id()?).map_err(cannot("read", dir.join("nbd")))?;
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
    records: SharedRecords,
}

#[derive(Debug)]
pub(crate) struct NbdFrontEnd {
    server: Server,
    addresses: Addresses,
    table: Table,
    device_events: Vec<DeviceEvent>,
}

impl NbdFrontEnd {
    /// Creates the front end of one reactor, without exports. The reactor that gets the listeners accepts all
    /// connections, and hands each over to the reactor of its export.
    pub(crate) fn new(
        io: &mut dyn Driver,
        owner: u8,
        shared: NbdShared,
        listeners: Option<Listeners>,
    ) -> Result<Self, Error> {
        let mut server = Server::new(owner);
        server.share_exports(io, shared.exports)?;
        if let Some(listeners) = listeners {
            listeners.accept_on(io, &mut server)?;
        }
        Ok(Self {
            addresses: shared.addresses,
            server,
            table: Table {
                exports: BTreeMap::new(),
                volumes: BTreeMap::new(),
                records: shared.records,
            },
            device_events: Vec::new(),
        })
    }

    /// Sets the volumes that are wanted on this host. Other exports accept no new clients.
    pub(crate) fn set_wanted(&mut self, wanted: &BTreeSet<VolumeId>) {
        for (volume, export) in &mut self.table.exports {
            export.is_wanted = wanted.contains(volume);
        }
    }
}

impl Table {
    fn get_mut(&mut self, volume: VolumeId) -> &mut Export {
        self.exports.get_mut(&volume).expect("it was reserved")
    }

    /// Flushes the exports whose last client has left.
    fn flush_unused(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        for (volume, export) in &mut self.exports {
            if export.usage == Usage::Left && !export.has_flush_in_flight {
                export.usage = Usage::Flushing;
                // If the volume is gone the record stays in use, which is safe.
                export.has_flush_in_flight =
                    gate.submit(io, *volume, OWN_FLUSH, DeviceOp::Flush).is_ok();
            }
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

    fn admit(&mut self, export: ExportId) -> Result<(), String> {
        let volume = self.table.volumes[&export];
        let export = self.table.get_mut(volume);
        let name = &export.spec.name;
        if !export.is_wanted {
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
        // Writes over TCP are durable before they are acknowledged, and a view has none.
        if export.spec.transport == Transport::Unix && !export.spec.read_only {
            self.table.records.lock().set_in_use(volume, true)?;
            self.table.get_mut(volume).usage = Usage::Used;
        }
        Ok(())
    }

    fn on_unused(&mut self, export: ExportId) {
        let export = self.table.get_mut(self.table.volumes[&export]);
        if export.usage == Usage::Used {
            export.usage = Usage::Left;
        }
    }
}

impl FrontEnd for NbdFrontEnd {
    type Observed = Infallible;

    fn reserve(
        &mut self,
        granted: &AttachGrant,
    ) -> Result<Option<BTreeMap<ReplicaId, Incarnation>>, String> {
        let transport = if granted.via == Via::NbdTcp {
            Transport::Tcp
        } else {
            Transport::Unix
        };
        let mut records = self.table.records.lock();
        let name = records.claim_name(granted.volume, &granted.name)?;
        let trusted_stores = records.trusted_stores(granted)?;
        let export = Export {
            uri: self.addresses.uri(transport, &name)?,
            spec: nbd_pieces::export_spec(granted, name, transport),
            id: None,
            usage: Usage::Unused,
            has_flush_in_flight: false,
            has_failed: false,
            is_wanted: true,
        };
        records.hold(granted.volume);
        self.table.exports.insert(granted.volume, export);
        Ok(trusted_stores)
    }

    /// The server accepts requests of [`nbd::limits::ALIGNMENT_BYTES`], whatever the volume's sector size.
    fn request_unit(&self, _: &AttachGrant) -> SectorSize {
        SectorSize::Bytes512
    }

    fn open(
        &mut self,
        _: &mut dyn Driver,
        volume: VolumeId,
        size_blocks: u64,
    ) -> Result<(), String> {
        let export = self.table.get_mut(volume);
        export.spec.size_bytes = size_blocks * BLOCK;
        let id = self.server.add_export(export.spec.clone());
        export.id = Some(id);
        let uri = export.uri.clone();
        // A client of the previous clientd may never return. By rule K2 this flush covers its writes.
        if self.table.records.lock().is_in_use(volume) {
            self.table.get_mut(volume).usage = Usage::Left;
        }
        self.device_events.push(DeviceEvent::Live(volume, uri));
        self.table.volumes.insert(id, volume);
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
        if let Err(mut clients) = self.server.remove_export(io, id) {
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
        self.server.on_completion(io, completion);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        let table = &mut self.table;
        self.server
            .on_iteration_end(io, &mut Backend { table, gate });
        self.table.flush_unused(io, gate);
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

fn boot_id() -> Result<String, Error> {
    const PATH: &str = "/proc/sys/kernel/random/boot_id";
    let id = std::fs::read_to_string(PATH).map_err(cannot("read", PATH))?;
    Ok(id.trim().to_owned())
}
