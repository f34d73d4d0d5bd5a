//! `ubsctl volume show`: prints the details of volumes and of their slices, the parts that the individual stores hold.

use crate::context::Context;
use crate::output::{Format, document, or_dash, print_detail, print_line, size, table, time};
use crate::s3_replica;
use control_api::{SliceView, VolumeReport, VolumeView};
use control_health::operations::flatten_progress;
use control_health::operations::guessed_amount;
use documents::volume::{Volume, clients, health, replicas, slow_replicas, state};
use operations::Failure;
use serde_json::{Value, json};
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeMap;

pub(super) async fn run(context: &Context, names: &[String]) -> Result<(), Failure> {
    let volumes = context.volumes(names).await?;
    if context.format == Format::Json && volumes.len() > 1 {
        let items: Vec<Value> = volumes.iter().map(|v| json!(Volume::from(v))).collect();
        document("VolumeList", json!({ "items": items }));
        return Ok(());
    }
    for (i, volume) in volumes.iter().enumerate() {
        if i > 0 && context.format == Format::Table {
            print_line("");
        }
        one_volume(context, volume).await?;
    }
    Ok(())
}

/// Formats labels as `app=web,tier=gold`.
pub(super) fn labels(labels: &BTreeMap<String, String>) -> String {
    let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
    or_dash(&pairs.collect::<Vec<_>>().join(","))
}

fn deleted(v: &VolumeView) -> String {
    match v.trash {
        Some(trash) => {
            let (since, until) = (time(trash.since_unix_ms), time(trash.until_unix_ms));
            let snapshots = if v.retired {
                " and for its snapshots"
            } else {
                ""
            };
            format!("{since}, and kept until {until}{snapshots}")
        }
        None if v.retired => "yes, and kept for its snapshots".into(),
        None => "-".into(),
    }
}

/// Formats the size of a volume, and its target size while it is growing.
fn size_of(v: &VolumeView) -> String {
    let now = size(v.map.size_bytes());
    match v.growing_to {
        0 => now,
        to => format!("{now}, growing to {}", size(to * u64::from(BLOCK_BYTES))),
    }
}

fn clone_of(v: &VolumeView) -> String {
    let mut text = or_dash(&v.clone_of);
    if v.clone_depth > 1 {
        text += &format!(", at depth {}", v.clone_depth);
    }
    if let Some(flatten) = &v.flatten {
        text += &format!(" (being flattened: {})", flatten_progress(flatten));
    }
    text
}

/// Formats the number of snapshots and the pending one, if any, as `3, NAME pending`.
fn snapshots(v: &VolumeView) -> String {
    match v.pending_snapshot.as_str() {
        "" => v.snapshots.to_string(),
        pending => format!("{}, {pending} pending", v.snapshots),
    }
}

/// Returns the lines about the volume's hosts, their devices and the clients of its export.
fn attachment(v: &VolumeView) -> Vec<(&'static str, String)> {
    let device = |report: Option<&VolumeReport>| or_dash(report.map_or("", |r| &r.device));
    let mut lines = vec![
        ("requested on", or_dash(&v.desired_on)),
        ("attached on", or_dash(&v.held_by)),
        ("via", v.via.to_string()),
        ("offline resilver on", or_dash(&v.resilver_server)),
        ("device", device(v.report.as_ref())),
    ];
    lines.extend(v.vm.then(|| ("virtual machine", "yes".to_owned())));
    if let Some(pair) = &v.pair {
        let (source, target, since) = (&pair.source, &pair.target, time(pair.since_unix_ms));
        lines.extend([
            ("migration", format!("{source} to {target}, since {since}")),
            ("switchovers", pair.switchovers.to_string()),
            ("standby", pair.standby.clone()),
            ("standby device", device(pair.standby_report.as_ref())),
        ]);
    }
    for (host, client) in clients(v) {
        let mut text = format!("{} on {host}", client.name);
        if client.pid != 0 {
            text += &format!(", pid {}", client.pid);
        }
        if !client.connected {
            text += ", not connected";
        }
        if (1..v.map.size_bytes()).contains(&client.size_bytes) {
            text += &format!(", sees {} until it reconnects", size(client.size_bytes));
        }
        lines.push(("NBD client", text));
    }
    lines
}

