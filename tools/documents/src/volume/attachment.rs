//! The parts of a volume's document that describe its use: its hosts, their clients, and its IO.

use crate::{unless_empty, unless_zero};
use control_api::{ExportClient, VolumeRates, VolumeView};
use serde::Serialize;
use utoipa::ToSchema;

/// Returns the clients of the volume's NBD exports, each with the name of its host.
pub fn clients(v: &VolumeView) -> Vec<(&str, &ExportClient)> {
    let mut clients = Vec::new();
    for host in v.hosts() {
        if let Some(report) = v.report_of(host) {
            clients.extend(report.clients.iter().map(|client| (host, client)));
        }
    }
    clients
}

/// Returns the share of the time in which a request waited for a limit, rounded up so that a short wait is visible.
pub const fn throttled_percent(rates: &VolumeRates) -> u64 {
    rates.throttled_ms_per_s.div_ceil(10)
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Attachment {
    /// The host that is asked to attach the volume, or empty.
    desired_on: String,
    /// The host that has attached it, or empty.
    attached_on: String,
    /// The hosts that have or should have a device.
    hosts: Vec<String>,
    /// `auto`, `ublk`, `nbd` or `nbd-tcp`.
    via: &'static str,
    /// The path or NBD URI that its host has reported last.
    device: Option<String>,
    note: Option<String>,
    /// Whether it is attached as the disk of a virtual machine.
    vm: bool,
    migration: Option<Migration>,
    clients: Vec<NbdClient>,
}

/// The live migration of a virtual machine.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Migration {
    source: String,
    target: String,
    standby: String,
    standby_device: Option<String>,
    switchover_requested: bool,
    switchovers: u64,
    since_unix_ms: u64,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct NbdClient {
    host: String,
    program: String,
    pid: Option<u32>,
    /// The size that the client has learned when it connected.
    known_size_bytes: Option<u64>,
    connected: bool,
}

impl From<&VolumeView> for Attachment {
    fn from(v: &VolumeView) -> Self {
        let mut hosts = Vec::from_iter(v.hosts().into_iter().map(str::to_owned));
        hosts.sort_unstable();
        let clients = clients(v).into_iter().map(|(host, client)| NbdClient {
            host: host.to_owned(),
            program: client.name.clone(),
            pid: Some(client.pid).filter(|pid| *pid > 0),
            known_size_bytes: unless_zero(client.size_bytes),
            connected: client.connected,
        });
        Self {
            desired_on: v.desired_on.clone(),
            attached_on: v.held_by.clone(),
            hosts,
            via: v.via.name(),
            device: v.report.as_ref().map(|r| r.device.clone()),
            note: v.report.as_ref().map(|r| r.note.clone()),
            vm: v.vm,
            migration: v.pair.as_ref().map(|pair| Migration {
                source: pair.source.clone(),
                target: pair.target.clone(),
                standby: pair.standby.clone(),
                standby_device: pair
                    .standby_report
                    .as_ref()
                    .and_then(|report| unless_empty(&report.device)),
                switchover_requested: pair.requested,
                switchovers: pair.switchovers,
                since_unix_ms: pair.since_unix_ms,
            }),
            clients: clients.collect(),
        }
    }
}

/// The limits on the IO of a volume. A limit that is not set is null.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Limits {
    iops_max: Option<u64>,
    bytes_per_second_max: Option<u64>,
}

impl From<&VolumeView> for Limits {
    fn from(v: &VolumeView) -> Self {
        Self {
            iops_max: unless_zero(v.iops_max),
            bytes_per_second_max: unless_zero(v.bytes_per_s_max),
        }
    }
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Rates {
    read_iops: u64,
    write_iops: u64,
    read_bytes_per_second: u64,
    write_bytes_per_second: u64,
    mean_latency_micros: u64,
    throttled_percent: u64,
}

impl Rates {
    /// Returns `None` if the volume is detached, or if its host does not report.
    pub fn of(v: &VolumeView) -> Option<Self> {
        v.rates().map(|rates| Self {
            read_iops: rates.read_iops,
            write_iops: rates.write_iops,
            read_bytes_per_second: rates.read_bytes_per_s,
            write_bytes_per_second: rates.write_bytes_per_s,
            mean_latency_micros: rates.latency_us(),
            throttled_percent: throttled_percent(&rates),
        })
    }
}