async fn one_volume(context: &Context, v: &VolumeView) -> Result<(), Failure> {
    let (layout, stride) = (v.map.shape.layout, v.map.stride());
    let mut pairs = vec![
        ("name", v.name.clone()),
        ("id", v.id.to_string()),
        ("size", size_of(v)),
        ("reservation", super::reservation::describe(v)),
        ("pool", super::pool::describe(v)),
        ("IO limits", super::io_limits::describe(v)),
        ("sector size", v.sector_size.to_string()),
        ("state", state(v)),
        ("health", health(v).into()),
        ("replicas", replicas(v)),
        ("min in sync", v.min_in_sync.to_string()),
        ("slow replicas", slow_replicas(v).into()),
        (
            "durable checksums",
            super::durable_checksums::describe(v, v.durable_checksums),
        ),
    ];
    pairs.extend(guessed_amount(v).map(|amount| ("guessed blocks", amount)));
    pairs.extend(s3_replica::details(v));
    pairs.extend([
        (
            "layout",
            format!("{layout:?} over {stride} stores (set-{})", v.set),
        ),
        (
            "stride",
            format!(
                "{stride} ({})",
                if v.auto_stride { "automatic" } else { "fixed" }
            ),
        ),
        ("failure domain", or_dash(&v.domain)),
    ]);
    pairs.extend(attachment(v));
    pairs.extend([
        ("snapshots", snapshots(v)),
        ("rolls back to", or_dash(&v.rolls_back_to)),
        ("restored from", or_dash(&v.restores_from)),
        ("view of", or_dash(&v.shows)),
        ("clone of", clone_of(v)),
        ("labels", labels(&v.labels)),
        ("deleted", deleted(v)),
    ]);
    pairs.retain(|(_, value)| value != "-");
    let json = json!(Volume::from(v));
    print_detail(context.format, "Volume", &v.name, &pairs, json);
    if context.format == Format::Table {
        print_slices(v);
        if let Some(slice) = v.slices.first().filter(|_| v.open_access) {
            let server = context.server(&slice.server.to_string()).await?;
            let (ip, port) = (slice.address.ip(), slice.address.port());
            let nqn = server.subsystem_nqn;
            print_line(
                "\nto connect, run this as root on a host that was added with `ubsctl host add` (if security is \
                 enabled, add the options from `ubsctl host secret`):",
            );
            print_line(&format!(
                "nvme connect -t tcp -a {ip} -s {port} -g -G -n {nqn}"
            ));
        }
    }
    Ok(())
}

fn print_slices(v: &VolumeView) {
    let mut columns = vec!["STORE", "SERVER", "SERVER STATE", "NSID", "SLICE"];
    let has_s3_slices = v.slices.iter().any(|s| s.layer.is_s3());
    columns.extend(has_s3_slices.then_some("KIND"));
    let row = |s: &SliceView| {
        let live = format!("{:?}", s.liveness).to_lowercase();
        let sync = match (s.in_sync, s.leaving, s.joining) {
            (true, true, _) => "in sync, leaving",
            (true, false, _) => "in sync",
            (false, _, true) => "joining",
            (false, _, false) => "out of sync",
        };
        // A slice that has missed a growth exists, although it must be confirmed again.
        let made = if s.confirmed || s.size_blocks > 0 {
            sync
        } else {
            "not created yet"
        };
        let is_slow = v.slow_stores.contains(&s.store.real_id());
        let made = format!("{made}{}", if is_slow { ", slow" } else { "" });
        let (server, nsid) = (s.server_name.clone(), s.nsid.0.to_string());
        let mut cells = vec![s.store.to_string(), server, live, nsid, made];
        let kind = if s.layer.is_s3() { "S3" } else { "full" };
        cells.extend(has_s3_slices.then(|| kind.to_owned()));
        cells
    };
    let rows: Vec<Vec<String>> = v.slices.iter().map(row).collect();
    print_line(&format!("\n{}", table(&columns, rows.iter())));
}
